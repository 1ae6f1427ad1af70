//! Runs a [`Candidate`] with a clock, and with a thread that renews its lease.

use super::candidate::{Candidate, Status};
use super::lease::Release;
use crate::console::log_line;
use crate::control::RunControl;
use dunlin::comm::session::{Election, Leader};
use dunlin::comm::time::{Clock, sleep};
use dunlin::train::JOINING;
use dunlin::{Error, Result, comm};
use dunlin_os::sync::lock;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// The delay before a failed release is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The reason for which a process will never find a leader.
pub(crate) enum Verdict {
    /// The job has finished.
    Finished,
    /// The process belongs to another job, or its credentials or address are wrong.
    Rejected(Error),
}

/// This process's part in an election. Dropping it resigns.
pub(crate) struct Elector {
    /// Locked during requests, each of which has a short timeout.
    state: Mutex<State>,
    verdict: Mutex<Option<Verdict>>,
    control: Arc<RunControl>,
    clock: Clock,
}

struct State {
    candidate: Candidate,
    /// The problem that was logged last, until it is resolved.
    problem: Option<Problem>,
}

#[derive(Clone, Copy, PartialEq)]
enum Problem {
    Outage,
    Contested,
}

impl State {
    fn log_once(&mut self, problem: Problem, text: &str) {
        if self.problem.replace(problem) != Some(problem) {
            log_line(&format!("dunlin: {text}"));
        }
    }
}

impl Elector {
    /// Contacts the coordinator and starts the renewal thread.
    ///
    /// # Errors
    /// Returns the coordinator's error unless it is an outage.
    pub(super) fn start(candidate: Candidate, control: &Arc<RunControl>) -> Result<Arc<Elector>> {
        let (mut state, clock) = (State { candidate, problem: None }, Clock::start());
        let verdict = match state.candidate.observe(clock.now()) {
            Ok(status) => (status == Status::Finished).then_some(Verdict::Finished),
            Err(Error::Io { .. }) => None,
            Err(error) => return Err(error),
        };
        let (state, verdict) = (Mutex::new(state), Mutex::new(verdict));
        let elector = Arc::new(Elector { state, verdict, control: control.clone(), clock });
        control.enter_election();
        let (weak, interval) = (Arc::downgrade(&elector), control.timeouts.lease_renewal);
        std::thread::spawn(move || renew_until_dropped(&weak, Duration::from_secs_f64(interval)));
        Ok(elector)
    }

    /// Returns the state of the election without taking part in it, or `None` if that is unknown.
    pub(crate) fn observe(&self) -> Option<Status> {
        lock(&self.state).candidate.observe(self.clock.now()).ok()
    }

    /// See [`Candidate::has_seen_unfinished_job`].
    pub(crate) fn has_seen_unfinished_job(&self) -> bool {
        lock(&self.state).candidate.has_seen_unfinished_job()
    }

    /// Stops renewing the lease, so that this process must win another election to lead again.
    pub(crate) fn abandon(&self) {
        lock(&self.state).candidate.abandon();
    }

    pub(crate) fn is_leader(&self) -> bool {
        lock(&self.state).candidate.is_leader()
    }

    /// Returns the reason for which this process must exit, if there is one.
    pub(crate) fn take_verdict(&self) -> Option<Verdict> {
        lock(&self.verdict).take()
    }

    /// Gives up the lease if this process leads, and records the `reason` for the others.
    pub(crate) fn release(&self, reason: Release) {
        let (mut state, start) = (lock(&self.state), self.clock.now());
        while let Err(error) = state.candidate.release(reason) {
            if self.clock.now().since(start).as_secs_f64() > self.control.timeouts.lease {
                state.candidate.abandon();
                return log_line(&format!("dunlin: warning: cannot release the leader lease: {error}"));
            }
            sleep(RETRY_DELAY);
        }
    }

    fn renew(&self) {
        let mut state = lock(&self.state);
        if !state.candidate.is_leader() {
            return;
        }
        match state.candidate.renew(self.clock.now()) {
            Ok(is_deposed) => {
                state.problem = None;
                // The restart makes this process join the new leader.
                JOINING.fetch_or(is_deposed, Ordering::Relaxed);
            }
            Err(error) => state.log_once(
                Problem::Outage,
                &format!("{error}; training continues, but leader failover is unavailable"),
            ),
        }
    }
}

impl Election for Elector {
    fn campaign(&self, address: &str) -> Option<Leader> {
        let mut state = lock(&self.state);
        let mut status = state.candidate.campaign(address, self.clock.now());
        if matches!(status, Ok(Status::Vacant)) {
            status = state.candidate.campaign(address, self.clock.now()); // another candidate was faster
        }
        let verdict = match status {
            Ok(Status::Leader(leader)) => {
                state.problem = None;
                if leader.address != address {
                    self.control.clear_restart_request(); // a request to step down is obsolete
                }
                return Some(leader);
            }
            Ok(Status::Vacant | Status::Stopped) => return None,
            Ok(Status::Contested) => {
                state.log_once(
 Problem::Contested,
                    "the coordinator has a run with other options, files or addresses; checking whether it is \
                     still active",
                );
                return None;
            }
            Err(error @ Error::Io { .. }) => {
                state.log_once(Problem::Outage, &format!("{error}; retrying"));
                return None;
            }
            Ok(Status::Finished) => Verdict::Finished,
            Err(error) => Verdict::Rejected(error),
        };
        *lock(&self.verdict) = Some(verdict);
        None
    }

    fn report_dead(&self, leader: &Leader) {
        lock(&self.state).candidate.report_dead(leader);
    }

    fn is_unconfirmed(&self, leader: &Leader) -> bool {
        !lock(&self.state).candidate.has_renewed(leader)
    }

    fn check(&self) -> comm::Result<()> {
        let (status, text) = match &*lock(&self.verdict) {
            None => return Ok(()),
            Some(Verdict::Finished) => (0, "the job has finished without this process".into()),
            Some(Verdict::Rejected(error)) => (error.status(), error.to_string()),
        };
        Err(comm::Error::Failed { status, text })
    }
}

impl Drop for Elector {
    fn drop(&mut self) {
        self.release(Release::Resigned);
    }
}

/// Renews the lease at a fixed rate, which a slow request does not lower.
fn renew_until_dropped(elector: &Weak<Elector>, interval: Duration) {
    loop {
        let clock = Clock::start();
        let Some(elector) = elector.upgrade() else { return };
        elector.renew();
        drop(elector);
        // Always pause, so that other threads get the lock while the coordinator is slow.
        sleep(interval.saturating_sub(Duration::from_nanos(clock.now().0)).max(interval / 10));
    }
}
