//! Direct transfer of the table rows that an evaluation reads: the items of a [sample](super::sampling) of the ratings, or
//! the words of held-out documents.
//!
//! A ring pass or the assembly of a table sends all of it to every worker, so its duration does not fall with more
//! workers. A worker's share of the evaluated data does. Once that share needs few rows, the worker fetches them from
//! the workers that hold them. The data never changes, so the requests are sent once per placement.

use super::{Coverage, Sampling};
use crate::algorithm::TableAccess;
use crate::codec::{Part, unpack_counts};
use crate::data::Block;
use crate::strategy::StrategySpec;
use crate::strategy::index_set::IndexSet;
use crate::strategy::rotation::visiting_row_block;
use crate::strategy::row_blocks::encode_rows;
use crate::table::{Storage, TableSpec};
use crate::train::state::TrainingState;
use crate::util::channel::EVALUATION_ROWS;
use crate::{Error, Result};
use dunlin_comm::collective::Op;
use dunlin_comm::{Buffer, Locality, Message};
use std::mem::{replace, take};
use std::ops::Range;

/// The maximum fraction of the table that a worker may send or receive. Above it, sending the whole table is
/// about as fast and needs less memory.
const MAX_FETCHED_FRACTION: f64 = 0.5;

/// The rows that the workers exchange for one sample, under one placement of the lanes.
pub(super) struct RowFetch {
    pub(super) table: usize,
    /// The rows that this worker needs, in ascending order.
    needed: Vec<u32>,
    /// The rows that each worker needs from this one.
    requests: Vec<Vec<u32>>,
    /// The memory for [`RowFetch::with_rows`]. It is kept between evaluations, because zeroing it can take longer than they do.
    buffer: Buffer,
}

impl RowFetch {
    /// Exchanges the requests. Returns `None` on all workers if sending the whole table is necessary or better.
    ///
    /// # Blocking
    /// Waits for all workers.
    pub(super) fn plan(state: &mut TrainingState, sampling: Sampling) -> Result<Option<RowFetch>> {
        let Some(table) = fetchable_table(state, sampling) else { return Ok(None) };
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
        let is_worthwhile = max_rows[0] <= MAX_FETCHED_FRACTION * table_rows as f64;
        Ok(is_worthwhile.then_some(RowFetch { table, needed, requests, buffer: Buffer::new() }))
    }

    /// Returns the current values of the needed rows, without padding. Call it at a synchronization point.
    ///
    /// # Blocking
    /// Waits for all workers.
    pub(super) fn fetch(&self, state: &mut TrainingState) -> Result<Vec<u8>> {
        self.send(state)?;
        let spec = &state.params.replicas[self.table].spec;
        let (element, row_bytes) = (spec.element, unpadded_bytes(spec));
        let mut fetched = Vec::with_capacity(self.needed.len() * row_bytes);
        for worker in 0..state.run.workers {
            let bytes = positions(&self.needed, held_rows(state, worker)).len() * row_bytes;
            let description = "rows for the evaluation";
            let mut message = state.comm.recv(EVALUATION_ROWS, Some(worker), description)?;
            let entries = message.head()?;
            fetched.extend_from_slice(
                unpack_counts(&mut message, entries, element, bytes, description)?.bytes(),
            );
        }
        Ok(fetched)
    }

    fn send(&self, state: &mut TrainingState) -> Result<()> {
        let spec = &state.params.replicas[self.table].spec;
        let (element, stride, row_bytes) = (spec.element, spec.bytes_per_row(), unpadded_bytes(spec));
        // Each worker starts with another receiver, so that they do not all use the same link.
        for worker in (0..self.requests.len()).cycle().skip(state.comm.rank()).take(self.requests.len()) {
            let rows = &self.requests[worker];
            let (mut body, mut copied) = (Buffer::zeroed(rows.len() * row_bytes), 0);
            for lane in state.clocks.hosted.clone() {
                state.strategy.visit_resident_rows(lane, &mut state.params, &mut |params, held| {
                    let bytes = params.replicas[self.table].values.bytes();
                    for position in positions(rows, held.clone()) {
                        let row = &bytes[(rows[position] as usize - held.start) * stride..][..row_bytes];
                        body.bytes_mut()[position * row_bytes..][..row_bytes].copy_from_slice(row);
                        copied += 1;
                    }
                });
            }
            if copied != rows.len() {
                return Err(Error::Damaged(
                    "a row block is not on its home worker at a synchronization point".into(),
                ));
            }
            let Part { entries, body } = encode_rows(state.comm, element, body.into());
            state.comm.send(worker, EVALUATION_ROWS, Message::shared(&entries, body))?;
        }
        Ok(())
    }

    /// Calls `evaluate` while the table holds the `rows`, of which only the `fetched` ones are valid.
    pub(super) fn with_rows<T>(
        &mut self,
        state: &mut TrainingState,
        fetched: &[u8],
        rows: Range<usize>,
        evaluate: impl FnOnce(&TrainingState) -> T,
    ) -> T {
        let replica = &mut state.params.replicas[self.table];
        let (stride, row_bytes) = (replica.spec.bytes_per_row(), unpadded_bytes(&replica.spec));
        self.buffer.clear(); // Growing would copy the old rows.
        self.buffer.resize(rows.len() * stride);
        for position in positions(&self.needed, rows.clone()) {
            let start = (self.needed[position] as usize - rows.start) * stride;
            self.buffer.bytes_mut()[start..][..row_bytes]
                .copy_from_slice(&fetched[position * row_bytes..][..row_bytes]);
        }
        let values = Storage::from_buffer(replica.spec.element, take(&mut self.buffer));
        let (first, values) = (replace(&mut replica.first, rows.start), replace(&mut replica.values, values));
        let result = evaluate(state);
        let replica = &mut state.params.replicas[self.table];
        (replica.first, self.buffer) = (first, replace(&mut replica.values, values).into_buffer());
        result
    }
}

/// Returns the table whose rows an evaluation with this `sampling` can fetch.
fn fetchable_table(state: &TrainingState, sampling: Sampling) -> Option<usize> {
    let (run, algorithm) = (state.run, &state.algorithm);
    let reads_few_rows = match state.is_partitioned() {
        // Threads pass pointers around the ring, which is faster than copying rows.
        true => {
            algorithm.table_access() == TableAccess::RatedRows
                && matches!(sampling.train, Coverage::Stride(_))
                && run.workers > 1
                && state.comm.locality() != Locality::Threads
        }
        false => {
            run.rotates()
                && algorithm.measures_rows()
                && algorithm.plan().keeps_to_its_features
                && state.source.pool.has_held_out()
        }
    };
    let applies = reads_few_rows && run.strategy == StrategySpec::Rotation && !run.has_memory_limit();
    let specs = algorithm.plan().tables.iter().enumerate();
    let mut tables = specs.filter(|(_, spec)| spec.saved && spec.axis.rotates()).map(|(table, _)| table);
    tables.next().filter(|_| applies && tables.next().is_none())
}

/// Returns the rows that this worker's part of an evaluation reads, in ascending order.
fn needed_rows(state: &TrainingState, sampling: Sampling, table_rows: usize) -> Result<Vec<u32>> {
    let mut rows = IndexSet::new(table_rows);
    let mut add = |block: &Block| rows.insert_features_of(block, table_rows);
    for lane in &state.lanes {
        if !state.algorithm.measures_rows() {
            for index in 0..lane.blocks.len() {
                sampling.visit_training_block(state, (lane, index), &mut add)?;
            }
        }
        for index in 0..lane.held_out.len() {
            add(&sampling.apply_to_held_out(&*lane.held_out.get(index)?));
        }
    }
    Ok(rows.runs(0..table_rows).into_iter().flatten().map(|row| row as u32).collect())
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
