//! Moves layers between the stages of a layout, according to the times that the workers measure. That cannot
//! change the result, because a layer's gradient does not depend on its stage.
//!
//! A worker's time for one lane (micro-batch) is modeled as its *slowdown* times the total cost of its layers.
//! The costs start as the leader's profile. One partition cannot distinguish a slow worker from a wrong cost, so
//! the worker is assumed to be slow, and the costs are corrected if a move does not have the predicted effect.
//!
//! All pipelines have the same boundaries. Their differences are left to [`super::balancing`], whose division of
//! the lanes is part of each prediction. The planner sees a move only as a pause and a change in throughput.

use super::balancing::{MAX_TIME_RATIO, lane_counts};
use crate::layout_policy::Stage;
use crate::partition::{LayerSums, Partition, best_partition, intersection};
use crate::planner::DEFAULT_PAUSE_MS;
use crate::profile::{LayerProfile, LinkProfile, ModelProfile};
use crate::stage_memory::{MEMORY_TOLERANCE, StageMemory};
use std::collections::VecDeque;
use std::ops::Range;

/// Number of consecutive periods in each of which a move must promise a gain.
const WINDOW: usize = 5;
/// The minimum duration of a period, in seconds.
const MIN_PERIOD_S: f64 = 1.0;
/// The minimum gain per step in seconds. A smaller one may be due to the operating system's scheduler.
const MIN_GAIN_S: f64 = 0.02;
/// Number of periods without a move after which the backoff is halved.
const STABLE_PERIODS: usize = 4 * WINDOW;
/// The relative error of a prediction above which the costs are corrected.
const MAX_PREDICTION_ERROR: f64 = 0.1;
/// Maximum number of partitions to whose times the costs are fitted.
const MAX_HISTORY: usize = 8;
/// Number of iterations that fit the costs to the measurements.
const FIT_ITERATIONS: usize = 1000;
/// The lower bound of all times and costs in seconds, which keeps their ratios finite.
const EPSILON_S: f64 = 1e-6;

/// A value for each worker, indexed by pipeline and then by stage.
type Grid = Vec<Vec<f64>>;

/// The measurements of consecutive steps.
#[derive(Default)]
struct Period {
    steps: u32,
    seconds: f64,
    /// The mean seconds per lane.
    times: Grid,
}

/// The measurements under the current partition and workers.
#[derive(Default)]
struct Measurements {
    /// Whether the first step is over. Its times include the transfer of layers.
    is_warm: bool,
    /// The seconds of computation in the current step.
    busy: Grid,
    current: Period,
    /// The last complete periods, latest first.
    window: VecDeque<Period>,
    /// Whether a period has ended since the last decision.
    has_new_period: bool,
    /// Number of periods since the backoff last changed.
    stable_periods: usize,
    /// The seconds that a move would have saved since it became attractive.
    lost_s: f64,
}

/// The stages of the current layout, and the measurements from which their boundaries are moved.
#[derive(Default)]
pub(super) struct StageBalancer {
    memory: StageMemory,
    /// The slowest link measured so far.
    link: Option<LinkProfile>,
    /// The estimated seconds per lane of each layer, at a slowdown of 1. Without them, no layer is moved.
    costs: Vec<f64>,
    /// The policy's partition, which is known to fit in memory.
    planned: Partition,
    stages: Vec<Stage>,
    /// The memory for which `stages` were chosen, in bytes.
    stages_limit: f64,
    /// The number of lanes of each pipeline in the current step.
    lanes: Vec<usize>,
    measurements: Measurements,
    /// The partitions that have run since a worker's speed last changed, with their times, latest last.
    history: Vec<(Partition, Grid)>,
    /// A period lasts 2^`backoff` times the minimum, in both steps and seconds. Each move increments it, so that
    /// the stages follow the average speed of a worker whose speed keeps changing.
    backoff: i32,
}

impl StageBalancer {
    pub(super) fn new(profile: ModelProfile) -> StageBalancer {
        let cost = |layer: &LayerProfile| ((layer.forward_ms + layer.backward_ms) / 1e3).max(EPSILON_S);
        StageBalancer {
            costs: profile.layers.iter().map(cost).collect(),
            memory: StageMemory::new(&profile),
            ..StageBalancer::default()
        }
    }

    pub(super) fn stages(&self) -> &[Stage] {
        &self.stages
    }

    /// Starts a layout with the policy's `planned` stages. If their number is unchanged, the current boundaries
    /// are kept instead, so that the surviving workers keep their layers and their finished lanes, unless the workers now
    /// have less memory.
    pub(super) fn start_layout(&mut self, planned: Vec<Stage>) {
        self.planned = partition_of(&planned);
        let has_less_memory = self.memory.limit < (1.0 - MEMORY_TOLERANCE) * self.stages_limit;
        if planned.len() != self.stages.len() || has_less_memory {
            (self.stages, self.stages_limit) = (planned, self.memory.limit);
        }
        (self.measurements, self.history, self.backoff) = (Measurements::default(), Vec::new(), 0);
    }

    /// Records the memory of the smallest worker that can take a role, in MiB.
    pub(super) fn set_memory(&mut self, mib: u64) {
        self.memory.limit = mib as f64 * 2f64.powi(20);
    }

    pub(super) fn record_link(&mut self, link: LinkProfile) {
        if self.link.is_none_or(|known| link.bytes_per_second < known.bytes_per_second) {
            self.link = Some(link);
        }
    }

    /// Starts an attempt at a step, in which each pipeline has this number of `lanes`.
    pub(super) fn start_step(&mut self, lanes: Vec<usize>) {
        self.measurements.busy = vec![vec![0.0; self.stages.len()]; lanes.len()];
        self.lanes = lanes;
    }

    /// Records how long a worker has computed in the current step.
    pub(super) fn record_worker(&mut self, pipeline: u32, stage: u32, seconds: f64) {
        let pipeline = self.measurements.busy.get_mut(pipeline as usize);
        if let Some(busy) = pipeline.and_then(|stages| stages.get_mut(stage as usize)) {
            *busy = seconds;
        }
    }

    /// Records that the current step, which had a full batch, took `seconds`.
    pub(super) fn record_step(&mut self, seconds: f64) {
        let Measurements { is_warm, busy, current, window, has_new_period, .. } = &mut self.measurements;
        if !std::mem::replace(is_warm, true) {
            return;
        }
        current.steps += 1;
        current.seconds += seconds;
        current.times.resize(busy.len(), vec![0.0; self.stages.len()]);
        for ((means, busy), lanes) in current.times.iter_mut().zip(busy).zip(&self.lanes) {
            for (mean, busy) in means.iter_mut().zip(busy) {
                *mean += ((*busy / (*lanes).max(1) as f64).max(EPSILON_S) - *mean) / f64::from(current.steps);
            }
        }
        if f64::from(current.steps).min(current.seconds / MIN_PERIOD_S) >= 2f64.powi(self.backoff) {
            window.truncate(WINDOW - 1);
            window.push_front(std::mem::take(current));
            *has_new_period = true;
        }
    }

    /// Moves the boundaries if that is worthwhile for the `remaining_steps`, and returns the reason.
    pub(super) fn rebalance(&mut self, remaining_steps: u64) -> Option<String> {
        let is_due = std::mem::take(&mut self.measurements.has_new_period);
        if !is_due
            || self.measurements.window.len() < WINDOW
            || self.stages.len() < 2
            || self.costs.is_empty()
        {
            return None;
        }
        self.measurements.stable_periods += 1;
        if self.measurements.stable_periods >= STABLE_PERIODS {
            (self.measurements.stable_periods, self.backoff) = (0, (self.backoff - 1).max(0));
        }
        let (current, times) = (partition_of(&self.stages), self.median_times());
        self.learn(&current, &times);
        let lost_s = std::mem::take(&mut self.measurements.lost_s);
        let gain = |times: &Grid, next: &Partition| {
            self.step_seconds(times) - self.step_seconds(&self.predict((&current, times), next))
        };
        let candidates = self.candidates(&current, &times).into_iter();
        let next = candidates
            .chain(self.history.iter().map(|(earlier, _)| earlier.clone()))
            .max_by(|a, b| gain(&times, a).total_cmp(&gain(&times, b)))?;
        let window = &self.measurements.window;
        let step_s = |period: &Period| period.seconds / f64::from(period.steps);
        let gains = |period: &Period| {
            gain(&period.times, &next) >= MIN_GAIN_S.max((1.0 - MAX_TIME_RATIO) * step_s(period))
        };
        if !window.iter().all(gains) {
            return None;
        }
        // The imbalance may not last, and the layout may change. Waiting until it has cost as much as the move
        // bounds the total cost by twice that of the best decision.
        let (gain_s, pause_s) = (gain(&times, &next), self.pause_seconds(&current, &next));
        let lost_in = |period: &Period| gain_s * f64::from(period.steps);
        let lost_s = (lost_s + lost_in(&window[0])).max(window.iter().map(lost_in).sum());
        if lost_s.min(gain_s * remaining_steps as f64) < pause_s {
            self.measurements.lost_s = lost_s;
            return None;
        }
        let reason = format!(
            "rebalancing the stages from {} to {} layers, which should save {gain_s:.2} s of {:.2} s per step",
            describe(&current),
            describe(&next),
            median(window.iter().map(step_s)),
        );
        for (stage, layers) in self.stages.iter_mut().zip(next) {
            stage.layers = layers.start as u32..layers.end as u32;
        }
        self.stages_limit = self.stages_limit.max(self.memory.limit);
        self.measurements = Measurements::default();
        self.backoff += 1;
        Some(reason)
    }

    fn median_times(&self) -> Grid {
        let window = &self.measurements.window;
        let time = |pipeline: usize, stage: usize| median(window.iter().map(|it| it.times[pipeline][stage]));
        let times = |pipeline| (0..self.stages.len()).map(|stage| time(pipeline, stage)).collect();
        (0..self.lanes.len()).map(times).collect()
    }

    fn cost(&self, layers: &Range<usize>) -> f64 {
        self.costs[layers.clone()].iter().sum()
    }

    fn slowdowns(&self, (partition, times): (&Partition, &Grid)) -> Grid {
        scale_stages(times, |stage| 1.0 / self.cost(&partition[stage]))
    }

    /// Returns the expected times under the partition `next`, given those under another one.
    fn predict(&self, measured: (&Partition, &Grid), next: &Partition) -> Grid {
        scale_stages(&self.slowdowns(measured), |stage| self.cost(&next[stage]))
    }

    /// Returns the duration of a step without communication. The first lane passes through all stages of its
    /// pipeline, and each further lane adds the time of the slowest stage.
    fn step_seconds(&self, times: &Grid) -> f64 {
        let sum_and_max = |times: &Vec<f64>| (times.iter().sum(), times.iter().copied().fold(0.0, f64::max));
        let pipelines: Vec<(f64, f64)> = times.iter().map(sum_and_max).collect();
        let seconds = |pipeline: usize, lanes: usize| {
            let (sum, slowest) = pipelines[pipeline];
            sum + (lanes as f64 - 1.0) * slowest
        };
        let counts = lane_counts(self.lanes.iter().sum(), pipelines.len(), seconds);
        counts.into_iter().enumerate().map(|(pipeline, lanes)| seconds(pipeline, lanes)).fold(0.0, f64::max)
    }

    /// Returns the expected duration of a move. In the worst case, one machine sends all layers.
    fn pause_seconds(&self, current: &Partition, next: &Partition) -> f64 {
        let moved: f64 =
            current.iter().zip(next).map(|(old, new)| self.memory.state.of_added(old, new)).sum();
        let link = self.link.unwrap_or(LinkProfile::ASSUMED);
        (DEFAULT_PAUSE_MS + link.transfer_ms(moved * self.lanes.len() as f64)) / 1e3
    }

    /// Adds the `times` of the `current` partition to the history, and corrects the costs if a stage that has just
    /// received layers contradicts them. A stage that only lost layers is no evidence, because its worker may have
    /// recovered.
    fn learn(&mut self, current: &Partition, times: &Grid) {
        let Some((last, last_times)) = self.history.last() else {
            return self.history.push((current.clone(), times.clone()));
        };
        let predicted = self.predict((last, last_times), current);
        let is_mispredicted = |stage: &usize| {
            let ratios =
                times.iter().zip(&predicted).map(|(found, expected)| found[*stage] / expected[*stage]);
            (median(ratios) - 1.0).abs() > MAX_PREDICTION_ERROR
        };
        let mut mispredicted = (0..current.len()).filter(is_mispredicted);
        if last == current {
            if mispredicted.next().is_some() {
                self.history = vec![(current.clone(), times.clone())]; // A worker's speed has changed.
            }
            return;
        }
        let has_wrong_costs = mispredicted.any(|stage| !contains(&last[stage], &current[stage]));
        self.history.retain(|(earlier, _)| earlier != current);
        self.history.drain(..self.history.len().saturating_sub(MAX_HISTORY - 1));
        self.history.push((current.clone(), times.clone()));
        if has_wrong_costs {
            self.fit_costs(self.slowdowns((current, times)));
        }
    }

    /// Fits the costs and the `slowdowns` to the history with Kaczmarz's method on their logarithms, which
    /// changes them as little as possible.
    fn fit_costs(&mut self, mut slowdowns: Grid) {
        for (partition, times) in std::iter::repeat_n(&self.history, FIT_ITERATIONS).flatten() {
            for (stage, layers) in partition.iter().enumerate() {
                let costs =
                    times.iter().zip(&slowdowns).map(|(time, slowdown)| time[stage] / slowdown[stage]);
                let total = self.cost(layers);
                let ratio = median(costs) / total;
                // The logarithm of a time depends on that of each cost by the layer's share of the total.
                let costs = &mut self.costs[layers.clone()];
                let squared_norm = 1.0 + costs.iter().map(|cost| (cost / total).powi(2)).sum::<f64>();
                let factor = ratio.powf(1.0 / squared_norm);
                slowdowns.iter_mut().for_each(|pipeline| pipeline[stage] *= factor);
                costs.iter_mut().for_each(|cost| *cost = (*cost * factor.powf(*cost / total)).max(EPSILON_S));
            }
        }
    }

    /// Returns the balanced partitions for the fastest, the median and the slowest replica of each stage.
    fn candidates(&self, current: &Partition, times: &Grid) -> Vec<Partition> {
        let slowdowns = self.slowdowns((current, times));
        let of_stage = |stage: usize| sorted(slowdowns.iter().map(|pipeline| pipeline[stage]));
        let by_stage: Grid = (0..current.len()).map(of_stage).collect();
        let mut ranks = vec![0, times.len() / 2, times.len() - 1];
        ranks.dedup();
        let balance = |rank: usize| self.balance(current, |stage| by_stage[stage][rank]);
        ranks.into_iter().filter_map(balance).collect()
    }

    /// Returns the partition that fits in memory and minimizes the time of the slowest stage. In a tie, it moves
    /// the fewest layers.
    fn balance(&self, current: &Partition, slowdown: impl Fn(usize) -> f64) -> Option<Partition> {
        let costs: LayerSums = self.costs.iter().copied().collect();
        let fits = |stage: usize, layers: &Range<usize>| {
            let Stage { lean: recompute, ahead: max_in_flight, .. } = self.stages[stage];
            self.memory.can_move(&current[stage], layers)
                && (self.memory.fits(layers, if recompute { 1 } else { max_in_flight })
                    || contains(&self.planned[stage], layers))
        };
        let time = |stage: usize, layers: &Range<usize>| slowdown(stage) * costs.of(layers);
        let time_within = |limit: f64, stage: usize, layers: &Range<usize>| {
            Some(time(stage, layers)).filter(|time| *time <= limit && fits(stage, layers))
        };
        let shape = (self.costs.len(), current.len());
        let slowest =
            current.iter().enumerate().map(|(stage, layers)| time(stage, layers)).fold(0.0, f64::max);
        let (slowest, _) =
            best_partition(shape, |stage, layers| time_within(slowest, stage, layers), f64::max)?;
        let added = |stage: usize, layers: &Range<usize>| {
            time_within(slowest, stage, layers)?;
            Some((layers.len() - intersection(&current[stage], layers).len()) as f64)
        };
        Some(best_partition(shape, added, |a, b| a + b)?.1)
    }
}

fn partition_of(stages: &[Stage]) -> Partition {
    stages.iter().map(|stage| stage.layers.start as usize..stage.layers.end as usize).collect()
}

/// Formats the number of layers of each stage, such as "6+2".
fn describe(partition: &Partition) -> String {
    partition.iter().map(|layers| layers.len().to_string()).collect::<Vec<_>>().join("+")
}

fn scale_stages(grid: &Grid, factor: impl Fn(usize) -> f64) -> Grid {
    let scale = |(stage, value): (usize, &f64)| value * factor(stage);
    grid.iter().map(|pipeline| pipeline.iter().enumerate().map(scale).collect()).collect()
}

fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let values = sorted(values);
    values[values.len() / 2]
}

fn contains(outer: &Range<usize>, inner: &Range<usize>) -> bool {
    outer.start <= inner.start && inner.end <= outer.end
}
