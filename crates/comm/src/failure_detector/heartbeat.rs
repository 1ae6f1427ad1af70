//! The background thread that sends heartbeats, detects failed peers and reports them to the *rank's thread*,
//! which runs the job. The parent module describes the protocol.

use super::busy::BusyTimer;
use super::{
    AbortPolicy, DetectorState, EVICTION_HANDLER, FATAL_FAILURE_TIMEOUT, FailureDetector, HeartbeatTimeout,
    Request, drain_waker, is_eviction_of, print_error,
};
use crate::connection::{Connection, ReadOutcome, ReceivePool, control_frame, wait};
use crate::error::{Cause, unreported_failure};
use crate::progress::{Activity, RankProgress, truncate};
use crate::wire::{Frame, Kind};
use crate::{Error, RankFailure, Time};
use dunlin_os::sync::lock;
use rustix::event::{PollFd, PollFlags};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Time between two heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// How often the thread checks whether the rank's status has changed.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long rank 0 waits after one rank reports another as failed. The suspected rank may still report a more
/// precise cause itself.
const SUSPICION_GRACE: Duration = Duration::from_millis(200);
/// How long a rank waits for rank 0 to decide on a failure that it reported.
const DECISION_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the peers may take to close their ends.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum length in bytes of each status when rank 0 relays the progress of all ranks.
const MAX_RELAYED_STATUS_BYTES: usize = 200;
/// The number of working ranks whose status is relayed in full if it has details.
const MAX_RELAYED_DETAILS: usize = 8;

/// The contents of a heartbeat frame.
#[derive(Serialize, Deserialize)]
struct Heartbeat {
    /// Increases when the rank sends, receives or updates its status.
    progress: u64,
    /// Whether the rank has been waiting for other ranks since the last heartbeat.
    is_waiting: bool,
    /// Whether the rank requests the progress of all ranks.
    wants_progress: bool,
    /// The rank's status, if it has changed.
    status: Option<String>,
    /// The progress of all ranks, sent by rank 0 on request.
    relayed_progress: Vec<RankProgress>,
}

/// The peer of one control connection.
struct Peer {
    rank: usize,
    connection: Connection,
    status: String,
    /// Whether the peer requests the progress of all ranks.
    wants_progress: bool,
    /// Whether the peer has sent a *goodbye*, the frame that announces a clean shutdown.
    sent_goodbye: bool,
    is_closed: bool,
}

/// A suspected failure that awaits a more precise cause or the decision of rank 0.
struct Suspicion {
    failure: RankFailure,
    deadline: Time,
}

/// The state of the heartbeat thread.
pub(super) struct HeartbeatMonitor {
    shared: Arc<DetectorState>,
    waker: UnixStream,
    peers: Vec<Peer>,
    pool: ReceivePool,
    detector: FailureDetector<usize>,
    abort_policy: AbortPolicy,
    sent_status_version: u64,
    /// The progress counter in the last heartbeat.
    sent_progress: u64,
    sent_wants_progress: bool,
    next_heartbeat: Time,
    suspicion: Option<Suspicion>,
    /// The deadline for the rank's thread to observe the failure.
    abort_deadline: Option<Time>,
    /// The time that the rank's thread has for that.
    abort_timeout: Duration,
    close_deadline: Option<Time>,
    busy_timer: BusyTimer,
    answer_probes: Box<dyn Fn() + Send>,
}

impl HeartbeatMonitor {
    pub(super) fn new(
        shared: Arc<DetectorState>,
        waker: UnixStream,
        connections: Vec<(usize, Connection)>,
        HeartbeatTimeout(heartbeat_timeout): HeartbeatTimeout,
        abort_policy: AbortPolicy,
    ) -> HeartbeatMonitor {
        let now = shared.clock.now();
        let mut detector = FailureDetector::new(heartbeat_timeout, now);
        connections.iter().for_each(|(rank, _)| detector.record_heartbeat(*rank, now));
        let peer = |(rank, connection)| Peer {
            rank,
            connection,
            status: String::new(),
            wants_progress: false,
            sent_goodbye: false,
            is_closed: false,
        };
        HeartbeatMonitor {
            shared,
            waker,
            peers: connections.into_iter().map(peer).collect(),
            pool: ReceivePool::default(),
            detector,
            abort_policy,
            sent_status_version: 0,
            sent_progress: 0,
            sent_wants_progress: false,
            next_heartbeat: Time(0),
            suspicion: None,
            abort_deadline: None,
            abort_timeout: Duration::ZERO,
            close_deadline: None,
            busy_timer: BusyTimer::default(),
            answer_probes: Box::new(|| ()),
        }
    }

    /// Runs until the rank's thread requests a shutdown.
    pub(super) fn run(mut self) {
        loop {
            self.wait();
            let now = self.shared.clock.now();
            let requests = std::mem::take(&mut *lock(&self.shared.requests));
            for request in requests {
                self.handle_request(request, now);
            }
            for index in 0..self.peers.len() {
                self.read_peer(index, now);
            }
            self.check_timeouts(now);
            self.report_if_busy(now);
            self.send_heartbeat(now);
            if self.has_ended(now) {
                return;
            }
        }
    }

    /// Waits for a frame, a request or the next deadline.
    fn wait(&mut self) {
        let now = self.shared.clock.now();
        let deadlines = [
            self.abort_deadline,
            self.close_deadline,
            self.suspicion.as_ref().map(|suspicion| suspicion.deadline),
        ];
        let next_deadline = deadlines
            .into_iter()
            .flatten()
            .fold(self.next_heartbeat.min(now + STATUS_POLL_INTERVAL), Time::min);
        let mut sources = vec![PollFd::new(&self.waker, PollFlags::IN)];
        for peer in self.peers.iter().filter(|peer| !peer.is_closed) {
            let write_flag = if peer.connection.is_writing() { PollFlags::OUT } else { PollFlags::empty() };
            sources.push(PollFd::new(peer.connection.stream(), PollFlags::IN | write_flag));
        }
        // Add a small margin, because OS timers are coarser than the clock and the wait must not end before
        // the deadline.
        wait(&mut sources, next_deadline.since(now) + Duration::from_micros(50));
        drain_waker(&self.waker);
    }

    fn handle_request(&mut self, request: Request, now: Time) {
        match request {
            Request::Suspect { rank, cause } => {
                self.suspect(unreported_failure(rank, cause), now);
            }
            Request::Fail { cause, status } => {
                let failure =
                    RankFailure { rank: self.shared.rank, cause, held: self.shared.status(), status };
                self.shared.is_observed.store(true, Ordering::Release); // The rank's thread reported this failure itself.
                if self.shared.rank != 0 && !self.shared.has_failed.load(Ordering::Acquire) {
                    self.broadcast(Kind::Lost, &failure);
                }
                self.confirm_failure(failure, now);
            }
            Request::AnswerProbes(answer) => self.answer_probes = answer,
            Request::SetBusyTimeout(timeout) => self.busy_timer.timeout = timeout,
            Request::Close { goodbye } => {
                self.answer_probes = Box::new(|| ()); // It keeps the port open.
                if goodbye {
                    self.broadcast(Kind::Goodbye, &());
                }
                for peer in &mut self.peers {
                    // Unsent data is dropped: a peer that does not read must not delay the shutdown.
                    let _ = peer.connection.stream().shutdown(Shutdown::Write);
                }
                self.close_deadline = Some(now + CLOSE_TIMEOUT);
            }
        }
    }

    /// Records a suspected failure. Rank 0 waits briefly for a more precise cause, and other ranks report it
    /// to rank 0.
    fn suspect(&mut self, failure: RankFailure, now: Time) {
        if self.suspicion.is_some() || self.shared.has_failed.load(Ordering::Acquire) {
            return;
        }
        let timeout = if self.shared.rank == 0 { SUSPICION_GRACE } else { DECISION_TIMEOUT };
        if self.shared.rank != 0 {
            self.broadcast(Kind::Lost, &failure);
        }
        self.suspicion = Some(Suspicion { failure, deadline: now + timeout });
    }

    /// Reads and handles all available frames from peer `index`.
    fn read_peer(&mut self, index: usize, now: Time) {
        let mut frames = VecDeque::new();
        while !self.peers[index].is_closed {
            let peer = &mut self.peers[index];
            let rank = peer.rank;
            // Read first, because frames sent before a close are still valid. A write error also surfaces in
            // the read.
            let outcome = peer.connection.read_frames(&mut self.pool, &mut frames);
            let _ = peer.connection.flush();
            let close_cause = match outcome {
                Ok(ReadOutcome::Data) => {
                    self.detector.record_heartbeat(rank, now);
                    None
                }
                Ok(ReadOutcome::WouldBlock) => return,
                Ok(ReadOutcome::Closed) | Err(Error::Io { .. }) => Some("its connection closed".to_string()),
                Err(error) => Some(format!("it sent a {error}")),
            };
            for frame in frames.drain(..) {
                self.handle_frame(index, &frame, now);
            }
            if let Some(cause) = close_cause {
                let peer = &mut self.peers[index];
                peer.is_closed = true;
                peer.connection.discard_queue();
                if !peer.sent_goodbye {
                    self.confirm_failure(unreported_failure(rank, cause), now);
                }
            }
        }
    }

    fn handle_frame(&mut self, index: usize, frame: &Frame, now: Time) {
        let peer = &mut self.peers[index];
        let from = peer.rank;
        match frame.kind {
            Kind::Heartbeat => {
                if let Ok(heartbeat) = postcard::from_bytes::<Heartbeat>(&frame.head) {
                    self.handle_heartbeat(index, heartbeat, now);
                }
            }
            Kind::Goodbye => {
                peer.sent_goodbye = true;
                // Any new counter value would do, since a change of the counter makes the goodbye count as
                // progress.
                let progress = u64::MAX;
                self.shared.update_progress(from, progress, Activity::Ended, None, now);
            }
            Kind::Lost => match postcard::from_bytes::<RankFailure>(&frame.head) {
                Ok(failure) if self.shared.rank != 0 || failure.rank == from => {
                    self.confirm_failure(failure, now)
                }
                // Rank 0 was paused, and the peer is already reconnecting. No rank has failed.
                Ok(failure)
                    if failure.rank == 0
                        && Cause::NoHeartbeat.explains(&failure)
                        && self.abort_policy.recovers() =>
                {
                    self.confirm_failure(RankFailure { status: RankFailure::JOINING, ..failure }, now)
                }
                Ok(failure) => self.suspect(failure, now),
                Err(_) => {}
            },
            // No other kinds are sent on a control connection, and the handshake rejects peers of other
            // versions.
            _ => {}
        }
    }

    fn handle_heartbeat(&mut self, index: usize, heartbeat: Heartbeat, now: Time) {
        let peer = &mut self.peers[index];
        let activity = if heartbeat.is_waiting { Activity::Waits } else { Activity::Works };
        self.shared.update_progress(
            peer.rank,
            heartbeat.progress,
            activity,
            heartbeat.status.as_deref(),
            now,
        );
        if heartbeat.wants_progress && !peer.wants_progress {
            self.next_heartbeat = now; // Reply immediately.
        }
        peer.wants_progress = heartbeat.wants_progress;
        if let Some(status) = heartbeat.status {
            peer.status = status;
        }
        for relayed in heartbeat.relayed_progress {
            self.shared.update_progress(
                relayed.rank,
                relayed.progress,
                relayed.doing,
                Some(&relayed.held),
                now,
            );
        }
    }

    /// Checks for heartbeat timeouts and expired deadlines.
    fn check_timeouts(&mut self, now: Time) {
        for (rank, cause) in self.detector.poll(now) {
            if self.peers.iter().any(|peer| peer.rank == rank && !peer.sent_goodbye && !peer.is_closed) {
                let failure = unreported_failure(rank, cause);
                if rank == 0 {
                    self.broadcast(Kind::Lost, &failure); // If rank 0 resumes, it must not blame this rank.
                }
                self.confirm_failure(failure, now);
            }
        }
        if self.suspicion.as_ref().is_some_and(|suspicion| now >= suspicion.deadline) {
            let suspicion = self.suspicion.take();
            suspicion.into_iter().for_each(|suspicion| self.confirm_failure(suspicion.failure, now));
        }
        // If the run can recover, a rank that is making progress may finish its computation first.
        if self.abort_timeout > FATAL_FAILURE_TIMEOUT
            && self.shared.progress.load(Ordering::Relaxed) != self.sent_progress
        {
            self.abort_deadline = Some(now + self.abort_timeout);
        }
        if self.abort_deadline.is_some_and(|deadline| now >= deadline) && self.close_deadline.is_none() {
            self.abort_deadline = None;
            if !self.shared.is_observed.load(Ordering::Acquire) {
                self.abort_process();
            }
        }
    }

    /// Tells a recovery that is in progress to wait, unless this rank has stalled.
    fn report_if_busy(&mut self, now: Time) {
        let is_recovering = self.abort_timeout > FATAL_FAILURE_TIMEOUT && self.close_deadline.is_none();
        let is_busy =
            self.busy_timer.update(self.shared.progress.load(Ordering::Relaxed), now) && is_recovering;
        self.shared.is_busy.store(is_busy, Ordering::Relaxed);
        if is_busy {
            (self.answer_probes)();
            self.busy_timer.take_warning(now, || self.shared.status()).iter().for_each(print_error);
        }
    }

    /// Records `failure` as the cause that ends the run, unless one is already recorded. Rank 0 broadcasts it
    /// before the job on rank 0 can react to it.
    fn confirm_failure(&mut self, mut failure: RankFailure, now: Time) {
        if self.close_deadline.is_some() || self.shared.has_failed.load(Ordering::Acquire) {
            return;
        }
        if failure.held.is_empty() {
            failure.held = match self.peers.iter().find(|peer| peer.rank == failure.rank) {
                Some(peer) => peer.status.clone(),
                None if failure.rank == self.shared.rank => self.shared.status(),
                None => String::new(),
            };
        }
        if self.shared.rank == 0 {
            self.broadcast(Kind::Lost, &failure);
        }
        self.abort_timeout = self.abort_policy.timeout(&failure, self.shared.rank);
        if self.abort_timeout > FATAL_FAILURE_TIMEOUT {
            self.abort_timeout = self.abort_timeout.max(self.busy_timer.timeout);
        }
        self.abort_deadline = Some(now + self.abort_timeout);
        self.shared.publish_failure(failure);
    }

    fn send_heartbeat(&mut self, now: Time) {
        let status = {
            let status = lock(&self.shared.status);
            (status.version != self.sent_status_version).then(|| (status.text.clone(), status.version))
        };
        let wants_progress = self.shared.wants_progress.load(Ordering::Acquire);
        let has_changed = status.is_some() || wants_progress != self.sent_wants_progress;
        if self.close_deadline.is_some() || (now < self.next_heartbeat && !has_changed) {
            return;
        }
        self.sent_wants_progress = wants_progress;
        self.sent_status_version = status.as_ref().map_or(self.sent_status_version, |(_, version)| *version);
        let progress = self.shared.progress.load(Ordering::Relaxed);
        let mut heartbeat = Heartbeat {
            progress,
            // A rank that made progress since the last heartbeat does not count as waiting. One that watches its
            // peers does, even while it examines their progress.
            is_waiting: (wants_progress || self.shared.is_waiting.load(Ordering::Relaxed))
                && progress == self.sent_progress,
            wants_progress,
            status: status.map(|(text, _)| text),
            relayed_progress: Vec::new(),
        };
        self.sent_progress = progress;
        self.next_heartbeat = now + HEARTBEAT_INTERVAL;
        if self.shared.rank != 0 {
            return self.send_to(Kind::Heartbeat, &heartbeat, |_| true);
        }
        let activity = if heartbeat.is_waiting { Activity::Waits } else { Activity::Works };
        self.shared.update_progress(0, progress, activity, heartbeat.status.as_deref(), now);
        self.send_to(Kind::Heartbeat, &heartbeat, |peer| !peer.wants_progress);
        if self.peers.iter().any(|peer| peer.wants_progress) {
            heartbeat.relayed_progress = truncate_statuses(&lock(&self.shared.peer_progress));
            self.send_to(Kind::Heartbeat, &heartbeat, |peer| peer.wants_progress);
        }
    }

    fn broadcast(&mut self, kind: Kind, payload: &impl Serialize) {
        self.send_to(kind, payload, |_| true);
    }

    /// Sends `payload` to the peers that match `filter`.
    fn send_to(&mut self, kind: Kind, payload: &impl Serialize, filter: impl Fn(&Peer) -> bool) {
        let Ok(head) = postcard::to_vec(payload) else { return };
        for peer in self.peers.iter_mut().filter(|peer| !peer.is_closed && filter(peer)) {
            if kind == Kind::Heartbeat && peer.connection.is_writing() {
                continue; // The peer is not reading; do not let heartbeats pile up.
            }
            // The next read detects a broken connection.
            let _ = peer.connection.push(control_frame(kind, self.shared.rank, peer.rank, head.clone()));
        }
    }

    fn has_ended(&self, now: Time) -> bool {
        self.close_deadline
            .is_some_and(|deadline| now >= deadline || self.peers.iter().all(|peer| peer.is_closed))
    }

    /// Reports the failure and exits, because the rank's thread is still computing and has not observed it.
    fn abort_process(&mut self) -> ! {
        let Some(failure) = lock(&self.shared.failure).clone() else {
            std::process::exit(RankFailure::GONE.into())
        };
        if (self.abort_policy.before_exit)(&failure) {
            print_error(&RankFailure { rank: self.shared.rank_id(failure.rank), ..failure.clone() });
        }
        match EVICTION_HANDLER.get() {
            Some(handler) if is_eviction_of(&failure, self.shared.rank) => handler(),
            _ => std::process::exit(failure.status.into()),
        }
    }
}

/// Truncates the statuses so that the progress of all ranks fits in one heartbeat.
fn truncate_statuses(ranks: &[Option<RankProgress>]) -> Vec<RankProgress> {
    let mut detailed = 0..MAX_RELAYED_DETAILS;
    let shorten = |progress: &RankProgress| match progress.doing == Activity::Works
        && !progress.details().is_empty()
        && detailed.next().is_some()
    {
        true => progress.clone(),
        false => {
            RankProgress { held: truncate(progress.summary(), MAX_RELAYED_STATUS_BYTES).into(), ..*progress }
        }
    };
    ranks.iter().flatten().map(shorten).collect()
}
