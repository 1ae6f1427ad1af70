//! The list of files that make up a dataset, for staging them on other hosts and protecting them from outputs.

use super::corpus::Corpus;
use super::input::Input;
use super::{Pairing, ReadOptions, docword, idx, multi_file};
use crate::location::{is_remote, is_stdin_or_builtin};
use crate::storage;
use dunlin_error::{Error, Result};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// Returns the sorted paths of all local files that reading `source` with these `options` opens, including
/// vocabularies, IDX label files and pair lists. Synthetic data and built-in samples have no files, and objects
/// are omitted because every host reads them from their store.
///
/// # Errors
/// Returns [`dunlin_error::Error::Data`] if a file is missing or cannot be opened.
pub fn source_files(source: &str, options: &ReadOptions) -> Result<Vec<PathBuf>> {
    let mut names = Vec::new();
    // A generator's query string may look like a glob pattern.
    for line in source.lines().filter(|line| !is_stdin_or_builtin(line) && !is_remote(line)) {
        names.extend(match Corpus::detect(line, options)? {
            Some(corpus) => corpus.files,
            None => multi_file::expand(line)?.unwrap_or_else(|| vec![line.to_string()]),
        });
    }
    if source.is_empty() {
        names.push(String::new()); // Opening it reports the error.
    }
    let mut files = Vec::new();
    for name in &names {
        drop(Input::open(name)?); // Report unreadable files early.
        files.push(PathBuf::from(name));
        files.extend(docword::find_vocabulary(name)?.into_iter().chain(idx::find_labels(name)?));
    }
    files.extend(options.vocabulary.clone());
    if let Pairing::File(pair_file) = &options.pairing {
        files.push(pair_file.into());
    }
    files.retain(|file| !is_remote(&file.to_string_lossy()));
    files.sort();
    files.dedup();
    Ok(files)
}

/// Returns the local files that `source` selects on this host, which may be none. They are not opened.
///
/// # Errors
/// Returns an error if a directory cannot be listed, or has a broken link or an unexpected subdirectory.
pub fn selected_files(source: &str) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for line in source.lines().filter(|line| !is_stdin_or_builtin(line) && !is_remote(line)) {
        files.extend(multi_file::list(line)?.into_iter().map(PathBuf::from));
    }
    files.retain(|file| file.is_file());
    Ok(files)
}

/// Returns a source that lists the files of `source` from the oldest to the newest, or `None` unless all are local files.
pub fn oldest_first(source: &str) -> Option<String> {
    let mut files = multi_file::expand(source).ok()??;
    let modified = |name: &String| std::fs::metadata(name).and_then(|file| file.modified()).ok();
    files.sort_by_cached_key(modified);
    modified(files.first()?).map(|_| files.join("\n"))
}

/// The files of a run directory that no output may replace.
const RUN_FILES: [&str; 5] = ["model.safetensors", "model.json", "names.json", "run.json", "events.jsonl"];

/// Checks that writing `path`, the value of `flag`, replaces neither a file of one of the `sources` nor an essential file
/// of a run directory. It asks for the sources only if `path` exists.
///
/// # Errors
/// Returns [`Error::Usage`] if it would.
pub fn check_overwrite(flag: &str, path: &Path, sources: impl FnOnce() -> Vec<String>) -> Result<()> {
    let Ok(target) = path.canonicalize() else { return Ok(()) };
    let sources = sources();
    let local_sources = sources.iter().flat_map(|source| source.lines()).filter(|line| !is_remote(line));
    let mut inputs: Vec<PathBuf> = local_sources.clone().map(PathBuf::from).collect();
    // The shell may have redirected standard input from the output file.
    let stdin = Path::new("/dev/stdin");
    if stdin.is_file() && local_sources.clone().any(|line| line == "-") {
        inputs.push(stdin.into());
    }
    // Reading reports a source that cannot be listed.
    for file in local_sources.flat_map(|source| selected_files(source).unwrap_or_default()) {
        inputs.extend(docword::find_vocabulary(&file.to_string_lossy()).ok().flatten());
        inputs.push(file);
    }
    let identity = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    let is_in_run_dir = target.parent().is_some_and(multi_file::is_run_dir);
    // Readers skip run directories and hidden files within an input directory.
    let is_skipped = is_in_run_dir || storage::is_metadata(&target);
    let holders: Vec<_> =
        target.ancestors().take(if is_skipped { 1 } else { usize::MAX }).filter_map(identity).collect();
    let problem = if inputs.iter().filter_map(|input| identity(input)).any(|input| holders.contains(&input)) {
        "this is an input file"
    } else if is_in_run_dir && RUN_FILES.iter().any(|name| target.ends_with(name)) {
        "this file belongs to a run"
    } else {
        return Ok(());
    };
    Err(Error::Usage(format!("{flag} {}: {problem}; choose another name", path.display())))
}

/// Works like [`check_overwrite`] for an object in a bucket.
///
/// # Errors
/// Fails like [`check_overwrite`], or if a request fails.
pub fn check_object_overwrite(flag: &str, url: &str, sources: impl FnOnce() -> Vec<String>) -> Result<()> {
    let Some(target) = storage::metadata(url)? else { return Ok(()) };
    let name = Path::new(url).file_name().unwrap_or_default();
    // An object has several URLs, so it is recognized by its name and version.
    let is_target =
        |(input, version): (String, String)| version == target.version && Path::new(&input).ends_with(name);
    // Reading reports a source that cannot be listed.
    let selects_target =
        |source: &str| object_versions(source).unwrap_or_default().into_iter().any(is_target);
    let problem = if sources().iter().flat_map(|source| source.lines()).any(selects_target) {
        "this is an input file"
    } else if RUN_FILES.iter().any(|file| name == *file) {
        "this file may belong to a run"
    } else {
        return Ok(());
    };
    Err(Error::Usage(format!("{flag} {url}: {problem}; choose another name")))
}

/// Returns a `source` that was given in the working directory `original`, for use in the current one. A relative path or
/// pattern that selects files only in `original` becomes absolute. Earlier releases did not record that directory.
pub fn locate_source(source: &str, original: Option<&str>) -> String {
    let Some(original) = original.map(Path::new) else { return source.to_owned() };
    let has_files = |line: &str| selected_files(line).is_ok_and(|files| !files.is_empty());
    let locate = |line: &str| {
        // Only `line` may be a pattern.
        let directory = match original.join(line).exists() {
            true => original.to_path_buf(),
            false => glob::Pattern::escape(&original.to_string_lossy()).into(),
        };
        let absolute = directory.join(line).to_string_lossy().into_owned();
        if !has_files(line) && has_files(&absolute) { absolute } else { line.to_string() }
    };
    source.lines().map(locate).collect::<Vec<_>>().join("\n")
}

/// Returns the current version of each object that `source` selects in an object store, by URL. No data is downloaded.
///
/// # Errors
/// Returns an error if a URL selects nothing or a request fails.
pub fn object_versions(source: &str) -> Result<BTreeMap<String, String>> {
    let mut versions = BTreeMap::new();
    for line in source.lines().filter(|line| is_remote(line)) {
        for name in multi_file::list(line)? {
            versions.extend(storage::metadata(&name)?.map(|object| (name, object.version)));
        }
    }
    Ok(versions)
}

/// Returns the relative path at which `tar` would extract `path`, without its root and anything up to the
/// last `..`.
pub fn to_relative_path(path: &Path) -> PathBuf {
    let parts: Vec<Component> = path.components().collect();
    let start = parts.iter().rposition(|part| !matches!(part, Component::Normal(_) | Component::CurDir));
    parts[start.map_or(0, |index| index + 1)..].iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn companion_files_are_listed() {
        let temp_dir = dunlin_os::temp_dir::TempDir::new("data-test").unwrap();
        let directory = temp_dir.path();
        let names =
            ["a.csv", "b.csv", "docword.x.txt", "vocab.x.txt", "t-images-idx3-ubyte", "t-labels-idx1-ubyte"];
        names.iter().for_each(|name| std::fs::write(directory.join(name), "1\n").unwrap());
        let file_names = |source: &str| -> Vec<String> {
            let files =
                source_files(&directory.join(source).to_string_lossy(), &ReadOptions::default()).unwrap();
            files.iter().map(|file| file.file_name().unwrap().to_string_lossy().into_owned()).collect()
        };
        assert_eq!(file_names("*.csv"), ["a.csv", "b.csv"]);
        assert_eq!(file_names("docword.x.txt"), ["docword.x.txt", "vocab.x.txt"]);
        assert_eq!(file_names("t-images-idx3-ubyte"), ["t-images-idx3-ubyte", "t-labels-idx1-ubyte"]);
        for builtin in ["sample:digits", "synth:mf?n=30&users=5"] {
            assert!(source_files(builtin, &ReadOptions::default()).unwrap().is_empty());
        }
        assert!(source_files("not-there.csv", &ReadOptions::default()).is_err());
    }
}
