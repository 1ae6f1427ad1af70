//! Fuzzes the spot price reader and computes mean prices for every series that it accepts.
#![no_main]

use dunlin_spot::market::PriceSeries;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Ok(series) = PriceSeries::read(bytes, "fuzz") else { return };
    for zone in series.zones() {
        let _ = series.mean(zone, 60.0, 120.0);
    }
});
