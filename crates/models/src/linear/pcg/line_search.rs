//! The line search: Newton's method on the slope, safeguarded by a bracket. It uses only the cached scores.

use super::Epoch;
use super::rows::Evaluate;
use dunlin::Result;
use dunlin_math::isa::run_at;

/// The search ends once at most this fraction of the initial slope remains. Conjugate directions need
/// accurate steps.
const MAX_REMAINING_SLOPE: f64 = 0.03;
/// After this many trials, the search takes the longest step that is known to be too short.
const MAX_TRIALS: usize = 40;
/// The maximum factor by which a step exceeds one that is too short, or falls below one that is too long.
const MAX_STEP_RATIO: f64 = 16.0;
/// The relative rounding error of the loss.
const RELATIVE_ROUNDING_ERROR: f64 = 1e-7;

/// The objective at one step along the direction.
#[derive(Clone, Debug)]
pub(super) struct Trial {
    pub(super) step: f64,
    /// C times the summed loss.
    pub(super) loss: f64,
    /// The objective minus the penalty at step 0, and its first two derivatives with respect to the step.
    objective: f64,
    slope: f64,
    curvature: f64,
    /// The first two derivatives of `loss` with respect to each output's intercept.
    pub(super) intercept_slopes: Vec<f64>,
    pub(super) total_curvatures: Vec<f64>,
}

impl Epoch<'_, '_> {
    /// Evaluates the objective at `step` and stores the rows' residuals and curvatures at that step.
    pub(super) fn evaluate(&mut self, step: f64) -> Result<Trial> {
        let super::Pcg { isa, objective, outputs, .. } = *self.solver;
        let mut lane_sums = Vec::new();
        for (index, (states, lane)) in self.rows.iter_mut().zip(&self.lanes).enumerate() {
            let mut lane_sum = vec![0.0; 3 + 2 * outputs];
            for (state, labels) in states.iter_mut().zip(self.group.labels(index)) {
                let sums = run_at(isa, Evaluate { state, labels, loss: objective.loss, outputs, step });
                lane_sum.iter_mut().zip(sums).for_each(|(total, sum)| *total += objective.c * sum);
            }
            lane_sum
                .extend([0, 1].map(|k| lane.iter().map(|output| output.penalty_products[k]).sum::<f64>()));
            lane_sums.push(lane_sum);
        }
        let sums = self.group.sum(&lane_sums)?;
        let (residuals, rest) = sums[3..].split_at(outputs);
        let (curvatures, products) = rest.split_at(outputs);
        let (mut weight_dot_direction, mut direction_norm_squared) = (products[0], products[1]);
        for shared in &self.shared_states {
            let scaled_direction = self.solver.intercept_coefficient() * shared.intercept_direction;
            weight_dot_direction += scaled_direction * shared.intercept;
            direction_norm_squared += scaled_direction * shared.intercept_direction;
        }
        Ok(Trial {
            step,
            loss: sums[0],
            objective: sums[0] + step * (weight_dot_direction + 0.5 * step * direction_norm_squared),
            slope: weight_dot_direction + step * direction_norm_squared - sums[1],
            curvature: direction_norm_squared + sums[2],
            intercept_slopes: residuals.iter().map(|sum| -sum).collect(),
            total_curvatures: curvatures.iter().map(|sum| sum.max(f64::MIN_POSITIVE)).collect(),
        })
    }

    /// Finds the step along the direction and applies it to the scores. Also returns the decrease of the objective.
    pub(super) fn move_scores(&mut self) -> Result<(Trial, f64)> {
        let start = self.evaluate(0.0)?;
        let (initial_objective, trial) = (start.objective, self.line_search(start)?);
        for rows in self.rows.iter_mut().flatten() {
            rows.scores
                .iter_mut()
                .zip(&rows.score_derivatives)
                .for_each(|(score, score_derivative)| *score += trial.step * score_derivative);
        }
        let decrease = initial_objective - trial.objective;
        Ok((trial, decrease))
    }

    /// Returns the step to take, which is the last one evaluated. It is 0 if the objective does not decrease
    /// along the direction.
    fn line_search(&mut self, start: Trial) -> Result<Trial> {
        if !start.slope.is_finite() {
            return Err(self.solver.divergence_error());
        }
        if start.slope >= 0.0 {
            return Ok(start);
        }
        let (mut trial, mut too_short_step, mut too_long_step) = (start.clone(), 0.0, f64::INFINITY);
        let mut previous_change = f64::INFINITY;
        for _ in 0..MAX_TRIALS {
            let newton_step = trial.step - trial.slope / trial.curvature;
            // Within a bracket, Newton's method must also make faster progress than bisection.
            let is_newton_acceptable = newton_step > too_short_step
                && newton_step < too_long_step
                && 2.0 * (newton_step - trial.step).abs() <= previous_change;
            let step = if too_long_step.is_infinite() {
                newton_step.min(MAX_STEP_RATIO * too_short_step.max(1.0))
            } else if is_newton_acceptable {
                newton_step
            } else if too_short_step > 0.0 {
                (too_short_step * too_long_step).sqrt()
            } else {
                too_long_step / MAX_STEP_RATIO
            };
            previous_change = (step - trial.step).abs();
            trial = self.evaluate(step)?;
            let is_lower =
                trial.slope <= 0.0 || trial.objective <= start.objective * (1.0 + RELATIVE_ROUNDING_ERROR);
            if is_lower && trial.slope.abs() <= -MAX_REMAINING_SLOPE * start.slope {
                return Ok(trial);
            }
            *(if trial.slope < 0.0 { &mut too_short_step } else { &mut too_long_step }) = step;
        }
        self.evaluate(too_short_step)
    }
}
