//! The rules of the election, as a state machine without threads or clocks.
//!
//! A candidate takes over when there is no leader, or when the leader has released its claim, has let its
//! lease expire or is known to be dead. Two processes may briefly both believe that they lead. That is safe,
//! because the run's commit log fences the older one.
//!
//! Any candidate can win, and it then trains with its own options and files. A candidate for a different job
//! is therefore rejected as soon as it sees the active run's leader renew its lease. It may take over only if
//! that run has ended, or has been without a leader for so long that none of its workers can be left.

use super::Signature;
use super::lease::{Claim, Entry, Lease, Liveness, Release};
use dunlin::comm::Time;
use dunlin::comm::rendezvous::hosts::is_loopback_literal;
use dunlin::comm::session::Leader;
use dunlin::{Error, Result};
use std::time::Duration;

/// The job that a candidate would lead.
#[derive(Clone, Debug)]
pub(crate) struct JobIdentity {
    pub(crate) signature: Signature,
    /// The longest time that the workers of a run need to notice the failure of their leader and replace it.
    pub(crate) failover_time: Duration,
    /// Whether the job is done if it had already finished when this candidate started. Otherwise it runs again.
    pub(crate) runs_once: bool,
}

/// The state of the election, as one candidate sees it.
#[derive(Debug, PartialEq)]
pub(crate) enum Status {
    Leader(Leader),
    /// There is no leader yet.
    Vacant,
    /// Another job holds the claim. In a campaign, it has not yet proved to be either active or abandoned.
    Contested,
    /// The job has finished, so it needs no leader.
    Finished,
    /// The last leader ended its run without finishing this job. The next candidate starts a new one.
    Stopped,
}

/// One process's part in the election.
pub(crate) struct Candidate {
    lease: Box<dyn Lease>,
    job: JobIdentity,
    host: String,
    /// This candidate's term and claim, while it leads.
    held: Option<(u64, Claim)>,
    /// The final claim of another job that had finished before this candidate took over. It is restored if this
    /// job stops, so that a mistyped command does not make the finished job run again.
    displaced: Option<Claim>,
    /// The term at the first successful read, or zero if there was no claim.
    first_term: Option<u64>,
    /// The term of a leader that is known to be dead.
    dead_term: Option<u64>,
    /// The term of the last leader that was seen to renew its lease.
    renewed_term: Option<u64>,
    /// The term of another job's claim, and the time since which it has been read without an error.
    contested: Option<(u64, Time)>,
    has_seen_unfinished_job: bool,
}

impl Candidate {
    /// Creates a candidate on the host called `host`.
    pub(crate) fn new(lease: Box<dyn Lease>, job: JobIdentity, host: String) -> Candidate {
        Candidate {
            lease,
            job,
            host,
            held: None,
            displaced: None,
            first_term: None,
            dead_term: None,
            renewed_term: None,
            contested: None,
            has_seen_unfinished_job: false,
        }
    }

    /// Returns the state of the election without taking part in it.
    ///
    /// # Errors
    /// Returns the coordinator's error.
    pub(crate) fn observe(&mut self, now: Time) -> Result<Status> {
        let Some(entry) = self.read(now)? else { return Ok(Status::Vacant) };
        // The claim of another job that has finished may have been restored because this job has stopped.
        let is_contested = self.job.signature.differences(&entry.claim.signature).is_some()
            && entry.claim.release != Some(Release::Finished);
        Ok(if is_contested { Status::Contested } else { self.status(&entry) })
    }

    /// Returns the leader, after taking over at `address` if there is none.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if this candidate cannot be part of the active run, or the coordinator's error.
    pub(crate) fn campaign(&mut self, address: &str, now: Time) -> Result<Status> {
        let Some(entry) = self.read(now)? else { return self.take_over(0, address) };
        let (status, Entry { term, claim, liveness }) = (self.status(&entry), entry);
        if status == Status::Finished || (self.held.is_some() && claim.address == address) {
            return Ok(status);
        }
        let is_other_job = self.job.signature.differences(&claim.signature).is_some();
        self.displaced = (is_other_job && claim.release == Some(Release::Finished)).then(|| claim.clone());
        if self.held.is_some() || matches!(claim.release, Some(Release::Stopped | Release::Finished)) {
            return self.take_over(term, address);
        }
        if let Err(conflict) = self.check_compatible(&claim, address) {
            if claim.release.is_none() && liveness == Liveness::Renewed {
                return Err(conflict);
            }
            self.contested.take_if(|(contested_term, _)| *contested_term != term);
            let (_, since) = *self.contested.get_or_insert((term, now));
            if status != Status::Vacant || now.since(since) < self.job.failover_time {
                return Ok(Status::Contested);
            }
        }
        // This process listens at `address`, so an earlier leader at that address is dead.
        match status == Status::Vacant || claim.address == address {
            true => self.take_over(term, address),
            false => Ok(status),
        }
    }

    /// Lets the next campaign replace `leader` without waiting for its lease to expire.
    pub(crate) fn report_dead(&mut self, leader: &Leader) {
        self.dead_term = Some(leader.term);
    }

    /// Returns whether `leader` was seen to renew its lease.
    pub(crate) fn has_renewed(&self, leader: &Leader) -> bool {
        self.renewed_term == Some(leader.term)
    }

    /// Renews the lease if this candidate leads. Returns true, once, if it has been deposed.
    ///
    /// # Errors
    /// Returns the coordinator's error. The candidate then still leads.
    pub(crate) fn renew(&mut self, now: Time) -> Result<bool> {
        let Some((term, _)) = self.held else { return Ok(false) };
        self.lease.renew(term)?;
        self.read(now)?;
        Ok(self.held.is_none())
    }

    /// Gives up the claim if this candidate leads.
    ///
    /// # Errors
    /// Returns the coordinator's error. The candidate then still leads.
    pub(crate) fn release(&mut self, reason: Release) -> Result<()> {
        if let Some((term, claim)) = &self.held {
            let restored = self.displaced.clone().filter(|_| reason == Release::Stopped);
            self.lease
                .replace(*term, &restored.unwrap_or(Claim { release: Some(reason), ..claim.clone() }))?;
        }
        self.held = None;
        Ok(())
    }

    /// Stops renewing the lease, which then expires.
    pub(crate) fn abandon(&mut self) {
        self.held = None;
    }

    /// Returns whether this job has had a leader that neither finished nor stopped it.
    pub(crate) fn has_seen_unfinished_job(&self) -> bool {
        self.has_seen_unfinished_job
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.held.is_some()
    }

    fn read(&mut self, now: Time) -> Result<Option<Entry>> {
        let entry = self.lease.read(now).inspect_err(|_| self.contested = None)?;
        let term = entry.as_ref().map_or(0, |entry| entry.term);
        self.first_term.get_or_insert(term);
        if entry.as_ref().is_some_and(|entry| entry.liveness == Liveness::Renewed) {
            self.renewed_term = Some(term);
        }
        self.has_seen_unfinished_job |= entry.as_ref().is_some_and(|Entry { claim, .. }| {
            matches!(claim.release, None | Some(Release::Resigned))
                && self.job.signature.differences(&claim.signature).is_none()
        });
        self.held.take_if(|(held_term, _)| *held_term != term);
        Ok(entry)
    }

    fn status(&self, Entry { term, claim, liveness }: &Entry) -> Status {
        let has_failed = *liveness == Liveness::Expired || self.dead_term == Some(*term);
        let is_this_job = self.job.signature.differences(&claim.signature).is_none()
            && (self.job.runs_once || self.first_term != Some(*term));
        match claim.release {
            Some(Release::Finished) if is_this_job => Status::Finished,
            Some(Release::Finished | Release::Stopped) => Status::Stopped,
            None if self.held.is_some() || !has_failed => {
                Status::Leader(Leader::new(claim.address.clone(), *term))
            }
            _ => Status::Vacant,
        }
    }

    fn take_over(&mut self, previous: u64, address: &str) -> Result<Status> {
        let (host, signature) = (self.host.clone(), self.job.signature.clone());
        let claim = Claim { address: address.into(), host, signature, release: None };
        let Some(term) = self.lease.replace(previous, &claim)? else { return Ok(Status::Vacant) };
        self.held = Some((term, claim));
        Ok(Status::Leader(Leader::new(address.to_string(), term)))
    }

    /// Checks that a worker at `address` belongs to the job of `claim`, and that the two can reach each other.
    fn check_compatible(&self, claim: &Claim, address: &str) -> Result<()> {
        self.job.signature.check(&claim.signature)?;
        // A launcher appends the address of its liveness port after a slash.
        let is_loopback = |address: &str| address.split('/').next().is_some_and(is_loopback_literal);
        let is_reachable = match claim.host == self.host {
            true => is_loopback(&claim.address) == is_loopback(address),
            false => !is_loopback(&claim.address) && !is_loopback(address) && claim.address != address,
        };
        if is_reachable {
            return Ok(());
        }
        Err(Error::Usage(format!(
            "this worker listens at {address} on the host {}, and the active run's leader at {} on the host \
             {}, so they cannot reach each other; pass --token-file on every machine, and if necessary \
             --advertise-address with an address of that machine that the others can reach",
            self.host, claim.address, claim.host
        )))
    }
}
