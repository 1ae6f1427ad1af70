//! Relays cluster events from child processes to the log and the `--on-event` hook.

use crate::console::log_line;
use crate::hooks::run_hook;
use dunlin::Result;
use dunlin_os::temp_dir::TempDir;
use serde_json::{Value, json};
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

/// The owner of the temporary directory through which the launcher and its children communicate.
pub(super) struct EventRelay {
    directory: TempDir,
    hook: Option<String>,
    /// The time after which the hook is killed, in seconds.
    hook_timeout: f64,
    /// The leader's event file, once it exists.
    events: Option<File>,
    /// The incomplete last line read from the event file.
    partial_line: Vec<u8>,
}

impl EventRelay {
    pub(super) fn new(hook: Option<String>, hook_timeout: f64) -> Result<EventRelay> {
        Ok(EventRelay {
            directory: TempDir::new("spot")?,
            hook,
            hook_timeout,
            events: None,
            partial_line: Vec::new(),
        })
    }

    /// Returns the path of the file to which the leader appends events.
    pub(super) fn events_file(&self) -> PathBuf {
        self.directory.path().join("events")
    }

    /// Returns the path of the file from which workers read the leader's address.
    pub(super) fn leader_file(&self) -> PathBuf {
        self.directory.path().join("chair")
    }

    /// Returns the path of the file from which workers read a preemption notice.
    pub(super) fn notice_file(&self) -> PathBuf {
        self.directory.path().join("notice")
    }

    /// Logs an event and passes it to the hook.
    pub(super) fn emit(&self, event: &str, text: &str) {
        log_line(&format!("dunlin: {text}"));
        self.forward(&json!({"event": event, "text": text}));
    }

    /// Passes an event to the hook without logging it.
    pub(super) fn forward(&self, event: &Value) {
        if let Some(hook) = &self.hook {
            run_hook(hook, event, self.hook_timeout);
        }
    }

    /// Returns the events that the leader has written since the last call.
    pub(super) fn read_new(&mut self) -> Vec<Value> {
        if self.events.is_none() {
            self.events = File::open(self.events_file()).ok();
        }
        if let Some(file) = &mut self.events {
            let _ = file.read_to_end(&mut self.partial_line); // the next call reads the rest
        }
        let complete_bytes =
            self.partial_line.iter().rposition(|byte| *byte == b'\n').map_or(0, |index| index + 1);
        let lines: Vec<u8> = self.partial_line.drain(..complete_bytes).collect();
        lines.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect()
    }
}
