//! The outer loop of the working-set solver, and its driver for a single lane.
//!
//! For each λ in turn, a *round* computes the correlations of all columns and the duality gap, adds columns
//! to the working set, and solves the *subproblem*: the lasso restricted to the working set. A *coarse* solve
//! of the subproblem stops early, and an *accurate* one runs to the tolerance.

use super::input::PreparedBlock;
use super::problem::{Point, lambdas};
use super::working_set::WorkingSet;
use super::{Config, LambdaStatus, Screening};
use crate::penalty::Penalty;
use dunlin::data::Block;
use dunlin::{Error, Result};
use dunlin_math::isa::Isa;
use serde::{Deserialize, Serialize};

/// The approximate number of multiply-adds after which a single lane ends its clock (training step).
const WORK_PER_CLOCK: f64 = 1.5e9;
/// The limits on new columns. A round may add `MIN_NEW_COLUMNS` columns, or `NEW_COLUMN_FRACTION` times the
/// number of nonzero coefficients if that is more. With too many at once, most become nonzero only
/// temporarily, which wastes Gram matrix entries and sweeps.
const MIN_NEW_COLUMNS: usize = 20;
const NEW_COLUMN_FRACTION: f64 = 0.7;
/// The smallest subproblem tolerance, relative to the configured tolerance.
const MIN_RELATIVE_TOLERANCE: f64 = 1e-7;
/// While columns are still being added, the subproblem is solved until its largest violation of the
/// optimality conditions has fallen to this fraction of its initial value.
const COARSE_TOLERANCE: f64 = 0.02;
/// The maximum number of subproblem iterations for a coarse and for an accurate solve. An iteration consists
/// of sweeps and a Newton step.
const MAX_ITERATIONS: [usize; 2] = [2, 100];
/// If an accurate solve leaves more than this fraction of the gap, the solver switches to double precision.
const STALL_RATIO: f64 = 0.3;
/// The number of warm-start steps from the λ at which all coefficients are zero to the first λ.
const WARM_START_STEPS: usize = 9;
/// The largest working set whose Gram matrix fits in 1 GiB.
const MAX_COLUMNS: usize = 16_384;

/// The solver's progress along the regularization path.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Progress {
    pub(super) working_set: WorkingSet,
    /// All λs in decreasing order; empty before the first round.
    pub(super) lambdas: Vec<f64>,
    /// The number of λs solved so far.
    pub(super) solved: usize,
    /// The remaining warm-start λs, which are larger than the first requested λ and get one round each. A
    /// small λ needs few Newton steps when started near its optimum.
    warm_start_lambdas: Vec<f64>,
    /// The tolerance of the subproblem, as a multiple of the L1 penalty.
    inner_tolerance: f64,
    /// The duality gap before the last round, if that round solved the subproblem accurately without adding
    /// columns.
    previous_gap: Option<f64>,
    /// The gap at the current coefficients.
    gap: f64,
    /// The columns that survived screening for this λ; `None` means all.
    pub(super) unscreened: Option<Vec<u32>>,
    /// Whether the previous λ has just been solved.
    is_new_lambda: bool,
}

/// The correlations and residual sums that one round computes at the current coefficients.
pub(super) struct Round {
    /// The correlations of this lane's columns, which start at `first`.
    pub(super) correlations: Vec<f64>,
    pub(super) first: usize,
    /// The correlations of the working set.
    pub(super) set_correlations: Vec<f64>,
    /// The largest absolute correlation among all columns outside the working set.
    pub(super) max_outside: f64,
    pub(super) point: Point,
}

impl Round {
    /// Builds a round from the correlations of all columns.
    pub(super) fn new(correlations: Vec<f64>, working_set: &WorkingSet, point: Point) -> Round {
        let set_correlations =
            working_set.columns.iter().map(|column| correlations[*column as usize]).collect();
        let max_outside = max_outside_set(&correlations, 0, working_set);
        Round { correlations, first: 0, set_correlations, max_outside, point }
    }
}

/// Returns the largest absolute correlation outside the working set. `correlations` starts at column `first`.
pub(super) fn max_outside_set(correlations: &[f64], first: usize, working_set: &WorkingSet) -> f64 {
    let mut is_outside = vec![true; correlations.len()];
    for column in &working_set.columns {
        let entry = (*column as usize).checked_sub(first).and_then(|at| is_outside.get_mut(at));
        entry.into_iter().for_each(|is_outside| *is_outside = false);
    }
    let outside = correlations.iter().zip(is_outside).filter(|(_, is_outside)| *is_outside);
    outside.fold(0.0f64, |max, (c, _)| max.max(c.abs()))
}

/// Returns the largest absolute correlation.
pub(super) fn max_abs(correlations: &[f64]) -> f64 {
    correlations.iter().fold(0.0f64, |max, c| max.max(c.abs()))
}

impl Progress {
    pub(super) fn is_done(&self) -> bool {
        !self.lambdas.is_empty() && self.solved == self.lambdas.len()
    }

    /// Initializes the λs from the largest correlation at zero coefficients, and the subproblem tolerance.
    pub(super) fn start(&mut self, config: &Config, max_correlation: f64) {
        let max_lambda = max_correlation / config.l1_ratio;
        let last = config.lambda.unwrap_or(config.lambda_fraction * max_lambda);
        self.lambdas = lambdas(max_lambda, last, config.path);
        self.warm_start_lambdas = lambdas(max_lambda, self.lambdas[0], WARM_START_STEPS);
        self.warm_start_lambdas.retain(|lambda| *lambda < max_lambda && *lambda > self.lambdas[0]);
        self.inner_tolerance = 0.5 * config.tolerance;
    }

    /// Advances to the next λ.
    fn next_lambda(&mut self, config: &Config) {
        self.solved += 1;
        self.inner_tolerance = 0.5 * config.tolerance;
        self.previous_gap = None;
        self.is_new_lambda = true;
    }

    /// Computes the duality gap, passes it to `report` and advances past every λ that has converged.
    ///
    /// Returns the penalty to solve next and the columns to add to the working set. Returns `None` if the
    /// path is complete, or if the next λ may need columns that were screened out of this round. An empty
    /// `column_norms` disables screening.
    pub(super) fn check_convergence(
        &mut self,
        config: &Config,
        round: &mut Round,
        column_norms: &[f64],
        mut report: impl FnMut(usize, LambdaStatus),
    ) -> Option<(Penalty, Vec<u32>)> {
        while self.solved < self.lambdas.len() {
            let lambda = self.lambdas[self.solved];
            let penalty = Penalty::new(lambda, config.l1_ratio);
            self.add_penalty_terms(penalty, round);
            let gap = round.point.relative_gap(penalty);
            self.check_precision(config, gap);
            let is_stalled = self.inner_tolerance < MIN_RELATIVE_TOLERANCE * config.tolerance;
            let status =
                LambdaStatus { lambda, nonzeros: self.working_set.nonzeros(), point: round.point, gap };
            report(self.solved, status);
            if gap > config.tolerance && !is_stalled {
                self.screen(penalty, round, column_norms);
                // Skip warm-start λs that would add no column.
                self.warm_start_lambdas.retain(|lambda| lambda * config.l1_ratio < round.max_outside);
                if !self.warm_start_lambdas.is_empty() {
                    let warm_start = Penalty::new(self.warm_start_lambdas.remove(0), config.l1_ratio);
                    return Some((warm_start, self.select_new_columns(warm_start, None, round)));
                }
                let previous = (self.is_new_lambda && self.solved > 0).then(|| self.lambdas[self.solved - 1]);
                let previous = previous.map(|lambda| Penalty::new(lambda, config.l1_ratio));
                self.is_new_lambda = false;
                return Some((penalty, self.select_new_columns(penalty, previous, round)));
            }
            self.next_lambda(config);
            if self.solved < self.lambdas.len() && self.unscreened.take().is_some() {
                return None;
            }
        }
        None
    }

    /// Screens out columns whose optimal coefficient is zero. Indices are relative to this lane's first
    /// column.
    ///
    /// This is the gap-safe sphere test (Ndiaye, Fercoq, Gramfort and Salmon 2017). The dual optimum lies
    /// within √(2 n gap) of the current dual point u, so the optimal coefficient of a column x̃ is zero if
    ///
    /// ```text
    /// |x̃ᵀ u| / n + √(2 gap) ‖x̃‖ / √n < l1
    /// ```
    ///
    /// The elastic net uses the columns of the equivalent lasso problem.
    fn screen(&mut self, penalty: Penalty, round: &Round, column_norms: &[f64]) {
        let point = &round.point;
        let radius = (2.0 * (point.primal() - point.dual(penalty)).max(0.0)).sqrt();
        if column_norms.is_empty() || radius >= penalty.l1 {
            return;
        }
        // Leave a margin, because correlations far below the maximum are computed in single precision.
        let (scale, threshold) = (penalty.l1 / penalty.l1.max(point.greatest), penalty.l1 * (1.0 - 1e-4));
        let can_reach_threshold = |column: usize, norm: f64| {
            scale * round.correlations[column].abs() + radius * (norm * norm + penalty.l2).sqrt() >= threshold
        };
        let mut may_be_active: Vec<bool> = column_norms
            .iter()
            .enumerate()
            .map(|(column, norm)| can_reach_threshold(column, *norm))
            .collect();
        for (column, _) in self.working_set.iter().filter(|(_, weight)| *weight != 0.0) {
            let entry = (column as usize).checked_sub(round.first).and_then(|at| may_be_active.get_mut(at));
            entry.into_iter().for_each(|may_be_active| *may_be_active = true);
        }
        let all = 0..column_norms.len() as u32;
        self.unscreened = Some(match self.unscreened.take() {
            Some(unscreened) => {
                unscreened.into_iter().filter(|column| may_be_active[*column as usize]).collect()
            }
            None => all.filter(|column| may_be_active[*column as usize]).collect(),
        });
    }

    /// Records the gap, and switches the Gram matrix to double precision if an accurate solve barely reduced
    /// it.
    fn check_precision(&mut self, config: &Config, gap: f64) {
        let is_slow = self.previous_gap.is_some_and(|previous| gap > STALL_RATIO * previous);
        if is_slow && gap > config.tolerance && !self.working_set.is_double_precision() {
            self.working_set.use_double_precision();
            self.inner_tolerance = 0.5 * config.tolerance;
        }
        self.gap = gap;
        self.previous_gap = None;
    }

    /// Fills in the terms of the duality gap that depend on the penalty.
    fn add_penalty_terms(&self, penalty: Penalty, round: &mut Round) {
        let (square, total_penalty) = self.working_set.norms(penalty);
        (round.point.weights_square, round.point.penalty) = (square, total_penalty);
        let shifted = |(c, weight): (&f64, &f64)| (c - penalty.l2 * weight).abs();
        let set = round.set_correlations.iter().zip(&self.working_set.weights).map(shifted);
        round.point.greatest = set.fold(round.max_outside, f64::max);
    }

    /// Returns the columns outside the working set that violate the optimality conditions, worst first. For a
    /// new λ, it also includes the columns that the strong rule (Tibshirani et al. 2012) predicts to become
    /// active: those whose absolute correlation exceeds twice the L1 penalty minus the previous L1 penalty.
    fn select_new_columns(&self, penalty: Penalty, previous: Option<Penalty>, round: &Round) -> Vec<u32> {
        let threshold =
            previous.map_or(penalty.l1, |previous| (2.0 * penalty.l1 - previous.l1).max(0.5 * penalty.l1));
        let (correlations, first) = (&round.correlations, round.first as u32);
        let mut is_in_set = vec![false; correlations.len()];
        for column in &self.working_set.columns {
            let entry = column.checked_sub(first).and_then(|at| is_in_set.get_mut(at as usize));
            entry.into_iter().for_each(|is_in_set| *is_in_set = true);
        }
        let magnitude = |column: u32| correlations[(column - first) as usize].abs();
        let mut missing: Vec<u32> = (first..first + correlations.len() as u32)
            .filter(|column| magnitude(*column) > threshold && !is_in_set[(*column - first) as usize])
            .collect();
        let capacity =
            MIN_NEW_COLUMNS.max((NEW_COLUMN_FRACTION * self.working_set.nonzeros() as f64) as usize);
        let order = |a: &u32, b: &u32| magnitude(*b).total_cmp(&magnitude(*a)).then(a.cmp(b));
        if missing.len() > capacity {
            missing.select_nth_unstable_by(capacity, order);
            missing.truncate(capacity);
        }
        missing.sort_unstable_by(order);
        missing
    }

    /// Drops the columns with a zero coefficient from the working set.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if more than `max_columns` columns remain.
    pub(super) fn shrink_to(&mut self, max_columns: usize) -> Result<()> {
        self.working_set.shrink();
        if self.working_set.len() <= max_columns {
            Ok(())
        } else {
            Err(self.too_many_nonzeros_error(max_columns))
        }
    }

    fn too_many_nonzeros_error(&self, max_columns: usize) -> Error {
        let lambda = self.lambdas.get(self.solved).copied().unwrap_or_default();
        Error::Usage(format!(
            "lasso: more than {max_columns} nonzero coefficients at lambda = {lambda:e}; increase lambda or \
             lambda_fraction"
        ))
    }

    /// Makes room for the `missing` columns in a working set of at most `max_columns`. If necessary, it drops
    /// columns with a zero coefficient and then truncates `missing`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if nonzero coefficients already fill the working set.
    pub(super) fn make_room(&mut self, missing: &mut Vec<u32>, max_columns: usize) -> Result<()> {
        if self.working_set.len() + missing.len() > max_columns {
            self.working_set.shrink();
            missing.retain(|column| !self.working_set.columns.contains(column));
            let capacity = max_columns - self.working_set.len().min(max_columns);
            if capacity == 0 && !missing.is_empty() {
                return Err(self.too_many_nonzeros_error(max_columns));
            }
            missing.truncate(capacity);
        }
        Ok(())
    }

    /// Solves the subproblem from the correlations of the working set, and returns the approximate number of
    /// multiply-adds. The solve is only coarse during the warm start, and also after new columns were added
    /// unless `is_cheap` indicates that an accurate solve costs little.
    pub(super) fn solve_subproblem(
        &mut self,
        isa: Isa,
        penalty: Penalty,
        mut correlations: Vec<f64>,
        has_new_columns: bool,
        is_cheap: bool,
    ) -> f64 {
        let violations =
            correlations.iter().zip(&self.working_set.weights).map(|(c, w)| violation(*c, *w, penalty));
        let max_violation = violations.fold(0.0, f64::max);
        let mut tolerance = self.inner_tolerance * penalty.l1;
        let is_coarse = (has_new_columns && !is_cheap) || !self.warm_start_lambdas.is_empty();
        if is_coarse {
            tolerance = tolerance.max(COARSE_TOLERANCE * max_violation);
        } else if !has_new_columns {
            self.inner_tolerance *= 0.1;
            self.previous_gap = Some(self.gap);
        }
        let max_iterations = MAX_ITERATIONS[usize::from(!is_coarse)];
        self.working_set.solve(isa, penalty, &mut correlations, (tolerance, max_iterations))
    }
}

/// Returns how much a column's correlation violates the optimality condition for its coefficient.
fn violation(correlation: f64, weight: f64, penalty: Penalty) -> f64 {
    if weight == 0.0 {
        return (correlation.abs() - penalty.l1).max(0.0);
    }
    (correlation - penalty.l1 * weight.signum() - penalty.l2 * weight).abs()
}

/// Runs rounds until all λs are solved or the work budget of a clock is spent. Reports the status of each λ
/// to `report`.
///
/// # Errors
/// Returns [`Error::Usage`] if there are too many nonzero coefficients.
pub(super) fn advance(
    config: &Config,
    isa: Isa,
    block: &Block,
    prepared: &mut PreparedBlock,
    progress: &mut Progress,
    mut report: impl FnMut(usize, LambdaStatus),
) -> Result<()> {
    let (rows, width) = (prepared.target.len(), prepared.all_columns.len());
    let (scale, mut work) = (1.0 / rows as f64, 0.0);
    let screens = config.screening == Screening::GapSafe;
    loop {
        let column_norms = if screens { &prepared.column_norms[..] } else { &[] };
        let indices = progress.unscreened.as_ref().unwrap_or(&prepared.all_columns);
        let (mut correlations, point) = prepared.correlations(block, &progress.working_set, indices);
        correlations.iter_mut().for_each(|c| *c *= scale);
        if progress.lambdas.is_empty() {
            progress.start(config, max_abs(&correlations));
        }
        let mut round = Round::new(correlations, &progress.working_set, point);
        let Some((penalty, mut missing)) =
            progress.check_convergence(config, &mut round, column_norms, &mut report)
        else {
            if progress.is_done() {
                break;
            }
            continue;
        };
        if work > WORK_PER_CLOCK {
            break;
        }
        progress.make_room(&mut missing, MAX_COLUMNS)?;
        let (first, is_double_precision) =
            (progress.working_set.gram_columns, progress.working_set.is_double_precision());
        progress.working_set.extend(&missing);
        let columns = progress.working_set.columns.clone();
        prepared.columns.load(block, &prepared.scales, &columns);
        prepared.columns.pairs(&columns, first, is_double_precision, |i, j, product| {
            progress.working_set.set_gram(i, j, product * scale)
        });
        progress.working_set.gram_columns = columns.len();
        work += (rows * width) as f64;
        let new = (columns.len() - first) as f64;
        work += rows as f64 * new * (first as f64 + 0.5 * new);
        let set_correlations = columns.iter().map(|column| round.correlations[*column as usize]).collect();
        // An accurate solve is worthwhile if it costs less than another pass over all columns.
        let is_cheap = (columns.len() as f64).powi(3) < (rows * width) as f64;
        work += progress.solve_subproblem(isa, penalty, set_correlations, !missing.is_empty(), is_cheap);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
