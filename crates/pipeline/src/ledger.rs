//! The ledger: the event log of an elastic run, stored as `ledger.jsonl` in the run directory.
//!
//! The ledger alone suffices to verify that every sample was trained on once per epoch, and to account for
//! every machine's time. A run directory may be the URL of an object store, where the ledger is uploaded in
//! segments.

mod display;

use crate::profile::{LinkProfile, ModelProfile};
pub(crate) use display::format_duration;
use dunlin_comm::time::unix_time;
use dunlin_comm::{Error, Result};
use dunlin_store::{EventFile, Store};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

#[doc(hidden)]
pub use crate::compat::ledger_aliases::*;

/// The file name of the ledger in the run directory.
pub const FILE: &str = "ledger.jsonl";

/// The stored [`Event::Ended`] reason when the leader stepped down and another will continue the run.
pub const LEADER_RESIGNED: &str = "the lead is handed over";
/// The stored [`Event::Ended`] reason when the leader failed and another will continue the run.
pub const LEADER_FAILED: &str = "whoever led was lost";

/// A line of the ledger.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Line {
    /// The Unix time of the event.
    pub at: f64,
    /// The event.
    #[serde(flatten)]
    pub event: Event,
}

/// An event of the run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// Training starts, or resumes under a new leader. Any earlier lines that committed `step` or later steps
    /// no longer count.
    #[doc(alias = "Started")]
    Begun {
        /// The Dunlin version.
        version: String,
        /// Number of samples in the dataset.
        samples: u32,
        /// Number of samples per step. The last step of an epoch takes the remainder.
        batch: u32,
        /// Number of lanes (micro-batches) per step.
        lanes: u32,
        /// Total number of steps.
        steps: u64,
        /// The shuffle seed, or `None` for the dataset order.
        seed: Option<u64>,
        /// Number of layers in the model.
        layers: u32,
        /// The first step to be computed.
        step: u64,
        /// The run ID, which is the same under every leader.
        #[serde(default)]
        run: u64,
    },
    /// A worker joined.
    #[doc(alias = "Joined")]
    Came {
        /// The worker ID, starting at 1 and never reused within the run.
        worker: u64,
        /// The host name.
        host: String,
        /// The availability zone, if known.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<String>,
        /// Whether the machine is on-demand and priced accordingly.
        #[serde(default)]
        #[doc(alias = "on_demand")]
        stays: bool,
    },
    /// A worker received a preemption notice.
    #[doc(alias = "PreemptionNotice")]
    Noticed {
        /// The worker ID.
        worker: u64,
        /// Seconds until the preemption, if known.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        within: Option<f64>,
    },
    /// A worker failed or exited.
    #[doc(alias = "Left")]
    Gone {
        /// The worker ID.
        worker: u64,
        /// Whether it was drained first.
        #[doc(alias = "drained")]
        handed_over: bool,
        /// A description of the cause.
        why: String,
    },
    /// A new layout takes effect. Any earlier lines that committed `step` or later steps no longer count.
    Layout {
        /// The sequence number of the layout, which increases with each layout change and each repeated step.
        view: u64,
        /// The first step computed in this layout.
        step: u64,
        /// Number of pipelines, or 0 while there are too few machines.
        pipelines: u32,
        /// Number of stages per pipeline.
        stages: u32,
        /// The workers that have a role. The others are idle.
        workers: Vec<u64>,
        /// The reason for this layout.
        why: String,
        /// Number of lanes of an aborted step that had finished and need not be recomputed.
        #[serde(default)]
        #[doc(alias = "salvaged_lanes")]
        kept_lanes: u32,
        /// The seconds of the aborted step that count as useful: its duration, multiplied by the fraction of
        /// its workers that hold such lanes.
        #[serde(default)]
        #[doc(alias = "salvaged_seconds")]
        kept_seconds: f64,
        /// The rest of the aborted step's duration, which is repeated.
        repeated_seconds: f64,
        /// Seconds without training between the previous layout and this line.
        paused_seconds: f64,
        /// Bytes of layer state transferred between machines.
        moved_bytes: u64,
    },
    /// A step was committed.
    Step {
        /// The zero-based step.
        step: u64,
        /// Number of samples in the step.
        samples: u32,
        /// The hexadecimal [`crate::sampler::digest`] of the samples, as reported by the workers that read
        /// them.
        digest: String,
        /// The mean loss. A non-finite loss is stored as `null` and read as NaN.
        #[serde(deserialize_with = "deserialize_or_nan")]
        loss: f64,
        /// The duration of the step.
        seconds: f64,
    },
    /// The model was profiled. A new planner starts from this profile and ignores all earlier lines.
    #[doc(alias = "Profiled")]
    Surveyed {
        /// The measured model.
        survey: ModelProfile,
    },
    /// The link from the leader to a worker was measured.
    #[doc(alias = "LinkMeasured")]
    Wired {
        /// The worker ID.
        worker: u64,
        /// The latency and bandwidth.
        wire: LinkProfile,
    },
    /// The prices at the start, in dollars per hour.
    Priced {
        /// The spot price in the most expensive zone.
        spot: f64,
        /// The on-demand price.
        on_demand: f64,
    },
    /// The planner observed the availability of one interval.
    #[doc(alias = "AvailabilityObserved")]
    Seen {
        /// Number of machines at the start of the interval.
        before: u32,
        /// Number of machines added during the interval.
        added: u32,
        /// Number of machines removed during the interval.
        removed: u32,
    },
    /// The measured throughput of a layout, which replaces the planner's estimate.
    Measured {
        /// The layout, such as `2x3`.
        layout: String,
        /// The throughput while training.
        samples_per_second: f64,
        /// The current estimate of the duration of a layout change.
        pause_seconds: f64,
    },
    /// The planner was queried. Its decision is based on all earlier lines, and it is computed while training
    /// continues.
    #[doc(alias = "PlannerQueried")]
    Asked {
        /// Number of available machines.
        machines: u32,
        /// The current layout, such as `2x3`.
        from: String,
        /// The goal, if the run must meet a deadline at minimum cost.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        goal: Option<Goal>,
    },
    /// The planner made a decision.
    Decided {
        /// Number of machines available at the time of the query.
        machines: u32,
        /// The layout in use when the planner was queried.
        from: String,
        /// The chosen layout.
        to: String,
        /// The reason for the decision.
        why: String,
    },
    /// An estimate of whether the run will meet its deadline.
    #[doc(alias = "DeadlineEstimate")]
    Due {
        /// Seconds until the deadline.
        seconds: f64,
        /// The probability of finishing in time.
        chance: f64,
        /// Number of additional on-demand machines that would make finishing in time likely, or `None` if no
        /// number would.
        more: Option<u32>,
    },
    /// A machine is not worth its price and holds no needed state, so it can be shut down.
    Released {
        /// The worker ID.
        worker: u64,
        /// The host name.
        host: String,
        /// Whether all workers on the host are released and the leader is elsewhere.
        whole_host: bool,
        /// The cost that shutting it down saves.
        dollars_per_hour: f64,
    },
    /// The run requests one more machine.
    #[doc(alias = "MachineRequested")]
    Wanted {
        /// Whether it should be an on-demand machine.
        #[doc(alias = "on_demand")]
        stays: bool,
        /// The zone, if the request replaces a machine that was released there.
        zone: Option<String>,
        /// The price.
        dollars_per_hour: f64,
    },
    /// A checkpoint was written.
    Saved {
        /// Number of steps in the checkpoint.
        step: u64,
        /// The duration of the write.
        seconds: f64,
    },
    /// A message for the user.
    #[doc(alias = "Log")]
    Remark {
        /// The message.
        text: String,
    },
    /// The run, or this leader's part of it, ended.
    Ended {
        /// Number of committed steps.
        step: u64,
        /// The reason: "steps" if all are done, "interrupted", "failed: ...", [`LEADER_RESIGNED`] or
        /// [`LEADER_FAILED`].
        reason: String,
    },
}

/// The remaining work, the time until the deadline, and the available machines.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Goal {
    /// Number of remaining samples.
    pub samples: f64,
    /// Seconds until the deadline.
    pub seconds: f64,
    /// Number of on-demand machines.
    #[doc(alias = "on_demand")]
    pub stay: u32,
    /// The price of each machine in dollars per hour, or empty if unknown.
    pub prices: Vec<f64>,
}

fn deserialize_or_nan<'de, D: serde::Deserializer<'de>>(number: D) -> std::result::Result<f64, D::Error> {
    Ok(Option::<f64>::deserialize(number)?.unwrap_or(f64::NAN))
}

/// How long each worker computed during a few consecutive steps of one layout. It is stored under the key `busy` in
/// the line of the last of these steps.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BusyTimes {
    /// The total duration of the steps.
    pub seconds: f64,
    /// The seconds of computation, by worker ID.
    pub workers: BTreeMap<u64, f64>,
}

impl BusyTimes {
    /// Takes the times once they cover enough steps. That period grows with the workers, to keep the ledger small.
    pub(crate) fn take_if_due(&mut self) -> Option<BusyTimes> {
        let is_due = !self.workers.is_empty() && self.seconds >= (0.5 * self.workers.len() as f64).max(2.0);
        is_due.then(|| std::mem::take(self))
    }
}

/// An open ledger, to which only the current leader can append.
pub struct Ledger {
    file: Arc<EventFile>,
    /// The writer's term, which is stored in each line.
    pub(crate) term: Option<u64>,
    /// The times to store in the next line of a step.
    pub(crate) busy_times: Option<BusyTimes>,
}

#[derive(Serialize)]
struct StoredLine<'a> {
    #[serde(flatten)]
    line: &'a Line,
    #[serde(skip_serializing_if = "Option::is_none")]
    term: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    busy: Option<BusyTimes>,
}

impl Ledger {
    /// Opens and locks the ledger in `run_dir`, creating it if necessary. An object store has no locks, so
    /// there this is the same as [`Ledger::take_over`].
    ///
    /// # Errors
    /// Returns [`Error::Io`], or [`Error::Failed`] if another process holds the lock.
    pub fn open(run_dir: &Path) -> Result<Ledger> {
        let Some(file) = EventFile::open(&Store::open(run_dir)?, FILE).map_err(storage_error)? else {
            let text = format!(
                "{}: another process is already the leader of the run in this directory",
                run_dir.display()
            );
            return Err(Error::Failed { status: 2, text });
        };
        Ok(Ledger { file: Arc::new(file), term: None, busy_times: None })
    }

    /// Opens the ledger for an elected leader, without waiting for its predecessor, which can then no longer
    /// append to it.
    ///
    /// # Errors
    /// Returns an error if the ledger cannot be written.
    pub fn take_over(run_dir: &Path) -> Result<Ledger> {
        let file = EventFile::take_over(&Store::open(run_dir)?, FILE).map_err(storage_error)?;
        Ok(Ledger { file: Arc::new(file), term: None, busy_times: None })
    }

    /// Appends `event` with the current time.
    ///
    /// # Errors
    /// Returns the errors of [`Ledger::append`].
    pub fn write(&mut self, event: Event) -> Result<()> {
        self.append(&Line { at: unix_time(), event })
    }

    /// Appends a line with its own timestamp.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the write fails, in which case the line is written along with the next one,
    /// or [`Error::deposed`] if another leader has taken over.
    pub fn append(&mut self, line: &Line) -> Result<()> {
        let busy = self.busy_times.take_if(|_| matches!(line.event, Event::Step { .. }));
        let line = serde_json::to_string(&StoredLine { line, term: self.term, busy })
            .map_err(|error| Error::Body(format!("cannot serialize a ledger line: {error}")))?;
        self.file.append(&line).map_err(storage_error)
    }

    pub(crate) fn file(&self) -> &Arc<EventFile> {
        &self.file
    }
}

/// Converts an error of the store, and keeps the source of an I/O error.
fn storage_error(error: dunlin_error::Error) -> Error {
    match error {
        dunlin_error::Error::Io { what, source } => Error::Io { what, source },
        other => other.into(),
    }
}

/// Returns the `lines` since the run last ended for a reason other than a leader change.
pub(crate) fn lines_since_last_end(lines: &[Line]) -> &[Line] {
    let is_end = |line: &Line| match &line.event {
        Event::Ended { reason, .. } => reason != LEADER_RESIGNED && reason != LEADER_FAILED,
        _ => false,
    };
    lines.rsplit(is_end).next().unwrap_or_default()
}

/// Returns the highest worker ID in `lines`, or 0 if no worker has joined.
pub fn last_worker(lines: &[Line]) -> u64 {
    let worker_id = |line: &Line| if let Event::Came { worker, .. } = line.event { worker } else { 0 };
    lines.iter().map(worker_id).max().unwrap_or(0)
}

/// The parsed contents of a ledger.
#[derive(Clone, Debug, Default)]
pub struct LedgerContents {
    /// The valid lines.
    pub lines: Vec<Line>,
    /// The one-based numbers of invalid lines, such as the last line of a killed process.
    pub damaged: Vec<usize>,
}

/// Reads the ledger in `run_dir`, or returns `None` if there is none.
///
/// # Errors
/// Returns [`Error::Io`] if the file cannot be read.
pub fn read(run_dir: &Path) -> Result<Option<LedgerContents>> {
    let Some(bytes) = EventFile::read(&Store::open(run_dir)?, FILE).map_err(storage_error)? else {
        return Ok(None);
    };
    let mut contents = LedgerContents::default();
    for (number, text) in (1..).zip(bytes.split(|byte| *byte == b'\n')) {
        match serde_json::from_slice(text) {
            Ok(line) => contents.lines.push(line),
            Err(_) if text.iter().all(u8::is_ascii_whitespace) => {}
            Err(_) => contents.damaged.push(number),
        }
    }
    Ok(Some(contents))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_os::temp_dir::TempDir;

    #[test]
    fn nan_loss_survives_a_round_trip() {
        let event = Event::Step { step: 3, samples: 2, digest: "ab".into(), loss: f64::NAN, seconds: 1.0 };
        let text = serde_json::to_vec(&Line { at: 1.5, event }).unwrap();
        let Ok(Line { at, event: Event::Step { step, loss, .. } }) = serde_json::from_slice(&text) else {
            panic!("{text:?}")
        };
        assert!(at == 1.5 && step == 3 && loss.is_nan());
        assert!(serde_json::from_slice::<Line>(&text[..text.len() / 2]).is_err());
    }

    #[test]
    fn ledger_has_one_writer_and_survives_a_torn_line() {
        let dir = TempDir::new("ledger").unwrap();
        let run_dir = dir.path().join("run");
        let mut ledger = Ledger::open(&run_dir).unwrap();
        let error = Ledger::open(&run_dir).err().unwrap().to_string();
        assert!(error.contains("already the leader"), "{error}");
        ledger.write(Event::Remark { text: "one".into() }).unwrap();
        drop(ledger);
        let path = run_dir.join(FILE);
        std::fs::write(&path, [&std::fs::read(&path).unwrap()[..], b"{\"at\": 1, \"\xff"].concat()).unwrap();
        let step = Event::Step { step: 0, samples: 1, digest: "0".into(), loss: f64::NAN, seconds: 1.0 };
        Ledger::open(&run_dir).unwrap().write(step).unwrap();
        let LedgerContents { lines, damaged } = read(&run_dir).unwrap().unwrap();
        assert_eq!((lines.len(), damaged), (2, vec![2]), "{lines:?}");
        assert!(
            matches!(lines[1].event, Event::Step { loss, .. } if loss.is_nan()),
            "NaN should survive a round trip"
        );
    }
}
