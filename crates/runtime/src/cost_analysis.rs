//! Computes the cost of a spot run from its ledger, and what other scaling policies would have cost.

use crate::spot_inputs::{read_prices, read_profile, spot_error};
use dunlin::Result;
use dunlin_pipeline::ledger::Event;
use dunlin_pipeline::options;
use dunlin_report::RunLedger;
use dunlin_report::audit::CostAnalysis;
use dunlin_spot::profile::{Dollars, Profile};
use std::path::Path;

/// Analyzes the cost of the run in `run_dir`. `price_file` overrides the prices that the run saved.
///
/// # Errors
/// Returns an error if the prices cannot be read, or if `price_file` does not cover the run. Other missing
/// inputs are explained in the notes of the result.
pub fn analyze(run_dir: &Path, ledger: &RunLedger, price_file: Option<&str>) -> Result<CostAnalysis> {
    let saved_prices = run_dir.join(options::PRICES_FILE);
    let prices = price_file.or(saved_prices.to_str().filter(|_| saved_prices.exists()));
    let series =
        prices.map(read_prices).transpose()?.map(|series| series.aligned_to_start(ledger.audit.began));
    let mut costs = CostAnalysis::default();
    let audit = &ledger.audit;
    let profile = match measured_profile(run_dir) {
        Ok(profile) => Some(profile),
        Err(reason) => {
            costs.notes.push(reason);
            None
        }
    };
    if profile.is_none() && series.is_none() {
        return Ok(costs);
    }
    let recorded_prices = ledger.lines.iter().rev().find_map(|line| match line.event {
        Event::Priced { spot, on_demand } => Some(Dollars { spot, on_demand }),
        _ => None,
    });
    let known_prices = profile.as_ref().map(|profile| profile.dollars_per_hour).or(recorded_prices);
    let dollars = known_prices.unwrap_or(Dollars { spot: 0.0, on_demand: 0.0 });
    if known_prices.is_none() && audit.machines.iter().any(|machine| machine.stays) {
        costs.notes.push(
            "on-demand machines are counted as free, because there is no profile with their price".into(),
        );
    }
    let bill = match audit.bill(dollars, series.as_ref()) {
        // A problem with prices that the user did not pass must not block the audit.
        Err(error) if price_file.is_none() => {
            costs.notes.push(format!("cost unavailable: {error}"));
            return Ok(costs);
        }
        bill => bill.map_err(spot_error)?,
    };
    costs.bill = Some(bill);
    // The ledger of `dunlin train` does not record the samples of each step, which the baselines need.
    if let (Some(profile), Some(_)) = (profile, &audit.plan) {
        match audit.baselines(&profile, &bill) {
            Ok(baselines) => costs.instead = baselines,
            Err(error) => costs.notes.push(format!("comparison unavailable: {error}")),
        }
    }
    Ok(costs)
}

/// Returns the profile that the run measured, or the reason why there is none.
fn measured_profile(run_dir: &Path) -> std::result::Result<Profile, String> {
    let file = run_dir.join("profile.json");
    if !file.exists() {
        return Err(format!(
            "{} not found: other policies cannot be compared, and prices come only from --prices or \
                 the run's --price-file",
            file.display()
        ));
    }
    read_profile(None, file.to_str()).map_err(|error| format!("comparison unavailable: {error}"))
}
