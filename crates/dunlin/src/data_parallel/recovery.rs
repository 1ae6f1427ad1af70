//! Forming the group and transferring state: at the start, after a failure and when ranks join.

use super::{DataParallel, SyncPoint, View, catch_change, new_sync};
use crate::algorithm::strategy_spec::StrategySpec;
use crate::placement::Placement;
use crate::replica::Mailbox;
use crate::util::channel::MIGRATION;
use crate::{Error, Result};
use dunlin_comm::session::Workload;
use dunlin_comm::{self as comm, Buffer, Comm, Hosts, Message, RankFailure};
use serde::{Deserialize, Serialize};

/// The status that each rank shares at a rendezvous.
#[derive(Clone, Serialize, Deserialize)]
struct RankStatus {
    /// Its ID, or `None` for a joining rank.
    id: Option<usize>,
    reductions: u64,
    step: u64,
    /// The number of transactions that it has committed.
    committed: u64,
    /// Whether it is between two steps, about to synchronize gradients.
    is_between_steps: bool,
    is_overlap_disabled: bool,
    views: Vec<View>,
}

/// The recovery of a group whose synchronization was interrupted at `point`.
struct Regrouping<'a> {
    group: &'a mut DataParallel,
    point: SyncPoint,
    parameters: &'a mut [f32],
}

impl Workload<Hosts> for Regrouping<'_> {
    /// The result of [`DataParallel::regroup`].
    type Output = Result<bool>;

    fn resume(&mut self, _: &Hosts) -> comm::Result<Result<bool>> {
        let Regrouping { group, point, parameters } = self;
        group.comm = None;
        group.reduced.clear();
        match group.rendezvous(*point).and_then(|statuses| group.catch_up(&statuses, *point, parameters)) {
            Err(Error::Comm(error)) => Err(error),
            outcome => Ok(outcome),
        }
    }

    fn progress(&self) -> u64 {
        self.group.step + self.group.transactions.committed
    }
}

impl DataParallel {
    /// Performs this rank's first rendezvous. Returns false if the group is at a point where it cannot be
    /// joined.
    pub(super) fn first_rendezvous(&mut self) -> Result<bool> {
        let statuses = self.rendezvous(SyncPoint::Gradients)?;
        let Some(first) = statuses.iter().find(|state| state.id.is_some()) else { return Ok(true) };
        if !can_admit(&statuses) {
            return Ok(false);
        }
        (self.reductions, self.step) = (first.reductions, first.step);
        self.transactions.committed = first.committed;
        let comm = self.comm()?;
        let [state, sync_state] =
            [(); 2].map(|()| comm.recv(MIGRATION, Some(0), "the training state from rank 0"));
        let (state, sync_state) = (state?, sync_state?);
        self.received_state = Some(state.body.bytes().to_vec());
        self.sync_state = sync_state.numbers(0, sync_state.body.len() / size_of::<f32>())?.to_vec();
        self.sync.renew(&mut self.sync_state, true);
        Ok(true)
    }

    /// Admits waiting ranks. Has an effect only on rank 0, between two steps.
    pub(super) fn admit_pending(&mut self, parameters: &mut [f32]) -> Result<()> {
        if self.may_admit && self.has_pending_join() {
            let change = match catch_change(self.comm().map(drop))? {
                Ok(()) => {
                    self.comm.take().into_iter().for_each(Comm::restart_for_join);
                    comm::Error::Failed { status: RankFailure::JOINING, text: "workers are joining".into() }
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
        change: comm::Error,
        point: SyncPoint,
        parameters: &mut [f32],
    ) -> Result<bool> {
        // The workload borrows all of `self`, so it cannot also lend the session.
        let mut session = self.session.clone();
        let outcome = session.recover(change, &mut Regrouping { group: self, point, parameters });
        self.session = session;
        outcome?
    }

    /// Opens the cluster and exchanges the status of all ranks.
    fn rendezvous(&mut self, point: SyncPoint) -> Result<Vec<RankStatus>> {
        let mut comm = self.session.group().open()?;
        comm.waits.stall_timeout = self.timeout;
        let (rank, size) = (comm.rank(), comm.size());
        let status = RankStatus {
            id: (!self.views.is_empty()).then_some(self.id),
            reductions: self.reductions,
            step: self.step,
            committed: self.transactions.committed,
            is_between_steps: self.may_admit && point == SyncPoint::Gradients,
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
        let statuses: Vec<RankStatus> = status?.iter().map(Message::head).collect::<comm::Result<_>>()?;
        self.mailbox = mailbox?;
        if size < self.min_ranks {
            let text = format!("only {size} ranks remain, but at least {} are required", self.min_ranks);
            return Err(comm::Error::Failed { status: RankFailure::GONE, text }.into());
        }
        // Some ranks may have seen one more membership change than others.
        let views = statuses.iter().map(|status| &status.views).max_by_key(|views| views.len());
        self.views = views.cloned().unwrap_or_default();
        let max_id = self.views.iter().flat_map(|view| &view.members).max();
        let mut unused_ids = max_id.map_or(0, |last| last + 1)..;
        let members: Vec<usize> =
            statuses.iter().filter_map(|status| status.id.or_else(|| unused_ids.next())).collect();
        self.id = members[rank];
        self.latest_step = statuses.iter().map(|status| status.step).max().unwrap_or(0);
        self.transactions.committed_anywhere =
            statuses.iter().map(|status| status.committed).max().unwrap_or(0);
        self.is_overlap_disabled = statuses.iter().any(|status| status.is_overlap_disabled);
        let from = if self.views.is_empty() { 0 } else { self.latest_step + 1 };
        self.views.push(View { from, members });
        Ok(statuses)
    }

    /// Brings all ranks up to the latest reduction. Rank 0 also sends the training state to joining ranks.
    fn catch_up(
        &mut self,
        statuses: &[RankStatus],
        point: SyncPoint,
        parameters: &mut [f32],
    ) -> Result<bool> {
        self.sync = new_sync(&self.strategy)?;
        // After a membership change, each rank owns a different shard of the center variable of `easgd` and
        // `downpour`.
        self.sync.renew(&mut self.sync_state, true);
        let joining: Vec<usize> = (0..statuses.len()).filter(|rank| statuses[*rank].id.is_none()).collect();
        if self.comm()?.rank() == 0 && can_admit(statuses) && !joining.is_empty() {
            let state =
                self.state_provider.as_mut().map_or(Ok(Vec::new()), |state_provider| state_provider())?;
            // Rank 0's quantization residuals must be sent only once, so joining ranks do not inherit them.
            let sync_state =
                if self.strategy == StrategySpec::AllReduce { &[][..] } else { &self.sync_state };
            let [state, sync_state] =
                [Buffer::from(&state[..]), Buffer::from(sync_state)].map(|body| Message::new(&(), body));
            let comm = self.comm()?;
            for rank in &joining {
                comm.send(*rank, MIGRATION, state.clone())?;
                comm.send(*rank, MIGRATION, sync_state.clone())?;
            }
        }
        // Joining ranks start with the reduction count of rank 0.
        let counts = statuses
            .iter()
            .map(|status| if status.id.is_some() { status.reductions } else { statuses[0].reductions });
        match self.strategy.is_lockstep() {
            true => self.forward_last_reduction(&counts.collect::<Vec<_>>(), point, parameters),
            false => Ok(false),
        }
    }

    /// Forwards the latest reduction from the most advanced rank to those that missed it. `reduction_counts`
    /// holds each rank's reduction count. Returns true if this rank received it.
    fn forward_last_reduction(
        &mut self,
        reduction_counts: &[u64],
        point: SyncPoint,
        parameters: &mut [f32],
    ) -> Result<bool> {
        let latest = reduction_counts.iter().copied().max().unwrap_or(0);
        let donor = reduction_counts.iter().position(|count| *count == latest).unwrap_or(0);
        let (local_reductions, rank) = (self.reductions, self.comm()?.rank());
        if donor == rank {
            let is_in_gradient = self.strategy == StrategySpec::AllReduce && point == SyncPoint::Parameters;
            let last_result = if is_in_gradient { &self.gradient } else { &self.last_reduction };
            let [last_result, sync_state] =
                [last_result, &self.sync_state].map(|values| Message::new(&(), Buffer::from(&values[..])));
            let comm = self.comm()?;
            for lagging_rank in (0..reduction_counts.len()).filter(|other| reduction_counts[*other] < latest)
            {
                comm.send(lagging_rank, MIGRATION, last_result.clone())?;
                comm.send(lagging_rank, MIGRATION, sync_state.clone())?;
            }
        }
        if local_reductions == latest {
            return Ok(false);
        }
        let comm = self.comm()?;
        let [last_result, sync_state] =
            [(); 2].map(|()| comm.recv(MIGRATION, Some(donor), "the result of the last reduction"));
        let (last_result, sync_state) = (last_result?, sync_state?);
        let target = if point == SyncPoint::Gradients { &mut self.gradient[..] } else { parameters };
        target.copy_from_slice(last_result.numbers(0, target.len())?);
        self.sync_state = sync_state.numbers(0, sync_state.body.len() / size_of::<f32>())?.to_vec();
        self.last_reduction = last_result.numbers(0, target.len())?.to_vec();
        self.reductions = latest;
        Ok(true)
    }
}

/// Returns whether new ranks can start from rank 0, which must be between two steps and have the latest
/// reduction.
fn can_admit(statuses: &[RankStatus]) -> bool {
    statuses.first().is_some_and(|first| {
        first.is_between_steps && statuses.iter().all(|status| status.reductions <= first.reductions)
    })
}
