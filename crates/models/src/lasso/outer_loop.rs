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
const MULTIPLY_ADDS_PER_CLOCK: f64 = 1.5e9;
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
    pub(super) lambdas_solved: usize,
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
    pub(super) surviving_columns: Option<Vec<u32>>,
    /// Whether the previous λ has just been solved.
    is_new_lambda: bool,
}

/// The correlations and residual sums that one round computes at the current coefficients.
pub(super) struct Round {
    /// The correlations of this lane's columns, which start at `first_column`.
    pub(super) correlations: Vec<f64>,
    pub(super) first_column: usize,
    /// The correlations of the working set.
    pub(super) working_set_correlations: Vec<f64>,
    /// The largest absolute correlation among all columns outside the working set.
    pub(super) max_outside_correlation: f64,
    pub(super) gap_terms: Point,
}

impl Round {
    /// Builds a round from the correlations of all columns.
    pub(super) fn new(correlations: Vec<f64>, working_set: &WorkingSet, gap_terms: Point) -> Round {
        let working_set_correlations =
            working_set.columns.iter().map(|column| correlations[*column as usize]).collect();
        let max_outside_correlation = max_correlation_outside_set(&correlations, 0, working_set);
        Round { correlations, first_column: 0, working_set_correlations, max_outside_correlation, gap_terms }
    }
}

/// Returns the largest absolute correlation outside the working set. `correlations` starts at column
/// `first_column`.
pub(super) fn max_correlation_outside_set(
    correlations: &[f64],
    first_column: usize,
    working_set: &WorkingSet,
) -> f64 {
    let mut is_outside = vec![true; correlations.len()];
    for column in &working_set.columns {
        let entry = (*column as usize).checked_sub(first_column).and_then(|index| is_outside.get_mut(index));
        entry.into_iter().for_each(|is_outside| *is_outside = false);
    }
    let outside = correlations.iter().zip(is_outside).filter(|(_, is_outside)| *is_outside);
    outside.fold(0.0f64, |max, (correlation, _)| max.max(correlation.abs()))
}

/// Returns the largest absolute correlation.
pub(super) fn max_abs(correlations: &[f64]) -> f64 {
    correlations.iter().fold(0.0f64, |max, correlation| max.max(correlation.abs()))
}

impl Progress {
    pub(super) fn is_done(&self) -> bool {
        !self.lambdas.is_empty() && self.lambdas_solved == self.lambdas.len()
    }

    /// Initializes the λs from the largest correlation at zero coefficients, and the subproblem tolerance.
    pub(super) fn start(&mut self, config: &Config, max_correlation: f64) {
        let max_lambda = max_correlation / config.l1_ratio;
        let last_lambda = config.lambda.unwrap_or(config.lambda_fraction * max_lambda);
        self.lambdas = lambdas(max_lambda, last_lambda, config.path);
        self.warm_start_lambdas = lambdas(max_lambda, self.lambdas[0], WARM_START_STEPS);
        self.warm_start_lambdas.retain(|lambda| *lambda < max_lambda && *lambda > self.lambdas[0]);
        self.inner_tolerance = 0.5 * config.tolerance;
    }

    /// Advances to the next λ.
    fn next_lambda(&mut self, config: &Config) {
        self.lambdas_solved += 1;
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
        while self.lambdas_solved < self.lambdas.len() {
            let lambda = self.lambdas[self.lambdas_solved];
            let penalty = Penalty::new(lambda, config.l1_ratio);
            self.add_penalty_terms(penalty, round);
            let gap = round.gap_terms.relative_gap(penalty);
            self.check_precision(config, gap);
            let is_stalled = self.inner_tolerance < MIN_RELATIVE_TOLERANCE * config.tolerance;
            let status = LambdaStatus {
                lambda,
                nonzeros: self.working_set.nonzeros(),
                gap_terms: round.gap_terms,
                gap,
            };
            report(self.lambdas_solved, status);
            if gap > config.tolerance && !is_stalled {
                self.screen(penalty, round, column_norms);
                // Skip warm-start λs that would add no column.
                self.warm_start_lambdas
                    .retain(|lambda| lambda * config.l1_ratio < round.max_outside_correlation);
                if !self.warm_start_lambdas.is_empty() {
                    let warm_start = Penalty::new(self.warm_start_lambdas.remove(0), config.l1_ratio);
                    return Some((warm_start, self.select_new_columns(warm_start, None, round)));
                }
                let previous_lambda = (self.is_new_lambda && self.lambdas_solved > 0)
                    .then(|| self.lambdas[self.lambdas_solved - 1]);
                let previous_penalty = previous_lambda.map(|lambda| Penalty::new(lambda, config.l1_ratio));
                self.is_new_lambda = false;
                return Some((penalty, self.select_new_columns(penalty, previous_penalty, round)));
            }
            self.next_lambda(config);
            if self.lambdas_solved < self.lambdas.len() && self.surviving_columns.take().is_some() {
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
        let gap_terms = &round.gap_terms;
        let radius = (2.0 * (gap_terms.primal() - gap_terms.dual(penalty)).max(0.0)).sqrt();
        if column_norms.is_empty() || radius >= penalty.l1 {
            return;
        }
        // Leave a margin, because correlations far below the maximum are computed in single precision.
        let max_correlation = gap_terms.greatest;
        let (dual_scale, threshold) =
            (penalty.l1 / penalty.l1.max(max_correlation), penalty.l1 * (1.0 - 1e-4));
        let can_reach_threshold = |column: usize, norm: f64| {
            dual_scale * round.correlations[column].abs() + radius * (norm * norm + penalty.l2).sqrt()
                >= threshold
        };
        let mut may_be_active: Vec<bool> = column_norms
            .iter()
            .enumerate()
            .map(|(column, norm)| can_reach_threshold(column, *norm))
            .collect();
        for (column, _) in self.working_set.iter().filter(|(_, weight)| *weight != 0.0) {
            let entry = (column as usize)
                .checked_sub(round.first_column)
                .and_then(|index| may_be_active.get_mut(index));
            entry.into_iter().for_each(|may_be_active| *may_be_active = true);
        }
        let all_columns = 0..column_norms.len() as u32;
        self.surviving_columns = Some(match self.surviving_columns.take() {
            Some(surviving_columns) => {
                surviving_columns.into_iter().filter(|column| may_be_active[*column as usize]).collect()
            }
            None => all_columns.filter(|column| may_be_active[*column as usize]).collect(),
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
        let (weight_norm_squared, total_penalty) = self.working_set.norms(penalty);
        (round.gap_terms.weights_square, round.gap_terms.penalty) = (weight_norm_squared, total_penalty);
        let with_l2_term = |(correlation, weight): (&f64, &f64)| (correlation - penalty.l2 * weight).abs();
        let magnitudes =
            round.working_set_correlations.iter().zip(&self.working_set.weights).map(with_l2_term);
        round.gap_terms.greatest = magnitudes.fold(round.max_outside_correlation, f64::max);
    }

    /// Returns the columns outside the working set that violate the optimality conditions, worst first. For a
    /// new λ, it also includes the columns that the strong rule (Tibshirani et al. 2012) predicts to become
    /// active: those whose absolute correlation exceeds twice the L1 penalty minus the previous L1 penalty.
    fn select_new_columns(
        &self,
        penalty: Penalty,
        previous_penalty: Option<Penalty>,
        round: &Round,
    ) -> Vec<u32> {
        let threshold = previous_penalty.map_or(penalty.l1, |previous_penalty| {
            (2.0 * penalty.l1 - previous_penalty.l1).max(0.5 * penalty.l1)
        });
        let (correlations, first_column) = (&round.correlations, round.first_column as u32);
        let mut is_in_set = vec![false; correlations.len()];
        for column in &self.working_set.columns {
            let entry = column.checked_sub(first_column).and_then(|index| is_in_set.get_mut(index as usize));
            entry.into_iter().for_each(|is_in_set| *is_in_set = true);
        }
        let magnitude = |column: u32| correlations[(column - first_column) as usize].abs();
        let mut violating_columns: Vec<u32> = (first_column..first_column + correlations.len() as u32)
            .filter(|column| magnitude(*column) > threshold && !is_in_set[(*column - first_column) as usize])
            .collect();
        let max_new_columns =
            MIN_NEW_COLUMNS.max((NEW_COLUMN_FRACTION * self.working_set.nonzeros() as f64) as usize);
        let by_decreasing_magnitude =
            |a: &u32, b: &u32| magnitude(*b).total_cmp(&magnitude(*a)).then(a.cmp(b));
        if violating_columns.len() > max_new_columns {
            violating_columns.select_nth_unstable_by(max_new_columns, by_decreasing_magnitude);
            violating_columns.truncate(max_new_columns);
        }
        violating_columns.sort_unstable_by(by_decreasing_magnitude);
        violating_columns
    }

    /// Drops the columns with a zero coefficient from the working set.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if more than `max_columns` columns remain.
    pub(super) fn shrink_to(&mut self, max_columns: usize) -> Result<()> {
        self.working_set.drop_zero_columns();
        if self.working_set.len() <= max_columns {
            Ok(())
        } else {
            Err(self.too_many_nonzeros_error(max_columns))
        }
    }

    fn too_many_nonzeros_error(&self, max_columns: usize) -> Error {
        let lambda = self.lambdas.get(self.lambdas_solved).copied().unwrap_or_default();
        Error::Usage(format!(
            "lasso: more than {max_columns} nonzero coefficients at lambda = {lambda:e}; increase lambda or \
             lambda_fraction, or use solver=cg"
        ))
    }

    /// Frees space for the `violating_columns` in a working set of at most `max_columns`. If
    /// necessary, it drops columns with a zero coefficient and then truncates `violating_columns`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if nonzero coefficients already fill the working set.
    pub(super) fn reserve_columns(
        &mut self,
        violating_columns: &mut Vec<u32>,
        max_columns: usize,
    ) -> Result<()> {
        if self.working_set.len() + violating_columns.len() > max_columns {
            self.working_set.drop_zero_columns();
            violating_columns.retain(|column| !self.working_set.columns.contains(column));
            let max_new_columns = max_columns - self.working_set.len().min(max_columns);
            if max_new_columns == 0 && !violating_columns.is_empty() {
                return Err(self.too_many_nonzeros_error(max_columns));
            }
            violating_columns.truncate(max_new_columns);
        }
        Ok(())
    }

    /// Solves the subproblem from the correlations of the working set, and returns the approximate number of
    /// multiply-adds. The solve is only coarse during the warm start, and also after new columns were added
    /// unless `is_accurate_solve_cheap` indicates that an accurate solve costs little.
    pub(super) fn solve_subproblem(
        &mut self,
        isa: Isa,
        penalty: Penalty,
        mut correlations: Vec<f64>,
        has_new_columns: bool,
        is_accurate_solve_cheap: bool,
    ) -> f64 {
        let violations = correlations
            .iter()
            .zip(&self.working_set.weights)
            .map(|(correlation, weight)| violation(*correlation, *weight, penalty));
        let max_violation = violations.fold(0.0, f64::max);
        let mut tolerance = self.inner_tolerance * penalty.l1;
        let is_coarse = (has_new_columns && !is_accurate_solve_cheap) || !self.warm_start_lambdas.is_empty();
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
    prepared_block: &mut PreparedBlock,
    progress: &mut Progress,
    mut report: impl FnMut(usize, LambdaStatus),
) -> Result<()> {
    let (rows, width) = (prepared_block.target.len(), prepared_block.all_columns.len());
    let (inverse_rows, mut multiply_adds) = (1.0 / rows as f64, 0.0);
    let uses_screening = config.screening == Screening::GapSafe;
    loop {
        let column_norms = if uses_screening { &prepared_block.column_norms[..] } else { &[] };
        let indices = progress.surviving_columns.as_ref().unwrap_or(&prepared_block.all_columns);
        let (mut correlations, gap_terms) =
            prepared_block.correlations(block, &progress.working_set, indices);
        correlations.iter_mut().for_each(|correlation| *correlation *= inverse_rows);
        if progress.lambdas.is_empty() {
            progress.start(config, max_abs(&correlations));
        }
        let mut round = Round::new(correlations, &progress.working_set, gap_terms);
        let Some((penalty, mut violating_columns)) =
            progress.check_convergence(config, &mut round, column_norms, &mut report)
        else {
            if progress.is_done() {
                break;
            }
            continue;
        };
        if multiply_adds > MULTIPLY_ADDS_PER_CLOCK {
            break;
        }
        progress.reserve_columns(&mut violating_columns, MAX_COLUMNS)?;
        let (first_new, is_double_precision) =
            (progress.working_set.gram_size, progress.working_set.is_double_precision());
        progress.working_set.extend(&violating_columns);
        let columns = progress.working_set.columns.clone();
        prepared_block.columns.load(block, &prepared_block.scales, &columns);
        prepared_block.columns.pairwise_dots(&columns, first_new, is_double_precision, |i, j, product| {
            progress.working_set.set_gram(i, j, product * inverse_rows)
        });
        progress.working_set.gram_size = columns.len();
        multiply_adds += (rows * width) as f64;
        let new_count = (columns.len() - first_new) as f64;
        multiply_adds += rows as f64 * new_count * (first_new as f64 + 0.5 * new_count);
        let working_set_correlations =
            columns.iter().map(|column| round.correlations[*column as usize]).collect();
        // An accurate solve is worthwhile if it costs less than another pass over all columns.
        let is_accurate_solve_cheap = (columns.len() as f64).powi(3) < (rows * width) as f64;
        multiply_adds += progress.solve_subproblem(
            isa,
            penalty,
            working_set_correlations,
            !violating_columns.is_empty(),
            is_accurate_solve_cheap,
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests;
