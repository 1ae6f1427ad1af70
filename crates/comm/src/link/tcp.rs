//! The TCP transport: a full mesh with one connection per pair of ranks.
//!
//! A waiting rank drives all of its connections in both directions. A send writes what the socket accepts and
//! queues the rest, and a wait keeps writing while it reads. Two ranks that send each other more than the
//! socket buffers hold therefore cannot deadlock. The rank's own thread does this I/O, because a thread in
//! between would double the round-trip time. While the rank computes, `io_thread` takes over.
//!
//! A wait first spins (busy-polls) for some microseconds, which is cheaper than sleeping and being woken. It
//! spins only if all ranks are on one host and each has its own core, because a reply over a network takes
//! too long and a shared core has other work to do. A wait for a single connection then blocks in a read for
//! a few milliseconds, and only afterwards polls all connections. A fast round trip thus costs each side one
//! write and one read, as with plain blocking sockets.

mod io_thread;
mod mesh;

use super::spin::SpinPolicy;
use super::{Link, Locality};
use crate::connection::{Connection, READ_TIMEOUT};
use crate::failure_detector::HeartbeatThread;
use crate::message::Service;
use crate::time::Clock;
use crate::wire::Frame;
use crate::{RankProgress, Result, Time};
use io_thread::SharedMesh;
use mesh::Mesh;
use std::time::Duration;

/// How long a wait spins before it sleeps, if spinning is allowed.
const SPIN_BUDGET: Duration = Duration::from_micros(60);
/// The minimum and maximum number of waits that skip spinning after the OS has preempted this thread. The
/// numbers are large because one preemption takes as long as a hundred round trips.
const PREEMPTION_BACKOFF: (u32, u32) = (200, 20_000);

/// One process's link to the TCP mesh.
pub struct TcpLink {
    detector: HeartbeatThread,
    clock: Clock,
    spin: SpinPolicy,
    is_single_host: bool,
    /// Dropped last, so that the connections stay open until the failure detector has closed.
    mesh: SharedMesh,
}

impl TcpLink {
    /// Creates the link of `rank` from its `connections` to all other ranks and its failure detector. Set
    /// `should_busy_poll` if every rank on this host has its own core.
    ///
    /// # Errors
    /// Returns [`crate::Error::Io`] if the I/O thread cannot be started.
    pub(crate) fn new(
        rank: usize,
        connections: Vec<(usize, Connection)>,
        detector: HeartbeatThread,
        should_busy_poll: bool,
    ) -> Result<TcpLink> {
        let is_single_host = connections.iter().all(|(_, connection)| connection.is_same_host());
        let clock = detector.shared.clock();
        let mesh = SharedMesh::start(Mesh::new(rank, connections, detector.shared.clone()))?;
        let spin = SpinPolicy::new(should_busy_poll && is_single_host, SPIN_BUDGET, PREEMPTION_BACKOFF);
        Ok(TcpLink { mesh, detector, clock, spin, is_single_host })
    }

    /// Receives the next frame, prioritizing rank `from` if given.
    fn receive_any(&mut self, from: Option<usize>, deadline: Time) -> Result<Option<Frame>> {
        let TcpLink { mesh, detector, clock, spin, .. } = self;
        let received = mesh.with_lock(|mesh| {
            let from = from.filter(|_| !mesh.has_service()); // A rank with a service must receive requests from all peers.
            if mesh.ready.is_empty() {
                detector.shared.set_waiting(true);
            }
            FrameWait { mesh, detector, clock, spin }.next_frame(from, deadline)
        });
        detector.shared.set_waiting(false);
        if let Ok(Some(_)) = &received {
            detector.shared.record_progress();
        }
        received
    }
}

/// A wait in progress. The rank's thread holds the mesh lock throughout.
struct FrameWait<'a> {
    mesh: &'a mut Mesh,
    detector: &'a HeartbeatThread,
    clock: &'a Clock,
    spin: &'a mut SpinPolicy,
}

impl FrameWait<'_> {
    fn next_frame(&mut self, from: Option<usize>, deadline: Time) -> Result<Option<Frame>> {
        let mut may_sleep_in_read = true;
        loop {
            self.detector.shared.check()?;
            self.mesh.check()?;
            if let Some(frame) = self.mesh.ready.pop_front() {
                return Ok(Some(frame));
            }
            let now = self.clock.now();
            if now >= deadline {
                while self.mesh.poll() && self.mesh.ready.is_empty() {}
                self.mesh.check()?;
                return Ok(self.mesh.ready.pop_front());
            }
            if self.spin(deadline) {
                continue;
            }
            // Block in a read at most once per wait. A failure cannot interrupt that read, and the system
            // call that it saves matters only for short waits.
            let has_time = deadline.since(now) > 4 * READ_TIMEOUT;
            let blocking_peer =
                if may_sleep_in_read && has_time { self.mesh.blocking_peer(from) } else { None };
            may_sleep_in_read = false;
            match blocking_peer {
                Some(index) => self.mesh.read_blocking(index),
                None => drop(self.mesh.wait(deadline.since(now), Some(&self.detector.waker))),
            }
        }
    }

    /// Spins until a frame arrives or the budget is spent. Returns whether a frame is ready.
    fn spin(&mut self, deadline: Time) -> bool {
        let Some(budget) = self.spin.budget() else { return false };
        let mut last_poll = self.clock.now();
        let mut spin_deadline = (last_poll + budget).min(deadline);
        let mut longest_gap = Duration::ZERO;
        while self.mesh.ready.is_empty() && last_poll < spin_deadline && self.detector.shared.check().is_ok()
        {
            let is_active = self.mesh.poll();
            let now = self.clock.now();
            // Record the gap even if a frame arrived, since preemption may have delayed it.
            longest_gap = longest_gap.max(now.since(last_poll));
            if is_active {
                spin_deadline = (now + budget).min(deadline);
            } else {
                std::thread::yield_now(); // The peer may be running on this core.
            }
            last_poll = now;
        }
        self.spin.record_spin(!self.mesh.ready.is_empty(), longest_gap);
        !self.mesh.ready.is_empty()
    }
}

impl Link for TcpLink {
    fn send(&mut self, frame: Frame) -> Result<()> {
        self.detector.shared.check()?;
        self.detector.shared.record_progress();
        self.mesh.with_lock(|mesh| mesh.push(frame))
    }

    fn receive(&mut self, deadline: Time) -> Result<Option<Frame>> {
        self.receive_any(None, deadline)
    }

    fn receive_from(&mut self, from: usize, deadline: Time) -> Result<Option<Frame>> {
        self.receive_any(Some(from), deadline)
    }

    fn now(&self) -> Time {
        self.clock.now()
    }

    fn describe(&mut self, status: &str) {
        self.detector.shared.record_progress();
        self.detector.shared.set_status(status);
    }

    fn end(&mut self, reason: &str, status: u8) {
        self.detector.shared.report_own_failure(reason.into(), status);
    }

    fn evict(&mut self, rank: usize, timeout: Duration) -> bool {
        self.detector.evict(rank, timeout)
    }

    fn set_busy_timeout(&mut self, timeout: Duration) {
        self.detector.shared.set_busy_timeout(timeout);
    }

    fn set_rank_ids(&mut self, ids: Vec<usize>) {
        self.detector.shared.set_rank_ids(ids);
    }

    fn rank_id(&self, rank: usize) -> usize {
        self.detector.shared.rank_id(rank)
    }

    fn watch(&mut self, enabled: bool) {
        self.detector.shared.watch_peer_progress(enabled);
    }

    fn standings(&self) -> Vec<RankProgress> {
        self.detector.shared.peer_progress()
    }

    fn place(&self) -> Locality {
        if self.is_single_host { Locality::Host } else { Locality::Network }
    }

    fn install(
        &mut self,
        make_service: &mut dyn FnMut(Option<Box<dyn Service>>) -> Box<dyn Service>,
    ) -> bool {
        self.mesh.with_lock(|mesh| mesh.install(make_service));
        true
    }

    fn serves(&self) -> bool {
        true
    }

    fn bytes_sent(&self) -> u64 {
        self.mesh.with_lock(|mesh| mesh.bytes_sent)
    }

    /// Shuts down the link after every peer has announced its own shutdown, so that no connection closes
    /// while data is still needed. Peers may take any amount of time as long as their heartbeats continue.
    fn finish(&mut self) -> Result<()> {
        self.detector.shared.set_waiting(true);
        self.mesh.with_lock(|mesh| -> Result<()> {
            mesh.send_goodbye()?;
            while !mesh.is_done() {
                self.detector.shared.check()?;
                mesh.wait(Duration::from_secs(1), Some(&self.detector.waker));
                mesh.ready.clear(); // Nothing will receive these frames.
            }
            Ok(())
        })?;
        self.detector.shared.check()?;
        self.detector.close(true);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;
    use crate::failure_detector::{AbortPolicy, HeartbeatTimeout};
    use crate::stream::Stream;
    use std::net::{TcpListener, TcpStream};

    /// Returns a connection to rank 0, and the socket at its other end.
    fn connect() -> (Vec<(usize, Connection)>, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (vec![(0, Connection::new(Stream::new(socket, None)).unwrap())], listener.accept().unwrap().0)
    }

    /// The control connection stays open, like one whose news the heartbeat thread has not yet read.
    #[test]
    fn finish_fails_if_a_peer_has_closed_without_a_goodbye() {
        let ((control, _peer_control), (data, peer_data)) = (connect(), connect());
        let (timeout, policy) =
            (HeartbeatTimeout(Duration::from_secs(60)), AbortPolicy::new(true, |_| false));
        let detector = HeartbeatThread::start((1, 2), control, timeout, policy).unwrap();
        let mut link = TcpLink::new(1, data, detector, false).unwrap();
        drop(peer_data);
        let Err(Error::Lost(failure)) = link.finish() else { panic!("expected a rank failure") };
        assert_eq!((failure.rank, failure.cause.as_str()), (0, "its connection closed"));
    }
}
