//! Validates a data block, and computes residuals and column correlations from its raw values.

use super::columns::{Columns, Residual};
use super::moments;
use super::problem::{Point, Scale};
use super::working_set::WorkingSet;
use crate::linear::dot;
use dunlin::data::{Block, Contents};
use dunlin::{Error, Result};

/// Correlations above this fraction of the maximum are recomputed exactly, because rounding could change
/// their order.
const NEAR_MAX_FRACTION: f64 = 1.0 - 1e-3;

/// The centered and scaled columns and targets of a block.
#[derive(Clone, Debug)]
pub(super) struct PreparedBlock {
    pub(super) columns: Columns,
    /// The targets, centered if there is an intercept and multiplied by the root weights.
    pub(super) target: Vec<f64>,
    /// The indices of all columns of the block.
    pub(super) all_columns: Vec<u32>,
    /// The center and scale factor of every column.
    pub(super) scales: Vec<Scale>,
    /// The root mean square ‖x̃‖ / √n of every scaled column, over the rows of all lanes.
    pub(super) column_norms: Vec<f64>,
    /// The dot product of every scaled column with `target`, over the rows of all lanes.
    pub(super) target_products: Vec<f64>,
}

impl PreparedBlock {
    /// Returns x̃ᵀ r for the columns `indices`, together with ‖r‖² and yᵀ r, where r is the residual at the
    /// coefficients of `working_set`. Other columns with a zero coefficient get 0. `block` must be the block
    /// that `self` was built from.
    ///
    /// The duality gap depends on the residual, the correlations of active columns and the largest
    /// correlations. These are computed in double precision from the raw values, because the stored columns
    /// were rounded after scaling and would give the gap of a slightly different problem.
    pub(super) fn correlations(
        &self,
        block: &Block,
        working_set: &WorkingSet,
        indices: &[u32],
    ) -> (Vec<f64>, Point) {
        if !self.columns.is_fully_loaded() && working_set.nonzeros() == 0 {
            // All coefficients are zero, so the residual equals the targets. Only a run with a single lane
            // defers loading, so this block has all rows and the precomputed products apply.
            return (self.target_products.clone(), self.gap_terms(&self.target));
        }
        let residual = Residual::new(self.residual(block, working_set));
        let active = working_set.iter().filter(|(_, weight)| *weight != 0.0).map(|(column, _)| column);
        let correlations = self.correlations_with(block, &residual, indices, active);
        (correlations, self.gap_terms(&residual.values))
    }

    /// Returns ‖r‖² and yᵀ r for a residual r.
    pub(super) fn gap_terms(&self, residual: &[f64]) -> Point {
        let residual_sums = [dot(residual, residual), dot(&self.target, residual)];
        Point::from_residual_sums(self.target.len() as f64, residual_sums)
    }

    /// Returns x̃ᵀ r for the columns `indices`. The largest values and those of the `active` columns are
    /// exact. Columns in neither set get 0.
    pub(super) fn correlations_with(
        &self,
        block: &Block,
        residual: &Residual,
        indices: &[u32],
        active: impl Iterator<Item = u32>,
    ) -> Vec<f64> {
        if !self.columns.is_fully_loaded() {
            return self.correlations_by_rows(block, &residual.values, indices);
        }
        let mut correlations = vec![0.0; self.all_columns.len()];
        if indices.len() == self.all_columns.len() {
            self.columns.products(indices, residual, &mut correlations);
        } else {
            let mut products = vec![0.0; indices.len()];
            self.columns.products(indices, residual, &mut products);
            indices
                .iter()
                .zip(products)
                .for_each(|(column, product)| correlations[*column as usize] = product);
        }
        let max = correlations.iter().fold(0.0f64, |max, c| max.max(c.abs()));
        let mut exact_columns: Vec<u32> = indices
            .iter()
            .copied()
            .filter(|column| correlations[*column as usize].abs() >= NEAR_MAX_FRACTION * max)
            .collect();
        exact_columns.extend(active);
        exact_columns.sort_unstable();
        exact_columns.dedup();
        let exact_products = self.products(block, &exact_columns, &residual.values);
        exact_columns
            .iter()
            .zip(exact_products)
            .for_each(|(column, exact_product)| correlations[*column as usize] = exact_product);
        correlations
    }

    /// Returns x̃ᵀ r for the columns `indices` and 0 for the others, computed in double precision from the
    /// raw values.
    fn correlations_by_rows(&self, block: &Block, residual: &[f64], indices: &[u32]) -> Vec<f64> {
        if indices.len() < self.all_columns.len() {
            let mut correlations = vec![0.0; self.all_columns.len()];
            let products = self.products(block, indices, residual);
            indices
                .iter()
                .zip(products)
                .for_each(|(column, product)| correlations[*column as usize] = product);
            return correlations;
        }
        let root_weights = &self.columns.root_weights;
        let weighted: Vec<f64> =
            residual.iter().zip(root_weights).map(|(value, root_weight)| value * root_weight).collect();
        let vector = if root_weights.is_empty() { residual } else { &weighted };
        let total: f64 = vector.iter().sum();
        let sums = moments::column_dots(block, vector, self.all_columns.len(), self.columns.isa);
        let center_and_scale = |(sum, scale): (f64, &Scale)| (sum - scale.centre * total) * scale.factor;
        sums.into_iter().zip(&self.scales).map(center_and_scale).collect()
    }

    /// Returns the residual at the coefficients of `working_set`, computed from the raw values.
    fn residual(&self, block: &Block, working_set: &WorkingSet) -> Vec<f64> {
        let root_weights = &self.columns.root_weights;
        // With sample weights, first compute the negated predictions, then multiply them by the root weights
        // and add the targets.
        let mut residual =
            if root_weights.is_empty() { self.target.clone() } else { vec![0.0; self.target.len()] };
        let weights = working_set.iter().filter(|(_, weight)| *weight != 0.0);
        let weights: Vec<(u32, f64)> =
            weights.map(|(column, weight)| (column, weight * self.scales[column as usize].factor)).collect();
        let shift: f64 = weights
            .iter()
            .map(|(column, coefficient)| coefficient * self.scales[*column as usize].centre)
            .sum();
        match &block.contents {
            Contents::Dense(rows) => {
                for (residual, row) in residual.iter_mut().zip(rows.values.chunks_exact(rows.width.max(1))) {
                    let sum: f64 = weights
                        .iter()
                        .map(|(column, coefficient)| coefficient * f64::from(row[*column as usize]))
                        .sum();
                    *residual -= sum - shift;
                }
            }
            Contents::Sparse(_) => {
                let mut dense_coefficients = vec![0.0; self.scales.len()];
                weights
                    .iter()
                    .for_each(|(column, coefficient)| dense_coefficients[*column as usize] = *coefficient);
                residual.iter_mut().for_each(|residual| *residual += shift);
                for_each_value(block, |row, column, value| {
                    residual[row] -= dense_coefficients[column] * value
                });
            }
            _ => {}
        }
        for ((residual, target), root_weight) in residual.iter_mut().zip(&self.target).zip(root_weights) {
            *residual = root_weight.mul_add(*residual, *target);
        }
        residual
    }

    /// Returns the dot products of the scaled columns `indices` with `vector`, computed from the raw values.
    fn products(&self, block: &Block, indices: &[u32], vector: &[f64]) -> Vec<f64> {
        let root_weights = &self.columns.root_weights;
        let weighted: Vec<f64> =
            vector.iter().zip(root_weights).map(|(value, root_weight)| value * root_weight).collect();
        let vector = if root_weights.is_empty() { vector } else { &weighted };
        let mut sums = vec![0.0; indices.len()];
        match &block.contents {
            Contents::Dense(rows) => {
                for (row_value, row) in vector.iter().zip(rows.values.chunks_exact(rows.width.max(1))) {
                    for (sum, column) in sums.iter_mut().zip(indices) {
                        *sum += row_value * f64::from(row[*column as usize]);
                    }
                }
            }
            Contents::Sparse(_) => {
                let mut position_of_column = vec![usize::MAX; self.scales.len()];
                indices
                    .iter()
                    .enumerate()
                    .for_each(|(position, column)| position_of_column[*column as usize] = position);
                for_each_value(block, |row, column, value| {
                    if let Some(sum) = sums.get_mut(position_of_column[column]) {
                        *sum += vector[row] * value;
                    }
                });
            }
            _ => {}
        }
        let total: f64 = vector.iter().sum();
        let scales = indices.iter().map(|column| self.scales[*column as usize]);
        sums.into_iter().zip(scales).map(|(sum, scale)| (sum - scale.centre * total) * scale.factor).collect()
    }
}

/// Returns a block's targets, or `None` unless every row has one.
pub(super) fn targets(block: &Block) -> Option<&[f32]> {
    let targets = match &block.contents {
        Contents::Dense(rows) => &rows.targets,
        Contents::Sparse(rows) => &rows.targets,
        _ => return None,
    };
    (targets.len() == block.rows()).then_some(targets)
}

/// Calls `visit(row, column, value)` for every nonzero dense value or stored sparse value of the block.
pub(super) fn for_each_value(block: &Block, mut visit: impl FnMut(usize, usize, f64)) {
    match &block.contents {
        Contents::Dense(rows) => {
            for (row, values) in rows.values.chunks_exact(rows.width.max(1)).enumerate() {
                for (column, value) in values.iter().enumerate().filter(|(_, value)| **value != 0.0) {
                    visit(row, column, f64::from(*value));
                }
            }
        }
        Contents::Sparse(rows) => {
            for row in 0..rows.offsets.len().saturating_sub(1) {
                for index in rows.offsets[row] as usize..rows.offsets[row + 1] as usize {
                    visit(row, rows.columns[index] as usize, f64::from(rows.values[index]));
                }
            }
        }
        _ => {}
    }
}

/// Returns the raw values of the columns `indices` over all rows of `block`.
pub(super) fn gather(block: &Block, indices: &[u32], width: usize) -> Vec<Vec<f32>> {
    let mut positions = vec![usize::MAX; width];
    indices.iter().enumerate().for_each(|(index, column)| positions[*column as usize] = index);
    let mut gathered = vec![vec![0.0f32; block.rows()]; indices.len()];
    for_each_value(block, |row, column, value| {
        if let Some(values) = gathered.get_mut(positions[column]) {
            values[row] = value as f32;
        }
    });
    gathered
}

/// Rejects missing or non-finite targets, non-finite sparse values and out-of-range columns. The caller runs
/// [`check_values`] on dense rows only if their sums are not finite.
pub(super) fn check(block: &Block, width: usize) -> Result<()> {
    let Some(targets) = targets(block) else {
        let (first_row, end) = (block.first_row, block.end_row);
        return Err(Error::Data(format!("lasso: rows {first_row}..{end} have no targets")));
    };
    let first_row = block.first_row;
    if let Some(row) = targets.iter().position(|target| !target.is_finite()) {
        let target = targets[row];
        let row = first_row + row;
        return Err(Error::Data(format!("lasso: row {row}: target {target}; it must be a finite number")));
    }
    if let Contents::Dense(rows) = &block.contents
        && rows.width != width
    {
        let (actual, expected) = (rows.width, width);
        return Err(Error::Data(format!(
            "lasso: a block has {actual} columns, but the dataset has {expected}"
        )));
    }
    if block.contents.is_dense() { Ok(()) } else { check_values(block, width) }
}

/// Rejects non-finite values and out-of-range columns.
pub(super) fn check_values(block: &Block, width: usize) -> Result<()> {
    let (first_row, mut invalid) = (block.first_row, None);
    for_each_value(block, |row, column, value| {
        if column >= width || !value.is_finite() {
            invalid = Some((first_row + row, column, value));
        }
    });
    match invalid {
        None => Ok(()),
        Some((row, column, value)) => Err(Error::Data(format!(
            "lasso: row {row}, column {column} of {} (from 0): value {value}; values must be finite and \
             columns must be in range",
            width
        ))),
    }
}
