//! Copies of row blocks, from which tables are assembled at a synchronization point.

use crate::table::{Params, Storage};
use crate::{Error, Result};
use dunlin_comm::Buffer;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// A row block in one rotating table, as (row block, rotating table, bytes).
pub(in crate::strategy) type Part<'a> = (usize, usize, &'a [u8]);

/// The copies received from other workers for one synchronization point.
#[derive(Debug, Default)]
pub(in crate::strategy) struct Copies {
    /// The clock (`rotation`) or lap (`rotation:async`) that follows the synchronization point.
    sync_point: u64,
    /// Bytes by row block and rotating table.
    pub(in crate::strategy) bodies: BTreeMap<(usize, usize), Arc<Buffer>>,
}

impl Copies {
    /// Returns whether this copy has arrived.
    pub(in crate::strategy) fn has(&self, sync_point: u64, row_block: usize, slot: usize) -> bool {
        self.sync_point == sync_point && self.bodies.contains_key(&(row_block, slot))
    }

    /// Stores a copy, discarding any from another synchronization point.
    pub(in crate::strategy) fn insert(
        &mut self,
        sync_point: u64,
        (row_block, slot): (usize, usize),
        numbers: Arc<Buffer>,
    ) {
        if self.sync_point != sync_point {
            self.bodies.clear();
            self.sync_point = sync_point;
        }
        self.bodies.insert((row_block, slot), numbers);
    }

    /// Returns the number of copies for this point, excluding the row blocks for which `local` is true.
    pub(in crate::strategy) fn count(&self, sync_point: u64, local: impl Fn(usize) -> bool) -> usize {
        match self.sync_point == sync_point {
            true => self.bodies.keys().filter(|(row_block, _)| !local(*row_block)).count(),
            false => 0,
        }
    }

    /// Assembles the tables `rotating` from the copies and the `local` parts, then clears the copies.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if rows do not fit their table.
    pub(in crate::strategy) fn assemble<'a>(
        &mut self,
        params: &mut Params,
        rotating: &[usize],
        row_blocks: &[Range<usize>],
        local: impl Iterator<Item = Part<'a>>,
    ) -> Result<()> {
        for table in rotating {
            let replica = &mut params.replicas[*table];
            replica.first = 0;
            replica.values = Storage::zeroed(replica.spec.element, replica.spec.rows * replica.spec.stride());
        }
        let mut set = |(row_block, slot, numbers): Part| {
            let replica = &mut params.replicas[rotating[slot]];
            match replica.set_row_bytes(row_blocks[row_block].start, numbers) {
                true => Ok(()),
                false => Err(Error::Data(format!("rows of table {} do not fit", replica.spec.name))),
            }
        };
        for ((row_block, slot), numbers) in std::mem::take(&mut self.bodies) {
            set((row_block, slot, numbers.bytes()))?;
        }
        { local }.try_for_each(set)
    }
}
