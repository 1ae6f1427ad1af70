//! Initialization: column statistics over all rows, and the centered and scaled columns of a block.

use super::columns::Columns;
use super::input::{self, PreparedBlock, targets};
use super::problem::Scale;
use super::{BLOCKS, COLUMN_SUMS, Config, Lasso, STATE, TARGET_SUM, moments, scheduled};
use dunlin::{Block, Error, Params, Result, Unit};
use dunlin_math::isa::Isa;
use std::ops::Range;

impl Lasso {
    /// Returns a block's sample weights, normalized to a mean of 1 over the dataset. The result is empty if
    /// the rows are unweighted.
    fn sample_weights(&self, block: &Block) -> Vec<f64> {
        block.weights().iter().map(|weight| f64::from(*weight) / self.mean_weight).collect()
    }

    /// Adds the block's column sums and target sum, in the first round of `begin`.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the block is invalid.
    pub(super) fn add_sums(&self, unit: &Unit, params: &mut Params) -> Result<()> {
        let range = self.column_range(unit.lane);
        input::check(unit.block, range.len())?;
        let mut squares = params.table_mut::<f64>(COLUMN_SUMS);
        let weights = self.sample_weights(unit.block);
        let sums = moments::sums(unit.block, &weights, range.len(), self.isa);
        if sums.iter().any(|sum| !sum.is_finite()) {
            input::check_values(unit.block, range.len())?;
        }
        range.clone().zip(&sums).for_each(|(column, sum)| squares.row_mut(column)[0] += sum);
        if self.schedules_columns() {
            scheduled::by_columns::count_stored_values(unit.block, range.start, range.len(), params);
        }
        let mut state = params.table_mut::<f64>(STATE);
        let targets = targets(unit.block).unwrap_or_default().iter().enumerate();
        let sum: f64 =
            targets.map(|(row, target)| weights.get(row).unwrap_or(&1.0) * f64::from(*target)).sum();
        state.row_mut(0)[TARGET_SUM] += if self.sums_targets(unit.lane) { sum } else { 0.0 };
        state.row_mut(0)[BLOCKS] += 1.0;
        Ok(())
    }

    /// Adds the block's centered sums of squares and products with the targets, in the second round of
    /// `begin`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the number of blocks differs from the number of lanes.
    pub(super) fn add_squares(&self, unit: &Unit, params: &mut Params) -> Result<()> {
        let blocks = params.table::<f64>(STATE).row(0)[BLOCKS];
        if blocks != unit.lanes as f64 {
            return Err(Error::Usage(format!(
                "lasso: {blocks} blocks for {} lanes; each lane needs exactly one block, so remove \
                 --blocks",
                unit.lanes
            )));
        }
        let range = self.column_range(unit.lane);
        let centers: Vec<f64> = range.clone().map(|column| self.scale(params, column).centre).collect();
        let targets = targets(unit.block).unwrap_or_default();
        let mut centered = self.centered_targets(targets, params);
        let weights = self.sample_weights(unit.block);
        centered.iter_mut().zip(&weights).for_each(|(centered, weight)| *centered *= weight);
        let [sums, products] = moments::squares(unit.block, &weights, &centers, &centered, self.isa);
        let mut squares = params.table_mut::<f64>(COLUMN_SUMS);
        for ((column, sum), product) in range.zip(&sums).zip(&products) {
            let row = squares.row_mut(column);
            (row[1], row[2]) = (row[1] + sum, row[2] + product);
        }
        if self.schedules_columns() && unit.lane == 0 {
            scheduled::by_columns::init_residual(&self.centered_targets(targets, params), params);
        }
        Ok(())
    }

    /// Returns the center and scale factor of a column. Requires the sums of all lanes.
    pub(super) fn scale(&self, params: &Params, column: usize) -> Scale {
        let Config { intercept, standardise, .. } = self.config;
        let row = params.table::<f64>(COLUMN_SUMS).row(column);
        Scale::new(self.rows, row[0], row[1], intercept, standardise)
    }

    /// Returns the centers and scale factors of all columns.
    pub(super) fn scales(&self, params: &Params) -> Vec<Scale> {
        let Config { intercept, standardise, .. } = self.config;
        let squares = params.table::<f64>(COLUMN_SUMS);
        let scale = |column: usize| {
            let row = squares.row(column);
            Scale::new(self.rows, row[0], row[1], intercept, standardise)
        };
        (0..self.width).map(scale).collect()
    }

    /// Returns the offset that is subtracted from every target.
    pub(super) fn target_center(&self, params: &Params) -> f64 {
        if !self.config.intercept {
            return 0.0;
        }
        params.table::<f64>(STATE).row(0)[TARGET_SUM] / self.rows.max(1) as f64
    }

    /// Returns the centered targets. A target within rounding error of the mean becomes 0, so that constant
    /// targets leave no residual.
    fn centered_targets(&self, targets: &[f32], params: &Params) -> Vec<f64> {
        let center = self.target_center(params);
        let residual =
            |target: f64| if (target - center).abs() <= 1e-13 * center.abs() { 0.0 } else { target - center };
        targets.iter().map(|target| residual(f64::from(*target))).collect()
    }

    /// Prepares a block for the solver, building its columns with `columns`.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the block has no rows with targets.
    pub(super) fn prepare_block(
        &self,
        block: &Block,
        params: &Params,
        range: Range<usize>,
        columns: impl FnOnce(&Block, &[Scale], Vec<f64>, Isa) -> Option<Columns>,
    ) -> Result<PreparedBlock> {
        let scales: Vec<Scale> = range.clone().map(|column| self.scale(params, column)).collect();
        let root_weights: Vec<f64> = self.sample_weights(block).iter().map(|weight| weight.sqrt()).collect();
        let columns = columns(block, &scales, root_weights, self.isa);
        let (Some(columns), Some(targets)) = (columns, targets(block)) else {
            return Err(Error::Data(format!("lasso: block {} has no rows with targets", block.id)));
        };
        let mut target = self.centered_targets(targets, params);
        target.iter_mut().zip(&columns.root_weights).for_each(|(target, root)| *target *= root);
        let squares = params.table::<f64>(COLUMN_SUMS);
        let norm = |(column, scale): (usize, &Scale)| {
            (squares.row(range.start + column)[1] / self.rows.max(1) as f64).sqrt() * scale.factor
        };
        let column_norms = scales.iter().enumerate().map(norm).collect();
        let product = |(column, scale): (usize, &Scale)| squares.row(range.start + column)[2] * scale.factor;
        let target_products = scales.iter().enumerate().map(product).collect();
        Ok(PreparedBlock {
            columns,
            target,
            all_columns: (0..range.len() as u32).collect(),
            scales,
            column_norms,
            target_products,
        })
    }
}
