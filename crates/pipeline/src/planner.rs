//! Chooses layouts from a run's observations: throughput, machine availability and the duration of layout
//! changes. Availability is observed, and decisions are made, once per *interval* of fixed length.
//!
//! The planner is deterministic and learns only from the events in the ledger (the run's event log), so
//! [`replay`] can reproduce its decisions. [`BackgroundPlanner`] runs it on a separate thread while training
//! continues.

mod background;
mod budget;
mod deadline;
mod memory;
mod rollback;
mod settings;
#[cfg(test)]
mod tests;

use crate::ledger::{Event, Goal, Line};
use crate::partition::Partition;
use crate::profile::{LinkProfile, ModelProfile};
pub use background::BackgroundPlanner;
pub use budget::{Budget, Prices};
use dunlin_comm::{Error, Result};
use dunlin_spot::account::PlanState;
use dunlin_spot::cost::CostModel;
use dunlin_spot::forecast::{
    FORECASTERS, Forecaster, ForecasterKind, ScoringSchedule, Settings as ForecastSettings, score,
};
use dunlin_spot::pipeline::{LayerTable, LayoutEstimate, MAX_MACHINES, Settings, simulate_all_layouts};
use dunlin_spot::policy::{Notice, Observation, OnlinePolicy, StochasticPolicy};
use dunlin_spot::profile::{Dollars, Profile};
use dunlin_spot::{Interval, Layout};
use serde_json::json;
use settings::{CHECKPOINT_INTERVAL, MEMORY, MIN_STAGES};
use std::collections::BTreeMap;

// The released name of this type.
#[doc(hidden)]
pub use self::BackgroundPlanner as Adviser;

/// Number of recent intervals used to fit and score forecasts.
const HISTORY_INTERVALS: usize = 240;
/// Minimum number of intervals before forecasters are compared.
const MIN_SCORING_INTERVALS: usize = 30;
/// While the planned layout waits for more machines, the run switches to a faster temporary layout only if
/// the gain within this many intervals outweighs the pause.
const PAYBACK_INTERVALS: f64 = 6.0;
/// The assumed duration of a layout change until one has been measured, in milliseconds.
pub(crate) const DEFAULT_PAUSE_MS: f64 = 300.0;
/// The assumed cost of a rollback if checkpoints are rarer or disabled, in seconds.
const MAX_ROLLBACK_S: f64 = 86_400.0;

/// A layout planner and its observations.
#[derive(Clone, Debug)]
pub struct Planner {
    model_profile: ModelProfile,
    /// The slowest link measured so far.
    link: Option<LinkProfile>,
    table: LayerTable,
    dollars: Dollars,
    /// The throughput of each layout in samples per second, as estimated from the layer table.
    estimated: BTreeMap<Layout, f64>,
    /// The measured throughput of the layouts that have run.
    measured: BTreeMap<Layout, f64>,
    /// The largest machine count for which layouts are estimated.
    max_machines: u32,
    /// The link and machine count from which `estimated` was computed. Estimation is slow, so it is repeated
    /// only when these have changed and an estimate is needed.
    estimated_for: (Option<LinkProfile>, u32),
    pause_ms: f64,
    intervals: Vec<Interval>,
    /// The seconds between checkpoints, if the failure of a stage's last replica causes a rollback.
    checkpoint_interval_s: Option<f64>,
    /// See [`Planner::with_gradient_memory`].
    min_stages: u32,
    /// See [`Planner::with_sparse_gradients`].
    sparse_gradient_bytes: Vec<f64>,
    /// See [`Planner::with_borrowed_weights`].
    borrowed_weight_bytes: Vec<f64>,
    /// See [`Planner::with_update_times`].
    update_ms: Vec<f64>,
}

/// Converts a planning error into an error of the run.
pub(crate) fn planning_error(error: dunlin_spot::Error) -> Error {
    Error::Failed { status: 2, text: error.to_string() }
}

/// Formats a machine count for a decision's reason, such as "1 paid machine" or "3 available machines".
fn count_machines(count: u32, adjective: &str) -> String {
    format!("{count} {adjective} machine{}", if count == 1 { "" } else { "s" })
}

impl Planner {
    /// Creates a planner from the measured cost of each layer.
    ///
    /// # Errors
    /// Returns an error if a layer does not fit on any machine, or if the stage count or interval is invalid.
    pub fn new(model_profile: ModelProfile) -> Result<Planner> {
        let invalid = |text: String| Err(Error::Failed { status: 2, text });
        let layers = model_profile.layers.len() as u32;
        if let Some(stages) = model_profile.stages.filter(|stages| !(1..=layers).contains(stages)) {
            return invalid(format!("invalid stages={stages}: expected 1 to {layers}, the number of layers"));
        }
        if !(0.1..=86_400.0).contains(&model_profile.interval_s) {
            return invalid(format!(
                "invalid interval={}: expected 0.1 to 86400 seconds",
                model_profile.interval_s
            ));
        }
        let mut planner = Planner {
            link: None,
            table: model_profile.table(LinkProfile::ASSUMED).map_err(planning_error)?,
            dollars: Dollars::default(),
            estimated: BTreeMap::new(),
            measured: BTreeMap::new(),
            max_machines: layers.clamp(8, 64).max(model_profile.stages.unwrap_or(0)),
            estimated_for: (None, 0),
            pause_ms: DEFAULT_PAUSE_MS,
            intervals: Vec::new(),
            checkpoint_interval_s: None,
            min_stages: 1,
            sparse_gradient_bytes: Vec::new(),
            borrowed_weight_bytes: Vec::new(),
            update_ms: Vec::new(),
            model_profile,
        };
        planner.estimate()?;
        planner.check_fit()
    }

    /// Also rules out the layouts that leave no room for gradients. Use it if [`ModelProfile::memory_gib`] is all the
    /// memory that a worker has.
    ///
    /// # Errors
    /// Returns an error if no layout remains.
    pub fn with_gradient_memory(mut self) -> Result<Planner> {
        self.require_stages(self.stage_memory().min_stages().unwrap_or(u32::MAX));
        self.check_fit()
    }

    /// Declares, for each layer, the bytes of its gradient that take no memory in a sum over lanes, as with an embedding.
    /// They affect where the model is split, but not the layout.
    #[must_use]
    pub fn with_sparse_gradients(self, bytes: Vec<f64>) -> Planner {
        Planner { sparse_gradient_bytes: bytes, ..self }
    }

    /// Declares, for each layer, the bytes of the [tied weights](crate::TiedCopies) that it borrows, which have no
    /// optimizer state. Call it before [`Planner::with_gradient_memory`].
    #[must_use]
    pub fn with_borrowed_weights(self, bytes: Vec<f64>) -> Planner {
        Planner { borrowed_weight_bytes: bytes, ..self }
    }

    /// Declares, for each layer, the milliseconds of its optimizer update. They affect where the model is split, but not
    /// the layout.
    #[must_use]
    pub fn with_update_times(self, update_ms: Vec<f64>) -> Planner {
        Planner { update_ms, ..self }
    }

    /// Estimates the duration of a step in one pipeline, without communication. The first lane passes through all
    /// stages, and each further lane adds the time of the slowest. All stages start their updates together, so an update
    /// delays the step only if it is still running when the first lane arrives.
    fn step_ms(&self, partition: &Partition) -> f64 {
        let (mut forward_end, mut backward_total, mut slowest) = (0f64, 0.0, 0f64);
        for stage in partition {
            let layers = &self.model_profile.layers[stage.clone()];
            let forward: f64 = layers.iter().map(|layer| layer.forward_ms).sum();
            let backward: f64 = layers.iter().map(|layer| layer.backward_ms).sum();
            let update = self.update_ms.get(stage.clone()).unwrap_or_default().iter().sum();
            forward_end = forward_end.max(update) + forward;
            backward_total += backward;
            slowest = slowest.max(forward + backward);
        }
        forward_end + backward_total + f64::from(self.model_profile.lanes.saturating_sub(1)) * slowest
    }

    fn require_stages(&mut self, min_stages: u32) {
        self.min_stages = min_stages;
        self.estimated.retain(|layout, _| layout.stages >= min_stages);
    }

    fn check_fit(self) -> Result<Planner> {
        if !self.estimated.is_empty() {
            return Ok(self);
        }
        Err(Error::Failed { status: 2, text: self.misfit_reason() })
    }

    /// Explains why no layout fits on any number of machines.
    fn misfit_reason(&self) -> String {
        let layer = self.table.layers.iter().max_by(|a, b| a.parameters.total_cmp(&b.parameters));
        let name = layer.map_or("", |layer| &layer.name);
        let memory = match self.model_profile.memory_gib {
            gib @ 1.0.. => format!("{gib:.1} GiB"),
            gib => format!("{:.2} MiB", 1024.0 * gib),
        };
        match self.model_profile.stages {
            Some(stages) => format!(
                "with stages={stages}, a stage needs more than a worker's {memory}; increase stages or omit it, or \
                 set memory= if the workers have more"
            ),
            None => format!(
                "the model does not fit: its largest layer, {name:?}, needs more than a worker's {memory}; split it \
                 into several layers, or set memory= if the workers have more"
            ),
        }
    }

    pub(crate) fn model_profile(&self) -> &ModelProfile {
        &self.model_profile
    }

    /// Extends the estimates to layouts of up to `machines` machines.
    fn extend_to(&mut self, machines: u32) {
        if machines.min(MAX_MACHINES) > self.max_machines {
            self.max_machines = machines.min(MAX_MACHINES).next_power_of_two();
        }
    }

    fn has_same_memory(&self, other: &Planner) -> bool {
        self.model_profile.memory_gib == other.model_profile.memory_gib
    }

    /// Adopts the estimates of a `copy` of this planner, if they are still current.
    pub(crate) fn adopt_estimates(&mut self, copy: Planner) {
        if copy.estimated_for == (self.link, self.max_machines) && self.has_same_memory(&copy) {
            (self.table, self.estimated, self.estimated_for) =
                (copy.table, copy.estimated, copy.estimated_for);
        }
    }

    /// Estimates the throughput of each layout. The duration of a step is the iteration time simulated from
    /// the layer table, plus the time to send the gradient to the full-model replica.
    ///
    /// # Errors
    /// Returns an error if the link profile is invalid.
    pub(crate) fn estimate(&mut self) -> Result<()> {
        if self.estimated_for == (self.link, self.max_machines) {
            return Ok(());
        }
        let (model_profile, link) = (&self.model_profile, self.link.unwrap_or(LinkProfile::ASSUMED));
        self.table = model_profile.table(link).map_err(planning_error)?;
        let replica_transfer_ms = link.transfer_ms(4.0 * model_profile.parameters());
        let entries = simulate_all_layouts(&self.table, &Settings::default(), self.max_machines)
            .map_err(planning_error)?;
        let allowed = entries.into_iter().filter(|LayoutEstimate { layout, .. }| {
            layout.pipelines <= model_profile.lanes
                && layout.stages >= self.min_stages
                && model_profile.stages.is_none_or(|stages| stages == layout.stages)
        });
        let rate = |entry: LayoutEstimate| {
            Some((
                entry.layout,
                1e3 * f64::from(model_profile.batch) / (entry.iteration_ms? + replica_transfer_ms),
            ))
        };
        self.estimated = allowed.filter_map(rate).collect();
        self.estimated_for = (self.link, self.max_machines);
        Ok(())
    }

    /// Updates the planner with an event, which is its only source of information. Returns quickly.
    pub fn observe(&mut self, event: &Event) {
        match *event {
            Event::Seen { before, added, removed } => {
                self.intervals.push(Interval { before, added, removed })
            }
            Event::Measured { ref layout, samples_per_second, pause_seconds } => {
                self.measured.extend(Layout::parse(layout).map(|layout| (layout, samples_per_second)));
                self.pause_ms = 1e3 * pause_seconds;
            }
            Event::Asked { machines, .. } => self.extend_to(machines),
            Event::Remark { ref text } => {
                if let Some(seconds @ 0.0..) = CHECKPOINT_INTERVAL.parse::<f64>(text) {
                    self.checkpoint_interval_s = Some(seconds);
                } else if let Some(stages) = MIN_STAGES.parse(text) {
                    self.require_stages(stages);
                } else if let Some(mib) = MEMORY.parse(text) {
                    self.set_memory(mib);
                }
            }
            Event::Priced { spot, on_demand } => self.dollars = Dollars { spot, on_demand },
            Event::Wired { wire: link, .. }
                if self.link.is_none_or(|known| link.bytes_per_second < known.bytes_per_second) =>
            {
                self.link = Some(link);
            }
            _ => {}
        }
    }

    /// Returns the throughput of every layout in samples per second. Unmeasured layouts use their estimate,
    /// scaled by the geometric mean of the ratios of measurement to estimate. Expected rollbacks are deducted.
    fn rates(&self) -> BTreeMap<Layout, f64> {
        let ratio = |(layout, rate): (&Layout, &f64)| {
            self.estimated.get(layout).map(|estimated| (rate / estimated).ln())
        };
        let ratios: Vec<f64> = self.measured.iter().filter_map(ratio).collect();
        let factor = (ratios.iter().sum::<f64>() / ratios.len().max(1) as f64).exp();
        let rate = |(layout, rate): (&Layout, &f64)| {
            let rate = self.measured.get(layout).copied().unwrap_or(rate * factor);
            (*layout, rate / (1.0 + self.rollback_overhead(*layout)))
        };
        self.estimated.iter().map(rate).collect()
    }

    /// Returns the expected seconds lost to rollbacks per second of training. Each repeats half of the time
    /// between checkpoints on average, after the leader has sent every pipeline the model.
    fn rollback_overhead(&self, layout: Layout) -> f64 {
        let Some(checkpoint_interval_s) = self.checkpoint_interval_s else { return 0.0 };
        let bytes: f64 = self.model_profile.layers.iter().map(|layer| layer.bytes).sum();
        let reload_ms =
            self.link.unwrap_or(LinkProfile::ASSUMED).transfer_ms(f64::from(layout.pipelines) * bytes);
        let lost_s = (checkpoint_interval_s / 2.0 + reload_ms / 1e3).min(MAX_ROLLBACK_S);
        rollback::rollbacks_per_interval(layout, self.recent_intervals()) * lost_s
            / self.model_profile.interval_s
    }

    fn recent_intervals(&self) -> &[Interval] {
        &self.intervals[self.intervals.len().saturating_sub(HISTORY_INTERVALS)..]
    }

    /// Returns the current model profile in the format of `dunlin spot replay --profile`.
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
            "name": self.table.model, "source": "measured by the run itself", "global_batch": self.model_profile.batch,
            "micro_batch": self.table.micro_batch, "layers": layers, "throughput": throughput, "costs": costs,
            "bytes_per_parameter": self.table.bytes_per_parameter, "network": network,
            "dollars_per_hour": {"spot": self.dollars.spot, "on_demand": self.dollars.on_demand},
        });
        serde_json::to_string_pretty(&profile).unwrap_or_default()
    }

    /// Returns the fastest layout on `machines` machines, or the idle layout if none fits.
    pub fn best(&self, machines: u32) -> Layout {
        let fits = self.rates().into_iter().filter(|(layout, _)| layout.machines() <= machines);
        fits.max_by(|a, b| a.1.total_cmp(&b.1)).map_or(Layout::IDLE, |(layout, _)| layout)
    }

    /// Explains why no layout fits on `machines` machines.
    fn idle_reason(&self, machines: u32) -> String {
        match (self.estimated.keys().map(|layout| layout.machines()).min(), self.model_profile.stages) {
            (None, _) if machines > 0 => self.misfit_reason(),
            (None | Some(1), _) => "no machines are available".into(),
            (Some(required), Some(_)) => {
                format!("stages={required} needs {required} machines, but only {machines} joined")
            }
            (Some(required), None) => {
                format!("the model needs the memory of {required} machines, but only {machines} joined")
            }
        }
    }

    /// Returns the immediate replacement for `layout` on `machines` machines: as many of its pipelines as
    /// fit, or else the fastest layout that fits.
    fn shrink_layout(&self, layout: Layout, machines: u32) -> Layout {
        let smaller = Layout::new(machines.checked_div(layout.stages).unwrap_or(0), layout.stages);
        if smaller.machines() > 0 && self.estimated.contains_key(&smaller) {
            smaller
        } else {
            self.best(machines)
        }
    }

    /// Returns the layout that should follow `from` on `machines` machines, and the reason. It maximizes the
    /// expected number of samples or, with a `goal`, is the cheapest that is likely to reach it.
    pub fn decide(&mut self, machines: u32, from: Layout, goal: Option<&Goal>) -> Result<(Layout, String)> {
        self.extend_to(machines);
        self.estimate()?;
        let profile = Profile::parse(&self.profile(), "of this run").map_err(planning_error)?;
        if profile.min_machines() > machines {
            return Ok((Layout::IDLE, self.idle_reason(machines)));
        }
        let costs = CostModel::new(&profile);
        let history = self.recent_intervals();
        let settings = ForecastSettings {
            lowest: profile.min_machines(),
            history: Some(12),
            ..ForecastSettings::default()
        };
        let forecaster = best_forecaster(history, &settings).map_err(planning_error)?;
        let (plan_state, observation) =
            (PlanState { layout: from, owed_ms: 0.0 }, Observation { machines, certain: &[] });
        let decision = match goal {
            Some(goal) => self.decide_for_deadline(
                forecaster,
                &costs.releasing_unused(),
                (plan_state, observation),
                goal,
            ),
            None => {
                let mut policy =
                    StochasticPolicy::new(forecaster, &costs, self.model_profile.interval_s, Notice::None);
                history.iter().for_each(|interval| policy.observe(*interval));
                policy.decide(plan_state, observation)
            }
        };
        if decision.layout.machines() <= machines {
            return Ok((decision.layout, decision.why));
        }
        // Without preemption notices, a plan may count on machines that have not joined yet. The planner is
        // queried again when they do.
        let (best, rate) = (self.best(machines), |layout| profile.samples_per_second(layout));
        let gained_s =
            (rate(best) - rate(from)) / rate(best) * PAYBACK_INTERVALS * self.model_profile.interval_s;
        let available = count_machines(machines, "available");
        let next_plan = format!("{} once more machines join", decision.layout);
        Ok(match from.machines() > machines || gained_s > self.pause_ms / 1e3 {
            true => (best, format!("the fastest layout on {available}; {next_plan}")),
            false => (from, format!("no change is worthwhile on {available}; {next_plan}")),
        })
    }
}

/// Recomputes each decision in a ledger from the lines before it. Returns each decision's line with the
/// recomputed layout.
///
/// # Errors
/// Returns the errors of [`Planner::new`] and [`Planner::decide`].
pub fn replay(lines: &[Line]) -> Result<Vec<(&Line, Layout)>> {
    let (mut pairs, mut planner, mut replayed) = (Vec::new(), None, None);
    for line in lines {
        match (&line.event, &mut planner) {
            (Event::Surveyed { survey: model_profile }, _) => {
                planner = Some(Planner::new(model_profile.clone())?)
            }
            (Event::Asked { machines, from, goal }, Some(planner)) => {
                let from = Layout::parse(from).unwrap_or(Layout::IDLE);
                replayed = Some(planner.decide(*machines, from, goal.as_ref()));
            }
            (Event::Decided { .. }, _) => {
                pairs.extend(replayed.take().transpose()?.map(|(replayed, _)| (line, replayed)))
            }
            (event, Some(planner)) => planner.observe(event),
            (_, None) => {}
        }
    }
    Ok(pairs)
}

/// Returns the forecaster with the best score on `history`, or the hazard forecaster while the history is too
/// short.
fn best_forecaster(
    history: &[Interval],
    settings: &ForecastSettings,
) -> dunlin_spot::Result<Box<dyn Forecaster>> {
    let mut best = (ForecasterKind::named("hazard")?, f64::INFINITY);
    if history.len() >= MIN_SCORING_INTERVALS && history.iter().any(|interval| !interval.is_quiet()) {
        let scoring = ScoringSchedule { first: MIN_SCORING_INTERVALS / 3, horizon: 6, stride: 3 };
        for kind in FORECASTERS {
            let crps = score(&mut *kind.make(settings)?, history, &scoring).mean_crps();
            if crps < best.1 {
                best = (kind, crps);
            }
        }
    }
    best.0.make(settings)
}
