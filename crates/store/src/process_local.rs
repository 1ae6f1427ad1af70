//! Global state that a forked process does not inherit.

use dunlin_os::sync::lock;
use std::sync::{Mutex, MutexGuard, OnceLock};

/// A value of which each process has its own. A forked child must use neither the connections of its parent nor a
/// lock that another thread held during the fork.
#[derive(Debug, Default)]
pub struct ProcessLocal<T>(OnceLock<Box<Slot<T>>>);

#[derive(Debug)]
struct Slot<T> {
    process: u32,
    value: Mutex<T>,
    child: ProcessLocal<T>,
}

impl<T: Default> ProcessLocal<T> {
    /// Returns a value that starts as the default in each process.
    pub const fn new() -> ProcessLocal<T> {
        ProcessLocal(OnceLock::new())
    }

    /// Locks the value of this process.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        let process = std::process::id();
        let slot =
            self.0.get_or_init(|| Box::new(Slot { process, value: Mutex::default(), child: Self::new() }));
        if slot.process == process { lock(&slot.value) } else { slot.child.lock() }
    }
}
