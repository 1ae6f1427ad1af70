//! Fuzzes the profile reader and builds a cost model from every profile that it accepts.
#![no_main]

use dunlin_spot::cost::CostModel;
use dunlin_spot::profile::Profile;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(profile) = Profile::read(text, "fuzz", None) {
        let costs = CostModel::new(&profile);
        let _ = costs.fetch_ms(profile.best(32).stages);
    }
});
