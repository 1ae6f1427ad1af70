//! The effects of events on the ranks and the network.

use super::super::faults::{Fault, HEARTBEAT_SECONDS, MISSED_HEARTBEATS};
use super::super::network::Event;
use super::{State, World};
use crate::wire::Frame;
use crate::{RankFailure, Time};
use std::fmt::Write;
use std::hash::Hasher;
use std::time::Duration;
use twox_hash::XxHash3_64;

impl World {
    /// Applies `event` at `now`. No rank or other event may be earlier.
    pub(super) fn apply_event(&mut self, now: Time, event: Event) {
        match event {
            Event::Submit(frame) => self.submit(now, frame),
            Event::Arrive { ends, connection } => self.network.arrive(now, ends, connection, &mut self.queue),
            Event::Deliver { ends, connection } => {
                if let Some(frame) = self.network.deliver(ends, connection) {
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
                let has_ended = |rank: usize| self.ranks[rank].state == State::Ended;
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
        if self.ranks[from].crashed || self.ranks[from].is_hung {
            return;
        }
        let mut extra = 0.0;
        for index in 0..self.config.faults.len() {
            let fault = &self.config.faults[index];
            let Fault::Delay { a, b, from: start, until, extra_seconds } = *fault else { continue };
            if ((a, b) == (from, to) || (b, a) == (from, to)) && (start..until).contains(&now) {
                extra += extra_seconds;
                if !self.report.fired.contains(fault) {
                    self.record_fault(now, fault.clone());
                }
            }
        }
        self.network.submit(now, frame, Duration::from_secs_f64(extra), &mut self.queue);
    }

    fn deliver(&mut self, now: Time, frame: Frame) {
        self.report.frames_delivered += 1;
        if self.config.record {
            let mut hasher = XxHash3_64::new();
            hasher.write(&frame.head);
            hasher.write(frame.body.bytes());
            let (bytes, sum) = (frame.wire_bytes(), hasher.finish());
            let line = &mut self.report.transcript;
            let Frame { from, to, channel, .. } = frame;
            // Writing to a String cannot fail.
            let _ = writeln!(line, "{} {from}>{to} {channel} {bytes} {sum:016x}", now.0);
        }
        self.progressed(now);
        let to = &mut self.ranks[usize::from(frame.to)];
        to.inbox.push_back(frame);
        if let State::Parked { wake, ignores_frames: false } = &mut to.state
            && !to.is_hung
        {
            *wake = (*wake).min(to.time.max(now));
        }
    }

    /// Starts `fault`. Returns whether it had any effect.
    fn start_fault(&mut self, now: Time, fault: &Fault) -> bool {
        match *fault {
            Fault::Crash { rank, .. } => self.stop_rank(now, rank, true),
            Fault::Silence { rank, .. } => self.stop_rank(now, rank, false),
            Fault::Cut { a, b, .. } => {
                let connected = self.connected(a, b);
                if connected {
                    self.network.cut((a, b));
                    self.network.cut((b, a));
                    self.queue.push(now + heartbeat_timeout(), Event::PartitionDetected { a, b });
                }
                connected
            }
            Fault::Reconnect { a, b, .. } => {
                let connected = self.connected(a, b);
                for ends in [(a, b), (b, a)].into_iter().filter(|_| connected) {
                    let (resent, duplicated) = self.network.reconnect(now, ends, &mut self.queue);
                    self.report.frames_resent += resent;
                    self.report.frames_doubled += duplicated;
                }
                connected
            }
            Fault::Delay { .. } => false, // Delays are applied per frame in `submit`.
        }
    }

    /// Makes `rank` crash or hang. Returns false if it has already done so or has ended.
    fn stop_rank(&mut self, now: Time, rank: usize, crash: bool) -> bool {
        let node = &mut self.ranks[rank];
        // A rank that ended at a later virtual time ran ahead of the fault, so the fault still applies.
        let ended = node.state == State::Ended && node.time <= now;
        if ended || node.crashed || node.is_hung {
            return false;
        }
        if crash {
            node.crashed = true;
            self.wake_rank(rank, now);
            let failure = self.build_failure(rank, "it crashed".into());
            self.queue.push(now + self.network.latency(), Event::Announce(failure));
        } else {
            node.is_hung = true;
            if let State::Parked { wake, .. } = &mut node.state {
                *wake = Time::NEVER;
            }
            let failure =
                self.build_failure(rank, format!("no heartbeat for {} s", heartbeat_timeout().as_secs_f64()));
            self.queue.push(now + heartbeat_timeout(), Event::Announce(failure));
        }
        true
    }

    /// Returns whether both ranks are still running. A rank that has ended has closed its connections.
    fn connected(&self, a: usize, b: usize) -> bool {
        [a, b].iter().all(|rank| {
            let rank = &self.ranks[*rank];
            rank.state != State::Ended && !rank.crashed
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
        let node = &mut self.ranks[rank];
        if let State::Parked { wake, .. } = &mut node.state {
            *wake = (*wake).min(node.time.max(now));
        }
    }
}

/// Returns how long a rank may go without sending a heartbeat.
fn heartbeat_timeout() -> Duration {
    Duration::from_secs_f64(HEARTBEAT_SECONDS) * MISSED_HEARTBEATS
}
