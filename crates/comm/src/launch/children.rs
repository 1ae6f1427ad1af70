//! The processes that a launcher has started, from one run to the next: after a loss the same ones go on, with a new one in the place of
//! the one that is gone.

use super::door::{Door, Identity};
use super::porter::{Gate, Kept};
use super::processes::{Processes, VARIABLE};
use super::resolve;
use crate::time::{Clock, sleep};
use crate::{Error, Lost, Result};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long children may take to say their last line and end, once a run is over.
pub(super) const LAST_WORDS: Duration = Duration::from_millis(1500);

/// How long a process may take to come back after a loss; then a new one takes its place.
const RETURN: Duration = Duration::from_secs(5);

/// The processes that a launcher has started. None outlives it.
#[derive(Clone, Default)]
pub struct Children {
    /// Where they call, and those that have. It closes before the processes are ended, so that who waits there leaves by itself.
    pub(super) kept: Kept,
    family: Arc<Family>,
}

#[derive(Default)]
struct Family {
    children: Mutex<Vec<Kin>>,
    /// The word that all share.
    token: Mutex<String>,
}

struct Kin {
    rank: usize,
    process: Child,
    /// It has not been in a run yet.
    is_new: bool,
}

impl std::fmt::Debug for Children {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ranks: Vec<usize> = lock(&self.family.children).iter().map(|kin| kin.rank).collect();
        write!(f, "Children({ranks:?})")
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Children {
    /// Where they call, with the word that they share; `None` if all have to be started anew.
    pub(super) fn home(&self) -> Option<(Door, String)> {
        let door = self.kept.lock().door.take();
        if door.is_none() {
            self.end(Duration::ZERO);
        }
        door.map(|door| (door, lock(&self.family.token).clone()))
    }

    /// Ends the one that was `lost`: it may have been silent only.
    pub(super) fn forget(&self, lost: usize) {
        let mut children = lock(&self.family.children);
        children.iter_mut().filter(|kin| kin.rank == lost).for_each(|kin| put_down(&mut kin.process));
        children.retain(|kin| kin.rank != lost);
    }

    /// Starts those of `cluster` that there are not.
    pub(super) fn start_missing(&self, cluster: &Processes, identity: &Identity) -> Result<()> {
        lock(&self.family.token).clone_from(&identity.token);
        let mut children = lock(&self.family.children);
        children.iter_mut().for_each(|kin| kin.is_new = false);
        for rank in 1..cluster.ranks {
            if !children.iter().any(|kin| kin.rank == rank) {
                children.push(start(cluster, identity, rank)?);
            }
        }
        Ok(())
    }

    /// Looks after them while they join, since `clock` was started: one of the last run that does not come back is replaced.
    ///
    /// # Errors
    /// [`Error::Lost`] if a new one has ended.
    pub(super) fn look_after(
        &self,
        cluster: &Processes,
        identity: &Identity,
        clock: Clock,
        has_joined: impl Fn(usize) -> bool,
    ) -> Result<()> {
        for kin in lock(&self.family.children).iter_mut() {
            let has_joined = has_joined(kin.rank);
            let is_late = !kin.is_new && !has_joined && clock.now().seconds() > RETURN.as_secs_f64();
            let status = match kin.process.try_wait() {
                Ok(Some(status)) => status.to_string(),
                _ if is_late => String::new(),
                _ => continue,
            };
            if kin.is_new {
                let when = if has_joined { "before all ranks were there" } else { "before it joined" };
                let (rank, cause) = (kin.rank, format!("it ended {when}: {status}"));
                return Err(Error::Lost(Lost { rank, cause, held: String::new(), status: Lost::GONE }));
            }
            put_down(&mut kin.process);
            *kin = start(cluster, identity, kin.rank)?;
        }
        Ok(())
    }

    /// What keeps the door for those that call before the next run, now that one of `ranks` ranks begins.
    pub(super) fn gate(&self, ranks: usize) -> Gate {
        self.kept.lock().begins_with((0..ranks).collect());
        Gate { kept: self.kept.clone(), knocked: None, is_attended: false }
    }

    /// Waits until all have ended, and kills those that have not after `patience`.
    pub(super) fn end(&self, patience: Duration) {
        self.family.end(patience);
    }
}

impl Family {
    fn end(&self, patience: Duration) {
        let mut children = lock(&self.children);
        let clock = Clock::start();
        let mut pause = Duration::from_micros(200);
        loop {
            children.retain_mut(|kin| matches!(kin.process.try_wait(), Ok(None)));
            if children.is_empty() || Duration::from_nanos(clock.now().0) >= patience {
                break;
            }
            sleep(pause);
            pause = (pause * 2).min(Duration::from_millis(10));
        }
        children.drain(..).for_each(|mut kin| put_down(&mut kin.process));
    }
}

impl Drop for Family {
    fn drop(&mut self) {
        self.end(LAST_WORDS);
    }
}

fn put_down(process: &mut Child) {
    let _ = process.kill(); // it has ended if this fails
    let _ = process.wait();
}

fn start(cluster: &Processes, identity: &Identity, rank: usize) -> Result<Kin> {
    let program = std::env::current_exe().map_err(Error::io("asking which program this is"))?;
    let process = Command::new(&program)
        .args(&cluster.arguments)
        .env(VARIABLE, Start::text(cluster, identity, rank))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .map_err(Error::io(format!("starting {} as rank {rank}", program.display())))?;
    Ok(Kin { rank, process, is_new: true })
}

/// What a child is told: `rank:size:launcher:goes_on:address:token`, the launcher by its process number.
pub(super) struct Start {
    /// Who the child is; where it listens is not known yet.
    pub(super) identity: Identity,
    pub(super) launcher: u32,
    /// The run goes on after a loss, with those that are left.
    pub(super) goes_on: bool,
    /// Where rank 0 listens.
    pub(super) centre: SocketAddr,
}

impl Start {
    fn text(cluster: &Processes, Identity { size, address, token, .. }: &Identity, rank: usize) -> String {
        let (launcher, goes_on) = (std::process::id(), u8::from(cluster.goes_on));
        format!("{rank}:{size}:{launcher}:{goes_on}:{address}:{token}")
    }

    /// # Errors
    /// [`Error::Launch`] for what no launcher has written.
    pub(super) fn parse(text: &str) -> Result<Start> {
        let fields = || {
            let (rank, rest) = text.split_once(':')?;
            let (size, rest) = rest.split_once(':')?;
            let (launcher, rest) = rest.split_once(':')?;
            let (goes_on, rest) = rest.split_once(':')?;
            let (address, token) = rest.rsplit_once(':')?;
            let numbers = (rank.parse().ok()?, size.parse().ok()?, launcher.parse().ok()?);
            Some((numbers, goes_on == "1", address, token.to_string()))
        };
        let wrong = || {
            let text = format!("{VARIABLE} is not rank:size:launcher:goes_on:address:token; do not set it");
            Error::Launch(text)
        };
        let ((rank, size, launcher), goes_on, address, token): ((usize, usize, u32), bool, &str, String) =
            fields().filter(|((rank, size, _), ..)| (1..*size).contains(rank)).ok_or_else(wrong)?;
        let (own, job) = (String::new(), String::new());
        let identity = Identity {
            rank,
            size,
            token,
            address: own,
            job,
            label: String::new(),
            is_sealed: false,
            is_open: false,
        };
        Ok(Start { identity, launcher, goes_on, centre: resolve(address)? })
    }
}
