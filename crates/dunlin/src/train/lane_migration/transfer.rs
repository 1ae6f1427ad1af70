//! Sending and receiving a migrating lane.
//!
//! ```text
//! old owner ── chunk, chunk, ... End ──▶ new owner
//!           ◀── Ack, Ack, ... ──             under a memory limit, one per chunk
//! ```
//! A chunk is a part of the lane's state or one *cell* of its data. A cell is the part of a data block whose
//! columns belong to one row block, or the whole block if the data is not split. Chunks larger than
//! [`MAX_MESSAGE_BYTES`] span several messages. Under a memory limit at most [`MAX_IN_FLIGHT`] chunks are in
//! flight, regardless of the lane's size; otherwise all are sent at once.

use crate::data::{Block, BlockStore};
use crate::model::LocalState;
use crate::placement::share;
use crate::strategy::async_rotation::order;
use crate::table::Axis;
use crate::train::block_cache::{BlockCache, Blocks};
use crate::train::lane::Lane;
use crate::train::lane_state::{LaneSerializer, Part};
use crate::train::load_balancer::LaneLoad;
use crate::train::state::TrainingState;
use crate::util::channel::MIGRATION;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::rc::Rc;

/// Maximum message size in bytes, well below the frame limit.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// Maximum number of unacknowledged chunks under a memory limit.
const MAX_IN_FLIGHT: usize = 2;

/// The kind of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Chunk {
    /// The next part of the lane's state.
    State(Part),
    /// The next cell of its training blocks.
    Train,
    /// The next cell of its held-out blocks.
    HeldOut,
    /// The lane's recorded row-block visits.
    Visits,
    /// The end of the transfer.
    End,
    /// The acknowledgment of a chunk.
    Ack,
}

/// The header of a transfer message.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Header {
    lane: u32,
    chunk: Chunk,
    /// Whether the chunk continues in the next message.
    has_more: bool,
}

/// One end of a lane transfer.
struct LaneTransfer {
    lane: usize,
    peer: usize,
    /// Whether every chunk is acknowledged.
    has_memory_limit: bool,
    /// Number of unacknowledged chunks.
    unacknowledged: usize,
}

impl LaneTransfer {
    /// Starts a transfer of `lane` to or from worker `peer`. Both ends must agree on `has_memory_limit`.
    fn new(lane: usize, peer: usize, has_memory_limit: bool) -> LaneTransfer {
        LaneTransfer { lane, peer, has_memory_limit, unacknowledged: 0 }
    }

    /// Sends a chunk.
    ///
    /// # Blocking
    /// Under a memory limit, waits until the peer has acknowledged earlier chunks.
    fn send(&mut self, comm: &mut Comm, chunk: Chunk, bytes: &[u8]) -> Result<()> {
        while self.unacknowledged >= MAX_IN_FLIGHT {
            self.wait_for_ack(comm)?;
        }
        let parts = bytes.len().div_ceil(MAX_MESSAGE_BYTES).max(1);
        for part in 0..parts {
            let range = part * MAX_MESSAGE_BYTES..bytes.len().min((part + 1) * MAX_MESSAGE_BYTES);
            let header = Header { lane: self.lane as u32, chunk, has_more: part + 1 < parts };
            comm.send(self.peer, MIGRATION, Message::new(&header, Buffer::from(&bytes[range])))?;
        }
        self.unacknowledged += usize::from(self.has_memory_limit);
        Ok(())
    }

    /// Ends the transfer and, under a memory limit, waits for all acknowledgments.
    fn end(mut self, comm: &mut Comm) -> Result<()> {
        self.send(comm, Chunk::End, &[])?;
        while self.unacknowledged > 0 {
            self.wait_for_ack(comm)?;
        }
        Ok(())
    }

    fn wait_for_ack(&mut self, comm: &mut Comm) -> Result<()> {
        let description = format!("acknowledgment of migrating lane {}", self.lane);
        let message = comm.recv(MIGRATION, Some(self.peer), &description)?;
        let Header { lane, chunk, .. } = message.head()?;
        if (lane as usize, chunk) != (self.lane, Chunk::Ack) {
            return Err(message.bad(format!("{chunk:?} of lane {lane} instead of an acknowledgment")).into());
        }
        self.unacknowledged -= 1;
        Ok(())
    }

    /// Receives the next complete chunk.
    ///
    /// # Blocking
    /// Waits for the peer.
    fn receive(&mut self, comm: &mut Comm) -> Result<(Message, Chunk)> {
        let description = format!("migrating lane {}", self.lane);
        let mut bytes: Option<Buffer> = None;
        loop {
            let mut message = comm.recv(MIGRATION, Some(self.peer), &description)?;
            let Header { lane, chunk, has_more } = message.head()?;
            if lane as usize != self.lane {
                let expected = self.lane;
                let description = format!("a chunk of lane {lane} instead of lane {expected}");
                return Err(message.bad(description).into());
            }
            match (&mut bytes, has_more) {
                (None, false) => {}
                (None, true) => bytes = Some(Buffer::from(message.body.bytes())),
                (Some(bytes), _) => drop(bytes.extend(message.body.bytes())),
            }
            if has_more {
                continue;
            }
            if let Some(bytes) = bytes.take() {
                message.body = bytes.into();
            }
            if self.has_memory_limit {
                let header = Header { lane, chunk: Chunk::Ack, has_more: false };
                comm.send(self.peer, MIGRATION, Message::new(&header, Buffer::new()))?;
            }
            return Ok((message, chunk));
        }
    }
}

/// A partially received lane.
struct IncomingLane {
    number: usize,
    /// The expected block IDs.
    expected: Range<usize>,
    /// Cells per training block and per held-out block.
    cells: [usize; 2],
    locals: Vec<Option<LocalState>>,
    /// The received training cells. If their contents are in `store`, these hold only the IDs and row ranges.
    train: Vec<Block>,
    held_out: Vec<Block>,
    store: Option<BlockStore>,
}

impl IncomingLane {
    fn add_block(&mut self, block: Block, is_held_out: bool) -> Result<()> {
        let stored = match &mut self.store {
            None => block,
            Some(store) => {
                store.push(&block)?;
                store.stub(store.len() - 1).clone()
            }
        };
        if is_held_out { &mut self.held_out } else { &mut self.train }.push(stored);
        Ok(())
    }

    /// Returns the lane, or a description of what is missing.
    fn into_lane(self) -> std::result::Result<Lane, String> {
        let IncomingLane { number, expected, cells: [cells, held_out_cells], locals, train, held_out, store } =
            self;
        let ids = train.iter().step_by(cells).map(|block| block.id as usize);
        if !ids.eq(expected.clone())
            || train.len() != expected.len() * cells
            || locals.len() != expected.len()
        {
            let count = train.len();
            return Err(format!("lane {number} with {count} cells that do not match blocks {expected:?}"));
        }
        let rows =
            train.first().map_or(0, |block| block.first_row)..train.last().map_or(0, |block| block.end_row);
        let (blocks, held_out) = match store {
            None => (Blocks::Memory(train), Blocks::Memory(held_out)),
            Some(store) => {
                let (middle, end) = (train.len(), store.len());
                let cache = Rc::new(BlockCache::new(store));
                (Blocks::Disk(Rc::clone(&cache), 0..middle), Blocks::Disk(cache, middle..end))
            }
        };
        Ok(Lane { number, blocks, cells, locals, held_out, held_out_cells, rows, load: LaneLoad::default() })
    }
}

/// Sends `lane` with its state, data and recorded visits to worker `to`.
pub(super) fn send_lane(state: &mut TrainingState, lane: Lane, to: usize) -> Result<()> {
    let lane_id = lane.number;
    let mut transfer = LaneTransfer::new(lane_id, to, state.run.has_memory_limit());
    let serializer = LaneSerializer::new(&*state.algorithm, &state.params, &*state.strategy);
    serializer.visit_parts(&lane, &mut |part, bytes| transfer.send(state.comm, Chunk::State(part), bytes))?;
    for (blocks, chunk) in [(&lane.blocks, Chunk::Train), (&lane.held_out, Chunk::HeldOut)] {
        blocks.prefetch(std::iter::empty());
        for index in 0..blocks.len() {
            let bytes = dunlin_params::blocks::serialize(&*blocks.get(index)?).map_err(|error| {
                Error::Damaged(format!("cannot serialize lane {lane_id} for migration: {error}"))
            })?;
            transfer.send(state.comm, chunk, &bytes)?;
        }
    }
    let (remaining, departing): (Vec<_>, Vec<_>) =
        std::mem::take(&mut state.visits).into_iter().partition(|visit| visit.lane != lane_id);
    state.visits = remaining;
    transfer.send(state.comm, Chunk::Visits, order::to_message(&departing).body.bytes())?;
    transfer.end(state.comm)
}

/// Receives the lane with index `lane_id` from worker `from`. Each of its training blocks has `cells` cells,
/// and each held-out block has `held_out_cells`. Under a memory limit, the cells are written to a per-lane
/// file as they arrive.
pub(super) fn receive_lane(
    state: &mut TrainingState,
    lane_id: usize,
    from: usize,
    (cells, held_out_cells): (usize, usize),
) -> Result<Lane> {
    let mut transfer = LaneTransfer::new(lane_id, from, state.run.has_memory_limit());
    let expected = share(state.source.blocks(), state.run.lanes, lane_id);
    let mut lane = IncomingLane {
        number: lane_id,
        expected,
        cells: [cells, held_out_cells],
        locals: Vec::new(),
        train: Vec::new(),
        held_out: Vec::new(),
        store: state.source.pool.new_store()?,
    };
    loop {
        let (message, chunk) = transfer.receive(state.comm)?;
        match chunk {
            Chunk::State(Part::Local { .. }) if lane.locals.len() < lane.expected.len() => {
                let local = state.algorithm.deserialize_local(message.body.bytes());
                let invalid =
                    || message.bad(format!("a local state of lane {lane_id} that does not match this model"));
                lane.locals.push(local.ok_or_else(invalid)?);
            }
            Chunk::Train if lane.train.len() < lane.expected.len() * cells && lane.held_out.is_empty() => {
                let block = decode_block(state, &message, lane.train.len() % cells, cells, false)?;
                lane.add_block(block, false)?;
            }
            Chunk::HeldOut => {
                let block = decode_block(
                    state,
                    &message,
                    lane.held_out.len() % held_out_cells,
                    held_out_cells,
                    true,
                )?;
                lane.add_block(block, true)?;
            }
            Chunk::State(Part::Rows { table, first }) => store_rows(state, &message, table, first)?,
            Chunk::State(Part::Residuals { table }) => {
                let residuals = state.restored.lane_tables.entry(lane_id).or_default();
                residuals.push((table, message.body.bytes().to_vec()));
            }
            Chunk::Visits => state.visits.extend(order::from_body(&message)?),
            Chunk::End => return Ok(lane.into_lane().map_err(|description| message.bad(description))?),
            Chunk::State(Part::Local { .. }) | Chunk::Train | Chunk::Ack => {
                return Err(message
                    .bad(format!("an unexpected extra part of lane {lane_id}: {chunk:?}"))
                    .into());
            }
        }
    }
}

/// Decodes and validates one cell of a block.
fn decode_block(
    state: &TrainingState,
    message: &Message,
    cell: usize,
    cells: usize,
    is_held_out: bool,
) -> Result<Block> {
    let block: Block = dunlin_params::blocks::deserialize(message.body.bytes())
        .map_err(|e| message.bad(format!("an invalid data block: {e}")))?;
    let shape = &state.source.shape;
    let columns = if cells > 1 { state.plan.row_blocks[cell].clone() } else { 0..shape.columns };
    match block.validation_error(shape, &columns, is_held_out) {
        None => Ok(block),
        Some(problem) => Err(message.bad(problem).into()),
    }
}

/// Stores received rows of a per-example or partitioned table.
fn store_rows(state: &mut TrainingState, message: &Message, table: u16, first: u64) -> Result<()> {
    let (table, first, bytes) = (usize::from(table), first as usize, message.body.bytes());
    let is_valid = match state.params.replicas.get_mut(table) {
        Some(replica) if replica.spec.axis == Axis::Example => replica.set_row_bytes(first, bytes),
        Some(replica) if replica.spec.axis.rotates() => {
            let row_block = state.plan.row_blocks.iter().find(|rows| rows.start == first && !rows.is_empty());
            row_block.is_some_and(|rows| rows.len() * replica.spec.bytes_per_row() == bytes.len())
                && state.restored.rows.insert((table, first), bytes.to_vec()).is_none()
        }
        _ => false,
    };
    match is_valid {
        true => Ok(()),
        false => Err(message.bad(format!("rows starting at {first} that do not fit table {table}")).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_comm::cluster::run_sim;
    use dunlin_comm::{SimConfig, Time};
    use std::time::Duration;

    const LOCAL: Chunk = Chunk::State(Part::Local { block: 2 });
    const ROWS: Chunk = Chunk::State(Part::Rows { table: 3, first: 40 });
    const CHUNKS: [Chunk; 5] = [LOCAL, Chunk::Train, Chunk::HeldOut, ROWS, Chunk::Visits];

    fn bytes(number: usize) -> Vec<u8> {
        (0..number * 37 % 500).map(|index| (index * number) as u8).collect()
    }

    /// Under a memory limit, only a few chunks are in flight to a slow receiver, and all of them arrive.
    #[test]
    fn chunks_arrive_in_order_with_backpressure() {
        for has_memory_limit in [false, true] {
            let body = |comm: &mut Comm| -> dunlin_comm::Result<(Time, usize)> {
                let mut transfer = LaneTransfer::new(7, 1 - comm.rank(), has_memory_limit);
                if comm.rank() == 0 {
                    let mut max_in_flight = 0;
                    for number in 0..60 {
                        transfer.send(comm, CHUNKS[number % 5], &bytes(number))?;
                        max_in_flight = max_in_flight.max(transfer.unacknowledged);
                    }
                    transfer.end(comm)?;
                    return Ok((comm.now(), max_in_flight));
                }
                for number in 0..60 {
                    comm.pause(Duration::from_millis(100));
                    let (message, chunk) = transfer.receive(comm)?;
                    assert_eq!((message.body.bytes(), chunk), (&bytes(number)[..], CHUNKS[number % 5]));
                }
                assert_eq!(transfer.receive(comm)?.1, Chunk::End);
                Ok((comm.now(), 0))
            };
            let ends = run_sim(&SimConfig::new(2, 5), body).0.unwrap();
            let [(sent, max_in_flight), (received, _)] = ends[..] else { panic!("two ranks") };
            let seconds = [sent, received].map(|end| end.since(Time(0)).as_secs_f64());
            match has_memory_limit {
                true => assert!(
                    max_in_flight == MAX_IN_FLIGHT && seconds[0] > 5.9,
                    "{max_in_flight} in flight, {seconds:?}"
                ),
                false => assert!(seconds[0] < 1.0 && seconds[1] > 5.9, "{seconds:?}"),
            }
        }
    }

    #[test]
    fn chunk_in_place_of_acknowledgment_is_rejected() {
        let body = |comm: &mut Comm| -> dunlin_comm::Result<()> {
            let mut transfer = LaneTransfer::new(7, 1 - comm.rank(), true);
            Ok((0..9).try_for_each(|number| transfer.send(comm, LOCAL, &bytes(number)))?)
        };
        let error = run_sim(&SimConfig::new(2, 5), body).0.unwrap_err().to_string();
        assert!(error.contains("of lane 7 instead of an acknowledgment"), "{error}");
    }
}
