//! The in-memory transport for threads of one process. Frames are passed by pointer.
//!
//! Before it sleeps, a waiting rank *spins*: it busy-polls its mailbox. A spin normally takes less time than
//! waking a sleeping thread. If each rank has its own core, the rank spins for longer, about 1.5 times the
//! wake-up latency.

use super::spin::{SpinPolicy, cores_per_rank};
use super::{Link, Locality, SharedServices};
use crate::time::Clock;
use crate::wire::Frame;
use crate::{Activity, Error, RankFailure, RankProgress, Result, Time};
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use dunlin_os::sync::lock;
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// An item in a rank's mailbox.
enum MailboxItem {
    Frame(Frame),
    /// A rank has failed; see [`Hub::failure`].
    Failure,
}

/// The progress that a rank shares with the other ranks.
#[derive(Default)]
#[repr(align(64))] // Written by one rank and rarely read by the others.
struct SharedProgress {
    status: Mutex<String>,
    progress: AtomicU64,
    /// When the rank last made progress, in nanoseconds.
    last_progress_nanos: AtomicU64,
    is_waiting: AtomicBool,
    has_ended: AtomicBool,
}

impl SharedProgress {
    fn snapshot(&self, rank: usize) -> RankProgress {
        let activity = match (self.has_ended.load(Relaxed), self.is_waiting.load(Relaxed)) {
            (true, _) => Activity::Ended,
            (false, true) => Activity::Waits,
            (false, false) => Activity::Works,
        };
        let last_status = lock(&self.status).clone();
        let last_progress = Time(self.last_progress_nanos.load(Relaxed));
        RankProgress {
            rank,
            doing: activity,
            progress: self.progress.load(Relaxed),
            moved_at: last_progress,
            held: last_status,
        }
    }
}

/// The state shared by the ranks of one process.
pub struct Hub {
    clock: Clock,
    mailboxes: Vec<Sender<MailboxItem>>,
    services: SharedServices,
    ranks: Vec<SharedProgress>,
    failure: Mutex<Option<RankFailure>>,
}

impl Hub {
    /// Creates the shared state and the links of `ranks` threads, in rank order.
    pub fn links(ranks: usize) -> (Arc<Hub>, Vec<MemoryLink>) {
        let (mailboxes, receivers): (Vec<_>, Vec<_>) = (0..ranks).map(|_| unbounded()).unzip();
        let hub = Arc::new(Hub {
            clock: Clock::start(),
            mailboxes,
            services: Arc::new((0..ranks).map(|_| Mutex::new(None)).collect()),
            ranks: (0..ranks).map(|_| SharedProgress::default()).collect(),
            failure: Mutex::new(None),
        });
        let should_busy_poll = cores_per_rank(ranks) > 0;
        let spin = || SpinPolicy::new(should_busy_poll, LONG_SPIN, PREEMPTION_BACKOFF);
        let link = |(rank, inbox)| MemoryLink { rank, hub: hub.clone(), inbox, spin: spin() };
        let links = receivers.into_iter().enumerate().map(link).collect();
        (hub, links)
    }

    /// Records the failure of `rank` if it is the first, and wakes all ranks.
    pub fn record_failure(&self, rank: usize, cause: String, status: u8) {
        let last_status = lock(&self.ranks[rank].status).clone();
        lock(&self.failure).get_or_insert(RankFailure { rank, cause, held: last_status, status });
        for mailbox in &self.mailboxes {
            let _ = mailbox.send(MailboxItem::Failure); // Fails only if that rank has finished.
        }
    }

    fn check(&self) -> Result<()> {
        match &*lock(&self.failure) {
            Some(failure) => Err(Error::Lost(failure.clone())),
            None => Ok(()),
        }
    }
}

/// One thread's link to the [`Hub`].
pub struct MemoryLink {
    rank: usize,
    hub: Arc<Hub>,
    inbox: Receiver<MailboxItem>,
    spin: SpinPolicy,
}

/// The result of polling: `Break` with a frame, `Break(None)` at the deadline, or `Continue` if nothing has
/// arrived yet.
type PollOutcome = ControlFlow<Option<Frame>>;

/// Number of times a waiting rank polls its mailbox before it sleeps. This takes about 10 µs, less than a
/// wake-up.
const MIN_SPIN_POLLS: usize = 200;
/// How long a rank with its own core keeps spinning. A wake-up takes about 50 µs.
const LONG_SPIN: Duration = Duration::from_micros(80);
/// The minimum and maximum number of waits that skip the [`LONG_SPIN`] after the OS has preempted this
/// thread.
const PREEMPTION_BACKOFF: (u32, u32) = (20, 2_000);

impl MemoryLink {
    fn shared_progress(&self) -> &SharedProgress {
        &self.hub.ranks[self.rank]
    }

    fn record_progress(&self) {
        self.shared_progress().progress.fetch_add(1, Relaxed);
        self.shared_progress().last_progress_nanos.store(self.hub.clock.now().0, Relaxed);
    }

    fn await_frame(&mut self, deadline: Time) -> Result<Option<Frame>> {
        if let Break(received) = self.spin_for_frame(deadline)? {
            return Ok(received);
        }
        self.shared_progress().is_waiting.store(true, Relaxed);
        loop {
            let remaining = deadline.since(self.hub.clock.now());
            match self.inbox.recv_timeout(remaining) {
                Ok(item) => match self.frame_or_failure(item)? {
                    None => continue,
                    received => return Ok(received),
                },
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
                    self.hub.check()?;
                    return Ok(None);
                }
            }
        }
    }

    /// Polls the mailbox without sleeping, for as long as the spinning policy allows.
    fn spin_for_frame(&mut self, deadline: Time) -> Result<PollOutcome> {
        for _ in 0..MIN_SPIN_POLLS {
            if let Break(received) = self.poll_once(deadline)? {
                return Ok(Break(received));
            }
        }
        let Some(budget) = self.spin.budget() else { return Ok(Continue(())) };
        let mut last_poll = self.hub.clock.now();
        let (spin_deadline, mut longest_gap) = (last_poll + budget, Duration::ZERO);
        loop {
            let outcome = self.poll_once(deadline)?;
            let now = self.hub.clock.now();
            longest_gap = longest_gap.max(now.since(last_poll));
            last_poll = now;
            if outcome.is_break() || now >= spin_deadline {
                self.spin.record_spin(outcome.is_break(), longest_gap);
                return Ok(outcome);
            }
        }
    }

    /// Polls the mailbox once.
    fn poll_once(&self, deadline: Time) -> Result<PollOutcome> {
        let received = match self.inbox.try_recv() {
            Ok(item) => self.frame_or_failure(item)?,
            Err(_) if self.hub.clock.now() >= deadline => return Ok(Break(None)),
            Err(_) => None,
        };
        if received.is_none() {
            std::hint::spin_loop();
        }
        Ok(received.map_or(Continue(()), |frame| Break(Some(frame))))
    }

    fn frame_or_failure(&self, item: MailboxItem) -> Result<Option<Frame>> {
        match item {
            MailboxItem::Frame(frame) => Ok(Some(frame)),
            MailboxItem::Failure => self.hub.check().map(|()| None),
        }
    }
}

impl Link for MemoryLink {
    fn send(&mut self, frame: Frame) -> Result<()> {
        self.record_progress();
        if self.hub.mailboxes[usize::from(frame.to)].send(MailboxItem::Frame(frame)).is_err() {
            self.hub.check()?; // If no rank has failed, the receiver finished normally and does not need the frame.
        }
        Ok(())
    }

    fn receive(&mut self, deadline: Time) -> Result<Option<Frame>> {
        let received = self.await_frame(deadline);
        self.shared_progress().is_waiting.store(false, Relaxed);
        if let Ok(Some(_)) = &received {
            self.record_progress();
        }
        received
    }

    fn now(&self) -> Time {
        self.hub.clock.now()
    }

    fn describe(&mut self, text: &str) {
        self.record_progress();
        let mut status = lock(&self.shared_progress().status);
        status.clear();
        status.push_str(text);
    }

    fn standings(&self) -> Vec<RankProgress> {
        let others = self.hub.ranks.iter().enumerate().filter(|(rank, _)| *rank != self.rank);
        others.map(|(rank, shared_progress)| shared_progress.snapshot(rank)).collect()
    }

    fn finish(&mut self) -> Result<()> {
        self.shared_progress().has_ended.store(true, Relaxed);
        Ok(())
    }

    fn services(&self) -> Option<&SharedServices> {
        Some(&self.hub.services)
    }

    fn place(&self) -> Locality {
        Locality::Threads
    }
}
