//! Runs the slow planner on a background thread, so that the leader never waits for it.

use super::memory::WorkerMemory;
use super::settings::{CHECKPOINT_INTERVAL, MEMORY, MIN_STAGES};
use super::{Budget, DEFAULT_PAUSE_MS, Planner, count_machines};
use crate::background::BackgroundTask;
use crate::layout_policy::{ClusterState, LayoutPolicy, Stage};
use crate::ledger::{Event, Goal};
use crate::profile::LinkProfile;
use crate::protocol::Machine;
use dunlin_comm::Result;
use dunlin_spot::pipeline::{Settings, partition_stages};
use dunlin_spot::{Interval, Layout};
use std::collections::VecDeque;

/// The minimum and maximum number of recent steps over which a layout's median throughput is taken. The
/// minimum keeps the slow first step of a new worker from determining the result, which matters because a
/// layout that appeared slow is not tried again.
const THROUGHPUT_WINDOW: (usize, usize) = (3, 64);
/// The smallest change in the probability of meeting the deadline that is reported.
const MIN_PROBABILITY_CHANGE: f64 = 0.1;

/// A decision of the planner, with the inputs of the query.
struct QueryResult {
    planner: Planner,
    machines: u32,
    from: Layout,
    had_goal: bool,
    decision: Result<(Layout, String)>,
}

/// A layout policy that runs a [`Planner`] in the background and gives a provisional layout in the meantime.
pub struct BackgroundPlanner {
    planner: Planner,
    /// The deadline, on the clock of [`ClusterState::now`].
    deadline: Option<f64>,
    budget: Option<Budget>,
    /// The start of the current interval, whose availability changes are counted in `interval`.
    since: f64,
    interval: Interval,
    pending_decision: BackgroundTask<QueryResult>,
    /// The pending deadline estimate: the seconds left, the probability of finishing in time, and the number
    /// of additional machines needed.
    pending_estimate: BackgroundTask<(f64, (f64, Option<u32>))>,
    /// The probability and additional machines that were last reported.
    last_estimate: Option<(f64, Option<u32>)>,
    /// Whether anything has changed since the last query.
    has_changed: bool,
    last_decision: Option<(u32, Layout, String)>,
    /// The most recently measured layout and the throughput of its recent steps, in samples per second.
    recent_rates: (Layout, VecDeque<f64>),
    /// Exponential moving average of the duration of a layout change.
    pause_s: f64,
    memory: WorkerMemory,
    events: Vec<Event>,
}

impl BackgroundPlanner {
    /// Creates a policy with an optional `deadline`, on the clock of [`ClusterState::now`], and an optional
    /// `budget` for meeting it at minimum cost.
    pub fn new(planner: Planner, deadline: Option<f64>, budget: Option<Budget>) -> BackgroundPlanner {
        let priced = budget.as_ref().map(|budget| {
            let price =
                |is_on_demand| budget.prices.of(&Machine { stays: is_on_demand, ..Machine::default() }, 0.0);
            Event::Priced { spot: price(false), on_demand: price(true) }
        });
        let mut policy = BackgroundPlanner {
            events: vec![Event::Surveyed { survey: planner.model_profile.clone() }],
            planner,
            deadline,
            budget,
            since: 0.0,
            interval: Interval { before: 0, added: 0, removed: 0 },
            pending_decision: BackgroundTask::new("planner"),
            pending_estimate: BackgroundTask::new("deadline"),
            last_estimate: None,
            has_changed: true,
            last_decision: None,
            recent_rates: (Layout::IDLE, VecDeque::new()),
            pause_s: DEFAULT_PAUSE_MS / 1e3,
            memory: WorkerMemory::default(),
        };
        if policy.planner.min_stages > 1 {
            policy.record(MIN_STAGES.announce(policy.planner.min_stages));
        }
        priced.into_iter().for_each(|event| policy.record(event));
        policy
    }

    /// Makes the planner price rollbacks to checkpoints that are `interval_s` seconds apart.
    pub(crate) fn expect_rollbacks(&mut self, interval_s: f64) {
        self.record(CHECKPOINT_INTERVAL.announce(interval_s));
    }

    /// Returns whether a background result is pending.
    #[cfg(test)]
    pub(super) fn is_planning(&self) -> bool {
        self.pending_decision.is_busy() || self.pending_estimate.is_busy()
    }

    /// Passes an event to both the planner and the ledger.
    fn record(&mut self, event: Event) {
        self.planner.observe(&event);
        self.events.push(event);
    }

    /// Counts joins and failures, and closes elapsed intervals. A released machine still counts as available.
    fn track_availability(&mut self, cluster: &ClusterState) {
        while cluster.now - self.since >= self.planner.model_profile.interval_s {
            let Interval { before, added, removed } = self.interval;
            self.record(Event::Seen { before, added, removed });
            self.interval = Interval { before: self.interval.after(), added: 0, removed: 0 };
            self.since += self.planner.model_profile.interval_s;
            self.has_changed = true;
            self.budget.iter_mut().for_each(|budget| budget.prices.renew());
        }
        if let Some(text) = self.budget.as_mut().and_then(|budget| budget.refresh_prices(cluster.now)) {
            self.events.push(Event::Remark { text });
            self.has_changed = true;
        }
        self.events.extend(self.budget.as_mut().and_then(|budget| budget.update(cluster)));
        let machines = self.available_machines(cluster).count() as u32;
        let before = self.interval.after();
        self.interval.added += machines.saturating_sub(before);
        self.interval.removed += before.saturating_sub(machines);
        self.has_changed |= machines != before;
    }

    /// Returns the machines that are running or can be requested.
    fn available_machines<'a>(&'a self, cluster: &'a ClusterState) -> impl Iterator<Item = &'a Machine> {
        cluster
            .there
            .values()
            .map(|worker| &worker.machine)
            .chain(self.budget.iter().flat_map(Budget::absent))
    }

    /// Collects finished background results.
    fn collect_results(&mut self, now: f64) {
        let (estimate, query) = (self.pending_estimate.take(), self.pending_decision.take());
        if let Some((seconds, (probability, extra_machines))) =
            estimate.and_then(|result| self.log_failure(result))
            && self.last_estimate.is_none_or(|(last_probability, last_extra_machines)| {
                (last_probability - probability).abs() >= MIN_PROBABILITY_CHANGE
                    || last_extra_machines != extra_machines
            })
        {
            self.last_estimate = Some((probability, extra_machines));
            self.events.push(Event::Due { seconds, chance: probability, more: extra_machines });
        }
        let Some(QueryResult { planner, machines, from, had_goal, decision }) = query
            .and_then(|result| self.log_failure(result))
            .filter(|it| it.planner.has_same_memory(&self.planner))
        else {
            return;
        };
        self.planner.adopt_estimates(planner);
        let Some((to, why)) = self.log_failure(decision) else { return };
        self.events.push(Event::Decided {
            machines,
            from: from.to_string(),
            to: to.to_string(),
            why: why.clone(),
        });
        if let (Some(budget), true) = (&mut self.budget, had_goal) {
            // If no layout fits, keep all machines until more arrive.
            let needed = if self.planner.best(machines).is_idle() { machines } else { to.machines() };
            budget.record_plan((needed, machines), now, self.planner.model_profile.interval_s);
        }
        self.last_decision = Some((machines, to, why));
    }

    /// Returns the value of `result`, or logs its error.
    fn log_failure<T>(&mut self, result: Result<T>) -> Option<T> {
        result
            .map_err(|error| self.events.push(Event::Remark { text: format!("planning failed: {error}") }))
            .ok()
    }

    /// Returns a layout without waiting for the planner.
    fn immediate_layout(&self, cluster: &ClusterState) -> (Layout, String) {
        let fits = self.planner.estimated.keys().any(|layout| layout.stages == cluster.layout.stages);
        let (running, current) =
            (cluster.there.len() as u32, if fits { cluster.layout } else { Layout::IDLE });
        match (&self.last_decision, self.budget.as_ref().and_then(Budget::paid_machines)) {
            // The plan does not match the machines that are both paid for and running, so use exactly those.
            (Some((_, layout, _)), Some(budgeted)) if layout.machines() != budgeted.min(running) => {
                let paid = budgeted.min(running);
                let keeps_layout = current.machines() == paid;
                (
                    if keeps_layout { current } else { self.planner.best(paid) },
                    format!("the plan is {layout}; using {} until then", count_machines(paid, "paid")),
                )
            }
            (Some((_, layout, why)), Some(_)) => (*layout, why.clone()),
            (Some((planned_for, layout, why)), None) if *planned_for == running => (*layout, why.clone()),
            _ if current.is_idle() => match self.planner.best(running) {
                Layout::IDLE => (Layout::IDLE, self.planner.idle_reason(running)),
                best => (best, format!("the fastest layout on {}", count_machines(running, "available"))),
            },
            _ if current.machines() <= running => (current, "keeping the current layout".into()),
            _ => match self.planner.shrink_layout(current, running) {
                Layout::IDLE => (Layout::IDLE, self.planner.idle_reason(running)),
                smaller => (smaller, format!("shrinking to {}", count_machines(running, "remaining"))),
            },
        }
    }

    /// Starts a background query for the layout that follows `from`.
    fn query(&mut self, cluster: &ClusterState, from: Layout) {
        let mut rates = Vec::from(self.recent_rates.1.clone());
        if rates.len() >= THROUGHPUT_WINDOW.0 {
            rates.sort_by(f64::total_cmp);
            let (layout, samples_per_second) = (self.recent_rates.0.to_string(), rates[rates.len() / 2]);
            self.record(Event::Measured { layout, samples_per_second, pause_seconds: self.pause_s });
        }
        let goal = self.goal(cluster, from);
        if let (Some(goal), false) = (goal.clone(), self.pending_estimate.is_busy()) {
            let (mut planner, machines) = (self.planner.clone(), self.interval.after());
            self.pending_estimate
                .start(move || Ok((goal.seconds, planner.deadline_probability(machines, &goal))));
        }
        // Machines are still joining during the first interval, so none is released or requested.
        let goal = goal.filter(|_| self.budget.is_some() && !self.planner.intervals.is_empty());
        if from.is_idle() && goal.is_none() {
            return;
        }
        let machines = if goal.is_some() { self.interval.after() } else { cluster.there.len() as u32 };
        self.record(Event::Asked { machines, from: from.to_string(), goal: goal.clone() });
        let mut planner = self.planner.clone();
        self.pending_decision.start(move || {
            let decision = planner.decide(machines, from, goal.as_ref());
            Ok(QueryResult { planner, machines, from, had_goal: goal.is_some(), decision })
        });
    }

    /// Returns the deadline goal, or `None` until a running `layout` has provided a throughput measurement.
    fn goal(&self, cluster: &ClusterState, layout: Layout) -> Option<Goal> {
        let deadline = self.deadline.filter(|_| layout.is_idle() || !self.planner.measured.is_empty())?;
        let price = |machine| Some(self.budget.as_ref()?.price(machine, cluster.now));
        Some(Goal {
            samples: cluster.samples,
            seconds: (deadline - cluster.now).max(0.0),
            stay: self.available_machines(cluster).filter(|machine| machine.stays).count() as u32,
            prices: self.available_machines(cluster).filter_map(price).collect(),
        })
    }
}

impl LayoutPolicy for BackgroundPlanner {
    fn choose(&mut self, cluster: &ClusterState) -> (Layout, String) {
        self.track_availability(cluster);
        self.collect_results(cluster.now);
        if cluster.layout.is_idle() {
            // Estimating on this thread is slow, but delays no step while the run is idle. An error is
            // reported with the next decision.
            let _ = self.planner.estimate();
        }
        let (layout, why) = self.immediate_layout(cluster);
        if let Some(budget) = &mut self.budget {
            self.events.extend(budget.rebalance(layout.machines(), cluster.now));
        }
        let can_query = !self.pending_decision.is_busy() && !self.planner.estimated.is_empty();
        if can_query && std::mem::take(&mut self.has_changed) {
            self.query(cluster, layout);
        }
        (layout, why)
    }

    fn size_stages(&mut self, memory_mib: &[u64]) -> u64 {
        let excluded = self.memory.excluded_workers();
        if let Some(mib) = self.memory.update(&self.planner, memory_mib) {
            self.record(MEMORY.announce(mib));
            let _ = self.planner.estimate(); // An error is reported with the next decision.
            (self.last_decision, self.has_changed) = (None, true);
        }
        if self.memory.excluded_workers() > excluded {
            let (workers, mib) =
                (count_machines(self.memory.excluded_workers() as u32, "smaller"), self.memory.min_mib);
            let text = format!("using only the workers with at least {mib} MiB of memory, and not {workers}");
            self.events.push(Event::Remark { text });
        }
        self.memory.min_mib
    }

    fn cut(&self, count: u32) -> Vec<Stage> {
        let Planner { table, sparse_gradient_bytes, .. } = &self.planner;
        let balanced = partition_stages(table, &Settings::default(), count).unwrap_or_default();
        let balanced = balanced.into_iter().map(|(layers, _)| layers).collect();
        let step_ms = |partition: &_| self.planner.step_ms(partition);
        self.planner.stage_memory().fit_stages(balanced, sparse_gradient_bytes, step_ms)
    }

    fn bytes(&self, layer: u32) -> f64 {
        self.planner.model_profile.layers.get(layer as usize).map_or(0.0, |layer| layer.bytes)
    }

    fn measure(&mut self, layout: Layout, samples: f64, seconds: f64) {
        if self.recent_rates.0 != layout {
            self.recent_rates = (layout, VecDeque::new());
        }
        let rates = &mut self.recent_rates.1;
        rates.truncate(THROUGHPUT_WINDOW.1 - 1);
        rates.push_front(samples / seconds.max(1e-9));
        self.has_changed |= rates.len() == THROUGHPUT_WINDOW.0 && self.planner.measured.is_empty();
    }

    fn paused(&mut self, seconds: f64) {
        self.pause_s = 0.7 * self.pause_s + 0.3 * seconds;
    }

    fn wired(&mut self, worker: u64, link: LinkProfile) {
        self.record(Event::Wired { worker, wire: link });
        self.has_changed = true;
    }

    fn shuns(&self, worker: u64) -> bool {
        self.budget.as_ref().is_some_and(|budget| budget.is_deprioritized(worker))
    }

    fn events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}
