//! The progress of the current pass over the input files or over a model's rows, for a progress bar.
//!
//! The counters belong to the process, so that readers need no extra argument and the threads that share a pass add
//! up. They are meaningful only in a process that loads or saves one thing at a time, and stay off until [`enable`].

use dunlin_os::sync::lock;
use std::io::{self, Read};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_ENABLED: AtomicBool = AtomicBool::new(false);
/// The number of threads in the current pass, and its progress.
static CURRENT: Mutex<(usize, Progress)> = Mutex::new((0, Progress { pass: 0, done: 0, total: 0 }));

/// The progress of a pass, in any unit.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Progress {
    /// A number that identifies the pass.
    pub pass: u64,
    /// The amount that is complete. It can exceed `total`, because the start of a file may be read twice.
    pub done: u64,
    /// The amount in the whole pass, or 0 if it is unknown.
    pub total: u64,
}

/// A thread's share of a pass. The pass ends when all shares have been dropped.
#[derive(Debug)]
pub struct Pass(());

impl Pass {
    /// Adds `amount` to the current pass, or starts a new one. Returns `None` unless counting is enabled.
    pub fn join(amount: &dyn Fn() -> u64) -> Option<Pass> {
        let amount = IS_ENABLED.load(Ordering::Relaxed).then(amount)?;
        let (threads, progress) = &mut *lock(&CURRENT);
        if *threads == 0 {
            *progress = Progress { pass: progress.pass + 1, done: 0, total: 0 };
        }
        *threads += 1;
        progress.total += amount;
        Some(Pass(()))
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        lock(&CURRENT).0 -= 1;
    }
}

/// Starts counting in this process.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// Records that `amount` more of the current pass is complete.
pub fn advance(amount: u64) {
    if IS_ENABLED.load(Ordering::Relaxed) {
        lock(&CURRENT).1.done += amount;
    }
}

/// Returns the progress of the current pass, if there is one.
pub fn current() -> Option<Progress> {
    let (threads, progress) = *lock(&CURRENT);
    (threads > 0).then_some(progress)
}

/// A reader that advances the current pass by the bytes that it reads.
pub(crate) struct CountingReader<R>(pub(crate) R);

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|count| advance(*count as u64))
    }
}
