//! Background tasks, for work that must not delay a training step.

use std::thread::JoinHandle;

/// A slot that runs at most one task at a time on its own thread.
pub(crate) struct BackgroundTask<T>(Option<JoinHandle<T>>);

impl<T: Send + 'static> BackgroundTask<T> {
    pub(crate) fn new() -> BackgroundTask<T> {
        BackgroundTask(None)
    }

    /// Returns whether a task was started whose result has not yet been taken.
    pub(crate) fn is_busy(&self) -> bool {
        self.0.is_some()
    }

    /// Starts `task`. If no thread can be created, the task is dropped and produces no result.
    pub(crate) fn start(&mut self, task: impl FnOnce() -> T + Send + 'static) {
        self.0 = std::thread::Builder::new().name("dunlin-task".into()).spawn(task).ok();
    }

    /// Takes the result if the task has finished.
    pub(crate) fn take(&mut self) -> Option<T> {
        self.0.take_if(|task| task.is_finished())?.join().ok()
    }

    /// Waits for the task and takes its result.
    pub(crate) fn finish(&mut self) -> Option<T> {
        self.0.take()?.join().ok()
    }
}
