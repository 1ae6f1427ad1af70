//! Renders an availability trace as an HTML report.

use super::{SCORE_COLUMNS, TraceReport, forecasters, score_rows, scores_caption, statistics_rows};
use crate::html::{Curve, Page};
use crate::svg::{self, bins};
use std::collections::BTreeMap;

/// The maximum number of histogram bins.
const MAX_BINS: usize = 40;

pub(super) fn render(report: &TraceReport) -> String {
    let mut page = Page::with_axes(&format!("Trace: {}", report.name), "hours", ("h", "interval"));
    let statistics = &report.statistics;
    page.paragraph(
        "muted",
        &format!(
            "{:.2} machines on average, {} to {}",
            statistics.time_average, statistics.lowest, statistics.highest
        ),
    );
    report.notes.iter().for_each(|note| page.paragraph("note", note));
    page.heading("Machines");
    page.chart("machines at the end of each interval", &[machine_curve(report)]);
    page.heading("Additions and removals");
    page.begin_grid();
    add_histogram(&mut page, "Machines per removal", &statistics.removal_sizes, "machines");
    add_histogram(
        &mut page,
        "Machines per addition, excluding the first interval",
        &statistics.addition_sizes,
        "machines",
    );
    add_histogram(&mut page, "Time between removals", &statistics.removal_gaps, "intervals");
    page.end_grid();
    if let Some(benchmark) = &report.benchmark {
        page.heading("Forecasts");
        page.paragraph("muted", &scores_caption(benchmark));
        page.table(&SCORE_COLUMNS, &score_rows(benchmark));
        page.begin_details("Forecaster descriptions");
        page.table(&[], &forecasters());
        page.end_details();
    }
    page.heading("Trace statistics");
    let rows = statistics_rows(report).into_iter().map(|(name, value)| vec![name, value]);
    page.table(&[], &rows.collect::<Vec<_>>());
    page.finish()
}

fn machine_curve(report: &TraceReport) -> Curve {
    let hours = report.availability.interval_ms as f64 / 3_600_000.0;
    let points = report.availability.intervals.iter().enumerate();
    let points =
        points.map(|(index, interval)| (index as f64 * hours, index as f64, f64::from(interval.after())));
    Curve { name: "machines".into(), points: points.collect() }
}

fn add_histogram(page: &mut Page, title: &str, sizes: &BTreeMap<u32, u64>, x_name: &str) {
    if sizes.is_empty() {
        return;
    }
    let sizes = sizes.iter().map(|(size, count)| (i64::from(*size), *count)).collect();
    page.figure(title, &[], &svg::histogram(&bins(&sizes, MAX_BINS), x_name));
}
