//! The policy named `dunlin`, which maximizes the expected number of samples under a probabilistic forecast
//! of preemptions and arrivals.

use super::{Decision, Notice, Observation, OnlinePolicy};
use crate::account::{PlanState, shrink_to_fit};
use crate::cost::CostModel;
use crate::forecast::Forecaster;
use crate::plan::{Candidate, CostCache, DecisionTiming, Planner, StochasticPlanner};
use crate::{Interval, Layout};

/// Planning horizon, in intervals.
const HORIZON: usize = 12;

/// The margin, in seconds of training, by which the stochastic plan must beat the plan that assumes a
/// constant machine count. It applies only with preemption notices, which make the two plans so similar that
/// smaller predicted gains are noise.
const MARGIN_S: f64 = 6.0;

/// A policy that plans with preemption and arrival probabilities learned online.
pub struct StochasticPolicy<'a> {
    costs: &'a CostModel,
    forecaster: Box<dyn Forecaster>,
    planner: StochasticPlanner<'a>,
    /// A planner that assumes a constant machine count. It is present only if [`MARGIN_S`] applies.
    baseline: Option<Planner<'a>>,
}

impl<'a> StochasticPolicy<'a> {
    /// Creates a policy that uses the probabilistic forecasts of `forecaster`.
    pub fn new(
        forecaster: Box<dyn Forecaster>,
        costs: &'a CostModel,
        interval_s: f64,
        notice: Notice,
    ) -> StochasticPolicy<'a> {
        let timing =
            if notice == Notice::None { DecisionTiming::BeforeDraw } else { DecisionTiming::AfterDraw };
        StochasticPolicy {
            costs,
            forecaster,
            baseline: (notice != Notice::None).then(|| Planner::new(costs, interval_s)),
            planner: StochasticPlanner::new(CostCache::new(costs), interval_s, HORIZON, timing),
        }
    }
}

impl StochasticPolicy<'_> {
    /// Returns the constant-count plan if it is within the margin of the best candidate, and otherwise the
    /// best candidate.
    fn choose(
        &mut self,
        candidates: &[Candidate],
        plan_state: PlanState,
        observation: Observation<'_>,
    ) -> Candidate {
        let best = candidates[0];
        let Some(baseline) = &mut self.baseline else { return best };
        let before = observation.known_machines();
        let mut path = observation.certain.to_vec();
        path.resize(HORIZON.max(path.len()), Interval { before, added: 0, removed: 0 });
        let baseline = baseline.plan(plan_state, &path).layout;
        let margin = MARGIN_S * self.costs.profile().samples_per_second(best.layout);
        let within_margin =
            |other: &&Candidate| other.layout == baseline && best.samples - other.samples < margin;
        candidates.iter().find(within_margin).copied().unwrap_or(best)
    }
}

impl OnlinePolicy for StochasticPolicy<'_> {
    fn observe(&mut self, interval: Interval) {
        self.forecaster.observe(interval);
    }

    fn decide(&mut self, plan_state: PlanState, observation: Observation<'_>) -> Decision {
        let forecasts = self.forecaster.outlook(observation.known_machines(), HORIZON);
        let candidates =
            self.planner.candidates(plan_state, observation.machines, observation.certain, &forecasts);
        let first = observation.certain.first().map_or(observation.machines, Interval::after);
        let current = shrink_to_fit(self.costs, plan_state.layout, first);
        let best = self.choose(&candidates, plan_state, observation);
        if best.samples <= 0.0 && current.is_idle() {
            let why = format!("no layout fits on {} machines; waiting", observation.known_machines());
            return Decision { layout: Layout::IDLE, why, forecast: Vec::new() };
        }
        let rate = self.costs.profile().samples_per_second(best.layout).max(f64::MIN_POSITIVE);
        let candidate_for = |other: Layout| candidates.iter().find(|candidate| candidate.layout == other);
        let why = match candidate_for(current) {
            _ if best.layout != candidates[0].layout => format!(
                "{} would train {:.1} s more in {HORIZON} intervals, below the threshold of {MARGIN_S} s; assuming no preemptions",
                candidates[0].layout,
                (candidates[0].samples - best.samples) / rate
            ),
            _ if best.layout == current => match candidates.get(1) {
                Some(next) => format!(
                    "{} would train {:.1} s less in {HORIZON} intervals",
                    next.layout,
                    (best.samples - next.samples) / rate
                ),
                None => "no other layout fits".to_string(),
            },
            Some(current) => format!(
                "trains {:.1} s more than {} in {HORIZON} intervals",
                (best.samples - current.samples) / rate,
                current.layout
            ),
            None => format!("{current} is no longer feasible"),
        };
        Decision { layout: best.layout, why, forecast: Vec::new() }
    }
}
