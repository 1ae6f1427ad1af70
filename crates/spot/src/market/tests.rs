//! Tests of how machines are priced and billed.

use super::*;
use crate::trace::{Content, ReadOptions, read};

const PRICES: &str = "seconds,zone,dollars_per_hour\n0,a,1\n0,b,2\n60,b,0.5\n";

fn events(rows: &str) -> (Availability, ZoneCounts) {
    let source = read(rows.as_bytes(), "rows", &ReadOptions::default()).unwrap();
    let Content::Events(trace) = &source.content else { panic!("event rows") };
    (trace.availability(60_000).unwrap(), trace.by_zone(60_000).unwrap())
}

fn prices(text: &str) -> PriceSeries {
    PriceSeries::read(text.as_bytes(), "prices").unwrap()
}

const DOLLARS: Dollars = Dollars { spot: 0.9, on_demand: 3.0 };

#[test]
fn machines_are_priced_by_zone_and_rented_cheapest_first() {
    let (trace, zones) = events("0,add,x,a\n0,add,y,b\n10,add,z,b\n60000,remove,y\n120000,add,y,a\n");
    let market =
        Market::new(Some(&prices(PRICES)), &trace, Some(&zones), DOLLARS, Supply::default()).unwrap();
    let total_cost: Vec<f64> = market.bills().iter().map(Bill::total_dollars_per_hour).collect();
    assert_eq!(total_cost, [1.0 + 2.0 * 2.0, 1.0 + 0.5, 2.0 * 1.0 + 0.5]); // y returns in a different zone.
    let cheapest_machine: Vec<f64> = market.bills().iter().map(|bill| bill.dollars_per_hour(1)).collect();
    assert_eq!(cheapest_machine, [1.0, 0.5, 0.5]);
}

#[test]
fn on_demand_and_booting_machines_are_charged() {
    let trace = Availability::from_counts(60_000, &[2, 4, 4]);
    let supply = Supply { on_demand: 1, boot_s: 60.0 };
    let market = Market::new(None, &trace, None, DOLLARS, supply).unwrap();
    let bill = &market.bills()[1];
    assert_eq!(bill.total_dollars_per_hour(), 4.0 * 0.9 + 3.0);
    assert!((bill.dollars_per_hour(0) - 2.0 * 0.9).abs() < 1e-12, "two machines are booting");
    assert_eq!(market.bills()[2].dollars_per_hour(5), 4.0 * 0.9 + 3.0);
}

#[test]
fn ambiguous_prices_are_rejected() {
    let (trace, zones) = events("0,add,x,a\n0,add,y,c\n");
    let (unzoned, no_zones) = events("0,add,x\n");
    let (mixed, partial_zones) = events("0,add,x,a\n0,add,y\n");
    let build = |text: &str, trace, zones| {
        Market::new(Some(&prices(text)), trace, Some(zones), DOLLARS, Supply::default())
    };
    for (result, expected) in [
        (build(PRICES, &trace, &zones), "zone c of the trace has no price; prices are available for a, b"),
        (build(PRICES, &unzoned, &no_zones), "the prices cover zones a, b, but the trace has no zones"),
        (build(PRICES, &mixed, &partial_zones), "some machines of the trace have a zone and others do not"),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
    // Prices without zones apply to any trace, and a single zone's prices apply to a trace without zones.
    for (text, trace, zones) in [
        ("seconds,dollars_per_hour\n0,4\n", &trace, &zones),
        ("seconds,zone,dollars_per_hour\n0,q,4\n", &unzoned, &no_zones),
    ] {
        let market = build(text, trace, zones).unwrap();
        assert_eq!(market.bills()[0].total_dollars_per_hour(), 4.0 * f64::from(trace.intervals[0].after()));
    }
}

#[test]
fn modified_trace_is_billed_by_its_new_counts() {
    let (mut trace, zones) = events("0,add,x,a\n0,add,y,b\n0,add,z,b\n60000,remove,y\n");
    for (machines, expected) in [(5, 1.0 + 4.0 * 0.5), (1, 1.0), (0, 0.0)] {
        trace.intervals[1] = Interval { before: machines, added: 0, removed: 0 };
        let market =
            Market::new(Some(&prices(PRICES)), &trace, Some(&zones), DOLLARS, Supply::default()).unwrap();
        let bill = &market.bills()[1];
        assert_eq!(bill.machines(), machines);
        if machines != 1 {
            assert_eq!(bill.total_dollars_per_hour(), expected, "{machines} machines");
        }
    }
}
