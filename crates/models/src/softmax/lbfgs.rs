//! Limited-memory BFGS for softmax regression, written as a state machine that evaluates one point per clock
//! (training step).
//!
//! During a clock, every lane adds the gradient of its rows to a shared table. `end_clock` tests the step
//! against the weak Wolfe conditions, using bracketing and bisection, and sets `weights` to the next trial
//! point. Directions come from the two-loop recursion (Nocedal and Wright, Numerical Optimization, algorithm
//! 7.4). All state is kept in tables and is therefore checkpointed. Loops run in a fixed order, so all ranks
//! compute bitwise identical results.
//!
//! For the objective F, F − ½‖W‖² is convex, so the optimum satisfies F* ≥ F(W) − ½‖∇F(W)‖² at any W. The
//! best such bound is reported as the dual objective; it equals the dual objective at the distributions
//! softmax(W x_i).

use super::dual::{add_bias, softmax};
use super::{Softmax, WEIGHTS};
use crate::kernel::{Rows, Width, WidthKernel, dispatch_width};
use crate::linear::parabola_minimizer;
use dunlin::table::Type;
use dunlin::{Axis, Error, Params, Result, Sums, Table, TableMut, TableSpec, Unit};
use dunlin_math::isa::{Isa, Kernel, run_at};

/// The index of the table that accumulates Σ C (softmax(W x_i) − e_{y_i}) x_iᵀ during a clock. `end_clock`
/// adds the gradient of the penalty.
const GRADIENT: usize = 1;
/// The last accepted point.
const POINT: usize = 2;
/// The gradient at the accepted point.
const POINT_GRADIENT: usize = 3;
/// The search direction.
const DIRECTION: usize = 4;
/// A ring buffer of the last `history` steps between accepted points.
const STEPS: usize = 5;
/// The change in the gradient over each of those steps.
const GRADIENT_CHANGES: usize = 6;
/// A single row that holds the [`State`].
const STATE: usize = 7;

/// The scalar state of the solver, stored in a table, followed by 1 / (step·change) for each pair in the
/// history.
#[derive(Clone, Debug, Default)]
struct State {
    evaluations: f64,
    /// F at the accepted point.
    objective: f64,
    /// The directional derivative of F at the accepted point.
    slope: f64,
    /// The step length: the trial point is point + length × direction.
    step_length: f64,
    /// Step lengths known to be too short and too long, or 0.
    too_short_step: f64,
    too_long_step: f64,
    /// Number of rejected trials along this direction.
    rejected_trials: f64,
    /// Number of (step, gradient change) pairs written to the ring buffer. The next one goes to this index
    /// modulo the buffer's size.
    pairs_written: f64,
    /// Number of most recent pairs in use.
    pairs_in_use: f64,
    /// The best lower bound on F*.
    lower_bound: f64,
    /// 1 once no step can decrease the objective.
    is_finished: f64,
    /// ρ = 1 / (step · gradient change) for each pair in the history.
    rhos: Vec<f64>,
}

const STATE_FIELDS: usize = 11;

impl State {
    fn load(table: &Table<f64>) -> State {
        let row = table.row(0);
        let [
            evaluations,
            objective,
            slope,
            step_length,
            too_short_step,
            too_long_step,
            rejected_trials,
            pairs_written,
            pairs_in_use,
            lower_bound,
            is_finished,
        ] = std::array::from_fn(|field| row[field]);
        let rhos = row[STATE_FIELDS..].to_vec();
        State {
            evaluations,
            objective,
            slope,
            step_length,
            too_short_step,
            too_long_step,
            rejected_trials,
            pairs_written,
            pairs_in_use,
            lower_bound,
            is_finished,
            rhos,
        }
    }

    fn store(&self, table: &mut TableMut<f64>) {
        let fields: [f64; STATE_FIELDS] = [
            self.evaluations,
            self.objective,
            self.slope,
            self.step_length,
            self.too_short_step,
            self.too_long_step,
            self.rejected_trials,
            self.pairs_written,
            self.pairs_in_use,
            self.lower_bound,
            self.is_finished,
        ];
        let row = table.row_mut(0);
        row[..STATE_FIELDS].copy_from_slice(&fields);
        row[STATE_FIELDS..].copy_from_slice(&self.rhos);
    }
}

/// Returns the tables of this solver.
pub(super) fn tables(rows: usize, classes: usize, history: usize) -> Vec<TableSpec> {
    let vector = |name: &str| TableSpec::new(name, rows, classes).working();
    let ring_buffer = |name: &str| TableSpec::new(name, rows * history, classes).axis(Axis::Whole).working();
    let state = TableSpec::new("lbfgs_state", 1, STATE_FIELDS + history).axis(Axis::Whole);
    vec![
        TableSpec::new("weights", rows, classes),
        vector("gradient"),
        vector("point"),
        vector("point_gradient"),
        vector("direction"),
        ring_buffer("steps"),
        ring_buffer("changes"),
        state.element(Type::F64).working(),
    ]
}

/// Returns the best lower bound on the optimum so far.
pub(super) fn lower_bound(params: &Params) -> f64 {
    State::load(&params.table(STATE)).lower_bound
}

/// Accumulates the loss and gradient of a block.
///
/// # Errors
/// Returns [`Error::Usage`] if an epoch has more than one clock, and [`Error::Diverged`] if the loss is not
/// finite.
pub(super) fn evaluate(model: &Softmax, unit: &Unit, params: &mut Params, sums: &mut Sums) -> Result<()> {
    let evaluations = State::load(&params.table(STATE)).evaluations;
    if evaluations != unit.epoch as f64 {
        return Err(Error::Usage(format!(
            "softmax: solver = lbfgs requires one clock per epoch, but has run {evaluations} clocks in \
             {} epochs; use one clock per epoch or solver = dual",
            unit.epoch
        )));
    }
    let Some((rows, labels)) = Rows::new(unit.block) else { return Ok(()) };
    let [weights, gradient] = params.tables_mut::<f32, 2>([WEIGHTS, GRADIENT]);
    let stride = weights.stride();
    let (classes, bias, c) = (model.classes, model.bias_index(), model.config.c as f32);
    let loss =
        dispatch_width(model.isa, stride, LossGradient { rows, labels, weights, gradient, classes, bias, c });
    if !loss.is_finite() {
        return Err(model.divergence_error(&format!("the loss of block {} is {loss}", unit.block.id)));
    }
    sums.add("loss", loss);
    sums.add("rows", labels.len() as f64);
    Ok(())
}

/// A kernel that accumulates the gradient over a block's rows and returns the loss Σ −ln p(class).
struct LossGradient<'a, 'b> {
    rows: Rows<'a>,
    labels: &'a [u32],
    weights: TableMut<'b, f32>,
    gradient: TableMut<'b, f32>,
    classes: usize,
    bias: Option<usize>,
    c: f32,
}

impl WidthKernel for LossGradient<'_, '_> {
    type Out = f64;

    #[inline(always)]
    fn run(mut self, width: impl Width) -> f64 {
        let stride = width.get();
        let (mut scores, mut predicted_probabilities) = (width.zeros(), width.zeros());
        let (scores, predicted_probabilities) =
            (&mut scores.as_mut()[..stride], &mut predicted_probabilities.as_mut()[..stride]);
        let mut loss = 0.0;
        for (row, label) in self.labels.iter().enumerate() {
            let weight = self.rows.weight(row);
            let (columns, values) = self.rows.row(row);
            width.dot(&self.weights, columns, values, scores);
            if let Some(bias) = self.bias {
                add_bias(scores, self.weights.padded(bias));
            }
            let total = softmax(scores, self.classes, predicted_probabilities);
            let label_score = f64::from(scores[*label as usize]);
            loss += f64::from(weight) * (f64::from(total).ln() - label_score);
            predicted_probabilities[*label as usize] -= 1.0;
            predicted_probabilities.iter_mut().for_each(|step| *step *= self.c * weight);
            width.add(&mut self.gradient, columns, values, predicted_probabilities);
            if let Some(bias) = self.bias {
                width.add(&mut self.gradient, &[bias as u32], &[1.0], predicted_probabilities);
            }
        }
        loss
    }
}

/// Accepts or rejects the point evaluated in this clock and sets the next trial point.
///
/// # Errors
/// Returns [`Error::Diverged`] if the first objective is not finite.
pub(super) fn end_clock(model: &Softmax, sums: &Sums, params: &mut Params) -> Result<()> {
    if sums.get("rows") == 0.0 {
        return Ok(()); // the clock that runs `begin`
    }
    let mut state = State::load(&params.table(STATE));
    let [
        mut weights,
        mut gradient,
        mut point,
        mut point_gradient,
        mut direction,
        mut steps,
        mut gradient_changes,
    ] = params.tables_mut([WEIGHTS, GRADIENT, POINT, POINT_GRADIENT, DIRECTION, STEPS, GRADIENT_CHANGES]);
    let mut search = Search {
        isa: model.isa,
        weights: weights.flat_mut(),
        gradient: gradient.flat_mut(),
        point: point.flat_mut(),
        point_gradient: point_gradient.flat_mut(),
        direction: direction.flat_mut(),
        steps: steps.flat_mut(),
        gradient_changes: gradient_changes.flat_mut(),
    };
    let is_finite = search.process_trial(&mut state, model.config.c * sums.get("loss"));
    state.store(&mut params.table_mut(STATE));
    if is_finite { Ok(()) } else { Err(model.divergence_error("the objective is not finite")) }
}

/// One step of the search, over flat views of the solver's tables.
struct Search<'a> {
    isa: Isa,
    weights: &'a mut [f32],
    gradient: &'a mut [f32],
    point: &'a mut [f32],
    point_gradient: &'a mut [f32],
    direction: &'a mut [f32],
    steps: &'a mut [f32],
    gradient_changes: &'a mut [f32],
}

/// The Armijo constant c₁. A step must decrease F by at least c₁ × length × |slope|.
const SUFFICIENT_DECREASE: f64 = 1e-4;
/// The curvature condition: a step is too short if more than this fraction of the initial slope remains.
const MAX_REMAINING_SLOPE: f64 = 0.9;
/// Maximum number of trials along one direction.
const MAX_TRIALS: f64 = 25.0;

impl Search<'_> {
    /// Advances the search, given C Σ loss at the trial point. Returns false if the objective or its gradient
    /// is not finite at the first point.
    fn process_trial(&mut self, state: &mut State, loss: f64) -> bool {
        self.gradient.iter_mut().zip(self.weights.iter()).for_each(|(gradient, weight)| *gradient += weight);
        let objective = loss + 0.5 * dot_f64(self.isa, self.weights, self.weights);
        let gradient_norm_squared = dot_f64(self.isa, self.gradient, self.gradient);
        let is_first = state.evaluations == 0.0;
        state.evaluations += 1.0;
        if is_first && !(objective.is_finite() && gradient_norm_squared.is_finite()) {
            return false;
        }
        let bound = objective - 0.5 * gradient_norm_squared;
        if is_first || bound > state.lower_bound {
            state.lower_bound = bound;
        }
        if state.is_finished == 0.0 {
            let trial_slope = dot_f64(self.isa, self.gradient, self.direction);
            // Smaller differences in the objective are rounding error in single precision.
            let rounding_error = 1e-7 * state.objective.abs();
            let has_decreased = objective
                <= state.objective + SUFFICIENT_DECREASE * state.step_length * state.slope + rounding_error;
            if is_first || (has_decreased && trial_slope >= MAX_REMAINING_SLOPE * state.slope) {
                self.accept(state, objective, is_first);
            } else {
                self.adjust_step_length(state, objective, has_decreased);
            }
        }
        self.set_trial_point(if state.is_finished == 0.0 { state.step_length as f32 } else { 0.0 });
        self.gradient.fill(0.0);
        true
    }

    /// Sets weights = point + length × direction.
    fn set_trial_point(&mut self, length: f32) {
        for ((weight, point), direction) in self.weights.iter_mut().zip(&*self.point).zip(&*self.direction) {
            *weight = point + length * direction;
        }
    }

    /// Accepts the trial point and computes a new direction.
    fn accept(&mut self, state: &mut State, objective: f64, is_first: bool) {
        if !is_first {
            self.push_pair(state);
        }
        self.point.copy_from_slice(self.weights);
        self.point_gradient.copy_from_slice(self.gradient);
        state.objective = objective;
        self.update_direction(state);
    }

    /// Adds the last step and its gradient change to the history if their dot product is positive.
    fn push_pair(&mut self, state: &mut State) {
        let slot = state.pairs_written as usize % state.rhos.len();
        let vector_len = self.weights.len();
        let (step, change) = (
            &mut self.steps[slot * vector_len..][..vector_len],
            &mut self.gradient_changes[slot * vector_len..][..vector_len],
        );
        for index in 0..vector_len {
            step[index] = self.weights[index] - self.point[index];
            change[index] = self.gradient[index] - self.point_gradient[index];
        }
        let product = dot_f64(self.isa, step, change);
        if product > 0.0 {
            state.rhos[slot] = 1.0 / product;
            state.pairs_written += 1.0;
            state.pairs_in_use = (state.pairs_in_use + 1.0).min(state.rhos.len() as f64);
        } else {
            // The rejected pair has overwritten the oldest one if the history was full.
            state.pairs_in_use = state.pairs_in_use.min(state.rhos.len() as f64 - 1.0);
        }
    }

    /// Computes the direction by the two-loop recursion and resets the line search.
    fn update_direction(&mut self, state: &mut State) {
        let (vector_len, history_size) = (self.weights.len(), state.rhos.len());
        let (isa, pairs_in_use, pairs_written) =
            (self.isa, state.pairs_in_use as usize, state.pairs_written as usize);
        let slots: Vec<usize> = (1..=pairs_in_use)
            .map(|age| (pairs_written + history_size * pairs_in_use - age) % history_size)
            .collect();
        let direction = &mut *self.direction;
        direction.copy_from_slice(self.point_gradient);
        let mut alphas = vec![0.0; pairs_in_use];
        for (alpha, slot) in alphas.iter_mut().zip(&slots) {
            *alpha =
                state.rhos[*slot] * dot_f64(isa, &self.steps[slot * vector_len..][..vector_len], direction);
            axpy(direction, -*alpha, &self.gradient_changes[slot * vector_len..][..vector_len]);
        }
        if let Some(slot) = slots.first() {
            let change = &self.gradient_changes[slot * vector_len..][..vector_len];
            let scale = 1.0 / (state.rhos[*slot] * dot_f64(isa, change, change));
            direction.iter_mut().for_each(|value| *value *= scale as f32);
        }
        for (alpha, slot) in alphas.iter().zip(&slots).rev() {
            let beta = state.rhos[*slot]
                * dot_f64(isa, &self.gradient_changes[slot * vector_len..][..vector_len], direction);
            axpy(direction, alpha - beta, &self.steps[slot * vector_len..][..vector_len]);
        }
        direction.iter_mut().for_each(|value| *value = -*value);
        state.slope = dot_f64(isa, self.direction, self.point_gradient);
        state.step_length = 1.0;
        if pairs_in_use == 0 || state.slope >= 0.0 {
            self.restart_steepest_descent(state);
        }
        (state.too_short_step, state.too_long_step, state.rejected_trials) = (0.0, 0.0, 0.0);
    }

    /// Discards the history and searches along the negative gradient, with a first step of norm at most 1.
    fn restart_steepest_descent(&mut self, state: &mut State) {
        for (direction, gradient) in self.direction.iter_mut().zip(&*self.point_gradient) {
            *direction = -gradient;
        }
        state.pairs_in_use = 0.0;
        state.slope = -dot_f64(self.isa, self.point_gradient, self.point_gradient);
        state.step_length = if state.slope == 0.0 { 0.0 } else { (1.0 / (-state.slope).sqrt()).min(1.0) };
        (state.too_short_step, state.too_long_step, state.rejected_trials) = (0.0, 0.0, 0.0);
        if state.slope == 0.0 {
            state.is_finished = 1.0;
        }
    }

    /// Chooses another step length, or abandons the direction after too many trials.
    fn adjust_step_length(&mut self, state: &mut State, objective: f64, has_decreased: bool) {
        state.rejected_trials += 1.0;
        if state.rejected_trials > MAX_TRIALS {
            if state.pairs_in_use == 0.0 {
                state.is_finished = 1.0;
            } else {
                self.restart_steepest_descent(state);
            }
            return;
        }
        if has_decreased {
            state.too_short_step = state.step_length;
            state.step_length = if state.too_long_step == 0.0 {
                2.0 * state.step_length
            } else {
                0.5 * (state.too_short_step + state.too_long_step)
            };
            return;
        }
        state.too_long_step = state.step_length;
        let (low, high) = (
            0.9 * state.too_short_step + 0.1 * state.too_long_step,
            0.5 * (state.too_short_step + state.too_long_step),
        );
        let minimizer = parabola_minimizer([state.objective, objective], state.slope, state.step_length);
        state.step_length = minimizer.map_or(high, |minimizer| minimizer.clamp(low, high));
    }
}

/// Computes y += scale × x.
fn axpy(y: &mut [f32], scale: f64, x: &[f32]) {
    let scale = scale as f32;
    y.iter_mut().zip(x).for_each(|(y, x)| *y += scale * x);
}

/// Returns a dot product in double precision, using eight accumulators.
pub(crate) fn dot_f64(isa: Isa, a: &[f32], b: &[f32]) -> f64 {
    run_at(isa, DotF64(a, b))
}

struct DotF64<'a>(&'a [f32], &'a [f32]);
impl Kernel for DotF64<'_> {
    type Out = f64;
    #[inline(always)]
    fn run(self) -> f64 {
        let ((left, left_rest), (right, right_rest)) = (self.0.as_chunks::<8>(), self.1.as_chunks::<8>());
        let mut sums = [0.0f64; 8];
        for (left, right) in left.iter().zip(right) {
            for (sum, (left, right)) in sums.iter_mut().zip(left.iter().zip(right)) {
                *sum += f64::from(*left) * f64::from(*right);
            }
        }
        for (left, right) in left_rest.iter().zip(right_rest) {
            sums[0] += f64::from(*left) * f64::from(*right);
        }
        sums.iter().sum()
    }
}
