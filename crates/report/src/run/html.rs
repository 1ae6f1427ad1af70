//! Renders a training run as an HTML report.

use super::text::summary_rows;
use crate::format::metric_value;
use crate::html::{Curve, Page, TIME_CATEGORIES};
use crate::ledger::{self, RunLedger};
use crate::run_state::{RunState, Status, curve};
use crate::svg::{self, bins};
use dunlin::strategy::mean_and_variance;

/// The maximum number of histogram bins.
const MAX_BINS: usize = 40;
/// The maximum number of rows in the table of evaluations.
const MAX_ROWS: usize = 1000;

/// Returns the HTML report for the run called `name`, with a section on machines if it has a ledger.
pub(crate) fn render(name: &str, run_state: &RunState, ledger: Option<&RunLedger>) -> String {
    let model = run_state.start.as_ref().map_or("a run", |start| start.run.model.as_str());
    let mut page = Page::new(&format!("{model}: {name}"), run_state.time_unit());
    let (epochs, seconds) = run_state.elapsed();
    page.paragraph(
        "muted",
        &format!(
            "{}; {epochs:.1} epochs in {seconds:.3} {}",
            run_state.describe_status(),
            run_state.time_unit()
        ),
    );
    let failure = matches!(run_state.status, Status::Failed(_)).then(|| run_state.describe_status());
    for note in failure.iter().chain(&run_state.log_warnings()).chain(&run_state.warnings) {
        page.paragraph("note", note);
    }
    add_metric_charts(&mut page, run_state);
    page.heading("Time breakdown and staleness");
    page.begin_grid();
    add_time_breakdown(&mut page, run_state);
    add_staleness(&mut page, run_state);
    page.end_grid();
    if let Some(ledger) = ledger {
        ledger::add_activity_section(&mut page, ledger);
    }
    page.heading("Run details");
    let metrics = run_state.metrics().into_iter().map(|(name, value)| vec![name, metric_value(value)]);
    let summary_rows = summary_rows(run_state).into_iter().map(|(name, value)| vec![name, value]);
    page.table(&[], &summary_rows.chain(metrics).collect::<Vec<_>>());
    add_history(&mut page, run_state);
    page.finish()
}

/// Strips the dataset prefix from a metric name, so that `train_rmse` and `test_rmse` share a chart.
fn base_metric(metric: &str) -> &str {
    ["train_", "test_", "heldout_", "dual_"]
        .into_iter()
        .find_map(|prefix| metric.strip_prefix(prefix))
        .unwrap_or(metric)
}

fn add_metric_charts(page: &mut Page, run_state: &RunState) {
    let names = run_state.metric_names();
    if names.is_empty() {
        return;
    }
    page.heading("Metrics");
    page.axis_toggles();
    page.begin_grid();
    let mut groups: Vec<(&str, Vec<&String>)> = Vec::new();
    for name in &names {
        match groups.iter_mut().find(|group| group.0 == base_metric(name)) {
            Some(group) => group.1.push(name),
            None => groups.push((base_metric(name), vec![name])),
        }
    }
    groups.sort_by_key(|group| group.0 != "objective"); // the objective comes first
    for (title, names) in groups {
        let curves: Vec<Curve> = names.into_iter().map(|name| curve(run_state, name, name)).collect();
        page.chart(&title.replace('_', " "), &curves);
    }
    page.end_grid();
}

fn add_time_breakdown(page: &mut Page, run_state: &RunState) {
    if run_state.workers.is_empty() {
        return;
    }
    let row = |(rank, times): (usize, &dunlin::run::event::WorkerTimes)| {
        let parts = vec![times.compute_seconds, times.blocked_seconds, times.exchange_seconds];
        (format!("worker {rank}"), parts)
    };
    let rows: Vec<(String, Vec<f64>)> = run_state.workers.iter().enumerate().map(row).collect();
    let unit = run_state.time_unit();
    page.figure(
        &format!("Time per worker, {unit}"),
        &TIME_CATEGORIES,
        &svg::stacked_bars(&rows, &TIME_CATEGORIES, unit),
    );
}

fn add_staleness(page: &mut Page, run_state: &RunState) {
    for (table, histogram) in &run_state.strategy_stats.staleness {
        let Some((mean, variance)) = mean_and_variance(histogram) else { continue };
        let title = format!("Staleness of {table}: mean {mean:.3}, variance {variance:.3} clocks");
        page.figure(
            &title,
            &[],
            &svg::histogram(&bins(histogram, MAX_BINS), "clocks ahead of other workers' updates"),
        );
    }
}

fn add_history(page: &mut Page, run_state: &RunState) {
    page.heading("Events");
    let numbered = |(index, text): (usize, &String)| vec![(index + 1).to_string(), text.clone()];
    page.table(&[], &run_state.log.iter().enumerate().map(numbered).collect::<Vec<_>>());
    if run_state.evaluations.is_empty() {
        return;
    }
    let stride = run_state.evaluations.len().div_ceil(MAX_ROWS);
    let sampling_note = if stride > 1 { format!(" (showing 1 in {stride})") } else { String::new() };
    page.begin_details(&format!("{} evaluations{sampling_note}", run_state.evaluations.len()));
    let names = run_state.metric_names();
    let mut headers = vec!["epoch", run_state.time_unit()];
    headers.extend(names.iter().map(String::as_str));
    let rows = run_state.evaluations.iter().step_by(stride).map(|evaluation| {
        let values =
            names.iter().map(|name| evaluation.metrics.get(name).map_or("".into(), |v| format!("{v:.6}")));
        [evaluation.epochs.to_string(), format!("{:.3}", evaluation.seconds)]
            .into_iter()
            .chain(values)
            .collect()
    });
    page.table(&headers, &rows.collect::<Vec<Vec<String>>>());
    page.end_details();
}
