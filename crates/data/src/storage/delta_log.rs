//! The list of current files in the local log of a Delta Lake table.

use crate::decode_errors::{add_location, catch_panic, decode_error};
use arrow_array::RecordBatch;
use arrow_array::cast::AsArray;
use dunlin_error::{Error, Result};
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{ArrowReaderOptions, ParquetRecordBatchReaderBuilder};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

/// Data files, and whether a deletion vector marks some of their rows as deleted.
type Files = BTreeMap<PathBuf, bool>;

/// The file `_last_checkpoint`. Commits up to its version may have been deleted.
#[derive(Deserialize)]
struct LastCheckpoint {
    version: u32,
}

/// A line of a commit.
#[derive(Deserialize)]
struct Action {
    add: Option<FileAction>,
    remove: Option<FileAction>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct FileAction {
    path: String,
    deletion_vector: Option<IgnoredAny>,
}

fn decode_path(uri: &str) -> PathBuf {
    percent_decode_str(uri).decode_utf8_lossy().into_owned().into()
}

/// Returns the files in the latest version of a Delta Lake table, except those that only a checkpoint's sidecars list.
pub(super) fn current_files(log: &Path) -> Result<Files> {
    let list = || -> io::Result<Vec<String>> {
        std::fs::read_dir(log)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    };
    let names = list().map_err(Error::io(log.display().to_string()))?;
    let latest =
        |suffix| names.iter().filter_map(|name| name.strip_suffix(suffix)?.parse::<u32>().ok()).max();
    // A checkpoint in several parts is complete only once this file names it.
    let hint = serde_json::from_slice(&std::fs::read(log.join("_last_checkpoint")).unwrap_or_default());
    let (mut files, mut start) = (Files::new(), 0);
    if let Some(version) =
        hint.ok().map(|LastCheckpoint { version }| version).max(latest(".checkpoint.parquet"))
    {
        let prefix = format!("{version:020}.checkpoint.");
        for name in names.iter().filter(|name| name.starts_with(&prefix) && name.ends_with(".parquet")) {
            files.extend(decode(&log.join(name), read_checkpoint)?);
            start = u64::from(version) + 1;
        }
    }
    for version in start..latest(".json").map_or(0, |last| u64::from(last) + 1) {
        decode(&log.join(format!("{version:020}.json")), |commit| apply_commit(commit, &mut files))?;
    }
    Ok(files)
}

/// Runs `read` on a file of the log, and names that file in any error.
fn decode<T, E: std::fmt::Display>(
    path: &Path,
    read: impl FnOnce(File) -> std::result::Result<T, E>,
) -> Result<T> {
    let name = path.to_string_lossy();
    let file = File::open(path)
        .map_err(|error| Error::Data(format!("{name}: {error}; copy the table's whole log")))?;
    catch_panic(|| read(file).map_err(decode_error)).map_err(|error| add_location(&name, error))
}

fn apply_commit(commit: File, files: &mut Files) -> serde_json::Result<()> {
    // A commit may remove and add the same file, in either order, to replace its deletion vector.
    let mut added = Vec::new();
    for action in serde_json::Deserializer::from_reader(BufReader::new(commit)).into_iter() {
        let Action { add, remove } = action?;
        added.extend(add.map(|file| (decode_path(&file.path), file.deletion_vector.is_some())));
        if let Some(file) = remove {
            files.remove(&decode_path(&file.path));
        }
    }
    files.extend(added);
    Ok(())
}

fn read_checkpoint(file: File) -> parquet::errors::Result<Files> {
    let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
    let reader = ParquetRecordBatchReaderBuilder::try_new_with_options(file, options)?;
    let columns = ProjectionMask::columns(reader.parquet_schema(), ["add.path", "add.deletionVector"]);
    let mut files = Files::new();
    for batch in reader.with_projection(columns).build()? {
        files.extend(added_files(&batch?).unwrap_or_default());
    }
    Ok(files)
}

/// Returns the files in some rows of a checkpoint, or `None` if it lacks their columns.
fn added_files(batch: &RecordBatch) -> Option<Files> {
    let actions = batch.column_by_name("add")?;
    let field = |name: &str| actions.as_struct_opt()?.column_by_name(name);
    let (paths, deletions) = (field("path")?.as_string_opt::<i32>()?, field("deletionVector"));
    let file = |row| (decode_path(paths.value(row)), deletions.is_some_and(|vectors| vectors.is_valid(row)));
    Some((0..batch.num_rows()).filter(|row| actions.is_valid(*row)).map(file).collect())
}
