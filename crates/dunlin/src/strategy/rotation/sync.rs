//! Synchronization points of `rotation`. Every worker sends the others a copy of its row blocks, unless the
//! tables are partitioned or their assembly is deferred.

use super::{Packet, Rotation};
use crate::Result;
use crate::codec::Part;
use crate::strategy::GatherTarget;
use crate::strategy::row_blocks::{copies, encode_rows};
use crate::table::Params;
use crate::util::channel::ROTATION;
use dunlin_comm::{Buffer, Comm, Message};
use std::ops::Range;

impl Rotation {
    /// Brings all tables that are not partitioned up to date on every worker.
    pub(super) fn synchronize(&mut self, comm: &mut Comm, params: &mut Params, clock: u64) -> Result<()> {
        if self.is_synced {
            return Ok(()); // Nothing has changed, and a second set of copies would be mistaken for the first.
        }
        let pass = self.pass_of(clock);
        let upcoming_visits = self.upcoming_visits(clock);
        loop {
            self.assemble_pieces(self.per_lane);
            let missing = upcoming_visits.iter().find(|(lane, visit)| !self.is_resident(*lane, *visit));
            let Some((lane, visit)) = missing else { break };
            let description = self.describe_visit(*lane, *visit);
            self.wait(comm, params, &description)?;
        }
        while let Some(description) = self.pending_report(clock) {
            self.wait(comm, params, &description)?;
        }
        while !self.merged.has_merged_before(pass) {
            let description = self.merged.describe_wait();
            self.wait(comm, params, &description)?;
        }
        if !self.partitioned && !self.defers_assembly {
            self.complete_tables(comm, params, clock, GatherTarget::Everywhere)?;
        }
        self.report.held_bytes = self.resident_bytes();
        self.is_synced = true;
        Ok(())
    }

    /// Completes the rotating tables on the workers of `target` that lack rows.
    pub(super) fn complete_tables(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        clock: u64,
        target: GatherTarget,
    ) -> Result<()> {
        let workers = match target {
            GatherTarget::Everywhere => self.placement.workers(),
            GatherTarget::Rank0 => 1,
        };
        self.gather(comm, params, clock, self.assembled_workers..workers)?;
        self.assembled_workers = self.assembled_workers.max(workers);
        Ok(())
    }

    /// Gathers all rows of the rotating tables on `workers`.
    pub(super) fn gather(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        clock: u64,
        workers: Range<usize>,
    ) -> Result<()> {
        let others: Vec<usize> = workers.clone().filter(|worker| *worker != comm.rank()).collect();
        self.send_copies(comm, &others, clock)?;
        if workers.contains(&comm.rank()) { self.receive_copies(comm, params, clock) } else { Ok(()) }
    }

    /// Returns the row blocks that this worker holds once all lanes have completed `clock` clocks.
    fn local_parts(&self, clock: u64) -> impl Iterator<Item = copies::BlockPart<'_>> {
        self.upcoming_visits(clock).into_iter().flat_map(move |(lane, visit)| {
            let row_block = self.row_block(lane, visit);
            let tables = self.resident.get(&(lane, visit)).into_iter().flatten().enumerate();
            tables.filter_map(move |(slot, values)| Some((row_block, slot, values.as_ref()?.bytes())))
        })
    }

    /// Sends `workers` a copy of each row block that this worker holds after `clock` clocks.
    fn send_copies(&self, comm: &mut Comm, workers: &[usize], clock: u64) -> Result<()> {
        for (row_block, slot, numbers) in self.local_parts(clock).filter(|_| !workers.is_empty()) {
            let table = self.rotating[slot];
            let Part { entries, body } =
                encode_rows(comm, self.geometry[table].element, Buffer::from(numbers).into());
            let header = Packet::Copy { clock, table: table as u16, row_block: row_block as u32, entries };
            for worker in workers {
                comm.send(*worker, ROTATION, Message::shared(&header, body.clone()))?;
            }
        }
        Ok(())
    }

    /// Waits for the copies from all other workers and assembles the tables.
    fn receive_copies(&mut self, comm: &mut Comm, params: &mut Params, clock: u64) -> Result<()> {
        let local_count = self.local_parts(clock).count();
        while self.copies.count(clock, |_| false) + local_count < self.rotating.len() * self.row_blocks.len()
        {
            self.wait(comm, params, "copies of row blocks at a synchronization point")?;
        }
        let mut copies = std::mem::take(&mut self.copies);
        copies.assemble(params, &self.rotating, &self.row_blocks, self.local_parts(clock))
    }

    /// Returns the rows of partitioned tables that `lane` holds.
    pub(super) fn rows_of(&self, lane: usize) -> Vec<(usize, usize, &[u8])> {
        if !self.partitioned {
            return Vec::new();
        }
        let resident = self.resident.iter().filter(|((holder, _), _)| *holder == lane);
        let rows = resident.flat_map(|((lane, clock), tables)| {
            let first = self.row_blocks[self.row_block(*lane, *clock)].start;
            let tables_and_values = self.rotating.iter().zip(tables);
            tables_and_values
                .filter_map(move |(table, values)| Some((*table, first, values.as_ref()?.bytes())))
        });
        // An empty row block may start at the same row as the next one.
        rows.filter(|(.., bytes)| !bytes.is_empty()).collect()
    }

    /// Returns the bytes of rows held outside the model's tables.
    fn resident_bytes(&self) -> usize {
        let resident: usize =
            self.resident.values().flatten().flatten().map(|values| values.bytes().len()).sum();
        resident + self.pieces.values().flatten().map(|piece| piece.body.len()).sum::<usize>()
    }
}
