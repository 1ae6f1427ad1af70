//! The line search: Newton's method on the slope, safeguarded by a bracket. It uses only the cached scores.

use super::{Epoch, RowState};
use crate::logistic::kernel::Losses;
use dunlin::Result;
use dunlin_math::isa::{Kernel, run_at};

/// The search ends once at most this fraction of the initial slope remains. Conjugate directions need accurate
/// steps.
const MAX_REMAINING_SLOPE: f64 = 0.03;
/// After this many trials, the search takes the longest step that is known to be too short.
const MAX_TRIALS: usize = 40;
/// The maximum factor by which a step exceeds one that is too short, or falls below one that is too long.
const MAX_GROWTH: f64 = 16.0;
/// The relative rounding error of the loss.
const ROUNDING: f64 = 1e-7;

/// The objective at one step along the direction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trial {
    pub(super) step: f64,
    /// C times the summed loss.
    pub(super) loss: f64,
    /// The objective minus the penalty at step 0, and its first two derivatives by the step.
    value: f64,
    slope: f64,
    curvature: f64,
    /// The first two derivatives of `loss` by the intercept.
    pub(super) intercept_slope: f64,
    pub(super) total_curvature: f64,
}

/// A kernel that sets the rows' residuals r and curvatures h at a step. With u as the rows' rates, it returns
/// the loss, Σ r u, Σ h u², Σ r and Σ h.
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
        let Evaluate { state: RowState { scores, rates, residuals, curvatures }, classes, weights, step } =
            self;
        residuals.resize(scores.len(), 0.0);
        curvatures.resize(scores.len(), 0.0);
        for ((margin, score), rate) in residuals.iter_mut().zip(&*scores).zip(&*rates) {
            *margin = (score + step * rate) as f32;
        }
        let mut sums =
            [Losses { margins: residuals, classes, weights, curvatures }.run(), 0.0, 0.0, 0.0, 0.0];
        for ((residual, curvature), rate) in residuals.iter().zip(&*curvatures).zip(&*rates) {
            let (residual, curvature) = (f64::from(*residual), f64::from(*curvature));
            sums[1] += residual * rate;
            sums[2] += curvature * rate * rate;
            sums[3] += residual;
            sums[4] += curvature;
        }
        sums
    }
}

impl Epoch<'_, '_> {
    /// Evaluates `step`, and leaves the rows' residuals and curvatures there.
    pub(super) fn evaluate(&mut self, step: f64) -> Result<Trial> {
        let (isa, c) = (self.solver.isa, self.solver.objective.c);
        let mut parts = Vec::new();
        for (index, (states, lane)) in self.rows.iter_mut().zip(&self.lanes).enumerate() {
            let mut part = [&[0.0; 5][..], &lane.penalty_products].concat();
            for (state, block) in states.iter_mut().zip(self.group.labels(index)) {
                let sums =
                    run_at(isa, Evaluate { state, classes: block.classes(), weights: block.weights(), step });
                part.iter_mut().zip(sums).for_each(|(total, sum)| *total += c * sum);
            }
            parts.push(part);
        }
        let sums = self.group.sum(&parts)?;
        let scaled_direction = self.solver.intercept_coefficient() * self.search.intercept_direction;
        let product = sums[5] + scaled_direction * self.search.intercept;
        let square = sums[6] + scaled_direction * self.search.intercept_direction;
        Ok(Trial {
            step,
            loss: sums[0],
            value: sums[0] + step * (product + 0.5 * step * square),
            slope: product + step * square - sums[1],
            curvature: square + sums[2],
            intercept_slope: -sums[3],
            total_curvature: sums[4].max(f64::MIN_POSITIVE),
        })
    }

    /// Returns the step to take, which is the last one evaluated. It is 0 if the objective does not decrease
    /// along the direction.
    pub(super) fn search_line(&mut self) -> Result<Trial> {
        let start = self.evaluate(0.0)?;
        if !start.slope.is_finite() {
            return Err(self.solver.diverged());
        }
        if start.slope >= 0.0 {
            return Ok(start);
        }
        let (mut trial, mut too_short, mut too_long) = (start, 0.0, f64::INFINITY);
        let mut last_move = f64::INFINITY;
        for _ in 0..MAX_TRIALS {
            let newton = trial.step - trial.slope / trial.curvature;
            // Within a bracket, Newton's method must also make faster progress than bisection.
            let is_useful =
                newton > too_short && newton < too_long && 2.0 * (newton - trial.step).abs() <= last_move;
            let step = if too_long.is_infinite() {
                newton.min(MAX_GROWTH * too_short.max(1.0))
            } else if is_useful {
                newton
            } else if too_short > 0.0 {
                (too_short * too_long).sqrt()
            } else {
                too_long / MAX_GROWTH
            };
            last_move = (step - trial.step).abs();
            trial = self.evaluate(step)?;
            let is_lower = trial.slope <= 0.0 || trial.value <= start.value * (1.0 + ROUNDING);
            if is_lower && trial.slope.abs() <= -MAX_REMAINING_SLOPE * start.slope {
                return Ok(trial);
            }
            *(if trial.slope < 0.0 { &mut too_short } else { &mut too_long }) = step;
        }
        self.evaluate(too_short)
    }
}
