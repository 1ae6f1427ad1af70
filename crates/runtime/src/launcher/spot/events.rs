//! Relays cluster events to the log and the `--on-event` hook.

use crate::console::log_line;
use crate::hooks::run_hook;
use serde_json::{Value, json};

pub(super) struct EventRelay {
    pub(super) hook: Option<String>,
    /// The time after which the hook is killed, in seconds.
    pub(super) hook_timeout: f64,
}

impl EventRelay {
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
}
