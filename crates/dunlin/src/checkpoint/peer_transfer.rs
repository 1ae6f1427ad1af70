//! Checkpoint transfer between ranks that do not share a disk. Rank 0 stores all files.
//!
//! ```text
//! requester ── name, offset ──▶ holder
//!           ◀──── bytes ─────
//! ```
//! The holder serves requests until every requester has finished. Each requester has one chunk in flight at a
//! time.

use super::{FileEntry, MANIFEST, Manifest, VerifiedCheckpoint, download, newest};
use crate::run::Run;
use crate::util::channel::FILES;
use crate::util::temp_dir::TempDir;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message};
use dunlin_os::fs::sync_dir;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::Path;

/// Maximum size of a chunk in bytes.
const CHUNK_BYTES: u64 = 32 << 20;

/// A request for a file from a byte offset, or `None` when the requester has finished.
type FileRequest = Option<(String, u64)>;

/// Serves requests until `requesters` ranks have finished. `read(name, offset, limit)` returns a chunk of a file.
///
/// # Blocking
/// Waits for those ranks.
pub(super) fn serve_files(
    comm: &mut Comm,
    mut requesters: usize,
    read: impl Fn(&str, u64, u64) -> Result<Vec<u8>>,
) -> Result<()> {
    while requesters > 0 {
        let message = comm.recv(FILES, None, "requests for checkpoint files")?;
        match message.head::<FileRequest>()? {
            None => requesters -= 1,
            Some((name, offset)) => {
                let bytes = read(&name, offset, CHUNK_BYTES)?;
                comm.send(message.from, FILES, Message::new(&(), Buffer::from(&bytes[..])))?;
            }
        }
    }
    Ok(())
}

/// Downloads `files` from rank `from` into `dir`, then tells that rank that no more requests will follow.
///
/// # Blocking
/// Waits for that rank.
///
/// # Errors
/// Returns [`Error::Io`] if a file cannot be written.
pub(super) fn fetch(comm: &mut Comm, from: usize, files: &[FileEntry], dir: &Path) -> Result<()> {
    for FileEntry { name, bytes, .. } in files {
        let path = dir.join(name);
        let io_error = || Error::io(format!("cannot write {}", path.display()));
        let mut file = File::create(&path).map_err(io_error())?;
        let mut received = 0;
        while received < *bytes {
            let request: FileRequest = Some((name.clone(), received));
            comm.send(from, FILES, Message::new(&request, Buffer::new()))?;
            let message = comm.recv(FILES, Some(from), "a checkpoint file")?;
            let chunk = message.body.bytes();
            if chunk.is_empty() || chunk.len() as u64 > bytes - received {
                return Err(message
                    .bad(format!("an invalid chunk of {} bytes for {name} at offset {received}", chunk.len()))
                    .into());
            }
            file.write_all(chunk).map_err(io_error())?;
            received += chunk.len() as u64;
        }
        file.sync_all().map_err(io_error())?;
    }
    sync_dir(dir).map_err(Error::io(format!("cannot write {}", dir.display())))?;
    let done: FileRequest = None;
    Ok(comm.send(from, FILES, Message::new(&done, Buffer::new()))?)
}

fn read_chunk(path: &Path, offset: u64, limit: u64) -> Result<Vec<u8>> {
    let read = || {
        let mut bytes = Vec::new();
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(offset))?;
        file.take(limit).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    read().map_err(Error::io(format!("cannot read {}", path.display())))
}

/// Returns rank 0's checkpoint to resume from, or `None` if there is none. On rank 0, also returns an error
/// message for each newer checkpoint that was skipped. All ranks must call this. A rank that does not see the
/// checkpoint at the same path downloads the files that `is_needed` accepts.
///
/// # Blocking
/// Waits for rank 0, which waits for all other ranks.
///
/// # Errors
/// Returns the errors of [`newest`] on rank 0.
pub fn find(
    comm: &mut Comm,
    run: &Run,
    is_needed: impl Fn(&Manifest, &str) -> bool,
) -> Result<Option<(VerifiedCheckpoint, Vec<String>)>> {
    let Some(run_dir) = run.checkpoint_dir().filter(|_| run.resume) else { return Ok(None) };
    if dunlin_store::is_url(&run_dir.to_string_lossy()) {
        return download::find(comm, run_dir, is_needed);
    }
    // Threads must ask rank 0 too. When it takes over the run, it may install a checkpoint that its predecessor had
    // only committed, so a rank that looked earlier would find an older one.
    if comm.rank() == 0 {
        let checkpoint = newest(run_dir)?;
        let announcement =
            checkpoint.as_ref().map(|(checkpoint, _)| checkpoint.manifest.to_text()).transpose()?;
        for rank in 1..comm.size() {
            comm.send(rank, FILES, Message::new(&announcement, Buffer::new()))?;
        }
        if let Some((checkpoint, _)) = &checkpoint {
            let requesters = comm.size() - 1;
            serve_files(comm, requesters, |name, offset, limit| {
                read_chunk(&checkpoint.verified_path(name)?, offset, limit)
            })?;
        }
        return Ok(checkpoint);
    }
    let message = comm.recv(FILES, Some(0), "the checkpoint to resume from")?;
    let Some(text) = message.head::<Option<String>>()? else { return Ok(None) };
    let manifest = Manifest::from_text("the manifest of rank 0", text.as_bytes())?;
    let location = run_dir.join("checkpoints").join(manifest.position.name());
    let local = std::fs::read(location.join(MANIFEST)).ok();
    let local = local.and_then(|text| Manifest::from_text("", &text).ok());
    let is_shared = local.is_some_and(|local| local.files == manifest.files && local.data == manifest.data);
    let temp_dir = (!is_shared).then(|| TempDir::new("resume")).transpose()?;
    let dir = temp_dir.as_ref().map_or(&*location, TempDir::path).to_path_buf();
    let files: Vec<FileEntry> = manifest
        .files
        .iter()
        .filter(|file| !is_shared && is_needed(&manifest, &file.name))
        .cloned()
        .collect();
    fetch(comm, 0, &files, &dir)?;
    let checkpoint =
        VerifiedCheckpoint { manifest, dir, location, is_verified_here: false, _temp_dir: temp_dir };
    Ok(Some((checkpoint, Vec::new())))
}
