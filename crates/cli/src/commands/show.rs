//! `dunlin show`: summarizes a running or finished run.

pub(crate) mod html;
pub(crate) mod ledger;
pub(crate) mod page;
pub(crate) mod run_ledger;
pub(crate) mod run_state;
pub(crate) mod svg;
pub(crate) mod text;
mod timeline;

use crate::console::{log_line, print_line};
use crate::output_paths;
use dunlin::Result;
use dunlin::saved::write_atomically;
use run_ledger::RunLedger;
use run_state::{RunState, Status};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin show runs-out/first
  dunlin show runs-out/first --html             (writes runs-out/first/report.html)
  dunlin show runs-out/first --json | jq .metrics")]
pub(crate) struct Show {
    /// Run directory
    run: PathBuf,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Write an HTML report with metric curves, timings and staleness [default: report.html in the run
    /// directory]
    #[arg(long, value_name = "FILE", num_args = 0..=1)]
    html: Option<Option<PathBuf>>,
}

impl Show {
    pub(crate) fn run(self) -> Result<()> {
        let report = RunLogs::read(&self.run)?;
        if self.json {
            print_line(&report.to_json())?;
        } else {
            print_line(&report.table().trim_end())?;
        }
        if let Some(file) = &self.html {
            let file = file.clone().unwrap_or_else(|| self.run.join("report.html"));
            output_paths::check_file("--html", &file)?;
            save(&file, &report.page(&self.run.display().to_string()), self.json)?;
        }
        Ok(())
    }
}

/// The logs found in a run directory.
enum RunLogs {
    /// The events of a built-in model, and the ledger if it ran on spot instances.
    Model(Box<RunState>, Option<RunLedger>),
    /// Only a ledger.
    Ledger(RunLedger),
}

impl RunLogs {
    fn read(run: &Path) -> Result<RunLogs> {
        match (RunState::read(run), RunLedger::read(run)) {
            (Ok(run_state), Ok(ledger)) => Ok(RunLogs::Model(Box::new(run_state), ledger)),
            (Ok(run_state), Err(error)) => {
                log_line(&format!("the ledger is omitted: {error}"));
                Ok(RunLogs::Model(Box::new(run_state), None))
            }
            // The ledger can exist before the first event is written.
            (Err(_), Ok(Some(ledger))) => Ok(RunLogs::Ledger(ledger)),
            (Err(error), Ok(None)) | (Err(_), Err(error)) => Err(error),
        }
    }

    fn to_json(&self) -> Value {
        match self {
            RunLogs::Model(run_state, None) => object(run_state),
            RunLogs::Model(run_state, Some(ledger)) => {
                let mut object = object(run_state);
                object["ledger"] = ledger.to_json();
                object
            }
            RunLogs::Ledger(ledger) => ledger.to_json(),
        }
    }

    fn table(&self) -> String {
        match self {
            RunLogs::Model(run_state, None) => text::table(run_state),
            RunLogs::Model(run_state, Some(ledger)) => text::table(run_state) + &ledger::machines(ledger),
            RunLogs::Ledger(ledger) => ledger::table(ledger),
        }
    }

    fn page(&self, name: &str) -> String {
        match self {
            RunLogs::Model(run_state, ledger) => page::page(name, run_state, ledger.as_ref()),
            RunLogs::Ledger(ledger) => ledger::page(name, ledger),
        }
    }
}

/// Writes an HTML report and prints its path, to standard error if standard output carries JSON.
pub(crate) fn save(file: &Path, page: &str, is_json: bool) -> Result<()> {
    write_atomically(file, page.as_bytes())?;
    let line = format!("wrote {}", file.display());
    if is_json {
        log_line(&line);
        return Ok(());
    }
    print_line(&line)
}

/// Returns the run state as JSON. Non-finite numbers become null.
fn object(run_state: &RunState) -> Value {
    let (state, reason) = match &run_state.end {
        Status::Ended(outcome) => ("ended", Some(outcome.reason.clone())),
        Status::Failed(text) => ("failed", Some(text.clone())),
        Status::Open => ("open", None),
    };
    let (epochs, seconds) = run_state.elapsed();
    let staleness = run_state.report.staleness.iter().map(|(table, histogram)| {
        let (mean, variance) = dunlin::strategy::mean_and_variance(histogram).unwrap_or((0.0, 0.0));
        (table.clone(), json!({"mean": mean, "variance": variance, "histogram": histogram}))
    });
    let staleness: serde_json::Map<String, Value> = staleness.collect();
    let checkpoints = run_state
        .checkpoints
        .iter()
        .map(|saved| json!({"epochs": saved.epochs, "folder": saved.folder, "seconds": saved.seconds}));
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
        "merge_errors": run_state.report.mean_merge_errors().collect::<std::collections::BTreeMap<_, _>>(),
        "blocked_seconds": run_state.report.blocked_seconds,
        "update_bytes": run_state.report.update_bytes,
        "left_out": run_state.report.left_out,
        "managed": run_state.report.managed,
        "bytes_sent": run_state.bytes_sent,
        "resumes": run_state.resumes,
        "checkpoints": checkpoints.collect::<Vec<_>>(),
        "warnings": run_state.warnings,
        "evaluations": evaluations.collect::<Vec<_>>(),
        "damaged_lines": run_state.damaged,
        "torn_last_line": run_state.torn,
    })
}
