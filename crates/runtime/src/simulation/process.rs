//! One process of a simulated run. It does one thing per tick, so that a fault can strike between any two.

use super::network::Socket;
use super::storage::Client;
use super::{HOSTS, TICK, World, time};
use crate::election::Signature;
use crate::election::candidate::{Candidate, JobIdentity, Status};
use crate::election::lease::Release;
use crate::election::storage::StorageLease;
use dunlin::comm::session::{
    FailureDetector, Group, Interruption, Leader, Membership, NodeId, Quorum, Role, Session, Workload,
};
use dunlin::comm::{Error, RankFailure, Result};
use dunlin_store::{CommitLog, Record};
use serde::{Deserialize, Serialize};
use std::cell::{RefCell, RefMut};
use std::io::ErrorKind;
use std::time::Duration;

pub(super) const STEPS: u64 = 24;
const CHECKPOINT_STEPS: u64 = 3;
const LANES: usize = 6;
const LEASE: Duration = Duration::from_secs(3);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of ticks between two renewals of the lease, or two checks of the election during a rendezvous.
const ELECTION_TICKS: u64 = 4;

/// A model whose value depends on the order of the steps, and on how often each lane contributed to each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Model {
    pub(super) steps: u64,
    value: u64,
}

impl Model {
    /// Returns the result of `steps` steps on one machine.
    pub(super) fn after(steps: u64) -> Model {
        (0..steps).fold(Model::default(), |model, _| model.updated(model.gradient(0, 1)))
    }

    fn gradient(self, rank: usize, ranks: usize) -> u64 {
        (rank..LANES).step_by(ranks).map(|lane| (self.steps + 1) << (8 * lane)).sum()
    }

    fn updated(self, gradient: u64) -> Model {
        Model { steps: self.steps + 1, value: self.value.wrapping_mul(31).wrapping_add(gradient) }
    }
}

#[derive(Clone)]
pub(super) enum Message {
    Hello {
        node: NodeId,
        term: u64,
    },
    Welcome {
        rank: usize,
        ranks: usize,
    },
    Heartbeat,
    Step(Model),
    Gradient(u64),
    /// The leader's decision that the generation has ended.
    Abort(RankFailure),
    Finish,
}

enum Phase {
    Electing,
    Gathering(Leader),
    Joining(Leader, Socket),
    Leading(Generation),
    Working { leader: Socket, rank: usize, ranks: usize, detector: FailureDetector<usize> },
    Finished,
}

/// The leader's state in one generation.
struct Generation {
    /// The connections of the ranks from 1 on.
    workers: Vec<Socket>,
    detector: FailureDetector<usize>,
    log: CommitLog<Client, Model>,
    model: Model,
    task: Task,
}

enum Task {
    TakeOver,
    StartStep,
    Reduce(Vec<u64>),
    Commit,
    Release,
}

/// A membership table with the connection of each waiting worker.
type Table = Membership<Option<Socket>>;

/// A process's view of the cluster. Only the leader has a table.
#[derive(Default)]
struct View(RefCell<Option<Table>>);

impl Group for View {
    fn role(&self) -> Option<Role> {
        Some(Role::new(self.0.borrow().is_some(), true))
    }

    fn prepare_recovery(&self, interruption: &Interruption) {
        if let (Some(table), Interruption::WorkerFailed(failure) | Interruption::WorkerRejected(failure)) =
            (&mut *self.0.borrow_mut(), interruption)
        {
            table.fail(failure.rank);
        }
    }
}

/// The steps of the latest checkpoint that a process has seen.
struct Progress(u64);

impl Workload<View> for Progress {
    /// The phase in which the next generation begins. A simulated process cannot block until it ends.
    type Output = Phase;

    fn resume(&mut self, _: &View) -> Result<Phase> {
        Ok(Phase::Electing)
    }

    fn progress(&self) -> u64 {
        self.0
    }
}

pub(super) struct Process {
    host: usize,
    node: NodeId,
    candidate: Candidate,
    session: Session<View>,
    phase: Phase,
    progress: Progress,
}

fn address(host: usize) -> String {
    format!("10.0.0.{host}:7001")
}

fn failure(rank: usize, cause: impl Into<String>, status: u8) -> Error {
    Error::Lost(RankFailure { rank, cause: cause.into(), held: String::new(), status })
}

impl Process {
    pub(super) fn start(host: usize, world: &mut World) -> Process {
        let node = NodeId::from_name(&format!("{host} {}", world.tick));
        let lease = StorageLease::new(world.bucket.election(host), node.to_string(), LEASE);
        let job =
            JobIdentity { signature: Signature::new("train"), failover_time: 2 * LEASE, runs_once: true };
        world.network.listen(host);
        Process {
            host,
            node,
            candidate: Candidate::new(Box::new(lease), job, host.to_string()),
            session: Session::new(View::default()),
            phase: Phase::Electing,
            progress: Progress(0),
        }
    }

    fn table(&self) -> RefMut<'_, Option<Table>> {
        self.session.group().0.borrow_mut()
    }

    pub(super) fn is_leader(&self) -> bool {
        self.candidate.is_leader()
    }

    /// Acts for one tick. If the process exits, returns whether the run has finished.
    pub(super) fn act(&mut self, world: &mut World) -> Option<bool> {
        let next_phase = match std::mem::replace(&mut self.phase, Phase::Electing) {
            Phase::Electing => Ok(self.campaign(world)),
            Phase::Gathering(leader) => self.gather(leader, world),
            Phase::Joining(leader, socket) => self.await_welcome(leader, socket, world),
            Phase::Leading(generation) => self.lead(generation, world),
            Phase::Working { leader, rank, ranks, detector } => work(leader, (rank, ranks), detector, world),
            Phase::Finished => return Some(true),
        };
        match next_phase.or_else(|error| self.session.recover(error, &mut self.progress)) {
            Ok(phase) => self.phase = phase,
            Err(_) => return Some(false),
        }
        // As in a real process, the lease is renewed independently of training, which does not wait for it.
        if world.tick.is_multiple_of(ELECTION_TICKS)
            && self.candidate.renew(time(world.tick)).unwrap_or(false)
        {
            self.phase = Phase::Electing;
        }
        None
    }

    fn campaign(&mut self, world: &mut World) -> Phase {
        let now = time(world.tick);
        let leader = match self.candidate.campaign(&address(self.host), now) {
            Ok(Status::Leader(leader)) => leader,
            Ok(Status::Finished) => return Phase::Finished,
            _ => return Phase::Electing,
        };
        if leader.address == address(self.host) {
            let mut table = self.table();
            let table = table.get_or_insert_with(|| Membership::new(1));
            table.set_term(leader.term);
            table.join(self.node, Some(0), None, now);
            return Phase::Gathering(leader);
        }
        *self.table() = None;
        let host = (0..HOSTS).find(|host| address(*host) == leader.address).unwrap();
        match world.network.connect(self.host, host) {
            Ok(socket) => {
                socket.send(Message::Hello { node: self.node, term: leader.term });
                return Phase::Joining(leader, socket);
            }
            Err(ErrorKind::ConnectionRefused) => self.candidate.report_dead(&leader),
            Err(_) => {}
        }
        Phase::Electing
    }

    /// Fails if the election no longer names `leader`.
    fn watch_leader(&mut self, leader: &Leader, world: &World) -> Result<()> {
        if !world.tick.is_multiple_of(ELECTION_TICKS) {
            return Ok(());
        }
        match self.candidate.campaign(&address(self.host), time(world.tick)) {
            Ok(Status::Leader(current)) if current == *leader => Ok(()),
            Ok(Status::Leader(_) | Status::Finished) => Err(failure(0, "replaced", RankFailure::GONE)),
            _ => Ok(()),
        }
    }

    /// Queues the join requests that have arrived, and returns the highest term that they name.
    fn accept_joins(&mut self, world: &mut World) -> Option<u64> {
        let mut table = self.table();
        let (table, mut highest_term) = (table.as_mut()?, None);
        while let Some((socket, Message::Hello { node, term })) = world.network.accept(self.host) {
            if term <= table.generation().term {
                table.join(node, None, Some(socket), time(world.tick));
            }
            highest_term = highest_term.max(Some(term));
        }
        table.withdraw(|socket| socket.take_if(|socket| socket.is_closed(&world.network)).is_some());
        highest_term
    }

    fn gather(&mut self, leader: Leader, world: &mut World) -> Result<Phase> {
        self.watch_leader(&leader, world)?;
        if self.accept_joins(world) > Some(leader.term) {
            return Err(Error::deposed("a worker has seen a later election"));
        }
        let (now, quorum) = (time(world.tick), Quorum::new(1, HOSTS, 4 * TICK));
        let mut table = self.table();
        let Some(table) = table.as_mut().filter(|table| table.is_ready(&quorum, now)) else {
            return Ok(Phase::Gathering(leader));
        };
        let numbers = table.start_generation(&quorum);
        let workers: Vec<Socket> =
            numbers.iter().filter_map(|number| table.get_mut(*number)?.take()).collect();
        let mut detector = FailureDetector::new(HEARTBEAT_TIMEOUT, now);
        for (rank, worker) in (1..).zip(&workers) {
            worker.send(Message::Welcome { rank, ranks: numbers.len() });
            detector.record_heartbeat(rank, now);
        }
        let (log, model) = (CommitLog::new(world.bucket.run(self.host)), Model::default());
        Ok(Phase::Leading(Generation { workers, detector, log, model, task: Task::TakeOver }))
    }

    fn await_welcome(&mut self, leader: Leader, socket: Socket, world: &World) -> Result<Phase> {
        self.watch_leader(&leader, world)?;
        if let Some(Message::Welcome { rank, ranks }) = socket.receive(&world.network) {
            let mut detector = FailureDetector::new(HEARTBEAT_TIMEOUT, time(world.tick));
            detector.record_heartbeat(0, time(world.tick));
            return Ok(Phase::Working { leader: socket, rank, ranks, detector });
        }
        match socket.is_closed(&world.network) {
            true => Err(failure(0, "closed", RankFailure::GONE)),
            false => Ok(Phase::Joining(leader, socket)),
        }
    }

    fn lead(&mut self, mut generation: Generation, world: &mut World) -> Result<Phase> {
        // Storage comes first, so that a leader that wakes from a pause tries to commit before it learns anything.
        let outcome = self.advance(&mut generation, world).and_then(|has_finished| {
            if !has_finished {
                generation.poll_workers(world)?;
            }
            match !has_finished && self.accept_joins(world).is_some() {
                true => Err(failure(0, "workers are joining", RankFailure::JOINING)),
                false => Ok(has_finished),
            }
        });
        generation.broadcast(match &outcome {
            Ok(true) => Message::Finish,
            Ok(false) => Message::Heartbeat,
            Err(Error::Lost(failure)) => Message::Abort(failure.clone()),
            Err(_) => return outcome.map(|_| Phase::Electing),
        });
        outcome.map(|has_finished| if has_finished { Phase::Finished } else { Phase::Leading(generation) })
    }

    /// Performs the leader's next task, which is repeated after a storage error. Returns whether the run has finished.
    fn advance(&mut self, generation: &mut Generation, world: &mut World) -> Result<bool> {
        let ranks = generation.workers.len() + 1;
        let after = |model: Model| if model.steps == STEPS { Task::Release } else { Task::StartStep };
        generation.task = match &generation.task {
            Task::TakeOver => {
                let inherit = |tail: Option<Record<Model>>| tail.map(|tail| tail.payload).unwrap_or_default();
                let Ok(takeover) = generation.log.take_over_with(&self.node.to_string(), inherit) else {
                    return Ok(false);
                };
                generation.model = takeover.payload;
                after(generation.model)
            }
            Task::StartStep => {
                generation.broadcast(Message::Step(generation.model));
                Task::Reduce(vec![generation.model.gradient(0, ranks)])
            }
            Task::Reduce(gradients) if gradients.len() < ranks => return Ok(false),
            Task::Reduce(gradients) => {
                generation.model = generation.model.updated(gradients.iter().sum());
                if generation.model.steps.is_multiple_of(CHECKPOINT_STEPS) {
                    Task::Commit
                } else {
                    Task::StartStep
                }
            }
            Task::Commit => match generation.log.append(&generation.model) {
                Ok(_) => {
                    self.progress = Progress(generation.model.steps);
                    after(generation.model)
                }
                Err(error) if error.is_deposed() => {
                    world.refused_commits += 1;
                    return Err(error.into());
                }
                Err(_) => return Ok(false),
            },
            Task::Release => return Ok(self.candidate.release(Release::Finished).is_ok()),
        };
        Ok(false)
    }
}

impl Generation {
    fn broadcast(&self, message: Message) {
        self.workers.iter().for_each(|worker| worker.send(message.clone()));
    }

    fn poll_workers(&mut self, world: &World) -> Result<()> {
        for (rank, worker) in (1..).zip(&self.workers) {
            while let Some(message) = worker.receive(&world.network) {
                self.detector.record_heartbeat(rank, time(world.tick));
                if let (Message::Gradient(gradient), Task::Reduce(gradients)) = (message, &mut self.task) {
                    gradients.push(gradient);
                }
            }
            if worker.is_closed(&world.network) {
                return Err(failure(rank, "closed", RankFailure::GONE));
            }
        }
        check_heartbeats(&mut self.detector, world)
    }
}

fn work(
    leader: Socket,
    (rank, ranks): (usize, usize),
    mut detector: FailureDetector<usize>,
    world: &World,
) -> Result<Phase> {
    while let Some(message) = leader.receive(&world.network) {
        detector.record_heartbeat(0, time(world.tick));
        match message {
            Message::Step(model) => leader.send(Message::Gradient(model.gradient(rank, ranks))),
            Message::Abort(failure) => return Err(Error::Lost(failure)),
            Message::Finish => return Ok(Phase::Finished),
            _ => {}
        }
    }
    if leader.is_closed(&world.network) {
        return Err(failure(0, "closed", RankFailure::GONE));
    }
    leader.send(Message::Heartbeat);
    check_heartbeats(&mut detector, world).map(|()| Phase::Working { leader, rank, ranks, detector })
}

fn check_heartbeats(detector: &mut FailureDetector<usize>, world: &World) -> Result<()> {
    detector
        .poll(time(world.tick))
        .pop()
        .map_or(Ok(()), |(rank, cause)| Err(failure(rank, cause, RankFailure::GONE)))
}
