//! The reader for Parquet files and for Arrow IPC files and streams.
//!
//! `file` reads record batches, `values` decodes their arrays, and `table` presents the files of a dataset as
//! one table. The `typed` modules of the table, ratings and docword readers add its rows to the same builders
//! as rows of text.
//!
//! A row group or record batch belongs to the split that contains its first byte.

mod file;
mod id_cache;
mod ipc;
mod parquet;
mod partitions;
mod schema;
mod table;
#[cfg(test)]
pub(crate) mod tests;
mod values;
mod vectors;

use crate::reader::{check_kind, check_options_apply};
use crate::splits::Splits;
use crate::{Format, Loaded, ReadOptions, Reader, csv, docword, ratings};
use dunlin_error::Result;
pub(crate) use file::nearest_batch_start;
pub(crate) use id_cache::IdCache;
pub(crate) use schema::{Field, Origin, Type};
pub(crate) use table::{Batch, Column, RowError, Table};
pub(crate) use values::{Cell, Scalars, widen};
pub(crate) use vectors::Vectors;

/// Reads the files as features, ratings or documents. All ranks must call this.
///
/// # Errors
/// Returns [`dunlin_error::Error::Data`] with the file and row if a file is damaged, has other columns than
/// the first or has an invalid value.
pub(crate) fn read(splits: &mut Splits, reader: Reader) -> Result<Loaded> {
    let table = Table::open(splits, reader)?;
    let mut options = ReadOptions { encoding: None, header: None, ..reader.options.clone() };
    if table.format != Format::Csv {
        options.ignore.retain(|name| !table.fields.iter().any(|field| field.name == *name));
    }
    if let Some(kind) = table.format.kind() {
        check_kind(&table.file, table.format.name(), kind, &options, reader.reference)?;
    }
    if reader.reference.is_none() {
        check_options_apply(&table.file, table.format.name(), &options)?;
    }
    let reader = Reader { options: &options, is_frame: true, ..reader };
    match table.format {
        Format::Ratings => ratings::typed::read(splits, &table, reader),
        Format::Docword => docword::typed::read(splits, &table, reader).map(Loaded::from),
        _ => csv::typed::read(splits, &table, reader),
    }
}
