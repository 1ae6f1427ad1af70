//! Decoding of a row group with too many columns for the memory budget.
//!
//! The decoder holds a dictionary and a page for each column. Here it decodes a few columns at a time into a scratch
//! file, from which whole batches are then assembled.

use super::{Leaf, RowGroup};
use crate::columnar::file::{Batches, MemoryBudget, ReadMode, or_error};
use crate::decode_errors::decode_error;
use crate::scratch_file::{ChunkLocation, ScratchFile};
use arrow_array::RecordBatch;
use arrow_ipc::reader::StreamReader;
use arrow_ipc::writer::StreamWriter;
use arrow_schema::Schema;
use dunlin_error::Result;
use std::ops::Range;

/// The number of batches that are decoded before the rest, for a caller that expects to stop early.
const FIRST_BATCHES: usize = 16;

/// Some columns of one batch, stored as an Arrow IPC stream.
struct SpilledColumns {
    location: ChunkLocation,
    bytes: usize,
}

/// Returns the same values as [`RowGroup::decode`].
pub(super) fn decode_in_turns<'a>(
    group: RowGroup<'a>,
    column_sets: Vec<Vec<Leaf<'a>>>,
    budget: &'a MemoryBudget,
) -> Batches<'a> {
    let group = RowGroup { shares_buffers: false, ..group };
    let count = group.rows.div_ceil(group.batch_rows as u64) as usize;
    let first = if group.read_mode == ReadMode::FirstRows { FIRST_BATCHES } else { 0 };
    // The last range is open, so that the decoder detects surplus rows.
    let ranges =
        [0..first, first..usize::MAX].into_iter().filter(move |range| range.start < range.end.min(count));
    Box::new(ranges.flat_map(move |range| or_error(decode_range(group, &column_sets, range, budget))))
}

/// Returns the batches whose indices are in `range`.
fn decode_range(
    group: RowGroup,
    column_sets: &[Vec<Leaf>],
    range: Range<usize>,
    budget: &MemoryBudget,
) -> Result<Batches<'static>> {
    let file = budget.scratch.unaligned_file("columns")?;
    let mut batches: Vec<Vec<SpilledColumns>> = Vec::new();
    for set in column_sets {
        for (index, batch) in group.decode(set)?.take(range.end).enumerate() {
            let (batch, Some(index)) = (batch?, index.checked_sub(range.start)) else { continue };
            batches.resize_with(batches.len().max(index + 1), Vec::new);
            batches[index].push(write(&file, &batch)?);
        }
    }
    Ok(Box::new(batches.into_iter().map(move |parts| read(&file, &parts))))
}

fn write(file: &ScratchFile, batch: &RecordBatch) -> Result<SpilledColumns> {
    let mut writer = StreamWriter::try_new(Vec::new(), batch.schema_ref()).map_err(decode_error)?;
    let bytes = writer.write(batch).and_then(|()| writer.into_inner()).map_err(decode_error)?;
    Ok(SpilledColumns { location: file.append(&[&bytes])?, bytes: bytes.len() })
}

fn read(file: &ScratchFile, parts: &[SpilledColumns]) -> Result<RecordBatch> {
    let (mut fields, mut columns, mut bytes) = (Vec::new(), Vec::new(), Vec::new());
    for part in parts {
        bytes.resize(part.bytes, 0);
        file.read(part.location, &mut [&mut bytes])?;
        for batch in StreamReader::try_new(&bytes[..], None).map_err(decode_error)? {
            let batch = batch.map_err(decode_error)?;
            fields.extend_from_slice(batch.schema_ref().fields());
            columns.extend_from_slice(batch.columns());
        }
    }
    RecordBatch::try_new(Schema::new(fields).into(), columns).map_err(decode_error)
}
