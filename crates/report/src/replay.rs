//! Formats the output of `dunlin spot replay`, which compares scaling policies on an availability trace: a
//! summary table as text or JSON, and charts as HTML.

mod html;

use dunlin_spot::baseline::CAVEAT;
use dunlin_spot::comparison::{Ablation, Comparison, Experiment};
use dunlin_spot::objective::Objective;
use dunlin_spot::policy::POLICIES;
use dunlin_spot::replay::Replay;
use serde_json::{Value, json};
use std::fmt::Write as _;

/// The column headers that all objectives share.
const COLUMNS: [&str; 10] = [
    "policy",
    "samples/s",
    "ideal",
    "gap",
    "$/million",
    "useful h",
    "redone",
    "migrating",
    "idle",
    "re-layouts",
];

/// The name of the default objective, which the header omits.
const DEFAULT_OBJECTIVE: &str = "samples";

/// A comparison of policies, with its inputs as the user specified them.
pub struct ReplayReport<'a> {
    experiment: &'a Experiment<'a>,
    comparison: &'a Comparison,
    trace_name: &'a str,
    interval_s: f64,
    objective_name: &'a str,
    price_file: Option<&'a str>,
}

impl<'a> ReplayReport<'a> {
    /// Creates a report on `comparison`, the result of running `experiment` on the trace called `trace_name`
    /// in intervals of `interval_s` seconds.
    pub fn new(
        experiment: &'a Experiment<'a>,
        comparison: &'a Comparison,
        trace_name: &'a str,
        interval_s: f64,
    ) -> ReplayReport<'a> {
        ReplayReport {
            experiment,
            comparison,
            trace_name,
            interval_s,
            objective_name: DEFAULT_OBJECTIVE,
            price_file: None,
        }
    }

    /// Sets the objective as the user wrote it. The default is `samples`.
    pub fn with_objective(self, objective_name: &'a str) -> ReplayReport<'a> {
        ReplayReport { objective_name, ..self }
    }

    /// Sets the name of the price file, if prices do not come from the profile.
    pub fn with_price_file(self, price_file: Option<&'a str>) -> ReplayReport<'a> {
        ReplayReport { price_file, ..self }
    }

    /// Formats the summary table with its header lines and footnotes.
    pub fn to_text(&self) -> String {
        let mut text = self.header().join("\n");
        text.push_str("\n\n");
        let mut line = |cells: &[String]| {
            let _ = write!(text, "{:<23}", cells[0]); // Writing to a `String` cannot fail.
            let widths = [10, 7, 8, 11, 10, 8, 11, 7, 11].into_iter().chain(std::iter::repeat(10));
            for (cell, width) in cells[1..].iter().zip(widths) {
                let _ = write!(text, "{cell:>width$}");
            }
            text.push('\n');
        };
        line(&self.columns().iter().map(ToString::to_string).collect::<Vec<_>>());
        self.rows().iter().for_each(|row| line(row));
        text + "\n" + &self.footnotes().join("\n")
    }

    /// Returns the report as an HTML document.
    pub fn to_html(&self) -> String {
        html::page(self)
    }

    /// Returns the report as one JSON object.
    pub fn to_json(&self) -> Value {
        let (experiment, comparison) = (self.experiment, self.comparison);
        let (profile, trace) = (experiment.costs.profile(), &comparison.trace);
        let policies = comparison.replays.iter().enumerate().map(|(index, replay)| {
            json!({
                "policy": replay.policy,
                "samples_per_second": replay.samples_per_second,
                "share_of_ideal": comparison.fraction_of_ideal(replay),
                "gap_share": comparison.gap_closed(replay),
                "dollars": replay.dollars,
                "dollars_per_million_samples": replay.dollars_per_million_samples,
                "relayouts": replay.relayouts,
                "hours": replay.hours,
                "finish": replay.finish,
                "chance_drawn": self.deadline_probability(index),
                "unchecked": is_modeled(replay.policy),
            })
        });
        let ablation = comparison.ablation.map(|ablation| {
            json!({
                "live_migration": ablation.live_migration,
                "notice": ablation.notice,
                "planning_with_notice": ablation.planning_with_notice,
                "planning_without_notice": ablation.planning_without_notice,
            })
        });
        json!({
            "trace": self.trace_name,
            "model": profile.name,
            "notice": experiment.notice.name(),
            "rules": experiment.costs.rules().name(),
            "on_demand": experiment.supply.on_demand,
            "boot_seconds": experiment.supply.boot_s,
            "gpus": profile.gpus(),
            "prices": self.price_file,
            "objective": self.objective_name,
            "intervals": trace.intervals.len(),
            "interval_seconds": self.interval_s,
            "mean_machines": trace.mean(),
            "trace_fingerprint": format!("{:016x}", trace.fingerprint()),
            "profile_fingerprint": format!("{:016x}", profile.fingerprint()),
            "earned": ablation,
            "policies": policies.collect::<Vec<Value>>(),
        })
    }

    /// Returns the fraction of resampled traces on which the policy at `index` meets the deadline.
    fn deadline_probability(&self, index: usize) -> Option<f64> {
        self.comparison.deadline_probabilities.as_ref().map(|probabilities| probabilities[index])
    }

    /// Returns the lines above the summary table, which describe the inputs.
    fn header(&self) -> [String; 3] {
        let (costs, trace) = (self.experiment.costs, &self.comparison.trace);
        let profile = costs.profile();
        let hours = trace.intervals.len() as f64 * self.interval_s / 3600.0;
        [
            format!("{} · {}", profile.name, profile.description),
            format!(
                "{} · {hours:.1} h in intervals of {} s · {:.2} machines on average, at most {}{} · notice {} · rules {}",
                self.trace_name,
                self.interval_s,
                trace.mean(),
                trace.peak(),
                self.non_default_options(),
                self.experiment.notice.name(),
                costs.rules().name()
            ),
            format!("trace {:016x} · profile {:016x}", trace.fingerprint(), profile.fingerprint()),
        ]
    }

    /// Describes the GPUs, on-demand machines, boot time, prices and objective, omitting defaults.
    fn non_default_options(&self) -> String {
        let (gpus, supply) = (self.experiment.costs.profile().gpus(), self.experiment.supply);
        let options = [
            (gpus > 1).then(|| format!(" · {gpus} GPUs each")),
            (supply.on_demand > 0).then(|| format!(" · {} on demand", supply.on_demand)),
            (supply.boot_s > 0.0).then(|| format!(" · {} s to boot", supply.boot_s)),
            self.price_file.map(|file| format!(" · prices {file}")),
            (self.objective_name != DEFAULT_OBJECTIVE).then(|| format!(" · {}", self.objective_name)),
        ];
        options.into_iter().flatten().collect()
    }

    /// Returns the column headers of the summary table.
    fn columns(&self) -> Vec<&'static str> {
        let objective_columns: &[&str] = match self.experiment.objective {
            Objective::Samples => &[],
            Objective::Dollars { .. } => &["released", "$"],
            Objective::Deadline { .. } => &["released", "done h", "$ so far", "chance"],
        };
        [&COLUMNS[..], objective_columns].concat()
    }

    /// Returns the summary table, with one row per policy.
    fn rows(&self) -> Vec<Vec<String>> {
        let row = |(index, replay)| {
            [self.cells(replay), self.objective_cells(replay, self.deadline_probability(index))].concat()
        };
        self.comparison.replays.iter().enumerate().map(row).collect()
    }

    /// Returns a policy's cells for [`COLUMNS`].
    fn cells(&self, replay: &Replay) -> Vec<String> {
        let hours = replay.hours;
        let footnote_mark = if is_modeled(replay.policy) { " *" } else { "" };
        vec![
            format!("{}{footnote_mark}", replay.policy),
            significant(replay.samples_per_second),
            format!("{:.1}%", 100.0 * self.comparison.fraction_of_ideal(replay)),
            self.comparison.gap_closed(replay).map_or("-".into(), |fraction| format!("{fraction:.2}")),
            replay.dollars_per_million_samples.map_or("-".into(), significant),
            format!("{:.1}", hours.useful),
            format!("{:.1}", hours.redone),
            format!("{:.1}", hours.migrating),
            format!("{:.1}", hours.idle),
            replay.relayouts.to_string(),
        ]
    }

    /// Returns a policy's cells for the columns that the objective adds.
    fn objective_cells(&self, replay: &Replay, deadline_probability: Option<f64>) -> Vec<String> {
        let released = format!("{:.1}", replay.hours.released);
        match self.experiment.objective {
            Objective::Samples => Vec::new(),
            Objective::Dollars { .. } => vec![released, format!("{:.2}", replay.dollars)],
            Objective::Deadline { .. } => {
                let finish = replay.finish.as_ref();
                let finish_s = finish.and_then(|finish| finish.seconds);
                let probability = deadline_probability.or(finish.and_then(|finish| finish.chance));
                vec![
                    released,
                    finish_s.map_or("-".into(), |seconds| format!("{:.2}", seconds / 3600.0)),
                    finish.map_or("-".into(), |finish| format!("{:.2}", finish.dollars)),
                    probability.map_or("-".into(), |probability| format!("{probability:.3}")),
                ]
            }
        }
    }

    /// Returns the footnotes of the summary table.
    fn footnotes(&self) -> Vec<String> {
        let price = self.experiment.costs.profile().dollars_per_hour;
        let spot = match self.price_file {
            Some(file) => format!("from {file}"),
            None => format!("at {} per machine-hour", significant(price.spot)),
        };
        let mut notes = vec![
            "ideal: fraction of the throughput of the best layout in each interval with free migration. \
             gap: 0 is parcae, 1 is parcae with a perfect forecast."
                .into(),
            format!("Hours are machine-hours; $ {spot}, {} on demand.", significant(price.on_demand)),
        ];
        if self.comparison.replays.iter().any(|replay| is_modeled(replay.policy)) {
            notes.push(format!(
                "*: {CAVEAT}; this system has not been measured on such a profile and uses its own accounting."
            ));
        }
        notes.extend(self.objective_footnotes());
        notes.extend(self.comparison.ablation.as_ref().map(describe_ablation));
        notes
    }

    /// Returns the footnotes for the columns that the objective adds.
    fn objective_footnotes(&self) -> Vec<String> {
        match self.experiment.objective {
            Objective::Samples => Vec::new(),
            Objective::Dollars { .. } => {
                vec!["Only dunlin optimizes cost and releases unused machines.".into()]
            }
            Objective::Deadline { samples, seconds } => vec![
                format!(
                    "done h: time to train {samples} samples, if within {} h. $ so far: cost until then, or \
                     until the deadline.",
                    seconds / 3600.0
                ),
                match self.experiment.draws {
                    0 => "chance: dunlin's estimate at its first decision; use --draws N to estimate it for \
                          all policies."
                        .into(),
                    draws => {
                        format!("chance: fraction of {draws} resampled traces on which the deadline is met.")
                    }
                },
            ],
        }
    }
}

/// Summarizes an ablation in one sentence.
fn describe_ablation(ablation: &Ablation) -> String {
    let percent = |fraction: f64| format!("{:.0} %", 100.0 * fraction);
    format!(
        "Of the gap between reactive and ideal, live migration closes {}, a notice at the event {}, and \
         probabilistic planning a further {} ({} without the notice).",
        percent(ablation.live_migration),
        percent(ablation.notice),
        percent(ablation.planning_with_notice),
        percent(ablation.planning_without_notice)
    )
}

/// Returns whether `policy` is a model of another system that has not been measured on a comparable profile.
fn is_modeled(policy: &str) -> bool {
    POLICIES.iter().any(|known| known.word == policy && known.about.contains(CAVEAT))
}

/// Formats a number with four significant digits, in scientific notation if it is very large or small.
fn significant(value: f64) -> String {
    let power = if value == 0.0 { 0 } else { value.abs().log10().floor() as i32 };
    match power {
        _ if value == 0.0 => "0".into(),
        -4..=8 => format!("{value:.*}", (3 - power).max(0) as usize),
        _ => format!("{value:.3e}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_four_significant_digits() {
        let texts = [0.0, 1e-320, 0.01234, 11.5, 555.71, 2324.4, 1e9].map(significant);
        assert_eq!(texts[..1], ["0"]);
        assert_eq!(texts[2..6], ["0.01234", "11.50", "555.7", "2324"]);
        assert!(texts.iter().all(|text| text.len() <= 10), "{texts:?}");
    }
}
