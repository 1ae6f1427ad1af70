//! Reconstructs the state of a run from the event log in its directory. The run may have finished, may be
//! active, or may have been killed while writing a line.

mod snapshot;

pub(crate) use snapshot::Snapshot;

use crate::format::lane_migration;
use crate::html::Curve;
use crate::log_reader::{Damage, LogReader, LogState, read_last_line};
use dunlin::placement::Placement;
use dunlin::run::Run;
use dunlin::run::event::{EPOCH_LIMIT_REACHED, Event, Outcome, WorkerTimes, stop_reason_text};
use dunlin::strategy::Report;
use dunlin::{Error, Result};
use dunlin_os::time::unix_time;
use dunlin_store::Store;
use serde::Deserialize;
use serde_json::Value;
use snapshot::Statistics;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, TryLockError};
use std::path::Path;

/// The file name of the event log.
pub(crate) const EVENTS: &str = "events.jsonl";
/// The time without a new record after which a run that holds no lock no longer counts as running.
pub(crate) const MAX_SILENCE_SECONDS: f64 = 120.0;
/// The number of [`Snapshot`]s at which about half of them are dropped.
const MAX_SNAPSHOTS: usize = 800;
/// The number of workers above which a start event is taken to be damaged.
const MAX_WORKERS: usize = 1 << 20;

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
    /// The completed clocks of the following epoch.
    pub(crate) clock: usize,
    pub(crate) directory: String,
    pub(crate) seconds: f64,
    /// The part of `seconds` during which training was paused.
    pub(crate) paused_seconds: f64,
    /// The number of resumes before it was written.
    pub(crate) attempt: usize,
}

/// A restart after a failure or a change of membership.
#[derive(Clone, Debug)]
pub(crate) struct Restart {
    pub(crate) cause: String,
    /// The rank that failed, and its host if that is known.
    pub(crate) failed: Option<(usize, Option<String>)>,
    /// The number of resumes before the failure.
    pub(crate) attempt: usize,
    /// The training time at which the run continued.
    pub(crate) seconds: f64,
    pub(crate) repeated_seconds: f64,
    pub(crate) paused_seconds: Option<f64>,
}

/// The keys that the runtime adds to start and failure events. Earlier releases did not write them.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Context {
    pub(crate) unix_time: Option<f64>,
    pub(crate) load_seconds: f64,
    /// The host name of each rank in a multi-host run.
    pub(crate) hosts: Vec<String>,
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
    pub(crate) evaluations: Vec<Evaluation>,
    /// The first lane of each worker, followed by the number of lanes.
    pub(crate) lane_boundaries: Vec<usize>,
    pub(crate) evaluation_seconds: f64,
    pub(crate) checkpoints: Vec<CheckpointInfo>,
    pub(crate) warnings: Vec<String>,
    /// The seconds and epochs of the last progress event since the last evaluation.
    pub(crate) progress: Option<(f64, f64)>,
    pub(crate) status: Status,
    /// The epochs after which the run last ended and saved its model.
    saved_epochs: Option<usize>,
    /// Descriptions of all events except evaluations and progress.
    pub(crate) log: Vec<String>,
    /// The names of all metrics that were ever evaluated.
    metric_names: BTreeSet<String>,
    pub(crate) snapshots: Vec<Snapshot>,
    pub(crate) restarts: Vec<Restart>,
    /// The context of the last start event.
    pub(crate) context: Context,
    /// The host names of each attempt. Ranks are renumbered when hosts leave or join.
    pub(crate) hosts: Vec<Vec<String>>,
    /// The Unix time of a failure since the last start.
    failed_at: Option<f64>,
    pub(crate) damage: Damage,
    /// Whether the event log was ever seen locked. The lock of a run on another host may not be visible here.
    is_lock_visible: bool,
    /// The Unix time at which a repeated read last found new events.
    grew_at: f64,
    /// Whether a process holds the lock on the event log or, if no lock is visible, the log has grown recently.
    pub(crate) is_running: bool,
}

impl LogState for RunState {
    const REPLACEABLE: Option<&[u8]> = Some(br#"{"event":"progress","#);

    fn apply_line(&mut self, line: &[u8]) -> bool {
        if let Some(snapshot) = Snapshot::parse_start(line, self.resumes) {
            self.record_evaluation(snapshot);
            return true;
        }
        let Some(event) = parse(line) else { return false };
        let context = || serde_json::from_slice::<Context>(line).unwrap_or_default();
        match &event {
            Event::Started { resumed_epochs, resumed_clock, clocks_per_epoch, .. } => {
                let fraction = *resumed_clock as f64 / (*clocks_per_epoch).max(1) as f64;
                self.record_start(*resumed_epochs as f64 + fraction, context());
            }
            Event::Failed { .. } => self.failed_at = context().unix_time,
            Event::Evaluated { .. } => {
                Snapshot::parse(line, self.resumes)
                    .into_iter()
                    .for_each(|found| self.record_evaluation(found));
            }
            _ => {}
        }
        self.apply(event);
        true
    }
}

impl LogReader<RunState> {
    /// Reads the new events of the run in `store`, and returns whether its state has changed.
    pub(crate) fn read_events(&mut self, store: &Store) -> Result<bool> {
        let lines_before = self.valid_lines;
        let has_changed = self.read(store, EVENTS)?;
        if (1..self.valid_lines).contains(&lines_before) {
            self.state.grew_at = unix_time();
        }
        let is_locked = |directory: &Path| {
            File::open(directory.join(EVENTS))
                .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
        };
        let is_unfinished = self.state.status == Status::Unfinished;
        let is_locked = is_unfinished && store.local_dir().is_some_and(is_locked);
        self.state.is_lock_visible |= is_locked;
        let is_growing =
            !self.state.is_lock_visible && unix_time() - self.state.grew_at < MAX_SILENCE_SECONDS;
        let is_running = is_locked || is_unfinished && is_growing;
        self.state.damage.clone_from(&self.damage);
        Ok(std::mem::replace(&mut self.state.is_running, is_running) != is_running || has_changed)
    }

    /// Checks that the run in `directory` has at least one event.
    pub(crate) fn check_events(&self, directory: &Path) -> Result<()> {
        match (self.exists, self.valid_lines) {
            (false, _) => Err(Error::Usage(format!(
                "{} is not a run directory: it has no events.jsonl; create one with `dunlin train --out`",
                directory.display()
            ))),
            (true, 0) => Err(Error::Usage(format!(
                "{}: none of its {} lines is a valid event; check that this is a run directory",
                directory.join(EVENTS).display(),
                self.lines()
            ))),
            _ => Ok(()),
        }
    }
}

impl RunState {
    /// Reads the events in a run directory, which may be a URL.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if there are no events, and [`Error::Io`] if they cannot be read.
    pub fn read(directory: &Path) -> Result<RunState> {
        let mut log = LogReader::<RunState>::default();
        log.read_events(&Store::open(directory)?)?;
        log.check_events(directory)?;
        Ok(log.state)
    }

    /// Records the cost of the restart, if the run has started before and now continues after `epochs`.
    fn record_start(&mut self, epochs: f64, context: Context) {
        self.hosts.push(context.hosts.clone());
        let (previous, failed_at) = (std::mem::replace(&mut self.context, context), self.failed_at.take());
        let cause = match &self.status {
            Status::Failed(text) => text.clone(),
            Status::Unfinished if self.start.is_some() => {
                "the leader stopped without recording an end".into()
            }
            _ => return,
        };
        let rank = cause.strip_prefix("rank ").and_then(|rest| rest.split([' ', ':']).next()?.parse().ok());
        let (reached, seconds) = self.elapsed();
        let repeated_seconds = if reached > epochs { seconds * (1.0 - epochs / reached) } else { 0.0 };
        self.restarts.push(Restart {
            failed: rank.map(|rank: usize| (rank, previous.hosts.get(rank).cloned())),
            cause,
            attempt: self.resumes,
            seconds: seconds - repeated_seconds,
            repeated_seconds,
            paused_seconds: failed_at.zip(self.context.unix_time).map(|(from, to)| (to - from).max(0.0)),
        });
    }

    /// Records an evaluation. The values of snapshots are cumulative, so dropping some only lowers the resolution.
    fn record_evaluation(&mut self, mut snapshot: Snapshot) {
        let metrics = std::mem::take(&mut snapshot.at.metrics).into_iter();
        let metrics: BTreeMap<_, _> =
            metrics.map(|(name, value)| (name, value.unwrap_or(f64::NAN))).collect();
        if self.evaluations.last().is_none_or(|last| !last.metrics.keys().eq(metrics.keys())) {
            self.metric_names.extend(metrics.keys().cloned());
        }
        self.evaluations.push(Evaluation {
            seconds: snapshot.at.seconds,
            epochs: snapshot.at.epochs,
            metrics,
        });
        (self.evaluation_seconds, self.progress) = (snapshot.at.evaluation_seconds, None);
        if self.snapshots.len() >= MAX_SNAPSHOTS {
            let (spacing, mut kept) =
                (2.0 * snapshot.at.seconds / MAX_SNAPSHOTS as f64, (f64::NEG_INFINITY, 0));
            self.snapshots.retain(|old| {
                let is_kept = old.at.seconds - kept.0 > spacing || old.attempt != kept.1;
                kept = if is_kept { (old.at.seconds, old.attempt) } else { kept };
                is_kept
            });
        }
        self.snapshots.push(snapshot);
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
                let is_plausible =
                    (1..=run.lanes.min(MAX_WORKERS)).contains(&run.workers) && run.lanes <= u32::MAX as usize;
                let placement = is_plausible.then(|| Placement::even(run.lanes, run.workers));
                self.lane_boundaries = placement.map(|even| even.boundaries().to_vec()).unwrap_or_default();
                self.log.push(format!(
                    "{} started{}",
                    format_date(unix_seconds),
                    resume_suffix(resumed_epochs)
                ));
                self.start =
                    Some(StartInfo { run: *run, version, isa, unix_seconds, clocks_per_epoch, samples });
            }
            Event::Progress { seconds, epochs, .. } => self.progress = Some((seconds, epochs)),
            Event::Evaluated { .. } => {} // see `record_evaluation`
            Event::Checkpoint { epochs, clock, folder: directory, seconds, held_seconds: paused_seconds } => {
                self.log.push(format!("epoch {epochs}: checkpoint {directory} in {seconds:.3} s"));
                let attempt = self.resumes;
                self.checkpoints.push(CheckpointInfo {
                    epochs,
                    clock,
                    directory,
                    seconds,
                    paused_seconds,
                    attempt,
                });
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
                self.lane_boundaries = boundaries;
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
                self.evaluation_seconds = outcome.evaluation_seconds;
                self.saved_epochs = Some(outcome.epochs);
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
        self.status = Status::Unfinished;
        self.evaluations.retain(|evaluation| evaluation.epochs <= epochs);
        self.snapshots.retain(|snapshot| snapshot.at.epochs <= epochs);
        self.checkpoints.retain(|checkpoint| checkpoint.epochs <= epochs);
        self.progress = None;
    }

    /// Returns the configuration of the run, if it has started.
    pub fn run(&self) -> Option<&Run> {
        self.start.as_ref().map(|start| &start.run)
    }

    /// Returns the statistics of the last evaluation since the last resume.
    fn statistics(&self) -> &Statistics {
        Snapshot::statistics_of(self.snapshots.last().filter(|last| last.attempt == self.resumes))
    }

    /// Returns the times of each worker since the last resume.
    pub(crate) fn workers(&self) -> &[WorkerTimes] {
        &self.statistics().workers
    }

    /// Returns the statistics of the strategy since the last resume.
    pub(crate) fn strategy_stats(&self) -> &Report {
        if let Status::Ended(outcome) = &self.status { &outcome.report } else { &self.statistics().report }
    }

    /// Returns the bytes that all ranks have sent since the last resume.
    pub(crate) fn bytes_sent(&self) -> u64 {
        if let Status::Ended(outcome) = &self.status {
            outcome.bytes_sent
        } else {
            self.statistics().bytes_sent
        }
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
        self.metric_names.iter().cloned().collect()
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

    /// Returns warnings about invalid or incomplete lines in the event log, about the invalid worker timings that
    /// have been used so far, and about a saved model that is older than the metrics.
    pub(crate) fn log_warnings(&self) -> Vec<String> {
        let mut warnings = self.damage.warnings(EVENTS);
        warnings.extend(self.snapshots.iter().find(|snapshot| snapshot.is_known_invalid()).map(|snapshot| {
            format!("{EVENTS}: skipped invalid worker timings, starting at epoch {}", snapshot.at.epochs)
        }));
        warnings.extend(self.describe_outdated_model());
        warnings
    }

    /// Returns a warning if the saved model is older than the metrics, because a resumed run is active or has failed.
    fn describe_outdated_model(&self) -> Option<String> {
        let epochs = self.saved_epochs.filter(|_| !matches!(self.status, Status::Ended(_)))?;
        Some(format!(
            "the saved model and its evaluation date from epoch {epochs}, because the resumed run has not saved its own"
        ))
    }

    /// Returns a warning if a resume has outdated the model in `directory`. A model without an event log gets none.
    pub fn outdated_model_warning(directory: &Path) -> Option<String> {
        // The log of a finished run, which may be long, ends with an `ended` event.
        let end = read_last_line::<RunState>(&Store::open(directory).ok()?, EVENTS);
        if end.is_some_and(|end| matches!(end.status, Status::Ended(_))) {
            return None;
        }
        let warning = RunState::read(directory).ok()?.describe_outdated_model()?;
        Some(format!("{}: {warning}", directory.display()))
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
    fn only_the_last_complete_progress_event_counts_and_damage_is_reported() {
        let evaluation = Event::Evaluated {
            seconds: 1.0,
            epochs: 2,
            clock: 0,
            evaluation_seconds: 0.5,
            metrics: [("train_objective".to_string(), f64::NAN)].into(),
            workers: vec![WorkerTimes::default()],
            report: Report::default(),
            bytes_sent: 0,
        };
        let progress = |seconds| Event::Progress { seconds, epochs: 2.5, samples_per_second: 1.0 };
        let [evaluation, first, second, third] = [evaluation, progress(2.0), progress(3.0), progress(4.0)]
            .map(|event| serde_json::to_string(&event).unwrap());
        let directory = dunlin_os::temp_dir::TempDir::new("events").unwrap();
        let (evaluation, third) = (evaluation.replace("\"process\":0", "\0"), &third[..40]);
        std::fs::write(directory.path().join(EVENTS), format!("{evaluation}\n{first}\n{second}\n{third}\n"))
            .unwrap();
        let state = RunState::read(directory.path()).unwrap();
        assert_eq!((state.elapsed(), state.workers().len()), ((2.5, 3.0), 0));
        assert!(state.metrics()["train_objective"].is_nan());
        let warnings = ["1 invalid line, starting at line 4", "invalid worker timings, starting at epoch 2"];
        assert_eq!(state.log_warnings(), warnings.map(|warning| format!("events.jsonl: skipped {warning}")));
    }
}
