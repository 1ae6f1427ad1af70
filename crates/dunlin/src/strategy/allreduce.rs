//! `allreduce`: every worker holds all tables. Once per clock, the updates of all lanes are summed along the
//! lane tree and every worker applies the same sum.
//!
//! The size of the updates decides how they are summed (`Reduction`). All methods give bitwise identical results.

use super::ps::place_shards;
use super::{GatherTarget, Lanes, Report, Strategy, Task};
use crate::codec::update::AfterExtraction;
use crate::codec::{Entry, Part, sum_subtrees};
use crate::table::{Axis, Geometry, Params, shard_of};
use crate::{Result, Sums};
use dunlin_comm::collective::{Node, TreeReducer};
use dunlin_comm::{Buffer, Comm, Message};
use dunlin_params::arithmetic::all_reduce_table;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The per-worker state of the `allreduce` strategy.
#[derive(Debug)]
pub struct AllReduce {
    geometry: Vec<Geometry>,
    lanes: usize,
    workers: usize,
    hosted: usize,
    /// Updates of the hosted lanes in the current clock. They are split in the same way as for
    /// parameter-server shards, so that no part is too large for a message.
    updates: Vec<Vec<(Node, Part)>>,
    free_buffers: Vec<Buffer>,
    /// This worker's last sum of [`Reduction::Scatter`]. It can be reused once the others have received it.
    shard_body: Option<Arc<Buffer>>,
    sums: Vec<(Node, Sums)>,
    reduced_clocks: u64,
    report: Report,
}

impl AllReduce {
    /// Creates the strategy for lanes that have completed `clock` clocks.
    pub fn new(params: &Params, lanes: &Lanes, clock: u64) -> AllReduce {
        AllReduce {
            geometry: params.geometry(),
            lanes: lanes.total,
            workers: lanes.hosting.workers(),
            hosted: lanes.hosted.len(),
            updates: vec![Vec::new(); place_shards(params, 0..1).len()],
            free_buffers: Vec::new(),
            shard_body: None,
            sums: Vec::new(),
            reduced_clocks: clock,
            report: Report::default(),
        }
    }

    /// Applies the updates of all lanes to this worker's tables, and returns the total of the model's sums.
    fn reduce(&mut self, comm: &mut Comm, params: &mut Params) -> Result<Sums> {
        let mut groups = Vec::new();
        for updates in &mut self.updates {
            let updates = std::mem::take(updates);
            groups.push(sum_subtrees(updates, self.lanes, &self.geometry, &mut self.free_buffers));
        }
        // This worker's counters: the size of its updates in bytes, followed by one flag per table that is 1
        // if the table was updated.
        let mut counters = vec![0; 1 + self.geometry.len()];
        for (_, part) in groups.iter().flatten() {
            counters[0] += part.body.len() as u64;
            part.entries.iter().for_each(|entry| counters[1 + usize::from(entry.table)] = 1);
        }
        let (sums, totals) = gather_sums(comm, self.lanes, &(std::mem::take(&mut self.sums), counters))?;
        let (geometry, workers) = (&self.geometry, self.workers);
        match Reduction::choose(totals[0], dense_bytes(params, &totals[1..]), workers as u64) {
            Reduction::Gather => {
                let messages = comm.all_gather(encode_parts(&groups, |_| true))?;
                params.add(&decode_parts(messages, geometry)?, geometry);
            }
            Reduction::Scatter => {
                let owner = |entry: &Entry| shard_of(entry.table.into(), entry.chunk as usize, workers);
                let messages =
                    comm.all_to_all(|worker| encode_parts(&groups, |entry| owner(entry) == worker))?;
                let parts = decode_parts(messages, geometry)?;
                let mut spare = Vec::from_iter(self.shard_body.take().and_then(Arc::into_inner));
                let (root, shard) = sum_subtrees(parts, self.lanes, geometry, &mut spare).swap_remove(0);
                self.shard_body = Some(shard.body.clone());
                let header = Message::new(&vec![(root, shard.entries)], Buffer::new());
                for shard in decode_parts(comm.all_gather(Message { body: shard.body, ..header })?, geometry)?
                {
                    params.add(&[shard], geometry);
                }
            }
            // Skip tables that no lane wrote. Models also use tables for the results of `end_clock`.
            Reduction::Dense => {
                for table in (0..geometry.len()).filter(|table| totals[1 + table] > 0) {
                    all_reduce_table(comm, params, table, &groups, self.lanes, geometry)?;
                }
            }
        }
        let parts = groups.into_iter().flatten();
        self.free_buffers.extend(parts.filter_map(|(_, part)| Arc::into_inner(part.body)));
        Ok(sums)
    }
}

/// Returns the total size of the shared tables whose entry in `written` is nonzero.
fn dense_bytes(params: &Params, written: &[u64]) -> u64 {
    let shared = params.replicas.iter().zip(written);
    let shared = shared.filter(|(replica, written)| replica.spec.axis != Axis::Example && **written > 0);
    shared.map(|(replica, _)| (replica.spec.rows * replica.spec.bytes_per_row()) as u64).sum()
}

/// A method of summing the updates of all workers.
#[derive(Debug, PartialEq)]
enum Reduction {
    /// Every worker receives and sums all updates. This takes only one round of messages.
    Gather,
    /// Every worker sums the updates of some chunks, and all-gathers the result in its sparse encoding. A row that
    /// many workers have changed is then received only once.
    Scatter,
    /// The tables are all-reduced as dense arrays.
    Dense,
}

impl Reduction {
    /// Updates count as sparse if they are at least this many times smaller than the tables.
    const MIN_SPARSE_RATIO: u64 = 2;
    /// The total size of the updates from which a second round of messages is worthwhile.
    const MIN_SCATTERED_BYTES: u64 = 256 << 10;
    /// A worker's share of the tables needs several chunks to be balanced, and must fit the 32-bit offsets of a part.
    const SHARD_BYTES: RangeInclusive<u64> = 256 << 10..=256 << 20;

    /// Chooses from the total size of all workers' updates and the size of the tables that they change.
    fn choose(update_bytes: u64, table_bytes: u64, workers: u64) -> Reduction {
        let is_sparse = |bytes: u64| bytes <= table_bytes / Self::MIN_SPARSE_RATIO;
        let can_scatter =
            update_bytes >= Self::MIN_SCATTERED_BYTES && Self::SHARD_BYTES.contains(&(table_bytes / workers));
        if is_sparse(update_bytes) && (workers <= 2 || !can_scatter) {
            Reduction::Gather
        } else if is_sparse(update_bytes / workers) && can_scatter {
            Reduction::Scatter
        } else {
            Reduction::Dense
        }
    }
}

/// Returns a message with the chunks of local parts that `is_sent` accepts. It lists every subtree, even without chunks.
fn encode_parts(groups: &[Vec<(Node, Part)>], is_sent: impl Fn(&Entry) -> bool) -> Message {
    let (mut headers, mut body): (Vec<(Node, Vec<Entry>)>, _) = (Vec::new(), Buffer::new());
    let chunks = |part| encoded_chunks(part).filter(|(entry, _)| is_sent(entry));
    let all_chunks = groups.iter().flatten().flat_map(|(_, part)| chunks(part));
    body.reserve(all_chunks.map(|(_, bytes)| bytes.len().next_multiple_of(8)).sum());
    for (node, part) in groups.iter().flatten() {
        let copied = chunks(part).map(|(entry, bytes)| Entry { offset: body.extend(bytes) as u32, ..*entry });
        match headers.iter_mut().find(|(other, _)| other == node) {
            Some((_, entries)) => entries.extend(copied),
            None => headers.push((*node, copied.collect())),
        }
    }
    headers.iter_mut().for_each(|(_, entries)| entries.sort_unstable_by_key(Entry::key));
    Message::new(&headers, body)
}

/// Returns the bytes of each chunk of a part from a [`Writer`](crate::codec::Writer), which stores them in order.
fn encoded_chunks(part: &Part) -> impl Iterator<Item = (&Entry, &[u8])> {
    let ends = part.entries.iter().skip(1).map(|next| next.offset as usize).chain([part.body.len()]);
    part.entries.iter().zip(ends).map(|(entry, end)| (entry, &part.body.bytes()[entry.offset as usize..end]))
}

/// Returns the parts in messages from [`encode_parts`], in lane order.
fn decode_parts(messages: Vec<Message>, geometry: &[Geometry]) -> Result<Vec<(Node, Part)>> {
    let mut parts = Vec::new();
    for message in messages {
        for (node, entries) in message.head::<Vec<(Node, Vec<Entry>)>>()? {
            let mut local = Message { from: message.from, head: Vec::new(), body: message.body.clone() };
            parts.push((node, Part::received(&mut local, entries, geometry)?));
        }
    }
    parts.sort_by_key(|(node, _)| node.start);
    Ok(parts)
}

/// Reduces the sums of all lanes along the lane tree. Each worker passes those of its lanes in order, and all
/// get a bitwise identical result.
///
/// # Blocking
/// Waits for all workers.
///
/// # Errors
/// Returns an error on a worker failure or timeout.
pub fn reduce_sums(comm: &mut Comm, lanes: usize, local: Vec<(Node, Sums)>) -> Result<Sums> {
    Ok(gather_sums(comm, lanes, &(local, Vec::new()))?.0)
}

/// Reduces the sums like [`reduce_sums`], and also adds up an equally long list of counters from each worker.
fn gather_sums(
    comm: &mut Comm,
    lanes: usize,
    local: &(Vec<(Node, Sums)>, Vec<u64>),
) -> Result<(Sums, Vec<u64>)> {
    let mut lane_sums: Vec<(Node, Sums)> = Vec::with_capacity(lanes);
    let mut totals = vec![0; local.1.len()];
    for message in comm.all_gather(Message::new(local, Buffer::new()))? {
        let (sums, counters) = message.head::<(Vec<(Node, Sums)>, Vec<u64>)>()?;
        lane_sums.extend(sums);
        totals.iter_mut().zip(counters).for_each(|(total, counter)| *total += counter);
    }
    Ok((fold_sums(lanes, lane_sums), totals))
}

/// Adds the sums of all `lanes` along the lane tree.
pub(super) fn fold_sums(lanes: usize, mut lane_sums: Vec<(Node, Sums)>) -> Sums {
    lane_sums.sort_by_key(|(node, _)| node.start);
    let mut reducer = TreeReducer::new(lanes);
    lane_sums.into_iter().for_each(|(node, sums)| reducer.push(node, sums, |left, right| left.merge(&right)));
    reducer.into_parts().pop().map(|(_, sums)| sums).unwrap_or_default()
}

impl Strategy for AllReduce {
    fn next(&mut self, comm: &mut Comm, params: &mut Params, lanes: &Lanes, until: u64) -> Result<Task> {
        let Some((lane, clock)) = lanes.slowest() else { return Ok(Task::Reached) };
        if clock > self.reduced_clocks {
            let start = comm.now();
            let sums = self.reduce(comm, params)?;
            self.report.blocked_seconds += comm.now().since(start).as_secs_f64();
            self.reduced_clocks = clock;
            return Ok(Task::EndClock(sums));
        }
        Ok(if clock < until { Task::Work { lane, row_block: 0, clock, visit: None } } else { Task::Reached })
    }

    fn wrote(
        &mut self,
        _: &mut Comm,
        params: &mut Params,
        lane: usize,
        _: u64,
        clock_sums: Option<Sums>,
    ) -> Result<()> {
        let Some(sums) = clock_sums else { return Ok(()) };
        let is_last_lane = self.updates[0].len() + 1 == self.hosted;
        let after_extraction = if is_last_lane { AfterExtraction::Leave } else { AfterExtraction::Restore };
        let parts =
            params.take_updates(&self.geometry, self.updates.len(), after_extraction, &mut self.free_buffers);
        self.updates.iter_mut().zip(parts).for_each(|(updates, part)| updates.push((Node::leaf(lane), part)));
        self.sums.push((Node::leaf(lane), sums));
        Ok(())
    }

    fn meet(&mut self, _: &mut Comm, _: &mut Params, _: u64, _: GatherTarget) -> Result<()> {
        Ok(()) // `next` reports the clock as reached only after the reduction.
    }

    fn report(&self) -> &Report {
        &self.report
    }
}

#[cfg(test)]
mod tests;
