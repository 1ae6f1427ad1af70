//! A line search that evaluates all its trial steps in one lap, that is, in one rotation of the class blocks
//! through all lanes.

use bytemuck::{Pod, Zeroable};

/// Number of trial steps, including 0.
pub(super) const STEPS: usize = 8;

/// The trial steps relative to the expected one, spaced closely enough to keep the directions conjugate.
const NARROW_STEP_FACTORS: [f32; STEPS] = [0.0, 0.35, 0.55, 0.75, 1.0, 1.33, 1.8, 2.8];
/// The relative trial steps after a restart, when little is known about the best step.
const WIDE_STEP_FACTORS: [f32; STEPS] = [0.0, 0.125, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0];

/// The maximum factor by which the expected step shrinks after a search in which every step was too long.
const MAX_SHRINKAGE: f64 = 256.0;
/// A lower limit on the expected step, which keeps it from underflowing once only rounding errors remain.
const MIN_STEP: f64 = 1e-20;

/// The objective, up to a constant, and its slope at each trial step.
#[repr(C)]
#[derive(Clone, Copy, Pod, Zeroable)]
pub(super) struct Line {
    pub(super) values: [f64; STEPS],
    pub(super) slopes: [f64; STEPS],
}

impl Line {
    /// Returns the index of the step with the lowest finite objective, or 0 if there is none.
    pub(super) fn lowest(&self) -> usize {
        let finite = (0..STEPS).filter(|trial| self.values[*trial].is_finite());
        finite.min_by(|a, b| self.values[*a].total_cmp(&self.values[*b])).unwrap_or(0)
    }

    /// Adds the change in the penalty at each of `steps`. For weights w and direction d, `product` is w·d and
    /// `square` is d·d.
    pub(super) fn add_penalty(&mut self, steps: [f32; STEPS], product: f64, square: f64) {
        for (trial, step) in steps.map(f64::from).into_iter().enumerate() {
            self.values[trial] += step * (product + 0.5 * step * square);
            self.slopes[trial] += product + step * square;
        }
    }
}

/// The parameters of a line search.
#[repr(C)]
#[derive(Clone, Copy, Pod, Zeroable)]
pub(super) struct Search {
    /// The expected step length, of which the trial steps are multiples.
    scale: f64,
    /// 1 if the previous direction is discarded, otherwise 0.
    restart: f64,
}

impl Search {
    /// The first search. The preconditioner ignores correlations, so steps tend to be below 1.
    pub(super) const FIRST: Search = Search { scale: 0.25, restart: 1.0 };

    /// The search along the negated weights, whose longest step reaches zero.
    pub(super) const TOWARD_ZERO: Search =
        Search { scale: 1.0 / WIDE_STEP_FACTORS[STEPS - 1] as f64, restart: 1.0 };

    pub(super) fn is_restart(&self) -> bool {
        self.restart != 0.0
    }

    /// Returns the trial steps in increasing order.
    pub(super) fn steps(&self) -> [f32; STEPS] {
        (if self.is_restart() { WIDE_STEP_FACTORS } else { NARROW_STEP_FACTORS })
            .map(|factor| factor * self.scale as f32)
    }

    /// Returns the index of the step to take, and the next search.
    ///
    /// Of the steps that lower the objective, this takes the one with the flattest slope. By convexity, a
    /// negative slope proves a decrease even if it is too small to show in the values. Without such a step,
    /// the weights stay unchanged and the method restarts with shorter steps.
    pub(super) fn choose(&self, line: &Line) -> (usize, Search) {
        let Line { values, slopes } = line;
        let is_finite = |trial: &usize| values[*trial].is_finite() && slopes[*trial].is_finite();
        let is_lower = |trial: &usize| slopes[*trial] < 0.0 || values[*trial] < values[0];
        let candidates = (1..STEPS).rev().filter(is_finite).filter(is_lower);
        let choice = candidates.min_by(|a, b| slopes[*a].abs().total_cmp(&slopes[*b].abs())).unwrap_or(0);
        let steps = self.steps().map(f64::from);
        let scale = match (0..STEPS).find(|trial| !(is_finite(trial) && slopes[*trial] < 0.0)) {
            // The objective does not decrease along the direction, so this search reveals nothing about the
            // best step length.
            Some(0) => self.scale,
            Some(above) => {
                let fraction = slopes[above - 1] / (slopes[above - 1] - slopes[above]);
                let root = steps[above - 1] + fraction * (steps[above] - steps[above - 1]);
                // `max` also replaces NaN.
                let root = root.max(steps[above - 1]).max(self.scale / MAX_SHRINKAGE);
                // The best step length oscillates between iterations, so it is smoothed by a geometric mean.
                if self.is_restart() || choice == 0 { root } else { (root * self.scale).sqrt() }
            }
            None => steps[STEPS - 1],
        };
        (choice, Search { scale: scale.max(MIN_STEP), restart: f64::from(choice == 0) })
    }
}
