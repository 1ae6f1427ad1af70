//! Background tasks, for work that must not delay a training step.

use dunlin_comm::{Error, Result};
use std::io;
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
}
