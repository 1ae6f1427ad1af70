//! `dunlin audit`: whether a run on machines that come and go trained as it should, and what became of its machines' time and money.

mod text;

use crate::commands::show::books::Books;
use crate::commands::spot::{read_prices, read_profile, told};
use crate::console::{note, out, plural};
use dunlin::{Error, Result};
use dunlin_pipeline::audit::{Bill, Instead, Proof};
use dunlin_pipeline::ledger::Event;
use dunlin_pipeline::{planner, terms};
use dunlin_spot::profile::{Dollars, Profile};
use serde_json::{Value, json};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin audit runs-out/first
  dunlin audit runs-out/first --prices prices.csv
  dunlin audit runs-out/first --json | jq .decisions

Exit code 0 if the steps that count had every sample once an epoch, 1 if not, or if the ledger does not show it.")]
pub(crate) struct Audit {
    /// The run folder, of a run that has ended or goes on
    run: PathBuf,
    /// Prices over time: CSV with columns seconds (or date), zone, dollars_per_hour; - for standard input [default: those that the run was given, or those of the profile]
    #[arg(long, value_name = "FILE")]
    prices: Option<String>,
    /// Make every decision of the planner again from the ledger; exit code 1 if one comes out otherwise
    #[arg(long)]
    replay: bool,
    /// Print one JSON object: also every machine, step, layout and decision, with its reason
    #[arg(long)]
    json: bool,
}

/// What money and others' ways come to, as far as there are prices and a profile.
#[derive(Default)]
struct Compared {
    bill: Option<Bill>,
    instead: Vec<Instead>,
    /// What could not be said, and why.
    notes: Vec<String>,
}

impl Audit {
    pub(crate) fn run(self) -> Result<()> {
        let books = Books::read(&self.run)?.ok_or_else(|| {
            let run = self.run.display();
            Error::Usage(format!(
                "{run}: there is no ledger.jsonl in it; `dunlin spot run` writes one, and `dunlin show {run}` shows other runs"
            ))
        })?;
        let compared = self.compare(&books)?;
        if self.json {
            compared.notes.iter().for_each(|line| note(line));
            out(&object(&books, &compared))?;
        } else {
            out(&text::table(&books, &compared).trim_end())?;
        }
        match &books.audit.proof {
            Proof::Broken(fault) => Err(Error::Damaged(format!(
                "{}: the ledger does not prove that every sample was trained on once: {fault}",
                self.run.display()
            ))),
            _ if self.replay => self.decide_again(&books),
            _ => Ok(()),
        }
    }

    fn decide_again(&self, books: &Books) -> Result<()> {
        let pairs = planner::replay(&books.lines)?;
        for (line, own) in &pairs {
            if let Event::Decided { to, .. } = &line.event
                && *to != own.to_string()
            {
                let (run, at) = (self.run.display(), line.at - books.audit.began);
                return Err(Error::Damaged(format!(
                    "{run}: after {at:.0} s the ledger has a decision for {to}; from what stands above it, this version decides for {own}"
                )));
            }
        }
        let all = plural(books.audit.decisions.len(), "decision");
        note(&format!("dunlin: {} of {all} made again, with the same result", pairs.len()));
        Ok(())
    }

    fn compare(&self, books: &Books) -> Result<Compared> {
        let kept = self.run.join(terms::PRICES);
        let prices = self.prices.as_deref().or(kept.to_str().filter(|_| kept.exists()));
        let series = prices.map(read_prices).transpose()?.map(|series| series.begun_at(books.audit.began));
        let mut compared = Compared::default();
        let audit = &books.audit;
        let profile = match self.profile() {
            Ok(profile) => Some(profile),
            Err(why) => {
                compared.notes.push(why);
                None
            }
        };
        if profile.is_none() && series.is_none() {
            return Ok(compared);
        }
        let priced = books.lines.iter().rev().find_map(|line| match line.event {
            Event::Priced { spot, on_demand } => Some(Dollars { spot, on_demand }),
            _ => None,
        });
        let known = profile.as_ref().map(|profile| profile.dollars_per_hour).or(priced);
        let dollars = known.unwrap_or(Dollars { spot: 0.0, on_demand: 0.0 });
        if known.is_none() && audit.machines.iter().any(|machine| machine.stays) {
            compared
                .notes
                .push("machines that stay have no price without a profile: they count as free".into());
        }
        let bill = match audit.bill(dollars, series.as_ref()) {
            // Prices that nobody has asked for here do not keep anybody from the proof.
            Err(error) if self.prices.is_none() => {
                compared.notes.push(format!("no bill: {error}"));
                return Ok(compared);
            }
            bill => bill.map_err(told)?,
        };
        compared.bill = Some(bill);
        // Commands with books of their own have no samples here that could be compared.
        if let (Some(profile), Some(_)) = (profile, &audit.plan) {
            match audit.instead(&profile, &bill) {
                Ok(instead) => compared.instead = instead,
                Err(error) => compared.notes.push(format!("no comparison: {error}")),
            }
        }
        Ok(compared)
    }

    /// The profile that the run has measured; if there is none, why.
    fn profile(&self) -> std::result::Result<Profile, String> {
        let file = self.run.join("profile.json");
        if !file.exists() {
            return Err(format!(
                "there is no {}: no comparison with other ways to train, and prices only by --prices or the run's --price-file",
                file.display()
            ));
        }
        read_profile(None, file.to_str()).map_err(|error| format!("no comparison: {error}"))
    }
}

fn object(books: &Books, compared: &Compared) -> Value {
    let mut object = books.object();
    object["dollars"] = json!(compared.bill);
    object["instead"] = json!(compared.instead);
    object
}
