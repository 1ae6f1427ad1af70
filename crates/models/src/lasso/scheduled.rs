//! Coordinate descent for `--strategy scheduled`.
//!
//! With data partitioned by rows, every lane keeps the residual of its rows, and a coefficient is updated
//! from x̃ᵀ r summed over the lanes. `scheduled/by_columns.rs` handles partitioning by columns.

pub(super) mod by_columns;

use super::columns::{Column, Columns};
use super::problem::Scale;
use super::{COEFFICIENTS, COLUMN_SUMS, INTERCEPT, LAMBDA, Lasso, Local, STATE};
use crate::penalty::Penalty;
use dunlin::schedule::{Change, Exchange, Pair, Scheduled};
use dunlin::{Block, Params, Result, Sums};
use serde::{Deserialize, Serialize};

/// The residual r = y − X̃ w of a block's rows. Updating it for a column takes time proportional to the
/// column's stored values.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Residual {
    /// The residual r without `shift`; empty before the first round.
    unshifted: Vec<f64>,
    /// The offset that centering the sparse columns adds to every row, before multiplying by its root weight.
    shift: f64,
    /// The dot product of r with the root weights.
    sum: f64,
}

/// A borrowed residual.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResidualView<'a> {
    /// The residual r without `shift`.
    pub(super) unshifted: &'a [f64],
    /// The offset that centering the sparse columns adds to every row.
    pub(super) shift: f64,
    /// The dot product of r with the root weights, which is Σ r for unweighted rows.
    sum: f64,
}

impl ResidualView<'_> {
    /// Returns x̃ᵀ r.
    fn product(&self, column: &Column) -> f64 {
        match column {
            Column::Dense(values) => {
                values.iter().zip(self.unshifted).map(|(value, residual)| f64::from(*value) * residual).sum()
            }
            Column::Sparse { row_indices, values, shift, sum } => {
                let entries = row_indices.iter().zip(*values);
                let stored_product: f64 =
                    entries.map(|(row, value)| f64::from(*value) * self.unshifted[*row as usize]).sum();
                stored_product + self.shift * sum - shift * self.sum
            }
        }
    }
}

impl Residual {
    fn view(&self) -> ResidualView<'_> {
        ResidualView { unshifted: &self.unshifted, shift: self.shift, sum: self.sum }
    }

    /// Subtracts `delta` · x̃ from r. `total_weight` is the sum of the squared root weights.
    fn subtract(&mut self, column: &Column, delta: f64, total_weight: f64) {
        match column {
            Column::Dense(values) => {
                let rows = self.unshifted.iter_mut().zip(*values);
                rows.for_each(|(residual, value)| *residual -= delta * f64::from(*value));
            }
            Column::Sparse { row_indices, values, shift, sum } => {
                for (row, value) in row_indices.iter().zip(*values) {
                    self.unshifted[*row as usize] -= delta * f64::from(*value);
                }
                self.shift += delta * shift;
                self.sum -= delta * (sum - shift * total_weight);
            }
        }
    }
}

/// Returns x̃_jᵀ x̃_k. `total_weight` is the sum of the squared root weights.
fn product(left: &Column, right: &Column, total_weight: f64) -> f64 {
    match (left, right) {
        (Column::Dense(left), Column::Dense(right)) => {
            left.iter().zip(*right).map(|(left, right)| f64::from(*left) * f64::from(*right)).sum()
        }
        (Column::Sparse { shift: a, sum: left_sum, .. }, Column::Sparse { shift: b, sum: right_sum, .. }) => {
            sparse_dot(left, right) - a * right_sum - b * left_sum + total_weight * a * b
        }
        _ => 0.0, // The columns of a block are either all dense or all sparse.
    }
}

/// Returns the dot product of the stored values of two sparse columns.
fn sparse_dot(left: &Column, right: &Column) -> f64 {
    let (
        Column::Sparse { row_indices, values, .. },
        Column::Sparse { row_indices: right_rows, values: right_values, .. },
    ) = (left, right)
    else {
        return 0.0;
    };
    let (mut index, mut sum) = (0, 0.0);
    for (row, value) in row_indices.iter().zip(*values) {
        while right_rows.get(index).is_some_and(|other| other < row) {
            index += 1;
        }
        if right_rows.get(index) == Some(row) {
            sum += f64::from(*value) * f64::from(right_values[index]);
        }
    }
    sum
}

impl Lasso {
    /// Returns the configured λ, or else `lambda_fraction` times the smallest λ at which all coefficients are
    /// zero.
    pub(super) fn lambda(&self, params: &Params) -> f64 {
        self.resolved_config().lambda.unwrap_or_else(|| {
            let column_sums = params.table::<f64>(COLUMN_SUMS);
            let correlation =
                |column: usize| (column_sums.row(column)[2] * self.scale(params, column).factor).abs();
            let max_correlation =
                (0..self.width).map(correlation).fold(0.0, f64::max) / self.rows.max(1) as f64;
            self.config.lambda_fraction * max_correlation / self.config.l1_ratio
        })
    }

    /// Returns the penalty for coordinate updates, even before the first round has stored λ in the table.
    fn current_penalty(&self, params: &Params) -> Penalty {
        let stored_lambda = params.table::<f64>(STATE).row(0)[LAMBDA];
        Penalty::new(
            if stored_lambda > 0.0 { stored_lambda } else { self.lambda(params) },
            self.config.l1_ratio,
        )
    }
}

/// Returns the current and the optimal coefficient of a scaled column, given `product`, which is x̃ᵀ r over
/// all rows.
fn coordinate_update(
    model: &Lasso,
    penalty: Penalty,
    params: &Params,
    column: usize,
    product: f64,
) -> [f64; 2] {
    let (rows, factor) = (model.rows.max(1) as f64, model.scale(params, column).factor);
    let mean_square = params.table::<f64>(COLUMN_SUMS).row(column)[1] * factor * factor / rows;
    let unscaled = params.table::<f64>(COEFFICIENTS).row(column)[0];
    let old = if factor > 0.0 { unscaled / factor } else { 0.0 };
    [old, penalty.minimizer(product / rows + mean_square * old, mean_square)]
}

impl Scheduled<Local> for Lasso {
    fn variables(&self) -> usize {
        self.width
    }

    fn prepare(&self, block: &Block, params: &Params, local: &mut Local) -> Result<()> {
        let prepared_block =
            self.prepare_block(block, params, self.column_range(block.id as usize), Columns::new)?;
        if local.residual.unshifted.is_empty() && self.column_lanes.is_none() {
            let sum = prepared_block.columns.weighted_sum(&prepared_block.target);
            local.residual = Residual { unshifted: prepared_block.target.clone(), shift: 0.0, sum };
        }
        local.prepared_block = Some(prepared_block);
        Ok(())
    }

    fn exchange(&self) -> Option<Box<dyn Exchange>> {
        self.column_lanes.map(|_| Box::new(by_columns::ColumnExchange(self.clone())) as Box<dyn Exchange>)
    }

    /// Adds this block's part of x̃ᵀ r for each selected column to `partial`.
    fn push(&self, variables: &[u32], block: &Block, params: &Params, local: &Local, partial: &mut [f64]) {
        let Some(prepared_block) = &local.prepared_block else { return };
        if self.column_lanes.is_some() {
            return self.push_columns(variables, block, params, prepared_block, partial);
        }
        for (variable, partial) in variables.iter().zip(partial) {
            *partial += local.residual.view().product(&prepared_block.columns.column(*variable));
        }
    }

    /// Updates the selected coefficients from x̃ᵀ r summed over all lanes.
    fn pull(&self, variables: &[u32], sums: &[f64], params: &mut Params, changes: &mut Vec<Change>) {
        if params.table::<f64>(STATE).row(0)[LAMBDA] == 0.0 {
            let lambda = self.lambda(params);
            params.table_mut::<f64>(STATE).row_mut(0)[LAMBDA] = lambda;
            let target_center = self.target_center(params);
            params.table_mut::<f64>(INTERCEPT).row_mut(0)[0] = target_center;
        }
        let penalty = self.current_penalty(params);
        for (variable, sum) in variables.iter().zip(sums) {
            let column = *variable as usize;
            let [old, new] = coordinate_update(self, penalty, params, column, *sum);
            if new != old {
                let Scale { centre: center, factor } = self.scale(params, column);
                let [mut coefficients, mut intercept] =
                    params.tables_mut::<f64, 2>([COEFFICIENTS, INTERCEPT]);
                let old_unscaled = std::mem::replace(&mut coefficients.row_mut(column)[0], new * factor);
                intercept.row_mut(0)[0] -= center * (new * factor - old_unscaled);
            }
            changes.push(Change { variable: *variable, old, new });
        }
    }

    fn apply(&self, changes: &[Change], _: &Block, _: &Params, local: &mut Local) {
        let Local { prepared_block: Some(prepared_block), residual, .. } = local else { return };
        if self.column_lanes.is_some() {
            return; // The residual table is already up to date.
        }
        let total_weight = prepared_block.columns.total_weight();
        for change in changes {
            let column = prepared_block.columns.column(change.variable);
            residual.subtract(&column, change.new - change.old, total_weight);
        }
    }

    fn products(&self, pairs: &[Pair], block: &Block, params: &Params, local: &Local, out: &mut [f64]) {
        let Some(prepared_block) = &local.prepared_block else { return };
        if self.column_lanes.is_some() {
            return self.pack_columns(pairs, block, params, prepared_block, out);
        }
        let total_weight = prepared_block.columns.total_weight();
        for ((left, right), out) in pairs.iter().zip(out) {
            *out += product(
                &prepared_block.columns.column(*left),
                &prepared_block.columns.column(*right),
                total_weight,
            );
        }
    }

    /// Returns the number of sums that `survey` accumulates for the duality gap: x̃ᵀ r for every column, ‖r‖²
    /// and yᵀ r.
    fn survey_numbers(&self) -> usize {
        self.width + 2
    }

    /// Adds this block's part of the sums that the duality gap needs.
    fn survey(&self, block: &Block, params: &Params, local: &Local, out: &mut [f64]) {
        let Some(prepared_block) = &local.prepared_block else { return };
        let (range, lane) = (self.column_range(block.id as usize), block.id as usize);
        let residual = match self.column_lanes {
            Some(_) => by_columns::residual(params, self.rows),
            None => local.residual.view(),
        };
        let (products, residual_sums) = out.split_at_mut(self.width);
        for (column, product) in products[range].iter_mut().enumerate() {
            *product += residual.product(&prepared_block.columns.column(column as u32));
        }
        if self.contributes_target_sums(lane) {
            for (row, (unshifted, target)) in
                residual.unshifted.iter().zip(&prepared_block.target).enumerate()
            {
                let residual =
                    unshifted + residual.shift * prepared_block.columns.root_weights.get(row).unwrap_or(&1.0);
                residual_sums[0] += residual * residual;
                residual_sums[1] += residual * target;
            }
        }
    }

    /// Computes the duality gap from the sums of `survey` and adds it to `train`.
    fn judge(&self, sums: &[f64], params: &Params, train: &mut Sums) {
        let (products, &[residual_norm_squared, target_dot_residual]) = sums.split_at(self.width) else {
            return;
        };
        let penalty = Penalty::new(self.lambda(params), self.config.l1_ratio);
        let gap_terms =
            self.gap_terms(penalty, [residual_norm_squared, target_dot_residual], products, params);
        if (gap_terms.primal() + gap_terms.dual(penalty)).is_finite() {
            train.add("gaps", 1.0);
            train.add("gap", gap_terms.relative_gap(penalty));
        }
    }
}

#[cfg(test)]
mod tests;
