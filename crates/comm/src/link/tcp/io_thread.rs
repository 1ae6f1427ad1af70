//! A background thread that performs socket I/O and runs the rank's service (its request handler) while the
//! rank computes.
//!
//! A rank that sends or waits does its own I/O. This thread periodically checks whether the rank has used the
//! mesh. After one interval without use, this thread reads and writes each connection whenever it is ready.
//! It uses no CPU time while the rank is blocked or the connections are idle.

use super::mesh::Mesh;
use crate::connection::{socket_pair, wait};
use crate::failure_detector::drain_waker;
use crate::{Error, Result};
use dunlin_os::sync::lock;
use rustix::event::{PollFd, PollFlags};
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

/// The interval between checks on an active rank, without and with [urgent](State::is_urgent) work.
const CHECK_INTERVALS: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(1)];
/// The maximum duration of a wait for the connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that the rank's thread and the I/O thread share.
struct State {
    mesh: Mutex<Mesh>,
    /// Incremented each time the rank's thread locks the mesh.
    lock_count: AtomicU64,
    /// Whether the I/O thread is waiting for the connections, and so does not know about newly queued data.
    is_waiting: AtomicBool,
    /// Whether the rank's last use of the mesh left queued data, or a service that is receiving requests.
    is_urgent: AtomicBool,
    is_stopped: AtomicBool,
    /// The ends of a socket pair that wakes the I/O thread.
    wake_sender: UnixStream,
    wake_receiver: UnixStream,
}

impl State {
    fn wake(&self) {
        let _ = (&self.wake_sender).write(&[0]); // If the socket is full, a wakeup is already pending.
    }
}

/// A mesh and its I/O thread, which stops when this is dropped.
pub(super) struct SharedMesh {
    state: Arc<State>,
    thread: Option<JoinHandle<()>>,
}

impl SharedMesh {
    /// Starts the thread.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the thread cannot be started.
    pub(super) fn start(mesh: Mesh) -> Result<SharedMesh> {
        let (wake_sender, wake_receiver) = socket_pair()?;
        for socket in [&wake_sender, &wake_receiver] {
            socket.set_nonblocking(true).map_err(Error::io("setting up the I/O thread"))?;
        }
        let state = Arc::new(State {
            mesh: Mutex::new(mesh),
            lock_count: AtomicU64::new(0),
            is_waiting: AtomicBool::new(false),
            is_urgent: AtomicBool::new(false),
            is_stopped: AtomicBool::new(false),
            wake_sender,
            wake_receiver,
        });
        let shared = state.clone();
        let thread = std::thread::Builder::new().name("dunlin-io".into()).spawn(move || run(&shared));
        Ok(SharedMesh { state, thread: Some(thread.map_err(Error::io("starting the I/O thread"))?) })
    }

    /// Runs `work` on the mesh, on behalf of the rank's thread.
    pub(super) fn with_lock<T>(&self, work: impl FnOnce(&mut Mesh) -> T) -> T {
        let mut mesh = self.lock();
        let result = work(&mut mesh);
        let is_writing = mesh.is_writing();
        self.state.is_urgent.store(is_writing || mesh.is_serving(), Ordering::Relaxed);
        if self.state.is_waiting.load(Ordering::Relaxed) && is_writing {
            self.state.is_waiting.store(false, Ordering::Relaxed);
            self.state.wake();
        }
        result
    }

    fn lock(&self) -> MutexGuard<'_, Mesh> {
        self.state.lock_count.fetch_add(1, Ordering::Relaxed);
        let is_poisoned = self.state.mesh.is_poisoned();
        let mut mesh = lock(&self.state.mesh);
        if is_poisoned {
            mesh.store_error(Error::Body("internal error: a service panicked".into()));
        }
        mesh
    }
}

impl Drop for SharedMesh {
    fn drop(&mut self) {
        self.state.is_stopped.store(true, Ordering::SeqCst);
        self.state.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join(); // If the thread panicked, the rank has done all I/O itself.
        }
    }
}

fn run(state: &State) {
    let mut previous_lock_count = 0;
    while !state.is_stopped.load(Ordering::SeqCst) {
        let lock_count = state.lock_count.load(Ordering::Relaxed);
        let is_urgent = state.is_urgent.load(Ordering::Relaxed);
        let (mut interests, mut timeout) = (Vec::new(), CHECK_INTERVALS[usize::from(is_urgent)]);
        if std::mem::replace(&mut previous_lock_count, lock_count) == lock_count {
            // This blocks for as long as the rank waits for a frame.
            let Ok(mut mesh) = state.mesh.lock() else { return };
            if state.lock_count.load(Ordering::Relaxed) == lock_count {
                mesh.poll();
                (interests, timeout) = (mesh.interests(), IDLE_TIMEOUT);
                // The lock orders this store before the rank's next use of the mesh.
                state.is_waiting.store(true, Ordering::Relaxed);
            }
        }
        let mut sources = vec![PollFd::new(&state.wake_receiver, PollFlags::IN)];
        sources.extend(interests.iter().map(|(stream, events)| PollFd::new(stream, *events)));
        wait(&mut sources, timeout);
        state.is_waiting.store(false, Ordering::Relaxed);
        if !sources[0].revents().is_empty() {
            drain_waker(&state.wake_receiver);
        }
    }
}
