//! `Deserialize` for the public `Config` types, which cannot gain fields or enum variants.
//!
//! Programs parse the settings of runs and models with these types, but those settings now have more keys and values.
//! A `Config` skips the later ones, so a field with such a value keeps its default. It still rejects unknown keys.

use crate::linear::settings::is_extension;
use crate::{dml, ds_softmax, implicit, kmeans, lasso, lda, lda_vb, logistic, mf, nmf, softmax, svm};
use dunlin::data::ClassWeights;
use dunlin::run::PARENT_KEY;
use serde::{Deserialize, Deserializer, de};
use serde_json::{Map, Value};
use std::path::PathBuf;

/// A function that returns whether a setting, given by its key and value, is newer than a `Config`.
type IsNewer = fn(&str, &Value) -> bool;

/// Implements `Deserialize` for the `Config` of a module, given its fields and an [`IsNewer`].
macro_rules! deserialize_config {
    ($module:ident { $($field:ident: $type:ty),* $(,)? }, $is_newer:expr) => {
        impl<'de> Deserialize<'de> for $module::Config {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                use $module::Config;

                #[derive(Deserialize)]
                #[serde(remote = "Config", rename = "Config", deny_unknown_fields, default = "Config::default")]
                struct Fields {
                    $($field: $type),*
                }

                // Binary formats may store no keys, and hold only what a `Config` has written.
                if !deserializer.is_human_readable() {
                    return Fields::deserialize(deserializer);
                }
                Fields::deserialize(without_newer(Map::deserialize(deserializer)?, $is_newer)).map_err(de::Error::custom)
            }
        }
    };
}

fn without_newer(mut settings: Map<String, Value>, is_newer: IsNewer) -> Value {
    settings.retain(|key, value| key != PARENT_KEY && !is_newer(key, value));
    Value::Object(settings)
}

deserialize_config!(
    dml {
        solver: dml::Solver,
        rank: usize,
        rate: f64,
        decay: f64,
        lambda: f64,
        margin: f64,
        prior: f64,
        batch: usize,
        source: dml::PairSource,
        pairs_file: Option<PathBuf>,
        pairs: usize,
        held_out: f64,
        standardise: bool,
    },
    |key, value| key == "references" || (key == "solver" && value == "nca")
);

deserialize_config!(
    ds_softmax { c: f64, bias: bool, solver: ds_softmax::Solver, tolerance: f64, passes: usize, rate: f64 },
    is_extension::<ds_softmax::Config>
);

deserialize_config!(implicit { rank: usize, alpha: f64, regularisation: f64, k: usize }, |key, _| matches!(
    key,
    "density" | "cg_steps" | "shard_features" | "weighted_penalty"
));

deserialize_config!(kmeans { clusters: usize, batch: usize, start: kmeans::InitMethod }, |key, _| matches!(
    key,
    "trials" | "tolerance" | "initial" | "shard_features"
));

deserialize_config!(
    lasso {
        lambda: Option<f64>,
        lambda_fraction: f64,
        path: usize,
        l1_ratio: f64,
        standardise: bool,
        intercept: bool,
        tolerance: f64,
        solver: lasso::Solver,
        screening: lasso::Screening,
        cut: lasso::Cut,
    },
    |key, value| match key {
        "lambda_fraction" => value.is_null(),
        "standardise" => value == "auto" || value == "numeric",
        "solver" => value == "cg",
        _ => matches!(key, "positive" | "shift_target" | "sparse_by_rows" | "shard_features"),
    }
);

deserialize_config!(
    lda { topics: usize, alpha: f64, beta: f64, sampler: lda::Sampler, least_gain: f64 },
    |key, _| matches!(key, "inference" | "overrelax")
);

deserialize_config!(
    lda_vb {
        topics: usize,
        alpha: f64,
        beta: f64,
        kappa: f64,
        tau0: f64,
        batch: usize,
        e_step_rounds: usize,
        tolerance: f64,
        start: lda_vb::GammaInit,
        least_gain: f64,
    },
    |key, _| matches!(key, "corpus_size" | "inference")
);

deserialize_config!(
    logistic {
        c: f64,
        penalty: logistic::Penalty,
        bias: logistic::Bias,
        solver: logistic::Solver,
        tolerance: f64,
        class_weight: ClassWeights,
    },
    is_extension::<logistic::Config>
);

deserialize_config!(
    mf {
        solver: mf::Solver,
        rank: usize,
        rate: f64,
        regularisation: f64,
        bias: bool,
        schedule: mf::Schedule,
        decay: f64,
        offset: f64,
        exponent: f64,
        scale: f64,
        unit: f64,
    },
    |key, value| matches!(key, "damping" | "scaling") || (key == "center" && value == true)
);

deserialize_config!(
    nmf { components: usize, solver: nmf::Solver, inner: usize, l1: f64, l2: f64 },
    |key, _| matches!(
        key,
        "l1_components" | "l2_components" | "initial" | "tolerance" | "warmup" | "refit" | "shard_features"
    )
);

deserialize_config!(
    softmax {
        c: f64,
        bias: softmax::Bias,
        solver: softmax::Solver,
        tolerance: f64,
        history: usize,
        class_weight: ClassWeights,
    },
    is_extension::<softmax::Config>
);

deserialize_config!(
    svm {
        c: f64,
        loss: svm::Loss,
        bias: svm::Bias,
        solver: svm::Solver,
        tolerance: f64,
        class_weight: ClassWeights
    },
    is_extension::<svm::Config>
);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{find, sparse_coding};
    use serde::de::DeserializeOwned;
    use serde_json::{from_value, json};
    use std::fmt::Debug;

    /// Checks that `C` parses the settings of a new run of the model `name`, also with each of the `newer` values.
    fn check<C: DeserializeOwned + Default + PartialEq + Debug>(name: &str, newer: &[(&str, &str)]) {
        let model = find(name).unwrap();
        for count in 0..=newer.len() {
            let mut settings = model.settings(newer[..count].iter().copied()).unwrap();
            assert_eq!(from_value::<C>(settings.clone()).unwrap(), C::default(), "{name}: {settings}");
            settings["typo"] = 1.into();
            assert!(
                from_value::<C>(settings.clone()).unwrap_err().to_string().contains("unknown field `typo`")
            );
            let error = model.reading(&settings, Default::default()).unwrap_err();
            assert!(error.to_string().contains("unknown field `typo`"), "{name}: {error}");
        }
    }

    #[test]
    fn public_types_parse_the_settings_of_new_runs() {
        check::<dml::Config>("dml", &[("solver", "nca")]);
        check::<ds_softmax::Config>("ds-softmax", &[("solver", "pcg"), ("solver", "dual-pcg")]);
        check::<implicit::Config>("implicit", &[]);
        check::<kmeans::Config>("kmeans", &[("initial", "[[1]]")]);
        check::<lasso::Config>("lasso", &[("solver", "cg"), ("standardise", "numeric")]);
        check::<lda::Config>("lda", &[]);
        check::<lda_vb::Config>("lda-vb", &[]);
        check::<logistic::Config>("logistic", &[("solver", "pcg"), ("standardise", "true")]);
        check::<mf::Config>("mf", &[("damping", "on")]);
        check::<nmf::Config>("nmf", &[("l1_components", "1")]);
        check::<softmax::Config>("softmax", &[("solver", "plbfgs")]);
        check::<sparse_coding::Config>("sparse-coding", &[]);
        check::<svm::Config>("svm", &[("solver", "plbfgs")]);
    }

    #[test]
    fn released_values_are_kept_and_invalid_ones_are_rejected() {
        let config: logistic::Config = from_value(json!({"c": 3, "solver": "dual", "from": {}})).unwrap();
        assert_eq!((config.c, config.solver), (3.0, logistic::Solver::Dual));
        assert!(from_value::<logistic::Config>(json!({"c": "large"})).is_err());
        assert!(from_value::<svm::Config>(json!({"solver": "dual-pcg"})).is_err());
    }
}
