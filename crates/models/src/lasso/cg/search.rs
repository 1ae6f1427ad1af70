//! Selection of the penalty by cross-validation, followed by the final fit on all rows.
//!
//! The search compares one or two [`Scaling`]s of the columns. For each of them, the fits of all folds step
//! through a decreasing sequence of λs together, each starting from its previous solution. A fit on all rows
//! accompanies them, so the best model so far is always available.

use super::columns::UsedColumns;
use super::fit::{Column, Fit, Objective, Part, Request};
use crate::lasso::settings::{LassoSettings, Scaling};
use crate::penalty::Penalty;

/// The number of cross-validation folds.
pub(super) const FOLDS: usize = 5;
/// The ratio of consecutive λs. The error of ridge regression changes more slowly with λ.
const LASSO_RATIO: f64 = 0.75;
const RIDGE_RATIO: f64 = 0.6;
/// The first λ of ridge regression, relative to the total variance of the scaled columns.
const RIDGE_START: f64 = 100.0;
/// A standardized penalty below this value has no effect on single-precision data.
const MIN_PENALTY: f64 = 1e-10;
/// The thresholds for ending a sequence of λs early, which apply if each iteration is a pass over the data.
/// The sequence ends once `PATIENCE` λs have passed since the minimum held-out error, provided that the error
/// exceeds the minimum by `OVERFIT_FACTOR` or the lasso has selected most columns. With stored Gram matrices
/// the sequence continues, because outliers and rare categories can give the error several local minima.
const OVERFIT_FACTOR: f64 = 1.25;
const PATIENCE: usize = 5;
/// With at least as many columns as rows, a sequence of λs also ends when the training error falls below this
/// fraction of the held-out error, because the model then interpolates the training rows.
const INTERPOLATION: f64 = 1e-3;

/// The settings and statistics that stay fixed during a run.
pub(super) struct Problem<'a> {
    pub(super) settings: &'a LassoSettings,
    pub(super) columns: &'a [Column],
    /// Whether iterations use stored Gram matrices instead of passes over the data.
    pub(super) stores_grams: bool,
    pub(super) rows: usize,
    /// The coefficients from which a fit with a given penalty starts, if they are not zero.
    pub(super) initial_weights: Option<&'a [f64]>,
}

impl Problem<'_> {
    /// Returns the scalings to compare.
    fn scalings(&self) -> &[Scaling] {
        let has_indicators = || self.columns.iter().any(|column| column.is_indicator && column.std_dev > 0.0);
        match &self.settings.standardise {
            Scaling::Auto if !self.settings.selects_penalty() => &[Scaling::None],
            Scaling::Auto if has_indicators() => &[Scaling::Numeric, Scaling::All],
            Scaling::Auto => &[Scaling::All],
            explicit => std::slice::from_ref(explicit),
        }
    }

    /// Returns the objective for `lambda` and the candidate scaling with this index.
    pub(super) fn objective(&self, scaling: usize, lambda: f64) -> Objective<'_> {
        let &LassoSettings { l1_ratio, positive, intercept, .. } = self.settings;
        let (scaling, penalty) = (self.scalings()[scaling], Penalty::new(lambda, l1_ratio));
        let scale = |column: &Column| {
            let is_scaled = scaling == Scaling::All || (scaling == Scaling::Numeric && !column.is_indicator);
            if is_scaled && column.std_dev > 0.0 { column.std_dev } else { 1.0 }
        };
        // Least squares has many solutions if there are one-hot columns or too few rows. With equal entries
        // in the preconditioner, conjugate gradients converge to the solution of minimum norm.
        let diagonal = |column: &Column| {
            let is_underdetermined =
                lambda == 0.0 && (column.is_indicator || self.columns.len() >= self.rows);
            match is_underdetermined || column.std_dev == 0.0 {
                true => 1.0,
                false => column.std_dev.powi(2) + penalty.l2 * scale(column).powi(2),
            }
        };
        let (scales, preconditioner) =
            self.columns.iter().map(|column| (scale(column), diagonal(column))).unzip();
        Objective {
            columns: self.columns,
            penalty,
            scales,
            preconditioner,
            positive,
            intercept,
            rows: self.rows,
        }
    }
}

/// The stage of the search.
#[derive(Clone, Copy, Default, PartialEq)]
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
}

/// A model trained on all rows, with its mean squared errors.
#[derive(Default)]
pub(super) struct Candidate {
    pub(super) weights: Vec<f64>,
    pub(super) scaling: usize,
    pub(super) lambda: f64,
    pub(super) train_error: f64,
    pub(super) held_out_error: f64,
}

/// The complete state of the solver. The initial state is serialized as zeros.
#[derive(Default)]
pub(super) struct Search {
    /// The fit on all rows, then one for each fold.
    fits: Vec<Fit>,
    stage: Stage,
    scaling: usize,
    lambda: f64,
    /// The minimum held-out error with the current scaling, and the number of λs tried since that minimum.
    min_error: f64,
    lambdas_since_min: usize,
    pub(super) best: Candidate,
}

impl Search {
    fn new(width: usize, fits: usize) -> Search {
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
        let stages = [Stage::Initialize, Stage::CrossValidate, Stage::Restore, Stage::Refit];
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
                values.iter_mut().zip(columns.gather(&stored[offset..])).for_each(|(value, new)| *value = new)
            }
        });
        search
    }

    pub(super) fn store(mut self, columns: &UsedColumns, stored: &mut [f64]) {
        self.visit_with_offsets(columns.width, |part, offset| match part {
            Part::Scalars(values) => stored[offset..][..values.len()].copy_from_slice(values),
            Part::PerColumn(values) => columns.scatter(values, &mut stored[offset..]),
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
        if self.is_penalty_final() { self.fits[0].relative_gap } else { 1.0 }
    }

    /// Returns the vector that each fit needs multiplied.
    pub(super) fn requests(&self) -> Vec<Option<Request>> {
        self.fits.iter().map(Fit::request).collect()
    }

    /// Consumes the requested products, and continues until more are needed.
    pub(super) fn advance(&mut self, problem: &Problem, products: &[Vec<f64>]) {
        let objective = problem.objective(self.scaling, self.lambda);
        let tolerance = self.is_penalty_final().then_some(problem.settings.tolerance);
        for (fit, product) in self.fits.iter_mut().zip(products).filter(|(fit, _)| !fit.is_idle()) {
            fit.advance(&objective, tolerance, product);
        }
        while self.fits.iter().all(Fit::is_idle) {
            match self.stage {
                Stage::Initialize => self.start_sequence(problem),
                Stage::CrossValidate => self.finish_lambda(problem),
                Stage::Restore => {
                    let objective = problem.objective(self.scaling, self.lambda);
                    self.fits[0].start(&objective, Some(problem.settings.tolerance));
                    self.stage = Stage::Refit;
                }
                Stage::Refit => self.stage = Stage::Finished,
                Stage::Finished => break,
            }
        }
        if self.is_penalty_final() {
            self.save_best(self.best.held_out_error);
        }
    }

    fn start_sequence(&mut self, problem: &Problem) {
        let (settings, objective) = (problem.settings, problem.objective(self.scaling, 0.0));
        let max_lambda = match settings.l1_ratio > 0.0 {
            true => (self.fits[0].max_gradient(&objective) / settings.l1_ratio).min(f64::MAX),
            false => RIDGE_START * scaled_std_devs(&objective).map(|std_dev| std_dev * std_dev).sum::<f64>(),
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
        self.start_lambda(problem, max_lambda);
    }

    fn start_lambda(&mut self, problem: &Problem, lambda: f64) {
        self.lambda = lambda;
        let objective = problem.objective(self.scaling, lambda);
        self.fits.iter_mut().for_each(|fit| fit.start(&objective, None));
    }

    /// Scores the current λ and moves on to the next λ, the next scaling or the final fit.
    fn finish_lambda(&mut self, problem: &Problem) {
        let error = self.fits[1..].iter().map(|fit| fit.held_out_squared_error).sum::<f64>()
            / self.fits[0].total_weight;
        let is_first = self.scaling == 0 && self.min_error == f64::MAX;
        if is_first || error < self.best.held_out_error {
            self.save_best(error);
        }
        self.lambdas_since_min = if error < self.min_error { 0 } else { self.lambdas_since_min + 1 };
        self.min_error = self.min_error.min(error);
        if !self.ends_sequence(problem, error) {
            let ratio = if problem.settings.l1_ratio > 0.0 { LASSO_RATIO } else { RIDGE_RATIO };
            self.start_lambda(problem, ratio * self.lambda);
        } else if self.scaling + 1 < problem.scalings().len() {
            let zeros = vec![0.0; problem.columns.len()];
            self.fits.iter_mut().for_each(|fit| fit.reset(&zeros));
            (self.stage, self.scaling) = (Stage::Initialize, self.scaling + 1);
        } else {
            self.fits[0].reset(&self.best.weights);
            (self.stage, self.scaling, self.lambda) = (Stage::Restore, self.best.scaling, self.best.lambda);
        }
    }

    fn ends_sequence(&self, problem: &Problem, error: f64) -> bool {
        let (objective, fit) = (problem.objective(self.scaling, self.lambda), &self.fits[0]);
        let Penalty { l1, l2 } = objective.penalty;
        let has_effect = |std_dev: f64| {
            l1 > MIN_PENALTY * std_dev * fit.target_std_dev || l2 > MIN_PENALTY * std_dev * std_dev
        };
        let nonzeros = fit.weights.iter().filter(|weight| **weight != 0.0).count();
        let is_saturated = l1 > 0.0 && 2 * nonzeros > problem.columns.len().min(problem.rows);
        let overfits =
            self.lambdas_since_min >= PATIENCE && (is_saturated || error > OVERFIT_FACTOR * self.min_error);
        let interpolates = problem.columns.len() >= problem.rows && fit.train_error < INTERPOLATION * error;
        let is_penalized = fit.target_std_dev > 0.0 && scaled_std_devs(&objective).any(has_effect);
        !is_penalized || interpolates || (overfits && !problem.stores_grams)
    }

    /// Makes the current fit on all rows the best model.
    fn save_best(&mut self, held_out_error: f64) {
        let (weights, train_error) = (self.fits[0].weights.clone(), self.fits[0].train_error);
        self.best =
            Candidate { weights, scaling: self.scaling, lambda: self.lambda, train_error, held_out_error };
    }
}

/// Returns the standard deviations of the usable columns after scaling.
fn scaled_std_devs(objective: &Objective) -> impl Iterator<Item = f64> {
    let deviations =
        objective.columns.iter().zip(&objective.scales).map(|(column, scale)| column.std_dev / scale);
    deviations.filter(|std_dev| *std_dev > 0.0)
}
