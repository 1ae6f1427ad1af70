//! `dunlin audit`: verifies a spot run from its ledger and reports machine usage and cost.

use dunlin::{Error, Result};
use dunlin_pipeline::audit::Verification;
use dunlin_pipeline::ledger::Event;
use dunlin_pipeline::planner;
use dunlin_report::RunLedger;
use dunlin_report::audit;
use dunlin_report::format::plural;
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::cost_analysis;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin audit runs-out/first
  dunlin audit runs-out/first --prices prices.csv
  dunlin audit s3://bucket/run
  dunlin audit runs-out/first --json | jq .decisions

The exit code is 0 if the committed steps used every sample exactly once per epoch, and 1 if they did not or the ledger cannot prove it.")]
pub(crate) struct Audit {
    /// Directory or URL of a running or finished run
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
        let costs = cost_analysis::analyze(&self.run, &ledger, self.prices.as_deref())?;
        if self.json {
            costs.notes.iter().for_each(|line| log_line(line));
            print_line(&audit::to_json(&ledger, &costs))?;
        } else {
            print_line(&audit::to_text(&ledger, &costs).trim_end())?;
        }
        match &ledger.audit.proof {
            Verification::Broken(violation) => Err(Error::Damaged(format!(
                "{}: the ledger does not prove that every sample was trained on once: {violation}",
                self.run.display()
            ))),
            _ if self.replay => self.replay_decisions(&ledger),
            _ => Ok(()),
        }
    }

    fn replay_decisions(&self, ledger: &RunLedger) -> Result<()> {
        let replayed_decisions = planner::replay(&ledger.lines)?;
        for (line, replayed) in &replayed_decisions {
            if let Event::Decided { to, .. } = &line.event
                && *to != replayed.to_string()
            {
                let (run, seconds) = (self.run.display(), line.at - ledger.audit.began);
                return Err(Error::Damaged(format!(
                    "{run}: at {seconds:.0} s the ledger records a decision for {to}, but this version \
                     chooses {replayed} from the same history"
                )));
            }
        }
        let total = plural(ledger.audit.decisions.len(), "decision");
        log_line(&format!("dunlin: replayed {} of {total} with identical results", replayed_decisions.len()));
        Ok(())
    }
}
