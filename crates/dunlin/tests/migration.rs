//! Tests that lanes migrate from slow workers to fast ones without changing the result.

use crate::common::{TestJob, TinyMf, Trained, clusters, on_disk, ratings, run, train_on};
use dunlin::comm::Job;
use dunlin::comm::cluster::run_sim;
use dunlin::comm::link::sim::Network;
use dunlin::comm::{Cluster, Comm, Error, Fault, SimConfig, Time};
use dunlin::rng::cases;
use dunlin::run::event::Event;
use dunlin::run::{CheckpointPolicy, Run, Slow, Stop};
use dunlin::train::{Observer, train};
use dunlin_os::temp_dir::TempDir;
use std::path::Path;

/// Returns a run of four workers with six lanes each, in which the third worker is always slow.
fn straggler_run(strategy: &str, epochs: usize) -> Run {
    let slow = vec![Slow::Rank { rank: 2, factor: 2.0 }];
    Run { slow, compute_ns: 1e6, ..run("tiny-mf", strategy, 4, 24, epochs) }
}

fn train_sim(run: &Run, seed: u64) -> Trained {
    train_on(&Cluster::Sim(SimConfig::new(run.workers, seed)), run).unwrap()
}

#[test]
fn migration_from_a_straggler_gives_identical_results() {
    let with_straggler = straggler_run("rotation", 8);
    let migrated = train_sim(&with_straggler, 3);
    let baseline = train_sim(&Run { rehost: false, ..with_straggler.clone() }, 3);
    let [cuts] = &migrated.migrations[..] else {
        panic!("expected one migration, got {:?}", migrated.migrations)
    };
    assert!(cuts[3] - cuts[2] <= 4, "{cuts:?}");
    assert_eq!(baseline.migrations, Vec::<Vec<usize>>::new());
    assert_eq!((migrated.hash, &migrated.metric_bits), (baseline.hash, &baseline.metric_bits));
    assert!(
        migrated.seconds < 0.9 * baseline.seconds,
        "simulated seconds: {} and {}",
        migrated.seconds,
        baseline.seconds
    );
    let without_straggler = Run { slow: Vec::new(), ..with_straggler };
    assert_eq!(train_sim(&without_straggler, 3).migrations, Vec::<Vec<usize>>::new());
}

#[test]
fn lanes_migrate_between_threads_and_between_processes() {
    let baseline = train_sim(&Run { rehost: false, ..straggler_run("rotation", 8) }, 3);
    let straggler = Slow::Rank { rank: 2, factor: 200.0 };
    let real_time_run = Run { slow: vec![straggler], compute_ns: 1.0, ..straggler_run("rotation", 8) };
    for (name, cluster) in clusters(4).into_iter().filter(|(name, _)| *name != "sim") {
        let migrated = train_on(&cluster, &real_time_run).unwrap();
        assert_eq!((migrated.hash, &migrated.metric_bits), (baseline.hash, &baseline.metric_bits), "{name}");
        assert!(!migrated.migrations.is_empty(), "{name}");
    }
}

/// A memory limit that is never reached but keeps the data on disk.
const AMPLE_MEMORY: Option<u64> = Some(10_000_000_000);

#[test]
fn on_disk_lanes_migrate() {
    for model in ["tiny-mf", "tiny-partitioned"] {
        for strategy in ["rotation", "rotation:async"] {
            let base = Run { model: model.into(), ..straggler_run(strategy, 8) };
            let baseline = train_sim(&Run { rehost: false, ..base.clone() }, 3);
            for seed in 0..cases(1, 4) as u64 {
                let migrated = train_sim(&Run { memory: AMPLE_MEMORY, ..base.clone() }, seed);
                let context = format!("{model}, {strategy}, seed {seed}");
                let [cuts] = &migrated.migrations[..] else { panic!("{context}: {:?}", migrated.migrations) };
                assert!(cuts[3] - cuts[2] <= 4, "{context}: {cuts:?}");
                match strategy {
                    "rotation" => assert_eq!(migrated.metric_bits, baseline.metric_bits, "{context}"),
                    _ => assert_eq!(
                        migrated.order_independent_metrics(),
                        baseline.order_independent_metrics(),
                        "{context}"
                    ),
                }
                // A partitioned model has no hash, because it is only written to a file and this run has no
                // directory.
                assert!(
                    migrated.hash == baseline.hash || model == "tiny-partitioned" || strategy != "rotation",
                    "{context}"
                );
            }
        }
    }
}

#[test]
#[ignore = "takes half a minute; run by ./check long"]
fn on_disk_lanes_migrate_between_threads_and_between_processes() {
    let baseline = train_sim(&Run { rehost: false, ..straggler_run("rotation", 8) }, 3);
    let straggler = Slow::Rank { rank: 1, factor: 200.0 };
    let real_time_run =
        Run { slow: vec![straggler], compute_ns: 1.0, memory: AMPLE_MEMORY, ..straggler_run("rotation", 8) };
    for (name, cluster) in clusters(4).into_iter().filter(|(name, _)| *name != "sim") {
        let migrated = train_on(&cluster, &real_time_run).unwrap();
        assert_eq!((migrated.hash, &migrated.metric_bits), (baseline.hash, &baseline.metric_bits), "{name}");
        assert!(!migrated.migrations.is_empty(), "{name}");
    }
}

#[test]
fn insufficient_memory_prevents_migration_and_warns_once() {
    let baseline = train_sim(&Run { rehost: false, ..straggler_run("rotation", 12) }, 3);
    let low_memory = train_sim(&Run { memory: Some(1_000_000), ..straggler_run("rotation", 12) }, 3);
    assert_eq!(
        (low_memory.hash, &low_memory.metric_bits, low_memory.migrations.len()),
        (baseline.hash, &baseline.metric_bits, 0)
    );
    let [warning] = &low_memory.warnings[..] else {
        panic!("expected one warning, got {:?}", low_memory.warnings)
    };
    let message = "worker 2 is 2.0 x slower, but within --memory 1.0 MB no other worker has room for enough of \
         its lanes";
    assert!(warning.contains(message), "{warning}");
}

/// An observer that removes the scratch directory after the first epoch.
struct RemoveScratchDir<'a>(&'a Path);

impl Observer for RemoveScratchDir<'_> {
    fn event(&mut self, event: &Event) {
        if matches!(event, Event::Evaluated { epochs: 1, .. }) {
            std::fs::remove_dir(self.0).unwrap(); // its files are already unlinked
        }
    }
}

#[test]
fn unwritable_scratch_file_fails_the_run_with_its_path() {
    let temp_dir = TempDir::new("removed").unwrap();
    let dir = temp_dir.path();
    let run = Run { memory: AMPLE_MEMORY, ..straggler_run("rotation", 8) };
    let body = |comm: &mut Comm| {
        let source = on_disk(ratings(), Some(dir))?;
        Ok(train::<TinyMf>(&run, &source, comm, &mut RemoveScratchDir(dir)).map(drop)?)
    };
    let error = run_sim(&SimConfig::new(4, 3), body).0.unwrap_err().to_string();
    let message = format!("cannot create the scratch file {}", dir.join(".dunlin-blocks").display());
    assert!(error.contains(&message), "{error}");
}

#[test]
fn visit_log_with_migrations_replays_identically() {
    let dir = TempDir::new("order").unwrap();
    for seed in 0..6 {
        let order = dir.path().join(format!("{seed}.order"));
        let base = Run { seed, ..straggler_run("rotation:async", 8) };
        let migrated = train_sim(&Run { log_order: Some(order.clone()), ..base.clone() }, seed);
        assert!(!migrated.migrations.is_empty(), "seed {seed}");
        let replay = Run { workers: 1, replay: Some(order), slow: Vec::new(), ..base.clone() };
        let replayed = train_on(&Cluster::Threads(1), &replay).unwrap();
        assert_eq!(
            (replayed.hash, &replayed.metric_bits),
            (migrated.hash, &migrated.metric_bits),
            "seed {seed}"
        );
        let baseline = train_sim(&Run { rehost: false, ..base }, seed);
        assert_eq!(
            migrated.order_independent_metrics(),
            baseline.order_independent_metrics(),
            "seed {seed}: updates were lost or duplicated"
        );
    }
}

#[test]
fn run_resumes_after_a_migration() {
    let dir = TempDir::new("resume").unwrap();
    let uninterrupted = train_sim(&Run { rehost: false, ..straggler_run("rotation", 9) }, 3);
    for workers in [1, 3, 4] {
        let out = Some(dir.path().join(workers.to_string()));
        let checkpoint = CheckpointPolicy { epochs: 1, seconds: None };
        let first = train_sim(&Run { out: out.clone(), checkpoint, ..straggler_run("rotation", 5) }, 3);
        assert!(!first.migrations.is_empty());
        let stop = Stop { epochs: 9, ..Stop::default() };
        let second =
            Run { workers, out, resume: true, stop, slow: Vec::new(), ..straggler_run("rotation", 9) };
        assert_eq!(train_sim(&second, 3).hash, uninterrupted.hash, "{workers} workers");
    }
}

/// Under any fault during migration, the run must give identical results or an error that names the failed
/// rank.
#[test]
fn faults_preserve_lanes_or_name_the_failed_rank() {
    check_under_faults(&straggler_run("rotation", 6), cases(90, 150) as u64);
}

#[test]
fn faults_preserve_on_disk_lanes_or_name_the_failed_rank() {
    check_under_faults(&Run { memory: AMPLE_MEMORY, ..straggler_run("rotation", 6) }, cases(40, 60) as u64);
}

fn check_under_faults(base: &Run, seeds: u64) {
    // On this slow network, a migration takes as long as several epochs.
    let network = Network { bandwidth_bits_per_second: 2e5, ..Network::default() };
    let config = SimConfig { network, ..SimConfig::new(4, 3) };
    let expected = train_on(&Cluster::Sim(config), base).unwrap();
    assert!(!expected.migrations.is_empty());
    let (mut succeeded, mut failed, mut during_migration) = (0, 0, 0);
    for seed in 0..seeds {
        // Most faults occur in the epochs around the migration.
        let faults = Fault::random(seed, 4, Time::from_seconds(0.6 * expected.seconds));
        let config = SimConfig { faults: faults.clone(), network, ..SimConfig::new(4, 3) };
        let job = TestJob::new(base);
        let (outcome, report) = run_sim(&config, |comm: &mut Comm| job.body(comm));
        let context = format!("seed {seed}, {faults:?}");
        match outcome {
            Ok(results) => {
                succeeded += 1;
                assert_eq!(
                    (results[0].hash, &results[0].metric_bits),
                    (expected.hash, &expected.metric_bits),
                    "{context}"
                );
            }
            Err(Error::Lost(failure)) => {
                failed += 1;
                during_migration += usize::from(failure.to_string().contains("which was migrating"));
                let failed_ranks: Vec<usize> = report.fired.iter().filter_map(Fault::loses).collect();
                assert!(failed_ranks.contains(&failure.rank), "{context}: {failure}");
            }
            Err(other) => panic!("{context}: {other}"),
        }
    }
    let summary =
        format!("{succeeded} runs succeeded and {failed} failed, {during_migration} during a migration");
    assert!(succeeded > seeds / 5 && failed > seeds / 8 && during_migration > 1, "{summary}");
}
