//! The quasi-Newton solver (`solver=newton`), which uses a full curvature matrix of the data. It is a state
//! machine that makes one pass over the data per clock.
//!
//! ```text
//! F(W, b) = C Σ_i l_i(x_i·W + b) + ½ ‖W‖²
//! ```
//!
//! The intercept b is unpenalized. A penalized intercept is a row of W instead.
//!
//! During a clock, every lane adds the gradient of its rows, and H when it is due, to shared tables.
//! `end_clock` passes the sums to the search (`search.rs`), which accepts or rejects the trial point and sets
//! the next one. All state is kept in tables and is therefore checkpointed, and all ranks compute bitwise
//! identical results. The solver uses double precision because features can have any magnitude. The model is
//! the best point so far, rounded to single precision.

use super::Bias;
use super::pass::{Loss, Pass, curvature_size, group_width};
use super::search::{FIELDS, HISTORY, HessianRefresh, Search, State};
use crate::kernel::Rows;
use dunlin::table::Type;
use dunlin::{Axis, Error, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::{Isa, run_at};

/// Up to this number of weight rows, recomputing the curvature from a sample of rows is cheap.
pub(super) const MAX_NARROW_ROWS: usize = 512;
/// Maximum number of weight rows. The curvature and its factor are then 2048 × 2048 triangles of 16 MB each.
const MAX_ROWS: usize = 2048;
/// Maximum number of weights. The solver keeps more than twenty copies of them.
const MAX_WEIGHTS: usize = 1 << 16;
/// Above this value of C ‖x‖², dual ascent converges slowly.
const MAX_DUAL_CONDITION: f64 = 16.0;
/// H is estimated from about this many data rows per weight row, if the data has more.
const SAMPLES_PER_WEIGHT_ROW: usize = 10;

/// The model's table, in single precision: the best point so far. Its shape is (features + bias, columns) or
/// the transpose.
const WEIGHTS: usize = 0;
/// The point that this clock evaluates. This and all following tables are in double precision.
const TRIAL: usize = 1;
/// Accumulates C Σ x_i l_i'ᵀ during a clock.
const GRADIENT: usize = 2;
/// The last accepted point.
const POINT: usize = 3;
/// The gradient at the accepted point, including the penalty.
const POINT_GRADIENT: usize = 4;
/// The search direction.
const DIRECTION: usize = 5;
/// A ring of the last [`HISTORY`] steps between accepted points.
const STEPS: usize = 6;
/// The change in the gradient over each of those steps.
const CHANGES: usize = 7;
/// Accumulates H − I during a clock in which H is due; see [`Pass::curvature`].
const CURVATURE: usize = 8;
/// The latest Cholesky factor L, with H = L Lᵀ.
const FACTOR: usize = 9;
/// One row: [`State`].
const STATE: usize = 10;

/// Returns whether the solver's working memory is small enough for weights of shape (`rows`, `columns`).
fn fits(rows: usize, columns: usize) -> bool {
    rows <= MAX_ROWS && rows * columns <= MAX_WEIGHTS
}

/// Returns whether this solver is a good choice for weights of shape (`rows`, `columns`).
///
/// With many weight rows, dual ascent is faster if the data is very sparse (25 times faster on 1,900 words of
/// 20 Newsgroups) or C ‖x‖² is small. On MNIST it takes a third of the time at C = 0.01 and the same time at
/// C = 0.1, and is impractically slow at C = 1.
pub(crate) fn is_suitable(rows: usize, columns: usize, c: f64, data: &Shape) -> bool {
    let is_mostly_dense = data.entries / data.rows.max(1) >= rows / 8;
    let is_ill_conditioned = c * data.mean_weight() * data.mean_square > MAX_DUAL_CONDITION;
    fits(rows, columns) && (rows <= MAX_NARROW_ROWS || is_mostly_dense && is_ill_conditioned)
}

/// Checks that weights of shape (`rows`, `columns`) are within the solver's size limits.
///
/// # Errors
/// Returns [`Error::Usage`] if they are not.
pub(crate) fn check(model: &str, rows: usize, columns: usize) -> Result<()> {
    if fits(rows, columns) {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "{model}: solver = newton cannot handle {rows} x {columns} weights; allowed: at most {MAX_ROWS} \
         rows and {MAX_WEIGHTS} weights, or solver = plbfgs"
    )))
}

fn state(params: &Params) -> State {
    State::read(params.table::<f64>(STATE).row(0))
}

/// Returns whether the solver has evaluated at least one point.
pub(crate) fn has_started(params: &Params) -> bool {
    state(params).evaluations > 0.0
}

/// Returns the best lower bound on the optimum so far.
pub(crate) fn lower_bound(params: &Params) -> f64 {
    state(params).bound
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
    /// Returns the schedule for recomputing H with `size` weight rows. It is recomputed at every point only
    /// if that is cheap.
    fn refresh(&self, size: usize) -> HessianRefresh {
        match L::CONSTANT_CURVATURE {
            _ if size > MAX_NARROW_ROWS => HessianRefresh::Once,
            Some(_) if self.columns * size * size <= MAX_ROWS * MAX_ROWS => HessianRefresh::Always,
            Some(_) => HessianRefresh::Once,
            // With a single column, the shared curvature is exact.
            None if self.columns == 1 => HessianRefresh::Always,
            None => HessianRefresh::Rarely,
        }
    }

    /// Returns n such that H is estimated from every n-th batch of four rows.
    fn sample_period(&self, size: usize) -> usize {
        if self.refresh(size) == HessianRefresh::Always {
            1
        } else {
            (self.rows / (SAMPLES_PER_WEIGHT_ROW * size)).max(1)
        }
    }

    /// Returns the model's table `weights`, which has `rows` weights per output, followed by the solver's
    /// working tables.
    pub(crate) fn tables(&self, weights: TableSpec, rows: usize) -> Vec<TableSpec> {
        let columns = self.columns;
        let hessian_count = if self.refresh(rows) == HessianRefresh::Always { columns } else { 1 };
        let f64_table = |name: &str, rows, width| {
            TableSpec::new(name, rows, width).element(Type::F64).axis(Axis::Whole).working()
        };
        let curvature = |name: &str| f64_table(name, hessian_count, curvature_size(rows));
        let ring = |name: &str| f64_table(name, rows * HISTORY, columns);
        vec![
            weights,
            f64_table("trial", rows, columns),
            f64_table("gradient", rows, columns),
            f64_table("point", rows, columns),
            f64_table("slope", rows, columns),
            f64_table("direction", rows, columns),
            ring("steps"),
            ring("changes"),
            curvature("curvature"),
            curvature("factor"),
            f64_table("search_state", 1, FIELDS),
        ]
    }

    /// Accumulates the loss and gradient of a block, and its curvature when that is due.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if an epoch has more than one clock, and [`Error::Diverged`] if the first
    /// loss is not finite.
    pub(crate) fn evaluate(&self, unit: &Unit, params: &mut Params, sums: &mut Sums) -> Result<()> {
        let state = state(params);
        if state.evaluations != unit.epoch as f64 {
            return Err(Error::Usage(format!(
                "{}: solver = newton requires one clock per epoch, but has run {} clocks in {} epochs; \
                 use one clock per epoch or solver = dual",
                self.model, state.evaluations, unit.epoch
            )));
        }
        let Some((rows, classes)) = Rows::new(unit.block) else { return Ok(()) };
        let trial = params.table::<f64>(TRIAL);
        let (size, width) = (trial.rows(), group_width(self.columns));
        let weights = to_grouped_layout(trial.flat(), trial.stride(), size, width, self.columns);
        let mut sum = vec![0.0; weights.len()];
        let hessian_count = params.table::<f64>(CURVATURE).rows();
        let is_hessian_due = state.is_hessian_due(self.refresh(size));
        let mut curvature = is_hessian_due.then(|| vec![0.0; hessian_count * curvature_size(size)]);
        let pass = Pass {
            rows,
            classes,
            size,
            bias: self.bias.is_enabled(),
            sample_period: self.sample_period(size),
            columns: self.columns,
            loss: self.loss,
            c: self.c,
            weights: &weights,
            gradient: &mut sum,
            curvature: curvature.as_deref_mut(),
        };
        let loss = run_at(self.isa, pass);
        if !loss.is_finite() && state.evaluations == 0.0 {
            return Err(self.diverged(&format!("the loss of block {} is {loss}", unit.block.id)));
        }
        let mut gradient = params.table_mut::<f64>(GRADIENT);
        for row in 0..size {
            let entry = gradient.row_mut(row);
            for (column, entry) in entry.iter_mut().enumerate() {
                *entry += sum[(column / width * size + row) * width + column % width];
            }
        }
        if let Some(curvature) = curvature {
            let mut table = params.table_mut::<f64>(CURVATURE);
            for (row, entry) in curvature.chunks_exact(curvature_size(size)).enumerate() {
                table.row_mut(row).iter_mut().zip(entry).for_each(|(sum, value)| *sum += value);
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
        let mut state = state(params);
        let stride = params.table::<f64>(TRIAL).stride();
        let [
            mut trial,
            mut gradient,
            mut point,
            mut point_gradient,
            mut direction,
            mut steps,
            mut changes,
            mut curvature,
            mut factor,
        ] = params.tables_mut([
            TRIAL,
            GRADIENT,
            POINT,
            POINT_GRADIENT,
            DIRECTION,
            STEPS,
            CHANGES,
            CURVATURE,
            FACTOR,
        ]);
        let search = Search {
            hessian_count: curvature.rows(),
            refresh: self.refresh(trial.rows()),
            correlation_scale: if self.sample_period(trial.rows()) == 1 { 1.0 } else { 0.9 },
            has_free_intercept: self.bias == Bias::Free,
            loss: sums.get("loss"),
            stride,
            trial: trial.flat_mut(),
            gradient: gradient.flat_mut(),
            point: point.flat_mut(),
            point_gradient: point_gradient.flat_mut(),
            direction: direction.flat_mut(),
            steps: steps.flat_mut(),
            changes: changes.flat_mut(),
            curvature: curvature.flat_mut(),
            factor: factor.flat_mut(),
            state: &mut state,
        };
        let is_finite = run_at(self.isa, search);
        params.table_mut::<f64>(STATE).row_mut(0).copy_from_slice(bytemuck::cast_slice(&[state]));
        // The first step has not been evaluated yet, but it classifies better than zero weights.
        let best = if state.accepted > 1.0 { POINT } else { TRIAL };
        let best = params.table::<f64>(best).flat().to_vec();
        let mut weights = params.table_mut::<f32>(WEIGHTS);
        for (row, best) in best.chunks_exact(stride).enumerate() {
            for (column, best) in best[..self.columns].iter().enumerate() {
                let (row, column) = if self.is_transposed { (column, row) } else { (row, column) };
                weights.row_mut(row)[column] = *best as f32;
            }
        }
        if is_finite { Ok(()) } else { Err(self.diverged("the objective is not finite")) }
    }

    fn diverged(&self, cause: &str) -> Error {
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
