//! Tests of runs that are stored in a mock object store.

use super::{MF, SLOW_FLAGS};
use crate::common::{ProcessOutput, RunningProcess, TIMEOUTS_VARIABLE, TestDir, addresses, assert_contains};
use dunlin_store::mock::{Fault, MockStore, SECRET};
use rustix::process::Signal;

/// A test directory, and a bucket whose run the commands refer to as `URL`.
struct Bucket {
    dir: TestDir,
    store: MockStore,
}

impl Bucket {
    fn new(scheme: &str) -> Bucket {
        Bucket { dir: TestDir::new(), store: MockStore::start(scheme) }
    }

    fn start(&self, line: &str) -> RunningProcess {
        let (line, variables) = (line.replace("URL", &self.store.url("run")), self.store.environment());
        let variables: Vec<_> = variables.iter().map(|(name, value)| (&**name, &**value)).collect();
        self.dir.start_with_env(&line.split_whitespace().collect::<Vec<_>>(), &variables)
    }

    fn run(&self, line: &str) -> ProcessOutput {
        self.start(line).wait()
    }

    fn keys(&self, suffix: &str) -> Vec<String> {
        self.store.state().objects.keys().filter(|key| key.ends_with(suffix)).cloned().collect()
    }

    /// Returns the contents of the only object whose key ends with `suffix`.
    fn object(&self, suffix: &str) -> Vec<u8> {
        let [key] = self.keys(suffix).try_into().unwrap();
        self.store.state().objects[&key].0.clone()
    }
}

#[test]
fn a_run_in_a_bucket_survives_faults_and_equals_a_local_run() {
    for (scheme, flags) in [
        ("s3", "--cluster processes"),
        ("gs", "--strategy rotation --memory 200MB"),
        ("az", "--strategy bsp --servers 1"),
    ] {
        let bucket = Bucket::new(scheme);
        let mf = MF.replace("--clocks-per-epoch 2 ", "");
        let train = format!("{mf} --workers 2 {flags} --checkpoint-epochs 1");
        bucket.run(&format!("{train} --epochs 5 --out local")).assert_exit(0);
        bucket.store.state().put_faults = [
            ("lane-0001", Fault::Status(503, "SlowDown")),
            ("lane-0001", Fault::Truncate),
            ("commits/", Fault::LoseResponse),
        ]
        .into();
        bucket.run(&format!("{train} --epochs 3 --out URL")).assert_exit(0);
        assert!(bucket.store.state().put_faults.is_empty());

        // Only rank 1 reads this file, and all ranks must fall back.
        let [_, newest] = bucket.keys("lane-0001.bin").try_into().unwrap();
        bucket.store.put(&newest, "damaged");
        bucket.store.state().requests.clear();
        let output =
            bucket.run(&format!("train --out URL --resume --epochs 5 --workers 2 {flags}")).assert_exit(0);
        assert_contains(&output.err, "resuming from an older checkpoint, taken after epoch 2");
        let requests = bucket.store.state().requests.clone();
        let downloads =
            requests.iter().filter(|request| request.method == "GET" && request.target.contains("lane"));
        assert_eq!(downloads.count(), 4, "two checkpoints, of which each rank reads one lane");
        assert!(
            bucket.object("model.safetensors") == bucket.dir.model("local"),
            "{scheme}: the models differ"
        );
        assert_eq!(bucket.keys("manifest.json").len(), 2);

        let data = "synth:mf?n=300&users=200&items=50";
        for command in
            [format!("predict URL {data}"), format!("eval URL {data}"), "recommend URL --all".into()]
        {
            let expected = bucket.run(&command.replace("URL", "local")).assert_exit(0);
            assert_eq!(bucket.run(&command).assert_exit(0).out, expected.out);
        }
        let report = bucket.run("show URL --json --html").assert_exit(0).json();
        assert_eq!((report["state"].as_str(), report["resumes"].as_u64()), (Some("ended"), Some(1)));
        assert!(
            !bucket.object("run/report.html").is_empty() && !bucket.dir.path(&format!("{scheme}:")).exists()
        );
        let objects = bucket.store.state().objects.clone();
        assert!(objects.values().all(|(bytes, _)| !String::from_utf8_lossy(bytes).contains(SECRET)));
    }
}

#[test]
fn an_unusable_bucket_is_reported_before_training() {
    let (bucket, train) = (Bucket::new("s3"), format!("{MF} --epochs 1 --out URL"));
    for (status, code, text) in
        [(403, "InvalidAccessKeyId", "AWS_ACCESS_KEY_ID"), (404, "NoSuchBucket", "does not exist")]
    {
        for flags in ["", "--resume"] {
            bucket.store.state().faults = [Fault::Status(status, code)].into();
            bucket.run(&format!("{train} {flags}")).assert_rejected(&[code, text]);
        }
    }
    bucket.store.state().ignores_conditions = true;
    bucket.run(&train).assert_rejected(&["--out", "ignores conditional writes"]);
    bucket.store.state().ignores_conditions = false;
    bucket.store.put("run/users.tsv", "mine");
    bucket.run(&train).assert_rejected(&["users.tsv would be overwritten"]);
    assert_eq!(bucket.keys(""), ["run/users.tsv"]);
    assert!(!bucket.run(&format!("{train}?sig={SECRET}")).assert_exit(2).err.contains(SECRET));

    bucket.store.state().objects.clear();
    bucket.store.put("run/election/commits/0000000001.json", "{}");
    let diverging = train.replace("rate=0.01", "rate=9 --set schedule=constant");
    bucket.run(&diverging).assert_exit(5);
    bucket.run(&train).assert_exit(0);
    assert_eq!(bucket.run("show URL --json").assert_exit(0).json()["resumes"], 0);
    bucket.run(&train).assert_rejected(&["already contains a run", "it has finished"]);
}

#[test]
fn only_the_same_job_takes_over_and_the_deposed_leader_stops() {
    let bucket = Bucket::new("s3");
    let mut old = bucket.start(&format!("{MF} {SLOW_FLAGS} --out URL --checkpoint-seconds 0"));
    old.wait_for_stderr("epoch    1 ");
    old.signal(Signal::STOP);
    bucket.run(&format!("{MF} --out URL")).assert_rejected(&["already contains a run"]);
    bucket.run(&format!("{MF} --out URL --resume --seed 9")).assert_rejected(&["--seed"]);
    assert_eq!(bucket.keys(".json").iter().filter(|key| key.starts_with("run/commits/")).count(), 2);

    let new = bucket.run(&format!("{MF} --out URL --resume --epochs 2")).assert_exit(0);
    assert_contains(&new.err, "has no checkpoint, so training restarts from scratch");
    let model = bucket.object("model.safetensors");
    old.signal(Signal::CONT);
    old.wait().assert_exit(2).assert_error(&["another leader", "has taken over"]);
    assert!(bucket.object("model.safetensors") == model);
    assert_eq!(bucket.run("show URL --json").assert_exit(0).json()["state"], "ended");
}

#[test]
fn a_finished_spot_job_notices_that_its_input_has_changed() {
    let bucket = Bucket::new("s3");
    let (input, out) = (bucket.store.url("ratings.tsv"), bucket.store.url("run"));
    let line = format!("spot run -n 1 -- train mf --train {input} --epochs 2 --out {out}");
    let mut variables = bucket.store.environment();
    variables.push(("DUNLIN_TEST_BASE_PORT".into(), addresses(1)[0].replace("127.0.0.1:", "")));
    variables.push((TIMEOUTS_VARIABLE.into(), "settle=0.3".into()));
    let variables: Vec<_> = variables.iter().map(|(name, value)| (&**name, &**value)).collect();
    let run = || bucket.dir.start_with_env(&line.split(' ').collect::<Vec<_>>(), &variables).wait();
    bucket.store.put("ratings.tsv", "1\t1\t5\n2\t2\t3\n");
    run().assert_exit(0);
    let late = run().assert_exit(0);
    assert!(late.err.contains("nothing to train") && !late.err.contains("has the result"), "{late}");
    bucket.store.put("ratings.tsv", "1\t1\t1\n2\t2\t3\n");
    assert_contains(&run().assert_exit(2).err, "the training data");
}
