//! Computes the cost of a spot run from its ledger, and what other scaling policies would have cost.

use crate::console::log_line;
use crate::spot_inputs::{read_prices, spot_error};
use dunlin::Result;
use dunlin_pipeline::audit::Bill;
use dunlin_pipeline::ledger::Event;
use dunlin_pipeline::options;
use dunlin_report::RunLedger;
use dunlin_report::audit::CostAnalysis;
use dunlin_spot::market::PriceSeries;
use dunlin_spot::profile::{Dollars, Profile};
use dunlin_store::{Storage, Store};
use std::path::Path;

/// The prices that are assumed if none are known.
const FREE: Dollars = Dollars { spot: 0.0, on_demand: 0.0 };

/// Analyzes the cost of the run in `run_dir`, a path or URL. `price_file` overrides the prices that the run saved.
///
/// # Errors
/// Returns an error if the prices cannot be read, or if `price_file` does not cover the run. Other missing
/// inputs are explained in the notes of the result.
pub fn analyze(run_dir: &Path, ledger: &RunLedger, price_file: Option<&str>) -> Result<CostAnalysis> {
    let run_dir = &Store::open(run_dir)?;
    let price_series = match price_file {
        Some(file) => Some(read_prices(file)?),
        None => {
            saved_prices(run_dir)?.inspect(|series| series.notes().iter().for_each(|line| log_line(line)))
        }
    };
    let price_series = price_series.map(|price_series| price_series.aligned_to_start(ledger.audit.began));
    let mut costs = CostAnalysis::default();
    let audit = &ledger.audit;
    let profile = match measured_profile(run_dir) {
        Ok(profile) => Some(profile),
        Err(reason) => {
            costs.notes.push(reason);
            None
        }
    };
    if profile.is_none() && price_series.is_none() {
        return Ok(costs);
    }
    let known_prices = known_prices(profile.as_ref(), ledger);
    let hourly_prices = known_prices.unwrap_or(FREE);
    if known_prices.is_none() && audit.machines.iter().any(|machine| machine.stays) {
        costs.notes.push(
            "on-demand machines are counted as free, because there is no profile with their price".into(),
        );
    }
    let bill = match audit.bill(hourly_prices, price_series.as_ref()) {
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
            Ok(baselines) => costs.baselines = baselines,
            Err(error) => costs.notes.push(format!("comparison unavailable: {error}")),
        }
    }
    Ok(costs)
}

/// Returns only the [`CostAnalysis::bill`] of [`analyze`], which needs no simulation, if it is available.
pub(crate) fn bill(run_dir: &Path, ledger: &RunLedger) -> Option<Bill> {
    let run_dir = &Store::open(run_dir).ok()?;
    let series = saved_prices(run_dir).ok()?.map(|series| series.aligned_to_start(ledger.audit.began));
    let profile = measured_profile(run_dir).ok();
    (profile.is_some() || series.is_some()).then_some(())?;
    ledger.audit.bill(known_prices(profile.as_ref(), ledger).unwrap_or(FREE), series.as_ref()).ok()
}

/// Returns the hourly prices in the profile, or else those in the ledger.
fn known_prices(profile: Option<&Profile>, ledger: &RunLedger) -> Option<Dollars> {
    let recorded_prices = ledger.lines.iter().rev().find_map(|line| match line.event {
        Event::Priced { spot, on_demand } => Some(Dollars { spot, on_demand }),
        _ => None,
    });
    profile.map(|profile| profile.dollars_per_hour).or(recorded_prices)
}

/// Returns the run's copy of its price file, if it has one.
fn saved_prices(run_dir: &Store) -> Result<Option<PriceSeries>> {
    let Some(bytes) = run_dir.get(options::PRICES_FILE)? else { return Ok(None) };
    let name = run_dir.join(options::PRICES_FILE).to_string();
    PriceSeries::read(&bytes[..], &name).map(Some).map_err(spot_error)
}

/// Returns the profile that the run measured, or the reason why there is none.
fn measured_profile(run_dir: &Store) -> std::result::Result<Profile, String> {
    let file = run_dir.join("profile.json").to_string();
    let unavailable = |error| format!("comparison unavailable: {error}");
    let Some(bytes) = run_dir.get("profile.json").map_err(unavailable)? else {
        return Err(format!(
            "{file} not found: other policies cannot be compared, and prices come only from --prices or \
                 the run's --price-file"
        ));
    };
    Profile::read(&String::from_utf8_lossy(&bytes), &file, None).map_err(spot_error).map_err(unavailable)
}
