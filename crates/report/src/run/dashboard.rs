//! The documents that the dashboard serves: the page, its data and Prometheus metrics.

pub use super::view::model::{completed_fraction, main_metric};

use super::view::{State, View};
use super::{RunReport, html, prometheus};

/// Returns the live page, which polls the relative URL `api/runs` for the result of [`to_json`].
pub fn page() -> String {
    html::render("Dunlin", None)
}

/// The state of a run at one moment.
#[non_exhaustive]
pub struct RunView {
    view: View,
    json: String,
}

impl RunView {
    /// Builds the view of `report`. `error` is the reason why it could not be refreshed, if there is one.
    pub fn new(name: &str, report: &RunReport, error: Option<String>) -> RunView {
        let mut view = report.view(name);
        view.warnings.extend(error);
        // Every map has string keys, so this cannot fail. Non-finite numbers become null.
        RunView { json: serde_json::to_string(&view).unwrap_or_default(), view }
    }

    /// Returns whether the run has recorded its end. Otherwise, its view also depends on the current time.
    pub fn has_ended(&self) -> bool {
        matches!(self.view.state, State::Finished | State::Stopped | State::Failed)
    }
}

/// Returns the data of the page. The format is private to the page.
pub fn to_json(runs: &[&RunView]) -> String {
    format!("[{}]", runs.iter().map(|run| run.json.as_str()).collect::<Vec<_>>().join(","))
}

/// Returns the metrics in the text format of Prometheus.
pub fn to_prometheus(runs: &[&RunView]) -> String {
    prometheus::render(&runs.iter().map(|run| &run.view).collect::<Vec<_>>())
}
