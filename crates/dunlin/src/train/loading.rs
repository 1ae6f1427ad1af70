//! Connects the distributed loader ([`crate::data::distributed`]) to the ranks of a run.

use crate::Result;
use crate::data::distributed::{Dataset, Group, Report, Transport};
use crate::placement::{Placement, share};
use crate::run::Run;
use crate::util::channel::LOADING;
use dunlin_comm::{Buffer, Cluster, Comm, Message};
use std::cell::RefCell;
use std::ops::Range;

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
pub(super) fn with_workers<T>(comm: &mut Comm, run: &Run, body: impl FnOnce(Group) -> T) -> T {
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
    let results = Cluster::Threads(threads)
        .run_closure(|comm| Ok(load(Group::new(&Ranks::new(comm, threads, threads, threads)))?))?;
    let (datasets, reports): (Vec<_>, Vec<_>) = results.into_iter().unzip();
    let dataset = Dataset::join(datasets, |thread, count| share(count, threads, thread));
    dataset
        .zip(reports.into_iter().next())
        .ok_or_else(|| crate::Error::Usage("loading needs at least one thread".into()))
}
