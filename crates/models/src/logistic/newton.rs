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
//! Under `l2`, H covers all weights. Under `l1`, it covers a working set of at most [`MAX_WORKING_SET`]
//! weights: the nonzero ones and those that most violate the optimality conditions, reselected at every
//! accepted point. All state is kept in tables and is therefore checkpointed, and all ranks compute bitwise
//! identical results.
//!
//! # Lower bounds
//!
//! - `l2`: F* ≥ F(w) − ½‖∇F(w)‖², since F − ½‖w‖² is convex.
//! - `l1`: with g = ∇(C Σ loss) and s = min(1, 1/‖g‖∞), the dual variables s C p are feasible. Entropy is
//!   concave, so F* ≥ s (C Σ loss(w) − w·g).

mod direction;

use super::{Logistic, Penalty, WEIGHTS};
use crate::kernel::Rows;
use crate::linear::cholesky::row_start;
use crate::linear::log_loss::Losses;
use crate::linear::{dot, parabola_minimizer};
use direction::{Hessian, l1_direction, l2_direction};
use dunlin::table::Type;
use dunlin::{Axis, Error, Params, Result, Sums, Table, TableMut, TableSpec, Unit};
use dunlin_math::isa::{Kernel, run_at};

/// The maximum number of weights for which this solver is the default under `l2`, and the maximum size of the
/// working set under `l1`.
pub const MAX_WORKING_SET: usize = 512;
/// The maximum number of weights under `l2`, at which H takes 16 MB.
pub const MAX_L2_WEIGHTS: usize = 2048;
#[doc(hidden)]
pub use {MAX_L2_WEIGHTS as MOST_L2, MAX_WORKING_SET as NARROW};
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
const HESSIAN_INDICES: usize = 4;
/// A single row that holds the [`State`].
const STATE: usize = 5;

/// Returns the maximum number of weights in H.
fn hessian_size(model: &Logistic) -> usize {
    match model.config.penalty {
        Penalty::L2 => model.weight_rows(),
        Penalty::L1 => model.weight_rows().min(MAX_WORKING_SET),
    }
}

/// Returns the tables of this solver.
pub(super) fn tables(model: &Logistic) -> Vec<TableSpec> {
    let (rows, size) = (model.weight_rows(), hessian_size(model));
    let f64_table = |name: &str, rows, width| TableSpec::new(name, rows, width).element(Type::F64).working();
    vec![
        TableSpec::new("weights", rows, 1),
        f64_table("gradient", rows, 2),
        f64_table("hessian", 1, size * (size + 1) / 2).axis(Axis::Whole),
        f64_table("search", rows, 2),
        TableSpec::new("places", rows, 1).element(Type::I32).working(),
        f64_table("newton_state", 1, STATE_FIELDS).axis(Axis::Whole),
    ]
}

/// The scalar state of the solver, stored in a table.
#[derive(Clone, Copy, Debug, Default)]
struct State {
    evaluations: f64,
    /// F at the accepted point.
    objective: f64,
    /// The first-order change of F over a full step; negative.
    slope: f64,
    /// The step length: the trial point is point + length × direction.
    step_length: f64,
    /// Number of rejected trials along this direction.
    rejected_trials: f64,
    /// The best lower bound on F*.
    lower_bound: f64,
    /// 1 once no step can decrease the objective.
    is_finished: f64,
    /// Number of times that the sampling rate has been doubled.
    sample_doublings: f64,
}

const STATE_FIELDS: usize = 8;

impl State {
    fn load(table: &Table<f64>) -> State {
        let [
            evaluations,
            objective,
            slope,
            step_length,
            rejected_trials,
            lower_bound,
            is_finished,
            sample_doublings,
        ] = std::array::from_fn(|field| table.row(0)[field]);
        State {
            evaluations,
            objective,
            slope,
            step_length,
            rejected_trials,
            lower_bound,
            is_finished,
            sample_doublings,
        }
    }

    fn store(&self, params: &mut Params) {
        let fields: [f64; STATE_FIELDS] = [
            self.evaluations,
            self.objective,
            self.slope,
            self.step_length,
            self.rejected_trials,
            self.lower_bound,
            self.is_finished,
            self.sample_doublings,
        ];
        params.table_mut(STATE).row_mut(0).copy_from_slice(&fields);
    }
}

/// Returns the best lower bound on the optimum so far.
pub(super) fn lower_bound(params: &Params) -> f64 {
    State::load(&params.table(STATE)).lower_bound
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
    let State { evaluations, sample_doublings, .. } = State::load(&params.table(STATE));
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
        return Err(model.divergence_error(&format!("the loss of block {} is {loss}", unit.block.id)));
    }
    let sample_doublings = sample_doublings as usize;
    let size = hessian_size(model);
    let hessian_indices: Vec<u16> = match size < model.weight_rows() {
        true => params
            .table::<i32>(HESSIAN_INDICES)
            .flat()
            .iter()
            .map(|hessian_index| *hessian_index as u16)
            .collect(),
        false => (1..=size as u16).collect(),
    };
    let (sample_size, min_curvature) = match model.config.penalty {
        Penalty::L2 => (SAMPLES_PER_WEIGHT * size, 0.0),
        Penalty::L1 => {
            let working_set_size = hessian_indices.iter().filter(|hessian_index| **hessian_index > 0).count();
            let mean_curvature = curvatures.iter().sum::<f32>() / curvatures.len().max(1) as f32;
            (
                SAMPLES_PER_WEIGHT_L1 * working_set_size.max(1),
                MIN_RELATIVE_CURVATURE * mean_curvature * 0.25f32.powi(sample_doublings as i32),
            )
        }
    };
    let period = ((model.train_rows / sample_size) >> sample_doublings).max(1);
    let offset = (period - (unit.block.first_row + unit.epoch) % period) % period;
    let sample = Sample { period, offset, min_curvature };
    let sampled_rows =
        add_derivatives(model, rows, (&slopes, &curvatures), (&hessian_indices, sample), params);
    sums.add("sampled", sampled_rows as f64);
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
    (hessian_indices, sample): (&[u16], Sample),
    params: &mut Params,
) -> usize {
    let [gradient, hessian] = params.tables_mut::<f64, 2>([GRADIENT, HESSIAN]);
    let (bias, c) = (model.bias_index(), model.config.c);
    run_at(
        model.isa,
        Derivatives { rows, slopes, curvatures, hessian_indices, sample, bias, c, gradient, hessian },
    )
}

/// If H cannot hold all weights, accumulates the gradient at zero, from which `end_clock` selects the first
/// working set.
pub(super) fn begin(model: &Logistic, unit: &Unit, params: &mut Params) {
    let Some((rows, classes)) = Rows::new(unit.block).filter(|_| hessian_size(model) < model.weight_rows())
    else {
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
    let mut gradient: Vec<f64> = derivatives.as_chunks().0.iter().map(|[slope, _]| *slope).collect();
    if sums.get("rows") == 0.0 {
        // This is the clock that runs `begin`.
        if hessian_size(model) < model.weight_rows() {
            select_working_set(model, params, &weights, &gradient);
            params.table_mut::<f64>(GRADIENT).flat_mut().fill(0.0);
        }
        return Ok(());
    }
    let working_set = working_set(model, params);
    let mut state = State::load(&params.table(STATE));
    let (objective, bound) =
        objective_and_bound(model, model.config.c * sums.get("loss"), &weights, &mut gradient);
    let is_first = state.evaluations == 0.0;
    if is_first && !(objective.is_finite() && bound.is_finite()) {
        return Err(model.divergence_error("the objective is not finite"));
    }
    state.evaluations += 1.0;
    if is_first || bound > state.lower_bound {
        state.lower_bound = bound;
    }
    if state.is_finished == 0.0 {
        // Smaller differences in the objective are rounding error of the single-precision weights.
        let rounding_error = 1e-7 * state.objective.abs();
        if is_first
            || objective
                <= state.objective + SUFFICIENT_DECREASE * state.step_length * state.slope + rounding_error
        {
            if !is_first && state.objective - objective < SAMPLE_DOUBLING_THRESHOLD * objective {
                state.sample_doublings = (state.sample_doublings + 1.0).min(32.0);
            }
            state.objective = objective;
            update_direction(model, sums, params, (&working_set, &weights, &gradient), &mut state);
        } else {
            backtrack(&mut state, objective);
        }
    }
    set_trial_point(params, if state.is_finished == 0.0 { state.step_length } else { 0.0 });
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
            let objective = loss + 0.5 * dot(weights, weights);
            (objective, objective - 0.5 * dot(gradient, gradient))
        }
        Penalty::L1 => {
            let max_slope = gradient.iter().fold(1.0f64, |max, slope| max.max(slope.abs()));
            let objective = loss + weights.iter().map(|w| w.abs()).sum::<f64>();
            (objective, (loss - dot(weights, gradient)) / max_slope)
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
    let set_gradient: Vec<f64> = working_set.iter().map(|weight| gradient[*weight]).collect();
    let set_weights: Vec<f64> = working_set.iter().map(|weight| weights[*weight]).collect();
    let hessian = Hessian::new(triangle, scale, &diagonal);
    let (direction, slope) = match model.config.penalty {
        Penalty::L2 => l2_direction(model.isa, hessian, &set_gradient),
        Penalty::L1 => l1_direction(model.isa, &hessian, &set_gradient, &set_weights),
    };
    let mut search = params.table_mut::<f64>(SEARCH);
    for (pair, weight) in search.flat_mut().as_chunks_mut().0.iter_mut().zip(weights) {
        *pair = [*weight, 0.0];
    }
    for (weight, change) in working_set.iter().zip(&direction) {
        search.row_mut(*weight)[1] = *change;
    }
    let has_set_changed =
        hessian_size(model) < model.weight_rows() && select_working_set(model, params, weights, gradient);
    (state.slope, state.step_length, state.rejected_trials) = (slope, 1.0, 0.0);
    if slope >= 0.0 {
        state.step_length = 0.0;
        // The working set is optimal. Continue only if it has just changed.
        state.is_finished = f64::from(u8::from(!has_set_changed));
    }
}

/// Returns the weights in the working set, in their order in H.
fn working_set(model: &Logistic, params: &Params) -> Vec<usize> {
    if hessian_size(model) == model.weight_rows() {
        return (0..model.weight_rows()).collect();
    }
    let hessian_indices = params.table::<i32>(HESSIAN_INDICES);
    (0..model.weight_rows()).filter(|weight| hessian_indices.row(*weight)[0] > 0).collect()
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
    let mut new_indices = vec![0; weights.len()];
    working_set
        .iter()
        .enumerate()
        .for_each(|(hessian_index, weight)| new_indices[*weight] = hessian_index as i32 + 1);
    let mut hessian_indices = params.table_mut::<i32>(HESSIAN_INDICES);
    let hessian_indices = hessian_indices.flat_mut();
    let has_changed = *hessian_indices != new_indices[..];
    hessian_indices.copy_from_slice(&new_indices);
    has_changed
}

/// Shortens the step along the same direction, or ends the search after too many trials.
fn backtrack(state: &mut State, objective: f64) {
    state.rejected_trials += 1.0;
    if state.rejected_trials > MAX_TRIALS {
        state.is_finished = 1.0;
        return;
    }
    let (low, high) = (0.1 * state.step_length, 0.5 * state.step_length);
    let minimizer = parabola_minimizer([state.objective, objective], state.slope, state.step_length);
    state.step_length = minimizer.map_or(high, |minimizer| minimizer.clamp(low, high));
}

/// Sets weights = point + length × direction.
fn set_trial_point(params: &mut Params, step_length: f64) {
    let trial_weights: Vec<f32> = params
        .table::<f64>(SEARCH)
        .flat()
        .as_chunks()
        .0
        .iter()
        .map(|[weight, change]| step_length.mul_add(*change, *weight) as f32)
        .collect();
    params.table_mut::<f32>(WEIGHTS).flat_mut().copy_from_slice(&trial_weights);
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
    hessian_indices: &'a [u16],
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
        let (mut sampled_rows, mut next_sampled_row) = (0, offset);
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
            if row == next_sampled_row {
                (sampled_rows, next_sampled_row) = (sampled_rows + 1, next_sampled_row + period);
                if !is_negligible {
                    let mut count = add_and_select(
                        (columns, values),
                        [slope, curvature],
                        &mut totals,
                        self.hessian_indices,
                        &mut entries,
                    );
                    if let Some(hessian_index) =
                        self.bias.and_then(|bias| u32::from(self.hessian_indices[bias]).checked_sub(1))
                    {
                        entries[count] = (hessian_index, 1.0);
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
            let [gradient_sum, diagonal_sum] = self.gradient.array_mut::<2>(weight);
            (*gradient_sum, *diagonal_sum) = (*gradient_sum + sums[0], *diagonal_sum + sums[1]);
        }
        sampled_rows
    }
}

/// Adds a row's derivatives to `totals` and writes the (index in H, value) pairs of its working-set entries
/// to the front of `selected`. Returns the number of pairs. `selected` is grown so that it can hold one more.
#[inline(always)]
fn add_and_select(
    (columns, values): (&[u32], &[f32]),
    [slope, curvature]: [f64; 2],
    totals: &mut [[f64; 2]],
    hessian_indices: &[u16],
    selected: &mut Vec<(u32, f32)>,
) -> usize {
    if selected.len() <= columns.len() {
        selected.resize(columns.len() + 1, (0, 0.0));
    }
    let mut count = 0;
    for (column, value) in columns.iter().zip(values) {
        let (sums, hessian_index) = (&mut totals[*column as usize], hessian_indices[*column as usize]);
        // Write unconditionally, because a branch would be mispredicted half of the time.
        selected[count] = (u32::from(hessian_index).wrapping_sub(1), *value);
        count += usize::from(hessian_index > 0);
        let value = f64::from(*value);
        *sums = [slope.mul_add(value, sums[0]), (curvature * value).mul_add(value, sums[1])];
    }
    count
}

/// Adds curvature × x xᵀ to the lower triangle. The entries must be sorted by index.
#[inline(always)]
fn add_outer_product(entries: &[(u32, f32)], curvature: f64, triangle: &mut [f64]) {
    for (index, (hessian_index, value)) in entries.iter().enumerate() {
        let (hessian_index, scaled) = (*hessian_index as usize, curvature * f64::from(*value));
        let sums = &mut triangle[row_start(hessian_index)..][..=hessian_index];
        for (other, value) in &entries[..=index] {
            let sum = &mut sums[*other as usize];
            *sum = scaled.mul_add(f64::from(*value), *sum);
        }
    }
}
