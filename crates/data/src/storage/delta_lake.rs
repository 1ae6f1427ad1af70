//! Rejection of Delta Lake tables. An update leaves the old files in place, and only the table's log says so.

use dunlin_error::{Error, Result};
use serde_json::Value;
use std::collections::HashSet;
use std::io::{BufRead, BufReader};
use std::path::Path;

pub(super) const LOG_DIRECTORY: &str = "_delta_log";

pub(super) fn unsupported(table: &str) -> Error {
    Error::Data(format!(
        "{table} is a Delta Lake table, whose files may include deleted and repeated rows; export it to Parquet, or read \
         all its files with the pattern '{}/**/*.parquet'",
        table.trim_end_matches('/')
    ))
}

/// Rejects a local `directory` if its log has removed any of its `files`. Earlier releases read other tables correctly.
pub(crate) fn reject_removed_files(directory: &str, files: &[String]) -> Result<()> {
    let Ok(entries) = std::fs::read_dir(Path::new(directory).join(LOG_DIRECTORY)) else { return Ok(()) };
    // The log escapes the names of directories, but file names are unique.
    let names: HashSet<_> = files.iter().map(|file| Path::new(file).file_name()).collect();
    for entry in entries {
        let commit = entry.map_err(Error::io(directory))?.path();
        if commit.extension().is_none_or(|extension| extension != "json") {
            continue;
        }
        let read_error = || Error::io(commit.display().to_string());
        for line in BufReader::new(std::fs::File::open(&commit).map_err(read_error())?).lines() {
            let action: Value = serde_json::from_str(&line.map_err(read_error())?).unwrap_or_default();
            if action["remove"]["path"]
                .as_str()
                .is_some_and(|path| names.contains(&Path::new(path).file_name()))
            {
                return Err(unsupported(directory));
            }
        }
    }
    Ok(())
}
