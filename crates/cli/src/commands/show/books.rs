//! The ledger of a run folder, as far as it can be read.

use dunlin::{Error, Result};
use dunlin_pipeline::audit::{Audit, Machine};
use dunlin_pipeline::ledger::{self, Line, Read};
use serde_json::{Value, json};
use std::path::Path;

/// Lines of a ledger, and what they come to.
pub(crate) struct Books {
    pub(crate) lines: Vec<Line>,
    pub(crate) audit: Audit,
    /// Numbers of lines that cannot be read, from 1.
    damaged: Vec<usize>,
}

impl Books {
    /// Reads the ledger in `folder`; none if there is none.
    ///
    /// # Errors
    /// Those of [`ledger::read`]; [`Error::Data`] if there are lines, and none of them is one of a ledger.
    pub(crate) fn read(folder: &Path) -> Result<Option<Books>> {
        let Some(Read { lines, damaged }) = ledger::read(folder)? else { return Ok(None) };
        if lines.is_empty() && !damaged.is_empty() {
            return Err(Error::Data(format!(
                "{}: none of its lines ({}) is one of a ledger of this version",
                folder.join(ledger::FILE).display(),
                damaged.len()
            )));
        }
        Ok(Some(Books { audit: Audit::of(&lines), lines, damaged }))
    }

    /// What is wrong with the file, if anything is.
    pub(crate) fn notes(&self) -> Vec<String> {
        let [first, ..] = self.damaged[..] else { return Vec::new() };
        let lines = if self.damaged.len() == 1 { "line" } else { "lines" };
        vec![format!(
            "ledger.jsonl: {} {lines} left out (line {first} first): torn by a kill, being written, or of another version",
            self.damaged.len()
        )]
    }

    /// The machine that has number `worker`, or had it last.
    pub(crate) fn machine(&self, worker: u64) -> Option<&Machine> {
        self.audit.machines.iter().rfind(|machine| machine.worker == worker)
    }

    /// Everything as one JSON object; what is no number is null.
    pub(crate) fn object(&self) -> Value {
        let mut object = json!(self.audit);
        object["machine_seconds"] = json!(self.audit.seconds());
        object["damaged_lines"] = json!(self.damaged);
        object
    }
}
