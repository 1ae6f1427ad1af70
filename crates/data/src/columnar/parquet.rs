//! Record batches from the row groups of a Parquet file.

mod chunks;
mod int96;
mod spill;

use super::file::{
    Batches, DecodedSize, MemoryBudget, ReadMode, VALUE_BYTES, exceeds_budget, or_error, read_footer,
};
use super::polars;
use super::warnings::FileChecks;
use crate::decode_errors::decode_error;
use arrow_schema::{DataType, Schema, SchemaRef};
use chunks::{Chunks, decoder_bytes};
use dunlin_error::Result;
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReaderBuilder,
};
use parquet::basic::{Encoding, Type};
use parquet::file::metadata::{
    ColumnChunkMetaData, ParquetMetaDataOptions, ParquetMetaDataReader, ParquetStatisticsPolicy,
};
use std::ops::Range;
use std::sync::Arc;

/// The approximate size of a batch, which keeps it in the CPU cache.
const BATCH_BYTES: u64 = 512 << 10;
const MAX_BATCH_ROWS: u64 = 8192;
const MIN_BATCH_ROWS: u64 = 64;
/// The memory for a column's description and its part of the smallest batch, in all their forms.
const COLUMN_BYTES: usize = 2 << 10;
/// Less metadata than this counts as part of the process's fixed overhead.
const MIN_COUNTED_METADATA_BYTES: usize = 4 << 20;
/// So does a column whose decoder takes less than this, as it does with the pages of most writers.
const MIN_COUNTED_COLUMN_BYTES: u64 = 24 << 20;

/// The footer of a Parquet file.
pub(super) struct ParquetFile {
    metadata: ArrowReaderMetadata,
    /// The schema of the batches. It differs from that of `metadata` in the [`int96`] columns.
    pub(super) schema: SchemaRef,
    size: u64,
    /// The byte position of each row group. If a group is stored before its predecessor, it gets the
    /// predecessor's position, so that the list ascends.
    pub(super) starts: Vec<u64>,
    pub(super) budget: Option<MemoryBudget>,
}

/// A column chunk, with the position of the top-level column that it belongs to.
type Leaf<'a> = (usize, &'a ColumnChunkMetaData);

/// A row group that is being read.
#[derive(Clone, Copy)]
struct RowGroup<'a> {
    file: &'a ParquetFile,
    name: &'a str,
    index: usize,
    rows: u64,
    batch_rows: usize,
    read_mode: ReadMode,
    /// Whether batches may share dictionaries and pages, which saves copies unless they are spilled.
    shares_buffers: bool,
}

impl ParquetFile {
    pub(super) fn open(name: &str, size: u64) -> Result<ParquetFile> {
        let options = ParquetMetaDataOptions::new()
            .with_encoding_stats_as_mask(true)
            .with_column_stats_policy(ParquetStatisticsPolicy::SkipAll);
        let footer = read_footer(name, size, b"PAR1")?;
        let metadata = ParquetMetaDataReader::decode_metadata_with_options(&footer, Some(&options))
            .map_err(decode_error)?;
        let rows: i128 = metadata.row_groups().iter().map(|group| i128::from(group.num_rows())).sum();
        if rows != metadata.file_metadata().num_rows().into() {
            return Err(decode_error("its row counts disagree"));
        }
        let mut start = 0;
        let starts = metadata.row_groups().iter().map(|group| {
            let first = group.columns().iter().map(|chunk| chunk.byte_range().0).min();
            start = first.unwrap_or(0).clamp(start, size - 1);
            start
        });
        let starts = starts.collect();
        let metadata = Arc::new(metadata);
        let metadata = ArrowReaderMetadata::try_new(metadata.clone(), ArrowReaderOptions::new())
            .or_else(|error| {
                let schema = polars::repair_schema(metadata.file_metadata()).ok_or(error)?;
                ArrowReaderMetadata::try_new(metadata, ArrowReaderOptions::new().with_schema(schema.into()))
            })
            .map_err(decode_error)?;
        let (metadata, schema) = int96::decode_as_bytes(metadata).map_err(decode_error)?;
        Ok(ParquetFile { metadata, schema, size, starts, budget: None })
    }

    pub(super) fn decoded_size(&self) -> DecodedSize {
        let chunks = self.metadata.metadata().row_groups().iter().flat_map(|group| group.columns());
        let bytes: f64 = chunks.map(|chunk| value_bytes(chunk) as f64).sum();
        let metadata = self.metadata.metadata().memory_size() + COLUMN_BYTES * self.schema.fields().len();
        let indivisible_bytes = if metadata < MIN_COUNTED_METADATA_BYTES { 0 } else { metadata as u64 };
        DecodedSize { expansion: bytes / self.size as f64, indivisible_bytes }
    }

    pub(super) fn rows_before(&self, group: usize) -> u64 {
        let groups = &self.metadata.metadata().row_groups()[..group];
        groups.iter().fold(0, |rows, group| rows.saturating_add(group.num_rows() as u64))
    }

    /// Returns the `columns` of a range of row groups. Lost nanoseconds are reported to `checks`.
    pub(super) fn batches<'a>(
        &'a self,
        name: &'a str,
        groups: Range<usize>,
        columns: &'a [usize],
        read_mode: ReadMode,
        checks: &'a FileChecks,
    ) -> Batches<'a> {
        let batches =
            groups.flat_map(move |group| or_error(self.read_group(name, group, columns, read_mode)));
        Box::new(batches.map(move |batch| {
            int96::to_microseconds(batch?, (&self.schema, columns), |field| {
                checks.report_lost_nanoseconds(field)
            })
        }))
    }

    fn read_group<'a>(
        &'a self,
        name: &'a str,
        index: usize,
        columns: &[usize],
        read_mode: ReadMode,
    ) -> Result<Batches<'a>> {
        let (metadata, schema) = (self.metadata.metadata().row_group(index), self.metadata.parquet_schema());
        let rows = u64::try_from(metadata.num_rows()).map_err(decode_error)?;
        if rows == 0 {
            return Ok(Box::new(std::iter::empty()));
        }
        let leaves: Vec<Leaf> = (0..metadata.num_columns())
            .map(|leaf| (schema.get_column_root_idx(leaf), metadata.column(leaf)))
            .filter(|(root, _)| columns.binary_search(root).is_ok())
            .collect();
        let bytes = leaves.iter().map(|(_, chunk)| value_bytes(chunk)).fold(0, u64::saturating_add);
        let batch_rows = (BATCH_BYTES / (bytes / rows).max(1)).clamp(MIN_BATCH_ROWS, MAX_BATCH_ROWS) as usize;
        let group = RowGroup { file: self, name, index, rows, batch_rows, read_mode, shares_buffers: true };
        let Some(budget) = &self.budget else { return group.decode(&leaves) };
        let sets = group.column_sets(&leaves, budget)?;
        if sets.len() > 1 { Ok(spill::decode_in_turns(group, sets, budget)) } else { group.decode(&leaves) }
    }

    /// Estimates the memory for decoding all columns of the first row group at once.
    pub(super) fn decoder_bytes(&self, name: &str) -> u64 {
        let chunks = self.metadata.metadata().row_groups().iter().take(1).flat_map(|group| group.columns());
        total_decoder_bytes(name, chunks, ReadMode::AllRows)
    }
}

fn total_decoder_bytes<'a>(
    name: &str,
    chunks: impl Iterator<Item = &'a ColumnChunkMetaData>,
    read_mode: ReadMode,
) -> u64 {
    chunks.map(|chunk| decoder_bytes(name, chunk, read_mode)).fold(0, u64::saturating_add)
}

impl RowGroup<'_> {
    /// Divides `leaves` into sets of whole columns that can be decoded together within the `budget`.
    fn column_sets<'a>(&self, leaves: &[Leaf<'a>], budget: &MemoryBudget) -> Result<Vec<Vec<Leaf<'a>>>> {
        let bytes = |column: &[Leaf]| {
            total_decoder_bytes(self.name, column.iter().map(|(_, chunk)| *chunk), self.read_mode)
        };
        let columns: Vec<_> =
            leaves.chunk_by(|left, right| left.0 == right.0).map(|column| (column, bytes(column))).collect();
        if let Some((column, bytes)) = columns.iter().max_by_key(|(_, bytes)| *bytes)
            && *bytes > budget.for_decoding().max(MIN_COUNTED_COLUMN_BYTES)
        {
            let part = format!("a page of the column {:?}", self.file.schema.field(column[0].0).name());
            let advice = "with smaller pages or row groups (in DuckDB, lower ROW_GROUP_SIZE)";
            return Err(exceeds_budget(self.name, &part, *bytes, advice));
        }
        if columns.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add) <= budget.for_decoding() {
            return Ok(vec![leaves.to_vec()]);
        }
        let (mut sets, mut total) = (Vec::<Vec<Leaf>>::new(), 0u64);
        for (column, bytes) in columns {
            total = total.saturating_add(bytes);
            match sets.last_mut() {
                // Smaller sets cost little time, and leave room for the estimate to be wrong.
                Some(set) if total <= budget.for_decoding() / 2 => set.extend(column),
                _ => {
                    sets.push(column.to_vec());
                    total = bytes;
                }
            }
        }
        Ok(sets)
    }

    /// Returns the batches of the columns that consist of these `leaves`.
    fn decode(&self, leaves: &[Leaf]) -> Result<Batches<'static>> {
        let RowGroup { file, name, rows: mut remaining, read_mode, .. } = *self;
        let mask =
            ProjectionMask::roots(file.metadata.parquet_schema(), leaves.iter().map(|(root, _)| *root));
        let chunks = Chunks::new(name, file.size, leaves.iter().map(|(_, chunk)| *chunk), read_mode)?;
        let mut reader = ParquetRecordBatchReaderBuilder::new_with_metadata(
            chunks.clone(),
            self.with_stored_text_types(leaves),
        )
        .with_row_groups(vec![self.index])
        .with_projection(mask)
        .with_batch_size(self.batch_rows)
        .build()
        .map_err(decode_error)?;
        Ok(Box::new(std::iter::from_fn(move || match reader.next() {
            Some(Err(error)) => Some(Err(chunks.take_error().unwrap_or_else(|| decode_error(error)))),
            Some(Ok(batch)) if batch.num_rows() as u64 <= remaining => {
                remaining -= batch.num_rows() as u64;
                Some(Ok(batch))
            }
            None if remaining == 0 => None,
            _ => Some(Err(decode_error("a row group does not have the declared number of rows"))),
        })))
    }

    /// Returns metadata that makes the decoder return a text column as a dictionary exactly if its entry in
    /// `chunks` is stored as one. The decoder would otherwise build or expand a dictionary, at the cost of a
    /// hash or a copy per row.
    fn with_stored_text_types(&self, chunks: &[Leaf]) -> ArrowReaderMetadata {
        let metadata = &self.file.metadata;
        let mut fields = metadata.schema().fields().to_vec();
        for (root, chunk) in chunks {
            let value_type = match fields[*root].data_type() {
                DataType::Dictionary(_, values) => values,
                other => other,
            };
            let data_type = match value_type {
                DataType::Utf8View if !self.shares_buffers => DataType::Utf8,
                DataType::BinaryView if !self.shares_buffers => DataType::Binary,
                DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View
                    if self.shares_buffers && is_dictionary(chunk) =>
                {
                    DataType::Dictionary(DataType::Int32.into(), DataType::Utf8.into())
                }
                other => other.clone(),
            };
            fields[*root] = Arc::new(fields[*root].as_ref().clone().with_data_type(data_type));
        }
        let options = ArrowReaderOptions::new().with_schema(Arc::new(Schema::new(fields)));
        ArrowReaderMetadata::try_new(metadata.metadata().clone(), options)
            .unwrap_or_else(|_| metadata.clone())
    }
}

/// Estimates the size of the decoded values of `chunk`. Only recent writers record the length of dictionary-encoded text.
fn value_bytes(chunk: &ColumnChunkMetaData) -> u64 {
    let text_bytes = match chunk.column_type() {
        Type::BYTE_ARRAY => chunk.unencoded_byte_array_data_bytes().unwrap_or(chunk.uncompressed_size()),
        _ => 0,
    };
    (chunk.num_values() as u64).saturating_mul(VALUE_BYTES).max(text_bytes.max(0) as u64)
}

/// Returns whether all pages of `chunk` are likely to be dictionary-encoded. Writers switch to the plain encoding
/// when the dictionary gets large, and only some of them record that.
fn is_dictionary(chunk: &ColumnChunkMetaData) -> bool {
    [Encoding::RLE_DICTIONARY, Encoding::PLAIN_DICTIONARY].into_iter().any(|encoding| {
        match chunk.page_encoding_stats_mask() {
            Some(pages) => pages.is_only(encoding),
            None => chunk.encodings_mask().is_set(encoding),
        }
    })
}
