//! The statistics of the workers at one evaluation.
//!
//! They make up most of a large run's log, but a report shows only a few hundred of them. They are therefore kept as
//! text, and parsed when they are first used.

use dunlin::run::event::WorkerTimes;
use dunlin::strategy::Report;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::{LazyLock, OnceLock};

static NO_STATISTICS: LazyLock<Statistics> = LazyLock::new(Statistics::default);

/// The first fields of an `evaluated` event.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Position {
    pub(crate) seconds: f64,
    pub(crate) epochs: usize,
    /// The completed clocks of the following epoch.
    #[serde(default)]
    pub(crate) clock: usize,
    #[serde(default)]
    pub(crate) evaluation_seconds: f64,
    /// The metrics by name, until the caller takes them. A value that is not finite is `None`.
    pub(super) metrics: BTreeMap<String, Option<f64>>,
}

/// The other fields of an `evaluated` event. They count from zero in each attempt.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Statistics {
    pub(crate) workers: Vec<WorkerTimes>,
    pub(crate) report: Report,
    pub(crate) bytes_sent: u64,
}

/// An `evaluated` event.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) at: Position,
    /// The number of resumes so far.
    pub(crate) attempt: usize,
    line: Vec<u8>,
    /// The result of parsing `line`.
    statistics: OnceLock<Option<Statistics>>,
}

impl Snapshot {
    /// Reads the start of a complete `evaluated` event whose keys are in the order in which Dunlin writes them. Returns
    /// `None` for any other line.
    pub(super) fn parse_start(line: &[u8], attempt: usize) -> Option<Snapshot> {
        let inner = line.strip_prefix(br#"{"event":"evaluated","#)?.strip_suffix(b"}")?;
        let last_number = inner.iter().rposition(|byte| !byte.is_ascii_digit())?;
        inner[..=last_number].strip_suffix(br#","bytes_sent":"#)?;
        let head = &inner[..memchr::memmem::find(inner, br#","workers":["#)?];
        let at = serde_json::from_slice(&[b"{", head, b"}"].concat()).ok()?;
        Some(Snapshot { at, attempt, line: line.to_vec(), statistics: OnceLock::new() })
    }

    /// Reads a whole `evaluated` event, however it is formatted.
    pub(super) fn parse(line: &[u8], attempt: usize) -> Option<Snapshot> {
        let (at, statistics) = (serde_json::from_slice(line).ok()?, serde_json::from_slice(line).ok()?);
        Some(Snapshot { at, attempt, line: Vec::new(), statistics: Some(statistics).into() })
    }

    /// Returns the statistics, or `None` if they are invalid.
    pub(crate) fn try_statistics(&self) -> Option<&Statistics> {
        self.statistics.get_or_init(|| serde_json::from_str(str::from_utf8(&self.line).ok()?).ok()).as_ref()
    }

    /// Returns the statistics of `snapshot`, or zeros if there is none or they are invalid.
    pub(crate) fn statistics_of(snapshot: Option<&Snapshot>) -> &Statistics {
        snapshot.and_then(Snapshot::try_statistics).unwrap_or(&NO_STATISTICS)
    }

    /// Returns the times of each worker.
    pub(crate) fn workers(&self) -> &[WorkerTimes] {
        &Snapshot::statistics_of(Some(self)).workers
    }

    /// Returns whether the statistics have been used, and were invalid.
    pub(super) fn is_known_invalid(&self) -> bool {
        self.statistics.get().is_some_and(Option::is_none)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin::run::event::Event;

    #[test]
    fn both_parsers_read_what_dunlin_writes_and_reject_a_truncated_line() {
        let workers = vec![WorkerTimes { compute_seconds: 0.25, ..WorkerTimes::default() }; 2];
        let awkward = r#"a,"workers":["#;
        let event = Event::Evaluated {
            seconds: 1.0,
            epochs: 2,
            clock: 3,
            evaluation_seconds: 0.5,
            metrics: [(awkward.to_string(), f64::NAN), ("workers".to_string(), 2.0)].into(),
            workers: workers.clone(),
            report: Report { left_out: 4, ..Report::default() },
            bytes_sent: 56,
        };
        let line = serde_json::to_vec(&event).unwrap();
        for parse in [Snapshot::parse_start, Snapshot::parse] {
            let snapshot = parse(&line, 0).unwrap();
            let (at, statistics) = (&snapshot.at, snapshot.try_statistics().unwrap());
            assert_eq!((at.seconds, at.epochs, at.clock, at.evaluation_seconds), (1.0, 2, 3, 0.5));
            assert_eq!((at.metrics[awkward], at.metrics["workers"]), (None, Some(2.0)));
            assert_eq!((&statistics.workers, statistics.report.left_out), (&workers, 4));
            assert_eq!(statistics.bytes_sent, 56);
            assert!((0..line.len()).all(|length| parse(&line[..length], 0).is_none()));
        }
    }
}
