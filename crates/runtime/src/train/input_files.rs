//! Comparison of a worker's input files with the leader's, for runs in which every rank reads all of them.

use dunlin::data::{ReadOptions, object_versions, selected_files, source_files};
use dunlin::run::Run;
use dunlin::table::io::checksum_of_file;
use dunlin::util::location::is_remote;
use dunlin::{Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The leader's input files with their checksums, and its objects with their versions.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct InputChecksums(pub(super) BTreeMap<String, String>);

impl InputChecksums {
    /// Checksums the files of `run`, calling `progress` before each.
    pub(super) fn scan(run: &Run, mut progress: impl FnMut()) -> Result<InputChecksums> {
        let mut inputs = input_object_versions(run)?;
        for file in dunlin::train::staging::files(run)? {
            progress();
            inputs.insert(file.to_string_lossy().into_owned(), checksum_of_input(&file)?);
        }
        Ok(InputChecksums(inputs))
    }

    /// Fails if this worker sees other objects, or other versions of them, than the leader did.
    pub(super) fn check_objects(&self, run: &Run) -> Result<()> {
        let objects = input_object_versions(run)?;
        let mut names = objects.keys().chain(self.0.keys().filter(|name| is_remote(name)));
        match names.find(|name| objects.get(*name) != self.0.get(*name)) {
            None => Ok(()),
            Some(name) => Err(Error::Data(format!(
                "{name}: the object was added, changed or deleted during the run; start the run again"
            ))),
        }
    }

    /// Fails if the leader's or the worker's flags select local data that training would skip.
    pub(super) fn check_nothing_skipped(&self, runs: [&Run; 2]) -> Result<()> {
        let sources = runs.into_iter().flat_map(|run| std::iter::once(&run.train).chain(&run.test));
        let local_paths: BTreeSet<PathBuf> = sources
            .map(|source| local_files(source))
            .collect::<Result<Vec<_>>>()?
            .into_iter()
            .flatten()
            .collect();
        let leader_checksums: BTreeSet<&String> = self.0.values().collect();
        // A worker that lacks any file reads staged copies of all of them instead of its own.
        let reads_local_copy = self.0.keys().all(|name| is_remote(name) || Path::new(name).exists());
        for file in local_paths {
            let is_read = reads_local_copy && self.0.contains_key(&*file.to_string_lossy());
            if !is_read && !leader_checksums.contains(&checksum_of_input(&file)?) {
                return Err(Error::Data(format!(
                    "{} holds data that rank 0 does not have, which training would skip; hosts can hold different parts only \
                     of a table, svmlight or ratings dataset, at the same path, from the start of the run and without --from",
                    file.display()
                )));
            }
        }
        Ok(())
    }

    /// Fails if a local test file differs from the leader's. The fingerprint of the parsed data covers only
    /// training files.
    pub(super) fn check_test_files(&self, run: &Run) -> Result<()> {
        for file in local_files(run.test.as_deref().unwrap_or_default())? {
            if self.0.get(&*file.to_string_lossy()) != Some(&checksum_of_input(&file)?) {
                return Err(mismatch("test", &file.to_string_lossy()));
            }
        }
        Ok(())
    }
}

/// Returns the version of each object that `run` reads from an object store.
fn input_object_versions(run: &Run) -> Result<BTreeMap<String, String>> {
    let mut objects = object_versions(&run.train)?;
    objects.extend(object_versions(run.test.as_deref().unwrap_or_default())?);
    Ok(objects)
}

/// Returns the error for a worker whose `kind` of data in `source` differs from the leader's.
pub(super) fn mismatch(kind: &str, source: &str) -> Error {
    Error::Data(format!(
        "the {kind} data in {source} differs from that of rank 0; files with the same name must be identical on \
         all hosts, so give different parts different names, or replace an outdated copy"
    ))
}

/// Returns the checksum of a regular file, and an empty string for anything else: a pipe can be read only
/// once.
pub(super) fn checksum_of_input(path: &Path) -> Result<String> {
    if path.is_file() { checksum_of_file(path) } else { Ok(String::new()) }
}

/// Lists the files on this host that `source` names, which may be none.
fn local_files(source: &str) -> Result<Vec<PathBuf>> {
    let expand = |name: &str| match Path::new(name).is_file() {
        true => Ok(vec![name.into()]),
        false => source_files(name, &ReadOptions::default()).or_else(|_| selected_files(name)),
    };
    Ok(source.lines().map(expand).collect::<Result<Vec<_>>>()?.concat())
}
