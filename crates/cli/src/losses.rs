//! What becomes of a run that loses a rank: it goes on, on hosts without it, else with a new process in its place. On hosts others may
//! join it later.
//!
//! All ranks hear of the same loss, or that others want to join. They give up what they were at and start the same run again, from
//! the newest checkpoint: lanes decide what is learned, not the workers that host them, so that strategies in lock-step end in the
//! same bits.

use crate::console::note;
use dunlin::checkpoint;
use dunlin::comm::{Cluster, Error, Lost};
use dunlin::run::Run;
use dunlin::train::INTERRUPTED;
use std::sync::atomic::Ordering;

/// Losses in a row without a new checkpoint after which a run ends. What takes a process away each time, such as too little
/// memory, does not go by itself.
const MOST: usize = 5;

/// The losses of a run so far.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// How many since the last new checkpoint.
    count: usize,
    /// The newest checkpoint at the last loss, and how far the lanes were, if they can go on from there.
    last: (Option<String>, Option<u64>),
}

impl Losses {
    /// The run and the cluster to go on with after `error`, which ended `run` on `cluster`; `None` if it ends there. Lanes that can go on from
    /// where they are have done `clock` clocks.
    pub(crate) fn way_on(
        &mut self,
        error: &Error,
        clock: Option<u64>,
        run: &Run,
        cluster: &Cluster,
    ) -> Option<(Run, Cluster)> {
        let again = || Run { resume: run.keeps().is_some(), ..run.clone() };
        if let Error::Lost(Lost { rank: rank @ 1.., cause, status: Lost::JOINING, .. }) = error {
            // A worker was rejected before training started, so repeat the same attempt without it.
            note(&format!("dunlin: warning: {cause}; continuing without that worker"));
            return Some((run.clone(), cluster.without(*rank)?));
        }
        if error.status() == Lost::JOINING {
            note(
                "dunlin: workers come or go; going on with those that are there, from a checkpoint of this moment",
            );
            return Some((again(), cluster.clone()));
        }
        let Error::Lost(lost) = error else { return None };
        // The order of visits would lack those before the loss.
        if lost.status != Lost::GONE || INTERRUPTED.load(Ordering::Relaxed) || run.log_order.is_some() {
            return None;
        }
        let next = cluster.without(lost.rank)?;
        let last = (run.keeps().and_then(checkpoint::last), clock);
        if last != self.last {
            (self.count, self.last) = (0, last.clone());
        }
        self.count += 1;
        if self.count > MOST {
            let text =
                format!("{MOST} losses in a row without progress between them; is there enough memory?");
            note(&format!("dunlin: {text}"));
            return None;
        }
        let with = match next {
            Cluster::Hosts(_) => "with those that are left",
            _ => "with a new process in its place",
        };
        let from = match (run.keeps(), &last.0) {
            _ if clock.is_some() => "from where they are".into(),
            (Some(_), Some(last)) => format!("from checkpoint {last}"),
            (Some(out), None) if out.exists() => "from the start, as there is no checkpoint yet".into(),
            (Some(_), None) => "from the newest checkpoint".into(), // which rank 0 has
            (None, _) => "from the start".into(),
        };
        note(&format!("dunlin: {lost}; going on {with}, {from}"));
        Some((again(), next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin::comm::{Hosts, Processes};

    fn lost(rank: usize, status: u8) -> Error {
        Error::Lost(Lost { rank, cause: "its connection closed".into(), held: String::new(), status })
    }

    #[test]
    fn who_is_lost_is_replaced_or_done_without() {
        let run = Run { workers: 3, servers: 1, lanes: 6, ..Run::default() };
        let processes = Cluster::Processes(Processes::new(4));
        let hosts = Cluster::Hosts(Hosts::new(["a:1", "b:1", "c:1", "d:1"].map(String::from).to_vec()));
        let way_on = |error, cluster| Losses::default().way_on(&error, None, &run, cluster);
        let (next, cluster) = way_on(lost(1, Lost::GONE), &processes).unwrap();
        assert_eq!((next.workers, next.resume, cluster.ranks()), (3, false, 4));
        assert!(way_on(lost(1, Lost::GONE), &hosts).is_some());
        assert!(way_on(lost(0, Lost::GONE), &hosts).is_none(), "it has the results");
        assert!(way_on(lost(1, Lost::GONE), &Cluster::Threads(4)).is_none());
        assert!(way_on(lost(1, Lost::INTERRUPTED), &processes).is_none());
        assert!(way_on(lost(1, 5), &processes).is_none(), "its work failed");
        assert!(way_on(lost(0, Lost::JOINING), &hosts).is_some());
        assert!(way_on(lost(1, Lost::JOINING), &hosts).is_some(), "a rejected worker does not end the run");
    }

    #[test]
    fn losses_without_progress_come_to_an_end() {
        let (run, processes) = (Run { workers: 2, ..Run::default() }, Cluster::Processes(Processes::new(2)));
        let mut losses = Losses::default();
        let mut way_on = |clock| losses.way_on(&lost(1, Lost::GONE), clock, &run, &processes).is_some();
        assert!((0..9).all(|clock| way_on(Some(clock))), "they get on");
        assert_eq!((0..9).take_while(|_| way_on(Some(8))).count(), MOST - 1);
    }
}
