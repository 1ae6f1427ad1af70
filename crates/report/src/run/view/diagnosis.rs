//! Finds what slows a run down.
//!
//! Each rule estimates the share of the run's time that one cause wastes, and reports it above a threshold that
//! healthy runs stay below.

use super::Answer;
use crate::format::precise_duration;
use serde::{Serialize, Serializer};

/// The shortest period that is diagnosed. Shorter ones are dominated by noise and by the start.
const MIN_SECONDS: f64 = 1.0;
/// The recent period by which an active run is diagnosed.
pub(super) const WINDOW_SECONDS: f64 = 60.0;
/// The factor by which a straggler works longer than the median of the other workers.
const MIN_SLOWDOWN: f64 = 1.5;

/// A kind of bottleneck.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::run) enum Cause {
    Straggler,
    Communication,
    Loading,
    Checkpoints,
    Evaluation,
    Failures,
    IdleMachines,
    NoMachines,
}

impl Cause {
    pub(in crate::run) const ALL: [Cause; 8] = [
        Cause::Straggler,
        Cause::Communication,
        Cause::Loading,
        Cause::Checkpoints,
        Cause::Evaluation,
        Cause::Failures,
        Cause::IdleMachines,
        Cause::NoMachines,
    ];

    pub(in crate::run) fn name(self) -> &'static str {
        [
            "straggler",
            "communication",
            "loading",
            "checkpoints",
            "evaluation",
            "failures",
            "idle_machines",
            "no_machines",
        ][self as usize]
    }

    /// Returns the share of time from which this cause is reported.
    fn threshold(self) -> f64 {
        match self {
            Cause::Straggler | Cause::Checkpoints | Cause::Failures => 0.2,
            Cause::Loading | Cause::IdleMachines | Cause::NoMachines => 0.3,
            Cause::Communication | Cause::Evaluation => 0.5,
        }
    }
}

impl Serialize for Cause {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// A diagnosed bottleneck.
#[derive(Serialize)]
pub(in crate::run) struct Bottleneck {
    pub(in crate::run) cause: Cause,
    /// The share of time that it wastes.
    pub(in crate::run) share: f64,
    /// The name of a straggler.
    worker: Option<String>,
    pub(in crate::run) text: String,
    advice: &'static str,
}

/// The bottlenecks of a run, the largest first.
#[derive(Serialize)]
pub(in crate::run) struct Diagnosis {
    pub(in crate::run) bottlenecks: Vec<Bottleneck>,
    /// The answer if there is no bottleneck.
    otherwise: Answer,
    /// The length of the diagnosed period.
    #[serde(skip)]
    seconds: f64,
}

/// How a worker spent the diagnosed period.
pub(super) struct Usage {
    pub(super) name: String,
    /// The number of lanes that it runs.
    pub(super) lanes: usize,
    pub(super) work_seconds: f64,
    /// The time spent waiting for other workers or communicating with them.
    pub(super) wait_seconds: f64,
}

impl Default for Diagnosis {
    fn default() -> Diagnosis {
        Diagnosis::new(0.0, 0.0)
    }
}

impl Diagnosis {
    /// Starts the diagnosis of a period of `seconds`, in which the workers trained for the share `useful`.
    pub(super) fn new(seconds: f64, useful: f64) -> Diagnosis {
        let (headline, detail) = match seconds >= MIN_SECONDS {
            true => ("No bottleneck found", format!("Workers compute {} of the time.", percent(useful))),
            false => ("Too short to tell", format!("The diagnosis needs {MIN_SECONDS} s of measurements.")),
        };
        Diagnosis {
            bottlenecks: Vec::new(),
            otherwise: Answer { headline: headline.into(), detail },
            seconds,
        }
    }

    /// Reports that `subject`, such as "Evaluation takes", wastes `share` of the time, if that is significant.
    pub(super) fn check(&mut self, cause: Cause, share: f64, subject: &str, advice: &'static str) {
        let text = format!("{subject} {} of the time", percent(share));
        self.add(Bottleneck { cause, share, worker: None, text, advice });
    }

    /// Reports loading that took `seconds` at the start of a run that is expected to take `total_seconds` in all.
    pub(super) fn check_initial_loading(&mut self, seconds: f64, total_seconds: f64, advice: &'static str) {
        if seconds >= MIN_SECONDS {
            self.seconds += seconds;
            let subject = format!("Loading the data took {}, which is", precise_duration(seconds));
            self.check(Cause::Loading, seconds / total_seconds, &subject, advice);
        }
    }

    /// Reports a straggler, and waiting that no straggler explains. `scale` is the share of the period that the
    /// workers' times cover, and `advice` is for these two causes.
    pub(super) fn check_workers(&mut self, workers: &[Usage], scale: f64, advice: [&'static str; 2]) {
        let mut sorted: Vec<&Usage> = workers.iter().collect();
        sorted.sort_by(|a, b| a.work_seconds.total_cmp(&b.work_seconds));
        let Some((slowest, others)) = sorted.split_last().filter(|(_, others)| !others.is_empty()) else {
            return;
        };
        let wait_share = |workers: &[&Usage]| {
            let wait: f64 = workers.iter().map(|worker| worker.wait_seconds).sum();
            wait / (wait + workers.iter().map(|worker| worker.work_seconds).sum::<f64>())
        };
        let Usage { work_seconds: typical, lanes: typical_lanes, .. } = *others[others.len() / 2];
        let (slowdown, period) =
            (slowest.work_seconds / typical, slowest.work_seconds + slowest.wait_seconds);
        if slowdown >= MIN_SLOWDOWN && slowdown.is_finite() {
            let who = if others.len() == 1 { "worker waits" } else { "workers wait" };
            let waiting = percent(wait_share(others));
            let is_overloaded = slowdown * typical_lanes as f64 / (slowest.lanes as f64) < MIN_SLOWDOWN;
            let (problem, advice) = match is_overloaded {
                true => (
                    format!("runs {} lanes instead of {typical_lanes}", slowest.lanes),
                    "Use a multiple of the number of workers as --lanes.",
                ),
                false => (format!("is {slowdown:.1}× slower"), advice[0]),
            };
            self.add(Bottleneck {
                cause: Cause::Straggler,
                share: scale * ((slowest.work_seconds - typical) / period).min(wait_share(others)),
                worker: Some(slowest.name.clone()),
                text: format!("{} {problem}; the other {who} {waiting} of the time", slowest.name),
                advice,
            });
        }
        // The slowest worker does not wait for a straggler, so its waiting is the cost of synchronization itself.
        self.check(Cause::Communication, scale * wait_share(&[slowest]), "Communication takes", advice[1]);
    }

    fn add(&mut self, bottleneck: Bottleneck) {
        if self.seconds >= MIN_SECONDS
            && bottleneck.share.is_finite()
            && bottleneck.share >= bottleneck.cause.threshold()
        {
            self.bottlenecks.push(bottleneck);
            self.bottlenecks.sort_by(|a, b| b.share.total_cmp(&a.share));
        }
    }
}

fn percent(share: f64) -> String {
    format!("{:.0}%", 100.0 * share.clamp(0.0, 1.0))
}
