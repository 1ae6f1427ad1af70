//! Reads the logs that the processes of a `dunlin.join` job write, one file each, to `workers/` in the run directory.

use crate::log_reader::{LogReader, LogState};
use dunlin::Result;
use dunlin_store::Store;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The newest version of the log format that this module reads.
const FORMAT: u32 = 1;

/// A line of a process's log. `at` is a Unix time.
#[derive(Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum Record {
    Joined(Joined),
    Progress(Progress),
    Left,
}

/// The first record of a process.
#[derive(Default, Deserialize)]
pub(crate) struct Joined {
    format: u32,
    pub(crate) at: f64,
    pub(crate) rank: u64,
    pub(crate) host: String,
    pub(crate) total_steps: Option<u64>,
    pub(crate) settings: BTreeMap<String, String>,
}

/// A periodic record. Times are totals since the process joined.
#[derive(Deserialize)]
pub(crate) struct Progress {
    pub(crate) at: f64,
    pub(crate) steps: u64,
    /// The time spent waiting for other processes or communicating with them.
    pub(crate) wait_seconds: f64,
    pub(crate) load_seconds: f64,
    pub(crate) peak_rss_mb: f64,
    /// The ranks in the group.
    pub(crate) members: Vec<u64>,
    /// The mean of the values logged since the last record, or `None` if it is not finite.
    pub(crate) metrics: BTreeMap<String, Option<f64>>,
}

/// The records of the last process that joined with one rank.
#[derive(Default)]
pub(crate) struct Process {
    pub(crate) joined: Joined,
    pub(crate) progress: Vec<Progress>,
    pub(crate) has_left: bool,
}

impl Process {
    /// Returns the Unix time of the last record.
    pub(crate) fn last_seen(&self) -> f64 {
        self.progress.last().map_or(self.joined.at, |last| last.at)
    }
}

impl LogState for Process {
    fn apply_line(&mut self, line: &[u8]) -> bool {
        match serde_json::from_slice(line) {
            Ok(Record::Joined(joined)) if joined.format == FORMAT => {
                *self = Process { joined, ..Process::default() }
            }
            Ok(Record::Progress(progress)) if self.joined.format == FORMAT => self.progress.push(progress),
            Ok(Record::Left) if self.joined.format == FORMAT => self.has_left = true,
            _ => return false,
        }
        true
    }
}

/// The logs of all processes, by file name.
#[derive(Default)]
pub(crate) struct JoinLog(BTreeMap<String, LogReader<Process>>);

impl JoinLog {
    /// Reads the new records, and returns whether anything has changed.
    pub(crate) fn read(&mut self, store: &Store) -> Result<bool> {
        let is_log = |name: &String| name.starts_with("rank-") && name.ends_with(".jsonl");
        for name in store.list("workers")?.into_iter().filter(is_log) {
            self.0.entry(format!("workers/{name}")).or_default();
        }
        self.0
            .iter_mut()
            .try_fold(false, |has_changed, (name, log)| Ok(log.read(store, name)? || has_changed))
    }

    /// Returns the processes of the latest job by rank. Those that ended before its rank 0 joined, and were not among
    /// its members, belong to an earlier job.
    pub(crate) fn processes(&self) -> Vec<&Process> {
        let logs = self.0.values().filter(|log| log.valid_lines > 0);
        let mut processes: Vec<&Process> = logs.map(|log| &log.state).collect();
        processes.sort_by_key(|process| process.joined.rank);
        if let Some(&first) = processes.first() {
            let members = first.progress.first().map_or(&[][..], |progress| &progress.members);
            processes.retain(|process| {
                process.last_seen() >= first.joined.at || members.contains(&process.joined.rank)
            });
        }
        processes
    }

    /// Returns warnings about unreadable lines.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.0.iter().flat_map(|(name, log)| log.damage.warnings(name)).collect()
    }
}
