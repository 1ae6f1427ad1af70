//! Stall warnings, evictions and timeouts for long waits.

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
    /// Called when the awaited ranks have made no progress for 5 seconds. Never called in the simulator, where
    /// waiting takes no real time.
    pub warn: Option<Warn>,
}

impl Default for Waits {
    fn default() -> Waits {
        Waits { stall_timeout: DEFAULT_STALL_TIMEOUT, warn: None }
    }
}

/// The factor by which a stall must be longer than the previous one in the same wait to trigger another warning.
const WARNING_BACKOFF: u32 = 4;
/// A wait that wakes up later than this was suspended, perhaps with the whole job, so its timeout starts again.
const MAX_WAKEUP_DELAY: Duration = Duration::from_secs(2);
/// How long a rank waits for the eviction that it has requested.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(30);

/// The default for [`Waits::stall_timeout`].
pub const DEFAULT_STALL_TIMEOUT: Duration = Duration::from_secs(120);

impl Comm {
    /// Makes the messages about stalled ranks name rank `r` as `ids[r]`. This is for groups whose members keep their
    /// numbers when a failure changes the ranks, so it has no effect within one process.
    pub fn set_rank_ids(&mut self, ids: Vec<usize>) {
        self.link.set_rank_ids(ids);
    }

    /// Makes the recovery from another rank's failure wait for this rank, however long it computes, unless it makes no
    /// [progress](crate::failure_detector::report_progress) for `timeout`. This is for a rank whose state would
    /// otherwise be lost. It has no effect within one process.
    pub fn delay_recovery_while_busy(&mut self, timeout: Duration) {
        self.link.set_busy_timeout(timeout);
    }

    fn peer_name(&self, from: Option<usize>) -> String {
        from.map_or("any rank".to_string(), |rank| format!("rank {}", self.link.rank_id(rank)))
    }

    /// Continues a wait that began at `start`. When the awaited ranks stop making progress, it warns, and later
    /// evicts the stalled rank or times out.
    #[cold]
    pub(super) fn recv_long(
        &mut self,
        channel: Channel,
        from: Option<usize>,
        what: &str,
        start: Time,
    ) -> Result<Message> {
        let is_simulated = self.locality() == Locality::Simulator;
        let (mut watched_since, mut warn_after, mut warned_about) = (start, self.warn_after, None);
        let deadline = loop {
            let (now, idle_since) = (self.now(), watched_since.max(self.last_progress_time(from)));
            let deadline = idle_since + self.waits.stall_timeout;
            if now >= deadline {
                break deadline;
            }
            if !is_simulated && now >= idle_since + warn_after {
                let stalled = self.stalled_peer(from).map(|peer| (peer.rank, peer.moved_at, peer.held));
                if warned_about.as_ref() != Some(&stalled) {
                    self.warn(from, what, warn_after);
                    (warned_about, warn_after) = (Some(stalled), warn_after * WARNING_BACKOFF);
                }
            }
            let wake_at = if is_simulated { deadline } else { deadline.min(now + self.warn_after / 10) };
            if let Some(message) = self.recv_deadline(channel, from, wake_at)? {
                return Ok(message);
            }
            if !is_simulated && self.now() > wake_at + MAX_WAKEUP_DELAY {
                watched_since = self.now();
            }
        };
        let stalled = self.stalled_peer(from);
        if let Some(peer) = stalled.as_ref().filter(|peer| peer.doing == Activity::Works)
            && self.link.evict(peer.rank, self.waits.stall_timeout)
            && let Some(message) = self.recv_deadline(channel, from, self.now() + EVICTION_TIMEOUT)?
        {
            return Ok(message);
        }
        let standing = self.diagnosis(from) + stalled.as_ref().map_or("", RankProgress::details);
        let seconds = deadline.since(start).as_secs_f64();
        Err(Error::Timeout { whom: self.peer_name(from), what: what.into(), seconds, standing })
    }

    /// Warns that the wait for `from` has lasted for `waited` without progress.
    fn warn(&mut self, from: Option<usize>, what: &str, waited: Duration) {
        let (rank, peer, diagnosis) =
            (self.link.rank_id(self.rank), self.peer_name(from), self.diagnosis(from));
        let (waited, limit) = (waited.as_secs_f64(), self.waits.stall_timeout.as_secs_f64());
        let stalled = self.stalled_peer(from);
        let details = stalled.as_ref().map_or("", RankProgress::details);
        let text = format!(
            "rank {rank} has waited {waited} s for {peer} ({what}){diagnosis}; it will time out after {limit} s \
             without progress{details}"
        );
        self.waits.warn.iter_mut().for_each(|warn| warn(&text));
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

    /// Returns the rank that is most likely to blame for a long wait for `from`.
    fn stalled_peer(&self, from: Option<usize>) -> Option<RankProgress> {
        let peers = self.peer_progress();
        let awaited = peers.iter().find(|peer| Some(peer.rank) == from && peer.doing != Activity::Waits);
        awaited.cloned().or_else(|| progress::slowest(peers))
    }

    /// Describes the likely cause of a long wait for `from`. Returns an empty string if it is unknown.
    fn diagnosis(&self, from: Option<usize>) -> String {
        let Some(peer) = self.stalled_peer(from) else { return String::new() };
        let name = RankProgress { rank: self.link.rank_id(peer.rank), ..peer.clone() };
        // Processes learn of progress from heartbeats, and the first one does not say when it was made.
        let is_time_unknown = peer.moved_at == Time(0) && !self.locality().is_one_process();
        match peer.doing {
            Activity::Ended => format!("; {name} has already finished"),
            Activity::Works if Some(peer.rank) == from && is_time_unknown => {
                format!("; {name} has shown no progress")
            }
            Activity::Works if Some(peer.rank) == from => {
                let seconds = self.now().since(peer.moved_at).as_secs_f64();
                format!("; {name} last made progress {seconds:.1} s ago")
            }
            _ => format!("; {name} has made the least progress"),
        }
    }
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
                assert!(text.contains("rank 0 has waited 0.01 s for rank 1 (all_reduce); rank 1"), "{text}");
                comm.pause(Duration::from_millis(50)); // Leave time for a second warning.
            }
            comm.barrier()
        };
        Cluster::Threads(2).run_closure(body).unwrap();
        assert!(warnings.is_empty());
    }
}
