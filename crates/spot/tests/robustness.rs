//! Tests that the planner stays competitive on synthetic traces, with scaled costs and with different machine
//! supplies. They are a subset of `examples/study`.

#![allow(clippy::unwrap_used, reason = "a test")]

use crate::common::sample_trace;
use dunlin_spot::cost::CostModel;
use dunlin_spot::policy::Notice;
use dunlin_spot::profile::Profile;
use dunlin_spot::replay::{Supply, replay, replay_with_supply};
use dunlin_spot::trace::Availability;
use dunlin_spot::trace::generate::GENERATORS;

const MINUTES: usize = 180;

#[test]
fn dunlin_keeps_up_with_baselines_on_synthetic_traces() {
    let reference = sample_trace(MINUTES);
    for (model, generator, seed, factor) in [
        ("resnet152", "bootstrap", 101, 1.0),
        ("gpt-1.5b", "bootstrap", 102, 1.0),
        ("gpt-1.5b", "bootstrap", 103, 1.5),
        ("bert", "batched", 104, 1.0),
        ("gpt-6.7b", "zones", 105, 0.5),
    ] {
        let mut profile = Profile::built_in(model).unwrap();
        profile.costs = profile.costs.scaled(factor);
        let costs = CostModel::new(&profile);
        let source = GENERATORS.iter().find(|source| source.name == generator).unwrap();
        let generated = source
            .generate(&reference, reference.peak(), MINUTES, seed)
            .unwrap()
            .availability(60_000)
            .unwrap();
        for notice in [Notice::None, Notice::AtEvent] {
            let rate = |policy: &str| replay(policy, &generated, &costs, notice).unwrap().samples_per_second;
            let (dunlin, persistence, reactive) = (rate("dunlin"), rate("persistence"), rate("reactive"));
            let context = format!("{model} {generator} seed {seed} costs x {factor} {}", notice.name());
            assert!(dunlin >= 0.99 * persistence, "{context}: {dunlin:.3}, persistence {persistence:.3}");
            assert!(dunlin >= reactive, "{context}: {dunlin:.3}, reactive {reactive:.3}");
        }
    }
}

#[test]
fn on_demand_machines_add_throughput_and_cost() {
    let reference = sample_trace(120);
    let costs = CostModel::new(&Profile::built_in("gpt-1.5b").unwrap());
    let replay_supply = |on_demand: u32, boot_s: f64| {
        replay_with_supply("dunlin", &reference, &costs, Notice::None, Supply { on_demand, boot_s }).unwrap()
    };
    let (spot_only, with_on_demand, slow_boot) =
        (replay_supply(0, 0.0), replay_supply(8, 0.0), replay_supply(0, 180.0));
    assert!(with_on_demand.samples_per_second > spot_only.samples_per_second);
    assert!(slow_boot.samples_per_second < spot_only.samples_per_second);
    // Booting machines are charged too. Costs are in dollars per million seconds.
    let cost =
        |r: &dunlin_spot::replay::Replay| r.dollars_per_million_samples.unwrap() * r.samples_per_second;
    assert!((cost(&slow_boot) / cost(&spot_only) - 1.0).abs() < 1e-9);
    let price = costs.profile().dollars_per_hour;
    let on_demand_cost = 8.0 * price.on_demand / 3600.0 * 1e6;
    assert!((cost(&with_on_demand) - cost(&spot_only) - on_demand_cost).abs() < 1e-6 * cost(&with_on_demand));
}

#[test]
fn preemptions_take_usable_machines_first_and_invalid_supplies_are_rejected() {
    let reference = Availability::from_counts(60_000, &[2, 6, 1, 3, 0]);
    let usable = Supply { on_demand: 0, boot_s: 61.0 }.usable(&reference).unwrap();
    // Five preemptions take the two usable machines and three of the four booting ones. The last is ready a
    // minute later. The next two arrivals are preempted while booting.
    assert_eq!(usable.counts(), [2, 2, 0, 1, 0]);
    for supply in [
        Supply { on_demand: u32::MAX, boot_s: 0.0 },
        Supply { on_demand: 4097, boot_s: 0.0 },
        Supply { on_demand: 0, boot_s: f64::NAN },
        Supply { on_demand: 0, boot_s: -1.0 },
    ] {
        assert!(supply.usable(&reference).is_err(), "{supply:?}");
    }
    let costs = CostModel::new(&Profile::built_in("bert").unwrap());
    let many = Availability::from_counts(60_000, &[8000, 8193, 8000]);
    assert!(
        replay("dunlin", &many, &costs, Notice::None).is_err(),
        "exceeds the size of the probability table"
    );
    let at_limit = Availability::from_counts(60_000, &[8000, 8192, 8000]);
    assert!(replay("parcae", &at_limit, &costs, Notice::None).unwrap().samples_per_second > 0.0);
}
