//! `scheduled`: each clock is a round that updates a selection of variables.
//!
//! Every worker runs the same deterministic scheduler on the same sums. Each lane computes partial sums for
//! the round's variables over its blocks, these are added along the lane tree, and every worker applies the
//! update rule to the total. Selections, values and changes are therefore never sent: a round is one
//! reduction of a few numbers per variable. The correlations between candidates of a later round are part of
//! the same reduction.
//!
//! At depth 1 this is one all-reduce per round. At depth d a worker sends its sums and continues, waiting for
//! those of round t − d only when it starts round t. The initialization clocks use `allreduce`. With one lane
//! nothing is sent, and the variables of a round are updated sequentially.

use super::allreduce::AllReduce;
use super::solo::SingleLane;
use super::{GatherTarget, Lanes, Report, Strategy, Task};
use crate::schedule::{Change, Exchange, Pipeline, Plan, Round, Scheduler};
use crate::table::{Params, Replica, Storage, TableSpec, Type};
use crate::util::channel::SCHEDULE;
use crate::{Result, Sums};
use dunlin_comm::collective::{Node, Op, TreeReducer};
use dunlin_comm::{Buffer, Comm, Message};
use dunlin_params::arithmetic::{add_f64, all_reduce_f64};
use std::collections::VecDeque;
use std::sync::Arc;

/// Name of the table that stores the scheduler state in checkpoints.
pub const TABLE: &str = "schedule";

/// Appends the scheduler state table to the model's tables, unless it is already present.
pub fn add_table(params: &mut Params, plan: &Plan) {
    if params.replicas.last().is_none_or(|last| last.spec.name != TABLE) {
        let spec = TableSpec::new(TABLE, Scheduler::rows(plan), 2).element(Type::F64).working();
        params.replicas.push(Replica::new(spec, false));
    }
}

/// The partial sums of this worker's lanes for one round, reduced as far as the lane tree allows.
type Parts = Vec<(Node, Arc<Buffer>)>;

/// The per-worker state of the `scheduled` strategy.
pub struct Scheduled {
    lanes: usize,
    /// The last hosted lane.
    last_lane: usize,
    workers: usize,
    /// Number of partial sums per variable.
    partials: usize,
    exchange: Option<Box<dyn Exchange>>,
    plan: Plan,
    pipeline: Pipeline,
    /// The strategy that runs the initialization clocks. There are `init_clocks` of them, and
    /// `ended_init_clocks` counts those that have ended.
    init_strategy: Box<dyn Strategy>,
    init_clocks: u64,
    ended_init_clocks: u64,
    is_initialized: bool,
    /// The clock of the next round.
    next_round_clock: u64,
    /// Lanes that have not yet taken part in a round.
    unprepared_lanes: Vec<usize>,
    /// The current round.
    round: Round,
    /// The lengths of the current round's sums; see [`Scheduled::sum_lengths`].
    sum_lengths: [usize; 2],
    local: TreeReducer<Buffer>,
    /// This worker's sums for the rounds in flight.
    sent: VecDeque<Parts>,
    /// The total sums of the oldest round in flight, once received.
    sums: Option<Arc<Buffer>>,
    /// Changes not yet applied to the blocks.
    changes: Vec<Change>,
    report: Report,
}

impl Scheduled {
    /// Creates the strategy for lanes that have completed `clock` clocks. The first `init_clocks` clocks of
    /// the run are initialization. `partials` is the number of partial sums per variable.
    pub fn new(
        params: &Params,
        plan: &Plan,
        workers: usize,
        lanes: &Lanes,
        partials: usize,
        seed: u64,
        [init_clocks, clock]: [u64; 2],
    ) -> Scheduled {
        let init_strategy: Box<dyn Strategy> = match lanes.total {
            1 => Box::new(SingleLane::default()),
            _ => Box::new(AllReduce::new(params, lanes, clock)),
        };
        let state = params.replicas.last().filter(|last| last.spec.name == TABLE).map(|last| &last.values);
        let state = match state {
            Some(Storage::F64(array)) => array.as_slice().as_chunks().0,
            _ => &[],
        };
        Scheduled {
            lanes: lanes.total,
            last_lane: lanes.hosted.end.saturating_sub(1),
            workers,
            partials,
            exchange: None,
            plan: plan.clone(),
            pipeline: Pipeline::new(plan, seed, state),
            init_strategy,
            init_clocks,
            ended_init_clocks: clock.min(init_clocks),
            is_initialized: false,
            next_round_clock: clock.max(init_clocks),
            unprepared_lanes: lanes.hosted.clone().collect(),
            round: Round::default(),
            sum_lengths: [0; 2],
            local: TreeReducer::new(lanes.total),
            sent: VecDeque::new(),
            sums: None,
            changes: Vec::new(),
            report: Report::default(),
        }
    }

    /// Sets the model's custom encoding of a round's sums.
    pub fn with_exchange(self, exchange: Option<Box<dyn Exchange>>) -> Scheduled {
        Scheduled { exchange, ..self }
    }

    /// Ends initialization. From here on all workers write identical values, so no table needs a base copy.
    fn end_initialization(&mut self, params: &mut Params) {
        (self.init_strategy, self.is_initialized) = (Box::new(SingleLane::default()), true);
        for replica in &mut params.replicas {
            (replica.tracked, replica.left) = (false, Vec::new());
            replica.base = Storage::zeroed(replica.spec.element, 0);
        }
        add_table(params, &self.plan);
    }

    /// Returns the current round and the changes that must be applied to blocks before it.
    pub fn current(&self) -> (&Round, &[Change]) {
        (&self.round, &self.changes)
    }

    /// Returns true on the first call for `lane` since this strategy was created.
    pub fn take_first_use(&mut self, lane: usize) -> bool {
        let is_first = self.unprepared_lanes.contains(&lane);
        self.unprepared_lanes.retain(|other| *other != lane);
        is_first
    }

    /// Returns the lengths of the current round's sums: first for the picked variables, then for the pairs of
    /// candidates whose correlation is computed.
    pub fn sum_lengths(&self) -> [usize; 2] {
        self.sum_lengths
    }

    fn begin(&mut self, round_number: u64, params: &Params) {
        let round = self.pipeline.begin(round_number);
        self.sum_lengths = match &self.exchange {
            Some(exchange) => exchange.numbers(round, params),
            None => [round.picks.len() * self.partials, round.pairs.len()],
        };
        self.round.clone_from(round);
    }

    /// Adds the partial sums of `lane` for the current round.
    pub fn push(&mut self, lane: usize, sums: Buffer) {
        self.local.push(Node::leaf(lane), sums, add_f64);
    }

    /// Records that all changes have been applied to this worker's blocks.
    pub fn clear_changes(&mut self) {
        self.changes.clear();
    }

    /// Takes the oldest round in flight and its total sums, if they have arrived. The caller applies the
    /// update rule.
    pub fn take_sums(&mut self) -> Option<(Round, Arc<Buffer>)> {
        let sums = self.sums.take()?;
        Some((self.pipeline.oldest().cloned().unwrap_or_default(), sums))
    }

    /// Finishes the oldest round in flight, given its column products and the changes made by the update
    /// rule.
    pub fn end(&mut self, products: &[f64], changes: &[Change]) {
        self.pipeline.end(products, changes);
        self.changes.extend(changes.iter().filter(|change| change.old != change.new));
    }

    /// Receives the total sums of the oldest round in flight.
    fn receive(&mut self, comm: &mut Comm) -> Result<Arc<Buffer>> {
        let parts = self.sent.pop_front().unwrap_or_default();
        let round_number = self.pipeline.oldest().map_or(0, |round| round.number);
        let length = parts.first().map_or(0, |(_, sums)| sums.len() / size_of::<f64>());
        if self.workers == 1 {
            return Ok(parts.into_iter().next().map(|(_, sums)| sums).unwrap_or_default());
        }
        if self.plan.depth == 1 {
            let local = |(node, sums): (Node, Arc<Buffer>)| (node, Arc::unwrap_or_clone(sums));
            let parts = parts.into_iter().map(local).collect();
            return all_reduce_f64(comm, parts, self.lanes, length, Op::Sum);
        }
        let (mut all_parts, rank) = (parts, comm.rank());
        for from in (0..self.workers).filter(|from| *from != rank) {
            self.receive_from(comm, from, round_number, length, &mut all_parts)?;
        }
        all_parts.sort_by_key(|(node, _)| node.start);
        let mut reducer = TreeReducer::new(self.lanes);
        all_parts
            .into_iter()
            .for_each(|(node, sums)| reducer.push(node, Arc::unwrap_or_clone(sums), add_f64));
        match reducer.into_parts().pop() {
            Some((node, sums)) if node.start == 0 && node.end as usize == self.lanes => Ok(Arc::new(sums)),
            _ => Err(dunlin_comm::Error::BadMessage {
                from: 0,
                what: format!(
                    "the partial sums of round {round_number} do not cover each of the {} lanes exactly once",
                    self.lanes
                ),
            }
            .into()),
        }
    }

    /// Decodes the reduced values of the oldest round into partial sums and products.
    fn unpack(&self, sums: Arc<Buffer>, params: &mut Params) -> Arc<Buffer> {
        let (Some(exchange), Some(round)) = (&self.exchange, self.pipeline.oldest()) else { return sums };
        let numbers = sums.slice(0, sums.len() / size_of::<f64>()).unwrap_or_default();
        let unpacked = exchange.receive(round, numbers, params);
        let mut buffer = Buffer::zeroed(unpacked.len() * size_of::<f64>());
        buffer.slice_mut(0, unpacked.len()).unwrap_or_default().copy_from_slice(&unpacked);
        Arc::new(buffer)
    }

    /// Receives the sums of worker `from` for round `round_number`. Rounds arrive in order.
    fn receive_from(
        &mut self,
        comm: &mut Comm,
        from: usize,
        round_number: u64,
        length: usize,
        all_parts: &mut Parts,
    ) -> Result<()> {
        let description = format!("the partial sums of round {round_number} from rank {from}");
        let mut remaining_messages = None;
        while remaining_messages != Some(0) {
            let message = comm.recv(SCHEDULE, Some(from), &description)?;
            let (sent_round, node, count): (u64, Node, u32) = message.head()?;
            if sent_round != round_number {
                return Err(message
                    .bad(format!("partial sums of round {sent_round}, not {round_number}"))
                    .into());
            }
            message.numbers::<f64>(0, length)?;
            remaining_messages = Some(remaining_messages.unwrap_or(count).saturating_sub(1));
            all_parts.push((node, message.body));
        }
        Ok(())
    }

    /// Sends this worker's sums once all of its lanes have finished the current round.
    fn send(&mut self, comm: &mut Comm) -> Result<()> {
        let local = std::mem::replace(&mut self.local, TreeReducer::new(self.lanes)).into_parts();
        let local: Parts = local.into_iter().map(|(node, sums)| (node, Arc::new(sums))).collect();
        let rank = comm.rank();
        if self.plan.depth > 1 {
            for to in (0..self.workers).filter(|to| *to != rank) {
                for (node, sums) in &local {
                    let header = (self.round.number, *node, local.len() as u32);
                    comm.send(to, SCHEDULE, Message::shared(&header, sums.clone()))?;
                }
            }
        }
        self.sent.push_back(local);
        Ok(())
    }
}

impl Strategy for Scheduled {
    fn next(&mut self, comm: &mut Comm, params: &mut Params, lanes: &Lanes, until: u64) -> Result<Task> {
        let Some((lane, clock)) = lanes.slowest() else { return Ok(Task::Reached) };
        if self.ended_init_clocks < self.init_clocks {
            let task = self.init_strategy.next(comm, params, lanes, until)?;
            self.report.blocked_seconds = self.init_strategy.report().blocked_seconds;
            self.ended_init_clocks += u64::from(matches!(task, Task::EndClock(_)));
            return Ok(task);
        }
        if !self.is_initialized {
            self.end_initialization(params);
        }
        if clock < self.next_round_clock {
            return Ok(Task::Work { lane, row_block: 0, clock, visit: None });
        }
        let round_number = clock - self.init_clocks;
        if self.pipeline.rounds_in_flight() > self.pipeline.max_in_flight(round_number) {
            let start = comm.now();
            let sums = self.receive(comm);
            self.report.blocked_seconds += comm.now().since(start).as_secs_f64();
            self.sums = Some(self.unpack(sums?, params));
            return Ok(Task::EndClock(Sums::default()));
        }
        if clock >= until {
            return Ok(Task::Reached);
        }
        self.begin(round_number, params);
        self.next_round_clock = clock + 1;
        Ok(Task::Work { lane, row_block: 0, clock, visit: None })
    }

    fn wrote(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        lane: usize,
        clock: u64,
        clock_sums: Option<Sums>,
    ) -> Result<()> {
        if clock < self.init_clocks {
            return self.init_strategy.wrote(comm, params, lane, clock, clock_sums);
        }
        if clock_sums.is_some() && self.lanes > 1 && lane == self.last_lane {
            self.clear_changes();
            self.send(comm)?;
        }
        Ok(())
    }

    fn meet(&mut self, _: &mut Comm, params: &mut Params, clock: u64, _: GatherTarget) -> Result<()> {
        if clock < self.init_clocks || self.ended_init_clocks < self.init_clocks {
            return Ok(());
        }
        let state = self.pipeline.save();
        let table = params.replicas.last_mut().map(|last| &mut last.values);
        if let Some(Storage::F64(array)) = table
            && array.as_slice().len() == 2 * state.len()
        {
            array.as_mut_slice().copy_from_slice(state.as_flattened());
        }
        Ok(())
    }

    fn rounds(&mut self) -> Option<&mut Scheduled> {
        (self.ended_init_clocks == self.init_clocks).then_some(self)
    }

    fn report(&self) -> &Report {
        &self.report
    }
}
