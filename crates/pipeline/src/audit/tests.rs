//! Tests that an audit verifies a ledger's samples and accounts for all machine time.

use super::*;
use crate::sampler;
use dunlin_rng::{Stream, stream};

/// A builder of test ledgers.
struct LedgerBuilder {
    at: f64,
    lines: Vec<Line>,
    samples: u32,
    batch: u32,
    seed: Option<u64>,
}

impl LedgerBuilder {
    fn new(samples: u32, batch: u32, seed: Option<u64>) -> LedgerBuilder {
        LedgerBuilder { at: 1e9, lines: Vec::new(), samples, batch, seed }
    }

    fn write(&mut self, event: Event) {
        self.lines.push(Line { at: self.at, event });
    }

    fn start(&mut self, step: u64) {
        let (samples, batch, seed) = (self.samples, self.batch, self.seed);
        let version = "1".into();
        self.write(Event::Begun {
            version,
            samples,
            batch,
            lanes: 1,
            steps: 100,
            seed,
            layers: 4,
            step,
            run: 0,
        });
    }

    fn join(&mut self, worker: u64) {
        self.write(Event::Came { worker, host: format!("host-{worker}"), zone: None, stays: false });
    }

    fn fail(&mut self, worker: u64) {
        self.write(Event::Gone { worker, handed_over: false, why: "preempted".into() });
    }

    fn layout(&mut self, step: u64, workers: &[u64], repeated_seconds: f64, paused_seconds: f64) {
        self.write(Event::Layout {
            view: 0,
            step,
            pipelines: workers.len() as u32,
            stages: 1,
            workers: workers.to_vec(),
            why: "because".into(),
            kept_lanes: 0,
            kept_seconds: 0.0,
            repeated_seconds,
            paused_seconds,
            moved_bytes: 0,
        });
    }

    fn step(&mut self, step: u64, seconds: f64) {
        self.at += seconds;
        let (samples, batch, seed) = (self.samples, self.batch, self.seed);
        let spec = TrainingSpec { samples, batch, lanes: 1, steps: 100, seed, layers: 4, data: 0 };
        let order = sampler::epoch(seed, step / spec.steps_per_epoch(), samples);
        let positions = spec.positions(step);
        let indices = &order[positions.start as usize..positions.end as usize];
        let digest = format!("{:016x}", sampler::digest(indices));
        self.write(Event::Step { step, samples: indices.len() as u32, digest, loss: 1.0, seconds });
    }

    fn ended(&mut self, step: u64, reason: &str) {
        self.write(Event::Ended { step, reason: reason.into() });
    }

    fn audit(&self) -> Audit {
        Audit::of(&self.lines)
    }
}

fn assert_close(found: MachineSeconds, expected: [f64; 4]) {
    let is_near =
        found.to_array().iter().zip(expected).all(|(found, expected)| (found - expected).abs() < 1e-4);
    assert!(is_near, "{found:?}, expected {expected:?}");
}

/// Builds a run of two machines. One fails during a step, which the other repeats, while a third is idle.
fn run_with_a_failure() -> LedgerBuilder {
    let mut builder = LedgerBuilder::new(10, 4, Some(7));
    builder.start(0);
    builder.join(1);
    builder.join(2);
    builder.at += 3.0;
    builder.layout(0, &[1, 2], 0.0, 3.0);
    builder.step(0, 1.0);
    builder.step(1, 1.0);
    builder.join(3);
    builder.at += 0.5;
    builder.fail(2);
    builder.at += 2.0;
    builder.layout(2, &[1], 0.5, 2.0);
    builder.step(2, 2.0);
    builder.step(3, 2.0);
    builder
}

#[test]
fn all_machine_time_is_accounted_for_once() {
    let audit = run_with_a_failure().audit();
    assert_eq!(audit.proof, Verification::Holds { epochs: 1, samples_beyond: 4 });
    // The useful time is two steps on two machines plus two 2 s steps on one. Machine 3 waits for 6.5 s, and
    // machine 2 fails after 0.5 s of repeated work.
    assert_close(audit.seconds(), [8.0, 1.0, 8.0, 6.5]);
    assert_eq!(audit.machines[1].to, 5.5);
    std::assert_matches!(&audit.machines[1].end, End::Gone { why, .. } if why == "preempted");
    assert_eq!((audit.samples(), audit.ended), (14, None));
}

#[test]
fn salvaged_work_counts_as_useful() {
    let mut builder = run_with_a_failure();
    for line in &mut builder.lines {
        if let Event::Layout { step: 2, kept_seconds: salvaged_seconds, repeated_seconds, .. } =
            &mut line.event
        {
            (*salvaged_seconds, *repeated_seconds) = (0.25, 0.25);
        }
    }
    assert_close(builder.audit().seconds(), [8.5, 0.5, 8.0, 6.5]);
}

#[test]
fn rolled_back_steps_count_as_repeated() {
    let mut builder = run_with_a_failure();
    builder.layout(1, &[1], 0.0, 0.0);
    for step in 1..6 {
        builder.step(step, 1.0);
    }
    builder.ended(6, "steps");
    let audit = builder.audit();
    assert_eq!(audit.proof, Verification::Holds { epochs: 2, samples_beyond: 0 });
    // Step 0 stays committed; steps 1 to 3 are rolled back.
    assert_close(audit.seconds(), [7.0, 7.0, 8.0, 11.5]);
    assert_eq!(audit.ended.as_deref(), Some("steps"));
}

#[test]
fn rolled_back_steps_are_restored_from_surviving_workers() {
    let mut builder = run_with_a_failure();
    builder.start(1);
    builder.layout(1, &[1], 0.0, 0.0);
    builder.step(1, 1.0);
    builder.start(1);
    builder.layout(4, &[1, 3], 0.0, 0.0);
    builder.step(4, 1.0);
    assert_eq!(builder.audit().proof, Verification::Holds { epochs: 1, samples_beyond: 8 });
}

#[test]
fn a_new_leader_must_record_the_steps_that_its_predecessor_left_out() {
    let take_over = |recorded: std::ops::Range<u64>| {
        let mut builder = run_with_a_failure();
        builder.start(1);
        builder.join(1);
        builder.join(3);
        builder.at += 9.0;
        recorded.for_each(|step| builder.step(step, 0.0));
        builder.layout(6, &[1], 0.0, 0.0);
        builder.step(6, 1.0);
        builder.audit()
    };
    let complete = take_over(4..6);
    assert_eq!(complete.proof, Verification::Holds { epochs: 2, samples_beyond: 4 });
    assert_close(complete.seconds(), [9.0, 1.0, 17.0, 16.5]);
    for incomplete in [4..4, 4..5, 5..6] {
        std::assert_matches!(take_over(incomplete).proof, Verification::Broken(_));
    }
}

#[test]
fn first_verification_failure_is_described() {
    let failure = |change: fn(&mut Vec<Line>)| {
        let mut builder = run_with_a_failure();
        builder.ended(4, "steps");
        change(&mut builder.lines);
        match builder.audit().proof {
            Verification::Broken(failure) => failure.to_string(),
            verification => panic!("{verification:?}"),
        }
    };
    fn step(lines: &mut [Line], expected: u64) -> (&mut u64, &mut u32, &mut String) {
        let found = lines.iter_mut().find_map(|line| match &mut line.event {
            Event::Step { step, samples, digest, .. } if *step == expected => Some((step, samples, digest)),
            _ => None,
        });
        found.unwrap()
    }
    assert_eq!(
        failure(|lines| *step(lines, 1).0 = 2),
        "step 1: found step 2 instead, expected every step once, in order"
    );
    assert_eq!(failure(|lines| *step(lines, 2).1 = 4), "step 2: found 4 samples, expected 2");
    let other = failure(|lines| {
        let digest = step(lines, 0).2.clone();
        *step(lines, 1).2 = digest;
    });
    assert!(other.starts_with("step 1: found different samples (digest "), "{other}");
    assert!(other.contains("expected those at positions 4 to 7 of epoch 0 (digest "), "{other}");
    assert_eq!(
        failure(|lines| lines.retain(|line| !matches!(line.event, Event::Step { step: 3, .. }))),
        "step 3: found no line, expected one because the ledger reports 4 committed steps"
    );
    let without_settings = failure(|lines| lines.retain(|line| !matches!(line.event, Event::Begun { .. })));
    assert!(without_settings.contains("no line with the training settings"), "{without_settings}");
}

#[test]
fn machines_of_a_killed_run_stop_with_it() {
    let mut builder = run_with_a_failure();
    let killed = builder.at;
    builder.at += 86_400.0;
    builder.join(4);
    builder.start(4);
    builder.layout(4, &[4], 0.0, 0.0);
    builder.step(4, 1.0);
    let audit = builder.audit();
    assert_eq!(audit.parts.len(), 2, "{:?}", audit.parts);
    assert!((audit.running_seconds(f64::INFINITY) - (killed - 1e9 + 1.0)).abs() < 1e-4);
    assert_eq!(audit.machines[0].end, End::Stopped);
    assert_close(audit.seconds(), [9.0, 1.0, 8.0, 6.5]);
}

#[test]
fn a_failover_bills_only_the_surviving_machines() {
    let failover = |survivors: &[u64]| {
        let mut builder = run_with_a_failure();
        builder.at += 10.0;
        builder.start(4);
        survivors.iter().for_each(|worker| builder.join(*worker));
        builder.layout(4, &[1], 0.0, 0.0);
        builder.audit()
    };
    let audit = failover(&[1]);
    std::assert_matches!(audit.machines[2].end, End::Gone { handed_over: false, .. });
    assert_close(audit.seconds(), [8.0, 1.0, 18.0, 6.5]);
    let audit = failover(&[1, 3]);
    assert_eq!((audit.parts.len(), audit.machines.len(), &audit.machines[2].end), (1, 3, &End::There));
    assert_close(audit.seconds(), [8.0, 1.0, 18.0, 16.5]);
}

#[test]
fn waiting_for_machines_does_not_count_as_migration() {
    let mut builder = LedgerBuilder::new(10, 4, None);
    builder.start(0);
    builder.join(1);
    builder.layout(0, &[], 0.0, 0.0);
    builder.at += 100.0;
    builder.join(2);
    builder.at += 5.0;
    builder.layout(0, &[1, 2], 0.0, 105.0);
    assert_close(builder.audit().seconds(), [0.0, 0.0, 10.0, 100.0]);
}

#[test]
fn machines_are_billed_for_their_lifetime() {
    use dunlin_spot::{market::PriceSeries, profile::Dollars};
    let mut builder = LedgerBuilder::new(10, 4, None);
    let zones = [Some("a"), Some("b"), None];
    for (worker, zone) in (1..).zip(zones) {
        let (host, zone) = ("host".to_string(), zone.map(String::from));
        builder.write(Event::Came { worker, host, stays: zone.is_none(), zone });
    }
    builder.at += 3600.0;
    builder.fail(1);
    builder.at += 3600.0;
    builder.ended(0, "steps");
    let (audit, dollars) = (builder.audit(), Dollars { spot: 1.0, on_demand: 3.0 });
    assert_eq!(audit.bill(dollars, None).unwrap(), Bill { spot: 3.0, on_demand: 6.0 });
    let series = |text: &str| PriceSeries::read(text.as_bytes(), "prices").unwrap();
    let rows = "seconds,zone,dollars_per_hour\n0,a,2\n3600,a,9\n0,b,1\n3600,b,2\n";
    assert_eq!(audit.bill(dollars, Some(&series(rows))).unwrap(), Bill { spot: 5.0, on_demand: 6.0 });
    let error = audit.bill(dollars, Some(&series(&rows.replace(",b,", ",c,")))).unwrap_err().to_string();
    assert!(error.contains("zone b, which has no price; the price file covers a, c"), "{error}");
}

#[test]
fn baselines_are_replayed_on_the_same_trace() {
    use dunlin_spot::profile::Profile;
    let mut builder = LedgerBuilder::new(10, 4, None);
    builder.start(0);
    (1..=8).for_each(|worker| builder.join(worker));
    for minute in 0..60 {
        builder.write(Event::Seen { before: 8, added: 0, removed: 0 });
        builder.at += 60.0;
        if minute % 20 == 10 {
            builder.fail(minute / 20 + 1);
        }
    }
    builder.ended(0, "interrupted");
    let audit = builder.audit();
    assert_eq!(audit.interval_seconds, 60.0);
    let counts = audit.availability(audit.parts[0], 60_000).unwrap().counts();
    assert_eq!((counts[0], counts[30], counts[59]), (8, 7, 5));
    let profile = Profile::built_in("bert").unwrap();
    let bill = audit.bill(profile.dollars_per_hour, None).unwrap();
    let baselines = audit.baselines(&profile, &bill).unwrap();
    let [on_demand, checkpoints, no_forecast, ideal] = &baselines[..] else { panic!("{baselines:?}") };
    assert!((on_demand.dollars - 8.0 * profile.dollars_per_hour.on_demand).abs() < 0.01, "{baselines:?}");
    assert_eq!(ideal.dollars, bill.sum());
    assert!(0.0 < checkpoints.samples && checkpoints.samples < ideal.samples, "{baselines:?}");
    assert!(no_forecast.samples < ideal.samples && ideal.samples < on_demand.samples, "{baselines:?}");
}

/// Generates random failures, joins, rollbacks and leader changes. Also returns the expected step count and
/// machine-seconds.
fn random_history(random: &mut Stream) -> (LedgerBuilder, u64, f64) {
    let seed = (random.below(2) == 0).then(|| random.next());
    let mut builder = LedgerBuilder::new(1 + random.below(40) as u32, 1 + random.below(9) as u32, seed);
    let (mut workers, mut next, mut step, mut machine_seconds) = (vec![1u64], 2, 0u64, 0.0);
    builder.start(0);
    builder.join(1);
    builder.layout(0, &workers, 0.0, 0.0);
    for _ in 0..random.below(60) {
        let (seconds, before) = (random.unit() * 3.0, builder.at);
        match random.below(6) {
            0 => {
                builder.join(next);
                workers.push(next);
                next += 1;
            }
            1 if workers.len() > 1 => {
                builder.at += seconds;
                let failed = workers.remove(random.below(workers.len()));
                machine_seconds += builder.at - before;
                builder.fail(failed);
            }
            2 => {
                step -= random.below(step.min(3) as usize + 1) as u64;
                builder.at += seconds;
                if random.below(3) == 0 {
                    builder.start(step);
                    workers.iter().for_each(|worker| builder.join(*worker));
                }
                let roles = 1 + random.below(workers.len());
                builder.layout(step, &workers[..roles], seconds * random.unit(), seconds * random.unit());
            }
            _ => {
                builder.step(step, seconds);
                step += 1;
            }
        }
        machine_seconds += (builder.at - before) * workers.len() as f64;
    }
    (builder, step, machine_seconds)
}

#[test]
fn random_histories_verify_and_account_for_all_time() {
    for case in 0..dunlin_rng::cases(300, 10_000) as u64 {
        let mut random = stream(1, "ledgers", &[case]);
        let (mut builder, steps, machine_seconds) = random_history(&mut random);
        let audit = builder.audit();
        assert!(!matches!(audit.proof, Verification::Broken(_)), "case {case}: {}", audit.proof);
        assert_eq!(audit.steps.len() as u64, steps, "case {case}");
        let sum = audit.seconds().sum();
        assert!((sum - machine_seconds).abs() < 1e-3, "case {case}: {sum}, expected {machine_seconds}");
        // Any prefix of a ledger is the ledger of a run in progress.
        let prefix_length = random.below(builder.lines.len() + 1);
        let prefix = Audit::of(&builder.lines[..prefix_length]);
        assert!(
            !matches!(prefix.proof, Verification::Broken(_)),
            "case {case}, {prefix_length} lines: {}",
            prefix.proof
        );
        // Removing any committed step except the last must fail verification.
        let Some(removed) = audit.steps.len().checked_sub(2).map(|max| random.below(max + 1) as u64) else {
            continue;
        };
        let is_removed = |line: &Line| matches!(line.event, Event::Step { step, .. } if step == removed);
        builder.lines.retain(|line| !is_removed(line));
        assert!(
            matches!(builder.audit().proof, Verification::Broken(_)),
            "case {case}: without step {removed}"
        );
    }
}

#[test]
fn survivors_of_a_failover_are_counted_once_and_without_a_gap() {
    let mut ledger = LedgerBuilder::new(8, 4, None);
    (1..=4).for_each(|worker| ledger.join(worker));
    ledger.at += 100.0;
    ledger.fail(1);
    ledger.write(Event::Ended { step: 0, reason: crate::ledger::LEADER_FAILED.into() });
    ledger.at += 5.0;
    [3, 2, 5].into_iter().for_each(|worker| ledger.join(worker));
    ledger.at += 20.0;
    ledger.write(Event::Ended { step: 0, reason: "epochs".into() });
    let audit = Audit::of(&ledger.lines);
    let lifetimes: Vec<_> = audit.machines.iter().map(|machine| (machine.from, machine.to)).collect();
    assert_eq!(lifetimes, [(0.0, 100.0), (0.0, 125.0), (0.0, 125.0), (0.0, 100.0), (105.0, 125.0)]);
    assert_eq!(audit.parts, [ActivePeriod { from: 0.0, to: 125.0 }]);
}
