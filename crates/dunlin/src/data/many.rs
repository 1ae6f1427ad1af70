//! Several files that are one data set: a pattern such as `day-*.csv`, a folder, or a list with a line end between names.
//!
//! They are read one after another as if they were one file, in the order of their names, in which `day-2` comes before
//! `day-10`. Names of columns may stand at the top of each; they are compared with those of the first.

use super::input::Input;
use crate::util::location::require_local;
use crate::{Error, Result};
use dunlin_text::{Form, Hints, sniff};
use std::collections::{HashSet, VecDeque};
use std::path::{Path, PathBuf};

/// The most files.
const MOST_FILES: usize = 1_000_000;

/// What follows the file at hand.
pub(super) struct More {
    /// What the files are called together.
    pub(super) title: String,
    /// Those that are still to be read.
    pub(super) files: VecDeque<String>,
    pub(super) encoding: Option<String>,
    /// True if lines go on in the next file.
    pub(super) is_joined: bool,
    /// The form of the first file, where files may have names of columns, with the first file's name.
    pub(super) first: Option<(Form, Hints, String)>,
}

/// The files that `source` stands for, in order; `None` if it is one file, or none.
///
/// # Errors
/// [`Error::Data`] for a pattern that nothing matches, a folder without files, and too many files.
pub(super) fn files(source: &str) -> Result<Option<Vec<String>>> {
    if source.contains('\n') {
        let mut all = Vec::new();
        for one in source.lines() {
            match files(one)? {
                Some(several) => all.extend(several),
                None => all.push(one.to_string()),
            }
        }
        return Ok(Some(all));
    }
    let path = Path::new(source);
    let mut found = if path.is_dir() {
        in_folder(path)?
    } else if !path.exists() && source.contains(['*', '?', '[']) {
        require_local(path)?;
        matching(source)?
    } else {
        return Ok(None);
    };
    if found.len() > MOST_FILES {
        return Err(Error::Data(format!("{source}: {} files; at most {MOST_FILES}", found.len())));
    }
    found.sort_by_cached_key(|name| (natural(name), name.clone()));
    Ok(Some(found))
}

/// Lists the data files of a directory.
fn in_folder(folder: &Path) -> Result<Vec<String>> {
    let shown = folder.display().to_string();
    let found = only_files(&shown, entries(folder)?)?;
    if found.is_empty() {
        return Err(Error::Data(format!("{shown} is a directory without files of data")));
    }
    Ok(found)
}

fn matching(pattern: &str) -> Result<Vec<String>> {
    let paths = glob::glob(pattern).map_err(|error| Error::Usage(format!("{pattern}: {error}")))?;
    let unreadable = |error: glob::GlobError| Error::io(error.path().display().to_string())(error.into());
    let mut paths = paths.map(|path| path.map_err(unreadable)).collect::<Result<Vec<_>>>()?;
    // A recursive pattern matches directories together with their contents.
    let parents: HashSet<PathBuf> = paths.iter().filter_map(|path| Some(path.parent()?.into())).collect();
    paths.retain(|path| !parents.contains(path));
    let found = only_files(pattern, paths)?;
    if found.is_empty() {
        return Err(Error::Data(format!("{pattern}: no file is called like that")));
    }
    Ok(found)
}

/// Lists the entries of a directory, without metadata.
fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let list =
        || std::fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>();
    let paths = list().map_err(Error::io(directory.display().to_string()))?;
    Ok(paths.into_iter().filter(|path| !is_metadata(path)).collect())
}

/// Returns true for hidden files, documentation, and markers such as Spark's `_SUCCESS`.
fn is_metadata(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    name.starts_with(['.', '_'])
        || name.starts_with("readme")
        || name.starts_with("license")
        || name.ends_with(".md")
}

/// Returns the regular files among `paths`, the entries of the dataset `source`.
///
/// # Errors
/// [`Error::Data`] for an entry whose data would be skipped: a subdirectory or a broken symbolic link.
fn only_files(source: &str, mut paths: Vec<PathBuf>) -> Result<Vec<String>> {
    paths.sort();
    let mut files = Vec::new();
    for path in paths {
        let shown = path.display();
        if path.is_file() {
            files.push(shown.to_string());
        } else if is_metadata(&path) {
            continue;
        } else if !path.exists() {
            return Err(Error::Data(format!(
                "{shown}: broken symbolic link in the dataset {source}; repair or remove it"
            )));
        } else if path.is_dir() && may_hold_data(&path)? {
            let parent = path.parent().unwrap_or(&path);
            return Err(Error::Data(format!(
                "{source}: subdirectories such as {shown} are not read; select the files with a pattern, such as '{}' for all \
                 levels or '{}' for the top level. Directory names such as region=1 do not become columns",
                parent.join("**/*.csv").display(),
                parent.join("*.csv").display()
            )));
        }
    }
    Ok(files)
}

/// Returns false for a directory that contains nothing but metadata and Dunlin's own run directories.
fn may_hold_data(directory: &Path) -> Result<bool> {
    let is_run = |path: &Path| {
        let has_started = ["run.json", "model.json"].iter().any(|name| path.join(name).exists());
        has_started || path.join("events.jsonl").metadata().is_ok_and(|events| events.len() == 0)
    };
    Ok(!is_run(directory) && !entries(directory)?.iter().all(|path| is_run(path)))
}

/// By this, names are sorted as people do: numbers count as such.
fn natural(name: &str) -> String {
    let (mut key, mut digits) = (String::new(), String::new());
    for letter in name.chars().chain(['\0']) {
        if letter.is_ascii_digit() {
            digits.push(letter);
            continue;
        }
        if !digits.is_empty() {
            key += &format!("{:0>20}", digits.trim_start_matches('0'));
            digits.clear();
        }
        key.push(letter);
    }
    key
}

/// Passes over titles and names of columns of `next`, if it has them.
///
/// # Errors
/// [`Error::Data`] if its columns are not those of the first file, with the difference.
pub(super) fn pass_names(next: &mut Input, (first, hints, file): &(Form, Hints, String)) -> Result<()> {
    let head = next.first_lines()?;
    if head.trim().is_empty() {
        return Ok(());
    }
    let form = sniff(&head, hints).map_err(|unclear| next.whole_fault(unclear))?;
    let differs = |what: String| {
        Err(next.whole_fault(format!("{what}; the files of a data set have the same columns")))
    };
    if form.width != first.width {
        let new =
            |one: &Form, other: &Form| one.names.iter().find(|name| !other.names.contains(name)).cloned();
        let which = match (new(first, &form), new(&form, first)) {
            (Some(name), _) if !form.names.is_empty() => format!(" ({name:?} is missing)"),
            (None, Some(name)) if !first.names.is_empty() => format!(" (without {name:?})"),
            _ => String::new(),
        };
        return differs(format!("{} columns, and {file} has {}{which}", form.width, first.width));
    }
    if form.separator != first.separator {
        return differs(format!("separated by {}, and {file} by {}", form.separator, first.separator));
    }
    // Pieces of a file that was cut have names in the first alone.
    if !form.names.is_empty() && form.names != first.names {
        let places = 0..form.names.len().max(first.names.len());
        let name = |form: &Form, at: usize| form.names.get(at).cloned().unwrap_or_default();
        let at = places.into_iter().find(|at| name(&form, *at) != name(first, *at)).unwrap_or(0);
        return differs(match first.names.is_empty() {
            true => {
                format!("the first line names columns ({}), which {file} does not", form.names.join(", "))
            }
            false => {
                format!("column {} is {:?}, and {:?} in {file}", at + 1, name(&form, at), name(first, at))
            }
        });
    }
    // Empty rows below the header need predictions too.
    let is_empty = |line: &&&str| line.bytes().all(|byte| b",;|\t\" ".contains(&byte));
    let above: Vec<&str> = head.lines().take(form.first_line - 1).collect();
    next.skip(above.len() - above.iter().rev().take_while(is_empty).count())
}

#[cfg(test)]
mod tests;
