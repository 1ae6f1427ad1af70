//! Creation and encoding of the row blocks that move between lanes, shared by `rotation` and
//! `rotation:async`.
//!
//! The two strategies share only these helpers. A common implementation could not rely on the fixed ring
//! order of `rotation`, in which the next receiver of each row is known in advance and lanes advance in
//! lockstep.

pub(super) mod copies;
pub(super) mod merged;

use crate::Result;
use crate::codec::{Part, pack_counts};
use crate::table::{Params, Storage, Type};
use dunlin_comm::{Buffer, Comm, Locality};
use std::ops::Range;
use std::sync::Arc;

/// A function that creates the given rows of a partitioned table.
pub type MakeRows<'a> = &'a mut dyn FnMut(usize, Range<usize>) -> Result<Storage>;

/// Returns rows of a table from `make_rows`, or copies them from `params` if the table is complete.
pub(super) fn rows_of(
    params: &Params,
    make_rows: &mut Option<MakeRows>,
    table: usize,
    rows: Range<usize>,
) -> Result<Storage> {
    if let Some(make_rows) = make_rows {
        return make_rows(table, rows);
    }
    let replica = &params.replicas[table];
    Ok(Storage::from_buffer(replica.spec.element, Buffer::from(replica.row_bytes(rows))))
}

/// Encodes rows for another rank.
///
/// Counts are compressed, which is faster than sending them even within a host. Ranks that share memory pass a
/// pointer.
pub(crate) fn encode_rows(comm: &Comm, element: Type, numbers: Arc<Buffer>) -> Part {
    match comm.locality() {
        Locality::Threads => Part { entries: Vec::new(), body: numbers },
        Locality::Host | Locality::Simulator | Locality::Network => pack_counts(element, numbers),
    }
}
