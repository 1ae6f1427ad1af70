//! Warnings about the values that single files of a dataset store.

use super::partitions;
use super::schema::{Type, column_type};
use super::values::{Cell, Scalars};
use crate::binary_text;
use crate::messages::excerpt;
use arrow_array::Array;
use arrow_schema::{DataType, Field};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Problem {
    ContradictsDirectory,
    LosesNanoseconds,
    HasLateType,
}

/// The warning about the first file with each problem in each column.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct FileWarnings(BTreeMap<(String, Problem), String>);

impl FileWarnings {
    /// Adds the warnings about `later` files.
    pub(crate) fn append(&mut self, mut later: FileWarnings) {
        later.0.append(&mut self.0);
        *self = later;
    }

    /// Removes the warnings about problems that have been `reported` for the same column.
    pub(crate) fn remove(&mut self, reported: &FileWarnings) {
        self.0.retain(|key, _| !reported.0.contains_key(key));
    }

    pub(crate) fn into_messages(self) -> Vec<String> {
        self.0.into_values().collect()
    }
}

/// The checks of the batches that are read from one file.
pub(super) struct FileChecks<'a> {
    file: &'a str,
    /// The `key=value` directories in the file's path.
    directories: Vec<(String, String)>,
    warnings: RefCell<FileWarnings>,
}

impl<'a> FileChecks<'a> {
    pub(super) fn new(file: &'a str) -> FileChecks<'a> {
        FileChecks { file, directories: partitions::parse(file), warnings: RefCell::default() }
    }

    /// Compares the values of a column with the directory that has its name as the key, if there is one.
    pub(super) fn check_directory(&self, field: &Field, array: &dyn Array) {
        let (file, name) = (self.file, field.name());
        let Some(directory) = partitions::value_of(&self.directories, name) else { return };
        // Writers spell durations and periods in too many ways to compare them.
        if matches!(column_type(field, false), None | Some(Type::Time(_))) {
            return;
        }
        // Damaged values are an error for the reader that uses them.
        let Ok(Some(values)) = Scalars::decode_if_scalar(array) else { return };
        // Polars names the directory after the bytes of a binary key, and not after their escaped text.
        let mut escaped = String::new();
        if is_binary(array.data_type()) {
            binary_text::push(&mut escaped, directory.as_bytes());
        }
        let agrees = |cell| partitions::denotes(directory, cell) || cell == Cell::Text(&escaped);
        let mut confirmed = None;
        let other = (0..array.len())
            .map(|row| values.get(row))
            .find(|cell| confirmed.replace(*cell) != Some(*cell) && !agrees(*cell));
        let Some(other) = other else { return };
        self.report(field, Problem::ContradictsDirectory, || {
            format!(
                "{file} stores {:?} in column {name:?}, but its directory has the value {directory:?}; the stored values are \
                 used, so remove the column from the files if the directories are right",
                excerpt(other.text(&mut String::new()).as_bytes())
            )
        });
    }

    pub(super) fn report_lost_nanoseconds(&self, field: &Field) {
        self.report(field, Problem::LosesNanoseconds, || {
            format!(
                "{} stores column {:?} as INT96 timestamps, which are read without their nanoseconds, so distinct times may \
                 become equal; write them as INT64 timestamps or as text",
                self.file,
                field.name()
            )
        });
    }

    /// Reports that this file's type of a column does not count, because it follows the `searched_files`.
    pub(super) fn report_late_type(&self, field: &Field, searched_files: usize) {
        self.report(field, Problem::HasLateType, || {
            format!(
                "column {:?} has no values in the first {searched_files} files, so its type in {} ({}) does not decide \
                 whether it has numbers or categories; rename a file with values so that it comes first",
                field.name(),
                self.file,
                field.data_type()
            )
        });
    }

    fn report(&self, field: &Field, problem: Problem, message: impl FnOnce() -> String) {
        self.warnings.borrow_mut().0.entry((field.name().clone(), problem)).or_insert_with(message);
    }

    pub(super) fn take_warnings(&self) -> FileWarnings {
        self.warnings.take()
    }
}

fn is_binary(data_type: &DataType) -> bool {
    match data_type {
        DataType::Dictionary(_, values) => is_binary(values),
        other => other.is_binary(),
    }
}
