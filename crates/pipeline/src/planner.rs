//! Decides on layouts by what a run has seen: how fast its layouts were, when machines came and went, how long a change took.
//!
//! It is fed and asked; the same in the same order gives the same answers, so that a ledger shows whether a decision was the planner's. The
//! [`Adviser`] has it think in a thread of its own, while training goes on.

mod adviser;
mod budget;
mod deadline;
#[cfg(test)]
mod tests;

use crate::ledger::{Event, Goal, Line};
use crate::survey::{Survey, Wire};
pub use adviser::Adviser;
pub use budget::{Budget, Prices};
use dunlin_comm::{Error, Result};
use dunlin_spot::account::Standing;
use dunlin_spot::cost::CostModel;
use dunlin_spot::forecast::{FORECASTERS, Forecaster, Kind, Scoring, Settings as Forecast, score};
use dunlin_spot::pipeline::{Entry, LayerTable, MOST_MACHINES, Settings, profile};
use dunlin_spot::policy::{Chances, Decider, Notice, Sight};
use dunlin_spot::profile::{Dollars, Profile};
use dunlin_spot::{Interval, Layout};
use serde_json::json;
use std::collections::BTreeMap;

/// Intervals that forecasts are made and judged by.
const MEMORY: usize = 240;
/// From so many intervals on forecasters are compared.
const JUDGE_FROM: usize = 30;
/// Within so many intervals a layout for the time being has to make up for its pause.
const PAYS_WITHIN: f64 = 6.0;
/// What a change of layout takes until one was seen, milliseconds.
const FIRST_PAUSE_MS: f64 = 300.0;

/// What it knows.
#[derive(Clone, Debug)]
pub struct Planner {
    survey: Survey,
    /// The slowest that was measured.
    wire: Option<Wire>,
    table: LayerTable,
    dollars: Dollars,
    /// Samples a second of layouts: reckoned by the table, and measured.
    reckoned: BTreeMap<Layout, f64>,
    measured: BTreeMap<Layout, f64>,
    /// The most machines of a layout that is to be reckoned.
    reach: u32,
    /// The wire and the reach that `reckoned` is of. It takes long, so it lags until somebody has time.
    basis: (Option<Wire>, u32),
    pause_ms: f64,
    intervals: Vec<Interval>,
}

/// An error of planning is one of the run.
pub(crate) fn told(error: dunlin_spot::Error) -> Error {
    Error::Failed { status: 2, text: error.to_string() }
}

impl Planner {
    /// One that knows how long each layer takes.
    ///
    /// # Errors
    /// A layer that no machine can hold; a number of stages that cannot be.
    pub fn new(survey: Survey) -> Result<Planner> {
        let refuse = |text: String| Err(Error::Failed { status: 2, text });
        let (layers, gib) = (survey.layers.len() as u32, survey.memory_gib);
        if let Some(stages) = survey.stages.filter(|stages| !(1..=layers).contains(stages)) {
            return refuse(format!("stages={stages}: from 1 to the {layers} layers"));
        }
        if !(0.1..=86_400.0).contains(&survey.interval_s) {
            return refuse(format!("interval={}: from 0.1 to 86400 seconds", survey.interval_s));
        }
        let mut planner = Planner {
            wire: None,
            table: survey.table(Wire::ASSUMED).map_err(told)?,
            dollars: Dollars::default(),
            reckoned: BTreeMap::new(),
            measured: BTreeMap::new(),
            reach: layers.clamp(8, 64).max(survey.stages.unwrap_or(0)),
            basis: (None, 0),
            pause_ms: FIRST_PAUSE_MS,
            intervals: Vec::new(),
            survey,
        };
        planner.reckon()?;
        if !planner.reckoned.is_empty() {
            return Ok(planner);
        }
        let layer = planner.table.layers.iter().max_by(|a, b| a.parameters.total_cmp(&b.parameters));
        let name = layer.map_or("", |layer| &layer.name);
        refuse(match planner.survey.stages {
            Some(stages) => format!(
                "stages={stages}: one of them needs more than {gib:.1} GiB; give more, or leave it out"
            ),
            None => format!(
                "the network does not fit: its largest layer, {name}, needs a machine with more than {gib:.1} GiB; cut it into several"
            ),
        })
    }

    /// Layouts of that many machines are to be known.
    fn reach_to(&mut self, machines: u32) {
        if machines.min(MOST_MACHINES) > self.reach {
            self.reach = machines.min(MOST_MACHINES).next_power_of_two();
        }
    }

    /// Takes over what a `copy` of it has reckoned, if that still holds.
    pub(crate) fn adopt(&mut self, copy: Planner) {
        if copy.basis == (self.wire, self.reach) {
            (self.table, self.reckoned, self.basis) = (copy.table, copy.reckoned, copy.basis);
        }
    }

    /// Works out how fast layouts should be: an iteration of the table, and then the whole gradient goes to whoever keeps the network.
    ///
    /// # Errors
    /// A wire that cannot be reckoned with.
    pub(crate) fn reckon(&mut self) -> Result<()> {
        if self.basis == (self.wire, self.reach) {
            return Ok(());
        }
        let (survey, wire) = (&self.survey, self.wire.unwrap_or(Wire::ASSUMED));
        self.table = survey.table(wire).map_err(told)?;
        let kept_ms = wire.ms(4.0 * survey.parameters());
        let entries = profile(&self.table, &Settings::default(), self.reach).map_err(told)?;
        let allowed = entries.into_iter().filter(|Entry { layout, .. }| {
            layout.pipelines <= survey.lanes && survey.stages.is_none_or(|stages| stages == layout.stages)
        });
        let rate = |entry: Entry| {
            Some((entry.layout, 1e3 * f64::from(survey.batch) / (entry.iteration_ms? + kept_ms)))
        };
        self.reckoned = allowed.filter_map(rate).collect();
        self.basis = (self.wire, self.reach);
        Ok(())
    }

    /// Learns from what has happened. It learns from nothing else. Never takes long.
    pub fn hear(&mut self, event: &Event) {
        match *event {
            Event::Seen { before, added, removed } => {
                self.intervals.push(Interval { before, added, removed })
            }
            Event::Measured { ref layout, samples_per_second, pause_seconds } => {
                self.measured.extend(Layout::parse(layout).map(|layout| (layout, samples_per_second)));
                self.pause_ms = 1e3 * pause_seconds;
            }
            Event::Asked { machines, .. } => self.reach_to(machines),
            Event::Priced { spot, on_demand } => self.dollars = Dollars { spot, on_demand },
            Event::Wired { wire, .. }
                if self.wire.is_none_or(|known| wire.bytes_per_second < known.bytes_per_second) =>
            {
                self.wire = Some(wire);
            }
            _ => {}
        }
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
        let network = [0.0, 1e9].map(|bytes| (bytes, 1e3 * self.table.network.time_ms(bytes)));
        let profile = json!({
            "name": self.table.model, "source": "measured by the run itself", "global_batch": self.survey.batch,
            "micro_batch": self.table.micro_batch, "layers": layers, "throughput": throughput, "costs": costs,
            "bytes_per_parameter": self.table.bytes_per_parameter, "network": network,
            "dollars_per_hour": {"spot": self.dollars.spot, "on_demand": self.dollars.on_demand},
        });
        serde_json::to_string_pretty(&profile).unwrap_or_default()
    }

    /// The fastest layout on `machines` machines, idle if none fits.
    pub fn best(&self, machines: u32) -> Layout {
        let fits = self.rates().into_iter().filter(|(layout, _)| layout.machines() <= machines);
        fits.max_by(|a, b| a.1.total_cmp(&b.1)).map_or(Layout::IDLE, |(layout, _)| layout)
    }

    /// Why nothing fits on so many machines.
    fn too_few(&self, machines: u32) -> String {
        match (self.reckoned.keys().map(|layout| layout.machines()).min(), self.survey.stages) {
            (None | Some(1), _) => "there is none".into(),
            (Some(fewest), Some(_)) => format!("{machines} of the {fewest} that stages={fewest} needs"),
            (Some(fewest), None) => format!("{machines} of the {fewest} whose memory the network needs"),
        }
    }

    /// What becomes of `layout` at once when only `machines` are there: as many pipelines as can go on, or else the fastest that fits.
    fn shrunk(&self, layout: Layout, machines: u32) -> Layout {
        let less = Layout::new(machines.checked_div(layout.stages).unwrap_or(0), layout.stages);
        if less.machines() > 0 && self.reckoned.contains_key(&less) { less } else { self.best(machines) }
    }

    /// The layout for the time to come on `machines` machines, after `from`, and why: the one that trains most or, with a `goal`, the
    /// cheapest that is likely to reach it.
    ///
    /// # Errors
    /// Those of a table that cannot be reckoned with.
    pub fn decide(&mut self, machines: u32, from: Layout, goal: Option<&Goal>) -> Result<(Layout, String)> {
        self.reach_to(machines);
        self.reckon()?;
        let profile = Profile::parse(&self.profile(), "of this run").map_err(told)?;
        if profile.fewest_machines() > machines {
            return Ok((Layout::IDLE, self.too_few(machines)));
        }
        let costs = CostModel::new(&profile);
        let seen = &self.intervals[self.intervals.len().saturating_sub(MEMORY)..];
        let settings =
            Forecast { lowest: profile.fewest_machines(), history: Some(12), ..Forecast::default() };
        let forecaster = best_forecaster(seen, &settings).map_err(told)?;
        let (standing, sight) = (Standing { layout: from, owed_ms: 0.0 }, Sight { machines, certain: &[] });
        let decision = match goal {
            Some(goal) => self.thrifty(forecaster, &costs.releasing(), (standing, sight), goal),
            None => {
                let mut decider = Chances::new(forecaster, &costs, self.survey.interval_s, Notice::None);
                seen.iter().for_each(|interval| decider.observe(*interval));
                decider.decide(standing, sight)
            }
        };
        if decision.layout.machines() <= machines {
            return Ok((decision.layout, decision.why));
        }
        // Without a notice a plan may want machines that are still to come. It is asked again when they do.
        let (best, rate) = (self.best(machines), |layout| profile.samples_per_second(layout));
        let gained_s = (rate(best) - rate(from)) / rate(best) * PAYS_WITHIN * self.survey.interval_s;
        let then = format!("{} once more machines are there", decision.layout);
        Ok(match from.machines() > machines || gained_s > self.pause_ms / 1e3 {
            true => (best, format!("the fastest on the {machines} at hand; {then}")),
            false => (from, format!("no change pays on the {machines} at hand; {then}")),
        })
    }
}

/// Makes each decision of a ledger again, by what stands above it. Gives the lines of the decisions, each with the layout that comes out now.
///
/// # Errors
/// As [`Planner::new`] and [`Planner::decide`].
pub fn replay(lines: &[Line]) -> Result<Vec<(&Line, Layout)>> {
    let (mut pairs, mut planner, mut own) = (Vec::new(), None, None);
    for line in lines {
        match (&line.event, &mut planner) {
            (Event::Surveyed { survey }, _) => planner = Some(Planner::new(survey.clone())?),
            (Event::Asked { machines, from, goal }, Some(planner)) => {
                let from = Layout::parse(from).unwrap_or(Layout::IDLE);
                own = Some(planner.decide(*machines, from, goal.as_ref()));
            }
            (Event::Decided { .. }, _) => pairs.extend(own.take().transpose()?.map(|(own, _)| (line, own))),
            (event, Some(planner)) => planner.hear(event),
            (_, None) => {}
        }
    }
    Ok(pairs)
}

/// The forecaster that has done best on what was seen; the one that learns chances until enough was.
fn best_forecaster(seen: &[Interval], settings: &Forecast) -> dunlin_spot::Result<Box<dyn Forecaster>> {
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
