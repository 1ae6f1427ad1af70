//! The line search: Newton's method on the slope, safeguarded by a bracket. It uses only the cached scores.

use super::{Epoch, RowState};
use crate::logistic::kernel::Losses;
use dunlin::Result;
use dunlin_math::isa::{Kernel, run_at};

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
#[derive(Clone, Copy, Debug)]
pub(super) struct Trial {
    pub(super) step: f64,
    /// C times the summed loss.
    pub(super) loss: f64,
    /// The objective minus the penalty at step 0, and its first two derivatives with respect to the step.
    objective: f64,
    slope: f64,
    curvature: f64,
    /// The first two derivatives of `loss` with respect to the intercept.
    pub(super) intercept_slope: f64,
    pub(super) total_curvature: f64,
}

/// A kernel that sets the rows' residuals r and curvatures h at a step. With u as the derivatives of the
/// scores, it returns the loss, Σ r u, Σ h u², Σ r and Σ h.
struct Evaluate<'a> {
    state: &'a mut RowState,
    classes: &'a [u32],
    weights: &'a [f32],
    step: f64,
}

impl Kernel for Evaluate<'_> {
    type Out = [f64; 5];

    #[inline(always)]
    fn run(self) -> [f64; 5] {
        let Evaluate {
            state: RowState { scores, score_derivatives, residuals, curvatures },
            classes,
            weights,
            step,
        } = self;
        residuals.resize(scores.len(), 0.0);
        curvatures.resize(scores.len(), 0.0);
        for ((margin, score), score_derivative) in residuals.iter_mut().zip(&*scores).zip(&*score_derivatives)
        {
            *margin = (score + step * score_derivative) as f32;
        }
        let mut sums =
            [Losses { margins: residuals, classes, weights, curvatures }.run(), 0.0, 0.0, 0.0, 0.0];
        for ((residual, curvature), score_derivative) in
            residuals.iter().zip(&*curvatures).zip(&*score_derivatives)
        {
            let (residual, curvature) = (f64::from(*residual), f64::from(*curvature));
            sums[1] += residual * score_derivative;
            sums[2] += curvature * score_derivative * score_derivative;
            sums[3] += residual;
            sums[4] += curvature;
        }
        sums
    }
}

impl Epoch<'_, '_> {
    /// Evaluates the objective at `step` and stores the rows' residuals and curvatures at that step.
    pub(super) fn evaluate(&mut self, step: f64) -> Result<Trial> {
        let (isa, c) = (self.solver.isa, self.solver.objective.c);
        let mut lane_sums = Vec::new();
        for (index, (states, lane)) in self.rows.iter_mut().zip(&self.lanes).enumerate() {
            let mut lane_sum = [&[0.0; 5][..], &lane.penalty_products].concat();
            for (state, block) in states.iter_mut().zip(self.group.labels(index)) {
                let sums =
                    run_at(isa, Evaluate { state, classes: block.classes(), weights: block.weights(), step });
                lane_sum.iter_mut().zip(sums).for_each(|(total, sum)| *total += c * sum);
            }
            lane_sums.push(lane_sum);
        }
        let sums = self.group.sum(&lane_sums)?;
        let scaled_direction = self.solver.intercept_coefficient() * self.shared_state.intercept_direction;
        let weight_dot_direction = sums[5] + scaled_direction * self.shared_state.intercept;
        let direction_norm_squared = sums[6] + scaled_direction * self.shared_state.intercept_direction;
        Ok(Trial {
            step,
            loss: sums[0],
            objective: sums[0] + step * (weight_dot_direction + 0.5 * step * direction_norm_squared),
            slope: weight_dot_direction + step * direction_norm_squared - sums[1],
            curvature: direction_norm_squared + sums[2],
            intercept_slope: -sums[3],
            total_curvature: sums[4].max(f64::MIN_POSITIVE),
        })
    }

    /// Returns the step to take, which is the last one evaluated. It is 0 if the objective does not decrease
    /// along the direction.
    pub(super) fn line_search(&mut self) -> Result<Trial> {
        let start = self.evaluate(0.0)?;
        if !start.slope.is_finite() {
            return Err(self.solver.divergence_error());
        }
        if start.slope >= 0.0 {
            return Ok(start);
        }
        let (mut trial, mut too_short_step, mut too_long_step) = (start, 0.0, f64::INFINITY);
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
