//! Tests that lane migration does not change the trained model, for several models and cluster backends.

use crate::common::TestDir;

const MODELS: [&str; 3] = [
    "mf --train synth:mf?n=6000&users=300&items=90",
    "lda --train synth:lda?docs=300&words=200&length=30 --set topics=8",
    "ds-softmax --train synth:softmax?n=900&columns=40&nonzeros=8&classes=24 --set solver=dual",
];

fn line(model: &str, more: &str) -> String {
    format!("train {model} --strategy rotation --lanes 12 --epochs 6 {more}")
}

fn model(dir: &TestDir, out: &str) -> Vec<u8> {
    std::fs::read(dir.path(out).join("model.safetensors")).unwrap()
}

#[test]
fn migration_from_a_simulated_straggler_preserves_the_model() {
    for name in MODELS {
        let dir = TestDir::new();
        let simulated = "--cluster sim:3 --slow 1:3 --compute-ns 100000";
        let moved = dir
            .run_line(&line(name, &format!("{simulated} --out moved --checkpoint-epochs 4")))
            .assert_exit(0);
        assert!(moved.err.contains("rebalanced lanes: worker 1 is 3.0 x slower and keeps "), "{moved}");
        let stayed =
            dir.run_line(&line(name, &format!("{simulated} --rehost off --out stayed"))).assert_exit(0);
        assert!(!stayed.err.contains("rebalanced"), "{stayed}");
        assert!(model(&dir, "moved") == model(&dir, "stayed"), "{name}");
        // Resume on a different number of workers from a checkpoint written after the migration.
        std::fs::remove_dir_all(dir.path("moved/checkpoints/epochs-000006")).unwrap();
        let resumed = dir.run_line(&line(name, "--workers 2 --out moved --resume")).assert_exit(0);
        assert!(resumed.err.contains("resuming after epoch 4"), "{resumed}");
        assert!(model(&dir, "moved") == model(&dir, "stayed"), "{name}");
    }
}

#[test]
fn lanes_migrate_between_processes() {
    let dir = TestDir::new();
    let name = MODELS[0].replace("n=6000", "n=120000");
    let processes = "--cluster processes --workers 3 --slow 0:100 --out processes";
    let moved = dir.run_line(&line(&name, processes)).assert_exit(0);
    assert!(moved.err.contains("rebalanced lanes: worker "), "{moved}");
    assert!(dir.text("processes/events.jsonl").contains("\"event\":\"rehosted\""), "{moved}");
    dir.run_line(&line(&name, "--out one")).assert_exit(0);
    assert!(model(&dir, "processes") == model(&dir, "one"));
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
        let moved = dir
            .run_line(&line(name, &format!("{simulated} --out moved --checkpoint-epochs 4")))
            .assert_exit(0);
        assert!(moved.err.contains("rebalanced lanes: worker 1 is 3.0 x slower and keeps "), "{moved}");
        let stayed =
            dir.run_line(&line(name, &format!("{simulated} --rehost off --out stayed"))).assert_exit(0);
        assert!(!stayed.err.contains("rebalanced"), "{stayed}");
        assert!(model(&dir, "moved") == model(&dir, "stayed"), "{name}");
        assert_eq!(metrics(&dir, "moved"), metrics(&dir, "stayed"), "{name}");
        assert!(scratch_files(&dir, "moved").is_empty(), "{name}");
    }
}

/// Returns the metrics of all evaluations.
fn metrics(dir: &TestDir, out: &str) -> Vec<String> {
    let events = dir.text(&format!("{out}/events.jsonl"));
    let metrics = |line: &str| Some(line.split_once("\"metrics\":{")?.1.split('}').next()?.to_string());
    events.lines().filter_map(metrics).collect()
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
    let more = "--cluster processes --workers 3 --slow 1:12";
    let free = dir.run_line(&line(name, &format!("{more} --out free"))).assert_exit(0);
    assert!(free.err.contains("rebalanced lanes: worker 1 is "), "{free}");
    let roomy = dir.run_line(&line(name, &format!("{more} --memory 1GB --out roomy"))).assert_exit(0);
    assert!(roomy.err.contains("rebalanced lanes: worker 1 is "), "{roomy}");
    let estimate = roomy.err.split("estimated memory per worker: ").nth(1).unwrap();
    let needed: f64 = estimate.split(' ').next().unwrap().parse().unwrap();
    // This budget fits a worker's current lanes but no additional lane.
    let budget = needed + 1.0;
    let tight = dir.run_line(&line(name, &format!("{more} --memory {budget}MB --out tight"))).assert_exit(0);
    assert!(!tight.err.contains("rebalanced"), "{tight}");
    let warnings = tight.err.matches("no other worker has room for enough of its lanes").count();
    assert_eq!(warnings, 1, "{tight}");
    let (roomy, tight) = (metrics(&dir, "roomy"), metrics(&dir, "tight"));
    assert!(roomy.len() > 6 && roomy == tight && roomy == metrics(&dir, "free"), "{roomy:?} and {tight:?}");
    assert!(model(&dir, "roomy") == model(&dir, "tight"));
    let events = dir.text("tight/events.jsonl");
    let ended = events.lines().find(|line| line.contains("\"ended\"")).unwrap();
    let ended: serde_json::Value = serde_json::from_str(ended).unwrap();
    let peaks = ended["outcome"]["peak_rss_mb_per_process"].as_array().unwrap();
    assert!(peaks.iter().all(|peak| peak.as_f64().unwrap() < budget), "{peaks:?} of {budget}");
}

#[test]
fn invalid_rehost_value_is_rejected() {
    let dir = TestDir::new();
    dir.run_line(&line(MODELS[0], "--rehost yes"))
        .assert_exit(2)
        .assert_error(&["'yes' for --rehost: expected auto or off"]);
}
