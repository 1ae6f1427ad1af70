//! The simulator's scheduler and shared state.
//!
//! Runs are reproducible because a rank runs (holds the *run permit*) only when no other rank or
//! event is earlier in virtual time. Its inbox then cannot depend on what other ranks do later. At equal
//! times, events come before ranks, and the seed breaks the remaining ties.

use super::config::SimConfig;
use super::faults::{Fault, HEARTBEAT_SECONDS, MISSED_HEARTBEATS};
use super::network::{Event, EventQueue, NetworkState, tie_breaker};
use crate::wire::Frame;
use crate::{Activity, Error, RankFailure, RankProgress, Result, Time};
use dunlin_math::checksum::update_checksum;
use std::collections::VecDeque;
use std::fmt::Write;
use std::hash::Hasher;
use std::time::Duration;
use twox_hash::XxHash3_64;

/// Ranks that only poll for this much virtual time are considered deadlocked.
const POLLING_LIMIT: Duration = Duration::from_secs(600);

/// Statistics and the transcript of a simulation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// The faults that took effect, in order.
    pub fired: Vec<Fault>,
    /// Frames that were lost with a connection and sent again.
    pub frames_resent: usize,
    /// Frames that were sent again although they had already arrived.
    pub frames_doubled: usize,
    /// Frames that were delivered, including duplicates.
    pub frames_delivered: u64,
    /// Number of context switches between ranks.
    pub hand_overs: u64,
    /// Virtual time when the last rank ended.
    pub end: Time,
    /// One line for each delivery and fault, in order, if [`SimConfig::record`] is set. A delivery is written
    /// as "time in ns, sender>receiver, channel, bytes on the wire, xxh3 of head and body".
    pub transcript: String,
}

/// Resolution of the progress history.
const HISTORY_RESOLUTION: Duration = Duration::from_millis(1);
/// Maximum length of the progress history.
const HISTORY_LENGTH: usize = 1024;

/// The scheduling state of a rank. A rank that is *parked* has yielded the run permit and waits for its next
/// turn.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RunState {
    /// The rank holds the run permit.
    Running,
    /// The rank resumes at `wake_at`, or when a frame is delivered unless it `ignores_frames`.
    Parked { wake_at: Time, ignores_frames: bool },
    /// The rank has returned.
    Ended,
}

struct RankState {
    state: RunState,
    /// The rank's virtual time when it last parked or ended.
    time: Time,
    inbox: VecDeque<Frame>,
    status: String,
    /// Number of frames sent, frames received and status updates.
    progress_count: u64,
    /// The recent times at which the rank made progress, oldest first, at least [`HISTORY_RESOLUTION`] apart.
    /// The latest time alone is not enough, because another rank that is behind in virtual time must see only
    /// the progress made up to its own time.
    progress_times: VecDeque<Time>,
    has_crashed: bool,
    is_hung: bool,
    deadlock: Option<String>,
}

impl RankState {
    fn record_progress(&mut self, time: Time) {
        self.progress_count += 1;
        if self.progress_times.back().is_none_or(|last| time.since(*last) >= HISTORY_RESOLUTION) {
            self.progress_times.push_back(time);
            if self.progress_times.len() > HISTORY_LENGTH {
                self.progress_times.pop_front();
            }
        }
    }

    /// Returns the progress of this rank as of `now`.
    fn progress_at(&self, rank: usize, now: Time) -> RankProgress {
        let activity = match self.state {
            RunState::Ended => Activity::Ended,
            RunState::Parked { .. } if self.time <= now => Activity::Waits,
            _ => Activity::Works, // A rank parked at a later time is still computing at `now`.
        };
        let last_progress =
            self.progress_times.iter().rev().find(|time| **time <= now).copied().unwrap_or_default();
        RankProgress {
            rank,
            doing: activity,
            progress: self.progress_count,
            moved_at: last_progress,
            held: self.status.clone(),
        }
    }
}

/// The state of a simulated cluster. Only the rank that holds the run permit modifies it.
pub(super) struct World {
    config: SimConfig,
    ranks: Vec<RankState>,
    network: NetworkState,
    queue: EventQueue,
    failure: Option<RankFailure>,
    running: Option<usize>,
    /// The latest time at which any rank did something other than poll.
    last_activity: Time,
    pub(super) report: Report,
}

impl World {
    pub(super) fn new(config: &SimConfig) -> World {
        let rank = || RankState {
            state: RunState::Parked { wake_at: Time(0), ignores_frames: true },
            time: Time(0),
            inbox: VecDeque::new(),
            status: String::new(),
            progress_count: 0,
            progress_times: VecDeque::new(),
            has_crashed: false,
            is_hung: false,
            deadlock: None,
        };
        let mut queue = EventQueue::new(config.seed);
        for (index, fault) in config.faults.iter().enumerate() {
            if !matches!(fault, Fault::Delay { .. }) {
                queue.push(fault.start_time(), Event::Fault(index));
            }
        }
        World {
            ranks: (0..config.ranks).map(|_| rank()).collect(),
            network: NetworkState::new(config),
            queue,
            failure: None,
            running: None,
            last_activity: Time(0),
            report: Report::default(),
            config: config.clone(),
        }
    }

    /// Queues a frame that its sender sends at `time`.
    pub(super) fn send(&mut self, time: Time, frame: Frame) -> Result<()> {
        self.check(usize::from(frame.from))?;
        self.ranks[usize::from(frame.from)].record_progress(time);
        self.queue.push(time, Event::Submit(frame));
        Ok(())
    }

    /// Removes the next frame from the inbox of `rank`.
    pub(super) fn take_frame(&mut self, rank: usize) -> Option<Frame> {
        let rank_state = &mut self.ranks[rank];
        let frame = rank_state.inbox.pop_front()?;
        rank_state.record_progress(rank_state.time);
        Some(frame)
    }

    /// Returns the time at which `rank` last got the run permit.
    pub(super) fn time(&self, rank: usize) -> Time {
        self.ranks[rank].time
    }

    /// Sets the status of `rank` at `time`.
    pub(super) fn set_status(&mut self, rank: usize, time: Time, status: &str) {
        let rank_state = &mut self.ranks[rank];
        rank_state.record_progress(time);
        rank_state.status.clear();
        rank_state.status.push_str(status);
    }

    /// Returns the progress of all ranks except `rank` as of `now`. Counters and statuses are the latest
    /// ones, even for a rank that has run ahead in virtual time.
    pub(super) fn peer_progress(&self, rank: usize, now: Time) -> Vec<RankProgress> {
        let others = self.ranks.iter().enumerate().filter(|(other, _)| *other != rank);
        others.map(|(other, rank_state)| rank_state.progress_at(other, now)).collect()
    }

    /// Returns when all frames that `rank` has submitted will have left its NIC.
    pub(super) fn send_completion_time(&self, rank: usize) -> Time {
        self.network.send_completion_time(rank)
    }

    /// Returns the first failure, once it has been detected.
    pub(super) fn failure(&self) -> Option<&RankFailure> {
        self.failure.as_ref()
    }

    /// Returns an error if `rank` must stop.
    pub(super) fn check(&self, rank: usize) -> Result<()> {
        let rank_state = &self.ranks[rank];
        if rank_state.has_crashed {
            return Err(Error::Lost(self.build_failure(rank, "it crashed".into())));
        }
        if let Some(description) = &rank_state.deadlock {
            let latest = self.ranks.iter().map(|rank| rank.time).max().unwrap_or_default();
            let seconds = latest.since(rank_state.time).as_secs_f64();
            return Err(Error::Timeout {
                whom: "any rank".into(),
                what: description.clone(),
                seconds,
                standing: String::new(),
            });
        }
        self.failure.as_ref().map_or(Ok(()), |failure| Err(Error::Lost(failure.clone())))
    }

    /// Suspends `rank` at `time` until `deadline`, or until a frame arrives unless `ignores_frames` is set.
    pub(super) fn park(&mut self, rank: usize, time: Time, deadline: Time, ignores_frames: bool) {
        let must_stop = self.failure.is_some() || self.ranks[rank].deadlock.is_some();
        let rank_state = &mut self.ranks[rank];
        rank_state.time = time;
        let is_ready =
            must_stop || rank_state.has_crashed || (!ignores_frames && !rank_state.inbox.is_empty());
        rank_state.state =
            RunState::Parked { wake_at: if is_ready { time } else { deadline.max(time) }, ignores_frames };
    }

    /// Records activity at `time`, so that polling ranks are not considered deadlocked.
    pub(super) fn record_activity(&mut self, time: Time) {
        self.last_activity = self.last_activity.max(time);
    }

    /// Marks `rank` as deadlocked if all ranks have only polled for too long.
    pub(super) fn check_polling_deadlock(&mut self, rank: usize, time: Time) {
        if time.since(self.last_activity) > POLLING_LIMIT && self.ranks[rank].deadlock.is_none() {
            let text =
                format!("all ranks have only been polling since {}", format_seconds(self.last_activity));
            self.ranks[rank].deadlock = Some(format!("{text}: {}", self.describe_ranks()));
        }
    }

    /// Records that `rank` returned at `time`. The other ranks are notified of a `failure` one latency later.
    pub(super) fn record_exit(&mut self, rank: usize, time: Time, failure: Option<String>) {
        self.ranks[rank].time = time;
        self.ranks[rank].state = RunState::Ended;
        self.report.end = self.report.end.max(time);
        if let Some(cause) = failure {
            let failure = self.build_failure(rank, cause);
            self.queue.push(time + self.network.latency(), Event::Announce(failure));
        }
    }

    /// Processes events until a rank is the earliest in virtual time, and returns that rank. Returns `None`
    /// once all ranks have ended.
    pub(super) fn schedule(&mut self) -> Option<usize> {
        loop {
            let (rank, wake_at) = self.next_parked_rank()?;
            if self.queue.next_time().is_some_and(|time| time <= wake_at) {
                if let Some((time, event)) = self.queue.pop() {
                    self.apply_event(time, event);
                }
            } else if wake_at == Time::NEVER {
                self.report_deadlock();
            } else {
                let rank_state = &mut self.ranks[rank];
                if wake_at > rank_state.time {
                    self.last_activity = self.last_activity.max(wake_at);
                }
                rank_state.time = wake_at;
                rank_state.state = RunState::Running;
                if self.running.replace(rank) != Some(rank) {
                    self.report.hand_overs += 1;
                }
                return Some(rank);
            }
        }
    }

    /// Returns the parked rank that resumes first. The seed breaks ties.
    fn next_parked_rank(&self) -> Option<(usize, Time)> {
        let mut next_rank: Option<(usize, Time)> = None;
        let order = |rank: usize, wake_at| tie_breaker(self.config.seed, wake_at, 5 << 40 | rank as u64);
        for (rank, state) in self.ranks.iter().map(|rank| rank.state).enumerate() {
            let RunState::Parked { wake_at, .. } = state else { continue };
            let is_earlier = next_rank.is_none_or(|(other, earliest)| {
                wake_at < earliest || (wake_at == earliest && order(rank, wake_at) < order(other, earliest))
            });
            if is_earlier {
                next_rank = Some((rank, wake_at));
            }
        }
        next_rank
    }

    /// Builds the failure report of `rank`, including its last status.
    fn build_failure(&self, rank: usize, cause: String) -> RankFailure {
        RankFailure { rank, cause, held: self.ranks[rank].status.clone(), status: RankFailure::GONE }
    }

    /// Wakes all waiting ranks with a deadlock error.
    fn report_deadlock(&mut self) {
        let text =
            format!("deadlock: all ranks are waiting and no frames are in flight: {}", self.describe_ranks());
        for rank in 0..self.ranks.len() {
            let rank_state = &mut self.ranks[rank];
            if let RunState::Parked { wake_at, .. } = &mut rank_state.state {
                *wake_at = rank_state.time;
                rank_state.deadlock = Some(text.clone());
            }
        }
    }

    /// Describes the state of each rank for error messages.
    fn describe_ranks(&self) -> String {
        const MAX_SHOWN: usize = 16;
        let line = |(index, rank): (usize, &RankState)| {
            let time = format_seconds(rank.time);
            let status = if rank.status.is_empty() { String::new() } else { format!(" ({})", rank.status) };
            match rank.state {
                RunState::Ended => format!("rank {index} ended at {time}"),
                RunState::Running => format!("rank {index} is running at {time}{status}"),
                RunState::Parked { .. } => format!("rank {index} has been waiting since {time}{status}"),
            }
        };
        let mut lines: Vec<String> = self.ranks.iter().enumerate().take(MAX_SHOWN).map(line).collect();
        if self.ranks.len() > MAX_SHOWN {
            lines.push(format!("and {} more", self.ranks.len() - MAX_SHOWN));
        }
        lines.join(", ")
    }

    /// Applies `event` at `now`. No rank or other event may be earlier.
    fn apply_event(&mut self, now: Time, event: Event) {
        match event {
            Event::Submit(frame) => self.submit(now, frame),
            Event::Arrive { link_id, connection } => {
                self.network.arrive(now, link_id, connection, &mut self.queue)
            }
            Event::Deliver { link_id, connection } => {
                if let Some(frame) = self.network.deliver(link_id, connection) {
                    self.deliver(now, frame);
                }
            }
            Event::Fault(index) => {
                let fault = self.config.faults[index].clone();
                if self.failure.is_none() && self.start_fault(now, &fault) {
                    self.record_fault(now, fault);
                }
            }
            Event::PartitionDetected { a, b } => {
                let has_ended = |rank: usize| self.ranks[rank].state == RunState::Ended;
                if !(has_ended(a) && has_ended(b)) {
                    self.announce(
                        now,
                        self.build_failure(a.max(b), format!("cut off from rank {}", a.min(b))),
                    );
                }
            }
            Event::Announce(failure) => self.announce(now, failure),
        }
    }

    /// Notifies all ranks of the failure, unless an earlier one was announced.
    fn announce(&mut self, now: Time, failure: RankFailure) {
        if self.failure.is_none() {
            self.failure = Some(failure);
            (0..self.ranks.len()).for_each(|rank| self.wake_rank(rank, now));
        }
    }

    fn submit(&mut self, now: Time, frame: Frame) {
        let (from, to) = (usize::from(frame.from), usize::from(frame.to));
        if self.ranks[from].has_crashed || self.ranks[from].is_hung {
            return;
        }
        let mut extra_delay = 0.0;
        for index in 0..self.config.faults.len() {
            let fault = &self.config.faults[index];
            let Fault::Delay { a, b, from: start, until, extra_seconds } = *fault else { continue };
            if ((a, b) == (from, to) || (b, a) == (from, to)) && (start..until).contains(&now) {
                extra_delay += extra_seconds;
                if !self.report.fired.contains(fault) {
                    self.record_fault(now, fault.clone());
                }
            }
        }
        self.network.submit(now, frame, Duration::from_secs_f64(extra_delay), &mut self.queue);
    }

    fn deliver(&mut self, now: Time, frame: Frame) {
        self.report.frames_delivered += 1;
        if self.config.record {
            let mut hasher = XxHash3_64::new();
            update_checksum(&mut hasher, &frame.head);
            update_checksum(&mut hasher, frame.body.bytes());
            let (bytes, checksum) = (frame.wire_bytes(), hasher.finish());
            let transcript = &mut self.report.transcript;
            let Frame { from, to, channel, .. } = frame;
            // Writing to a String cannot fail.
            let _ = writeln!(transcript, "{} {from}>{to} {channel} {bytes} {checksum:016x}", now.0);
        }
        self.record_activity(now);
        let receiver = &mut self.ranks[usize::from(frame.to)];
        receiver.inbox.push_back(frame);
        if let RunState::Parked { wake_at, ignores_frames: false } = &mut receiver.state
            && !receiver.is_hung
        {
            *wake_at = (*wake_at).min(receiver.time.max(now));
        }
    }

    /// Starts `fault`. Returns whether it had any effect.
    fn start_fault(&mut self, now: Time, fault: &Fault) -> bool {
        match *fault {
            Fault::Crash { rank, .. } => self.stop_rank(now, rank, true),
            Fault::Silence { rank, .. } => self.stop_rank(now, rank, false),
            Fault::Cut { a, b, .. } => {
                let is_connected = self.are_connected(a, b);
                if is_connected {
                    self.network.cut((a, b));
                    self.network.cut((b, a));
                    self.queue.push(now + heartbeat_timeout(), Event::PartitionDetected { a, b });
                }
                is_connected
            }
            Fault::Reconnect { a, b, .. } => {
                let is_connected = self.are_connected(a, b);
                for link_id in [(a, b), (b, a)].into_iter().filter(|_| is_connected) {
                    let (resent, duplicated) = self.network.reconnect(now, link_id, &mut self.queue);
                    self.report.frames_resent += resent;
                    self.report.frames_doubled += duplicated;
                }
                is_connected
            }
            Fault::Delay { .. } => false, // Delays are applied per frame in `submit`.
        }
    }

    /// Makes `rank` crash or hang. Returns false if it has already done so or has ended.
    fn stop_rank(&mut self, now: Time, rank: usize, crash: bool) -> bool {
        let rank_state = &mut self.ranks[rank];
        // A rank that ended at a later virtual time ran ahead of the fault, so the fault still applies.
        let has_ended = rank_state.state == RunState::Ended && rank_state.time <= now;
        if has_ended || rank_state.has_crashed || rank_state.is_hung {
            return false;
        }
        if crash {
            rank_state.has_crashed = true;
            self.wake_rank(rank, now);
            let failure = self.build_failure(rank, "it crashed".into());
            self.queue.push(now + self.network.latency(), Event::Announce(failure));
        } else {
            rank_state.is_hung = true;
            if let RunState::Parked { wake_at, .. } = &mut rank_state.state {
                *wake_at = Time::NEVER;
            }
            let failure =
                self.build_failure(rank, format!("no heartbeat for {} s", heartbeat_timeout().as_secs_f64()));
            self.queue.push(now + heartbeat_timeout(), Event::Announce(failure));
        }
        true
    }

    /// Returns whether both ranks are still running. A rank that has ended has closed its connections.
    fn are_connected(&self, a: usize, b: usize) -> bool {
        [a, b].iter().all(|rank| {
            let rank = &self.ranks[*rank];
            rank.state != RunState::Ended && !rank.has_crashed
        })
    }

    fn record_fault(&mut self, now: Time, fault: Fault) {
        if self.config.record {
            let _ = writeln!(self.report.transcript, "{} {fault:?}", now.0); // Writing to a String cannot fail.
        }
        self.report.fired.push(fault);
    }

    /// Wakes `rank` no later than `now`, so that it observes the failure.
    fn wake_rank(&mut self, rank: usize, now: Time) {
        let rank_state = &mut self.ranks[rank];
        if let RunState::Parked { wake_at, .. } = &mut rank_state.state {
            *wake_at = (*wake_at).min(rank_state.time.max(now));
        }
    }
}

/// Returns how long a rank may go without sending a heartbeat.
fn heartbeat_timeout() -> Duration {
    Duration::from_secs_f64(HEARTBEAT_SECONDS) * MISSED_HEARTBEATS
}

fn format_seconds(time: Time) -> String {
    format!("{:.6} s", time.seconds())
}
