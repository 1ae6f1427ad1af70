//! How ranks in different processes find each other, run a job and end together.
//!
//! 1. Every rank listens; every rank but 0 opens its control connection to rank 0 and says who it is.
//! 2. Once all are there, rank 0 answers each with the address book and the job. From here on the control
//!    threads watch over everybody.
//! 3. Rank `i` opens a data connection to every `j < i`. Then nobody listens any more, and the job runs.
//! 4. What the ranks return is gathered on rank 0.

mod children;
pub(crate) mod door;
pub mod environment;
pub mod hosts;
pub mod mail;
mod owner;
pub(crate) mod porter;
pub mod processes;
pub(crate) mod sealed;

use crate::connection::Connection;
use crate::control::{Control, LastAct, Shared, Silence};
use crate::error::FAILED;
use crate::link::tcp::TcpLink;
use crate::message::{Channel, Message};
use crate::task::{Job, guarded};
use crate::time::Clock;
use crate::{Buffer, Comm, Error, Lost, Result};
use door::{ANY, Door, Identity, Patience, Role, Welcome, answer_hello, call_on, hear_out, hear_welcome};
use porter::{Caller, Gate, Kept, Porter};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

/// How long the ranks have to join, if nobody says otherwise.
pub const DEFAULT_PATIENCE: Duration = Duration::from_secs(30);
/// How long a run that goes on waits for those that were in it. Who comes later joins it.
const REGROUP: Duration = Duration::from_secs(3);
/// Most ranks of a cluster over TCP.
pub const MAX_RANKS: usize = 1024;

/// A rank of a cluster whose control star stands and whose mesh is still to be made.
pub(crate) struct Star {
    identity: Identity,
    door: Door,
    control: Control,
    /// Of all that are in the run, by rank: they may be fewer than on the list.
    addresses: Vec<String>,
    patience: Patience,
    /// Each rank of this host has a processor.
    pub(crate) spins: bool,
    /// Rank 0 where a run goes on after a loss: who may come meanwhile.
    pub(crate) gate: Option<Gate>,
}

/// Who is waited for before a run begins.
#[derive(Default)]
pub(crate) struct Roll {
    /// Those that were in the run before, by their seats; `None` before the first.
    pub(crate) expected: Option<BTreeSet<usize>>,
    /// How many are enough, if more do not come; `None` for all.
    pub(crate) least: Option<usize>,
    /// For how long nobody must have come then.
    pub(crate) quiet: Option<Duration>,
    /// Has those that have called already.
    pub(crate) kept: Kept,
}

/// What rank 0 does while it waits for the others: looks whether somebody it started has ended.
pub(crate) type Watch<'a> = &'a mut dyn FnMut(&BTreeMap<usize, Caller>) -> Result<()>;

impl Star {
    /// Rank 0: waits until all others have joined, or enough, and hands out the address book and the job. Also gives the seats of the
    /// ranks.
    pub(crate) fn gather(
        identity: Identity,
        mut door: Door,
        patience: Patience,
        job: Buffer,
        (silence, last_act): (Silence, LastAct),
        roll: Roll,
        watch: Watch<'_>,
    ) -> Result<(Star, Vec<usize>)> {
        let callers = std::mem::take(&mut roll.kept.lock().callers);
        let mut joined: BTreeMap<usize, Caller> =
            callers.into_iter().map(|caller| (caller.1.rank, caller)).collect();
        let least = roll.least.unwrap_or(identity.size);
        let (mut count, mut quiet) = (0, Clock::start());
        loop {
            joined.retain(|_, caller| porter::waits(caller));
            if joined.len() + 1 > std::mem::replace(&mut count, joined.len() + 1) {
                quiet = Clock::start();
            }
            let is_there = |seat: &usize| *seat == 0 || joined.contains_key(seat);
            let are_back = || roll.expected.as_ref().is_some_and(|expected| expected.iter().all(is_there));
            let is_quiet = || quiet.now().seconds() >= roll.quiet.unwrap_or(REGROUP).as_secs_f64();
            if count >= identity.size || (count >= least && (are_back() || is_quiet())) {
                break;
            }
            watch(&joined)?;
            if patience.is_over() {
                return Err(missing(&identity, least, &joined, &door, patience));
            }
            let streams: Vec<&TcpStream> = joined.values().map(|(stream, _)| stream).collect();
            for (stream, mut hello) in door.look(&identity, &streams) {
                // An earlier rank 0 at this address may have given the same seat to another.
                let is_taken = |seat: usize| {
                    seat >= identity.size
                        && joined.get(&seat).is_some_and(|(_, other)| other.address != hello.address)
                };
                while hello.rank == ANY || is_taken(hello.rank) {
                    hello.rank = roll.kept.lock().new_seat(identity.size);
                }
                admit(&mut door, identity.size, &mut joined, (stream, hello));
            }
        }
        while joined.len() + 1 > identity.size {
            roll.kept.lock().callers.extend(joined.pop_last().map(|(_, spare)| spare));
        }
        let mut addresses = vec![identity.address.clone()];
        addresses.extend(joined.values().map(|(_, hello)| hello.address.clone()));
        let seats: Vec<usize> = std::iter::once(0).chain(joined.keys().copied()).collect();
        let labels = joined.iter().map(|(seat, (_, hello))| (*seat, hello.label.clone()));
        roll.kept.lock().labels = std::iter::once((0, identity.label.clone())).chain(labels).collect();
        let joined: Vec<(usize, Caller)> = (1..).zip(joined.into_values()).collect();
        let (job, book) = (Arc::new(job), (&identity, &*addresses, silence));
        joined.iter().try_for_each(|(rank, caller)| welcome(*rank, caller, book, &job, patience))?;
        let connect = |(rank, (stream, _)): (usize, Caller)| Ok((rank, Connection::new(stream)?));
        let connections = joined.into_iter().map(connect).collect::<Result<_>>()?;
        let control = Control::start((0, seats.len()), connections, silence, last_act)?;
        Ok((Star { identity, door, control, addresses, patience, spins: false, gate: None }, seats))
    }

    /// Other ranks: joins rank 0, which is at `centre`; also returns the job. `watch` may end the wait for it, and hears whether all
    /// places are taken; nothing while nobody listens there.
    /// `last_act` is for the control thread.
    pub(crate) fn join(
        identity: Identity,
        door: Door,
        patience: Patience,
        centre: SocketAddr,
        last_act: LastAct,
        mut watch: impl FnMut(Option<bool>) -> Result<()>,
    ) -> Result<(Star, Welcome, Buffer)> {
        let stream = call_on("rank 0", centre, Role::Control, &identity, patience, || watch(None))?;
        let (welcome, job) = hear_welcome(&stream, &identity, patience, |is_full| watch(Some(is_full)))?;
        if identity.token.is_empty() && owner::is_strange(&stream) {
            return Err(Error::Launch(format!(
                "what listens at {centre} as rank 0 belongs to another user of this host; give all ranks a --token"
            )));
        }
        let place = (welcome.rank, welcome.addresses.len());
        if !(1..place.1).contains(&place.0) || place.1 > identity.size {
            let (ours, theirs) = (identity.size, place.1);
            return Err(Error::Launch(format!("rank 0 knows {theirs} ranks, this process expects {ours}")));
        }
        let identity = Identity { rank: welcome.rank, ..identity };
        let control =
            Control::start(place, vec![(0, Connection::new(stream)?)], Silence(welcome.silence), last_act)?;
        let addresses = welcome.addresses.clone();
        let star = Star { identity, door, control, addresses, patience, spins: false, gate: None };
        Ok((star, welcome, job))
    }

    /// Makes the mesh; every wait in it ends when a rank is lost.
    fn mesh(&mut self) -> Result<Vec<(usize, Connection)>> {
        let shared = self.control.shared.clone();
        let mut connections = BTreeMap::new();
        for rank in 0..self.identity.rank {
            let name = format!("rank {rank}");
            let peer = resolve(&self.addresses[rank])?;
            let stream = call_on(&name, peer, Role::Data, &self.identity, self.patience, || shared.check())?;
            connections.insert(rank, Connection::new(stream)?);
        }
        while connections.len() + 1 < self.addresses.len() {
            shared.check()?;
            if self.patience.is_over() {
                let have: Vec<usize> = connections.keys().copied().collect();
                return Err(Error::Launch(format!("data connections came only from the ranks {have:?}")));
            }
            for (stream, hello) in self.door.look(&self.identity, &[]) {
                let is_due = hello.role == Role::Data && hello.rank > self.identity.rank;
                if is_due && !connections.contains_key(&hello.rank) {
                    connections.insert(hello.rank, Connection::new(stream)?);
                } else if let (Some(gate), Role::Control) = (&self.gate, hello.role) {
                    gate.receive(&mut self.door, self.identity.size, (stream, hello));
                } else {
                    self.door.refuse(&stream, "this rank has its connection already");
                }
            }
        }
        Ok(connections.into_iter().collect())
    }

    /// Runs the job that rank 0 sent as this rank.
    pub(crate) fn run_encoded<J: Job>(self, bytes: &Buffer) -> Result<Vec<J::Out>> {
        match decode_job::<J>(bytes) {
            Ok(job) => self.run(&job),
            Err(error) => Err(self.give_up(error)),
        }
    }

    /// Tells the others that this rank cannot go on.
    pub(crate) fn give_up(self, error: Error) -> Error {
        first_cause(error, &self.control.shared)
    }

    /// Makes the mesh: the handle of this rank.
    pub(crate) fn open(mut self) -> Result<Comm> {
        let (rank, size) = (self.identity.rank, self.addresses.len());
        let shared = self.control.shared.clone();
        let connections = self.mesh().map_err(|error| first_cause(error, &shared))?;
        let Star { identity, door, control, spins, gate, .. } = self;
        // Nobody else gets this port, and with it this rank, as long as the run goes on.
        let home: Box<dyn Send> = match gate {
            Some(gate) => {
                Box::new(Porter::start(door, identity, gate).map_err(|error| first_cause(error, &shared))?)
            }
            None => Box::new(door),
        };
        let link =
            TcpLink::new(rank, connections, control, spins).map_err(|error| first_cause(error, &shared))?;
        Ok(Comm::new(Box::new(link), rank, size).at_home(home))
    }

    /// Runs `job` as this rank; rank 0 returns what each rank returned, the others nothing.
    pub(crate) fn run<J: Job>(self, job: &J) -> Result<Vec<J::Out>> {
        let shared = self.control.shared.clone();
        let mut comm = self.open()?;
        let outcome = guarded(|| {
            let out = job.body(&mut comm)?;
            let outs = gather_outs(&mut comm, out)?;
            comm.finish()?;
            Ok(outs)
        });
        // `comm` keeps the control thread alive, which tells the others.
        outcome.map_err(|error| first_cause(error, &shared))
    }
}

/// Takes in one that has called to those that have `joined`, or sends it away.
fn admit(door: &mut Door, size: usize, joined: &mut BTreeMap<usize, Caller>, (stream, hello): Caller) {
    match joined.get(&hello.rank) {
        Some((_, first)) => {
            let (rank, first) = (hello.rank, &first.address);
            door.refuse(&stream, &format!("there is a rank {rank} already, at {first}; each rank once"));
        }
        None if hello.role != Role::Control => door.refuse(&stream, "data before control"),
        None => {
            hear_out(&stream, joined.len() + 1 < size);
            joined.insert(hello.rank, (stream, hello));
        }
    }
}

/// Tells the one that has called which `rank` it is, where all of `addresses` listen, and what is to be done.
fn welcome(
    rank: usize,
    (stream, hello): &Caller,
    (identity, addresses, silence): (&Identity, &[String], Silence),
    job: &Arc<Buffer>,
    patience: Patience,
) -> Result<()> {
    let (addresses, job_name) = (addresses.to_vec(), identity.job.clone());
    let welcome = Welcome { rank, seat: hello.rank, addresses, job: job_name, silence: silence.0 };
    // Whoever said hello and does not hear the answer has gone in between.
    answer_hello(stream, &Ok(welcome), job, patience.left()).map_err(|error| {
        let cause = format!("its connection closed as it joined ({error})");
        Error::Lost(Lost { rank, cause, held: String::new(), status: Lost::GONE })
    })
}

/// The error of this rank, unless another was lost before; then that loss. Tells the others.
fn first_cause(error: Error, shared: &Shared) -> Error {
    if let Err(lost) = shared.check() {
        return match lost {
            Error::Lost(lost) if lost.cause.starts_with(FAILED) => {
                let text = format!("rank {}: {}", lost.rank, &lost.cause[FAILED.len()..]);
                Error::Failed { status: lost.status, text }
            }
            lost => lost,
        };
    }
    shared.fail(format!("{FAILED}{error}"), error.status());
    error
}

/// Brings what each rank returned to rank 0.
fn gather_outs<Out: serde::Serialize + serde::de::DeserializeOwned>(
    comm: &mut Comm,
    out: Out,
) -> Result<Vec<Out>> {
    if comm.rank() != 0 {
        let bytes = postcard::to_stdvec(&out).map_err(|e| Error::Body(format!("its result: {e}")))?;
        comm.send(0, Channel::RESULT, Message::new(&(), Buffer::from(&bytes[..])))?;
        return Ok(Vec::new());
    }
    let mut outs = vec![out];
    for rank in 1..comm.size() {
        let message = loop {
            // A rank may work long after rank 0 is done; the control star tells if it is lost.
            let deadline = comm.now() + Duration::from_secs(3600);
            if let Some(message) = comm.recv_deadline(Channel::RESULT, Some(rank), deadline)? {
                break message;
            }
        };
        let out = postcard::from_bytes(message.body.bytes());
        outs.push(out.map_err(|e| message.bad(format!("its result does not decode: {e}")))?);
    }
    Ok(outs)
}

fn missing(
    identity: &Identity,
    least: usize,
    joined: &BTreeMap<usize, Caller>,
    door: &Door,
    patience: Patience,
) -> Error {
    let missing: Vec<String> =
        (1..identity.size).filter(|rank| !joined.contains_key(rank)).map(|rank| rank.to_string()).collect();
    let (noun, verb) = if missing.len() == 1 { ("rank", "is") } else { ("ranks", "are") };
    let notes: String = door.refused.iter().map(|note| format!("; {note}")).collect();
    if identity.is_open || least < identity.size {
        return Error::Launch(format!(
            "{} of at least {least} ranks joined within {} s{notes}",
            joined.len() + 1,
            patience.seconds()
        ));
    }
    Error::Launch(format!(
        "expected {} ranks, {} joined within {} s; {noun} {} {verb} missing{notes}",
        identity.size,
        joined.len() + 1,
        patience.seconds(),
        missing.join(", ")
    ))
}

fn resolve(address: &str) -> Result<SocketAddr> {
    let unknown = |why: String| Error::Launch(format!("the address {address:?} of a rank: {why}"));
    let mut found = address.to_socket_addrs().map_err(|error| unknown(error.to_string()))?;
    found.next().ok_or_else(|| unknown("this name has no address".into()))
}

fn check_size(ranks: usize) -> Result<()> {
    match ranks {
        1..=MAX_RANKS => Ok(()),
        _ => Err(Error::Launch(format!("{ranks} ranks; a cluster has 1 to {MAX_RANKS}"))),
    }
}

fn encode_job<J: Job>(job: &J) -> Result<Buffer> {
    let bytes = postcard::to_stdvec(job).map_err(|e| Error::Launch(format!("the job {:?}: {e}", J::NAME)))?;
    Ok(Buffer::from(&bytes[..]))
}

fn decode_job<J: Job>(bytes: &Buffer) -> Result<J> {
    postcard::from_bytes(bytes.bytes())
        .map_err(|e| Error::Launch(format!("the job {:?} of rank 0 does not decode: {e}", J::NAME)))
}
