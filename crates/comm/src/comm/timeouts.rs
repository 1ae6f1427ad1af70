//! Stall warnings and timeouts for long waits.

use super::Comm;
use crate::link::Locality;
use crate::message::{Channel, Message};
use crate::progress::{self, Activity, RankProgress};
use crate::{Error, Result, Time};
use std::time::Duration;

/// A callback that receives the warning about a long wait.
pub type Warn = Box<dyn FnMut(&str) + Send>;

/// The timeout and warning settings of a rank.
pub struct Waits {
    /// How long a wait may last while the awaited ranks make no progress.
    pub stall_timeout: Duration,
    /// Called once for every wait that exceeds 5 seconds. Never called in the simulator, where waiting takes
    /// no real time.
    pub warn: Option<Warn>,
}

impl Default for Waits {
    fn default() -> Waits {
        Waits { stall_timeout: DEFAULT_STALL_TIMEOUT, warn: None }
    }
}

/// How long a wait lasts before it triggers a warning.
pub(super) const WARN_AFTER: Duration = Duration::from_secs(5);

/// The default for [`Waits::stall_timeout`].
pub const DEFAULT_STALL_TIMEOUT: Duration = Duration::from_secs(120);

impl Comm {
    /// Continues a wait that began at `start`. Warns once, and times out when the awaited ranks stop making
    /// progress.
    #[cold]
    pub(super) fn recv_long(
        &mut self,
        channel: Channel,
        from: Option<usize>,
        what: &str,
        start: Time,
    ) -> Result<Message> {
        let warn_at = start + self.warn_after;
        let mut may_warn = self.waits.warn.is_some() && self.locality() != Locality::Simulator;
        loop {
            let deadline = start.max(self.last_progress_time(from)) + self.waits.stall_timeout;
            let now = self.now();
            if now >= deadline {
                let (peer, diagnosis) = (peer_name(from), self.diagnosis(from));
                let seconds = now.since(start).as_secs_f64();
                return Err(Error::Timeout { whom: peer, what: what.into(), seconds, standing: diagnosis });
            }
            let wake_at = if may_warn { deadline.min(warn_at) } else { deadline };
            if let Some(message) = self.recv_deadline(channel, from, wake_at)? {
                return Ok(message);
            }
            if may_warn && self.now() >= warn_at {
                may_warn = false;
                let (rank, peer, diagnosis) = (self.rank, peer_name(from), self.diagnosis(from));
                let (waited, limit) = (self.warn_after.as_secs_f64(), self.waits.stall_timeout.as_secs_f64());
                let text = format!(
                    "rank {rank} has waited {waited} s for {peer} ({what}){diagnosis}; it will time out after \
                     {limit} s without progress"
                );
                self.waits.warn.iter_mut().for_each(|warn| warn(&text));
            }
        }
    }

    /// Returns the known progress of the other ranks. It is exact on threads and in the simulator. Over TCP
    /// it comes from heartbeats, and is available on rank 0 at all times and on other ranks after a few
    /// seconds in [`Comm::recv`].
    pub(crate) fn peer_progress(&self) -> Vec<RankProgress> {
        self.link.standings()
    }

    /// Returns when the awaited rank last made progress.
    fn last_progress_time(&self, from: Option<usize>) -> Time {
        let peers = self.peer_progress();
        let awaited = peers.iter().find(|peer| Some(peer.rank) == from);
        match awaited.filter(|peer| peer.doing != Activity::Waits) {
            Some(peer) => peer.moved_at,
            None => peers.iter().map(|peer| peer.moved_at).max().unwrap_or_default(),
        }
    }

    /// Describes the likely cause of a long wait for `from`. Returns an empty string if it is unknown.
    fn diagnosis(&self, from: Option<usize>) -> String {
        let peers = self.peer_progress();
        match peers.iter().find(|peer| Some(peer.rank) == from) {
            Some(peer) if peer.doing == Activity::Works => {
                let seconds = self.now().since(peer.moved_at).as_secs_f64();
                format!("; {peer} last made progress {seconds:.1} s ago")
            }
            Some(peer) if peer.doing == Activity::Ended => format!("; {peer} has already finished"),
            _ => progress::slowest(peers)
                .map_or(String::new(), |peer| format!("; {peer} has made the least progress")),
        }
    }
}

/// Names the awaited rank for error messages.
fn peer_name(from: Option<usize>) -> String {
    from.map_or("any rank".to_string(), |rank| format!("rank {rank}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cluster;

    #[test]
    fn long_wait_warns_once() {
        let (sender, warnings) = crossbeam_channel::unbounded();
        let body = |comm: &mut Comm| {
            if comm.rank() == 0 {
                let sender = sender.clone();
                comm.warn_after = Duration::from_millis(10);
                comm.waits.warn = Some(Box::new(move |text| sender.send(text.to_string()).unwrap()));
            } else {
                let text = warnings.recv_timeout(Duration::from_secs(60)).unwrap();
                assert!(text.contains("rank 0 has waited 0.01 s for rank 1 (all_reduce)"), "{text}");
                comm.pause(Duration::from_millis(50)); // Leave time for a second warning.
            }
            comm.barrier()
        };
        Cluster::Threads(2).run_closure(body).unwrap();
        assert!(warnings.is_empty());
    }
}
