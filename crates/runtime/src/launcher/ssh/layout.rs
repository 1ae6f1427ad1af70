//! The paths of a job's files on its hosts.
//!
//! A host mirrors the local directory from which all paths of the job start. A directory or pattern therefore selects the
//! same files there as here, and keeps the names from which classes and `key=value` columns are taken.

use dunlin::{Error, Result};
use std::path::{Component, Path, PathBuf};

/// The mirror's directory in the job's directory on a host. Patterns must not match the token, which is beside it.
pub(super) const MIRROR_DIR: &str = "files";

/// The local directories that a host mirrors.
#[derive(Debug)]
pub(super) struct Layout {
    /// The directory that corresponds to [`MIRROR_DIR`].
    pub(super) root: PathBuf,
    pub(super) working_directory: PathBuf,
}

impl Layout {
    /// Returns the layout for these local `paths` and the current working directory.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if a path leaves a directory that does not exist, as `*/..` does.
    pub(super) fn new(paths: &[&Path]) -> Result<Layout> {
        let directory = std::env::current_dir().map_err(Error::io("cannot locate the working directory"))?;
        let mut layout = Layout { root: directory.clone(), working_directory: directory };
        for path in paths {
            let start = layout.start_of(path).unwrap_or(Path::new("/"));
            layout.root = start.min(&layout.root).into();
            if let Some(parent) =
                path.ancestors().find(|ancestor| ancestor.ends_with("..") && !ancestor.exists())
            {
                let (path, parent) = (path.display(), parent.display());
                return Err(Error::Usage(format!(
                    "{path}: {parent} is not a directory; write the path without `..`"
                )));
            }
        }
        Ok(layout)
    }

    /// Returns the directory from which `path` only descends, if that is the working directory or above it.
    fn start_of(&self, path: &Path) -> Option<&Path> {
        let parts: Vec<_> = path.components().filter(|part| *part != Component::CurDir).collect();
        let parents = parts.iter().take_while(|part| **part == Component::ParentDir).count();
        let descends = parts[parents..].iter().all(|part| matches!(part, Component::Normal(_)));
        self.working_directory.ancestors().nth(parents).filter(|_| descends)
    }

    /// Returns `path` relative to the root. It follows only the links that a `..` depends on.
    pub(super) fn below_root(&self, path: &Path) -> PathBuf {
        let mut resolved = PathBuf::new();
        for part in self.working_directory.join(path).components() {
            if part == Component::ParentDir {
                resolved = resolved.canonicalize().unwrap_or(resolved);
                resolved.pop();
            } else {
                resolved.push(part);
            }
        }
        resolved.components().skip(self.root.components().count()).collect()
    }

    /// Returns `path` relative to the job's directory on a host.
    pub(super) fn on_host(&self, path: &Path) -> PathBuf {
        Path::new(MIRROR_DIR).join(self.below_root(path))
    }

    /// Returns the form of `path` that is valid in the working directory both here and on the hosts.
    pub(super) fn portable(&self, path: &Path) -> PathBuf {
        if self.start_of(path).is_some() {
            return path.into();
        }
        let root: PathBuf =
            self.below_root(Path::new(".")).components().map(|_| Component::ParentDir).collect();
        root.join(self.below_root(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_keep_their_names_and_their_positions_relative_to_the_working_directory() {
        let layout = Layout { root: "/".into(), working_directory: "/absent/job".into() };
        for (local, portable, on_host) in [
            ("c/d.csv", "c/d.csv", "files/absent/job/c/d.csv"),
            ("../job", "../job", "files/absent/job"),
            ("a/../b.csv", "../../absent/job/b.csv", "files/absent/job/b.csv"),
            ("/data/*/r.csv", "../../data/*/r.csv", "files/data/*/r.csv"),
            ("../../../x", "../../x", "files/x"),
        ] {
            let local = Path::new(local);
            assert_eq!((layout.portable(local), layout.on_host(local)), (portable.into(), on_host.into()));
        }
    }
}
