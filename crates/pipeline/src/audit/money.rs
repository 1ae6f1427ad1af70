//! What the machines of a run cost.

use super::{Audit, Machine};
use dunlin_spot::market::PriceSeries;
use dunlin_spot::profile::Dollars;
use dunlin_spot::{Error, Result};
use serde::Serialize;

/// Dollars for machines, from their coming to their end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Bill {
    /// For those that may be taken away.
    pub spot: f64,
    /// For those that stay.
    pub on_demand: f64,
}

impl Bill {
    /// Dollars in all.
    pub fn sum(&self) -> f64 {
        self.spot + self.on_demand
    }
}

impl Audit {
    /// The bill by `dollars` a machine and hour. Where there is a `series`, it has the prices of machines that may be taken away; its
    /// seconds count from the first line of the ledger.
    ///
    /// # Errors
    /// [`Error::Usage`] if it is not clear which price of the series a machine has.
    pub fn bill(&self, dollars: Dollars, series: Option<&PriceSeries>) -> Result<Bill> {
        let mut bill = Bill::default();
        for machine in &self.machines {
            let hours = (machine.to - machine.from) / 3600.0;
            match series {
                _ if machine.stays => bill.on_demand += dollars.on_demand * hours,
                None => bill.spot += dollars.spot * hours,
                Some(_) if hours <= 0.0 => {} // no time to take a mean over
                Some(series) => bill.spot += mean(series, machine)? * hours,
            }
        }
        Ok(bill)
    }
}

/// Dollars an hour for `machine`, averaged over its time.
fn mean(series: &PriceSeries, machine: &Machine) -> Result<f64> {
    let Machine { worker, host, zone, from, to, .. } = machine;
    series.zone_of(zone.as_deref()).and_then(|zone| series.mean(zone, *from, *to)).ok_or_else(|| {
        let names = series.zones().collect::<Vec<_>>().join(", ");
        Error::usage(match zone {
            Some(zone) => format!("machine {worker} ({host}) was in zone {zone}, which has no price; there are prices of {names}"),
            None => format!("there are prices of zones {names}, but the ledger does not say in which machine {worker} ({host}) was"),
        })
    })
}
