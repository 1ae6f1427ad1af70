//! Work in a thread of its own that nobody waits for.

use std::thread::JoinHandle;

/// At most one piece of it at a time.
pub(super) struct Aside<T>(Option<JoinHandle<T>>);

impl<T: Send + 'static> Aside<T> {
    pub(super) fn new() -> Aside<T> {
        Aside(None)
    }

    /// True until what has come of the last work is taken.
    pub(super) fn is_busy(&self) -> bool {
        self.0.is_some()
    }

    /// Nothing comes of it if the system has no thread to give.
    pub(super) fn start(&mut self, work: impl FnOnce() -> T + Send + 'static) {
        self.0 = std::thread::Builder::new().name("dunlin-planner".into()).spawn(work).ok();
    }

    /// What has come of it, if it is done.
    pub(super) fn take(&mut self) -> Option<T> {
        self.0.take_if(|work| work.is_finished())?.join().ok()
    }
}
