//! A background thread that performs socket I/O and runs the rank's service (its request handler) while the
//! rank computes.
//!
//! A rank that sends or waits does its own I/O. This thread periodically checks whether the rank has used the
//! mesh since the previous check and, if not, polls the connections without blocking.

use super::mesh::Mesh;
use crate::{Error, Result};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, TryLockError};
use std::thread::JoinHandle;
use std::time::Duration;

/// The polling interval while connections are active, and while they are idle.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(5)];
/// Number of consecutive empty polls after which the connections count as idle.
const IDLE_AFTER_POLLS: u32 = 20;

/// A handle that stops the I/O thread when dropped.
pub(super) struct IoThread {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl IoThread {
    /// Starts the thread.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the thread cannot be started.
    pub(super) fn start(mesh: Arc<Mutex<Mesh>>) -> Result<IoThread> {
        let (stop, stopped) = channel();
        let thread = std::thread::Builder::new().name("dunlin-io".into()).spawn(move || run(&mesh, &stopped));
        Ok(IoThread { stop: Some(stop), thread: Some(thread.map_err(Error::io("starting the I/O thread"))?) })
    }
}

impl Drop for IoThread {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join(); // If the thread panicked, the rank has done all I/O itself.
        }
    }
}

fn run(mesh: &Mutex<Mesh>, stopped: &Receiver<()>) {
    let (mut lock_count, mut empty_polls) = (0, IDLE_AFTER_POLLS);
    while stopped.recv_timeout(POLL_INTERVALS[usize::from(empty_polls >= IDLE_AFTER_POLLS)])
        == Err(RecvTimeoutError::Timeout)
    {
        let mut mesh = match mesh.try_lock() {
            Ok(mesh) => mesh,
            Err(TryLockError::WouldBlock) => continue, // The rank's thread holds the mesh.
            Err(TryLockError::Poisoned(_)) => return,
        };
        let rank_was_active = std::mem::replace(&mut lock_count, mesh.lock_count) != mesh.lock_count;
        if !rank_was_active {
            empty_polls = if mesh.poll() { 0 } else { empty_polls.saturating_add(1) };
        }
    }
}
