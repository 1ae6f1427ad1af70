//! Decides on layouts by what a run has seen: how fast its layouts were, when machines came and went, how long a change took.
//!
//! It is fed and asked; the same in the same order gives the same answers, so that a ledger shows whether a decision was the planner's. The
//! [`Adviser`] has it think in a thread of its own, while training goes on.

mod adviser;

use crate::ledger::{Event, Line};
pub use adviser::Adviser;
use dunlin_comm::{Error, Result};
use dunlin_spot::account::Standing;
use dunlin_spot::cost::CostModel;
use dunlin_spot::forecast::{FORECASTERS, Kind, Scoring, Settings as Forecast, score};
use dunlin_spot::pipeline::{LayerTable, Settings, profile};
use dunlin_spot::plan::{Drift, Odds, Use};
use dunlin_spot::policy::{Chances, Decider, Notice, Sight, Walk};
use dunlin_spot::profile::Profile;
use dunlin_spot::{Interval, Layout};
use serde_json::json;
use std::collections::BTreeMap;

/// Intervals that forecasts are made and judged by.
const MEMORY: usize = 240;
/// From so many intervals on forecasters are compared.
const JUDGE_FROM: usize = 30;
/// A chance that is good enough for a deadline.
const LIKELY: f64 = 0.9;
/// Most machines that are asked for beside those that are there.
const MOST_MORE: u32 = 32;
/// What a change of layout takes until one was seen, milliseconds.
const FIRST_PAUSE_MS: f64 = 300.0;

/// What it knows.
#[derive(Clone, Debug)]
pub struct Planner {
    table: LayerTable,
    interval_s: f64,
    /// Samples a second of layouts: reckoned by the table, and measured.
    reckoned: BTreeMap<Layout, f64>,
    measured: BTreeMap<Layout, f64>,
    /// The most machines of a layout that was reckoned.
    reach: u32,
    pause_ms: f64,
    intervals: Vec<Interval>,
}

/// An error of planning is one of the run.
fn told(error: dunlin_spot::Error) -> Error {
    Error::Failed { status: 2, text: error.to_string() }
}

impl Planner {
    /// One that knows how long each layer takes, and decides every so many seconds.
    ///
    /// # Errors
    /// A layer that no machine can hold.
    pub fn new(table: LayerTable, interval_s: f64) -> Result<Planner> {
        let mut planner = Planner {
            table,
            interval_s,
            reckoned: BTreeMap::new(),
            measured: BTreeMap::new(),
            reach: 0,
            pause_ms: FIRST_PAUSE_MS,
            intervals: Vec::new(),
        };
        planner.reach_to(planner.table.layers.len().clamp(8, 64) as u32)?;
        if planner.reckoned.is_empty() {
            let layer = planner.table.layers.iter().max_by(|a, b| a.parameters.total_cmp(&b.parameters));
            let name = layer.map_or("", |layer| &layer.name);
            return Err(Error::Failed {
                status: 2,
                text: format!(
                    "the network does not fit: its largest layer, {name}, needs a machine with more than {:.1} GiB; cut it into several",
                    planner.table.memory_gib
                ),
            });
        }
        Ok(planner)
    }

    /// The table of layers that it was made of.
    pub fn table(&self) -> &LayerTable {
        &self.table
    }

    /// Knows layouts of that many machines.
    fn reach_to(&mut self, machines: u32) -> Result<()> {
        if machines <= self.reach {
            return Ok(());
        }
        self.reach = machines.next_power_of_two();
        let entries = profile(&self.table, &Settings::default(), self.reach).map_err(told)?;
        let rate = |entry: &dunlin_spot::pipeline::Entry| entry.samples_per_second(self.table.global_batch);
        self.reckoned =
            entries.iter().map(|entry| (entry.layout, rate(entry))).filter(|(_, rate)| *rate > 0.0).collect();
        Ok(())
    }

    /// An interval is over.
    pub fn see(&mut self, interval: Interval) {
        self.intervals.push(interval);
    }

    /// How fast a layout was, and how long changes take.
    pub fn measure(&mut self, layout: Layout, samples_per_second: f64, pause_seconds: f64) {
        self.measured.insert(layout, samples_per_second);
        self.pause_ms = 1e3 * pause_seconds;
    }

    /// Samples a second of every layout: as measured, or else as reckoned and then corrected by how far that was from what was measured.
    fn rates(&self) -> BTreeMap<Layout, f64> {
        let ratio = |(layout, rate): (&Layout, &f64)| {
            self.reckoned.get(layout).map(|reckoned| (rate / reckoned).ln())
        };
        let ratios: Vec<f64> = self.measured.iter().filter_map(ratio).collect();
        let factor = (ratios.iter().sum::<f64>() / ratios.len().max(1) as f64).exp();
        let rate = |(layout, rate): (&Layout, &f64)| {
            (*layout, self.measured.get(layout).copied().unwrap_or(rate * factor))
        };
        self.reckoned.iter().map(rate).collect()
    }

    /// The profile of the network as it is known now, as `dunlin spot replay --profile` reads it.
    pub fn profile(&self) -> String {
        let layers: Vec<_> = self
            .table
            .layers
            .iter()
            .map(|layer| json!({"count": 1, "parameters": layer.parameters}))
            .collect();
        let throughput: Vec<_> = self
            .rates()
            .iter()
            .map(|(layout, rate)| json!([layout.pipelines, layout.stages, rate]))
            .collect();
        let costs = json!({
            "process_ms": self.pause_ms, "rendezvous_ms": 0.0, "extra_add_ms": 0.0, "base_group_ms": 0.0,
            "groups": {"kind": "by-machine", "add_ms": 0.0, "remove_ms": 0.0}, "build_ms": {"1": 0.0},
            "save_and_load_ms": 14_000.0,
        });
        let profile = json!({
            "name": self.table.model, "source": "measured by the run itself", "global_batch": self.table.global_batch,
            "micro_batch": self.table.micro_batch, "layers": layers, "throughput": throughput, "costs": costs,
            "bytes_per_parameter": self.table.bytes_per_parameter,
        });
        serde_json::to_string_pretty(&profile).unwrap_or_default()
    }

    /// The fastest layout on `machines` machines, idle if none fits.
    pub fn best(&self, machines: u32) -> Layout {
        let fits = self.rates().into_iter().filter(|(layout, _)| layout.machines() <= machines);
        fits.max_by(|a, b| a.1.total_cmp(&b.1)).map_or(Layout::IDLE, |(layout, _)| layout)
    }

    /// What becomes of `layout` at once when only `machines` are there: as many pipelines as can go on, or else the fastest that fits.
    fn shrunk(&self, layout: Layout, machines: u32) -> Layout {
        let less = Layout::new(machines.checked_div(layout.stages).unwrap_or(0), layout.stages);
        if less.machines() > 0 && self.reckoned.contains_key(&less) { less } else { self.best(machines) }
    }

    /// The layout for the time to come on `machines` machines, after `from`, and why.
    ///
    /// # Errors
    /// Those of a table that cannot be reckoned with.
    pub fn decide(&mut self, machines: u32, from: Layout) -> Result<(Layout, String)> {
        self.reach_to(machines)?;
        let profile = Profile::parse(&self.profile(), "of this run").map_err(told)?;
        if profile.fewest_machines() > machines {
            let fewest = profile.fewest_machines();
            return Ok((Layout::IDLE, format!("{fewest} machines are needed, and {machines} are there")));
        }
        let costs = CostModel::new(&profile);
        let seen = &self.intervals[self.intervals.len().saturating_sub(MEMORY)..];
        let settings =
            Forecast { lowest: profile.fewest_machines(), history: Some(12), ..Forecast::default() };
        let forecaster = best_forecaster(seen, &settings).map_err(told)?;
        let mut decider = Chances::new(forecaster, &costs, self.interval_s, Notice::None);
        seen.iter().for_each(|interval| decider.observe(*interval));
        let decision =
            decider.decide(Standing { layout: from, owed_ms: 0.0 }, Sight { machines, certain: &[] });
        // Without a notice a plan may want machines that are still to come.
        let layout = if decision.layout.machines() <= machines {
            decision.layout
        } else {
            self.shrunk(decision.layout, machines)
        };
        Ok((layout, decision.why))
    }

    /// The chance to train so many samples within so many seconds on `machines` machines that come and go as they did, and how many more that stay
    /// would make it likely: 0 if none need be, nothing if no number does.
    pub fn due(&mut self, machines: u32, samples: f64, seconds: f64) -> (f64, Option<u32>) {
        if self.reach_to(machines + MOST_MORE).is_err() {
            return (0.0, None);
        }
        let mut walk = Walk::new(0, self.interval_s);
        self.intervals.iter().for_each(|interval| walk.observe(interval.after()));
        let (drift, intervals) = (walk.drift(machines), seconds / self.interval_s);
        let mut uses: Vec<Use> = Vec::new();
        let rates = self.rates();
        for machines in 1..=self.reach {
            let fits = rates.iter().filter(|(layout, _)| layout.machines() == machines);
            let samples = fits.map(|(_, rate)| rate * self.interval_s).fold(0.0, f64::max);
            if samples > uses.last().map_or(0.0, |less| less.samples) {
                uses.push(Use { machines, samples, money: 0.0 });
            }
        }
        let chance_with = |more: u32| {
            let mean = drift.mean + f64::from(more);
            let drift = Drift { mean, lowest: drift.lowest + more, highest: drift.highest + more, ..drift };
            Odds::new(drift, &uses, samples, intervals).at(intervals, machines + more, samples).chance
        };
        let chance = chance_with(0);
        let enough = (0..=MOST_MORE).filter(|more| more.count_ones() <= 1);
        (
            chance,
            enough.into_iter().find(|more| chance >= LIKELY || (*more > 0 && chance_with(*more) >= LIKELY)),
        )
    }

    /// Whether each decision in the ledger is what this planner decides, fed with what stands above it: those of the ledger and its own.
    ///
    /// # Errors
    /// As [`Planner::decide`].
    pub fn replay(mut self, lines: &[Line]) -> Result<Vec<(String, String)>> {
        let layout = |text: &str| Layout::parse(text).unwrap_or(Layout::IDLE);
        let (mut pairs, mut own) = (Vec::new(), None);
        for line in lines {
            match &line.event {
                Event::Seen { before, added, removed } => {
                    self.see(Interval { before: *before, added: *added, removed: *removed });
                }
                Event::Measured { layout: which, samples_per_second, pause_seconds } => {
                    self.measure(layout(which), *samples_per_second, *pause_seconds);
                }
                Event::Asked { machines, from } => {
                    own = Some(self.decide(*machines, layout(from))?.0.to_string())
                }
                Event::Decided { to, .. } => pairs.extend(own.take().map(|own| (to.clone(), own))),
                _ => {}
            }
        }
        Ok(pairs)
    }
}

/// The forecaster that has done best on what was seen; the one that learns chances until enough was.
fn best_forecaster(
    seen: &[Interval],
    settings: &Forecast,
) -> dunlin_spot::Result<Box<dyn dunlin_spot::forecast::Forecaster>> {
    let mut best = (Kind::named("hazard")?, f64::INFINITY);
    if seen.len() >= JUDGE_FROM && seen.iter().any(|interval| !interval.is_quiet()) {
        let scoring = Scoring { first: JUDGE_FROM / 3, horizon: 6, stride: 3 };
        for kind in FORECASTERS {
            let crps = score(&mut *kind.make(settings)?, seen, &scoring).mean_crps();
            if crps < best.1 {
                best = (kind, crps);
            }
        }
    }
    best.0.make(settings)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lead::Choose;
    use dunlin_spot::pipeline::{Layer, Network};
    use std::sync::mpsc::channel;

    fn table(layers: usize, memory_gib: f64) -> LayerTable {
        let layer = |at| Layer {
            name: format!("layer {at}"),
            forward_ms: 10.0,
            backward_ms: 20.0,
            optimizer_ms: 0.1,
            activation_mib: 4.0,
            parameters: 1e6,
        };
        LayerTable {
            model: "test".into(),
            global_batch: 64,
            micro_batch: 8,
            sequence: 1,
            hidden: 1000,
            memory_gib,
            bytes_per_parameter: 12.0,
            tied_embedding: false,
            all_reduce_gbit: 10.0,
            network: Network::ten_gigabit(),
            layers: (0..layers).map(layer).collect(),
        }
    }

    /// What an adviser says while machines come and go, every step taking a second.
    fn run(machines: &[u32]) -> (Vec<Layout>, Vec<Event>) {
        let mut adviser = Adviser::new(Planner::new(table(6, 8.0), 60.0).unwrap(), vec![12e6; 6]);
        let (mut layout, mut layouts, mut events) = (Layout::IDLE, Vec::new(), Vec::new());
        for (second, machines) in machines.iter().enumerate() {
            let now = second as f64;
            layout = adviser.choose(*machines, layout, now).0;
            while let Some(thinking) = adviser.thinking.take() {
                // In a run the answer comes some steps later.
                let answer = thinking.recv().unwrap();
                let (sender, receiver) = channel();
                sender.send(answer).unwrap();
                adviser.thinking = Some(receiver);
                adviser.think(*machines, layout);
            }
            adviser.measure(layout, 64, 1.0);
            layouts.push(layout);
            events.extend(adviser.events());
        }
        (layouts, events)
    }

    #[test]
    fn a_loss_is_answered_at_once_and_the_ledger_shows_why() {
        let machines: Vec<u32> = (0..600).map(|second| [4, 4, 3, 5, 5][second / 120]).collect();
        let (layouts, events) = run(&machines);
        for (layout, machines) in layouts.iter().zip(&machines) {
            assert!((1..=*machines).contains(&layout.machines()), "{layout} on {machines}");
        }
        assert!(layouts[599].machines() >= 4, "who comes is made use of: {}", layouts[599]);
        let seen = events.iter().filter(|event| matches!(event, Event::Seen { .. })).count();
        assert_eq!(seen, 9);
        let lines: Vec<Line> = events.into_iter().map(|event| Line { at: 0.0, event }).collect();
        let pairs = Planner::new(table(6, 8.0), 60.0).unwrap().replay(&lines).unwrap();
        assert!(pairs.len() >= 9, "{pairs:?}");
        assert!(pairs.iter().all(|(told, own)| told == own), "{pairs:?}");
    }

    #[test]
    fn a_deadline_tells_how_many_machines_are_missing() {
        let mut planner = Planner::new(table(6, 8.0), 60.0).unwrap();
        (0..900).for_each(|_| planner.see(Interval { before: 4, added: 0, removed: 0 }));
        let rates = planner.rates();
        let hour = |machines| 3600.0 * rates[&planner.best(machines)];
        let (four, eight) = (hour(4), hour(8));
        assert_eq!(planner.clone().due(4, 0.7 * four, 3600.0).1, Some(0));
        let (chance, more) = planner.clone().due(4, 0.5 * (four + eight), 3600.0);
        assert!(chance < 0.5 && more.is_some_and(|more| (1..=8).contains(&more)), "{chance} {more:?}");
        assert_eq!(planner.due(4, 1e3 * eight, 3600.0), (0.0, None));
    }

    #[test]
    fn a_layer_that_no_machine_can_hold_is_named() {
        let mut large = table(3, 1.0);
        large.layers[1].parameters = 1e9;
        let error = Planner::new(large, 60.0).unwrap_err().to_string();
        assert!(error.contains("layer 1") && error.contains("1.0 GiB"), "{error}");
    }

    #[test]
    fn stages_that_do_not_fit_otherwise_compute_twice() {
        let mut tight = table(4, 0.06);
        tight.layers.iter_mut().for_each(|layer| (layer.activation_mib, layer.parameters) = (20.0, 1e5));
        let adviser = Adviser::new(Planner::new(tight, 60.0).unwrap(), vec![1.0; 4]);
        let stages = adviser.cut(2);
        assert_eq!(stages.iter().map(|(layers, _)| layers.len()).sum::<usize>(), 4);
        assert!(stages[0].1, "{stages:?}");
    }
}
