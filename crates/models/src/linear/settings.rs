//! The settings that the linear classifiers accept in addition to their public `Config` types. Adding fields
//! to those types would break the released API.

use crate::details::setting;
use dunlin::algorithm::Settings;
use dunlin::algorithm::metadata::Setting;
use dunlin::algorithm::warm_start::{Absent, WarmStartRules};
use dunlin::data::ReadOptions;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::{Map, Value};

/// The `standardise` setting. Its name is spelled like the released setting of `lasso`.
pub(crate) const STANDARDIZE: Setting = setting(
    "standardise",
    "auto, true or false",
    "penalizes the weights of numeric features as if these had unit variance (solver=plbfgs or pcg); auto: for tabular data, unless c, \
     bias or another solver is set",
);

pub(crate) const AUTO_RULES: Setting = setting(
    "auto_rules",
    "1 to 10",
    "version of the rules that resolve auto; stored runs keep their version, and with it their solver and intercept",
)
.before("1");

/// The version of `auto_rules` for new runs. Version 2 added `plbfgs` and the default intercept, version 3
/// added `pcg`, version 4 added `dual-pcg`, version 5 extended `pcg` to `softmax` and `svm`, version 6
/// added `block-pcg`, version 7 let the `pcg` of `ds-softmax` standardize features, version 8 tells text from tables with one
/// categorical column, version 9 does so from the statistics of the features if there are few, and version 10 uses `pcg`
/// for `softmax` and `svm` from fewer features.
const LATEST_RULES_VERSION: u8 = 10;

/// Whether the penalty applies to the weights of standardized features.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standardize {
    /// Decided from the statistics of the features.
    Auto,
    Always,
    Never,
}

/// A solver that the public `Solver` enums have no variant for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExtraSolver {
    Plbfgs,
    Pcg,
    DualPcg,
    BlockPcg,
}

impl ExtraSolver {
    /// Returns the value of the `solver` setting.
    fn name(self) -> &'static str {
        match self {
            ExtraSolver::Plbfgs => "plbfgs",
            ExtraSolver::Pcg => "pcg",
            ExtraSolver::DualPcg => "dual-pcg",
            ExtraSolver::BlockPcg => "block-pcg",
        }
    }
}

/// The public `Config` of a linear classifier.
pub(crate) trait BaseConfig: Settings {
    /// The solvers that the model offers besides those of its `Solver` enum.
    const EXTRA_SOLVERS: &[ExtraSolver] = &[ExtraSolver::Plbfgs, ExtraSolver::Pcg];
    /// Whether its `bias` is a `bool`, which cannot hold `auto`.
    const HAS_BOOLEAN_BIAS: bool = false;
    /// The solvers that can start from a parent. The others derive their weights from dual variables or assume that
    /// they start at zero.
    const WARM_START_SOLVERS: &[ExtraSolver] = &[ExtraSolver::Plbfgs];

    /// Updates the read options that [`Settings::reading`] has set, unless `auto_rules` is 1.
    fn extend_read_options(settings: &ExtendedConfig<Self>, options: &mut ReadOptions);
}

/// Returns whether [`ExtendedConfig`] has this setting or value, but `C` does not.
pub(crate) fn is_extension<C: BaseConfig>(key: &str, value: &Value) -> bool {
    match key {
        "c" => value == "auto",
        "bias" => C::HAS_BOOLEAN_BIAS && value == "auto",
        "solver" => C::EXTRA_SOLVERS.iter().any(|solver| value == solver.name()),
        _ => key == STANDARDIZE.name || key == AUTO_RULES.name,
    }
}

/// A superset of the settings `C`, serialized as one flat object.
#[derive(Clone, Debug)]
pub(crate) struct ExtendedConfig<C> {
    pub(crate) base: C,
    /// Whether `c=auto` is set. `base` then holds the default.
    pub(crate) is_c_auto: bool,
    /// The solver, if `base` cannot name it. `base` then holds `auto`.
    pub(crate) extra_solver: Option<ExtraSolver>,
    /// Whether `bias=auto` is set for a boolean `bias`. `base` then holds the default.
    pub(crate) is_bias_auto: bool,
    pub(crate) standardize: Standardize,
    /// The version of the rules that resolve `auto` settings (the `auto_rules` setting).
    pub(crate) rules_version: u8,
    /// Whether the run starts from a parent model. It is not a setting.
    pub(crate) has_parent: bool,
}

impl<C> ExtendedConfig<C> {
    /// Returns whether the solver selection is that of earlier releases.
    pub(crate) fn is_legacy(&self) -> bool {
        self.rules_version == 1
    }
}

/// Converts a public `Config`. The result uses version 1 of the rules, so its solver and table layout are
/// those of the first release.
impl<C: Clone> From<&C> for ExtendedConfig<C> {
    fn from(base: &C) -> ExtendedConfig<C> {
        let (base, standardize) = (base.clone(), Standardize::Auto);
        ExtendedConfig {
            base,
            is_c_auto: false,
            extra_solver: None,
            is_bias_auto: false,
            standardize,
            rules_version: 1,
            has_parent: false,
        }
    }
}

impl<C: BaseConfig> Default for ExtendedConfig<C> {
    fn default() -> ExtendedConfig<C> {
        ExtendedConfig {
            is_c_auto: true,
            is_bias_auto: C::HAS_BOOLEAN_BIAS,
            rules_version: LATEST_RULES_VERSION,
            ..ExtendedConfig::from(&C::default())
        }
    }
}

impl<C: BaseConfig> Settings for ExtendedConfig<C> {
    fn reading(&self, options: &mut ReadOptions) {
        self.base.reading(options);
        if !self.is_legacy() {
            C::extend_read_options(self, options);
        }
    }

    fn prepare_warm_start(&mut self) -> dunlin::Result<Option<WarmStartRules>> {
        let settings = serde_json::to_value(&*self).unwrap_or_default();
        let allowed: Vec<&str> = C::WARM_START_SOLVERS.iter().map(|solver| solver.name()).collect();
        if let Some(solver) =
            settings["solver"].as_str().filter(|solver| *solver != "auto" && !allowed.contains(solver))
        {
            return Err(dunlin::Error::Usage(format!(
                "--from: solver={solver} cannot start from a trained model; use --set solver={}",
                allowed.join(" or ")
            )));
        }
        // With several solvers, the model resolves `auto` once it knows the data.
        if let [solver] = C::WARM_START_SOLVERS {
            self.extra_solver = Some(*solver);
        }
        self.has_parent = true;
        Ok(Some(WarmStartRules::new(Absent::Weakened, &[])))
    }
}

impl<C: BaseConfig> Serialize for ExtendedConfig<C> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serde_json::to_value(&self.base).map_err(ser::Error::custom)?;
        let auto_fields = [(self.is_c_auto, "c", "auto"), (self.is_bias_auto, "bias", "auto")];
        for (_, name, value) in auto_fields.into_iter().filter(|(is_set, ..)| *is_set) {
            fields[name] = value.into();
        }
        if let Some(solver) = self.extra_solver {
            fields["solver"] = solver.name().into();
        }
        fields[STANDARDIZE.name] = match self.standardize {
            Standardize::Auto => "auto".into(),
            choice => (choice == Standardize::Always).into(),
        };
        fields[AUTO_RULES.name] = self.rules_version.into();
        fields.serialize(serializer)
    }
}

impl<'de, C: BaseConfig> Deserialize<'de> for ExtendedConfig<C> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ExtendedConfig<C>, D::Error> {
        let mut fields = Map::deserialize(deserializer)?;
        let invalid_value =
            |setting: Setting, value| de::Error::custom(format!("invalid {}: {value}", setting.name));
        let standardize = match fields.remove(STANDARDIZE.name) {
            Some(Value::Bool(true)) => Standardize::Always,
            Some(Value::Bool(false)) => Standardize::Never,
            Some(value) if value != "auto" => return Err(invalid_value(STANDARDIZE, value)),
            _ => Standardize::Auto,
        };
        // Runs stored before `auto_rules` existed lack it, so a missing value means version 1.
        let rules_version = fields.remove(AUTO_RULES.name).unwrap_or(1.into());
        let Some(rules_version) = (1..=LATEST_RULES_VERSION).find(|version| rules_version == *version) else {
            return Err(invalid_value(AUTO_RULES, rules_version));
        };
        let mut remove_if_equal = |name: &str, value: &str| {
            fields.get(name).is_some_and(|actual| actual == value) && fields.remove(name).is_some()
        };
        let is_c_auto = remove_if_equal("c", "auto");
        let extra_solver =
            C::EXTRA_SOLVERS.iter().copied().find(|solver| remove_if_equal("solver", solver.name()));
        let is_bias_auto = C::HAS_BOOLEAN_BIAS && remove_if_equal("bias", "auto");
        let base = serde_json::from_value(Value::Object(fields)).map_err(de::Error::custom)?;
        Ok(ExtendedConfig {
            base,
            is_c_auto,
            extra_solver,
            is_bias_auto,
            standardize,
            rules_version,
            has_parent: false,
        })
    }
}
