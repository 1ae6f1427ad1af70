//! Tests of the baseline models on a small synthetic profile.

use super::*;
use crate::Layout;
use dunlin_rng::stream;

/// Returns a profile of up to 12 machines, with 1, 0.9 and 0.8 samples/s per machine at depths 2, 3 and 4.
fn profile() -> Vec<(Layout, f64)> {
    let rate_per_machine = [(2, 1.0), (3, 0.9), (4, 0.8)];
    let layouts = rate_per_machine.iter().flat_map(|(depth, rate)| {
        (1..=12 / depth)
            .map(move |pipelines| (Layout::new(pipelines, *depth), f64::from(pipelines * depth) * rate))
    });
    layouts.collect()
}

const BATCH: f64 = 60.0;

fn varuna() -> Varuna {
    let rules = VarunaRules {
        cut_points: 4,
        restart_s: 30.0,
        checkpoint_iterations: 1,
        checkpoint_stall_s: 0.0,
        checkpoint_copy_s: 0.0,
    };
    Varuna::new(&profile(), BATCH, rules).unwrap()
}

fn oobleck() -> Oobleck {
    let rules = OobleckRules {
        reconfigure_s: 2.0,
        copy_s: 3.0,
        restart_s: 30.0,
        checkpoint_iterations: 10,
        fault_threshold: 1,
    };
    Oobleck::new(&profile(), BATCH, rules).unwrap()
}

fn quiet(before: u32) -> Interval {
    Interval { before, added: 0, removed: 0 }
}

fn arrivals(added: u32) -> Interval {
    Interval { before: 0, added, removed: 0 }
}

#[test]
fn varuna_restarts_and_loses_work_since_the_last_checkpoint() {
    let mut policy = varuna();
    let (first, _) = policy.step(arrivals(10), 60.0);
    assert_eq!((first.migrating_s, first.useful_s, first.samples), (30.0, 30.0, 300.0));
    assert_eq!(
        (first.layout, first.machines),
        (Layout::new(5, 2), 10),
        "depth 3 does not divide 4 cut points"
    );
    // Each iteration takes 6 s and ends with a checkpoint, so 63 s cover 10 iterations plus 3 s.
    let (second, _) = policy.step(quiet(10), 63.0);
    assert_eq!((second.useful_s, second.samples), (63.0, 630.0));
    let (third, why) = policy.step(Interval { before: 10, added: 0, removed: 3 }, 60.0);
    assert!((third.redone_s - 3.0).abs() < 1e-9, "{third:?}");
    assert!((third.samples - (30.0 * 6.0 - 30.0)).abs() < 1e-9, "{third:?}");
    assert_eq!((third.migrating_s, third.layout), (30.0, Layout::new(3, 2)));
    assert!(why.contains("3 preempted") && why.contains("3x2 after 30 s"), "{}", why);
    let (last, _) = policy.step(Interval { before: 7, added: 0, removed: 6 }, 60.0);
    assert_eq!((last.idle_s, last.layout), (60.0, Layout::IDLE));
}

#[test]
fn varuna_checkpoints_before_scaling_up() {
    let mut policy = varuna();
    policy.step(arrivals(4), 61.0);
    let (grown, _) = policy.step(Interval { before: 4, added: 4, removed: 0 }, 60.0);
    assert_eq!((grown.redone_s, grown.migrating_s, grown.layout), (0.0, 30.0, Layout::new(4, 2)));
    let (odd, _) = policy.step(Interval { before: 8, added: 1, removed: 0 }, 60.0);
    assert_eq!(
        (odd.migrating_s, odd.useful_s),
        (0.0, 60.0),
        "a ninth machine does not allow a faster layout"
    );
}

#[test]
fn unfinished_checkpoint_protects_nothing() {
    let rules = VarunaRules { checkpoint_copy_s: 100.0, restart_s: 0.0, ..VarunaRules::for_model(0.0, 0) };
    let mut policy = Varuna::new(&profile(), 10.0, rules).unwrap();
    policy.step(arrivals(10), 60.0); // The snapshot is taken after 10 s and is durable after 110 s.
    let (lost, _) = policy.step(Interval { before: 10, added: 0, removed: 2 }, 60.0);
    assert_eq!(lost.redone_s, 60.0);
    policy.step(quiet(8), 60.0); // The snapshot is durable after 12.5 s + 100 s, within the 120 s.
    let (lost, _) = policy.step(Interval { before: 8, added: 0, removed: 2 }, 60.0);
    assert!((lost.redone_s - 107.5).abs() < 1e-9, "the work after the snapshot is lost: {lost:?}");
}

#[test]
fn bamboo_survives_preemptions_with_deeper_pipelines() {
    let mut policy = Bamboo::new(&profile(), BATCH, BambooRules::default()).unwrap();
    let (first, _) = policy.step(arrivals(12), 60.0);
    assert_eq!(
        (first.idle_s, first.layout),
        (45.0, Layout::new(4, 3)),
        "1.5 x the minimum depth, after 45 s"
    );
    assert_eq!(first.migrating_s, 15.0);
    let (second, _) = policy.step(quiet(12), 60.0);
    assert!(
        (second.samples - 45.0 * 12.0 * 0.9 * 0.802).abs() < 1e-9,
        "15 s of rendezvous remained: {second:?}"
    );
    let (lost, _) = policy.step(Interval { before: 12, added: 0, removed: 1 }, 60.0);
    let iteration = BATCH / (12.0 * 0.9 * 0.802);
    assert!(
        (lost.migrating_s - 20.0).abs() < 1e-9 && (lost.redone_s - iteration / 4.0).abs() < 1e-9,
        "{lost:?}"
    );
    assert_eq!(lost.layout, Layout::new(3, 3));
    let (spare, _) = policy.step(Interval { before: 11, added: 0, removed: 1 }, 60.0);
    assert!(
        (spare.migrating_s - 20.0 * 9.0 / 11.0).abs() < 1e-9,
        "the victim was a spare with probability 2/11: {spare:?}"
    );
    let shallow: Vec<_> = profile().into_iter().filter(|(layout, _)| layout.stages == 2).collect();
    let mut policy = Bamboo::new(&shallow, BATCH, BambooRules::default()).unwrap();
    assert_eq!(policy.step(arrivals(12), 60.0).0.idle_s, 60.0, "no layout is deep enough for redundancy");
}

#[test]
fn oobleck_mixes_depths_to_use_all_machines() {
    let mut policy = oobleck();
    let (first, why) = policy.step(arrivals(7), 60.0);
    assert_eq!((first.machines, first.layout), (7, Layout::new(3, 2)), "2x2 + 1x3: {}", why);
    assert!((first.samples - 30.0 * 6.7).abs() < 1e-9, "{first:?}");
    let (lost, _) = policy.step(Interval { before: 7, added: 0, removed: 1 }, 60.0);
    assert!((lost.migrating_s - 5.0).abs() < 1e-9, "{lost:?}");
    assert!((lost.redone_s - 30.0 % (BATCH / 6.7)).abs() < 1e-9, "the iteration in progress: {lost:?}");
    let (grown, _) = policy.step(Interval { before: 6, added: 6, removed: 0 }, 60.0);
    assert_eq!((grown.migrating_s, grown.redone_s, grown.layout), (5.0, 0.0, Layout::new(6, 2)));
    let (stage_lost, _) = policy.step(Interval { before: 12, added: 0, removed: 11 }, 60.0);
    assert_eq!((stage_lost.idle_s, stage_lost.layout), (60.0, Layout::IDLE));
}

#[test]
fn oobleck_without_a_replica_rolls_back_to_a_checkpoint() {
    let mut policy = oobleck();
    policy.step(arrivals(3), 60.0); // One pipeline uses all three machines.
    let (lost, why) = policy.step(Interval { before: 3, added: 0, removed: 1 }, 60.0);
    // Some stage is lost with probability 1 - (2/3)^3, which loses all work. Otherwise only the iteration is
    // lost.
    let stage_lost = 1.0 - (2.0f64 / 3.0).powi(3);
    let in_iteration = 30.0 % (BATCH / 2.7);
    let expected = (1.0 - stage_lost) * in_iteration + stage_lost * 30.0;
    assert!((lost.redone_s - expected).abs() < 1e-9, "{lost:?}, {expected}");
    assert!((lost.migrating_s - (5.0 + stage_lost * 30.0)).abs() < 1e-9, "{lost:?}");
    assert!(why.contains("too few pipelines for a fault threshold of 1"), "{}", why);
}

#[test]
fn time_breakdown_sums_to_the_interval() {
    let mut rng = stream(11, "baselines", &[]);
    let mut policies = (varuna(), Bamboo::new(&profile(), BATCH, BambooRules::default()).unwrap(), oobleck());
    let (mut machines, mut samples) = (0u32, [0.0f64; 3]);
    for minute in 0..2000 {
        let added = if rng.below(3) == 0 { rng.below(5) as u32 } else { 0 };
        let removed = if rng.below(4) == 0 { (rng.below(6) as u32).min(machines + added) } else { 0 };
        let interval = Interval { before: machines, added, removed };
        machines = interval.after();
        let seconds = rng.unit() * 100.0;
        let breakdowns = [
            policies.0.step(interval, seconds).0,
            policies.1.step(interval, seconds).0,
            policies.2.step(interval, seconds).0,
        ];
        for (breakdown, total) in breakdowns.iter().zip(&mut samples) {
            let sum = breakdown.useful_s + breakdown.redone_s + breakdown.migrating_s + breakdown.idle_s;
            assert!((sum - seconds).abs() < 1e-6, "seed 11, minute {minute}: {breakdown:?}, {seconds} s");
            assert!(breakdown.machines <= machines, "seed 11, minute {minute}: {breakdown:?} of {machines}");
            assert!(breakdown.migrating_s >= 0.0 && breakdown.idle_s >= 0.0 && breakdown.redone_s >= 0.0);
            *total += breakdown.samples;
            assert!(*total > -1e-6, "seed 11, minute {minute}: more was lost than was trained");
        }
    }
    assert!(
        samples[2] > samples[0] && samples[2] > samples[1],
        "Oobleck should train the most samples: {samples:?}"
    );
}

#[test]
fn invalid_inputs_are_rejected() {
    let rules = VarunaRules::for_model(1e9, 48);
    let speed = |speed: f64| vec![(Layout::new(1, 2), speed)];
    assert!(Varuna::new(&[], BATCH, rules).is_err());
    for bad in [0.0, -1.0, f64::NAN, f64::INFINITY] {
        assert!(Varuna::new(&speed(bad), BATCH, rules).is_err());
        assert!(Varuna::new(&speed(1.0), bad, rules).is_err());
    }
    let twice = [speed(1.0), speed(2.0)].concat();
    assert!(Varuna::new(&twice, BATCH, rules).unwrap_err().to_string().contains("1x2 is given twice"));
    assert!(Varuna::new(&[(Layout::IDLE, 1.0)], BATCH, rules).is_err());
    assert!(Varuna::new(&speed(1.0), BATCH, VarunaRules { checkpoint_iterations: 0, ..rules }).is_err());
    assert!(
        Bamboo::new(&speed(1.0), BATCH, BambooRules { overhead: 1.0, ..BambooRules::default() }).is_err()
    );
    let rules = OobleckRules { copy_s: -1.0, ..OobleckRules::for_model(1e9, 6) };
    assert!(Oobleck::new(&speed(1.0), BATCH, rules).is_err());
}
