//! Newton's method, as a state machine that makes one pass over the data per clock.
//!
//! Let p = σ(−y w·x) be the probability that the model gives to a row's wrong class. The Hessian of the loss
//! is
//!
//! ```text
//! H = C Σ p (1 − p) x xᵀ
//! ```
//!
//! During a clock, every lane accumulates the loss, the gradient and the diagonal of H over its rows at the
//! trial point. The rest of H comes from every n-th row, with a different offset in each epoch. A step then
//! has a relative error of about √(weights / sampled rows). The sample is large enough to keep that error
//! small, and it grows to all rows near the optimum. Diagonal entries are raised to their exact values, so
//! that a rare feature does not appear to have no curvature.
//!
//! `end_clock` tests the trial point for sufficient decrease, backtracks if necessary, and solves for the
//! next direction. For `l2` it uses a Cholesky factorization. For `l1` it uses coordinate descent on the
//! quadratic model, with an occasional exact solve for the nonzero weights (proximal Newton: Lee, Sun and
//! Saunders 2014).
//!
//! Under `l2`, H covers all weights. Under `l1`, it covers a working set of at most [`NARROW`] weights: the
//! nonzero ones and those that most violate the optimality conditions, reselected at every accepted point.
//! All state is kept in tables and is therefore checkpointed, and all ranks compute bitwise identical
//! results.
//!
//! # Lower bounds
//!
//! - `l2`: F* ≥ F(w) − ½‖∇F(w)‖², since F − ½‖w‖² is convex.
//! - `l1`: with g = ∇(C Σ loss) and s = min(1, 1/‖g‖∞), the dual variables s C p are feasible. Entropy is
//!   concave, so F* ≥ s (C Σ loss(w) − w·g).

mod direction;

use super::kernel::Losses;
use super::{Logistic, Penalty, WEIGHTS};
use crate::kernel::Rows;
use crate::linear::cholesky::row_start;
use crate::linear::{dot, parabola_minimizer};
use direction::{Hessian, l1_direction, l2_direction};
use dunlin::table::Type;
use dunlin::{Axis, Error, Params, Result, Sums, Table, TableMut, TableSpec, Unit};
use dunlin_math::isa::{Kernel, run_at};

/// The maximum number of weights for which this solver is the default under `l2`, and the maximum size of the
/// working set under `l1`.
#[doc(alias = "MAX_WORKING_SET")]
pub const NARROW: usize = 512;
/// The maximum number of weights under `l2`, at which H takes 16 MB.
#[doc(alias = "MAX_L2_WEIGHTS")]
pub const MOST_L2: usize = 2048;
/// Initial number of sampled rows per weight in H. `l1` uses fewer, because its first steps only identify the
/// relevant weights.
const SAMPLES_PER_WEIGHT: usize = 64;
const SAMPLES_PER_WEIGHT_L1: usize = 16;
/// Under `l1`, rows whose p (1 − p) is below this fraction of the mean are initially left out of the sample.
/// At most this fraction of H is lost.
const MIN_RELATIVE_CURVATURE: f32 = 0.3;

/// The gradient C Σ −y p x and the Hessian diagonal C Σ p (1 − p) x², of shape (weights, 2).
const GRADIENT: usize = 1;
/// A single row that holds the packed lower triangle of H, summed over the sampled rows.
const HESSIAN: usize = 2;
/// The last accepted point and the search direction, of shape (weights, 2).
const SEARCH: usize = 3;
/// Each weight's one-based index in H, or 0 if it is outside the working set. The shape is (weights, 1).
const SLOTS: usize = 4;
/// A single row that holds the [`State`].
const STATE: usize = 5;

/// Returns the maximum number of weights in H.
fn hessian_size(model: &Logistic) -> usize {
    match model.config.penalty {
        Penalty::L2 => model.rows(),
        Penalty::L1 => model.rows().min(NARROW),
    }
}

/// Returns the tables of this solver.
pub(super) fn tables(model: &Logistic) -> Vec<TableSpec> {
    let (rows, size) = (model.rows(), hessian_size(model));
    let f64_table = |name: &str, rows, width| TableSpec::new(name, rows, width).element(Type::F64).working();
    vec![
        TableSpec::new("weights", rows, 1),
        f64_table("gradient", rows, 2),
        f64_table("hessian", 1, size * (size + 1) / 2).axis(Axis::Whole),
        f64_table("search", rows, 2),
        TableSpec::new("places", rows, 1).element(Type::I32).working(),
        f64_table("newton_state", 1, FIELDS).axis(Axis::Whole),
    ]
}

/// The scalar state of the solver, stored in a table.
#[derive(Clone, Copy, Debug, Default)]
struct State {
    evaluations: f64,
    /// F at the accepted point.
    value: f64,
    /// The first-order change of F over a full step; negative.
    slope: f64,
    /// The step length: the trial point is point + length × direction.
    length: f64,
    /// Number of rejected trials along this direction.
    trials: f64,
    /// The best lower bound on F*.
    bound: f64,
    /// 1 once no step can decrease the objective.
    finished: f64,
    /// Number of times that the sampling rate has been doubled.
    doublings: f64,
}

const FIELDS: usize = 8;

impl State {
    fn load(table: &Table<f64>) -> State {
        let [evaluations, value, slope, length, trials, bound, finished, doublings] =
            std::array::from_fn(|field| table.row(0)[field]);
        State { evaluations, value, slope, length, trials, bound, finished, doublings }
    }

    fn store(&self, params: &mut Params) {
        let fields: [f64; FIELDS] = [
            self.evaluations,
            self.value,
            self.slope,
            self.length,
            self.trials,
            self.bound,
            self.finished,
            self.doublings,
        ];
        params.table_mut(STATE).row_mut(0).copy_from_slice(&fields);
    }
}

/// Returns the best lower bound on the optimum so far.
pub(super) fn lower_bound(params: &Params) -> f64 {
    State::load(&params.table(STATE)).bound
}

/// Accumulates the loss, gradient and Hessian of a block, given the scores w·x of its rows.
///
/// # Errors
/// Returns [`Error::Usage`] if an epoch has more than one clock, and [`Error::Diverged`] if the first loss is
/// not finite.
pub(super) fn evaluate(
    model: &Logistic,
    unit: &Unit,
    scores: Vec<f32>,
    params: &mut Params,
    sums: &mut Sums,
) -> Result<()> {
    let State { evaluations, doublings, .. } = State::load(&params.table(STATE));
    if evaluations != unit.epoch as f64 {
        return Err(Error::Usage(format!(
            "logistic: solver = newton requires one clock per epoch, but has run {evaluations} clocks \
             in {} epochs; use one clock per epoch or solver = dual",
            unit.epoch
        )));
    }
    let Some((rows, classes)) = Rows::new(unit.block) else { return Ok(()) };
    let mut slopes = scores;
    let mut curvatures = vec![0.0; slopes.len()];
    let weights = unit.block.weights();
    let loss =
        run_at(model.isa, Losses { margins: &mut slopes, classes, weights, curvatures: &mut curvatures });
    if !loss.is_finite() && evaluations == 0.0 {
        return Err(model.diverged(&format!("the loss of block {} is {loss}", unit.block.id)));
    }
    let doublings = doublings as usize;
    let size = hessian_size(model);
    let slots: Vec<u16> = match size < model.rows() {
        true => params.table::<i32>(SLOTS).flat().iter().map(|slot| *slot as u16).collect(),
        false => (1..=size as u16).collect(),
    };
    let (sample_size, min_curvature) = match model.config.penalty {
        Penalty::L2 => (SAMPLES_PER_WEIGHT * size, 0.0),
        Penalty::L1 => {
            let active = slots.iter().filter(|slot| **slot > 0).count();
            let mean = curvatures.iter().sum::<f32>() / curvatures.len().max(1) as f32;
            (
                SAMPLES_PER_WEIGHT_L1 * active.max(1),
                MIN_RELATIVE_CURVATURE * mean * 0.25f32.powi(doublings as i32),
            )
        }
    };
    let period = ((model.train_rows / sample_size) >> doublings).max(1);
    let offset = (period - (unit.block.first_row + unit.epoch) % period) % period;
    let sample = Sample { period, offset, min_curvature };
    let sampled = add_derivatives(model, rows, (&slopes, &curvatures), (&slots, sample), params);
    sums.add("sampled", sampled as f64);
    sums.add("loss", loss);
    sums.add("rows", classes.len() as f64);
    Ok(())
}

/// Adds a block's derivatives to the tables, given the first (`slopes`) and second (`curvatures`) derivatives
/// of each row's loss. Returns the number of sampled rows.
fn add_derivatives(
    model: &Logistic,
    rows: Rows,
    (slopes, curvatures): (&[f32], &[f32]),
    (slots, sample): (&[u16], Sample),
    params: &mut Params,
) -> usize {
    let [gradient, hessian] = params.tables_mut::<f64, 2>([GRADIENT, HESSIAN]);
    let (bias, c) = (model.bias(), model.config.c);
    run_at(model.isa, Derivatives { rows, slopes, curvatures, slots, sample, bias, c, gradient, hessian })
}

/// If H cannot hold all weights, accumulates the gradient at zero, from which `end_clock` selects the first
/// working set.
pub(super) fn begin(model: &Logistic, unit: &Unit, params: &mut Params) {
    let Some((rows, classes)) = Rows::new(unit.block).filter(|_| hessian_size(model) < model.rows()) else {
        return;
    };
    let (mut slopes, mut curvatures) = (vec![0.0; classes.len()], vec![0.0; classes.len()]);
    let weights = unit.block.weights();
    run_at(model.isa, Losses { margins: &mut slopes, classes, weights, curvatures: &mut curvatures });
    add_derivatives(model, rows, (&slopes, &curvatures), (&[], Sample::NONE), params);
}

/// Accepts or rejects the point evaluated in this clock and sets the next trial point.
///
/// # Errors
/// Returns [`Error::Diverged`] if the first objective is not finite.
pub(super) fn end_clock(model: &Logistic, sums: &Sums, params: &mut Params) -> Result<()> {
    let weights: Vec<f64> = params.table::<f32>(WEIGHTS).flat().iter().map(|w| f64::from(*w)).collect();
    let derivatives = params.table::<f64>(GRADIENT).flat();
    let mut gradient: Vec<f64> = derivatives.chunks_exact(2).map(|pair| pair[0]).collect();
    if sums.get("rows") == 0.0 {
        // This is the clock that runs `begin`.
        if hessian_size(model) < model.rows() {
            select_working_set(model, params, &weights, &gradient);
            params.table_mut::<f64>(GRADIENT).flat_mut().fill(0.0);
        }
        return Ok(());
    }
    let working_set = working_set(model, params);
    let mut state = State::load(&params.table(STATE));
    let (value, bound) =
        objective_and_bound(model, model.config.c * sums.get("loss"), &weights, &mut gradient);
    let is_first = state.evaluations == 0.0;
    if is_first && !(value.is_finite() && bound.is_finite()) {
        return Err(model.diverged("the objective is not finite"));
    }
    state.evaluations += 1.0;
    if is_first || bound > state.bound {
        state.bound = bound;
    }
    if state.finished == 0.0 {
        // Smaller differences in the objective are rounding error of the single-precision weights.
        let rounding = 1e-7 * state.value.abs();
        if is_first || value <= state.value + SUFFICIENT_DECREASE * state.length * state.slope + rounding {
            if !is_first && state.value - value < SAMPLE_DOUBLING_THRESHOLD * value {
                state.doublings = (state.doublings + 1.0).min(32.0);
            }
            state.value = value;
            update_direction(model, sums, params, (&working_set, &weights, &gradient), &mut state);
        } else {
            backtrack(&mut state, value);
        }
    }
    set_trial_point(params, if state.finished == 0.0 { state.length } else { 0.0 });
    params.table_mut::<f64>(GRADIENT).flat_mut().fill(0.0);
    params.table_mut::<f64>(HESSIAN).row_mut(0)[..row_start(working_set.len())].fill(0.0);
    state.store(params);
    Ok(())
}

/// The Armijo constant c₁. A step is accepted if it decreases F by at least c₁ × length × |slope|.
const SUFFICIENT_DECREASE: f64 = 1e-4;
/// The sample is doubled after each step that decreases the objective by less than this fraction.
const SAMPLE_DOUBLING_THRESHOLD: f64 = 0.01;
/// After this many trials along one direction, the search ends, because no step that is representable in
/// single precision decreases the objective.
const MAX_TRIALS: f64 = 20.0;

/// Returns the objective and a lower bound on the optimum, given C Σ loss and its gradient. For `l2`, it also
/// adds the gradient of the penalty to `gradient`.
pub(super) fn objective_and_bound(
    model: &Logistic,
    loss: f64,
    weights: &[f64],
    gradient: &mut [f64],
) -> (f64, f64) {
    match model.config.penalty {
        Penalty::L2 => {
            gradient.iter_mut().zip(weights).for_each(|(gradient, weight)| *gradient += weight);
            let value = loss + 0.5 * dot(weights, weights);
            (value, value - 0.5 * dot(gradient, gradient))
        }
        Penalty::L1 => {
            let max_slope = gradient.iter().fold(1.0f64, |max, slope| max.max(slope.abs()));
            let value = loss + weights.iter().map(|w| w.abs()).sum::<f64>();
            (value, (loss - dot(weights, gradient)) / max_slope)
        }
    }
}

/// Accepts the trial point and computes a new direction for the weights in `working_set`.
fn update_direction(
    model: &Logistic,
    sums: &Sums,
    params: &mut Params,
    (working_set, weights, gradient): (&[usize], &[f64], &[f64]),
    state: &mut State,
) {
    let diagonal: Vec<f64> =
        working_set.iter().map(|weight| params.table::<f64>(GRADIENT).row(*weight)[1]).collect();
    let scale = sums.get("rows") / sums.get("sampled").max(1.0);
    let triangle = params.table::<f64>(HESSIAN).row(0);
    let slopes: Vec<f64> = working_set.iter().map(|weight| gradient[*weight]).collect();
    let current: Vec<f64> = working_set.iter().map(|weight| weights[*weight]).collect();
    let curvature = Hessian::new(triangle, scale, &diagonal);
    let (direction, slope) = match model.config.penalty {
        Penalty::L2 => l2_direction(model.isa, curvature, &slopes),
        Penalty::L1 => l1_direction(model.isa, &curvature, &slopes, &current),
    };
    let mut search = params.table_mut::<f64>(SEARCH);
    for (pair, weight) in search.flat_mut().chunks_exact_mut(2).zip(weights) {
        pair.copy_from_slice(&[*weight, 0.0]);
    }
    for (weight, change) in working_set.iter().zip(&direction) {
        search.row_mut(*weight)[1] = *change;
    }
    let has_set_changed =
        hessian_size(model) < model.rows() && select_working_set(model, params, weights, gradient);
    (state.slope, state.length, state.trials) = (slope, 1.0, 0.0);
    if slope >= 0.0 {
        state.length = 0.0;
        // The working set is optimal. Continue only if it has just changed.
        state.finished = f64::from(u8::from(!has_set_changed));
    }
}

/// Returns the weights in the working set, in their order in H.
fn working_set(model: &Logistic, params: &Params) -> Vec<usize> {
    if hessian_size(model) == model.rows() {
        return (0..model.rows()).collect();
    }
    let slots = params.table::<i32>(SLOTS);
    (0..model.rows()).filter(|weight| slots.row(*weight)[0] > 0).collect()
}

/// Selects the working set and returns whether it changed. The set consists of the nonzero weights and of the
/// zero weights that most violate the optimality conditions. It includes at most 32 more zero weights than
/// nonzero ones, because the cost of H is quadratic in its size.
fn select_working_set(model: &Logistic, params: &mut Params, weights: &[f64], gradient: &[f64]) -> bool {
    let size = hessian_size(model);
    let violation = |weight: &usize| match weights[*weight] {
        0.0 => (gradient[*weight].abs() - 1.0).max(0.0),
        value => (gradient[*weight] + value.signum()).abs(),
    };
    let keep_most_violating = |weights: &mut Vec<usize>, limit: usize| {
        weights.sort_by(|a, b| violation(b).total_cmp(&violation(a)).then(a.cmp(b)));
        weights.truncate(limit);
    };
    let (mut zeros, mut nonzeros): (Vec<usize>, Vec<usize>) =
        (0..weights.len()).partition(|weight| weights[*weight] == 0.0);
    zeros.retain(|weight| violation(weight) > 0.0);
    keep_most_violating(&mut nonzeros, size - (size / 4).min(zeros.len()));
    let capacity = (size - nonzeros.len()).min(nonzeros.len() + 32);
    keep_most_violating(&mut zeros, capacity);
    let mut working_set = [nonzeros, zeros].concat();
    working_set.sort_unstable();
    let mut new = vec![0; weights.len()];
    working_set.iter().enumerate().for_each(|(slot, weight)| new[*weight] = slot as i32 + 1);
    let mut slots = params.table_mut::<i32>(SLOTS);
    let slots = slots.flat_mut();
    let changed = *slots != new[..];
    slots.copy_from_slice(&new);
    changed
}

/// Shortens the step along the same direction, or ends the search after too many trials.
fn backtrack(state: &mut State, value: f64) {
    state.trials += 1.0;
    if state.trials > MAX_TRIALS {
        state.finished = 1.0;
        return;
    }
    let (low, high) = (0.1 * state.length, 0.5 * state.length);
    let minimizer = parabola_minimizer([state.value, value], state.slope, state.length);
    state.length = minimizer.map_or(high, |minimizer| minimizer.clamp(low, high));
}

/// Sets weights = point + length × direction.
fn set_trial_point(params: &mut Params, length: f64) {
    let new: Vec<f32> = params
        .table::<f64>(SEARCH)
        .flat()
        .chunks_exact(2)
        .map(|pair| length.mul_add(pair[1], pair[0]) as f32)
        .collect();
    params.table_mut::<f32>(WEIGHTS).flat_mut().copy_from_slice(&new);
}

/// The rows of a block that contribute x xᵀ to the Hessian.
#[derive(Clone, Copy, Debug)]
struct Sample {
    /// The sampled rows are `offset`, `offset` + `period`, and so on.
    period: usize,
    offset: usize,
    /// Sampled rows with p (1 − p) below this value are skipped. They still contribute to the diagonal.
    min_curvature: f32,
}

impl Sample {
    /// The empty sample.
    const NONE: Sample = Sample { period: 1, offset: usize::MAX, min_curvature: 0.0 };
}

/// A kernel that accumulates first and second derivatives over a block and returns the number of sampled
/// rows.
struct Derivatives<'a, 'b> {
    rows: Rows<'a>,
    /// The negative first derivative y p and the second derivative p (1 − p) of each row's loss.
    slopes: &'a [f32],
    curvatures: &'a [f32],
    /// For each weight, its index in H plus 1, or 0 if it is not in the working set.
    slots: &'a [u16],
    sample: Sample,
    bias: Option<usize>,
    c: f64,
    /// The [`GRADIENT`] table.
    gradient: TableMut<'b, f64>,
    /// The [`HESSIAN`] table.
    hessian: TableMut<'b, f64>,
}

impl Kernel for Derivatives<'_, '_> {
    type Out = usize;

    #[inline(always)]
    fn run(mut self) -> usize {
        let Sample { period, offset, min_curvature } = self.sample;
        let (mut sampled, mut next) = (0, offset);
        // Accumulate locally, because the table tracks every row that is written.
        let mut totals = vec![[0.0f64; 2]; self.gradient.rows()];
        let mut entries: Vec<(u32, f32)> = Vec::new();
        let triangle = self.hessian.row_mut(0);
        for (row, (slope, curvature)) in self.slopes.iter().zip(self.curvatures).enumerate() {
            let is_negligible = *curvature < min_curvature;
            let (slope, curvature) = (-self.c * f64::from(*slope), self.c * f64::from(*curvature));
            let (columns, values) = self.rows.row(row);
            if let Some(bias) = self.bias {
                let sums = &mut totals[bias];
                *sums = [sums[0] + slope, sums[1] + curvature];
            }
            if row == next {
                (sampled, next) = (sampled + 1, next + period);
                if !is_negligible {
                    let mut count = add_and_select(
                        (columns, values),
                        [slope, curvature],
                        &mut totals,
                        self.slots,
                        &mut entries,
                    );
                    if let Some(slot) = self.bias.and_then(|bias| u32::from(self.slots[bias]).checked_sub(1))
                    {
                        entries[count] = (slot, 1.0);
                        count += 1;
                    }
                    add_outer_product(&entries[..count], curvature, triangle);
                    continue;
                }
            }
            for (column, value) in columns.iter().zip(values) {
                let (value, sums) = (f64::from(*value), &mut totals[*column as usize]);
                *sums = [slope.mul_add(value, sums[0]), (curvature * value).mul_add(value, sums[1])];
            }
        }
        for (weight, sums) in totals.iter().enumerate().filter(|(_, sums)| **sums != [0.0; 2]) {
            let [first, second] = self.gradient.array_mut::<2>(weight);
            (*first, *second) = (*first + sums[0], *second + sums[1]);
        }
        sampled
    }
}

/// Adds a row's derivatives to `totals` and writes the (index in H, value) pairs of its working-set entries
/// to the front of `selected`. Returns the number of pairs. `selected` is grown so that it can hold one more.
#[inline(always)]
fn add_and_select(
    (columns, values): (&[u32], &[f32]),
    [slope, curvature]: [f64; 2],
    totals: &mut [[f64; 2]],
    slots: &[u16],
    selected: &mut Vec<(u32, f32)>,
) -> usize {
    if selected.len() <= columns.len() {
        selected.resize(columns.len() + 1, (0, 0.0));
    }
    let mut count = 0;
    for (column, value) in columns.iter().zip(values) {
        let (sums, slot) = (&mut totals[*column as usize], slots[*column as usize]);
        // Write unconditionally, because a branch would be mispredicted half of the time.
        selected[count] = (u32::from(slot).wrapping_sub(1), *value);
        count += usize::from(slot > 0);
        let value = f64::from(*value);
        *sums = [slope.mul_add(value, sums[0]), (curvature * value).mul_add(value, sums[1])];
    }
    count
}

/// Adds curvature × x xᵀ to the lower triangle. The entries must be sorted by index.
#[inline(always)]
fn add_outer_product(entries: &[(u32, f32)], curvature: f64, triangle: &mut [f64]) {
    for (index, (slot, value)) in entries.iter().enumerate() {
        let (slot, scaled) = (*slot as usize, curvature * f64::from(*value));
        let sums = &mut triangle[row_start(slot)..][..=slot];
        for (other, value) in &entries[..=index] {
            let sum = &mut sums[*other as usize];
            *sum = scaled.mul_add(f64::from(*value), *sum);
        }
    }
}
