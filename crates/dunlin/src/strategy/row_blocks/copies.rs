//! Copies of row blocks, from which tables are assembled at a synchronization point.

use crate::table::{Params, Storage, prefer_huge_pages};
use crate::{Error, Result};
use dunlin_comm::Buffer;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The rows of one row block in one rotating table, as (row block index, index among the rotating tables,
/// bytes).
pub(in crate::strategy) type BlockPart<'a> = (usize, usize, &'a [u8]);

/// The copies received from other workers for one synchronization point.
#[derive(Debug, Default)]
pub(in crate::strategy) struct Copies {
    /// The clock (`rotation`) or ring pass (`rotation:async`) that follows the synchronization point.
    sync_point: u64,
    /// The received rows, keyed by row block and by the table's index among the rotating tables (its *slot*).
    pub(in crate::strategy) blocks: BTreeMap<(usize, usize), Arc<Buffer>>,
}

impl Copies {
    /// Returns whether this copy has arrived.
    pub(in crate::strategy) fn contains(&self, sync_point: u64, row_block: usize, slot: usize) -> bool {
        self.sync_point == sync_point && self.blocks.contains_key(&(row_block, slot))
    }

    /// Stores a copy, discarding any from another synchronization point.
    pub(in crate::strategy) fn insert(
        &mut self,
        sync_point: u64,
        (row_block, slot): (usize, usize),
        buffer: Arc<Buffer>,
    ) {
        if self.sync_point != sync_point {
            self.blocks.clear();
            self.sync_point = sync_point;
        }
        self.blocks.insert((row_block, slot), buffer);
    }

    /// Returns the number of copies for `sync_point`, excluding the row blocks for which `is_local` is true.
    pub(in crate::strategy) fn count(&self, sync_point: u64, is_local: impl Fn(usize) -> bool) -> usize {
        match self.sync_point == sync_point {
            true => self.blocks.keys().filter(|(row_block, _)| !is_local(*row_block)).count(),
            false => 0,
        }
    }

    /// Assembles the tables `rotating` from the copies and `local_parts`, then clears the copies.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if rows do not fit their table.
    pub(in crate::strategy) fn assemble<'a>(
        &mut self,
        params: &mut Params,
        rotating: &[usize],
        row_blocks: &[Range<usize>],
        local_parts: impl Iterator<Item = BlockPart<'a>>,
    ) -> Result<()> {
        for table in rotating {
            let replica = &mut params.replicas[*table];
            replica.first = 0;
            replica.values = Storage::zeroed(replica.spec.element, replica.spec.rows * replica.spec.stride());
            prefer_huge_pages(replica.values.bytes_mut());
        }
        let mut write_rows = |(row_block, slot, bytes): BlockPart| {
            let replica = &mut params.replicas[rotating[slot]];
            match replica.set_row_bytes(row_blocks[row_block].start, bytes) {
                true => Ok(()),
                false => Err(Error::Data(format!("rows of table {} do not fit", replica.spec.name))),
            }
        };
        for ((row_block, slot), buffer) in std::mem::take(&mut self.blocks) {
            write_rows((row_block, slot, buffer.bytes()))?;
        }
        local_parts.into_iter().try_for_each(write_rows)
    }
}
