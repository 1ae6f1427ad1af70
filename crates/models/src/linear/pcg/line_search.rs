//! The line search: Newton's method on the slope, safeguarded by a bracket. It uses only the cached scores.
//! Independent problems have separate searches, which share their passes over the rows.

use super::rows::Evaluate;
use super::{Epoch, SharedState};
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

/// The objective at one step of each problem.
#[derive(Clone, Debug)]
pub(super) struct Trial {
    points: Vec<Point>,
    /// C times the summed loss.
    pub(super) loss: f64,
    /// The first two derivatives of `loss` with respect to each output's intercept.
    pub(super) intercept_slopes: Vec<f64>,
    pub(super) total_curvatures: Vec<f64>,
}

impl Trial {
    /// Returns the step of the problem that `output` belongs to.
    pub(super) fn step(&self, output: usize) -> f64 {
        self.points[output % self.points.len()].step
    }

    /// Returns the loss and its derivatives at this trial, with the steps of `other`.
    pub(super) fn with_steps_of(self, other: Trial) -> Trial {
        Trial { points: other.points, ..self }
    }

    fn objective(&self) -> f64 {
        self.points.iter().map(|point| point.objective).sum()
    }
}

/// One problem at one step along the direction.
#[derive(Clone, Copy, Debug)]
struct Point {
    step: f64,
    /// The objective minus the penalty at step 0, and its first two derivatives with respect to the step.
    objective: f64,
    slope: f64,
    curvature: f64,
}

/// The search of one problem.
struct Search {
    start: Point,
    too_short_step: f64,
    too_long_step: f64,
    /// The distance between the last two steps.
    previous_change: f64,
}

impl Search {
    fn new(start: Point) -> Search {
        Search { start, too_short_step: 0.0, too_long_step: f64::INFINITY, previous_change: f64::INFINITY }
    }

    /// Returns whether the search ends at `point`. It ends at step 0 if the objective does not decrease along the direction.
    fn accepts(&self, point: &Point) -> bool {
        let is_lower =
            point.slope <= 0.0 || point.objective <= self.start.objective * (1.0 + RELATIVE_ROUNDING_ERROR);
        self.start.slope >= 0.0 || (is_lower && point.slope.abs() <= -MAX_REMAINING_SLOPE * self.start.slope)
    }

    /// Narrows the bracket by the rejected `point`, and returns the next step to try.
    fn next_step(&mut self, point: &Point) -> f64 {
        *(if point.slope < 0.0 { &mut self.too_short_step } else { &mut self.too_long_step }) = point.step;
        let Search { too_short_step, too_long_step, previous_change, .. } = *self;
        let newton_step = point.step - point.slope / point.curvature;
        // Within a bracket, Newton's method must also make faster progress than bisection.
        let is_newton_acceptable = newton_step > too_short_step
            && newton_step < too_long_step
            && 2.0 * (newton_step - point.step).abs() <= previous_change;
        let step = if too_long_step.is_infinite() {
            newton_step.min(MAX_STEP_RATIO * too_short_step.max(1.0))
        } else if is_newton_acceptable {
            newton_step
        } else if too_short_step > 0.0 {
            (too_short_step * too_long_step).sqrt()
        } else {
            too_long_step / MAX_STEP_RATIO
        };
        self.previous_change = (step - point.step).abs();
        step
    }
}

impl Epoch<'_, '_> {
    /// Evaluates the objective at a step of each problem, and stores the rows' residuals and curvatures there.
    pub(super) fn evaluate(&mut self, steps: &[f64]) -> Result<Trial> {
        let super::Pcg { isa, objective, outputs, problems, .. } = *self.solver;
        let mut lane_sums = Vec::new();
        for (index, (states, lane)) in self.rows.iter_mut().zip(&self.lanes).enumerate() {
            let mut lane_sum = vec![0.0; 3 * problems + 2 * outputs];
            for (state, labels) in states.iter_mut().zip(self.group.labels(index)) {
                let sums = run_at(isa, Evaluate { state, labels, loss: objective.loss, outputs, steps });
                lane_sum.iter_mut().zip(sums).for_each(|(total, sum)| *total += objective.c * sum);
            }
            for states in lane.chunks_exact(outputs / problems) {
                lane_sum.extend(
                    [0, 1].map(|k| states.iter().map(|state| state.penalty_products[k]).sum::<f64>()),
                );
            }
            lane_sums.push(lane_sum);
        }
        let sums = self.group.sum(&lane_sums)?;
        let [losses, descents, line_curvatures] = [0, 1, 2].map(|k| &sums[k * problems..][..problems]);
        let (residuals, rest) = sums[3 * problems..].split_at(outputs);
        let (curvatures, products) = rest.split_at(outputs);
        let point = |(problem, shared_states): (usize, &[SharedState])| {
            let [mut weight_dot_direction, mut direction_norm_squared] = products.as_chunks().0[problem];
            for shared in shared_states {
                let scaled_direction = self.solver.intercept_coefficient() * shared.intercept_direction;
                weight_dot_direction += scaled_direction * shared.intercept;
                direction_norm_squared += scaled_direction * shared.intercept_direction;
            }
            let step = steps[problem];
            Point {
                step,
                objective: losses[problem]
                    + step * (weight_dot_direction + 0.5 * step * direction_norm_squared),
                slope: weight_dot_direction + step * direction_norm_squared - descents[problem],
                curvature: direction_norm_squared + line_curvatures[problem],
            }
        };
        Ok(Trial {
            points: self.shared_states.chunks_exact(outputs / problems).enumerate().map(point).collect(),
            loss: losses.iter().sum(),
            intercept_slopes: residuals.iter().map(|sum| -sum).collect(),
            total_curvatures: curvatures.iter().map(|sum| sum.max(f64::MIN_POSITIVE)).collect(),
        })
    }

    /// Finds the steps along the direction and applies them to the scores. Also returns the decrease of the objective.
    pub(super) fn move_scores(&mut self) -> Result<(Trial, f64)> {
        let start = self.evaluate(&vec![0.0; self.solver.problems])?;
        let (initial_objective, trial) = (start.objective(), self.line_search(start)?);
        for rows in self.rows.iter_mut().flatten() {
            let entries = rows.scores.iter_mut().zip(&rows.score_derivatives);
            match trial.points[..] {
                [Point { step, .. }] => entries.for_each(|(score, derivative)| *score += step * derivative),
                _ => entries
                    .zip(trial.points.iter().cycle())
                    .for_each(|((score, derivative), point)| *score += point.step * derivative),
            }
        }
        let decrease = initial_objective - trial.objective();
        Ok((trial, decrease))
    }

    /// Returns the steps to take, which are the last ones evaluated.
    fn line_search(&mut self, mut trial: Trial) -> Result<Trial> {
        if trial.points.iter().any(|start| !start.slope.is_finite()) {
            return Err(self.solver.divergence_error());
        }
        let mut searches: Vec<Search> = trial.points.iter().copied().map(Search::new).collect();
        for count in 0..=MAX_TRIALS {
            if searches.iter().zip(&trial.points).all(|(search, point)| search.accepts(point)) {
                break;
            }
            let step = |(search, point): (&mut Search, &Point)| {
                if search.accepts(point) {
                    return point.step;
                }
                let next_step = search.next_step(point);
                if count < MAX_TRIALS { next_step } else { search.too_short_step }
            };
            trial = self.evaluate(&searches.iter_mut().zip(&trial.points).map(step).collect::<Vec<_>>())?;
        }
        Ok(trial)
    }
}
