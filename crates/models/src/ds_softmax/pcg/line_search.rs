//! A line search that evaluates all its trial steps in one ring pass, that is, in one rotation of the class
//! blocks through all lanes.

use bytemuck::{Pod, Zeroable};

/// Number of trial steps, including 0.
pub(super) const TRIAL_STEPS: usize = 8;

/// The trial steps relative to the expected one, spaced closely enough to keep the directions conjugate.
const NARROW_STEP_FACTORS: [f32; TRIAL_STEPS] = [0.0, 0.35, 0.55, 0.75, 1.0, 1.33, 1.8, 2.8];
/// The relative trial steps after a restart, when little is known about the best step.
const WIDE_STEP_FACTORS: [f32; TRIAL_STEPS] = [0.0, 0.125, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0];

/// The maximum factor by which the expected step shrinks after a search in which every step was too long.
const MAX_SHRINKAGE: f64 = 256.0;
/// A lower limit on the expected step, which keeps it from underflowing once only rounding errors remain.
const MIN_STEP: f64 = 1e-20;

/// The objective, up to a constant, and its slope at each trial step.
#[repr(C)]
#[derive(Clone, Copy, Pod, Zeroable)]
pub(super) struct LineSamples {
    pub(super) values: [f64; TRIAL_STEPS],
    pub(super) slopes: [f64; TRIAL_STEPS],
}

impl LineSamples {
    /// Returns the index of the step with the lowest finite objective, or 0 if there is none.
    pub(super) fn argmin_objective(&self) -> usize {
        let finite = (0..TRIAL_STEPS).filter(|trial| self.values[*trial].is_finite());
        finite.min_by(|a, b| self.values[*a].total_cmp(&self.values[*b])).unwrap_or(0)
    }

    /// Adds the change in the penalty at each of `steps`. For weights w and direction d,
    /// `weight_dot_direction` is w·d and `direction_norm_squared` is d·d.
    pub(super) fn add_penalty(
        &mut self,
        steps: [f32; TRIAL_STEPS],
        weight_dot_direction: f64,
        direction_norm_squared: f64,
    ) {
        for (trial, step) in steps.map(f64::from).into_iter().enumerate() {
            self.values[trial] += step * (weight_dot_direction + 0.5 * step * direction_norm_squared);
            self.slopes[trial] += weight_dot_direction + step * direction_norm_squared;
        }
    }
}

/// The parameters of a line search.
#[repr(C)]
#[derive(Clone, Copy, Pod, Zeroable)]
pub(super) struct Search {
    /// The expected step length, of which the trial steps are multiples.
    expected_step: f64,
    /// 1 if the previous direction is discarded, otherwise 0.
    restart: f64,
}

impl Search {
    /// The first search. The preconditioner ignores correlations, so steps tend to be below 1.
    pub(super) const FIRST: Search = Search { expected_step: 0.25, restart: 1.0 };

    /// The search along the negated weights, whose longest step reaches zero.
    pub(super) const TOWARD_ZERO: Search =
        Search { expected_step: 1.0 / WIDE_STEP_FACTORS[TRIAL_STEPS - 1] as f64, restart: 1.0 };

    pub(super) fn is_restart(&self) -> bool {
        self.restart != 0.0
    }

    /// Returns the trial steps in increasing order.
    pub(super) fn steps(&self) -> [f32; TRIAL_STEPS] {
        (if self.is_restart() { WIDE_STEP_FACTORS } else { NARROW_STEP_FACTORS })
            .map(|factor| factor * self.expected_step as f32)
    }

    /// Returns the index of the step to take, and the next search.
    ///
    /// Of the steps that lower the objective, this takes the one with the flattest slope. By convexity, a
    /// negative slope proves a decrease even if it is too small to show in the values. Without such a step,
    /// the weights stay unchanged and the method restarts with shorter steps.
    pub(super) fn choose(&self, line: &LineSamples) -> (usize, Search) {
        let LineSamples { values, slopes } = line;
        let is_finite = |trial: &usize| values[*trial].is_finite() && slopes[*trial].is_finite();
        let is_lower = |trial: &usize| slopes[*trial] < 0.0 || values[*trial] < values[0];
        let candidates = (1..TRIAL_STEPS).rev().filter(is_finite).filter(is_lower);
        let step_index = candidates.min_by(|a, b| slopes[*a].abs().total_cmp(&slopes[*b].abs())).unwrap_or(0);
        let steps = self.steps().map(f64::from);
        let expected_step = match (0..TRIAL_STEPS).find(|trial| !(is_finite(trial) && slopes[*trial] < 0.0)) {
            // The objective does not decrease along the direction, so this search reveals nothing about the
            // best step length.
            Some(0) => self.expected_step,
            Some(first_ascending) => {
                let fraction =
                    slopes[first_ascending - 1] / (slopes[first_ascending - 1] - slopes[first_ascending]);
                let root = steps[first_ascending - 1]
                    + fraction * (steps[first_ascending] - steps[first_ascending - 1]);
                // `max` also replaces NaN.
                let root = root.max(steps[first_ascending - 1]).max(self.expected_step / MAX_SHRINKAGE);
                // The best step length oscillates between iterations, so it is smoothed by a geometric mean.
                if self.is_restart() || step_index == 0 { root } else { (root * self.expected_step).sqrt() }
            }
            None => steps[TRIAL_STEPS - 1],
        };
        (
            step_index,
            Search { expected_step: expected_step.max(MIN_STEP), restart: f64::from(step_index == 0) },
        )
    }
}
