//! Reads the logs that the processes of a `dunlin.join` job write, one file each, to `workers/` in the run directory.

use crate::log_reader::{LogReader, LogState};
use dunlin::Result;
use dunlin_store::Store;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The newest version of the log format that this module reads.
const FORMAT: u32 = 1;
/// The number of a process's records at which at least half of them are dropped.
const MAX_RECORDS: usize = 2000;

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
    /// The ranks in the group, unless they are unchanged. [`Process`] takes them.
    members: Option<Vec<u64>>,
    /// The mean of the values logged since the last record, or `None` if it is not finite.
    pub(crate) metrics: BTreeMap<String, Option<f64>>,
}

/// The records of the last process that joined with one rank.
#[derive(Default)]
pub(crate) struct Process {
    pub(crate) joined: Joined,
    pub(crate) progress: Vec<Progress>,
    /// The ranks in the group at the first and at the last periodic record.
    first_members: Vec<u64>,
    pub(crate) members: Vec<u64>,
    pub(crate) has_left: bool,
}

impl Process {
    /// Returns the Unix time of the last record.
    pub(crate) fn last_seen(&self) -> f64 {
        self.progress.last().map_or(self.joined.at, |last| last.at)
    }

    /// Drops records that are close together. A metric that the next record lacks moves there, so rare ones survive.
    fn thin(&mut self) {
        let spacing = 4.0 * (self.last_seen() - self.progress[0].at).abs() / MAX_RECORDS as f64;
        for mut record in std::mem::take(&mut self.progress) {
            if let [.., kept, previous] = &mut self.progress[..]
                && record.at - kept.at <= spacing
            {
                previous.metrics.append(&mut record.metrics);
                record.metrics = std::mem::take(&mut previous.metrics);
                self.progress.pop();
            }
            self.progress.push(record);
        }
    }
}

impl LogState for Process {
    fn apply_line(&mut self, line: &[u8]) -> bool {
        // The parser of a tagged enum is several times slower, because it copies every value before it reads the tag.
        let record = match line.starts_with(br#"{"event": "progress","#) {
            true => serde_json::from_slice(line).map(Record::Progress),
            false => serde_json::from_slice(line),
        };
        match record {
            Ok(Record::Joined(joined)) if joined.format == FORMAT => {
                *self = Process { joined, ..Process::default() }
            }
            Ok(Record::Progress(mut progress)) if self.joined.format == FORMAT => {
                if let Some(members) = progress.members.take() {
                    self.members = members;
                }
                if self.progress.is_empty() {
                    self.first_members.clone_from(&self.members);
                }
                self.progress.push(progress);
                if self.progress.len() >= MAX_RECORDS {
                    self.thin();
                }
            }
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
            processes.retain(|process| {
                process.last_seen() >= first.joined.at || first.first_members.contains(&process.joined.rank)
            });
        }
        processes
    }

    /// Returns warnings about unreadable lines.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.0.iter().flat_map(|(name, log)| log.damage.warnings(name)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_is_thinned_and_keeps_its_members_and_rare_metrics() {
        let mut process = Process::default();
        assert!(
            process.apply_line(br#"{"event":"joined","format":1,"at":0,"rank":0,"host":"a","settings":{}}"#)
        );
        for step in 1..=MAX_RECORDS {
            let members = if step == 1 { r#""members": [0, 1],"# } else { "" };
            let rare = if step == 2 { r#""val_loss": 0.5,"# } else { "" };
            let line = format!(
                r#"{{"event": "progress", "steps": {step}, "wait_seconds": 0, "load_seconds": 0, "peak_rss_mb": 1,
                {members} "metrics": {{{rare} "loss": {step}}}, "at": {step}}}"#
            );
            assert!(process.apply_line(line.as_bytes()), "{line}");
        }
        let records = &process.progress;
        assert!((MAX_RECORDS / 8..=MAX_RECORDS / 2).contains(&records.len()), "{}", records.len());
        assert_eq!((process.last_seen(), &process.members[..]), (MAX_RECORDS as f64, &[0, 1][..]));
        assert!(records.iter().all(|record| record.metrics["loss"] == Some(record.at)));
        assert_eq!(records[1].metrics["val_loss"], Some(0.5));
    }
}
