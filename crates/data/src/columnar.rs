//! The reader for Parquet files, Arrow IPC files and streams, and DataFrames.
//!
//! `file` reads record batches, `values` decodes their arrays, and `table` presents the files of a dataset as
//! one table. The `typed` modules of the table, ratings and docword readers add its rows to the same builders
//! as rows of text.
//!
//! A row group or record batch belongs to the split that contains its first byte.

mod file;
mod id_cache;
mod ipc;
mod pandas;
mod parquet;
mod partitions;
mod polars;
mod schema;
mod table;
#[cfg(test)]
pub(crate) mod tests;
mod values;
mod vectors;
mod warnings;

pub(crate) use file::{BatchFile, MemoryBudget, ReadMode, VALUE_BYTES, nearest_batch_start};
pub(crate) use id_cache::IdCache;
pub(crate) use pandas::{RangeIndex, period_frequency};
pub(crate) use partitions::{parse as directory_values, varying_keys};
pub(crate) use polars::has_wide_integers;
pub(crate) use schema::{Field, FieldKind, Type};
pub(crate) use table::{Batch, Column, RowError, Table};
pub(crate) use values::{Cell, Scalars, has_inexact_duration, widen_via_decimal};
pub(crate) use vectors::Vectors;
pub(crate) use warnings::FileWarnings;
