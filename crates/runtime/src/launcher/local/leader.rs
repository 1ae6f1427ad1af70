//! Tracks which local process is the leader of a job. Only the leader saves the result, so the job fails with it unless
//! another process has taken over.
//!
//! Rank 0 is the first leader. With a coordinator, every process of `dunlin.join` reports each new leader.

use super::reports::{Membership, Reports};
use std::ops::Range;

/// The leader of one attempt, as far as the local processes know it.
pub(super) struct LeaderTracker<'a> {
    /// The reports, if the leader can change.
    reports: Option<&'a Reports>,
    local_ranks: Range<usize>,
    /// The group and the leader in the latest report. A successor always has a higher rank.
    term: Option<(u64, u64)>,
    /// The launcher's rank of the leader, while that is running on this machine.
    rank: Option<usize>,
    has_left: bool,
    /// The exit code of a leader that has failed, until it has a successor.
    failure: Option<i32>,
}

impl<'a> LeaderTracker<'a> {
    pub(super) fn new(local_ranks: Range<usize>, reports: Option<&'a Reports>) -> LeaderTracker<'a> {
        let rank = local_ranks.contains(&0).then_some(0);
        LeaderTracker { reports, local_ranks, term: None, rank, has_left: false, failure: None }
    }

    /// Returns the rank of the leader if it is running on this machine.
    pub(super) fn rank(&mut self) -> Option<usize> {
        self.read_reports();
        self.rank
    }

    /// Records that `rank` has exited with `code`. Returns whether it was a leader that cannot have a successor.
    pub(super) fn record_exit(&mut self, rank: usize, code: i32) -> bool {
        let is_leader = self.rank() == Some(rank);
        if is_leader {
            (self.rank, self.failure) = (None, (code != 0).then_some(code));
        }
        is_leader && (self.reports.is_none() || self.has_left)
    }

    /// Returns the exit code of the leader if it has failed and no process has reported a successor.
    pub(super) fn failure(&self) -> Option<i32> {
        self.failure
    }

    fn read_reports(&mut self) {
        let read = |rank| Some((rank, self.reports?.read(rank).membership?));
        let reports: Vec<(usize, Membership)> = self.local_ranks.clone().filter_map(read).collect();
        let latest = reports.iter().map(|(_, report)| (report.group, report.leader)).max();
        if latest > self.term {
            (self.term, self.rank, self.failure) = (latest, None, None);
        }
        if let Some((rank, report)) =
            reports.iter().find(|(_, report)| Some((report.group, report.rank)) == self.term)
        {
            (self.rank, self.has_left) = (Some(*rank), report.has_left);
        }
    }
}
