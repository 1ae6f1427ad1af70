//! The settings that the linear classifiers accept in addition to their public `Config` types. Adding fields
//! to those types would break the released API.

use crate::details::setting;
use dunlin::algorithm::Settings;
use dunlin::algorithm::metadata::Setting;
use dunlin::data::ReadOptions;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::{Map, Value};

/// The `standardise` setting. Its name is spelled like the released setting of `lasso`.
pub(crate) const STANDARDIZE: Setting = setting(
    "standardise",
    "auto, true or false",
    "penalizes the weights of numeric features as if these had unit variance (solver=plbfgs); auto: for tabular data, unless c, \
     bias or another solver is set",
);

pub(crate) const AUTO_RULES: Setting = setting(
    "auto_rules",
    "1 to 4",
    "version of the rules that resolve auto; stored runs keep their version, and with it their solver and intercept",
)
.before("1");

/// The version of `auto_rules` for new runs. Version 2 added `plbfgs` and the default intercept, version 3
/// added `pcg`, and version 4 added `dual-pcg`.
const LATEST_RULES: u8 = 4;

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
pub(crate) enum AddedSolver {
    Plbfgs,
    Pcg,
    DualPcg,
}

impl AddedSolver {
    /// Returns the value of the `solver` setting.
    fn name(self) -> &'static str {
        match self {
            AddedSolver::Plbfgs => "plbfgs",
            AddedSolver::Pcg => "pcg",
            AddedSolver::DualPcg => "dual-pcg",
        }
    }
}

/// The public `Config` of a linear classifier.
pub(crate) trait BaseConfig: Settings {
    /// The solvers that the model offers besides those of its `Solver` enum.
    const ADDED_SOLVERS: &[AddedSolver] = &[AddedSolver::Plbfgs];
    /// Whether its `bias` is a `bool`, which cannot hold `auto`.
    const HAS_BOOLEAN_BIAS: bool = false;

    /// Updates the read options that [`Settings::reading`] has set, unless `auto_rules` is 1.
    fn extend_reading(settings: &Extended<Self>, options: &mut ReadOptions);
}

/// A superset of the settings `C`, serialized as one flat object.
#[derive(Clone, Debug)]
pub(crate) struct Extended<C> {
    pub(crate) base: C,
    /// Whether `c=auto` is set. `base` then holds the default.
    pub(crate) is_c_auto: bool,
    /// The solver, if `base` cannot name it. `base` then holds `auto`.
    pub(crate) added_solver: Option<AddedSolver>,
    /// Whether `bias=auto` is set for a boolean `bias`. `base` then holds the default.
    pub(crate) is_bias_auto: bool,
    pub(crate) standardize: Standardize,
    /// The version of the rules that resolve `auto` settings (the `auto_rules` setting).
    pub(crate) rules: u8,
}

impl<C> Extended<C> {
    /// Returns whether the solver selection is that of earlier releases.
    pub(crate) fn is_legacy(&self) -> bool {
        self.rules == 1
    }
}

/// Converts a plain `Config`, which keeps the solver and table layout that it was released with.
impl<C: Clone> From<&C> for Extended<C> {
    fn from(base: &C) -> Extended<C> {
        let (base, standardize) = (base.clone(), Standardize::Auto);
        Extended { base, is_c_auto: false, added_solver: None, is_bias_auto: false, standardize, rules: 1 }
    }
}

impl<C: BaseConfig> Default for Extended<C> {
    fn default() -> Extended<C> {
        Extended {
            is_c_auto: true,
            is_bias_auto: C::HAS_BOOLEAN_BIAS,
            rules: LATEST_RULES,
            ..Extended::from(&C::default())
        }
    }
}

impl<C: BaseConfig> Settings for Extended<C> {
    fn reading(&self, options: &mut ReadOptions) {
        self.base.reading(options);
        if !self.is_legacy() {
            C::extend_reading(self, options);
        }
    }
}

impl<C: BaseConfig> Serialize for Extended<C> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serde_json::to_value(&self.base).map_err(ser::Error::custom)?;
        let extra = [(self.is_c_auto, "c", "auto"), (self.is_bias_auto, "bias", "auto")];
        for (_, name, value) in extra.into_iter().filter(|(is_set, ..)| *is_set) {
            fields[name] = value.into();
        }
        if let Some(solver) = self.added_solver {
            fields["solver"] = solver.name().into();
        }
        fields[STANDARDIZE.name] = match self.standardize {
            Standardize::Auto => "auto".into(),
            choice => (choice == Standardize::Always).into(),
        };
        fields[AUTO_RULES.name] = self.rules.into();
        fields.serialize(serializer)
    }
}

impl<'de, C: BaseConfig> Deserialize<'de> for Extended<C> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Extended<C>, D::Error> {
        let mut fields = Map::deserialize(deserializer)?;
        let invalid =
            |setting: Setting, value| de::Error::custom(format!("invalid {}: {value}", setting.name));
        let standardize = match fields.remove(STANDARDIZE.name) {
            Some(Value::Bool(true)) => Standardize::Always,
            Some(Value::Bool(false)) => Standardize::Never,
            Some(value) if value != "auto" => return Err(invalid(STANDARDIZE, value)),
            _ => Standardize::Auto,
        };
        // Runs stored before `auto_rules` existed lack it, so a missing value means version 1.
        let rules = fields.remove(AUTO_RULES.name).unwrap_or(1.into());
        let Some(rules) = (1..=LATEST_RULES).find(|version| rules == *version) else {
            return Err(invalid(AUTO_RULES, rules));
        };
        let mut take = |name: &str, value: &str| {
            fields.get(name).is_some_and(|given| given == value) && fields.remove(name).is_some()
        };
        let is_c_auto = take("c", "auto");
        let added_solver = C::ADDED_SOLVERS.iter().copied().find(|solver| take("solver", solver.name()));
        let is_bias_auto = C::HAS_BOOLEAN_BIAS && take("bias", "auto");
        let base = serde_json::from_value(Value::Object(fields)).map_err(de::Error::custom)?;
        Ok(Extended { base, is_c_auto, added_solver, is_bias_auto, standardize, rules })
    }
}
