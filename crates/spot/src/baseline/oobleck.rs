//! A simulation of the Oobleck training system, which combines pipelines of different depths to use nearly
//! every machine. It is not validated against measurements (see [`super`]).
//!
//! ```text
//! layout      D pipelines of the two adjacent profiled depths that use the machines best.
//!             A pipeline of depth P contributes throughput(D, P) / D, taken from the largest
//!             measured D if this one was not measured. Rounding to micro-batches is ignored.
//! preemption  aborts the iteration; training continues from replicas after reconfigure_s + copy_s.
//!             If a stage loses all replicas: restart_s, and a rollback to the last checkpoint
//!             (written every checkpoint_iterations).
//! arrival     joins after reconfigure_s + copy_s if that raises throughput; no work is lost
//! ```
//!
//! The durations in [`OobleckRules::for_model`] come from a 200 Gb/s network. If other systems are charged
//! for creating groups at 10 Gb/s, add that cost to `reconfigure_s` for a fair comparison.
//!
//! Which machines are preempted is unknown, so the model charges expected costs. If k of N machines are
//! preempted, and w of the N are active in D pipelines of at most P stages:
//!
//! ```text
//! P(an active machine is preempted) = 1 - C(N - w, k) / C(N, k)
//! P(some stage loses all replicas)  = 1 - (1 - q)^P,   q = C(N - D, k - D) / C(N, k), 0 for k < D
//! ```

use super::bamboo::miss_probability;
use super::throughput::ThroughputTable;
use super::{PendingOverhead, describe_events};
use crate::account::TimeBreakdown;
use crate::{Error, Interval, Layout, Result};

/// Parameters of [`Oobleck`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OobleckRules {
    /// Seconds to rebuild the pipelines.
    pub reconfigure_s: f64,
    /// Seconds to copy missing layers from replicas.
    pub copy_s: f64,
    /// Seconds of a restart from a checkpoint.
    pub restart_s: f64,
    /// Iterations between checkpoints, at least 1. Checkpoints are free in this model.
    pub checkpoint_iterations: u32,
    /// Number of simultaneous failures to tolerate (f). Layouts have at least f + 1 pipelines when enough
    /// machines are available.
    pub fault_threshold: u32,
}

impl OobleckRules {
    /// Returns the parameters for a model of the given size.
    ///
    /// Reconfiguration takes 1.6 s plus 1.3 s per billion parameters (reported: 2 s for 345 million, 10 s
    /// for 6.7 billion). Copying one of `stages` stages moves 12 bytes per parameter at 0.9 GB/s. A restart
    /// takes 75 s, checkpoints are 10 iterations apart, and f = 1.
    pub fn for_model(parameters: f64, stages: u32) -> OobleckRules {
        OobleckRules {
            reconfigure_s: 1.6 + 1.3 * parameters / 1e9,
            copy_s: 12.0 * parameters / f64::from(stages.max(1)) / 0.9e9,
            restart_s: 75.0,
            checkpoint_iterations: 10,
            fault_threshold: 1,
        }
    }
}

/// A set of pipelines of one or two depths, with its throughput in samples per second.
#[derive(Clone, Copy, Debug, PartialEq)]
struct PipelineMix {
    /// The shallower and the deeper pipelines, each as (count, depth). The deeper group may be empty.
    groups: [(u32, u32); 2],
    speed: f64,
}

impl PipelineMix {
    fn pipelines(&self) -> u32 {
        self.groups[0].0 + self.groups[1].0
    }

    fn machines(&self) -> u32 {
        self.groups.iter().map(|(pipelines, depth)| pipelines * depth).sum()
    }

    fn max_depth(&self) -> u32 {
        self.groups.iter().filter(|(pipelines, _)| *pipelines > 0).map(|(_, depth)| *depth).max().unwrap_or(0)
    }

    fn layout(&self) -> Layout {
        let used = self.groups.iter().find(|(pipelines, _)| *pipelines > 0);
        used.map_or(Layout::IDLE, |(_, depth)| Layout::new(self.pipelines(), *depth))
    }
}

impl std::fmt::Display for PipelineMix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let used = self.groups.iter().filter(|(pipelines, _)| *pipelines > 0);
        let labels: Vec<String> = used.map(|(pipelines, depth)| format!("{pipelines}x{depth}")).collect();
        f.write_str(&labels.join(" + "))
    }
}

/// A simulation of training with Oobleck.
#[derive(Clone, Debug)]
pub struct Oobleck {
    speeds: ThroughputTable,
    rules: OobleckRules,
    running: Option<PipelineMix>,
    pending_migration: PendingOverhead,
    /// Seconds trained since the last iteration ended.
    in_iteration_s: f64,
    /// Seconds trained since the last checkpoint.
    at_risk_s: f64,
}

impl Oobleck {
    /// Creates a simulation from measured throughputs (samples per second by layout) and the global batch
    /// size.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the profile is empty or invalid, and [`Error::Usage`] if `rules` is
    /// invalid.
    pub fn new(speeds: &[(Layout, f64)], global_batch: f64, rules: OobleckRules) -> Result<Oobleck> {
        let seconds = [rules.reconfigure_s, rules.copy_s, rules.restart_s];
        if rules.checkpoint_iterations == 0 || !seconds.iter().all(|s| s.is_finite() && *s >= 0.0) {
            return Err(Error::usage(format!(
                "invalid {rules:?}: durations must be at least 0 and checkpoint_iterations at least 1"
            )));
        }
        let speeds = ThroughputTable::new(speeds, global_batch)?;
        Ok(Oobleck {
            speeds,
            rules,
            running: None,
            pending_migration: PendingOverhead(0.0),
            in_iteration_s: 0.0,
            at_risk_s: 0.0,
        })
    }

    /// Simulates an interval of `seconds`, with preemptions and arrivals at its start.
    pub fn step(&mut self, interval: Interval, seconds: f64) -> (TimeBreakdown, String) {
        let mut breakdown = TimeBreakdown::default();
        let reason = format!("{}: {}", describe_events(interval), self.reconfigure(interval, &mut breakdown));
        self.advance(seconds.max(0.0), &mut breakdown);
        breakdown.layout = self.running.map_or(Layout::IDLE, |mix| mix.layout());
        breakdown.machines = self.running.map_or(0, |mix| mix.machines());
        (breakdown, reason)
    }

    /// Returns the fastest mix that fits on `machines`, preferring mixes with more than `fault_threshold`
    /// pipelines.
    fn best(&self, machines: u32) -> Option<PipelineMix> {
        let min_pipelines = self.rules.fault_threshold.saturating_add(1);
        self.fastest(machines, min_pipelines).or_else(|| self.fastest(machines, 1))
    }

    fn fastest(&self, machines: u32, min_pipelines: u32) -> Option<PipelineMix> {
        let depths = self.speeds.depths();
        let max_pipelines = machines / depths[0];
        let mixes = (min_pipelines..=max_pipelines).flat_map(|pipelines| {
            let depths = &depths;
            (0..depths.len())
                .filter_map(move |index| self.mix(machines, pipelines, depths[index], depths.get(index + 1)))
        });
        mixes.max_by(|a, b| a.speed.total_cmp(&b.speed).then(b.machines().cmp(&a.machines())))
    }

    /// Returns a mix of `pipelines` pipelines of depth `depth`. If it is faster, as many of them as the spare
    /// machines allow get the larger depth `next` instead. The throughputs of pipelines add up, so it is
    /// optimal to deepen either as many as possible or none.
    fn mix(&self, machines: u32, pipelines: u32, depth: u32, next: Option<&u32>) -> Option<PipelineMix> {
        let spare = machines.checked_sub(pipelines.checked_mul(depth)?)?;
        let pipeline_speed = self.speeds.per_pipeline(pipelines, depth)?;
        let uniform = PipelineMix {
            groups: [(pipelines, depth), (0, depth)],
            speed: f64::from(pipelines) * pipeline_speed,
        };
        let Some((next_depth, next_speed)) =
            next.and_then(|next| Some((*next, self.speeds.per_pipeline(pipelines, *next)?)))
        else {
            return Some(uniform);
        };
        let extended = (spare / (next_depth - depth)).min(pipelines);
        let groups = [(pipelines - extended, depth), (extended, next_depth)];
        let speed = f64::from(pipelines - extended) * pipeline_speed + f64::from(extended) * next_speed;
        Some(if speed > uniform.speed { PipelineMix { groups, speed } } else { uniform })
    }

    fn reconfigure(&mut self, interval: Interval, breakdown: &mut TimeBreakdown) -> String {
        let target = self.best(interval.after());
        let reconfigure_s = self.rules.reconfigure_s + self.rules.copy_s;
        let reason = match (self.running, target) {
            (Some(mix), _) if interval.removed > 0 => {
                self.handle_preemption(mix, interval, target.is_some(), breakdown)
            }
            (Some(mix), Some(better)) if better.speed > mix.speed => {
                self.pending_migration.0 += reconfigure_s;
                (self.in_iteration_s, self.at_risk_s) = (0.0, 0.0); // Joining waits for the iteration to end.
                format!("new machines join in {reconfigure_s:.1} s")
            }
            (Some(_), _) => return "continues training".into(),
            (None, Some(_)) => {
                self.pending_migration = PendingOverhead(self.rules.restart_s);
                "starts from a checkpoint".into()
            }
            (None, None) => return "waiting, because no layout fits".into(),
        };
        self.running = target;
        match target {
            Some(mix) if mix.pipelines() <= self.rules.fault_threshold => {
                format!(
                    "{reason}; {mix}, too few pipelines for a fault threshold of {}",
                    self.rules.fault_threshold
                )
            }
            Some(mix) => format!("{reason}; {mix}"),
            None => format!("{reason}; no layout fits the remaining machines"),
        }
    }

    fn handle_preemption(
        &mut self,
        mix: PipelineMix,
        interval: Interval,
        can_continue: bool,
        breakdown: &mut TimeBreakdown,
    ) -> String {
        let machines = f64::from(interval.before) + f64::from(interval.added);
        let active_lost = 1.0 - miss_probability(machines, f64::from(mix.machines()), interval.removed);
        let state_lost = match can_continue {
            true => stage_loss_probability(machines, interval.removed, mix.pipelines(), mix.max_depth())
                .min(active_lost),
            false => 1.0, // Training stops, and it later resumes from a checkpoint.
        };
        let lost_s = (active_lost - state_lost).max(0.0) * self.in_iteration_s + state_lost * self.at_risk_s;
        breakdown.samples -= lost_s * mix.speed;
        breakdown.useful_s -= lost_s;
        breakdown.redone_s += lost_s;
        self.at_risk_s -= lost_s;
        self.in_iteration_s = 0.0;
        let reconfigure_s = self.rules.reconfigure_s + self.rules.copy_s;
        self.pending_migration.0 += active_lost * reconfigure_s + state_lost * self.rules.restart_s;
        format!(
            "probability of losing an active machine {active_lost:.2}, all replicas of a stage {state_lost:.2}"
        )
    }

    fn advance(&mut self, seconds: f64, breakdown: &mut TimeBreakdown) {
        let Some(mix) = self.running else {
            self.pending_migration = PendingOverhead(0.0);
            breakdown.idle_s += seconds;
            return;
        };
        let migrating = self.pending_migration.consume(seconds);
        let useful = seconds - migrating;
        breakdown.migrating_s += migrating;
        breakdown.useful_s += useful;
        breakdown.samples += useful * mix.speed;
        let iteration_s = (self.speeds.global_batch / mix.speed).max(1e-6);
        self.in_iteration_s = (self.in_iteration_s + useful) % iteration_s;
        self.at_risk_s =
            (self.at_risk_s + useful) % (iteration_s * f64::from(self.rules.checkpoint_iterations));
    }
}

/// Returns the probability that some stage loses all its replicas when `lost` of `machines` are preempted.
fn stage_loss_probability(machines: f64, lost: u32, replicas: u32, stages: u32) -> f64 {
    if lost < replicas {
        return 0.0;
    }
    let per_replica =
        (0..replicas).map(|replica| f64::from(lost - replica) / (machines - f64::from(replica)).max(1.0));
    1.0 - (1.0 - per_replica.product::<f64>().clamp(0.0, 1.0)).powi(stages as i32)
}
