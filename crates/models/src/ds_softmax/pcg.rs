//! Preconditioned nonlinear conjugate gradients on rotating class blocks.
//!
//! The method uses only sums over rows and classes, so the number of lanes and the order of the visits affect
//! nothing but rounding. A *ring pass* is one full rotation, in which every class block visits every lane. A
//! row's probabilities depend on all classes, so an iteration takes two ring passes:
//!
//! 1. The *search pass* forms the direction d and evaluates F(W + t d) and its slope for several steps t.
//! 2. The *gradient pass* takes the best step and accumulates the gradient g and the curvature there, using
//!    the softmax normalizers that the search pass stored for each row.
//!
//! Initialization is a gradient pass at zero weights and, except under `solver=pcg`, also the first search pass.
//! Each epoch is one ring pass, so the weights change in every second epoch.
//!
//! The direction is updated as d ← −z + β d, with z = P⁻¹g and the β of Hestenes and Stiefel. P approximates
//! the Hessian of each class (`pcg/preconditioner.rs`). The mean of z over the classes is
//! subtracted from z, because a step along that mean would change no probability and only add to the penalty.
//!
//! A step is taken only if it lowers F (`pcg/line_search.rs`). F is 1-strongly convex, so F − ½‖g‖² is a
//! lower bound on the optimum. It equals the dual objective at the predicted probabilities.
//!
//! `solver=dual-pcg` starts with ring passes of dual ascent instead (`pcg/warm_start.rs`), the first of them
//! during initialization. A *rescaling pass* follows, which is a search pass along the line from their result
//! to zero. A run with a parent model rescales the parent's weights in the same way.
//!
//! # Shared state
//!
//! The direction, gradients and curvature sums of a class rotate with its weights. The first unit (one visit
//! of a data block) that processes a class block in a ring pass initializes its sums, and the unit that adds
//! the last rows finalizes them. Sums over all lanes go through [`SEARCH_STATE`], which the engine merges
//! between ring passes.

mod kernels;
mod line_search;
mod preconditioner;
mod standardization;
#[cfg(test)]
mod tests;
mod warm_start;

use super::{DsSoftmax, Local, WEIGHTS};
use crate::linear::pcg::Products;
use crate::softmax::lbfgs::dot_f64;
use dunlin::algorithm::Plan;
use dunlin::table::Type;
use dunlin::{Axis, Error, Params, Result, Sums, TableSpec, Unit};
use kernels::RowState;
use line_search::{LineSamples, Search, TRIAL_STEPS};
use preconditioner::{Moments, outer_products_len};
use std::ops::Range;

pub(super) use standardization::Standardization;
pub(super) use warm_start::WARM_START_PASSES;

/// The search direction, or the iterate of the warm start.
const DIRECTION: usize = 1;
const GRADIENT: usize = 2;
const PREVIOUS_GRADIENT: usize = 3;
/// The curvature sums of each class, Σ h x followed by Σ h x². Finalizing a class block in a gradient pass
/// replaces Σ h x with the preconditioned gradient z.
const MOMENTS: usize = 4;
/// A [`ClassState`] for each class.
const CLASS_STATE: usize = 5;
/// Three rows, each a [`RingPassSums`] followed by the sum over the classes of z, or of the weights during
/// the warm start. Ring pass n adds to row n mod 3, reads the row of the previous ring pass and clears that
/// of the next.
const SEARCH_STATE: usize = 6;
/// Only for `solver=block-pcg`; see [`outer_products_len`].
const OUTER_PRODUCTS: usize = 7;

/// The kind of work that a ring pass does.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum RingPassKind {
    /// Prepares the starting point: runs dual ascent, unless the weights are those of a parent.
    WarmStart,
    /// Searches for the best multiple of the warm start's result.
    Rescale,
    /// Evaluates the trial steps along the search direction.
    Search,
    /// Takes the best step and computes the gradient there.
    Gradient,
}

/// The state that rotates with a class.
#[repr(C)]
#[derive(Clone, Copy, bytemuck::Pod, bytemuck::Zeroable)]
struct ClassState {
    /// The total curvature Σ h over the rows.
    curvature: f64,
    /// Number of ring passes that the class has completed.
    ring_passes: f64,
    /// Number of rows added in the current ring pass.
    rows_added: f64,
}

/// The sums of one ring pass over all lanes.
#[repr(C)]
#[derive(Clone, Copy, bytemuck::Pod, bytemuck::Zeroable)]
struct RingPassSums {
    /// The current line search. Only the first unit to visit class 0 writes it.
    search: Search,
    /// The objective and its slope at the trial steps, accumulated in a search pass.
    line: LineSamples,
    /// The dot products, accumulated in a gradient pass.
    products: Products,
}

const CLASS_FIELDS: usize = size_of::<ClassState>() / size_of::<f64>();
const RING_PASS_FIELDS: usize = size_of::<RingPassSums>() / size_of::<f64>();

fn class_state(params: &Params, class: usize) -> ClassState {
    *bytemuck::from_bytes(bytemuck::cast_slice(params.table::<f64>(CLASS_STATE).row(class)))
}

fn update_class_state(params: &mut Params, class: usize, update: impl FnOnce(&mut ClassState)) {
    let mut table = params.table_mut::<f64>(CLASS_STATE);
    update(bytemuck::from_bytes_mut(bytemuck::cast_slice_mut(table.row_mut(class))));
}

/// Returns the sums of `ring_pass`, and the sum of its preconditioned gradients z over the classes.
fn ring_pass_sums(params: &Params, ring_pass: usize) -> (RingPassSums, &[f64]) {
    let (fields, class_sum) = params.table::<f64>(SEARCH_STATE).row(ring_pass % 3).split_at(RING_PASS_FIELDS);
    (*bytemuck::from_bytes(bytemuck::cast_slice(fields)), class_sum)
}

fn update_ring_pass_sums(
    params: &mut Params,
    ring_pass: usize,
    update: impl FnOnce(&mut RingPassSums, &mut [f64]),
) {
    let mut table = params.table_mut::<f64>(SEARCH_STATE);
    let (fields, class_sum) = table.row_mut(ring_pass % 3).split_at_mut(RING_PASS_FIELDS);
    update(bytemuck::from_bytes_mut(bytemuck::cast_slice_mut(fields)), class_sum);
}

/// Returns the plan for the table `weights` of `model` on `lanes` lanes.
pub(super) fn plan(model: &DsSoftmax, weights: TableSpec, lanes: usize) -> Plan {
    let (classes, width) = (weights.rows, weights.width);
    let rotating_table =
        |name: &str, width| TableSpec::new(name, classes, width).axis(Axis::Output).working();
    let mut tables = vec![
        weights,
        rotating_table("direction", width),
        rotating_table("gradient", width),
        rotating_table("slope", width),
        rotating_table("moments", 2 * width),
        rotating_table("curvature", CLASS_FIELDS).element(Type::F64),
        TableSpec::new("search_state", 3, RING_PASS_FIELDS + width)
            .element(Type::F64)
            .axis(Axis::Whole)
            .working(),
    ];
    if model.uses_correlations {
        tables.push(rotating_table("outer_products", outer_products_len(width)).element(Type::F64));
    }
    if model.standardized_objective.is_some() {
        tables.push(rotating_table("intercept_errors", 1));
    }
    let warm_start_bytes =
        if model.warm_start_passes > 0 { warm_start::bytes_per_row(classes, lanes) } else { 0 };
    let row_bytes = size_of::<RowState>().max(warm_start_bytes) + 4 * super::evaluate::ROW_STATISTICS;
    Plan { local_bytes: model.rows as f64 * row_bytes as f64, ..Plan::new(tables) }
}

/// Returns the lower bound on the optimum, given the objective `primal` and the sums of
/// [`DsSoftmax::measure_gradient`]. It is 0 unless all `classes` have a gradient for their current weights.
pub(super) fn lower_bound(primal: f64, train: &Sums, classes: usize) -> f64 {
    match train.get("gradient_classes") == classes as f64 {
        true => (primal - 0.5 * train.get("gradient_square")).max(0.0),
        false => 0.0,
    }
}

/// Returns β for the next direction, given the sums of a gradient pass.
fn conjugate_beta(sums: &RingPassSums) -> f64 {
    if sums.search.is_restart() { 0.0 } else { sums.products.conjugate_beta() }
}

impl DsSoftmax {
    /// Returns the index of the last table, which only runs with a [`Standardization`] have.
    fn intercept_error_table(&self) -> usize {
        OUTER_PRODUCTS + usize::from(self.uses_correlations)
    }

    fn first_gradient_pass(&self) -> usize {
        if self.warm_start_passes > 0 { self.warm_start_passes + 1 } else { 0 }
    }

    /// Returns the kind of `ring_pass`, counted from the start of initialization.
    pub(super) fn ring_pass_kind(&self, ring_pass: usize) -> RingPassKind {
        match ring_pass.checked_sub(self.first_gradient_pass()) {
            None if ring_pass < self.warm_start_passes => RingPassKind::WarmStart,
            None => RingPassKind::Rescale,
            Some(ring_passes) if ring_passes % 2 == 0 => RingPassKind::Gradient,
            Some(_) => RingPassKind::Search,
        }
    }

    /// Processes the unit's rows and the resident classes in `ring_pass`, counted from the start of
    /// initialization.
    ///
    /// # Errors
    /// Returns [`Error::Diverged`] if the gradient is not finite.
    pub(super) fn pcg_visit(
        &self,
        unit: &Unit,
        ring_pass: usize,
        params: &mut Params,
        local: &mut Local,
    ) -> Result<()> {
        self.standardized(unit, params, |unit, params| self.visit(unit, ring_pass, params, local))
    }

    fn visit(&self, unit: &Unit, ring_pass: usize, params: &mut Params, local: &mut Local) -> Result<()> {
        let block_rows = local.squares.len();
        if block_rows == 0 {
            return Ok(());
        }
        let classes = params.table::<f32>(WEIGHTS).range();
        let first_class_state = classes.clone().next().map(|class| class_state(params, class));
        if first_class_state.is_some_and(|state| state.ring_passes != ring_pass as f64) {
            return Err(Error::Data(format!(
                "ds-softmax: the training blocks do not add up to the {} rows of the dataset",
                self.rows
            )));
        }
        let rows_added = first_class_state.map_or(0, |state| state.rows_added as usize) + block_rows;
        let (is_first_unit, is_last_unit) =
            (first_class_state.is_some() && rows_added == block_rows, rows_added == self.rows);
        let (previous_sums, kind) = (ring_pass_sums(params, ring_pass + 2).0, self.ring_pass_kind(ring_pass));
        if unit.visit == 0
            && matches!((ring_pass, kind), (0, RingPassKind::Gradient) | (_, RingPassKind::Rescale))
        {
            local.parts = Vec::new();
            local.offsets =
                bytemuck::cast_slice(&[RowState::at_zero_weights(self.classes)]).repeat(block_rows);
        }
        let search = match kind {
            RingPassKind::WarmStart => {
                if !self.has_parent {
                    self.warm_start_visit(unit, ring_pass, is_first_unit, params, local);
                }
                if is_last_unit {
                    self.add_weight_sums(params, ring_pass);
                }
                Search::TOWARD_ZERO
            }
            RingPassKind::Rescale | RingPassKind::Search => {
                if is_first_unit {
                    self.form_direction(params, ring_pass, classes.clone());
                }
                let states = bytemuck::cast_slice_mut(&mut local.offsets);
                self.search_visit(unit, ring_pass, params, previous_sums.search.steps(), states);
                previous_sums.search
            }
            RingPassKind::Gradient => {
                let (step_index, next_search) = match ring_pass {
                    0 => (0, Search::FIRST),
                    _ if ring_pass == self.first_gradient_pass() => {
                        (previous_sums.line.argmin_objective(), Search::FIRST)
                    }
                    _ => previous_sums.search.choose(&previous_sums.line),
                };
                if is_first_unit {
                    if self.uses_correlations {
                        self.begin_sampling(params, classes.clone());
                    }
                    take_step(params, classes.clone(), previous_sums.search.steps()[step_index]);
                }
                self.add_gradient(unit.block, params, step_index, bytemuck::cast_slice(&local.offsets));
                if is_last_unit && !self.precondition(params, ring_pass, classes.clone()) {
                    return Err(self.divergence_error(unit, "the gradient is not finite"));
                }
                next_search
            }
        };
        if is_first_unit && classes.start == 0 {
            update_ring_pass_sums(params, ring_pass, |sums, _| sums.search = search);
            params.table_mut::<f64>(SEARCH_STATE).row_mut((ring_pass + 1) % 3).fill(0.0);
        }
        for class in classes {
            update_class_state(params, class, |state| match is_last_unit {
                true => (state.ring_passes, state.rows_added) = (state.ring_passes + 1.0, 0.0),
                false => state.rows_added = rows_added as f64,
            });
        }
        Ok(())
    }

    /// Sets the search direction of `classes` and adds their penalty at each trial step to the ring pass's
    /// [`LineSamples`]. In a rescaling pass, it first subtracts the mean over all classes from the weights,
    /// because no later step changes that mean.
    fn form_direction(&self, params: &mut Params, ring_pass: usize, classes: Range<usize>) {
        let (previous_sums, class_sum) = ring_pass_sums(params, ring_pass - 1);
        let beta = conjugate_beta(&previous_sums) as f32;
        let mean: Vec<f32> = class_sum.iter().map(|sum| (sum / self.classes as f64) as f32).collect();
        let [mut weights, mut directions, moments] =
            params.tables_mut::<f32, 3>([WEIGHTS, DIRECTION, MOMENTS]);
        let (mut weight_dot_direction, mut direction_norm_squared) = (0.0, 0.0);
        for class in classes {
            let direction = directions.row_mut(class);
            if self.ring_pass_kind(ring_pass) == RingPassKind::Rescale {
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
            weight_dot_direction += dot_f64(self.isa, weights.row(class), direction);
            direction_norm_squared += dot_f64(self.isa, direction, direction);
        }
        let steps = previous_sums.search.steps();
        update_ring_pass_sums(params, ring_pass, |sums, _| {
            sums.line.add_penalty(steps, weight_dot_direction, direction_norm_squared)
        });
    }

    /// Adds the resident classes to the rows' normalizers at each of `steps`. The last visit of the ring pass
    /// also adds the rows' loss to the ring pass's [`LineSamples`].
    fn search_visit(
        &self,
        unit: &Unit,
        ring_pass: usize,
        params: &mut Params,
        steps: [f32; TRIAL_STEPS],
        states: &mut [RowState],
    ) {
        if unit.visit == 0 {
            states.fill(RowState::EMPTY);
        }
        self.add_trial_scores(unit.block, params, steps, states);
        if unit.is_last_visit() {
            update_ring_pass_sums(params, ring_pass, |sums, _| {
                states.iter_mut().for_each(|state| state.finish(steps, self.config.c, &mut sums.line));
            });
        }
    }

    /// Computes z = P⁻¹g for `classes`, and adds their terms to the sums of
    /// `ring_pass`. Returns whether the results are finite.
    fn precondition(&self, params: &mut Params, ring_pass: usize, classes: Range<usize>) -> bool {
        let width = self.width();
        let (mut products, mut class_sum) = (Products::default(), vec![0.0; width]);
        let mut z = vec![0.0; width];
        for class in classes {
            let [gradient, previous_gradient, direction, moments] =
                [GRADIENT, PREVIOUS_GRADIENT, DIRECTION, MOMENTS]
                    .map(|table| params.table::<f32>(table).row(class));
            let moments = Moments {
                curvature: class_state(params, class).curvature.max(f64::MIN_POSITIVE),
                sums: &moments[..width],
                squares: &moments[width..],
                outer_products: self.uses_correlations.then(|| params.table(OUTER_PRODUCTS).row(class)),
            };
            if !moments.solve(gradient, &mut z) {
                return false;
            }
            for feature in 0..width {
                let (g, d) = (f64::from(gradient[feature]), f64::from(direction[feature]));
                class_sum[feature] += z[feature];
                products.add(g, g - f64::from(previous_gradient[feature]), z[feature], d);
            }
            let mut moments = params.table_mut::<f32>(MOMENTS);
            moments.row_mut(class).iter_mut().zip(&z).for_each(|(stored, z)| *stored = *z as f32);
        }
        update_ring_pass_sums(params, ring_pass, |sums, shared_total| {
            sums.products.merge(&products);
            shared_total.iter_mut().zip(class_sum).for_each(|(sum, term)| *sum += term);
        });
        products.is_finite()
    }

    /// Adds ‖g‖² of the resident classes whose gradient is complete, and their number, to `sums`.
    pub(super) fn measure_gradient(&self, params: &Params, sums: &mut Sums) {
        let gradients = params.table::<f32>(GRADIENT);
        for class in gradients.range() {
            let state = class_state(params, class);
            if state.ring_passes > self.first_gradient_pass() as f64 && state.rows_added == 0.0 {
                sums.add("gradient_square", dot_f64(self.isa, gradients.row(class), gradients.row(class)));
                sums.add("gradient_classes", 1.0);
            }
        }
    }
}

/// Moves the weights of `classes` by `step` along the direction, and resets their gradient to the gradient of
/// the penalty.
fn take_step(params: &mut Params, classes: Range<usize>, step: f32) {
    for class in classes {
        let [mut weights, direction, mut gradient, mut previous_gradient, mut moments] =
            params.tables_mut::<f32, 5>([WEIGHTS, DIRECTION, GRADIENT, PREVIOUS_GRADIENT, MOMENTS]);
        let weights = weights.row_mut(class);
        if step > 0.0 {
            weights.iter_mut().zip(direction.row(class)).for_each(|(weight, d)| *weight += step * d);
        }
        previous_gradient.row_mut(class).copy_from_slice(gradient.row(class));
        gradient.row_mut(class).copy_from_slice(weights);
        moments.row_mut(class).fill(0.0);
        update_class_state(params, class, |state| state.curvature = 0.0);
    }
}
