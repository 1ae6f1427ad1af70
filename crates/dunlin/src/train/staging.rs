//! Data that only rank 0 has: ranks hand the files on to each other, so that every connection carries them once.
//!
//! ```text
//! rank 0 ── piece ──▶ rank 2 ── piece ──▶ rank 3 ── piece ──▶ ...        each writes it down, passes it on, and says so
//! ```

use crate::data::{Pairing, below, files_of};
use crate::run::Run;
use crate::util::channel::BRING;
use crate::util::humanize::in_words;
use crate::util::temp_dir::Passing;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message};
use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

/// Bytes of a piece.
const PIECE: u64 = 4 << 20;
/// Pieces that are on their way to the next rank at most.
const AHEAD: usize = 8;

/// Files that were brought, for as long as this lives.
#[derive(Debug)]
pub struct Brought {
    /// The run, as it finds them here.
    pub run: Run,
    folder: Passing,
}

/// Brings what `run` reads to those ranks that lack any of it; `wants` is false where it will not be read. Called on all ranks. `tell` hears on
/// rank 0 how much that is.
///
/// # Blocking
/// On rank 0 and on the rank before this one.
///
/// # Errors
/// [`Error::Data`] at rank 0 for a file that is not there; [`Error::Io`] naming the file; a loss.
pub fn bring(comm: &mut Comm, run: &Run, wants: bool, tell: impl FnOnce(&str)) -> Result<Option<Brought>> {
    let rank = comm.rank();
    let own = if rank == 0 { files(run)? } else { Vec::new() };
    let names: Vec<String> = own.iter().map(|path| path.to_string_lossy().into_owned()).collect();
    let names: Vec<String> = comm.broadcast(0, Message::new(&names, Buffer::new()))?.head()?;
    let lacks = rank > 0 && wants && names.iter().any(|name| !Path::new(name).exists());
    let mut chain = vec![0];
    for message in comm.all_gather(Message::new(&lacks, Buffer::new()))? {
        chain.extend(message.head::<bool>()?.then_some(message.from));
    }
    let Some(at) = chain.iter().position(|other| *other == rank).filter(|_| chain.len() > 1) else {
        return Ok(None);
    };
    let mut next = Next { rank: chain.get(at + 1).copied(), waiting: 0 };
    if at == 0 {
        let bytes = own.iter().map(|path| std::fs::metadata(path).map_or(0, |file| file.len())).sum::<u64>();
        let ranks = match chain.len() - 1 {
            1 => "a rank that lacks them".to_string(),
            ranks => format!("{ranks} ranks that lack them"),
        };
        tell(&format!("bringing {} of data to {ranks}", in_words(bytes as f64)));
        own.iter().try_for_each(|path| next.send_file(comm, path))?;
        return next.wait(comm, 0).map(|()| None);
    }
    let folder = Passing::new("data")?;
    let brought = Brought { run: elsewhere(run, folder.path()), folder };
    for name in &names {
        next.receive_file(comm, chain[at - 1], &brought.folder.path().join(below(Path::new(name))))?;
    }
    next.wait(comm, 0).map(|()| Some(brought))
}

/// All files that `run` reads.
///
/// # Errors
/// [`Error::Data`] for one that is not there.
pub fn files(run: &Run) -> Result<Vec<PathBuf>> {
    let mut files = files_of(&run.train, &run.read)?;
    if let Some(test) = &run.test {
        files.extend(files_of(test, &run.read)?);
    }
    files.sort();
    files.dedup();
    Ok(files)
}

/// `run` where its files lie below `folder`.
fn elsewhere(run: &Run, folder: &Path) -> Run {
    let is_file = |line: &str| !line.starts_with("synth:") && !line.starts_with("sample:");
    let there = |path: &Path| folder.join(below(path));
    let line = |line: &str| match is_file(line) {
        true => there(Path::new(line)).to_string_lossy().into_owned(),
        false => line.into(),
    };
    let lines = |source: &String| source.split('\n').map(line).collect::<Vec<_>>().join("\n");
    let mut run = Run { train: lines(&run.train), test: run.test.as_ref().map(lines), ..run.clone() };
    run.read.vocabulary = run.read.vocabulary.as_deref().map(there);
    if let Pairing::File(list) = &run.read.pairing {
        run.read.pairing = Pairing::File(there(list));
    }
    run
}

/// The rank that files are passed on to, if there is one.
struct Next {
    rank: Option<usize>,
    /// Pieces that it has not written down yet.
    waiting: usize,
}

impl Next {
    /// Waits until no more than `most` pieces are on their way.
    fn wait(&mut self, comm: &mut Comm, most: usize) -> Result<()> {
        while let Some(rank) = self.rank.filter(|_| self.waiting > most) {
            comm.recv(BRING, Some(rank), "files that are passed on")?;
            self.waiting -= 1;
        }
        Ok(())
    }

    /// An empty piece ends a file.
    fn send(&mut self, comm: &mut Comm, piece: Message) -> Result<()> {
        self.wait(comm, AHEAD)?;
        self.waiting += 1;
        self.rank.map_or(Ok(()), |rank| Ok(comm.send(rank, BRING, piece)?))
    }

    fn send_file(&mut self, comm: &mut Comm, path: &Path) -> Result<()> {
        let cannot = || Error::io(format!("cannot read {}", path.display()));
        let mut file = File::open(path).map_err(cannot())?;
        loop {
            let mut piece = Vec::new();
            (&mut file).take(PIECE).read_to_end(&mut piece).map_err(cannot())?;
            self.send(comm, Message::new(&(), Buffer::from(&piece[..])))?;
            if piece.is_empty() {
                return Ok(());
            }
        }
    }

    fn receive_file(&mut self, comm: &mut Comm, from: usize, path: &Path) -> Result<()> {
        let cannot = || Error::io(format!("cannot write {}", path.display()));
        let folder = path.parent().unwrap_or(path);
        std::fs::create_dir_all(folder).map_err(cannot())?;
        let mut file = File::create(path).map_err(cannot())?;
        loop {
            let piece = comm.recv(BRING, Some(from), "data that only rank 0 has")?;
            self.send(comm, piece.clone())?;
            file.write_all(piece.body.bytes()).map_err(cannot())?;
            comm.send(from, BRING, Message::default())?;
            if piece.body.is_empty() {
                return Ok(());
            }
        }
    }
}
