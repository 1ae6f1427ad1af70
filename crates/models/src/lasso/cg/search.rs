//! Selection of the penalty by cross-validation, followed by the final fit on all rows.
//!
//! The search compares one or two [`Scaling`]s of the columns. For each of them, the fits of all folds step
//! through a decreasing sequence of λs together, each starting from its previous solution. A fit on all rows
//! accompanies them, so the best model so far is always available.
//!
//! Without Gram matrices, a sequence ends once the held-out error rises. The error falls again at a much smaller λ if the
//! difference of two nearly identical columns predicts the target, so the search finally *probes* the smallest λ.

use super::active_set::ActiveSet;
use super::columns::{Column, UsedColumns, expand, gather, scatter};
use super::fit::{Fit, Part, Request};
use super::objective::{Objective, ProductSource};
use super::totals::Totals;
use crate::lasso::settings::{LassoSettings, Scaling};
use crate::penalty::Penalty;
use dunlin::Result;
use serde::{Deserialize, Serialize};

/// The number of cross-validation folds.
pub(super) const FOLDS: usize = 5;
/// The share of the total weight below which the weight of a fold may be a rounding error.
const MIN_FOLD_SHARE: f64 = 1e-12;
/// The ratio of consecutive λs. The error of ridge regression changes more slowly with λ.
const LASSO_RATIO: f64 = 0.75;
const RIDGE_RATIO: f64 = 0.6;
/// With Gram matrices, the ratio is `NEGLIGIBLE_RATIO` while the standardized λ is below `SMALL_PENALTY` and the penalty is below
/// `NEGLIGIBLE_PENALTY` times the training error. Such λs matter only once they admit a difference of nearly identical columns.
const NEGLIGIBLE_RATIO: f64 = 0.1;
const SMALL_PENALTY: f64 = 1e-4;
const NEGLIGIBLE_PENALTY: f64 = 1e-3;
/// The first λ of ridge regression, relative to the total variance of the scaled columns.
const RIDGE_START: f64 = 100.0;
/// A standardized penalty below this value has no effect on single-precision data.
const MIN_PENALTY: f64 = 1e-10;
/// The thresholds for ending a sequence of λs early, which apply if each iteration is a pass over the data.
/// The sequence ends once `PATIENCE` λs have passed since the minimum held-out error, provided that the typical error
/// exceeds the minimum by `OVERFIT_FACTOR`, the lasso has selected most columns, or the training error of wide data is below
/// `NEAR_INTERPOLATION` times that error, so that little is left to learn. It continues while the typical error is below the minimum
/// by that factor. With stored Gram matrices it always continues, because rare categories too can give the error several local minima.
const OVERFIT_FACTOR: f64 = 1.25;
const NEAR_INTERPOLATION: f64 = 0.02;
const PATIENCE: usize = 5;
/// With at least as many columns as rows, a sequence of λs also ends when the training error falls below this
/// fraction of the held-out error, because the model then interpolates the training rows.
const INTERPOLATION: f64 = 1e-3;
/// The ratio of a mean squared error to the square of its terms below which it is measured on the rows. Gram matrices
/// of a million rows give it with an error of about 1e-14 times that square.
const MIN_GRAM_ERROR: f64 = 1e-10;
/// A bound on the rounding error of a fit's objective, relative to the square of the terms of its residual.
const OBJECTIVE_ROUNDING: f64 = 1e-13;
/// The minimum number of rows per column for a probe, below which least squares overfits.
const MIN_PROBE_ROWS_PER_COLUMN: usize = 2;
/// A probe must reduce the best held-out error to this fraction to be chosen, and again for each further attempt.
const PROBE_ERROR_RATIO: f64 = 0.95;
/// The folds count as unconverged if their objective exceeds that of the final fit by this fraction of the final objective
/// and of half the held-out error. That inflates the held-out RMSE by about half this fraction.
const MAX_FOLD_EXCESS: f64 = 0.02;
/// A λ whose folds ran out of products may be the best one if its held-out error is below this multiple of the lowest.
const CONTENDER_ERROR_RATIO: f64 = 1.1;

/// The settings and statistics that stay fixed during a run.
#[derive(Clone, Copy)]
pub(super) struct Problem<'a> {
    pub(super) settings: &'a LassoSettings,
    /// The columns of this shard.
    pub(super) columns: &'a [Column],
    /// The number of used columns in all shards, and whether any is a 0/1 indicator.
    pub(super) column_count: usize,
    pub(super) has_indicators: bool,
    pub(super) source: ProductSource,
    pub(super) rows: usize,
    /// The coefficients from which a fit with a given penalty starts, if they are not zero.
    pub(super) initial_weights: Option<&'a [f64]>,
}

impl Problem<'_> {
    /// Returns the scalings to compare.
    fn scalings(&self) -> &[Scaling] {
        match &self.settings.standardise {
            Scaling::Auto if !self.settings.selects_penalty() => &[Scaling::None],
            Scaling::Auto if self.has_indicators => &[Scaling::Numeric, Scaling::All],
            Scaling::Auto => &[Scaling::All],
            explicit => std::slice::from_ref(explicit),
        }
    }

    /// Returns the objective for `lambda` and the candidate scaling with this index.
    fn objective(&self, scaling: usize, lambda: f64) -> Objective<'_> {
        Objective {
            columns: self.columns,
            penalty: Penalty::new(lambda, self.settings.l1_ratio),
            scaling: self.scalings()[scaling],
            positive: self.settings.positive,
            source: self.source,
            rows: self.rows,
            is_wide: self.column_count >= self.rows,
            tolerance: None,
            resolves_differences: false,
        }
    }
}

/// The stage of the search.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
enum Stage {
    /// Computing the gradient at zero.
    #[default]
    Initialize,
    /// Stepping through the sequence of λs.
    CrossValidate,
    /// Computing the gradient at the best coefficients.
    Restore,
    /// Fitting all rows to full precision with the chosen λ.
    Refit,
    Finished,
    /// Waiting for a pass over the rows that measures the held-out errors of the current λ.
    Measure,
    /// Trying the smallest λ after the last sequence has ended early.
    Probe,
}

/// A model trained on all rows, with its mean squared errors.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Candidate {
    pub(super) weights: Vec<f64>,
    pub(super) scaling: usize,
    pub(super) lambda: f64,
    pub(super) train_error: f64,
    pub(super) held_out_error: f64,
}

impl Candidate {
    /// Returns this shard's part of the prediction at the columns' centers, of the penalty and of the number of nonzeros.
    pub(super) fn sums(&self, problem: &Problem) -> [f64; 3] {
        let objective = problem.objective(self.scaling, self.lambda);
        let nonzero = self.weights.iter().zip(problem.columns).filter(|(weight, _)| **weight != 0.0);
        nonzero.fold([0.0; 3], |[prediction, penalty, count], (weight, column)| {
            let scaled = weight * objective.scale(column);
            [prediction + column.center * weight, penalty + objective.penalty.value(scaled), count + 1.0]
        })
    }
}

/// The state of the solver for all columns or a shard of them. In a table, the initial state is stored as zeros.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Search {
    /// The fit on all rows, then one for each fold.
    pub(super) fits: Vec<Fit>,
    stage: Stage,
    scaling: usize,
    lambda: f64,
    /// The minimum held-out error with the current scaling, and the number of λs tried since that minimum.
    min_error: f64,
    lambdas_since_min: usize,
    pub(super) best: Candidate,
}

impl Search {
    pub(super) fn new(width: usize, fits: usize) -> Search {
        let best = Candidate { weights: vec![0.0; width], ..Candidate::default() };
        Search { fits: (0..fits).map(|_| Fit::new(width)).collect(), best, ..Search::default() }
    }

    /// Passes the complete state to `visit`, which may read or overwrite it. The order is part of the
    /// checkpoint format.
    fn visit(&mut self, visit: &mut dyn FnMut(Part)) {
        let mut stage = self.stage as usize;
        let Candidate { weights, scaling, lambda, train_error, held_out_error } = &mut self.best;
        for counter in [&mut stage, &mut self.scaling, &mut self.lambdas_since_min, scaling] {
            let mut value = [*counter as f64];
            visit(Part::Scalars(&mut value));
            *counter = value[0] as usize;
        }
        let stages = [
            Stage::Initialize,
            Stage::CrossValidate,
            Stage::Restore,
            Stage::Refit,
            Stage::Finished,
            Stage::Measure,
            Stage::Probe,
        ];
        self.stage = stages.get(stage).copied().unwrap_or(Stage::Finished);
        for value in [&mut self.lambda, &mut self.min_error, lambda, train_error, held_out_error] {
            visit(Part::Scalars(std::slice::from_mut(value)));
        }
        visit(Part::PerColumn(weights));
        self.fits.iter_mut().for_each(|fit| fit.visit(visit));
    }

    /// Returns the length of the serialized state, without allocating it.
    pub(super) fn length(width: usize, fits: usize) -> usize {
        Search::new(0, fits).visit_with_offsets(width, |_, _| {})
    }

    pub(super) fn load(columns: &UsedColumns, fits: usize, stored: &[f64]) -> Search {
        let mut search = Search::new(columns.statistics.len(), fits);
        search.visit_with_offsets(columns.width, |part, offset| match part {
            Part::Scalars(values) => values.copy_from_slice(&stored[offset..][..values.len()]),
            Part::PerColumn(values) => {
                let entries = values.iter_mut().zip(&columns.indices);
                entries.for_each(|(value, index)| *value = stored[offset + *index as usize]);
            }
        });
        search
    }

    pub(super) fn store(mut self, columns: &UsedColumns, stored: &mut [f64]) {
        self.visit_with_offsets(columns.width, |part, offset| match part {
            Part::Scalars(values) => stored[offset..][..values.len()].copy_from_slice(values),
            Part::PerColumn(values) => scatter(values, &columns.indices, &mut stored[offset..]),
        });
    }

    /// Passes each part to `visit` with its offset in the serialized state of `width` columns, and returns the length.
    fn visit_with_offsets(&mut self, width: usize, mut visit: impl FnMut(Part, usize)) -> usize {
        let mut offset = 0;
        self.visit(&mut |part| {
            let length = if let Part::Scalars(values) = &part { values.len() } else { width };
            visit(part, offset);
            offset += length;
        });
        offset
    }

    /// Returns whether the penalty is final.
    pub(super) fn is_penalty_final(&self) -> bool {
        matches!(self.stage, Stage::Refit | Stage::Finished)
    }

    pub(super) fn is_finished(&self) -> bool {
        self.stage == Stage::Finished
    }

    pub(super) fn relative_gap(&self) -> f64 {
        if self.is_penalty_final() { self.fits[0].progress } else { 1.0 }
    }

    /// Returns whether the folds stopped far from their optima at the best λ, given the `objective` of the best model, or ran out
    /// of products at a λ that may be the best.
    ///
    /// Every row is in the same number of folds' fits, so their mean objective equals `objective` at the best model, and is lower
    /// at their optima. A higher one therefore proves that they did not converge.
    pub(super) fn has_unconverged_folds(&self, objective: f64) -> bool {
        let weighted_sum = |term: fn(&Fit) -> f64| -> f64 {
            self.fits[1..].iter().map(|fit| fit.total_weight * term(fit)).sum()
        };
        let limit = objective + MAX_FOLD_EXCESS * objective.max(0.5 * self.best.held_out_error);
        self.is_penalty_final() && weighted_sum(|fit| fit.progress) > weighted_sum(|_| 1.0) * limit
    }

    /// Returns whether the search waits for [`Search::receive_held_out_errors`].
    pub(super) fn needs_held_out_errors(&self) -> bool {
        self.stage == Stage::Measure
    }

    /// Returns the [`Fit::residual_vector`] of the fit that holds out each fold.
    pub(super) fn residual_vectors(&self) -> Vec<Vec<f64>> {
        self.fits[1..].iter().map(Fit::residual_vector).collect()
    }

    /// Scores the current λ with the weighted sum of squared errors of each fold.
    pub(super) fn receive_held_out_errors(&mut self, problem: &Problem, errors: [f64; FOLDS]) {
        self.fits[1..].iter_mut().zip(errors).for_each(|(fit, error)| fit.held_out_squared_error = error);
        self.stage = Stage::CrossValidate;
        self.finish_lambda(problem, &self.totals(problem));
    }

    /// Lets each fit's exact solver finish it if the cross-validation is slow at the current λ.
    pub(super) fn finish_slow_fits(&mut self, problem: &Problem, solvers: &mut [ActiveSet]) {
        if self.stage == Stage::CrossValidate {
            let objective = self.objective(problem);
            self.fits
                .iter_mut()
                .zip(solvers)
                .for_each(|(fit, solver)| solver.finish_if_slow(fit, &objective));
        }
    }

    /// Returns the vector that each fit needs multiplied.
    pub(super) fn requests(&self) -> Vec<Option<Request>> {
        self.fits.iter().map(Fit::request).collect()
    }

    /// Consumes the requested products for all columns, and continues until more are needed.
    pub(super) fn advance(&mut self, problem: Problem, products: &[Vec<f64>]) -> Result<()> {
        for (fit, product) in self.fits.iter_mut().zip(products) {
            if let Some((columns, tail)) = product.split_last_chunk() {
                fit.receive(columns.iter().copied(), *tail, problem.settings.intercept);
            }
        }
        Search::advance_shards(&mut [(self, problem)], |mut totals| Ok(totals.swap_remove(0)))
    }

    /// Continues the `shards` of a search, whose fits have received their products, until more are needed. `combine` takes
    /// the totals of each of these shards, and returns those of all shards on all workers.
    pub(super) fn advance_shards(
        shards: &mut [(&mut Search, Problem)],
        mut combine: impl FnMut(Vec<Vec<Totals>>) -> Result<Vec<Totals>>,
    ) -> Result<()> {
        while shards[0].0.needs_totals(&shards[0].1) {
            let totals = combine(shards.iter().map(|(search, problem)| search.totals(problem)).collect())?;
            shards.iter_mut().for_each(|(search, problem)| search.decide(problem, &totals));
        }
        for (search, _) in shards.iter_mut().filter(|(search, _)| search.is_penalty_final()) {
            search.save_best(search.best.held_out_error);
        }
        Ok(())
    }

    fn objective<'a>(&self, problem: &'a Problem) -> Objective<'a> {
        let tolerance = self.is_penalty_final().then_some(problem.settings.tolerance);
        // Elsewhere, this accuracy would cost passes over the data for every λ.
        let resolves_differences = problem.source == ProductSource::Grams || self.stage == Stage::Probe;
        Objective { tolerance, resolves_differences, ..problem.objective(self.scaling, self.lambda) }
    }

    pub(super) fn are_fits_idle(&self) -> bool {
        self.fits.iter().all(Fit::is_idle)
    }

    /// Returns whether a decision is pending. A stage can end only after its fits have converged on all columns.
    fn needs_totals(&self, problem: &Problem) -> bool {
        let can_end_stage = !matches!(self.stage, Stage::Finished | Stage::Measure)
            && problem.source != ProductSource::WorkingSet;
        self.fits.iter().any(Fit::needs_totals) || (can_end_stage && self.are_fits_idle())
    }

    /// Returns the number of fits, from the first, that the current stage uses.
    fn used_fits(&self) -> usize {
        if self.is_penalty_final() { 1 } else { self.fits.len() }
    }

    /// Returns the columns of this shard that are nonzero or likely to become so, or `None` unless the fits are minimizing
    /// with an L1 penalty.
    pub(super) fn working_set(&self, problem: &Problem) -> Option<Vec<u32>> {
        let (objective, fits) = (self.objective(problem), &self.fits[..self.used_fits()]);
        let is_needed = |index: &u32| {
            let index = *index as usize;
            self.best.weights[index] != 0.0 || fits.iter().any(|fit| fit.needs_column(&objective, index))
        };
        let applies = matches!(self.stage, Stage::CrossValidate | Stage::Refit) && objective.penalty.l1 > 0.0;
        applies.then(|| (0..problem.columns.len() as u32).filter(is_needed).collect())
    }

    /// Keeps only the columns at `indices`, and returns each fit's means of all columns.
    pub(super) fn restrict(&mut self, indices: &[u32]) -> Vec<Vec<f64>> {
        self.best.weights = gather(&self.best.weights, indices);
        self.fits.iter_mut().map(|fit| fit.restrict(indices)).collect()
    }

    /// Reverses [`Search::restrict`], and lets the fits check their solutions on all columns.
    pub(super) fn expand(&mut self, indices: &[u32], means: Vec<Vec<f64>>) {
        self.fits.iter_mut().zip(means).for_each(|(fit, means)| fit.expand(indices, means));
        self.best.weights = expand(&self.best.weights, indices, self.fits[0].weights.len());
        let used_fits = self.used_fits();
        self.fits[..used_fits].iter_mut().for_each(Fit::verify);
    }

    /// Returns this shard's part of the totals that [`Search::decide`] expects.
    fn totals(&self, problem: &Problem) -> Vec<Totals> {
        let objective = self.objective(problem);
        match self.are_fits_idle() {
            true => self.fits.iter().map(|fit| solution_totals(fit, &objective)).collect(),
            false => self.fits.iter().map(|fit| fit.totals(&objective)).collect(),
        }
    }

    /// Advances the fits or, once they have converged, the stage.
    fn decide(&mut self, problem: &Problem, totals: &[Totals]) {
        if !self.are_fits_idle() {
            let objective = self.objective(problem);
            return self
                .fits
                .iter_mut()
                .zip(totals)
                .for_each(|(fit, totals)| fit.advance(&objective, totals));
        }
        match self.stage {
            Stage::Initialize => self.start_sequence(problem, &totals[0]),
            Stage::CrossValidate if !self.is_held_out_error_accurate(problem, totals) => {
                self.stage = Stage::Measure
            }
            Stage::CrossValidate => self.finish_lambda(problem, totals),
            Stage::Probe => self.finish_probe(totals),
            Stage::Restore => {
                self.fits[0].start();
                self.stage = Stage::Refit;
            }
            Stage::Refit | Stage::Finished => self.stage = Stage::Finished,
            Stage::Measure => {}
        }
    }

    fn start_sequence(&mut self, problem: &Problem, solution: &Totals) {
        let (settings, Totals { sums: [variance, ..], maxima: [steepness, _], .. }) =
            (problem.settings, *solution);
        let max_lambda = match settings.l1_ratio > 0.0 {
            true => (steepness / settings.l1_ratio).min(f64::MAX),
            false => RIDGE_START * variance,
        };
        if let Some(lambda) =
            settings.lambda.or(settings.lambda_fraction.map(|fraction| fraction * max_lambda))
        {
            (self.stage, self.lambda) = (Stage::Restore, lambda);
            if let Some(weights) = problem.initial_weights {
                let feasible = |(weight, column): (&f64, &Column)| {
                    if column.std_dev == 0.0 || (settings.positive && *weight < 0.0) { 0.0 } else { *weight }
                };
                self.fits[0].reset(&weights.iter().zip(problem.columns).map(feasible).collect::<Vec<_>>());
            }
            return;
        }
        (self.stage, self.min_error) = (Stage::CrossValidate, f64::MAX);
        self.start_lambda(max_lambda);
    }

    fn start_lambda(&mut self, lambda: f64) {
        self.lambda = lambda;
        self.fits.iter_mut().for_each(Fit::start);
    }

    /// Returns the mean of the folds' mean squared errors, as scikit-learn does. Pooling their rows instead would let a
    /// single heavy row choose λ.
    fn held_out_error(&self) -> f64 {
        let errors = self.fold_errors();
        errors.iter().sum::<f64>() / errors.len().max(1) as f64
    }

    /// Returns the median of the folds' errors, or their mean if that is lower. An outlier can make the mean rise and fall again while
    /// the other folds keep improving, so only this error shows overfitting.
    fn typical_held_out_error(&self) -> f64 {
        let (mean, mut errors) = (self.held_out_error(), self.fold_errors());
        errors.sort_unstable_by(f64::total_cmp);
        errors.get(errors.len() / 2).map_or(mean, |median| median.min(mean))
    }

    /// Returns the mean squared error of each fold that holds out any weight.
    fn fold_errors(&self) -> Vec<f64> {
        let total_weight = self.fits[0].total_weight;
        // Beside a very heavy fold, the others' weights round to 0. The fit that holds it out has their sum.
        let light_weight =
            self.fits[1..].iter().map(|fit| fit.total_weight).fold(f64::MAX, f64::min) / (FOLDS - 1) as f64;
        let fold_error = |fit: &Fit| match total_weight - fit.total_weight {
            weight if weight > MIN_FOLD_SHARE * total_weight => Some(fit.held_out_squared_error / weight),
            _ => (fit.held_out_squared_error > 0.0).then(|| fit.held_out_squared_error / light_weight),
        };
        self.fits[1..].iter().filter_map(fold_error).collect()
    }

    /// Returns whether [`Search::held_out_error`] is far above its rounding error. With Gram matrices, it is a sum of
    /// products of the terms of the residual. These cancel if the fit is nearly exact, or if similar columns have large
    /// coefficients of opposite signs.
    fn is_held_out_error_accurate(&self, problem: &Problem, solutions: &[Totals]) -> bool {
        let squares = self.fits.iter().zip(solutions).map(|(fit, solution)| squared_terms(fit, solution));
        problem.source != ProductSource::Grams
            || self.held_out_error() >= MIN_GRAM_ERROR * squares.fold(0.0, f64::max)
    }

    /// Scores the current λ and moves on to the next λ, the next scaling, the probe or the final fit.
    fn finish_lambda(&mut self, problem: &Problem, solutions: &[Totals]) {
        let (error, solution) = (self.held_out_error(), &solutions[0]);
        let is_first = self.scaling == 0 && self.min_error == f64::MAX;
        if is_first || error < self.best.held_out_error {
            self.select_lambda(solutions, error);
        }
        if error < CONTENDER_ERROR_RATIO * self.best.held_out_error {
            let unconverged = self.fits[1..].iter_mut().filter(|fit| fit.is_out_of_products());
            unconverged.for_each(|fit| fit.progress = f64::MAX);
        }
        self.lambdas_since_min = if error < self.min_error { 0 } else { self.lambdas_since_min + 1 };
        self.min_error = self.min_error.min(error);
        if !self.ends_sequence(problem, solution) {
            self.start_lambda(self.lambda_ratio(problem, solution) * self.lambda);
        } else if self.scaling + 1 < problem.scalings().len() {
            let zeros = vec![0.0; problem.columns.len()];
            self.fits.iter_mut().for_each(|fit| fit.reset(&zeros));
            (self.stage, self.scaling) = (Stage::Initialize, self.scaling + 1);
        } else if let Some(lambda) = self.probe_lambda(problem, solution) {
            self.stage = Stage::Probe;
            self.start_lambda(lambda);
            self.fits.iter_mut().for_each(Fit::continue_stalled);
        } else {
            self.restore_best();
        }
    }

    /// Returns the ratio of the next λ to the current one.
    fn lambda_ratio(&self, problem: &Problem, solution: &Totals) -> f64 {
        let (Penalty { l1, l2 }, min) = (self.objective(problem).penalty, self.min_penalty(solution));
        let Totals { sums: [_, _, _, penalty, ..], .. } = *solution;
        let is_small = (l1 / min.l1).max(l2 / min.l2) < SMALL_PENALTY / MIN_PENALTY;
        let is_negligible = is_small && penalty < NEGLIGIBLE_PENALTY * self.fits[0].train_error;
        if is_negligible && problem.source == ProductSource::Grams {
            NEGLIGIBLE_RATIO
        } else if problem.settings.l1_ratio > 0.0 {
            LASSO_RATIO
        } else {
            RIDGE_RATIO
        }
    }

    /// Returns the smallest penalties that have an effect.
    fn min_penalty(&self, solution: &Totals) -> Penalty {
        let std_dev = solution.minimum;
        Penalty {
            l1: MIN_PENALTY * std_dev * self.fits[0].target_std_dev,
            l2: MIN_PENALTY * std_dev * std_dev,
        }
    }

    /// Returns the smallest λ that has an effect, if it is below the current one and could reveal a difference of numeric columns.
    fn probe_lambda(&self, problem: &Problem, solution: &Totals) -> Option<f64> {
        let (Penalty { l1, l2 }, ratio) = (self.min_penalty(solution), problem.settings.l1_ratio);
        let Totals { sums: [_, _, numeric_columns, ..], .. } = *solution;
        let lambda = (l1 / ratio).min(l2 / (1.0 - ratio));
        let is_tall = problem.rows >= MIN_PROBE_ROWS_PER_COLUMN * problem.column_count;
        (is_tall && numeric_columns >= 2.0 && lambda > 0.0 && lambda < self.lambda).then_some(lambda)
    }

    /// Scores the probe, and continues it as long as it improves substantially on the best model.
    fn finish_probe(&mut self, solutions: &[Totals]) {
        let error = self.held_out_error();
        if error < PROBE_ERROR_RATIO * self.best.held_out_error {
            self.select_lambda(solutions, error);
            self.fits.iter_mut().for_each(Fit::continue_stalled);
        } else {
            self.restore_best();
        }
    }

    /// Makes the current λ the best one, and records the objectives of the folds, less their rounding errors.
    fn select_lambda(&mut self, solutions: &[Totals], held_out_error: f64) {
        self.save_best(held_out_error);
        for (fit, solution) in self.fits.iter_mut().zip(solutions).skip(1) {
            let Totals { sums: [_, _, _, penalty, ..], .. } = *solution;
            fit.progress =
                0.5 * fit.train_error + penalty - OBJECTIVE_ROUNDING * squared_terms(fit, solution);
        }
    }

    /// Returns to the best model for the final fit.
    fn restore_best(&mut self) {
        self.fits[0].reset(&self.best.weights);
        (self.stage, self.scaling, self.lambda) = (Stage::Restore, self.best.scaling, self.best.lambda);
    }

    fn ends_sequence(&self, problem: &Problem, solution: &Totals) -> bool {
        let error = self.typical_held_out_error();
        let (objective, fit) = (problem.objective(self.scaling, self.lambda), &self.fits[0]);
        let (Penalty { l1, l2 }, min_penalty) = (objective.penalty, self.min_penalty(solution));
        let Totals { sums: [_, nonzeros, ..], .. } = *solution;
        let has_effect = l1 > min_penalty.l1 || l2 > min_penalty.l2;
        let is_saturated = l1 > 0.0 && 2 * nonzeros as usize > problem.column_count.min(problem.rows);
        let fits_within = |fraction: f64| objective.is_wide && fit.train_error < fraction * error;
        let is_improving = OVERFIT_FACTOR * error < self.min_error;
        let overfits = self.lambdas_since_min >= PATIENCE
            && !is_improving
            && (is_saturated || error > OVERFIT_FACTOR * self.min_error || fits_within(NEAR_INTERPOLATION));
        let is_penalized = fit.target_std_dev > 0.0 && has_effect;
        !is_penalized || fits_within(INTERPOLATION) || (overfits && problem.source != ProductSource::Grams)
    }

    /// Makes the current fit on all rows the best model.
    fn save_best(&mut self, held_out_error: f64) {
        let (weights, train_error) = (self.fits[0].weights.clone(), self.fits[0].train_error);
        self.best =
            Candidate { weights, scaling: self.scaling, lambda: self.lambda, train_error, held_out_error };
    }
}

/// Returns the square of the total magnitude of the terms of a fit's residual, given its [`solution_totals`].
fn squared_terms(fit: &Fit, solution: &Totals) -> f64 {
    let Totals { sums: [.., terms, _], .. } = *solution;
    (terms + fit.target_std_dev).powi(2)
}

/// Returns five sums over the usable columns: their variance after scaling, the numbers of nonzero coefficients and of numeric
/// columns, the penalty, and the magnitudes of the terms of a prediction. The maximum is of [`Objective::steepness`], and the
/// minimum of the scaled standard deviations.
fn solution_totals(fit: &Fit, objective: &Objective) -> Totals {
    let mut totals = Totals { minimum: f64::INFINITY, ..Totals::default() };
    for (column, weight, gradient) in fit.coefficients(objective).filter(|(column, ..)| column.std_dev > 0.0)
    {
        let std_dev = column.std_dev / objective.scale(column);
        totals.merge(&Totals {
            maxima: [objective.steepness(column, weight, gradient), 0.0],
            minimum: std_dev,
            ..Totals::with_sums([
                std_dev * std_dev,
                f64::from(weight != 0.0),
                f64::from(!column.is_indicator),
                objective.penalty.value(weight * objective.scale(column)),
                weight.abs() * column.std_dev,
            ])
        });
    }
    totals
}
