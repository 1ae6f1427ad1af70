//! The worker side of the parameter server: `bsp`, `ssp`, `essp` and `asp`.
//!
//! A lane computes a clock on the worker's tables, and its updates are then extracted and pushed to the
//! shards that own the chunks. A worker keeps one copy of each table for all of its lanes. Under `bsp` that
//! copy is reset after each lane, until the shards send the sum over all lanes. Under the other strategies
//! the worker's updates stay applied, so its lanes see each other's writes early, which every staleness bound
//! allows. Updates that a shard has not yet confirmed are reapplied on top of incoming values, so a lane
//! always reads its own writes. With a bandwidth budget, updates are also exchanged in the middle of a clock
//! (`ps/bandwidth.rs`).

mod bandwidth;
mod shards;

pub use shards::{install_shards, place_shards};

use super::allreduce::fold_sums;
use super::server::{FROM_SHARD, FromShard, ToShard};
use super::{GatherTarget, Lanes, Report, Strategy, StrategySpec, StrategyState, Task};
use crate::codec::quantization::{Format, Transfer};
use crate::codec::update::{AfterExtraction, ErrorFeedback};
use crate::codec::{Entry, Part, sum_subtrees};
use crate::table::Geometry;
use crate::table::{Axis, Params, Replica};
use crate::{Result, Sums};
use bandwidth::{Budget, most_important, select_rows};
use dunlin_comm::collective::Node;
use dunlin_comm::{Buffer, Comm, Message, Time};
use std::sync::Arc;

/// The number of clocks whose updates may be in flight under `asp`. A lane that computes faster than the network
/// sends would otherwise queue updates without limit, and never see those of the other lanes.
const MAX_UNCONFIRMED_CLOCKS: u64 = 4;

/// The consistency model of reads.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Consistency {
    /// Reads contain all updates of earlier clocks, and none of the current clock (`bsp`).
    LockStep,
    /// The worker pulls new values when its copy is too stale (`ssp`).
    Pull,
    /// The worker waits for values that the shards push (`essp`).
    Push,
    /// Values are pulled without waiting for other lanes (`asp`).
    Unbounded,
}

/// This worker's view of one table at one shard.
#[derive(Clone, Debug)]
struct View {
    version: u64,
    committed: Vec<u64>,
    /// Per lane, the number of early messages that this view includes from the lane's first uncommitted
    /// clock; empty if there are none. An *early* message holds updates sent before the end of a clock.
    early: Vec<u32>,
    is_pull_pending: bool,
}

/// An update of a hosted lane that its shard has not yet confirmed.
#[derive(Debug)]
struct PendingUpdate {
    lane: usize,
    clock: u64,
    /// Sequence number among the clock's messages to that shard. The final message has the largest number.
    sequence: u32,
    part: Part,
}

impl View {
    /// Returns whether this view includes `update`.
    fn includes(&self, update: &PendingUpdate) -> bool {
        let early = self.early.get(update.lane).copied().unwrap_or(0);
        (update.clock, update.sequence) < (self.committed[update.lane], early)
    }
}

/// The per-worker state of the parameter-server strategies.
#[derive(Debug)]
pub struct ParameterServer {
    consistency: Consistency,
    staleness: Vec<u64>,
    geometry: Vec<Geometry>,
    lanes: usize,
    shard_ranks: Vec<usize>,
    /// In lockstep: updates of the hosted lanes in the current clock, by shard.
    updates: Vec<Vec<(Node, Part)>>,
    /// In lockstep: the model's sums of the current clock, first from hosted lanes and later from all lanes.
    sums: Vec<(Node, Sums)>,
    hosted: std::ops::Range<usize>,
    /// The wire format of each table; `error_feedback` holds each hosted lane's quantization residuals.
    formats: Vec<Format>,
    error_feedback: Vec<ErrorFeedback>,
    /// The number of initial clocks, whose updates are not quantized.
    init_clocks: u64,
    /// In lockstep: the first clock not yet applied to the tables; `combined` holds the received sums as
    /// (clock, shard, lanes, update).
    applied_clocks: u64,
    combined: Vec<(u64, u16, Node, Part)>,
    /// Indexed by shard, then by table.
    views: Vec<Vec<View>>,
    /// Per shard, the local updates that its values do not include yet.
    unconfirmed: Vec<Vec<PendingUpdate>>,
    /// The bandwidth budget for early updates, if enabled.
    budget: Option<Budget>,
    shared_tables: Vec<usize>,
    /// Reusable buffers.
    free_buffers: Vec<Buffer>,
    report: Report,
}

impl ParameterServer {
    /// Installs this rank's shards and returns the worker side. `shard_ranks` holds the rank of each shard,
    /// and `clock` is the clock at which the run starts.
    pub fn new(
        spec: &StrategySpec,
        comm: &mut Comm,
        params: &Params,
        workers: usize,
        lanes: &Lanes,
        shard_ranks: Vec<usize>,
        clock: u64,
    ) -> ParameterServer {
        let geometry = params.geometry();
        install_shards(spec, comm, params, workers, lanes.total, &shard_ranks, clock);
        let (consistency, bound) = match spec {
            StrategySpec::Ssp(staleness) => (Consistency::Pull, Some(staleness)),
            StrategySpec::Essp(staleness) => (Consistency::Push, Some(staleness)),
            StrategySpec::Asp => (Consistency::Unbounded, None),
            StrategySpec::Bsp
            | StrategySpec::AllReduce
            | StrategySpec::Rotation
            | StrategySpec::RotationAsync
            | StrategySpec::Scheduled(_)
            | StrategySpec::Replicas(_) => (Consistency::LockStep, None),
        };
        let staleness_bound =
            |replica: &Replica| bound.map_or(u64::MAX, |bound| bound.for_table(&replica.spec.name));
        let shards = shard_ranks.len();
        let view = View {
            version: 0,
            committed: vec![clock; lanes.total],
            early: Vec::new(),
            is_pull_pending: false,
        };
        let shared = |table: &usize| params.replicas[*table].spec.axis != Axis::Example;
        ParameterServer {
            consistency,
            staleness: params.replicas.iter().map(staleness_bound).collect(),
            lanes: lanes.total,
            updates: vec![Vec::new(); shards],
            sums: Vec::new(),
            hosted: lanes.hosted.clone(),
            formats: vec![Format::F32; geometry.len()],
            error_feedback: lanes.hosted.clone().map(|_| ErrorFeedback::default()).collect(),
            init_clocks: 0,
            applied_clocks: clock,
            combined: Vec::new(),
            views: vec![vec![view; geometry.len()]; shards],
            unconfirmed: (0..shards).map(|_| Vec::new()).collect(),
            budget: None,
            shared_tables: (0..geometry.len()).filter(shared).collect(),
            geometry,
            shard_ranks,
            free_buffers: Vec::new(),
            report: Report::default(),
        }
    }

    /// Quantizes updates as specified by `transfer`.
    pub fn with_transfer(self, transfer: &Transfer, params: &Params) -> ParameterServer {
        let specs = || params.replicas.iter().map(|replica| &replica.spec);
        let formats = specs().map(|spec| transfer.format_of(spec)).collect();
        let error_feedback = self.hosted.clone().map(|_| ErrorFeedback::new(transfer, specs())).collect();
        ParameterServer { formats, error_feedback, ..self }
    }

    /// Exempts initialization from quantization. It may copy data rows into tables, and no later update corrects these.
    pub(crate) fn with_init_clocks(self, init_clocks: u64) -> ParameterServer {
        ParameterServer { init_clocks, ..self }
    }

    /// Lets each of the `workers` workers send up to `bytes_per_second`, using spare bandwidth for early
    /// updates.
    pub fn with_budget(self, bytes_per_second: Option<u64>, workers: usize) -> ParameterServer {
        let shards = self.shard_ranks.len();
        // An update goes to its shard and from there to all other workers. If workers host the shards, one of
        // these hops is local.
        let transmissions =
            if self.shard_ranks.iter().any(|rank| *rank < workers) { workers - 1 } else { workers };
        let budget = bytes_per_second.map(|bytes| Budget::new(bytes, transmissions, shards));
        ParameterServer { budget, ..self }
    }

    /// Returns the quantization residuals of a hosted lane.
    pub fn error_feedback_mut(&mut self, lane: usize) -> &mut ErrorFeedback {
        &mut self.error_feedback[lane - self.hosted.start]
    }

    /// In lockstep: applies the updates of clock `applied_clocks` once all shards have sent them, and returns
    /// the model's sums.
    fn advance(&mut self, params: &mut Params) -> Option<Sums> {
        let current = self.combined.iter().filter(|(clock, ..)| *clock == self.applied_clocks);
        let lanes: usize = current.map(|(_, _, lanes, _)| (lanes.end - lanes.start) as usize).sum();
        if lanes < self.lanes * self.shard_ranks.len() {
            return None;
        }
        let applied_clocks = self.applied_clocks;
        let mut current: Vec<_> =
            self.combined.extract_if(.., |(clock, ..)| *clock == applied_clocks).collect();
        current.sort_by_key(|(_, shard, lanes, _)| (*shard, lanes.start));
        for shard in current.chunk_by_mut(|left, right| left.1 == right.1) {
            let parts: Vec<_> =
                shard.iter_mut().map(|(_, _, lanes, part)| (*lanes, std::mem::take(part))).collect();
            params.add(&parts, &self.geometry); // Shards own disjoint chunks, so their order does not matter.
            // The last worker to release a buffer reuses it for the next clock.
            let buffers = parts.into_iter().filter_map(|(_, part)| Arc::into_inner(part.body));
            self.free_buffers.extend(buffers);
        }
        self.free_buffers.truncate(2 * self.shard_ranks.len());
        self.applied_clocks += 1;
        Some(fold_sums(self.lanes, std::mem::take(&mut self.sums)))
    }

    /// Records the staleness of the values that `lane` reads in `clock`.
    fn record_staleness(&mut self, lane: usize, clock: u64, params: &Params) {
        for table in &self.shared_tables {
            let name = &params.replicas[*table].spec.name;
            let histogram = self.report.staleness.entry(name.clone()).or_default();
            if self.consistency == Consistency::LockStep {
                *histogram.entry(0).or_default() += (self.lanes - 1) as u64;
                continue;
            }
            for view in self.views.iter().map(|tables| &tables[*table]) {
                for (_, committed) in view.committed.iter().enumerate().filter(|(other, _)| *other != lane) {
                    *histogram.entry(clock as i64 - *committed as i64).or_default() += 1;
                }
            }
        }
    }

    /// Sends as many early updates of `lane` as the budget allows. Called between units of work.
    fn send_within_budget(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        lane: usize,
        clock: u64,
    ) -> Result<()> {
        if self.budget.is_none() {
            return Ok(());
        }
        self.poll_shards(comm, params)?;
        let Some(budget) = &mut self.budget else { return Ok(()) };
        budget.refill(comm);
        match budget.available() {
            Some(bytes) => self.send_early(comm, params, (lane, clock), bytes),
            None => Ok(()),
        }
    }

    /// Extracts the updates of `lane`, split by shard.
    fn extract_updates(
        &mut self,
        params: &mut Params,
        (lane, clock): (usize, u64),
        after_extraction: AfterExtraction,
    ) -> Vec<Part> {
        let (shards, feedback) = (self.shard_ranks.len(), &mut self.error_feedback[lane - self.hosted.start]);
        let feedback = if clock < self.init_clocks { &mut ErrorFeedback::default() } else { feedback };
        params.take_quantized_updates(
            &self.geometry,
            shards,
            after_extraction,
            feedback,
            &mut self.free_buffers,
        )
    }

    /// Encodes `part` in its wire format and records its size.
    fn pack(&mut self, part: Part) -> Part {
        self.report.update_bytes[0] += part.dense_bytes(&self.geometry) as u64;
        let part = part.packed(&self.formats, &self.geometry);
        self.report.update_bytes[1] += part.body.len() as u64;
        part
    }

    fn send(
        &mut self,
        comm: &mut Comm,
        shard: usize,
        (lanes, clock): (Node, u64),
        sums: Vec<(Node, Sums)>,
        part: Part,
    ) -> Result<()> {
        let Part { entries, body } = self.pack(part);
        if let Some(budget) = &mut self.budget {
            budget.spend(comm, body.len());
            budget.early_counts[shard] = 0;
            self.report.managed.clock_bytes += body.len() as u64;
        }
        let header = ToShard::Push { shard: shard as u16, lanes, clock, sums, entries };
        Ok(comm.call(self.shard_ranks[shard], Message::shared(&header, body))?)
    }

    /// Sends the most important updates that `lane` has written so far, up to `bytes`.
    fn send_early(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        (lane, clock): (usize, u64),
        bytes: f64,
    ) -> Result<()> {
        let chosen = most_important(params, &self.formats, bytes);
        if chosen.iter().all(Vec::is_empty) {
            return Ok(());
        }
        let deferred_rows = select_rows(params, &chosen);
        let parts = self.extract_updates(params, (lane, clock), AfterExtraction::Keep);
        params
            .replicas
            .iter_mut()
            .zip(deferred_rows)
            .for_each(|(replica, deferred_rows)| replica.touched = deferred_rows);
        for (shard, part) in parts.into_iter().enumerate().filter(|(_, part)| !part.entries.is_empty()) {
            let Some(budget) = &mut self.budget else { return Ok(()) };
            let sequence = budget.early_counts[shard];
            budget.early_counts[shard] += 1;
            self.unconfirmed[shard].push(PendingUpdate { lane, clock, sequence, part: part.clone() });
            let Part { entries, body } = self.pack(part);
            self.report.managed.early_bytes += body.len() as u64;
            self.budget.iter_mut().for_each(|budget| budget.spend(comm, body.len()));
            let header =
                ToShard::Early { shard: shard as u16, lane: lane as u32, clock, number: sequence, entries };
            comm.call(self.shard_ranks[shard], Message::shared(&header, body))?;
        }
        Ok(())
    }

    /// Handles one message from a shard.
    fn handle_message(&mut self, mut message: Message, params: &mut Params) -> Result<()> {
        match message.head()? {
            FromShard::Combined { shard, clock, lanes, sums, entries } => {
                let part = Part::received(&mut message, entries, &self.geometry)?;
                self.sums.extend(sums);
                self.combined.push((clock, shard, lanes, part));
            }
            FromShard::Fresh { shard, table, version, committed, early, answer: is_reply, entries } => {
                let (shard, table) = (usize::from(shard), usize::from(table));
                let is_known = self.views.get(shard).is_some_and(|tables| table < tables.len());
                if !is_known || committed.len() != self.lanes || ![0, self.lanes].contains(&early.len()) {
                    return Err(message
                        .bad(format!("invalid values of table {table} from shard {shard}"))
                        .into());
                }
                let part = Part::received(&mut message, entries, &self.geometry)?;
                let view = View { version, committed, early, is_pull_pending: false };
                self.refresh(shard, table, view, is_reply, &part, params);
            }
            FromShard::Early { shard, version, entries } => {
                let part = Part::received(&mut message, entries, &self.geometry)?;
                let Some(views) = self.views.get(usize::from(shard)) else {
                    return Err(message.bad(format!("updates from unknown shard {shard}")).into());
                };
                // Skip updates that newer values already include.
                let is_new = |entry: &Entry| views[usize::from(entry.table)].version < version;
                params.add_keeping_writes(&part, is_new, &self.geometry);
            }
        }
        Ok(())
    }

    /// Applies newer values of a table, then reapplies this worker's unconfirmed updates.
    fn refresh(
        &mut self,
        shard: usize,
        table: usize,
        new_view: View,
        is_reply: bool,
        part: &Part,
        params: &mut Params,
    ) {
        let view = &mut self.views[shard][table];
        let is_pull_pending = view.is_pull_pending & !is_reply;
        if new_view.version < view.version {
            view.is_pull_pending = is_pull_pending;
            return; // A newer push overtook this reply.
        }
        *view = View { is_pull_pending, ..new_view };
        let is_mid_clock = self.budget.is_some(); // With a budget, a lane may be in the middle of a clock.
        match is_mid_clock {
            true => params.set_keeping_writes(part, &self.geometry),
            false => params.set(part, &self.geometry),
        }
        let is_in_part =
            |entry: &Entry| part.entries.binary_search_by_key(&entry.key(), |entry| entry.key()).is_ok();
        for update in self.unconfirmed[shard].iter().filter(|update| !view.includes(update)) {
            match is_mid_clock {
                true => params.add_keeping_writes(&update.part, is_in_part, &self.geometry),
                false => params.add_part(&update.part, is_in_part, &self.geometry),
            }
        }
        let (views, tables) = (&self.views[shard], &self.shared_tables);
        self.unconfirmed[shard].retain(|update| tables.iter().any(|table| !views[*table].includes(update)));
    }

    /// Returns the (shard, table) pairs for which `condition(table, view)` holds.
    fn views_where(&self, condition: impl Fn(usize, &View) -> bool) -> Vec<(usize, usize)> {
        let pairs = (0..self.views.len())
            .flat_map(|shard| self.shared_tables.iter().map(move |table| (shard, *table)));
        pairs.filter(|(shard, table)| condition(*table, &self.views[*shard][*table])).collect()
    }

    fn pull(&mut self, comm: &mut Comm, shard: usize, table: usize, min_clock: u64) -> Result<()> {
        let view = &mut self.views[shard][table];
        if view.is_pull_pending {
            return Ok(());
        }
        view.is_pull_pending = true;
        let header = ToShard::Pull {
            shard: shard as u16,
            table: table as u16,
            wanted: min_clock,
            version: view.version,
        };
        Ok(comm.call(self.shard_ranks[shard], Message::new(&header, Default::default()))?)
    }

    /// Waits until every table includes the first `clocks` clocks of the hosted `lane`.
    fn wait_until_confirmed(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        lane: usize,
        clocks: u64,
    ) -> Result<()> {
        loop {
            let behind = self.views_where(|_, view| view.committed[lane] < clocks);
            let Some((shard, _)) = behind.first() else { return Ok(()) };
            behind.iter().try_for_each(|(shard, table)| self.pull(comm, *shard, *table, 0))?;
            self.wait(comm, params, &format!("shard {shard} to confirm clock {clocks} of lane {lane}"))?;
        }
    }

    /// Waits for the next shard message and handles it.
    fn wait(&mut self, comm: &mut Comm, params: &mut Params, description: &str) -> Result<()> {
        let start = comm.now();
        let message = comm.recv(FROM_SHARD, None, description);
        self.report.blocked_seconds += comm.now().since(start).as_secs_f64();
        self.handle_message(message?, params)
    }

    /// Handles all pending shard messages.
    fn poll_shards(&mut self, comm: &mut Comm, params: &mut Params) -> Result<()> {
        comm.poll()?;
        while let Some(message) = comm.recv_deadline(FROM_SHARD, None, Time(0))? {
            self.handle_message(message, params)?;
        }
        Ok(())
    }

    /// Waits until every table includes `min_clock(table)` clocks of every lane.
    fn wait_until_fresh(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        should_pull: bool,
        min_clock: impl Fn(usize) -> u64,
    ) -> Result<()> {
        loop {
            let stale = self
                .views_where(|table, view| view.committed.iter().any(|clocks| *clocks < min_clock(table)));
            let Some((shard, table)) = stale.first().copied() else { return Ok(()) };
            if should_pull {
                for (shard, table) in stale {
                    self.pull(comm, shard, table, min_clock(table))?;
                }
            }
            let committed = self.views[shard][table].committed.iter().enumerate();
            let slowest = committed.min_by_key(|(lane, clock)| (**clock, *lane)).unwrap_or((0, &0));
            let (min_clock, name) = (min_clock(table), &params.replicas[table].spec.name);
            let description = format!(
                "clock {min_clock} of table {name} at shard {shard}; lane {} is furthest behind, last \
                 seen at clock {}",
                slowest.0, slowest.1
            );
            self.wait(comm, params, &description)?;
        }
    }
}

impl Strategy for ParameterServer {
    fn next(&mut self, comm: &mut Comm, params: &mut Params, lanes: &Lanes, until: u64) -> Result<Task> {
        let Some((lane, clock)) = lanes.slowest() else { return Ok(Task::Reached) };
        match self.consistency {
            Consistency::LockStep => {
                while clock > self.applied_clocks {
                    if let Some(sums) = self.advance(params) {
                        return Ok(Task::EndClock(sums));
                    }
                    let description = format!("the end of clock {} on all lanes", self.applied_clocks);
                    self.wait(comm, params, &description)?;
                }
                if clock >= until {
                    return Ok(Task::Reached);
                }
            }
            _ if clock >= until => return Ok(Task::Reached),
            Consistency::Pull | Consistency::Push => {
                self.poll_shards(comm, params)?;
                let bounds = self.staleness.clone();
                let should_pull = self.consistency == Consistency::Pull;
                self.wait_until_fresh(comm, params, should_pull, |table| {
                    clock.saturating_sub(bounds[table])
                })?;
            }
            Consistency::Unbounded => {
                self.poll_shards(comm, params)?;
                for (shard, table) in self.views_where(|_, view| !view.is_pull_pending) {
                    self.pull(comm, shard, table, 0)?;
                }
                self.poll_shards(comm, params)?;
                self.wait_until_confirmed(comm, params, lane, clock.saturating_sub(MAX_UNCONFIRMED_CLOCKS))?;
            }
        }
        self.budget.iter_mut().for_each(|budget| budget.begin(comm));
        self.record_staleness(lane, clock, params);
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
        let Some(sums) = clock_sums else { return self.send_within_budget(comm, params, lane, clock) };
        let shards = self.shard_ranks.len();
        if self.consistency != Consistency::LockStep {
            let parts = self.extract_updates(params, (lane, clock), AfterExtraction::Keep);
            for (shard, part) in parts.into_iter().enumerate() {
                self.send(comm, shard, (Node::leaf(lane), clock), Vec::new(), part.clone())?;
                self.unconfirmed[shard].push(PendingUpdate { lane, clock, sequence: u32::MAX, part });
            }
            return Ok(());
        }
        let is_last_lane = self.updates[0].len() + 1 == self.hosted.len();
        let after_extraction = if is_last_lane { AfterExtraction::Leave } else { AfterExtraction::Restore };
        let parts = self.extract_updates(params, (lane, clock), after_extraction);
        for (updates, part) in self.updates.iter_mut().zip(parts) {
            updates.push((Node::leaf(lane), part));
        }
        self.sums.push((Node::leaf(lane), sums));
        for shard in 0..if is_last_lane { shards } else { 0 } {
            let updates = std::mem::take(&mut self.updates[shard]);
            for (lanes, part) in sum_subtrees(updates, self.lanes, &self.geometry, &mut self.free_buffers) {
                let sums = std::mem::take(&mut self.sums);
                self.send(comm, shard, (lanes, clock), sums, part)?;
            }
        }
        Ok(())
    }

    fn meet(&mut self, comm: &mut Comm, params: &mut Params, clock: u64, _: GatherTarget) -> Result<()> {
        if let Some(budget) = &mut self.budget {
            budget.reset(comm);
            let managed = &mut self.report.managed;
            [managed.budget_bytes, managed.used_bytes] = budget.totals;
        }
        if self.consistency == Consistency::LockStep {
            return Ok(()); // `next` reports the clock as reached only after all updates are applied.
        }
        // A reply to an earlier pull may be too stale. It is handled like any other, and the pull is
        // repeated.
        self.wait_until_fresh(comm, params, true, |_| clock)?;
        while self.views.iter().flatten().any(|view| view.is_pull_pending) {
            self.wait(comm, params, "replies to earlier pulls")?;
        }
        self.unconfirmed.iter_mut().for_each(Vec::clear);
        Ok(comm.barrier()?)
    }

    fn keep(&self, lane: usize) -> StrategyState<'_> {
        StrategyState {
            carries: self.error_feedback[lane - self.hosted.start].bytes().collect(),
            ..StrategyState::default()
        }
    }

    fn report(&self) -> &Report {
        &self.report
    }
}
