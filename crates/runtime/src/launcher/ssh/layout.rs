//! The paths of a job's files on its hosts.
//!
//! A host mirrors the smallest local directory that contains the working directory and all files of the job. A relative
//! path, directory or pattern therefore selects the same files there as here, and the paths that the run records are valid
//! here too.

use dunlin::{Error, Result};
use serde::{Deserialize, Serialize};
use std::path::{Component, Path, PathBuf};

/// The mirror's directory in the job's directory on a host. Patterns must not match the token, which is beside it.
pub(super) const MIRROR_DIR: &str = "files";

/// The local directories that a host mirrors.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Layout {
    /// The directory that corresponds to [`MIRROR_DIR`].
    pub(super) root: PathBuf,
    pub(super) working_directory: PathBuf,
}

impl Layout {
    /// Returns the layout for these local `paths` and the current working directory.
    pub(super) fn new<'a>(paths: impl IntoIterator<Item = &'a Path>) -> Result<Layout> {
        let directory = std::env::current_dir().map_err(Error::io("cannot locate the working directory"))?;
        let mut layout = Layout { root: directory.clone(), working_directory: directory };
        for path in paths {
            let path = layout.resolve(path);
            while !path.starts_with(&layout.root) && layout.root.pop() {}
        }
        Ok(layout)
    }

    /// Returns the absolute form of `path`, without `..`. It follows only the links that a `..` depends on.
    pub(super) fn resolve(&self, path: &Path) -> PathBuf {
        let mut resolved = PathBuf::new();
        for part in self.working_directory.join(path).components() {
            if part == Component::ParentDir {
                resolved = resolved.canonicalize().unwrap_or(resolved);
                resolved.pop();
            } else {
                resolved.push(part);
            }
        }
        resolved
    }

    /// Returns `path` relative to the root.
    pub(super) fn below_root(&self, path: &Path) -> PathBuf {
        self.resolve(path).components().skip(self.root.components().count()).collect()
    }

    /// Returns `path` relative to the job's directory on a host.
    pub(super) fn on_host(&self, path: &Path) -> PathBuf {
        Path::new(MIRROR_DIR).join(self.below_root(path))
    }

    /// Returns the form of `path` that is valid in the working directory both here and on the hosts.
    pub(super) fn portable(&self, path: &Path) -> PathBuf {
        if path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
            return path.into();
        }
        let path = self.resolve(path);
        let is_shared = |(left, right): &(Component, Component)| left == right;
        let shared = path.components().zip(self.working_directory.components()).take_while(is_shared).count();
        let parents = self.working_directory.components().skip(shared).map(|_| Component::ParentDir);
        let relative: PathBuf = parents.chain(path.components().skip(shared)).collect();
        // The name must not look like a flag, standard input or a sample.
        let is_ambiguous = relative
            .to_str()
            .is_some_and(|text| text.is_empty() || text.starts_with('-') || text.contains(':'));
        if is_ambiguous { Path::new(".").join(relative) } else { relative }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_keep_their_positions_relative_to_the_working_directory() {
        let layout = Layout { root: "/absent".into(), working_directory: "/absent/me/job".into() };
        for (local, portable, on_host) in [
            ("c/d.csv", "c/d.csv", "files/me/job/c/d.csv"),
            ("../c/d.csv", "../c/d.csv", "files/me/c/d.csv"),
            ("a/../b.csv", "b.csv", "files/me/job/b.csv"),
            ("/absent/data/*/r.csv", "../../data/*/r.csv", "files/data/*/r.csv"),
            ("/absent/me/job/run", "run", "files/me/job/run"),
            ("/absent/me/job/-", "./-", "files/me/job/-"),
        ] {
            let local = Path::new(local);
            assert_eq!((layout.portable(local), layout.on_host(local)), (portable.into(), on_host.into()));
        }
    }
}
