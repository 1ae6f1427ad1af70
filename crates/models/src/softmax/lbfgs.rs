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

use super::dual::{add, softmax};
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
const CHANGES: usize = 6;
/// A single row that holds the [`State`].
const STATE: usize = 7;

/// The scalar state of the solver, stored in a table, followed by 1 / (step·change) for each pair in the
/// history.
#[derive(Clone, Debug, Default)]
struct State {
    evaluations: f64,
    /// F at the accepted point.
    value: f64,
    /// The directional derivative of F at the accepted point.
    slope: f64,
    /// The step length: the trial point is point + length × direction.
    length: f64,
    /// Step lengths known to be too short and too long, or 0.
    too_short: f64,
    too_long: f64,
    /// Number of rejected trials along this direction.
    trials: f64,
    /// Number of (step, gradient change) pairs written to the ring buffer. The next one goes to this index
    /// modulo the buffer's size.
    pairs: f64,
    /// Number of most recent pairs in use.
    pairs_in_use: f64,
    /// The best lower bound on F*.
    bound: f64,
    /// 1 once no step can decrease the objective.
    finished: f64,
    rhos: Vec<f64>,
}

const FIELDS: usize = 11;

impl State {
    fn load(table: &Table<f64>) -> State {
        let row = table.row(0);
        let [
            evaluations,
            value,
            slope,
            length,
            too_short,
            too_long,
            trials,
            pairs,
            pairs_in_use,
            bound,
            finished,
        ] = std::array::from_fn(|field| row[field]);
        let rhos = row[FIELDS..].to_vec();
        State {
            evaluations,
            value,
            slope,
            length,
            too_short,
            too_long,
            trials,
            pairs,
            pairs_in_use,
            bound,
            finished,
            rhos,
        }
    }

    fn store(&self, table: &mut TableMut<f64>) {
        let fields: [f64; FIELDS] = [
            self.evaluations,
            self.value,
            self.slope,
            self.length,
            self.too_short,
            self.too_long,
            self.trials,
            self.pairs,
            self.pairs_in_use,
            self.bound,
            self.finished,
        ];
        let row = table.row_mut(0);
        row[..FIELDS].copy_from_slice(&fields);
        row[FIELDS..].copy_from_slice(&self.rhos);
    }
}

/// Returns the tables of this solver.
pub(super) fn tables(rows: usize, classes: usize, history: usize) -> Vec<TableSpec> {
    let vector = |name: &str| TableSpec::new(name, rows, classes).working();
    let ring = |name: &str| TableSpec::new(name, rows * history, classes).axis(Axis::Whole).working();
    let state = TableSpec::new("lbfgs_state", 1, FIELDS + history).axis(Axis::Whole);
    vec![
        TableSpec::new("weights", rows, classes),
        vector("gradient"),
        vector("point"),
        vector("point_gradient"),
        vector("direction"),
        ring("steps"),
        ring("changes"),
        state.element(Type::F64).working(),
    ]
}

/// Returns the best lower bound on the optimum so far.
pub(super) fn lower_bound(params: &Params) -> f64 {
    State::load(&params.table(STATE)).bound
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
    let (classes, bias, c) = (model.classes, model.bias(), model.config.c as f32);
    let loss =
        dispatch_width(model.isa, stride, LossGradient { rows, labels, weights, gradient, classes, bias, c });
    if !loss.is_finite() {
        return Err(model.diverged(&format!("the loss of block {} is {loss}", unit.block.id)));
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
        let (mut scores, mut predicted) = (width.zeros(), width.zeros());
        let (scores, predicted) = (&mut scores.as_mut()[..stride], &mut predicted.as_mut()[..stride]);
        let mut loss = 0.0;
        for (row, label) in self.labels.iter().enumerate() {
            let weight = self.rows.weight(row);
            let (columns, values) = self.rows.row(row);
            width.dot(&self.weights, columns, values, scores);
            if let Some(bias) = self.bias {
                add(scores, self.weights.padded(bias));
            }
            let total = softmax(scores, self.classes, predicted);
            let label_score = f64::from(scores[*label as usize]);
            loss += f64::from(weight) * (f64::from(total).ln() - label_score);
            predicted[*label as usize] -= 1.0;
            predicted.iter_mut().for_each(|step| *step *= self.c * weight);
            width.add(&mut self.gradient, columns, values, predicted);
            if let Some(bias) = self.bias {
                width.add(&mut self.gradient, &[bias as u32], &[1.0], predicted);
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
    let [mut weights, mut gradient, mut point, mut slope, mut direction, mut steps, mut changes] =
        params.tables_mut([WEIGHTS, GRADIENT, POINT, POINT_GRADIENT, DIRECTION, STEPS, CHANGES]);
    let mut search = Search {
        isa: model.isa,
        weights: weights.flat_mut(),
        gradient: gradient.flat_mut(),
        point: point.flat_mut(),
        point_gradient: slope.flat_mut(),
        direction: direction.flat_mut(),
        steps: steps.flat_mut(),
        changes: changes.flat_mut(),
    };
    let finite = search.process_trial(&mut state, model.config.c * sums.get("loss"));
    state.store(&mut params.table_mut(STATE));
    if finite { Ok(()) } else { Err(model.diverged("the objective is not finite")) }
}

struct Search<'a> {
    isa: Isa,
    weights: &'a mut [f32],
    gradient: &'a mut [f32],
    point: &'a mut [f32],
    point_gradient: &'a mut [f32],
    direction: &'a mut [f32],
    steps: &'a mut [f32],
    changes: &'a mut [f32],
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
        let value = loss + 0.5 * inner(self.isa, self.weights, self.weights);
        let square = inner(self.isa, self.gradient, self.gradient);
        let is_first = state.evaluations == 0.0;
        state.evaluations += 1.0;
        if is_first && !(value.is_finite() && square.is_finite()) {
            return false;
        }
        let bound = value - 0.5 * square;
        if is_first || bound > state.bound {
            state.bound = bound;
        }
        if state.finished == 0.0 {
            let trial_slope = inner(self.isa, self.gradient, self.direction);
            // Smaller differences in the objective are rounding error in single precision.
            let rounding = 1e-7 * state.value.abs();
            let has_decreased =
                value <= state.value + SUFFICIENT_DECREASE * state.length * state.slope + rounding;
            if is_first || (has_decreased && trial_slope >= MAX_REMAINING_SLOPE * state.slope) {
                self.accept(state, value, is_first);
            } else {
                self.adjust_step_length(state, value, has_decreased);
            }
        }
        self.set_trial_point(if state.finished == 0.0 { state.length as f32 } else { 0.0 });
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
    fn accept(&mut self, state: &mut State, value: f64, is_first: bool) {
        if !is_first {
            self.push_pair(state);
        }
        self.point.copy_from_slice(self.weights);
        self.point_gradient.copy_from_slice(self.gradient);
        state.value = value;
        self.update_direction(state);
    }

    /// Adds the last step and its gradient change to the history if their dot product is positive.
    fn push_pair(&mut self, state: &mut State) {
        let slot = state.pairs as usize % state.rhos.len();
        let length = self.weights.len();
        let (step, change) =
            (&mut self.steps[slot * length..][..length], &mut self.changes[slot * length..][..length]);
        for index in 0..length {
            step[index] = self.weights[index] - self.point[index];
            change[index] = self.gradient[index] - self.point_gradient[index];
        }
        let product = inner(self.isa, step, change);
        if product > 0.0 {
            state.rhos[slot] = 1.0 / product;
            state.pairs += 1.0;
            state.pairs_in_use = (state.pairs_in_use + 1.0).min(state.rhos.len() as f64);
        } else {
            // The rejected pair has overwritten the oldest one if the history was full.
            state.pairs_in_use = state.pairs_in_use.min(state.rhos.len() as f64 - 1.0);
        }
    }

    /// Computes the direction by the two-loop recursion and resets the line search.
    fn update_direction(&mut self, state: &mut State) {
        let (length, size) = (self.weights.len(), state.rhos.len());
        let (isa, pairs_in_use, pairs) = (self.isa, state.pairs_in_use as usize, state.pairs as usize);
        let slots: Vec<usize> =
            (1..=pairs_in_use).map(|back| (pairs + size * pairs_in_use - back) % size).collect();
        let direction = &mut *self.direction;
        direction.copy_from_slice(self.point_gradient);
        let mut alphas = vec![0.0; pairs_in_use];
        for (alpha, slot) in alphas.iter_mut().zip(&slots) {
            *alpha = state.rhos[*slot] * inner(isa, &self.steps[slot * length..][..length], direction);
            axpy(direction, -*alpha, &self.changes[slot * length..][..length]);
        }
        if let Some(slot) = slots.first() {
            let change = &self.changes[slot * length..][..length];
            let scale = 1.0 / (state.rhos[*slot] * inner(isa, change, change));
            direction.iter_mut().for_each(|value| *value *= scale as f32);
        }
        for (alpha, slot) in alphas.iter().zip(&slots).rev() {
            let beta = state.rhos[*slot] * inner(isa, &self.changes[slot * length..][..length], direction);
            axpy(direction, alpha - beta, &self.steps[slot * length..][..length]);
        }
        direction.iter_mut().for_each(|value| *value = -*value);
        state.slope = inner(isa, self.direction, self.point_gradient);
        state.length = 1.0;
        if pairs_in_use == 0 || state.slope >= 0.0 {
            self.restart_steepest_descent(state);
        }
        (state.too_short, state.too_long, state.trials) = (0.0, 0.0, 0.0);
    }

    /// Discards the history and searches along the negative gradient, with a first step of norm at most 1.
    fn restart_steepest_descent(&mut self, state: &mut State) {
        for (direction, gradient) in self.direction.iter_mut().zip(&*self.point_gradient) {
            *direction = -gradient;
        }
        state.pairs_in_use = 0.0;
        state.slope = -inner(self.isa, self.point_gradient, self.point_gradient);
        state.length = if state.slope == 0.0 { 0.0 } else { (1.0 / (-state.slope).sqrt()).min(1.0) };
        (state.too_short, state.too_long, state.trials) = (0.0, 0.0, 0.0);
        if state.slope == 0.0 {
            state.finished = 1.0;
        }
    }

    /// Chooses another step length, or abandons the direction after too many trials.
    fn adjust_step_length(&mut self, state: &mut State, value: f64, has_decreased: bool) {
        state.trials += 1.0;
        if state.trials > MAX_TRIALS {
            if state.pairs_in_use == 0.0 {
                state.finished = 1.0;
            } else {
                self.restart_steepest_descent(state);
            }
            return;
        }
        if has_decreased {
            state.too_short = state.length;
            state.length = if state.too_long == 0.0 {
                2.0 * state.length
            } else {
                0.5 * (state.too_short + state.too_long)
            };
            return;
        }
        state.too_long = state.length;
        let (low, high) =
            (0.9 * state.too_short + 0.1 * state.too_long, 0.5 * (state.too_short + state.too_long));
        let minimizer = parabola_minimizer([state.value, value], state.slope, state.length);
        state.length = minimizer.map_or(high, |minimizer| minimizer.clamp(low, high));
    }
}

/// Computes y += scale × x.
fn axpy(y: &mut [f32], scale: f64, x: &[f32]) {
    let scale = scale as f32;
    y.iter_mut().zip(x).for_each(|(y, x)| *y += scale * x);
}

/// Returns a dot product in double precision, using eight accumulators.
pub(crate) fn inner(isa: Isa, a: &[f32], b: &[f32]) -> f64 {
    run_at(isa, Inner(a, b))
}

struct Inner<'a>(&'a [f32], &'a [f32]);
impl Kernel for Inner<'_> {
    type Out = f64;
    #[inline(always)]
    fn run(self) -> f64 {
        let (mut left, mut right) = (self.0.chunks_exact(8), self.1.chunks_exact(8));
        let mut sums = [0.0f64; 8];
        for (left, right) in (&mut left).zip(&mut right) {
            for (sum, (left, right)) in sums.iter_mut().zip(left.iter().zip(right)) {
                *sum += f64::from(*left) * f64::from(*right);
            }
        }
        for (left, right) in left.remainder().iter().zip(right.remainder()) {
            sums[0] += f64::from(*left) * f64::from(*right);
        }
        sums.iter().sum()
    }
}
