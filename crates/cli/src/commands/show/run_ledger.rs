//! Loads and formats the ledger of a spot run, skipping any unreadable lines.

use dunlin::{Error, Result};
use dunlin_pipeline::audit::{Audit, Machine};
use dunlin_pipeline::ledger::{self, Line, Read};
use serde_json::{Value, json};
use std::path::Path;

/// The entries of a ledger and their audit.
pub(crate) struct RunLedger {
    pub(crate) lines: Vec<Line>,
    pub(crate) audit: Audit,
    /// The one-based numbers of the unreadable lines.
    damaged: Vec<usize>,
}

impl RunLedger {
    /// Reads the ledger in a run directory, or returns `None` if there is none.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, and [`Error::Data`] if it has lines but none of them is
    /// valid.
    pub(crate) fn read(directory: &Path) -> Result<Option<RunLedger>> {
        let Some(Read { lines, damaged }) = ledger::read(directory)? else { return Ok(None) };
        if lines.is_empty() && !damaged.is_empty() {
            return Err(Error::Data(format!(
                "{}: none of its lines ({}) is a valid ledger entry for this version",
                directory.join(ledger::FILE).display(),
                damaged.len()
            )));
        }
        Ok(Some(RunLedger { audit: Audit::of(&lines), lines, damaged }))
    }

    /// Returns warnings about unreadable lines.
    pub(crate) fn notes(&self) -> Vec<String> {
        let [first, ..] = self.damaged[..] else { return Vec::new() };
        let lines = if self.damaged.len() == 1 { "line" } else { "lines" };
        vec![format!(
            "ledger.jsonl: skipped {} {lines}, starting at line {first}: truncated, still being \
             written, or from another version",
            self.damaged.len()
        )]
    }

    /// Returns the most recent machine with the ID `worker`.
    pub(crate) fn machine(&self, worker: u64) -> Option<&Machine> {
        self.audit.machines.iter().rfind(|machine| machine.worker == worker)
    }

    /// Returns the audit as JSON. Non-finite numbers become null.
    pub(crate) fn to_json(&self) -> Value {
        let mut object = json!(self.audit);
        object["machine_seconds"] = json!(self.audit.seconds());
        object["damaged_lines"] = json!(self.damaged);
        object
    }
}
