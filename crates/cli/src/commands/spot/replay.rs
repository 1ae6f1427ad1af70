//! `dunlin spot replay`: simulates scaling policies on an availability trace.

use super::PlannerArgs;
use crate::commands::show::save_html;
use dunlin::{Error, Result};
use dunlin_report::replay::ReplayReport;
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::output_paths;
use dunlin_runtime::spot_inputs::{read_prices, read_trace, spot_error};
use dunlin_spot::comparison::Experiment;
use dunlin_spot::objective::Objective;
use dunlin_spot::policy::POLICIES;
use dunlin_spot::profile::MAX_MACHINES;
use dunlin_spot::supply::Supply;
use dunlin_spot::trace::{Availability, Content, ReadOptions, ZoneCounts};
use std::path::PathBuf;

/// The maximum value of `--draws`.
const MAX_DRAWS: u64 = 10_000;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin spot replay sample:p3 --model gpt-1.5b
  dunlin spot replay sample:p3 --model bert --policies parcae,dunlin --notice at-event --json
  dunlin spot replay sample:p3 --model gpt-6.7b --html replay.html
  dunlin spot replay sample:p3 --model bert --objective dollars --prices prices.csv
  dunlin spot replay sample:p3 --model bert --objective deadline:8e6@6 --on-demand 8

--notice sets what a policy knows when it plans a minute: none (only the previous minute), at-event (also this minute), 25s (preempted
machines also drain their state) or 120s (also the next minute). `ideal` and `reactive` always know the current minute.")]
pub(crate) struct Replay {
    /// Availability trace (event rows, minutes, polls or a JSON series), or - for standard input
    trace: String,
    #[command(flatten)]
    planner: PlannerArgs,
    /// Comma-separated policies [default: all]
    #[arg(long, value_delimiter = ',')]
    policies: Vec<String>,
    /// Number of on-demand machines to add to those in the trace, billed at the on-demand price
    #[arg(long, value_name = "N", default_value_t = 0)]
    on_demand: u32,
    /// Boot time of a new machine, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 0.0)]
    boot: f64,
    /// Objective of the dunlin policy: samples, dollars (lowest cost per sample), dollars:WORTH (the value of
    /// a million samples) or deadline:SAMPLES@HOURS
    #[arg(long, default_value = "samples")]
    objective: String,
    /// Price history: CSV with the columns seconds (or date), zone and dollars_per_hour, or - for standard
    /// input
    #[arg(long, value_name = "FILE")]
    prices: Option<String>,
    /// With a deadline: estimate the probability of meeting it from this many traces resampled from the given
    /// one
    #[arg(long, value_name = "N", default_value_t = 0)]
    draws: u64,
    /// minK: skip the first preemption that leaves fewer than K machines (two of the published models used
    /// min12)
    #[arg(long)]
    variant: Option<String>,
    /// Replay only this many minutes from the start
    #[arg(long)]
    minutes: Option<usize>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Write an HTML report with machines, forecasts, layouts, throughput and the reason for each decision
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

impl Replay {
    pub(crate) fn run(self) -> Result<()> {
        let notice = self.planner.notice()?;
        if let Some(file) = &self.html {
            let inputs = [Some(self.trace.clone()), self.prices.clone(), self.planner.profile.clone()];
            output_paths::check_file("--html", file, || inputs.into_iter().flatten().collect())?;
        }
        let policies = self.policy_names()?;
        let cost_model = self.planner.cost_model()?;
        let (trace, zones) = self.availability()?;
        let objective = self.parse_objective()?;
        let prices = self.prices.as_deref().map(read_prices).transpose()?;

        let mut experiment = Experiment::new(&trace, &cost_model, notice);
        experiment.objective = objective;
        experiment.supply = Supply { on_demand: self.on_demand, boot_s: self.boot };
        experiment.prices = prices.as_ref();
        experiment.zones = zones.as_ref();
        experiment.draws = self.draws;
        let comparison = experiment.run(&policies).map_err(spot_error)?;

        let report = ReplayReport::new(&experiment, &comparison, &self.trace, self.planner.interval)
            .with_objective(&self.objective)
            .with_price_file(self.prices.as_deref());
        if self.json {
            print_line(&report.to_json())?;
        } else {
            print_line(&report.to_text())?;
        }
        let Some(file) = &self.html else { return Ok(()) };
        save_html(file, &report.to_html(), self.json)
    }

    /// Parses `--objective` and checks that `--draws` is valid for it.
    fn parse_objective(&self) -> Result<Objective> {
        let objective = Objective::parse(&self.objective).map_err(spot_error)?;
        let is_deadline = matches!(objective, Objective::Deadline { .. });
        if self.draws > MAX_DRAWS || (self.draws > 0 && !is_deadline) {
            return Err(Error::Usage(format!(
                "invalid value '{}' for --draws: expected at most {MAX_DRAWS}, together with \
                 --objective deadline:SAMPLES@HOURS",
                self.draws
            )));
        }
        Ok(objective)
    }

    /// Returns the names of the policies to replay.
    fn policy_names(&self) -> Result<Vec<&str>> {
        let all = POLICIES.map(|policy| policy.word);
        if let Some(name) = self.policies.iter().find(|name| !all.contains(&name.as_str())) {
            return Err(Error::Usage(format!(
                "invalid value '{name}' for --policies: expected one of {}",
                all.join(", ")
            )));
        }
        Ok(match self.policies.as_slice() {
            [] => all.to_vec(),
            selected => selected.iter().map(String::as_str).collect(),
        })
    }

    /// Returns the trace, and its breakdown by zone if prices are given and the trace has zones.
    fn availability(&self) -> Result<(Availability, Option<ZoneCounts>)> {
        let interval_ms = self.planner.interval_ms()?;
        let options = ReadOptions { interval_ms: Some(interval_ms), capacity: Some(MAX_MACHINES) };
        let source = read_trace(&self.trace, &options)?;
        source.notes.iter().for_each(|line| log_line(line));
        let mut trace = source.availability(interval_ms).map_err(spot_error)?;
        let zones = match &source.content {
            Content::Events(events) if self.prices.is_some() => {
                Some(events.by_zone(interval_ms).map_err(spot_error)?)
            }
            _ => None,
        };
        if let Some(variant) = &self.variant {
            let minimum = variant.strip_prefix("min").and_then(|number| number.parse().ok());
            let minimum = minimum.filter(|minimum| *minimum <= trace.peak()).ok_or_else(|| {
                let maximum = trace.peak();
                Error::Usage(format!(
                    "invalid value '{variant}' for --variant: expected minK with K at most {maximum}, the \
                     trace's maximum"
                ))
            })?;
            trace = trace.without_first_fall_below(minimum);
        }
        if let Some(minutes) = self.minutes {
            let intervals = (minutes as f64 * 60.0 / self.planner.interval).round() as usize;
            if intervals == 0 {
                return Err(Error::Usage(format!(
                    "--minutes {minutes} is too short; at least one interval of {} s is required",
                    self.planner.interval
                )));
            }
            trace = trace.segment(0, intervals.min(trace.intervals.len())).map_err(spot_error)?;
        }
        Ok((trace, zones))
    }
}
