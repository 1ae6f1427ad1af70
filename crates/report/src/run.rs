//! The report of `dunlin show` on a run directory, as text, JSON or HTML.

pub mod dashboard;
mod html;
mod prometheus;
mod text;
mod view;

pub use text::{outcome_summary, outcome_table};

use crate::join_log::JoinLog;
use crate::ledger::{self, LedgerState, RunLedger};
use crate::log_reader::LogReader;
use crate::quality::RunQuality;
use crate::run_state::{RunState, Status};
use dunlin::{Error, Result};
use dunlin_pipeline::audit::Bill;
use dunlin_store::Store;
use serde_json::{Value, json};
use std::path::Path;
use view::View;

/// A report on an active or finished run.
#[non_exhaustive]
pub struct RunReport {
    store: Store,
    events: LogReader<RunState>,
    ledger_lines: LogReader<LedgerState>,
    ledger: Result<Option<RunLedger>>,
    join_log: JoinLog,
    bill: Option<Bill>,
    /// The quality of the saved model, once the run has ended.
    quality: Result<RunQuality>,
}

/// The logs found in a run directory.
enum Logs<'a> {
    /// The events of a built-in model, and the ledger if it ran on spot instances.
    Model(&'a RunState, Option<&'a RunLedger>),
    /// Only a ledger.
    Ledger(&'a RunLedger),
    /// The logs of a `dunlin.join` job, which may be empty.
    Join(&'a JoinLog),
}

impl RunReport {
    /// Reads the logs in a run directory.
    ///
    /// # Errors
    /// Returns an error if none can be read.
    pub fn read(directory: &Path) -> Result<RunReport> {
        let mut report = RunReport::follow(directory)?;
        report.refresh()?;
        if matches!(report.logs(), Logs::Join(log) if log.processes().is_empty()) {
            std::mem::replace(&mut report.ledger, Ok(None))?;
            report.events.check_events(directory)?;
        }
        Ok(report)
    }

    /// Returns an empty report that [`RunReport::refresh`] fills. The run need not have started.
    ///
    /// # Errors
    /// Returns an error if `directory` is an invalid URL.
    pub fn follow(directory: &Path) -> Result<RunReport> {
        Ok(RunReport {
            store: Store::open(directory)?,
            events: LogReader::default(),
            ledger_lines: LogReader::default(),
            ledger: Ok(None),
            join_log: JoinLog::default(),
            bill: None,
            quality: Ok(RunQuality::default()),
        })
    }

    /// Reads what the run has logged since the last call, and returns whether the report has changed.
    ///
    /// # Errors
    /// Returns an error if the events cannot be read. For the ledger, see [`RunReport::ledger_error`].
    pub fn refresh(&mut self) -> Result<bool> {
        let mut has_changed = self.events.read_events(&self.store)?;
        if has_changed {
            self.quality = match self.events.state.status {
                Status::Ended(_) => RunQuality::read(self.store.location()),
                _ => Ok(RunQuality::default()),
            };
        }
        let read = self.ledger_lines.read(&self.store, dunlin_pipeline::ledger::FILE);
        if !matches!(read, Ok(false)) || self.ledger.is_err() {
            self.ledger = read.and_then(|_| RunLedger::from_log(self.store.location(), &self.ledger_lines));
            has_changed = true;
        }
        if !self.events.exists && !self.ledger_lines.exists {
            has_changed |= self.join_log.read(&self.store)?;
        }
        Ok(has_changed)
    }

    fn logs(&self) -> Logs<'_> {
        match self.ledger() {
            ledger if self.events.valid_lines > 0 => Logs::Model(&self.events.state, ledger),
            // The ledger can exist before the first event is written.
            Some(ledger) => Logs::Ledger(ledger),
            None => Logs::Join(&self.join_log),
        }
    }

    /// Returns the ledger, if this is a spot run.
    pub fn ledger(&self) -> Option<&RunLedger> {
        self.ledger.as_ref().ok()?.as_ref()
    }

    /// Returns the reason why the report omits an existing ledger, if it does.
    pub fn ledger_error(&self) -> Option<&Error> {
        self.ledger.as_ref().err()
    }

    /// Sets the cost of the machines of a spot run, for the HTML report.
    pub fn set_bill(&mut self, bill: Option<Bill>) {
        self.bill = bill;
    }

    /// Returns the report as one JSON object.
    pub fn to_json(&self) -> Value {
        let view = self.view("");
        let mut object = match self.logs() {
            Logs::Model(state, None) => state_to_json(state),
            Logs::Model(state, Some(ledger)) => {
                let mut object = state_to_json(state);
                object["ledger"] = ledger.to_json();
                object
            }
            Logs::Ledger(ledger) => ledger.to_json(),
            Logs::Join(_) => json!({
                "state": view.state,
                "steps": view.progress.done,
                "seconds": view.progress.seconds,
                "metrics": view.metrics,
                "workers": view.workers,
                "failures": view.failures,
                "warnings": view.warnings,
            }),
        };
        object["bottlenecks"] = json!(view.diagnosis.bottlenecks);
        object
    }

    /// Returns the report as a text table.
    pub fn to_text(&self) -> String {
        let view = self.view("");
        match self.logs() {
            Logs::Model(state, ledger) => {
                let machines = ledger.map(ledger::machines_to_text).unwrap_or_default();
                let tables = self.quality.iter().flat_map(RunQuality::tables);
                let quality: String = tables.map(|table| format!("\n{table}\n")).collect();
                text::render(state, &view) + &quality + &machines
            }
            Logs::Ledger(ledger) => ledger::to_text(ledger),
            Logs::Join(_) => text::render_view(&view),
        }
    }

    /// Returns the report as an HTML document, with `name` in its title. It is a snapshot of the [`dashboard`].
    pub fn to_html(&self, name: &str) -> String {
        html::render(name, Some(&dashboard::to_json(&[&dashboard::RunView::new(name, self, None)])))
    }

    fn view(&self, name: &str) -> View {
        let mut view = match self.logs() {
            Logs::Model(state, _) => view::model::build(state),
            Logs::Ledger(ledger) => view::spot::build(ledger),
            Logs::Join(log) => view::join::build(log),
        };
        if let Some(ledger) = self.ledger() {
            view::spot::add_machines(&mut view, ledger, self.bill);
        }
        match &self.quality {
            Ok(quality) => view::model::add_saved_model(&mut view, quality),
            Err(error) => view.warnings.push(format!("the model's evaluation is omitted: {error}")),
        }
        if self.events.valid_lines == 0 {
            view.warnings.extend(self.events.state.log_warnings());
        }
        view.warnings.extend(self.ledger_error().map(|error| format!("the ledger is omitted: {error}")));
        View { name: name.into(), ..view }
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
    let staleness = run_state.strategy_stats().staleness.iter().map(|(table, histogram)| {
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
        "workers": run_state.workers(),
        "staleness": staleness,
        "merge_errors": run_state.strategy_stats().mean_merge_errors().collect::<std::collections::BTreeMap<_, _>>(),
        "blocked_seconds": run_state.strategy_stats().blocked_seconds,
        "update_bytes": run_state.strategy_stats().update_bytes,
        "left_out": run_state.strategy_stats().left_out,
        "managed": run_state.strategy_stats().managed,
        "bytes_sent": run_state.bytes_sent(),
        "resumes": run_state.resumes,
        "checkpoints": checkpoints.collect::<Vec<_>>(),
        "warnings": run_state.warnings,
        "evaluations": evaluations.collect::<Vec<_>>(),
        "damaged_lines": run_state.damage.invalid_lines,
        "torn_last_line": run_state.damage.is_last_line_incomplete,
    })
}
