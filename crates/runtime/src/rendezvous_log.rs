//! Logs what a slow rendezvous is waiting for.

use crate::console::log_line;
use dunlin::comm::RendezvousStatus;
use dunlin::comm::time::Clock;

/// A poll that comes more than this many seconds after the previous one belongs to a new rendezvous.
const MAX_POLL_GAP: f64 = 3.0;

/// The logging state of the latest rendezvous.
#[derive(Default)]
pub(crate) struct RendezvousLog {
    /// Measures the time since the rendezvous began.
    clock: Option<Clock>,
    /// The time of the last poll, in seconds.
    last_poll: f64,
    last_logged: Option<RendezvousStatus>,
}

impl RendezvousLog {
    /// Logs `status` once the rendezvous has lasted `delay` seconds, and again whenever it changes.
    pub(crate) fn update(&mut self, status: RendezvousStatus, delay: f64) {
        if self.clock.is_some_and(|clock| clock.now().seconds() - self.last_poll > MAX_POLL_GAP) {
            *self = RendezvousLog::default();
        }
        self.last_poll = self.clock.get_or_insert_with(Clock::start).now().seconds();
        if self.last_poll > delay && self.last_logged != Some(status) {
            self.last_logged = Some(status);
            log_line(&format!("dunlin: {}", describe(status)));
        }
    }
}

fn describe(status: RendezvousStatus) -> String {
    match status {
        RendezvousStatus::Others { here: connected, least: min_ranks, most: max_ranks } => {
            let minimum = if min_ranks < max_ranks {
                format!("; at least {min_ranks} required")
            } else {
                String::new()
            };
            format!(
                "waiting for the other hosts to join: {connected} of {max_ranks} ranks connected{minimum}"
            )
        }
        RendezvousStatus::Beginning => "waiting for the other hosts to join".into(),
        RendezvousStatus::Place => {
            "the cluster is full; waiting on standby to replace a failed worker".into()
        }
    }
}
