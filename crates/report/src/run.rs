//! The report of `dunlin show` on a run directory, as text, JSON or HTML.

mod html;
mod text;

pub use text::outcome_table;

use crate::ledger::{self, RunLedger};
use crate::run_state::{RunState, Status};
use dunlin::{Error, Result};
use serde_json::{Value, json};
use std::path::Path;

/// A report on an active or finished run.
#[non_exhaustive]
pub struct RunReport {
    logs: Logs,
    ledger_error: Option<Error>,
}

/// The logs found in a run directory.
enum Logs {
    /// The events of a built-in model, and the ledger if it ran on spot instances.
    Model(Box<RunState>, Option<RunLedger>),
    /// Only a ledger.
    Ledger(RunLedger),
}

impl RunReport {
    /// Reads the event log and the ledger in a run directory.
    ///
    /// # Errors
    /// Returns an error if neither can be read.
    pub fn read(directory: &Path) -> Result<RunReport> {
        let (logs, ledger_error) = match (RunState::read(directory), RunLedger::read(directory)) {
            (Ok(state), Ok(ledger)) => (Logs::Model(Box::new(state), ledger), None),
            (Ok(state), Err(error)) => (Logs::Model(Box::new(state), None), Some(error)),
            // The ledger can exist before the first event is written.
            (Err(_), Ok(Some(ledger))) => (Logs::Ledger(ledger), None),
            (Err(error), Ok(None)) | (Err(_), Err(error)) => return Err(error),
        };
        Ok(RunReport { logs, ledger_error })
    }

    /// Returns the reason why the report omits an existing ledger, if it does.
    pub fn ledger_error(&self) -> Option<&Error> {
        self.ledger_error.as_ref()
    }

    /// Returns the report as one JSON object.
    pub fn to_json(&self) -> Value {
        match &self.logs {
            Logs::Model(state, None) => state_to_json(state),
            Logs::Model(state, Some(ledger)) => {
                let mut object = state_to_json(state);
                object["ledger"] = ledger.to_json();
                object
            }
            Logs::Ledger(ledger) => ledger.to_json(),
        }
    }

    /// Returns the report as a text table.
    pub fn to_text(&self) -> String {
        match &self.logs {
            Logs::Model(state, None) => text::render(state),
            Logs::Model(state, Some(ledger)) => text::render(state) + &ledger::machines_to_text(ledger),
            Logs::Ledger(ledger) => ledger::to_text(ledger),
        }
    }

    /// Returns the report as an HTML document, with `name` in its title.
    pub fn to_html(&self, name: &str) -> String {
        match &self.logs {
            Logs::Model(state, ledger) => html::render(name, state, ledger.as_ref()),
            Logs::Ledger(ledger) => ledger::to_html(name, ledger),
        }
    }
}

/// Returns the run state as JSON. Non-finite numbers become null.
fn state_to_json(run_state: &RunState) -> Value {
    let (state, reason) = match &run_state.status {
        Status::Ended(outcome) => ("ended", Some(outcome.reason.clone())),
        Status::Failed(text) => ("failed", Some(text.clone())),
        Status::Unfinished => ("open", None),
    };
    let (epochs, seconds) = run_state.elapsed();
    let staleness = run_state.strategy_stats.staleness.iter().map(|(table, histogram)| {
        let (mean, variance) = dunlin::strategy::mean_and_variance(histogram).unwrap_or((0.0, 0.0));
        (table.clone(), json!({"mean": mean, "variance": variance, "histogram": histogram}))
    });
    let staleness: serde_json::Map<String, Value> = staleness.collect();
    let checkpoints = run_state
        .checkpoints
        .iter()
        .map(|checkpoint| json!({"epochs": checkpoint.epochs, "folder": checkpoint.directory, "seconds": checkpoint.seconds}));
    let evaluations = run_state.evaluations.iter().map(|evaluation| {
        json!({"epochs": evaluation.epochs, "seconds": evaluation.seconds, "metrics": evaluation.metrics})
    });
    json!({
        "run": run_state.start.as_ref().map(|start| &start.run),
        "version": run_state.start.as_ref().map(|start| &start.version),
        "isa": run_state.start.as_ref().map(|start| &start.isa),
        "started_unix_seconds": run_state.start.as_ref().map(|start| start.unix_seconds),
        "clocks_per_epoch": run_state.start.as_ref().map(|start| start.clocks_per_epoch),
        "row_blocks": run_state.start.as_ref().filter(|start| start.run.rotates()).map(|start| start.clocks_per_epoch),
        "samples": run_state.start.as_ref().map(|start| start.samples),
        "state": state,
        "reason": reason,
        "epochs": epochs,
        "seconds": seconds,
        "evaluation_seconds": run_state.evaluation_seconds,
        "metrics": run_state.metrics(),
        "workers": run_state.workers,
        "staleness": staleness,
        "merge_errors": run_state.strategy_stats.mean_merge_errors().collect::<std::collections::BTreeMap<_, _>>(),
        "blocked_seconds": run_state.strategy_stats.blocked_seconds,
        "update_bytes": run_state.strategy_stats.update_bytes,
        "left_out": run_state.strategy_stats.left_out,
        "managed": run_state.strategy_stats.managed,
        "bytes_sent": run_state.bytes_sent,
        "resumes": run_state.resumes,
        "checkpoints": checkpoints.collect::<Vec<_>>(),
        "warnings": run_state.warnings,
        "evaluations": evaluations.collect::<Vec<_>>(),
        "damaged_lines": run_state.invalid_lines,
        "torn_last_line": run_state.is_last_line_incomplete,
    })
}
