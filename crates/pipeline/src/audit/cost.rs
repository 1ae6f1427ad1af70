//! Computes the cost of a run's machines from their lifetimes and hourly prices.

use super::{Audit, Machine};
use dunlin_spot::market::PriceSeries;
use dunlin_spot::profile::Dollars;
use dunlin_spot::{Error, Result};
use serde::Serialize;

/// The cost of the machines over their lifetimes, in dollars.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Bill {
    /// The cost of spot machines.
    pub spot: f64,
    /// The cost of on-demand machines.
    pub on_demand: f64,
}

impl Bill {
    /// Returns the total in dollars.
    pub fn sum(&self) -> f64 {
        self.spot + self.on_demand
    }
}

impl Audit {
    /// Computes the cost at the hourly prices `dollars`. A `series` overrides the spot price; its times are
    /// relative to the first line of the ledger.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the series has no unambiguous price for a machine.
    pub fn bill(&self, dollars: Dollars, series: Option<&PriceSeries>) -> Result<Bill> {
        let mut bill = Bill::default();
        for machine in &self.machines {
            let hours = (machine.to - machine.from) / 3600.0;
            match series {
                _ if machine.stays => bill.on_demand += dollars.on_demand * hours,
                None => bill.spot += dollars.spot * hours,
                Some(_) if hours <= 0.0 => {} // The lifetime is empty, so there is no mean price.
                Some(series) => bill.spot += mean_price(series, machine)? * hours,
            }
        }
        Ok(bill)
    }
}

/// Returns the mean price of `machine` over its lifetime, in dollars per hour.
fn mean_price(series: &PriceSeries, machine: &Machine) -> Result<f64> {
    let Machine { worker, host, zone, from, to, .. } = machine;
    series.zone_of(zone.as_deref()).and_then(|zone| series.mean(zone, *from, *to)).ok_or_else(|| {
        let zone_names = series.zones().collect::<Vec<_>>().join(", ");
        Error::usage(match zone {
            Some(zone) => format!(
                "machine {worker} ({host}) was in zone {zone}, which has no price; the price file covers \
             {zone_names}"
            ),
            None => format!(
                "the price file covers the zones {zone_names}, but the ledger records no zone for machine \
             {worker} ({host})"
            ),
        })
    })
}
