//! The settings of the `dml` model, their validation, and the rules by which `auto` chooses a solver.

use super::PairSource;
use dunlin::algorithm::Settings;
use dunlin::algorithm::warm_start::{Absent, WarmStartRules};
use dunlin::data::{Pairing, ReadOptions};
use dunlin::{Error, Result, Shape};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The maximum number of elements of L, which take 1 GiB.
const MAX_ELEMENTS: usize = 1 << 28;

/// The thresholds of the automatic solver choice. `auto` selects `closed` if there are fewer than `FEW_ROWS`
/// rows, fewer than `FEW_ROWS_PER_FEATURE` rows per feature, or a feature count in `MANY_FEATURES`. It never
/// does so above that range, where the closed form would need gigabytes.
const FEW_ROWS: usize = 1000;
const FEW_ROWS_PER_FEATURE: usize = 10;
const MANY_FEATURES: std::ops::RangeInclusive<usize> = 200..=4096;

/// The algorithm that computes L.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Solver {
    /// Selects `closed` for few rows or many features, unless a setting of `descent` was changed, and
    /// `descent` otherwise.
    Auto,
    /// Stochastic gradient descent on pairs of rows.
    Descent,
    /// The geometric mean of covariances.
    Closed,
}

/// Settings of [`Dml`](super::Dml).
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// `auto`, `descent` or `closed`. Default `auto`.
    pub solver: Solver,
    /// The number of rows of L, 1 to the number of features; 0 means one per feature. Default 0.
    pub rank: usize,
    /// The learning rate, greater than 0. Default 0.1.
    pub rate: f64,
    /// The learning rate in epoch t is `rate` / (1 + `decay` · t); at least 0. Default 0.3.
    pub decay: f64,
    /// Weight λ of dissimilar pairs, at least 0. Default 1.
    pub lambda: f64,
    /// The target squared distance of dissimilar pairs, greater than 0. Two random rows start at 1 on
    /// average. Default 1.
    pub margin: f64,
    /// Weight μ of the divergence from the identity, at least 0; above 0 needs a square L. Default 1.
    pub prior: f64,
    /// Pairs per step, at least 1. Default 100.
    pub batch: usize,
    /// The source of the pairs if `pairs_file` is not set: `labels` or `adjacent`. Default `labels`.
    pub source: PairSource,
    /// A file with one training pair per line: `row row 1` (similar) or `row row -1` (dissimilar), with rows
    /// numbered from 0. Default none.
    pub pairs_file: Option<PathBuf>,
    /// The total number of pairs to sample with `labels`; 0 means two per row. Default 0.
    pub pairs: usize,
    /// The fraction of the pairs that is held out for evaluation, 0 to 0.5. Default 0.1.
    pub held_out: f64,
    /// Whether features are scaled to unit variance (constant ones to 0). Default true.
    pub standardise: bool,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            solver: Solver::Auto,
            rank: 0,
            rate: 0.1,
            decay: 0.3,
            lambda: 1.0,
            margin: 1.0,
            prior: 1.0,
            batch: 100,
            source: PairSource::Labels,
            pairs_file: None,
            pairs: 0,
            held_out: 0.1,
            standardise: true,
        }
    }
}

impl Config {
    pub(super) fn check(&self, features: usize) -> Result<()> {
        let usage = |text: String| Err(Error::Usage(format!("dml: {text}")));
        let positive = [("rate", self.rate), ("margin", self.margin)];
        if let Some((name, value)) = positive.iter().find(|(_, v)| !(v.is_finite() && *v > 0.0)) {
            return usage(format!("{name} = {value}; it must be a finite number above 0"));
        }
        let weights = [("decay", self.decay), ("lambda", self.lambda), ("prior", self.prior)];
        if let Some((name, value)) = weights.iter().find(|(_, v)| !(v.is_finite() && *v >= 0.0)) {
            return usage(format!("{name} = {value}; it must be a finite number, at least 0"));
        }
        if self.batch == 0 {
            return usage("batch = 0; it must be at least 1".into());
        }
        if !(0.0..=0.5).contains(&self.held_out) {
            return usage(format!("held_out = {}; it must be 0 to 0.5", self.held_out));
        }
        if let Some(file) =
            self.pairs_file.as_ref().filter(|_| self.source != PairSource::Labels || self.pairs > 0)
        {
            let file = file.display();
            return usage(format!("pairs_file = {file} supports neither source=adjacent nor pairs"));
        }
        let has_explicit_pairs = self.source != PairSource::Labels || self.pairs_file.is_some();
        if self.solver == Solver::Closed && (has_explicit_pairs || ![0, features].contains(&self.rank)) {
            return usage(
                "solver = closed requires labels instead of explicit pairs, and a square L (rank = 0)".into(),
            );
        }
        let rank = self.rank_for(features);
        if rank > features || features == 0 {
            return usage(format!("rank = {rank}; it must be 0 to the number of features, {features}"));
        }
        if self.prior > 0.0 && rank != features {
            let prior = self.prior;
            return usage(format!("prior = {prior} needs a square L; leave rank at 0, or set prior to 0"));
        }
        if rank.saturating_mul(features) > MAX_ELEMENTS {
            return usage(format!("L of {rank} x {features} is too large; use a smaller rank and prior = 0"));
        }
        Ok(())
    }

    /// Returns whether the closed-form solver is selected.
    pub(super) fn is_closed_form(&self, shape: &Shape) -> bool {
        let Config { solver, margin, standardise, .. } = *self;
        let (rows, features) = (shape.rows, shape.columns);
        match solver {
            Solver::Closed => true,
            Solver::Descent => false,
            Solver::Auto => {
                let has_few_rows = rows < FEW_ROWS || rows < FEW_ROWS_PER_FEATURE * features;
                *self == Config { margin, standardise, ..Config::default() }
                    && (has_few_rows || MANY_FEATURES.contains(&features))
                    && features <= *MANY_FEATURES.end()
            }
        }
    }

    pub(super) fn rank_for(&self, features: usize) -> usize {
        if self.rank == 0 { features } else { self.rank }
    }
}

impl Settings for Config {
    fn reading(&self, options: &mut ReadOptions) {
        options.pairing = match (&self.pairs_file, self.source) {
            (Some(file), _) => Pairing::File(file.clone()),
            (None, PairSource::Adjacent) => Pairing::Adjacent,
            (None, PairSource::Labels) => Pairing::Labels,
        };
    }

    /// Returns whether the problem is large enough for several workers. A pair costs O(features²), and two
    /// lanes need more epochs than one. The closed form parallelizes only its sums over rows.
    fn gains_from_workers(&self, shape: Option<&Shape>) -> bool {
        shape.is_none_or(|shape| {
            let is_large = shape.rows * shape.columns.pow(2) >= 20_000_000;
            is_large && (!self.is_closed_form(shape) || shape.rows >= 50 * shape.columns)
        })
    }
}

/// The values of the `solver` setting. This extends the public [`Solver`], which cannot gain variants without
/// breaking its users.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum SolverChoice {
    #[default]
    Auto,
    Descent,
    Closed,
    Nca,
}

/// All settings. This extends the public [`Config`], which cannot gain fields without breaking its users.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Options {
    /// `config.solver` is unused: the `solver` field below takes that key when reading and overwrites it when
    /// writing.
    #[serde(flatten)]
    config: Config,
    #[serde(default)]
    solver: SolverChoice,
    /// The maximum number of candidate neighbors. Saved settings that lack this key get the value 0, which
    /// keeps `auto` from selecting `nca`.
    #[serde(default)]
    pub(super) references: usize,
}

impl Default for Options {
    fn default() -> Options {
        Options { config: Config::default(), solver: SolverChoice::Auto, references: 2048 }
    }
}

impl Options {
    /// Returns the settings for the solvers other than `nca`.
    pub(super) fn config(&self) -> Config {
        let solver = match self.solver {
            SolverChoice::Auto | SolverChoice::Nca => Solver::Auto,
            SolverChoice::Descent => Solver::Descent,
            SolverChoice::Closed => Solver::Closed,
        };
        Config { solver, ..self.config.clone() }
    }

    /// Returns whether `nca` is selected. `nca` requires a synchronous strategy.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `nca` is requested but cannot be used.
    pub(super) fn uses_nca(&self, is_synchronous: bool) -> Result<bool> {
        let Config { rank, margin, standardise, held_out, .. } = self.config;
        let reason = if self.config != (Config { rank, margin, standardise, held_out, ..Config::default() }) {
            "it learns from labels; remove rate, decay, lambda, prior, batch, source, pairs and pairs_file"
        } else if !is_synchronous {
            "it needs the strategy bsp or allreduce"
        } else if self.references < 2 {
            "references must be at least 2"
        } else {
            return Ok(matches!(self.solver, SolverChoice::Auto | SolverChoice::Nca));
        };
        match self.solver {
            SolverChoice::Nca => Err(Error::Usage(format!("dml: solver = nca; {reason}"))),
            _ => Ok(false),
        }
    }
}

impl Settings for Options {
    fn reading(&self, options: &mut ReadOptions) {
        self.config.reading(options);
    }

    fn gains_from_workers(&self, shape: Option<&Shape>) -> bool {
        match self.uses_nca(true) {
            // Every worker repeats the work on the references, so more workers help only if there are many
            // more rows than references.
            Ok(true) => shape.is_none_or(|shape| shape.rows / 2 >= self.references),
            _ => self.config().gains_from_workers(shape),
        }
    }

    fn prepare_warm_start(&mut self) -> Result<Option<WarmStartRules>> {
        if !self.uses_nca(true)? {
            return Err(Error::Usage("--from: only solver=nca of dml can start from a trained model".into()));
        }
        self.solver = SolverChoice::Nca;
        Ok(Some(WarmStartRules::new(Absent::Weakened, &["rank", "standardise"])))
    }
}
