//! A simulation of the Varuna training system, which writes periodic checkpoints and restarts with the best
//! layout (D pipelines of P stages) when the machines change. It is not validated against measurements (see
//! [`super`]).
//!
//! ```text
//! layout      the fastest (D, P) that fits, where P divides the number of cut points
//! preemption  stops training, loses the work since the last durable checkpoint, costs restart_s
//! arrival     if a faster layout fits, saves and restarts: stall + copy + restart, no work lost
//! checkpoint  stalls training for checkpoint_stall_s every checkpoint_iterations iterations;
//!             it is durable checkpoint_copy_s later, and the next one cannot start before then
//! ```

use super::throughput::ThroughputTable;
use super::{PendingOverhead, describe_events};
use crate::account::TimeBreakdown;
use crate::{Error, Interval, Layout, Result};

/// Minimum time between checkpoints, in seconds.
const MIN_PERIOD_S: f64 = 0.1;

/// Parameters of [`Varuna`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct VarunaRules {
    /// Number of points at which the model can be partitioned. P must divide it; 0 allows any P.
    pub cut_points: u32,
    /// Seconds from stopping until training resumes.
    pub restart_s: f64,
    /// Iterations between checkpoints, at least 1.
    pub checkpoint_iterations: u32,
    /// Seconds that training waits while state is copied to the host's memory.
    pub checkpoint_stall_s: f64,
    /// Seconds until that copy reaches durable storage.
    pub checkpoint_copy_s: f64,
}

impl VarunaRules {
    /// Returns the parameters for a model of the given size.
    ///
    /// A restart takes 75 s (measured: 60 to 90 s) and checkpoints are 10 iterations apart. Per billion
    /// parameters, a checkpoint stalls for 0.98 s and copies in the background for 22 s (measured: 3.9 s and
    /// 89 s for 4 billion parameters in 16 stages on V100 machines).
    pub fn for_model(parameters: f64, cut_points: u32) -> VarunaRules {
        let billions = parameters / 1e9;
        VarunaRules {
            cut_points,
            restart_s: 75.0,
            checkpoint_iterations: 10,
            checkpoint_stall_s: 3.9 / 4.0 * billions,
            checkpoint_copy_s: 89.0 / 4.0 * billions,
        }
    }
}

/// A simulation of training with Varuna.
#[derive(Clone, Debug)]
pub struct Varuna {
    speeds: ThroughputTable,
    rules: VarunaRules,
    running: Option<(Layout, f64)>,
    pending_migration: PendingOverhead,
    /// Seconds of training that a preemption would lose, because no durable checkpoint covers them.
    at_risk_s: f64,
    /// Seconds trained since the last snapshot.
    since_snapshot_s: f64,
    copying: Option<PendingCopy>,
}

/// A snapshot that is being copied to durable storage.
#[derive(Clone, Copy, Debug)]
struct PendingCopy {
    remaining_s: f64,
    /// Seconds of training that the snapshot covers.
    covers_s: f64,
}

impl Varuna {
    /// Creates a simulation from measured throughputs (samples per second by layout) and the global batch
    /// size.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the profile is empty or invalid, and [`Error::Usage`] if `rules` is
    /// invalid.
    pub fn new(speeds: &[(Layout, f64)], global_batch: f64, rules: VarunaRules) -> Result<Varuna> {
        let seconds = [rules.restart_s, rules.checkpoint_stall_s, rules.checkpoint_copy_s];
        if rules.checkpoint_iterations == 0 || !seconds.iter().all(|s| s.is_finite() && *s >= 0.0) {
            return Err(Error::usage(format!(
                "invalid {rules:?}: durations must be at least 0 and checkpoint_iterations at least 1"
            )));
        }
        let speeds = ThroughputTable::new(speeds, global_batch)?;
        let (at_risk_s, since_snapshot_s) = (0.0, 0.0);
        Ok(Varuna {
            speeds,
            rules,
            running: None,
            pending_migration: PendingOverhead(0.0),
            at_risk_s,
            since_snapshot_s,
            copying: None,
        })
    }

    /// Simulates an interval of `seconds`, with preemptions and arrivals at its start.
    pub fn step(&mut self, interval: Interval, seconds: f64) -> (TimeBreakdown, String) {
        let mut breakdown = TimeBreakdown::default();
        let machines = interval.after();
        let cut_points = self.rules.cut_points;
        let target = self.speeds.best(machines, |depth| cut_points == 0 || cut_points.is_multiple_of(depth));
        let reason =
            format!("{}: {}", describe_events(interval), self.reconfigure(interval, target, &mut breakdown));
        self.advance(seconds.max(0.0), &mut breakdown);
        breakdown.layout = self.running.map_or(Layout::IDLE, |(layout, _)| layout);
        breakdown.machines = breakdown.layout.machines();
        (breakdown, reason)
    }

    /// Stops and restarts training if the interval requires it, and returns an explanation.
    fn reconfigure(
        &mut self,
        interval: Interval,
        target: Option<(Layout, f64)>,
        breakdown: &mut TimeBreakdown,
    ) -> String {
        let layout = |choice: Option<(Layout, f64)>| choice.map(|(layout, _)| layout);
        let restart_s = self.rules.restart_s;
        let (cost_s, action) = match self.running {
            Some((_, speed)) if interval.removed > 0 => {
                let lost_s = self.at_risk_s;
                breakdown.samples -= lost_s * speed;
                breakdown.useful_s -= lost_s;
                breakdown.redone_s += lost_s;
                (
                    restart_s,
                    format!("training stops and loses the {lost_s:.0} s of work since the last checkpoint"),
                )
            }
            Some(_) if layout(target) == layout(self.running) => return "continues training".into(),
            Some(_) => {
                let saving_s = self.rules.checkpoint_stall_s + self.rules.checkpoint_copy_s;
                (saving_s + restart_s, format!("saves a checkpoint for {saving_s:.0} s"))
            }
            None if target.is_none() => return "waiting, because no layout fits".into(),
            None => (restart_s, "starts".into()),
        };
        (self.at_risk_s, self.since_snapshot_s, self.copying) = (0.0, 0.0, None);
        self.running = target;
        self.pending_migration = PendingOverhead(if target.is_some() { cost_s } else { 0.0 });
        match target {
            Some((layout, _)) => format!("{action}; {layout} after {cost_s:.0} s"),
            None => format!("{action}; no layout fits the remaining machines"),
        }
    }

    fn advance(&mut self, mut seconds: f64, breakdown: &mut TimeBreakdown) {
        let Some((_, speed)) = self.running else {
            breakdown.idle_s += seconds;
            return;
        };
        let iteration_s = self.speeds.global_batch / speed;
        let period_s = (f64::from(self.rules.checkpoint_iterations) * iteration_s).max(MIN_PERIOD_S);
        while seconds > 0.0 {
            let overhead_s = self.pending_migration.consume(seconds);
            breakdown.migrating_s += overhead_s;
            seconds -= overhead_s;
            let mut trained = seconds;
            match self.copying {
                Some(copy) => trained = trained.min(copy.remaining_s),
                None => trained = trained.min((period_s - self.since_snapshot_s).max(0.0)),
            }
            breakdown.useful_s += trained;
            breakdown.samples += trained * speed;
            seconds -= trained;
            self.at_risk_s += trained;
            self.since_snapshot_s += trained;
            self.advance_checkpoint(trained, period_s);
        }
    }

    /// Advances the background copy by `trained` seconds and takes a snapshot if one is due.
    fn advance_checkpoint(&mut self, trained: f64, period_s: f64) {
        if let Some(copy) = &mut self.copying {
            copy.remaining_s -= trained;
            if copy.remaining_s <= 0.0 {
                self.at_risk_s = (self.at_risk_s - copy.covers_s).max(0.0);
                self.copying = None;
            }
        }
        if self.copying.is_none() && self.since_snapshot_s >= period_s {
            self.copying =
                Some(PendingCopy { remaining_s: self.rules.checkpoint_copy_s, covers_s: self.at_risk_s });
            self.since_snapshot_s = 0.0;
            self.pending_migration.0 += self.rules.checkpoint_stall_s;
        }
    }
}
