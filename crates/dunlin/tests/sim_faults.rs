//! Tests of training in the simulator with broken connections, delayed frames and crashed ranks. A run must
//! either give exactly the correct result or name the failed rank; it must never hang.

use crate::common::{TinyMf, hash, ratings, run, simulate_run};
use dunlin::algorithm::serial::Serial;
use dunlin::checkpoint;
use dunlin::comm::link::sim::Stragglers;
use dunlin::comm::{Error, Fault, SimConfig, Time};
use dunlin::rng::cases;
use dunlin::run::{CheckpointPolicy, Run};
use dunlin_os::temp_dir::TempDir;
use std::collections::BTreeMap;

/// The tested runs: the strategy, the model, and the staleness bound for the clock test.
const RUNS: [(&str, &str, i64); 7] = [
    ("bsp", "tiny-mf", 0),
    ("allreduce", "tiny-mf", 0),
    ("ssp:2", "clock-test", 2),
    ("essp:1", "clock-test", 1),
    ("asp", "clock-test", -1),
    ("rotation", "tiny-mf", 0),
    ("rotation:async", "tiny-mf", 0),
];

fn test_run(strategy: &str, model: &str, bound: i64) -> Run {
    let settings = match model {
        "clock-test" => serde_json::json!({"lanes": 4, "bound": bound, "exact": false}),
        _ => serde_json::json!({}),
    };
    let clocks = if model == "clock-test" { 6 } else { 2 };
    let clocks_per_epoch = (!strategy.starts_with("rotation")).then_some(clocks);
    Run { settings, clocks_per_epoch, eval_every: 2, compute_ns: 20_000.0, ..run(model, strategy, 3, 4, 4) }
}

#[test]
fn faults_preserve_the_result_or_name_the_failed_rank() {
    let mut serial = Serial::<TinyMf>::new(&Default::default(), ratings(), 4, 2, 11).unwrap();
    (0..4).for_each(|_| serial.epoch().unwrap());
    let expected = hash(&serial.params);
    let mut fired: BTreeMap<&str, usize> = BTreeMap::new();
    let (mut succeeded, mut failed, mut resent) = (0, 0, 0);
    for seed in 0..400u64 {
        let (strategy, model, bound) = RUNS[seed as usize % (RUNS.len() - 2)]; // rotation is tested separately
        let run = test_run(strategy, model, bound);
        let faults = Fault::random(seed, 3, Time::from_seconds(0.06));
        let config = SimConfig { faults: faults.clone(), ..SimConfig::new(3, seed) };
        let (outcome, report) = simulate_run(&config, &run);
        let context = format!("seed {seed}, {strategy}, {faults:?}");
        report.fired.iter().for_each(|fault| *fired.entry(fault.kind()).or_default() += 1);
        resent += report.frames_resent;
        match outcome {
            Ok(results) => {
                succeeded += 1;
                if model == "tiny-mf" {
                    assert_eq!(results[0].hash, expected, "{context}: the model differs");
                } else {
                    // Each lane has six blocks and six clocks per epoch, so it counts one per clock.
                    assert_eq!(
                        (results[0].metric("min_clock"), results[0].metric("max_clock")),
                        (24.0, 24.0),
                        "{context}: updates were lost or duplicated"
                    );
                }
            }
            Err(Error::Lost(failure)) => {
                failed += 1;
                let failed_ranks: Vec<usize> = report.fired.iter().filter_map(Fault::loses).collect();
                assert!(failed_ranks.contains(&failure.rank), "{context}: {failure}");
            }
            Err(other) => panic!("{context}: {other}"),
        }
    }
    assert!(succeeded > 100 && failed > 50, "{succeeded} runs succeeded, {failed} failed");
    assert!(Fault::KINDS.iter().all(|kind| fired.get(kind).is_some_and(|n| *n > 10)), "{fired:?}");
    assert!(resent > 10, "{resent} frames were resent");
}

/// Rotation has no shards and no global clock. Its row blocks can be delayed, resent, or lost with their
/// lane.
#[test]
fn rotation_faults_preserve_the_result_or_name_the_lost_row_block() {
    let mut fired: BTreeMap<&str, usize> = BTreeMap::new();
    let mut expected: BTreeMap<usize, u64> = BTreeMap::new();
    let (mut succeeded, mut failed, mut with_row_block, mut resent) = (0, 0, 0, 0);
    for seed in 0..400u64 {
        let lanes = 3 + seed as usize % 4;
        let run = Run { lanes, eval_every: 1 + seed as usize % 3, ..test_run("rotation", "tiny-mf", 0) };
        let expected = *expected
            .entry(lanes)
            .or_insert_with(|| simulate_run(&SimConfig::new(3, 0), &run).0.unwrap()[0].hash);
        let faults = Fault::random(seed, 3, Time::from_seconds(0.06));
        let stragglers = match seed % 3 {
            0 => Stragglers::None,
            1 => Stragglers::Fixed(vec![(seed as usize / 3 % 3, 8.0)]),
            _ => Stragglers::Random { probability: 0.2, factor: 10.0 },
        };
        let config = SimConfig { faults: faults.clone(), stragglers, ..SimConfig::new(3, seed) };
        let (outcome, report) = simulate_run(&config, &run);
        let context = format!("seed {seed}, {lanes} lanes, {faults:?}");
        report.fired.iter().for_each(|fault| *fired.entry(fault.kind()).or_default() += 1);
        resent += report.frames_resent;
        match outcome {
            Ok(results) => {
                succeeded += 1;
                assert_eq!(results[0].hash, expected, "{context}: the model differs");
            }
            Err(Error::Lost(failure)) => {
                failed += 1;
                with_row_block += usize::from(failure.to_string().contains(" with row block "));
                let failed_ranks: Vec<usize> = report.fired.iter().filter_map(Fault::loses).collect();
                assert!(failed_ranks.contains(&failure.rank), "{context}: {failure}");
            }
            Err(other) => panic!("{context}: {other}"),
        }
    }
    assert!(succeeded > 100 && failed > 50, "{succeeded} runs succeeded, {failed} failed");
    assert!(with_row_block > failed / 2, "{with_row_block} of {failed} failures name a row block");
    assert!(Fault::KINDS.iter().all(|kind| fired.get(kind).is_some_and(|n| *n > 10)), "{fired:?}");
    assert!(resent > 10, "{resent} frames were resent");
}

#[test]
fn the_same_seed_replays_the_same_bytes_through_the_whole_engine() {
    for (strategy, model, bound) in RUNS {
        let run = test_run(strategy, model, bound);
        let transcript = |seed| {
            let faults = vec![Fault::Reconnect { a: 0, b: 1, at: Time::from_seconds(0.01) }];
            let config = SimConfig { record: true, faults, ..SimConfig::new(3, seed) };
            let (outcome, report) = simulate_run(&config, &run);
            outcome.unwrap();
            report.transcript
        };
        let first = transcript(7);
        assert!(first.lines().count() > 50, "{strategy}: {} lines", first.lines().count());
        assert!(first == transcript(7), "{strategy}: the same seed gave different transcripts");
        assert!(first != transcript(8), "{strategy}: a different seed must change the order");
    }
}

/// Imitates elastic recovery: after each failure, the run restarts from its checkpoint on a different number
/// of workers. No update may be lost or applied twice.
#[test]
fn recovery_from_failures_gives_identical_results() {
    let mut expected: BTreeMap<&str, u64> = BTreeMap::new();
    let (mut restarts, mut from_checkpoints) = (0, 0);
    for seed in 0..cases(120, 10_000) as u64 {
        let strategy = ["bsp", "allreduce", "rotation"][seed as usize % 3];
        let baseline = Run { eval_every: 1, ..test_run(strategy, "tiny-mf", 0) };
        let expected = *expected
            .entry(strategy)
            .or_insert_with(|| simulate_run(&SimConfig::new(3, 0), &baseline).0.unwrap()[0].hash);
        let dir = TempDir::new("recovery").unwrap();
        let checkpoint = CheckpointPolicy { epochs: 1, seconds: None };
        let mut run = Run { out: Some(dir.path().into()), checkpoint, ..baseline };
        for attempt in 0.. {
            let workers = 2 + (seed as usize / 3 + attempt) % 3;
            let faults = match attempt {
                0..4 => Fault::random(7 * seed + attempt as u64, workers, Time::from_seconds(0.06)),
                _ => Vec::new(),
            };
            run = Run { workers, resume: attempt > 0, ..run };
            from_checkpoints += usize::from(attempt > 0 && checkpoint::last(dir.path()).is_some());
            let config = SimConfig { faults: faults.clone(), ..SimConfig::new(workers, seed) };
            match simulate_run(&config, &run).0 {
                Ok(results) => {
                    let context = format!("seed {seed}, {strategy}, attempt {}, {faults:?}", attempt + 1);
                    assert_eq!(results[0].hash, expected, "{context}: the model differs");
                    break;
                }
                Err(Error::Lost(_)) => restarts += 1,
                Err(other) => panic!("seed {seed}, {strategy}, {faults:?}: {other}"),
            }
        }
    }
    assert!(
        restarts > 20 && from_checkpoints > 10,
        "{restarts} restarts, {from_checkpoints} from checkpoints"
    );
}
