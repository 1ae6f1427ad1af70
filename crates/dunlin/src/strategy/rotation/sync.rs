//! Synchronisation points: every worker sends the others a copy of the row blocks that it has, or keeps what is spread.

use super::{Packet, Rotation};
use crate::Result;
use crate::codec::Part;
use crate::strategy::row_blocks::{copies, outgoing};
use crate::table::Params;
use crate::util::channel::ROTATION;
use dunlin_comm::{Buffer, Comm, Message};

impl Rotation {
    /// Makes the tables that are not spread complete everywhere.
    pub(super) fn complete(&mut self, comm: &mut Comm, params: &mut Params, clock: u64) -> Result<()> {
        if self.drained {
            return Ok(()); // nobody has done anything since, and a second copy would be taken for one of the first
        }
        let lap = self.lap_of(clock);
        let due = self.due(clock);
        while let Some((lane, visit)) = due.iter().find(|(lane, visit)| !self.is_held(*lane, *visit)) {
            let what = self.visit_words(*lane, *visit);
            self.wait(comm, params, &what)?;
        }
        while let Some(what) = self.untold(clock) {
            self.wait(comm, params, &what)?;
        }
        while !self.merged.has(lap) {
            let what = self.merged.words();
            self.wait(comm, params, &what)?;
        }
        if !self.spread {
            let others: Vec<usize> = self.others(comm.rank()).collect();
            self.send_copies(comm, &others, clock)?;
            self.take_copies(comm, params, clock)?;
        }
        self.report.held_bytes = self.held_bytes();
        self.drained = true;
        Ok(())
    }

    /// Makes spread tables complete on rank 0.
    pub(super) fn collect(&mut self, comm: &mut Comm, params: &mut Params, clock: u64) -> Result<()> {
        match comm.rank() {
            0 => self.take_copies(comm, params, clock),
            _ => self.send_copies(comm, &[0], clock),
        }
    }

    /// The row blocks that are here once all lanes have done `clock` clocks.
    fn resting(&self, clock: u64) -> impl Iterator<Item = copies::Part<'_>> {
        self.due(clock).into_iter().flat_map(move |(lane, visit)| {
            let row_block = self.row_block(lane, visit);
            let tables = self.held.get(&(lane, visit)).into_iter().flatten().enumerate();
            tables.filter_map(move |(place, values)| Some((row_block, place, values.as_ref()?.bytes())))
        })
    }

    /// Sends copies of them to `workers`.
    fn send_copies(&self, comm: &mut Comm, workers: &[usize], clock: u64) -> Result<()> {
        for (row_block, place, numbers) in self.resting(clock).filter(|_| !workers.is_empty()) {
            let table = self.rotating[place];
            let Part { entries, body } =
                outgoing(comm, self.geometry[table].element, Buffer::from(numbers).into());
            let head = Packet::Copy { clock, table: table as u16, row_block: row_block as u32, entries };
            for worker in workers {
                comm.send(*worker, ROTATION, Message::shared(&head, body.clone()))?;
            }
        }
        Ok(())
    }

    /// Waits for the copies of all others and makes the tables whole.
    fn take_copies(&mut self, comm: &mut Comm, params: &mut Params, clock: u64) -> Result<()> {
        let own = self.resting(clock).count();
        while self.copies.count(clock, |_| false) + own < self.rotating.len() * self.row_blocks.len() {
            self.wait(comm, params, "copies of row blocks at a synchronisation point")?;
        }
        let mut copies = std::mem::take(&mut self.copies);
        copies.put_together(params, &self.rotating, &self.row_blocks, self.resting(clock))
    }

    /// The rows of spread tables that `lane` has.
    pub(super) fn rows_of(&self, lane: usize) -> Vec<(usize, usize, &[u8])> {
        if !self.spread {
            return Vec::new();
        }
        let held = self.held.iter().filter(|((holder, _), _)| *holder == lane);
        let rows = held.flat_map(|((lane, clock), tables)| {
            let first = self.row_blocks[self.row_block(*lane, *clock)].start;
            let with_numbers = self.rotating.iter().zip(tables);
            with_numbers.filter_map(move |(table, values)| Some((*table, first, values.as_ref()?.bytes())))
        });
        // An empty row block may begin where the next one does.
        rows.filter(|(.., bytes)| !bytes.is_empty()).collect()
    }

    /// Bytes of rows that are held here and not in the tables.
    fn held_bytes(&self) -> usize {
        let held: usize = self.held.values().flatten().flatten().map(|values| values.bytes().len()).sum();
        held + self.pieces.values().flatten().map(|piece| piece.body.len()).sum::<usize>()
    }
}
