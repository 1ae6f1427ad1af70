//! `dunlin spot plan`: makes one layout decision and explains it.

use super::PlannerArgs;
use dunlin::{Error, Result};
use dunlin_report::plan::PlanReport;
use dunlin_runtime::console::print_line;
use dunlin_runtime::spot_inputs::spot_error;
use dunlin_spot::Layout;
use dunlin_spot::cost::CostModel;
use dunlin_spot::policy::{self, NextLayout, Notice, OnlinePolicy, POLICIES};
use dunlin_spot::profile::MAX_MACHINES;
use dunlin_spot::trace::Availability;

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
    planner: PlannerArgs,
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
        let costs = self.planner.costs()?;
        let (notice, interval_ms) = (self.planner.notice()?, self.planner.interval_ms()?);
        if let Some(count) = self.history.iter().find(|machines| **machines > MAX_MACHINES) {
            return Err(Error::Usage(format!(
                "--history has {count} machines; at most {MAX_MACHINES} are allowed"
            )));
        }
        let history = Availability::from_counts(interval_ms, &self.history);
        let mut decider = self.decider(&costs, notice)?;
        let current = self.layout.as_deref().map(parse_layout).transpose()?;
        let next = NextLayout::decide(decider.as_mut(), costs.profile(), &history, notice, current)
            .map_err(spot_error)?;
        let report = PlanReport::new(&next, &self.policy, &costs, notice);
        if self.json { print_line(&report.to_json()) } else { print_line(&report.to_text()) }
    }

    fn decider<'a>(&self, costs: &'a CostModel, notice: Notice) -> Result<Box<dyn OnlinePolicy + 'a>> {
        let decider = |name: &str, interval| policy::online_policy(name, costs, interval, notice);
        decider(&self.policy, self.planner.interval).map_err(spot_error)?.ok_or_else(|| {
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

/// Parses a layout: DxP, DxP+DxP or idle.
fn parse_layout(text: &str) -> Result<Layout> {
    if text == "idle" {
        return Ok(Layout::IDLE);
    }
    let in_range =
        text.split(['x', '+']).all(|part| part.parse().is_ok_and(|number: u32| number <= MAX_MACHINES));
    let layout = if in_range { Layout::parse(text) } else { None };
    layout.filter(|layout| layout.machines() <= MAX_MACHINES).ok_or_else(|| {
        Error::Usage(format!(
            "invalid value '{text}' for --layout: expected DxP such as 4x8 or 3x7+1x9, or idle"
        ))
    })
}
