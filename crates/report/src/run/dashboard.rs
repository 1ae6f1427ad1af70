//! The documents that the dashboard serves: the page, its data and Prometheus metrics.

pub use super::view::model::main_metric;

use super::view::{self, View};
use super::{RunReport, html, prometheus};

/// Returns the live page, which polls the relative URL `api/runs` for [`Snapshot::to_json`].
pub fn page() -> String {
    html::render("Dunlin", None)
}

/// The state of one or more runs at one moment.
#[derive(Default)]
#[non_exhaustive]
pub struct Snapshot(Vec<View>);

impl Snapshot {
    /// Adds a run. `error` is the reason why its report could not be refreshed, if there is one.
    pub fn add(&mut self, name: &str, report: &RunReport, error: Option<String>) {
        let mut view = report.view(name);
        view.warnings.extend(error);
        self.0.push(view);
    }

    /// Returns the data of the page. The format is private to the page.
    pub fn to_json(&self) -> String {
        view::to_json(&self.0)
    }

    /// Returns the metrics in the text format of Prometheus.
    pub fn to_prometheus(&self) -> String {
        prometheus::render(&self.0)
    }
}
