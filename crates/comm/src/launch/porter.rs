//! What a cluster of hosts keeps from one run to the next, and who waits at its door meanwhile.
//!
//! After a loss the ranks that are left call on rank 0 again. They may do so before it has noticed, and machines that were lost may
//! come back while a run goes on: the porter lets them wait, and tells of those that were not in the run.

use super::door::{ANY, Door, Hello, Identity, Role, hear_out};
use crate::{Error, Result};
use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

/// One that has called, with what it said.
pub(crate) type Caller = (TcpStream, Hello);

/// False once it has gone. Nobody speaks before it is spoken to: what can be read here is an end.
pub(crate) fn waits((stream, _): &Caller) -> bool {
    !matches!(stream.peek(&mut [0]), Ok(0))
}

/// What is kept for the next run on the same hosts. A new one for a new cluster.
#[derive(Clone, Default)]
pub struct Kept(Arc<Mutex<Memory>>);

#[derive(Default)]
pub(crate) struct Memory {
    /// The seat of this process: its line of the list or, without one, what rank 0 gave it.
    pub(crate) own: Option<usize>,
    /// Where rank 0 was, if that may change: seats count with one rank 0 only.
    pub(crate) centre: Option<SocketAddr>,
    /// This process was in a run before.
    pub(crate) has_begun: bool,
    /// Rank 0: the seats of those in the last run, by rank; none before the first.
    pub(crate) members: Vec<usize>,
    /// Rank 0: what those of the last run have said of themselves, by seat.
    pub(crate) labels: Vec<(usize, String)>,
    /// Rank 0: where others call, while nobody looks after it.
    pub(crate) door: Option<Door>,
    /// Rank 0: those that wait, each with its seat.
    pub(crate) callers: Vec<Caller>,
    /// How many seats were given to those that are on no list.
    given: usize,
}

impl Memory {
    /// The seats that are expected in the next run; `None` before the first.
    pub(crate) fn expected(&self) -> Option<BTreeSet<usize>> {
        let callers = self.callers.iter().map(|(_, hello)| hello.rank);
        (!self.members.is_empty()).then(|| self.members.iter().copied().chain(callers).collect())
    }

    /// Rank 0 is at `centre` from now on. Another one knows nothing of the seats that the last has given.
    pub(crate) fn turn_to(&mut self, centre: SocketAddr) {
        if self.centre != Some(centre) {
            let has_begun = self.has_begun;
            *self = Memory { centre: Some(centre), has_begun, ..Memory::default() };
        }
    }

    /// Rank 0: a run begins with those in the seats `members`.
    pub(crate) fn begins_with(&mut self, members: Vec<usize>) {
        (self.members, self.has_begun) = (members, true);
    }

    /// Another rank: it is in a run, in this seat.
    pub(crate) fn takes(&mut self, seat: usize) {
        (self.own, self.has_begun) = (Some(seat), true);
    }

    /// A seat behind all others, in a run that has `size` at the start.
    pub(crate) fn new_seat(&mut self, size: usize) -> usize {
        self.given += 1;
        size + self.given - 1
    }
}

impl Kept {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Memory> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Rank `lost` of the last run is not expected in the next.
    pub(crate) fn forget(&self, lost: usize) {
        let members = &mut self.lock().members;
        if lost < members.len() {
            members.remove(lost);
        }
    }
}

/// What becomes of those that call on rank 0 while a run goes on.
#[derive(Clone)]
pub(crate) struct Gate {
    pub(crate) kept: Kept,
    /// Called if one comes that is not in the run, and there is room. `None` if nobody new may join.
    pub(crate) knocked: Option<fn()>,
    /// True if somebody answers those that call while the run goes on. Else the system lets them wait, until the next run or until the
    /// door is closed for good.
    pub(crate) is_attended: bool,
}

impl Gate {
    /// Has one that came in by `door` wait for the next run, which may be soon, or sends it away. A run has `size` ranks at most.
    pub(crate) fn receive(&self, door: &mut Door, size: usize, (stream, mut hello): Caller) {
        let mut memory = self.kept.lock();
        let is_new = !memory.members.contains(&hello.rank);
        if is_new && self.knocked.is_none() {
            drop(memory);
            return door.refuse(&stream, "the run has begun, and others can join it only if it has --out");
        }
        if hello.rank == ANY {
            hello.rank = memory.new_seat(size);
        }
        let has_room = memory.members.len() < size;
        hear_out(&stream, has_room || !is_new);
        memory.callers.retain(|(_, other)| other.rank != hello.rank);
        memory.callers.push((stream, hello));
        drop(memory);
        if let (true, true, Some(knocked)) = (is_new, has_room, self.knocked) {
            knocked();
        }
    }
}

/// A thread that looks after the door while a run goes on, if it is attended.
pub(crate) struct Porter {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
    /// A door that nobody looks after.
    shut: Option<(Door, Kept)>,
}

impl Porter {
    /// Of the door of `identity`, which is rank 0.
    ///
    /// # Errors
    /// [`Error::Io`] if the system has no thread to give.
    pub(crate) fn start(door: Door, identity: Identity, gate: Gate) -> Result<Porter> {
        let stop = Arc::new(AtomicBool::new(false));
        if !gate.is_attended {
            return Ok(Porter { stop, thread: None, shut: Some((door, gate.kept)) });
        }
        let asked = stop.clone();
        let work = move || {
            let mut door = door;
            while !asked.load(Ordering::Relaxed) {
                for (stream, hello) in door.look(&identity, &[]) {
                    match hello.role {
                        Role::Control => gate.receive(&mut door, identity.size, (stream, hello)),
                        Role::Data => door.refuse(&stream, "the run goes on without it"),
                    }
                }
            }
            gate.kept.lock().door = Some(door);
        };
        let thread = std::thread::Builder::new().name("dunlin-porter".into()).spawn(work);
        let thread = thread.map_err(Error::io("starting a thread for the door"))?;
        Ok(Porter { stop, thread: Some(thread), shut: None })
    }
}

impl Drop for Porter {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join(); // if it panicked, the next run opens another door
        }
        if let Some((door, kept)) = self.shut.take() {
            kept.lock().door = Some(door);
        }
    }
}
