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

pub(super) fn page(report: &ReplayReport<'_>) -> String {
    let profile = report.experiment.costs.profile();
    let (trace, replays) = (&report.comparison.trace, &report.comparison.replays);
    let mut page = Page::with_axes(
        &format!("Replay: {} on {}", profile.name, report.trace_name),
        "hours",
        ("h", "interval"),
    );
    report.header().iter().for_each(|line| page.text("muted", line));
    page.heading("Summary");
    page.table(&report.columns(), &report.rows());
    report.footnotes().iter().for_each(|line| page.text("muted", line));
    hours_by_activity(&mut page, replays);
    page.heading("Machines and forecasts");
    page.begin_grid();
    page.chart("machines at the end of each interval", &[machines(trace)]);
    page.chart(
        &format!("machines, with the 50 % and 90 % bands forecast {HORIZON} intervals earlier"),
        &forecast_bands(trace, profile.min_machines()),
    );
    for replay in replays.iter().filter(|replay| replay.turns.iter().any(|turn| !turn.forecast.is_empty())) {
        let title =
            format!("{}: machines, with the forecast made {HORIZON} intervals earlier", replay.policy);
        page.chart(&title, &[machines(trace), point_forecast(trace, &replay.turns)]);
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

fn machines(trace: &Availability) -> Curve {
    curve(trace, "machines", trace.intervals.iter().map(|interval| f64::from(interval.after())))
}

fn hours_by_activity(page: &mut Page, replays: &[Replay]) {
    let row = |replay: &Replay| {
        let hours = replay.hours;
        (replay.policy.to_string(), vec![hours.useful, hours.redone, hours.migrating, hours.idle])
    };
    let rows: Vec<(String, Vec<f64>)> = replays.iter().map(row).collect();
    page.figure("Machine-hours by activity", &ACTIVITIES, &svg::stacked(&rows, &ACTIVITIES, "machine-hours"));
}

/// Returns the machine count and the bounds of the central 50% and 90% intervals of the hazard forecast.
fn forecast_bands(trace: &Availability, min_machines: u32) -> Vec<Curve> {
    const QUANTILES: [(&str, f64); 4] = [("5 %", 0.05), ("25 %", 0.25), ("75 %", 0.75), ("95 %", 0.95)];
    let mut curves = vec![machines(trace)];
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
        let outlook = forecaster.outlook(interval.after(), HORIZON);
        let probabilities = count_distributions(interval.after(), forecaster.ceiling(), &outlook);
        let Some(probabilities) = probabilities.last() else { continue };
        for (bound, (_, level)) in bounds.iter_mut().zip(QUANTILES) {
            bound.push((hours_at(trace, target), target as f64, quantile(probabilities, level)));
        }
    }
    curves.extend(
        bounds.into_iter().zip(QUANTILES).map(|(points, (name, _))| Curve { name: name.into(), points }),
    );
    curves
}

/// Returns the smallest value whose cumulative probability reaches `level`.
fn quantile(probabilities: &[f64], level: f64) -> f64 {
    let mut cdf = 0.0;
    let found = probabilities.iter().position(|probability| {
        cdf += probability;
        cdf >= level - 1e-12
    });
    found.unwrap_or(probabilities.len().saturating_sub(1)) as f64
}

/// Returns the forecast for each interval that was made `HORIZON` intervals before its end. The first entry
/// of a forecast is for the current interval.
fn point_forecast(trace: &Availability, turns: &[IntervalRecord]) -> Curve {
    let points = turns.iter().enumerate().filter_map(|(index, turn)| {
        let target = index + HORIZON - 1;
        let value = turn.forecast.get(HORIZON - 1).filter(|_| target < turns.len())?;
        Some((hours_at(trace, target), target as f64, f64::from(*value)))
    });
    Curve { name: "expected".into(), points: points.collect() }
}

fn policy_section(page: &mut Page, trace: &Availability, replay: &Replay) {
    page.heading(replay.policy);
    let about = POLICIES.iter().find(|policy| policy.word == replay.policy).map_or("", |policy| policy.about);
    page.text("muted", about);
    page.begin_grid();
    let working = curve(trace, "working", replay.turns.iter().map(|turn| f64::from(turn.spent.machines)));
    page.chart("Available and active machines", &[machines(trace), working]);
    let seconds = trace.interval_ms as f64 / 1000.0;
    let speed = replay.turns.iter().map(|turn| turn.spent.samples / seconds);
    page.chart("samples/s", &[curve(trace, replay.policy, speed)]);
    let mut sum = 0.0;
    let cumulative = replay.turns.iter().map(|turn| {
        sum += turn.spent.samples;
        sum
    });
    page.chart("cumulative samples", &[curve(trace, replay.policy, cumulative)]);
    page.end_grid();
    decisions(page, &replay.turns);
}

/// Adds a table of the intervals in which the machines or the layout changed, a migration ran, or a change
/// was considered.
fn decisions(page: &mut Page, turns: &[IntervalRecord]) {
    let is_notable = |(index, turn): &(usize, &IntervalRecord)| {
        let before = index.checked_sub(1).map(|before| turns[before].spent.layout);
        !turn.interval.is_quiet()
            || before != Some(turn.spent.layout)
            || turn.spent.migrating_s > 0.0
            || turn.why.contains("below the threshold")
    };
    let notable: Vec<(usize, &IntervalRecord)> = turns.iter().enumerate().filter(is_notable).collect();
    let truncation =
        if notable.len() > MAX_ROWS { format!(" (the first {MAX_ROWS})") } else { String::new() };
    page.begin_details(&format!("{} of {} decisions, with reasons{truncation}", notable.len(), turns.len()));
    page.text("muted", "Intervals in which the machines or the layout changed, or a change was considered.");
    let rows = notable.into_iter().take(MAX_ROWS).map(|(index, turn)| {
        let interval = turn.interval;
        let machines = match (interval.added, interval.removed) {
            (0, 0) => interval.after().to_string(),
            (added, 0) => format!("{} (+{added})", interval.after()),
            (0, removed) => format!("{} (-{removed})", interval.after()),
            (added, removed) => format!("{} (+{added} -{removed})", interval.after()),
        };
        let lost = turn.spent.migrating_s + turn.spent.redone_s;
        let lost = if lost > 0.0 { format!("{lost:.1}") } else { String::new() };
        vec![index.to_string(), machines, turn.spent.layout.to_string(), lost, turn.why.clone()]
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
            [0.05, 0.25, 0.6, 0.95].map(|level| quantile(&probabilities, level)),
            [0.0, 1.0, 2.0, 3.0]
        );
        assert_eq!(quantile(&[], 0.5), 0.0);
    }
}
