//! Fuzzes the spot price reader. Every accepted series must have valid prices at all times.
#![no_main]

use dunlin_spot::market::PriceSeries;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Ok(series) = PriceSeries::read(bytes, "fuzz") else { return };
    for zone in series.zones() {
        for from_s in [0.0, 59.5, 14_399.0, 1e12] {
            let mean = series.mean(zone, from_s, from_s + 60.0).expect("the zone exists");
            assert!((0.0..=1e6).contains(&mean), "{zone} {from_s}: {mean}");
        }
    }
});
