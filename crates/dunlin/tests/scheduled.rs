//! Tests of `scheduled` on a small lasso with correlated columns. Every policy must reach the optimum, with
//! identical results on any number of workers and every cluster backend, at any pipeline depth, and after a
//! resume.

use crate::common::lasso::optimum;
use crate::common::{Trained, clusters, run, simulate_run, train_on};
use dunlin::comm::{Cluster, Error, Fault, SimConfig, Time};
use dunlin::run::{CheckpointPolicy, Run, Stop, Until};
use dunlin_os::temp_dir::TempDir;

fn lasso(strategy: &str, workers: usize, lanes: usize, epochs: usize) -> Run {
    Run { eval_every: 5, ..run("tiny-lasso", strategy, workers, lanes, epochs) }
}

fn suboptimality(trained: &Trained, optimum: f64) -> f64 {
    trained.metric("train_objective") / optimum - 1.0
}

/// Returns the objective at each evaluation.
fn objectives(trained: &Trained) -> Vec<f64> {
    trained.metric_bits.chunks(3).map(|metrics| f64::from_bits(metrics[2])).collect()
}

#[test]
fn convergent_policies_reach_the_optimum() {
    let optimum = optimum();
    for strategy in [
        "scheduled",
        "scheduled:dependency,want=16,eta=1",
        "scheduled:dependency,want=8,shards=3",
        "scheduled:dependency,want=8,depth=2",
        "scheduled:dependency,want=6,depth=4,shards=2",
        "scheduled:workingset,want=8",
        "scheduled:workingset,want=8,depth=2,shards=2",
        "scheduled:roundrobin,want=8,theta=0.2",
        "scheduled:random,want=8,theta=0.3",
        "scheduled:roundrobin,want=1",
        "scheduled:random,want=1",
        "scheduled:priority,want=1",
    ] {
        let target: Until = format!("train_objective<={}", optimum * (1.0 + 1e-9)).parse().unwrap();
        let stop = Stop { epochs: 20_000, until: Some(target), seconds: None };
        let run = Run { stop, eval_every: 50, ..lasso(strategy, 1, 3, 0) };
        let trained = train_on(&Cluster::Threads(1), &run).unwrap();
        let suboptimality = suboptimality(&trained, optimum);
        assert!(suboptimality <= 2e-9, "{strategy}: {suboptimality:e} above the optimum");
        assert!(trained.metric("residual_error") < 1e-6, "{strategy}: the residuals must be up to date");
        assert_eq!(trained.metric("seen"), 240.0, "{strategy}: the writes of begin must be summed");
    }
}

/// Parallel updates descend if the variables are nearly independent, and overshoot otherwise.
#[test]
fn unchecked_updates_of_many_correlated_variables_diverge_and_checked_ones_descend() {
    for strategy in ["scheduled:all", "scheduled:random,want=45"] {
        let outcome = train_on(&Cluster::Threads(1), &lasso(strategy, 1, 2, 100));
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains("diverged") && error.contains("want="), "{strategy}: {error}");
        assert!(error.contains("scheduled:dependency"), "{strategy}: {error}");
    }
    for seed in 0..5 {
        for strategy in [
            "scheduled:dependency,want=45",
            "scheduled:dependency,want=45,theta=0.99",
            "scheduled:workingset",
        ] {
            let run = Run { seed, eval_every: 1, ..lasso(strategy, 1, 2, 40) };
            let objectives = objectives(&train_on(&Cluster::Threads(1), &run).unwrap());
            let has_increase = objectives.windows(2).any(|pair| pair[1] > pair[0] * (1.0 + 1e-12));
            assert!(!has_increase, "seed {seed}, {strategy}: {objectives:?}");
        }
    }
}

#[test]
fn one_lane_updates_sequentially_and_always_converges() {
    let optimum = optimum();
    for strategy in ["scheduled", "scheduled:all", "scheduled:random,want=45", "scheduled:priority,depth=3"] {
        for (name, cluster) in clusters(1) {
            let trained = train_on(&cluster, &lasso(strategy, 1, 1, 250)).unwrap();
            let suboptimality = suboptimality(&trained, optimum);
            assert!(suboptimality < 1e-9, "{strategy}, {name}: {suboptimality:e} above the optimum");
        }
    }
}

#[test]
fn six_lanes_are_identical_on_every_cluster() {
    for strategy in [
        "scheduled",
        "scheduled:dependency,want=6,depth=3,shards=2",
        "scheduled:workingset,depth=2",
        "scheduled:random,want=4",
    ] {
        let mut first: Option<Trained> = None;
        for workers in 1..=3 {
            for (name, cluster) in clusters(workers) {
                let trained = train_on(&cluster, &lasso(strategy, workers, 6, 20)).unwrap();
                let first = first.get_or_insert(trained.clone());
                let context = format!("{strategy} on {workers} workers, {name}");
                assert_eq!(trained.hash, first.hash, "{context}: tables differ");
                assert_eq!(trained.metric_bits, first.metric_bits, "{context}: metrics differ");
            }
        }
    }
}

/// With this many ranks, the all-reduce no longer exchanges small arrays directly between all ranks.
#[test]
fn many_ranks_match_one_rank() {
    let lanes = 12; // one per block
    let one = train_on(&clusters(1)[1].1, &lasso("scheduled:dependency,want=8", 1, lanes, 4)).unwrap();
    let many =
        train_on(&clusters(lanes)[1].1, &lasso("scheduled:dependency,want=8", lanes, lanes, 4)).unwrap();
    assert_eq!((one.hash, one.metric_bits), (many.hash, many.metric_bits));
}

#[test]
fn resumed_run_is_identical() {
    for strategy in [
        "scheduled",
        "scheduled:dependency,want=6,depth=3,shards=2",
        "scheduled:workingset,want=8",
        "scheduled:roundrobin,want=7,theta=0.2,shards=2",
        "scheduled:random,want=4",
    ] {
        for epochs in [1, 2, 9] {
            let out = TempDir::new("scheduled").unwrap();
            let checkpoint = CheckpointPolicy { epochs: 1, seconds: None };
            let first = Run { out: Some(out.path().into()), checkpoint, ..lasso(strategy, 2, 4, epochs) };
            train_on(&Cluster::Threads(2), &first).unwrap();
            let second =
                Run { resume: true, workers: 3, stop: lasso(strategy, 3, 4, 20).stop, ..first.clone() };
            let resumed = train_on(&Cluster::Threads(3), &second).unwrap();
            let uninterrupted = train_on(&Cluster::Threads(1), &lasso(strategy, 1, 4, 20)).unwrap();
            assert_eq!(
                resumed.hash, uninterrupted.hash,
                "{strategy}, {epochs} epochs: the resumed run differs"
            );
            let other = Run { strategy: "scheduled:random,want=3".parse().unwrap(), ..second };
            let error = train_on(&Cluster::Threads(3), &other).unwrap_err().to_string();
            assert!(error.contains("was written with --strategy scheduled"), "{error}");
        }
    }
}

#[test]
fn unsupported_configurations_are_rejected() {
    let error_of = |run: &Run| train_on(&Cluster::Threads(1), run).unwrap_err().to_string();
    assert!(
        error_of(&run("tiny-mf", "scheduled", 1, 2, 1)).contains("cannot be trained variable by variable")
    );
    assert!(
        error_of(&lasso("scheduled:priority,depth=2,shards=40", 1, 2, 1)).contains("90 variables, 40 shards")
    );
    let clocks = Run { clocks_per_epoch: Some(3), ..lasso("scheduled", 1, 2, 1) };
    assert!(error_of(&clocks).contains("use want="), "{}", error_of(&clocks));
    let servers = Run { servers: 1, ..lasso("scheduled", 1, 2, 1) };
    assert!(error_of(&servers).contains("nothing to serve"));
}

/// Under broken connections, delayed or resent frames and crashes, the run must give the correct result or
/// name the failed rank.
#[test]
fn faults_preserve_the_result_or_name_the_failed_rank() {
    let (mut succeeded, mut failed, mut resent) = (0, 0, 0);
    for strategy in [
        "scheduled:dependency,want=8",
        "scheduled:dependency,want=6,depth=3",
        "scheduled:random,want=4,depth=2",
    ] {
        let run = Run { compute_ns: 5_000.0, eval_every: 2, ..lasso(strategy, 3, 5, 6) };
        let expected = simulate_run(&SimConfig::new(3, 0), &run).0.unwrap()[0].hash;
        for seed in 0..80u64 {
            let faults = Fault::random(seed, 3, Time::from_seconds(0.06));
            let config = SimConfig { faults: faults.clone(), ..SimConfig::new(3, seed) };
            let (outcome, report) = simulate_run(&config, &run);
            let context = format!("{strategy}, seed {seed}, {faults:?}");
            resent += report.frames_resent;
            match outcome {
                Ok(results) => {
                    succeeded += 1;
                    assert_eq!(results[0].hash, expected, "{context}: the model differs");
                }
                Err(Error::Lost(failure)) => {
                    failed += 1;
                    let failed_ranks: Vec<usize> = report.fired.iter().filter_map(Fault::loses).collect();
                    assert!(failed_ranks.contains(&failure.rank), "{context}: {failure}");
                }
                Err(other) => panic!("{context}: {other}"),
            }
        }
    }
    assert!(
        succeeded > 40 && failed > 40 && resent > 5,
        "{succeeded} runs succeeded, {failed} failed, {resent} frames were resent"
    );
}

#[test]
fn in_the_simulator_the_same_seed_replays_the_same_bytes_and_depth_hides_latency() {
    let seconds = |strategy: &str| {
        let run = Run { compute_ns: 50_000.0, eval_every: 10, ..lasso(strategy, 4, 4, 10) };
        let train = |seed| {
            let config = SimConfig { record: true, ..SimConfig::new(4, seed) };
            let (results, report) = simulate_run(&config, &run);
            (results.unwrap()[0].seconds, report.transcript)
        };
        let (seconds, transcript) = train(7);
        assert!(transcript == train(7).1, "{strategy}: the same seed gave different transcripts");
        seconds
    };
    let [depth_one, depth_four] = ["scheduled:random,want=2", "scheduled:random,want=2,depth=4"].map(seconds);
    assert!(depth_four < 0.8 * depth_one, "{depth_one} s with depth 1, {depth_four} s with depth 4");
}
