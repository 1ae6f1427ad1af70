//! Failure detection between processes.
//!
//! Each process has a heartbeat thread in addition to the *rank's thread*, which runs the job. The heartbeat
//! thread has a dedicated control connection to rank 0, or on rank 0 one to every other rank. Heartbeats,
//! sent every `HEARTBEAT_INTERVAL`, therefore continue while a rank computes or loads data. A peer has failed
//! if it misses three of them (more between hosts), or if it closes its connection without a *goodbye*, the
//! frame that announces a clean shutdown.
//!
//! Rank 0 decides which failure came first and broadcasts it before closing any connection, so all ranks
//! report the same one. Only a failure of rank 0 is detected by each rank independently.
//!
//! The rank's thread observes a failure the next time it uses its link, and is woken if it is waiting on the
//! link. If it does not observe the failure within the timeout of its `AbortPolicy`, the heartbeat thread
//! exits the process.
//!
//! Heartbeats also carry progress. Rank 0 relays the progress of all ranks to any rank that has been waiting
//! for a long time. That rank can then keep waiting while its peers advance, and can name a peer that has
//! stalled. If the cluster recovers from failures, it reports that peer to rank 0 when its wait times out. Rank 0
//! then *evicts* the peer: it declares it failed, and the peer's heartbeat thread exits the process.
//!
//! A rank that holds state can ask the recovery from a failure to wait for it. It is then *busy* from the failure until
//! it rejoins or stalls.
//!
//! This file has the interface for the rank's thread, and `heartbeat` has the heartbeat thread. The timeouts are
//! tracked by a [`FailureDetector`], which an [`Endpoint`](crate::Endpoint) uses too.

mod busy;
mod detector;
mod heartbeat;

pub use detector::FailureDetector;

use crate::connection::{Connection, socket_pair};
use crate::error::Cause;
use crate::progress::{Activity, RankProgress, truncate};
use crate::time::Clock;
use crate::{Error, RankFailure, Result, Time};
use dunlin_os::sync::lock;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

/// Maximum length of a rank's status in bytes.
const MAX_STATUS_BYTES: usize = 4 << 10;

/// Writes `dunlin: MESSAGE` to standard error in a single write, so that lines of concurrent processes do not
/// interleave. Write errors are ignored.
pub fn print_error(message: &impl std::fmt::Display) {
    let _ = std::io::stderr().write_all(format!("dunlin: {message}\n").as_bytes());
}

/// The failure detector of this process's current run, for threads other than the rank's.
static CURRENT_DETECTOR: Mutex<Weak<DetectorState>> = Mutex::new(Weak::new());

/// Notifies the ranks in other processes that the run is ending with the exit status `status`. Intended for a
/// thread that cannot wait for the rank's thread to finish a long computation. The caller must then exit the
/// process.
///
/// # Blocking
/// Sleeps briefly so that the notification can be sent.
pub fn abort_cluster(reason: &str, status: u8) {
    let Some(shared) = lock(&CURRENT_DETECTOR).upgrade() else { return };
    shared.report_own_failure(reason.into(), status);
    crate::time::sleep(Duration::from_millis(200));
}

/// Records that the rank of this process is making progress, so that other ranks keep waiting for it. Intended for
/// a thread that watches a long computation of the rank's thread.
pub fn report_progress() {
    lock(&CURRENT_DETECTOR).upgrade().iter().for_each(|shared| shared.record_progress());
}

/// Sets the status of this process's rank like [`Comm::set_status`](crate::Comm::set_status), but from any thread
/// and without counting as progress. Lines after the first hold details, such as a stack trace.
pub fn report_status(status: &str) {
    lock(&CURRENT_DETECTOR).upgrade().iter().for_each(|shared| shared.set_status(status));
}

static EVICTION_HANDLER: OnceLock<fn() -> !> = OnceLock::new();

/// Makes `handler` end this process if its rank is evicted, for example to print a stack trace first. It should exit
/// with [`RankFailure::GONE`]. Only the first call has an effect.
pub fn set_eviction_handler(handler: fn() -> !) {
    let _ = EVICTION_HANDLER.set(handler);
}

/// Returns whether `failure` is the eviction of `rank` after a stall.
fn is_eviction_of(failure: &RankFailure, rank: usize) -> bool {
    failure.rank == rank && Cause::NoProgress.explains(failure)
}

/// The time without a heartbeat after which a peer counts as failed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct HeartbeatTimeout(pub(crate) Duration);

impl HeartbeatTimeout {
    /// The timeout between processes on one host, where only a hung process misses heartbeats.
    pub(crate) const ONE_HOST: HeartbeatTimeout = HeartbeatTimeout(Duration::from_millis(1500));
}

/// A request from the rank's thread to the heartbeat thread.
enum Request {
    /// A peer appears to have failed.
    Suspect { rank: usize, cause: String },
    /// This rank has failed.
    Fail { cause: String, status: u8 },
    /// Call this function repeatedly while the rank is busy.
    AnswerProbes(Box<dyn Fn() + Send>),
    /// The rank stays busy until it has made no progress for this long.
    SetBusyTimeout(Duration),
    /// Close all connections, optionally after a goodbye, and stop.
    Close { goodbye: bool },
}

#[derive(Default)]
struct Status {
    text: String,
    version: u64,
}

/// The state shared by the rank's thread and the heartbeat thread. Every lock is held only briefly.
pub(crate) struct DetectorState {
    rank: usize,
    clock: Clock,
    failure: Mutex<Option<RankFailure>>,
    has_failed: AtomicBool,
    /// Whether the rank's thread has observed the failure.
    is_observed: AtomicBool,
    is_busy: AtomicBool,
    progress: AtomicU64,
    /// Whether the rank's thread is waiting for other ranks.
    is_waiting: AtomicBool,
    /// Whether the rank has requested the progress of its peers.
    wants_progress: AtomicBool,
    /// The known progress of each rank. Rank 0 always maintains it, and other ranks only on request.
    peer_progress: Mutex<Vec<Option<RankProgress>>>,
    status: Mutex<Status>,
    /// The number by which messages name each rank, or nothing if that is the rank itself.
    rank_ids: Mutex<Vec<usize>>,
    requests: Mutex<Vec<Request>>,
    /// Wakes the heartbeat thread.
    heartbeat_waker: UnixStream,
    /// Wakes the rank's thread.
    rank_waker: UnixStream,
}

/// Creates a non-blocking socket pair. Calling [`wake`] on one end wakes a thread that polls the other.
pub(crate) fn waker_pair() -> Result<(UnixStream, UnixStream)> {
    let (first, second) = socket_pair()?;
    for end in [&first, &second] {
        end.set_nonblocking(true).map_err(Error::io("creating a socket pair"))?;
    }
    Ok((first, second))
}

/// Signals a waker. A full buffer is harmless, because the reader wakes up anyway.
pub(crate) fn wake(mut waker: &UnixStream) {
    let _ = waker.write(&[1]);
}

/// Consumes all pending signals of a waker.
pub(crate) fn drain_waker(mut waker: &UnixStream) {
    let mut bytes = [0; 64];
    while waker.read(&mut bytes).is_ok_and(|count| count == bytes.len()) {}
}

impl DetectorState {
    /// Checks for a failure and marks it as observed.
    ///
    /// # Errors
    /// Returns [`Error::Lost`] once any rank has failed.
    pub(crate) fn check(&self) -> Result<()> {
        if !self.has_failed.load(Ordering::Acquire) {
            return Ok(());
        }
        self.is_observed.store(true, Ordering::Release);
        lock(&self.failure).clone().map_or(Ok(()), |failure| Err(Error::Lost(failure)))
    }

    /// Returns whether the recovery from a failure should wait for this rank.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    /// Implements [`Comm::delay_recovery_while_busy`](crate::Comm::delay_recovery_while_busy).
    pub(crate) fn set_busy_timeout(&self, timeout: Duration) {
        self.request(Request::SetBusyTimeout(timeout));
    }

    pub(crate) fn clock(&self) -> Clock {
        self.clock
    }

    pub(crate) fn record_progress(&self) {
        self.progress.fetch_add(1, Ordering::Relaxed);
    }

    /// Records whether the rank's thread is waiting for other ranks.
    pub(crate) fn set_waiting(&self, is_waiting: bool) {
        self.is_waiting.store(is_waiting, Ordering::Relaxed);
    }

    /// Turns updates of [`DetectorState::peer_progress`] on or off, starting with the next heartbeat.
    pub(crate) fn watch_peer_progress(&self, enabled: bool) {
        if enabled && self.rank != 0 {
            lock(&self.peer_progress).iter_mut().for_each(|peer| *peer = None); // Discard stale entries.
        }
        if self.wants_progress.swap(enabled, Ordering::AcqRel) != enabled {
            wake(&self.heartbeat_waker);
        }
    }

    /// Returns the known progress of the other ranks.
    pub(crate) fn peer_progress(&self) -> Vec<RankProgress> {
        let peer_progress = lock(&self.peer_progress);
        peer_progress.iter().flatten().filter(|peer| peer.rank != self.rank).cloned().collect()
    }

    /// Records a progress report from `rank`. The first report leaves the time of its last progress
    /// unchanged, because there is no earlier counter to compare it with.
    fn update_progress(
        &self,
        rank: usize,
        progress: u64,
        activity: Activity,
        status: Option<&str>,
        now: Time,
    ) {
        let mut peer_progress = lock(&self.peer_progress);
        let Some(entry) = peer_progress.get_mut(rank) else { return };
        let was_known = entry.is_some();
        let peer = entry.get_or_insert_with(|| RankProgress::new(rank));
        if was_known && peer.progress != progress {
            peer.moved_at = now;
        }
        (peer.progress, peer.doing) = (progress, activity);
        if let Some(status) = status {
            peer.held = status.into();
        }
    }

    /// Sets the rank's status, which the heartbeat thread sends shortly afterwards.
    pub(crate) fn set_status(&self, text: &str) {
        let text = truncate(text, MAX_STATUS_BYTES);
        let mut status = lock(&self.status);
        if status.text != text {
            status.text.clear();
            status.text.push_str(text);
            status.version += 1;
        }
    }

    pub(crate) fn set_rank_ids(&self, ids: Vec<usize>) {
        *lock(&self.rank_ids) = ids;
    }

    /// Returns the number by which messages name `rank`.
    pub(crate) fn rank_id(&self, rank: usize) -> usize {
        lock(&self.rank_ids).get(rank).copied().unwrap_or(rank)
    }

    /// Reports that `rank` appears to have failed. The final decision is returned by
    /// [`DetectorState::check`].
    pub(crate) fn suspect(&self, rank: usize, cause: String) {
        self.request(Request::Suspect { rank, cause });
    }

    /// Reports that this rank has failed, unless another failed first. The report is sent before the control
    /// connections close.
    pub(crate) fn report_own_failure(&self, cause: String, status: u8) {
        self.request(Request::Fail { cause, status });
    }

    fn request(&self, request: Request) {
        lock(&self.requests).push(request);
        wake(&self.heartbeat_waker);
    }

    fn status(&self) -> String {
        lock(&self.status).text.clone()
    }

    fn publish_failure(&self, failure: RankFailure) {
        lock(&self.failure).get_or_insert(failure);
        self.has_failed.store(true, Ordering::Release);
        wake(&self.rank_waker);
    }
}

/// A rank's handle on its heartbeat thread. Dropping it closes the control connections.
pub(crate) struct HeartbeatThread {
    pub(crate) shared: Arc<DetectorState>,
    /// Becomes readable when a rank fails.
    pub(crate) waker: UnixStream,
    thread: Option<JoinHandle<()>>,
    /// The ranks from this one on can fail without ending the run.
    first_replaceable_rank: Option<usize>,
}

/// How long a rank may take to observe a failure that ends the run.
const FATAL_FAILURE_TIMEOUT: Duration = Duration::from_secs(1);

/// The policy for exiting a process whose rank does not observe a failure in time.
pub(crate) struct AbortPolicy {
    /// How long the rank may take to observe a recoverable failure.
    timeout: Duration,
    /// Whether the run continues under a new leader when rank 0 fails.
    pub(crate) has_failover: bool,
    /// Runs before the process exits. Returns whether to print the failure.
    pub(crate) before_exit: Box<dyn FnMut(&RankFailure) -> bool + Send>,
}

impl AbortPolicy {
    /// Creates a policy that runs `before_exit` and exits if the rank has not observed a failure within one
    /// second. If the caller `recovers` from failures, the rank gets ten minutes to finish its current work.
    pub(crate) fn new(
        recovers: bool,
        before_exit: impl FnMut(&RankFailure) -> bool + Send + 'static,
    ) -> AbortPolicy {
        AbortPolicy {
            timeout: if recovers { Duration::from_secs(600) } else { FATAL_FAILURE_TIMEOUT },
            has_failover: false,
            before_exit: Box::new(before_exit),
        }
    }

    fn recovers(&self) -> bool {
        self.timeout > FATAL_FAILURE_TIMEOUT
    }

    /// Returns how long `rank` may take to observe this failure. That is at most one second if the failure
    /// ends the run, as an error, an interrupt or the exit of a leader without failover does, or if it is the eviction
    /// of `rank` itself.
    fn timeout(&self, failure: &RankFailure, rank: usize) -> Duration {
        let is_recoverable = match failure.status {
            _ if is_eviction_of(failure, rank) => false,
            RankFailure::GONE => {
                failure.rank > 0 || self.has_failover || Cause::NoHeartbeat.explains(failure)
            }
            RankFailure::DEPOSED => self.has_failover,
            status => status == RankFailure::JOINING,
        };
        if is_recoverable { self.timeout } else { self.timeout.min(FATAL_FAILURE_TIMEOUT) }
    }
}

impl HeartbeatThread {
    /// Starts the heartbeat thread of `rank`. `connections` holds the connection to rank 0 or, on rank 0,
    /// those to all other ranks.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if a thread or socket pair cannot be created.
    pub(crate) fn start(
        (rank, size): (usize, usize),
        connections: Vec<(usize, Connection)>,
        timeout: HeartbeatTimeout,
        abort_policy: AbortPolicy,
    ) -> Result<HeartbeatThread> {
        let (heartbeat_waker, thread_waker) = waker_pair()?;
        let (rank_waker, waker) = waker_pair()?;
        let shared = Arc::new(DetectorState {
            rank,
            clock: Clock::start(),
            failure: Mutex::default(),
            has_failed: AtomicBool::new(false),
            is_observed: AtomicBool::new(false),
            is_busy: AtomicBool::new(false),
            progress: AtomicU64::new(0),
            is_waiting: AtomicBool::new(false),
            wants_progress: AtomicBool::new(false),
            peer_progress: Mutex::new(vec![None; size]),
            status: Mutex::default(),
            rank_ids: Mutex::default(),
            requests: Mutex::default(),
            heartbeat_waker,
            rank_waker,
        });
        *lock(&CURRENT_DETECTOR) = Arc::downgrade(&shared);
        let first_replaceable_rank =
            abort_policy.recovers().then_some(usize::from(!abort_policy.has_failover));
        let monitor = heartbeat::HeartbeatMonitor::new(
            shared.clone(),
            thread_waker,
            connections,
            timeout,
            abort_policy,
        );
        let thread = std::thread::Builder::new()
            .name("dunlin-control".into())
            .spawn(move || monitor.run())
            .map_err(Error::io("starting the heartbeat thread"))?;
        Ok(HeartbeatThread { shared, waker, thread: Some(thread), first_replaceable_rank })
    }

    /// Makes the thread call `answer` several times per second while this rank is busy. It must not block.
    pub(crate) fn answer_probes_with(&self, answer: impl Fn() + Send + 'static) {
        self.shared.request(Request::AnswerProbes(Box::new(answer)));
    }

    /// Asks rank 0 to evict `rank`, which has made no progress for `timeout`. Returns false instead if the run cannot
    /// continue without that rank.
    pub(crate) fn evict(&self, rank: usize, timeout: Duration) -> bool {
        let is_replaceable = self.first_replaceable_rank.is_some_and(|first| rank >= first);
        if is_replaceable {
            let (cause, seconds) = (Cause::NoProgress.text(), timeout.as_secs_f64());
            self.shared.suspect(rank, format!("{cause} {seconds} s while other ranks waited for it"));
        }
        is_replaceable
    }

    /// Closes the control connections, optionally after a goodbye, and waits up to about a second for the
    /// thread.
    pub(crate) fn close(&mut self, goodbye: bool) {
        if let Some(thread) = self.thread.take() {
            self.shared.request(Request::Close { goodbye });
            let _ = thread.join(); // If the thread panicked, there is no way to notify the peers.
        }
    }
}

impl Drop for HeartbeatThread {
    fn drop(&mut self) {
        self.close(false);
    }
}
