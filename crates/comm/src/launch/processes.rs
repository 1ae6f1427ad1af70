//! Ranks as processes of this host: the program starts itself again, once for each rank.

use super::children::{Children, LAST_WORDS, Start};
use super::door::{Door, Identity, Patience, Welcome};
use super::{DEFAULT_PATIENCE, Roll, Star, check_size, encode_job};
use crate::control::{LastAct, Silence, last_line};
use crate::link::spin::has_processors;
use crate::task::Job;
use crate::time::Clock;
use crate::{Buffer, Error, Lost, Result};
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::parent_id;
use std::time::Duration;

/// Tells a child which rank it is and who started it (`Start` in `children.rs`). Not a setting: only a launcher writes it.
pub const VARIABLE: &str = "DUNLIN_RANK";

/// Ranks as processes of this host. The calling process is rank 0.
///
/// A child's standard output is discarded and its standard error is the caller's.
#[derive(Clone, Debug)]
pub struct Processes {
    /// Number of ranks, the caller included.
    pub ranks: usize,
    /// Arguments for the children. They need none if the first line of `main` calls [`child`].
    pub arguments: Vec<String>,
    /// How long the children have to start and join.
    pub patience: Duration,
    /// True if the caller starts the cluster again after a loss ([`Cluster::without`](crate::Cluster::without)): then all that are left
    /// are given the time to notice, and the same processes are in the next run.
    pub goes_on: bool,
    /// Those that were started, from one run to the next.
    pub children: Children,
}

impl Processes {
    /// `ranks` processes, children without arguments.
    pub fn new(ranks: usize) -> Processes {
        Processes {
            ranks,
            arguments: Vec::new(),
            patience: DEFAULT_PATIENCE,
            goes_on: false,
            children: Children::default(),
        }
    }

    /// The cluster once rank `lost` is gone, which a new process is to take the place of.
    pub(crate) fn without(&self, lost: usize) -> Processes {
        self.children.forget(lost);
        self.clone()
    }

    pub(crate) fn run<J: Job>(&self, job: &J) -> Result<Vec<J::Out>> {
        check_size(self.ranks)?;
        if std::env::var_os(VARIABLE).is_some() {
            return Err(Error::Launch(format!(
                "this process was started as a rank ({VARIABLE} is set) and may not start others; \
                 call dunlin_comm::child as the first line of main"
            )));
        }
        let patience = Patience::start(self.patience);
        let children = if self.goes_on { self.children.clone() } else { Children::default() };
        let (door, token) = match children.home() {
            Some(home) => home,
            None => (Door::open(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?, random_token()?),
        };
        let identity = Identity {
            rank: 0,
            size: self.ranks,
            token,
            address: door.address()?.to_string(),
            job: J::NAME.into(),
            label: String::new(),
            is_sealed: false,
            is_open: false,
        };
        children.start_missing(self, &identity)?;
        let for_control = children.clone();
        let last_act = LastAct::new(self.goes_on, move |_| {
            for_control.end(LAST_WORDS / 3);
            true
        });
        let last = (Silence::ONE_HOST, last_act);
        let job_bytes = encode_job(job)?;
        let roll = Roll { kept: children.kept.clone(), ..Roll::default() };
        let (own, clock) = (identity.clone(), Clock::start());
        let (star, _) = Star::gather(identity, door, patience, job_bytes, last, roll, &mut |joined| {
            children.look_after(self, &own, clock, |rank| joined.contains_key(&rank))
        })?;
        let gate = self.goes_on.then(|| children.gate(self.ranks));
        let outcome = Star { spins: has_processors(self.ranks), gate, ..star }.run(job);
        if outcome.is_ok() || !self.goes_on {
            children.end(LAST_WORDS);
        }
        outcome
    }
}

/// A word of 32 characters that nobody can guess, for [`Hosts::token`](crate::Hosts::token) and the like.
///
/// # Errors
/// [`Error::Io`] if the system has no random numbers to give.
pub fn random_token() -> Result<String> {
    let mut bytes = [0; 16];
    std::fs::File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .map_err(Error::io("reading /dev/urandom"))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// A job that a child can be asked to run.
#[derive(Clone, Copy, Debug)]
pub struct JobEntry {
    name: &'static str,
    run: fn(Star, &Buffer) -> Result<()>,
}

/// The entry of job `J`, for [`child`].
pub const fn job<J: Job>() -> JobEntry {
    JobEntry { name: J::NAME, run: |star, bytes| star.run_encoded::<J>(bytes).map(drop) }
}

/// The first line of a program that uses [`Processes`]: in a process that a launcher started as a rank it runs
/// that rank and ends the process; elsewhere it returns at once.
///
/// The exit code is 0, or the [`Error::status`] of what came first: 4 if a rank was lost. The last line on standard
/// error says why, once for all ranks: rank 0 says it, or each of the others if rank 0 is gone.
pub fn child(jobs: &[JobEntry]) {
    let Ok(text) = std::env::var(VARIABLE) else { return };
    let code = match serve(&text, jobs) {
        Ok(()) => 0,
        Err(error) => {
            // What the work of a rank failed with is brought to rank 0, whose process reports it once; and so is
            // a loss, unless it is that of rank 0 itself.
            let is_told = match &error {
                Error::Body(_) | Error::Failed { .. } => true,
                Error::Lost(lost) => !is_ours_to_tell(lost),
                _ => false,
            };
            if !is_told {
                last_line(&error);
            }
            error.status().into()
        }
    };
    std::process::exit(code)
}

/// True if no launcher is left to tell of the loss on the terminal that all ranks share. One that was interrupted told.
fn is_ours_to_tell(lost: &Lost) -> bool {
    lost.rank == 0 && lost.status != Lost::INTERRUPTED
}

fn serve(text: &str, jobs: &[JobEntry]) -> Result<()> {
    let start = Start::parse(text)?;
    // A child that is stopped does not see its launcher die: the system is asked to wake it then.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::CONT));
    let mut outcome = run_job(join(&start)?, jobs);
    while let Err(Error::Lost(lost)) = &outcome
        && start.goes_on
        && (lost.status, lost.rank == 0) == (Lost::GONE, false)
    {
        // Rank 0 may be in the middle of long work, and not have noticed. Where it does not go on, that loss is what there is to tell.
        outcome = match join(&start) {
            Ok(joined) => run_job(joined, jobs),
            Err(Error::Launch(_)) if parent_id() == start.launcher => continue,
            Err(_) => return outcome,
        };
    }
    outcome
}

/// Calls on the launcher, and hears what is to be run.
fn join(start: &Start) -> Result<(Star, Welcome, Buffer)> {
    let door = Door::open(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
    let identity = Identity { address: door.address()?.to_string(), ..start.identity.clone() };
    // A launcher that dies before this process has reached it leaves nothing that could be seen to close; it may
    // have died before this process could ask who its parent is, hence it has told.
    let watch = |_| match parent_id() == start.launcher {
        true => Ok(()),
        false => Err(Error::Launch("the process that started this rank has ended".into())),
    };
    let last_act = LastAct::new(start.goes_on, is_ours_to_tell);
    Star::join(identity, door, Patience::start(DEFAULT_PATIENCE), start.centre, last_act, watch)
}

fn run_job((star, welcome, bytes): (Star, Welcome, Buffer), jobs: &[JobEntry]) -> Result<()> {
    match jobs.iter().find(|entry| entry.name == welcome.job) {
        Some(entry) => (entry.run)(Star { spins: has_processors(welcome.addresses.len()), ..star }, &bytes),
        None => {
            let known: Vec<_> = jobs.iter().map(|entry| entry.name).collect();
            let job = welcome.job;
            Err(star.give_up(Error::Launch(format!("no job {job:?} was given to child(), only {known:?}"))))
        }
    }
}
