//! Staging of input files that exist only on rank 0, for inputs that every rank reads in full: small ones, and
//! formats that cannot be split.
//!
//! Ranks forward the files along a chain, so that each connection carries them once.
//!
//! ```text
//! rank 0 ── chunk ──▶ rank 2 ── chunk ──▶ rank 3 ── chunk ──▶ ...    each rank forwards, writes and acknowledges
//! ```

use crate::data::{Pairing, source_files, to_relative_path};
use crate::run::Run;
use crate::table::io::checksum;
use crate::util::channel::STAGING;
use crate::util::humanize::format_bytes;
use crate::util::location::{is_remote, is_stdin_or_builtin};
use crate::util::temp_dir::TempDir;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message};
use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Write};
use std::path::{Component, Path, PathBuf};

/// Size of a chunk in bytes.
const CHUNK_BYTES: u64 = 4 << 20;
/// Maximum number of unacknowledged chunks.
const MAX_IN_FLIGHT: usize = 8;

/// Staged input files, which are deleted when this value is dropped.
#[derive(Debug)]
pub struct StagedInputs {
    /// The run, with its paths pointing to the staged files.
    pub run: Run,
    dir: TempDir,
}

/// Copies the input files of `run` to the ranks that lack any of them. All ranks must call this; a rank that
/// will not read the data passes false for `needs_data`. On rank 0, `log` receives a message with the amount
/// of data.
///
/// # Blocking
/// Waits for rank 0 and for the preceding rank in the chain.
///
/// # Errors
/// Returns [`Error::Data`] on rank 0 if a file is missing, [`Error::Io`] if a file cannot be read or written,
/// or an error if a worker fails.
pub fn stage_inputs(
    comm: &mut Comm,
    run: &Run,
    needs_data: bool,
    log: impl FnOnce(&str),
) -> Result<Option<StagedInputs>> {
    let rank = comm.rank();
    let paths = if rank == 0 { files(run)? } else { Vec::new() };
    let names: Vec<String> = paths.iter().map(|path| path.to_string_lossy().into_owned()).collect();
    let names: Vec<String> = comm.broadcast(0, Message::new(&names, Buffer::new()))?.head()?;
    let lacks_files = rank > 0 && needs_data && names.iter().any(|name| !Path::new(name).exists());
    let mut chain = vec![0];
    for message in comm.all_gather(Message::new(&lacks_files, Buffer::new()))? {
        chain.extend(message.head::<bool>()?.then_some(message.from));
    }
    let Some(position) = chain.iter().position(|other| *other == rank).filter(|_| chain.len() > 1) else {
        return Ok(None);
    };
    let mut downstream = Downstream { rank: chain.get(position + 1).copied(), in_flight: 0 };
    if position == 0 {
        let bytes =
            paths.iter().map(|path| std::fs::metadata(path).map_or(0, |file| file.len())).sum::<u64>();
        let ranks = match chain.len() - 1 {
            1 => "1 rank that lacks the files".to_string(),
            ranks => format!("{ranks} ranks that lack the files"),
        };
        log(&format!("copying {} of data to {ranks}", format_bytes(bytes as f64)));
        paths.iter().try_for_each(|path| downstream.send_file(comm, path))?;
        return downstream.wait(comm, 0).map(|()| None);
    }
    let dir = TempDir::new("data")?;
    let staged = StagedInputs { run: with_staged_paths(run, dir.path()), dir };
    for name in &names {
        downstream.receive_file(
            comm,
            chain[position - 1],
            &staged_location(staged.dir.path(), Path::new(name)),
        )?;
    }
    downstream.wait(comm, 0).map(|()| Some(staged))
}

/// Returns all local files that `run` reads.
///
/// # Errors
/// Returns [`Error::Data`] if a file is missing.
pub fn files(run: &Run) -> Result<Vec<PathBuf>> {
    let mut files = source_files(&run.train, &run.read)?;
    if let Some(test) = &run.test {
        files.extend(source_files(test, &run.read)?);
    }
    files.sort();
    files.dedup();
    Ok(files)
}

/// Returns the location of a file, directory or pattern under `dir`. Paths that start from different directories, such as
/// `data` and `../data`, are kept apart. Mirroring absolute paths would not do: the name of the working directory could
/// turn a path into a pattern, and a rank cannot change its working directory to avoid that.
fn staged_location(dir: &Path, path: &Path) -> PathBuf {
    let parts = |path: &Path| -> Vec<OsString> {
        path.components()
            .filter(|part| *part != Component::CurDir)
            .map(|part| part.as_os_str().into())
            .collect()
    };
    let (all_parts, relative) = (parts(path), to_relative_path(path));
    let start: PathBuf = all_parts[..all_parts.len() - parts(&relative).len()].iter().collect();
    dir.join(checksum(start.as_os_str().as_encoded_bytes())).join(relative)
}

/// Returns `run` with its local input paths moved under `dir`.
fn with_staged_paths(run: &Run, dir: &Path) -> Run {
    let staged_path = |path: &Path| match is_remote(&path.to_string_lossy()) {
        true => path.to_path_buf(),
        false => staged_location(dir, path),
    };
    let staged_line = |line: &str| match is_stdin_or_builtin(line) {
        true => line.into(),
        false => staged_path(Path::new(line)).to_string_lossy().into_owned(),
    };
    let staged_source = |source: &String| source.split('\n').map(staged_line).collect::<Vec<_>>().join("\n");
    let mut run =
        Run { train: staged_source(&run.train), test: run.test.as_ref().map(staged_source), ..run.clone() };
    run.read.vocabulary = run.read.vocabulary.as_deref().map(staged_path);
    if let Pairing::File(pair_file) = &run.read.pairing {
        run.read.pairing = Pairing::File(staged_path(pair_file));
    }
    run
}

/// The next rank in the chain, if any.
struct Downstream {
    rank: Option<usize>,
    /// Number of unacknowledged chunks.
    in_flight: usize,
}

impl Downstream {
    /// Waits until at most `limit` chunks are unacknowledged.
    fn wait(&mut self, comm: &mut Comm, limit: usize) -> Result<()> {
        while let Some(rank) = self.rank.filter(|_| self.in_flight > limit) {
            comm.recv(STAGING, Some(rank), "acknowledgment of a staged chunk")?;
            self.in_flight -= 1;
        }
        Ok(())
    }

    /// Forwards a chunk. An empty chunk marks the end of a file.
    fn send(&mut self, comm: &mut Comm, chunk: Message) -> Result<()> {
        self.wait(comm, MAX_IN_FLIGHT)?;
        self.in_flight += 1;
        self.rank.map_or(Ok(()), |rank| Ok(comm.send(rank, STAGING, chunk)?))
    }

    fn send_file(&mut self, comm: &mut Comm, path: &Path) -> Result<()> {
        let io_error = || Error::io(format!("cannot read {}", path.display()));
        let mut file = File::open(path).map_err(io_error())?;
        loop {
            let mut chunk = Vec::new();
            (&mut file).take(CHUNK_BYTES).read_to_end(&mut chunk).map_err(io_error())?;
            self.send(comm, Message::new(&(), Buffer::from(&chunk[..])))?;
            if chunk.is_empty() {
                return Ok(());
            }
        }
    }

    fn receive_file(&mut self, comm: &mut Comm, from: usize, path: &Path) -> Result<()> {
        let io_error = || Error::io(format!("cannot write {}", path.display()));
        let dir = path.parent().unwrap_or(path);
        std::fs::create_dir_all(dir).map_err(io_error())?;
        let mut file = File::create(path).map_err(io_error())?;
        loop {
            let chunk = comm.recv(STAGING, Some(from), "input files from rank 0")?;
            self.send(comm, chunk.clone())?;
            file.write_all(chunk.body.bytes()).map_err(io_error())?;
            comm.send(from, STAGING, Message::default())?;
            if chunk.body.is_empty() {
                return Ok(());
            }
        }
    }
}
