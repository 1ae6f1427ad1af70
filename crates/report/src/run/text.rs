//! Formats a training run as a text table.

use super::view::View;
use crate::format::{
    append_row, epoch_structure, file_list, metric_value, plural, precise_duration, short_number,
    with_si_prefix,
};
use crate::run_state::{RunState, StartInfo, Status, format_date};
use crate::svg::bins;
use dunlin::run::PARENT_KEY;
use dunlin::run::event::{Outcome, WorkerTimes, stop_reason_text};
use dunlin::strategy::mean_and_variance;
use dunlin::util::humanize::format_bytes;
use dunlin::util::stats::REPLICAS;
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// The length of the longest bar, in characters.
const MAX_BAR_WIDTH: f64 = 40.0;
/// The maximum number of rows in a histogram.
const MAX_ROWS: usize = 16;

/// Returns the full text report.
pub(super) fn render(run_state: &RunState, view: &View) -> String {
    let mut text = String::new();
    for (name, value) in summary_rows(run_state) {
        append_row(&mut text, &name, &value);
    }
    for (name, value) in run_state.metrics() {
        append_row(&mut text, &name, &metric_value(value));
    }
    for checkpoint in &run_state.checkpoints {
        let (epochs, directory, seconds) = (checkpoint.epochs, &checkpoint.directory, checkpoint.seconds);
        append_row(
            &mut text,
            "checkpoint",
            &format!("{directory}, epoch {epochs}, written in {seconds:.3} s"),
        );
    }
    for note in run_state.warnings.iter().chain(&run_state.log_warnings()) {
        append_row(&mut text, "warning", note);
    }
    append_bottlenecks(&mut text, view);
    append_worker_times(&mut text, run_state);
    for (table, histogram) in &run_state.strategy_stats().staleness {
        append_staleness(&mut text, table, histogram);
    }
    text
}

/// Returns the text report of a run that has no events of a built-in model.
pub(super) fn render_view(view: &View) -> String {
    let mut text = String::new();
    view.details.iter().for_each(|(name, value)| append_row(&mut text, name, value));
    view.metrics.iter().for_each(|(name, value)| append_row(&mut text, name, &metric_value(*value)));
    view.failures.iter().for_each(|failure| append_row(&mut text, "failure", &failure.cause));
    view.warnings.iter().for_each(|warning| append_row(&mut text, "warning", warning));
    append_bottlenecks(&mut text, view);
    text
}

fn append_bottlenecks(text: &mut String, view: &View) {
    view.diagnosis.bottlenecks.iter().for_each(|bottleneck| append_row(text, "bottleneck", &bottleneck.text));
}

/// Returns the configuration and results as name-value pairs, for both the text and the HTML report.
pub(crate) fn summary_rows(run_state: &RunState) -> Vec<(String, String)> {
    let mut summary_rows = run_state.start.as_ref().map(configuration).unwrap_or_default();
    let mut add_row = |name: &str, value: String| summary_rows.push((name.into(), value));
    add_row("state", run_state.describe_status());
    let (epochs, seconds) = run_state.elapsed();
    let decimals = if epochs.fract() == 0.0 { 0 } else { 1 };
    add_row("epochs", format!("{epochs:.decimals$}"));
    add_row(run_state.time_unit(), format!("{seconds:.3}"));
    add_row("evaluation seconds", format!("{:.3}", run_state.evaluation_seconds));
    if let Status::Ended(outcome) = &run_state.status {
        if let Some(saved_model) = &outcome.kept {
            add_row("saved model", saved_model.describe());
        }
        let data = &outcome.data;
        if !data.labels.is_empty() {
            let ellipsis = if data.classes > data.labels.len() { ", ..." } else { "" };
            add_row("classes", format!("{}{ellipsis}", data.labels.join(", ")));
        }
        add_row("samples per second", with_si_prefix(outcome.samples_per_second).trim_end().into());
        add_row("peak memory, MB", format!("{:.1}", outcome.peak_rss_mb));
    }
    add_row("seconds blocked, all workers", format!("{:.3}", run_state.strategy_stats().blocked_seconds));
    for (table, error) in run_state.strategy_stats().mean_merge_errors() {
        if table == REPLICAS {
            add_row("replica divergence", format!("{:.2} %, mean over lanes and evaluations", 100.0 * error));
            continue;
        }
        let text = format!("{:.4} % after a full rotation, mean over lanes and rotations", 100.0 * error);
        add_row(&format!("merge error of {table}"), text);
    }
    if run_state.strategy_stats().left_out > 0 {
        add_row("clocks skipped by slow lanes", run_state.strategy_stats().left_out.to_string());
    }
    if let Some(description) = run_state.strategy_stats().managed.describe() {
        add_row("updates", description);
    }
    add_row("bytes sent", format!("{}B", with_si_prefix(run_state.bytes_sent() as f64)));
    if run_state.resumes > 0 {
        let times = plural(run_state.resumes, "time");
        add_row("resumed", format!("{times}; blocked time, bytes and staleness count from the last resume"));
    }
    for restart in &run_state.restarts {
        summary_rows.push(("recovered from".into(), restart.cause.clone()));
    }
    summary_rows
}

fn configuration(start: &StartInfo) -> Vec<(String, String)> {
    let run = &start.run;
    let settings = run.settings.as_object().into_iter().flatten();
    let settings: Vec<String> = settings
        .map(|(key, value)| format!("{key}={}", if key == PARENT_KEY { &value["location"] } else { value }))
        .collect();
    let test = run.test.as_ref().map(|test| format!(", tested on {test}")).unwrap_or_default();
    let held_out =
        run.validation.map(|fraction| format!(", fraction {fraction} held out")).unwrap_or_default();
    let servers = match run.servers {
        0 => String::new(),
        servers => format!(", {}", plural(servers, "server")),
    };
    let samples = plural(start.samples, "sample");
    let mut summary_rows = vec![
        ("model", format!("{} ({})", run.model, settings.join(", "))),
        ("data", file_list(&format!("{}{held_out}{test}; {samples}", run.train))),
        ("cluster", format!("{}, {}{servers}", run.cluster, plural(run.workers, "worker"))),
        ("lanes", format!("{}, {}", run.lanes, epoch_structure(run, start.clocks_per_epoch))),
        ("strategy", run.strategy.to_string()),
        ("seed", run.seed.to_string()),
        ("isa", start.isa.clone()),
        ("version", start.version.clone()),
        ("started", format_date(start.unix_seconds)),
    ];
    if let Some(bandwidth) = run.bandwidth {
        summary_rows.push(("bandwidth", format!("{}/s per worker", format_bytes(bandwidth as f64))));
    }
    if !run.transfer.is_exact() {
        summary_rows.push(("update compression", run.transfer.to_string()));
    }
    if !run.slow.is_empty() {
        let stragglers: Vec<String> = run.slow.iter().map(ToString::to_string).collect();
        summary_rows.push(("injected stragglers", stragglers.join(", ")));
    }
    summary_rows.into_iter().map(|(name, value)| (name.to_string(), value)).collect()
}

fn append_worker_times(text: &mut String, run_state: &RunState) {
    let seconds_by_category =
        |times: &WorkerTimes| [times.compute_seconds, times.blocked_seconds, times.exchange_seconds];
    let longest = run_state
        .workers()
        .iter()
        .map(|times| seconds_by_category(times).iter().sum())
        .fold(0.0f64, f64::max);
    if run_state.workers().is_empty() {
        return;
    }
    let _ = writeln!(text, "\nworker   # compute     . wait + exchange   ({})", run_state.time_unit());
    for (rank, times) in run_state.workers().iter().enumerate() {
        let [compute, wait, exchange] = seconds_by_category(times);
        let bar: String = [(compute, '#'), (wait, '.'), (exchange, '+')]
            .into_iter()
            .flat_map(|(seconds, mark)| std::iter::repeat_n(mark, bar_length(seconds, longest)))
            .collect();
        let _ = writeln!(text, "{rank:>6} {compute:>11.3} {wait:>10.3} {exchange:>10.3}   {bar}");
    }
}

fn bar_length(value: f64, longest: f64) -> usize {
    if longest > 0.0 {
        (value / longest * MAX_BAR_WIDTH).round().clamp(0.0, MAX_BAR_WIDTH) as usize
    } else {
        0
    }
}

fn append_staleness(text: &mut String, table: &str, histogram: &BTreeMap<i64, u64>) {
    let Some((mean, variance)) = mean_and_variance(histogram) else { return };
    text.push('\n');
    append_row(
        text,
        &format!("staleness of {table}"),
        &format!("mean {mean:.3}, variance {variance:.3} clocks"),
    );
    let bins = bins(histogram, MAX_ROWS);
    let max_count = bins.iter().map(|bin| bin.1).max().unwrap_or(0);
    for (name, count) in bins {
        let bar = "#".repeat(bar_length(count as f64, max_count as f64));
        let _ = writeln!(text, "{name:>12} {count:>10}  {bar}");
    }
}

/// Returns the short form of [`outcome_table`], for a terminal.
pub fn outcome_summary(outcome: &Outcome) -> String {
    let mut text = format!(
        "Trained {} in {} (ended by: {})\n",
        plural(outcome.epochs, "epoch"),
        precise_duration(outcome.seconds + outcome.evaluation_seconds),
        stop_reason_text(&outcome.reason)
    );
    outcome.metrics.iter().for_each(|(name, value)| append_row(&mut text, name, &short_number(*value)));
    outcome.kept.iter().for_each(|saved_model| append_row(&mut text, "model", &saved_model.describe()));
    text
}

/// Returns the summary table that is printed at the end of a run.
pub fn outcome_table(outcome: &Outcome) -> String {
    let mut text = String::new();
    let mut row = |name: &str, value: String| {
        let _ = writeln!(text, "{name:<28} {value}"); // writing to a String cannot fail
    };
    for (name, value) in &outcome.metrics {
        row(name, metric_value(*value));
    }
    row("epochs", format!("{} (ended by: {})", outcome.epochs, stop_reason_text(&outcome.reason)));
    if let Some(saved_model) = &outcome.kept {
        row("model", saved_model.describe());
    }
    row("seconds", format!("{:.3}", outcome.seconds));
    row("samples per second", with_si_prefix(outcome.samples_per_second));
    row("seconds blocked, all workers", format!("{:.3}", outcome.blocked_seconds));
    row("bytes sent", format!("{}B", with_si_prefix(outcome.bytes_sent as f64)));
    if let Some(description) = outcome.report.managed.describe() {
        row("updates", description);
    }
    if outcome.report.left_out > 0 {
        row("clocks skipped by slow lanes", outcome.report.left_out.to_string());
    }
    row("peak memory, MB", format!("{:.1}", outcome.peak_rss_mb));
    for (table, histogram) in &outcome.report.staleness {
        if let Some((mean, variance)) = mean_and_variance(histogram) {
            let bars: Vec<String> = bins(histogram, MAX_ROWS)
                .iter()
                .map(|(clocks, count)| format!("{clocks}: {count}"))
                .collect();
            row(
                &format!("staleness of {table}"),
                format!("mean {mean:.2}, variance {variance:.2} clocks  ({})", bars.join(", ")),
            );
        }
    }
    text
}
