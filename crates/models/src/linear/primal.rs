//! A quasi-Newton method that knows the curvature of the data, as a state machine that takes one pass a clock.
//!
//! ```text
//! F(W, b) = C Σ_i l_i(x_i·W + b) + ½ ‖W‖²
//! ```
//!
//! The intercept b costs nothing, unless there is none or it is to cost what all weights do: then it is a row of W.
//!
//! During a clock every lane adds its rows' gradient, and H if it is due, to tables; `end_clock` sees the sums and has the search
//! (`search.rs`) judge the trial point and set the next one. All that lasts from clock to clock lies in tables, so that a checkpoint
//! holds it. Every rank computes the same bits. All is in double precision, for features may be of any size; the model is the best
//! point so far, rounded.

use super::Bias;
use super::pass::{Loss, Pass, curvature_size, group};
use super::search::{FIELDS, HISTORY, Search, State, Taken};
use crate::kernel::Rows;
use dunlin::table::Type;
use dunlin::{Axis, Error, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::{Isa, run_at};

/// Rows of weights up to which the curvature of some rows, taken again and again, costs little.
pub(super) const NARROW: usize = 512;
/// Rows of weights at most: 32 MB of curvature, twice.
const WIDEST: usize = 2048;
/// Weights at most: there are more than twenty tables of as many.
const MOST: usize = 1 << 16;
/// C ‖x‖² from which rows are long for dual ascent.
const LONG: f64 = 16.0;
/// Where there are more rows than this for each row of weights, H is of about so many.
const SAMPLED: usize = 10;

/// The model's own, f32: the best point, rounded; (features + bias, columns), or turned over.
const WEIGHTS: usize = 0;
/// The same in double precision, as all that follow.
const TRIAL: usize = 1;
/// C Σ x_i l_i'ᵀ during a clock.
const GRADIENT: usize = 2;
/// The last accepted point.
const POINT: usize = 3;
/// The whole gradient there.
const SLOPE: usize = 4;
/// The direction searched.
const DIRECTION: usize = 5;
/// Steps between accepted points, a ring of [`HISTORY`].
const STEPS: usize = 6;
/// The gradient's changes along them.
const CHANGES: usize = 7;
/// H − 1 during a clock in which it is due: [`Pass::curvature`].
const CURVATURE: usize = 8;
/// Its last factor L, H = L Lᵀ.
const FACTOR: usize = 9;
/// [`State`].
const STATE: usize = 10;

/// True if weights of (`rows`, `columns`) and what the solver needs beside them take little memory.
fn fits(rows: usize, columns: usize) -> bool {
    rows <= WIDEST && rows * columns <= MOST
}

/// True if this solver is a good choice for weights of (`rows`, `columns`). Where these are many, dual ascent is faster on rows that
/// are nearly empty (25 times on 1,900 words of 20 newsgroups) or short, C ‖x‖² being what makes it slow (MNIST takes it a third of
/// the time at C = 0.01, as long at 0.1, and for ever at 1).
pub(crate) fn suits(rows: usize, columns: usize, c: f64, data: &Shape) -> bool {
    let is_filled = data.entries / data.rows.max(1) >= rows / 8;
    let is_long = c * data.mean_weight() * data.mean_square > LONG;
    fits(rows, columns) && (rows <= NARROW || is_filled && is_long)
}

/// Refuses weights of (`rows`, `columns`) that do not [fit](fits).
///
/// # Errors
/// [`Error::Usage`].
pub(crate) fn check(model: &str, rows: usize, columns: usize) -> Result<()> {
    if fits(rows, columns) {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "{model}: solver = newton with {rows} x {columns} weights; allowed: at most {WIDEST} rows and {MOST} weights, or solver = \
         plbfgs"
    )))
}

fn state(params: &Params) -> State {
    State::read(params.table::<f64>(STATE).row(0))
}

/// True if the solver has begun.
pub(crate) fn is_begun(params: &Params) -> bool {
    state(params).evaluations > 0.0
}

/// The best lower bound on the optimum so far.
pub(crate) fn lower_bound(params: &Params) -> f64 {
    state(params).bound
}

/// What is minimised.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Problem<L> {
    /// Opens messages.
    pub(crate) model: &'static str,
    /// C.
    pub(crate) c: f64,
    /// What a row costs.
    pub(crate) loss: L,
    /// Columns of weights.
    pub(crate) columns: usize,
    /// What the last row of weights is.
    pub(crate) bias: Bias,
    /// Rows of the training data.
    pub(crate) rows: usize,
    /// The model's table of weights has a row a column.
    pub(crate) turned: bool,
    /// Instructions at most.
    pub(crate) isa: Isa,
}

impl<L: Loss> Problem<L> {
    /// When H of `size` weights is taken: always only where it costs little.
    fn taken(&self, size: usize) -> Taken {
        match L::BEND {
            _ if size > NARROW => Taken::Once,
            Some(_) if self.columns * size * size <= WIDEST * WIDEST => Taken::Always,
            Some(_) => Taken::Once,
            // What does for all columns is exact for a lone one.
            None if self.columns == 1 => Taken::Always,
            None => Taken::Rarely,
        }
    }

    /// It is of every so many fours of rows.
    fn every(&self, size: usize) -> usize {
        if self.taken(size) == Taken::Always { 1 } else { (self.rows / (SAMPLED * size)).max(1) }
    }

    /// The tables of the solver: `weights`, of which each column has `rows`, and its working memory.
    pub(crate) fn tables(&self, weights: TableSpec, rows: usize) -> Vec<TableSpec> {
        let columns = self.columns;
        let curvatures = if self.taken(rows) == Taken::Always { columns } else { 1 };
        let double = |name: &str, rows, width| {
            TableSpec::new(name, rows, width).element(Type::F64).axis(Axis::Whole).working()
        };
        let curvature = |name: &str| double(name, curvatures, curvature_size(rows));
        let ring = |name: &str| double(name, rows * HISTORY, columns);
        vec![
            weights,
            double("trial", rows, columns),
            double("gradient", rows, columns),
            double("point", rows, columns),
            double("slope", rows, columns),
            double("direction", rows, columns),
            ring("steps"),
            ring("changes"),
            curvature("curvature"),
            curvature("factor"),
            double("search_state", 1, FIELDS),
        ]
    }

    /// Adds loss, gradient and, if it is due, curvature of a block.
    ///
    /// # Errors
    /// [`Error::Usage`] if clocks and epochs do not match, [`Error::Diverged`] if the first loss is not finite.
    pub(crate) fn evaluate(&self, unit: &Unit, params: &mut Params, sums: &mut Sums) -> Result<()> {
        let state = state(params);
        if state.evaluations != unit.epoch as f64 {
            return Err(Error::Usage(format!(
                "{}: solver = newton has seen {} clocks in {} epochs; it needs one clock per epoch (or use solver = dual)",
                self.model, state.evaluations, unit.epoch
            )));
        }
        let Some((rows, classes)) = Rows::new(unit.block) else { return Ok(()) };
        let trial = params.table::<f64>(TRIAL);
        let (size, width) = (trial.rows(), group(self.columns));
        let weights = grouped(trial.flat(), trial.stride(), size, width, self.columns);
        let mut sum = vec![0.0; weights.len()];
        let curvatures = params.table::<f64>(CURVATURE).rows();
        let is_due = state.is_due(self.taken(size));
        let mut curvature = is_due.then(|| vec![0.0; curvatures * curvature_size(size)]);
        let pass = Pass {
            rows,
            classes,
            size,
            bias: self.bias.is_there(),
            every: self.every(size),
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
            let own = gradient.row_mut(row);
            for (column, own) in own.iter_mut().enumerate() {
                *own += sum[(column / width * size + row) * width + column % width];
            }
        }
        if let Some(curvature) = curvature {
            let mut table = params.table_mut::<f64>(CURVATURE);
            for (row, own) in curvature.chunks_exact(curvature_size(size)).enumerate() {
                table.row_mut(row).iter_mut().zip(own).for_each(|(sum, value)| *sum += value);
            }
        }
        sums.add("loss", loss);
        sums.add("rows", classes.len() as f64);
        Ok(())
    }

    /// Judges the point evaluated in this clock and sets the next one.
    ///
    /// # Errors
    /// [`Error::Diverged`] if the first objective is no finite number.
    pub(crate) fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        if sums.get("rows") == 0.0 {
            return Ok(()); // the clock of `begin`
        }
        let mut state = state(params);
        let stride = params.table::<f64>(TRIAL).stride();
        let [
            mut trial,
            mut gradient,
            mut point,
            mut slope,
            mut direction,
            mut steps,
            mut changes,
            mut curvature,
            mut factor,
        ] = params.tables_mut([TRIAL, GRADIENT, POINT, SLOPE, DIRECTION, STEPS, CHANGES, CURVATURE, FACTOR]);
        let search = Search {
            curvatures: curvature.rows(),
            taken: self.taken(trial.rows()),
            trust: if self.every(trial.rows()) == 1 { 1.0 } else { 0.9 },
            is_free: self.bias == Bias::Free,
            loss: sums.get("loss"),
            stride,
            trial: trial.flat_mut(),
            gradient: gradient.flat_mut(),
            point: point.flat_mut(),
            slope: slope.flat_mut(),
            direction: direction.flat_mut(),
            steps: steps.flat_mut(),
            changes: changes.flat_mut(),
            curvature: curvature.flat_mut(),
            factor: factor.flat_mut(),
            state: &mut state,
        };
        let finite = run_at(self.isa, search);
        params.table_mut::<f64>(STATE).row_mut(0).copy_from_slice(bytemuck::cast_slice(&[state]));
        // Nobody knows yet what the new trial point is worth, but any is better than zero weights.
        let best = if state.accepted > 1.0 { POINT } else { TRIAL };
        let best = params.table::<f64>(best).flat().to_vec();
        let mut weights = params.table_mut::<f32>(WEIGHTS);
        for (row, best) in best.chunks_exact(stride).enumerate() {
            for (column, best) in best[..self.columns].iter().enumerate() {
                let (row, column) = if self.turned { (column, row) } else { (row, column) };
                weights.row_mut(row)[column] = *best as f32;
            }
        }
        if finite { Ok(()) } else { Err(self.diverged("the objective is no finite number")) }
    }

    fn diverged(&self, what: &str) -> Error {
        Error::Diverged(format!(
            "{}: {what}; scale the features down or lower `c` (it is {})",
            self.model, self.c
        ))
    }
}

/// (rows, stride) as (groups, rows, width).
fn grouped(flat: &[f64], stride: usize, rows: usize, width: usize, columns: usize) -> Vec<f64> {
    let mut all = vec![0.0; columns.div_ceil(width) * rows * width];
    for (row, values) in flat.chunks_exact(stride).enumerate() {
        for (group, values) in values[..columns].chunks(width).enumerate() {
            all[(group * rows + row) * width..][..values.len()].copy_from_slice(values);
        }
    }
    all
}
