//! Ranks on many hosts: every process is started by somebody, with the same list of addresses, or with the one at which all meet.

mod mailing;
mod meeting;
mod reach;

use super::door::{ANY, Door, Identity, OVER, Patience, answer_hello};
use super::environment::{self, Started};
use super::porter::{Gate, Kept, waits};
use super::{DEFAULT_PATIENCE, REGROUP, Roll, Star, check_size, encode_job, resolve, sealed};
use crate::control::{LastAct, Silence};
use crate::link::spin::has_processors;
use crate::task::Job;
use crate::time::sleep;
use crate::{Buffer, Comm, Error, Lost, Result};
use reach::reachable;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

/// Ranks on hosts, one process each. Each uses the one port of its address for everything.
#[derive(Clone)]
pub struct Hosts {
    /// `host:port` of each rank, in rank order; the same list on every host. Of ranks that [meet](Hosts::meet), rank 0's alone.
    pub addresses: Vec<String>,
    /// How many ranks there are at most, if they are on no list.
    pub meets: Option<usize>,
    /// Which rank this process is; if not given, the first at whose address it can listen.
    pub rank: Option<usize>,
    /// How many ranks are enough to begin, or to go on after a loss, once nobody has come for 3 seconds. `None` for all at the start,
    /// and one after a loss.
    pub least: Option<usize>,
    /// Has everything travel in the clear also beyond loopback, where connections are sealed otherwise.
    pub insecure: bool,
    /// A word that all processes of this run share; connections with another are refused. Sealed ones need 16 characters.
    pub token: String,
    /// How long the ranks have to join.
    pub patience: Duration,
    /// After how long without a sign of life a rank is lost; rank 0's counts for all.
    pub lost_after: Duration,
    /// After a loss: how long those that were in the run may take to come back, once nobody has for as long. Who works for longer without a look at
    /// the others is left behind.
    pub return_within: Duration,
    /// Asked now and then while the ranks join: true ends the wait, as a user does who interrupts the program.
    pub waits: fn(Awaited) -> bool,
    /// True if the caller starts the cluster again after a loss ([`Cluster::without`](crate::Cluster::without)): then this rank is given the
    /// time to notice. The cluster is that of those that are left.
    pub goes_on: bool,
    /// Rank 0: called if a rank comes while a run goes on without it. It waits until the caller starts the cluster again; `None` lets
    /// nobody wait.
    pub knocked: Option<fn()>,
    /// Who knows which of the processes that meet is rank 0, if that may change; then `addresses` has a place that all can reach.
    pub chair: Option<Chair>,
    /// What this process says of itself, for [`Hosts::seats`] of rank 0: 2 KiB at most.
    pub label: String,
    /// What is kept from one run to the next.
    pub kept: Kept,
}

/// A process that is in a run, or waits to be.
#[derive(Clone, Debug)]
pub struct Seat {
    /// The same as long as the process and rank 0 are.
    pub number: usize,
    /// Its [`Hosts::label`].
    pub label: String,
    /// It is not in the run.
    pub waits: bool,
}

/// What a process waits for before it is in a run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Awaited {
    /// On rank 0: so many ranks of so many at most are `here`, and `least` are enough.
    Others {
        /// How many there are.
        here: usize,
        /// How many are enough.
        least: usize,
        /// How many there can be.
        most: usize,
    },
    /// Rank 0 begins once it has enough.
    Beginning,
    /// There are as many ranks as there can be: for one of them to be lost.
    Place,
}

/// A process that knows who it is.
struct Own {
    /// Its rank may be one that it is still to be given.
    identity: Identity,
    door: Door,
    /// Where rank 0 listens.
    centre: SocketAddr,
    /// Where the addresses lead.
    resolved: Vec<SocketAddr>,
}

/// Told where this process listens, says where rank 0 does: at the same address if it is this one. `None` while it is not known.
pub type Chair = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// [`Hosts::lost_after`], if nobody says otherwise: a network may pause for seconds, and a host too.
pub const DEFAULT_LOST_AFTER: Duration = Duration::from_secs(10);

/// Without the token.
impl std::fmt::Debug for Hosts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Hosts {{ addresses: {:?}, rank: {:?}, .. }}", self.addresses, self.rank)
    }
}

impl Hosts {
    /// The cluster at `addresses`, loopback only, as whichever rank this process can be.
    pub fn new(addresses: Vec<String>) -> Hosts {
        Hosts {
            addresses,
            meets: None,
            rank: None,
            least: None,
            insecure: false,
            token: String::new(),
            patience: DEFAULT_PATIENCE,
            lost_after: DEFAULT_LOST_AFTER,
            return_within: REGROUP,
            waits: |_| false,
            goes_on: false,
            knocked: None,
            chair: None,
            label: String::new(),
            kept: Kept::default(),
        }
    }

    /// `ranks` ranks at most that are on no list: all call on `address`, a `host:port`, and rank 0 is who can listen there. The others
    /// listen at the next free port of their hosts.
    pub fn meet(address: String, ranks: usize) -> Hosts {
        Hosts { meets: Some(ranks), ..Hosts::new(vec![address]) }
    }

    /// The most ranks that there can be.
    pub fn size(&self) -> usize {
        self.meets.unwrap_or(self.addresses.len())
    }

    /// Listens as the rank that this process is, to see whether it can.
    ///
    /// # Errors
    /// [`Error::Launch`] with the reason why not.
    pub fn listen(&self) -> Result<TcpListener> {
        let resolved = self.resolve(Patience::start(Duration::ZERO), || Ok(()))?;
        self.listen_as(&resolved)?.1.into_listener()
    }

    /// The addresses in a host file: one `host:port` a line in rank order, `#` begins a comment, blank lines
    /// do not count. `name` is the file's, for messages.
    ///
    /// # Errors
    /// [`Error::Launch`] with the line that is no address or is there twice, or if there are none.
    ///
    /// # Examples
    /// ```
    /// # use dunlin_comm::Hosts;
    /// let list = Hosts::parse("hosts.txt", "10.0.0.1:7000  # rank 0\n\n10.0.0.2:7000\n")?;
    /// assert_eq!(list, ["10.0.0.1:7000", "10.0.0.2:7000"]);
    /// let error = Hosts::parse("hosts.txt", "10.0.0.1").unwrap_err().to_string();
    /// assert!(error.contains("hosts.txt:1") && error.contains("host:port"), "{error}");
    /// # Ok::<(), dunlin_comm::Error>(())
    /// ```
    pub fn parse(name: &str, text: &str) -> Result<Vec<String>> {
        let mut found: Vec<(usize, &str)> = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            let entry = line.split('#').next().unwrap_or_default().trim();
            if entry.is_empty() {
                continue;
            }
            let port = entry.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port);
            if !port.is_some_and(|port| port.parse::<u16>().is_ok_and(|port| port > 0)) {
                return Err(Error::Launch(format!(
                    "{name}:{number}: {entry:?} is not host:port with a port of 1 to 65535"
                )));
            }
            if let Some((first, _)) = found.iter().find(|(_, other)| *other == entry) {
                return Err(Error::Launch(format!(
                    "{name}:{number}: {entry} is on line {first} already; each rank needs an address of its own"
                )));
            }
            found.push((number, entry));
        }
        if found.is_empty() {
            return Err(Error::Launch(format!("{name}: no addresses; one host:port a line, rank 0 first")));
        }
        Ok(found.into_iter().map(|(_, entry)| entry.to_string()).collect())
    }

    /// Rank 0, while the cluster is open: true if somebody waits to take part, and there is room.
    pub fn is_called(&self) -> bool {
        let memory = self.kept.lock();
        !memory.callers.is_empty() && memory.members.len() < self.size()
    }

    /// Rank 0, while the cluster is open: those in the run by rank, then those that wait, also if there is no room. None on other ranks.
    pub fn seats(&self) -> Vec<Seat> {
        let memory = self.kept.lock();
        let members = memory.labels.iter().map(|(seat, label)| Seat {
            number: *seat,
            label: label.clone(),
            waits: false,
        });
        let callers =
            memory.callers.iter().filter(|caller| waits(caller) && !memory.members.contains(&caller.1.rank));
        members
            .chain(callers.map(|(_, hello)| Seat {
                number: hello.rank,
                label: hello.label.clone(),
                waits: true,
            }))
            .collect()
    }

    /// `address`, a `host:port`, with this host in the place of that one, by the number that it has on the way there. Nothing is sent.
    ///
    /// # Errors
    /// [`Error::Launch`] for a name that is not known; [`Error::Io`] if there is no way.
    pub fn facing(address: &str) -> Result<SocketAddr> {
        let there = resolve(address)?;
        Ok(SocketAddr::new(meeting::way_to(there)?, there.port()))
    }

    pub(crate) fn run<J: Job>(&self, job: &J) -> Result<Vec<J::Out>> {
        let outcome = match self.run_once(job) {
            Err(Error::Failed { status: 0, .. }) => Ok(Vec::new()), // others have done it all
            outcome => outcome,
        };
        if outcome.is_ok() {
            let waiting = std::mem::take(&mut self.kept.lock().callers);
            for (stream, _) in waiting {
                let _ = answer_hello(&stream, &Err(OVER.into()), &Arc::default(), Duration::from_millis(100));
            }
        }
        sealed::settle();
        outcome
    }

    /// Finds out who this process is, and listens.
    fn identify(&self, job: &str, patience: Patience, watch: &dyn Fn(Awaited) -> Result<()>) -> Result<Own> {
        let resolved = self.resolve(patience, || watch(Awaited::Beginning))?;
        self.check_reach(&resolved)?;
        let (mut rank, mut centre) = (0, resolved[0]);
        let (own, door, address) = self.listen_as(&resolved)?;
        match &self.chair {
            None => rank = own,
            Some(chair) => {
                centre = meeting::find_rank_0(&**chair, &address, patience, || watch(Awaited::Beginning))?;
                let mut memory = self.kept.lock();
                memory.turn_to(centre);
                if resolve(&address)? != centre {
                    rank = memory.own.unwrap_or(ANY);
                }
            }
        }
        if rank != ANY {
            self.kept.lock().own = Some(rank);
        }
        let identity = Identity {
            rank,
            size: self.size(),
            token: self.token.clone(),
            address,
            job: job.into(),
            label: self.label.clone(),
            is_sealed: self.is_beyond(&resolved) && !self.insecure,
            is_open: self.meets.is_some(),
        };
        Ok(Own { identity, door, centre, resolved })
    }

    fn run_once<J: Job>(&self, job: &J) -> Result<Vec<J::Out>> {
        match self.assemble(J::NAME, &|| encode_job(job))? {
            (star, None) => star.run(job),
            (star, Some(bytes)) => star.run_encoded::<J>(&bytes),
        }
    }

    /// The cluster of ranks that a launcher has started, each a process like this one: `dunlin run -n 4 -- PROGRAM`, Slurm, MPI, torchrun.
    /// `None` if nobody has.
    ///
    /// # Errors
    /// [`Error::Launch`] naming the variable of the environment that is missing or wrong.
    pub fn started() -> Result<Option<Hosts>> {
        let started = environment::started().map_err(Error::Launch)?;
        Ok(started.map(|Started { rank, ranks, address, .. }| Hosts {
            rank: Some(rank),
            ..Hosts::meet(address, ranks)
        }))
    }

    /// The handle of this process on the others, for a program that runs by itself and not as a [`Job`]. It ends with [`Comm::close`]. After a
    /// loss those that are left drop it, and open another among themselves: with [`Hosts::goes_on`] and
    /// [`Cluster::without`](crate::Cluster::without).
    ///
    /// # Blocking
    /// Until all others do the same, or enough of them.
    ///
    /// # Errors
    /// [`Error::Launch`] if they do not come; [`Error::Lost`].
    pub fn open(&self) -> Result<Comm> {
        self.assemble("", &|| Ok(Buffer::new()))?.0.open()
    }

    /// Brings the ranks together; those that are not rank 0 also get the `job` that it has encoded, which is known as `name`.
    fn assemble(&self, name: &str, job: &dyn Fn() -> Result<Buffer>) -> Result<(Star, Option<Buffer>)> {
        let size = self.size();
        check_size(size)?;
        let patience = Patience::start(self.patience);
        let watch = |awaited: Awaited| match (self.waits)(awaited) {
            true => Err(Error::Failed {
                status: Lost::INTERRUPTED,
                text: "interrupted while the ranks joined; nothing was begun".into(),
            }),
            false => Ok(()),
        };
        let Own { identity, door, centre, resolved } = self.identify(name, patience, &watch)?;
        let rank = identity.rank;
        let spins =
            |addresses: &[String], own: &str| has_processors(self.neighbours(&resolved, addresses, own));
        let mut last_act = LastAct::new(self.goes_on, |_| true);
        last_act.has_failover = self.chair.is_some();
        let own = identity.address.clone();
        let mut check_leader = meeting::watch_leader(self.chair.as_deref(), &own, centre);
        if rank == 0 {
            let (job_bytes, silence) = (job()?, Silence(self.lost_after));
            let (expected, has_begun) = {
                let memory = self.kept.lock();
                (memory.expected(), memory.has_begun)
            };
            let least = self.least.or(has_begun.then_some(1));
            let roll = Roll { expected, least, quiet: Some(self.return_within), kept: self.kept.clone() };
            let (star, members) = Star::gather(
                identity,
                door,
                patience,
                job_bytes,
                (silence, last_act),
                roll,
                &mut |joined| {
                    check_leader()?;
                    watch(Awaited::Others {
                        here: joined.len() + 1,
                        least: least.unwrap_or(size),
                        most: size,
                    })
                },
            )?;
            self.kept.lock().begins_with(members);
            let gate = Some(Gate { kept: self.kept.clone(), knocked: self.knocked, is_attended: true });
            return Ok((Star { spins: spins(&star.addresses, &own), gate, ..star }, None));
        }
        let (star, welcome, bytes) = Star::join(identity, door, patience, centre, last_act, |is_full| {
            check_leader()?;
            watch(if is_full == Some(true) { Awaited::Place } else { Awaited::Beginning })
        })?;
        self.kept.lock().takes(welcome.seat);
        if let Some(text) = self.contradicts(&welcome.addresses, rank) {
            return Err(star.give_up(Error::Launch(text)));
        }
        Ok((Star { spins: spins(&star.addresses, &own), ..star }, Some(bytes)))
    }

    /// What is wrong between the list of rank 0, with `theirs` of it in the run, and the one here.
    fn contradicts(&self, theirs: &[String], rank: usize) -> Option<String> {
        // Of a run that goes on some may be missing; the others are where the list says.
        let all = theirs.len() == self.addresses.len();
        let is_elsewhere = |r: &usize| match all {
            true => theirs[*r] != self.addresses[*r],
            false => !self.addresses.contains(&theirs[*r]),
        };
        let other = (0..theirs.len()).find(|rank| self.meets.is_none() && is_elsewhere(rank))?;
        Some(format!(
            "rank {other} is at {} in the list of rank 0, and at {} in that of rank {rank}",
            theirs[other], self.addresses[other]
        ))
    }

    /// The cluster once rank `lost` is gone, which is not waited for; `None` if that was rank 0, and nobody says who is it now.
    pub(crate) fn without(&self, lost: usize) -> Option<Hosts> {
        self.kept.forget(lost);
        (lost != 0 || self.chair.is_some()).then(|| self.clone())
    }

    /// Listens as the given rank, or as the first that this process can be: which, and where the others reach it.
    fn listen_as(&self, resolved: &[SocketAddr]) -> Result<(usize, Door, String)> {
        let (own, door) = {
            let mut memory = self.kept.lock();
            (memory.own.or(self.rank), memory.door.take())
        };
        let is_beyond = self.is_beyond(resolved);
        if self.meets.is_some() {
            let own = if self.chair.is_some() { Some(ANY) } else { own };
            return meeting::open((resolved[0], &self.addresses[0]), own, door, is_beyond);
        }
        if let (Some(own), Some(door)) = (own, door) {
            return Ok((own, door, self.addresses[own].clone()));
        }
        if let Some(rank) = own {
            let address = resolved.get(rank).ok_or_else(|| {
                Error::Launch(format!(
                    "this is to be rank {rank}, but there are {} addresses",
                    resolved.len()
                ))
            })?;
            return Ok((rank, Door::open(reachable(*address, is_beyond))?, self.addresses[rank].clone()));
        }
        let mut refusals = String::new();
        for (rank, address) in resolved.iter().enumerate() {
            match Door::open(reachable(*address, is_beyond)) {
                Ok(door) => return Ok((rank, door, self.addresses[rank].clone())),
                Err(error) => refusals += &format!("; {error}"),
            }
        }
        Err(Error::Launch(format!("none of the addresses is a free one of this host{refusals}")))
    }

    /// Where the addresses lead. A name at which ranks meet may be given out only while they start.
    fn resolve(&self, patience: Patience, mut watch: impl FnMut() -> Result<()>) -> Result<Vec<SocketAddr>> {
        loop {
            let found: Result<Vec<_>> = self.addresses.iter().map(|address| resolve(address)).collect();
            if found.is_ok() || self.meets.is_none() || patience.is_over() {
                return found;
            }
            watch()?;
            sleep(Duration::from_millis(500).min(patience.left()));
        }
    }
}
