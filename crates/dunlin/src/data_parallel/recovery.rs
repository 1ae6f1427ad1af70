//! Forming the group and transferring state: at the start, after a failure and when ranks join.

use super::admission::{Origin, RankStatus, Rejection, Verdict, decide};
use super::{DataParallel, EVICTED, SyncPoint, View, catch_change, new_sync};
use crate::algorithm::strategy_spec::StrategySpec;
use crate::placement::Placement;
use crate::replica::Mailbox;
use crate::util::channel::MIGRATION;
use crate::{Error, Result};
use dunlin_comm::session::{Interruption, Workload};
use dunlin_comm::time::{Clock, sleep};
use dunlin_comm::{self as comm, Buffer, Comm, Hosts, Message, RankFailure};
use std::time::Duration;

/// The delay before a joining rank tries again. In the meantime, the others form a group without it.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(700);

/// The ranks of a newly formed group.
struct Roster {
    statuses: Vec<RankStatus>,
    /// The rank that has the training state for joining ranks, unless training is only starting.
    source: Option<usize>,
}

/// The first join of a process. A late one retries until the others are between two steps.
struct Joining<'a> {
    group: &'a mut DataParallel,
    clock: Clock,
    is_retry: bool,
}

impl Joining<'_> {
    fn has_timed_out(&self) -> bool {
        self.clock.now().seconds() > self.group.session.group().patience.as_secs_f64()
    }
}

impl Workload<Hosts> for Joining<'_> {
    type Output = Result<()>;

    fn resume(&mut self, _: &Hosts) -> comm::Result<Result<()>> {
        if std::mem::replace(&mut self.is_retry, true) {
            sleep(JOIN_RETRY_DELAY);
        }
        let roster = self.group.rendezvous(SyncPoint::Gradients);
        for_session(roster.and_then(|roster| self.group.receive_state(&roster)))
    }

    fn suspend(&mut self, interruption: &Interruption) -> bool {
        self.group.comm = None;
        self.group.views.clear();
        let (hosts, origin) = (self.group.session.group(), self.group.origin);
        let is_fatal = match interruption {
            Interruption::LeaderFailed(_) => true,
            Interruption::WorkerFailed(_) => origin == Origin::Unknown,
            _ => false,
        };
        // The ranks that have the state cannot continue under a leader that they must turn away.
        if origin == Origin::Late {
            hosts.step_down();
        }
        (!is_fatal || hosts.has_failover()) && !self.has_timed_out()
    }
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
        group.reduced.clear();
        for_session(group.rendezvous(*point).and_then(|roster| group.catch_up(&roster, *point, parameters)))
    }

    fn progress(&self) -> u64 {
        self.group.step + self.group.transactions.committed
    }

    fn suspend(&mut self, interruption: &Interruption) -> bool {
        let rank = self.group.comm.take().map(|comm| comm.rank());
        let own_failure = interruption.failure().filter(|failure| Some(failure.rank) == rank);
        self.group.eviction = own_failure.map(|failure| failure.cause.clone());
        own_failure.is_none()
    }
}

/// Passes communication errors to the session, which may recover from them, and all others to its caller.
fn for_session<T>(outcome: Result<T>) -> comm::Result<Result<T>> {
    match outcome {
        Err(Error::Comm(error)) => Err(error),
        outcome => Ok(outcome),
    }
}

/// Returns the error with which a rank repeats the rendezvous.
fn reconfiguration(text: &str) -> comm::Error {
    comm::Error::Failed { status: RankFailure::JOINING, text: text.into() }
}

impl DataParallel {
    /// Joins the group for the first time.
    pub(super) fn enter(&mut self) -> Result<()> {
        // The workload borrows all of `self`, so it cannot also lend the session.
        let mut session = self.session.clone();
        let mut joining = Joining { group: self, clock: Clock::start(), is_retry: false };
        match session.run(&mut joining) {
            Err(change) if joining.has_timed_out() && Interruption::of(&change).is_some() => {
                let seconds = session.group().patience.as_secs_f64();
                Err(comm::Error::Launch(format!("not admitted within {seconds} s: {change}")).into())
            }
            outcome => outcome?,
        }
    }

    /// Receives the training state, if this rank has joined a running group.
    fn receive_state(&mut self, Roster { statuses, source }: &Roster) -> Result<()> {
        let Some(source) = *source else { return Ok(()) };
        (self.reductions, self.step) = (statuses[source].reductions, statuses[source].step);
        self.transactions.committed = statuses[source].committed;
        let comm = self.comm()?;
        let [state, sync_state] = [(); 2].map(|()| comm.recv(MIGRATION, Some(source), "the training state"));
        let (state, sync_state) = (state?, sync_state?);
        self.received_state = Some(state.body.bytes().to_vec());
        self.sync_state = sync_state.numbers(0, sync_state.body.len() / size_of::<f32>())?.to_vec();
        self.sync.renew(&mut self.sync_state, true);
        Ok(())
    }

    /// Admits waiting ranks. Has an effect only on the leader, between two steps.
    pub(super) fn admit_pending(&mut self, parameters: &mut [f32]) -> Result<()> {
        if self.may_admit && self.has_pending_join() {
            self.restart(SyncPoint::Gradients, parameters)?;
        }
        Ok(())
    }

    /// Makes all ranks repeat the rendezvous. Only the leader may call this.
    fn restart(&mut self, point: SyncPoint, parameters: &mut [f32]) -> Result<()> {
        let change = catch_change(self.comm().map(drop))?.err().unwrap_or_else(|| {
            self.comm.take().into_iter().for_each(Comm::restart_for_join);
            reconfiguration("workers are joining")
        });
        self.regroup(change, point, parameters).map(drop)
    }

    /// Records with the coordinator, if there is one, that this group has finished training. A rank that was cut off
    /// can then no longer win an election and finish a second time.
    pub(super) fn record_finish(&mut self) -> Result<()> {
        let Some(election) = self.session.group().election() else { return Ok(()) };
        while !self.commit()? {}
        // A rank that was excluded may have taken over. The rendezvous finds the current leader.
        if self.comm()?.rank() == 0 && self.views.len() > 1 {
            self.restart(SyncPoint::Parameters, &mut [])?;
        }
        while !self.commit()? {}
        election.finish();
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
        let mut session = self.session.clone();
        let outcome = session.recover(change, &mut Regrouping { group: self, point, parameters });
        self.session = session;
        if let Err(comm::Error::Failed { status: 0, .. }) = outcome {
            self.eviction = Some("the others have finished training without it".into());
        }
        self.check_eviction()?;
        outcome.map_err(|error| self.name_failed_member(error))?
    }

    /// Makes `error` name the failed member by its ID, instead of its rank in the last generation.
    fn name_failed_member(&self, mut error: comm::Error) -> comm::Error {
        if let (comm::Error::Lost(failure), Some(view)) = (&mut error, self.views.last()) {
            failure.rank = view.members.get(failure.rank).copied().unwrap_or(failure.rank);
        }
        error
    }

    /// Returns the error of an evicted rank, if this is one.
    pub(super) fn check_eviction(&self) -> Result<()> {
        let Some(cause) = &self.eviction else { return Ok(()) };
        let text = format!("{EVICTED}: {cause}. Its state is out of date");
        Err(comm::Error::Failed { status: RankFailure::GONE, text }.into())
    }

    /// Opens the cluster, and forms a group with the ranks that belong to it.
    fn rendezvous(&mut self, point: SyncPoint) -> Result<Roster> {
        self.comm = Some(self.session.group().open()?);
        self.set_timeout(self.timeout)?;
        self.install_stall_warning();
        let statuses = self.exchange_statuses(point)?;
        let (rank, size) = (self.comm()?.rank(), statuses.len());
        if statuses.iter().any(|status| status.id.is_some()) {
            self.origin = Origin::Late;
        }
        let (history, members, source) = match decide(&statuses, self.initial_ranks) {
            Verdict::Form { .. } if size < self.min_ranks => {
                let text = format!("only {size} ranks remain, but at least {} are required", self.min_ranks);
                return Err(self.disband(RankFailure::GONE, text));
            }
            Verdict::Form { history, members, source } => (history, members, source),
            Verdict::Reject(rejections) => return Err(self.reject(&rejections)),
            Verdict::Wait => {
                let text = format!("only {size} of {} ranks have arrived", self.initial_ranks);
                return Err(self.disband(RankFailure::JOINING, text));
            }
            Verdict::Fail(text) => return Err(self.disband(1, text)),
        };
        let survivors = || statuses.iter().filter(|status| status.id.is_some());
        self.id = members[rank];
        self.comm()?.set_rank_ids(members.clone());
        self.latest_step = survivors().map(|status| status.step).max().unwrap_or(0);
        self.transactions.committed_anywhere = survivors().map(|status| status.committed).max().unwrap_or(0);
        self.is_overlap_disabled = survivors().any(|status| status.is_overlap_disabled);
        let from = if history.is_empty() { 0 } else { self.latest_step + 1 };
        self.views = history;
        self.views.push(View { from, members });
        self.generation = self.session.group().generation().unwrap_or_default();
        let placement = Placement::even(size, size);
        self.mailbox = match self.is_exact() {
            true => Mailbox::new(self.comm()?, &placement)?,
            false => Mailbox::default(),
        };
        self.placement = placement;
        Ok(Roster { statuses, source })
    }

    /// Returns the status of every rank. They pass through the leader, so that it knows the verdict before any
    /// rank acts on it.
    fn exchange_statuses(&mut self, point: SyncPoint) -> Result<Vec<RankStatus>> {
        let status = RankStatus {
            id: (!self.views.is_empty()).then_some(self.id),
            launcher_rank: self.session.group().rank,
            origin: self.origin,
            settings: self.settings(),
            reductions: self.reductions,
            step: self.step,
            committed: self.transactions.committed,
            is_between_steps: self.may_admit && point == SyncPoint::Gradients,
            is_overlap_disabled: self.is_overlap_disabled,
            views: self.views.clone(),
            generation: self.generation,
        };
        let comm = self.comm()?;
        let gathered = comm.gather(0, Message::new(&status, Buffer::new()))?;
        let statuses: Vec<RankStatus> = gathered.iter().map(Message::head).collect::<comm::Result<_>>()?;
        let message = comm.broadcast(0, Message::new(&statuses, Buffer::new()))?;
        let statuses: Vec<RankStatus> = message.head()?;
        match statuses.len() == comm.size() {
            true => Ok(statuses),
            false => Err(message.bad("expected one status for each rank").into()),
        }
    }

    /// Describes the settings that must be the same on all ranks.
    fn settings(&self) -> String {
        format!("the strategy {} with the transfer format {}", self.strategy, self.format.name())
    }

    /// Ends a rendezvous that forms no group. Returns an error with `status` and `text` once all ranks know of it.
    fn disband(&mut self, status: u8, text: String) -> Error {
        let _ = self.comm.take().map(Comm::close); // A further failure does not change the verdict.
        comm::Error::Failed { status, text }.into()
    }

    /// Ends a rendezvous from which the ranks in `rejections` must withdraw, and returns this rank's error.
    fn reject(&mut self, rejections: &[(usize, Rejection)]) -> Error {
        let Some(mut comm) = self.comm.take() else { return super::left_group_error() };
        let Some((_, rejection)) = rejections.iter().find(|(rank, _)| *rank == comm.rank()) else {
            // Only the first withdrawal is reported, but the next rendezvous must not wait for any of these ranks.
            self.session.group().prepare_recovery_without(rejections.iter().map(|(rank, _)| *rank));
            let withdrawal = comm.recv(MIGRATION, Some(rejections[0].0), "its withdrawal");
            return withdrawal
                .map_or_else(|change| change, |message| message.bad("expected no message"))
                .into();
        };
        comm.restart_for_join();
        if *rejection != Rejection::Early {
            self.session.group().step_down();
        }
        match rejection {
            Rejection::Early => reconfiguration("the others are in the middle of a step").into(),
            Rejection::Stale => {
                self.eviction = Some("the others have continued without it".into());
                comm::Error::Body(EVICTED.into()).into()
            }
            Rejection::Mismatch(settings) => Error::Usage(format!(
                "this process has {}, but the running job has {settings}; use the same settings in all processes",
                self.settings()
            )),
        }
    }

    /// Brings all ranks up to the latest reduction, and sends the training state to joining ranks.
    fn catch_up(&mut self, roster: &Roster, point: SyncPoint, parameters: &mut [f32]) -> Result<bool> {
        let (statuses, source) = (&roster.statuses, roster.source.unwrap_or(0));
        self.sync = new_sync(&self.strategy)?;
        // After a membership change, each rank owns a different shard of the center variable of `easgd` and
        // `downpour`.
        self.sync.renew(&mut self.sync_state, true);
        let joining: Vec<usize> = (0..statuses.len()).filter(|rank| statuses[*rank].id.is_none()).collect();
        if self.comm()?.rank() == source && !joining.is_empty() {
            let state =
                self.state_provider.as_mut().map_or(Ok(Vec::new()), |state_provider| state_provider())?;
            // The source's quantization residuals must be sent only once, so joining ranks do not inherit them.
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
        // Joining ranks start with the reduction count of the source.
        let counts = statuses
            .iter()
            .map(|status| if status.id.is_some() { status.reductions } else { statuses[source].reductions });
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
