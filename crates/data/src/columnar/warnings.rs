//! Warnings about the values that single files of a dataset store.

use super::file::BatchFile;
use super::partitions;
use super::values::Scalars;
use crate::messages::excerpt;
use dunlin_error::Result;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Problem {
    ContradictsDirectory,
    LosesNanoseconds,
}

/// The warning about the first file with each problem in each column.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct FileWarnings(BTreeMap<(String, Problem), String>);

impl FileWarnings {
    /// Compares the first `rows` `values` of the column `name` with the value of a `key=value` `directory` of `file`.
    pub(crate) fn check_directory(
        &mut self,
        file: &str,
        (name, directory): (&str, &str),
        values: &Scalars,
        rows: usize,
    ) {
        let mut confirmed = None;
        let other = (0..rows)
            .map(|row| values.get(row))
            .find(|cell| confirmed.replace(*cell) != Some(*cell) && !partitions::denotes(directory, *cell));
        let Some(other) = other else { return };
        self.0.entry((name.into(), Problem::ContradictsDirectory)).or_insert_with(|| {
            format!(
                "{file} stores {:?} in column {name:?}, but its directory has the value {directory:?}; the stored values are \
                 used, so remove the column from the files if the directories are right",
                excerpt(other.text(&mut String::new()).as_bytes())
            )
        });
    }

    /// Checks whether the column at `position` loses nanoseconds in the batches of `file` that start in `bytes`.
    pub(crate) fn check_nanoseconds(
        &mut self,
        file: &BatchFile,
        bytes: &Range<u64>,
        position: usize,
    ) -> Result<()> {
        if file.loses_nanoseconds(bytes, position)? {
            let name = file.schema().field(position).name();
            self.0.entry((name.clone(), Problem::LosesNanoseconds)).or_insert_with(|| {
                format!(
                    "{} stores column {name:?} as INT96 timestamps, which are read without their nanoseconds, so distinct \
                     times may become equal; write them as INT64 timestamps or as text",
                    file.name
                )
            });
        }
        Ok(())
    }

    /// Adds the warnings about `later` files.
    pub(super) fn append(&mut self, mut later: FileWarnings) {
        later.0.append(&mut self.0);
        *self = later;
    }

    pub(crate) fn into_messages(self) -> Vec<String> {
        self.0.into_values().collect()
    }
}
