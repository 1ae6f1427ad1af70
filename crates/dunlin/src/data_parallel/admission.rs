//! Decides which processes at a rendezvous form the next group. Every rank reaches the same verdict from the same
//! statuses.
//!
//! The rank that leads the rendezvous has no special role here: an election may have chosen any process.

use super::View;
use dunlin_comm::session::Generation;
use serde::{Deserialize, Serialize};

/// The status that each rank shares at a rendezvous.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct RankStatus {
    /// Its ID, or `None` if it has no training state.
    pub(super) id: Option<usize>,
    /// The rank that its launcher assigned.
    pub(super) launcher_rank: Option<usize>,
    pub(super) origin: Origin,
    /// A description of the settings that must be the same on all ranks.
    pub(super) settings: String,
    pub(super) reductions: u64,
    pub(super) step: u64,
    /// The number of transactions that it has committed.
    pub(super) committed: u64,
    /// Whether it is between two steps, about to synchronize gradients.
    pub(super) is_between_steps: bool,
    pub(super) is_overlap_disabled: bool,
    pub(super) views: Vec<View>,
    /// The generation in which its last view began.
    pub(super) generation: Generation,
}

/// What a process without training state knows about the job.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) enum Origin {
    /// It may be one of the job's first processes.
    #[default]
    Unknown,
    /// It replaces a failed process, which may have failed before training started.
    Replacement,
    /// It has met ranks that were training.
    Late,
}

/// The reason why a process cannot be part of the next group.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Rejection {
    /// The others have continued without it, so its state is out of date.
    Stale,
    /// It needs the training state, but the others are in the middle of a step.
    Early,
    /// Its settings differ from these.
    Mismatch(String),
}

/// The outcome of a rendezvous.
#[derive(Debug, PartialEq)]
pub(super) enum Verdict {
    /// The ranks form a group with the IDs `members`, which continues `history`. The rank `source` has the state
    /// for those that have none, unless training is only starting.
    Form { history: Vec<View>, members: Vec<usize>, source: Option<usize> },
    /// These ranks leave, and the others repeat the rendezvous.
    Reject(Vec<(usize, Rejection)>),
    /// Training has not started, and more processes must arrive first.
    Wait,
    /// Training can neither start nor continue, for this reason.
    Fail(String),
}

/// Returns the verdict for `statuses`, which are in rank order. Training starts with at least `initial_ranks`.
pub(super) fn decide(statuses: &[RankStatus], initial_ranks: usize) -> Verdict {
    // After a partition there can be two histories. The one from the later term holds, even if it is shorter.
    let latest = statuses.iter().filter(|status| status.id.is_some()).max_by_key(|status| status.generation);
    let Some(latest) = latest else { return decide_start(statuses, initial_ranks) };
    // A survivor may have missed the last views, if a further failure interrupted their rendezvous.
    let is_survivor = |status: &RankStatus| {
        let is_member = |id| latest.views.last().is_some_and(|view| view.members.contains(&id));
        status.id.is_some_and(is_member) && latest.views.starts_with(&status.views)
    };
    let survivors = || statuses.iter().filter(|status| is_survivor(status));
    let can_admit = survivors().next().is_some_and(|source| {
        source.is_between_steps
            && survivors()
                .all(|other| other.reductions <= source.reductions && other.committed <= source.committed)
    });
    let rejection = |status: &RankStatus| match status.id {
        Some(_) => (!is_survivor(status)).then_some(Rejection::Stale),
        None if status.settings != latest.settings => Some(Rejection::Mismatch(latest.settings.clone())),
        None => (!can_admit).then_some(Rejection::Early),
    };
    let rejections: Vec<_> =
        statuses.iter().enumerate().filter_map(|(rank, status)| Some((rank, rejection(status)?))).collect();
    if !rejections.is_empty() {
        return Verdict::Reject(rejections);
    }
    let max_id = latest.views.iter().flat_map(|view| &view.members).max();
    let mut unused_ids = max_id.map_or(0, |last| last + 1)..;
    Verdict::Form {
        history: latest.views.clone(),
        members: statuses.iter().filter_map(|status| status.id.or_else(|| unused_ids.next())).collect(),
        source: statuses.iter().position(is_survivor),
    }
}

/// Returns the verdict for ranks of which none has training state.
fn decide_start(statuses: &[RankStatus], initial_ranks: usize) -> Verdict {
    let origins = || statuses.iter().map(|status| status.origin);
    if origins().any(|origin| origin == Origin::Late) || origins().all(|origin| origin == Origin::Replacement)
    {
        let text = "all processes that held the training state have failed, so this replacement cannot continue; \
                    restart the job from a checkpoint";
        return Verdict::Fail(text.into());
    }
    if statuses.len() < initial_ranks {
        return Verdict::Wait;
    }
    let launcher_ranks: Option<Vec<usize>> = statuses.iter().map(|status| status.launcher_rank).collect();
    let members = launcher_ranks.unwrap_or_else(|| (0..statuses.len()).collect());
    for (rank, (id, status)) in members.iter().zip(statuses).enumerate() {
        if members[..rank].contains(id) {
            return Verdict::Fail(format!(
                "two processes have rank {id}; give each a different rank, and each job its own coordinator URL"
            ));
        }
        if status.settings != statuses[0].settings {
            return Verdict::Fail(format!(
                "rank {} has {}, but rank {id} has {}; use the same settings in all processes",
                members[0], statuses[0].settings, status.settings
            ));
        }
    }
    Verdict::Form { history: Vec::new(), members, source: None }
}
