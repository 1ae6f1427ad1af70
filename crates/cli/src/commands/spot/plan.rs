//! `dunlin spot plan`: makes one layout decision and explains it.

use super::PlannerArgs;
use dunlin::{Error, Result};
use dunlin_runtime::console::print_line;
use dunlin_runtime::spot_inputs::spot_error;
use dunlin_spot::account::Standing;
use dunlin_spot::cost::CostModel;
use dunlin_spot::policy::Notice;
use dunlin_spot::policy::{self, Decider, Decision, POLICIES, Sight};
use dunlin_spot::profile::{MAX_MACHINES, Profile};
use dunlin_spot::trace::Availability;
use dunlin_spot::{Interval, Layout};
use serde_json::json;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin spot plan --history 30,30,28 --model bert
  dunlin spot plan --history 30,30,28 --model bert --layout 10x3 --policy persistence --json

The history lists the number of machines at the end of each interval, oldest first. With --notice at-event or 25s, its last value is
the interval being planned. With 120s, the second-to-last value is that interval and the last value is the following one.")]
pub(crate) struct Plan {
    /// Comma-separated machine counts at the end of each interval, oldest first
    #[arg(long, value_delimiter = ',', required = true)]
    history: Vec<u32>,
    #[command(flatten)]
    setting: PlannerArgs,
    /// Current layout: DxP, DxP+DxP or idle [default: the fastest layout for the machines before the last
    /// interval]
    #[arg(long)]
    layout: Option<String>,
    /// Policy: dunlin, persistence, persistence+hysteresis, parcae or reactive-live
    #[arg(long, default_value = "dunlin")]
    policy: String,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

impl Plan {
    pub(crate) fn run(self) -> Result<()> {
        let costs = self.setting.costs()?;
        let profile = costs.profile();
        let (notice, interval_ms) = (self.setting.notice()?, self.setting.interval_ms()?);
        if let Some(count) = self.history.iter().find(|machines| **machines > MAX_MACHINES) {
            return Err(Error::Usage(format!(
                "--history has {count} machines; at most {MAX_MACHINES} are allowed"
            )));
        }
        let history = Availability::from_counts(interval_ms, &self.history);
        let mut decider = self.decider(&costs, notice)?;
        history.intervals.iter().for_each(|&interval| decider.observe(interval));
        let known = history.intervals.len().saturating_sub(notice.certain_intervals());
        let observation = Sight {
            machines: history.intervals.get(known.wrapping_sub(1)).map_or(0, Interval::after),
            certain: &history.intervals[known..],
        };
        let layout = match &self.layout {
            Some(text) => parse_layout(text)?,
            None => profile.best(observation.machines),
        };
        if layout.machines() > observation.machines {
            return Err(Error::Usage(format!(
                "--layout {layout} needs {} machines, but the history has only {}",
                layout.machines(),
                observation.machines
            )));
        }
        let decision = match profile.fewest_machines() {
            minimum if minimum > observation.known_machines() => {
                idle_decision(observation.known_machines(), minimum)
            }
            _ => decider.decide(Standing { layout, owed_ms: 0.0 }, observation),
        };
        let rate = profile.samples_per_second(decision.layout);
        if self.json {
            let wait = decision.layout.is_idle().then(|| profile.fewest_machines());
            return print_line(&json!({
                "model": profile.name, "notice": notice.word(), "rules": costs.rules().word(), "policy": self.policy, "gpus": self.setting.gpus,
                "machines": observation.known_machines(), "from": numbers(layout), "layout": numbers(decision.layout),
                "samples_per_second": rate, "wait_for_machines": wait, "why": decision.why, "forecast": decision.forecast,
            }));
        }
        print_line(&format!(
            "{layout} -> {}  ({} machines{}, {rate:.1} samples/s without preemptions)",
            decision.layout,
            observation.known_machines(),
            on_gpus(profile, decision.layout)
        ))?;
        print_line(&format!("reason: {}", decision.why))?;
        if !decision.forecast.is_empty() {
            print_line(&format!(
                "machines expected: {}",
                decision.forecast.iter().map(u32::to_string).collect::<Vec<_>>().join(" ")
            ))?;
        }
        Ok(())
    }

    fn decider<'a>(&self, costs: &'a CostModel, notice: Notice) -> Result<Box<dyn Decider + 'a>> {
        let decider = |name: &str, interval| policy::decider(name, costs, interval, notice);
        decider(&self.policy, self.setting.interval).map_err(spot_error)?.ok_or_else(|| {
            let names = POLICIES.iter().map(|policy| policy.word);
            let names: Vec<&str> = names.filter(|name| matches!(decider(name, 60.0), Ok(Some(_)))).collect();
            Error::Usage(format!(
                "--policy {} cannot make a single decision; expected one of {}",
                self.policy,
                names.join(", ")
            ))
        })
    }
}

/// Describes a layout in terms of GPUs if each machine has several.
fn on_gpus(profile: &Profile, layout: Layout) -> String {
    match profile.gpus() {
        1 => String::new(),
        gpus => format!(" of {gpus} GPUs: {} on GPUs", profile.on_gpus(layout)),
    }
}

/// Returns the decision to stay idle. No policy can train on too few machines, so planning waits until more
/// arrive.
fn idle_decision(machines: u32, minimum: u32) -> Decision {
    let why = format!("no layout fits on {machines} machines; waiting for at least {minimum}");
    Decision { layout: Layout::IDLE, why, forecast: Vec::new() }
}

/// Returns the number of pipelines and stages for each pipeline depth in the layout.
fn numbers(layout: Layout) -> Vec<u32> {
    if layout.is_idle() {
        vec![0, 0]
    } else {
        layout.runs().flat_map(|run| [run.pipelines, run.stages]).collect()
    }
}

/// Parses a layout: DxP, DxP+DxP or idle.
fn parse_layout(text: &str) -> Result<Layout> {
    if text == "idle" {
        return Ok(Layout::IDLE);
    }
    let small =
        text.split(['x', '+']).all(|part| part.parse().is_ok_and(|number: u32| number <= MAX_MACHINES));
    let layout = if small { Layout::parse(text) } else { None };
    layout.filter(|layout| layout.machines() <= MAX_MACHINES).ok_or_else(|| {
        Error::Usage(format!(
            "invalid value '{text}' for --layout: expected DxP such as 4x8 or 3x7+1x9, or idle"
        ))
    })
}
