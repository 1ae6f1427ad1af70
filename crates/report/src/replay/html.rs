//! Renders a policy comparison as an HTML report: what each policy did over time, and why.

use super::ReplayReport;
use crate::html::{Curve, Page};
use crate::svg;
use dunlin_spot::forecast::{ForecasterKind, Settings, count_distributions};
use dunlin_spot::policy::POLICIES;
use dunlin_spot::replay::{IntervalRecord, Replay};
use dunlin_spot::trace::Availability;

/// The horizon of the plotted forecasts, in intervals.
const HORIZON: usize = 5;
/// The maximum number of points in a forecast band. Each point takes tens of microseconds to compute, and the
/// chart cannot show more.
const MAX_BAND_POINTS: usize = 700;
/// The maximum number of rows in a table of decisions.
const MAX_ROWS: usize = 2000;
const ACTIVITIES: [&str; 4] = ["useful", "redone", "migrating", "idle"];

pub(super) fn render(report: &ReplayReport<'_>) -> String {
    let profile = report.experiment.costs.profile();
    let (trace, replays) = (&report.comparison.trace, &report.comparison.replays);
    let mut page = Page::with_axes(
        &format!("Replay: {} on {}", profile.name, report.trace_name),
        "hours",
        ("h", "interval"),
    );
    report.header().iter().for_each(|line| page.paragraph("muted", line));
    page.heading("Summary");
    page.table(&report.columns(), &report.rows());
    report.footnotes().iter().for_each(|line| page.paragraph("muted", line));
    hours_by_activity(&mut page, replays);
    page.heading("Machines and forecasts");
    page.begin_grid();
    page.chart("machines at the end of each interval", &[machine_curve(trace)]);
    page.chart(
        &format!("machines, with the 50 % and 90 % bands forecast {HORIZON} intervals earlier"),
        &forecast_bands(trace, profile.min_machines()),
    );
    for replay in
        replays.iter().filter(|replay| replay.turns.iter().any(|record| !record.forecast.is_empty()))
    {
        let title =
            format!("{}: machines, with the forecast made {HORIZON} intervals earlier", replay.policy);
        page.chart(&title, &[machine_curve(trace), point_forecast(trace, &replay.turns)]);
    }
    page.end_grid();
    for replay in replays {
        policy_section(&mut page, trace, replay);
    }
    page.finish()
}

fn hours_at(trace: &Availability, index: usize) -> f64 {
    index as f64 * trace.interval_ms as f64 / 3_600_000.0
}

/// Returns a curve with one value per interval of `trace`.
fn curve(trace: &Availability, name: &str, values: impl Iterator<Item = f64>) -> Curve {
    let points = values.enumerate().map(|(index, value)| (hours_at(trace, index), index as f64, value));
    Curve { name: name.into(), points: points.collect() }
}

fn machine_curve(trace: &Availability) -> Curve {
    curve(trace, "machines", trace.intervals.iter().map(|interval| f64::from(interval.after())))
}

fn hours_by_activity(page: &mut Page, replays: &[Replay]) {
    let row = |replay: &Replay| {
        let hours = replay.hours;
        (replay.policy.to_string(), vec![hours.useful, hours.redone, hours.migrating, hours.idle])
    };
    let rows: Vec<(String, Vec<f64>)> = replays.iter().map(row).collect();
    page.figure(
        "Machine-hours by activity",
        &ACTIVITIES,
        &svg::stacked_bars(&rows, &ACTIVITIES, "machine-hours"),
    );
}

/// Returns the machine count and the bounds of the central 50% and 90% intervals of the hazard forecast.
fn forecast_bands(trace: &Availability, min_machines: u32) -> Vec<Curve> {
    const QUANTILES: [(&str, f64); 4] = [("5 %", 0.05), ("25 %", 0.25), ("75 %", 0.75), ("95 %", 0.95)];
    let mut curves = vec![machine_curve(trace)];
    let settings = Settings { lowest: min_machines, ..Settings::default() };
    let Ok(mut forecaster) = ForecasterKind::named("hazard").and_then(|kind| kind.make(&settings)) else {
        return curves;
    };
    let mut bounds: [Vec<(f64, f64, f64)>; 4] = Default::default();
    let stride = trace.intervals.len().div_ceil(MAX_BAND_POINTS).max(1);
    for (index, interval) in trace.intervals.iter().enumerate() {
        forecaster.observe(*interval);
        let target = index + HORIZON;
        if index % stride != 0 || target >= trace.intervals.len() {
            continue;
        }
        let forecast = forecaster.outlook(interval.after(), HORIZON);
        let probabilities = count_distributions(interval.after(), forecaster.ceiling(), &forecast);
        let Some(probabilities) = probabilities.last() else { continue };
        for (bound, (_, probability_level)) in bounds.iter_mut().zip(QUANTILES) {
            bound.push((hours_at(trace, target), target as f64, quantile(probabilities, probability_level)));
        }
    }
    curves.extend(
        bounds.into_iter().zip(QUANTILES).map(|(points, (name, _))| Curve { name: name.into(), points }),
    );
    curves
}

/// Returns the smallest value whose cumulative probability reaches `probability_level`.
fn quantile(probabilities: &[f64], probability_level: f64) -> f64 {
    let mut cdf = 0.0;
    let position = probabilities.iter().position(|probability| {
        cdf += probability;
        cdf >= probability_level - 1e-12
    });
    position.unwrap_or(probabilities.len().saturating_sub(1)) as f64
}

/// Returns the forecast for each interval that was made `HORIZON` intervals before its end. The first entry
/// of a forecast is for the current interval.
fn point_forecast(trace: &Availability, records: &[IntervalRecord]) -> Curve {
    let points = records.iter().enumerate().filter_map(|(index, record)| {
        let target = index + HORIZON - 1;
        let value = record.forecast.get(HORIZON - 1).filter(|_| target < records.len())?;
        Some((hours_at(trace, target), target as f64, f64::from(*value)))
    });
    Curve { name: "expected".into(), points: points.collect() }
}

fn policy_section(page: &mut Page, trace: &Availability, replay: &Replay) {
    page.heading(replay.policy);
    let description =
        POLICIES.iter().find(|policy| policy.word == replay.policy).map_or("", |policy| policy.about);
    page.paragraph("muted", description);
    page.begin_grid();
    let active_machines =
        curve(trace, "working", replay.turns.iter().map(|record| f64::from(record.spent.machines)));
    page.chart("Available and active machines", &[machine_curve(trace), active_machines]);
    let seconds = trace.interval_ms as f64 / 1000.0;
    let throughput = replay.turns.iter().map(|record| record.spent.samples / seconds);
    page.chart("samples/s", &[curve(trace, replay.policy, throughput)]);
    let mut sum = 0.0;
    let cumulative = replay.turns.iter().map(|record| {
        sum += record.spent.samples;
        sum
    });
    page.chart("cumulative samples", &[curve(trace, replay.policy, cumulative)]);
    page.end_grid();
    add_decision_table(page, &replay.turns);
}

/// Adds a table of the intervals in which the machines or the layout changed, a migration ran, or a change
/// was considered.
fn add_decision_table(page: &mut Page, records: &[IntervalRecord]) {
    let is_notable = |(index, record): &(usize, &IntervalRecord)| {
        let previous = index.checked_sub(1).map(|previous| records[previous].spent.layout);
        !record.interval.is_quiet()
            || previous != Some(record.spent.layout)
            || record.spent.migrating_s > 0.0
            || record.why.contains("below the threshold")
    };
    let notable: Vec<(usize, &IntervalRecord)> = records.iter().enumerate().filter(is_notable).collect();
    let truncation =
        if notable.len() > MAX_ROWS { format!(" (the first {MAX_ROWS})") } else { String::new() };
    page.begin_details(&format!(
        "{} of {} decisions, with reasons{truncation}",
        notable.len(),
        records.len()
    ));
    page.paragraph(
        "muted",
        "Intervals in which the machines or the layout changed, or a change was considered.",
    );
    let rows = notable.into_iter().take(MAX_ROWS).map(|(index, record)| {
        let interval = record.interval;
        let machine_change = match (interval.added, interval.removed) {
            (0, 0) => interval.after().to_string(),
            (added, 0) => format!("{} (+{added})", interval.after()),
            (0, removed) => format!("{} (-{removed})", interval.after()),
            (added, removed) => format!("{} (+{added} -{removed})", interval.after()),
        };
        let lost_seconds = record.spent.migrating_s + record.spent.redone_s;
        let lost_seconds = if lost_seconds > 0.0 { format!("{lost_seconds:.1}") } else { String::new() };
        vec![
            index.to_string(),
            machine_change,
            record.spent.layout.to_string(),
            lost_seconds,
            record.why.clone(),
        ]
    });
    let rows: Vec<Vec<String>> = rows.collect();
    page.table(&["interval", "machines", "layout", "seconds lost", "why"], &rows);
    page.end_details();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_of_a_discrete_distribution() {
        let probabilities = [0.1, 0.2, 0.3, 0.4];
        assert_eq!(
            [0.05, 0.25, 0.6, 0.95].map(|probability_level| quantile(&probabilities, probability_level)),
            [0.0, 1.0, 2.0, 3.0]
        );
        assert_eq!(quantile(&[], 0.5), 0.0);
    }
}
