//! Renders a comparison as an HTML report, with one chart per metric and one curve per strategy.

use super::Comparison;
use crate::html::{Curve, Page, TIME_CATEGORIES};
use crate::run_state::curve;
use crate::svg;
use std::collections::BTreeSet;

/// Returns the HTML report.
pub(super) fn render(comparison: &Comparison) -> String {
    let mut page = Page::new(&format!("Strategies compared: {}", comparison.title), comparison.time_unit);
    page.paragraph("muted", &comparison.subtitle());
    for row in &comparison.rows {
        if let Err(error) = &row.outcome {
            page.paragraph("note", &format!("{}: {error}", row.strategy));
        }
    }
    let headers = comparison.headers();
    page.table(&headers.iter().map(String::as_str).collect::<Vec<_>>(), &comparison.cells());
    page.heading(&comparison.target.metric);
    page.axis_toggles();
    chart(&mut page, comparison, &comparison.target.metric);
    let metric_names: BTreeSet<String> =
        comparison.rows.iter().flat_map(|row| row.run_state.metric_names()).collect();
    page.heading("Other metrics and time breakdown");
    page.begin_grid();
    for metric in metric_names.iter().filter(|metric| **metric != comparison.target.metric) {
        chart(&mut page, comparison, metric);
    }
    time_breakdown_chart(&mut page, comparison);
    page.end_grid();
    page.finish()
}

fn chart(page: &mut Page, comparison: &Comparison, metric: &str) {
    let curves = comparison.rows.iter().map(|row| curve(&row.run_state, metric, &row.strategy));
    page.chart(metric, &curves.collect::<Vec<Curve>>());
}

/// Adds a chart of the total worker time for each strategy.
fn time_breakdown_chart(page: &mut Page, comparison: &Comparison) {
    let rows: Vec<(String, Vec<f64>)> = comparison
        .rows
        .iter()
        .map(|row| {
            let sum = |category: fn(&dunlin::run::event::WorkerTimes) -> f64| {
                row.run_state.workers().iter().map(category).sum()
            };
            let parts = vec![
                sum(|times| times.compute_seconds),
                sum(|times| times.blocked_seconds),
                sum(|times| times.exchange_seconds),
            ];
            (row.strategy.clone(), parts)
        })
        .collect();
    let title = format!("Total time of all workers, {}", comparison.time_unit);
    page.figure(&title, &TIME_CATEGORIES, &svg::stacked_bars(&rows, &TIME_CATEGORIES, comparison.time_unit));
}
