//! The settings of [`Lasso`](super::Lasso).

use dunlin::{Error, Result};
use serde::{Deserialize, Serialize};

/// Settings of [`Lasso`](super::Lasso).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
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
    /// it always uses rows: with 71 rows, 4,088 columns and two lanes, columns take 1.8 times the
    /// instructions and 22 times the bytes.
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
        let usage = |text: String| Err(Error::Usage(format!("lasso: {text}")));
        if let Some(lambda) = self.lambda
            && !(lambda > 0.0 && lambda <= 1e30)
        {
            return usage(format!(
                "lambda = {lambda}; allowed: above 0 (without a penalty the problem is least squares, \
                 whose solution may not be unique; a small lambda_fraction approximates it)"
            ));
        }
        if !(self.lambda_fraction > 0.0 && self.lambda_fraction <= 1.0) {
            return usage(format!("lambda_fraction = {}; allowed: above 0, at most 1", self.lambda_fraction));
        }
        if !(1..=10_000).contains(&self.path) {
            return usage(format!("path = {}; allowed: 1 to 10000", self.path));
        }
        if !(self.l1_ratio > 0.0 && self.l1_ratio <= 1.0) {
            return usage(format!(
                "l1_ratio = {}; allowed: above 0, at most 1 (at 0 no coefficient is ever zero)",
                self.l1_ratio
            ));
        }
        if !(1e-12..=1.0).contains(&self.tolerance) {
            return usage(format!("tolerance = {}; allowed: 1e-12 to 1", self.tolerance));
        }
        Ok(())
    }
}
