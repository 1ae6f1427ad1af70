//! `rotation:async`: the rows of the rotating tables are split into small row blocks, several per lane, that
//! move between the lanes without a barrier inside an epoch (NOMAD, Yun et al. 2014; asynchronous DS-MLR,
//! Raman et al. 2019).
//!
//! As in NOMAD, a circulating row block is called a *token*; it is unrelated to the word tokens of a
//! document. A token completes a *pass* when it has visited every lane once. Its *home* is the lane where it
//! starts, or that lane's worker.
//!
//! A token carries its pass index and the lanes that it has visited in that pass. It moves to an unvisited
//! lane with a short queue, and starts the next pass once it has visited all lanes. Every (data block, row
//! block) pair is therefore visited exactly once per pass, and no row is ever in two places. The order
//! depends on timing: the result equals that of *some* serial order, which differs between runs except in the
//! simulator. The order can be logged and replayed ([`order`]).
//!
//! A lane may run one pass ahead of its slowest token, but never two: tokens of pass k + 2 wait until the
//! lane has seen all tokens of pass k. This bounds memory without a barrier. A token of the oldest pass never
//! waits for another, which rules out deadlock. For models that accumulate state over the visits of a pass, a
//! lane works on one pass at a time.
//!
//! At a synchronization point, all earlier passes are complete and no token has started the next. Every
//! worker then sends the others a copy of the tokens that it holds. If tables are partitioned, tokens instead
//! return to their home lanes (`async_rotation/sync.rs`). If the receiver's data touches only some of a
//! token's rows, only those are sent (`async_rotation/sparse.rs`).

pub mod order;
mod receive;
mod routing;
mod sparse;
mod sync;
#[cfg(test)]
mod tests;
mod token;

use super::index_set::IndexSet;
use super::rotation::MakeRows;
use super::row_blocks::{copies::Copies, merged::MergedTables, rows_of};
use super::sparse_transfer::FeatureUsage;
use super::{GatherTarget, Lanes, Report, Strategy, StrategyState, Task};
use crate::codec::Entry;
use crate::placement::{Placement, share};
use crate::run::Run;
use crate::table::{Geometry, Params, Storage, TableSpec};
use crate::util::channel::ROTATION;
use crate::{Result, Sums};
use dunlin_comm::collective::Node;
use dunlin_comm::{Buffer, Comm, Time};
use order::{ReplayLog, Visit};
use receive::PartialTokens;
use serde::{Deserialize, Serialize};
use sparse::PendingFill;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use token::{Token, TokenHeader, VisitHistory};

/// Tokens per lane, if there are enough rows. There must be enough that a temporarily slow lane leaves work
/// for the others, and few enough that a visit is worth its message.
const TOKENS_PER_LANE: usize = 8;

/// Returns the number of tokens per lane when `lanes` lanes train these tables.
pub fn tokens_per_lane(tables: &[TableSpec], lanes: usize) -> usize {
    let rows = tables.iter().filter(|table| table.axis.rotates()).map(|table| table.rows).max();
    let preferred = (rows.unwrap_or(0) / lanes.max(1)).clamp(1, TOKENS_PER_LANE);
    preferred.max(crate::rotation_limits::min_per_lane(tables, lanes))
}

/// A message between workers.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Packet {
    /// The rows of some tokens in the rotating table at index `slot`, and the queue length of each of the
    /// sender's lanes. Under sparse transfer, only some of the rows are included. Tables are sent in order.
    Visit { slot: u16, tokens: Vec<TokenHeader>, queue_lengths: Vec<u32>, entries: Vec<Entry> },
    /// The updates of `lanes` to the merged tables in `pass`.
    Merge { pass: u64, lanes: Node, entries: Vec<Entry> },
    /// A copy of a token's rows in a rotating table, as of the start of `pass`.
    Copy { pass: u64, token: u32, slot: u16, entries: Vec<Entry> },
    /// All tokens of the sender's lanes have returned home before `pass`.
    AllTokensHome { pass: u64 },
    /// Sent to a token's home when the token moves to `lane`. It holds the features that the sender touches
    /// and the worker of `lane` does not.
    Remainder { token: u32, lane: u32, slot: u16, entries: Vec<Entry> },
    /// From a token's home to its new holder: the features that the holder touches and the previous worker,
    /// `previous_worker`, does not.
    Fill { token: u32, previous_worker: u32, slot: u16, entries: Vec<Entry> },
}

/// The per-worker state of the `rotation:async` strategy.
#[derive(Debug)]
pub struct AsyncRotation {
    seed: u64,
    lanes: usize,
    hosted: Range<usize>,
    placement: Placement,
    row_blocks: Vec<Range<usize>>,
    rotating: Vec<usize>,
    geometry: Vec<Geometry>,
    merged: MergedTables,
    /// Number of passes, 0 or 1, that a lane may run ahead of its oldest unfinished pass.
    max_lookahead: u64,
    /// The tokens that each hosted lane has seen.
    histories: Vec<VisitHistory>,
    /// The *resident* tokens, which are waiting on this worker.
    resident: BTreeMap<u32, Token>,
    /// The priority order of the resident tokens, as (pass, lanes visited, arrival, token). Within the oldest
    /// pass, the token with the most visits left comes first.
    queue: BTreeSet<(u64, usize, u64, u32)>,
    arrivals: u64,
    /// The active token, whose rows are in the model's tables.
    active: Option<(u32, Token)>,
    /// Partially received tokens, by sender.
    partial_tokens: BTreeMap<usize, PartialTokens>,
    /// The features that each worker touches, if sparse transfer is enabled.
    feature_usage: Option<FeatureUsage>,
    /// Under sparse transfer, the tokens whose home is this worker and that are currently elsewhere. Each
    /// maps to its current worker and the rows that it left behind.
    rows_left_at_home: BTreeMap<u32, (usize, Vec<Storage>)>,
    /// Received tokens that are still waiting for their home's `Fill`.
    awaiting_fill: BTreeMap<u32, (usize, Token)>,
    /// `Fill` messages received for incoming tokens, by token and rotating table.
    fills: BTreeMap<(u32, usize), (usize, Arc<Buffer>)>,
    /// `Fill` messages to send for the tokens whose home is this worker.
    pending_fills: Vec<PendingFill>,
    /// Outgoing tokens, by receiver.
    outbox: Vec<Vec<(u32, Token)>>,
    /// The time of the last complete flush.
    last_flush: Time,
    /// The queue length of each lane, as last known here.
    queue_lengths: Vec<u32>,
    /// The latest pass that may start without consulting the stop protocol; see [`Strategy::furthest`].
    max_started_pass: u64,
    /// The pass at which this run started.
    first_pass: u64,
    /// Copies of other workers' tokens, for a synchronization point.
    copies: Copies,
    /// The pass that follows the last synchronization point.
    synced_pass: u64,
    /// Whether no work has been done since the last synchronization point.
    is_synced: bool,
    /// Whether the rotating tables are partitioned.
    partitioned: bool,
    /// The other workers whose tokens have returned home before the next pass.
    workers_with_tokens_home: BTreeSet<usize>,
    replay_log: Option<ReplayLog>,
    report: Report,
}

impl AsyncRotation {
    /// Creates the strategy for lanes that are all at the same clock.
    ///
    /// `row_blocks` holds [`tokens_per_lane`] x lanes row ranges. If `interleaves` is true, a lane may work
    /// on two passes at once. With a `replay_log`, this worker must host all lanes and replays that order.
    /// For partitioned tables, `partitioned` creates the requested rows; pass `None` if `params` holds the
    /// complete tables on every worker.
    pub fn new(
        params: &Params,
        run: &Run,
        lanes: &Lanes,
        row_blocks: Vec<Range<usize>>,
        interleaves: bool,
        replay_log: Option<ReplayLog>,
        mut partitioned: Option<MakeRows>,
    ) -> Result<AsyncRotation> {
        let tokens = row_blocks.len();
        let pass = lanes.clocks.first().map_or(0, |clock| clock / tokens.max(1) as u64);
        let is_rotating = |table: &usize| params.replicas[*table].spec.axis.rotates();
        let mut state = AsyncRotation {
            seed: run.seed,
            lanes: lanes.total,
            hosted: lanes.hosted.clone(),
            placement: lanes.hosting.clone(),
            rotating: (0..params.replicas.len()).filter(is_rotating).collect(),
            geometry: params.geometry(),
            merged: MergedTables::new(params, lanes, (pass, 1), replay_log.is_some()),
            max_lookahead: u64::from(interleaves),
            histories: lanes.hosted.clone().map(|_| VisitHistory::new(pass, tokens)).collect(),
            resident: BTreeMap::new(),
            queue: BTreeSet::new(),
            arrivals: 0,
            active: None,
            partial_tokens: BTreeMap::new(),
            feature_usage: None,
            rows_left_at_home: BTreeMap::new(),
            awaiting_fill: BTreeMap::new(),
            fills: BTreeMap::new(),
            pending_fills: Vec::new(),
            outbox: (0..lanes.hosting.workers()).map(|_| Vec::new()).collect(),
            last_flush: Time(0),
            queue_lengths: (0..lanes.total)
                .map(|lane| share(tokens, lanes.total, lane).len() as u32)
                .collect(),
            max_started_pass: 0,
            first_pass: pass,
            copies: Copies::default(),
            synced_pass: pass,
            is_synced: true,
            partitioned: partitioned.is_some(),
            workers_with_tokens_home: BTreeSet::new(),
            replay_log,
            report: Report::default(),
            row_blocks,
        };
        for lane in state.hosted.clone() {
            for token in share(tokens, state.lanes, lane) {
                let rows = &state.row_blocks[token];
                let make = |table: &usize| rows_of(params, &mut partitioned, *table, rows.clone());
                let values = state.rotating.iter().map(make).collect::<Result<_>>()?;
                let visited = IndexSet::new(state.lanes);
                state.enqueue(token as u32, Token { pass, visited, lane, values });
            }
        }
        (state.hosted.clone()).for_each(|lane| state.update_queue_length(lane));
        Ok(state)
    }

    /// Enables sparse transfer. All workers must pass the same value.
    pub fn with_sparse_transfer(self, feature_usage: Option<FeatureUsage>) -> AsyncRotation {
        AsyncRotation { feature_usage, ..self }
    }

    /// Makes a lane start a pass only after the merged tables include all earlier passes.
    pub(crate) fn with_merge_barrier(mut self) -> AsyncRotation {
        self.merged.max_lookahead = 0;
        self
    }

    fn update_queue_length(&mut self, lane: usize) {
        self.queue_lengths[lane] = self.resident.values().filter(|token| token.lane == lane).count() as u32;
    }

    /// Returns all workers except `rank`.
    fn other_workers(&self, rank: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.outbox.len()).filter(move |worker| *worker != rank)
    }

    fn enqueue(&mut self, token_id: u32, token: Token) {
        self.queue_lengths[token.lane] += 1;
        self.arrivals += 1;
        self.queue.insert((token.pass, token.visited.count(), self.arrivals, token_id));
        self.resident.insert(token_id, token);
    }

    /// Returns the oldest pass that some hosted lane has not finished.
    fn oldest_pass(&self) -> u64 {
        self.histories.iter().map(|history| history.pass).min().unwrap_or(0)
    }

    fn pass_of(&self, clock: u64) -> u64 {
        clock / self.row_blocks.len().max(1) as u64
    }

    /// Returns whether `lane` may start a token of `pass`, disregarding stop requests.
    fn can_start(&self, lane: usize, pass: u64) -> bool {
        pass <= self.histories[lane - self.hosted.start].pass + self.max_lookahead
            && self.merged.allows_pass(pass)
    }

    /// Returns the queue entry of the first token that its lane may start now.
    fn first_runnable(&self, pass_limit: u64) -> Option<(u64, usize, u64, u32)> {
        let is_allowed = |(pass, _, _, token_id): &&(u64, usize, u64, u32)| {
            self.resident.get(token_id).is_some_and(|token| self.can_start(token.lane, *pass))
        };
        self.queue.iter().take_while(|entry| entry.0 < pass_limit).find(is_allowed).copied()
    }

    /// Dequeues the next visit before pass `pass_limit`, and returns the token with its index. In a replay,
    /// also returns the number of passes that had been merged when the lane created its view of the merged
    /// tables.
    fn dequeue(&mut self, pass_limit: u64) -> Result<Option<(u32, Token, Option<u64>)>> {
        let pass_limit = pass_limit.min(self.max_started_pass.saturating_add(1));
        let (entry, lane, merged) = match self.replay_log.take() {
            None => (self.first_runnable(pass_limit), None, None),
            Some(mut replay_log) => {
                let visit = replay_log.take(|visit| self.can_replay(visit, pass_limit));
                self.replay_log = Some(replay_log);
                let token_id = visit.map(|visit| visit.row_block as u32);
                let entry = self.queue.iter().find(|entry| Some(entry.3) == token_id).copied();
                (entry, visit.map(|visit| visit.lane), visit.map(|visit| visit.merged))
            }
        };
        let Some(entry) = entry else { return Ok(None) };
        self.queue.remove(&entry);
        let Some(mut token) = self.resident.remove(&entry.3) else { return Ok(None) };
        self.queue_lengths[token.lane] = self.queue_lengths[token.lane].saturating_sub(1);
        token.lane = lane.unwrap_or(token.lane);
        Ok(Some((entry.3, token, merged)))
    }

    /// Returns whether a replayed visit can run now.
    fn can_replay(&self, visit: &Visit, pass_limit: u64) -> bool {
        let Visit { lane, row_block, lap: pass, hop, merged } = *visit;
        let is_resident = self.resident.get(&(row_block as u32)).is_some_and(|token| {
            token.pass == pass && token.visited.count() == hop && !token.visited.contains(lane)
        });
        let passes = self.merged.passes;
        let is_merged =
            self.merged.tables.is_empty() || (merged <= passes && merged + 2 >= passes && merged <= pass);
        pass < pass_limit && is_resident && is_merged && self.can_start(lane, pass)
    }

    /// Moves the token's rows into the model's tables and returns the task.
    fn begin_visit(
        &mut self,
        params: &mut Params,
        token_id: u32,
        mut token: Token,
        merged: Option<u64>,
    ) -> Task {
        self.is_synced = false;
        let (lane, pass, row_block) = (token.lane, token.pass, token_id as usize);
        for (table, values) in self.rotating.iter().zip(std::mem::take(&mut token.values)) {
            let replica = &mut params.replicas[*table];
            replica.first = self.row_blocks[row_block].start;
            replica.values = values;
        }
        let merged = self.merged.open_view(params, lane, pass, merged);
        self.merged.swap_view(params, lane, pass);
        let order = Visit { lane, row_block, lap: pass, hop: token.visited.count(), merged };
        let visit = self.histories[lane - self.hosted.start].count(pass);
        self.active = Some((token_id, token));
        let clock = pass * self.row_blocks.len() as u64 + visit as u64;
        Task::Work { lane, row_block, clock, visit: Some(order) }
    }

    /// Waits for the next message and handles it.
    fn wait(&mut self, comm: &mut Comm, params: &mut Params, description: &str) -> Result<()> {
        let start = comm.now();
        let message = comm.recv(ROTATION, None, description);
        self.report.blocked_seconds += comm.now().since(start).as_secs_f64();
        self.handle_message(message?, params)?;
        self.send_fills(comm)
    }

    /// Describes what the least advanced lane is waiting for.
    fn describe_wait(&self, pass_limit: u64) -> String {
        let histories = self.hosted.clone().zip(&self.histories);
        let Some((lane, history)) = { histories }.min_by_key(|(lane, history)| (history.pass, *lane)) else {
            return "nothing".into();
        };
        let (pass, received, tokens) = (history.pass, history.count(history.pass), self.row_blocks.len());
        if pass >= pass_limit || self.resident.values().any(|token| token.lane == lane && token.pass == pass)
        {
            return self.merged.describe_wait();
        }
        let missing = (0..tokens).find(|token| !history.has(pass, *token)).unwrap_or(0);
        format!(
            "row blocks for lane {lane} in pass {pass} ({received} of {tokens} received; the first missing is \
             row block {missing})"
        )
    }
}

impl Strategy for AsyncRotation {
    fn furthest(&mut self, _: &Lanes) -> u64 {
        let pass = match &self.replay_log {
            Some(_) => u64::MAX / 2,
            None => self.first_runnable(u64::MAX).map_or(0, |(pass, ..)| pass),
        };
        self.max_started_pass = self.max_started_pass.max(pass);
        (self.max_started_pass + 1).saturating_mul(self.row_blocks.len() as u64) - 1
    }

    fn next(&mut self, comm: &mut Comm, params: &mut Params, lanes: &Lanes, until: u64) -> Result<Task> {
        comm.poll()?;
        while let Some(message) = comm.recv_deadline(ROTATION, None, Time(0))? {
            self.handle_message(message, params)?;
        }
        self.send_fills(comm)?;
        let pass_limit = self.pass_of(until);
        if let Some((token_id, token, merged)) = self.dequeue(pass_limit)? {
            return Ok(self.begin_visit(params, token_id, token, merged));
        }
        self.flush_all(comm)?;
        if lanes.clocks.iter().all(|clock| *clock >= until) {
            return Ok(Task::Reached);
        }
        if let Some(replay_log) = &self.replay_log {
            return Err(replay_log.stuck_error());
        }
        let description = self.describe_wait(pass_limit);
        // Do not block if a token is ready and only waits for `furthest` to report its pass to the stop
        // protocol.
        if self.first_runnable(pass_limit).is_none() {
            self.wait(comm, params, &description)?;
        }
        Ok(Task::LookAround)
    }

    fn wrote(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        lane: usize,
        clock: u64,
        clock_sums: Option<Sums>,
    ) -> Result<()> {
        let Some((token_id, mut token)) = self.active.take_if(|_| clock_sums.is_some()) else {
            return Ok(());
        };
        for table in &self.rotating {
            let replica = &mut params.replicas[*table];
            let empty = Storage::zeroed(replica.spec.element, 0);
            token.values.push(std::mem::replace(&mut replica.values, empty));
        }
        self.merged.swap_view(params, lane, self.pass_of(clock));
        token.visited.insert(lane);
        let index = lane - self.hosted.start;
        self.histories[index].record(token.pass, token_id as usize);
        if token.visited.count() == self.lanes {
            token.visited.clear();
            token.pass += 1;
        }
        self.forward(comm, token_id, token)?;
        self.end_passes(comm, params, lane)
    }

    fn meet(&mut self, comm: &mut Comm, params: &mut Params, clock: u64, target: GatherTarget) -> Result<()> {
        match target {
            GatherTarget::Rank0 if self.partitioned => {
                self.gather_on_rank0(comm, params, self.pass_of(clock))
            }
            GatherTarget::Rank0 => Ok(()),
            GatherTarget::Everywhere => {
                self.synchronize(comm, params, clock)?;
                self.report.held_bytes = self.resident_bytes();
                Ok(())
            }
        }
    }

    fn keep(&self, lane: usize) -> StrategyState<'_> {
        StrategyState { rows: self.rows_of(lane), ..StrategyState::default() }
    }

    fn report(&self) -> &Report {
        &self.report
    }
}
