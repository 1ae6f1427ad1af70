//! The input files of a dataset, and the ranks that have each of them.
//!
//! Every rank lists the source on its own host, and the dataset is the union of these listings. Files with the
//! same name must be identical copies. Objects in a store are listed in the same way, and all ranks must see the same
//! version of them.

use crate::collective::Group;
use crate::container::is_columnar;
use crate::location::{is_remote, is_stdin_or_builtin};
use crate::messages::{count_with_noun, join_truncated};
use crate::multi_file;
use crate::storage::{self, CopyTime, Metadata, table_formats};
use dunlin_error::{Error, Result};
use dunlin_math::checksum::update_checksum;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::Hasher;
use std::path::Path;
use std::sync::OnceLock;
use twox_hash::XxHash3_64;

/// A file, as one rank sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ListedFile {
    /// The line of the source that selects the file. Lines are concatenated in order.
    line: usize,
    name: String,
    metadata: Metadata,
    copy_time: CopyTime,
}

/// The files on one host; `None` if the source does not consist of regular files there.
type Listing = Option<Vec<ListedFile>>;

/// A file of the dataset.
#[derive(Debug)]
pub(super) struct File {
    pub(super) name: String,
    pub(super) bytes: u64,
    /// The ranks that have the file, as ascending indices into [`FileSet::hosts`].
    host_indices: Vec<usize>,
    /// The metadata of this rank's copy.
    local: Option<Metadata>,
    /// The distinct versions of its copies. For a local file, they are modification times, which may differ between hosts.
    versions: BTreeSet<String>,
    /// Whether the copies differ in their metadata, so that their contents must be compared.
    has_differing_metadata: bool,
}

/// The non-empty files of a dataset in reading order, on which all ranks agree.
#[derive(Debug)]
pub struct FileSet {
    pub(crate) source: String,
    pub(super) files: Vec<File>,
    /// The names of the files that were skipped because they have no bytes.
    pub(crate) empty_files: Vec<String>,
    /// Sets of ranks that have identical listings, ordered by their lowest rank. A shared file system gives one set.
    hosts: Vec<Vec<usize>>,
    /// The result of [`FileSet::check_tables`].
    table_warning: OnceLock<Option<String>>,
}

/// The name, size and versions of each file of a dataset. The files must not change during a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    files: Vec<(String, u64, BTreeSet<String>)>,
    /// Whether no host had all of the files.
    is_divided: bool,
}

/// Lists the files that `source` selects on this host, which may be none.
fn list_local(source: &str) -> Listing {
    try_list_local(source).ok()?
}

fn try_list_local(source: &str) -> Result<Listing> {
    let mut listing = Vec::new();
    for (line, pattern) in source.lines().enumerate() {
        if is_stdin_or_builtin(pattern) {
            return Ok(None);
        }
        for name in multi_file::list(pattern)? {
            match storage::metadata_with_copy_time(&name)? {
                Some((metadata, copy_time)) => listing.push(ListedFile { line, name, metadata, copy_time }),
                None if Path::new(&name).exists() => return Ok(None),
                None => {}
            }
        }
    }
    // The first file must show the format, which an empty compressed file does not.
    for file in listing.iter_mut().take_while(|file| !multi_file::has_data(&file.name)) {
        file.metadata.bytes = 0;
    }
    Ok(Some(listing))
}

/// Returns the name of a file without its directory, which may differ between hosts.
fn base_name(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

fn checksum(name: &str, bytes: u64, group: Group) -> Result<u64> {
    let mut hasher = XxHash3_64::new();
    storage::scan(name, 0..bytes, |bytes| {
        update_checksum(&mut hasher, bytes);
        group.report_progress();
    })?;
    Ok(hasher.finish())
}

impl Manifest {
    /// Returns whether `source` selects these files on this host, without reading them. Returns true if it selects none.
    /// If the hosts held different parts, any of the files suffice, and they may have been copied again.
    ///
    /// # Errors
    /// Returns an error if `source` cannot be listed.
    pub fn matches(&self, source: &str) -> Result<bool> {
        let mut local = try_list_local(source)?.unwrap_or_default();
        local.retain(|file| file.metadata.bytes > 0);
        let known: HashMap<_, _> =
            self.files.iter().map(|(name, bytes, versions)| ((name, bytes), versions)).collect();
        let is_known = |ListedFile { name, metadata, .. }: &ListedFile| {
            known
                .get(&(name, &metadata.bytes))
                .is_some_and(|versions| self.is_divided || versions.contains(&metadata.version))
        };
        let is_complete = self.is_divided || local.len() == self.files.len();
        Ok(local.is_empty() || is_complete && local.iter().all(is_known))
    }

    /// Returns whether a file has this name.
    pub fn contains(&self, name: &str) -> bool {
        self.files.iter().any(|(other, ..)| other == name)
    }

    /// Returns a file that the `sources` select on this host, and whose data is in none of the `manifests`. A file in
    /// another directory counts as a copy if it has the same name and contents. All ranks must call this.
    ///
    /// # Errors
    /// Returns an error if a source cannot be listed or read, or a rank fails.
    pub fn find_extra_file(
        manifests: &[&Manifest],
        sources: &[&str],
        group: Group,
    ) -> Result<Option<String>> {
        let entries = || manifests.iter().flat_map(|manifest| &manifest.files);
        let known: HashSet<(&str, u64)> = entries().map(|(name, bytes, _)| (name.as_str(), *bytes)).collect();
        let mut others = BTreeSet::new();
        for source in sources {
            let files =
                try_list_local(source)?.into_iter().flatten().map(|file| (file.name, file.metadata.bytes));
            others.extend(
                files.filter(|(name, bytes)| *bytes > 0 && !known.contains(&(name.as_str(), *bytes))),
            );
        }
        let key = |name: &str, bytes: u64| (base_name(name).to_string(), bytes);
        let wanted: BTreeSet<_> = others.iter().map(|(name, bytes)| key(name, *bytes)).collect();
        let wanted = group.all_reduce(wanted, |all, other| all.extend(other))?;
        if wanted.is_empty() {
            return Ok(None);
        }
        let originals: Vec<_> =
            entries().filter(|(name, bytes, _)| wanted.contains(&key(name, *bytes))).collect();
        // The lowest rank that has an original reads it.
        let checksums = group.fold(vec![None; originals.len()], |checksums: &mut Vec<Option<u64>>| {
            for (slot, (name, bytes, _)) in checksums.iter_mut().zip(&originals) {
                if slot.is_none() && storage::metadata(name)?.is_some_and(|local| local.bytes == *bytes) {
                    *slot = Some(checksum(name, *bytes, group)?);
                }
            }
            Ok(())
        })?;
        let mut by_key: HashMap<_, Vec<Option<u64>>> = HashMap::new();
        for ((name, bytes, _), checksum) in originals.into_iter().zip(checksums) {
            by_key.entry(key(name, *bytes)).or_default().push(checksum);
        }
        for (name, bytes) in others {
            // After a worker failure, no host may have the original any longer.
            let is_copy = match by_key.get(&key(&name, bytes)) {
                Some(sums) => sums.contains(&None) || sums.contains(&Some(checksum(&name, bytes, group)?)),
                None => false,
            };
            if !is_copy {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }
}

impl FileSet {
    /// Lists `source` on all ranks. If a `manifest` is given, other files are ignored. Returns `None` if the
    /// source is not a set of regular files, or if some part of it exists nowhere. The regular reader then
    /// handles it or reports the problem.
    ///
    /// # Errors
    /// Returns [`Error::Data`] with the files that no rank has, if they are in the `manifest` or rank 0 lacks others too.
    /// Also returns an error if a rank fails or cannot list an object store.
    pub fn list(source: &str, manifest: Option<&Manifest>, group: Group) -> Result<Option<FileSet>> {
        let mut local = match manifest.is_none() && source.lines().any(is_remote) {
            true => group.share_error(try_list_local(source))?,
            false => list_local(source),
        };
        if let Some(Manifest { files: expected, .. }) = manifest {
            let expected: HashMap<&String, u64> =
                expected.iter().map(|(name, bytes, _)| (name, *bytes)).collect();
            local
                .get_or_insert_default()
                .retain(|file| expected.get(&file.name) == Some(&file.metadata.bytes));
        }
        FileSet::merge(source, local, manifest, group)
    }

    /// Runs [`FileSet::list`] for a single rank. Returns `None` on any error, which reading the source
    /// reports.
    pub(crate) fn list_on_this_host(source: &str) -> Option<FileSet> {
        FileSet::list(source, None, Group::single()).ok().flatten()
    }

    /// Adapts a set that a single rank has listed to a group of `ranks` threads of the same process, all of
    /// which have every file.
    #[must_use]
    pub fn shared_by(self, ranks: usize) -> FileSet {
        FileSet { hosts: vec![(0..ranks).collect()], ..self }
    }

    /// Lists `source` as if this host had only the files whose positions satisfy `has_file`.
    #[cfg(test)]
    pub(crate) fn list_where(
        source: &str,
        group: Group,
        has_file: impl Fn(usize) -> bool,
    ) -> Result<Option<FileSet>> {
        let local =
            list_local(source).into_iter().flatten().enumerate().filter(|(index, _)| has_file(*index));
        FileSet::merge(source, Some(local.map(|(_, file)| file).collect()), None, group)
    }

    /// Combines the `local` listings of all ranks.
    fn merge(
        source: &str,
        local: Listing,
        manifest: Option<&Manifest>,
        group: Group,
    ) -> Result<Option<FileSet>> {
        let hosts = group.all_reduce(vec![(local, vec![group.rank()])], |hosts, other_hosts| {
            for (listing, ranks) in other_hosts {
                match hosts.iter_mut().find(|(existing, _)| *existing == listing) {
                    Some((_, existing)) => existing.extend(ranks),
                    None => hosts.push((listing, ranks)),
                }
            }
        })?;
        if hosts.iter().any(|(listing, _)| listing.is_none()) {
            return Ok(None);
        }
        let mut copies: Vec<(usize, &ListedFile)> = Vec::new();
        for (host, (listing, _)) in hosts.iter().enumerate() {
            copies.extend(listing.iter().flatten().map(|file| (host, file)));
        }
        copies.sort_by_cached_key(|(_, file)| (file.line, multi_file::sort_key(&file.name)));
        let empty_copies = copies.extract_if(.., |(_, file)| file.metadata.bytes == 0);
        let mut empty_files: Vec<String> = empty_copies.map(|(_, file)| file.name.clone()).collect();
        empty_files.dedup();
        let to_file = |copies: &[(usize, &ListedFile)]| {
            let first = copies[0].1;
            let local = copies.iter().find(|(host, _)| hosts[*host].1.contains(&group.rank()));
            File {
                name: first.name.clone(),
                bytes: first.metadata.bytes,
                host_indices: copies.iter().map(|(host, _)| *host).collect(),
                local: local.map(|(_, copy)| copy.metadata.clone()),
                versions: copies.iter().map(|(_, copy)| copy.metadata.version.clone()).collect(),
                has_differing_metadata: copies.iter().any(|(_, copy)| *copy != first),
            }
        };
        let files =
            copies.chunk_by(|a, b| (a.1.line, &a.1.name) == (b.1.line, &b.1.name)).map(to_file).collect();
        let found_lines: HashSet<usize> = copies.iter().map(|(_, file)| file.line).collect();
        let set = FileSet {
            source: source.into(),
            files,
            empty_files,
            hosts: hosts.into_iter().map(|(_, ranks)| ranks).collect(),
            // A run keeps the files that it has checked, even if their table has a newer version.
            table_warning: manifest.map_or_else(OnceLock::new, |_| OnceLock::from(None)),
        };
        set.check_object_versions(manifest)?;
        if let Some(manifest) = manifest {
            return set.check_has_all(manifest).map(|()| Some(set));
        }
        match source.lines().enumerate().find(|(line, _)| !found_lines.contains(line)) {
            // The regular reader would blame the first file that rank 0 lacks.
            Some((_, pattern)) if set.is_spread_across_hosts() => {
                Err(Error::Data(format!("{pattern}: no host has such a file, or it is empty")))
            }
            Some(_) => Ok(None),
            None => Ok((!set.files.is_empty()).then_some(set)),
        }
    }

    /// Checks the files of all hosts against the table logs of each, once, and returns a warning for a pattern. All ranks
    /// must call this, and before they rely on the [`Manifest`].
    ///
    /// # Errors
    /// Returns [`Error::Data`] if a directory is a Delta Lake or Hudi table whose files may not hold its current rows.
    pub fn check_tables(&self, group: Group) -> Result<Option<String>> {
        if let Some(warning) = self.table_warning.get() {
            return Ok(warning.clone());
        }
        let check = || {
            let names: Vec<&String> = self.files.iter().map(|file| &file.name).collect();
            table_formats::check(&self.source, &names).map_err(|error| match self.hosts.len() {
                1 => error,
                _ => Error::Data(format!(
                    "{error}. If the hosts have different versions of it, copy one to all"
                )),
            })
        };
        let is_first_of_host = self.hosts.iter().any(|ranks| ranks[0] == group.rank());
        let warning = group.share_error(if is_first_of_host { check() } else { Ok(None) })?;
        let warning = group.all_reduce(warning, |first, later| *first = first.take().or(later))?;
        Ok(self.table_warning.get_or_init(|| warning).clone())
    }

    /// Checks that all ranks see the same version of each object, and that it is the one in `manifest`.
    fn check_object_versions(&self, manifest: Option<&Manifest>) -> Result<()> {
        let replaced = manifest.into_iter().flat_map(|manifest| self.replaced_files(manifest));
        let differing =
            self.files.iter().filter(|file| file.has_differing_metadata).map(|file| file.name.as_str());
        differing
            .chain(replaced)
            .find(|name| is_remote(name))
            .map_or(Ok(()), |name| Err(storage::changed(name)))
    }

    /// Returns the files of which no copy has a version that is in `manifest`.
    fn replaced_files(&self, manifest: &Manifest) -> impl Iterator<Item = &str> {
        let expected: HashMap<_, _> =
            manifest.files.iter().map(|(name, _, versions)| (name, versions)).collect();
        let is_replaced = move |file: &&File| {
            expected.get(&file.name).is_some_and(|versions| versions.is_disjoint(&file.versions))
        };
        self.files.iter().filter(is_replaced).map(|file| file.name.as_str())
    }

    /// Returns a warning if some files may have changed since `manifest` was created, although they have kept their sizes.
    pub fn replacement_warning(&self, manifest: &Manifest) -> Option<String> {
        let names = join_truncated(self.replaced_files(manifest).map(String::from));
        (!names.is_empty()).then(|| {
            format!(
                "the remaining copies of these files have other modification times than at the start of the run, so their \
                 contents may differ too: {names}"
            )
        })
    }

    fn check_has_all(&self, manifest: &Manifest) -> Result<()> {
        let available_names: HashSet<&String> = self.files.iter().map(|file| &file.name).collect();
        let missing =
            manifest.files.iter().map(|(name, ..)| name).filter(|name| !available_names.contains(name));
        match join_truncated(missing.cloned()) {
            names if names.is_empty() => Ok(()),
            names => Err(Error::input_lost(format!(
                "no remaining host has these input files, or they have changed: {names}; restore them on any host and \
                 resume the run with --resume"
            ))),
        }
    }

    /// Returns the names, sizes and versions of the files.
    pub fn manifest(&self) -> Manifest {
        let files = self.files.iter().map(|file| (file.name.clone(), file.bytes, file.versions.clone()));
        Manifest { files: files.collect(), is_divided: self.has_no_complete_host() }
    }

    /// Returns the names of the files, in reading order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.files.iter().map(|file| file.name.as_str())
    }

    /// Returns the total size of the files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Returns the name and the size of the largest file.
    pub(crate) fn largest_file(&self) -> Option<(&str, u64)> {
        self.files.iter().max_by_key(|file| file.bytes).map(|file| (file.name.as_str(), file.bytes))
    }

    /// Returns whether rank 0 lacks any of the files.
    pub fn is_spread_across_hosts(&self) -> bool {
        self.files.iter().any(|file| file.host_indices[0] != 0)
    }

    /// Returns whether every host has all of the files.
    pub fn is_on_all_hosts(&self) -> bool {
        self.files.iter().all(|file| file.host_indices.len() == self.hosts.len())
    }

    /// Returns whether no host has all of the files.
    pub fn has_no_complete_host(&self) -> bool {
        (0..self.hosts.len()).all(|host| self.files.iter().any(|file| !file.host_indices.contains(&host)))
    }

    /// Returns whether the source includes a local directory or pattern, which could select other files on another host.
    pub fn depends_on_hosts(&self) -> bool {
        let lines: HashSet<&str> = self.source.lines().collect();
        self.files.iter().any(|file| !is_remote(&file.name) && !lines.contains(file.name.as_str()))
    }

    /// Describes the files, for a message.
    pub fn describe(&self) -> String {
        format!("{} in {}", count_with_noun(self.files.len() as u64, "file"), self.source.replace('\n', ", "))
    }

    /// Returns a warning if the hosts hold different parts and some hold none, as after a failure to mount a disk.
    pub fn empty_host_warning(&self) -> Option<String> {
        let holders: HashSet<&usize> = self.files.iter().flat_map(|file| &file.host_indices).collect();
        let empty_hosts = (0..self.hosts.len()).filter(|host| !holders.contains(host));
        let ranks =
            join_truncated(empty_hosts.flat_map(|host| &self.hosts[host]).map(|rank| format!("rank {rank}")));
        (!ranks.is_empty() && self.colocated_runs().count() > 1).then(|| {
            let (source, count) = (self.source.replace('\n', ", "), self.files.len());
            format!("{source} has no files on {ranks}; the dataset consists of the {count} files on the other hosts")
        })
    }

    /// Returns the ranks that have `file`, in ascending order.
    pub(super) fn ranks_with(&self, file: &File) -> Vec<usize> {
        let mut ranks: Vec<usize> =
            file.host_indices.iter().flat_map(|host| &self.hosts[*host]).copied().collect();
        ranks.sort_unstable();
        ranks
    }

    /// Returns the lowest rank that has `file`.
    pub(super) fn first_rank_with(&self, file: &File) -> usize {
        self.hosts[file.host_indices[0]][0]
    }

    /// Returns the maximal runs of consecutive files that the same ranks have.
    pub(super) fn colocated_runs(&self) -> impl Iterator<Item = &[File]> {
        self.files.chunk_by(|a, b| a.host_indices == b.host_indices)
    }

    /// Returns whether the first file is a Parquet or Arrow file. All ranks must call this.
    pub(crate) fn is_columnar(&self, group: Group) -> Result<bool> {
        self.inspect_first(group, is_columnar)
    }

    /// Runs `inspect` on the name of the first file, on a rank that has it, and returns the result on all ranks.
    pub(crate) fn inspect_first<T: Serialize + DeserializeOwned>(
        &self,
        group: Group,
        inspect: impl FnOnce(&str) -> Result<T>,
    ) -> Result<T> {
        group.compute_on(self.first_rank_with(&self.files[0]), || inspect(&self.files[0].name))
    }

    /// Returns the number of files that the source selects, including the empty ones.
    pub(crate) fn listed_file_count(&self) -> usize {
        self.files.len() + self.empty_files.len()
    }

    /// Returns the number of files to read.
    pub(crate) fn file_count(&self) -> usize {
        self.files.len()
    }

    /// Compares the copies of each file, unless they have the same size and precise modification time. Returns the error
    /// for a local file that differs from the copy on the lowest rank, which calls the contents `what`. All ranks must call this.
    ///
    /// # Errors
    /// Returns an error if a file cannot be read or a rank fails.
    pub fn find_differing_copy(&self, what: &str, group: Group) -> Result<Option<Error>> {
        let candidates: Vec<&File> = self.files.iter().filter(|file| file.has_differing_metadata).collect();
        if candidates.is_empty() {
            return Ok(None);
        }
        let checksum = |file: &&File| {
            file.local.as_ref().map(|local| checksum(&file.name, local.bytes, group)).transpose()
        };
        let local: Vec<Option<u64>> = candidates.iter().map(checksum).collect::<Result<_>>()?;
        let expected = group.all_reduce(local.clone(), |first, later| {
            first.iter_mut().zip(later).for_each(|(first, later)| *first = first.or(later));
        })?;
        let differing =
            local.iter().zip(&expected).position(|(local, expected)| local.is_some() && local != expected);
        Ok(differing.map(|index| {
            Error::Data(format!(
                "the {what} in {} differs from that of another host; files with the same name must be identical, so give \
                 different parts different names",
                candidates[index].name
            ))
        }))
    }
}

impl File {
    /// Checks that this rank's copy has not been written since it was listed.
    pub(super) fn check_unchanged(&self) -> Result<()> {
        match storage::metadata(&self.name)? == self.local {
            true => Ok(()),
            false => Err(Error::Data(format!(
                "{} changed while it was being read; start the run again",
                self.name
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestDir;

    #[test]
    fn a_replacement_of_the_same_size_is_reported() {
        let directory = TestDir::with_files(&[("a.csv", "1,2\n"), ("b.csv", "3,4\n")]);
        let list =
            |manifest| FileSet::list(&directory.path("*.csv"), manifest, Group::single()).unwrap().unwrap();
        let manifest = list(None).manifest();
        assert_eq!(list(Some(&manifest)).replacement_warning(&manifest), None);
        std::fs::File::open(directory.path("b.csv")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        let warning = list(Some(&manifest)).replacement_warning(&manifest).unwrap();
        assert!(warning.ends_with("b.csv") && !warning.contains("a.csv"), "{warning}");
    }

    #[test]
    fn only_the_hosts_of_a_divided_dataset_may_lack_files_or_have_new_copies() {
        let directory = dunlin_os::temp_dir::TempDir::new("manifest").unwrap();
        let (source, path) = (directory.path().to_str().unwrap(), |name| directory.path().join(name));
        ["a.csv", "b.csv"].into_iter().for_each(|name| std::fs::write(path(name), "1,2\n").unwrap());
        let whole = FileSet::list_on_this_host(source).unwrap().manifest();
        let divided = Manifest { is_divided: true, ..whole.clone() };
        let matches = || [&whole, &divided].map(|manifest| manifest.matches(source).unwrap());
        assert_eq!(matches(), [true, true]);
        std::fs::rename(path("b.csv"), path(".b")).unwrap();
        assert_eq!(matches(), [false, true]);
        std::fs::rename(path(".b"), path("b.csv")).unwrap();
        std::fs::File::open(path("a.csv")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(matches(), [false, true]);
        std::fs::write(path("c.csv"), "1,2\n").unwrap();
        assert_eq!(matches(), [false, false]);
    }
}
