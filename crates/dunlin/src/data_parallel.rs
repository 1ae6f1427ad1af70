//! Fault-tolerant data parallelism for programs with their own training loop; the engine behind
//! `dunlin.join`.
//!
//! The program owns the batches, gradients and optimizer. [`DataParallel`] synchronizes them across ranks and
//! continues with the surviving ranks after a failure.
//!
//! ```text
//! batch ─▶ gradient ─ gradients() ─▶ optimizer ─ stepped() ─▶ next batch
//! ```
//! During the backward pass, `reduce_finished()` starts reducing the finished part of the gradient. In
//! lockstep, a failure may leave one rank with the result of a reduction that another was still waiting for.
//! The rank that has the result then forwards it, so that no step is applied by only some ranks.
//!
//! The *leader* is the rank that hosts the rendezvous. With an [election](Hosts::with_election) it can fail like any
//! other rank. A rank that the others have continued without is *evicted*: all its further calls return an error
//! that [`is_eviction`] recognizes. It can come back only as a late rank, through [`DataParallel::rejoin`].

mod admission;
mod monitor;
mod overlap;
mod recovery;
mod transaction;

use crate::algorithm::strategy_spec::StrategySpec;
use crate::codec::quantization::Format;
use crate::placement::Placement;
use crate::replica::overlap::ReducedBuckets;
use crate::replica::{AllReduce, LaneGroup, Mailbox, Replica, ReplicaSpec, ReplicaSync, TensorInfo, drain};
use crate::{Error, Result};
use admission::Origin;
use dunlin_comm::session::{Generation, Interruption, Session};
use dunlin_comm::{self as comm, Buffer, Comm, Hosts, Message};
use dunlin_params::arithmetic::{all_reduce_f32, divide, extend_scaled};
use overlap::BackgroundReduce;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use transaction::Transactions;

/// The membership of the group from a given step on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The first step to which no failed rank contributes. The previous step may also lack their
    /// contributions.
    pub from: u64,
    /// The IDs of the members, which are their ranks at the start.
    pub members: Vec<usize>,
}

/// The longest that a recovery waits for a rank whose port is open but silent, as that of a suspended process is.
const MAX_RECOVERY_WAIT: Duration = Duration::from_secs(120);

/// How long a collective waits for a rank that makes no progress.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);

/// The beginning of an evicted rank's error.
const EVICTED: &str = "this process was evicted from the group";

/// A callback that receives the warning about a stalled rank.
type StallWarning = Arc<dyn Fn(&str) + Send + Sync>;

/// A callback that serializes the training state for joining ranks.
type StateProvider = Box<dyn FnMut() -> Result<Vec<u8>> + Send>;

/// One rank's handle on a fault-tolerant data-parallel group.
pub struct DataParallel {
    session: Session<Hosts>,
    /// This rank's ID, which is its rank at the start.
    id: usize,
    /// Minimum number of ranks that must survive a failure.
    min_ranks: usize,
    /// Minimum number of ranks with which training starts.
    initial_ranks: usize,
    origin: Origin,
    /// The reason for which this rank was evicted, if it was.
    eviction: Option<String>,
    stall_warning: Option<StallWarning>,
    /// The source of the state sent to joining ranks; `received_state` is the state that this rank received.
    state_provider: Option<StateProvider>,
    received_state: Option<Vec<u8>>,
    /// The communicator; `None` while the thread in `background` owns it.
    comm: Option<Comm>,
    background: Option<BackgroundReduce>,
    /// Whether any rank has modified a gradient after its overlapped reduction started. All ranks agree on
    /// this.
    is_overlap_disabled: bool,
    /// During a backward pass, the index from which `gradient` holds final values for the upcoming step.
    /// `reduced` holds the buckets of that range that are already reduced.
    final_from: Option<usize>,
    reduced: ReducedBuckets,
    placement: Placement,
    strategy: StrategySpec,
    sync: Box<dyn ReplicaSync>,
    mailbox: Mailbox,
    format: Format,
    seed: u64,
    sync_state: Vec<f32>,
    /// The gradient summed over samples, followed by the sample count and the loss. It covers this rank's
    /// batch before the reduction, and the batches of all ranks after it.
    gradient: Vec<f32>,
    /// The result of the last reduction of gradients or parameters; `reductions` counts the reductions.
    last_reduction: Vec<f32>,
    reductions: u64,
    step: u64,
    /// The step from which the strategy counts.
    first_step: u64,
    /// The step of the most advanced rank at the last membership change.
    latest_step: u64,
    views: Vec<View>,
    /// The generation in which the last view began.
    generation: Generation,
    transactions: Transactions,
    timeout: Duration,
    /// Whether joining workers may be admitted now.
    may_admit: bool,
}

/// A point within a step at which ranks synchronize.
#[derive(Clone, Copy, PartialEq)]
enum SyncPoint {
    Gradients,
    Parameters,
}

/// Returns the synchronization algorithm of `strategy`.
fn new_sync(strategy: &StrategySpec) -> Result<Box<dyn ReplicaSync>> {
    match strategy {
        StrategySpec::AllReduce => Ok(Box::new(AllReduce)),
        StrategySpec::Replicas(spec) if spec.backup().is_none() => Ok(spec.build()),
        _ => Err(Error::Usage(format!(
            "{strategy}: expected allreduce, allreduce:every=T, gossip, gossip:pairs, easgd:T, downpour \
             or auto"
        ))),
    }
}

/// Returns whether `error` means that the other ranks have continued without this one. The process should then
/// [rejoin](DataParallel::rejoin), or exit with the error's status, so that its launcher replaces it.
pub fn is_eviction(error: &Error) -> bool {
    matches!(error, Error::Comm(comm::Error::Failed { text, .. }) if text.starts_with(EVICTED))
}

fn left_group_error() -> Error {
    Error::Usage("this rank has left the group".into())
}

/// Separates the errors that report a membership change, which the session may recover from, from other errors.
fn catch_change<T>(outcome: Result<T>) -> Result<comm::Result<T>> {
    match outcome {
        Err(Error::Comm(error)) if Interruption::of(&error).is_some() => Ok(Err(error)),
        outcome => outcome.map(Ok),
    }
}

impl DataParallel {
    /// Joins the group of `hosts`, which synchronizes with `strategy` (`allreduce` or a replica strategy) and
    /// sends values in `format`. If [`Hosts::knocked`] is set, ranks may also join during training to replace
    /// failed ones.
    ///
    /// # Blocking
    /// Waits until all ranks have arrived. A late rank waits until the others are between two steps.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the strategy is unsupported or incompatible with `format`, or any error
    /// from [`Hosts::open`].
    pub fn join(hosts: Hosts, strategy: &StrategySpec, format: Format, seed: u64) -> Result<DataParallel> {
        DataParallel::join_with_timeout(hosts, strategy, format, seed, DEFAULT_TIMEOUT)
    }

    /// Joins like [`DataParallel::join`]. A rank is evicted if it makes no progress for `timeout` while others
    /// wait for it. During a long computation, call [`report_progress`](comm::failure_detector::report_progress).
    ///
    /// # Errors
    /// Returns the errors of [`DataParallel::join`].
    pub fn join_with_timeout(
        hosts: Hosts,
        strategy: &StrategySpec,
        format: Format,
        seed: u64,
        timeout: Duration,
    ) -> Result<DataParallel> {
        DataParallel::connect(hosts, strategy, format, seed, timeout, Origin::Unknown)
    }

    /// Joins like [`DataParallel::join_with_timeout`], in place of a failed process.
    ///
    /// # Errors
    /// Returns the errors of [`DataParallel::join`]. If only replacements remain, it returns an error instead of
    /// starting from scratch.
    pub fn join_as_replacement(
        hosts: Hosts,
        strategy: &StrategySpec,
        format: Format,
        seed: u64,
        timeout: Duration,
    ) -> Result<DataParallel> {
        DataParallel::connect(hosts, strategy, format, seed, timeout, Origin::Replacement)
    }

    /// Returns whether the other ranks have continued without this one.
    pub fn is_evicted(&self) -> bool {
        self.eviction.is_some()
    }

    /// Joins again after an eviction. Like any late rank, this one gets a new ID and must load the
    /// [received state](DataParallel::take_received_state).
    ///
    /// # Errors
    /// Returns the errors of [`DataParallel::join_as_replacement`], or an error if the others have finished.
    pub fn rejoin(mut self) -> Result<DataParallel> {
        self.comm = None;
        let hosts = self.session.group().clone();
        hosts.prepare_recovery_without([]); // A closed port then means that the leader has exited.
        let DataParallel { strategy, format, seed, timeout, min_ranks, may_admit, state_provider, .. } = self;
        let group = DataParallel::connect(hosts, &strategy, format, seed, timeout, Origin::Late)?;
        let mut group =
            DataParallel { min_ranks, may_admit, state_provider, stall_warning: self.stall_warning, ..group };
        group.install_stall_warning();
        Ok(group)
    }

    fn connect(
        hosts: Hosts,
        strategy: &StrategySpec,
        format: Format,
        seed: u64,
        timeout: Duration,
        origin: Origin,
    ) -> Result<DataParallel> {
        let initial_ranks = hosts.least.unwrap_or(hosts.size());
        // A replacement that wins an election must meet the survivors, however few they are.
        let least = hosts.least.or(hosts.has_failover().then_some(1));
        let hosts = Hosts { least, goes_on: true, return_within: timeout.min(MAX_RECOVERY_WAIT), ..hosts };
        let sync = new_sync(strategy)?;
        if !strategy.supports(format) {
            return Err(Error::Usage(format!(
                "{strategy}: this strategy does not support the requested transfer format"
            )));
        }
        let mut group = DataParallel {
            session: Session::new(hosts),
            id: 0,
            min_ranks: 1,
            initial_ranks,
            origin,
            eviction: None,
            stall_warning: None,
            state_provider: None,
            received_state: None,
            comm: None,
            background: None,
            is_overlap_disabled: false,
            final_from: None,
            reduced: ReducedBuckets::new(),
            placement: Placement::even(1, 1),
            strategy: strategy.clone(),
            sync,
            mailbox: Mailbox::default(),
            format,
            seed,
            sync_state: Vec::new(),
            gradient: Vec::new(),
            last_reduction: Vec::new(),
            reductions: 0,
            step: 0,
            first_step: 0,
            latest_step: 0,
            views: Vec::new(),
            generation: Generation::default(),
            transactions: Transactions::default(),
            timeout,
            may_admit: true,
        };
        group.enter()?;
        Ok(group)
    }

    /// Sets the callback that serializes the training state for ranks that join later. With an election, any rank
    /// may have to provide it.
    #[must_use]
    pub fn with_state_provider(
        self,
        state_provider: impl FnMut() -> Result<Vec<u8>> + Send + 'static,
    ) -> DataParallel {
        DataParallel { state_provider: Some(Box::new(state_provider)), ..self }
    }

    /// Sets the callback that receives a warning when this rank waits for one that makes no progress.
    pub fn set_stall_warning(&mut self, warn: impl Fn(&str) + Send + Sync + 'static) {
        self.stall_warning = Some(Arc::new(warn));
        self.install_stall_warning();
    }

    fn install_stall_warning(&mut self) {
        if let (Some(comm), Some(warn)) = (&mut self.comm, self.stall_warning.clone()) {
            comm.waits.warn = Some(Box::new(move |text| warn(text)));
        }
    }

    /// Takes the state received from another rank, if this rank joined during training. It then need not call
    /// [`begin`](DataParallel::begin).
    pub fn take_received_state(&mut self) -> Option<Vec<u8>> {
        self.received_state.take()
    }

    /// Makes training fail if fewer than `min_ranks` ranks remain.
    #[must_use]
    pub fn with_min_ranks(self, min_ranks: usize) -> DataParallel {
        DataParallel { min_ranks, ..self }
    }

    /// Makes joining workers wait for [`DataParallel::admit`] instead of the next call of
    /// [`DataParallel::gradients`].
    #[must_use]
    pub fn with_manual_admission(self) -> DataParallel {
        DataParallel { may_admit: false, ..self }
    }

    /// Returns true on the leader if a worker is waiting to join and there is room for it, or if another process
    /// has been elected. In both cases, the group must repeat the rendezvous.
    pub fn has_pending_join(&self) -> bool {
        let hosts = self.session.group();
        hosts.has_pending_join() || hosts.election().is_some_and(|election| election.is_deposed())
    }

    /// Admits the workers that are waiting to join. Call it between two steps; it has an effect only on the
    /// leader.
    ///
    /// # Blocking
    /// If a worker is waiting, blocks until every rank next communicates.
    ///
    /// # Errors
    /// Returns the errors of [`DataParallel::gradients`].
    pub fn admit(&mut self) -> Result<()> {
        let previous_may_admit = std::mem::replace(&mut self.may_admit, true);
        let outcome = self.admit_pending(&mut []);
        self.may_admit = previous_may_admit;
        outcome
    }

    /// Returns this rank's ID, which is its rank at the start.
    pub fn id(&self) -> usize {
        self.id
    }

    /// Returns the membership history, oldest first.
    pub fn views(&self) -> &[View] {
        &self.views
    }

    /// Returns the number of completed steps.
    pub fn steps(&self) -> u64 {
        self.step
    }

    /// Broadcasts `values` from the rank with the lowest ID to all ranks.
    ///
    /// # Blocking
    /// Waits for that rank.
    ///
    /// # Errors
    /// Returns an error if a rank fails. There is no recovery, because training has not started.
    pub fn begin(&mut self, values: &mut [f32]) -> Result<()> {
        let members = self.views.last().into_iter().flat_map(|view| &view.members);
        let root = members.enumerate().min_by_key(|(_, id)| **id).map_or(0, |(rank, _)| rank);
        let message = self.comm()?.broadcast(root, Message::new(&(), Buffer::from(&*values)))?;
        values.copy_from_slice(message.numbers(0, values.len())?);
        Ok(())
    }

    /// Replaces `gradient`, a mean over `samples` local samples, with the gradient that the optimizer should
    /// apply. Returns the number of samples over which the new gradient is averaged.
    ///
    /// # Blocking
    /// Waits for the other ranks under a lockstep strategy.
    ///
    /// # Errors
    /// Returns an error if this rank is evicted, the leader fails without an election, or a wait times out.
    pub fn gradients(&mut self, parameters: &mut [f32], gradient: &mut [f32], samples: f32) -> Result<f32> {
        let final_from = self.final_from.take();
        let has_changed = final_from.is_some_and(|final_from| {
            let mut scaled = self.gradient[final_from..].iter().zip(&gradient[final_from..]);
            self.gradient[gradient.len()] != samples
                || scaled.any(|(scaled, value)| *scaled != value * samples)
        });
        if final_from.is_none() && self.strategy == StrategySpec::AllReduce {
            // Preserve the last reduction in `last_reduction`.
            std::mem::swap(&mut self.gradient, &mut self.last_reduction);
        }
        self.admit_pending(parameters)?;
        loop {
            self.gradient.clear();
            extend_scaled(&mut self.gradient, gradient, samples);
            self.gradient.extend([samples, 0.0]);
            let overlapped = match self.can_overlap(gradient.len()) {
                true => self.finish_overlapped_reduce(has_changed),
                false => Ok(()),
            };
            let is_synchronized = match catch_change(overlapped)? {
                Ok(()) => self.synchronize(SyncPoint::Gradients, parameters, &[])?,
                Err(change) => self.regroup(change, SyncPoint::Gradients, parameters)?,
            };
            if is_synchronized {
                break;
            }
        }
        let (sum, counts) = self.gradient.split_at(gradient.len());
        divide(gradient, sum, counts[0].max(1.0));
        Ok(counts[0])
    }

    /// Finishes a step after the optimizer has updated `parameters`, and averages them if the strategy
    /// requires it.
    ///
    /// # Blocking
    /// Waits like [`DataParallel::gradients`].
    ///
    /// # Errors
    /// Returns the errors of [`DataParallel::gradients`].
    pub fn stepped(&mut self, parameters: &mut [f32]) -> Result<()> {
        self.stepped_tensors(parameters, &[])
    }

    /// Works like [`DataParallel::stepped`] for parameters that consist of `tensors`, on whose sizes all ranks must
    /// agree. The outer momentum of DiLoCo then neither moves frozen layers nor continues the jump to loaded weights.
    ///
    /// # Errors
    /// Returns the errors of [`DataParallel::gradients`], and [`Error::Usage`] if the tensors exceed `parameters`.
    pub fn stepped_tensors(&mut self, parameters: &mut [f32], tensors: &[TensorInfo]) -> Result<()> {
        if tensors.iter().map(TensorInfo::size).sum::<usize>() > parameters.len() {
            return Err(Error::Usage(format!(
                "the tensors have more than the {} parameters",
                parameters.len()
            )));
        }
        while !self.synchronize(SyncPoint::Parameters, parameters, tensors)? {}
        self.step += 1;
        Ok(())
    }

    /// Resets local SGD or DiLoCo for another model. All ranks must call this at the same step, and then
    /// continue from identical parameters. No rank may join afterwards.
    pub fn reset_strategy(&mut self) {
        self.sync_state.clear();
        self.first_step = self.step;
    }

    /// Returns the outer momentum of DiLoCo, with a value for each parameter, to save or restore it. It must stay the
    /// same on all ranks. It is empty for other strategies, and before the first [`DataParallel::gradients`].
    pub fn outer_momentum(&mut self) -> &mut [f32] {
        self.sync.outer_momentum(&mut self.sync_state)
    }

    /// Returns the mean of `parameters` over all ranks, which must all call this at the same step. Training
    /// continues from each rank's own parameters.
    ///
    /// # Blocking
    /// Waits for all ranks.
    ///
    /// # Errors
    /// Returns the errors of [`DataParallel::gradients`].
    pub fn mean(&mut self, parameters: &mut [f32]) -> Result<Vec<f32>> {
        loop {
            let mean = self.with_replica(parameters, |sync, group, replicas| {
                drain(sync, group, replicas)?;
                let mut mean = replicas[0].parameters.to_vec();
                group.sum(&mut [&mut mean[..]])?;
                let lanes = group.lanes() as f32;
                mean.iter_mut().for_each(|value| *value /= lanes);
                Ok(mean)
            });
            match catch_change(mean)? {
                Ok(mean) => return Ok(mean),
                Err(change) => self.regroup(change, SyncPoint::Parameters, parameters)?,
            };
        }
    }

    /// Averages values that the strategy does not manage, such as running means, over all ranks. All ranks
    /// must call this at the same step.
    ///
    /// # Blocking
    /// Waits for all ranks.
    ///
    /// # Errors
    /// Returns the errors of [`DataParallel::gradients`].
    pub fn average(&mut self, values: &mut [f32]) -> Result<()> {
        loop {
            let comm = self.comm()?;
            let (mut sum, size) = (values.to_vec(), comm.size() as f32);
            let reduced = all_reduce_f32(comm, &mut sum);
            match catch_change(reduced)? {
                Ok(()) => {
                    divide(values, &sum, size);
                    return Ok(());
                }
                Err(change) => self.regroup(change, SyncPoint::Parameters, &mut [])?,
            };
        }
    }

    /// Leaves the group cleanly. A failure at this point is ignored, because the failed rank has finished its
    /// work.
    ///
    /// # Blocking
    /// Waits until all ranks leave.
    ///
    /// # Errors
    /// Returns an error if the wait times out, or if this rank has been evicted.
    pub fn leave(mut self) -> Result<()> {
        self.record_finish()?;
        let closed = self.comm().map(drop).and_then(|()| Ok(self.comm.take().map_or(Ok(()), Comm::close)?));
        match closed {
            Err(Error::Comm(comm::Error::Lost(_))) => Ok(()),
            closed => closed,
        }
    }

    fn with_replica<T>(
        &mut self,
        parameters: &mut [f32],
        work: impl FnOnce(&mut dyn ReplicaSync, &mut LaneGroup, &mut [Replica]) -> Result<T>,
    ) -> Result<T> {
        let lane = self.comm()?.rank();
        let Some(comm) = self.comm.as_mut() else { return Err(left_group_error()) };
        let mut group = LaneGroup {
            comm,
            hosting: &self.placement,
            post: &mut self.mailbox,
            seed: self.seed,
            format: self.format,
        };
        let (gradient, state) = (&mut self.gradient[..], &mut self.sync_state);
        work(&mut *self.sync, &mut group, &mut [Replica { lane, parameters, gradient, kept: state }])
    }

    /// Synchronizes at `point`. Returns false if a membership change interrupted it and it must be retried.
    fn synchronize(
        &mut self,
        point: SyncPoint,
        parameters: &mut [f32],
        tensors: &[TensorInfo],
    ) -> Result<bool> {
        let (step, previous_sums) = (self.step, self.mailbox.sums);
        // Under `gossip:pairs`, a rank that is behind skips the exchange until it has caught up, because
        // partners at different steps would deadlock.
        if step < self.latest_step
            && matches!(self.strategy, StrategySpec::Replicas(ReplicaSpec::Pairs { .. }))
        {
            return Ok(true);
        }
        let step = step - self.first_step;
        let outcome = self.with_replica(parameters, |sync, group, replicas| match point {
            SyncPoint::Gradients => sync.gradients(group, step, replicas),
            SyncPoint::Parameters => sync.tensors(group, step, replicas, tensors),
        });
        if let Err(change) = catch_change(outcome)? {
            return self.regroup(change, point, parameters);
        }
        if self.mailbox.sums > previous_sums {
            self.reductions += 1;
            if self.strategy == StrategySpec::AllReduce {
                return Ok(true); // The result stays in `gradient` until the next step.
            }
            self.last_reduction.clear();
            self.last_reduction.extend_from_slice(match point {
                SyncPoint::Gradients => &self.gradient,
                SyncPoint::Parameters => parameters,
            });
        }
        Ok(true)
    }
}
