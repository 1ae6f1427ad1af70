//! What happens to the machines: said here, and told to a command of the user's.

use crate::console::note;
use crate::notice::call::call;
use dunlin::Result;
use dunlin::passing::Passing;
use serde_json::{Value, json};
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

/// A folder for what the processes are told and tell.
pub(super) struct News {
    folder: Passing,
    command: Option<String>,
    /// What whoever leads writes down, and a line of it that is not whole yet.
    events: Option<File>,
    begun: Vec<u8>,
}

impl News {
    pub(super) fn new(command: Option<String>) -> Result<News> {
        Ok(News { folder: Passing::new("spot")?, command, events: None, begun: Vec::new() })
    }

    /// Where whoever leads writes down what happens.
    pub(super) fn events(&self) -> PathBuf {
        self.folder.path().join("events")
    }

    /// Where workers find out who leads.
    pub(super) fn chair(&self) -> PathBuf {
        self.folder.path().join("chair")
    }

    /// Where workers find out why they are to go.
    pub(super) fn notice(&self) -> PathBuf {
        self.folder.path().join("notice")
    }

    /// Says something, and tells the command.
    pub(super) fn tell(&self, event: &str, text: &str) {
        note(&format!("dunlin: {text}"));
        self.pass(&json!({"event": event, "text": text}));
    }

    /// Tells the command alone.
    pub(super) fn pass(&self, event: &Value) {
        if let Some(command) = &self.command {
            call(command, event);
        }
    }

    /// What whoever leads has written down since this was asked last.
    pub(super) fn fresh(&mut self) -> Vec<Value> {
        if self.events.is_none() {
            self.events = File::open(self.events()).ok();
        }
        if let Some(file) = &mut self.events {
            let _ = file.read_to_end(&mut self.begun); // the rest is read next time
        }
        let whole = self.begun.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let lines: Vec<u8> = self.begun.drain(..whole).collect();
        lines.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect()
    }
}
