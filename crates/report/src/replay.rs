//! The report on a policy replay: what each policy did over time, and why.

use crate::html::{Curve, Page};
use crate::svg;
use dunlin_spot::forecast::{Kind, Settings, distributions};
use dunlin_spot::policy::POLICIES;
use dunlin_spot::replay::{Replay, Turn};
use dunlin_spot::trace::Availability;
use std::fmt::Write as _;

/// The horizon of the plotted forecasts, in intervals.
const HORIZON: usize = 5;
/// The maximum number of points in a forecast band. Each takes tens of microseconds, and the chart cannot
/// show more.
const MAX_BAND_POINTS: usize = 700;
/// The maximum number of rows in a table of decisions.
const MAX_ROWS: usize = 2000;
const ACTIVITIES: [&str; 4] = ["useful", "redone", "migrating", "idle"];

/// The contents of a replay report.
#[non_exhaustive]
pub struct ReplayReport<'a> {
    /// The lines above the summary table, which describe the inputs.
    pub head: [String; 3],
    /// The column headers of the summary table.
    pub columns: Vec<&'static str>,
    /// The summary table, with one row per policy.
    pub rows: Vec<Vec<String>>,
    /// The footnotes of the summary table.
    pub notes: Vec<String>,
    trace: &'a Availability,
    replays: &'a [Replay],
    /// The minimum number of machines that any layout needs.
    min_machines: u32,
}

impl<'a> ReplayReport<'a> {
    /// Creates a report on `replays` of `trace` for a model that needs at least `min_machines` machines.
    pub fn new(trace: &'a Availability, replays: &'a [Replay], min_machines: u32) -> ReplayReport<'a> {
        let (head, columns, rows, notes) = Default::default();
        ReplayReport { head, columns, rows, notes, trace, replays, min_machines }
    }

    /// Formats the summary table with its header lines and footnotes.
    pub fn to_text(&self) -> String {
        let ReplayReport { head, columns, rows, notes, .. } = self;
        let mut text = head.join("\n");
        text.push_str("\n\n");
        let mut line = |cells: &[String]| {
            let _ = write!(text, "{:<23}", cells[0]); // writing to a String cannot fail
            let widths = [10, 7, 8, 11, 10, 8, 11, 7, 11].into_iter().chain(std::iter::repeat(10));
            for (cell, width) in cells[1..].iter().zip(widths) {
                let _ = write!(text, "{cell:>width$}");
            }
            text.push('\n');
        };
        line(&columns.iter().map(ToString::to_string).collect::<Vec<_>>());
        rows.iter().for_each(|row| line(row));
        text + "\n" + &notes.join("\n")
    }

    /// Returns the report as an HTML document, with the names of the trace and the model in its title.
    pub fn to_html(&self, trace: &str, model: &str) -> String {
        page(trace, model, self)
    }

    fn hours(&self, index: usize) -> f64 {
        index as f64 * self.trace.interval_ms as f64 / 3_600_000.0
    }

    fn curve(&self, name: &str, values: impl Iterator<Item = f64>) -> Curve {
        let points = values.enumerate().map(|(index, value)| (self.hours(index), index as f64, value));
        Curve { name: name.into(), points: points.collect() }
    }

    fn machines(&self) -> Curve {
        self.curve("machines", self.trace.intervals.iter().map(|interval| f64::from(interval.after())))
    }
}

fn page(trace: &str, model: &str, report: &ReplayReport<'_>) -> String {
    let mut page = Page::with_axes(&format!("Replay: {model} on {trace}"), "hours", ("h", "interval"));
    report.head.iter().for_each(|line| page.text("soft", line));
    page.heading("Summary");
    page.table(&report.columns, &report.rows);
    report.notes.iter().for_each(|line| page.text("soft", line));
    hours(&mut page, report.replays);
    page.heading("Machines and forecasts");
    page.grid(true);
    page.chart("machines at the end of each interval", &[report.machines()]);
    page.chart(
        &format!("machines, with the 50 % and 90 % bands forecast {HORIZON} intervals earlier"),
        &bands(report),
    );
    for replay in
        report.replays.iter().filter(|replay| replay.turns.iter().any(|turn| !turn.forecast.is_empty()))
    {
        let title =
            format!("{}: machines, with the forecast made {HORIZON} intervals earlier", replay.policy);
        page.chart(&title, &[report.machines(), expected(report, &replay.turns)]);
    }
    page.grid(false);
    for replay in report.replays {
        policy(&mut page, report, replay);
    }
    page.finish()
}

fn hours(page: &mut Page, replays: &[Replay]) {
    let row = |replay: &Replay| {
        let hours = replay.hours;
        (replay.policy.to_string(), vec![hours.useful, hours.redone, hours.migrating, hours.idle])
    };
    let rows: Vec<(String, Vec<f64>)> = replays.iter().map(row).collect();
    page.figure("Machine-hours by activity", &ACTIVITIES, &svg::stacked(&rows, &ACTIVITIES, "machine-hours"));
}

/// Returns the machine count and the bounds of the central 50% and 90% intervals of the hazard forecast.
fn bands(report: &ReplayReport<'_>) -> Vec<Curve> {
    const QUANTILES: [(&str, f64); 4] = [("5 %", 0.05), ("25 %", 0.25), ("75 %", 0.75), ("95 %", 0.95)];
    let mut curves = vec![report.machines()];
    let settings = Settings { lowest: report.min_machines, ..Settings::default() };
    let Ok(mut forecaster) = Kind::named("hazard").and_then(|kind| kind.make(&settings)) else {
        return curves;
    };
    let mut ends: [Vec<(f64, f64, f64)>; 4] = Default::default();
    let every = report.trace.intervals.len().div_ceil(MAX_BAND_POINTS).max(1);
    for (index, interval) in report.trace.intervals.iter().enumerate() {
        forecaster.observe(*interval);
        let target = index + HORIZON;
        if index % every != 0 || target >= report.trace.intervals.len() {
            continue;
        }
        let outlook = forecaster.outlook(interval.after(), HORIZON);
        let probabilities = distributions(interval.after(), forecaster.ceiling(), &outlook);
        let Some(probabilities) = probabilities.last() else { continue };
        for (end, (_, share)) in ends.iter_mut().zip(QUANTILES) {
            end.push((report.hours(target), target as f64, quantile(probabilities, share)));
        }
    }
    curves.extend(
        ends.into_iter().zip(QUANTILES).map(|(points, (name, _))| Curve { name: name.into(), points }),
    );
    curves
}

/// Returns the smallest value whose cumulative probability reaches `share`.
fn quantile(probabilities: &[f64], share: f64) -> f64 {
    let mut below = 0.0;
    let found = probabilities.iter().position(|probability| {
        below += probability;
        below >= share - 1e-12
    });
    found.unwrap_or(probabilities.len().saturating_sub(1)) as f64
}

/// Returns the forecast for each interval that was made `HORIZON` intervals before its end. The first entry of
/// a forecast is for the current interval.
fn expected(report: &ReplayReport<'_>, turns: &[Turn]) -> Curve {
    let points = turns.iter().enumerate().filter_map(|(index, turn)| {
        let target = index + HORIZON - 1;
        let value = turn.forecast.get(HORIZON - 1).filter(|_| target < turns.len())?;
        Some((report.hours(target), target as f64, f64::from(*value)))
    });
    Curve { name: "expected".into(), points: points.collect() }
}

fn policy(page: &mut Page, report: &ReplayReport<'_>, replay: &Replay) {
    page.heading(replay.policy);
    let about = POLICIES.iter().find(|policy| policy.word == replay.policy).map_or("", |policy| policy.about);
    page.text("soft", about);
    page.grid(true);
    let working = report.curve("working", replay.turns.iter().map(|turn| f64::from(turn.spent.machines)));
    page.chart("Available and active machines", &[report.machines(), working]);
    let seconds = report.trace.interval_ms as f64 / 1000.0;
    let speed = replay.turns.iter().map(|turn| turn.spent.samples / seconds);
    page.chart("samples/s", &[report.curve(replay.policy, speed)]);
    let mut sum = 0.0;
    let cumulative = replay.turns.iter().map(|turn| {
        sum += turn.spent.samples;
        sum
    });
    page.chart("cumulative samples", &[report.curve(replay.policy, cumulative)]);
    page.grid(false);
    decisions(page, &replay.turns);
}

/// Adds a table of the intervals in which the machines or the layout changed, a migration ran, or a change
/// was considered.
fn decisions(page: &mut Page, turns: &[Turn]) {
    let is_notable = |(index, turn): &(usize, &Turn)| {
        let before = index.checked_sub(1).map(|before| turns[before].spent.layout);
        !turn.interval.is_quiet()
            || before != Some(turn.spent.layout)
            || turn.spent.migrating_s > 0.0
            || turn.why.contains(": stays")
    };
    let notable: Vec<(usize, &Turn)> = turns.iter().enumerate().filter(is_notable).collect();
    let truncation =
        if notable.len() > MAX_ROWS { format!(" (the first {MAX_ROWS})") } else { String::new() };
    page.fold(Some(&format!("{} of {} decisions, with reasons{truncation}", notable.len(), turns.len())));
    page.text("soft", "Intervals in which the machines or the layout changed, or a change was considered.");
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
    page.fold(None);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_of_a_discrete_distribution() {
        let probabilities = [0.1, 0.2, 0.3, 0.4];
        assert_eq!(
            [0.05, 0.25, 0.6, 0.95].map(|share| quantile(&probabilities, share)),
            [0.0, 1.0, 2.0, 3.0]
        );
        assert_eq!(quantile(&[], 0.5), 0.0);
    }
}
