//! Proximal gradient descent on shared tables, for a sum of row losses and a separable penalty.
//!
//! This implements `solver=proximal` of [`lasso`](crate::lasso) and [`logistic`](crate::logistic) under
//! `bsp`, `ssp:S`, `essp:S` and `asp`.
//!
//! ```text
//! F(w) = f Σ_i loss_i(x_i·w) + Σ_j (l1 |w_j| + l2/2 w_j²)
//! w_j ← prox(w_j + g_j / L'),   g = −f Σ_i loss_i'(x_i·w) x_i
//! prox(v) = soft(v, l1 / L') / (1 + l2 / L'),   L' = L (1 + τ)
//! ```
//!
//! Rows are partitioned over lanes. In each clock, a lane computes its part of g at the weights it reads
//! and adds the *difference* from its previous part to a shared table. The table therefore holds the sum of
//! the lanes' latest gradients (the proximal incremental aggregated gradient method: Vanli, Gurbuzbalaban
//! and Ozdaglar 2016; Aytekin, Feyzmahdavian and Johansson 2016).
//!
//! **Applying the prox.** Tables can only sum updates, but the prox is nonlinear: summing per-lane
//! proximal steps would converge to the wrong point. Each lane therefore owns a range of the weights and
//! is the only one to apply the prox to them, using the aggregated gradient. With one writer per weight,
//! the only fixed point is the optimum, however stale the reads are.
//!
//! **Step size.** A read may miss the last S clocks, and its gradients were computed from equally stale
//! reads, so a step can depend on weights that are τ = 2 S + 1 clocks old (0 with one lane). Aggregated
//! gradients converge for steps below 2 / (L (2τ + 1)) (Feyzmahdavian and Johansson 2023), which
//! 1 / (L (τ + 1)) satisfies. L is f times the maximum loss'' times the largest eigenvalue of XᵀX. The
//! power method estimates that eigenvalue in the clocks of `begin`, which are synchronous under every
//! strategy; the residual norm is added so that L errs on the large side. `asp` has no staleness bound and
//! uses S = [`ASSUMED`].
//!
//! **Duality gap.** Any dual point gives a lower bound. Using the duals of the lanes' latest gradients,
//! whose sum is already in the table, makes the gap free to compute. It closes as the lanes converge.

use crate::penalty::Penalty;
use dunlin::placement::share;
use dunlin::rng::stream;
use dunlin::{Params, Unit};
use serde::{Deserialize, Serialize};

/// The staleness, in clocks, that is assumed when the strategy has no bound.
pub const ASSUMED: u64 = 8;
/// The number of power-method iterations, one per clock.
pub(crate) const POWER_ITERATIONS: usize = 16;
/// The number of vectors in the power method's ring buffer: current, previous, next and being cleared. No
/// vector is read and written in the same clock, so results do not depend on when other lanes' writes become
/// visible.
pub(crate) const VECTORS: usize = 4;
/// The number of sums that each lane contributes to the lower bound.
pub(crate) const NUMBERS: usize = 2;

/// Returns the maximum age τ, in clocks, of the weights behind a step, given the staleness bound.
pub(crate) fn delay(staleness: Option<u64>) -> u64 {
    2 * staleness.unwrap_or(ASSUMED).min(1 << 20) + 1
}

/// The indices of the solver's `f64` tables.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tables {
    /// Σ −loss' x over all rows, with shape (weights, 1).
    pub(crate) gradient: usize,
    /// The power method's vectors, with shape (weights, [`VECTORS`]).
    pub(crate) products: usize,
    /// The single-row table that holds the [`NUMBERS`] lower-bound sums of all lanes, and their first column.
    pub(crate) numbers: (usize, usize),
}

/// The parts of the optimization problem that do not depend on the rows.
pub(crate) trait Problem {
    /// Returns the number of weights.
    fn weights(&self) -> usize;

    /// Returns the factor f that multiplies the sum of the row losses.
    fn share(&self) -> f64;

    /// Returns the per-weight penalty.
    fn penalty(&self, params: &Params) -> Penalty;

    /// Returns the maximum age τ, in clocks, of the weights behind a step with several lanes.
    fn delay(&self) -> u64;

    /// Returns the indices of the solver's tables.
    fn tables(&self) -> Tables;

    /// Returns the weight at index `at`.
    fn weight(&self, params: &Params, at: usize) -> f64;

    /// Sets the weight at index `at`, skipping the write if it is unchanged.
    fn set(&self, params: &mut Params, at: usize, weight: f64);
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
    fn pulls(&self, scores: &mut [f64]) -> [f64; NUMBERS];

    /// Writes Σ v x over the rows to `out`, which must be zeroed.
    fn products(&mut self, vector: Vec<f64>, out: &mut [f64]);
}

/// The values that a lane's block last contributed to the shared tables.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Published {
    /// The gradient of its rows; empty before the first clock.
    gradient: Vec<f64>,
    numbers: [f64; NUMBERS],
    /// The reciprocal of the step size, L'.
    steepness: f64,
    /// The lane's own weights in double precision, so that steps too small for an `f32` table are not lost.
    own: Vec<f64>,
}

impl Published {
    /// Runs one clock of one lane: publishes its gradient, then takes a proximal step on the weights it owns.
    pub(crate) fn take<R: Rows>(
        &mut self,
        problem: &impl Problem,
        unit: &Unit,
        params: &mut Params,
        rows: &mut R,
        first: usize,
    ) {
        if self.gradient.is_empty() {
            self.gradient = vec![0.0; problem.weights()];
            let delay = if unit.lanes == 1 { 0 } else { problem.delay() };
            let greatest = greatest(params, problem.tables().products, first);
            self.steepness = problem.share() * R::MAX_CURVATURE * greatest * (1.0 + delay as f64);
        }
        self.publish(problem, params, rows);
        self.descend(problem, unit, params);
    }

    fn publish(&mut self, problem: &impl Problem, params: &mut Params, rows: &mut impl Rows) {
        let weights: Vec<f64> = (0..problem.weights()).map(|at| problem.weight(params, at)).collect();
        let mut pulls = rows.scores(&weights);
        let numbers = rows.pulls(&mut pulls);
        let mut gradient = vec![0.0; weights.len()];
        rows.products(pulls, &mut gradient);
        let tables = problem.tables();
        let mut table = params.table_mut::<f64>(tables.gradient);
        for (at, (new, old)) in gradient.iter().zip(&self.gradient).enumerate() {
            table.row_mut(at)[0] += new - old;
        }
        let (table, column) = tables.numbers;
        let mut table = params.table_mut::<f64>(table);
        let sums = &mut table.row_mut(0)[column..column + NUMBERS];
        sums.iter_mut()
            .zip(numbers.iter().zip(&self.numbers))
            .for_each(|(sum, (new, old))| *sum += new - old);
        (self.gradient, self.numbers) = (gradient, numbers);
    }

    fn descend(&mut self, problem: &impl Problem, unit: &Unit, params: &mut Params) {
        let (steepness, table) = (self.steepness, problem.tables().gradient);
        if steepness <= 0.0 {
            return; // all columns are zero
        }
        let (penalty, owned) = (problem.penalty(params), share(problem.weights(), unit.lanes, unit.lane));
        if self.own.is_empty() {
            self.own = owned.clone().map(|at| problem.weight(params, at)).collect();
        }
        for (at, weight) in owned.zip(&mut self.own) {
            let pull = problem.share() * params.table::<f64>(table).row(at)[0];
            *weight = penalty.best(steepness * *weight + pull, steepness);
            problem.set(params, at, *weight);
        }
    }
}

/// Returns v / ‖v‖, or zeros if the norm is 0.
fn unit_vector(mut vector: Vec<f64>) -> Vec<f64> {
    let norm = inner(&vector, &vector).sqrt();
    vector.iter_mut().for_each(|value| *value = if norm > 0.0 { *value / norm } else { 0.0 });
    vector
}

fn inner(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

/// Returns the power method's iterate `number`.
fn vector(params: &Params, table: usize, number: usize) -> Vec<f64> {
    let table = params.table::<f64>(table);
    (0..table.rows()).map(|at| table.row(at)[number % VECTORS]).collect()
}

/// Runs one lane's part of a power iteration. The next vector is the sum over lanes of Xᵀ X v, with rows
/// weighted by their sample weights. The [`POWER_ITERATIONS`] iterations start in clock `first` of `begin`.
pub(crate) fn power(
    problem: &impl Problem,
    unit: &Unit,
    params: &mut Params,
    rows: &mut impl Rows,
    first: usize,
) {
    let (round, number) = (unit.epoch, problem.tables().products);
    let old = if round == first {
        let mut rng = stream(unit.seed, "proximal power", &[]);
        (0..problem.weights()).map(|_| rng.normal()).collect()
    } else {
        vector(params, number, round)
    };
    let mut image = rows.scores(&unit_vector(old));
    image.iter_mut().enumerate().for_each(|(row, value)| *value *= rows.weight(row));
    let mut products = vec![0.0; problem.weights()];
    rows.products(image, &mut products);
    let mut table = params.table_mut::<f64>(number);
    for (at, product) in products.iter().enumerate() {
        let row = table.row_mut(at);
        row[(round + 1) % VECTORS] += product;
        if unit.lane == 0 {
            row[(round + 2) % VECTORS] = 0.0;
        }
    }
}

/// Returns an upper estimate of the largest eigenvalue of XᵀX.
///
/// For a unit vector v and u = A v, θ = vᵀu lies within ‖u − θ v‖ of an eigenvalue. That eigenvalue is the
/// largest one once v is closest to the top eigenvector.
pub(crate) fn greatest(params: &Params, table: usize, first: usize) -> f64 {
    let last = first + POWER_ITERATIONS;
    let (before, image) = (unit_vector(vector(params, table, last - 1)), vector(params, table, last));
    let value = inner(&before, &image);
    let residual_norm = before.iter().zip(&image).map(|(v, u)| (u - value * v).powi(2)).sum::<f64>().sqrt();
    value + residual_norm
}
