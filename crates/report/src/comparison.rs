//! A comparison of synchronization strategies, as a text table, JSON or an HTML report.

mod html;

use crate::format::file_list;
use crate::run_state::RunState;
use dunlin::run::Run;
use dunlin::run::event::{Outcome, stop_reason_text};
use dunlin::strategy::mean_and_variance;
use dunlin::{Error, Result};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The result of training with one strategy.
#[derive(Debug)]
#[non_exhaustive]
pub struct Row {
    strategy: String,
    /// The outcome of the run, or the error that ended it.
    pub outcome: Result<Outcome>,
    /// The state read from the run's events. Empty if the run never started.
    pub run_state: RunState,
}

/// The metric and value by which strategies are compared.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Target {
    metric: String,
    lower_is_better: bool,
    /// The target value, or `None` if no strategy finished.
    value: Option<f64>,
}

/// The results of several strategies on the same run.
#[non_exhaustive]
pub struct Comparison {
    title: String,
    time_unit: &'static str,
    rows: Vec<Row>,
    target: Target,
}

impl Row {
    /// Creates the row for `strategy` from the result of its run and the state read from its events.
    pub fn new(strategy: String, outcome: Result<Outcome>, run_state: RunState) -> Row {
        Row { strategy, outcome, run_state }
    }
}

impl Target {
    /// Creates a target that is reached when `metric` is at most `value`, or at least `value` if
    /// `lower_is_better` is false.
    pub fn new(metric: String, lower_is_better: bool, value: Option<f64>) -> Target {
        Target { metric, lower_is_better, value }
    }

    /// Formats the target, such as "test_rmse <= 0.93".
    fn describe(&self) -> String {
        let sign = if self.lower_is_better { "<=" } else { ">=" };
        match self.value {
            Some(value) => format!("{} {sign} {value:.6}", self.metric),
            None => self.metric.clone(),
        }
    }

    /// Returns the seconds and epochs at the first evaluation that reaches the target.
    fn first_reached(&self, run_state: &RunState) -> Option<(f64, usize)> {
        let value = self.value?;
        let reaches_target =
            |actual: f64| if self.lower_is_better { actual <= value } else { actual >= value };
        let mut evaluations = run_state.evaluations.iter();
        let first = evaluations
            .find(|evaluation| evaluation.metrics.get(&self.metric).is_some_and(|v| reaches_target(*v)))?;
        Some((first.seconds, first.epochs))
    }
}

/// Returns the mean staleness over the reads of all tables.
fn mean_staleness(outcome: &Outcome) -> Option<f64> {
    let mut histogram = BTreeMap::<i64, u64>::new();
    for (clocks, count) in outcome.report.staleness.values().flatten() {
        *histogram.entry(*clocks).or_default() += count;
    }
    mean_and_variance(&histogram).map(|(mean, _)| mean)
}

impl Comparison {
    /// Creates a comparison of `rows` by `target`.
    pub fn new(rows: Vec<Row>, target: Target) -> Comparison {
        let title = rows.iter().find_map(|row| row.run_state.run()).map_or_else(String::new, |run| {
            let Run { model, train, cluster, workers, lanes, .. } = run;
            format!("{model} on {}, {cluster}, {workers} workers, {lanes} lanes", file_list(train))
        });
        let time_unit = rows.iter().map(|row| row.run_state.time_unit()).max().unwrap_or("seconds");
        Comparison { title, time_unit, rows, target }
    }

    /// Returns the comparison as an HTML document.
    pub fn to_html(&self) -> String {
        html::render(self)
    }

    /// Returns the column headers.
    fn headers(&self) -> Vec<String> {
        let time_to_target = if self.time_unit == "seconds" { "s to target" } else { "virtual s to target" };
        let seconds = if self.time_unit == "seconds" { "seconds" } else { "virtual s" };
        let final_metric = self.target.metric.as_str();
        [
            "strategy",
            time_to_target,
            final_metric,
            "epochs",
            seconds,
            "blocked s",
            "sent, MB",
            "staleness",
            "ended by",
        ]
        .map(String::from)
        .to_vec()
    }

    /// Returns the table rows. A failed strategy has its error in the last column.
    fn cells(&self) -> Vec<Vec<String>> {
        let cells = |row: &Row| {
            let time = self
                .target
                .first_reached(&row.run_state)
                .map_or("not reached".into(), |(seconds, _)| format!("{seconds:.3}"));
            let result_cells = match &row.outcome {
                Ok(outcome) => vec![
                    outcome
                        .metrics
                        .get(&self.target.metric)
                        .map_or("-".into(), |value| format!("{value:.6}")),
                    outcome.epochs.to_string(),
                    format!("{:.3}", outcome.seconds),
                    format!("{:.3}", outcome.blocked_seconds),
                    format!("{:.3}", outcome.bytes_sent as f64 / 1e6),
                    mean_staleness(outcome).map_or("-".into(), |mean| format!("{mean:.3}")),
                    stop_reason_text(&outcome.reason).to_string(),
                ],
                Err(error) => {
                    let (epochs, seconds) = row.run_state.elapsed();
                    let mut result_cells =
                        vec!["-".to_string(), format!("{epochs:.0}"), format!("{seconds:.3}")];
                    result_cells.extend(["-", "-", "-"].map(String::from));
                    result_cells.push(format!(
                        "{}: {error}",
                        if matches!(error, Error::Diverged(_)) { "diverged" } else { "failed" }
                    ));
                    result_cells
                }
            };
            [row.strategy.clone(), time].into_iter().chain(result_cells).collect()
        };
        self.rows.iter().map(cells).collect()
    }

    /// Returns the subtitle, which states the target.
    fn subtitle(&self) -> String {
        let time = if self.time_unit == "seconds" { "" } else { "; times are simulated" };
        format!("target: {}{time}", self.target.describe())
    }

    /// Returns the comparison as a text table.
    pub fn to_text(&self) -> String {
        let (headers, cells) = (self.headers(), self.cells());
        let last = headers.len() - 1;
        let widths: Vec<usize> = (0..headers.len())
            .map(|index| {
                cells.iter().chain([&headers]).map(|row| row[index].chars().count()).max().unwrap_or(0)
            })
            .collect();
        let line = |row: &Vec<String>| {
            let cell = |(index, cell): (usize, &String)| match index {
                0 => format!("{cell:<width$}", width = widths[0]),
                index if index == last => cell.clone(),
                index => format!("{cell:>width$}", width = widths[index]),
            };
            row.iter().enumerate().map(cell).collect::<Vec<_>>().join("  ") + "\n"
        };
        let lines: String = [&headers].into_iter().chain(&cells).map(line).collect();
        format!("{}\n{}\n\n{lines}", self.title, self.subtitle())
    }

    /// Returns the comparison as one JSON object.
    pub fn to_json(&self) -> Value {
        let row = |row: &Row| {
            let first_reached = self.target.first_reached(&row.run_state);
            let mut object = json!({
                "strategy": row.strategy,
                "seconds_to_target": first_reached.map(|(seconds, _)| seconds),
                "epochs_to_target": first_reached.map(|(_, epochs)| epochs),
            });
            match &row.outcome {
                Ok(outcome) => {
                    object["outcome"] = json!(outcome);
                    object["mean_staleness"] = json!(mean_staleness(outcome));
                }
                Err(error) => object["error"] = json!(error.to_string()),
            }
            object
        };
        json!({
            "about": self.title,
            "virtual_time": self.time_unit != "seconds",
            "target": {"metric": self.target.metric, "at_most": self.target.lower_is_better, "value": self.target.value},
            "strategies": self.rows.iter().map(row).collect::<Vec<_>>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diverged_strategy_shows_its_error() {
        let good_outcome = Outcome { metrics: [("test_rmse".to_string(), 0.9)].into(), ..Outcome::default() };
        let diverged = Err(Error::Diverged("lower rate".into()));
        let rows = [("bsp", diverged), ("asp", Ok(good_outcome))].map(|(strategy, outcome)| Row {
            strategy: strategy.into(),
            outcome,
            run_state: RunState::default(),
        });
        let target = Target { metric: "test_rmse".into(), lower_is_better: true, value: Some(0.9) };
        let comparison = Comparison { title: "t".into(), time_unit: "seconds", rows: rows.into(), target };
        let text = comparison.to_text();
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[4].starts_with("bsp") && lines[4].ends_with("diverged: lower rate"), "{text}");
        assert!(lines[5].starts_with("asp") && lines[5].contains("0.900000"), "{text}");
        assert_eq!(comparison.to_json()["strategies"][0]["error"], "lower rate");
    }
}
