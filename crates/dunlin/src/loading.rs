//! Connects the distributed loader ([`crate::data::distributed`]) to the ranks of a run, or to threads.

use crate::data::distributed::{Dataset, Group, Report, Transport};
use crate::data::{Batches, Notes, Reader, Scratch};
use crate::placement::{Placement, share};
use crate::run::Run;
use crate::util::channel::LOADING;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Cluster, Comm, Message};
use std::cell::RefCell;
use std::ops::Range;

/// The input size that justifies another thread.
const MIN_BYTES_PER_THREAD: u64 = 1 << 20;

/// The first `size` ranks of a communicator, of which the first `workers` host `lanes` lanes.
struct Ranks<'a> {
    comm: RefCell<&'a mut Comm>,
    rank: usize,
    size: usize,
    workers: usize,
    lanes: usize,
}

impl<'a> Ranks<'a> {
    fn new(comm: &'a mut Comm, size: usize, workers: usize, lanes: usize) -> Ranks<'a> {
        Ranks { rank: comm.rank(), comm: RefCell::new(comm), size, workers, lanes }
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
        self.comm.borrow_mut().describe("loading the data");
    }
}

/// Calls `body` with the group of all ranks of `run`, in which each worker gets the blocks of its lanes.
pub fn with_group<T>(comm: &mut Comm, run: &Run, body: impl FnOnce(Group) -> T) -> T {
    let size = comm.size();
    body(Group::new(&Ranks::new(comm, size, run.workers, run.lanes)))
}

/// Works like [`with_group`], but without the dedicated servers.
pub(crate) fn with_workers<T>(comm: &mut Comm, run: &Run, body: impl FnOnce(Group) -> T) -> T {
    body(Group::new(&Ranks::new(comm, run.workers, run.workers, run.lanes)))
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
    let files = (threads > 1).then(|| reader.splittable_files(source)).flatten();
    let Some(files) = files.filter(|files| files.bytes() >= 2 * MIN_BYTES_PER_THREAD) else {
        return reader.read_batches(source, scratch);
    };
    let threads = threads.min((files.bytes() / MIN_BYTES_PER_THREAD) as usize);
    let files = files.shared_by(threads);
    match on_threads(threads, &|group| reader.read_batches_part(&files, scratch, group)) {
        Ok((parts, notes)) => Ok((
            Batches::join(parts, |thread, count| share(count, threads, thread)).ok_or_else(no_threads)?,
            notes,
        )),
        // Status 2 is invalid input, which may be valid if it is not divided.
        Err(error) if error.status() == 2 => reader.read_batches(source, scratch),
        Err(error) => Err(error),
    }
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
