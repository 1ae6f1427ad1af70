//! Work in a thread of its own, so that no step waits for it.

use std::thread::JoinHandle;

/// At most one piece of it at a time.
pub(crate) struct Aside<T>(Option<JoinHandle<T>>);

impl<T: Send + 'static> Aside<T> {
    pub(crate) fn new() -> Aside<T> {
        Aside(None)
    }

    /// True until what has come of the last work is taken.
    pub(crate) fn is_busy(&self) -> bool {
        self.0.is_some()
    }

    /// Nothing comes of it if the system has no thread to give.
    pub(crate) fn start(&mut self, work: impl FnOnce() -> T + Send + 'static) {
        self.0 = std::thread::Builder::new().name("dunlin-aside".into()).spawn(work).ok();
    }

    /// What has come of it, if it is done.
    pub(crate) fn take(&mut self) -> Option<T> {
        self.0.take_if(|work| work.is_finished())?.join().ok()
    }

    /// The same once it is done.
    pub(crate) fn finish(&mut self) -> Option<T> {
        self.0.take()?.join().ok()
    }
}
