//! The cost of renting machines in each interval of a trace.
//!
//! A [`PriceSeries`] holds the price in each zone over time. A [`Market`] combines it with a trace to produce
//! one [`Bill`] per interval, which gives the cost of renting any number of the available machines.

mod series;

use crate::profile::Dollars;
use crate::supply::Supply;
use crate::trace::{Availability, ZoneCounts};
use crate::{Error, Interval, Result};
pub use series::PriceSeries;

/// The prices of the machines in one interval, cheapest first.
///
/// # Examples
/// ```
/// use dunlin_spot::market::Bill;
/// let bill = Bill::new(vec![(4, 3.0), (8, 1.0)]);
/// assert_eq!(bill.dollars_per_hour(10), 8.0 + 2.0 * 3.0);
/// assert_eq!(bill.total_dollars_per_hour(), 20.0);
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Bill {
    /// The groups of equally priced machines, as (count, dollars per machine-hour), cheapest first.
    groups: Vec<(u32, f64)>,
    /// Dollars per hour for booting machines, which are always charged.
    booting: f64,
}

impl Bill {
    /// Creates a bill from (machines, dollars per machine-hour) groups in any order.
    pub fn new(mut groups: Vec<(u32, f64)>) -> Bill {
        groups.retain(|group| group.0 > 0);
        groups.sort_by(|a, b| a.1.total_cmp(&b.1));
        Bill { groups, booting: 0.0 }
    }

    /// Returns the hourly cost of the cheapest `machines` machines. Any beyond those available are charged
    /// the highest price.
    pub fn dollars_per_hour(&self, machines: u32) -> f64 {
        let mut remaining = machines;
        let mut sum = self.booting;
        for &(count, dollars) in &self.groups {
            let rented = remaining.min(count);
            sum += f64::from(rented) * dollars;
            remaining -= rented;
        }
        sum + f64::from(remaining) * self.groups.last().map_or(0.0, |group| group.1)
    }

    /// Returns the hourly cost of all available machines.
    pub fn total_dollars_per_hour(&self) -> f64 {
        self.groups.iter().map(|&(count, dollars)| f64::from(count) * dollars).sum()
    }

    /// Returns the number of machines on the bill.
    pub fn machines(&self) -> u32 {
        self.groups.iter().map(|group| group.0).sum()
    }
}

/// The bills of a trace. Each interval is billed in full for the machines present at its end, at the mean
/// price over the interval.
#[derive(Clone, Debug, PartialEq)]
pub struct Market {
    bills: Vec<Bill>,
    zones: usize,
}

impl Market {
    /// Computes the bills for `trace`, to which `supply` must not have been applied yet.
    ///
    /// Spot prices come from `series`, matched by `zones` if given, or else from `dollars`. On-demand prices
    /// always come from `dollars`. Booting machines are charged.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if a machine's price is ambiguous or missing, or if [`Supply::check`] fails.
    pub fn new(
        series: Option<&PriceSeries>,
        trace: &Availability,
        zones: Option<&ZoneCounts>,
        dollars: Dollars,
        supply: Supply,
    ) -> Result<Market> {
        let usable = supply.usable(trace)?;
        let zone_prices = series.map(|series| match_zones(series, zones)).transpose()?;
        let seconds = trace.interval_ms as f64 / 1000.0;
        let bill = |(index, (interval, usable)): (usize, (&Interval, &Interval))| {
            let (from_s, to_s) = (index as f64 * seconds, (index + 1) as f64 * seconds);
            let available = interval.after();
            let mut groups = match &zone_prices {
                None => vec![(available, dollars.spot)],
                Some(zone_prices) => zone_prices.groups(index, available, from_s, to_s),
            };
            let sum: f64 = groups.iter().map(|&(count, dollars)| f64::from(count) * dollars).sum();
            let booting = available.saturating_sub(usable.after().saturating_sub(supply.on_demand));
            let mean = if available > 0 { sum / f64::from(available) } else { 0.0 };
            groups.push((supply.on_demand, dollars.on_demand));
            Bill { booting: f64::from(booting) * mean, ..Bill::new(groups) }
        };
        let bills = trace.intervals.iter().zip(&usable.intervals).enumerate().map(bill).collect();
        Ok(Market { bills, zones: series.map_or(1, |series| series.zones().count()) })
    }

    /// Returns the bill of each interval.
    pub fn bills(&self) -> &[Bill] {
        &self.bills
    }

    /// Returns the number of zones with prices.
    pub fn zones(&self) -> usize {
        self.zones
    }
}

/// A price series with the machines' locations: either a single zone or a count per zone.
struct ZonePrices<'a> {
    series: &'a PriceSeries,
    single_zone: Option<&'a str>,
    zones: Option<&'a ZoneCounts>,
}

/// Matches the zones of a trace to the zones of a price series.
fn match_zones<'a>(series: &'a PriceSeries, zones: Option<&'a ZoneCounts>) -> Result<ZonePrices<'a>> {
    let names: Vec<&str> = series.zones().collect();
    let zones = zones.filter(|zones| zones.names().next().is_some());
    let (single_zone, zones) = match (names.as_slice(), zones) {
        ([""], _) => (Some(""), None),
        ([single_zone], None) => (Some(*single_zone), None),
        (_, None) => {
            return Err(Error::usage(format!(
                "the prices cover zones {}, but the trace has no zones; provide prices for one zone, or \
                 trace rows of the form `ms,add,machine,zone`",
                names.join(", ")
            )));
        }
        (_, Some(zones)) => (None, Some(zones)),
    };
    if let Some(zones) = zones {
        if zones.has_unknown_zone() {
            return Err(Error::usage(
                "some machines of the trace have a zone and others do not; specify a zone for all or none",
            ));
        }
        if let Some(zone) = zones.names().find(|zone| !names.contains(zone)) {
            let names = names.join(", ");
            return Err(Error::usage(format!(
                "zone {zone} of the trace has no price; prices are available for {names}"
            )));
        }
    }
    Ok(ZonePrices { series, single_zone, zones })
}

impl ZonePrices<'_> {
    /// Returns (machines, dollars per machine-hour) groups for interval `index`, which has `available`
    /// machines.
    fn groups(&self, index: usize, available: u32, from_s: f64, to_s: f64) -> Vec<(u32, f64)> {
        let price = |zone: &str| self.series.mean(zone, from_s, to_s).unwrap_or(0.0);
        let Some(zones) = self.zones else {
            return vec![(available, price(self.single_zone.unwrap_or("")))];
        };
        let mut groups: Vec<(u32, f64)> = zones.at(index).map(|(zone, count)| (count, price(zone))).collect();
        // If the trace was modified after reading, the counts by zone may not add up to `available`. The
        // largest zone absorbs the difference.
        let sum: u32 = groups.iter().map(|group| group.0).sum();
        let mut excess = sum.saturating_sub(available);
        while let Some(largest) = groups.iter_mut().max_by_key(|group| group.0).filter(|_| excess > 0) {
            let reduction = excess.min(largest.0.max(1));
            (largest.0, excess) = (largest.0.saturating_sub(reduction), excess - reduction);
        }
        if let Some(largest) = groups.iter_mut().max_by_key(|group| group.0) {
            largest.0 += available.saturating_sub(sum);
        }
        groups
    }
}

#[cfg(test)]
mod tests;
