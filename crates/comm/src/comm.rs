//! [`Comm`], a rank's communicator. The code of a rank blocks only in the methods of this type, so the
//! simulator can run that code unchanged.
//!
//! A communicator has a fixed set of ranks. A membership change creates a new one, so messages from an
//! earlier membership can never arrive.

mod timeouts;

use crate::link::{Link, Locality};
use crate::message::{Channel, Message, Outbox, Service};
use crate::progress::WARN_AFTER;
use crate::wire::{Frame, Kind};
use crate::{Buffer, Error, RankFailure, Result, Time};
use dunlin_os::sync::lock;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
pub use timeouts::{DEFAULT_STALL_TIMEOUT, Waits, Warn};

/// A rank's communicator: its rank, the cluster size, and all send and receive operations.
pub struct Comm {
    link: Box<dyn Link>,
    rank: usize,
    size: usize,
    inbox: BTreeMap<Channel, VecDeque<Message>>,
    service: Option<Box<dyn Service>>,
    /// The sequence number of the last frame sent to each rank.
    sent_sequences: Vec<u64>,
    /// The sequence number of the last frame received from each rank.
    received_sequences: Vec<u64>,
    counters: Counters,
    /// The ranks that take part in collectives, in ascending order.
    members: Vec<usize>,
    /// The index of this rank in `members`.
    member_index: usize,
    /// The buffers of the latest large all-reduce. New ones would cause page faults.
    pub(crate) chunk_buffers: Vec<Arc<Buffer>>,
    /// Whether this host has two cores for each of its ranks.
    pub(crate) has_spare_core: bool,
    /// Timeout and warning settings.
    pub waits: Waits,
    /// How long a wait lasts before it triggers a warning.
    warn_after: Duration,
    /// Keeps this rank's listener open for the lifetime of the communicator.
    _listener: Option<Box<dyn Send>>,
}

/// Communication statistics of one rank.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Framed bytes sent over connections.
    pub bytes_sent: u64,
    /// Duplicate frames dropped after a reconnect.
    pub duplicates: u64,
    /// Nanoseconds spent waiting in [`Comm::recv`].
    pub waited_nanos: u64,
}

impl Comm {
    /// Creates the communicator of `rank` in a cluster of `size` ranks.
    pub(crate) fn new(link: Box<dyn Link>, rank: usize, size: usize) -> Comm {
        Comm {
            link,
            rank,
            size,
            inbox: BTreeMap::new(),
            service: None,
            sent_sequences: vec![0; size],
            received_sequences: vec![0; size],
            counters: Counters::default(),
            members: (0..size).collect(),
            member_index: rank,
            chunk_buffers: Vec::new(),
            has_spare_core: false,
            waits: Waits::default(),
            warn_after: WARN_AFTER,
            _listener: None,
        }
    }

    /// Keeps `listener` alive until the communicator is dropped.
    pub(crate) fn with_listener(self, listener: Box<dyn Send>) -> Comm {
        Comm { _listener: Some(listener), ..self }
    }

    /// Returns the zero-based rank of this communicator.
    pub fn rank(&self) -> usize {
        self.rank
    }

    /// Returns the number of ranks.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Returns the ranks that take part in collectives. By default, all do.
    pub(crate) fn members(&self) -> &[usize] {
        &self.members
    }

    /// Returns the index of this rank in [`Comm::members`].
    pub(crate) fn member_index(&self) -> usize {
        self.member_index
    }

    /// Restricts collectives to the first `members` ranks. The remaining ranks act as servers.
    pub fn limit_collectives(&mut self, members: usize) {
        self.members.truncate(members);
    }

    /// Runs `work` with collectives restricted to the subgroup `ranks`, whose first rank is leaf 0. Disjoint
    /// subgroups may do this concurrently.
    ///
    /// # Errors
    /// Returns [`Error::Body`] if `ranks` is not ascending or does not contain this rank, or the error of
    /// `work`.
    ///
    /// # Examples
    /// ```
    /// use dunlin_comm::{Cluster, collective::Op};
    /// let sums = Cluster::Threads(4).run_closure(|comm| {
    ///     let half = if comm.rank() < 2 { [0, 1] } else { [2, 3] };
    ///     let mut sum = [comm.rank() as u64];
    ///     comm.with_subgroup(&half, |comm| comm.all_reduce(&mut sum, Op::Sum))?;
    ///     Ok(sum[0])
    /// });
    /// assert_eq!(sums.unwrap(), [1, 1, 5, 5]);
    /// ```
    pub fn with_subgroup<T>(
        &mut self,
        ranks: &[usize],
        work: impl FnOnce(&mut Comm) -> Result<T>,
    ) -> Result<T> {
        let is_ascending = ranks.is_sorted_by(|left, right| left < right);
        let member_index = ranks.iter().position(|rank| *rank == self.rank);
        let (Some(member_index), true) =
            (member_index, is_ascending && ranks.iter().all(|rank| *rank < self.size))
        else {
            let (rank, size) = (self.rank, self.size);
            let text = format!(
                "invalid group {ranks:?} on rank {rank} of {size}: it must be ascending and contain \
                 this rank"
            );
            return Err(Error::Body(text));
        };
        let previous = (
            std::mem::replace(&mut self.members, ranks.to_vec()),
            std::mem::replace(&mut self.member_index, member_index),
        );
        let result = work(self);
        (self.members, self.member_index) = previous;
        result
    }

    /// Returns the current time on this rank.
    pub fn now(&self) -> Time {
        self.link.now()
    }

    /// Returns whether the ranks share a process, a host or only a network.
    pub fn locality(&self) -> Locality {
        self.link.place()
    }

    /// Sleeps for `duration`, to imitate a slow machine. In the simulator, this advances the rank's virtual
    /// time instead, which is how callers account for computation. A simulated rank's service does not reply
    /// during the pause.
    pub fn pause(&mut self, duration: Duration) {
        match self.locality() {
            Locality::Simulator => self.link.compute(duration),
            _ => crate::time::sleep(duration),
        }
    }

    /// Sets this rank's status, which appears in failure and timeout messages. Counts as progress.
    pub fn set_status(&mut self, status: &str) {
        self.link.describe(status);
    }

    /// Returns the communication statistics so far.
    pub fn counters(&self) -> Counters {
        Counters { bytes_sent: self.link.bytes_sent(), ..self.counters }
    }

    /// Installs the [`Service`] (request handler) that receives the messages on [`Channel::SERVICE`] on this
    /// rank. `make_service` receives the previous service, if any, and may wrap it.
    pub fn install(&mut self, make_service: impl FnOnce(Option<Box<dyn Service>>) -> Box<dyn Service>) {
        match self.link.services() {
            Some(services) => {
                let mut slot = lock(&services[self.rank]);
                *slot = Some(make_service(slot.take()));
            }
            None => {
                let mut make_service = Some(make_service);
                let mut make_service_once = |previous| match make_service.take() {
                    Some(make_service) => make_service(previous),
                    None => unreachable!("a link installs a service once"),
                };
                if !self.link.install(&mut make_service_once) {
                    self.service = Some(make_service_once(self.service.take()));
                }
            }
        }
    }

    /// Sends `message` to rank `to`, which may be this rank. Never blocks.
    ///
    /// # Errors
    /// Returns [`Error::Lost`] if a rank is known to have failed.
    pub fn send(&mut self, to: usize, channel: Channel, mut message: Message) -> Result<()> {
        // If the service runs on other threads, its messages to this rank come through the link. Messages to
        // self then take the same path to preserve their order.
        if to == self.rank && !self.link.serves() {
            message.from = self.rank;
            return self.deliver(channel, message);
        }
        self.sent_sequences[to] += 1;
        self.link.send(Frame {
            kind: Kind::Data,
            from: self.rank as u16,
            to: to as u16,
            channel: channel.0,
            rest: 0,
            sequence: self.sent_sequences[to],
            head: message.head,
            body: message.body,
        })
    }

    /// Sends `message` to the service of rank `to`. With shared memory, the service is called directly.
    ///
    /// # Errors
    /// Returns the errors of [`Comm::send`] and, for a direct call, those of the service.
    pub fn call(&mut self, to: usize, mut message: Message) -> Result<()> {
        message.from = self.rank;
        let Some(services) = self.link.services().cloned() else {
            return self.send(to, Channel::SERVICE, message);
        };
        let mut slot = lock(&services[to]);
        let Some(service) = slot.as_mut() else {
            drop(slot); // The service is not installed yet, so rank `to` handles the message when it next polls.
            return self.send(to, Channel::SERVICE, message);
        };
        let mut outbox = Outbox::new();
        service.handle(message, &mut outbox)?;
        outbox.into_iter().try_for_each(|(to, channel, message)| self.send(to, channel, message))
    }

    /// Receives all pending messages and lets the service handle its requests. Never blocks.
    ///
    /// # Errors
    /// Returns [`Error::Lost`] if a rank has failed.
    pub fn poll(&mut self) -> Result<()> {
        while let Some(frame) = self.link.receive(Time(0))? {
            self.accept(frame)?;
        }
        Ok(())
    }

    /// Receives the next message on `channel`, from rank `from` if given. `what` names the awaited message in
    /// errors and warnings.
    ///
    /// # Blocking
    /// Blocks until the message arrives. The rank's service keeps handling requests meanwhile.
    ///
    /// # Errors
    /// Returns [`Error::Lost`] as soon as any rank fails. Returns [`Error::Timeout`] if rank `from` makes no
    /// progress for the stall timeout. If that rank is itself waiting, or `from` is `None`, progress on any
    /// other rank counts. If the cluster can recover without the stalled rank, that rank is evicted instead, and
    /// the error is [`Error::Lost`].
    pub fn recv(&mut self, channel: Channel, from: Option<usize>, what: &str) -> Result<Message> {
        let start = self.now();
        // Tracking the progress of peers has a cost, so wait without it first and turn it on only if that
        // wait expires.
        let stall_timeout = self.waits.stall_timeout;
        let short_wait = if self.locality() == Locality::Simulator {
            stall_timeout
        } else {
            stall_timeout.min(self.warn_after) / 2
        };
        if let Some(message) = self.recv_deadline(channel, from, start + short_wait)? {
            return Ok(message);
        }
        self.link.watch(true);
        let outcome = self.recv_long(channel, from, what, start);
        self.link.watch(false);
        outcome
    }

    /// Receives like [`Comm::recv`], but returns `None` once `deadline` has passed. With a deadline in the
    /// past, it returns only a message that has already arrived.
    ///
    /// # Errors
    /// Returns [`Error::Lost`] as soon as any rank fails.
    pub fn recv_deadline(
        &mut self,
        channel: Channel,
        from: Option<usize>,
        deadline: Time,
    ) -> Result<Option<Message>> {
        if let Some(message) = self.take_from_inbox(channel, from) {
            return Ok(Some(message));
        }
        let start = self.now();
        // A rank with a service must receive from all peers, because any of them may send it a request.
        let only_peer = from.filter(|from| self.service.is_none() && *from != self.rank);
        let received = loop {
            let frame = match only_peer {
                Some(from) => self.link.receive_from(from, deadline)?,
                None => self.link.receive(deadline)?,
            };
            match frame {
                Some(frame) => {
                    self.accept(frame)?;
                    if let Some(message) = self.take_from_inbox(channel, from) {
                        break Some(message);
                    }
                }
                None if self.now() >= deadline => break None,
                None => {}
            }
        };
        self.counters.waited_nanos += self.now().since(start).as_nanos() as u64;
        Ok(received)
    }

    /// Cleanly shuts down a communicator created by [`Hosts::open`](crate::Hosts::open).
    ///
    /// # Blocking
    /// Blocks until all other ranks close theirs.
    ///
    /// # Errors
    /// Returns [`Error::Lost`] if a rank fails before all messages are sent.
    pub fn close(mut self) -> Result<()> {
        self.finish()
    }

    /// Ends the cluster in order to admit [joining workers](crate::Hosts::has_pending_join). The next
    /// operation on every other rank fails with the status [`RankFailure::JOINING`], and all ranks then
    /// reopen the cluster.
    pub fn restart_for_join(mut self) {
        self.link.end("restarting to admit joining workers", RankFailure::JOINING);
    }

    /// Flushes queued messages and shuts down cleanly.
    ///
    /// # Errors
    /// Returns an error if a rank fails before all messages are sent.
    pub(crate) fn finish(&mut self) -> Result<()> {
        self.link.finish()
    }

    fn accept(&mut self, frame: Frame) -> Result<()> {
        let from = usize::from(frame.from);
        if from >= self.size || usize::from(frame.to) != self.rank {
            return Err(Error::BadFrame(format!(
                "unexpected route from rank {from} to rank {} in a cluster of {} ranks",
                frame.to, self.size
            )));
        }
        if frame.sequence == 0 && self.link.serves() {
            return self
                .deliver(Channel(frame.channel), Message { from, head: frame.head, body: frame.body });
        }
        if frame.sequence <= self.received_sequences[from] {
            self.counters.duplicates += 1;
            return Ok(());
        }
        if frame.sequence != self.received_sequences[from] + 1 {
            return Err(Error::BadMessage {
                from,
                what: format!(
                    "frames are missing: received frame {} after frame {}",
                    frame.sequence, self.received_sequences[from]
                ),
            });
        }
        self.received_sequences[from] = frame.sequence;
        self.deliver(Channel(frame.channel), Message { from, head: frame.head, body: frame.body })
    }

    fn deliver(&mut self, channel: Channel, message: Message) -> Result<()> {
        if channel != Channel::SERVICE {
            self.inbox.entry(channel).or_default().push_back(message);
            return Ok(());
        }
        let mut outbox = Outbox::new();
        match self.link.services().cloned() {
            Some(services) => {
                let mut slot = lock(&services[self.rank]);
                let Some(service) = slot.as_mut() else { return Err(no_service(&message)) };
                service.handle(message, &mut outbox)?;
                outbox.into_iter().try_for_each(|(to, channel, message)| self.send(to, channel, message))
            }
            None => {
                let Some(service) = self.service.as_mut() else { return Err(no_service(&message)) };
                service.handle(message, &mut outbox)?;
                outbox.into_iter().try_for_each(|(to, channel, message)| self.send(to, channel, message))
            }
        }
    }

    fn take_from_inbox(&mut self, channel: Channel, from: Option<usize>) -> Option<Message> {
        let queue = self.inbox.get_mut(&channel)?;
        match from {
            None => queue.pop_front(),
            Some(rank) => {
                queue.iter().position(|message| message.from == rank).and_then(|index| queue.remove(index))
            }
        }
    }
}

fn no_service(message: &Message) -> Error {
    message
        .bad("received a service request, but no service is installed; install it before the first barrier")
}
