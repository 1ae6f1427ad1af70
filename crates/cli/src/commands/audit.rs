//! `dunlin audit`: verifies a spot run from its ledger and reports machine usage and cost.

use dunlin::{Error, Result};
use dunlin_pipeline::audit::Proof;
use dunlin_pipeline::ledger::Event;
use dunlin_pipeline::{options, planner};
use dunlin_report::RunLedger;
use dunlin_report::audit::{self, CostAnalysis};
use dunlin_report::format::plural;
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::spot_inputs::{read_prices, read_profile, spot_error};
use dunlin_spot::profile::{Dollars, Profile};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin audit runs-out/first
  dunlin audit runs-out/first --prices prices.csv
  dunlin audit runs-out/first --json | jq .decisions

The exit code is 0 if the committed steps used every sample exactly once per epoch, and 1 if they did not or the ledger cannot prove it.")]
pub(crate) struct Audit {
    /// Directory of a running or finished run
    run: PathBuf,
    /// Price history: CSV with the columns seconds (or date), zone and dollars_per_hour, or - for standard
    /// input [default: the run's price file, or the prices in its profile]
    #[arg(long, value_name = "FILE")]
    prices: Option<String>,
    /// Recompute every planner decision from the ledger; exit with code 1 if any differs
    #[arg(long)]
    replay: bool,
    /// Print one JSON object that also lists every machine, step, layout and decision with its reason
    #[arg(long)]
    json: bool,
}

impl Audit {
    pub(crate) fn run(self) -> Result<()> {
        let ledger = RunLedger::read(&self.run)?.ok_or_else(|| {
            let run = self.run.display();
            Error::Usage(format!(
                "{run}: no ledger.jsonl found; only `dunlin spot run` writes one. Use `dunlin show \
                 {run}` for other runs"
            ))
        })?;
        let costs = self.compare(&ledger)?;
        if self.json {
            costs.notes.iter().for_each(|line| log_line(line));
            print_line(&audit::to_json(&ledger, &costs))?;
        } else {
            print_line(&audit::to_text(&ledger, &costs).trim_end())?;
        }
        match &ledger.audit.proof {
            Proof::Broken(fault) => Err(Error::Damaged(format!(
                "{}: the ledger does not prove that every sample was trained on once: {fault}",
                self.run.display()
            ))),
            _ if self.replay => self.replay_decisions(&ledger),
            _ => Ok(()),
        }
    }

    fn replay_decisions(&self, ledger: &RunLedger) -> Result<()> {
        let pairs = planner::replay(&ledger.lines)?;
        for (line, replayed) in &pairs {
            if let Event::Decided { to, .. } = &line.event
                && *to != replayed.to_string()
            {
                let (run, at) = (self.run.display(), line.at - ledger.audit.began);
                return Err(Error::Damaged(format!(
                    "{run}: at {at:.0} s the ledger records a decision for {to}, but this version \
                     chooses {replayed} from the same history"
                )));
            }
        }
        let all = plural(ledger.audit.decisions.len(), "decision");
        log_line(&format!("dunlin: replayed {} of {all} with identical results", pairs.len()));
        Ok(())
    }

    fn compare(&self, ledger: &RunLedger) -> Result<CostAnalysis> {
        let saved_prices = self.run.join(options::PRICES);
        let prices = self.prices.as_deref().or(saved_prices.to_str().filter(|_| saved_prices.exists()));
        let series = prices.map(read_prices).transpose()?.map(|series| series.begun_at(ledger.audit.began));
        let mut costs = CostAnalysis::default();
        let audit = &ledger.audit;
        let profile = match self.profile() {
            Ok(profile) => Some(profile),
            Err(reason) => {
                costs.notes.push(reason);
                None
            }
        };
        if profile.is_none() && series.is_none() {
            return Ok(costs);
        }
        let priced = ledger.lines.iter().rev().find_map(|line| match line.event {
            Event::Priced { spot, on_demand } => Some(Dollars { spot, on_demand }),
            _ => None,
        });
        let known = profile.as_ref().map(|profile| profile.dollars_per_hour).or(priced);
        let dollars = known.unwrap_or(Dollars { spot: 0.0, on_demand: 0.0 });
        if known.is_none() && audit.machines.iter().any(|machine| machine.stays) {
            costs.notes.push(
                "on-demand machines are counted as free, because there is no profile with their price".into(),
            );
        }
        let bill = match audit.bill(dollars, series.as_ref()) {
            // A problem with prices that the user did not pass must not block the audit.
            Err(error) if self.prices.is_none() => {
                costs.notes.push(format!("cost unavailable: {error}"));
                return Ok(costs);
            }
            bill => bill.map_err(spot_error)?,
        };
        costs.bill = Some(bill);
        // The ledger of `dunlin train` has no per-step samples to compare.
        if let (Some(profile), Some(_)) = (profile, &audit.plan) {
            match audit.baselines(&profile, &bill) {
                Ok(instead) => costs.instead = instead,
                Err(error) => costs.notes.push(format!("comparison unavailable: {error}")),
            }
        }
        Ok(costs)
    }

    /// Returns the profile that the run measured, or the reason why there is none.
    fn profile(&self) -> std::result::Result<Profile, String> {
        let file = self.run.join("profile.json");
        if !file.exists() {
            return Err(format!(
                "{} not found: other policies cannot be compared, and prices come only from --prices or \
                 the run's --price-file",
                file.display()
            ));
        }
        read_profile(None, file.to_str()).map_err(|error| format!("comparison unavailable: {error}"))
    }
}
