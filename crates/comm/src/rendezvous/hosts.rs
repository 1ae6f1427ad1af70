//! Ranks on several hosts. Each process is started externally, with either a common host list or a rendezvous
//! address.

mod addresses;
pub(crate) mod dynamic;

use super::environment::{self, LauncherEnv};
use super::handshake::{
    Deadline, HandshakeListener, Identity, LeaderContact, RUN_FINISHED, UNASSIGNED_RANK, reply_to_hello,
};
use super::state::{JoinPolicy, SharedState};
use super::{DEFAULT_JOIN_TIMEOUT, DEFAULT_SETTLE_TIME, Rendezvous, check_size, encode_job, resolve};
pub use crate::election::LeaderResolver;
use crate::election::{Election, Leader};
use crate::failure_detector::{AbortPolicy, HeartbeatTimeout};
use crate::job::Job;
use crate::link::spin::cores_per_rank;
use crate::membership::{Generation, Quorum};
use crate::session::{Group, Interruption, Role};
use crate::time::sleep;
use crate::{Buffer, Comm, Error, RankFailure, Result};
use addresses::bind_address;
pub(super) use addresses::open_probe;
pub use addresses::{is_loopback_literal, probe};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

/// A cluster with one process per rank, on one or more hosts. Each rank uses a single port.
#[derive(Clone)]
pub struct Hosts {
    /// The `host:port` of each rank in rank order, identical on every host. A [dynamic](Hosts::dynamic)
    /// cluster lists only rank 0.
    pub addresses: Vec<String>,
    /// The maximum number of ranks of a dynamic cluster, or `None` with a host list.
    #[doc(alias = "max_ranks")]
    pub meets: Option<usize>,
    /// The rank of this process. Defaults to the first rank whose address it can bind.
    pub rank: Option<usize>,
    /// The minimum number of ranks needed to start or recover, once no further rank has joined for
    /// [`Hosts::return_within`]. `None` requires all ranks at the start, and only one rank after a failure.
    #[doc(alias = "min_ranks")]
    pub least: Option<usize>,
    /// Disables TLS, which is otherwise used for all non-loopback clusters.
    pub insecure: bool,
    /// The secret shared by all processes of the run. Connections with another token are rejected. TLS
    /// requires at least 16 characters.
    pub token: String,
    /// The rendezvous timeout: how long the ranks have to join.
    #[doc(alias = "join_timeout")]
    pub patience: Duration,
    /// The heartbeat timeout. All ranks use the value set on rank 0.
    #[doc(alias = "heartbeat_timeout")]
    pub lost_after: Duration,
    /// How long recovery waits for more surviving ranks after the last rank reconnected. The default is 3
    /// seconds. A rank that computes for longer without communicating is excluded from the restarted run, unless it
    /// has called [`Comm::delay_recovery_while_busy`].
    #[doc(alias = "rejoin_timeout")]
    pub return_within: Duration,
    /// A callback invoked periodically during the rendezvous. Returning true aborts the wait, for example
    /// after Ctrl-C.
    #[doc(alias = "should_abort")]
    pub waits: fn(RendezvousStatus) -> bool,
    /// Whether the caller restarts the cluster with the surviving ranks after a failure, using
    /// [`Cluster::without`](crate::Cluster::without). If so, this rank gets time to notice the failure.
    #[doc(alias = "recover")]
    pub goes_on: bool,
    /// A callback invoked on rank 0 when a new worker asks to join during a run. The worker waits until the
    /// caller restarts the cluster. `None` rejects new workers.
    #[doc(alias = "on_join_request")]
    pub knocked: Option<fn()>,
    /// Leader discovery for a dynamic cluster whose leader can change. If set, `addresses` holds any address
    /// that all hosts can reach. [`Hosts::with_election`] sets it.
    #[doc(alias = "leader_resolver")]
    pub chair: Option<LeaderResolver>,
    /// A description of this process, of at most 2 KiB, that rank 0 reads through [`Hosts::members`].
    pub label: String,
    /// The membership state, preserved across restarts.
    #[doc(alias = "membership")]
    pub kept: SharedState,
}

/// An active or pending member of the cluster.
#[derive(Clone, Debug)]
pub struct MemberInfo {
    /// The member number. Unlike the rank, it does not change at a restart, unless the process or the leader has
    /// failed.
    #[doc(alias = "member_id")]
    pub number: usize,
    /// Its [`Hosts::label`].
    pub label: String,
    /// Whether the process is still waiting to join.
    #[doc(alias = "is_pending")]
    pub waits: bool,
}

/// The condition that a process is waiting for during the rendezvous.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum RendezvousStatus {
    /// Rank 0 is waiting for more ranks.
    #[doc(alias = "WaitingForRanks")]
    Others {
        /// The number of ranks that have joined.
        here: usize,
        /// The minimum number of ranks.
        least: usize,
        /// The maximum number of ranks.
        most: usize,
    },
    /// The process is waiting for rank 0 to start the run.
    #[doc(alias = "WaitingForLeader")]
    Beginning,
    /// The cluster is full, and the process is waiting for a free slot.
    #[doc(alias = "WaitingForSlot")]
    Place,
}

/// The identity and listener of this process before the rendezvous.
struct LocalNode {
    /// The identity of this process, whose rank may still be unassigned.
    identity: Identity,
    listener: HandshakeListener,
    leader: Leader,
    /// The resolved [`Hosts::addresses`].
    resolved: Vec<SocketAddr>,
}

/// The default for [`Hosts::lost_after`]. Networks and hosts can both pause for several seconds.
pub const DEFAULT_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// Omits the token.
impl std::fmt::Debug for Hosts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Hosts {{ addresses: {:?}, rank: {:?}, .. }}", self.addresses, self.rank)
    }
}

impl Group for Hosts {
    fn role(&self) -> Option<Role> {
        self.goes_on.then(|| Role::new(self.state().lock().table.is_some(), self.has_failover()))
    }

    fn prepare_recovery(&self, interruption: &Interruption) {
        self.prepare_recovery_without(interruption.failure().map(|failure| failure.rank));
        if let Interruption::WorkerFailed(_) = interruption {
            self.state().lock().open_vacancy();
        }
    }
}

impl Hosts {
    /// Creates a cluster from a host list. Without a token, only loopback addresses are allowed. The process
    /// takes the first rank whose address it can bind.
    pub fn new(addresses: Vec<String>) -> Hosts {
        Hosts {
            addresses,
            meets: None,
            rank: None,
            least: None,
            insecure: false,
            token: String::new(),
            patience: DEFAULT_JOIN_TIMEOUT,
            lost_after: DEFAULT_HEARTBEAT_TIMEOUT,
            return_within: DEFAULT_SETTLE_TIME,
            waits: |_| false,
            goes_on: false,
            knocked: None,
            chair: None,
            label: String::new(),
            kept: SharedState::default(),
        }
    }

    /// Creates a cluster of at most `ranks` ranks without a host list. All processes connect to `address`, a
    /// `host:port`, and the one that can bind it becomes rank 0. The others listen on the next free port of
    /// their host.
    pub fn dynamic(address: String, ranks: usize) -> Hosts {
        Hosts { meets: Some(ranks), ..Hosts::new(vec![address]) }
    }

    /// Returns the maximum number of ranks.
    pub fn size(&self) -> usize {
        self.meets.unwrap_or(self.addresses.len())
    }

    /// Returns whether ranks connect to a rendezvous address instead of using a host list.
    fn is_dynamic(&self) -> bool {
        self.meets.is_some()
    }

    /// Lets `election` choose the leader of this [dynamic](Hosts::dynamic) cluster, so that the run survives the
    /// failure of rank 0.
    #[must_use]
    pub fn with_election(self, election: Arc<dyn Election>) -> Hosts {
        self.state().lock().election = Some(election.clone());
        Hosts { chair: Some(Arc::new(move |address| Some(election.campaign(address)?.address))), ..self }
    }

    /// Numbers this cluster among several that a program opens in turn with the same address and token. A rank waits
    /// for a leader with a lower number, and is rejected by one with a higher number.
    #[must_use]
    pub fn with_call_number(self, call: u64) -> Hosts {
        self.state().lock().call = Some(call);
        self
    }

    /// Returns whether a new leader can take over when rank 0 fails.
    pub fn has_failover(&self) -> bool {
        self.chair.is_some()
    }

    /// Returns the last generation in which this process took part, if any.
    pub fn generation(&self) -> Option<Generation> {
        self.state().lock().generation
    }

    /// Returns the address of `rank` in the last generation, unless a recovery has already excluded it.
    pub fn address_of(&self, rank: usize) -> Option<String> {
        self.state().lock().address_of(rank).map(String::from)
    }

    /// Prepares a recovery whose rendezvous does not wait for `ranks` of the last generation. They may join again.
    pub fn prepare_recovery_without(&self, ranks: impl IntoIterator<Item = usize>) {
        let mut state = self.state().lock();
        state.is_recovering = state.generation.is_some();
        ranks.into_iter().for_each(|rank| state.fail(rank));
    }

    /// Closes the leader's port and forgets its members, so that they elect another leader. Drop the communicator
    /// first. This has no effect on a worker.
    pub fn step_down(&self) {
        let mut state = self.state().lock();
        state.follow();
        state.listener = None;
    }

    /// Returns a new cluster with the same settings. On rank 0 it takes over the port, so that no other process can bind
    /// it in between. Drop the communicator first.
    pub fn without_members(&self) -> Hosts {
        let hosts = Hosts { kept: SharedState::default(), ..self.clone() };
        hosts.state().lock().listener = self.state().lock().listener.take();
        hosts
    }

    /// Returns the election, if the cluster has one.
    pub fn election(&self) -> Option<Arc<dyn Election>> {
        let resolver = self.chair.clone()?;
        Some(self.state().lock().election.clone().unwrap_or_else(|| Arc::new(resolver)))
    }

    fn state(&self) -> &SharedState {
        &self.kept
    }

    /// Binds the address of this process, to check that it is available.
    ///
    /// # Errors
    /// Returns [`Error::Launch`] if the address cannot be resolved or bound.
    pub fn listen(&self) -> Result<TcpListener> {
        let resolved = self.resolve(Deadline::start(Duration::ZERO), || Ok(()))?;
        self.bind_listener(&resolved)?.1.into_listener()
    }

    /// Parses a host file with one `host:port` per line, in rank order. `#` starts a comment, and blank lines
    /// are ignored. `name` is the file name for error messages.
    ///
    /// # Errors
    /// Returns [`Error::Launch`] if a line is invalid or a duplicate, or if there are no addresses.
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
        let mut entries: Vec<(usize, &str)> = Vec::new();
        for (line_number, line) in (1..).zip(text.lines()) {
            let entry = line.split('#').next().unwrap_or_default().trim();
            if entry.is_empty() {
                continue;
            }
            let port = entry.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port);
            if !port.is_some_and(|port| port.parse::<u16>().is_ok_and(|port| port > 0)) {
                return Err(Error::Launch(format!(
                    "{name}:{line_number}: {entry:?} is not host:port with a port of 1 to 65535"
                )));
            }
            if let Some((first, _)) = entries.iter().find(|(_, other)| *other == entry) {
                return Err(Error::Launch(format!(
                    "{name}:{line_number}: {entry} already appears on line {first}; each rank needs its own \
                     address"
                )));
            }
            entries.push((line_number, entry));
        }
        if entries.is_empty() {
            return Err(Error::Launch(format!(
                "{name}: no addresses; list one host:port per line, starting with rank 0"
            )));
        }
        Ok(entries.into_iter().map(|(_, entry)| entry.to_string()).collect())
    }

    /// Returns whether a worker is waiting to join and a slot is free. Meaningful only on rank 0, while a job
    /// runs or the communicator from [`Hosts::open`] is open.
    pub fn has_pending_join(&self) -> bool {
        let mut state = self.state().lock();
        !state.waiting_workers().is_empty() && state.active_count() < self.size()
    }

    /// Returns the active members in rank order, followed by all pending workers, even if the cluster is
    /// full. Meaningful only on rank 0, while a job runs or the communicator from [`Hosts::open`] is open.
    /// The list is empty on other ranks.
    pub fn members(&self) -> Vec<MemberInfo> {
        let mut state = self.state().lock();
        let Some(table) = state.current_table() else { return Vec::new() };
        let mut members: Vec<MemberInfo> = (table.iter())
            .map(|(number, peer)| MemberInfo {
                number: number as usize,
                label: peer.label.clone(),
                waits: !table.is_active(number),
            })
            .collect();
        members.sort_by_key(|member| member.waits);
        members
    }

    /// Returns the local IP address that routes to `address`, a `host:port`, combined with the same port. No
    /// packet is sent.
    ///
    /// # Errors
    /// Returns [`Error::Launch`] if the name cannot be resolved, or [`Error::Io`] if there is no route.
    pub fn local_address_for(address: &str) -> Result<SocketAddr> {
        let remote = resolve(address)?;
        Ok(SocketAddr::new(dynamic::local_ip_for(remote)?, remote.port()))
    }

    pub(crate) fn run<J: Job>(&self, job: &J) -> Result<Vec<J::Out>> {
        let outcome = match self.run_once(job) {
            Err(Error::Failed { status: 0, .. }) => Ok(Vec::new()), // The run finished without this process.
            outcome => outcome,
        };
        if outcome.is_ok() {
            self.dismiss_pending();
        }
        outcome
    }

    /// Tells the workers that wait to join that the run has finished. Their [`Hosts::open`] returns [`Error::Failed`]
    /// with the status 0. This has an effect only on rank 0.
    pub fn dismiss_pending(&self) {
        let connections = self.state().lock().take_connections();
        for mut stream in connections {
            let _ = reply_to_hello(
                &mut stream,
                &Err(RUN_FINISHED.into()),
                &Arc::default(),
                Duration::from_millis(100),
            );
        }
    }

    /// Determines the identity of this process and opens its listener.
    fn prepare_local_node(
        &self,
        job: &str,
        deadline: Deadline,
        check: &dyn Fn(RendezvousStatus) -> Result<()>,
    ) -> Result<LocalNode> {
        let resolved = self.resolve(deadline, || check(RendezvousStatus::Beginning))?;
        self.check_addresses(&resolved)?;
        let (requested_rank, listener, address) = self.bind_listener(&resolved)?;
        let (rank, leader) = match self.election() {
            None => (requested_rank, Leader::new(&self.addresses[0], 0)),
            Some(election) => {
                let leader = dynamic::find_leader(&*election, &address, self.state(), deadline, || {
                    check(RendezvousStatus::Beginning)
                })?;
                (
                    if dynamic::is_same_address(&leader.address, &address) { 0 } else { UNASSIGNED_RANK },
                    leader,
                )
            }
        };
        let mut state = self.state().lock();
        state.requested_rank = Some(rank);
        if rank != 0 {
            state.follow();
        } else if self.goes_on {
            // Keep listening if the rendezvous fails, because workers take a closed port for the leader's exit.
            state.listener = Some(listener.share());
        }
        let is_recovering = rank != 0 && std::mem::take(&mut state.is_recovering);
        let leader_contact = if rank != 0 && self.has_failover() {
            LeaderContact::Probed
        } else if is_recovering {
            LeaderContact::Admitted
        } else {
            LeaderContact::None
        };
        let identity = Identity {
            generation: Generation { term: leader.term, ..state.generation.unwrap_or_default() },
            leader_contact,
            address,
            job: job.into(),
            label: self.label.clone(),
            slurm_step: self.rank.and_then(|rank| environment::slurm_step(rank, self.meets?)),
            call: state.call,
            uses_tls: self.is_remote(&resolved) && !self.insecure,
            is_dynamic: self.is_dynamic(),
            ..Identity::new(state.node, rank, self.size(), self.token.clone())
        };
        Ok(LocalNode { identity, listener, leader, resolved })
    }

    fn run_once<J: Job>(&self, job: &J) -> Result<Vec<J::Out>> {
        match self.rendezvous(J::NAME, &|| encode_job(job))? {
            (rendezvous, None) => rendezvous.run(job),
            (rendezvous, Some(bytes)) => rendezvous.run_encoded::<J>(&bytes),
        }
    }

    /// Returns the cluster described by the environment variables of `dunlin run -n 4 -- PROGRAM`, Slurm, MPI
    /// or torchrun, or `None` if no launcher set them.
    ///
    /// # Errors
    /// Returns [`Error::Launch`], naming the missing or invalid variable.
    pub fn from_env() -> Result<Option<Hosts>> {
        let env = environment::from_env().map_err(Error::Launch)?;
        Ok(env.map(|LauncherEnv { rank, ranks, address, .. }| Hosts {
            rank: Some(rank),
            ..Hosts::dynamic(address, ranks)
        }))
    }

    /// Joins the cluster and returns a communicator, for programs that do not use [`Job`]. Shut it down with
    /// [`Comm::close`].
    ///
    /// To recover from failures, set [`Hosts::goes_on`] and call this from the workload of a
    /// [`Session`](crate::session::Session). Alternatively, drop the communicator after a failure and open the cluster
    /// that [`Cluster::without`](crate::Cluster::without) returns.
    ///
    /// # Blocking
    /// Blocks until all or enough ranks have joined.
    ///
    /// # Errors
    /// Returns [`Error::Launch`] if too few ranks join in time, or [`Error::Lost`] if a rank fails.
    pub fn open(&self) -> Result<Comm> {
        self.open_job("")
    }

    /// Works like [`Hosts::open`], but rejects a process with another `name` for its job.
    ///
    /// # Errors
    /// Returns the errors of [`Hosts::open`].
    pub fn open_job(&self, name: &str) -> Result<Comm> {
        self.rendezvous(name, &|| Ok(Buffer::new()))?.0.open()
    }

    /// Joins the cluster and runs `body`, for ranks that each get their work from their own arguments. A rank with
    /// another `name` for that work is rejected.
    ///
    /// # Errors
    /// Returns the errors of [`Hosts::open`], or the first error of any rank.
    pub fn run_closure<T>(&self, name: &str, body: impl FnOnce(&mut Comm) -> Result<T>) -> Result<T> {
        self.rendezvous(name, &|| Ok(Buffer::new()))?.0.run_closure(body)
    }

    /// Runs the rendezvous for the job called `name`. Rank 0 calls `job` to encode the job and sends the
    /// result. The other ranks return the encoded job that they received.
    fn rendezvous(
        &self,
        name: &str,
        job: &dyn Fn() -> Result<Buffer>,
    ) -> Result<(Rendezvous, Option<Buffer>)> {
        let &Hosts {
            least: configured_min_ranks,
            patience: join_timeout,
            lost_after: heartbeat_timeout,
            return_within: rejoin_timeout,
            waits: should_abort,
            goes_on: recovers,
            knocked: on_join_request,
            ..
        } = self;
        let size = self.size();
        check_size(size)?;
        let deadline = Deadline::start(join_timeout);
        let check = |status: RendezvousStatus| match should_abort(status) {
            true => Err(Error::Failed {
                status: RankFailure::INTERRUPTED,
                text: "interrupted during the rendezvous; the run did not start".into(),
            }),
            false => Ok(()),
        };
        let LocalNode { identity, listener, leader, resolved } =
            self.prepare_local_node(name, deadline, &check)?;
        let rank = identity.rank;
        let mut abort_policy = AbortPolicy::new(recovers, |_| true);
        abort_policy.has_failover = self.has_failover();
        let local_address = identity.address.clone();
        let mut check_leader = dynamic::watch_leader(self.election(), &local_address, &leader);
        let (mut rendezvous, received_job) = if rank == 0 {
            let (job_bytes, heartbeat_timeout) = (job()?, HeartbeatTimeout(heartbeat_timeout));
            let min_ranks =
                configured_min_ranks.unwrap_or(if self.generation().is_some() { 1 } else { size });
            let mut rendezvous = Rendezvous::gather(
                identity,
                listener,
                deadline,
                job_bytes,
                (heartbeat_timeout, abort_policy),
                (Quorum::new(min_ranks, size, rejoin_timeout), self.state()),
                &mut |joined| {
                    check_leader()?;
                    check(RendezvousStatus::Others { here: joined.len() + 1, least: min_ranks, most: size })
                },
            )?;
            rendezvous.join_policy =
                Some(JoinPolicy { state: self.state().clone(), on_join_request, accepts_during_run: true });
            (rendezvous, None)
        } else {
            let joined =
                Rendezvous::join(identity, listener, deadline, &leader.address, abort_policy, |is_full| {
                    check_leader()?;
                    check(if is_full == Some(true) {
                        RendezvousStatus::Place
                    } else {
                        RendezvousStatus::Beginning
                    })
                });
            if let (Err(Error::Launch(_)), Some(election)) = (&joined, self.election()) {
                let check = || check(RendezvousStatus::Beginning);
                dynamic::confirm_leader(&*election, &local_address, &leader, deadline, check)?;
            }
            let (rendezvous, welcome, bytes) = joined?;
            self.state().lock().enter(&welcome);
            if let Some(text) = self.host_list_conflict(&welcome.addresses, rank) {
                return Err(rendezvous.fail(Error::Launch(text)));
            }
            (rendezvous, Some(bytes))
        };
        rendezvous.cores_per_rank =
            cores_per_rank(self.count_local_ranks(&resolved, &rendezvous.addresses, &local_address));
        Ok((rendezvous, received_job))
    }

    /// Describes a conflict between the local host list and the list `received` from rank 0, if there is one.
    fn host_list_conflict(&self, received: &[String], rank: usize) -> Option<String> {
        // After a recovery some ranks may be missing, but the remaining addresses must be in the list.
        let is_complete = received.len() == self.addresses.len();
        let differs = |index: &usize| match is_complete {
            true => received[*index] != self.addresses[*index],
            false => !self.addresses.contains(&received[*index]),
        };
        let conflicting_rank = (0..received.len()).find(|rank| !self.is_dynamic() && differs(rank))?;
        Some(format!(
            "the host lists differ: rank {conflicting_rank} is at {} according to rank 0, but at {} according to \
             rank {rank}",
            received[conflicting_rank], self.addresses[conflicting_rank]
        ))
    }

    /// Returns the cluster without `failed_rank`, or `None` if rank 0 failed and there is no leader
    /// discovery.
    pub(crate) fn without(&self, failed_rank: usize) -> Option<Hosts> {
        self.state().lock().fail(failed_rank);
        (failed_rank != 0 || self.has_failover()).then(|| self.clone())
    }

    /// Binds the address of the configured rank, or the first one available. Returns the rank, the listener
    /// and the address to advertise.
    fn bind_listener(&self, resolved: &[SocketAddr]) -> Result<(usize, HandshakeListener, String)> {
        let (local_rank, listener) = {
            let mut state = self.state().lock();
            (state.requested_rank.or(self.rank), state.listener.take())
        };
        let is_remote = self.is_remote(resolved);
        if self.is_dynamic() {
            let local_rank = if self.has_failover() { Some(UNASSIGNED_RANK) } else { local_rank };
            return dynamic::open((resolved[0], &self.addresses[0]), local_rank, listener, is_remote);
        }
        if let (Some(local_rank), Some(listener)) = (local_rank, listener) {
            return Ok((local_rank, listener, self.addresses[local_rank].clone()));
        }
        if let Some(rank) = local_rank {
            let address = resolved.get(rank).ok_or_else(|| {
                Error::Launch(format!(
                    "rank {rank} is out of range for a host list with {} addresses",
                    resolved.len()
                ))
            })?;
            return Ok((
                rank,
                HandshakeListener::open(bind_address(*address, is_remote))?,
                self.addresses[rank].clone(),
            ));
        }
        let mut errors = String::new();
        for (rank, address) in resolved.iter().enumerate() {
            match HandshakeListener::open(bind_address(*address, is_remote)) {
                Ok(listener) => return Ok((rank, listener, self.addresses[rank].clone())),
                Err(error) => errors += &format!("; {error}"),
            }
        }
        Err(Error::Launch(format!("cannot listen at any address in the host list{errors}")))
    }

    /// Resolves the addresses. Retries in a dynamic cluster, whose DNS name may appear only while the ranks
    /// are starting.
    pub(crate) fn resolve(
        &self,
        deadline: Deadline,
        mut check: impl FnMut() -> Result<()>,
    ) -> Result<Vec<SocketAddr>> {
        loop {
            let resolved: Result<Vec<_>> = self.addresses.iter().map(|address| resolve(address)).collect();
            if resolved.is_ok() || !self.is_dynamic() || deadline.has_passed() {
                return resolved;
            }
            check()?;
            sleep(Duration::from_millis(500).min(deadline.remaining()));
        }
    }
}
