//! `dunlin audit`: whether a run on machines that come and go trained as it should, and what became of its machines' time and money.

mod text;

use crate::commands::show::books::Books;
use crate::commands::spot::{read_prices, read_profile, told};
use crate::console::{note, out};
use dunlin::{Error, Result};
use dunlin_pipeline::audit::{Bill, Instead, Proof};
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
    /// Prices over time: CSV with columns seconds (or date), zone, dollars_per_hour; - for standard input [default: those of the profile]
    #[arg(long, value_name = "FILE")]
    prices: Option<String>,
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
            _ => Ok(()),
        }
    }

    fn compare(&self, books: &Books) -> Result<Compared> {
        let series = self.prices.as_deref().map(read_prices).transpose()?;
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
        let unknown = Dollars { spot: 0.0, on_demand: 0.0 };
        let dollars = profile.as_ref().map_or(unknown, |profile| profile.dollars_per_hour);
        if profile.is_none() && audit.machines.iter().any(|machine| machine.stays) {
            compared
                .notes
                .push("machines that stay have no price without a profile: they count as free".into());
        }
        let bill = audit.bill(dollars, series.as_ref()).map_err(told)?;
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
                "there is no {}: no comparison with other ways to train, and prices only by --prices",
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
