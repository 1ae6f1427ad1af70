//! Loads and formats the ledger of a spot run, which is the log of its machines, layouts and steps.
//! Unreadable lines are skipped.

use crate::format::{append_row, duration, metric_value, plural};
use crate::log_reader::{LogReader, LogState};
use dunlin::comm::time::unix_time;
use dunlin::{Error, Result};
use dunlin_pipeline::audit::{Activity, Audit, End, Machine};
use dunlin_pipeline::ledger::{self, BusyTimes, Event, Line};
use dunlin_store::Store;
use serde_json::{Value, json};
use std::path::Path;

/// The entries of a ledger and their audit.
#[non_exhaustive]
pub struct RunLedger {
    /// The readable entries, in order.
    pub lines: Vec<Line>,
    /// The machines, steps and decisions reconstructed from the entries.
    pub audit: Audit,
    /// The one-based numbers of the unreadable lines.
    invalid_lines: Vec<usize>,
    /// The compute times of the workers since the last layout change, in order. If that only moved layers, the
    /// earlier times remain until there are new ones.
    pub(crate) busy_times: Vec<BusyTimes>,
}

/// The contents of a ledger that has been read so far.
#[derive(Clone, Default)]
pub(crate) struct LedgerState {
    lines: Vec<Line>,
    busy_times: Vec<BusyTimes>,
    /// The number of stages and the workers of the current layout.
    layout: (u32, Vec<u64>),
    /// Whether `busy_times` precedes that layout.
    has_old_times: bool,
}

impl LogState for LedgerState {
    fn apply_line(&mut self, bytes: &[u8]) -> bool {
        #[derive(serde::Deserialize)]
        struct Timed {
            busy: BusyTimes,
        }
        let Ok(line) = serde_json::from_slice::<Line>(bytes) else { return false };
        if let Event::Layout { stages, workers, .. } = &line.event {
            let layout = (*stages, workers.clone());
            if layout != self.layout {
                self.busy_times.clear();
            }
            (self.layout, self.has_old_times) = (layout, true);
        } else if memchr::memmem::find(bytes, b"\"busy\"").is_some()
            && let Ok(Timed { busy }) = serde_json::from_slice(bytes)
        {
            if std::mem::take(&mut self.has_old_times) {
                self.busy_times.clear();
            }
            self.busy_times.push(busy);
        }
        self.lines.push(line);
        true
    }
}

impl RunLedger {
    /// Reads the ledger in a run directory or at a URL, or returns `None` if there is none.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, and [`Error::Data`] if it has lines but none of them is
    /// valid.
    pub fn read(directory: &Path) -> Result<Option<RunLedger>> {
        let mut log = LogReader::default();
        log.read(&Store::open(directory)?, ledger::FILE)?;
        RunLedger::from_log(directory, &log)
    }

    /// Audits the lines that `log` has read from the ledger in `directory`.
    pub(crate) fn from_log(directory: &Path, log: &LogReader<LedgerState>) -> Result<Option<RunLedger>> {
        if !log.exists {
            return Ok(None);
        }
        let (LedgerState { lines, busy_times, .. }, mut invalid_lines) =
            (log.state.clone(), log.damage.invalid_lines.clone());
        invalid_lines.extend(log.damage.is_last_line_incomplete.then(|| log.lines()));
        if lines.is_empty() && !invalid_lines.is_empty() {
            return Err(Error::Data(format!(
                "{}: none of its lines ({}) is a valid ledger entry for this version",
                directory.join(ledger::FILE).display(),
                invalid_lines.len()
            )));
        }
        Ok(Some(RunLedger { audit: Audit::of(&lines), lines, invalid_lines, busy_times }))
    }

    /// Returns warnings about unreadable lines.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let [first, ..] = self.invalid_lines[..] else { return Vec::new() };
        let lines = if self.invalid_lines.len() == 1 { "line" } else { "lines" };
        vec![format!(
            "ledger.jsonl: skipped {} {lines}, starting at line {first}: truncated, still being \
             written, or from another version",
            self.invalid_lines.len()
        )]
    }

    /// Returns the most recent machine with the ID `worker`.
    pub(crate) fn machine(&self, worker: u64) -> Option<&Machine> {
        self.audit.machines.iter().rfind(|machine| machine.worker == worker)
    }

    /// Returns the audit as JSON. Non-finite numbers become null.
    pub fn to_json(&self) -> Value {
        let mut object = json!(self.audit);
        object["machine_seconds"] = json!(self.audit.seconds());
        object["damaged_lines"] = json!(self.invalid_lines);
        object
    }
}

/// The number of recent events in the text report.
const RECENT_EVENTS: usize = 10;

/// Returns the configuration and state of the run as name-value pairs.
pub(crate) fn summary_rows(ledger: &RunLedger) -> Vec<(String, String)> {
    let audit = &ledger.audit;
    let mut summary_rows = vec![("state".to_string(), describe_status(ledger))];
    let mut add_row = |name: &str, value: String| summary_rows.push((name.into(), value));
    add_row("time", duration(audit.running_seconds(f64::INFINITY)));
    if let Some(plan) = &audit.plan {
        let seed = plan.seed.map_or("unshuffled".into(), |seed| format!("seed {seed}"));
        add_row("data", format!("{} samples, {} per step, {seed}", plan.samples, plan.batch));
        let epochs = audit.steps.len() as f64 / plan.steps_per_epoch().max(1) as f64;
        add_row("steps", format!("{} of {}, {epochs:.1} epochs", audit.steps.len(), plan.steps));
    }
    if let Some(last) = audit.steps.last() {
        add_row("loss", metric_value(last.loss));
    }
    if let Some(last) = audit.layouts.last() {
        add_row("layout", format!("{}: {}", last.layout, last.why));
    }
    let active = audit.machines.iter().filter(|machine| machine.end == End::There).count();
    let departed = || audit.machines.iter().filter(|machine| matches!(machine.end, End::Gone { .. }));
    let preempted = departed().filter(|machine| machine.noticed.is_some()).count();
    let joined = plural(audit.machines.len(), "machine");
    add_row(
        "machines",
        format!(
            "{active} active; {joined} joined, {} left ({preempted} after a preemption notice)",
            departed().count()
        ),
    );
    summary_rows
}

pub(crate) fn describe_status(ledger: &RunLedger) -> String {
    match (ledger.audit.ended.as_deref(), ledger.lines.last()) {
        (Some("steps"), _) => "finished: all steps completed".into(),
        (Some("epochs" | "epochs_used_up"), _) => "finished: all epochs completed".into(),
        (Some("interrupted"), _) => "interrupted; can be resumed".into(),
        (Some(reason), _) => reason.into(),
        (None, None) => "no events yet".into(),
        (None, Some(last)) => {
            let age = duration((unix_time() - last.at).max(0.0));
            format!("no end recorded: still running or killed; the last entry is {age} old")
        }
    }
}

/// Returns the text report for a run that has only a ledger.
pub(crate) fn to_text(ledger: &RunLedger) -> String {
    let mut text = String::new();
    for (name, value) in summary_rows(ledger) {
        append_row(&mut text, &name, &value);
    }
    text + &machines_to_text(ledger)
}

/// Formats ledger warnings, the active machines and the most recent events.
pub(crate) fn machines_to_text(ledger: &RunLedger) -> String {
    let mut text = String::new();
    for warning in ledger.warnings() {
        append_row(&mut text, "warning", &warning);
    }
    let active: Vec<_> = ledger.audit.machines.iter().filter(|machine| machine.end == End::There).collect();
    if !active.is_empty() {
        text.push_str("\nactive machines\n");
    }
    for machine in active {
        let activity = match ledger.audit.steps.is_empty() {
            true => "connected", // Without steps, as for a built-in model, the ledger does not show who is working.
            false => machine.uses.last().map_or("just joined", |span| activity_name(span.on)),
        };
        let zone = machine.zone.as_ref().map_or(String::new(), |zone| format!(", {zone}"));
        let preemption = if machine.noticed.is_some() { ", being preempted" } else { "" };
        append_row(
            &mut text,
            &format!("{:>6}", machine.worker),
            &format!("{}{zone}: {activity}{preemption}", machine.host),
        );
    }
    let events_by_time = events(ledger);
    if !events_by_time.is_empty() {
        text.push_str("\nrecent events\n");
    }
    for (time, description) in &events_by_time[events_by_time.len().saturating_sub(RECENT_EVENTS)..] {
        append_row(&mut text, &format!("{time:>10}"), description);
    }
    text
}

/// Returns the time and description of each event, except for training steps.
pub(crate) fn events(ledger: &RunLedger) -> Vec<(String, String)> {
    let mut events: Vec<_> =
        ledger.lines.iter().filter_map(|line| Some((line, describe_event(ledger, &line.event)?))).collect();
    // The planner confirms an unchanged layout every minute, so collapse the repetitions.
    let keeps_layout = |line: &Line| matches!(&line.event, Event::Decided { from, to, .. } if from == to);
    events.dedup_by(|later, earlier| keeps_layout(later.0) && keeps_layout(earlier.0));
    events.into_iter().map(|(line, text)| (format_elapsed(line.at - ledger.audit.began), text)).collect()
}

/// Formats seconds as H:MM:SS.
fn format_elapsed(seconds: f64) -> String {
    let seconds = seconds.max(0.0) as u64;
    format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// Describes an event, or returns `None` for high-frequency events.
fn describe_event(ledger: &RunLedger, event: &Event) -> Option<String> {
    let name = |worker: &u64| match ledger.machine(*worker) {
        Some(machine) => format!("machine {worker} ({})", machine.host),
        None => format!("machine {worker}"),
    };
    event.describe(name)
}

/// Returns the display name of a machine's activity.
pub(crate) fn activity_name(activity: Activity) -> &'static str {
    match activity {
        Activity::Useful => "training",
        Activity::Repeated => "repeating lost work",
        Activity::Migrating => "migrating",
        Activity::Waiting => "waiting",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn busy_times_outlast_a_move_of_layers_until_there_are_new_ones() {
        let layout = |workers: [u64; 2]| {
            json!({
                "at": 0, "event": "layout", "view": 1, "step": 0, "pipelines": 1, "stages": 2, "workers": workers,
                "why": "", "repeated_seconds": 0, "paused_seconds": 0, "moved_bytes": 0,
            })
        };
        let step = |seconds: f64| {
            json!({
                "at": 0, "event": "step", "step": 0, "samples": 1, "digest": "0", "loss": 1, "seconds": 1,
                "busy": {"seconds": seconds, "workers": {"1": 1}},
            })
        };
        let mut state = LedgerState::default();
        for (line, expected) in [
            (layout([1, 2]), vec![]),
            (step(2.0), vec![2.0]),
            (layout([1, 2]), vec![2.0]),
            (step(3.0), vec![3.0]),
            (step(4.0), vec![3.0, 4.0]),
            (layout([1, 3]), vec![]),
        ] {
            assert!(state.apply_line(line.to_string().as_bytes()));
            assert_eq!(state.busy_times.iter().map(|times| times.seconds).collect::<Vec<_>>(), expected);
        }
    }
}
