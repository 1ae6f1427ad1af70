//! Datasets of several files: a glob pattern such as `day-*.csv`, a directory, or a newline-separated list.
//!
//! The files are read as if concatenated. Matches of a pattern and files in a directory are in natural order,
//! so `day-2` precedes `day-10`. Each file may have a header, which must match that of the first file.

mod headers;

use super::input::{EncodingOverride, FileSegment, Input};
use crate::container::is_columnar;
use crate::location::{is_remote, reject_unsupported_url};
use crate::storage;
use dunlin_error::{Error, Result};
pub(crate) use headers::{
    FirstTable, Subheader, find_repeated_header, include_leading_rows, read_head, read_subheader,
    skip_header, subheader_warning, without_byte_order_mark,
};
use std::collections::{HashSet, VecDeque};
use std::path::{Path, PathBuf};

/// The maximum number of files in a dataset.
const MAX_FILES: usize = 1_000_000;
/// The maximum size of a compressed file without contents. A gzip header may contain the file's name.
const MAX_EMPTY_ARCHIVE_BYTES: u64 = 512;

/// The files that follow the current one.
pub(crate) struct RemainingFiles {
    /// The name of the whole dataset, for messages.
    pub(crate) title: String,
    /// The files that have not been opened yet.
    pub(crate) files: VecDeque<FileSegment>,
    pub(crate) encoding: EncodingOverride,
    /// Whether reading lines continues into the next file automatically.
    pub(crate) is_concatenated: bool,
    /// The first file, for formats that may have a header.
    pub(crate) first: Option<FirstTable>,
}

/// Expands `source` into an ordered list of files. Returns `None` if it is a plain path, whether or not it
/// exists.
///
/// # Errors
/// Returns [`Error::Data`] if a pattern or directory yields no files or too many.
pub(crate) fn expand(source: &str) -> Result<Option<Vec<String>>> {
    if source.contains('\n') {
        let mut all = Vec::new();
        for line in source.lines() {
            match expand(line)? {
                Some(expanded) => all.extend(expanded),
                None => all.push(line.to_string()),
            }
        }
        return Ok(Some(without_leading_empty_files(all)));
    }
    let Some(files) = find(source)? else { return Ok(None) };
    if files.is_empty() {
        return Err(Error::Data(match Path::new(source).is_dir() {
            true => format!("{source} is a directory without data files"),
            false => format!("{source}: no files match this pattern"),
        }));
    }
    Ok(Some(without_leading_empty_files(files)))
}

/// Spark and Hadoop write an empty file for an empty partition.
fn without_leading_empty_files(mut files: Vec<String>) -> Vec<String> {
    files.drain(..files.iter().position(|name| has_data(name)).unwrap_or(0));
    files
}

/// Returns false only for a file that is known to have 0 bytes, or to decompress to none.
pub(crate) fn has_data(name: &str) -> bool {
    match storage::metadata(name).ok().flatten().map(|file| file.bytes) {
        Some(0) => false,
        Some(..=MAX_EMPTY_ARCHIVE_BYTES) => {
            !Input::open_as(name, None).is_ok_and(|mut input| input.head(1).is_ok_and(<[u8]>::is_empty))
        }
        _ => true,
    }
}

/// Lists the files, if any, that one line of a source selects. A plain path selects itself, whether or not it
/// exists.
pub(crate) fn list(line: &str) -> Result<Vec<String>> {
    Ok(find(line)?.unwrap_or_else(|| vec![line.into()]))
}

/// Lists the files, if any, in a directory or that match a pattern. Returns `None` if `source` is a plain path.
fn find(source: &str) -> Result<Option<Vec<String>>> {
    let path = Path::new(source);
    let mut files = if is_remote(source) {
        let Some(objects) = storage::list_objects(source)? else { return Ok(None) };
        check_partitioned_objects(source, &objects)?;
        objects
    } else if path.is_dir() {
        regular_files(source, entries(path)?)?
    } else if !path.exists() && source.contains(['*', '?', '[']) {
        reject_unsupported_url(path)?;
        expand_glob(source)?
    } else {
        return Ok(None);
    };
    if files.len() > MAX_FILES {
        return Err(Error::Data(format!("{source}: {} files; the maximum is {MAX_FILES}", files.len())));
    }
    files.sort_by_cached_key(|name| sort_key(name));
    Ok(Some(files))
}

fn expand_glob(pattern: &str) -> Result<Vec<String>> {
    let paths = glob::glob(pattern).map_err(|error| Error::Usage(format!("{pattern}: {error}")))?;
    let unreadable = |error: glob::GlobError| Error::io(error.path().display().to_string())(error.into());
    let mut paths = paths.map(|path| path.map_err(unreadable)).collect::<Result<Vec<_>>>()?;
    // A recursive pattern matches directories together with their contents.
    let parents: HashSet<PathBuf> = paths.iter().filter_map(|path| Some(path.parent()?.into())).collect();
    paths.retain(|path| !parents.contains(path) && !storage::is_internal(&path.to_string_lossy(), pattern));
    regular_files(pattern, paths)
}

/// Lists the entries of a directory, except hidden files, documentation, marker files and the vocabularies of `docword` files.
fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let list =
        || std::fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>();
    let paths = list().map_err(Error::io(directory.display().to_string()))?;
    let has_prefix = |path: &PathBuf, prefix: &str| {
        path.file_name().unwrap_or_default().to_string_lossy().starts_with(prefix)
    };
    let has_documents = paths.iter().any(|path| has_prefix(path, "docword."));
    Ok(paths
        .into_iter()
        .filter(|path| !(is_metadata(path) || has_documents && has_prefix(path, "vocab.")))
        .collect())
}

/// Returns true for an entry that holds no data; see [`storage::is_metadata`].
fn is_metadata(path: &Path) -> bool {
    storage::is_metadata(path) && !is_partition(path)
}

/// Rejects text files in `key=value` directories below the prefix `source`, because their keys would be lost.
fn check_partitioned_objects(source: &str, objects: &[String]) -> Result<()> {
    let is_nested = |name: &&String| {
        name.strip_prefix(source).is_some_and(|rest| rest.trim_start_matches('/').contains('/'))
    };
    match objects.iter().filter(is_nested).find(|name| has_data(name)) {
        Some(name) if !is_columnar(name)? => Err(Error::Data(format!(
            "{source}: {name} is in a subdirectory; select such files with a pattern, such as '{}/**/*.csv'. Directory names \
             such as region=1 become columns only for Parquet and Arrow files",
            source.trim_end_matches('/')
        ))),
        _ => Ok(()),
    }
}

/// Returns true for a `key=value` directory.
fn is_partition(path: &Path) -> bool {
    storage::is_partition(&path.file_name().unwrap_or_default().to_string_lossy()) && path.is_dir()
}

/// Returns the files in a `key=value` directory at any depth, or `None` if they are not Parquet or Arrow files.
fn partition_files(source: &str, directory: &Path) -> Result<Option<Vec<String>>> {
    let files = regular_files(source, entries(directory)?)?;
    let first = files.iter().find(|name| std::fs::metadata(name).is_ok_and(|file| file.len() > 0));
    Ok(first.map_or(Ok(true), |first| is_columnar(first))?.then_some(files))
}

/// Returns the regular files among `paths`, the entries of the dataset `source`.
///
/// # Errors
/// Returns [`Error::Data`] for an entry whose data would be skipped: a subdirectory or a broken symbolic
/// link.
fn regular_files(source: &str, mut paths: Vec<PathBuf>) -> Result<Vec<String>> {
    paths.sort();
    let mut files = Vec::new();
    for path in paths {
        let display_path = path.display();
        if path.is_file() {
            files.push(display_path.to_string());
        } else if is_metadata(&path) {
            continue;
        } else if !path.exists() {
            return Err(Error::Data(format!(
                "{display_path}: broken symbolic link in the dataset {source}; repair or remove it"
            )));
        } else if is_partition(&path)
            && may_hold_data(&path)?
            && let Some(nested) = partition_files(source, &path)?
        {
            files.extend(nested);
        } else if path.is_dir() && may_hold_data(&path)? {
            storage::table_formats::reject_subdirectory(&path)?;
            let parent =
                Some(Path::new(source)).filter(|source| source.is_dir()).or(path.parent()).unwrap_or(&path);
            return Err(Error::Data(format!(
                "{source}: subdirectories such as {display_path} are not read; select the files with a pattern, such as '{}' for all \
                 levels or '{}' for the top level. Directory names such as region=1 become columns only for Parquet and Arrow files",
                parent.join("**/*.csv").display(),
                parent.join("*.csv").display()
            )));
        }
    }
    Ok(files)
}

/// Returns whether `path` is one of Dunlin's run directories.
pub(crate) fn is_run_dir(path: &Path) -> bool {
    let has_started = ["run.json", "model.json"].iter().any(|name| path.join(name).exists());
    has_started || path.join("events.jsonl").metadata().is_ok_and(|events| events.len() == 0)
}

/// Returns false for a directory that contains nothing but metadata and Dunlin's own run directories.
fn may_hold_data(directory: &Path) -> Result<bool> {
    Ok(!is_run_dir(directory) && !entries(directory)?.iter().all(|path| is_run_dir(path)))
}

/// Returns a key for natural sorting, in which runs of digits compare as numbers.
pub(crate) fn sort_key(name: &str) -> (String, String) {
    let (mut key, mut digits) = (String::new(), String::new());
    for character in name.chars().chain(['\0']) {
        if character.is_ascii_digit() {
            digits.push(character);
            continue;
        }
        if !digits.is_empty() {
            key += &format!("{:0>20}", digits.trim_start_matches('0'));
            digits.clear();
        }
        key.push(character);
    }
    (key, name.into())
}

#[cfg(test)]
mod tests;
