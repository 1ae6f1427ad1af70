//! Formats the views of runs in the Prometheus text exposition format, version 0.0.4.

use super::view::{Cause, State, View, Worker};
use std::fmt::Write as _;

/// The labels of a sample, apart from `run`, and its value.
type Sample = (Vec<(&'static str, String)>, f64);

/// The name, help text and samples of a metric. A name that ends in `_total` is a counter.
type Family = (&'static str, &'static str, fn(&View) -> Vec<Sample>);

const FAMILIES: [Family; 13] = [
    ("run_state", "1 for the current state of the run.", |view| {
        State::ALL.map(|state| (vec![("state", state.name().into())], f64::from(state == view.state))).into()
    }),
    ("progress_ratio", "The completed fraction of the run.", |view| single(view.progress.fraction)),
    ("completed", "The completed epochs or steps.", |view| {
        vec![(vec![("unit", view.progress.unit.into())], view.progress.done)]
    }),
    ("elapsed_seconds", "The training time so far.", |view| single(Some(view.progress.seconds))),
    ("remaining_seconds", "The estimated time until the run ends.", |view| {
        single(view.progress.remaining_seconds)
    }),
    ("samples_per_second", "The mean throughput.", |view| single(view.progress.samples_per_second)),
    ("model_metric", "The latest value of a metric of the model.", |view| {
        view.metrics.iter().map(|(name, value)| (vec![("name", name.clone())], *value)).collect()
    }),
    ("bottleneck_ratio", "The share of time lost to a diagnosed bottleneck, or 0.", |view| {
        let share = |cause| {
            view.diagnosis.bottlenecks.iter().find(|found| found.cause == cause).map(|found| found.share)
        };
        Cause::ALL.map(|cause| (vec![("cause", cause.name().into())], share(cause).unwrap_or(0.0))).into()
    }),
    ("worker_seconds_total", "The time of each worker by activity.", |view| {
        let samples = |worker: &Worker| -> Vec<Sample> {
            let labels =
                |activity: &str| vec![("worker", worker.name.clone()), ("activity", activity.into())];
            view.activities
                .iter()
                .zip(&worker.seconds)
                .map(|(activity, seconds)| (labels(activity), *seconds))
                .collect()
        };
        view.workers.iter().flat_map(samples).collect()
    }),
    ("worker_peak_memory_bytes", "The peak resident memory of each worker's process.", |view| {
        let sample = |worker: &Worker| {
            Some((vec![("worker", worker.name.clone())], worker.peak_rss_mb? * 1024.0 * 1024.0))
        };
        view.workers.iter().filter_map(sample).collect()
    }),
    ("sent_bytes_total", "The bytes sent by all ranks.", |view| {
        single(view.bytes_sent.map(|bytes| bytes as f64))
    }),
    ("interruptions_total", "The number of failures and restarts.", |view| {
        single(Some(view.failures.len() as f64))
    }),
    ("spent_dollars_total", "The cost of the machines of a spot run.", |view| single(view.dollars)),
];

fn single(value: Option<f64>) -> Vec<Sample> {
    value.map(|value| (Vec::new(), value)).into_iter().collect()
}

pub(super) fn render(views: &[&View]) -> String {
    let mut text = String::new();
    for (name, help, samples) in FAMILIES {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let _ = writeln!(text, "# HELP dunlin_{name} {help}\n# TYPE dunlin_{name} {kind}"); // cannot fail
        for view in views {
            for (labels, value) in samples(view) {
                let labels: String =
                    labels.iter().map(|(name, value)| format!(",{name}=\"{}\"", escape(value))).collect();
                let value = if value == f64::INFINITY { "+Inf".into() } else { value.to_string() };
                let _ = writeln!(text, "dunlin_{name}{{run=\"{}\"{labels}}} {value}", escape(&view.name));
            }
        }
    }
    text
}

fn escape(label: &str) -> String {
    label.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}
