//! Rejection of Delta Lake and Hudi tables. An update leaves the old files in place, and only the table's log says so.

use super::{delta_log, is_partition, is_remote};
use dunlin_error::{Error, Result};
use std::collections::BTreeSet;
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

/// Rejects a local `directory` that is, contains or belongs to a table, unless a Delta Lake log confirms that those of
/// the `files` that are in it hold exactly the current rows.
pub(crate) fn check_directory(directory: &str, files: &[impl AsRef<Path>]) -> Result<()> {
    let absolute = std::fs::canonicalize(directory).map_err(Error::io(directory))?;
    let names = files.iter().filter_map(|file| file.as_ref().strip_prefix(directory).ok());
    check_tables(&names.map(|name| absolute.join(name)).collect(), Some(&absolute))
}

/// Returns a warning unless all local `files` that belong to a table are known to hold only current rows.
pub(crate) fn obsolete_rows_warning(files: &[&str]) -> Option<String> {
    let paths =
        files.iter().filter(|name| !is_remote(name)).filter_map(|name| std::path::absolute(name).ok());
    let error = check_tables(&paths.collect(), None).err()?;
    Some(format!("the selected files may include deleted and repeated rows: {error}"))
}

/// Checks absolute `paths` against the logs of their tables. They must include all files of the `whole` directory.
fn check_tables(paths: &BTreeSet<PathBuf>, whole: Option<&Path>) -> Result<()> {
    let parents: BTreeSet<&Path> = paths.iter().filter_map(|path| path.parent()).collect();
    let mut candidates = BTreeSet::new();
    for parent in parents {
        candidates.extend(parent.ancestors().take_while(|path| path.starts_with(table_root(parent))));
    }
    for table in candidates {
        if table.join(HUDI_LOG).is_dir() {
            return reject_log(&table.to_string_lossy(), HUDI_LOG);
        }
        if table.join(DELTA_LOG).is_dir()
            && let Some(problem) = find_problem(table, paths, whole)?
        {
            return Err(Error::Data(format!("{} is a Delta Lake table {problem}", table.display())));
        }
    }
    Ok(())
}

/// Describes how the `paths` in a Delta Lake `table` differ from its latest version, and what to do.
fn find_problem(table: &Path, paths: &BTreeSet<PathBuf>, whole: Option<&Path>) -> Result<Option<String>> {
    let mut unseen = delta_log::current_files(&table.join(DELTA_LOG))?;
    for name in paths.range(table.to_path_buf()..).map_while(|path| path.strip_prefix(table).ok()) {
        let problem = match unseen.remove(name) {
            None => {
                "is not in its latest version; remove such files with a full VACUUM, or export the table to Parquet"
            }
            Some(true) => "has deleted rows; export the table to Parquet",
            Some(false) if table.join(name).metadata().is_ok_and(|file| file.len() == 0) => {
                "is empty; copy it again"
            }
            Some(false) => continue,
        };
        return Ok(Some(format!("whose file {} {problem}", name.display())));
    }
    let Some(whole) = whole else { return Ok(None) };
    Ok(unseen.keys().find(|name| table.join(name).starts_with(whole)).map(|name| {
        format!(
            "that lacks its file {}; copy that, or if other hosts hold the remaining files, use a pattern that ends \
             in '**/*.parquet'",
            name.display()
        )
    }))
}
