//! Proximal gradient descent ([`proximal`](crate::proximal)) for the squared loss. The weights apply to the
//! scaled columns, and the loss is half the mean squared residual.

use super::columns::Columns;
use super::input::PreparedBlock;
use super::{
    COEFFICIENTS, CORRELATIONS, HAS_GAP, INTERCEPT, LAMBDA, Lasso, Local, PRODUCTS, RESIDUAL_SUMS, STATE,
};
use crate::lasso::columns::Residual;
use crate::penalty::Penalty;
use crate::proximal::{self, BOUND_SUMS, Problem, Rows, Tables};
use dunlin::{Params, Result, Unit};

/// The initialization round (call of `begin`) in which the power iteration starts. The earlier rounds compute
/// the column statistics.
pub(super) const FIRST_POWER_CLOCK: usize = 2;

impl Problem for Lasso {
    fn weight_count(&self) -> usize {
        self.width
    }

    fn loss_scale(&self) -> f64 {
        1.0 / self.rows.max(1) as f64
    }

    fn penalty(&self, params: &Params) -> Penalty {
        Penalty::new(params.table::<f64>(STATE).row(0)[LAMBDA], self.config.l1_ratio)
    }

    fn max_delay(&self) -> u64 {
        self.max_delay
    }

    fn tables(&self) -> Tables {
        Tables { gradient: CORRELATIONS, power_vectors: PRODUCTS, bound_sums: (STATE, RESIDUAL_SUMS) }
    }

    fn weight(&self, params: &Params, index: usize) -> f64 {
        let (unscaled, factor) =
            (params.table::<f64>(COEFFICIENTS).row(index)[0], self.scale(params, index).factor);
        if factor > 0.0 { unscaled / factor } else { 0.0 }
    }

    fn set_weight(&self, params: &mut Params, index: usize, weight: f64) {
        let scale = self.scale(params, index);
        let (unscaled, new_unscaled) =
            (params.table::<f64>(COEFFICIENTS).row(index)[0], weight * scale.factor);
        if new_unscaled != unscaled {
            params.table_mut::<f64>(COEFFICIENTS).row_mut(index)[0] = new_unscaled;
            params.table_mut::<f64>(INTERCEPT).row_mut(0)[0] -= scale.centre * (new_unscaled - unscaled);
        }
    }
}

impl Rows for &PreparedBlock {
    const MAX_CURVATURE: f64 = 1.0;

    fn scores(&mut self, weights: &[f64]) -> Vec<f64> {
        let zeros = vec![0.0; self.target.len()];
        let residual = self.columns.residual(&zeros, (0..).zip(weights.iter().copied()));
        residual.values.into_iter().map(|residual| -residual).collect()
    }

    /// Replaces `scores` with the residual r, and returns ‖r‖² and yᵀ r.
    fn negative_derivatives(&self, scores: &mut [f64]) -> [f64; BOUND_SUMS] {
        let mut sums = [0.0; BOUND_SUMS];
        for (score, target) in scores.iter_mut().zip(&self.target) {
            *score = target - *score;
            sums = [sums[0] + *score * *score, sums[1] + target * *score];
        }
        sums
    }

    fn transpose_multiply(&mut self, vector: Vec<f64>, out: &mut [f64]) {
        self.columns.products(&self.all_columns, &Residual::new(vector), out);
    }
}

/// Runs a round of `begin` after the column statistics are known: sets the initial intercept and λ, and
/// advances the power iteration.
pub(super) fn begin(model: &Lasso, unit: &Unit, params: &mut Params, local: &mut Local) -> Result<()> {
    if unit.epoch == FIRST_POWER_CLOCK && unit.lane == 0 {
        let (lambda, target_center) = (model.lambda(params), model.target_center(params));
        params.table_mut::<f64>(INTERCEPT).row_mut(0)[0] = target_center;
        params.table_mut::<f64>(STATE).row_mut(0)[LAMBDA] = lambda;
    }
    let prepared_block = match local.prepared_block.take() {
        Some(prepared_block) => prepared_block,
        None => model.prepare_block(unit.block, params, model.column_range(unit.lane), Columns::new)?,
    };
    proximal::power_iteration(model, unit, params, &mut &prepared_block, FIRST_POWER_CLOCK);
    local.prepared_block = Some(prepared_block);
    Ok(())
}

/// Runs one clock of one lane.
pub(super) fn step(model: &Lasso, unit: &Unit, params: &mut Params, local: &mut Local) {
    let Local { prepared_block: Some(prepared_block), proximal_state, .. } = local else { return };
    proximal_state.step(model, unit, params, &mut &*prepared_block, FIRST_POWER_CLOCK);
    if unit.lane == 0 {
        params.table_mut::<f64>(STATE).row_mut(0)[HAS_GAP] = 1.0;
    }
}

#[cfg(test)]
mod tests;
