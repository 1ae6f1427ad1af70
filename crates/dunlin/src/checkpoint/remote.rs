//! Checkpoints where ranks do not see the disk of rank 0: that has all files, and ranks hand them over piece by piece.
//!
//! ```text
//! who wants a file ── name, offset ──▶ who has it
//!                  ◀──── bytes ─────
//! ```
//! Whoever has files answers until all who may ask have said that they are done, so that one piece is on its way at a time.

use super::{FileEntry, Found, Manifest, newest};
use crate::run::Run;
use crate::table::io::sync_folder;
use crate::util::channel::FILES;
use crate::util::temp_dir::Passing;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::Path;

/// Bytes of a piece at most.
const PIECE: u64 = 32 << 20;

/// What somebody who wants files says: a name and from which byte on; nothing more.
type Wish = Option<(String, u64)>;

/// Answers `askers` ranks until each has said that it is done; `read` gives at most so many bytes of a file from an offset on.
///
/// # Blocking
/// On these ranks.
pub(super) fn hand_over(
    comm: &mut Comm,
    mut askers: usize,
    read: impl Fn(&str, u64, u64) -> Result<Vec<u8>>,
) -> Result<()> {
    while askers > 0 {
        let message = comm.recv(FILES, None, "ranks that fetch files of a checkpoint")?;
        match message.head::<Wish>()? {
            None => askers -= 1,
            Some((name, offset)) => {
                let bytes = read(&name, offset, PIECE)?;
                comm.send(message.from, FILES, Message::new(&(), Buffer::from(&bytes[..])))?;
            }
        }
    }
    Ok(())
}

/// Fetches `files` from rank `from` into `folder`, and says that this was all.
///
/// # Blocking
/// On that rank.
///
/// # Errors
/// [`Error::Io`] naming the file.
pub(super) fn fetch(comm: &mut Comm, from: usize, files: &[FileEntry], folder: &Path) -> Result<()> {
    for FileEntry { name, bytes, .. } in files {
        let path = folder.join(name);
        let cannot = || Error::io(format!("cannot write {}", path.display()));
        let mut file = File::create(&path).map_err(cannot())?;
        let mut have = 0;
        while have < *bytes {
            let wish: Wish = Some((name.clone(), have));
            comm.send(from, FILES, Message::new(&wish, Buffer::new()))?;
            let message = comm.recv(FILES, Some(from), "a file of a checkpoint")?;
            let piece = message.body.bytes();
            if piece.is_empty() || piece.len() as u64 > bytes - have {
                return Err(message.bad(format!("{} bytes of {name} from {have} on", piece.len())).into());
            }
            file.write_all(piece).map_err(cannot())?;
            have += piece.len() as u64;
        }
        file.sync_all().map_err(cannot())?;
    }
    sync_folder(folder).map_err(Error::io(format!("cannot write {}", folder.display())))?;
    let done: Wish = None;
    Ok(comm.send(from, FILES, Message::new(&done, Buffer::new()))?)
}

/// A piece of a file in `folder`.
fn read_piece(folder: &Path, name: &str, offset: u64, most: u64) -> Result<Vec<u8>> {
    let path = folder.join(name);
    let read = || {
        let mut bytes = Vec::new();
        let mut file = File::open(&path)?;
        file.seek(SeekFrom::Start(offset))?;
        file.take(most).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    read().map_err(Error::io(format!("cannot read {}", path.display())))
}

/// The checkpoint to go on from, as rank 0 has it, and what is wrong with newer ones (at rank 0); `None` if there is none.
/// Called on all ranks. Those that do not find it under the same path fetch the files that `wanted` picks.
///
/// # Blocking
/// On rank 0, and there on the others.
///
/// # Errors
/// As [`newest`], at rank 0.
pub fn find(
    comm: &mut Comm,
    run: &Run,
    wanted: impl Fn(&Manifest, &str) -> bool,
) -> Result<Option<(Found, Vec<String>)>> {
    let Some(out) = run.keeps().filter(|_| run.resume) else { return Ok(None) };
    if comm.place().is_one_process() || comm.size() == 1 {
        return newest(out);
    }
    if comm.rank() == 0 {
        let found = newest(out)?;
        let told = match &found {
            None => None,
            Some((found, _)) => Some((found.manifest.position.name(), found.manifest.to_text()?)),
        };
        for rank in 1..comm.size() {
            comm.send(rank, FILES, Message::new(&told, Buffer::new()))?;
        }
        if let Some((found, _)) = &found {
            let others = comm.size() - 1;
            hand_over(comm, others, |name, offset, most| read_piece(&found.folder, name, offset, most))?;
        }
        return Ok(found);
    }
    let message = comm.recv(FILES, Some(0), "the checkpoint to go on from")?;
    let Some((name, text)) = message.head::<Option<(String, String)>>()? else { return Ok(None) };
    let manifest = Manifest::from_text("the manifest of rank 0", text.as_bytes())?;
    let folder = out.join("checkpoints").join(&name);
    let here = std::fs::read(folder.join("manifest.json")).ok();
    let here = here.and_then(|text| Manifest::from_text("", &text).ok());
    if here.is_some_and(|here| here.files == manifest.files && here.data == manifest.data) {
        fetch(comm, 0, &[], &folder)?;
        return Ok(Some((Found { manifest, folder, _passing: None }, Vec::new())));
    }
    let passing = Passing::new("resume")?;
    let folder = passing.path().to_path_buf();
    let files: Vec<FileEntry> =
        manifest.files.iter().filter(|file| wanted(&manifest, &file.name)).cloned().collect();
    fetch(comm, 0, &files, &folder)?;
    Ok(Some((Found { manifest, folder, _passing: Some(passing) }, Vec::new())))
}
