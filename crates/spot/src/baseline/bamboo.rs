//! A simulation of the Bamboo training system, in which each machine also computes the next stage of its
//! pipeline so that it can take over after a preemption. It is not validated against measurements (see
//! [`super`]).
//!
//! ```text
//! layout      as many pipelines as fit, each 1.5 x the minimum depth;
//!             speed = profiled speed x (1 - overhead)
//! preemption  one active machine: the rest of the iteration takes slowdown times as long
//!             (on average a quarter of an iteration more at 1.5), then rebalance_s
//!             two adjacent machines of a pipeline: their state is lost, which costs
//!             another meet_s and half an iteration
//! arrival     ready after join_s; costs rebalance_s if it completes a pipeline
//! ```
//!
//! Which machines are preempted is unknown, so the model charges expected costs. Each pipeline forms a ring,
//! in which the last stage is adjacent to the first. If k of N machines are preempted and w of the N are
//! active:
//!
//! ```text
//! P(an active machine is preempted)      = 1 - C(N - w, k) / C(N, k)
//! P(two adjacent machines are preempted) = 1 - exp(-w k (k - 1) / (N (N - 1)))
//! ```

use super::throughput::ThroughputTable;
use super::{PendingOverhead, describe_events};
use crate::account::TimeBreakdown;
use crate::{Error, Interval, Layout, Result};

/// Parameters of [`Bamboo`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BambooRules {
    /// Fraction of throughput lost to redundant computation, below 1 (20% for transformers, 10% for ResNet).
    pub overhead: f64,
    /// Slowdown factor of an iteration in which one machine computes two stages.
    pub slowdown: f64,
    /// Duration of a rebalancing, in seconds.
    pub rebalance_s: f64,
    /// Duration of a rendezvous, in seconds.
    pub meet_s: f64,
    /// Seconds until a joining machine is usable.
    pub join_s: f64,
    /// Pipeline depth as a multiple of the smallest depth in the profile.
    pub depth_factor: f64,
}

impl Default for BambooRules {
    /// Returns the parameters for transformers.
    fn default() -> BambooRules {
        BambooRules {
            overhead: 0.198,
            slowdown: 1.5,
            rebalance_s: 20.0,
            meet_s: 30.0,
            join_s: 45.0,
            depth_factor: 1.5,
        }
    }
}

/// A simulation of training with Bamboo.
#[derive(Clone, Debug)]
pub struct Bamboo {
    speeds: ThroughputTable,
    rules: BambooRules,
    /// Depth of every pipeline. `None` if the profile has no layout deep enough, in which case nothing is
    /// trained.
    depth: Option<u32>,
    running: Option<(Layout, f64)>,
    ready: u32,
    joining: u32,
    join_remaining_s: f64,
    pending_migration: PendingOverhead,
    pending_redo: PendingOverhead,
}

impl Bamboo {
    /// Creates a simulation from measured throughputs (samples per second by layout, without redundancy) and
    /// the global batch size.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the profile is empty or invalid, and [`Error::Usage`] if `rules` is
    /// invalid.
    pub fn new(speeds: &[(Layout, f64)], global_batch: f64, rules: BambooRules) -> Result<Bamboo> {
        let nonnegative =
            [rules.rebalance_s, rules.meet_s, rules.join_s, rules.slowdown - 1.0, rules.depth_factor - 1.0];
        let valid =
            (0.0..1.0).contains(&rules.overhead) && nonnegative.iter().all(|n| n.is_finite() && *n >= 0.0);
        if !valid {
            return Err(Error::usage(format!(
                "invalid {rules:?}: overhead must be in [0, 1), slowdown and depth_factor at least 1, \
                 and durations at least 0"
            )));
        }
        let speeds = ThroughputTable::new(speeds, global_batch)?;
        let depths = speeds.depths();
        let min_depth = f64::from(depths[0]) * rules.depth_factor;
        let depth = depths.into_iter().find(|depth| f64::from(*depth) >= min_depth);
        let (ready, joining, join_remaining_s) = (0, 0, 0.0);
        let (pending_migration, pending_redo) = (PendingOverhead(0.0), PendingOverhead(0.0));
        Ok(Bamboo {
            speeds,
            rules,
            depth,
            running: None,
            ready,
            joining,
            join_remaining_s,
            pending_migration,
            pending_redo,
        })
    }

    /// Simulates an interval of `seconds`, with preemptions and arrivals at its start.
    pub fn step(&mut self, interval: Interval, seconds: f64) -> (TimeBreakdown, String) {
        let mut breakdown = TimeBreakdown::default();
        let mut reasons = vec![describe_events(interval)];
        if interval.added > 0 {
            (self.joining, self.join_remaining_s) = (self.joining + interval.added, self.rules.join_s);
        }
        if interval.removed > 0 {
            self.handle_preemption(interval, &mut reasons);
        }
        self.joining = self.joining.min(interval.after());
        self.ready = interval.after() - self.joining;
        let mut remaining_s = seconds.max(0.0);
        if self.joining > 0 {
            let until_joined_s = self.join_remaining_s.min(remaining_s);
            self.advance(until_joined_s, &mut breakdown);
            self.join_remaining_s -= until_joined_s;
            remaining_s -= until_joined_s;
        }
        if self.join_remaining_s <= 0.0 {
            (self.ready, self.joining) = (interval.after(), 0);
            self.scale_up(&mut reasons);
        }
        self.advance(remaining_s, &mut breakdown);
        breakdown.layout = self.running.map_or(Layout::IDLE, |(layout, _)| layout);
        breakdown.machines = breakdown.layout.machines();
        if self.depth.is_none() {
            reasons.push("no profiled depth leaves room for the redundant stage".into());
        }
        (breakdown, reasons.join(", "))
    }

    fn best(&self, machines: u32) -> Option<(Layout, f64)> {
        let (layout, speed) = self.speeds.best(machines, |depth| Some(depth) == self.depth)?;
        Some((layout, speed * (1.0 - self.rules.overhead)))
    }

    fn handle_preemption(&mut self, interval: Interval, reasons: &mut Vec<String>) {
        let machines = f64::from(interval.before) + f64::from(interval.added);
        let Some((layout, speed)) = self.running else { return };
        let (lost, active) = (f64::from(interval.removed), f64::from(layout.machines()));
        let active_lost = 1.0 - miss_probability(machines, active, interval.removed);
        let adjacent_pairs = active * lost * (lost - 1.0) / (machines * (machines - 1.0)).max(1.0);
        let state_lost = if layout.stages > 1 { 1.0 - (-adjacent_pairs).exp() } else { 0.0 };
        let iteration_s = self.speeds.global_batch / speed;
        self.pending_redo.0 +=
            active_lost * iteration_s * (self.rules.slowdown - 1.0) / 2.0 + state_lost * iteration_s / 2.0;
        self.pending_migration.0 += active_lost * self.rules.rebalance_s + state_lost * self.rules.meet_s;
        let ready = interval.after().saturating_sub(self.joining.min(interval.added));
        self.running = self.best(ready);
        reasons.push(format!(
            "probability of losing an active machine {active_lost:.2}, two adjacent machines {state_lost:.2}"
        ));
        match self.running {
            Some((layout, _)) => reasons.push(format!("continues with {layout}")),
            None => reasons.push("no pipeline remains".into()),
        }
    }

    /// Adds the machines that are ready, if that increases throughput.
    fn scale_up(&mut self, reasons: &mut Vec<String>) {
        let target = self.best(self.ready);
        match (self.running, target) {
            (None, Some((layout, _))) => {
                (self.pending_migration, self.pending_redo) =
                    (PendingOverhead(self.rules.meet_s), PendingOverhead(0.0));
                reasons.push(format!("starts with {layout}"));
            }
            (Some((_, speed)), Some((layout, target_speed))) if target_speed > speed => {
                self.pending_migration.0 += self.rules.rebalance_s;
                reasons.push(format!("scales up to {layout}"));
            }
            _ => return,
        }
        self.running = target;
    }

    fn advance(&mut self, seconds: f64, breakdown: &mut TimeBreakdown) {
        let Some((_, speed)) = self.running else {
            breakdown.idle_s += seconds;
            return;
        };
        let migrating = self.pending_migration.consume(seconds);
        let redone = self.pending_redo.consume(seconds - migrating);
        let useful = seconds - migrating - redone;
        breakdown.migrating_s += migrating;
        breakdown.redone_s += redone;
        breakdown.useful_s += useful;
        breakdown.samples += useful * speed;
    }
}

/// Returns the probability that `k` preemptions among `n` machines affect none of `w` given machines, which
/// is C(n - w, k) / C(n, k).
pub(super) fn miss_probability(n: f64, w: f64, k: u32) -> f64 {
    (0..k)
        .map(|drawn| ((n - w - f64::from(drawn)) / (n - f64::from(drawn)).max(1.0)).clamp(0.0, 1.0))
        .product()
}
