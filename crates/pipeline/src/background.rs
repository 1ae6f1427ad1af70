//! Background tasks, for work that must not delay a training step.

use dunlin_comm::time::Clock;
use dunlin_comm::{Error, Result};
use dunlin_os::sync::lock;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;

/// A slot that runs at most one task at a time on its own thread. Dropping it does not wait for the task.
pub(crate) struct BackgroundTask<T> {
    /// The name of the thread, which errors mention too.
    name: &'static str,
    thread: Option<io::Result<JoinHandle<Result<T>>>>,
}

impl<T: Send + 'static> BackgroundTask<T> {
    pub(crate) fn new(name: &'static str) -> BackgroundTask<T> {
        BackgroundTask { name, thread: None }
    }

    /// Returns whether a task was started whose result has not yet been taken.
    pub(crate) fn is_busy(&self) -> bool {
        self.thread.is_some()
    }

    /// Starts `task`. Its result is an error if the thread cannot be created or panics.
    pub(crate) fn start(&mut self, task: impl FnOnce() -> Result<T> + Send + 'static) {
        self.thread = Some(std::thread::Builder::new().name(self.name.into()).spawn(task));
    }

    /// Takes the result if the task has finished.
    pub(crate) fn take(&mut self) -> Option<Result<T>> {
        match &self.thread {
            Some(Ok(thread)) if !thread.is_finished() => None,
            _ => self.finish(),
        }
    }

    /// Waits for the task and takes its result.
    pub(crate) fn finish(&mut self) -> Option<Result<T>> {
        let name = self.name;
        let thread = self.thread.take()?.map_err(Error::io(format!("starting the {name} thread")));
        let panicked = |_| Err(Error::Body(format!("the {name} thread panicked")));
        Some(thread.and_then(|thread| thread.join().unwrap_or_else(panicked)))
    }
}

/// The longest time without progress in a [`StorageTask`], in seconds. Requests to a bucket give up sooner, but a
/// network file system may never answer.
const MAX_STALL_S: f64 = 300.0;

/// A background task that reads or writes a checkpoint. Dropping it cancels the task.
pub(crate) struct StorageTask<T> {
    task: BackgroundTask<T>,
    since_progress: Arc<Mutex<Clock>>,
    max_stall_s: f64,
}

/// The link from the thread of a [`StorageTask`] to its owner.
pub(crate) struct TaskProgress(Weak<Mutex<Clock>>);

impl TaskProgress {
    /// Reports progress, or returns an error if the task was canceled.
    pub(crate) fn report(&self) -> Result<()> {
        let clock = self.0.upgrade().ok_or_else(|| Error::Body("the transfer was canceled".into()))?;
        *lock(&clock) = Clock::start();
        Ok(())
    }
}

impl<T: Send + 'static> StorageTask<T> {
    pub(crate) fn start(
        name: &'static str,
        work: impl FnOnce(TaskProgress) -> Result<T> + Send + 'static,
    ) -> StorageTask<T> {
        let (mut task, since_progress) = (BackgroundTask::new(name), Arc::new(Mutex::new(Clock::start())));
        let progress = TaskProgress(Arc::downgrade(&since_progress));
        task.start(move || work(progress));
        StorageTask { task, since_progress, max_stall_s: MAX_STALL_S }
    }

    /// Takes the result if the task has finished or stalled.
    pub(crate) fn poll(&mut self) -> Option<Result<T>> {
        let has_stalled = lock(&self.since_progress).now().seconds() > self.max_stall_s;
        let (name, seconds) = (self.task.name, self.max_stall_s);
        let stall_error = || Err(Error::Body(format!("the {name} has made no progress for {seconds} s")));
        self.task.take().or_else(|| has_stalled.then(stall_error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_reported_once_and_frees_the_slot() {
        let mut task = BackgroundTask::new("example");
        task.start(|| panic!("a bug"));
        assert!(task.finish().unwrap().unwrap_err().to_string().contains("the example thread panicked"));
        assert!(!task.is_busy() && task.take().is_none());
        task.start(|| Ok(7));
        assert_eq!(task.finish().unwrap().unwrap(), 7);
    }

    #[test]
    fn a_stalled_task_fails_and_dropping_it_cancels_it() {
        let ((resume, resumed), (answer, answered)) =
            (std::sync::mpsc::channel(), std::sync::mpsc::channel());
        let mut task = StorageTask::start("example", move |progress| {
            resumed.recv().unwrap();
            answer.send(progress.report()).map_err(|error| Error::Body(error.to_string()))
        });
        assert!(task.poll().is_none());
        task.max_stall_s = -1.0;
        assert!(task.poll().unwrap().unwrap_err().to_string().contains("the example has made no progress"));
        drop(task);
        resume.send(()).unwrap();
        assert!(answered.recv().unwrap().unwrap_err().to_string().contains("canceled"));
    }
}
