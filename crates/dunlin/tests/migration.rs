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
use std::path::{Path, PathBuf};

/// Returns a run of four workers with six lanes each, in which the third worker is always slow.
fn slow(strategy: &str, epochs: usize) -> Run {
    let slow = vec![Slow::Rank { rank: 2, factor: 2.0 }];
    Run { slow, compute_ns: 1e6, ..run("tiny-mf", strategy, 4, 24, epochs) }
}

fn train_sim(run: &Run, seed: u64) -> Trained {
    train_on(&Cluster::Sim(SimConfig::new(run.workers, seed)), run).unwrap()
}

fn scratch(name: &str) -> PathBuf {
    let dir = std::env::temp_dir().join(format!("dunlin-rehost-{}-{name}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

/// Returns the metrics that do not depend on the order of visits.
fn ledger(trained: &Trained) -> Vec<&(String, f64)> {
    trained.metrics.iter().filter(|(name, _)| name != "train_objective").collect()
}

#[test]
fn migration_from_a_straggler_gives_identical_results() {
    let moving = slow("rotation", 8);
    let moved = train_sim(&moving, 3);
    let stayed = train_sim(&Run { rehost: false, ..moving.clone() }, 3);
    let [cuts] = &moved.rehosted[..] else { panic!("expected one migration, got {:?}", moved.rehosted) };
    assert!(cuts[3] - cuts[2] <= 4, "{cuts:?}");
    assert_eq!(stayed.rehosted, Vec::<Vec<usize>>::new());
    assert_eq!((moved.hash, &moved.losses), (stayed.hash, &stayed.losses));
    assert!(
        moved.seconds < 0.9 * stayed.seconds,
        "simulated seconds: {} and {}",
        moved.seconds,
        stayed.seconds
    );
    let even = Run { slow: Vec::new(), ..moving };
    assert_eq!(train_sim(&even, 3).rehosted, Vec::<Vec<usize>>::new());
}

#[test]
fn lanes_migrate_between_threads_and_between_processes() {
    let stayed = train_sim(&Run { rehost: false, ..slow("rotation", 8) }, 3);
    let straggler = Slow::Rank { rank: 2, factor: 200.0 };
    let real = Run { slow: vec![straggler], compute_ns: 1.0, ..slow("rotation", 8) };
    for (name, cluster) in clusters(4).into_iter().filter(|(name, _)| *name != "sim") {
        let moved = train_on(&cluster, &real).unwrap();
        assert_eq!((moved.hash, &moved.losses), (stayed.hash, &stayed.losses), "{name}");
        assert!(!moved.rehosted.is_empty(), "{name}");
    }
}

/// A memory limit that is never reached but keeps the data on disk.
const AMPLE_MEMORY: Option<u64> = Some(10_000_000_000);

#[test]
fn on_disk_lanes_migrate() {
    for model in ["tiny-mf", "tiny-spread"] {
        for strategy in ["rotation", "rotation:async"] {
            let here = Run { model: model.into(), ..slow(strategy, 8) };
            let stayed = train_sim(&Run { rehost: false, ..here.clone() }, 3);
            for seed in 0..cases(1, 4) as u64 {
                let moved = train_sim(&Run { memory: AMPLE_MEMORY, ..here.clone() }, seed);
                let context = format!("{model}, {strategy}, seed {seed}");
                let [cuts] = &moved.rehosted[..] else { panic!("{context}: {:?}", moved.rehosted) };
                assert!(cuts[3] - cuts[2] <= 4, "{context}: {cuts:?}");
                match strategy {
                    "rotation" => assert_eq!(moved.losses, stayed.losses, "{context}"),
                    _ => assert_eq!(ledger(&moved), ledger(&stayed), "{context}"),
                }
                // A partitioned model has no hash, because it is only written to a file and this run has no
                // directory.
                assert!(
                    moved.hash == stayed.hash || model == "tiny-spread" || strategy != "rotation",
                    "{context}"
                );
            }
        }
    }
}

#[test]
#[ignore = "takes half a minute; run by ./check long"]
fn on_disk_lanes_migrate_between_threads_and_between_processes() {
    let stayed = train_sim(&Run { rehost: false, ..slow("rotation", 8) }, 3);
    let straggler = Slow::Rank { rank: 1, factor: 200.0 };
    let real = Run { slow: vec![straggler], compute_ns: 1.0, memory: AMPLE_MEMORY, ..slow("rotation", 8) };
    for (name, cluster) in clusters(4).into_iter().filter(|(name, _)| *name != "sim") {
        let moved = train_on(&cluster, &real).unwrap();
        assert_eq!((moved.hash, &moved.losses), (stayed.hash, &stayed.losses), "{name}");
        assert!(!moved.rehosted.is_empty(), "{name}");
    }
}

#[test]
fn insufficient_memory_prevents_migration_and_warns_once() {
    let stayed = train_sim(&Run { rehost: false, ..slow("rotation", 12) }, 3);
    let tight = train_sim(&Run { memory: Some(1_000_000), ..slow("rotation", 12) }, 3);
    assert_eq!((tight.hash, &tight.losses, tight.rehosted.len()), (stayed.hash, &stayed.losses, 0));
    let [warning] = &tight.warnings[..] else { panic!("expected one warning, got {:?}", tight.warnings) };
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
    let dir = scratch("gone");
    let run = Run { memory: AMPLE_MEMORY, ..slow("rotation", 8) };
    let body = |comm: &mut Comm| {
        let source = on_disk(ratings(), Some(&dir))?;
        Ok(train::<TinyMf>(&run, &source, comm, &mut RemoveScratchDir(&dir)).map(drop)?)
    };
    let error = run_sim(&SimConfig::new(4, 3), body).0.unwrap_err().to_string();
    let message = format!("cannot create the scratch file {}", dir.join(".dunlin-blocks").display());
    assert!(error.contains(&message), "{error}");
}

#[test]
fn visit_log_with_migrations_replays_identically() {
    let dir = scratch("order");
    for seed in 0..6 {
        let order = dir.join(format!("{seed}.order"));
        let base = Run { seed, ..slow("rotation:async", 8) };
        let moved = train_sim(&Run { log_order: Some(order.clone()), ..base.clone() }, seed);
        assert!(!moved.rehosted.is_empty(), "seed {seed}");
        let replay = Run { workers: 1, replay: Some(order), slow: Vec::new(), ..base.clone() };
        let again = train_on(&Cluster::Threads(1), &replay).unwrap();
        assert_eq!((again.hash, &again.losses), (moved.hash, &moved.losses), "seed {seed}");
        let stayed = train_sim(&Run { rehost: false, ..base }, seed);
        assert_eq!(ledger(&moved), ledger(&stayed), "seed {seed}: updates were lost or duplicated");
    }
    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn run_resumes_after_a_migration() {
    let dir = scratch("resume");
    let uninterrupted = train_sim(&Run { rehost: false, ..slow("rotation", 9) }, 3);
    for workers in [1, 3, 4] {
        let out = Some(dir.join(workers.to_string()));
        let checkpoint = CheckpointPolicy { epochs: 1, seconds: None };
        let first = train_sim(&Run { out: out.clone(), checkpoint, ..slow("rotation", 5) }, 3);
        assert!(!first.rehosted.is_empty());
        let stop = Stop { epochs: 9, ..Stop::default() };
        let slow = slow("rotation", 9);
        let second = Run { workers, out, resume: true, stop, slow: Vec::new(), ..slow };
        assert_eq!(train_sim(&second, 3).hash, uninterrupted.hash, "{workers} workers");
    }
    std::fs::remove_dir_all(dir).unwrap();
}

/// Under any fault during migration, the run must give identical results or an error that names the failed
/// rank.
#[test]
fn faults_preserve_lanes_or_name_the_failed_rank() {
    under_faults(&slow("rotation", 6), cases(90, 150) as u64);
}

#[test]
fn faults_preserve_on_disk_lanes_or_name_the_failed_rank() {
    under_faults(&Run { memory: AMPLE_MEMORY, ..slow("rotation", 6) }, cases(40, 60) as u64);
}

fn under_faults(base: &Run, seeds: u64) {
    // On this slow network, a migration takes as long as several laps.
    let network = Network { bandwidth_bits_per_second: 2e5, ..Network::default() };
    let config = SimConfig { network, ..SimConfig::new(4, 3) };
    let expected = train_on(&Cluster::Sim(config), base).unwrap();
    assert!(!expected.rehosted.is_empty());
    let (mut succeeded, mut failed, mut moving) = (0, 0, 0);
    for seed in 0..seeds {
        // Most faults occur in the epochs around the migration.
        let faults = Fault::random(seed, 4, Time::from_seconds(0.6 * expected.seconds));
        let config = SimConfig { faults: faults.clone(), network, ..SimConfig::new(4, 3) };
        let job = TestJob::new(base);
        let (outcome, report) = run_sim(&config, |comm: &mut Comm| job.body(comm));
        let context = format!("seed {seed}, {faults:?}");
        match outcome {
            Ok(outs) => {
                succeeded += 1;
                assert_eq!((outs[0].hash, &outs[0].losses), (expected.hash, &expected.losses), "{context}");
            }
            Err(Error::Lost(failure)) => {
                failed += 1;
                moving += usize::from(failure.to_string().contains("which was migrating"));
                let failed_ranks: Vec<usize> = report.fired.iter().filter_map(Fault::loses).collect();
                assert!(failed_ranks.contains(&failure.rank), "{context}: {failure}");
            }
            Err(other) => panic!("{context}: {other}"),
        }
    }
    let summary = format!("{succeeded} runs succeeded and {failed} failed, {moving} during a migration");
    assert!(succeeded > seeds / 5 && failed > seeds / 8 && moving > 1, "{summary}");
}
