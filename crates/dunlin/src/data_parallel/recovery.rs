//! Forming the group and transferring state: at the start, after a failure and when ranks join.

use super::{DataParallel, MembershipChange, SyncPoint, View, catch_change, new_sync};
use crate::algorithm::strategy_spec::StrategySpec;
use crate::placement::Placement;
use crate::replica::Mailbox;
use crate::util::channel::MIGRATION;
use crate::{Error, Result};
use dunlin_comm::{self as comm, Buffer, Cluster, Comm, Message, RankFailure};
use serde::{Deserialize, Serialize};

/// The status that each rank shares at a rendezvous.
#[derive(Clone, Serialize, Deserialize)]
struct RankStatus {
    /// Its ID, or `None` for a joining rank.
    id: Option<usize>,
    sums: u64,
    step: u64,
    /// The number of transactions that it has committed.
    committed: u64,
    /// Whether it is between two steps, about to synchronize gradients.
    is_between_steps: bool,
    is_overlap_disabled: bool,
    views: Vec<View>,
}

impl DataParallel {
    /// Performs this rank's first rendezvous. Returns false if the group is at a point where it cannot be
    /// joined.
    pub(super) fn first_rendezvous(&mut self) -> Result<bool> {
        let all = self.rendezvous(SyncPoint::Gradients)?;
        let Some(first) = all.iter().find(|state| state.id.is_some()) else { return Ok(true) };
        if !can_admit(&all) {
            return Ok(false);
        }
        (self.sums, self.step) = (first.sums, first.step);
        self.transactions.committed = first.committed;
        let comm = self.comm()?;
        let [state, kept] = [(); 2].map(|()| comm.recv(MIGRATION, Some(0), "the training state from rank 0"));
        let (state, kept) = (state?, kept?);
        self.received_state = Some(state.body.bytes().to_vec());
        self.kept = kept.numbers(0, kept.body.len() / size_of::<f32>())?.to_vec();
        self.sync.renew(&mut self.kept, true);
        Ok(true)
    }

    /// Admits waiting ranks. Has an effect only on rank 0, between two steps.
    pub(super) fn admit_pending(&mut self, parameters: &mut [f32]) -> Result<()> {
        if self.admits && self.has_pending_join() {
            let change = match catch_change(self.comm().map(drop))? {
                Ok(()) => {
                    self.comm.take().into_iter().for_each(Comm::restart_for_join);
                    MembershipChange::Joining
                }
                Err(change) => change,
            };
            self.regroup(change, SyncPoint::Gradients, parameters)?;
        }
        Ok(())
    }

    /// Re-forms the group after `change`. Returns true if another rank supplied the result of the
    /// synchronization that was interrupted at `point`.
    pub(super) fn regroup(
        &mut self,
        mut change: MembershipChange,
        point: SyncPoint,
        parameters: &mut [f32],
    ) -> Result<bool> {
        loop {
            self.comm = None;
            self.summed.clear();
            if let MembershipChange::Lost(rank) = change {
                let Some(Cluster::Hosts(hosts)) = Cluster::Hosts(self.hosts.clone()).without(rank) else {
                    return Err(Error::Usage("recovery is supported only for clusters of hosts".into()));
                };
                self.hosts = hosts;
            }
            let outcome = self.rendezvous(point).and_then(|all| self.catch_up(&all, point, parameters));
            match catch_change(outcome)? {
                Ok(is_synchronized) => return Ok(is_synchronized),
                Err(next) => change = next, // The membership changed again.
            }
        }
    }

    /// Opens the cluster and exchanges the status of all ranks.
    fn rendezvous(&mut self, point: SyncPoint) -> Result<Vec<RankStatus>> {
        let mut comm = self.hosts.open()?;
        comm.waits.stall_timeout = self.timeout;
        let (rank, size) = (comm.rank(), comm.size());
        let status = RankStatus {
            id: (!self.views.is_empty()).then_some(self.id),
            sums: self.sums,
            step: self.step,
            committed: self.transactions.committed,
            is_between_steps: self.admits && point == SyncPoint::Gradients,
            is_overlap_disabled: self.is_overlap_disabled,
            views: self.views.clone(),
        };
        let status = comm.all_gather(Message::new(&status, Buffer::new()));
        self.placement = Placement::even(size, size);
        let mailbox = match self.is_exact() {
            true => Mailbox::new(&mut comm, &self.placement),
            false => Ok(Mailbox::default()),
        };
        self.comm = Some(comm);
        let all: Vec<RankStatus> = status?.iter().map(Message::head).collect::<comm::Result<_>>()?;
        self.mailbox = mailbox?;
        if size < self.min_ranks {
            let text = format!("only {size} ranks remain, but at least {} are required", self.min_ranks);
            return Err(comm::Error::Failed { status: RankFailure::GONE, text }.into());
        }
        // Some ranks may have seen one more membership change than others.
        let views = all.iter().map(|status| &status.views).max_by_key(|views| views.len());
        self.views = views.cloned().unwrap_or_default();
        let known = self.views.iter().flat_map(|view| &view.members).max();
        let mut next = known.map_or(0, |last| last + 1)..;
        let members: Vec<usize> = all.iter().filter_map(|status| status.id.or_else(|| next.next())).collect();
        self.id = members[rank];
        self.latest = all.iter().map(|status| status.step).max().unwrap_or(0);
        self.transactions.committed_anywhere = all.iter().map(|status| status.committed).max().unwrap_or(0);
        self.is_overlap_disabled = all.iter().any(|status| status.is_overlap_disabled);
        let from = if self.views.is_empty() { 0 } else { self.latest + 1 };
        self.views.push(View { from, members });
        Ok(all)
    }

    /// Brings all ranks up to the latest reduction. Rank 0 also sends the training state to joining ranks.
    fn catch_up(&mut self, all: &[RankStatus], point: SyncPoint, parameters: &mut [f32]) -> Result<bool> {
        self.sync = new_sync(&self.strategy)?;
        // Each rank now owns a different part of any shared center.
        self.sync.renew(&mut self.kept, true);
        let new: Vec<usize> = (0..all.len()).filter(|rank| all[*rank].id.is_none()).collect();
        if self.comm()?.rank() == 0 && can_admit(all) && !new.is_empty() {
            let state =
                self.state_provider.as_mut().map_or(Ok(Vec::new()), |state_provider| state_provider())?;
            // Rank 0's quantization residuals must be sent only once, so joining ranks do not inherit them.
            let kept = if self.strategy == StrategySpec::AllReduce { &[][..] } else { &self.kept };
            let [state, kept] =
                [Buffer::from(&state[..]), Buffer::from(kept)].map(|body| Message::new(&(), body));
            let comm = self.comm()?;
            for rank in &new {
                comm.send(*rank, MIGRATION, state.clone())?;
                comm.send(*rank, MIGRATION, kept.clone())?;
            }
        }
        // Joining ranks start at the position of rank 0.
        let sums = all.iter().map(|status| if status.id.is_some() { status.sums } else { all[0].sums });
        match self.strategy.is_lockstep() {
            true => self.forward_last_reduction(&sums.collect::<Vec<_>>(), point, parameters),
            false => Ok(false),
        }
    }

    /// Forwards the latest reduction from the most advanced rank to those that missed it. `sums` holds each
    /// rank's reduction count. Returns true if this rank received it.
    fn forward_last_reduction(
        &mut self,
        sums: &[u64],
        point: SyncPoint,
        parameters: &mut [f32],
    ) -> Result<bool> {
        let latest = sums.iter().copied().max().unwrap_or(0);
        let donor = sums.iter().position(|sums| *sums == latest).unwrap_or(0);
        let (own, rank) = (self.sums, self.comm()?.rank());
        if donor == rank {
            let stays = self.strategy == StrategySpec::AllReduce && point == SyncPoint::Parameters;
            let last = if stays { &self.gradient } else { &self.last };
            let [last, kept] =
                [last, &self.kept].map(|numbers| Message::new(&(), Buffer::from(&numbers[..])));
            let comm = self.comm()?;
            for behind in (0..sums.len()).filter(|other| sums[*other] < latest) {
                comm.send(behind, MIGRATION, last.clone())?;
                comm.send(behind, MIGRATION, kept.clone())?;
            }
        }
        if own == latest {
            return Ok(false);
        }
        let comm = self.comm()?;
        let [last, kept] =
            [(); 2].map(|()| comm.recv(MIGRATION, Some(donor), "the result of the last reduction"));
        let (last, kept) = (last?, kept?);
        let target = if point == SyncPoint::Gradients { &mut self.gradient[..] } else { parameters };
        target.copy_from_slice(last.numbers(0, target.len())?);
        self.kept = kept.numbers(0, kept.body.len() / size_of::<f32>())?.to_vec();
        self.last = last.numbers(0, target.len())?.to_vec();
        self.sums = latest;
        Ok(true)
    }
}

/// Returns whether new ranks can start from rank 0, which must be between two steps and have the latest
/// reduction.
fn can_admit(all: &[RankStatus]) -> bool {
    all.first()
        .is_some_and(|first| first.is_between_steps && all.iter().all(|status| status.sums <= first.sums))
}
