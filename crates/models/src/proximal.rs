//! Proximal gradient descent on shared tables, for a sum of row losses and a separable penalty.
//!
//! This implements `solver=proximal` of [`lasso`](crate::lasso) and [`logistic`](crate::logistic) under the
//! parameter server strategies `bsp`, `ssp:S`, `essp:S` and `asp`, where S is the staleness bound.
//!
//! ```text
//! F(w) = f Σ_i loss_i(x_i·w) + Σ_j (l1 |w_j| + l2/2 w_j²)
//! w_j ← prox(w_j + g_j / L'),   g = −f Σ_i loss_i'(x_i·w) x_i
//! prox(v) = soft(v, l1 / L') / (1 + l2 / L'),   L' = L (1 + τ)
//! ```
//!
//! Here f scales the loss, and soft is the soft threshold. L bounds the curvature of the loss term and τ is
//! the delay; both are explained under "Step size".
//!
//! Rows are partitioned over lanes (logical workers). In each clock (training step), a lane computes its part
//! of g at the weights it reads and adds the *difference* from its previous part to a shared table. The table
//! therefore holds the sum of the lanes' latest gradients (the proximal incremental aggregated gradient
//! method: Vanli, Gurbuzbalaban and Ozdaglar 2016; Aytekin, Feyzmahdavian and Johansson 2016).
//!
//! **Applying the prox.** Tables can only sum updates, but the prox is nonlinear: summing per-lane
//! proximal steps would converge to the wrong point. Each lane therefore owns a range of the weights and
//! is the only one to apply the prox to them, using the aggregated gradient. With one writer per weight,
//! the only fixed point is the optimum, however stale the reads are.
//!
//! **Step size.** A read may miss the last S clocks, and its gradients were computed from equally stale
//! reads, so a step can depend on weights that are τ = 2 S + 1 clocks old (0 with one lane). Aggregated
//! gradients converge for steps below 2 / (L (2τ + 1)) (Feyzmahdavian and Johansson 2023), which 1 / (L (τ +
//! 1)) satisfies. L is f times the maximum loss'' times the largest eigenvalue of XᵀX. The power method
//! estimates that eigenvalue in the initialization clocks (`begin`), which are synchronous under every
//! strategy; the norm of its residual is added to the estimate, so that L errs on the large side. `asp` has
//! no staleness bound and uses S = [`ASSUMED_STALENESS`].
//!
//! **Duality gap.** Any dual point gives a lower bound. Using the duals of the lanes' latest gradients,
//! whose sum is already in the table, makes the gap free to compute. It closes as the lanes converge.

use crate::linear::dot;
use crate::penalty::Penalty;
use dunlin::placement::share;
use dunlin::rng::stream;
use dunlin::{Params, Unit};
use serde::{Deserialize, Serialize};

/// The staleness bound, in clocks, that the step size assumes under `asp`, which has no bound.
pub const ASSUMED_STALENESS: u64 = 8;
#[doc(hidden)]
pub use ASSUMED_STALENESS as ASSUMED;
/// The number of power-method iterations, one per clock.
pub(crate) const POWER_ITERATIONS: usize = 16;
/// The number of vectors in the power method's ring buffer: current, previous, next and being cleared. No
/// vector is read and written in the same clock, so results do not depend on when other lanes' writes become
/// visible.
pub(crate) const POWER_VECTORS: usize = 4;
/// The number of sums that each lane contributes to the lower bound.
pub(crate) const BOUND_SUMS: usize = 2;

/// The indices of the solver's `f64` tables.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tables {
    /// Σ −loss' x over all rows, with shape (weights, 1).
    pub(crate) gradient: usize,
    /// The power method's vectors, with shape (weights, [`POWER_VECTORS`]).
    pub(crate) power_vectors: usize,
    /// The location of the [`BOUND_SUMS`] lower-bound sums of all lanes, as the index of a single-row table
    /// and the column at which the sums start.
    pub(crate) bound_sums: (usize, usize),
}

/// The parts of the optimization problem that do not depend on the rows.
pub(crate) trait Problem {
    /// Returns the number of weights.
    fn weight_count(&self) -> usize;

    /// Returns the factor f that multiplies the sum of the row losses.
    fn loss_scale(&self) -> f64;

    /// Returns the per-weight penalty.
    fn penalty(&self, params: &Params) -> Penalty;

    /// Returns the maximum age τ, in clocks, of the weights that a step is computed from if there are several
    /// lanes.
    fn max_delay(&self) -> u64;

    /// Returns the indices of the solver's tables.
    fn tables(&self) -> Tables;

    /// Returns the weight at `index`.
    fn weight(&self, params: &Params, index: usize) -> f64;

    /// Sets the weight at `index`, skipping the write if it is unchanged.
    fn set_weight(&self, params: &mut Params, index: usize, weight: f64);
}

/// The rows of a lane, and their losses.
pub(crate) trait Rows {
    /// The maximum second derivative of a row's loss.
    const MAX_CURVATURE: f64;

    /// Returns the sample weight of `row`.
    fn weight(&self, _row: usize) -> f64 {
        1.0
    }

    /// Returns x·w for every row.
    fn scores(&mut self, weights: &[f64]) -> Vec<f64>;

    /// Replaces each score by −loss' and returns the sums needed for the lower bound.
    fn negative_derivatives(&self, scores: &mut [f64]) -> [f64; BOUND_SUMS];

    /// Writes Xᵀ `vector` to `out`, which must be zeroed.
    fn transpose_multiply(&mut self, vector: Vec<f64>, out: &mut [f64]);
}

/// The solver state of one block, including the values that it last added to the shared tables.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ProximalState {
    /// The gradient over the block's rows; empty before the first clock.
    gradient: Vec<f64>,
    bound_sums: [f64; BOUND_SUMS],
    /// The reciprocal of the step size, L'.
    inverse_step: f64,
    /// The weights that the lane owns, in double precision, so that steps too small for an `f32` table are
    /// not lost.
    owned_weights: Vec<f64>,
}

impl ProximalState {
    /// Publishes a block's gradient. The lane's last block then takes a proximal step on the weights that the lane owns.
    /// `first_clock` is the clock in which the power iterations started.
    pub(crate) fn step<R: Rows>(
        &mut self,
        problem: &impl Problem,
        unit: &Unit,
        params: &mut Params,
        rows: &mut R,
        first_clock: usize,
    ) {
        if self.gradient.is_empty() {
            self.gradient = vec![0.0; problem.weight_count()];
            let max_delay = if unit.lanes == 1 { 0 } else { problem.max_delay() };
            let eigenvalue = largest_eigenvalue(params, problem.tables().power_vectors, first_clock);
            self.inverse_step =
                problem.loss_scale() * R::MAX_CURVATURE * eigenvalue * (1.0 + max_delay as f64);
        }
        self.publish_gradient(problem, params, rows);
        if unit.is_last_visit() {
            self.proximal_step(problem, unit, params);
        }
    }

    fn publish_gradient(&mut self, problem: &impl Problem, params: &mut Params, rows: &mut impl Rows) {
        let weights: Vec<f64> =
            (0..problem.weight_count()).map(|index| problem.weight(params, index)).collect();
        let mut derivatives = rows.scores(&weights);
        let bound_sums = rows.negative_derivatives(&mut derivatives);
        let mut gradient = vec![0.0; weights.len()];
        rows.transpose_multiply(derivatives, &mut gradient);
        let tables = problem.tables();
        let mut table = params.table_mut::<f64>(tables.gradient);
        for (index, (new, old)) in gradient.iter().zip(&self.gradient).enumerate() {
            table.row_mut(index)[0] += new - old;
        }
        let (table, column) = tables.bound_sums;
        let mut table = params.table_mut::<f64>(table);
        let sums = &mut table.row_mut(0)[column..column + BOUND_SUMS];
        sums.iter_mut()
            .zip(bound_sums.iter().zip(&self.bound_sums))
            .for_each(|(sum, (new, old))| *sum += new - old);
        (self.gradient, self.bound_sums) = (gradient, bound_sums);
    }

    fn proximal_step(&mut self, problem: &impl Problem, unit: &Unit, params: &mut Params) {
        let (inverse_step, table) = (self.inverse_step, problem.tables().gradient);
        if inverse_step <= 0.0 {
            return; // all columns are zero
        }
        let (penalty, owned_range) =
            (problem.penalty(params), share(problem.weight_count(), unit.lanes, unit.lane));
        if self.owned_weights.is_empty() {
            self.owned_weights = owned_range.clone().map(|index| problem.weight(params, index)).collect();
        }
        for (index, weight) in owned_range.zip(&mut self.owned_weights) {
            let negative_gradient = problem.loss_scale() * params.table::<f64>(table).row(index)[0];
            *weight = penalty.minimizer(inverse_step * *weight + negative_gradient, inverse_step);
            problem.set_weight(params, index, *weight);
        }
    }
}

/// Returns v / ‖v‖, or zeros if the norm is 0.
fn unit_vector(mut vector: Vec<f64>) -> Vec<f64> {
    let norm = dot(&vector, &vector).sqrt();
    vector.iter_mut().for_each(|value| *value = if norm > 0.0 { *value / norm } else { 0.0 });
    vector
}

/// Returns the power method's iterate `iteration`.
fn power_vector(params: &Params, table: usize, iteration: usize) -> Vec<f64> {
    let table = params.table::<f64>(table);
    (0..table.rows()).map(|index| table.row(index)[iteration % POWER_VECTORS]).collect()
}

/// Runs one lane's part of a power iteration. The next vector is the sum over lanes of Xᵀ X v, with rows
/// weighted by their sample weights. The [`POWER_ITERATIONS`] iterations start in clock `first_clock` of
/// `begin`.
pub(crate) fn power_iteration(
    problem: &impl Problem,
    unit: &Unit,
    params: &mut Params,
    rows: &mut impl Rows,
    first_clock: usize,
) {
    let (clock, table) = (unit.epoch, problem.tables().power_vectors);
    let previous_vector = if clock == first_clock {
        let mut rng = stream(unit.seed, "proximal power", &[]);
        (0..problem.weight_count()).map(|_| rng.normal()).collect()
    } else {
        power_vector(params, table, clock)
    };
    let mut scores = rows.scores(&unit_vector(previous_vector));
    scores.iter_mut().enumerate().for_each(|(row, value)| *value *= rows.weight(row));
    let mut products = vec![0.0; problem.weight_count()];
    rows.transpose_multiply(scores, &mut products);
    let mut table = params.table_mut::<f64>(table);
    for (index, product) in products.iter().enumerate() {
        let row = table.row_mut(index);
        row[(clock + 1) % POWER_VECTORS] += product;
        if unit.lane == 0 {
            row[(clock + 2) % POWER_VECTORS] = 0.0;
        }
    }
}

/// Returns an upper estimate of the largest eigenvalue of XᵀX.
///
/// For a unit vector v and u = A v, θ = vᵀu lies within ‖u − θ v‖ of an eigenvalue. That eigenvalue is the
/// largest one once v is closest to the top eigenvector.
pub(crate) fn largest_eigenvalue(params: &Params, table: usize, first_clock: usize) -> f64 {
    let last = first_clock + POWER_ITERATIONS;
    let (vector, product) =
        (unit_vector(power_vector(params, table, last - 1)), power_vector(params, table, last));
    let rayleigh_quotient = dot(&vector, &product);
    let residual_norm =
        vector.iter().zip(&product).map(|(v, u)| (u - rayleigh_quotient * v).powi(2)).sum::<f64>().sqrt();
    rayleigh_quotient + residual_norm
}
