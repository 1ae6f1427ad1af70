//! The working-set solver on data partitioned by rows. Every lane holds the same working set.
//!
//! A round takes two clocks (synchronized steps). In the first, every lane (logical worker) computes the
//! correlation x̃ᵀ r of every scaled column x̃ with the residual r over its rows, and adds it to a shared
//! table. In the second, all lanes compute the same duality gap from the sums and add their part of the Gram
//! matrix entries of the new columns. Every lane then solves the same subproblem with bitwise identical
//! results, and only lane 0 writes the solution. Each lane keeps the full Gram matrix; the table holds only
//! its new rows.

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
pub(super) fn column_limits(width: usize) -> (usize, usize) {
    (width.clamp(1, MAX_NEW_COLUMNS), width.clamp(1, MAX_COLUMNS))
}

/// The state that a lane keeps between clocks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RowPartitioning {
    /// The correlations x̃ᵀ r / n of all columns at the current coefficients.
    correlations: Vec<f64>,
    /// The number of new Gram matrix rows in the [`PRODUCTS`] table that the next clock must read.
    pending_gram_rows: usize,
}

impl RowPartitioning {
    /// Reads the Gram matrix entries of the new columns and solves the subproblem.
    fn solve_subproblem(&mut self, context: &mut ClockContext, lambda: f64) {
        let ClockContext { model, unit, params, progress, .. } = context;
        let new_count = std::mem::take(&mut self.pending_gram_rows);
        let first_new = progress.working_set.gram_size;
        let table = params.table::<f64>(PRODUCTS);
        for row in 0..new_count {
            for i in 0..=first_new + row {
                progress.working_set.set_gram(i, first_new + row, table.row(row)[i] / model.rows as f64);
            }
        }
        // One lane clears the shared sums for the next round.
        if unit.lane == 0 {
            let mut table = params.table_mut::<f64>(PRODUCTS);
            (0..new_count).for_each(|row| table.row_mut(row).fill(0.0));
        }
        progress.working_set.gram_size += new_count;
        if progress.working_set.gram_size < progress.working_set.len() {
            return; // Recomputing the Gram matrix in double precision takes several rounds.
        }
        let penalty = Penalty::new(lambda, model.config.l1_ratio);
        let columns = progress.working_set.columns.iter();
        let correlations = columns.map(|column| self.correlations[*column as usize]).collect();
        let (has_new_columns, is_accurate_solve_cheap) = (new_count > 0, false);
        progress.solve_subproblem(model.isa, penalty, correlations, has_new_columns, is_accurate_solve_cheap);
    }
}

impl Partitioning for RowPartitioning {
    const SUPPORTS_SCREENING: bool = false;

    fn solve(&mut self, context: &mut ClockContext, pending_lambda: Option<f64>) {
        if let Some(lambda) = pending_lambda {
            self.solve_subproblem(context, lambda);
        }
        let ClockContext { unit, params, progress, prepared_block, .. } = context;
        let (correlations, gap_terms) =
            prepared_block.correlations(unit.block, &progress.working_set, &prepared_block.all_columns);
        let mut table = params.table_mut::<f64>(CORRELATIONS);
        table.flat_mut().iter_mut().zip(&correlations).for_each(|(sum, lane_sum)| *sum += lane_sum);
        let Point { square: residual_norm_squared, with_target: target_dot_residual, .. } = gap_terms;
        let mut state = params.table_mut::<f64>(STATE);
        state.row_mut(0)[RESIDUAL_SUMS] += residual_norm_squared;
        state.row_mut(0)[RESIDUAL_SUMS + 1] += target_dot_residual;
    }

    fn round(&mut self, ClockContext { model, params, progress, .. }: &mut ClockContext) -> Round {
        let rows = model.rows as f64;
        let sums = params.table::<f64>(CORRELATIONS).flat();
        let correlations: Vec<f64> = sums.iter().map(|sum| sum / rows).collect();
        let state = params.table::<f64>(STATE).row(0);
        let gap_terms = Point::from_residual_sums(rows, [state[RESIDUAL_SUMS], state[RESIDUAL_SUMS + 1]]);
        Round::new(correlations, &progress.working_set, gap_terms)
    }

    fn finish_round(&mut self, ClockContext { unit, params, .. }: &mut ClockContext, round: Round) {
        self.correlations = round.correlations;
        // One lane clears the shared sums for the next round.
        if unit.lane == 0 {
            params.table_mut::<f64>(CORRELATIONS).flat_mut().fill(0.0);
            params.table_mut::<f64>(STATE).row_mut(0)[RESIDUAL_SUMS..RESIDUAL_SUMS + 2].fill(0.0);
        }
    }

    fn add_columns(&mut self, context: &mut ClockContext, mut violating_columns: Vec<u32>) -> Result<()> {
        let ClockContext { model, params, progress, prepared_block, .. } = context;
        let (max_new_columns, max_columns) = model.column_limits;
        if progress.working_set.gram_size < progress.working_set.len() {
            violating_columns.clear(); // Add no columns until the Gram matrix is complete again.
        }
        violating_columns.truncate(max_new_columns);
        progress.reserve_columns(&mut violating_columns, max_columns)?;
        let first_new = progress.working_set.gram_size;
        progress.working_set.extend(&violating_columns);
        let end_new = progress.working_set.len().min(first_new + max_new_columns);
        let columns = progress.working_set.columns[..end_new].to_vec();
        let mut table = params.table_mut::<f64>(PRODUCTS);
        let is_double_precision = progress.working_set.is_double_precision();
        prepared_block.columns.pairwise_dots(&columns, first_new, is_double_precision, |i, j, product| {
            table.row_mut(j - first_new)[i] += product
        });
        self.pending_gram_rows = end_new - first_new;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
