//! Minimization over unpenalized intercepts, which needs only the cached scores.
//!
//! The convergence test is quadratic in the gradient of the weights, but only linear in that of an unpenalized intercept (see
//! `linear/plbfgs/bound.rs`). Unless that part is close to zero, it keeps the gap open long after the objective has converged.
//! Moving the intercepts makes the directions less conjugate, which slows down ill-conditioned problems, so it is left to the end.

use super::line_search::Trial;
use super::{Epoch, OutputState, SharedState};
use crate::linear::plbfgs::{Loss, MAX_SCORE_CHANGE};
use dunlin::Result;

/// The intercepts are refitted only once a step decreases the objective by at most this fraction.
const MAX_RELATIVE_DECREASE: f64 = 1e-3;
/// The weights' part of the gap before that step must also be within the tolerance, or at most this multiple of the decrease.
const MAX_GAP_RATIO: f64 = 10.0;
/// The maximum number of line searches per iteration.
const MAX_ROUNDS: usize = 3;

impl Epoch<'_, '_> {
    /// Moves the intercepts toward their optimum after the step of `trial`, until their part of the gap is below the step's
    /// `decrease` of the objective. Returns that trial with the loss and the derivatives at the new intercepts.
    pub(super) fn refit_intercepts(&mut self, mut trial: Trial, decrease: f64) -> Result<Trial> {
        let is_close = |trial: &Trial| {
            MAX_SCORE_CHANGE * trial.intercept_slopes.iter().map(|slope| slope.abs()).sum::<f64>() <= decrease
        };
        if !self.solver.objective.bias.may_be_unpenalized()
            || is_close(&trial)
            || !self.are_weights_nearly_optimal(&trial, decrease)?
        {
            return Ok(trial);
        }
        // The weights stay fixed. These products are computed again with the next direction.
        self.lanes
            .iter_mut()
            .flat_map(|lane| lane.iter_mut())
            .for_each(|state| state.penalty_products = [0.0; 2]);
        let weight_trial = trial.clone();
        for _ in 0..MAX_ROUNDS {
            let direction = self.newton_direction(&trial);
            for rows in self.rows.iter_mut().flatten() {
                let derivatives = rows.score_derivatives.iter_mut();
                derivatives
                    .zip(direction.iter().cycle())
                    .for_each(|(derivative, entry)| *derivative = *entry);
            }
            (trial, _) = self.move_scores()?;
            for (output, (shared, entry)) in self.shared_states.iter_mut().zip(direction).enumerate() {
                shared.intercept += trial.step(output) * entry;
            }
            if is_close(&trial) {
                break;
            }
        }
        Ok(trial.with_steps_of(weight_trial))
    }

    /// Returns whether the weights may pass the convergence test after the step of `trial`.
    fn are_weights_nearly_optimal(&mut self, trial: &Trial, decrease: f64) -> Result<bool> {
        let objective = trial.loss + self.shared_states.iter().map(|shared| shared.penalty).sum::<f64>();
        if decrease > MAX_RELATIVE_DECREASE * objective {
            return Ok(false);
        }
        let output_gap = |(state, shared): (&OutputState, &SharedState)| {
            state.features.iter().map(|feature| feature.max_decrease(shared.intercept_gradient)).sum::<f64>()
        };
        let [gap] = self
            .group
            .sum_each(|lane, _| [self.lanes[lane].iter().zip(&self.shared_states).map(output_gap).sum()])?;
        Ok(gap <= (self.solver.tolerance * objective).max(MAX_GAP_RATIO * decrease))
    }

    /// Returns a Newton step for each intercept on its own. Under softmax, they sum to zero, because their mean has no effect.
    fn newton_direction(&self, trial: &Trial) -> Vec<f64> {
        let newton_step = |(slope, curvature): (&f64, &f64)| {
            (-slope / curvature).clamp(-MAX_SCORE_CHANGE, MAX_SCORE_CHANGE)
        };
        let mut direction: Vec<f64> =
            trial.intercept_slopes.iter().zip(&trial.total_curvatures).map(newton_step).collect();
        if self.solver.objective.loss == Loss::Softmax {
            let mean = direction.iter().sum::<f64>() / direction.len() as f64;
            direction.iter_mut().for_each(|entry| *entry -= mean);
        }
        direction
    }
}
