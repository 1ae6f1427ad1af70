//! The public [`Config`] of [`Lasso`], and its superset [`LassoSettings`], which the registry entry accepts.

use super::Lasso;
use super::cg::sharded::ShardedCg;
use crate::sparse_sharding;
use dunlin::algorithm::warm_start::{Absent, WarmStartRules};
use dunlin::algorithm::{Build, Plan, Settings, StrategyKind, TrainingContext};
use dunlin::data::ReadOptions;
use dunlin::{Error, Result, Shape};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Settings of [`Lasso`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// The penalty strength λ, greater than 0. If `None`, `lambda_fraction` determines it.
    pub lambda: Option<f64>,
    /// λ as a fraction of the smallest λ at which all coefficients are zero, in (0, 1]. Default 0.1.
    pub lambda_fraction: f64,
    /// The number of λs, 1 to 10,000. They decrease geometrically from the smallest λ at which all
    /// coefficients are zero. Default 1.
    pub path: usize,
    /// The L1 fraction of the penalty, in (0, 1]; the rest is L2. Default 1.
    pub l1_ratio: f64,
    /// Whether the penalty applies to the coefficients of columns scaled to unit variance. Default false.
    pub standardise: bool,
    /// Whether to fit an intercept, which is not penalized. Default true.
    pub intercept: bool,
    /// Relative duality gap (objective − lower bound) / objective to stop at, 1e-12 to 1. Default 1e-6.
    pub tolerance: f64,
    /// `auto`, `workingset` or `proximal`. Default `auto`.
    pub solver: Solver,
    /// `gap-safe` lets the working-set solver skip columns once the duality gap proves that their coefficient
    /// is zero; `off` always checks all columns. The optimum is the same.
    ///
    /// Default `off`, because the solver makes few full passes, mostly before the gap is small. Along a path,
    /// screening costs more than it saves.
    pub screening: Screening,
    /// How the data is partitioned among lanes: by `rows`, or by `columns` for the working-set solver and the
    /// `scheduled` strategy. Default `auto`.
    ///
    /// `auto` uses columns for the working-set solver if there are more columns than rows. Under `scheduled`
    /// it always uses rows, because they are cheaper even for wide data. With 71 rows, 4,088 columns and two
    /// lanes, partitioning by columns executed 1.8 times as many instructions and sent 22 times as many
    /// bytes.
    pub cut: Cut,
}

/// The partitioning of the data among lanes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[doc(alias = "Partitioning")]
pub enum Cut {
    /// By columns if they outnumber the rows and the working-set solver runs under `allreduce`; otherwise by
    /// rows.
    Auto,
    /// Each lane holds a subset of the rows.
    Rows,
    /// Each lane holds a subset of the columns, over all rows.
    Columns,
}

/// The rule for skipping columns whose optimal coefficient is provably zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Screening {
    /// Uses the gap-safe sphere test. Applies with one lane, or with data partitioned by columns.
    GapSafe,
    /// Skips no columns.
    Off,
}

/// The optimization algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Solver {
    /// `workingset` under `allreduce`, and `proximal` under the parameter server strategies.
    Auto,
    /// Coordinate descent and Newton steps on a growing working set.
    WorkingSet,
    /// Proximal gradient descent, which needs more passes but tolerates stale reads.
    Proximal,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            lambda: None,
            lambda_fraction: 0.1,
            path: 1,
            l1_ratio: 1.0,
            standardise: false,
            intercept: true,
            tolerance: 1e-6,
            solver: Solver::Auto,
            screening: Screening::Off,
            cut: Cut::Auto,
        }
    }
}

impl Config {
    /// Rejects settings that are invalid for any data.
    pub(super) fn check(&self) -> Result<()> {
        let reject = |text: String| Err(Error::Usage(format!("lasso: {text}")));
        if let Some(lambda) = self.lambda
            && !(lambda > 0.0 && lambda <= 1e30)
        {
            return reject(format!(
                "lambda = {lambda}; allowed: above 0 (without a penalty the problem is least squares, \
                 whose solution may not be unique; a small lambda_fraction approximates it)"
            ));
        }
        if !(self.lambda_fraction > 0.0 && self.lambda_fraction <= 1.0) {
            return reject(format!(
                "lambda_fraction = {}; allowed: above 0, at most 1",
                self.lambda_fraction
            ));
        }
        if !(1..=10_000).contains(&self.path) {
            return reject(format!("path = {}; allowed: 1 to 10000", self.path));
        }
        if !(self.l1_ratio > 0.0 && self.l1_ratio <= 1.0) {
            return reject(format!(
                "l1_ratio = {}; allowed: above 0, at most 1 (at 0 no coefficient is ever zero)",
                self.l1_ratio
            ));
        }
        if !(1e-12..=1.0).contains(&self.tolerance) {
            return reject(format!("tolerance = {}; allowed: 1e-12 to 1", self.tolerance));
        }
        Ok(())
    }
}

/// The magnitude above which single precision cannot represent every integer.
const MAX_EXACT_TARGET: f32 = 16_777_216.0;
/// Targets whose range is below this fraction of their magnitude have at most about a thousand distinct
/// values in single precision.
const MIN_RELATIVE_RANGE: f32 = 1e-4;

/// All settings; `details.rs` documents them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct LassoSettings {
    pub(super) lambda: Option<f64>,
    pub(super) lambda_fraction: Option<f64>,
    path: usize,
    pub(super) l1_ratio: f64,
    pub(super) standardise: Scaling,
    pub(super) intercept: bool,
    pub(super) positive: bool,
    shift_target: bool,
    pub(super) tolerance: f64,
    solver: SolverName,
    screening: Screening,
    cut: Cut,
    sparse_by_rows: bool,
    shard_features: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum SolverName {
    Auto,
    WorkingSet,
    Proximal,
    Cg,
}

/// The columns whose coefficients are penalized in units of their standard deviation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "Value")]
pub(super) enum Scaling {
    /// Chooses `None` if the penalty is explicit, and otherwise whichever of `All` and `Numeric` is better on
    /// held-out rows.
    Auto,
    None,
    All,
    /// All columns except 0/1 indicators, so that rare categories are shrunk more than frequent ones.
    Numeric,
}

impl From<Scaling> for Value {
    fn from(scaling: Scaling) -> Value {
        match scaling {
            Scaling::Auto => "auto".into(),
            Scaling::None => false.into(),
            Scaling::All => true.into(),
            Scaling::Numeric => "numeric".into(),
        }
    }
}

impl TryFrom<Value> for Scaling {
    type Error = String;

    fn try_from(value: Value) -> std::result::Result<Scaling, String> {
        let all = [Scaling::Auto, Scaling::None, Scaling::All, Scaling::Numeric];
        all.into_iter()
            .find(|scaling| Value::from(*scaling) == value)
            .ok_or_else(|| format!("invalid value {value}"))
    }
}

impl Default for LassoSettings {
    fn default() -> LassoSettings {
        let Config { lambda, path, l1_ratio, intercept, tolerance, screening, cut, .. } = Config::default();
        LassoSettings {
            lambda,
            lambda_fraction: None,
            path,
            l1_ratio,
            standardise: Scaling::Auto,
            intercept,
            positive: false,
            shift_target: true,
            sparse_by_rows: true,
            shard_features: true,
            tolerance,
            solver: SolverName::Auto,
            screening,
            cut,
        }
    }
}

impl Settings for LassoSettings {
    fn reading(&self, options: &mut ReadOptions) {
        self.config().reading(options);
        if self.intercept && self.shift_target {
            options.shift_targets();
        }
    }

    /// Selects `cg`, which can start from any coefficients. Cross-validation ignores them, because the parent may
    /// have seen the held-out rows.
    fn prepare_warm_start(&mut self) -> Result<Option<WarmStartRules>> {
        if let Some(option) = self.option_excluding_cg(StrategyKind::AllReduce) {
            return Err(Error::Usage(format!(
                "--from: lasso cannot start from a trained model with {option}; use solver=cg with the defaults of \
                 path, cut and screening"
            )));
        }
        self.solver = SolverName::Cg;
        Ok(Some(
            WarmStartRules::new(Absent::Weakened, &[]).with_alternatives(&[["lambda_fraction", "lambda"]]),
        ))
    }

    /// Selects `cg`. The other solvers need all rows of a lane at once.
    fn prepare_for_many_blocks(&mut self, strategy: StrategyKind) -> bool {
        if self.option_excluding_cg(strategy).is_none() {
            self.solver = SolverName::Cg;
        }
        self.solver == SolverName::Cg
    }
}

impl LassoSettings {
    /// Returns whether the penalty is chosen by cross-validation.
    pub(super) fn selects_penalty(&self) -> bool {
        self.lambda.is_none() && self.lambda_fraction.is_none()
    }

    /// Returns the subset that the working-set, scheduled and proximal solvers use.
    fn config(&self) -> Config {
        let &LassoSettings { lambda, path, l1_ratio, intercept, tolerance, screening, cut, .. } = self;
        let lambda_fraction = self.lambda_fraction.unwrap_or(Config::default().lambda_fraction);
        let standardise =
            self.standardise == Scaling::All || (self.standardise == Scaling::Auto && self.selects_penalty());
        let solver = match self.solver {
            SolverName::WorkingSet => Solver::WorkingSet,
            SolverName::Proximal => Solver::Proximal,
            SolverName::Auto | SolverName::Cg => Solver::Auto,
        };
        Config {
            lambda,
            lambda_fraction,
            path,
            l1_ratio,
            standardise,
            intercept,
            tolerance,
            solver,
            screening,
            cut,
        }
    }

    fn check(&self) -> Result<()> {
        let reject = |text: String| Err(Error::Usage(format!("lasso: {text}")));
        if let Some(lambda) = self.lambda.filter(|lambda| !(0.0..=1e30).contains(lambda)) {
            return reject(format!("lambda = {lambda}; allowed: 0 (least squares) to 1e30"));
        }
        if !(0.0..=1.0).contains(&self.l1_ratio) {
            return reject(format!("l1_ratio = {}; allowed: 0 (ridge) to 1 (lasso)", self.l1_ratio));
        }
        if self.l1_ratio == 0.0 && self.lambda.is_none() && self.lambda_fraction.is_some() {
            return reject(
                "lambda_fraction is undefined for l1_ratio = 0; set lambda, or omit both to cross-validate"
                    .into(),
            );
        }
        Config { lambda: None, l1_ratio: 1.0, ..self.config() }.check()
    }

    /// Rejects targets whose differences were lost to single-precision rounding. This happens only without an
    /// intercept, because the reader then cannot subtract an origin from them.
    fn check_precision(&self, shape: &Shape) -> Result<()> {
        let (min, max) = (shape.min_target, shape.max_target);
        let magnitude = min.abs().max(max.abs());
        let is_rounded = magnitude > MAX_EXACT_TARGET && max - min < MIN_RELATIVE_RANGE * magnitude;
        if is_rounded && self.shift_target && !self.intercept {
            return Err(Error::Data(format!(
                "lasso: without an intercept, targets near {min} lose their differences in single precision; fit an \
                 intercept, or subtract {min} from the targets"
            )));
        }
        Ok(())
    }

    /// Returns a setting that only the conjugate gradient solver supports, if any.
    fn setting_requiring_cg(&self) -> Option<&'static str> {
        let reasons = [
            (self.solver == SolverName::Cg, "solver = cg"),
            (self.lambda == Some(0.0), "lambda = 0"),
            (self.l1_ratio == 0.0, "l1_ratio = 0"),
            (self.positive, "positive = true"),
            (self.standardise == Scaling::Numeric, "standardise = numeric"),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    /// Returns an option that the conjugate gradient solver does not support, if any.
    fn option_excluding_cg(&self, strategy: StrategyKind) -> Option<&'static str> {
        let reasons = [
            (self.solver == SolverName::WorkingSet, "solver = workingset"),
            (self.solver == SolverName::Proximal, "solver = proximal"),
            (self.path > 1, "path"),
            (self.cut == Cut::Columns, "cut = columns"),
            (self.screening != Screening::Off, "screening"),
            (
                !matches!(strategy, StrategyKind::AllReduce | StrategyKind::Bsp),
                "a strategy other than allreduce or bsp",
            ),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    /// Builds a solver other than `cg`.
    fn build_from_config(&self, context: &TrainingContext) -> Result<Lasso> {
        Lasso::from_config(&self.config(), self.sparse_by_rows, context)
    }

    fn build_cg(&self, context: &TrainingContext) -> Result<Lasso> {
        let config = Config {
            intercept: self.intercept,
            tolerance: self.tolerance,
            cut: Cut::Rows,
            ..Config::default()
        };
        Ok(Lasso { cg: Some(self.clone()), ..Lasso::from_config(&config, false, context)? })
    }
}

impl Build<Lasso> for LassoSettings {
    fn build(&self, context: &TrainingContext) -> Result<(Lasso, Plan)> {
        self.check()?;
        self.check_precision(context.shape)?;
        let config = self.config();
        let model = match (self.setting_requiring_cg(), self.option_excluding_cg(context.strategy)) {
            (Some(requirement), Some(conflict)) => {
                return Err(Error::Usage(format!(
                    "lasso: {requirement} cannot be combined with {conflict}; remove one of them"
                )));
            }
            (None, _) if !self.selects_penalty() => self.build_from_config(context)?,
            (_, None) if self.shard_features && sparse_sharding::suits(context.shape) => {
                let model = self.build_cg(context)?;
                Lasso { sharded_cg: Some(Box::new(ShardedCg(model.clone()))), ..model }
            }
            (_, None) => self.build_cg(context)?,
            (None, Some(_)) => {
                let standardise = if config.standardise { Scaling::All } else { Scaling::None };
                let lambda_selector = LassoSettings { standardise, ..self.clone() }.build_cg(context)?;
                Lasso { lambda_selector: Some(Box::new(lambda_selector)), ..self.build_from_config(context)? }
            }
        };
        let plan = model.plan();
        Ok((model, plan))
    }
}
