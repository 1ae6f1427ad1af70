//! The working-set solver on data partitioned by columns, which suits data with more columns than rows. Each
//! lane holds all rows of its own columns and a copy of the full residual.
//!
//! A round takes two clocks (synchronized steps). In the first, every lane solves the subproblem, computes
//! the residual r and the correlation x̃ᵀ r of each of its scaled columns x̃, and publishes the largest
//! magnitude. In the second, all lanes compute the same duality gap, and each publishes the raw values of its
//! columns that most violate the optimality conditions. A column is thus sent once, when it enters the
//! working set. Every lane then has it, so the Gram matrix, the subproblem and the residual are bitwise
//! identical everywhere and need no reduction. A round sends the new columns, one value per lane and the
//! changed coefficients, regardless of the total number of columns.
//!
//! The alternative is for each lane to optimize its own columns and sum the changes to the residual. That
//! requires dividing the step by the number of lanes. If two lanes hold nearly collinear columns, the rate of
//! convergence then depends on the angle between their spans, and thousands of rounds are needed instead of
//! about ten.

use super::columns::Residual;
use super::input::gather;
use super::kernel::{Matrix, SIMD_WIDTH, axpy, dot_f64, pairwise_dots, pairwise_dots_f64};
use super::outer_loop::{Progress, Round, max_correlation_outside_set};
use super::problem::Scale;
use super::protocol::{ClockContext, Partitioning};
use super::{CORRELATIONS, PRODUCTS};
use crate::penalty::Penalty;
use dunlin::placement::share;
use dunlin::{Params, Result, Shape, Sums, Unit};
use dunlin_math::isa::{Isa, Kernel, run_at};
use serde::{Deserialize, Serialize};

/// The maximum number of new columns per round, unless there are more lanes than this.
pub(super) const MAX_NEW_COLUMNS: usize = 128;
/// The key of the sum that counts the lanes that have received the new columns.
const LANES_RECEIVED: &str = "taken";
/// The maximum size of the working set.
pub(super) const MAX_COLUMNS: usize = 4096;

/// Returns whether the dense copies of one round's new columns, which every lane keeps, are large and exceed the whole dataset.
pub(super) fn is_too_sparse(shape: &Shape) -> bool {
    const MIN_ROWS: usize = 10_000;
    shape.rows >= MIN_ROWS && shape.entries / shape.rows < MAX_NEW_COLUMNS
}

/// Returns the number of *slots*: table rows through which new columns are sent, one column per slot and
/// round.
///
/// [`CORRELATIONS`] holds the one-based index of the column in each slot (0 for an empty slot), followed by
/// each lane's largest correlation. [`PRODUCTS`] holds the values of the columns.
pub(super) fn slot_count(lanes: usize) -> usize {
    MAX_NEW_COLUMNS.max(lanes)
}

/// The state that a lane keeps between clocks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ColumnPartitioning {
    working_set: WorkingSetColumns,
    /// The correlations of this lane's columns with the residual.
    local_correlations: Vec<f64>,
    /// The correlations of the working set's columns with the residual.
    working_set_correlations: Vec<f64>,
    /// The residual r.
    residual: Vec<f64>,
    /// The residual at the published coefficients; `None` until some are published.
    published_residual: Option<Vec<f64>>,
}

/// The columns of the working set.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct WorkingSetColumns {
    /// The raw values of each column.
    values: Vec<Vec<f32>>,
    /// The centered and scaled columns, concatenated and each padded to a multiple of [`SIMD_WIDTH`]. They
    /// are rebuilt after restoring a checkpoint.
    #[serde(skip)]
    scaled_values: Vec<f32>,
}

impl WorkingSetColumns {
    fn stride(&self) -> usize {
        self.values.first().map_or(0, |column| column.len().next_multiple_of(SIMD_WIDTH))
    }

    /// Scales the new columns and fills in the missing Gram matrix entries of `progress`.
    fn update_gram(&mut self, isa: Isa, scales: &[Scale], progress: &mut Progress) {
        let (stride, working_set) = (self.stride(), &mut progress.working_set);
        self.scaled_values.resize(self.scaled_values.len().min(working_set.gram_size * stride), 0.0);
        let scaled_count = self.scaled_values.len() / stride.max(1);
        for (column, Scale { centre: center, factor }) in self.values.iter().zip(scales).skip(scaled_count) {
            let end = self.scaled_values.len() + stride;
            self.scaled_values
                .extend(column.iter().map(|value| ((f64::from(*value) - center) * factor) as f32));
            self.scaled_values.resize(end, 0.0);
        }
        let matrix = Matrix { values: &self.scaled_values, stride };
        let indices: Vec<u32> = (0..self.values.len() as u32).collect();
        let rows = self.values.first().map_or(1, Vec::len) as f64;
        let (first_new, is_double_precision) = (working_set.gram_size, working_set.is_double_precision());
        let store = |i: usize, j: usize, product: f64| working_set.set_gram(i, j, product / rows);
        match is_double_precision {
            true => pairwise_dots_f64(isa, matrix, &indices, first_new, store),
            false => pairwise_dots(isa, matrix, &indices, first_new, store),
        }
        working_set.gram_size = indices.len();
    }

    /// Returns `target` − Σ w x̃, computed from the raw values.
    fn residual(&self, isa: Isa, scales: &[Scale], weights: &[f64], target: &[f64]) -> Vec<f64> {
        let factors: Vec<f64> =
            weights.iter().zip(scales).map(|(weight, scale)| weight * scale.factor).collect();
        let shift: f64 = factors.iter().zip(scales).map(|(factor, scale)| factor * scale.centre).sum();
        let mut residual: Vec<f64> = target.iter().map(|target| target + shift).collect();
        run_at(isa, SubtractColumns { columns: &self.values, factors: &factors, residual: &mut residual });
        residual
    }

    /// Returns x̃ᵀ r / n for each column.
    fn correlations(&self, isa: Isa, scales: &[Scale], residual: &[f64]) -> Vec<f64> {
        let (sum, rows) = (residual.iter().sum::<f64>(), residual.len() as f64);
        let products = run_at(isa, Products { columns: &self.values, vector: residual });
        let to_correlation =
            |(scale, product): (&Scale, f64)| (product - scale.centre * sum) * scale.factor / rows;
        scales.iter().zip(products).map(to_correlation).collect()
    }
}

/// A kernel that subtracts each column, multiplied by its factor, from `residual`.
struct SubtractColumns<'a> {
    columns: &'a [Vec<f32>],
    factors: &'a [f64],
    residual: &'a mut [f64],
}

impl Kernel for SubtractColumns<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        for (column, factor) in self.columns.iter().zip(self.factors).filter(|(_, factor)| **factor != 0.0) {
            axpy(self.residual, -factor, column);
        }
    }
}

/// A kernel that computes the dot product of each column with `vector`.
struct Products<'a> {
    columns: &'a [Vec<f32>],
    vector: &'a [f64],
}

impl Kernel for Products<'_> {
    type Out = Vec<f64>;

    #[inline(always)]
    fn run(self) -> Vec<f64> {
        self.columns.iter().map(|column| dot_f64(self.vector, column)).collect()
    }
}

/// Clears the slots after a clock in which all lanes received the new columns. Every rank does this locally.
pub(super) fn end_clock(lanes: usize, sums: &Sums, params: &mut Params) {
    if sums.get(LANES_RECEIVED) == 0.0 {
        return;
    }
    for slot in 0..slot_count(lanes) {
        if params.table::<f64>(CORRELATIONS).row(slot)[0] > 0.0 {
            params.table_mut::<f64>(CORRELATIONS).row_mut(slot)[0] = 0.0;
            params.table_mut::<f32>(PRODUCTS).row_mut(slot).fill(0.0);
        }
    }
}

impl ColumnPartitioning {
    /// Returns the residual of all rows at the published coefficients, or `None` if none are published yet.
    pub(super) fn published_residual(&self) -> Option<&[f64]> {
        self.published_residual.as_deref()
    }

    /// Reads the new columns from the tables and returns their indices.
    fn receive(&mut self, slots: usize, params: &Params) -> Vec<u32> {
        let mut new_columns = Vec::new();
        for slot in 0..slots {
            let index_plus_one = params.table::<f64>(CORRELATIONS).row(slot)[0];
            if index_plus_one > 0.0 {
                new_columns.push(index_plus_one as u32 - 1);
                self.working_set.values.push(params.table::<f32>(PRODUCTS).row(slot).to_vec());
            }
        }
        new_columns
    }

    /// Frees space for `new_count` columns, dropping columns with a zero coefficient if necessary.
    fn reserve_columns(&mut self, new_count: usize, progress: &mut Progress) -> Result<()> {
        if progress.working_set.len() + new_count <= MAX_COLUMNS {
            return Ok(());
        }
        let mut weights = progress.working_set.weights.clone().into_iter();
        self.working_set.values.retain(|_| weights.next().is_some_and(|weight| weight != 0.0));
        self.working_set.scaled_values.clear();
        progress.shrink_to(MAX_COLUMNS - new_count.min(MAX_COLUMNS))
    }

    /// Writes as many of the `violating_columns` as fit into this lane's slots. The lane holds
    /// `width` columns, starting at column `first_column`.
    fn send_columns(
        &self,
        unit: &Unit,
        params: &mut Params,
        first_column: usize,
        violating_columns: &[u32],
        width: usize,
    ) {
        let slots = share(slot_count(unit.lanes), unit.lanes, unit.lane);
        let columns_to_send = &violating_columns[..violating_columns.len().min(slots.len())];
        let local_indices: Vec<u32> =
            columns_to_send.iter().map(|column| column - first_column as u32).collect();
        for ((slot, column), values) in
            slots.zip(columns_to_send).zip(gather(unit.block, &local_indices, width))
        {
            params.table_mut::<f64>(CORRELATIONS).row_mut(slot)[0] = f64::from(*column) + 1.0;
            params.table_mut::<f32>(PRODUCTS).row_mut(slot).copy_from_slice(&values);
        }
    }
}

impl Partitioning for ColumnPartitioning {
    const SUPPORTS_SCREENING: bool = true;

    /// Receives the new columns, solves the subproblem and computes the correlations of this lane's columns.
    fn solve(&mut self, context: &mut ClockContext, pending_lambda: Option<f64>) {
        let ClockContext { model, unit, params, progress, prepared_block, sums } = context;
        let slots = slot_count(unit.lanes);
        let pending_solve = pending_lambda.map(|lambda| (lambda, self.receive(slots, params)));
        if let Some((_, new_columns)) = &pending_solve {
            progress.working_set.extend(new_columns);
        }
        let columns = progress.working_set.columns.iter();
        let scales: Vec<Scale> = columns.map(|column| model.scale(params, *column as usize)).collect();
        if let Some((lambda, new_columns)) = pending_solve {
            self.working_set.update_gram(model.isa, &scales, progress);
            let correlations = self.working_set.correlations(model.isa, &scales, &self.residual);
            let penalty = Penalty::new(lambda, model.config.l1_ratio);
            let (has_new_columns, is_accurate_solve_cheap) = (!new_columns.is_empty(), false);
            progress.solve_subproblem(
                model.isa,
                penalty,
                correlations,
                has_new_columns,
                is_accurate_solve_cheap,
            );
            sums.add(LANES_RECEIVED, 1.0);
        }
        self.residual = self.working_set.residual(
            model.isa,
            &scales,
            &progress.working_set.weights,
            &prepared_block.target,
        );
        self.working_set_correlations = self.working_set.correlations(model.isa, &scales, &self.residual);
        let residual = Residual::new(self.residual.clone());
        let indices = progress.surviving_columns.as_ref().unwrap_or(&prepared_block.all_columns);
        self.local_correlations =
            prepared_block.correlations_with(unit.block, &residual, indices, std::iter::empty());
        self.local_correlations.iter_mut().for_each(|correlation| *correlation /= model.rows as f64);
        let first_column = share(model.width, unit.lanes, unit.lane).start;
        let max_outside_correlation =
            max_correlation_outside_set(&self.local_correlations, first_column, &progress.working_set);
        params.table_mut::<f64>(CORRELATIONS).row_mut(slots + unit.lane)[0] = max_outside_correlation;
    }

    fn round(
        &mut self,
        ClockContext { model, unit, params, prepared_block, .. }: &mut ClockContext,
    ) -> Round {
        let slots = slot_count(unit.lanes);
        let table = params.table::<f64>(CORRELATIONS);
        let max_outside_correlation =
            (0..unit.lanes).map(|lane| table.row(slots + lane)[0]).fold(0.0, f64::max);
        params.table_mut::<f64>(CORRELATIONS).row_mut(slots + unit.lane)[0] = 0.0;
        let first_column = share(model.width, unit.lanes, unit.lane).start;
        let (correlations, working_set_correlations) = (
            std::mem::take(&mut self.local_correlations),
            std::mem::take(&mut self.working_set_correlations),
        );
        Round {
            correlations,
            first_column,
            working_set_correlations,
            max_outside_correlation,
            gap_terms: prepared_block.gap_terms(&self.residual),
        }
    }

    fn finish_round(&mut self, _: &mut ClockContext, _: Round) {
        self.published_residual = Some(self.residual.clone());
    }

    fn add_columns(&mut self, context: &mut ClockContext, violating_columns: Vec<u32>) -> Result<()> {
        let ClockContext { model, unit, params, progress, prepared_block, .. } = context;
        self.reserve_columns(slot_count(unit.lanes), progress)?;
        let first_column = share(model.width, unit.lanes, unit.lane).start;
        self.send_columns(unit, params, first_column, &violating_columns, prepared_block.all_columns.len());
        Ok(())
    }
}

#[cfg(test)]
mod tests;
