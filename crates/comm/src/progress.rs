//! Per-rank progress, which lets a waiting rank distinguish a slow peer from a stalled one.

use crate::Time;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a rank may keep others waiting without progress before it triggers a warning.
pub(crate) const WARN_AFTER: Duration = Duration::from_secs(5);

/// The current activity of a rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Activity {
    /// The rank is computing, loading or sending.
    Works,
    /// The rank is waiting for other ranks.
    Waits,
    /// The rank has finished its job.
    Ended,
}

/// The progress of one rank.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankProgress {
    /// The rank.
    pub rank: usize,
    /// Its current activity.
    #[doc(alias = "activity")]
    pub doing: Activity,
    /// A counter that increases with each message sent or received and with each status update.
    pub progress: u64,
    /// When the counter was last seen to increase, on the observer's clock. Zero if it never did.
    #[serde(skip)]
    #[doc(alias = "last_progress")]
    pub moved_at: Time,
    /// The rank's last status, as set by [`crate::Comm::set_status`]. May be empty.
    #[doc(alias = "status")]
    pub held: String,
}

impl RankProgress {
    /// Returns the state of a rank that has made no progress yet.
    pub(crate) fn new(rank: usize) -> RankProgress {
        RankProgress { rank, doing: Activity::Works, progress: 0, moved_at: Time(0), held: String::new() }
    }

    /// Returns the first line of the status.
    pub(crate) fn summary(&self) -> &str {
        self.held.split('\n').next().unwrap_or_default()
    }

    /// Returns the rest of the status, which is empty or starts with a line break.
    pub(crate) fn details(&self) -> &str {
        &self.held[self.summary().len()..]
    }
}

impl std::fmt::Display for RankProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "rank {}", self.rank)?;
        if !self.held.is_empty() {
            write!(f, " ({})", self.summary())?;
        }
        Ok(())
    }
}

/// Returns the rank that the others are most likely waiting for: the working rank with the least progress or,
/// if none is working, the waiting rank with the least progress.
pub(crate) fn slowest(ranks: Vec<RankProgress>) -> Option<RankProgress> {
    let key = |rank_progress: &RankProgress| {
        (rank_progress.doing == Activity::Waits, rank_progress.progress, rank_progress.rank)
    };
    ranks.into_iter().filter(|rank_progress| rank_progress.doing != Activity::Ended).min_by_key(key)
}

/// Truncates `text` to at most `max_bytes` bytes, at a character boundary.
pub(crate) fn truncate(text: &str, max_bytes: usize) -> &str {
    let end = (0..=text.len().min(max_bytes)).rev().find(|&index| text.is_char_boundary(index)).unwrap_or(0);
    &text[..end]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::run_sim;
    use crate::{Channel, Message, SimConfig};

    #[test]
    fn slowest_prefers_working_ranks_to_waiting_ranks() {
        let rank_progress =
            |rank, activity, progress| RankProgress { doing: activity, progress, ..RankProgress::new(rank) };
        let (working, waiting, ended) = (Activity::Works, Activity::Waits, Activity::Ended);
        let rank = |ranks| slowest(ranks).map(|peer| peer.rank);
        assert_eq!(
            rank(vec![
                rank_progress(0, waiting, 1),
                rank_progress(1, working, 9),
                rank_progress(2, working, 8)
            ]),
            Some(2)
        );
        assert_eq!(
            rank(vec![
                rank_progress(0, waiting, 5),
                rank_progress(1, waiting, 4),
                rank_progress(2, ended, 0)
            ]),
            Some(1)
        );
        assert_eq!(rank(vec![rank_progress(2, ended, 0)]), None);
    }

    #[test]
    fn truncate_respects_character_boundaries() {
        assert_eq!((truncate("aé", 2), truncate("aé", 3), truncate("", 3)), ("a", "aé", ""));
    }

    #[test]
    fn progress_reports_working_waiting_and_finished_ranks() {
        let (outcome, _) = run_sim(&SimConfig::new(4, 3), |comm| {
            match comm.rank() {
                0 => comm.pause(Duration::from_secs(2)),
                1 => comm.set_status("a shard"),
                2 => return Ok(()),
                _ => comm.pause(Duration::from_secs(9)),
            }
            if comm.rank() == 1 {
                comm.recv(Channel::USER, Some(0), "the end")?;
            } else if comm.rank() == 0 {
                comm.poll()?; // The time is now 2 s.
                let ranks: Vec<_> =
                    comm.peer_progress().into_iter().map(|peer| (peer.rank, peer.doing, peer.held)).collect();
                let expected =
                    [(1, Activity::Waits, "a shard"), (2, Activity::Ended, ""), (3, Activity::Works, "")]
                        .map(|(peer, activity, status)| (peer, activity, status.into()));
                assert_eq!(ranks, expected);
                assert_eq!(slowest(comm.peer_progress()).map(|peer| peer.rank), Some(3));
                comm.send(1, Channel::USER, Message::default())?;
            }
            Ok(())
        });
        outcome.unwrap();
    }
}
