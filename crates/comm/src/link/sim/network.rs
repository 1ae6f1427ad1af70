//! The network model: network interface cards (NICs), links, and the events that deliver a frame.
//!
//! ```text
//! Submit ──▶ the sender's NIC (FIFO) ──latency──▶ Arrive (first byte)
//!        ──▶ the receiver's NIC (FIFO) ──▶ Deliver (last byte)
//! ```
//!
//! Bytes flow through both NICs concurrently, so an uncontended frame takes latency + bytes / bandwidth.

use super::config::{Network, SimConfig, nanos};
use super::faults::Fault;
use super::random::{Purpose, Rng, mix};
use crate::wire::Frame;
use crate::{RankFailure, Time};
use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::time::Duration;

/// The source and destination ranks of a link.
pub(super) type LinkId = (usize, usize);

/// A simulation event. `connection` is the index of a link's connection, which increases with each reconnect,
/// so that events of a broken connection can be ignored.
#[derive(Debug)]
pub(super) enum Event {
    /// A frame enters its sender's NIC.
    Submit(Frame),
    /// The first byte of a link's next frame reaches the receiver's NIC.
    Arrive { link_id: LinkId, connection: u32 },
    /// The last byte of a link's oldest frame is received.
    Deliver { link_id: LinkId, connection: u32 },
    /// The fault at this index of [`SimConfig::faults`] begins.
    Fault(usize),
    /// Missed heartbeats reveal that the link between two ranks was cut.
    PartitionDetected { a: usize, b: usize },
    /// All ranks are notified of a failure.
    Announce(RankFailure),
}

impl Event {
    /// Identifies the event's source. Simultaneous events of one source keep their order; the seed orders
    /// those of different sources.
    fn source(&self) -> u64 {
        match self {
            Event::Submit(frame) => u64::from(frame.from),
            Event::Arrive { link_id, .. } => 1 << 40 | (link_id.0 as u64) << 20 | link_id.1 as u64,
            Event::Deliver { link_id, .. } => 2 << 40 | (link_id.0 as u64) << 20 | link_id.1 as u64,
            Event::Fault(index) => 3 << 40 | *index as u64,
            Event::PartitionDetected { a, b } => 5 << 40 | (*a as u64) << 20 | *b as u64,
            Event::Announce(failure) => 4 << 40 | failure.rank as u64,
        }
    }
}

struct QueuedEvent {
    /// The sort key: the time, a tie-breaker and the insertion order.
    key: (Time, u64, u64),
    event: Event,
}

impl PartialEq for QueuedEvent {
    fn eq(&self, other: &QueuedEvent) -> bool {
        self.key == other.key
    }
}
impl Eq for QueuedEvent {}
impl PartialOrd for QueuedEvent {
    fn partial_cmp(&self, other: &QueuedEvent) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for QueuedEvent {
    fn cmp(&self, other: &QueuedEvent) -> Ordering {
        self.key.cmp(&other.key)
    }
}

/// Pending events, earliest first.
pub(super) struct EventQueue {
    seed: u64,
    pushed_count: u64,
    heap: BinaryHeap<Reverse<QueuedEvent>>,
}

impl EventQueue {
    pub(super) fn new(seed: u64) -> EventQueue {
        EventQueue { seed, pushed_count: 0, heap: BinaryHeap::new() }
    }

    pub(super) fn push(&mut self, time: Time, event: Event) {
        self.pushed_count += 1;
        let key = (time, tie_breaker(self.seed, time, event.source()), self.pushed_count);
        self.heap.push(Reverse(QueuedEvent { key, event }));
    }

    pub(super) fn next_time(&self) -> Option<Time> {
        self.heap.peek().map(|Reverse(entry)| entry.key.0)
    }

    pub(super) fn pop(&mut self) -> Option<(Time, Event)> {
        self.heap.pop().map(|Reverse(entry)| (entry.key.0, entry.event))
    }
}

/// Returns a pseudorandom key that orders simultaneous events.
pub(super) fn tie_breaker(seed: u64, time: Time, source: u64) -> u64 {
    mix(seed ^ mix(time.0 ^ mix(source)))
}

/// How many delivered frames a link keeps, to send them again after a reconnect.
const REPLAY_WINDOW: usize = 3;

/// One direction between two ranks.
struct DirectedLink {
    rng: Rng,
    connection: u32,
    is_cut: bool,
    /// Arrival time of the latest frame's first byte. Later frames cannot overtake it.
    last_arrival: Time,
    /// The frames that were submitted but not yet delivered, oldest first. The first `arrived_count` of them
    /// have reached the receiver's NIC.
    in_flight: VecDeque<Frame>,
    arrived_count: usize,
    /// The most recently delivered frames, kept only if a reconnect is scheduled.
    delivered: Option<VecDeque<Frame>>,
}

/// All NICs and links.
pub(super) struct NetworkState {
    seed: u64,
    network: Network,
    send_idle_at: Vec<Time>,
    receive_idle_at: Vec<Time>,
    links: BTreeMap<LinkId, DirectedLink>,
    reconnect_links: Vec<LinkId>,
}

impl NetworkState {
    pub(super) fn new(config: &SimConfig) -> NetworkState {
        let reconnect_links = config.faults.iter().filter_map(|fault| match *fault {
            Fault::Reconnect { a, b, .. } => Some((a, b)),
            _ => None,
        });
        NetworkState {
            seed: config.seed,
            network: config.network,
            send_idle_at: vec![Time(0); config.ranks],
            receive_idle_at: vec![Time(0); config.ranks],
            links: BTreeMap::new(),
            reconnect_links: reconnect_links.collect(),
        }
    }

    fn link(&mut self, link_id: LinkId) -> &mut DirectedLink {
        let (seed, reconnect_links) = (self.seed, &self.reconnect_links);
        self.links.entry(link_id).or_insert_with(|| DirectedLink {
            rng: Rng::new(seed, Purpose::Link, link_id.0 << 20 | link_id.1),
            connection: 0,
            is_cut: false,
            last_arrival: Time(0),
            in_flight: VecDeque::new(),
            arrived_count: 0,
            delivered: (reconnect_links.contains(&link_id)
                || reconnect_links.contains(&(link_id.1, link_id.0)))
            .then(VecDeque::new),
        })
    }

    fn transmission_time(&self, bytes: usize) -> Duration {
        let seconds = bytes as f64 * 8.0 / self.network.bandwidth_bits_per_second;
        Duration::from_nanos(nanos(seconds))
    }

    /// Returns the latency between two NICs, without jitter.
    pub(super) fn latency(&self) -> Duration {
        Duration::from_nanos(nanos(self.network.latency_seconds))
    }

    /// Returns when all frames that `rank` has submitted will have left its NIC.
    pub(super) fn send_completion_time(&self, rank: usize) -> Time {
        self.send_idle_at[rank]
    }

    /// Queues a frame in its sender's NIC, delayed by `extra_delay`.
    pub(super) fn submit(&mut self, now: Time, frame: Frame, extra_delay: Duration, queue: &mut EventQueue) {
        let link_id = (usize::from(frame.from), usize::from(frame.to));
        let (transmission_time, network) = (self.transmission_time(frame.wire_bytes()), self.network);
        if self.link(link_id).is_cut {
            return;
        }
        let start = self.send_idle_at[link_id.0].max(now);
        self.send_idle_at[link_id.0] = start + transmission_time;
        let link = self.link(link_id);
        let latency = network.latency_seconds * (1.0 + network.jitter * link.rng.uniform());
        let first_byte = (start + Duration::from_nanos(nanos(latency)) + extra_delay).max(link.last_arrival);
        link.last_arrival = first_byte;
        link.in_flight.push_back(frame);
        queue.push(first_byte, Event::Arrive { link_id, connection: link.connection });
    }

    /// Handles the arrival of a frame's first byte.
    pub(super) fn arrive(&mut self, now: Time, link_id: LinkId, connection: u32, queue: &mut EventQueue) {
        let link = self.link(link_id);
        if link.connection != connection || link.is_cut {
            return;
        }
        let Some(bytes) = link.in_flight.get(link.arrived_count).map(Frame::wire_bytes) else { return };
        link.arrived_count += 1;
        let delivered_at = self.receive_idle_at[link_id.1].max(now) + self.transmission_time(bytes);
        self.receive_idle_at[link_id.1] = delivered_at;
        queue.push(delivered_at, Event::Deliver { link_id, connection });
    }

    /// Handles the arrival of a frame's last byte. Returns the frame, unless its connection has broken.
    pub(super) fn deliver(&mut self, link_id: LinkId, connection: u32) -> Option<Frame> {
        let link = self.link(link_id);
        if link.connection != connection || link.is_cut {
            return None;
        }
        let frame = link.in_flight.pop_front()?;
        link.arrived_count = link.arrived_count.saturating_sub(1);
        if let Some(delivered) = &mut link.delivered {
            delivered.push_back(frame.clone());
            if delivered.len() > REPLAY_WINDOW {
                delivered.pop_front();
            }
        }
        Some(frame)
    }

    /// Drops all current and future frames in this direction.
    pub(super) fn cut(&mut self, link_id: LinkId) {
        let link = self.link(link_id);
        link.is_cut = true;
        link.in_flight.clear();
    }

    /// Breaks and reopens the connection. After a handshake that takes one round trip, the link duplicates
    /// some delivered frames and resends the frames that were in flight. Returns the numbers of resent and
    /// duplicated frames.
    pub(super) fn reconnect(&mut self, now: Time, link_id: LinkId, queue: &mut EventQueue) -> (usize, usize) {
        let handshake = self.latency() * 2;
        let link = self.link(link_id);
        if link.is_cut {
            return (0, 0);
        }
        link.connection += 1;
        link.last_arrival = now + handshake;
        link.arrived_count = 0;
        let in_flight = std::mem::take(&mut link.in_flight);
        let delivered = link.delivered.clone().unwrap_or_default();
        let duplicated = if delivered.is_empty() { 0 } else { 1 + link.rng.below(delivered.len()) };
        let resent = in_flight.len();
        for frame in delivered.into_iter().rev().take(duplicated).rev().chain(in_flight) {
            self.submit(now, frame, Duration::ZERO, queue);
        }
        (resent, duplicated)
    }
}
