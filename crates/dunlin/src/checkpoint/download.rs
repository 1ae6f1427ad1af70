//! Resuming from a checkpoint in a bucket.
//!
//! Rank 0 proposes the checkpoints, newest first. Each rank downloads and verifies only the files that it needs. If any
//! of them is damaged, all ranks move on to the next checkpoint.

use super::{BEST, Manifest, VerifiedCheckpoint, background, missing, newest_with, verify_file};
use crate::util::channel::FILES;
use crate::util::temp_dir::TempDir;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message};
use dunlin_store::Store;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// A message from rank 0.
#[derive(Serialize, Deserialize)]
enum Proposal {
    /// Download the checkpoint at this URL with this manifest, and reply with its damage, if any.
    Try(PathBuf, String),
    /// Resume from the last proposed checkpoint, or start from scratch if there was none.
    Done,
}

/// Implements [`find`](super::find) for the run at `url`.
pub(super) fn find(
    comm: &mut Comm,
    url: &Path,
    is_needed: impl Fn(&Manifest, &str) -> bool,
) -> Result<Option<(VerifiedCheckpoint, Vec<String>)>> {
    if comm.rank() > 0 {
        return Ok(follow(comm, is_needed)?.map(|checkpoint| (checkpoint, Vec::new())));
    }
    let found = newest_with(url, |store, manifest| {
        announce(comm, &Proposal::Try(store.location().into(), manifest.to_text()?))?;
        let is_needed = |manifest: &Manifest, name: &str| name == BEST || is_needed(manifest, name);
        let mut fetched = fetch_serving(comm, store, manifest, is_needed)?;
        for rank in 1..comm.size() {
            let damage: Option<String> =
                comm.recv(FILES, Some(rank), "the download of a checkpoint")?.head()?;
            fetched = fetched.and_then(|checkpoint| damage.map_or(Ok(checkpoint), Err));
        }
        fetched.map_err(Error::Damaged)
    })?;
    announce(comm, &Proposal::Done)?;
    Ok(found)
}

fn announce(comm: &mut Comm, proposal: &Proposal) -> Result<()> {
    Ok((1..comm.size()).try_for_each(|rank| comm.send(rank, FILES, Message::new(proposal, Buffer::new())))?)
}

fn follow(
    comm: &mut Comm,
    is_needed: impl Fn(&Manifest, &str) -> bool,
) -> Result<Option<VerifiedCheckpoint>> {
    let mut checkpoint = None;
    while let Proposal::Try(url, text) = comm.recv(FILES, Some(0), "the checkpoint to resume from")?.head()? {
        let manifest = Manifest::from_text("the manifest of rank 0", text.as_bytes())?;
        let fetched = fetch_serving(comm, &Store::open(url)?, manifest, &is_needed)?;
        comm.send(0, FILES, Message::new(&fetched.as_ref().err(), Buffer::new()))?;
        checkpoint = fetched.ok();
    }
    Ok(checkpoint)
}

/// Calls [`fetch`] while serving requests. The inner error describes the damage to the checkpoint.
fn fetch_serving(
    comm: &mut Comm,
    store: &Store,
    manifest: Manifest,
    is_needed: impl Fn(&Manifest, &str) -> bool,
) -> Result<std::result::Result<VerifiedCheckpoint, String>> {
    let names = manifest.files.iter().map(|entry| entry.name.clone());
    let needed: Vec<String> = names.filter(|name| is_needed(&manifest, name)).collect();
    let download = || fetch(store, manifest, |_, name| needed.iter().any(|needed| needed == name));
    match background::run(comm, store, download)? {
        Err(Error::Damaged(damage)) => Ok(Err(damage)),
        fetched => fetched.map(Ok),
    }
}

/// Copies the files that `is_needed` accepts from `store` to a temporary directory, and verifies them.
pub(super) fn fetch(
    store: &Store,
    manifest: Manifest,
    is_needed: impl Fn(&Manifest, &str) -> bool,
) -> Result<VerifiedCheckpoint> {
    let (temp_dir, location) = (TempDir::new("resume")?, store.location().to_path_buf());
    let dir = temp_dir.path().to_path_buf();
    for entry in manifest.files.iter().filter(|entry| is_needed(&manifest, &entry.name)) {
        if !store.download(&entry.name, &dir.join(&entry.name))? {
            return Err(missing(store, &entry.name));
        }
        verify_file(&dir, &location, entry)?;
    }
    Ok(VerifiedCheckpoint { manifest, dir, location, is_verified_here: true, _temp_dir: Some(temp_dir) })
}
