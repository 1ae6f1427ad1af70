//! Preconditioned nonlinear conjugate gradients on rotating class blocks.
//!
//! The method uses only sums over rows and classes, so the number of lanes and the order of the visits affect
//! nothing but rounding. A *lap* is one full rotation, in which every class block visits every lane. A row's
//! probabilities depend on all classes, so an iteration takes two laps:
//!
//! 1. The *search lap* forms the direction d and evaluates F(W + t d) and its slope for several steps t.
//! 2. The *gradient lap* takes the best step and accumulates the gradient g and the curvature there, using
//!    the softmax normalizers that the search lap stored for each row.
//!
//! Initialization is a gradient lap at zero weights and, under `solver=auto`, also the first search lap. Each
//! epoch is one lap, so the weights change in every second epoch.
//!
//! The direction is updated as d ← −z + β d, with z = P⁻¹g and the β of Hestenes and Stiefel. P is the
//! preconditioner of `plbfgs` without its dense block. For each class,
//!
//! ```text
//! P = I + diag(Σ h (x − μ)²) + (Σ h) μ μᵀ
//! ```
//!
//! where h is a row's curvature and μ the h-weighted mean of the rows. The mean of z over the classes is
//! subtracted from z, because a step along that mean would change no probability and only add to the penalty.
//!
//! A step is taken only if it lowers F (`pcg/line_search.rs`). F is 1-strongly convex, so F − ½‖g‖² is a lower
//! bound on the optimum. It equals the dual objective at the predicted probabilities.
//!
//! `solver=dual-pcg` starts with laps of dual ascent instead (`pcg/warm_start.rs`), the first of them during
//! initialization. A *handover lap* follows, which is a search lap along the line from their result to zero.
//!
//! # Shared state
//!
//! The direction, gradients and curvature sums of a class rotate with its weights. The first unit that visits
//! a class block in a lap *opens* it, and the unit that adds the last rows *closes* it. Sums over all lanes go
//! through [`SEARCH_STATE`], which the engine merges between laps.

mod kernels;
mod line_search;
#[cfg(test)]
mod tests;
mod warm_start;

use super::{DsSoftmax, Local, WEIGHTS};
use crate::softmax::lbfgs::inner;
use dunlin::algorithm::Plan;
use dunlin::table::Type;
use dunlin::{Axis, Error, Params, Result, Sums, TableSpec, Unit};
use kernels::RowState;
use line_search::{Line, STEPS, Search};
use std::ops::Range;

pub(super) use warm_start::LAPS as WARM_START_LAPS;

/// The search direction, or the iterate of the warm start.
const DIRECTION: usize = 1;
const GRADIENT: usize = 2;
const PREVIOUS_GRADIENT: usize = 3;
/// The curvature sums of each class, Σ h x followed by Σ h x². Closing a class block in a gradient lap
/// replaces Σ h x with the preconditioned gradient z.
const MOMENTS: usize = 4;
/// A [`ClassState`] for each class.
const CLASS_STATE: usize = 5;
/// Three rows, each a [`LapSums`] followed by the sum over the classes of z, or of the weights during the warm
/// start. Lap n adds to row n mod 3, reads the row of lap n − 1 and clears the row of lap n + 1.
const SEARCH_STATE: usize = 6;

/// β is set to 0 if the term β d would cancel more than this fraction of the descent along −z.
const MAX_LOST_DESCENT: f64 = 0.9;

/// The work of a lap.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum LapKind {
    WarmStart,
    Handover,
    Search,
    Gradient,
}

/// The state that rotates with a class.
#[repr(C)]
#[derive(Clone, Copy, bytemuck::Pod, bytemuck::Zeroable)]
struct ClassState {
    /// The total curvature Σ h over the rows.
    curvature: f64,
    /// Number of laps in which the class was closed.
    laps: f64,
    /// Number of rows added in the current lap.
    rows: f64,
}

/// The sums of one lap over all lanes.
#[repr(C)]
#[derive(Clone, Copy, bytemuck::Pod, bytemuck::Zeroable)]
struct LapSums {
    /// The current line search. Only the unit that opens class 0 writes it.
    search: Search,
    /// The objective and its slope at the trial steps, accumulated in a search lap.
    line: Line,
    /// The dot products g·z, g·d, y·z and y·d, accumulated in a gradient lap. y is the change in the gradient
    /// over the last step.
    products: [f64; 4],
}

const CLASS_FIELDS: usize = size_of::<ClassState>() / size_of::<f64>();
const LAP_FIELDS: usize = size_of::<LapSums>() / size_of::<f64>();

fn class_state(params: &Params, class: usize) -> ClassState {
    *bytemuck::from_bytes(bytemuck::cast_slice(params.table::<f64>(CLASS_STATE).row(class)))
}

fn update_class_state(params: &mut Params, class: usize, update: impl FnOnce(&mut ClassState)) {
    let mut table = params.table_mut::<f64>(CLASS_STATE);
    update(bytemuck::from_bytes_mut(bytemuck::cast_slice_mut(table.row_mut(class))));
}

/// Returns the sums of `lap`, and the sum of its preconditioned gradients z over the classes.
fn lap_sums(params: &Params, lap: usize) -> (LapSums, &[f64]) {
    let (fields, total) = params.table::<f64>(SEARCH_STATE).row(lap % 3).split_at(LAP_FIELDS);
    (*bytemuck::from_bytes(bytemuck::cast_slice(fields)), total)
}

fn update_lap_sums(params: &mut Params, lap: usize, update: impl FnOnce(&mut LapSums, &mut [f64])) {
    let mut table = params.table_mut::<f64>(SEARCH_STATE);
    let (fields, total) = table.row_mut(lap % 3).split_at_mut(LAP_FIELDS);
    update(bytemuck::from_bytes_mut(bytemuck::cast_slice_mut(fields)), total);
}

/// Returns the plan for the table `weights` and `rows` training rows on `lanes` lanes.
pub(super) fn plan(weights: TableSpec, rows: usize, lanes: usize, has_warm_start: bool) -> Plan {
    let (classes, width) = (weights.rows, weights.width);
    let rotating = |name: &str, width| TableSpec::new(name, classes, width).axis(Axis::Output).working();
    let tables = vec![
        weights,
        rotating("direction", width),
        rotating("gradient", width),
        rotating("slope", width),
        rotating("moments", 2 * width),
        rotating("curvature", CLASS_FIELDS).element(Type::F64),
        TableSpec::new("search_state", 3, LAP_FIELDS + width).element(Type::F64).axis(Axis::Whole).working(),
    ];
    let warm_start_bytes = if has_warm_start { warm_start::bytes_per_row(classes, lanes) } else { 0 };
    let row_bytes = size_of::<RowState>().max(warm_start_bytes) + 4 * super::evaluate::FIELDS;
    Plan { local_bytes: rows as f64 * row_bytes as f64, ..Plan::new(tables) }
}

/// Returns the lower bound on the optimum, given the objective `primal` and the sums of
/// [`DsSoftmax::measure_gradient`]. It is 0 unless all `classes` have a gradient for their current weights.
pub(super) fn lower_bound(primal: f64, train: &Sums, classes: usize) -> f64 {
    match train.get("gradient_classes") == classes as f64 {
        true => (primal - 0.5 * train.get("gradient_square")).max(0.0),
        false => 0.0,
    }
}

/// Returns β for the next direction, given the sums of a gradient lap.
fn conjugacy(sums: &LapSums) -> f64 {
    let [gz, gd, yz, yd] = sums.products;
    let beta = yz / yd;
    let is_useful = yd > 0.0 && beta > 0.0 && beta * gd <= MAX_LOST_DESCENT * gz;
    if is_useful && !sums.search.is_restart() { beta } else { 0.0 }
}

impl DsSoftmax {
    fn first_gradient_lap(&self) -> usize {
        if self.warm_start_laps > 0 { self.warm_start_laps + 1 } else { 0 }
    }

    /// Returns the kind of `lap`, counted from the start of initialization.
    pub(super) fn lap_kind(&self, lap: usize) -> LapKind {
        match lap.checked_sub(self.first_gradient_lap()) {
            None if lap < self.warm_start_laps => LapKind::WarmStart,
            None => LapKind::Handover,
            Some(laps) if laps % 2 == 0 => LapKind::Gradient,
            Some(_) => LapKind::Search,
        }
    }

    /// Processes the unit's rows and the resident classes in `lap`, counted from the start of initialization.
    ///
    /// # Errors
    /// Returns [`Error::Diverged`] if the gradient is not finite.
    pub(super) fn pcg_visit(
        &self,
        unit: &Unit,
        lap: usize,
        params: &mut Params,
        local: &mut Local,
    ) -> Result<()> {
        let count = local.squares.len();
        if count == 0 {
            return Ok(());
        }
        let classes = params.table::<f32>(WEIGHTS).range();
        let progress = classes.clone().next().map(|class| class_state(params, class));
        if progress.is_some_and(|progress| progress.laps != lap as f64) {
            return Err(Error::Data(format!(
                "ds-softmax: the training blocks do not add up to the {} rows of the dataset",
                self.rows
            )));
        }
        let rows = progress.map_or(0, |progress| progress.rows as usize) + count;
        let (opens, closes) = (progress.is_some() && rows == count, rows == self.rows);
        let (previous, kind) = (lap_sums(params, lap + 2).0, self.lap_kind(lap));
        if unit.visit == 0 && matches!((lap, kind), (0, LapKind::Gradient) | (_, LapKind::Handover)) {
            local.parts = Vec::new();
            local.offsets = bytemuck::cast_slice(&[RowState::at_zero_weights(self.classes)]).repeat(count);
        }
        let search = match kind {
            LapKind::WarmStart => {
                self.warm_start_visit(unit, lap, [opens, closes], params, local);
                Search::TOWARD_ZERO
            }
            LapKind::Handover | LapKind::Search => {
                if opens {
                    self.form_direction(params, lap, classes.clone());
                }
                let states = bytemuck::cast_slice_mut(&mut local.offsets);
                self.search_visit(unit, lap, params, previous.search.steps(), states);
                previous.search
            }
            LapKind::Gradient => {
                let (choice, next) = match lap {
                    0 => (0, Search::FIRST),
                    _ if lap == self.first_gradient_lap() => (previous.line.lowest(), Search::FIRST),
                    _ => previous.search.choose(&previous.line),
                };
                if opens {
                    take_step(params, classes.clone(), previous.search.steps()[choice]);
                }
                self.add_gradient(unit.block, params, choice, bytemuck::cast_slice(&local.offsets));
                if closes && !self.precondition(params, lap, classes.clone()) {
                    return Err(self.diverged(unit, "the gradient is not finite"));
                }
                next
            }
        };
        if opens && classes.start == 0 {
            update_lap_sums(params, lap, |sums, _| sums.search = search);
            params.table_mut::<f64>(SEARCH_STATE).row_mut((lap + 1) % 3).fill(0.0);
        }
        for class in classes {
            update_class_state(params, class, |state| match closes {
                true => (state.laps, state.rows) = (state.laps + 1.0, 0.0),
                false => state.rows = rows as f64,
            });
        }
        Ok(())
    }

    /// Sets the search direction of `classes` and adds their penalty at each trial step to the lap's
    /// [`Line`]. In a handover lap, it first subtracts their mean from the weights, which no later step would do.
    fn form_direction(&self, params: &mut Params, lap: usize, classes: Range<usize>) {
        let (previous, total) = lap_sums(params, lap - 1);
        let beta = conjugacy(&previous) as f32;
        let mean: Vec<f32> = total.iter().map(|total| (total / self.classes as f64) as f32).collect();
        let [mut weights, mut directions, moments] =
            params.tables_mut::<f32, 3>([WEIGHTS, DIRECTION, MOMENTS]);
        let (mut product, mut square) = (0.0, 0.0);
        for class in classes {
            let direction = directions.row_mut(class);
            if self.lap_kind(lap) == LapKind::Handover {
                for ((direction, weight), mean) in direction.iter_mut().zip(weights.row_mut(class)).zip(&mean)
                {
                    *weight -= mean;
                    *direction = -*weight;
                }
            } else {
                for ((direction, z), mean) in direction.iter_mut().zip(moments.row(class)).zip(&mean) {
                    *direction = beta * *direction - (z - mean);
                }
            }
            product += inner(self.isa, weights.row(class), direction);
            square += inner(self.isa, direction, direction);
        }
        let steps = previous.search.steps();
        update_lap_sums(params, lap, |sums, _| sums.line.add_penalty(steps, product, square));
    }

    /// Adds the resident classes to the rows' normalizers at each of `steps`. The last visit of the lap also
    /// adds the rows' loss to the lap's [`Line`].
    fn search_visit(
        &self,
        unit: &Unit,
        lap: usize,
        params: &mut Params,
        steps: [f32; STEPS],
        states: &mut [RowState],
    ) {
        if unit.visit == 0 {
            states.fill(RowState::EMPTY);
        }
        self.add_trial_scores(unit.block, params, steps, states);
        if unit.is_last_visit() {
            update_lap_sums(params, lap, |sums, _| {
                states.iter_mut().for_each(|state| state.finish(steps, self.config.c, &mut sums.line));
            });
        }
    }

    /// Computes z = P⁻¹g for `classes` by the Sherman–Morrison formula, and adds their terms to the sums of
    /// `lap`. Returns whether the results are finite.
    fn precondition(&self, params: &mut Params, lap: usize, classes: Range<usize>) -> bool {
        let width = self.width();
        let (mut products, mut total) = ([0.0; 4], vec![0.0; width]);
        let mut diagonal = vec![0.0; width];
        for class in classes {
            let curvature = class_state(params, class).curvature.max(f64::MIN_POSITIVE);
            let [gradient, previous, direction, mut moments] =
                params.tables_mut::<f32, 4>([GRADIENT, PREVIOUS_GRADIENT, DIRECTION, MOMENTS]);
            let (gradient, previous, direction) =
                (gradient.row(class), previous.row(class), direction.row(class));
            let (sums, squares) = moments.row_mut(class).split_at_mut(width);
            let (mut numerator, mut denominator) = (0.0, curvature);
            for feature in 0..width {
                let sum = f64::from(sums[feature]);
                diagonal[feature] = 1.0 + (f64::from(squares[feature]) - sum * sum / curvature).max(0.0);
                numerator += sum / diagonal[feature] * f64::from(gradient[feature]);
                denominator += sum / diagonal[feature] * sum;
            }
            if !diagonal.iter().all(|value| value.is_finite()) {
                return false;
            }
            let factor = numerator / denominator;
            for feature in 0..width {
                let (g, d) = (f64::from(gradient[feature]), f64::from(direction[feature]));
                let (y, z) = (
                    g - f64::from(previous[feature]),
                    (g - factor * f64::from(sums[feature])) / diagonal[feature],
                );
                sums[feature] = z as f32;
                total[feature] += z;
                products.iter_mut().zip([g * z, g * d, y * z, y * d]).for_each(|(sum, term)| *sum += term);
            }
        }
        update_lap_sums(params, lap, |sums, lap_total| {
            sums.products.iter_mut().zip(products).for_each(|(sum, term)| *sum += term);
            lap_total.iter_mut().zip(total).for_each(|(sum, term)| *sum += term);
        });
        products.iter().all(|product| product.is_finite())
    }

    /// Adds ‖g‖² of the resident classes whose gradient is complete, and their number, to `sums`.
    pub(super) fn measure_gradient(&self, params: &Params, sums: &mut Sums) {
        let gradients = params.table::<f32>(GRADIENT);
        for class in gradients.range() {
            let state = class_state(params, class);
            if state.laps > self.first_gradient_lap() as f64 && state.rows == 0.0 {
                sums.add("gradient_square", inner(self.isa, gradients.row(class), gradients.row(class)));
                sums.add("gradient_classes", 1.0);
            }
        }
    }
}

/// Moves the weights of `classes` by `step` along the direction, and resets their gradient to the gradient of
/// the penalty.
fn take_step(params: &mut Params, classes: Range<usize>, step: f32) {
    for class in classes {
        let [mut weights, direction, mut gradient, mut previous, mut moments] =
            params.tables_mut::<f32, 5>([WEIGHTS, DIRECTION, GRADIENT, PREVIOUS_GRADIENT, MOMENTS]);
        let weights = weights.row_mut(class);
        if step > 0.0 {
            weights.iter_mut().zip(direction.row(class)).for_each(|(weight, d)| *weight += step * d);
        }
        previous.row_mut(class).copy_from_slice(gradient.row(class));
        gradient.row_mut(class).copy_from_slice(weights);
        moments.row_mut(class).fill(0.0);
        update_class_state(params, class, |state| state.curvature = 0.0);
    }
}
