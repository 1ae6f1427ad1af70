//! Rejection of Delta Lake and Hudi tables. An update leaves the old files in place, and only the table's log says so.

use super::{delta_log, is_partition, is_remote, listing};
use dunlin_error::{Error, Result};
use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};

pub(super) const DELTA_LOG: &str = "_delta_log";
const HUDI_LOG: &str = ".hoodie";

/// Returns the table format whose log is in a subdirectory of this `name`.
pub(super) fn format_of_log(name: &str) -> Option<&'static str> {
    match name {
        DELTA_LOG => Some("Delta Lake"),
        HUDI_LOG => Some("Hudi"),
        _ => None,
    }
}

/// Rejects `table` if it has a table `format`.
pub(super) fn reject(table: &str, format: Option<&str>) -> Result<()> {
    let Some(format) = format else { return Ok(()) };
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

/// Checks the `files` that `source` selects against the logs of their tables. Returns a warning if a pattern or a file
/// name may select obsolete rows.
///
/// # Errors
/// Returns [`Error::Data`] if a local directory of `source` is, contains or belongs to a table, unless a Delta Lake log
/// confirms that the `files` in it hold exactly the current rows.
pub(crate) fn check(source: &str, files: &[impl AsRef<str>]) -> Result<Option<String>> {
    let mut directories = HashMap::new();
    for line in source.lines().filter(|line| Path::new(line).is_dir()) {
        directories.insert(Path::new(line), std::fs::canonicalize(line).map_err(Error::io(line))?);
    }
    let (mut in_directories, mut others, mut first_object) = (BTreeSet::new(), BTreeSet::new(), None);
    for name in files.iter().map(AsRef::as_ref) {
        let path = Path::new(name);
        let resolve = |parent| Some(directories.get(parent)?.join(path.strip_prefix(parent).ok()?));
        match path.ancestors().find_map(resolve) {
            Some(absolute) => in_directories.extend([absolute]),
            None if !name.ends_with(".parquet") => {}
            None if is_remote(name) => first_object = first_object.or(Some(name)),
            None => others.extend(std::path::absolute(name)),
        }
    }
    let parquet_files = in_directories.iter().filter(|path| path.extension() == Some("parquet".as_ref()));
    let roots: BTreeSet<&Path> = parquet_files.filter_map(|path| path.parent().map(table_root)).collect();
    roots.into_iter().filter(|root| !root.join(DELTA_LOG).is_dir()).try_for_each(reject_subdirectory)?;
    check_tables(&in_directories, &directories.into_values().collect())?;
    let problem =
        check_tables(&others, &BTreeSet::new()).err().map(|error| error.to_string()).or_else(|| {
            // Listing has checked the prefixes. Looking at every directory of a pattern would take a request for each.
            let object = first_object.filter(|_| source.contains(listing::WILDCARDS))?;
            Some(format!("{object} belongs to a {} table", listing::table_format_of_object(object)?))
        });
    Ok(problem.map(|problem| format!("the selected files may include deleted and repeated rows: {problem}")))
}

/// Rejects a `directory` that is no partition, if it is in a Delta Lake table. Only the log describes its columns.
pub(crate) fn reject_subdirectory(directory: &Path) -> Result<()> {
    let Some(table) = directory.parent().filter(|table| table.join(DELTA_LOG).is_dir()) else {
        return Ok(());
    };
    let problem = format!(
        "with files in {}, as with column mapping or random file prefixes; export it to Parquet",
        directory.display()
    );
    Err(delta_error(table, &problem))
}

fn delta_error(table: &Path, problem: &str) -> Error {
    Error::Data(format!("{} is a Delta Lake table {problem}", table.display()))
}

/// Checks absolute `paths` against the logs of their tables. They must include all files of the `whole` directories.
fn check_tables(paths: &BTreeSet<PathBuf>, whole: &BTreeSet<PathBuf>) -> Result<()> {
    let parents: BTreeSet<&Path> = paths.iter().filter_map(|path| path.parent()).collect();
    let mut candidates = BTreeSet::new();
    for parent in parents {
        // A pattern can select files at any depth of a table, but a directory only those in partitions.
        let may_be_table = |path: &&Path| whole.is_empty() || path.starts_with(table_root(parent));
        candidates.extend(parent.ancestors().take_while(may_be_table));
    }
    for table in candidates {
        if table.join(HUDI_LOG).is_dir() {
            return reject(&table.to_string_lossy(), format_of_log(HUDI_LOG));
        }
        if table.join(DELTA_LOG).is_dir()
            && let Some(problem) = find_problem(table, paths, whole)?
        {
            return Err(delta_error(table, &problem));
        }
    }
    Ok(())
}

/// Describes how the `paths` in a Delta Lake `table` differ from its latest version, and what to do.
fn find_problem(
    table: &Path,
    paths: &BTreeSet<PathBuf>,
    whole: &BTreeSet<PathBuf>,
) -> Result<Option<String>> {
    let delta_log::Snapshot { files: mut unseen, has_column_mapping } =
        delta_log::read(&table.join(DELTA_LOG))?;
    if has_column_mapping {
        return Ok(Some(
            "with column mapping, whose files may have renamed and dropped columns; export it to Parquet"
                .into(),
        ));
    }
    for name in paths.range(table.to_path_buf()..).map_while(|path| path.strip_prefix(table).ok()) {
        let problem = match unseen.remove(name) {
            None => {
                "is not in its latest version; remove such files with a full VACUUM, or export the table to Parquet"
            }
            Some(true) => "has deleted rows; export the table to Parquet",
            Some(false) => continue,
        };
        return Ok(Some(format!("whose file {} {problem}", name.display())));
    }
    let missing =
        unseen.keys().find(|name| table.join(name).ancestors().any(|parent| whole.contains(parent)));
    Ok(missing.map(|name| format!("whose file {} is missing or empty; copy it again", name.display())))
}
