//! Formats the output of `dunlin spot trace`: the statistics of a machine availability trace, a plot and
//! forecast scores.

mod html;

use crate::format::duration;
use dunlin_spot::Interval;
use dunlin_spot::forecast::{Benchmark, FORECASTERS, Score};
use dunlin_spot::trace::{Availability, Statistics, TraceFile};
use serde_json::json;
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// The number of characters per row of the plot.
const WIDTH: usize = 60;
/// The maximum number of rows in the plot.
const MAX_ROWS: usize = 24;
/// The plot characters, from zero machines to the maximum.
const BARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// An availability trace with its statistics and forecast scores.
#[non_exhaustive]
pub struct TraceReport {
    name: String,
    form: &'static str,
    notes: Vec<String>,
    availability: Availability,
    statistics: Statistics,
    /// The forecast scores, if they were requested.
    benchmark: Option<Benchmark>,
}

impl TraceReport {
    /// Creates a report on the trace called `name`, given the selected intervals of `source` with their
    /// statistics and any forecast scores.
    pub fn new(
        name: &str,
        source: TraceFile,
        availability: Availability,
        statistics: Statistics,
        benchmark: Option<Benchmark>,
    ) -> TraceReport {
        let TraceFile { form, notes, .. } = source;
        TraceReport { name: name.into(), form, notes, availability, statistics, benchmark }
    }

    /// Returns the report as text.
    pub fn to_text(&self) -> String {
        text(self)
    }

    /// Returns the report as an HTML document.
    pub fn to_html(&self) -> String {
        html::page(self)
    }

    /// Returns the report as one JSON object.
    pub fn to_json(&self) -> serde_json::Value {
        let forecasts =
            self.benchmark.iter().flat_map(|benchmark| &benchmark.scores).flat_map(|(name, scores)| {
                scores.iter().zip(Benchmark::HORIZONS).map(move |(score, horizon)| {
                    let (coverage_50, coverage_90) = score.mean_coverage();
                    json!({
                        "forecaster": name,
                        "horizon": horizon,
                        "error": score.error,
                        "relative_error": score.relative_error,
                        "mean_crps": score.mean_crps(),
                        "mean_coverage_50": coverage_50,
                        "mean_coverage_90": coverage_90,
                        "by_interval": score,
                    })
                })
            });
        json!({
            "trace": self.name,
            "form": self.form,
            "notes": self.notes,
            "statistics": self.statistics,
            "forecasts": forecasts.collect::<Vec<_>>(),
        })
    }
}

fn text(report: &TraceReport) -> String {
    let mut text = String::new();
    for (name, value) in statistics_rows(report) {
        let _ = writeln!(text, "{name:<28} {value}"); // Writing to a `String` cannot fail, here and below.
    }
    plot(&mut text, &report.availability.intervals, report.availability.interval_ms);
    if let Some(benchmark) = &report.benchmark {
        let _ = writeln!(text, "\n{}", scores_caption(benchmark));
        let rows = score_rows(benchmark);
        let header = SCORE_COLUMNS.map(String::from).to_vec();
        for row in std::iter::once(&header).chain(&rows) {
            let cells: String = row[1..].iter().map(|cell| format!("{cell:>11}")).collect();
            let _ = writeln!(text, "{:<14}{cells}", row[0]);
        }
    }
    text
}

/// Returns the statistics as name-value pairs, for both the text and the HTML report.
fn statistics_rows(report: &TraceReport) -> Vec<(String, String)> {
    let stats = &report.statistics;
    let mut rows = vec![
        ("trace", format!("{} ({})", report.name, report.form)),
        ("intervals", {
            let seconds = stats.interval_ms as f64 / 1000.0;
            format!("{} of {seconds} s: {}", stats.intervals, duration(seconds * stats.intervals as f64))
        }),
        ("machines, mean over time", format!("{:.2}", stats.time_average)),
        ("machines, min and max", format!("{} and {}", stats.lowest, stats.highest)),
        (
            "events",
            format!(
                "{}: {} additions ({} at the start), {} removals",
                stats.events, stats.additions, stats.at_start, stats.removals
            ),
        ),
        ("intervals with additions", format!("{}, excluding the first", stats.addition_intervals)),
        ("intervals with removals", stats.removal_intervals.to_string()),
        ("sizes of additions", sizes(&stats.addition_sizes)),
        ("sizes of removals", sizes(&stats.removal_sizes)),
        ("intervals between removals", gaps(&stats.removal_gaps)),
        ("autocorrelation of changes", {
            stats
                .autocorrelation
                .iter()
                .take(6)
                .map(|value| format!("{value:.2}"))
                .collect::<Vec<_>>()
                .join(" ")
        }),
    ];
    rows.extend(report.notes.iter().map(|note| ("note", note.clone())));
    rows.into_iter().map(|(name, value)| (name.to_string(), value)).collect()
}

/// Formats a histogram of sizes, such as "39 of 1, 13 of 2".
fn sizes(sizes: &BTreeMap<u32, u64>) -> String {
    let parts: Vec<String> =
        sizes.iter().take(12).map(|(size, count)| format!("{count} of {size}")).collect();
    match (parts.is_empty(), sizes.len() > 12) {
        (true, _) => "none".into(),
        (false, false) => parts.join(", "),
        (false, true) => format!("{}, ... up to {}", parts.join(", "), sizes.keys().last().unwrap_or(&0)),
    }
}

/// Formats the median, mean and maximum of a histogram of gaps.
fn gaps(gaps: &BTreeMap<u32, u64>) -> String {
    let total: u64 = gaps.values().sum();
    let Some((longest, _)) = gaps.last_key_value() else { return "fewer than two removals".into() };
    let mut cumulative = 0;
    let median = gaps.iter().find(|(_, count)| {
        cumulative += *count;
        2 * cumulative >= total
    });
    let mean = gaps.iter().map(|(gap, count)| f64::from(*gap) * *count as f64).sum::<f64>() / total as f64;
    format!("median {}, mean {mean:.1}, longest {longest}", median.map_or(0, |(gap, _)| *gap))
}

/// Appends a plot in which each character shows the minimum machine count over a group of intervals.
fn plot(text: &mut String, intervals: &[Interval], interval_ms: u64) {
    let group_size = intervals.len().div_ceil(WIDTH * MAX_ROWS).max(1);
    let minima: Vec<u32> = intervals
        .chunks(group_size)
        .map(|part| part.iter().map(Interval::after).min().unwrap_or(0))
        .collect();
    let maximum = minima.iter().copied().max().unwrap_or(0).max(1);
    let legend = if group_size == 1 {
        "one character per interval".into()
    } else {
        format!("each character is the minimum of {group_size} intervals")
    };
    let _ = writeln!(text, "\nmachines over time, █ = {maximum} ({legend})");
    for (row, counts) in minima.chunks(WIDTH).enumerate() {
        let seconds = (row * WIDTH * group_size) as f64 * interval_ms as f64 / 1000.0;
        let bars: String = counts.iter().map(|count| bar(*count, maximum)).collect();
        let (low, high) = (counts.iter().min().unwrap_or(&0), counts.iter().max().unwrap_or(&0));
        let _ = writeln!(text, "{:>8}  {bars:<WIDTH$}  {low}..{high}", format_time(seconds));
    }
}

/// Returns the plot character for `count`. Only zero is blank.
fn bar(count: u32, maximum: u32) -> char {
    let eighths = (u64::from(count) * 8).div_ceil(u64::from(maximum));
    BARS[(eighths as usize).min(8)]
}

/// Formats a time as H:MM, or as H:MM:SS if the seconds are not zero.
fn format_time(seconds: f64) -> String {
    let total = seconds as u64;
    let (hours, minutes, rest) = (total / 3600, total / 60 % 60, total % 60);
    if rest == 0 { format!("{hours}:{minutes:02}") } else { format!("{hours}:{minutes:02}:{rest:02}") }
}

/// The column headers of the score table.
const SCORE_COLUMNS: [&str; 7] =
    ["forecaster", "error 8", "error 12", "CRPS 12", "in 50 %", "in 90 %", "width 90 %"];

/// Returns the caption that explains the score table.
fn scores_caption(benchmark: &Benchmark) -> String {
    format!(
        "one forecast every {} intervals, {} and {} intervals ahead, from a history of the same length: \
         mean absolute error and CRPS in machines; at horizon {}, the coverage of the central 50 % and \
         90 % intervals and the width of the latter",
        benchmark.stride,
        Benchmark::HORIZONS[0],
        Benchmark::HORIZONS[1],
        Benchmark::HORIZONS[1]
    )
}

/// Returns the score table, with one row per forecaster.
fn score_rows(benchmark: &Benchmark) -> Vec<Vec<String>> {
    let row = |(name, [short, long]): &(&'static str, [Score; 2])| {
        let (coverage_50, coverage_90) = long.mean_coverage();
        let width = long.width_90.iter().sum::<f64>() / long.width_90.len() as f64;
        let percent = |share: f64| format!("{:.1} %", 100.0 * share);
        let mut cells = vec![name.to_string()];
        cells.extend([short.error, long.error, long.mean_crps()].map(|value| format!("{value:.3}")));
        cells.extend([percent(coverage_50), percent(coverage_90), format!("{width:.2}")]);
        cells
    };
    benchmark.scores.iter().map(row).collect()
}

/// Returns the name and description of each forecaster.
fn forecasters() -> Vec<Vec<String>> {
    FORECASTERS.iter().map(|kind| vec![kind.name.to_string(), kind.summary.to_string()]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plot_height_is_bounded() {
        for length in [1usize, 60, 61, 1440, 1441, 100_000] {
            let intervals: Vec<Interval> =
                (0..length as u32).map(|at| Interval { before: at % 9, added: 0, removed: 0 }).collect();
            let mut text = String::new();
            plot(&mut text, &intervals, 60_000);
            assert!(text.lines().count() <= MAX_ROWS + 2, "{length}: {text}");
        }
        assert_eq!([0, 1, 4, 31, 32].map(|count| bar(count, 32)), [' ', '▁', '▁', '█', '█']);
        assert_eq!((format_time(36_300.0), format_time(61.0)), ("10:05".into(), "0:01:01".into()));
    }
}
