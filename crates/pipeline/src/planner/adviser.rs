//! Stands between the planner, which takes its time, and whoever leads, who has none.

use super::{Budget, FIRST_PAUSE_MS, Planner};
use crate::aside::Aside;
use crate::choose::{Choose, Situation, Stage};
use crate::ledger::{Event, Goal};
use crate::survey::{Timed, Wire};
use crate::word::Machine;
use dunlin_comm::Result;
use dunlin_spot::pipeline::{Settings, stages};
use dunlin_spot::{Interval, Layout};
use std::collections::VecDeque;

/// The speed of a layout is the median of its last steps, at least and at most so many. A layout that seemed slow is not tried again, so a
/// newcomer's first step must not decide.
const STEPS: (usize, usize) = (3, 64);
/// A change of the chance to be done in time that is worth telling.
const NEWS: f64 = 0.1;

/// An answer of the planner, and what it was asked.
struct Answer {
    planner: Planner,
    machines: u32,
    from: Layout,
    had_goal: bool,
    decision: Result<(Layout, String)>,
}

/// Has a [`Planner`] think aside, and says what is to be done meanwhile.
pub struct Adviser {
    planner: Planner,
    /// When the run is to be done, as [`Situation::now`] counts.
    deadline: Option<f64>,
    budget: Option<Budget>,
    /// The interval at hand: when it began, and what has become of those that are there or can be had.
    since: f64,
    interval: Interval,
    thinking: Aside<Answer>,
    /// Seconds to the deadline, the chance, and how many more machines would do; and what was told of these last.
    reckoning: Aside<(f64, (f64, Option<u32>))>,
    told: Option<(f64, Option<u32>)>,
    /// Whether something has changed since it was asked last.
    is_news: bool,
    wish: Option<(u32, Layout, String)>,
    /// The layout that has trained last, and samples a second of its steps.
    trained: (Layout, VecDeque<f64>),
    /// How long a change of layout takes: the newer the more it counts.
    pause_s: f64,
    events: Vec<Event>,
}

impl Adviser {
    /// Of a run that is to be done at `deadline`, as [`Situation::now`] counts, and then within a `budget`.
    pub fn new(planner: Planner, deadline: Option<f64>, budget: Option<Budget>) -> Adviser {
        let priced = budget.as_ref().map(|budget| {
            let price = |stays| budget.prices.of(&Machine { stays, ..Machine::default() }, 0.0);
            Event::Priced { spot: price(false), on_demand: price(true) }
        });
        let mut adviser = Adviser {
            events: vec![Event::Surveyed { survey: planner.survey.clone() }],
            planner,
            deadline,
            budget,
            since: 0.0,
            interval: Interval { before: 0, added: 0, removed: 0 },
            thinking: Aside::new(),
            reckoning: Aside::new(),
            told: None,
            is_news: true,
            wish: None,
            trained: (Layout::IDLE, VecDeque::new()),
            pause_s: FIRST_PAUSE_MS / 1e3,
        };
        priced.into_iter().for_each(|event| adviser.tell(event));
        adviser
    }

    /// True while an answer of the planner is still to come.
    #[cfg(test)]
    pub(super) fn is_thinking(&self) -> bool {
        self.thinking.is_busy() || self.reckoning.is_busy()
    }

    /// Tells the planner and the ledger alike.
    fn tell(&mut self, event: Event) {
        self.planner.hear(&event);
        self.events.push(event);
    }

    /// Counts who comes and goes, and closes intervals that are over. A machine that was let go is not lost.
    fn count(&mut self, situation: &Situation) {
        while situation.now - self.since >= self.planner.survey.interval_s {
            let Interval { before, added, removed } = self.interval;
            self.tell(Event::Seen { before, added, removed });
            self.interval = Interval { before: self.interval.after(), added: 0, removed: 0 };
            self.since += self.planner.survey.interval_s;
            self.is_news = true;
            self.budget.iter_mut().for_each(|budget| budget.prices.renew());
        }
        if let Some(text) = self.budget.as_mut().and_then(|budget| budget.news(situation.now)) {
            self.events.push(Event::Remark { text });
            self.is_news = true;
        }
        self.events.extend(self.budget.as_mut().and_then(|budget| budget.count(situation)));
        let machines = self.on_offer(situation).count() as u32;
        let before = self.interval.after();
        self.interval.added += machines.saturating_sub(before);
        self.interval.removed += before.saturating_sub(machines);
        self.is_news |= machines != before;
    }

    /// The machines that are there or can be had.
    fn on_offer<'a>(&'a self, situation: &'a Situation) -> impl Iterator<Item = &'a Machine> {
        situation.there.values().map(|one| &one.machine).chain(self.budget.iter().flat_map(Budget::absent))
    }

    /// Takes in what the planner has thought of.
    fn listen(&mut self, now: f64) {
        if let Some((seconds, (chance, more))) = self.reckoning.take()
            && self.told.is_none_or(|(told, then)| (told - chance).abs() >= NEWS || then != more)
        {
            self.told = Some((chance, more));
            self.events.push(Event::Due { seconds, chance, more });
        }
        let Some(Answer { planner, machines, from, had_goal, decision }) = self.thinking.take() else {
            return;
        };
        self.planner.adopt(planner);
        let (to, why) = match decision {
            Ok(decision) => decision,
            Err(error) => return self.events.push(Event::Remark { text: format!("planning: {error}") }),
        };
        self.events.push(Event::Decided {
            machines,
            from: from.to_string(),
            to: to.to_string(),
            why: why.clone(),
        });
        if let (Some(budget), true) = (&mut self.budget, had_goal) {
            // Too few for any layout are kept until more come.
            let needed = if self.planner.best(machines).is_idle() { machines } else { to.machines() };
            budget.plan((needed, machines), now, self.planner.survey.interval_s);
        }
        self.wish = Some((machines, to, why));
    }

    /// What can be said at once.
    fn advice(&self, situation: &Situation) -> (Layout, String) {
        let (there, current) = (situation.there.len() as u32, situation.layout);
        match (&self.wish, self.budget.as_ref().and_then(Budget::kept)) {
            // What is paid for is used, and what is missing is done without.
            (Some((_, layout, _)), Some(kept)) if layout.machines() != kept.min(there) => {
                let paid = kept.min(there);
                let goes_on = current.machines() == paid;
                (
                    if goes_on { current } else { self.planner.best(paid) },
                    format!("the plan is {layout}, and {paid} are paid for meanwhile"),
                )
            }
            (Some((_, layout, why)), Some(_)) => (*layout, why.clone()),
            (Some((asked, layout, why)), None) if *asked == there => (*layout, why.clone()),
            _ if current.is_idle() => match self.planner.best(there) {
                Layout::IDLE => (Layout::IDLE, self.planner.too_few(there)),
                best => (best, format!("the fastest on the {there} at hand")),
            },
            _ if current.machines() <= there => (current, "it goes on".into()),
            _ => match self.planner.shrunk(current, there) {
                Layout::IDLE => (Layout::IDLE, self.planner.too_few(there)),
                less => (less, format!("{there} left")),
            },
        }
    }

    /// Has the planner think about what comes after `from`.
    fn ask(&mut self, situation: &Situation, from: Layout) {
        let mut rates = Vec::from(self.trained.1.clone());
        if rates.len() >= STEPS.0 {
            rates.sort_by(f64::total_cmp);
            let (layout, samples_per_second) = (self.trained.0.to_string(), rates[rates.len() / 2]);
            self.tell(Event::Measured { layout, samples_per_second, pause_seconds: self.pause_s });
        }
        let goal = self.goal(situation, from);
        if let (Some(goal), false) = (goal.clone(), self.reckoning.is_busy()) {
            let (mut planner, machines) = (self.planner.clone(), self.interval.after());
            self.reckoning.start(move || (goal.seconds, planner.due(machines, &goal)));
        }
        // In the first interval machines are still coming: none is let go or asked for.
        let goal = goal.filter(|_| self.budget.is_some() && !self.planner.intervals.is_empty());
        if from.is_idle() && goal.is_none() {
            return;
        }
        let machines = if goal.is_some() { self.interval.after() } else { situation.there.len() as u32 };
        self.tell(Event::Asked { machines, from: from.to_string(), goal: goal.clone() });
        let mut planner = self.planner.clone();
        self.thinking.start(move || {
            let decision = planner.decide(machines, from, goal.as_ref());
            Answer { planner, machines, from, had_goal: goal.is_some(), decision }
        });
    }

    /// What a deadline asks for; none while `layout` is about to show how fast training is.
    fn goal(&self, situation: &Situation, layout: Layout) -> Option<Goal> {
        let deadline = self.deadline.filter(|_| layout.is_idle() || !self.planner.measured.is_empty())?;
        let price = |machine| Some(self.budget.as_ref()?.price(machine, situation.now));
        Some(Goal {
            samples: situation.samples,
            seconds: (deadline - situation.now).max(0.0),
            stay: self.on_offer(situation).filter(|machine| machine.stays).count() as u32,
            prices: self.on_offer(situation).filter_map(price).collect(),
        })
    }
}

impl Choose for Adviser {
    fn choose(&mut self, situation: &Situation) -> (Layout, String) {
        self.count(situation);
        self.listen(situation.now);
        if situation.layout.is_idle() {
            let _ = self.planner.reckon(); // no step waits; what goes wrong is told with the next decision
        }
        let (layout, why) = self.advice(situation);
        if let Some(budget) = &mut self.budget {
            self.events.extend(budget.settle(layout.machines(), situation.now));
        }
        if !self.thinking.is_busy() && std::mem::take(&mut self.is_news) {
            self.ask(situation, layout);
        }
        (layout, why)
    }

    fn cut(&self, count: u32) -> Vec<Stage> {
        let Planner { survey, table, .. } = &self.planner;
        let cuts = stages(table, &Settings::default(), count).unwrap_or_default();
        let stages = cuts.into_iter().zip((1..=count).rev()).map(|((layers, lean), depth)| {
            // With just one lane for each stage from here on, all wait for every letter and every slow pass. Twice as many hide both.
            let bytes =
                |layer: &Timed| layer.bytes + f64::from(2 * depth) * layer.activation_mib * 2f64.powi(20);
            let gib = survey.layers[layers.clone()].iter().map(bytes).sum::<f64>() / 2f64.powi(30);
            let ahead = if depth > 1 && gib <= survey.memory_gib / 2.0 { 2 * depth } else { depth };
            Stage { layers: layers.start as u32..layers.end as u32, lean, ahead }
        });
        stages.collect()
    }

    fn bytes(&self, layer: u32) -> f64 {
        self.planner.survey.layers.get(layer as usize).map_or(0.0, |layer| layer.bytes)
    }

    fn measure(&mut self, layout: Layout, samples: f64, seconds: f64) {
        if self.trained.0 != layout {
            self.trained = (layout, VecDeque::new());
        }
        let rates = &mut self.trained.1;
        rates.truncate(STEPS.1 - 1);
        rates.push_front(samples / seconds.max(1e-9));
        self.is_news |= rates.len() == STEPS.0 && self.planner.measured.is_empty();
    }

    fn paused(&mut self, seconds: f64) {
        self.pause_s = 0.7 * self.pause_s + 0.3 * seconds;
    }

    fn wired(&mut self, worker: u64, wire: Wire) {
        self.tell(Event::Wired { worker, wire });
        self.is_news = true;
    }

    fn shuns(&self, worker: u64) -> bool {
        self.budget.as_ref().is_some_and(|budget| budget.shuns(worker))
    }

    fn events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}
