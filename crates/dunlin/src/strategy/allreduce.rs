//! `allreduce`: every worker holds all tables. Once per clock, the updates of all lanes are summed along the
//! lane tree and every worker applies the same sum.
//!
//! Dense updates are reduced as full tables. Sparse updates, such as a few coefficients out of many, are
//! all-gathered instead, and every worker sums them along the same tree. Both paths give bitwise identical
//! results.

use super::ps::place_shards;
use super::{GatherTarget, Lanes, Report, Strategy, Task};
use crate::codec::update::AfterExtraction;
use crate::codec::{Entry, Part, sum_subtrees};
use crate::table::{Axis, Geometry, Params};
use crate::{Result, Sums};
use dunlin_comm::collective::{Node, TreeReducer};
use dunlin_comm::{Buffer, Comm, Message};
use dunlin_params::arithmetic::all_reduce_table;
use std::sync::Arc;

/// The per-worker state of the `allreduce` strategy.
#[derive(Debug)]
pub struct AllReduce {
    geometry: Vec<Geometry>,
    lanes: usize,
    hosted: usize,
    /// Updates of the hosted lanes in the current clock. They are split in the same way as for
    /// parameter-server shards, so that no part is too large for a message.
    updates: Vec<Vec<(Node, Part)>>,
    free_buffers: Vec<Buffer>,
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
            hosted: lanes.hosted.len(),
            updates: vec![Vec::new(); place_shards(params, 0..1).len()],
            free_buffers: Vec::new(),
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
        if MIN_SPARSE_RATIO * totals[0] <= dense_bytes(params, &totals[1..]) {
            let parts = gather_parts(comm, groups, &self.geometry)?;
            params.add(&parts, &self.geometry);
            return Ok(sums);
        }
        for table_index in 0..self.geometry.len() {
            // Skip tables that no lane wrote. Models also use tables for the results of `end_clock`.
            if params.replicas[table_index].spec.axis == Axis::Example || totals[1 + table_index] == 0 {
                continue;
            }
            all_reduce_table(comm, params, table_index, &groups, self.lanes, &self.geometry)?;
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

/// Updates are all-gathered if they are at least this many times smaller than the tables.
const MIN_SPARSE_RATIO: u64 = 2;

/// All-gathers the local updates and returns those of all lanes in lane order.
fn gather_parts(
    comm: &mut Comm,
    groups: Vec<Vec<(Node, Part)>>,
    geometry: &[Geometry],
) -> Result<Vec<(Node, Part)>> {
    let (mut headers, mut body): (Vec<(Node, Vec<Entry>)>, _) = (Vec::new(), Buffer::new());
    for (node, part) in groups.into_iter().flatten() {
        body.resize(body.len().next_multiple_of(8));
        let start = body.len() as u32;
        let shifted = part.entries.iter().map(|entry| Entry { offset: entry.offset + start, ..*entry });
        match headers.iter_mut().find(|(other, _)| *other == node) {
            Some((_, entries)) => entries.extend(shifted),
            None => headers.push((node, shifted.collect())),
        }
        body.extend(part.body.bytes());
    }
    headers.iter_mut().for_each(|(_, entries)| entries.sort_unstable_by_key(Entry::key));
    let mut parts = Vec::new();
    for message in comm.all_gather(Message::new(&headers, body))? {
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
