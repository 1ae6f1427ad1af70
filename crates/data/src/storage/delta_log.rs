//! The latest version of the files and settings in the local log of a Delta Lake table.

use crate::decode_errors::{add_location, catch_panic, decode_error};
use arrow_array::cast::AsArray;
use arrow_array::{ArrayRef, RecordBatch};
use dunlin_error::{Error, Result};
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{ArrowReaderOptions, ParquetRecordBatchReaderBuilder};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

const COLUMN_MAPPING_KEY: &str = "delta.columnMapping.mode";

/// The state of a table.
#[derive(Default)]
pub(super) struct Snapshot {
    /// The data files, and whether a deletion vector marks some of their rows as deleted.
    pub(super) files: BTreeMap<PathBuf, bool>,
    /// Whether the columns of the table may differ from those of its files.
    pub(super) has_column_mapping: bool,
}

/// The file `_last_checkpoint`. Commits up to its version may have been deleted.
#[derive(Deserialize)]
struct LastCheckpoint {
    version: u32,
}

/// A line of a commit or a row of a checkpoint.
#[derive(Deserialize)]
struct Action {
    add: Option<FileAction>,
    remove: Option<FileAction>,
    /// A file with further rows of the checkpoint.
    sidecar: Option<FileAction>,
    #[serde(rename = "metaData")]
    metadata: Option<TableMetadata>,
}

#[derive(Deserialize)]
struct TableMetadata {
    configuration: Option<HashMap<String, Option<String>>>,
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

/// Replays the `log` of a table.
pub(super) fn read(log: &Path) -> Result<Snapshot> {
    let list = || -> io::Result<Vec<String>> {
        std::fs::read_dir(log)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    };
    let names = list().map_err(Error::io(log.display().to_string()))?;
    let latest =
        |suffix| names.iter().filter_map(|name| name.strip_suffix(suffix)?.parse::<u32>().ok()).max();
    // A checkpoint in several parts is complete only once this file names it.
    let hint = serde_json::from_slice(&std::fs::read(log.join("_last_checkpoint")).unwrap_or_default());
    let (mut snapshot, mut start) = (Snapshot::default(), 0);
    if let Some(version) =
        hint.ok().map(|LastCheckpoint { version }| version).max(latest(".checkpoint.parquet"))
    {
        let prefix = format!("{version:020}.checkpoint.");
        let is_part = |name: &&String| {
            name.starts_with(&prefix) && (name.ends_with(".parquet") || name.ends_with(".json"))
        };
        for name in names.iter().filter(is_part) {
            let mut actions = read_actions(&log.join(name))?;
            let sidecars: Vec<FileAction> =
                actions.iter_mut().filter_map(|action| action.sidecar.take()).collect();
            for sidecar in sidecars {
                let name = decode_path(&sidecar.path);
                actions
                    .extend(read_actions(&log.join("_sidecars").join(name.file_name().unwrap_or_default()))?);
            }
            snapshot.apply(actions);
            start = u64::from(version) + 1;
        }
    }
    for version in start..latest(".json").map_or(0, |last| u64::from(last) + 1) {
        snapshot.apply(read_actions(&log.join(format!("{version:020}.json")))?);
    }
    Ok(snapshot)
}

impl Snapshot {
    fn apply(&mut self, actions: Vec<Action>) {
        // A commit may remove and add the same file, in either order, to replace its deletion vector.
        for file in actions.iter().filter_map(|action| action.remove.as_ref()) {
            self.files.remove(&decode_path(&file.path));
        }
        for Action { add, metadata, .. } in actions {
            self.files.extend(add.map(|file| (decode_path(&file.path), file.deletion_vector.is_some())));
            if let Some(TableMetadata { configuration }) = metadata {
                let mode = configuration.and_then(|mut settings| settings.remove(COLUMN_MAPPING_KEY)?);
                self.has_column_mapping = mode.is_some_and(|mode| !mode.eq_ignore_ascii_case("none"));
            }
        }
    }
}

fn read_actions(path: &Path) -> Result<Vec<Action>> {
    match path.extension().is_some_and(|extension| extension == "json") {
        true => decode(path, |file| {
            serde_json::Deserializer::from_reader(BufReader::new(file)).into_iter().collect()
        }),
        false => decode(path, read_checkpoint),
    }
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

fn read_checkpoint(file: File) -> parquet::errors::Result<Vec<Action>> {
    const COLUMNS: [&str; 4] = ["add.path", "add.deletionVector", "sidecar.path", "metaData.configuration"];
    let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
    let reader = ParquetRecordBatchReaderBuilder::try_new_with_options(file, options)?;
    let columns = ProjectionMask::columns(reader.parquet_schema(), COLUMNS);
    let mut actions = Vec::new();
    for batch in reader.with_projection(columns).build()? {
        let batch = batch?;
        actions.extend((0..batch.num_rows()).map(|row| Action {
            add: file_action(&batch, "add", row),
            remove: None,
            sidecar: file_action(&batch, "sidecar", row),
            metadata: table_metadata(&batch, row),
        }));
    }
    Ok(actions)
}

/// Returns the column for a field of an `action`, unless it is null in this `row`.
fn field<'a>(batch: &'a RecordBatch, action: &str, name: &str, row: usize) -> Option<&'a ArrayRef> {
    let actions = batch.column_by_name(action).filter(|actions| actions.is_valid(row))?;
    actions.as_struct_opt()?.column_by_name(name).filter(|values| values.is_valid(row))
}

fn file_action(batch: &RecordBatch, action: &str, row: usize) -> Option<FileAction> {
    Some(FileAction {
        path: field(batch, action, "path", row)?.as_string_opt::<i32>()?.value(row).into(),
        deletion_vector: field(batch, action, "deletionVector", row).map(|_| IgnoredAny),
    })
}

fn table_metadata(batch: &RecordBatch, row: usize) -> Option<TableMetadata> {
    let entries = field(batch, "metaData", "configuration", row)?.as_map_opt()?.value(row);
    let (keys, values) =
        (entries.column(0).as_string_opt::<i32>()?, entries.column(1).as_string_opt::<i32>()?);
    let settings =
        keys.iter().zip(values).filter_map(|(key, value)| Some((key?.into(), value.map(String::from))));
    Some(TableMetadata { configuration: Some(settings.collect()) })
}
