//! Tests of [`DataParallel`] with an election, and with ranks that the others have continued without.

use dunlin::Result;
use dunlin::codec::quantization::Format;
use dunlin::comm::collective::{Op, SegmentedArray};
use dunlin::comm::session::{Election, Leader};
use dunlin::comm::time::sleep;
use dunlin::comm::{self, Hosts};
use dunlin::data_parallel::{DataParallel, is_eviction};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, spawn};
use std::time::Duration;

/// Also the time for which a recovery waits for a rank that does not reconnect.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The number of steps before the first failure.
const HEALTHY_STEPS: usize = 5;
/// The set of the initial ranks, as in a [`History`].
const ALL: u64 = 0b111;

/// The training state: for each step, the set of IDs that contributed, as a bit mask.
type History = Vec<u64>;

/// The state of an election in memory.
#[derive(Default)]
struct Ballot {
    term: u64,
    leader: Option<String>,
    /// If set, only the process with this number can win.
    favorite: Option<usize>,
    has_finished: bool,
}

/// One process's access to a [`Ballot`].
struct Voter {
    ballot: Arc<Mutex<Ballot>>,
    number: usize,
    won_term: Mutex<Option<u64>>,
}

impl Election for Voter {
    fn campaign(&self, address: &str) -> Option<Leader> {
        let mut ballot = self.ballot.lock().unwrap();
        if ballot.has_finished {
            return None;
        }
        // An earlier leader at this process's address is dead.
        let is_leading = *self.won_term.lock().unwrap() == Some(ballot.term);
        let is_vacant = ballot.leader.as_ref().is_none_or(|leader| leader == address && !is_leading);
        if is_vacant {
            if ballot.favorite.is_some_and(|favorite| favorite != self.number) {
                return None;
            }
            (ballot.leader, ballot.favorite) = (Some(address.into()), None);
            ballot.term += 1;
            *self.won_term.lock().unwrap() = Some(ballot.term);
        }
        Some(Leader::new(ballot.leader.clone()?, ballot.term))
    }

    fn report_dead(&self, leader: &Leader) {
        let mut ballot = self.ballot.lock().unwrap();
        if ballot.term == leader.term {
            ballot.leader = None;
        }
    }

    fn finish(&self) {
        let mut ballot = self.ballot.lock().unwrap();
        ballot.has_finished |= *self.won_term.lock().unwrap() == Some(ballot.term);
    }

    fn check(&self) -> comm::Result<()> {
        match self.ballot.lock().unwrap().has_finished {
            true => Err(comm::Error::Failed { status: 0, text: "the run is over".into() }),
            false => Ok(()),
        }
    }
}

/// What a rank does before a step.
enum Action {
    Step,
    Die,
    Leave,
}

/// A job of three ranks.
struct Job {
    address: String,
    ballot: Option<Arc<Mutex<Ballot>>>,
    join_timeout: Duration,
}

impl Job {
    /// Creates a job. If `first_leader` is given, it has an election, which that process wins.
    fn new(first_leader: Option<usize>) -> Job {
        let ballot = first_leader
            .map(|_| Arc::new(Mutex::new(Ballot { favorite: first_leader, ..Ballot::default() })));
        let address = format!("127.0.0.1:{}", crate::ports::reserve(8));
        Job { address, ballot, join_timeout: Duration::from_secs(30) }
    }

    fn ballot(&self) -> std::sync::MutexGuard<'_, Ballot> {
        self.ballot.as_ref().unwrap().lock().unwrap()
    }

    /// Returns the cluster of process `number`. Those from 3 on replace the ranks from 0 on.
    fn hosts(&self, number: usize) -> Hosts {
        let hosts = Hosts {
            rank: Some(number % 3),
            knocked: Some(|| {}),
            patience: self.join_timeout,
            ..Hosts::dynamic(self.address.clone(), 3)
        };
        match self.ballot.clone() {
            Some(ballot) => {
                hosts.with_election(Arc::new(Voter { ballot, number, won_term: Mutex::default() }))
            }
            None => hosts,
        }
    }

    /// Starts process `number`, which asks `script` what to do before each step.
    fn start(
        &self,
        number: usize,
        script: impl FnMut(&History) -> Action + Send + 'static,
    ) -> JoinHandle<Result<History>> {
        let hosts = self.hosts(number);
        spawn(move || {
            let join =
                if number < 3 { DataParallel::join_with_timeout } else { DataParallel::join_as_replacement };
            let member = join(hosts, &"allreduce".parse()?, Format::F32, 0, TIMEOUT)?;
            assert_eq!(member.id(), number.min(3));
            train(member, script)
        })
    }
}

/// Trains in transactions and admits ranks between them, as `dunlin.join` does.
fn train(member: DataParallel, mut script: impl FnMut(&History) -> Action) -> Result<History> {
    let snapshot = Arc::new(Mutex::new(Vec::new()));
    let provided = snapshot.clone();
    let mut member =
        member.with_manual_admission().with_state_provider(move || Ok(provided.lock().unwrap().clone()));
    let mut history = History::new();
    if let Some(state) = member.take_received_state() {
        history.extend(state.into_iter().map(u64::from));
        while !member.commit()? {}
    }
    loop {
        match script(&history) {
            Action::Step => sleep(Duration::from_millis(2)),
            Action::Die => return Ok(history),
            Action::Leave => return member.leave().map(|()| history),
        }
        let [contributors, admits] = loop {
            let mut sums = [1 << member.id(), u64::from(member.has_pending_join())];
            member.try_reduce(SegmentedArray::new([(None, &mut sums[..])]).unwrap(), Op::Sum)?;
            if member.commit()? {
                break sums;
            }
        };
        history.push(contributors);
        if admits > 0 {
            *snapshot.lock().unwrap() = history.iter().map(|contributors| *contributors as u8).collect();
            member.admit()?;
            while !member.commit()? {}
        }
    }
}

fn die_early(history: &History) -> Action {
    if history.len() == HEALTHY_STEPS { Action::Die } else { Action::Step }
}

/// Returns a script that leaves after the first step with `contributors`.
fn leave_after(contributors: u64) -> impl FnMut(&History) -> Action {
    move |history| if history.last() == Some(&contributors) { Action::Leave } else { Action::Step }
}

/// A point before the first failure at which ranks stop communicating, as if they were cut off.
#[derive(Clone, Default)]
struct Gate(Arc<(AtomicUsize, AtomicBool)>);

impl Gate {
    /// Returns a script that waits here, and otherwise follows `script`.
    fn before<S: FnMut(&History) -> Action>(&self, mut script: S) -> impl FnMut(&History) -> Action + use<S> {
        let shared = self.0.clone();
        move |history| {
            if history.len() == HEALTHY_STEPS {
                shared.0.fetch_add(1, SeqCst);
                wait_until(|| shared.1.load(SeqCst));
            }
            script(history)
        }
    }

    /// Returns a script that dies once `ranks` ranks wait here.
    fn die_when_reached_by(&self, ranks: usize) -> impl FnMut(&History) -> Action + use<> {
        let shared = self.0.clone();
        move |history| {
            wait_until(|| history.len() < HEALTHY_STEPS || shared.0.load(SeqCst) == ranks);
            die_early(history)
        }
    }

    fn open(&self) {
        self.0.1.store(true, SeqCst);
    }
}

fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(Duration::from_millis(5));
    }
}

/// Returns the successive sets of contributors in `history`.
fn memberships(mut history: History) -> Vec<u64> {
    history.dedup();
    history
}

fn result(process: JoinHandle<Result<History>>) -> History {
    process.join().unwrap().unwrap()
}

fn assert_evicted(process: JoinHandle<Result<History>>, cause: &str) {
    let error = process.join().unwrap().unwrap_err();
    assert!(is_eviction(&error) && error.status() == 4 && error.to_string().contains(cause), "{error}");
}

#[test]
fn survivors_elect_a_new_leader() {
    for leader in [0, 2] {
        let (job, survivors) = (Job::new(Some(leader)), ALL - (1 << leader));
        let others = [1, 2 - leader].map(|rank| job.start(rank, leave_after(survivors)));
        job.start(leader, die_early);
        assert_eq!(others.map(result).map(memberships), [[ALL, survivors]; 2]);
        assert!(job.ballot().has_finished);
    }
}

#[test]
fn new_leader_waits_for_a_predecessor_that_only_lost_its_lease() {
    let job = Job::new(Some(0));
    let (gate, ballot) = (Gate::default(), job.ballot.clone().unwrap());
    let predecessor = job.start(
        0,
        gate.before(move |history| {
            if history.len() == HEALTHY_STEPS {
                wait_until(|| ballot.lock().unwrap().term > 1);
                sleep(Duration::from_millis(200));
            }
            leave_after(0b11)(history)
        }),
    );
    let successor = job.start(1, gate.before(leave_after(0b11)));
    result(job.start(2, gate.die_when_reached_by(2)));
    job.ballot().leader = None;
    gate.open();
    assert_eq!([predecessor, successor].map(result).map(memberships), [[ALL, 0b11]; 2]);
}

#[test]
fn failed_recovery_names_the_failed_leader_by_its_id() {
    let job = Job { join_timeout: 2 * TIMEOUT, ..Job::new(Some(2)) };
    let gate = Gate::default();
    let survivors = [0, 1].map(|rank| job.start(rank, gate.before(|_| Action::Step)));
    result(job.start(2, gate.die_when_reached_by(2)));
    job.ballot().favorite = Some(3); // This process never starts.
    gate.open();
    for survivor in survivors {
        let error = survivor.join().unwrap().unwrap_err().to_string();
        assert!(error.starts_with("rank 2 failed") && error.contains("recovery failed"), "{error}");
    }
}

#[test]
fn replacement_that_wins_the_election_receives_the_state() {
    let job = Job::new(Some(0));
    let gate = Gate::default();
    let survivors = [1, 2].map(|rank| job.start(rank, gate.before(leave_after(0b1110))));
    result(job.start(0, gate.die_when_reached_by(2)));
    job.ballot().favorite = Some(3);
    let replacement = job.start(3, leave_after(0b1110));
    gate.open();
    let history = result(replacement);
    assert_eq!(survivors.map(result), [history.clone(), history.clone()]);
    assert_eq!(memberships(history), [ALL, 0b110, 0b1110]);
}

#[test]
fn stale_rank_is_evicted() {
    let job = Job::new(None);
    let gate = Gate::default();
    let mut stale = Some(job.start(1, gate.before(|_| Action::Step)));
    job.start(2, gate.die_when_reached_by(1));
    let leader = job.start(0, move |history| {
        if history.last() == Some(&0b1) {
            gate.open();
        }
        let Some(stale) = stale.take_if(|stale| stale.is_finished()) else { return Action::Step };
        assert_evicted(stale, "the others have continued without it");
        Action::Leave
    });
    assert_eq!(memberships(result(leader)), [ALL, 0b1]);
}

#[test]
fn stale_rank_does_not_finish_a_second_time() {
    let job = Job::new(Some(0));
    let gate = Gate::default();
    let stale = job.start(1, gate.before(leave_after(0b10)));
    job.start(2, gate.die_when_reached_by(1));
    assert_eq!(memberships(result(job.start(0, leave_after(0b1)))), [ALL, 0b1]);
    gate.open();
    assert_evicted(stale, "the others have finished");
}

#[test]
fn deposed_leader_does_not_finish() {
    let job = Job::new(Some(0));
    let gate = Gate::default();
    let mut successor = Some(job.start(1, gate.before(leave_after(0b10))));
    job.start(2, gate.die_when_reached_by(1));
    let ballot = job.ballot.clone().unwrap();
    let deposed = job.start(0, move |history| {
        let Some(successor) = successor.take_if(|_| history.last() == Some(&0b1)) else {
            return Action::Step;
        };
        ballot.lock().unwrap().leader = None; // The lease expires.
        gate.open();
        assert_eq!(memberships(result(successor)), [ALL, 0b10]);
        Action::Leave
    });
    assert_evicted(deposed, "the others have finished");
}

#[test]
fn mismatched_joiner_is_rejected_alone() {
    let job = Job::new(None);
    let survivors = [0, 1].map(|rank| job.start(rank, leave_after(0b1011)));
    result(job.start(2, die_early));
    let error = DataParallel::join(job.hosts(2), &"gossip".parse().unwrap(), Format::F32, 0).err().unwrap();
    assert!(error.to_string().contains("but the running job has the strategy allreduce"), "{error}");
    let history = result(job.start(5, leave_after(0b1011)));
    assert_eq!(survivors.map(result), [history.clone(), history.clone()]);
    assert_eq!(memberships(history), [ALL, 0b11, 0b1011]);
}

#[test]
fn replacements_do_not_start_from_scratch() {
    let job = Job::new(Some(3));
    for replacement in [3, 4, 5].map(|number| job.start(number, |_| Action::Leave)) {
        let error = replacement.join().unwrap().unwrap_err().to_string();
        assert!(error.contains("all processes that held the training state have failed"), "{error}");
    }
}
