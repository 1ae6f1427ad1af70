//! Rejection of Delta Lake and Hudi tables. An update leaves the old files in place, and only the table's log says so.

use super::is_partition;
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
use std::io::{self, BufReader, ErrorKind};
use std::path::{Path, PathBuf};

pub(super) const DELTA_LOG: &str = "_delta_log";
const HUDI_LOG: &str = ".hoodie";

/// Rejects `table` if its `subdirectory` is the log of a table format.
pub(super) fn reject_log(table: &str, subdirectory: &str) -> Result<()> {
    let format = match subdirectory {
        DELTA_LOG => "Delta Lake",
        HUDI_LOG => "Hudi",
        _ => return Ok(()),
    };
    Err(Error::Data(format!(
        "{table} is a {format} table, whose files may include deleted and repeated rows; export it to Parquet, or read \
         all its files with the pattern '{}/**/*.parquet'",
        table.trim_end_matches('/')
    )))
}

/// Returns `directory` without the `key=value` directories at its end.
pub(super) fn table_root(directory: &Path) -> &Path {
    let is_root = |path: &&Path| !is_partition(&path.file_name().unwrap_or_default().to_string_lossy());
    directory.ancestors().find(is_root).unwrap_or(directory)
}

/// Rejects a local `directory` that is a table or a partition of one, unless a Delta Lake log confirms that its `files`
/// hold exactly the current rows.
pub(crate) fn check_directory(directory: &str, files: &[String]) -> Result<()> {
    let absolute = std::fs::canonicalize(directory).map_err(Error::io(directory))?;
    let root = table_root(&absolute);
    for table in absolute.ancestors().take_while(|path| path.starts_with(root)) {
        if table.join(HUDI_LOG).is_dir() {
            return reject_log(directory, HUDI_LOG);
        }
        let log = table.join(DELTA_LOG);
        if !log.is_dir() {
            continue;
        }
        let current = current_files(&log)?.into_iter();
        let mut unseen: Files =
            current.map(|(path, has_deletions)| (table.join(path), has_deletions)).collect();
        let mut names = files.iter().filter_map(|file| Path::new(file).strip_prefix(directory).ok());
        if names.any(|name| unseen.remove(&absolute.join(name)) != Some(false)) {
            return reject_log(directory, DELTA_LOG);
        }
        if let Some(missing) = unseen.keys().find_map(|path| path.strip_prefix(&absolute).ok()) {
            return Err(Error::Data(format!(
                "{directory} is a Delta Lake table that lacks its file {}; copy that, or if other hosts hold the \
                 remaining files, use the pattern '{}/**/*.parquet'",
                missing.display(),
                directory.trim_end_matches('/')
            )));
        }
    }
    Ok(())
}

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
fn current_files(log: &Path) -> Result<Files> {
    let unreadable = |error| Error::io(log.display().to_string())(error);
    let (mut files, mut version) = (Files::new(), 0);
    let last_checkpoint = std::fs::read(log.join("_last_checkpoint")).unwrap_or_default();
    if let Ok(LastCheckpoint { version: last }) = serde_json::from_slice(&last_checkpoint) {
        let prefix = format!("{last:020}.checkpoint.");
        for entry in std::fs::read_dir(log).map_err(unreadable)? {
            let name = entry.map_err(unreadable)?.file_name().to_string_lossy().into_owned();
            if name.starts_with(&prefix) && name.ends_with(".parquet") {
                let path = log.join(name);
                let file = File::open(&path).map_err(unreadable)?;
                let part = catch_panic(|| read_checkpoint(file).map_err(decode_error));
                files.extend(part.map_err(|error| add_location(&path.to_string_lossy(), error))?);
                version = u64::from(last) + 1;
            }
        }
    }
    apply_commits(log, version, files).map_err(unreadable)
}

/// Updates `files` with the commits from `version` on.
fn apply_commits(log: &Path, mut version: u64, mut files: Files) -> io::Result<Files> {
    loop {
        let commit = match File::open(log.join(format!("{version:020}.json"))) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(files),
            commit => BufReader::new(commit?),
        };
        // A commit may remove and add the same file, in either order, to replace its deletion vector.
        let mut added = Vec::new();
        for action in serde_json::Deserializer::from_reader(commit).into_iter() {
            let Action { add, remove } = action?;
            added.extend(add.map(|file| (decode_path(&file.path), file.deletion_vector.is_some())));
            if let Some(file) = remove {
                files.remove(&decode_path(&file.path));
            }
        }
        files.extend(added);
        version += 1;
    }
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
