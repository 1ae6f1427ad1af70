//! Synchronisation points: every worker sends the others a copy of what it holds.

use super::{Packet, Tokens};
use crate::Result;
use crate::codec::Part;
use crate::strategy::row_blocks::outgoing;
use crate::table::Params;
use crate::util::channel::ROTATION;
use dunlin_comm::{Buffer, Comm, Message};
use std::collections::BTreeSet;

impl Tokens {
    /// Makes the tables that are not spread complete everywhere.
    pub(super) fn complete(&mut self, comm: &mut Comm, params: &mut Params, clock: u64) -> Result<()> {
        if self.whole {
            return Ok(()); // nobody has done anything since
        }
        let lap = self.lap_of(clock);
        if self.gathers() {
            self.come_home(comm, params, lap)?;
        }
        if !self.spread {
            let mut own = BTreeSet::new();
            loop {
                self.copy_out(comm, lap, &mut own)?;
                let wanted = (self.row_blocks.len() - own.len()) * self.rotating.len();
                let there = self.copies.count(lap, |row_block| own.contains(&(row_block as u32)));
                if self.merged.has(lap) && there >= wanted {
                    break;
                }
                self.wait(comm, params, "copies of row blocks at a synchronisation point")?;
            }
            self.put_together(params, &own)?;
        }
        (self.drained, self.whole) = (lap, true);
        Ok(())
    }

    /// Sends the others a copy of every token that waits here before `lap` and has not been copied.
    fn copy_out(&self, comm: &mut Comm, lap: u64, copied: &mut BTreeSet<u32>) -> Result<()> {
        let others: Vec<usize> = self.others(comm.rank()).collect();
        let held = self.held.iter().filter(|(_, token)| token.lap == lap && token.visited.count() == 0);
        for (number, _) in held {
            if copied.insert(*number) {
                self.send_copies(comm, &others, *number, lap)?;
            }
        }
        Ok(())
    }

    /// Sends `workers` a copy of a token that waits here before `lap`.
    fn send_copies(&self, comm: &mut Comm, workers: &[usize], number: u32, lap: u64) -> Result<()> {
        let values = self.held.get(&number).into_iter().flat_map(|token| &token.values);
        for (place, values) in values.enumerate().filter(|_| !workers.is_empty()) {
            let Part { entries, body } =
                outgoing(comm, values.element(), Buffer::from(values.bytes()).into());
            let head = Packet::Copy { lap, token: number, place: place as u16, entries };
            for worker in workers {
                comm.send(*worker, ROTATION, Message::shared(&head, body.clone()))?;
            }
        }
        Ok(())
    }

    /// Makes spread tables whole on rank 0, at a synchronisation point before `lap`.
    pub(super) fn bring_together(&mut self, comm: &mut Comm, params: &mut Params, lap: u64) -> Result<()> {
        let own: BTreeSet<u32> = self.held.keys().copied().collect();
        if comm.rank() > 0 {
            return own.iter().try_for_each(|number| self.send_copies(comm, &[0], *number, lap));
        }
        while self.copies.count(lap, |_| false) < (self.row_blocks.len() - own.len()) * self.rotating.len() {
            self.wait(comm, params, "copies of row blocks, to be saved")?;
        }
        self.put_together(params, &own)
    }

    /// Makes the rotating tables whole, of the tokens `own` and the copies of all others.
    fn put_together(&mut self, params: &mut Params, own: &BTreeSet<u32>) -> Result<()> {
        let mut copies = std::mem::take(&mut self.copies);
        let held = own.iter().filter_map(|number| Some((*number as usize, self.held.get(number)?)));
        let held = held.flat_map(|(number, token)| {
            let tables = token.values.iter().enumerate();
            tables.map(move |(place, values)| (number, place, values.bytes()))
        });
        copies.put_together(params, &self.rotating, &self.row_blocks, held)
    }

    /// Bytes of rows that are held here and not in the tables.
    pub(super) fn held_bytes(&self) -> usize {
        let waiting = self.held.values().chain(self.unfilled.values().map(|(_, token)| token));
        let waiting = waiting.map(|token| &token.values);
        let rows = waiting.chain(self.away.values().map(|(_, values)| values)).flatten();
        rows.map(|values| values.bytes().len()).sum()
    }
}
