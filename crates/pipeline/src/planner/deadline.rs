//! Being done in time: how likely it is, and the cheapest way to it.

use super::Planner;
use crate::ledger::Goal;
use dunlin_spot::Layout;
use dunlin_spot::account::Standing;
use dunlin_spot::cost::CostModel;
use dunlin_spot::forecast::Forecaster;
use dunlin_spot::market::Bill;
use dunlin_spot::objective::Objective;
use dunlin_spot::plan::{Drift, Odds, Use};
use dunlin_spot::policy::{Aimed, Books, Decision, Notice, Sight, Walk};

/// A chance that is good enough for a deadline.
const LIKELY: f64 = 0.9;
/// Below this chance no money is saved any more. A replay gives such a run up; a real one is to be as little late as can be.
const DOUBTFUL: f64 = 0.5;
/// Most machines that are asked for beside those that are there.
const MOST_MORE: u32 = 32;
/// The share of the time left that a plan may use, and intervals that it keeps free beside: speeds waver, and machines take time to start.
const MARGIN: (f64, f64) = (0.9, 3.0);
/// So many times a price is as good as the same.
const ALIKE: f64 = 1.1;

impl Planner {
    /// The chance to reach `goal` on `machines` machines that come and go as they did, and how many more that stay would make it likely: 0 if
    /// none need be, nothing if no number does.
    pub fn due(&mut self, machines: u32, goal: &Goal) -> (f64, Option<u32>) {
        self.reach_to(machines + MOST_MORE);
        if goal.seconds <= 0.0 || self.reckon().is_err() {
            return (0.0, None);
        }
        let interval_s = self.survey.interval_s;
        let mut walk = Walk::new(goal.stay, interval_s);
        self.intervals.iter().for_each(|interval| walk.observe(interval.after()));
        let (drift, intervals) = (walk.drift(machines), goal.seconds / interval_s);
        let mut uses: Vec<Use> = Vec::new();
        let rates = self.rates();
        for machines in 1..=self.reach {
            let fits = rates.iter().filter(|(layout, _)| layout.machines() == machines);
            let samples = fits.map(|(_, rate)| rate * interval_s).fold(0.0, f64::max);
            if samples > uses.last().map_or(0.0, |less| less.samples) {
                uses.push(Use { machines, samples, money: 0.0 });
            }
        }
        let chance_with = |more: u32| {
            let mean = drift.mean + f64::from(more);
            let drift = Drift { mean, lowest: drift.lowest + more, highest: drift.highest + more, ..drift };
            Odds::new(drift, &uses, goal.samples, intervals)
                .at(intervals, machines + more, goal.samples)
                .chance
        };
        let chance = chance_with(0);
        let mut enough = (0..=MOST_MORE).filter(|more| more.count_ones() <= 1);
        (chance, enough.find(|more| chance >= LIKELY || (*more > 0 && chance_with(*more) >= LIKELY)))
    }

    /// The fastest of the layouts in which a sample costs least, on machines that are no dearer than spot machines were at the start. To a plan
    /// it is all the same whether these train now or at the last moment; to whoever waits for the model it is not.
    fn cheap(&self, goal: &Goal, bill: &Bill) -> Option<Layout> {
        let machines = goal.prices.iter().filter(|price| **price <= ALIKE * self.dollars.spot).count() as u32;
        let mut rates = self.rates();
        rates.retain(|layout, _| layout.machines() <= machines);
        let cost = |(layout, rate): (&Layout, &f64)| bill.dollars_per_hour(layout.machines()) / rate;
        let least = rates.iter().map(cost).fold(f64::INFINITY, f64::min);
        let cheap = rates.iter().filter(|one| cost(*one) <= ALIKE * least);
        cheap.max_by(|a, b| a.1.total_cmp(b.1)).map(|(layout, _)| *layout)
    }

    /// As `dunlin spot replay --objective deadline` decides, but with a margin, and without giving up or putting off what is cheap.
    pub(super) fn thrifty(
        &self,
        forecaster: Box<dyn Forecaster>,
        costs: &CostModel,
        (standing, sight): (Standing, Sight<'_>),
        goal: &Goal,
    ) -> Decision {
        let interval_s = self.survey.interval_s;
        let seconds = MARGIN.0 * goal.seconds - MARGIN.1 * interval_s;
        let objective = Objective::Deadline { samples: goal.samples, seconds };
        let mut decider = Aimed::new(forecaster, costs, interval_s, Notice::None, objective, goal.stay);
        self.intervals.iter().for_each(|interval| decider.observe(*interval));
        let bill = &Bill::new(goal.prices.iter().map(|price| (1, *price)).collect());
        let books = Books { samples: 0.0, dollars: 0.0, seconds: 0.0, useful_s: 0.0, working_s: 0.0, bill };
        let decision = decider.decide(standing, sight, &books);
        if decider.chance().is_some_and(|chance| chance >= DOUBTFUL) {
            let cheap = self.cheap(goal, bill).filter(|cheap| cheap.machines() > decision.layout.machines());
            let why = "the fastest of the layouts in which a sample costs least".into();
            return cheap.map_or(decision, |layout| Decision { layout, why, forecast: Vec::new() });
        }
        let rate = self.rates().get(&standing.layout).copied().unwrap_or(0.0);
        let (layout, why) = match seconds < interval_s && rate * MARGIN.0 * goal.seconds >= goal.samples {
            true => (standing.layout, "it is nearly done"),
            false => (self.best(sight.machines), "the deadline is in doubt: as fast as can be"),
        };
        Decision { layout, why: why.into(), forecast: Vec::new() }
    }
}
