//! The typed events of a run. The console output, the event log and reports are all derived from these events
//! alone, so the same code can monitor a live run and replay a finished one.

use crate::run::Run;
use crate::util::stats::Report;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A summary of the training data as it was parsed. The fields of
/// [`DetectedFormat`](crate::data::DetectedFormat) are repeated here because postcard cannot serialize a
/// flattened struct.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSummary {
    /// Number of rows, users or documents.
    pub rows: usize,
    /// Number of features, items or words.
    pub columns: usize,
    /// Number of classes; 0 if there are none.
    pub classes: usize,
    /// The labels of the first classes, at most 20.
    #[serde(default)]
    pub labels: Vec<String>,
    /// Whether a header line was detected, for formats that may have one.
    pub header: Option<bool>,
    /// The column that was used as the label.
    pub label: Option<String>,
    /// The encoding, if it is not UTF-8.
    pub encoding: Option<String>,
    /// Short notes about the data.
    pub remarks: Vec<String>,
}

/// An event of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// The data is loaded and training starts.
    Started {
        /// The run's configuration.
        run: Box<Run>,
        /// The Dunlin version.
        version: String,
        /// The SIMD instruction set level.
        isa: String,
        /// Seconds since 1970.
        unix_seconds: u64,
        /// Clocks in an epoch.
        clocks_per_epoch: usize,
        /// Samples in an epoch.
        samples: usize,
        /// Completed epochs at the start, if the run was resumed.
        resumed_epochs: usize,
        /// Completed clocks of the following epoch at the start.
        #[serde(default)]
        resumed_clock: usize,
    },
    /// A periodic progress report.
    Progress {
        /// Seconds of training so far.
        seconds: f64,
        /// Epochs so far, including the fraction.
        epochs: f64,
        /// Throughput of all workers since the last event.
        samples_per_second: f64,
    },
    /// The model was evaluated.
    Evaluated {
        /// Seconds of training so far.
        seconds: f64,
        /// Completed epochs.
        epochs: usize,
        /// Completed clocks of the current epoch; nonzero only if the run was stopped within it.
        #[serde(default)]
        clock: usize,
        /// Evaluation time so far, which `seconds` excludes.
        #[serde(default)]
        evaluation_seconds: f64,
        /// Metrics by name.
        metrics: BTreeMap<String, f64>,
        /// Cumulative timings of each worker.
        workers: Vec<WorkerTimes>,
        /// Cumulative strategy statistics of all workers.
        report: Report,
        /// Bytes sent by all ranks so far, including framing.
        bytes_sent: u64,
    },
    /// A checkpoint is complete.
    Checkpoint {
        /// Completed epochs.
        epochs: usize,
        /// Completed clocks of the current epoch.
        #[serde(default)]
        clock: usize,
        /// Its directory name.
        folder: String,
        /// Duration in seconds, mostly overlapped with training.
        seconds: f64,
        /// The part of `seconds` during which training was paused.
        #[serde(default)]
        held_seconds: f64,
    },
    /// Lanes migrated between workers to balance the load.
    Rehosted {
        /// Completed epochs.
        epochs: usize,
        /// The worker whose number of lanes has changed most.
        worker: usize,
        /// That worker's slowdown factor relative to the fastest worker.
        slower: f64,
        /// Its number of lanes before the migration.
        had: usize,
        /// Total number of lanes.
        lanes: usize,
        /// The new placement: worker w hosts the lanes from `cuts[w]` up to `cuts[w + 1]`.
        cuts: Vec<usize>,
        /// Duration in seconds, counted as training time.
        seconds: f64,
    },
    /// The strategy made an automatic decision.
    Remark {
        /// A description of the decision.
        text: String,
    },
    /// A warning for the user.
    Warning {
        /// The message.
        text: String,
    },
    /// An error ended the run on rank 0. A killed run does not emit this event.
    Failed {
        /// The error message.
        text: String,
    },
    /// The run has ended.
    Ended {
        /// The stop reason; see [`Outcome::reason`].
        reason: String,
        /// The result.
        outcome: Box<Outcome>,
    },
}

/// The time and memory use of a worker.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WorkerTimes {
    /// Seconds of computing.
    pub compute_seconds: f64,
    /// Seconds of waiting for other lanes.
    pub blocked_seconds: f64,
    /// Seconds spent extracting, encoding, sending and applying updates.
    pub exchange_seconds: f64,
    /// Peak memory of its process in MB; 0 if unknown.
    pub peak_rss_mb: f64,
    /// Its in-memory data at a synchronization point, in MB.
    #[serde(default)]
    pub data_mb: f64,
    /// Its share of the model in MB. This counts the row blocks that it holds under rotation, and otherwise
    /// the tables and the start-of-clock copies from which updates are computed.
    #[serde(default)]
    pub model_mb: f64,
    /// Its process ID, so that each process's memory is counted once.
    pub process: u32,
}

/// The evaluation whose model a run saved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BestEpoch {
    /// Completed epochs at that evaluation.
    pub epochs: usize,
    /// The monitored metric.
    pub metric: String,
}

impl BestEpoch {
    /// Returns a description such as "from epoch 3, the best by test_rmse".
    pub fn describe(&self) -> String {
        format!("from epoch {}, the best by {}", self.epochs, self.metric)
    }
}

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// The stop reason, or an empty string on ranks that do not know it:
    ///
    /// - "epochs": the epoch limit was reached.
    /// - "epochs_used_up": the same, for a model with a convergence test that has not converged. Older
    ///   releases recorded "epochs".
    /// - "patience": early stopping.
    /// - "until", "seconds", "converged" or "interrupted".
    pub reason: String,
    /// A summary of the training data.
    #[serde(default)]
    pub data: DataSummary,
    /// Completed epochs.
    pub epochs: usize,
    /// Completed clocks of the current epoch; nonzero if the run was stopped within it.
    #[serde(default)]
    pub clock: usize,
    /// Seconds of initialization and training, excluding loading and evaluation.
    pub seconds: f64,
    /// The part of `seconds` spent initializing tables and blocks.
    #[serde(default)]
    pub start_seconds: f64,
    /// Seconds of evaluation.
    #[serde(default)]
    pub evaluation_seconds: f64,
    /// Total seconds that workers waited for each other.
    pub blocked_seconds: f64,
    /// The metrics of the saved model, by name.
    pub metrics: BTreeMap<String, f64>,
    /// The evaluation of the saved model, if the best was saved rather than the last.
    #[serde(default)]
    pub kept: Option<BestEpoch>,
    /// Bytes sent by all ranks, including framing.
    pub bytes_sent: u64,
    /// Mean throughput over `seconds`.
    pub samples_per_second: f64,
    /// Clocks in an epoch.
    pub clocks_per_epoch: usize,
    /// Peak memory, in MB, of all processes together.
    pub peak_rss_mb: f64,
    /// Peak memory, in MB, of each process.
    pub peak_rss_mb_per_process: Vec<f64>,
    /// The strategy statistics of all workers.
    pub report: Report,
}

/// The [`Outcome::reason`] of a run that reached its epoch limit before converging.
pub const EPOCH_LIMIT_REACHED: &str = "epochs_used_up";

/// Returns the display form of an [`Outcome::reason`].
pub fn stop_reason_text(reason: &str) -> &str {
    match reason {
        EPOCH_LIMIT_REACHED => "epochs, not converged",
        "patience" => "patience, no further improvement",
        reason => reason,
    }
}

/// Returns the peak memory of this process in MB, or 0 if it is unknown.
pub fn peak_rss_mb() -> f64 {
    dunlin_os::memory::peak_resident().unwrap_or(0) as f64 / (1024.0 * 1024.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_and_reports_round_trip() {
        let staleness = [("weights".to_string(), [(-1, 2), (3, 4)].into())].into();
        let report = Report { blocked_seconds: 0.5, staleness, update_bytes: [3, 2], ..Report::default() };
        let bytes = postcard::to_vec(&report).unwrap();
        assert_eq!(postcard::from_bytes::<Report>(&bytes).unwrap(), report);
        let outcome = Box::new(Outcome { report, ..Outcome::default() });
        let event = Event::Ended { reason: "epochs".into(), outcome };
        let text = serde_json::to_string(&event).unwrap();
        assert_eq!(serde_json::from_str::<Event>(&text).unwrap(), event, "{text}");
    }
}
