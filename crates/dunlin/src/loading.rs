//! Connects the distributed loader ([`crate::data::distributed`]) to the ranks of a run, or to threads.

use crate::data::distributed::{Dataset, FileSet, Group, Report, Transport};
use crate::data::{Batches, Notes, Reader, Scratch};
use crate::placement::{Placement, share};
use crate::run::Run;
use crate::util::channel::LOADING;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Cluster, Comm, Message};
use std::cell::RefCell;
use std::ops::Range;

/// The total size of the input files above which ranks or threads divide them.
const MAX_UNDIVIDED_BYTES: u64 = 2 << 20;

/// The first `size` ranks of a communicator, of which the first `workers` host `lanes` lanes.
struct Ranks<'a> {
    comm: RefCell<&'a mut Comm>,
    rank: usize,
    size: usize,
    workers: usize,
    lanes: usize,
    /// The status that other ranks show while they wait for this one.
    activity: &'a str,
}

impl<'a> Ranks<'a> {
    fn new(comm: &'a mut Comm, size: usize, workers: usize, lanes: usize) -> Ranks<'a> {
        Ranks {
            rank: comm.rank(),
            comm: RefCell::new(comm),
            size,
            workers,
            lanes,
            activity: "loading the data",
        }
    }
}

impl Transport for Ranks<'_> {
    fn rank(&self) -> usize {
        self.rank
    }

    fn size(&self) -> usize {
        self.size
    }

    fn blocks_of(&self, rank: usize, count: usize) -> Range<usize> {
        if rank >= self.workers {
            return count..count;
        }
        let hosted = Placement::even(self.lanes, self.workers).lanes_of(rank);
        share(count, self.lanes, hosted.start).start..share(count, self.lanes, hosted.end).start
    }

    fn send(&self, to: usize, message: &[u8]) -> Result<()> {
        Ok(self.comm.borrow_mut().send(to, LOADING, Message::new(&(), Buffer::from(message)))?)
    }

    fn receive(&self, from: usize, read: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let message = self.comm.borrow_mut().recv(LOADING, Some(from), "its share of the data")?;
        read(message.body.bytes())
    }

    fn report_progress(&self) {
        self.comm.borrow_mut().describe(self.activity);
    }
}

/// Calls `body` with the group of all ranks of `run`, in which each worker gets the blocks of its lanes.
pub fn with_group<T>(comm: &mut Comm, run: &Run, body: impl FnOnce(Group) -> T) -> T {
    let size = comm.size();
    body(Group::new(&Ranks::new(comm, size, run.workers, run.lanes)))
}

/// Works like [`with_group`], but without the dedicated servers, and for an `activity` other than loading.
pub(crate) fn with_workers<T>(
    comm: &mut Comm,
    run: &Run,
    activity: &str,
    body: impl FnOnce(Group) -> T,
) -> T {
    body(Group::new(&Ranks { activity, ..Ranks::new(comm, run.workers, run.workers, run.lanes) }))
}

/// Calls `body` with a group of all ranks of `comm`, which get equally many blocks for their `activity`.
pub fn with_equal_ranks<T>(comm: &mut Comm, activity: &str, body: impl FnOnce(Group) -> T) -> T {
    let size = comm.size();
    body(Group::new(&Ranks { activity, ..Ranks::new(comm, size, size, size) }))
}

/// Returns whether `sets` are large enough to be divided among ranks or threads, or are divided among hosts already.
pub fn is_worth_splitting<'a>(sets: impl IntoIterator<Item = &'a FileSet> + Clone) -> bool {
    sets.clone().into_iter().map(FileSet::bytes).sum::<u64>() > MAX_UNDIVIDED_BYTES
        || sets.into_iter().any(FileSet::is_spread_across_hosts)
}

/// Calls `load` on a group of `threads` threads, and returns the whole dataset.
///
/// # Errors
/// Returns the first error of any thread.
pub fn load_on_threads(
    threads: usize,
    load: &(dyn Fn(Group) -> Result<(Dataset, Report)> + Sync),
) -> Result<(Dataset, Report)> {
    let (parts, report) = on_threads(threads, load)?;
    Ok((Dataset::join(parts, |thread, count| share(count, threads, thread)).ok_or_else(no_threads)?, report))
}

/// Returns the result of [`Reader::read_batches`], using up to `threads` threads.
pub(crate) fn read_batches(
    reader: Reader,
    source: &str,
    scratch: Option<&Scratch>,
    threads: usize,
) -> Result<(Batches, Notes)> {
    let files = reader.list_files(source);
    let threads =
        files.as_ref().filter(|_| threads > 1).map_or(1, |files| reader.max_decoding_threads(files, threads));
    let files = match files {
        Some(files)
            if threads > 1
                && is_worth_splitting([&files])
                && reader.can_split(&files, Group::single())? =>
        {
            files.shared_by(threads)
        }
        files => return reader.read_listed_batches(source, files.as_ref(), scratch),
    };
    let (parts, notes) = on_threads(threads, &|group| reader.read_batches_part(&files, scratch, group))?;
    Ok((Batches::join(parts, |thread, count| share(count, threads, thread)).ok_or_else(no_threads)?, notes))
}

/// Calls `load` on a group of `threads` threads. Returns the part of each, and the report of the first.
fn on_threads<P: Send, R: Send>(
    threads: usize,
    load: &(dyn Fn(Group) -> Result<(P, R)> + Sync),
) -> Result<(Vec<P>, R)> {
    let results = Cluster::Threads(threads)
        .run_closure(|comm| Ok(load(Group::new(&Ranks::new(comm, threads, threads, threads)))?))?;
    let (parts, reports): (Vec<_>, Vec<_>) = results.into_iter().unzip();
    Ok((parts, reports.into_iter().next().ok_or_else(no_threads)?))
}

fn no_threads() -> Error {
    Error::Usage("loading needs at least one thread".into())
}
