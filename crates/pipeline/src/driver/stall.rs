//! Reports of stalled user code, which a watchdog thread sends while the worker's event loop is blocked.

use crate::protocol::{CHANNEL, PipelineMessage};
use dunlin_comm::{Buffer, Endpoint, Message};
use std::sync::Weak;

/// A handle through which any thread of a worker can notify the leader. It does nothing after the run.
#[derive(Clone, Debug)]
pub struct StallReporter {
    pub(super) endpoint: Weak<Endpoint>,
    pub(super) leader: String,
}

impl StallReporter {
    /// Reports that the model has been stuck at `stack` for `seconds`, and that the caller will end the
    /// process when that time reaches `timeout` seconds.
    pub fn report_stall(&self, seconds: f64, timeout: f64, stack: String) {
        self.send(&PipelineMessage::Stalled { seconds, timeout, stack });
    }

    /// Reports that the model has made progress after a stall.
    pub fn report_progress(&self) {
        self.send(&PipelineMessage::Resumed);
    }

    fn send(&self, header: &PipelineMessage) {
        if let Some(endpoint) = self.endpoint.upgrade() {
            endpoint.send(&self.leader, CHANNEL, &Message::new(header, Buffer::new()));
        }
    }
}
