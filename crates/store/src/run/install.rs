//! Moving committed files into place in a local directory.
//!
//! A leader may pause between a commit and the renames that follow, and wake up after its successor has written files
//! of the same names. Every rename therefore has one end in a *workspace*, a hidden directory that belongs to one term.
//! A new leader first renames the workspaces of earlier terms, after which the renames of their owners fail. It then
//! installs what they had committed.

use super::{Id, Series};
use crate::store::Store;
use crate::store::local::{cannot, optional};
use dunlin_error::Result;
use dunlin_os::fs::sync_dir;
use std::path::{Path, PathBuf};

const PREFIX: &str = ".term-";

/// A hidden directory, inside the directory into which its files are installed.
#[derive(Debug)]
pub(super) struct Workspace {
    parent: PathBuf,
    name: String,
}

impl Workspace {
    pub(super) fn create(parent: &Path, term: u64, sequence: u64) -> Result<Workspace> {
        let workspace = Workspace { parent: parent.into(), name: format!("{PREFIX}{term}-{sequence}") };
        std::fs::create_dir_all(workspace.path()).map_err(cannot("create", &workspace.path()))?;
        Ok(workspace)
    }

    /// Takes the workspaces in `parent` from the leaders before `term`.
    pub(super) fn seize_all(parent: &Path, term: u64) -> Result<Vec<Workspace>> {
        let mut seized = Vec::new();
        for name in Store::open(parent)?.list("")? {
            let Some(suffix) = name.strip_prefix(PREFIX) else { continue };
            if suffix
                .split('-')
                .next()
                .and_then(|owner| owner.parse().ok())
                .is_some_and(|owner: u64| owner < term)
            {
                let workspace =
                    Workspace { parent: parent.into(), name: format!("{PREFIX}{term}-from-{suffix}") };
                if rename_if_exists(&parent.join(&name), &workspace.path())? {
                    seized.push(workspace);
                }
            }
        }
        Ok(seized)
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    fn path(&self) -> PathBuf {
        self.parent.join(&self.name)
    }

    pub(super) fn staged(&self, id: &Id) -> PathBuf {
        self.path().join(id.to_string())
    }

    /// Gives the checkpoint `id` its final name, and removes the checkpoints that it makes obsolete.
    pub(super) fn install_checkpoint(&self, id: &Id, series: Series) -> Result<()> {
        let destination = self.parent.join(&id.name);
        self.remove(&id.name)?;
        std::fs::rename(self.staged(id), &destination).map_err(cannot("finish", &destination))?;
        sync_dir(&self.parent).map_err(cannot("finish", &destination))?;
        let names = Store::open(&self.parent)?.list("")?;
        series.obsolete(&id.name, &names).iter().try_for_each(|name| self.remove(name))
    }

    /// Moves the files of the group `id` into place, with `main` last.
    pub(super) fn install_files(&self, id: &Id, main: &str) -> Result<()> {
        move_files(&self.staged(id), &self.parent, main)
    }

    /// Moves `name` into the workspace, so that a partly deleted directory is never visible.
    pub(super) fn remove(&self, name: &str) -> Result<()> {
        rename_if_exists(&self.parent.join(name), &self.path().join(format!("old-{name}"))).map(drop)
    }

    /// Renames `name` to `new_name`, which it replaces.
    pub(super) fn rename(&self, name: &str, new_name: &str) -> Result<()> {
        self.remove(new_name)?;
        self.remove(name)?;
        rename_if_exists(&self.path().join(format!("old-{name}")), &self.parent.join(new_name)).map(drop)
    }

    pub(super) fn delete(self) {
        let _ = std::fs::remove_dir_all(self.path()); // The next leader deletes what remains.
    }
}

/// Durably moves all files of the local directory `from` into `to`, with `main` last.
///
/// # Errors
/// Returns an I/O error that names the path.
pub fn move_files(from: &Path, to: &Path, main: &str) -> Result<()> {
    let mut names = Store::open(from)?.list("")?;
    names.sort_by_key(|name| name == main);
    for name in names {
        let destination = to.join(&name);
        std::fs::rename(from.join(name), &destination).map_err(cannot("write", &destination))?;
    }
    sync_dir(to).map_err(cannot("write", to))
}

fn rename_if_exists(from: &Path, to: &Path) -> Result<bool> {
    Ok(optional(std::fs::rename(from, to)).map_err(cannot("remove", from))?.is_some())
}
