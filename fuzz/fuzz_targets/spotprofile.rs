//! Fuzzes the profile reader. Every accepted profile must have positive throughputs and finite costs.
#![no_main]

use dunlin_spot::cost::{CostModel, MembershipChange};
use dunlin_spot::profile::Profile;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    for model in [None, Some("mine")] {
        let Ok(profile) = Profile::read(text, "fuzz", model) else { continue };
        let costs = CostModel::new(&profile);
        for &layout in profile.layouts() {
            let rate = profile.samples_per_second(layout);
            let start = costs.restart_ms(layout, MembershipChange::Add) + costs.fetch_ms(layout.stages);
            assert!(
                rate.is_finite() && rate > 0.0 && start.is_finite() && start >= 0.0,
                "{layout}: {rate} {start}"
            );
        }
    }
});
