//! Keeps the reports of the dashboard's runs up to date.

use crate::cost_analysis;
use dunlin::Result;
use dunlin_os::time::Clock;
use dunlin_report::RunReport;
use dunlin_report::dashboard::Snapshot;
use std::path::{Path, PathBuf};

/// A snapshot is reused for this multiple of the time that it took, so that slow storage is not polled constantly.
const REUSE_FACTOR: f64 = 4.0;
/// The limits of that time in seconds, for local directories and for buckets.
const LOCAL_REUSE_SECONDS: (f64, f64) = (0.1, 0.5);
const REMOTE_REUSE_SECONDS: (f64, f64) = (2.0, 30.0);
/// The time since the last request for which a page counts as open.
const WATCHED_SECONDS: f64 = 2.0;

/// Reads the report on the run in `directory`, including the cost of a spot run.
///
/// # Errors
/// Returns the errors of [`RunReport::read`].
pub fn read_report(directory: &Path) -> Result<RunReport> {
    let mut report = RunReport::read(directory)?;
    update_bill(directory, &mut report);
    Ok(report)
}

fn update_bill(directory: &Path, report: &mut RunReport) {
    report.set_bill(report.ledger().and_then(|ledger| cost_analysis::bill(directory, ledger)));
}

/// The runs of a dashboard.
pub(super) struct Runs {
    reports: Vec<(PathBuf, RunReport)>,
    snapshot: Snapshot,
    clock: Clock,
    /// The time until which `snapshot` is reused, or `None` if the next request must get a new one.
    valid_until: Option<f64>,
}

impl Runs {
    pub(super) fn new(directories: &[PathBuf]) -> Result<Runs> {
        let mut reports: Vec<(PathBuf, RunReport)> = Vec::new();
        for directory in directories {
            if reports.iter().all(|(known, _)| known != directory) {
                reports.push((directory.clone(), RunReport::follow(directory)?));
            }
        }
        Ok(Runs { reports, snapshot: Snapshot::default(), clock: Clock::start(), valid_until: None })
    }

    /// Returns the current state of the runs.
    pub(super) fn snapshot(&mut self) -> &Snapshot {
        let start = self.clock.now().seconds();
        if self.valid_until.is_some_and(|until| start < until) {
            return &self.snapshot;
        }
        self.snapshot = Snapshot::default();
        for (directory, report) in &mut self.reports {
            let refreshed = report.refresh();
            if matches!(refreshed, Ok(true)) {
                update_bill(directory, report);
            }
            self.snapshot.add(
                &directory.to_string_lossy(),
                report,
                refreshed.err().map(|error| error.to_string()),
            );
        }
        let is_remote =
            self.reports.iter().any(|(directory, _)| dunlin_store::is_url(&directory.to_string_lossy()));
        let (min, max) = if is_remote { REMOTE_REUSE_SECONDS } else { LOCAL_REUSE_SECONDS };
        let end = self.clock.now().seconds();
        self.valid_until = Some(end + (REUSE_FACTOR * (end - start)).clamp(min, max));
        &self.snapshot
    }

    /// Makes the next request read the logs again, and returns whether there was a recent request.
    pub(super) fn expire(&mut self) -> bool {
        self.valid_until.take().is_some_and(|until| self.clock.now().seconds() < until + WATCHED_SECONDS)
    }

    /// Returns whether there has been no request since [`Runs::expire`].
    pub(super) fn is_expired(&self) -> bool {
        self.valid_until.is_none()
    }
}
