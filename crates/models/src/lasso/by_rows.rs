//! The working-set solver on data partitioned by rows. Every lane holds the same working set.
//!
//! A round takes two clocks (synchronized steps). In the first, every lane computes the correlation x̃ᵀ r of
//! every scaled column x̃ with the residual r over its rows, and adds it to a shared table. In the second,
//! all lanes compute the same duality gap from the sums and add their part of the Gram matrix entries of the
//! new columns. Every lane then solves the same subproblem with bitwise identical results, and only lane 0
//! writes the solution. Each lane keeps the full Gram matrix; the table holds only its new rows.

use super::outer_loop::Round;
use super::problem::Point;
use super::protocol::{ClockContext, Partitioning};
use super::{CORRELATIONS, PRODUCTS, RESIDUAL_SUMS, STATE};
use crate::penalty::Penalty;
use dunlin::Result;
use serde::{Deserialize, Serialize};

/// The maximum number of new columns per round.
const MAX_NEW_COLUMNS: usize = 64;
/// The maximum size of the working set.
const MAX_COLUMNS: usize = 2048;

/// Returns the maximum number of new columns per round and the maximum working set size, for data with
/// `width` columns.
pub(super) fn sizes(width: usize) -> (usize, usize) {
    (width.clamp(1, MAX_NEW_COLUMNS), width.clamp(1, MAX_COLUMNS))
}

/// The state that a lane keeps between clocks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ByRows {
    /// The correlations of all columns at the current coefficients.
    correlations: Vec<f64>,
    /// The number of columns whose Gram matrix entries are in the table.
    new_columns: usize,
}

impl ByRows {
    /// Reads the Gram matrix entries of the new columns and solves the subproblem.
    fn solve_subproblem(&mut self, context: &mut ClockContext, lambda: f64) {
        let ClockContext { model, unit, params, progress, .. } = context;
        let new = std::mem::take(&mut self.new_columns);
        let first = progress.working_set.gram_columns;
        let table = params.table::<f64>(PRODUCTS);
        for row in 0..new {
            for i in 0..=first + row {
                progress.working_set.set_gram(i, first + row, table.row(row)[i] / model.rows as f64);
            }
        }
        if unit.lane == 0 {
            let mut table = params.table_mut::<f64>(PRODUCTS);
            (0..new).for_each(|row| table.row_mut(row).fill(0.0));
        }
        progress.working_set.gram_columns += new;
        if progress.working_set.gram_columns < progress.working_set.len() {
            return; // Recomputing the Gram matrix takes several rounds.
        }
        let penalty = Penalty::new(lambda, model.config.l1_ratio);
        let columns = progress.working_set.columns.iter();
        let correlations = columns.map(|column| self.correlations[*column as usize]).collect();
        let (has_new_columns, is_cheap) = (new > 0, false);
        progress.solve_subproblem(model.isa, penalty, correlations, has_new_columns, is_cheap);
    }
}

impl Partitioning for ByRows {
    const SUPPORTS_SCREENING: bool = false;

    fn solve(&mut self, context: &mut ClockContext, pending_lambda: Option<f64>) {
        if let Some(lambda) = pending_lambda {
            self.solve_subproblem(context, lambda);
        }
        let ClockContext { unit, params, progress, prepared, .. } = context;
        let (correlations, point) =
            prepared.correlations(unit.block, &progress.working_set, &prepared.all_columns);
        let mut table = params.table_mut::<f64>(CORRELATIONS);
        table.flat_mut().iter_mut().zip(&correlations).for_each(|(sum, local)| *sum += local);
        let mut state = params.table_mut::<f64>(STATE);
        state.row_mut(0)[RESIDUAL_SUMS] += point.square;
        state.row_mut(0)[RESIDUAL_SUMS + 1] += point.with_target;
    }

    fn round(&mut self, ClockContext { model, params, progress, .. }: &mut ClockContext) -> Round {
        let rows = model.rows as f64;
        let sums = params.table::<f64>(CORRELATIONS).flat();
        let correlations: Vec<f64> = sums.iter().map(|sum| sum / rows).collect();
        let state = params.table::<f64>(STATE).row(0);
        let (square, with_target) = (state[RESIDUAL_SUMS], state[RESIDUAL_SUMS + 1]);
        let point = Point { rows, square, with_target, ..Point::default() };
        Round::new(correlations, &progress.working_set, point)
    }

    fn finish_round(&mut self, ClockContext { unit, params, .. }: &mut ClockContext, round: Round) {
        self.correlations = round.correlations;
        if unit.lane == 0 {
            params.table_mut::<f64>(CORRELATIONS).flat_mut().fill(0.0);
            params.table_mut::<f64>(STATE).row_mut(0)[RESIDUAL_SUMS..RESIDUAL_SUMS + 2].fill(0.0);
        }
    }

    fn add_columns(&mut self, context: &mut ClockContext, mut missing: Vec<u32>) -> Result<()> {
        let ClockContext { model, params, progress, prepared, .. } = context;
        let (max_new, max_columns) = sizes(model.width);
        if progress.working_set.gram_columns < progress.working_set.len() {
            missing.clear();
        }
        missing.truncate(max_new);
        progress.make_room(&mut missing, max_columns)?;
        let first = progress.working_set.gram_columns;
        progress.working_set.extend(&missing);
        let end = progress.working_set.len().min(first + max_new);
        let columns = progress.working_set.columns[..end].to_vec();
        let mut table = params.table_mut::<f64>(PRODUCTS);
        let is_double_precision = progress.working_set.is_double_precision();
        prepared.columns.pairs(&columns, first, is_double_precision, |i, j, product| {
            table.row_mut(j - first)[i] += product
        });
        self.new_columns = end - first;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
