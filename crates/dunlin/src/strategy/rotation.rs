//! `rotation`: the rows of the rotating tables are split into row blocks that circulate around a ring of
//! lanes (DSGD, Gemulla et al. 2011; the word rotation of STRADS, Lee et al. 2014). With V lanes and m row
//! blocks per lane, there are R = m·V row blocks.
//!
//! At clock s, lane l holds row block (m·l + s) mod R and processes its data entries in the corresponding
//! columns. The block then moves to lane l − 1, which needs it at clock s + m. Every (data block, row block)
//! pair is thus visited once in R clocks, which make up one *ring pass*. No row is ever in two places,
//! nothing is copied, and m − 1 blocks per lane are in transit while one is processed. Row blocks are row
//! ranges with roughly equal numbers of entries.
//!
//! Between ranks that share memory, a block moves as a pointer. Otherwise it moves as one frame, or in pieces
//! if the receiver's data touches only part of it (`strategy/sparse_transfer.rs`). Counts are compressed.
//!
//! Tables with one row per training example stay with their lane. Tables on the `Whole` axis are merged once
//! per pass (`row_blocks/merged.rs`), and only they make lanes wait for each other at the end of a pass.
//! Unless ranks share memory, a lane runs at most two clocks ahead of its receiver
//! (`rotation/backpressure.rs`).
//!
//! The order in which lanes visit a block does not depend on their placement, so the same number of lanes
//! gives bitwise identical results.

mod backpressure;
mod receive;
mod sparse;
mod sync;
#[cfg(test)]
pub(super) mod tests;

pub use super::row_blocks::MakeRows;
use super::row_blocks::{copies::Copies, encode_rows, merged::MergedTables, rows_of};
use super::sparse_transfer::FeatureUsage;
use super::{GatherTarget, Lanes, Report, Strategy, StrategyState, Task};
use crate::codec::{Entry, Part};
use crate::placement::Placement;
pub use crate::rotation_limits::blocks_per_lane;
use crate::table::{Geometry, Params, Storage};
use crate::util::channel::ROTATION;
use crate::{Result, Sums};
use dunlin_comm::collective::Node;
use dunlin_comm::{Buffer, Comm, Message, Time};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// A message between workers. Empty `entries` mean unencoded rows
/// ([`unpack_counts`](crate::codec::unpack_counts)).
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Packet {
    /// A row block of `table`, or a piece of one, for the visit to `lane` at `clock`.
    Visit { lane: u32, clock: u64, table: u16, entries: Vec<Entry> },
    /// The updates of `lanes` to the merged tables in `pass`.
    Merge { pass: u64, lanes: Node, entries: Vec<Entry> },
    /// A copy of a row block of `table` after `clock` clocks.
    Copy { clock: u64, table: u16, row_block: u32, entries: Vec<Entry> },
    /// `lane` has completed `clock` clocks.
    ClockCompleted { lane: u32, clock: u64 },
}

/// A part of a row block.
#[derive(Clone, Debug)]
struct Piece {
    /// The sending worker.
    from: usize,
    /// Index of its table in `rotating`.
    slot: usize,
    body: Arc<Buffer>,
}

/// The per-worker state of the `rotation` strategy.
#[derive(Debug)]
pub struct Rotation {
    lanes: usize,
    hosted: Range<usize>,
    /// Number of clocks that each hosted lane has completed.
    clocks: Vec<u64>,
    placement: Placement,
    row_blocks: Vec<Range<usize>>,
    /// Row blocks per lane (m).
    per_lane: usize,
    rotating: Vec<usize>,
    merged: MergedTables,
    geometry: Vec<Geometry>,
    /// Local row blocks by the lane and clock of their visit, with one entry per rotating table once it has
    /// arrived.
    resident: BTreeMap<(usize, u64), Vec<Option<Storage>>>,
    /// The features that each worker touches, if sparse transfer is enabled.
    feature_usage: Option<FeatureUsage>,
    /// Received pieces of incomplete row blocks, by the clock of their visit.
    pieces: BTreeMap<u64, Vec<Piece>>,
    /// Copies of other workers' row blocks, for a synchronization point.
    copies: Copies,
    /// Whether no work has been done since the last synchronization point.
    is_synced: bool,
    /// Whether synchronization points leave it to [`Strategy::assemble`] to complete the tables.
    defers_assembly: bool,
    /// The number of workers, from rank 0, whose tables hold all current rows. Irrelevant if they are partitioned.
    assembled_workers: usize,
    /// Whether the rotating tables are partitioned.
    partitioned: bool,
    /// The last clock reported by the receiver of the first hosted lane; `None` if backpressure is disabled.
    receiver_clock: Option<u64>,
    report: Report,
}

/// Returns the index of the row block that visits `lane` at `clock`, in a ring of `lanes` lanes and `row_blocks` row blocks.
pub(crate) fn visiting_row_block(row_blocks: usize, lanes: usize, lane: usize, clock: u64) -> usize {
    (row_blocks / lanes.max(1) * lane + (clock % row_blocks as u64) as usize) % row_blocks
}

impl Rotation {
    /// Creates the strategy for lanes that have completed `clock` clocks.
    ///
    /// `row_blocks` holds [`blocks_per_lane`] x lanes row ranges. For partitioned tables, `partitioned`
    /// creates the requested rows; pass `None` if `params` holds the complete tables on every worker.
    pub fn new(
        params: &Params,
        lanes: &Lanes,
        row_blocks: Vec<Range<usize>>,
        clock: u64,
        mut partitioned: Option<MakeRows>,
    ) -> Result<Rotation> {
        let per_lane = row_blocks.len() / lanes.total.max(1);
        let passes = clock / row_blocks.len().max(1) as u64;
        let rotates = |table: &usize| params.replicas[*table].spec.axis.rotates();
        let mut rotation = Rotation {
            lanes: lanes.total,
            hosted: lanes.hosted.clone(),
            clocks: vec![clock; lanes.hosted.len()],
            placement: lanes.hosting.clone(),
            row_blocks,
            per_lane,
            geometry: params.geometry(),
            resident: BTreeMap::new(),
            feature_usage: None,
            pieces: BTreeMap::new(),
            rotating: (0..params.replicas.len()).filter(rotates).collect(),
            merged: MergedTables::new(params, lanes, (passes, 0), false),
            copies: Copies::default(),
            is_synced: true,
            defers_assembly: false,
            assembled_workers: lanes.hosting.workers(),
            partitioned: partitioned.is_some(),
            receiver_clock: None,
            report: Report::default(),
        };
        for (lane, clock) in rotation.upcoming_visits(clock) {
            let rows = rotation.row_blocks[rotation.row_block(lane, clock)].clone();
            let make = |table: &usize| rows_of(params, &mut partitioned, *table, rows.clone()).map(Some);
            let resident = rotation.rotating.iter().map(make);
            let resident = resident.collect::<Result<_>>()?;
            rotation.resident.insert((lane, clock), resident);
        }
        Ok(rotation)
    }

    /// Sets whether the tables are completed only on request. All workers must pass the same value.
    pub(crate) fn with_deferred_assembly(self, defers_assembly: bool) -> Rotation {
        Rotation { defers_assembly, ..self }
    }

    /// Returns the row block that visits `lane` at `clock`.
    fn row_block(&self, lane: usize, clock: u64) -> usize {
        visiting_row_block(self.row_blocks.len(), self.lanes, lane, clock)
    }

    /// Returns the visits of hosted lanes whose row blocks are present or in transit at `clock`.
    fn upcoming_visits(&self, clock: u64) -> Vec<(usize, u64)> {
        let upcoming_clocks = clock..clock + self.per_lane as u64;
        self.hosted.clone().flat_map(|lane| upcoming_clocks.clone().map(move |clock| (lane, clock))).collect()
    }

    /// Returns all workers except `rank`.
    fn other_workers(&self, rank: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.placement.workers()).filter(move |worker| *worker != rank)
    }

    fn is_resident(&self, lane: usize, clock: u64) -> bool {
        self.resident.get(&(lane, clock)).is_some_and(|tables| tables.iter().all(Option::is_some))
    }

    fn pass_of(&self, clock: u64) -> u64 {
        clock / self.row_blocks.len() as u64
    }

    /// Returns the least advanced lane that can proceed, and its clock.
    fn next_runnable(&self, lanes: &Lanes, until: u64) -> Option<(usize, u64)> {
        let clocks = lanes.hosted.clone().zip(lanes.clocks.iter().copied());
        clocks
            .filter(|(lane, clock)| {
                let is_merged = self.merged.allows_pass(self.pass_of(*clock));
                *clock < until && is_merged && self.is_resident(*lane, *clock) && self.has_room(*lane, *clock)
            })
            .min_by_key(|(lane, clock)| (*clock, *lane))
    }

    fn begin_visit(&mut self, params: &mut Params, lane: usize, clock: u64) {
        (self.is_synced, self.assembled_workers) = (false, 0);
        let row_block = self.row_block(lane, clock);
        let resident = self.resident.remove(&(lane, clock)).unwrap_or_default();
        for (table, values) in self.rotating.iter().zip(resident) {
            let replica = &mut params.replicas[*table];
            replica.first = self.row_blocks[row_block].start;
            values.into_iter().for_each(|values| replica.values = values);
        }
        let pass = self.pass_of(clock);
        self.merged.open_view(params, lane, pass, None);
        self.merged.swap_view(params, lane, pass);
    }

    /// Forwards the row block that visited `lane` at `clock` to the next lane.
    fn forward(&mut self, comm: &mut Comm, params: &mut Params, lane: usize, clock: u64) -> Result<()> {
        let next = self.receiver(lane);
        let next_clock = clock + self.per_lane as u64;
        for (slot, table) in self.rotating.clone().into_iter().enumerate() {
            let replica = &mut params.replicas[table];
            let empty = Storage::zeroed(replica.spec.element, 0);
            let values = std::mem::replace(&mut replica.values, empty);
            if self.hosted.contains(&next) {
                self.store_row_block(next, next_clock, slot, values);
                continue;
            }
            self.report.update_bytes[0] += values.bytes().len() as u64;
            match self.feature_usage {
                None => self.send(comm, next, next_clock, slot, values.into_buffer().into())?,
                Some(_) => self.send_pieces(comm, (lane, clock), slot, &values)?,
            }
        }
        Ok(())
    }

    /// Sends rows of rotating table `slot` for a visit to another worker's `lane`.
    fn send(
        &mut self,
        comm: &mut Comm,
        lane: usize,
        clock: u64,
        slot: usize,
        numbers: Arc<Buffer>,
    ) -> Result<()> {
        let table = self.rotating[slot];
        let Part { entries, body } = encode_rows(comm, self.geometry[table].element, numbers);
        self.report.update_bytes[1] += body.len() as u64;
        let header = Packet::Visit { lane: lane as u32, clock, table: table as u16, entries };
        Ok(comm.send(self.placement.owner(lane), ROTATION, Message::shared(&header, body))?)
    }

    fn store_row_block(&mut self, lane: usize, clock: u64, slot: usize, values: Storage) {
        let count = self.rotating.len();
        let tables = self.resident.entry((lane, clock)).or_insert_with(|| (0..count).map(|_| None).collect());
        tables[slot] = Some(values);
    }

    /// Records that `lane` has finished a pass. Once all hosted lanes have, sends their merged-table updates
    /// to the other workers.
    fn end_pass(&mut self, comm: &mut Comm, params: &mut Params, lane: usize, pass: u64) -> Result<()> {
        for (lanes, part) in self.merged.end_pass(params, &self.geometry, lane, pass) {
            let header = Packet::Merge { pass, lanes, entries: part.entries.clone() };
            for worker in self.other_workers(comm.rank()) {
                comm.send(worker, ROTATION, Message::shared(&header, part.body.clone()))?;
            }
        }
        self.merged.merge(params, &self.geometry, &mut self.report);
        Ok(())
    }

    /// Waits for the next message and handles it.
    fn wait(&mut self, comm: &mut Comm, params: &mut Params, description: &str) -> Result<()> {
        let start = comm.now();
        let message = comm.recv(ROTATION, None, description);
        self.report.blocked_seconds += comm.now().since(start).as_secs_f64();
        self.handle_message(message?, params)
    }

    /// Describes what the least advanced lane is waiting for.
    fn describe_wait(&self, lanes: &Lanes) -> String {
        let Some((lane, clock)) = lanes.slowest() else { return "nothing".into() };
        if !self.is_resident(lane, clock) {
            return self.describe_visit(lane, clock);
        }
        match self.has_room(lane, clock) {
            true => self.merged.describe_wait(),
            false => self.describe_backpressure(lane, clock),
        }
    }

    /// Describes the wait for the visit to `lane` at `clock`.
    fn describe_visit(&self, lane: usize, clock: u64) -> String {
        let from = (lane + 1) % self.lanes;
        let (row_block, worker) = (self.row_block(lane, clock), self.placement.owner(from));
        match self.missing_sender(lane, clock) {
            Some(worker) => format!(
                "a piece of row block {row_block} for lane {lane} at clock {clock}, from rank {worker}"
            ),
            None => format!(
                "row block {row_block} for lane {lane} at clock {clock}, from lane {from} on rank {worker}"
            ),
        }
    }
}

impl Strategy for Rotation {
    fn next(&mut self, comm: &mut Comm, params: &mut Params, lanes: &Lanes, until: u64) -> Result<Task> {
        loop {
            comm.poll()?;
            while let Some(message) = comm.recv_deadline(ROTATION, None, Time(0))? {
                self.handle_message(message, params)?;
            }
            self.assemble_pieces(1);
            if let Some((lane, clock)) = self.next_runnable(lanes, until) {
                self.begin_visit(params, lane, clock);
                return Ok(Task::Work { lane, row_block: self.row_block(lane, clock), clock, visit: None });
            }
            if lanes.clocks.iter().all(|clock| *clock >= until) {
                return Ok(Task::Reached);
            }
            let description = self.describe_wait(lanes);
            self.wait(comm, params, &description)?;
        }
    }

    fn wrote(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        lane: usize,
        clock: u64,
        clock_sums: Option<Sums>,
    ) -> Result<()> {
        if clock_sums.is_none() {
            return Ok(());
        }
        self.forward(comm, params, lane, clock)?;
        self.clocks[lane - self.hosted.start] = clock + 1;
        self.report_clock(comm, lane, clock + 1)?;
        let pass = self.pass_of(clock);
        self.merged.swap_view(params, lane, pass);
        match self.pass_of(clock + 1) > pass {
            true => self.end_pass(comm, params, lane, pass),
            false => Ok(()),
        }
    }

    fn meet(&mut self, comm: &mut Comm, params: &mut Params, clock: u64, target: GatherTarget) -> Result<()> {
        match target {
            GatherTarget::Everywhere => self.synchronize(comm, params, clock),
            GatherTarget::Rank0 if self.partitioned => self.gather(comm, params, clock, 0..1),
            GatherTarget::Rank0 => Ok(()),
        }
    }

    fn assemble(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        clock: u64,
        target: GatherTarget,
    ) -> Result<()> {
        if self.partitioned { Ok(()) } else { self.complete_tables(comm, params, clock, target) }
    }

    fn visit_resident_rows(
        &mut self,
        lane: usize,
        params: &mut Params,
        visit: &mut dyn FnMut(&Params, Range<usize>),
    ) {
        let clock = self.clocks[lane - self.hosted.start];
        for clock in clock..clock + self.per_lane as u64 {
            let rows = self.row_blocks[self.row_block(lane, clock)].clone();
            let Some(resident) = self.resident.get_mut(&(lane, clock)) else { continue };
            let mut first_rows = vec![rows.start; resident.len()];
            let mut swap = |params: &mut Params| {
                for ((table, values), first) in
                    self.rotating.iter().zip(resident.iter_mut().flatten()).zip(&mut first_rows)
                {
                    std::mem::swap(&mut params.replicas[*table].values, values);
                    std::mem::swap(&mut params.replicas[*table].first, first);
                }
            };
            swap(params);
            visit(params, rows);
            swap(params);
        }
    }

    fn keep(&self, lane: usize) -> StrategyState<'_> {
        StrategyState { rows: self.rows_of(lane), ..StrategyState::default() }
    }

    fn report(&self) -> &Report {
        &self.report
    }
}
