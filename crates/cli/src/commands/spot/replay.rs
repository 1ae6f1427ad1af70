//! `dunlin spot replay`: simulates scaling policies on an availability trace.

mod ablation;
mod objective;

use super::PlannerArgs;
use crate::commands::show::save;
use ablation::Ablation;
use dunlin::{Error, Result};
use dunlin_report::replay::ReplayReport;
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::output_paths;
use dunlin_runtime::spot_inputs::{read_trace, spot_error};
use dunlin_spot::baseline::LABEL;
use dunlin_spot::cost::CostModel;
use dunlin_spot::objective::Objective;
use dunlin_spot::policy::{Notice, POLICIES};
use dunlin_spot::profile::{MAX_MACHINES, Profile};
use dunlin_spot::replay::{Replay as Replayed, Supply, Terms, replay, replay_on};
use dunlin_spot::trace::{Availability, ByZone, Content, ReadOptions};
use objective::ObjectiveArgs;
use serde_json::{Value, json};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin spot replay sample:p3 --model gpt-1.5b
  dunlin spot replay sample:p3 --model bert --policies parcae,dunlin --notice at-event --json
  dunlin spot replay sample:p3 --model gpt-6.7b --html replay.html
  dunlin spot replay sample:p3 --model bert --objective dollars --prices prices.csv
  dunlin spot replay sample:p3 --model bert --objective deadline:8e6@6 --on-demand 8

--notice sets what a policy knows when it plans a minute: none (only the previous minute), at-event (also this minute), 25s (preempted
machines also hand over their state) or 120s (also the next minute). `ideal` and `reactive` always know the current minute.")]
pub(crate) struct Replay {
    /// Availability trace (event rows, minutes, polls or a JSON series), or - for standard input
    trace: String,
    #[command(flatten)]
    setting: PlannerArgs,
    /// Comma-separated policies [default: all]
    #[arg(long, value_delimiter = ',')]
    policies: Vec<String>,
    /// Number of on-demand machines to add to those in the trace, billed at the on-demand price
    #[arg(long, value_name = "N", default_value_t = 0)]
    on_demand: u32,
    /// Boot time of a new machine, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 0.0)]
    boot: f64,
    #[command(flatten)]
    objective_args: ObjectiveArgs,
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
        let notice = self.setting.notice()?;
        if let Some(file) = &self.html {
            output_paths::check_file("--html", file)?;
        }
        let policies = self.policy_names()?;
        let costs = self.setting.costs()?;
        let profile = costs.profile();
        let (trace, zones) = self.availability()?;
        let supply = Supply { on_demand: self.on_demand, boot_s: self.boot };
        let parsed = self.objective_args.read()?;
        let market = parsed.market(profile, &trace, zones.as_ref(), supply)?;
        let terms = Terms { objective: parsed.objective, supply, market: market.as_ref() };
        let simulate = |name: &str| replay_on(name, &trace, &costs, notice, terms).map_err(spot_error);
        let replays = policies.iter().map(|name| simulate(name)).collect::<Result<Vec<Replayed>>>()?;
        let chances = parsed.chances(&policies, &trace, &costs, notice, supply)?;
        let trace = supply.usable(&trace).map_err(spot_error)?;
        let baselines = Baselines::new(&trace, &costs, &replays)?;
        // The ablation is measured in samples and needs all the policies that it compares.
        let ablation = match parsed.objective {
            Objective::Samples if Ablation::POLICIES.iter().all(|name| policies.contains(name)) => {
                Ablation::new(&trace, &costs, &replays, notice)?
            }
            _ => None,
        };
        if self.json {
            let chances = chances.as_deref();
            print_line(&self.to_json(
                profile,
                &trace,
                notice,
                &replays,
                chances,
                &baselines,
                ablation.as_ref(),
            ))?;
        }
        let chance = |index: usize| chances.as_ref().map(|chances| chances[index]);
        let row = |(index, replay)| [baselines.cells(replay), parsed.cells(replay, chance(index))].concat();
        let rows: Vec<Vec<String>> = replays.iter().enumerate().map(row).collect();
        let mut notes = baselines.notes(profile, &replays, &self.objective_args);
        notes.extend(parsed.notes());
        notes.extend(ablation.map(|ablation| ablation.summary()));
        let mut report = ReplayReport::new(&trace, &replays, profile.fewest_machines());
        report.head = self.head(profile, &trace, notice);
        report.columns = [&COLUMNS[..], self.objective_args.head()].concat();
        (report.rows, report.notes) = (rows, notes);
        if !self.json {
            print_line(&report.to_text())?;
        }
        let Some(file) = &self.html else { return Ok(()) };
        save(file, &report.to_html(&self.trace, &profile.name), self.json)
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
            some => some.iter().map(String::as_str).collect(),
        })
    }

    /// Returns the trace, and its breakdown by zone if prices are given and the trace has zones.
    fn availability(&self) -> Result<(Availability, Option<ByZone>)> {
        let interval_ms = self.setting.interval_ms()?;
        let options = ReadOptions { interval_ms: Some(interval_ms), capacity: Some(MAX_MACHINES) };
        let source = read_trace(&self.trace, &options)?;
        source.notes.iter().for_each(|line| log_line(line));
        let mut trace = source.availability(interval_ms).map_err(spot_error)?;
        let zones = match &source.content {
            Content::Events(events) if self.objective_args.prices().is_some() => {
                Some(events.by_zone(interval_ms).map_err(spot_error)?)
            }
            _ => None,
        };
        if let Some(variant) = &self.variant {
            let minimum = variant.strip_prefix("min").and_then(|number| number.parse().ok());
            let minimum = minimum.filter(|minimum| *minimum <= trace.highest()).ok_or_else(|| {
                let maximum = trace.highest();
                Error::Usage(format!(
                    "invalid value '{variant}' for --variant: expected minK with K at most {maximum}, the \
                     trace's maximum"
                ))
            })?;
            trace = trace.without_first_fall_below(minimum);
        }
        if let Some(minutes) = self.minutes {
            let wanted = (minutes as f64 * 60.0 / self.setting.interval).round() as usize;
            if wanted == 0 {
                return Err(Error::Usage(format!(
                    "--minutes {minutes} is too short; at least one interval of {} s is required",
                    self.setting.interval
                )));
            }
            trace = trace.segment(0, wanted.min(trace.intervals.len())).map_err(spot_error)?;
        }
        Ok((trace, zones))
    }

    /// Describes the GPUs, on-demand machines, boot time and objective, omitting defaults.
    fn describe_supply(&self) -> String {
        let on_demand =
            if self.on_demand > 0 { format!(" · {} on demand", self.on_demand) } else { String::new() };
        let boot = if self.boot > 0.0 { format!(" · {} s to boot", self.boot) } else { String::new() };
        let gpus = if self.setting.gpus > 1 {
            format!(" · {} GPUs each", self.setting.gpus)
        } else {
            String::new()
        };
        gpus + &on_demand + &boot + &self.objective_args.summary()
    }

    /// Returns the three header lines, which describe the inputs of the replay.
    fn head(&self, profile: &Profile, trace: &Availability, notice: Notice) -> [String; 3] {
        let hours = trace.intervals.len() as f64 * self.setting.interval / 3600.0;
        [
            format!("{} · {}", profile.name, profile.description),
            format!(
                "{} · {hours:.1} h in intervals of {} s · {:.2} machines on average, at most {}{} · notice {} · rules {}",
                self.trace,
                self.setting.interval,
                trace.mean(),
                trace.highest(),
                self.describe_supply(),
                notice.word(),
                self.setting.rules
            ),
            format!("trace {:016x} · profile {:016x}", fingerprint(trace), profile.fingerprint()),
        ]
    }

    #[expect(clippy::too_many_arguments, reason = "the JSON output includes every result")]
    fn to_json(
        &self,
        profile: &Profile,
        trace: &Availability,
        notice: Notice,
        replays: &[Replayed],
        chances: Option<&[f64]>,
        baselines: &Baselines,
        ablation: Option<&Ablation>,
    ) -> Value {
        let policies = replays.iter().enumerate().map(|(index, replay)| {
            json!({
                "policy": replay.policy,
                "samples_per_second": replay.samples_per_second,
                "share_of_ideal": baselines.share_of_ideal(replay),
                "gap_share": baselines.gap_share(replay),
                "dollars": replay.dollars,
                "dollars_per_million_samples": replay.dollars_per_million_samples,
                "relayouts": replay.relayouts,
                "hours": replay.hours,
                "finish": replay.finish,
                "chance_drawn": chances.map(|chances| chances[index]),
                "unchecked": is_modeled(replay.policy),
            })
        });
        json!({
            "trace": self.trace,
            "model": profile.name,
            "notice": notice.word(),
            "rules": self.setting.rules,
            "on_demand": self.on_demand,
            "boot_seconds": self.boot,
            "gpus": self.setting.gpus,
            "prices": self.objective_args.prices(),
            "objective": self.objective_args.objective(),
            "intervals": trace.intervals.len(),
            "interval_seconds": self.setting.interval,
            "mean_machines": trace.mean(),
            "trace_fingerprint": format!("{:016x}", fingerprint(trace)),
            "profile_fingerprint": format!("{:016x}", profile.fingerprint()),
            "earned": ablation.map(Ablation::to_json),
            "policies": policies.collect::<Vec<Value>>(),
        })
    }
}

/// The column headers.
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

/// Returns whether `policy` models another system without measurements on a comparable profile.
fn is_modeled(policy: &str) -> bool {
    POLICIES.iter().any(|known| known.word == policy && known.about.contains(LABEL))
}

/// Returns the throughput of `policy` under `notice`, reusing a result from `replays` if there is one.
fn rate(
    policy: &str,
    trace: &Availability,
    costs: &CostModel,
    notice: Notice,
    replays: &[Replayed],
) -> Result<f64> {
    if let Some(known) = replays.iter().find(|replay| replay.policy == policy) {
        return Ok(known.samples_per_second);
    }
    replay(policy, trace, costs, notice).map(|replay| replay.samples_per_second).map_err(spot_error)
}

/// The reference throughputs that policies are compared with.
struct Baselines {
    ideal: f64,
    parcae: f64,
    truth: f64,
}

impl Baselines {
    fn new(trace: &Availability, costs: &CostModel, replays: &[Replayed]) -> Result<Baselines> {
        // The published forecast never sees the minute that it plans for. The other baselines do not depend
        // on the notice.
        Ok(Baselines {
            ideal: rate("ideal", trace, costs, Notice::None, replays)?,
            parcae: rate("parcae", trace, costs, Notice::None, &[])?,
            truth: rate("parcae-truth", trace, costs, Notice::None, replays)?,
        })
    }

    /// Returns the cells of a policy's row, in the order of [`COLUMNS`].
    fn cells(&self, replay: &Replayed) -> Vec<String> {
        let hours = replay.hours;
        let mark = if is_modeled(replay.policy) { " *" } else { "" };
        vec![
            format!("{}{mark}", replay.policy),
            significant(replay.samples_per_second),
            format!("{:.1}%", 100.0 * self.share_of_ideal(replay)),
            self.gap_share(replay).map_or("-".into(), |share| format!("{share:.2}")),
            replay.dollars_per_million_samples.map_or("-".into(), significant),
            format!("{:.1}", hours.useful),
            format!("{:.1}", hours.redone),
            format!("{:.1}", hours.migrating),
            format!("{:.1}", hours.idle),
            replay.relayouts.to_string(),
        ]
    }

    /// Returns the footnotes of the table.
    fn notes(&self, profile: &Profile, replays: &[Replayed], objective_args: &ObjectiveArgs) -> Vec<String> {
        let price = profile.dollars_per_hour;
        let spot = match objective_args.prices() {
            Some(file) => format!("from {file}"),
            None => format!("at {} per machine-hour", significant(price.spot)),
        };
        let mut notes = vec![
            "ideal: fraction of the throughput of the best layout in each interval with free migration. \
             gap: 0 is parcae, 1 is parcae with a perfect forecast."
                .into(),
            format!("Hours are machine-hours; $ {spot}, {} on demand.", significant(price.on_demand)),
        ];
        if replays.iter().any(|replay| is_modeled(replay.policy)) {
            notes.push(format!(
                "*: {LABEL}; this system has not been measured on such a profile and uses its own \
                 accounting."
            ));
        }
        notes
    }

    fn share_of_ideal(&self, replay: &Replayed) -> f64 {
        if self.ideal > 0.0 { replay.samples_per_second / self.ideal } else { 0.0 }
    }

    /// Returns the policy's position between parcae (0) and parcae with a perfect forecast (1), or `None` if
    /// the two are too close.
    fn gap_share(&self, replay: &Replayed) -> Option<f64> {
        let gap = self.truth - self.parcae;
        (gap > 1e-6 * self.truth).then(|| (replay.samples_per_second - self.parcae) / gap)
    }
}

/// Returns a hash of all intervals of the trace.
fn fingerprint(trace: &Availability) -> u64 {
    let values =
        trace.intervals.iter().flat_map(|interval| [interval.before, interval.added, interval.removed]);
    let bytes: Vec<u8> = values.flat_map(u32::to_le_bytes).chain(trace.interval_ms.to_le_bytes()).collect();
    dunlin_spot::fingerprint(&bytes)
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
