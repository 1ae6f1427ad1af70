//! The line search, as a state machine that accepts or rejects one trial point per epoch by the weak Wolfe
//! conditions.

use super::{
    DENSE_BLOCK, GRADIENT, HISTORY, LossSums, MOMENTS, NOT_EVALUATED, Plbfgs, State, TRIAL, VECTORS, Vector,
    WEIGHTS, penalty_coefficients,
};
use crate::linear::{dot, parabola_minimizer};
use dunlin::{Error, Params, Result, Sums};

/// A step must achieve this fraction of the decrease that the initial slope predicts.
const SUFFICIENT_DECREASE: f64 = 1e-4;
/// A step is too short if this fraction of the initial slope remains.
const MAX_REMAINING_SLOPE: f64 = 0.9;
/// After this many trials, a step is accepted even if it is too short.
const MAX_WOLFE_TRIALS: f64 = 8.0;
/// After this many trials, the search restarts without its history.
const MAX_TRIALS: f64 = 30.0;
/// The relative rounding error of the objective.
const RELATIVE_ROUNDING_ERROR: f64 = 1e-13;
const INITIAL_DAMPING: f64 = 0.01;
const MIN_DAMPING: f64 = 1e-10;
const MIN_SMOOTHING: f64 = 1e-6;

impl Plbfgs {
    /// Accumulates the sums of a clock. Once they cover all rows, accepts or rejects the trial point and sets
    /// the next one.
    pub(crate) fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        let mut state = State::load(params);
        if !state.is_initialized() {
            let variance = self.initialize_features(state.total_weight, params);
            self.set_first_trial(params);
            // Data with a few long rows is linearly separable, and its Lagrange multipliers are of the order
            // of 1 / (C ‖x‖²), so the smoothing is scaled up to match.
            let smoothing = if self.is_low_rank { (0.1 * self.objective.c * variance).max(1.0) } else { 1.0 };
            let (best_objective, previous_slack) = (f64::MAX, f64::MAX);
            state = State {
                error_rate: NOT_EVALUATED,
                best_objective,
                previous_slack,
                damping: INITIAL_DAMPING,
                smoothing,
                ..state
            };
        }
        state.rows_seen += sums.get("rows");
        state.loss.exact += sums.get("loss");
        state.loss.smooth += sums.get("smooth_loss");
        state.loss.tangent_bound += sums.get("minorant");
        if state.rows_seen >= state.rows {
            let had_curvature = state.needs_curvature();
            state.multiplier_update_smoothing = 0.0;
            let error_rate = match sums.get("rows") == state.rows {
                true => sums.get("errors") / state.total_weight,
                false => NOT_EVALUATED, // The pass took several clocks.
            };
            self.process_trial(&mut state, error_rate, params)?;
            self.set_trial(&mut state, params);
            self.clear_sums(had_curvature, params);
            (state.rows_seen, state.loss) = (0.0, LossSums::default());
        }
        state.store(params);
        Ok(())
    }

    fn process_trial(&self, state: &mut State, error_rate: f64, params: &mut Params) -> Result<()> {
        let [trial, mut gradient] = [TRIAL, GRADIENT].map(|table| {
            let table = params.table::<f64>(table);
            self.build_vector(|input, output| table.row(input)[output])
        });
        if !self.objective.is_l1 {
            for ((slope, weight), coefficient) in
                gradient.iter_mut().zip(&trial).zip(penalty_coefficients(params))
            {
                *slope += coefficient * weight;
            }
        }
        let penalty = self.penalty(params, &trial);
        let (trial_objective, exact_objective) = (state.loss.smooth + penalty, state.loss.exact + penalty);
        let slope = dot(&gradient, Vector::Direction.get(params));
        if state.accepted_points == 0.0 && !(trial_objective + slope).is_finite() {
            let (model, c) = (self.objective.model, self.objective.c);
            return Err(Error::Diverged(format!(
                "{model}: the objective is not finite; scale the features down or lower `c` (it is {c})"
            )));
        }
        if exact_objective - RELATIVE_ROUNDING_ERROR * exact_objective <= state.best_objective {
            // The bound is an estimate at the accepted point. A better trial may show that it was too high, so the gap
            // must not shrink before that trial is accepted.
            state.lower_bound = (state.lower_bound - (state.best_objective - exact_objective)).max(0.0);
            (state.best_objective, state.error_rate) = (exact_objective, error_rate);
            self.publish(&trial, params);
        }
        let armijo_bound = state.objective
            + SUFFICIENT_DECREASE * state.step * state.slope
            + RELATIVE_ROUNDING_ERROR * state.objective.abs();
        let can_lengthen_step = !self.objective.is_l1 && state.rejected_trials < MAX_WOLFE_TRIALS;
        let is_too_short = can_lengthen_step && slope < MAX_REMAINING_SLOPE * state.slope;
        if state.step == 0.0 || (trial_objective <= armijo_bound && !is_too_short) {
            state.objective = trial_objective;
            self.accept(&trial, &gradient, state, params);
            self.start_line_search(penalty, state, params);
        } else {
            state.reject(trial_objective, trial_objective <= armijo_bound);
        }
        Ok(())
    }

    fn accept(&self, trial: &[f64], gradient: &[f64], state: &mut State, params: &mut Params) {
        if state.step > 0.0 && self.history_size > 0 {
            let first_row = HISTORY + 2 * (state.history_pairs as usize % self.history_size);
            for (row, new, old) in
                [(first_row, trial, Vector::Point), (first_row + 1, gradient, Vector::Gradient)]
            {
                let change: Vec<f64> = new.iter().zip(old.get(params)).map(|(new, old)| new - old).collect();
                params.table_mut(VECTORS).row_mut(row).copy_from_slice(&change);
            }
            state.history_pairs += 1.0;
        }
        Vector::Point.set(params, trial);
        Vector::Gradient.set(params, gradient);
        if state.needs_curvature() {
            self.refresh_preconditioner(params);
            // Refresh more often at first, because the curvature changes fastest in the first steps.
            state.next_refresh = state.accepted_points + self.refresh_period.min(state.accepted_points + 1.0);
        }
        state.accepted_points += 1.0;
        state.damping =
            (state.damping * if state.rejected_trials > 0.0 { 8.0 } else { 0.25 }).clamp(MIN_DAMPING, 1.0);
    }

    fn start_line_search(&self, penalty: f64, state: &mut State, params: &mut Params) {
        let (direction, slope) = self.direction(state, params);
        // The decrease that the quasi-Newton step predicts is also taken into account, because with nearly
        // collinear features the optimum can lie far outside the box that `max_decrease` assumes.
        let decrease = self.max_decrease(params, state.loss.tangent_bound).max(-0.5 * slope);
        state.lower_bound = (state.loss.tangent_bound + penalty - decrease).max(0.0);
        *state = State {
            slope,
            step: 1.0,
            too_short_step: 0.0,
            too_long_step: 0.0,
            rejected_trials: 0.0,
            ..*state
        };
        let slack = state.loss.exact - state.loss.tangent_bound;
        if self.uses_multipliers() && decrease < slack {
            state.update_multipliers(slack);
        } else if slope < 0.0 && slope.is_finite() {
            Vector::Direction.set(params, &direction);
        } else {
            state.restart();
        }
    }

    fn set_trial(&self, state: &mut State, params: &mut Params) {
        let [point, direction, means] =
            [Vector::Point, Vector::Direction, Vector::Means].map(|row| row.get(params));
        let mut trial: Vec<f64> =
            point.iter().zip(direction).map(|(weight, change)| weight + state.step * change).collect();
        if self.objective.is_l1 {
            for (input, weight) in point[..self.penalized_inputs].iter().enumerate() {
                if trial[input] * weight < 0.0 {
                    self.set_centered(&mut trial, means, input, 0.0);
                }
            }
        }
        let mut table = params.table_mut::<f64>(TRIAL);
        for (output, weights) in trial.chunks_exact(self.inputs).enumerate() {
            weights.iter().enumerate().for_each(|(input, weight)| *table.at_mut(input, output) = *weight);
        }
        if state.accepted_points == 1.0 && Vector::Point.get(params).iter().all(|weight| *weight == 0.0) {
            // Publish the first trial point before it is evaluated, because it classifies better than zero
            // weights. The bound was not estimated for it.
            (state.error_rate, state.lower_bound) = (NOT_EVALUATED, 0.0);
            self.publish(&trial, params);
        }
    }

    /// Writes `point` to the model's weight table.
    fn publish(&self, point: &[f64], params: &mut Params) {
        let mut table = params.table_mut::<f32>(WEIGHTS);
        for (output, weights) in point.chunks_exact(self.inputs).enumerate() {
            for (input, weight) in weights.iter().enumerate() {
                let (row, column) = self.position(input, output);
                *table.at_mut(row, column) = *weight as f32;
            }
        }
    }

    fn clear_sums(&self, had_curvature: bool, params: &mut Params) {
        let [mut gradient, mut moments, mut blocks] =
            params.tables_mut::<f64, 3>([GRADIENT, MOMENTS, DENSE_BLOCK]);
        gradient.flat_mut().fill(0.0);
        if had_curvature {
            moments.flat_mut().fill(0.0);
            (0..self.outputs).for_each(|output| blocks.row_mut(output).fill(0.0));
        }
    }
}

impl State {
    /// Chooses another step length after a trial whose objective was `trial_objective`.
    fn reject(&mut self, trial_objective: f64, is_too_short: bool) {
        self.rejected_trials += 1.0;
        if self.rejected_trials > MAX_TRIALS {
            return self.restart();
        }
        *(if is_too_short { &mut self.too_short_step } else { &mut self.too_long_step }) = self.step;
        self.step = if self.too_long_step == 0.0 {
            4.0 * self.step
        } else if self.too_short_step > 0.0 {
            (self.too_short_step * self.too_long_step).sqrt()
        } else {
            let minimum = parabola_minimizer([self.objective, trial_objective], self.slope, self.step);
            minimum.unwrap_or(0.0).clamp(0.1 * self.step, 0.5 * self.step)
        };
    }

    /// Evaluates the accepted point again, with a new preconditioner and no history.
    fn restart(&mut self) {
        (self.step, self.history_pairs, self.next_refresh) = (0.0, 0.0, 0.0);
    }

    /// Schedules an update of the Lagrange multipliers, which starts the next smoothed hinge problem. `slack`
    /// is the exact loss minus its linear lower bound. The smoothing is halved unless the previous update at
    /// least halved the slack.
    fn update_multipliers(&mut self, slack: f64) {
        (self.step, self.multiplier_update_smoothing) = (0.0, self.smoothing);
        if slack > 0.5 * self.previous_slack {
            self.smoothing = (0.5 * self.smoothing).max(MIN_SMOOTHING);
            self.restart();
        }
        self.previous_slack = slack;
    }
}
