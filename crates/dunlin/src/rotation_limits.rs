//! The limits on the row blocks of the rotation strategies, which also determine their memory estimate.

use crate::table::TableSpec;

/// The maximum number of clocks by which a lane may be ahead of its receiver, if there is backpressure.
pub(crate) const MAX_CLOCKS_AHEAD: usize = 2;

/// Row blocks per lane: one is processed while the other is in transit. Threads could manage with one, but
/// the count determines the visit order and must be the same on every backend.
const BLOCKS_PER_LANE: usize = 2;

/// Maximum size of a row block in bytes, well below the frame limit.
const MAX_BLOCK_BYTES: usize = 128 << 20;

/// Returns the number of row blocks per lane when `lanes` lanes train these tables.
pub fn blocks_per_lane(tables: &[TableSpec], lanes: usize) -> usize {
    BLOCKS_PER_LANE.max(min_per_lane(tables, lanes))
}

/// Returns the minimum number of row blocks per lane for which each fits in a frame.
pub(crate) fn min_per_lane(tables: &[TableSpec], lanes: usize) -> usize {
    let rotating = tables.iter().filter(|table| table.axis.rotates());
    let bytes = rotating.map(|table| table.rows * table.bytes_per_row()).max();
    bytes.unwrap_or(0).div_ceil(lanes.max(1) * MAX_BLOCK_BYTES)
}
