//! Decides whether and how a run recovers from a failed rank or a membership change.
//!
//! All ranks learn of the same failure or join request, abort their current work, and restart the cluster and
//! the run in the same processes. A multi-host run continues without the failed rank, which can be replaced
//! later; a local run starts a replacement process. Each membership gets a new `Comm`, so no message from an
//! earlier one can arrive, and rank 0 keeps listening in the meantime so that pending workers join at the
//! restart.
//!
//! Surviving ranks keep the data of their lanes. Lanes with their own replica of the model continue from
//! their current state, and other models resume from the latest checkpoint, as with `--resume`. The result
//! depends on the lanes and not on the workers that host them, so synchronous strategies remain bitwise
//! reproducible.

use crate::console::log_line;
use dunlin::checkpoint;
use dunlin::comm::{Cluster, Error, RankFailure};
use dunlin::run::Run;
use dunlin::train::INTERRUPTED;
use std::sync::atomic::Ordering;

/// The maximum number of consecutive restarts without progress. A recurring cause, such as running out of
/// memory, will not resolve itself.
const MAX_RESTARTS: usize = 5;

/// A counter of failures since the run last made progress.
#[derive(Debug, Default)]
pub(crate) struct RetryBudget {
    /// The number of failures without progress.
    failures: usize,
    /// The progress at the last failure: the latest checkpoint, and the clock of the surviving lanes if they
    /// can continue from it.
    last_progress: (Option<String>, Option<u64>),
}

impl RetryBudget {
    /// Returns the run and cluster to retry with after `error`, or `None` to give up. `clock` is the progress
    /// of the surviving lanes, if they can continue without a checkpoint.
    pub(crate) fn next_attempt(
        &mut self,
        error: &Error,
        clock: Option<u64>,
        run: &Run,
        cluster: &Cluster,
    ) -> Option<(Run, Cluster)> {
        let resumed_run = || Run { resume: run.checkpoint_dir().is_some(), ..run.clone() };
        if let Error::Lost(RankFailure { rank: rank @ 1.., cause, status: RankFailure::JOINING, .. }) = error
        {
            // A worker was rejected before training started, so repeat the same attempt without it.
            log_line(&format!("dunlin: warning: {cause}; continuing without that worker"));
            return Some((run.clone(), cluster.without(*rank)?));
        }
        if error.status() == RankFailure::JOINING {
            log_line(
                "dunlin: cluster membership changed; continuing with the current workers from a new \
                 checkpoint",
            );
            return Some((resumed_run(), cluster.clone()));
        }
        let Error::Lost(failure) = error else { return None };
        // A run with `--log-order` cannot recover, because its log would lack the visits before the failure.
        if failure.status != RankFailure::GONE
            || INTERRUPTED.load(Ordering::Relaxed)
            || run.log_order.is_some()
        {
            return None;
        }
        let next_cluster = cluster.without(failure.rank)?;
        let progress = (run.checkpoint_dir().and_then(checkpoint::last), clock);
        if progress != self.last_progress {
            (self.failures, self.last_progress) = (0, progress.clone());
        }
        self.failures += 1;
        if self.failures > MAX_RESTARTS {
            let text = format!(
                "giving up after {MAX_RESTARTS} restarts without progress; check whether workers are running \
                 out of memory"
            );
            log_line(&format!("dunlin: {text}"));
            return None;
        }
        let workers = match next_cluster {
            Cluster::Hosts(_) => "with the surviving workers",
            _ => "with a replacement process",
        };
        let starting_point = match (run.checkpoint_dir(), &progress.0) {
            _ if clock.is_some() => "from the current state".into(),
            (Some(_), Some(name)) => format!("from checkpoint {name}"),
            (Some(out), None) if out.exists() => "from the start, because there is no checkpoint yet".into(),
            (Some(_), None) => "from the latest checkpoint".into(), // only rank 0 can see it
            (None, _) => "from the start".into(),
        };
        log_line(&format!("dunlin: {failure}; recovering {workers}, {starting_point}"));
        Some((resumed_run(), next_cluster))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin::comm::{Hosts, Processes};

    fn rank_failure(rank: usize, status: u8) -> Error {
        Error::Lost(RankFailure { rank, cause: "its connection closed".into(), held: String::new(), status })
    }

    #[test]
    fn failed_worker_is_replaced_or_removed() {
        let run = Run { workers: 3, servers: 1, lanes: 6, ..Run::default() };
        let processes = Cluster::Processes(Processes::new(4));
        let hosts = Cluster::Hosts(Hosts::new(["a:1", "b:1", "c:1", "d:1"].map(String::from).to_vec()));
        let next_attempt = |error, cluster| RetryBudget::default().next_attempt(&error, None, &run, cluster);
        let (next_run, cluster) = next_attempt(rank_failure(1, RankFailure::GONE), &processes).unwrap();
        assert_eq!((next_run.workers, next_run.resume, cluster.ranks()), (3, false, 4));
        assert!(next_attempt(rank_failure(1, RankFailure::GONE), &hosts).is_some());
        assert!(
            next_attempt(rank_failure(0, RankFailure::GONE), &hosts).is_none(),
            "rank 0 holds the results"
        );
        assert!(next_attempt(rank_failure(1, RankFailure::GONE), &Cluster::Threads(4)).is_none());
        assert!(next_attempt(rank_failure(1, RankFailure::INTERRUPTED), &processes).is_none());
        assert!(next_attempt(rank_failure(1, 5), &processes).is_none(), "an error in the job is not retried");
        assert!(next_attempt(rank_failure(0, RankFailure::JOINING), &hosts).is_some());
        assert!(
            next_attempt(rank_failure(1, RankFailure::JOINING), &hosts).is_some(),
            "a rejected worker does not end the run"
        );
    }

    #[test]
    fn failures_without_progress_exhaust_the_budget() {
        let (run, processes) = (Run { workers: 2, ..Run::default() }, Cluster::Processes(Processes::new(2)));
        let mut retries = RetryBudget::default();
        let mut next_attempt = |clock| {
            retries.next_attempt(&rank_failure(1, RankFailure::GONE), clock, &run, &processes).is_some()
        };
        assert!((0..9).all(|clock| next_attempt(Some(clock))), "progress resets the budget");
        assert_eq!((0..9).take_while(|_| next_attempt(Some(8))).count(), MAX_RESTARTS - 1);
    }
}
