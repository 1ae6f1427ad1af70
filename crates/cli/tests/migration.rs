//! Tests that moving lanes (logical workers) between workers does not change the trained model, for several
//! models and cluster backends.

use crate::common::TestDir;

const MODELS: [&str; 3] = [
    "mf --train synth:mf?n=6000&users=300&items=90",
    "lda --train synth:lda?docs=300&words=200&length=30 --set topics=8",
    "ds-softmax --train synth:softmax?n=900&columns=40&nonzeros=8&classes=24",
];

fn command(model: &str, extra_flags: &str) -> String {
    format!("train {model} --strategy rotation --lanes 12 --epochs 6 {extra_flags}")
}

#[test]
fn migration_from_a_simulated_straggler_preserves_the_model() {
    for name in MODELS {
        let dir = TestDir::new();
        let simulated = "--cluster sim:3 --slow 1:3 --compute-ns 100000";
        let migrated = dir
            .run_line(&command(name, &format!("{simulated} --out migrated --checkpoint-epochs 4")))
            .assert_exit(0);
        assert!(migrated.err.contains("rebalanced lanes: worker 1 is 3.0 x slower and keeps "), "{migrated}");
        let unmigrated =
            dir.run_line(&command(name, &format!("{simulated} --rehost off --out fixed"))).assert_exit(0);
        assert!(!unmigrated.err.contains("rebalanced"), "{unmigrated}");
        assert!(dir.model("migrated") == dir.model("fixed"), "{name}");
        // Resume on a different number of workers from a checkpoint written after the migration.
        std::fs::remove_dir_all(dir.path("migrated/checkpoints/epochs-000006")).unwrap();
        let resumed = dir.run_line(&command(name, "--workers 2 --out migrated --resume")).assert_exit(0);
        assert!(resumed.err.contains("resuming after epoch 4"), "{resumed}");
        assert!(dir.model("migrated") == dir.model("fixed"), "{name}");
    }
}

#[test]
fn lanes_migrate_between_processes() {
    let dir = TestDir::new();
    let name = MODELS[0].replace("n=6000", "n=120000");
    let processes = "--cluster processes --workers 3 --slow 0:100 --out processes";
    let migrated = dir.run_line(&command(&name, processes)).assert_exit(0);
    assert!(migrated.err.contains("rebalanced lanes: worker "), "{migrated}");
    assert!(dir.text("processes/events.jsonl").contains("\"event\":\"rehosted\""), "{migrated}");
    dir.run_line(&command(&name, "--out one")).assert_exit(0);
    assert!(dir.model("processes") == dir.model("one"));
}

/// Covers ratings, documents and labeled rows, each with test data and stored on disk.
#[test]
fn migration_under_a_memory_limit_preserves_the_model() {
    let tests = [
        "--test synth:mf?n=600&users=300&items=90&part=test",
        "--test synth:lda?docs=30&words=200&length=30&part=test",
        "--test synth:softmax?n=90&columns=40&nonzeros=8&classes=24&part=test",
    ];
    for (name, test) in MODELS.into_iter().zip(tests) {
        let dir = TestDir::new();
        let simulated = format!("{test} --cluster sim:3 --slow 1:3 --compute-ns 100000 --memory 1GB");
        let migrated = dir
            .run_line(&command(name, &format!("{simulated} --out migrated --checkpoint-epochs 4")))
            .assert_exit(0);
        assert!(migrated.err.contains("rebalanced lanes: worker 1 is 3.0 x slower and keeps "), "{migrated}");
        let unmigrated =
            dir.run_line(&command(name, &format!("{simulated} --rehost off --out fixed"))).assert_exit(0);
        assert!(!unmigrated.err.contains("rebalanced"), "{unmigrated}");
        assert!(dir.model("migrated") == dir.model("fixed"), "{name}");
        assert_eq!(dir.logged_metrics("migrated"), dir.logged_metrics("fixed"), "{name}");
        assert!(scratch_files(&dir, "migrated").is_empty(), "{name}");
    }
}

fn scratch_files(dir: &TestDir, out: &str) -> Vec<String> {
    let names = std::fs::read_dir(dir.path(out)).unwrap().flatten();
    let names = names.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.filter(|name| name.starts_with('.')).collect()
}

/// The rows of a partitioned model migrate with their lanes, so the memory budget limits how many lanes a
/// worker can take.
#[test]
#[ignore = "takes a minute; run by ./check long"]
fn memory_budget_allows_or_prevents_migration() {
    let dir = TestDir::new();
    let name = "ds-softmax --train synth:softmax?n=1200&columns=14000&nonzeros=8&classes=240 --seed 3";
    let extra_flags = "--cluster processes --workers 3 --slow 1:12";
    let unlimited = dir.run_line(&command(name, &format!("{extra_flags} --out unlimited"))).assert_exit(0);
    assert!(unlimited.err.contains("rebalanced lanes: worker 1 is "), "{unlimited}");
    let large_budget = dir
        .run_line(&command(name, &format!("{extra_flags} --memory 1GB --out large_budget")))
        .assert_exit(0);
    assert!(large_budget.err.contains("rebalanced lanes: worker 1 is "), "{large_budget}");
    let estimate = large_budget.err.split("estimated memory per worker: ").nth(1).unwrap();
    let needed: f64 = estimate.split(' ').next().unwrap().parse().unwrap();
    // This budget fits a worker's current lanes but no additional lane.
    let budget = needed + 1.0;
    let small_budget = dir
        .run_line(&command(name, &format!("{extra_flags} --memory {budget}MB --out small_budget")))
        .assert_exit(0);
    assert!(!small_budget.err.contains("rebalanced"), "{small_budget}");
    let warnings = small_budget.err.matches("no other worker has room for enough of its lanes").count();
    assert_eq!(warnings, 1, "{small_budget}");
    let (large_budget, small_budget) =
        (dir.logged_metrics("large_budget"), dir.logged_metrics("small_budget"));
    assert!(
        large_budget.len() > 6
            && large_budget == small_budget
            && large_budget == dir.logged_metrics("unlimited"),
        "{large_budget:?} and {small_budget:?}"
    );
    assert!(dir.model("large_budget") == dir.model("small_budget"));
    // The executable's resident pages depend on the build, so a tiny model measures them in place of their estimate.
    let tiny = command(
        &name.replace("columns=14000", "columns=20"),
        &format!("{extra_flags} --memory 1GB --out tiny"),
    );
    dir.run_line(&tiny).assert_exit(0);
    let program: f64 =
        estimate.split("program and names ").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap();
    let peaks = |run: &str| -> Vec<f64> {
        let events = dir.text(&format!("{run}/events.jsonl"));
        let ended = events.lines().find(|line| line.contains("\"ended\"")).unwrap();
        let ended: serde_json::Value = serde_json::from_str(ended).unwrap();
        serde_json::from_value(ended["outcome"]["peak_rss_mb_per_process"].clone()).unwrap()
    };
    let (peaks, baselines) = (peaks("small_budget"), peaks("tiny"));
    let fits = peaks.iter().zip(&baselines).all(|(peak, baseline)| peak - baseline < budget - program);
    assert!(fits, "{peaks:?} with the baselines {baselines:?}, of {budget}");
}

#[test]
fn invalid_rehost_value_is_rejected() {
    let dir = TestDir::new();
    dir.run_line(&command(MODELS[0], "--rehost yes"))
        .assert_exit(2)
        .assert_error(&["'yes' for --rehost: expected auto or off"]);
}
