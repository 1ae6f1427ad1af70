//! Reconstructs the state of a run from the event log in its directory. The run may have finished, may be
//! active, or may have been killed while writing a line.

use crate::format::lane_migration;
use crate::html::Curve;
use dunlin::run::Run;
use dunlin::run::event::{EPOCH_LIMIT_REACHED, Event, Outcome, WorkerTimes, stop_reason_text};
use dunlin::strategy::Report;
use dunlin::{Error, Result};
use dunlin_store::{EventFile, Store};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::path::Path;

/// The completion status of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Status {
    /// No end was recorded: the run is still active or was killed.
    #[default]
    Unfinished,
    /// The run ended with an error.
    Failed(String),
    /// The run ended normally.
    Ended(Box<Outcome>),
}

/// The contents of a run's start event.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StartInfo {
    pub(crate) run: Run,
    pub(crate) version: String,
    pub(crate) isa: String,
    pub(crate) unix_seconds: u64,
    pub(crate) clocks_per_epoch: usize,
    pub(crate) samples: usize,
}

/// The result of one evaluation.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Evaluation {
    pub(crate) seconds: f64,
    pub(crate) epochs: usize,
    /// The metrics by name. A value that was logged as null is NaN.
    pub(crate) metrics: BTreeMap<String, f64>,
}

/// A checkpoint that the run wrote.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CheckpointInfo {
    pub(crate) epochs: usize,
    pub(crate) directory: String,
    pub(crate) seconds: f64,
}

/// The state of a run, reconstructed from its events.
///
/// After a resume, results later than the checkpoint are discarded. Blocked time, bytes and staleness count from
/// the last resume.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RunState {
    pub(crate) start: Option<StartInfo>,
    pub(crate) resumes: usize,
    /// The failures from which the run recovered.
    pub(crate) recovered_from: Vec<String>,
    pub(crate) evaluations: Vec<Evaluation>,
    pub(crate) workers: Vec<WorkerTimes>,
    pub(crate) strategy_stats: Report,
    pub(crate) bytes_sent: u64,
    pub(crate) evaluation_seconds: f64,
    pub(crate) checkpoints: Vec<CheckpointInfo>,
    pub(crate) warnings: Vec<String>,
    /// The seconds and epochs of the last progress event since the last evaluation.
    pub(crate) progress: Option<(f64, f64)>,
    pub(crate) status: Status,
    /// Descriptions of all events except evaluations and progress.
    pub(crate) log: Vec<String>,
    /// The one-based numbers of lines that are not valid events.
    pub(crate) invalid_lines: Vec<usize>,
    /// Whether the last line is incomplete.
    pub(crate) is_last_line_incomplete: bool,
    /// Whether a process holds the lock on the event log. A run on another host may be active although its
    /// lock is not visible here.
    is_running: bool,
}

impl RunState {
    /// Reads the events in a run directory, which may be a URL.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if there are no events, and [`Error::Io`] if they cannot be read.
    pub fn read(directory: &Path) -> Result<RunState> {
        let path = directory.join("events.jsonl");
        let file_name = path.display();
        let store = Store::open(directory)?;
        let text = EventFile::read(&store, "events.jsonl")?.ok_or_else(|| {
            Error::Usage(format!(
                "{} is not a run directory: it has no events.jsonl; create one with `dunlin train --out`",
                directory.display()
            ))
        })?;
        let (mut run_state, mut line_number, mut event_count) = (RunState::default(), 0, 0);
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            line_number += 1;
            match parse(line) {
                Some(event) => {
                    event_count += 1;
                    run_state.apply(event);
                }
                None if line.last() != Some(&b'\n') => run_state.is_last_line_incomplete = true,
                None if line.iter().all(u8::is_ascii_whitespace) => {}
                None => run_state.invalid_lines.push(line_number),
            }
        }
        run_state.is_running = store.local_dir().is_some()
            && File::open(&path)
                .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)));
        if event_count == 0 {
            return Err(Error::Usage(format!(
                "{file_name}: none of its {line_number} lines is a valid event; check that this is a run directory"
            )));
        }
        Ok(run_state)
    }

    /// Updates the state with the next event.
    fn apply(&mut self, event: Event) {
        match event {
            Event::Started {
                run,
                version,
                isa,
                unix_seconds,
                clocks_per_epoch,
                samples,
                resumed_epochs,
                ..
            } => {
                self.resume(resumed_epochs);
                self.log.push(format!(
                    "{} started{}",
                    format_date(unix_seconds),
                    resume_suffix(resumed_epochs)
                ));
                self.start =
                    Some(StartInfo { run: *run, version, isa, unix_seconds, clocks_per_epoch, samples });
            }
            Event::Progress { seconds, epochs, .. } => self.progress = Some((seconds, epochs)),
            Event::Evaluated {
                seconds,
                epochs,
                metrics,
                workers,
                report,
                bytes_sent,
                evaluation_seconds,
                ..
            } => {
                self.evaluations.push(Evaluation { seconds, epochs, metrics });
                self.evaluation_seconds = evaluation_seconds;
                (self.workers, self.strategy_stats, self.bytes_sent) = (workers, report, bytes_sent);
                self.progress = None;
            }
            Event::Checkpoint { epochs, folder: directory, seconds, .. } => {
                self.log.push(format!("epoch {epochs}: checkpoint {directory} in {seconds:.3} s"));
                self.checkpoints.push(CheckpointInfo { epochs, directory, seconds });
            }
            Event::Rehosted {
                epochs,
                worker,
                slower: slowdown,
                had: previous_lanes,
                lanes,
                cuts: boundaries,
                seconds,
            } => {
                let description = lane_migration(worker, slowdown, previous_lanes, lanes, &boundaries);
                self.log.push(format!("epoch {epochs}: rebalanced lanes in {seconds:.3} s: {description}"));
            }
            Event::Remark { text } => self.log.push(text),
            Event::Warning { text } => {
                self.log.push(format!("warning: {text}"));
                self.warnings.push(text);
            }
            Event::Failed { text } => {
                self.log.push(format!("failed: {text}"));
                self.status = Status::Failed(text);
            }
            Event::Ended { reason, outcome } => {
                self.log.push(format!("epoch {}: ended by {}", outcome.epochs, stop_reason_text(&reason)));
                (self.strategy_stats, self.bytes_sent) = (outcome.report.clone(), outcome.bytes_sent);
                self.evaluation_seconds = outcome.evaluation_seconds;
                self.status = Status::Ended(outcome);
            }
        }
    }

    /// Handles a start event. If the run has started before, discards the results after epoch `epochs`, which
    /// will be recomputed.
    fn resume(&mut self, epochs: usize) {
        if self.start.is_none() {
            return;
        }
        self.resumes += 1;
        if let Status::Failed(text) = std::mem::take(&mut self.status) {
            self.recovered_from.push(text);
        }
        self.evaluations.retain(|evaluation| evaluation.epochs <= epochs);
        self.checkpoints.retain(|checkpoint| checkpoint.epochs <= epochs);
        (self.workers, self.strategy_stats, self.bytes_sent) = (Vec::new(), Report::default(), 0);
        self.progress = None;
    }

    /// Returns the configuration of the run, if it has started.
    pub fn run(&self) -> Option<&Run> {
        self.start.as_ref().map(|start| &start.run)
    }

    /// Returns the latest metrics.
    pub(crate) fn metrics(&self) -> BTreeMap<String, f64> {
        match &self.status {
            Status::Ended(outcome) => outcome.metrics.clone(),
            _ => self.evaluations.last().map(|last| last.metrics.clone()).unwrap_or_default(),
        }
    }

    /// Returns the names of all metrics that were ever evaluated.
    pub(crate) fn metric_names(&self) -> Vec<String> {
        let mut names: Vec<String> =
            self.evaluations.iter().flat_map(|evaluation| evaluation.metrics.keys().cloned()).collect();
        names.sort();
        names.dedup();
        names
    }

    /// Returns the epochs and seconds of training so far.
    pub(crate) fn elapsed(&self) -> (f64, f64) {
        let last = self.evaluations.last().map_or((0.0, 0.0), |last| (last.epochs as f64, last.seconds));
        match &self.status {
            Status::Ended(outcome) => (outcome.epochs as f64, outcome.seconds),
            _ => self.progress.map_or(last, |(seconds, epochs)| (epochs, seconds)),
        }
    }

    /// Returns the time unit: "virtual seconds" for a simulated run and "seconds" otherwise.
    pub(crate) fn time_unit(&self) -> &'static str {
        match &self.start {
            Some(start) if start.run.cluster.starts_with("sim") => "virtual seconds",
            _ => "seconds",
        }
    }

    /// Describes why the run ended, or that no end was recorded.
    pub(crate) fn describe_status(&self) -> String {
        match &self.status {
            Status::Ended(outcome) => {
                format!("ended by {}", describe_stop_reason(&outcome.reason, self.start.as_ref()))
            }
            Status::Failed(text) => format!("failed: {text}"),
            Status::Unfinished if self.is_running => "running".into(),
            Status::Unfinished => "no end recorded: still running or killed".into(),
        }
    }

    /// Returns warnings about invalid or incomplete lines in the event log.
    pub(crate) fn log_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let [first, ..] = self.invalid_lines[..] {
            let count = self.invalid_lines.len();
            let lines = if count == 1 { "line" } else { "lines" };
            warnings.push(format!("events.jsonl: skipped {count} invalid {lines}, starting at line {first}"));
        }
        if self.is_last_line_incomplete {
            warnings.push(
                "events.jsonl: the last line is incomplete (still being written, or the process was killed)"
                    .into(),
            );
        }
        warnings
    }
}

fn describe_stop_reason(reason: &str, start: Option<&StartInfo>) -> String {
    let stop = start.map(|start| &start.run.stop);
    match (reason, stop) {
        ("until", Some(dunlin::run::Stop { until: Some(until), .. })) => format!("--until {until}"),
        ("epochs", Some(stop)) => format!("--epochs {}", stop.epochs),
        (EPOCH_LIMIT_REACHED, Some(stop)) => format!("--epochs {}, not converged", stop.epochs),
        ("seconds", Some(dunlin::run::Stop { seconds: Some(limit), .. })) => format!("--seconds {limit}"),
        ("patience", _) => match start.and_then(|start| start.run.patience.as_ref()) {
            Some(patience) => format!("--patience {patience}"),
            None => reason.into(),
        },
        ("converged", _) => "convergence (the model's tolerance)".into(),
        ("interrupted", _) => "interrupt; continue with --resume".into(),
        _ => stop_reason_text(reason).into(),
    }
}

fn resume_suffix(epochs: usize) -> String {
    if epochs == 0 { String::new() } else { format!(", resuming after epoch {epochs}") }
}

/// Parses one line as an event. JSON has no NaN, so null metrics are read as NaN.
fn parse(line: &[u8]) -> Option<Event> {
    let mut value: Value = serde_json::from_slice(line).ok()?;
    let null_metrics = take_nulls(value.get_mut("metrics"));
    let null_final_metrics = take_nulls(value.pointer_mut("/outcome/metrics"));
    let mut event = serde_json::from_value(value).ok()?;
    match &mut event {
        Event::Evaluated { metrics, .. } => metrics.extend(null_metrics),
        Event::Ended { outcome, .. } => outcome.metrics.extend(null_final_metrics),
        _ => {}
    }
    Some(event)
}

fn take_nulls(metrics: Option<&mut Value>) -> BTreeMap<String, f64> {
    let Some(map) = metrics.and_then(Value::as_object_mut) else { return BTreeMap::new() };
    let nulls: BTreeMap<String, f64> =
        map.iter().filter(|(_, value)| value.is_null()).map(|(name, _)| (name.clone(), f64::NAN)).collect();
    map.retain(|_, value| !value.is_null());
    nulls
}

/// Formats a Unix timestamp as a date and time in UTC.
pub(crate) fn format_date(unix_seconds: u64) -> String {
    let time = i64::try_from(unix_seconds).ok().and_then(chrono::DateTime::from_timestamp_secs);
    time.map_or_else(|| "an invalid time".into(), |time| time.format("%Y-%m-%d %H:%M:%S UTC").to_string())
}

/// Returns the history of `metric` as a curve called `name`.
pub(crate) fn curve(run_state: &RunState, metric: &str, name: &str) -> Curve {
    let points = run_state.evaluations.iter().filter_map(|evaluation| {
        let value = evaluation.metrics.get(metric)?;
        Some((evaluation.seconds, evaluation.epochs as f64, *value))
    });
    Curve { name: name.into(), points: points.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_dates_across_leap_years() {
        for (seconds, text) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_782_399, "2000-02-28 23:59:59 UTC"),
            (951_782_400, "2000-02-29 00:00:00 UTC"),
            (1_735_689_599, "2024-12-31 23:59:59 UTC"),
            (4_107_542_400, "2100-03-01 00:00:00 UTC"),
        ] {
            assert_eq!(format_date(seconds), text);
        }
    }

    #[test]
    fn null_metric_is_read_as_nan() {
        let event = Event::Evaluated {
            seconds: 1.0,
            epochs: 2,
            clock: 0,
            evaluation_seconds: 0.5,
            metrics: [("train_objective".to_string(), f64::NAN), ("b".to_string(), 2.0)].into(),
            workers: Vec::new(),
            report: Report::default(),
            bytes_sent: 0,
        };
        let line = serde_json::to_vec(&event).unwrap();
        let Some(Event::Evaluated { metrics, .. }) = parse(&line) else { panic!("{line:?}") };
        assert!(metrics["train_objective"].is_nan() && metrics["b"] == 2.0, "{metrics:?}");
        assert!(parse(b"{\"event\":\"ended\"").is_none());
    }
}
