//! The quasi-Newton solver (`solver=newton`), which uses a full curvature matrix of the data. It is a state
//! machine that makes one pass over the data per clock (training step).
//!
//! ```text
//! F(W, b) = C Σ_i l_i(x_i·W + b) + ½ ‖W‖²
//! ```
//!
//! l_i is the loss of row i. The intercept b is unpenalized; a penalized intercept is a row of W instead. The
//! weight matrix has one *weight row* for each feature and for the intercept, and one column per output.
//!
//! During a clock, every lane (logical worker) adds the gradient of its rows, and the curvature matrix H
//! (defined below) when it is due, to shared tables. `end_clock` passes the sums to the [`Search`], which
//! accepts or rejects the trial point and sets the next one. All state is kept in tables and is therefore
//! checkpointed, and all ranks compute bitwise identical results. The solver uses double precision because
//! features can have any magnitude. The model is the best point so far, rounded to single precision.
//!
//! # Search direction
//!
//! The method is L-BFGS (Nocedal and Wright, Numerical Optimization, algorithm 7.4). For every weight column,
//! its initial Hessian approximation is not a multiple of the identity but
//!
//! ```text
//! H = C Σ_i r_i x_i x_iᵀ + I
//! ```
//!
//! where r_i is the curvature of the loss of row i, averaged over the columns. Feature scales and
//! correlations therefore do not slow convergence. The number of weights determines how often H is computed
//! and from which rows ([`HessianRefresh`]). If H is exact for every column and recomputed at every point,
//! the method is Newton's method.
//!
//! # Lower bound
//!
//! F − ½‖W‖² is convex, so the optimum F* is at least F(W) − ½‖∇F(W)‖² for any W. The solver keeps the best
//! such bound.
//!
//! That argument does not cover an unpenalized intercept. Let m be the curvature-weighted mean feature row
//! and s its scores. The bound then uses the gradient at fixed s,
//!
//! ```text
//! ∇_W F − m ∇_b Fᵀ
//! ```
//!
//! and assumes that s is within 2 |s| + [`SCORE_RADIUS`] of its optimal value. Otherwise the optimal score
//! of the mean row would exceed 10 in magnitude, which corresponds to a class probability below e^-10.

use super::cholesky::{axpy, eliminate_last, factorize, fma_dot, rescale_to_diagonal, row_start, solve};
use super::pass::{Loss, Pass, curvature_size, group_width};
use super::{Bias, parabola_minimizer};
use crate::kernel::Rows;
use dunlin::table::Type;
use dunlin::{Axis, Error, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::{Isa, Kernel, run_at};

/// Up to this number of weight rows, recomputing H during training is cheap.
pub(super) const MAX_ROWS_FOR_CHEAP_HESSIAN: usize = 512;
/// Maximum number of weight rows. The curvature and its factor are then 2048 × 2048 triangles of 16 MB each.
const MAX_WEIGHT_ROWS: usize = 2048;
/// Maximum number of weights. The solver keeps more than twenty copies of them.
const MAX_WEIGHTS: usize = 1 << 16;
/// Above this value of C ‖x‖², dual ascent converges slowly.
const MAX_DUAL_CONDITION: f64 = 16.0;
/// H is estimated from about this many data rows per weight row, if the data has more.
const SAMPLES_PER_WEIGHT_ROW: usize = 10;

/// The index of the model's table, which holds the best point so far in single precision. Its shape is
/// (features + bias, columns) or the transpose.
const WEIGHTS: usize = 0;
/// The table with the point that this clock evaluates. This and all following tables are in double precision.
const TRIAL: usize = 1;
/// The table that accumulates C Σ x_i l_i'ᵀ during a clock.
const GRADIENT: usize = 2;
/// The last accepted point.
const POINT: usize = 3;
/// The gradient at the accepted point, including the penalty.
const POINT_GRADIENT: usize = 4;
/// The search direction.
const DIRECTION: usize = 5;
/// A ring buffer of the last [`HISTORY_SIZE`] steps between accepted points.
const STEPS: usize = 6;
/// The change in the gradient over each of those steps.
const GRADIENT_CHANGES: usize = 7;
/// The table that accumulates H − I during a clock in which H is due; see [`Pass::curvature`].
const CURVATURE: usize = 8;
/// The latest Cholesky factor L, with H = L Lᵀ.
const FACTOR: usize = 9;
/// A single row that holds the [`State`].
const STATE: usize = 10;

/// Returns whether the solver's working memory is small enough for weights of shape (`rows`, `columns`).
fn fits_size_limits(rows: usize, columns: usize) -> bool {
    rows <= MAX_WEIGHT_ROWS && rows * columns <= MAX_WEIGHTS
}

/// Returns whether this solver is a good choice for weights of shape (`rows`, `columns`).
///
/// With many weight rows, dual ascent is faster if the data is very sparse (25 times faster on 1,900 words of
/// 20 Newsgroups) or C ‖x‖² is small. On MNIST it takes a third of the time at C = 0.01 and the same time at
/// C = 0.1, and is impractically slow at C = 1.
pub(crate) fn is_suitable(rows: usize, columns: usize, c: f64, data: &Shape) -> bool {
    let is_mostly_dense = data.entries / data.rows.max(1) >= rows / 8;
    let is_ill_conditioned = c * data.mean_weight() * data.mean_square > MAX_DUAL_CONDITION;
    fits_size_limits(rows, columns)
        && (rows <= MAX_ROWS_FOR_CHEAP_HESSIAN || is_mostly_dense && is_ill_conditioned)
}

/// Checks that weights of shape (`rows`, `columns`) are within the solver's size limits.
///
/// # Errors
/// Returns [`Error::Usage`] if they are not.
pub(crate) fn check(model: &str, rows: usize, columns: usize) -> Result<()> {
    if fits_size_limits(rows, columns) {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "{model}: solver = newton cannot handle {rows} x {columns} weights; allowed: at most {MAX_WEIGHT_ROWS} \
         rows and {MAX_WEIGHTS} weights, or solver = plbfgs"
    )))
}

fn load_state(params: &Params) -> State {
    State::read(params.table::<f64>(STATE).row(0))
}

/// Returns whether the solver has evaluated at least one point.
pub(crate) fn has_started(params: &Params) -> bool {
    load_state(params).evaluations > 0.0
}

/// Returns the best lower bound on the optimum so far.
pub(crate) fn lower_bound(params: &Params) -> f64 {
    load_state(params).lower_bound
}

/// The optimization problem.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Problem<L> {
    /// The model's name, for error messages.
    pub(crate) model: &'static str,
    /// The weight C of the loss.
    pub(crate) c: f64,
    /// The loss of one row.
    pub(crate) loss: L,
    /// Number of weight columns.
    pub(crate) columns: usize,
    /// The kind of intercept, which occupies the last weight row.
    pub(crate) bias: Bias,
    /// Number of training rows.
    pub(crate) rows: usize,
    /// Whether the model's table has one row per output.
    pub(crate) is_transposed: bool,
    /// The highest instruction set level to use.
    pub(crate) isa: Isa,
}

impl<L: Loss> Problem<L> {
    /// Returns the schedule for recomputing H for this number of `weight_rows`. It is recomputed at every
    /// point only if that is cheap.
    fn hessian_refresh(&self, weight_rows: usize) -> HessianRefresh {
        match L::CONSTANT_CURVATURE {
            _ if weight_rows > MAX_ROWS_FOR_CHEAP_HESSIAN => HessianRefresh::Once,
            Some(_) if self.columns * weight_rows * weight_rows <= MAX_WEIGHT_ROWS * MAX_WEIGHT_ROWS => {
                HessianRefresh::Always
            }
            Some(_) => HessianRefresh::Once,
            // With a single column, the shared curvature is exact.
            None if self.columns == 1 => HessianRefresh::Always,
            None => HessianRefresh::ExponentialBackoff,
        }
    }

    /// Returns n such that H is estimated from every n-th batch of four rows.
    fn sample_period(&self, weight_rows: usize) -> usize {
        if self.hessian_refresh(weight_rows) == HessianRefresh::Always {
            1
        } else {
            (self.rows / (SAMPLES_PER_WEIGHT_ROW * weight_rows)).max(1)
        }
    }

    /// Returns the model's table `weights`, which has `rows` weights per output, followed by the solver's
    /// working tables.
    pub(crate) fn tables(&self, weights: TableSpec, rows: usize) -> Vec<TableSpec> {
        let columns = self.columns;
        let hessian_count = if self.hessian_refresh(rows) == HessianRefresh::Always { columns } else { 1 };
        let f64_table = |name: &str, rows, width| {
            TableSpec::new(name, rows, width).element(Type::F64).axis(Axis::Whole).working()
        };
        let curvature = |name: &str| f64_table(name, hessian_count, curvature_size(rows));
        let ring_buffer = |name: &str| f64_table(name, rows * HISTORY_SIZE, columns);
        vec![
            weights,
            f64_table("trial", rows, columns),
            f64_table("gradient", rows, columns),
            f64_table("point", rows, columns),
            f64_table("slope", rows, columns),
            f64_table("direction", rows, columns),
            ring_buffer("steps"),
            ring_buffer("changes"),
            curvature("curvature"),
            curvature("factor"),
            f64_table("search_state", 1, STATE_FIELDS),
        ]
    }

    /// Accumulates the loss and gradient of a block, and its curvature when that is due.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if an epoch has more than one clock, and [`Error::Diverged`] if the first
    /// loss is not finite.
    pub(crate) fn evaluate(&self, unit: &Unit, params: &mut Params, sums: &mut Sums) -> Result<()> {
        let state = load_state(params);
        if state.evaluations != unit.epoch as f64 {
            return Err(Error::Usage(format!(
                "{}: solver = newton requires one clock per epoch, but has run {} clocks in {} epochs; \
                 use one clock per epoch or solver = dual",
                self.model, state.evaluations, unit.epoch
            )));
        }
        let Some((rows, classes)) = Rows::new(unit.block) else { return Ok(()) };
        let trial = params.table::<f64>(TRIAL);
        let (weight_rows, width) = (trial.rows(), group_width(self.columns));
        let weights = to_grouped_layout(trial.flat(), trial.stride(), weight_rows, width, self.columns);
        let mut block_gradient = vec![0.0; weights.len()];
        let hessian_count = params.table::<f64>(CURVATURE).rows();
        let is_hessian_due = state.is_hessian_due(self.hessian_refresh(weight_rows));
        let mut curvature = is_hessian_due.then(|| vec![0.0; hessian_count * curvature_size(weight_rows)]);
        let pass = Pass {
            rows,
            classes,
            weight_rows,
            has_bias: self.bias.is_enabled(),
            sample_period: self.sample_period(weight_rows),
            columns: self.columns,
            loss: self.loss,
            c: self.c,
            weights: &weights,
            gradient: &mut block_gradient,
            curvature: curvature.as_deref_mut(),
        };
        let loss = run_at(self.isa, pass);
        if !loss.is_finite() && state.evaluations == 0.0 {
            return Err(self.divergence_error(&format!("the loss of block {} is {loss}", unit.block.id)));
        }
        let mut gradient = params.table_mut::<f64>(GRADIENT);
        for row in 0..weight_rows {
            let entry = gradient.row_mut(row);
            for (column, entry) in entry.iter_mut().enumerate() {
                *entry += block_gradient[(column / width * weight_rows + row) * width + column % width];
            }
        }
        if let Some(curvature) = curvature {
            let mut table = params.table_mut::<f64>(CURVATURE);
            for (row, entry) in curvature.chunks_exact(curvature_size(weight_rows)).enumerate() {
                table
                    .row_mut(row)
                    .iter_mut()
                    .zip(entry)
                    .for_each(|(block_gradient, value)| *block_gradient += value);
            }
        }
        sums.add("loss", loss);
        sums.add("rows", classes.len() as f64);
        Ok(())
    }

    /// Accepts or rejects the point evaluated in this clock and sets the next trial point.
    ///
    /// # Errors
    /// Returns [`Error::Diverged`] if the first objective is not finite.
    pub(crate) fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        if sums.get("rows") == 0.0 {
            return Ok(()); // the clock that runs `begin`
        }
        let mut state = load_state(params);
        let stride = params.table::<f64>(TRIAL).stride();
        let [
            mut trial,
            mut gradient,
            mut point,
            mut point_gradient,
            mut direction,
            mut steps,
            mut gradient_changes,
            mut curvature,
            mut factor,
        ] = params.tables_mut([
            TRIAL,
            GRADIENT,
            POINT,
            POINT_GRADIENT,
            DIRECTION,
            STEPS,
            GRADIENT_CHANGES,
            CURVATURE,
            FACTOR,
        ]);
        let search = Search {
            hessian_count: curvature.rows(),
            hessian_refresh: self.hessian_refresh(trial.rows()),
            correlation_scale: if self.sample_period(trial.rows()) == 1 { 1.0 } else { 0.9 },
            has_unpenalized_intercept: self.bias == Bias::Free,
            loss: sums.get("loss"),
            stride,
            trial: trial.flat_mut(),
            gradient: gradient.flat_mut(),
            point: point.flat_mut(),
            point_gradient: point_gradient.flat_mut(),
            direction: direction.flat_mut(),
            steps: steps.flat_mut(),
            gradient_changes: gradient_changes.flat_mut(),
            curvature: curvature.flat_mut(),
            factor: factor.flat_mut(),
            state: &mut state,
        };
        let is_finite = run_at(self.isa, search);
        params.table_mut::<f64>(STATE).row_mut(0).copy_from_slice(bytemuck::cast_slice(&[state]));
        // Publish the first trial point before it is evaluated, because it classifies better than zero
        // weights.
        let best = if state.accepted_points > 1.0 { POINT } else { TRIAL };
        let best = params.table::<f64>(best).flat().to_vec();
        let mut weights = params.table_mut::<f32>(WEIGHTS);
        for (row, best) in best.chunks_exact(stride).enumerate() {
            for (column, best) in best[..self.columns].iter().enumerate() {
                let (row, column) = if self.is_transposed { (column, row) } else { (row, column) };
                weights.row_mut(row)[column] = *best as f32;
            }
        }
        if is_finite { Ok(()) } else { Err(self.divergence_error("the objective is not finite")) }
    }

    fn divergence_error(&self, cause: &str) -> Error {
        Error::Diverged(format!(
            "{}: {cause}; scale the features down or lower `c` (it is {})",
            self.model, self.c
        ))
    }
}

/// Rearranges a (rows, stride) matrix into the layout (groups, rows, width).
fn to_grouped_layout(flat: &[f64], stride: usize, rows: usize, width: usize, columns: usize) -> Vec<f64> {
    let mut out = vec![0.0; columns.div_ceil(width) * rows * width];
    for (row, values) in flat.chunks_exact(stride).enumerate() {
        for (group, values) in values[..columns].chunks(width).enumerate() {
            out[(group * rows + row) * width..][..values.len()].copy_from_slice(values);
        }
    }
    out
}

/// Number of steps in the L-BFGS history.
const HISTORY_SIZE: usize = 10;
/// Assumed maximum distance of the mean row's scores from their optimal values, when the scores are small.
const SCORE_RADIUS: f64 = 10.0;
/// The Armijo constant c₁. A step is accepted if it decreases F by at least c₁ × length × |slope|.
const SUFFICIENT_DECREASE: f64 = 1e-4;
/// Maximum number of trials along one direction.
const MAX_TRIALS: f64 = 30.0;

/// The scalar state of the search, stored in a table.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, bytemuck::Pod, bytemuck::Zeroable)]
struct State {
    evaluations: f64,
    /// Number of accepted points. It determines the next slot of the history's ring buffer.
    accepted_points: f64,
    /// F at the accepted point.
    objective: f64,
    /// The directional derivative of F at the accepted point.
    slope: f64,
    /// The step length: the trial point is point + step length × direction.
    step_length: f64,
    /// Number of rejected trials along this direction.
    rejected_trials: f64,
    /// The best lower bound on F* so far; initially 0.
    lower_bound: f64,
    /// 1 once no step can decrease the objective.
    is_finished: f64,
}

const STATE_FIELDS: usize = 8;

impl State {
    fn read(row: &[f64]) -> State {
        bytemuck::pod_read_unaligned(bytemuck::cast_slice(&row[..STATE_FIELDS]))
    }

    /// Returns whether H must be computed at the current trial point.
    fn is_hessian_due(&self, hessian_refresh: HessianRefresh) -> bool {
        let (point_index, mut next_due) = (self.accepted_points, 1.0);
        while next_due < point_index {
            next_due *= 3.0;
        }
        match hessian_refresh {
            HessianRefresh::Always => true,
            HessianRefresh::ExponentialBackoff => point_index == 0.0 || point_index == next_due,
            HessianRefresh::Once => point_index == 0.0,
        }
    }
}

/// The schedule for recomputing H.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HessianRefresh {
    /// At every point and separately for each column, which gives Newton steps.
    Always,
    /// At the first point, and at the 1st, 3rd, 9th, ... point accepted after it.
    ExponentialBackoff,
    /// Only at the first point, where the curvature is largest.
    Once,
}

/// One step of the search, over flat views of the solver's tables.
struct Search<'a> {
    /// C Σ loss at the trial point.
    loss: f64,
    stride: usize,
    /// Number of Hessians: 1, or one per column.
    hessian_count: usize,
    hessian_refresh: HessianRefresh,
    /// The factor applied to the off-diagonal entries of H; below 1 if they come from a sample.
    correlation_scale: f64,
    /// Whether the last row of weights is an unpenalized intercept.
    has_unpenalized_intercept: bool,
    trial: &'a mut [f64],
    gradient: &'a mut [f64],
    point: &'a mut [f64],
    point_gradient: &'a mut [f64],
    direction: &'a mut [f64],
    steps: &'a mut [f64],
    gradient_changes: &'a mut [f64],
    curvature: &'a mut [f64],
    factor: &'a mut [f64],
    state: &'a mut State,
}

impl Kernel for Search<'_> {
    /// False if the objective or its gradient is not finite at the first point.
    type Out = bool;

    #[inline(always)]
    fn run(mut self) -> bool {
        let weights = &self.trial[..self.penalized_len()];
        for (gradient, weight) in self.gradient.iter_mut().zip(weights) {
            *gradient += weight;
        }
        let objective = self.loss + 0.5 * fma_dot(weights, weights);
        let bound = objective - self.max_decrease();
        let is_first = self.state.evaluations == 0.0;
        let is_hessian_due = self.state.is_hessian_due(self.hessian_refresh);
        self.state.evaluations += 1.0;
        if is_first && !bound.is_finite() {
            return false;
        }
        if bound > self.state.lower_bound {
            self.state.lower_bound = bound;
        }
        if self.state.is_finished == 0.0 {
            // Smaller differences in the objective are rounding error in double precision.
            let rounding_error = 1e-14 * self.state.objective.abs();
            let State { step_length, slope, .. } = *self.state;
            if is_first
                || objective
                    <= self.state.objective + SUFFICIENT_DECREASE * step_length * slope + rounding_error
            {
                self.accept(objective, is_first, is_hessian_due);
            } else {
                self.backtrack(objective);
            }
        }
        if self.state.is_finished == 0.0 {
            for ((trial, point), direction) in self.trial.iter_mut().zip(&*self.point).zip(&*self.direction) {
                *trial = self.state.step_length.mul_add(*direction, *point);
            }
        } else {
            // Stay at the accepted point, because the direction may be NaN once the gradient consists only of
            // rounding error.
            self.trial.copy_from_slice(self.point);
        }
        self.gradient.fill(0.0);
        if is_hessian_due {
            self.curvature.fill(0.0);
        }
        true
    }
}

impl Search<'_> {
    /// Returns the number of penalized entries of a point.
    #[inline(always)]
    fn penalized_len(&self) -> usize {
        self.trial.len() - if self.has_unpenalized_intercept { self.stride } else { 0 }
    }

    /// Returns an upper bound on how far the objective can fall from the trial point.
    #[inline(always)]
    fn max_decrease(&self) -> f64 {
        if !self.has_unpenalized_intercept {
            return 0.5 * fma_dot(self.gradient, self.gradient);
        }
        let (weight_gradient, intercept_gradient) = self.gradient.split_at(self.penalized_len());
        let rows = weight_gradient.len() / self.stride;
        let size = self.factor.len() / self.hessian_count;
        let mut decrease = 0.0;
        for column in 0..self.stride {
            // Padding columns have no separate Hessian, and their gradient is zero.
            let offset = if column < self.hessian_count { column * size } else { 0 };
            let means = &self.factor[offset + row_start(rows)..][..rows];
            let mut score = self.trial[weight_gradient.len() + column];
            let weights = self.trial.chunks_exact(self.stride);
            for ((weight_gradient, weights), mean) in
                weight_gradient.chunks_exact(self.stride).zip(weights).zip(means)
            {
                let slope = mean.mul_add(-intercept_gradient[column], weight_gradient[column]);
                decrease = (0.5 * slope).mul_add(slope, decrease);
                score = mean.mul_add(weights[column], score);
            }
            decrease =
                score.abs().mul_add(2.0, SCORE_RADIUS).mul_add(intercept_gradient[column].abs(), decrease);
        }
        decrease
    }

    /// Accepts the trial point and computes a new direction.
    #[inline(always)]
    fn accept(&mut self, objective: f64, is_first: bool, is_hessian_due: bool) {
        let vector_len = self.trial.len();
        if !is_first {
            let slot = (self.state.accepted_points as usize - 1) % HISTORY_SIZE * vector_len;
            let (step, change) =
                (&mut self.steps[slot..][..vector_len], &mut self.gradient_changes[slot..][..vector_len]);
            for index in 0..vector_len {
                step[index] = self.trial[index] - self.point[index];
                change[index] = self.gradient[index] - self.point_gradient[index];
            }
        }
        self.state.accepted_points += 1.0;
        self.state.objective = objective;
        self.point.copy_from_slice(self.trial);
        self.point_gradient.copy_from_slice(self.gradient);
        if is_hessian_due {
            let (weight_rows, penalized_rows) =
                (vector_len / self.stride, self.penalized_len() / self.stride);
            self.factor.copy_from_slice(self.curvature);
            for factor in self.factor.chunks_exact_mut(self.curvature.len() / self.hessian_count) {
                let (triangle, diagonal) = factor.split_at_mut(row_start(weight_rows));
                rescale_to_diagonal(triangle, &diagonal[..weight_rows], self.correlation_scale);
                if self.has_unpenalized_intercept {
                    eliminate_last(triangle, weight_rows);
                }
                for row in 0..penalized_rows {
                    triangle[row_start(row) + row] += 1.0;
                }
                factorize(triangle, penalized_rows);
            }
        }
        self.update_direction();
    }

    /// Sets direction = −H⁻¹ gradient by the two-loop recursion over the history and the Cholesky factor.
    #[inline(always)]
    fn update_direction(&mut self) {
        let vector_len = self.trial.len();
        let step_count = if self.hessian_refresh == HessianRefresh::Always {
            0
        } else {
            self.state.accepted_points as usize - 1
        };
        let offsets = (step_count.saturating_sub(HISTORY_SIZE)..step_count)
            .rev()
            .map(|step| step % HISTORY_SIZE * vector_len);
        let mut pairs: Vec<(&[f64], &[f64])> = offsets
            .map(|index| (&self.steps[index..][..vector_len], &self.gradient_changes[index..][..vector_len]))
            .collect();
        // Near the limit of double precision, a pair can appear to have negative curvature.
        pairs.retain(|(step, change)| fma_dot(step, change) > f64::MIN_POSITIVE);
        self.direction
            .iter_mut()
            .zip(&*self.point_gradient)
            .for_each(|(direction, slope)| *direction = -slope);
        let mut alphas = Vec::with_capacity(pairs.len());
        for (step, change) in &pairs {
            let alpha = fma_dot(step, self.direction) / fma_dot(step, change);
            axpy(self.direction, -alpha, change);
            alphas.push(alpha);
        }
        apply_inverse_hessian(
            self.factor,
            self.hessian_count,
            self.has_unpenalized_intercept,
            self.direction,
            self.stride,
        );
        if let Some((step, change)) = pairs.first() {
            let mut preconditioned_change = change.to_vec();
            apply_inverse_hessian(
                self.factor,
                self.hessian_count,
                self.has_unpenalized_intercept,
                &mut preconditioned_change,
                self.stride,
            );
            let scale =
                fma_dot(step, change) / fma_dot(change, &preconditioned_change).max(f64::MIN_POSITIVE);
            self.direction.iter_mut().for_each(|value| *value *= scale);
        }
        for ((step, change), alpha) in pairs.iter().zip(&alphas).rev() {
            let beta = fma_dot(change, self.direction) / fma_dot(step, change);
            axpy(self.direction, alpha - beta, step);
        }
        self.state.slope = fma_dot(self.direction, self.point_gradient);
        (self.state.step_length, self.state.rejected_trials) = (1.0, 0.0);
        // A non-negative or NaN slope means that the gradient is only rounding noise.
        self.state.is_finished =
            f64::from(u8::from(self.state.slope.partial_cmp(&0.0) != Some(std::cmp::Ordering::Less)));
    }

    /// Shortens the step along the same direction, or ends the search after too many trials.
    #[inline(always)]
    fn backtrack(&mut self, objective: f64) {
        let state = &mut *self.state;
        state.rejected_trials += 1.0;
        if state.rejected_trials > MAX_TRIALS {
            state.is_finished = 1.0;
            return;
        }
        let (low, high) = (0.1 * state.step_length, 0.5 * state.step_length);
        let minimizer = parabola_minimizer([state.objective, objective], state.slope, state.step_length);
        state.step_length = minimizer.map_or(low, |minimizer| minimizer.clamp(low, high));
    }
}

/// Multiplies `direction` by H⁻¹. `hessian_count` is 1 if all columns share one H, and otherwise the number
/// of columns.
#[inline(always)]
fn apply_inverse_hessian(
    factor: &[f64],
    hessian_count: usize,
    has_unpenalized_intercept: bool,
    direction: &mut [f64],
    stride: usize,
) {
    if hessian_count == 1 {
        return solve(factor, has_unpenalized_intercept, direction, stride);
    }
    let mut entries = vec![0.0; direction.len() / stride];
    for (column, triangle) in factor.chunks_exact(factor.len() / hessian_count).enumerate() {
        for (entries, row) in entries.iter_mut().zip(direction.chunks_exact(stride)) {
            *entries = row[column];
        }
        solve(triangle, has_unpenalized_intercept, &mut entries, 1);
        for (entries, row) in entries.iter().zip(direction.chunks_exact_mut(stride)) {
            row[column] = *entries;
        }
    }
}
