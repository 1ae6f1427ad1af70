//! Direct transfer of the item rows that a [sample](super::sampling) of the ratings refers to.
//!
//! A ring pass sends the whole item table to every worker, so its duration does not fall with more workers. A worker's
//! share of the sample and of the held-out ratings does. Once that share needs few rows, the worker fetches them from
//! the workers that hold them. The sample never changes, so the requests are sent once per placement.

use super::Sampling;
use crate::algorithm::TableAccess;
use crate::data::{Block, Contents};
use crate::strategy::StrategySpec;
use crate::strategy::index_set::IndexSet;
use crate::strategy::rotation::visiting_row_block;
use crate::table::{Replica, Storage, TableSpec};
use crate::train::state::TrainingState;
use crate::util::channel::EVALUATION_ROWS;
use crate::{Error, Result};
use dunlin_comm::collective::Op;
use dunlin_comm::{Buffer, Locality, Message};
use std::ops::Range;

/// The maximum fraction of the table that a worker may send or receive. Above it, a ring pass is about as fast and
/// needs less memory.
const MAX_FETCHED_FRACTION: f64 = 0.5;

/// The rows that the workers exchange for one sample, under one placement of the lanes.
pub(super) struct RowFetch {
    pub(super) table: usize,
    /// The rows that this worker needs, in ascending order.
    needed: Vec<u32>,
    /// The rows that each worker needs from this one.
    requests: Vec<Vec<u32>>,
}

impl RowFetch {
    /// Exchanges the requests. Returns `None` on all workers if a ring pass is necessary or better.
    ///
    /// # Blocking
    /// Waits for all workers.
    pub(super) fn plan(state: &mut TrainingState, sampling: Sampling) -> Result<Option<RowFetch>> {
        let Some(table) = fetchable_table(state) else { return Ok(None) };
        let table_rows = state.params.replicas[table].spec.rows;
        let needed = needed_rows(state, sampling, table_rows)?;
        for worker in 0..state.run.workers {
            let rows = &needed[positions(&needed, held_rows(state, worker))];
            state.comm.send(worker, EVALUATION_ROWS, Message::new(&(), Buffer::from(rows)))?;
        }
        let (held, mut requests) = (held_rows(state, state.comm.rank()), Vec::new());
        for worker in 0..state.run.workers {
            let message =
                state.comm.recv(EVALUATION_ROWS, Some(worker), "the rows that its evaluation needs")?;
            let rows: &[u32] = message.numbers(0, message.body.len() / size_of::<u32>())?;
            if !rows.is_sorted_by(u32::lt) || positions(rows, held.clone()).len() != rows.len() {
                return Err(message
                    .bad(format!("a request for rows that do not ascend within {held:?}"))
                    .into());
            }
            requests.push(rows.to_vec());
        }
        let mut max_rows = [needed.len().max(requests.iter().map(Vec::len).sum()) as f64];
        state.comm.all_reduce(&mut max_rows, Op::Max)?;
        Ok((max_rows[0] <= MAX_FETCHED_FRACTION * table_rows as f64).then_some(RowFetch {
            table,
            needed,
            requests,
        }))
    }

    /// Returns the current values of the needed rows, without padding. Call it at a synchronization point.
    ///
    /// # Blocking
    /// Waits for all workers.
    pub(super) fn fetch(&self, state: &mut TrainingState) -> Result<Vec<u8>> {
        self.send(state)?;
        let row_bytes = unpadded_bytes(&state.params.replicas[self.table].spec);
        let mut fetched = Vec::with_capacity(self.needed.len() * row_bytes);
        for worker in 0..state.run.workers {
            let rows = positions(&self.needed, held_rows(state, worker)).len();
            let message = state.comm.recv(EVALUATION_ROWS, Some(worker), "rows for the evaluation")?;
            if message.body.len() != rows * row_bytes {
                return Err(message.bad(format!("{rows} rows in {} bytes", message.body.len())).into());
            }
            fetched.extend_from_slice(message.body.bytes());
        }
        Ok(fetched)
    }

    fn send(&self, state: &mut TrainingState) -> Result<()> {
        let spec = &state.params.replicas[self.table].spec;
        let (stride, row_bytes) = (spec.bytes_per_row(), unpadded_bytes(spec));
        let held = state.clocks.hosted.clone().flat_map(|lane| state.strategy.keep(lane).rows);
        let held: Vec<_> = held.filter(|(table, ..)| *table == self.table).collect();
        // Each worker starts with another receiver, so that they do not all use the same link.
        for worker in (0..self.requests.len()).cycle().skip(state.comm.rank()).take(self.requests.len()) {
            let rows = &self.requests[worker];
            let (mut body, mut copied) = (Buffer::zeroed(rows.len() * row_bytes), 0);
            for (_, first, bytes) in &held {
                for position in positions(rows, *first..first + bytes.len() / stride) {
                    let row = &bytes[(rows[position] as usize - first) * stride..][..row_bytes];
                    body.bytes_mut()[position * row_bytes..][..row_bytes].copy_from_slice(row);
                    copied += 1;
                }
            }
            if copied != rows.len() {
                return Err(Error::Damaged(
                    "a row block is not on its home worker at a synchronization point".into(),
                ));
            }
            state.comm.send(worker, EVALUATION_ROWS, Message::new(&(), body))?;
        }
        Ok(())
    }

    /// Makes `replica` hold the row block `rows`. Only the `fetched` rows in it are valid.
    pub(super) fn load(&self, fetched: &[u8], rows: Range<usize>, replica: &mut Replica) {
        let spec = &replica.spec;
        let (stride, row_bytes) = (spec.bytes_per_row(), unpadded_bytes(spec));
        let mut buffer =
            std::mem::replace(&mut replica.values, Storage::zeroed(spec.element, 0)).into_buffer();
        buffer.resize(rows.len() * stride);
        for position in positions(&self.needed, rows.clone()) {
            let row = &mut buffer.bytes_mut()[(self.needed[position] as usize - rows.start) * stride..]
                [..row_bytes];
            row.copy_from_slice(&fetched[position * row_bytes..][..row_bytes]);
        }
        (replica.first, replica.values) = (rows.start, Storage::from_buffer(spec.element, buffer));
    }
}

/// Returns the item table, if fetching its rows can replace a ring pass over the network.
fn fetchable_table(state: &TrainingState) -> Option<usize> {
    let applies = state.run.strategy == StrategySpec::Rotation
        && state.is_partitioned()
        && state.algorithm.table_access() == TableAccess::RatedRows
        && state.run.workers > 1
        && state.comm.locality() != Locality::Threads
        && !state.run.has_memory_limit();
    let specs = state.algorithm.plan().tables.iter().enumerate();
    let mut tables = specs.filter(|(_, spec)| spec.saved && spec.axis.rotates()).map(|(table, _)| table);
    tables.next().filter(|_| applies && tables.next().is_none())
}

/// Returns the items of this worker's sample and held-out ratings, in ascending order.
fn needed_rows(state: &TrainingState, sampling: Sampling, table_rows: usize) -> Result<Vec<u32>> {
    let mut items = IndexSet::new(table_rows);
    let mut add = |block: &Block| {
        if let Contents::Ratings(ratings) = &block.contents {
            ratings.items.iter().for_each(|item| items.insert(*item as usize));
        }
    };
    for lane in &state.lanes {
        for index in 0..lane.blocks.len() {
            sampling.visit_training_block(state, (lane, index), &mut add)?;
        }
        for index in 0..lane.held_out.len() {
            add(&*lane.held_out.get(index)?);
        }
    }
    Ok(items.runs(0..table_rows).into_iter().flatten().map(|item| item as u32).collect())
}

/// Returns the rows that `worker` holds between two ring passes.
fn held_rows(state: &TrainingState, worker: usize) -> Range<usize> {
    let (lanes, row_blocks) = (state.clocks.hosting.lanes_of(worker), &state.plan.row_blocks);
    let rows = |lane, clock| &row_blocks[visiting_row_block(row_blocks.len(), state.run.lanes, lane, clock)];
    // A lane holds the row blocks of its next `per_lane` visits.
    let per_lane = (row_blocks.len() / state.run.lanes) as u64;
    rows(lanes.start, 0).start..rows(lanes.end - 1, per_lane - 1).end
}

/// Returns the positions of the ascending `rows` that lie in `range`.
fn positions(rows: &[u32], range: Range<usize>) -> Range<usize> {
    let position = |bound: usize| rows.partition_point(|row| (*row as usize) < bound);
    position(range.start)..position(range.end)
}

fn unpadded_bytes(spec: &TableSpec) -> usize {
    spec.width * spec.element.bytes()
}
