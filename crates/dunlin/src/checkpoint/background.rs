//! Storage operations that run on another thread while the rank keeps serving requests.

use crate::util::channel::NEVER;
use crate::{Error, Result};
use dunlin_comm::{Comm, Locality};
use dunlin_store::Store;
use std::thread::JoinHandle;
use std::time::Duration;

/// A task that runs on a background thread or has already run inline.
#[derive(Debug)]
pub(super) enum BackgroundTask<T> {
    Thread(JoinHandle<Result<T>>),
    Done(Result<T>),
}

impl<T: Send + 'static> BackgroundTask<T> {
    pub(super) fn start(
        comm: &Comm,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<BackgroundTask<T>> {
        if comm.locality() == Locality::Simulator {
            return Ok(BackgroundTask::Done(work()));
        }
        let thread = std::thread::Builder::new().name("checkpoint".into()).spawn(work);
        Ok(BackgroundTask::Thread(thread.map_err(Error::io("cannot start a thread to write a checkpoint"))?))
    }

    pub(super) fn is_done(&self) -> bool {
        match self {
            BackgroundTask::Thread(thread) => thread.is_finished(),
            BackgroundTask::Done(_) => true,
        }
    }

    pub(super) fn take(self) -> Result<T> {
        let panicked = |_| Err(Error::Damaged("the checkpoint writer thread panicked".into()));
        match self {
            BackgroundTask::Thread(thread) => thread.join().unwrap_or_else(panicked),
            BackgroundTask::Done(outcome) => outcome,
        }
    }

    /// Waits for the task, which accesses `store`. The outer error is the failure of a rank.
    pub(super) fn wait(self, comm: &mut Comm, store: &Store) -> Result<Result<T>> {
        wait_until(comm, store, || self.is_done())?;
        Ok(self.take())
    }
}

/// Runs `work`, which accesses `store` and may borrow data. The outer error is the failure of a rank.
pub(super) fn run<T: Send>(comm: &mut Comm, store: &Store, work: impl FnOnce() -> T + Send) -> Result<T> {
    if store.local_dir().is_some() || comm.locality() == Locality::Simulator {
        return Ok(work());
    }
    std::thread::scope(|scope| {
        let thread = scope.spawn(work);
        wait_until(comm, store, || thread.is_finished())?;
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

fn wait_until(comm: &mut Comm, store: &Store, is_done: impl Fn() -> bool) -> Result<()> {
    while !is_done() {
        // Requests to a bucket have their own timeouts, so a long transfer must not count as a stall.
        if store.local_dir().is_none() {
            comm.set_status("transferring a checkpoint");
        }
        comm.recv_deadline(NEVER, None, comm.now() + Duration::from_millis(2))?;
    }
    Ok(())
}
