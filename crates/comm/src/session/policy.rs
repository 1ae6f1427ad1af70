//! Decides whether a process recovers from an error, as a state machine without sockets or clocks.

use crate::error::Cause;
use crate::{Error, RankFailure};

/// The maximum number of consecutive restarts without progress. A recurring cause, such as running out of memory,
/// will not resolve itself.
const MAX_RESTARTS: usize = 5;

/// The reason why a generation ended before its work was done.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Interruption {
    /// A rank other than rank 0 failed. It may be this process, if the leader lost contact with it.
    WorkerFailed(RankFailure),
    /// A worker withdrew before training started, because it does not match the run.
    WorkerRejected(RankFailure),
    /// Rank 0 failed or is unreachable.
    LeaderFailed(RankFailure),
    /// Another leader has taken over.
    LeaderDeposed,
    /// The ranks restart so that workers can join or leave.
    Reconfiguration,
}

impl Interruption {
    /// Returns the interruption that `error` reports, or `None` if it is an error of the work itself.
    pub fn of(error: &Error) -> Option<Interruption> {
        Some(match (error, error.status()) {
            (Error::Lost(failure), RankFailure::GONE) if failure.rank == 0 => {
                Interruption::LeaderFailed(failure.clone())
            }
            (Error::Lost(failure), RankFailure::GONE) => Interruption::WorkerFailed(failure.clone()),
            (Error::Lost(failure), RankFailure::JOINING) if failure.rank > 0 => {
                Interruption::WorkerRejected(failure.clone())
            }
            (_, RankFailure::JOINING) => Interruption::Reconfiguration,
            (_, RankFailure::DEPOSED) => Interruption::LeaderDeposed,
            _ => return None,
        })
    }

    /// Returns the report about the rank that failed or withdrew, if any.
    pub fn failure(&self) -> Option<&RankFailure> {
        match self {
            Interruption::WorkerFailed(failure)
            | Interruption::WorkerRejected(failure)
            | Interruption::LeaderFailed(failure) => Some(failure),
            Interruption::LeaderDeposed | Interruption::Reconfiguration => None,
        }
    }
}

/// The part that a process plays in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Role {
    is_leader: bool,
    has_election: bool,
}

impl Role {
    /// Describes the leader or a worker. With an election, another process can replace the leader.
    pub fn new(is_leader: bool, has_election: bool) -> Role {
        Role { is_leader, has_election }
    }
}

/// The recent failures of a cluster, as one process has seen them.
#[derive(Clone, Debug, Default)]
pub struct RecoveryPolicy {
    /// The number of failures since the work last made progress.
    failures: usize,
    /// The progress at the last failure.
    last_progress: u64,
    /// The failure that the process is recovering from.
    root_cause: Option<RankFailure>,
}

impl RecoveryPolicy {
    /// Returns the interruption to recover from after `error`, or `None` to give up. The result of `progress` changes
    /// whenever the work gets further. It may read from storage, so it is called only when needed.
    ///
    /// Only the leader limits the restarts, because workers may not see the checkpoints that show progress. Without
    /// an election, they keep reconnecting to the leader until it has exited.
    pub fn decide(
        &mut self,
        error: &Error,
        role: Role,
        progress: impl FnOnce() -> u64,
    ) -> Option<Interruption> {
        let interruption = Interruption::of(error)?;
        let failure = match &interruption {
            Interruption::LeaderDeposed if !role.has_election => return None,
            Interruption::LeaderFailed(failure)
                if !role.has_election && (role.is_leader || Cause::LeaderExited.explains(failure)) =>
            {
                return None;
            }
            Interruption::WorkerFailed(failure) | Interruption::LeaderFailed(failure) => failure,
            _ => {
                self.root_cause = None;
                return Some(interruption);
            }
        };
        if !Cause::ClosedBeforeWelcome.explains(failure) || self.root_cause.is_none() {
            self.root_cause = Some(failure.clone());
        }
        if role.is_leader && failure.rank > 0 {
            let progress = progress();
            let has_advanced = std::mem::replace(&mut self.last_progress, progress) != progress;
            self.failures = if has_advanced { 1 } else { self.failures + 1 };
        }
        (self.failures <= MAX_RESTARTS).then_some(interruption)
    }

    /// Returns the error to report after [`RecoveryPolicy::decide`] has given up on `error`. If a recovery failed,
    /// that is the failure which made it necessary.
    pub fn explain(&self, error: Error) -> Error {
        let extend = |failure: &RankFailure, text: &str| {
            Error::Lost(RankFailure { cause: format!("{}; {text}", failure.cause), ..failure.clone() })
        };
        match (&error, &self.root_cause) {
            _ if error.is_deposed() => Error::Failed { status: 2, text: error.to_string() },
            (Error::Lost(failure), _) if self.failures > MAX_RESTARTS => extend(
                failure,
                &format!(
                    "giving up after {MAX_RESTARTS} restarts without progress; check whether workers are running \
                     out of memory"
                ),
            ),
            (Error::Lost(failure), Some(root_cause)) if Cause::LeaderExited.explains(failure) => {
                match root_cause.rank {
                    0 => Error::Lost(root_cause.clone()),
                    _ => extend(root_cause, "rank 0 has exited too"),
                }
            }
            (Error::Launch(reason), Some(root_cause)) => {
                extend(root_cause, &format!("recovery failed: {reason}"))
            }
            _ => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::unreported_failure;

    const LEADER: Role = Role { is_leader: true, has_election: false };
    const WORKER: Role = Role { is_leader: false, has_election: false };

    fn failure(rank: usize, cause: &str) -> Error {
        Error::Lost(unreported_failure(rank, cause.into()))
    }

    #[test]
    fn only_membership_changes_are_recovered_from() {
        let recovers = |error: Error, role| RecoveryPolicy::default().decide(&error, role, || 0).is_some();
        let with_status =
            |status| Error::Lost(RankFailure { status, ..unreported_failure(1, String::new()) });
        assert!(recovers(failure(1, "no heartbeat"), LEADER) && recovers(failure(0, "no heartbeat"), WORKER));
        assert!(recovers(with_status(RankFailure::JOINING), LEADER));
        assert!(
            !recovers(with_status(RankFailure::INTERRUPTED), LEADER) && !recovers(with_status(5), LEADER)
        );
        assert!(recovers(Error::deposed("replaced"), Role::new(true, true)));
        assert!(!recovers(Error::deposed("replaced"), LEADER));
        assert_eq!(RecoveryPolicy::default().explain(Error::deposed("replaced")).status(), 2);
    }

    #[test]
    fn failures_without_progress_exhaust_only_the_budget_of_the_leader() {
        let (mut policy, error) = (RecoveryPolicy::default(), failure(1, "killed"));
        assert!((0..9).all(|_| policy.decide(&error, WORKER, || 0).is_some()));
        assert!((0..9).all(|progress| policy.decide(&error, LEADER, || progress).is_some()));
        assert_eq!(
            (0..9).take_while(|_| policy.decide(&error, LEADER, || 8).is_some()).count(),
            MAX_RESTARTS - 1
        );
        assert!(policy.explain(error).to_string().contains("killed; giving up after 5 restarts"));
    }

    #[test]
    fn failed_recovery_reports_the_original_failure() {
        let mut policy = RecoveryPolicy::default();
        for cause in ["no heartbeat", Cause::ClosedBeforeWelcome.text()] {
            assert!(policy.decide(&failure(0, cause), WORKER, || 0).is_some());
        }
        let exited = failure(0, Cause::LeaderExited.text());
        assert!(policy.decide(&exited, WORKER, || 0).is_none());
        assert_eq!(policy.explain(exited).to_string(), "rank 0 failed: no heartbeat");
        let timeout = policy.explain(Error::Launch("timed out".into()));
        assert_eq!(timeout.to_string(), "rank 0 failed: no heartbeat; recovery failed: timed out");
        assert_eq!(timeout.status(), RankFailure::GONE);
    }
}
