//! The protocol by which all lanes agree to stop at a common clock while they are at different clocks and
//! waiting for each other.
//!
//! A rank that needs to stop sends a request to rank 0, which tells every rank to *pause*. A paused rank
//! starts no clock beyond the latest that it has already started, and reports that clock. Rank 0 broadcasts
//! the maximum, and all ranks continue up to it. One such exchange is a *round*. It takes only one round trip
//! to every rank, because each rank's [`Service`] handles the messages even while the rank is blocked on a
//! peer, as it does for parameter-server messages.
//!
//! ```text
//! rank 2 ── Request ──▶ rank 0 ── Pause ──▶ all ── Started(clock) ──▶ rank 0 ── Stop(latest) ──▶ all
//! ```
//! Any synchronization point, scheduled or requested, satisfies all earlier requests, so rank 0 ends the
//! current round there.

use crate::Result;
use crate::util::channel::WAKE;
use dunlin_comm::{Buffer, Channel, Comm, Locality, Message, Outbox, Service};
use dunlin_os::sync::lock;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex};

/// The first byte of protocol messages. No message to a parameter-server shard starts with it.
const MESSAGE_TAG: u8 = 0xff;

/// A message of the stop protocol.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum StopMessage {
    /// To rank 0: the sender needs to stop.
    Request,
    /// From rank 0: do not start another clock.
    Pause { round: u64 },
    /// To rank 0: the sender has started `clocks` clocks.
    Started { round: u64, clocks: u64 },
    /// From rank 0: stop after completing `clocks` clocks.
    Stop { round: u64, clocks: u64 },
}

impl StopMessage {
    fn message(self) -> Message {
        Message::new(&(MESSAGE_TAG, self), Buffer::new())
    }
}

/// The protocol state of one rank.
#[derive(Debug, Default)]
struct State {
    /// Number of clocks that this rank's fastest lane has started.
    started: u64,
    /// The round in which this rank is paused, and the stop clock once it is known.
    paused: Option<(u64, Option<u64>)>,
    /// The latest round that has ended.
    ended_round: u64,
    /// The first clock at which a stop is possible, and the distance between such clocks.
    stop_points: (u64, u64),
    /// On rank 0: the latest round and, while it is open, each rank's reported clock.
    round: u64,
    reported_clocks: Option<Vec<Option<u64>>>,
}

impl State {
    fn handle(
        &mut self,
        stop_message: StopMessage,
        from: usize,
        workers: usize,
    ) -> Vec<(usize, StopMessage)> {
        match stop_message {
            StopMessage::Request if self.reported_clocks.is_none() => {
                self.round += 1;
                self.reported_clocks = Some(vec![None; workers]);
                (0..workers).map(|worker| (worker, StopMessage::Pause { round: self.round })).collect()
            }
            StopMessage::Pause { round } if round > self.ended_round => {
                self.paused = Some((round, None));
                vec![(0, StopMessage::Started { round, clocks: self.started })]
            }
            StopMessage::Started { round, clocks } if round == self.round => self.collect(from, clocks),
            StopMessage::Stop { round, clocks } if round > self.ended_round => {
                self.paused = Some((round, Some(clocks)));
                Vec::new()
            }
            _ => Vec::new(), // The message belongs to a round that has ended.
        }
    }

    /// Implements [`StopProtocol::limit`]. Returns `None` while the rank must wait.
    fn limit(&mut self, slowest: u64, fastest: u64) -> Option<ClockLimit> {
        match self.paused {
            None => {
                self.started = self.started.max(fastest + 1);
                Some(ClockLimit::Unlimited)
            }
            Some((_, None)) => (slowest < self.started).then_some(ClockLimit::UpTo(self.started)),
            Some((_, Some(stop))) => {
                self.started = self.started.max((fastest + 1).min(stop));
                Some(ClockLimit::Stop(stop))
            }
        }
    }

    /// Records a report on rank 0. Once all ranks have reported, returns the stop messages.
    fn collect(&mut self, from: usize, clocks: u64) -> Vec<(usize, StopMessage)> {
        let Some(reported_clocks) = &mut self.reported_clocks else { return Vec::new() };
        if let Some(slot) = reported_clocks.get_mut(from) {
            *slot = Some(clocks);
        }
        let Some(reported) = reported_clocks.iter().copied().collect::<Option<Vec<u64>>>() else {
            return Vec::new();
        };
        let (first, step) = self.stop_points;
        let latest = reported.iter().copied().max().unwrap_or(0);
        let clocks = first + latest.saturating_sub(first).next_multiple_of(step.max(1));
        let stop_message = StopMessage::Stop { round: self.round, clocks };
        (0..reported.len()).map(|worker| (worker, stop_message)).collect()
    }
}

/// The limit up to which the lanes of a rank may advance.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ClockLimit {
    /// Up to the next scheduled synchronization point.
    Unlimited,
    /// Up to this clock, until the stop clock is known.
    UpTo(u64),
    /// Up to this clock, where all ranks stop.
    Stop(u64),
}

/// A service that handles protocol messages and forwards all others to the rank's shards.
struct StopService {
    rank: usize,
    workers: usize,
    state: Arc<Mutex<State>>,
    shard: Option<Box<dyn Service>>,
}

impl Service for StopService {
    fn handle(&mut self, message: Message, out: &mut Outbox) -> dunlin_comm::Result<()> {
        if message.head.first() != Some(&MESSAGE_TAG) {
            return match &mut self.shard {
                Some(shard) => shard.handle(message, out),
                None => Err(message.bad("a shard message, but this rank has no shard")),
            };
        }
        let (_, stop_message): (u8, StopMessage) = message.head()?;
        let replies = lock(&self.state).handle(stop_message, message.from, self.workers);
        out.extend(
            replies.into_iter().map(|(to, stop_message)| (to, Channel::SERVICE, stop_message.message())),
        );
        if matches!(stop_message, StopMessage::Stop { .. }) {
            out.push((self.rank, WAKE, Message::default()));
        }
        Ok(())
    }
}

/// A worker's handle to the stop protocol.
#[derive(Debug, Default)]
pub(super) struct StopProtocol {
    state: Arc<Mutex<State>>,
    has_requested: bool,
}

impl StopProtocol {
    /// Wraps the rank's service with the protocol handler, for a run that starts at clock `started`. Stops
    /// are possible at clock `stop_points.0` and every `stop_points.1` clocks after it.
    pub(super) fn install(
        comm: &mut Comm,
        workers: usize,
        started: u64,
        stop_points: (u64, u64),
    ) -> StopProtocol {
        let state = Arc::new(Mutex::new(State { started, stop_points, ..State::default() }));
        let (rank, shared) = (comm.rank(), state.clone());
        comm.install(|shard| Box::new(StopService { rank, workers, state: shared, shard }));
        StopProtocol { state, has_requested: false }
    }

    /// Requests a stop. Further calls have no effect until the next synchronization point.
    ///
    /// # Errors
    /// Returns an error if a worker has failed.
    pub(super) fn request(&mut self, comm: &mut Comm) -> Result<()> {
        if std::mem::replace(&mut self.has_requested, true) {
            return Ok(());
        }
        Ok(comm.send(0, Channel::SERVICE, StopMessage::Request.message())?)
    }

    /// Returns how far the local lanes may advance, given that the slowest has completed `slowest` clocks and
    /// the fastest has completed `fastest`. The strategy may pick any lane next, so the fastest lane's next
    /// clock counts as started.
    ///
    /// # Blocking
    /// Waits for the stop clock if this rank is paused and has finished the clocks that it started.
    ///
    /// # Errors
    /// Returns an error on a worker failure or timeout.
    pub(super) fn limit(&self, comm: &mut Comm, slowest: u64, fastest: u64) -> Result<ClockLimit> {
        if comm.locality() == Locality::Threads {
            comm.poll()?; // Other backends poll after every block.
        }
        loop {
            let limit = lock(&self.state).limit(slowest, fastest);
            match limit {
                Some(limit) => return Ok(limit),
                None => drop(comm.recv(WAKE, None, "the common stop clock")?),
            }
        }
    }

    /// Marks clocks up to `clock` as started, so that no request can stop the run earlier. All ranks must
    /// call this.
    pub(super) fn mark_started(&self, clock: u64) {
        let mut state = lock(&self.state);
        state.started = state.started.max(clock);
    }

    /// Ends the current round at a synchronization point and returns its number. Called on rank 0.
    pub(super) fn end_round(&self) -> u64 {
        let mut state = lock(&self.state);
        state.reported_clocks = None;
        state.round
    }

    /// Records at a synchronization point that rounds up to `round` have ended.
    pub(super) fn finish_round(&mut self, round: u64) {
        let mut state = lock(&self.state);
        state.ended_round = round;
        state.paused = state.paused.filter(|(paused_round, _)| *paused_round > round);
        self.has_requested = false;
    }

    /// Ignores all further requests at the end of the run, so that nothing is sent to ranks that may have
    /// exited.
    pub(super) fn close(&self) {
        let mut state = lock(&self.state);
        (state.ended_round, state.reported_clocks) = (u64::MAX, Some(Vec::new()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::stream;

    /// Messages are delivered in random order while clocks advance. All ranks must stop at one clock that
    /// none has passed.
    #[test]
    fn ranks_stop_at_one_clock_under_any_message_order() {
        for seed in 0..2000 {
            let mut rng = stream(seed, "halt", &[]);
            let workers = 1 + rng.below(5);
            let mut states: Vec<State> = (0..workers).map(|_| State::default()).collect();
            states.iter_mut().for_each(|state| state.started = rng.below(6) as u64);
            let mut in_flight = vec![
                (rng.below(workers), 0, StopMessage::Request),
                (rng.below(workers), 0, StopMessage::Request),
            ];
            while !in_flight.is_empty() {
                let (from, to, stop_message) = in_flight.swap_remove(rng.below(in_flight.len()));
                let replies = states[to].handle(stop_message, from, workers);
                in_flight
                    .extend(replies.into_iter().map(|(receiver, stop_message)| (to, receiver, stop_message)));
                let advancing = rng.below(workers);
                let state = &mut states[advancing];
                match state.paused {
                    None => state.started += 1,
                    Some((_, Some(stop))) if state.started < stop => state.started += 1,
                    _ => {}
                }
            }
            let pauses: Vec<_> = states.iter().map(|state| state.paused).collect();
            assert!(pauses.iter().all(|stop| *stop == pauses[0]), "seed {seed}: {pauses:?}");
            let Some((1, Some(stop))) = pauses[0] else { panic!("seed {seed}: {pauses:?}") };
            assert!(states.iter().all(|state| state.started <= stop), "seed {seed}: {states:?}");
        }
    }

    #[test]
    fn messages_of_ended_rounds_are_ignored() {
        let mut state = State { ended_round: 3, started: 7, ..State::default() };
        assert_eq!(state.handle(StopMessage::Pause { round: 3 }, 0, 2), []);
        assert_eq!(state.handle(StopMessage::Stop { round: 3, clocks: 9 }, 0, 2), []);
        assert_eq!(state.paused, None);
        assert_eq!(
            state.handle(StopMessage::Pause { round: 4 }, 0, 2),
            [(0, StopMessage::Started { round: 4, clocks: 7 })]
        );
        let stop_protocol = StopProtocol { state: Arc::new(Mutex::new(state)), has_requested: false };
        stop_protocol.close();
        let mut closed = lock(&stop_protocol.state);
        let late = [
            StopMessage::Request,
            StopMessage::Pause { round: 5 },
            StopMessage::Started { round: 0, clocks: 1 },
        ];
        late.into_iter()
            .for_each(|stop_message| assert_eq!(closed.handle(stop_message, 1, 2), [], "{stop_message:?}"));
    }
}
