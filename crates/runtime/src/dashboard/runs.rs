//! Keeps the views of the dashboard's runs up to date, within a budget of CPU time.

use crate::cost_analysis;
use dunlin::Result;
use dunlin_os::time::{Clock, unix_time};
use dunlin_report::RunReport;
use dunlin_report::dashboard::RunView;
use std::path::{Path, PathBuf};

/// The views are reused for this multiple of the time that computing them takes, which keeps the server below 1% of a
/// core however large the logs are.
const COMPUTE_REUSE_FACTOR: f64 = 125.0;
/// The views are reused for this multiple of the time that reading the logs took, to spare slow storage.
const READ_REUSE_FACTOR: f64 = 4.0;
/// The limits of that time in seconds, for local directories and for buckets.
const LOCAL_REUSE_SECONDS: (f64, f64) = (0.1, 10.0);
const REMOTE_REUSE_SECONDS: (f64, f64) = (2.0, 30.0);
/// The age at which the view of an unfinished run is rebuilt even if its logs are unchanged, to show their silence.
const MAX_VIEW_AGE_SECONDS: f64 = 15.0;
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

/// A run of the dashboard.
struct Run {
    directory: PathBuf,
    report: RunReport,
    /// The reason why the last refresh failed.
    error: Option<String>,
    /// The view, and the time at which it was built.
    view: Option<(RunView, f64)>,
}

impl Run {
    /// Reads the new lines of the logs. If the view is then outdated, rebuilds it and returns the seconds of computing.
    fn refresh(&mut self, clock: &Clock) -> Option<f64> {
        let (start, refreshed) = (clock.now().seconds(), self.report.refresh());
        let (has_changed, error) =
            (matches!(refreshed, Ok(true)), refreshed.err().map(|error| error.to_string()));
        let is_current =
            |(view, built_at): &(RunView, f64)| view.has_ended() || start < built_at + MAX_VIEW_AGE_SECONDS;
        if !has_changed && error == self.error && self.view.as_ref().is_some_and(is_current) {
            return None;
        }
        update_bill(&self.directory, &mut self.report);
        // Refreshing audits the whole ledger. For the other logs, it mostly waits for storage.
        let start = if self.report.ledger().is_some() { start } else { clock.now().seconds() };
        let view = RunView::new(&self.directory.to_string_lossy(), &self.report, error.clone());
        (self.view, self.error) = (Some((view, start)), error);
        Some(clock.now().seconds() - start)
    }
}

/// The runs of a dashboard.
pub(super) struct Runs {
    runs: Vec<Run>,
    clock: Clock,
    /// The Unix time at which a view last changed.
    version: f64,
    /// The seconds of computing of the last updates. Their minimum ignores the first read, and a busy machine.
    costs: [f64; 3],
    /// The time until which the views are reused, or `None` if the next request must get new ones.
    valid_until: Option<f64>,
}

impl Runs {
    pub(super) fn new(directories: &[PathBuf]) -> Result<Runs> {
        let mut runs: Vec<Run> = Vec::new();
        for directory in directories {
            if runs.iter().all(|run| run.directory != *directory) {
                let report = RunReport::follow(directory)?;
                runs.push(Run { directory: directory.clone(), report, error: None, view: None });
            }
        }
        Ok(Runs { runs, clock: Clock::start(), version: 0.0, costs: [0.0; 3], valid_until: None })
    }

    /// Returns the current views, and a number that changes whenever they do.
    pub(super) fn views(&mut self) -> (Vec<&RunView>, f64) {
        if self.valid_until.is_none_or(|until| self.clock.now().seconds() >= until) {
            self.refresh();
        }
        (self.runs.iter().filter_map(|run| Some(&run.view.as_ref()?.0)).collect(), self.version)
    }

    fn refresh(&mut self) {
        let start = self.clock.now().seconds();
        let cost = self.runs.iter_mut().filter_map(|run| run.refresh(&self.clock)).reduce(|a, b| a + b);
        let end = self.clock.now().seconds();
        let mut reuse = READ_REUSE_FACTOR * (end - start - cost.unwrap_or(0.0));
        if let Some(cost) = cost {
            (self.costs, self.version) = ([self.costs[1], self.costs[2], cost], unix_time());
            reuse = reuse.max(COMPUTE_REUSE_FACTOR * self.costs.into_iter().fold(f64::INFINITY, f64::min));
        }
        let is_remote = self.runs.iter().any(|run| dunlin_store::is_url(&run.directory.to_string_lossy()));
        let (min, max) = if is_remote { REMOTE_REUSE_SECONDS } else { LOCAL_REUSE_SECONDS };
        // The first read of a long log does not predict the next one.
        self.valid_until = Some(end + if self.valid_until.is_some() { reuse.clamp(min, max) } else { min });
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
