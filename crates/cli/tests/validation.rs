//! Tests of validation splits, early stopping and the best model, including after a resume or a worker
//! failure.

use crate::common::retry::{missed_if, retry_if_missed};
use crate::common::{ProcessOutput, TestDir};
use serde_json::Value;

/// The command of a run that overfits, so that the validation error falls and then rises.
const MF: &str =
    "train mf --train sample:ratings --set rank=32 --set regularisation=0 --lanes 4 --validation 0.2";

/// Returns the results that do not depend on timing or placement, and the saved model. The results are an
/// array of the stop reason, the epochs, the best evaluation, the metrics and the validation fraction.
fn outcome_and_model(dir: &TestDir, out: &str, output: &ProcessOutput) -> (Value, Vec<u8>) {
    let object = output.json();
    let parts = ["reason", "epochs", "kept", "metrics", "validation"].map(|key| object[key].clone());
    (parts.to_vec().into(), dir.model(out))
}

#[test]
fn a_split_is_the_same_on_any_number_of_workers_in_memory_and_on_disk() {
    let dir = TestDir::new();
    let softmax = "train softmax --train sample:digits --test sample:digits-test --set solver=dual --lanes 4 --validation 0.1";
    let documents = "train lda --train sample:documents --test sample:documents-test --set topics=8 --lanes 4 --validation 0.1";
    let ratings = format!("{MF} --test sample:ratings-test");
    for (name, line) in [("softmax", softmax), ("lda", documents), ("mf", &ratings)] {
        let run = |suffix: &str, extra_flags: &str| {
            let out = format!("{name}-{suffix}");
            outcome_and_model(
                &dir,
                &out,
                &dir.run_line(&format!("{line} --epochs 3 --json --out {out} {extra_flags}")).assert_exit(0),
            )
        };
        let reference = run("one", "--workers 1");
        assert!(reference == run("four", "--workers 4 --cluster processes"), "{name}: {}", reference.0);
        let metrics = reference.0[3].as_object().unwrap();
        let has_metric = |data: &str| metrics.keys().any(|metric| metric.starts_with(data));
        assert!(
            has_metric("validation_") && (has_metric("test_") || has_metric("heldout_")),
            "{name}: {metrics:?}"
        );
        assert_eq!(reference.0[0], run("disk", "--workers 2 --memory 1GB").0[0], "{name}");
        assert!(reference.0[3] == run("disk-again", "--workers 2 --memory 1GB").0[3], "{name}: on disk");
        let metadata: Value = serde_json::from_str(&dir.text(&format!("{name}-one/run.json"))).unwrap();
        assert_eq!(metadata["validation"], reference.0[4]);
    }
    // Evaluating the saved model reproduces the test metrics from training.
    let reported = outcome_and_model(
        &dir,
        "mf-one",
        &dir.run_line(&format!("{ratings} --epochs 3 --json --out again")).assert_exit(0),
    )
    .0;
    let evaluated = dir.run_line("eval mf-one sample:ratings-test --json").assert_exit(0).json();
    let [reported, evaluated] =
        [&reported[3], &evaluated["metrics"]].map(|metrics| metrics["test_rmse"].as_f64().unwrap());
    assert!((reported / evaluated - 1.0).abs() < 1e-6, "{reported}, {evaluated}");
}

/// A run that stops at or after its best epoch and is resumed must end at the same epoch, with the same best
/// model, as an uninterrupted run.
#[test]
fn early_stopping_state_survives_a_resume() {
    let dir = TestDir::new();
    let line = format!("{MF} --patience 3 --json");
    let output = dir.run_line(&format!("{line} --epochs 200 --out reference")).assert_exit(0);
    let uninterrupted = outcome_and_model(&dir, "reference", &output);
    let (best_epoch, last_epoch) =
        (uninterrupted.0[2]["epochs"].as_u64().unwrap(), uninterrupted.0[1].as_u64().unwrap());
    assert_eq!((uninterrupted.0[0].as_str(), last_epoch), (Some("patience"), best_epoch + 3), "{output}");
    // The first policy checkpoints after the evaluation, and the second before it.
    for (index, policy) in ["--checkpoint-epochs 1", "--checkpoint-seconds 0.000001"].iter().enumerate() {
        for stop in [best_epoch, best_epoch + 1] {
            let out = format!("part-{index}-{stop}");
            dir.run_line(&format!("{line} {policy} --epochs {stop} --out {out}")).assert_exit(0);
            let resume =
                format!("train --out {out} --resume --epochs 200 --workers 2 --cluster processes --json");
            let output = dir.run_line(&resume).assert_exit(0);
            assert!(
                outcome_and_model(&dir, &out, &output) == uninterrupted,
                "{policy}, {stop}: {}\n{output}",
                uninterrupted.0
            );
            // Resuming again changes nothing, whereas a higher patience trains longer.
            let resumed_again = dir.run_line(&resume).assert_exit(0);
            assert!(outcome_and_model(&dir, &out, &resumed_again) == uninterrupted, "{resumed_again}");
            let longer = dir.run_line(&format!("{resume} --patience 5")).assert_exit(0).json();
            assert_eq!(
                (&longer["epochs"], &longer["kept"]),
                (&Value::from(best_epoch + 5), &uninterrupted.0[2])
            );
        }
    }
    let shown = dir.run_line("show reference").assert_exit(0);
    assert!(shown.out.contains("ended by --patience 3"), "{shown}");
    assert!(shown.out.contains(&format!("from epoch {best_epoch}, the best by validation_rmse")), "{shown}");
}

/// Returns the outcome of the command `line`.
fn outcome(dir: &TestDir, line: &str) -> Value {
    dir.run_line(&format!("{line} --json")).assert_exit(0).json()
}

#[test]
fn a_stop_before_the_first_epoch_reports_the_initial_model_and_resumes() {
    let (dir, mut rng) = (TestDir::new(), dunlin::rng::stream(1, "rows", &[]));
    let row = |row: usize| {
        let entries = (0..30).map(|group| format!(" {}:1", 1 + 400 * group + rng.below(400)));
        format!("{}{}\n", row % 3, entries.collect::<String>())
    };
    dir.write("rows.svm", (0..4000).map(row).collect::<String>());
    for model in ["kmeans", "nmf"] {
        let train = format!("train {model} --train rows.svm --lanes 2 --epochs 3 --checkpoint-epochs 1");
        let stopped = outcome(&dir, &format!("{train} --seconds 1e-9 --out {model}"));
        assert_eq!((stopped["reason"].as_str(), stopped["epochs"].as_u64()), (Some("seconds"), Some(0)));
        let unsharded =
            outcome(&dir, &format!("{train} --seconds 1e-9 --set shard_features=false --out {model}-u"));
        let [found, expected] =
            [stopped, unsharded].map(|run| run["metrics"]["train_objective"].as_f64().unwrap());
        assert!(expected > 1.0 && (found - expected).abs() < 1e-6 * expected, "{model}: {found}, {expected}");
        outcome(&dir, &format!("train --resume --seconds 1000 --out {model}"));
        outcome(&dir, &format!("{train} --out {model}-whole"));
        assert!(dir.model(model) == dir.model(&format!("{model}-whole")), "{model}");
    }
    let lasso = outcome(&dir, "train lasso --train rows.svm --epochs 0");
    assert_eq!(lasso["metrics"]["cv_rmse"], lasso["metrics"]["train_rmse"]);
}

#[test]
fn the_evaluation_at_a_stop_does_not_affect_the_resumed_run() {
    let dir = TestDir::new();
    // The initial factors are the smallest, so no later epoch has a lower test error on unrelated ratings.
    let ratings = |factor: usize| {
        (0..2000).map(move |row| format!("{},{},{}\n", row % 50, row / 50, 1 + row * row * factor % 101 % 5))
    };
    dir.write("train.csv", ratings(7).collect::<String>()).write("test.csv", ratings(11).collect::<String>());
    let train = "train mf --train train.csv --test test.csv --header no --epochs 20 --patience 2 --eval-every 4 --checkpoint-epochs 1";
    let whole = outcome(&dir, &format!("{train} --out whole"));
    let stopped = outcome(&dir, &format!("{train} --seconds 1e-9 --out resumed"));
    assert!(stopped["metrics"]["test_rmse"].as_f64() < whole["metrics"]["test_rmse"].as_f64());
    let resumed = outcome(&dir, "train --resume --seconds 1000 --out resumed");
    assert_eq!([&resumed["epochs"], &resumed["kept"]], [&whole["epochs"], &whole["kept"]]);
    assert!(dir.model("resumed") == dir.model("whole"));
}

#[test]
fn keeping_the_best_model_only_after_a_resume_is_a_warning() {
    let dir = TestDir::new();
    dir.run_line(
        "train softmax --train sample:digits --validation 0.1 --epochs 2 --checkpoint-epochs 1 --out run",
    )
    .assert_exit(0);
    for (epochs, warnings) in [(3, 1), (4, 0)] {
        let output =
            dir.run_line(&format!("train --resume --keep best --epochs {epochs} --out run")).assert_exit(0);
        assert_eq!(output.to_string().matches("only the following epochs").count(), warnings, "{output}");
    }
}

#[test]
fn the_best_model_is_resumed_only_with_its_test_data() {
    let dir = TestDir::new();
    let models = [
        ("mf --train sample:ratings --set rank=4", "sample:ratings", "--strategy bsp"),
        ("lda --train sample:documents --set topics=4", "sample:documents", "--strategy bsp"),
        ("mlp --train sample:digits --set hidden=8", "sample:digits", ""),
    ];
    for (index, (model, sample, strategy)) in models.into_iter().enumerate() {
        let flags = "--lanes 2 --keep best --epochs 2 --checkpoint-epochs 1";
        dir.run_line(&format!("train {model} --test {sample}-test {flags} --out {index}")).assert_exit(0);
        let resume = format!("train --out {index} --resume --epochs 3");
        dir.run_line(&format!("{resume} --test {sample}")).assert_error(&["the test data differs"]);
        let same_data = format!("{resume} --test {sample}-test --workers 2 --cluster processes {strategy}");
        dir.run_line(&same_data).assert_exit(0);
    }
}

#[test]
fn lda_keeps_its_assignments_if_the_strategy_changes() {
    let dir = TestDir::new();
    let line =
        "train lda --train sample:documents --set topics=10 --lanes 2 --epochs 10 --checkpoint-epochs 1";
    let loglik = |first: &str, second: &str, flags: &str| {
        let out = format!("--out {first}-{second}{}", flags.len());
        dir.run_line(&format!("{line} --strategy {first} {out} {flags}")).assert_exit(0);
        let resume = format!("train {out} --resume --epochs 30 --strategy {second} --json --quiet");
        let output = dir.run_line(&resume).assert_exit(0);
        let outcome: serde_json::Value = serde_json::from_str(output.out.lines().last().unwrap()).unwrap();
        outcome["metrics"]["train_loglik_per_token"].as_f64().unwrap()
    };
    for (first, second, flags) in
        [("rotation", "bsp", ""), ("bsp", "rotation", ""), ("bsp", "rotation", "--memory 200MB")]
    {
        // The last 20 epochs gain about 0.2.
        let (kept, changed) = (loglik(first, first, flags), loglik(first, second, flags));
        assert!((kept - changed).abs() < 0.05, "{first} to {second}: {kept} against {changed}");
    }
}

#[test]
fn a_resume_rejects_a_strategy_that_selects_another_solver() {
    let dir = TestDir::new();
    let rows = "--train synth:softmax?n=400&columns=20&nonzeros=8&classes=2";
    let cases = [
        ("logistic", "allreduce", "ssp:2", 2),
        ("logistic", "ssp:2", "bsp", 2),
        ("logistic --set bias=false --set standardise=false", "allreduce", "bsp", 2),
        ("lasso --set lambda=0.05", "allreduce", "bsp", 2),
        ("dml", "bsp", "ssp:2", 2),
        ("logistic", "allreduce", "bsp", 0),
        ("logistic --set solver=proximal", "allreduce", "ssp:2", 0),
    ];
    for (out, (model, first, second, code)) in cases.into_iter().enumerate() {
        let line = format!("train {model} {rows} --lanes 2 --checkpoint-epochs 1 --out run{out}");
        dir.run_line(&format!("{line} --strategy {first} --epochs 2")).assert_exit(0);
        let resumed =
            dir.run_line(&format!("{line} --strategy {second} --epochs 3 --resume")).assert_exit(code);
        if code != 0 {
            resumed.assert_error(&["another solver", &format!("resume with --strategy {first}")]);
            dir.run_line(&format!("{line} --strategy {first} --epochs 3 --resume")).assert_exit(0);
        }
    }
}

#[test]
fn als_cannot_resume_with_a_strategy_that_it_cannot_start_with() {
    let dir = TestDir::new();
    let line = "train mf --train sample:ratings --set solver=als --lanes 2 --checkpoint-epochs 1 --out als";
    dir.run_line(&format!("{line} --epochs 1")).assert_exit(0);
    let resumed = dir.run_line(&format!("{line} --epochs 2 --resume --strategy bsp"));
    resumed.assert_exit(2).assert_error(&["use --strategy rotation"]);
}

/// Recovery from in-memory state, without a checkpoint, must retain the earlier best model.
#[test]
fn best_model_survives_a_worker_failure() {
    let dir = TestDir::new();
    let line = "train mlp --train synth:softmax?n=3000&columns=20&classes=3 --lanes 4 --strategy allreduce --set hidden=64 --set rate=0.02 \
                --validation 0.3 --epochs 20 --keep best --json";
    let reference =
        outcome_and_model(&dir, "alone", &dir.run_line(&format!("{line} --out alone")).assert_exit(0));
    let best_epoch = reference.0[2]["epochs"].as_u64().unwrap();
    assert!(best_epoch < 10, "the best epoch must precede the failure: {}", reference.0);
    let line = line.replace(" --json", "");
    let output = retry_if_missed(|| {
        dir.remove_dir("killed");
        let mut running = dir
            .start_line(&format!("{line} --workers 2 --cluster processes --slow random:1:10 --out killed"));
        running.wait_for_stderr(&format!("epoch {:>4} ", best_epoch + 3));
        running.kill_child(0, 1)?;
        let is_late = running.has_logged_epoch(19);
        let output = running.wait();
        missed_if(is_late).map(|()| output.assert_exit(0))
    });
    assert!(output.err.contains("with a replacement process, from the current state"), "{output}");
    assert!(
        output.out.contains(&format!("from epoch {best_epoch}, the best by validation_log_loss")),
        "{output}"
    );
    assert!(dir.model("killed") == reference.1, "{output}");
}

#[test]
fn run_file_accepts_validation_options() {
    let dir = TestDir::new();
    let text = "model = \"mf\"\ntrain = \"sample:ratings\"\nvalidation = 0.2\npatience = 2\nkeep = \"last\"\nepochs = 3\n";
    dir.write("run.toml", text);
    let output = dir.run_line("train run.toml --json --out run").assert_exit(0).json();
    assert_eq!((&output["validation"], &output["kept"]), (&Value::from(0.2), &Value::Null));
    let metadata: Value = serde_json::from_str(&dir.text("run/run.json")).unwrap();
    assert_eq!((metadata["patience"].as_str(), metadata["keep"].as_str()), (Some("2"), Some("last")));
}

#[test]
fn invalid_validation_options_are_rejected() {
    let dir = TestDir::new();
    let assert_rejected = |line: &str, parts: &[&str]| {
        dir.run_line(&format!("train mf --train sample:ratings {line}")).assert_rejected(parts);
    };
    assert_rejected("--validation 1.5", &["--validation 1.5", "above 0 and below 1"]);
    assert_rejected("--validation 0.1 --patience many", &["--patience many", "3,test_rmse"]);
    assert_rejected("--validation 0.1 --keep worst", &["--keep worst", "best or last"]);
    assert_rejected(
        "--patience 3",
        &["--patience 3: there is no held-out data", "--validation 0.1 or --test"],
    );
    assert_rejected("--keep best", &["--keep best: there is no held-out data"]);
    assert_rejected("--validation 0.1 --patience 3,validation_rsme", &["did you mean validation_rmse?"]);
    let partitioned = "--validation 0.1 --patience 3 --memory 1GB --lanes 4 --strategy rotation";
    let partitioned = dir.run_line(&format!("train mf --train sample:ratings {partitioned}")).assert_exit(2);
    partitioned.assert_error(&["--memory and --strategy rotation", "--keep last"]);
    dir.run_line(
        "train mf --train sample:ratings --validation 0.1 --epochs 2 --checkpoint-epochs 1 --out run",
    )
    .assert_exit(0);
    let other = dir.run_line("train --out run --resume --validation 0.2 --epochs 3");
    other.assert_rejected(&["cannot resume: ", "was written with --validation 0.1, but this run has 0.2"]);
}

/// Returns the metrics of each evaluation and then those of the outcome, given the output of `--events`.
fn reported_metrics(events: &str) -> Vec<serde_json::Map<String, Value>> {
    let events = events.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    events
        .filter_map(|event| event.get("outcome").unwrap_or(&event)["metrics"].as_object().cloned())
        .collect()
}

fn reported_values(events: &str, metric: &str) -> Vec<f64> {
    reported_metrics(events).iter().map(|metrics| metrics[metric].as_f64().unwrap()).collect()
}

#[test]
fn training_metrics_of_many_ratings_are_estimated_until_the_run_ends() {
    let dir = TestDir::new();
    let ratings = "synth:mf?users=20000&items=500&n=";
    let command = format!(
        "train mf --train {ratings}2000000 --test {ratings}1000 --set rank=8 --lanes 2 --epochs 2 --events"
    );
    // Returns the training RMSE of each evaluation and then of the outcome, and whether estimates were announced.
    let train = |flags: &str| {
        let output = dir.run_line(&format!("{command} {flags}")).assert_exit(0);
        (reported_values(&output.out, "train_rmse"), output.out.contains("estimated from 1 in 16 ratings"))
    };
    let (exact, is_announced) = train("--exact-metrics");
    assert!(exact.len() == 3 && !is_announced);
    assert_eq!(train("--until train_rmse<=0"), (exact.clone(), false));

    let (estimated, is_announced) = train("--workers 1");
    let error = (estimated[0] / exact[0] - 1.0).abs();
    assert!(is_announced && 0.0 < error && error < 0.005, "{estimated:?}, {exact:?}");
    assert_eq!(estimated[1..], exact[1..]);

    let stopped_early = train("--workers 2 --cluster processes --until test_rmse<=1000");
    assert_eq!(stopped_early, (vec![estimated[0], exact[0]], true));
}

#[test]
fn metrics_of_large_test_sets_are_estimated_until_the_run_ends() {
    let (dir, corpus) = (TestDir::new(), "synth:lda?docs=2000&words=100&length=40");
    let documents = format!("--train {corpus} --test {corpus} --set topics=5");
    // Each user clicks consecutive items. Precision would drop if the sample split a user's test items.
    let clicks = |offsets: [u64; 3]| {
        let lines = (0..9000).flat_map(|user| {
            offsets.map(|offset| format!("{user},{},1\n", (user * user % 997 + offset) % 40))
        });
        format!("user,item,rating\n{}", lines.collect::<String>())
    };
    dir.write("train.csv", clicks([0, 1, 2])).write("test.csv", clicks([3, 5, 7]));
    for (model, data, metric, objective) in [
        ("lda", &documents[..], "heldout_loglik_per_token", "train_loglik_per_token"),
        ("lda-vb", &documents, "heldout_loglik_per_token", "train_bound_per_token"),
        ("implicit", "--train train.csv --test test.csv --set rank=4", "test_precision", "train_objective"),
    ] {
        let train = |flags: &str| -> Vec<f64> {
            let output = dir
                .run_line(&format!("train {model} {data} --lanes 2 --epochs 2 --events {flags}"))
                .assert_exit(0);
            reported_values(&output.out, metric)
        };
        let (exact, estimated) = (train("--exact-metrics"), train("--workers 1"));
        let error = (estimated[0] / exact[0] - 1.0).abs();
        assert!(0.0 < error && error < 0.05, "{model}: {estimated:?}, {exact:?}");
        assert_eq!(estimated[1..], exact[1..]);
        assert_eq!(train("--workers 2 --cluster processes"), estimated);
        assert_eq!(train(&format!("--until {metric}>=-99")), [exact[0]; 2]);
        assert_eq!(train(&format!("--until {objective}>=-99")), [estimated[0], exact[0]]);
    }
}

#[test]
fn estimated_training_metrics_match_those_of_a_pass_over_the_data() {
    let dir = TestDir::new();
    let rows = "--train synth:softmax?n=60000&columns=40&nonzeros=20&classes";
    let plbfgs = "--set solver=plbfgs --set class_weight=balanced --epochs 8";
    let documents = "--train synth:lda?docs=17000&words=100&length=10";
    for (model, tolerance) in [
        (format!("logistic {rows}=2 {plbfgs}"), 1e-4),
        (format!("softmax {rows}=3 {plbfgs}"), 1e-4),
        (format!("svm {rows}=3 {plbfgs}"), 1e-4),
        // Some of these blocks are too short to have a row in the sample.
        (format!("sparse-coding {rows}=2 --set atoms=2 --blocks 8000 --epochs 2"), 0.03),
        (format!("lda-vb {documents} --set topics=2 --set e_step_rounds=3 --blocks 3000 --epochs 2"), 0.03),
    ] {
        let train = |flags: &str| -> Vec<_> {
            let output = dir
                .run_line(&format!("train {model} --validation 0.02 --workers 2 --events{flags}"))
                .assert_exit(0);
            reported_metrics(&output.out)
        };
        let (estimated, exact) = (train(""), train(" --exact-metrics"));
        assert_ne!(estimated, exact, "{model} must skip some passes");
        assert_eq!((estimated.len(), estimated.last()), (exact.len(), exact.last()), "{model}");
        for (estimated, exact) in estimated.iter().zip(&exact) {
            for (name, value) in exact {
                let [actual, expected] = [&estimated[name], value].map(|value| value.as_f64().unwrap());
                assert!(
                    (actual - expected).abs() <= tolerance * expected.abs().max(1.0),
                    "{model} {name}: {actual}, {expected}"
                );
            }
        }
    }
}

#[test]
fn estimates_fetch_only_the_items_that_they_need() {
    let (dir, mut rng) = (TestDir::new(), dunlin::rng::stream(1, "ratings", &[]));
    for (name, count, items) in [("train.tsv", 2_000_000, 150_000), ("test.tsv", 3000, 160_000)] {
        let row = |_| format!("{}\t{}\t{}\n", rng.below(5000), rng.below(items), 1 + rng.below(5));
        dir.write(name, (0..count).map(row).collect::<String>());
    }
    // Returns the metrics of the second evaluation, and the bytes that the first one and an epoch have sent.
    let train = |flags: &str| {
        let line = "train mf --train train.tsv --test test.tsv --set rank=15 --lanes 9 --epochs 3 --events";
        let output = dir.run_line(&format!("{line} {flags}")).assert_exit(0);
        let events = output.out.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let evaluations: Vec<_> = events.filter(|event| event["event"] == "evaluated").collect();
        let sent = |index: usize| evaluations[index]["bytes_sent"].as_f64().unwrap();
        (evaluations[1]["metrics"].clone(), sent(1) - sent(0))
    };
    let (metrics, bytes) = train("--cluster sim:5");
    assert_eq!(metrics, train("--workers 1").0);
    let (_, ring_bytes) = train("--cluster sim:5 --exact-metrics");
    assert!(bytes < 0.7 * ring_bytes, "{bytes} of {ring_bytes}");
}

#[test]
fn lda_fetches_only_the_words_of_held_out_documents() {
    let (dir, mut rng) = (TestDir::new(), dunlin::rng::stream(1, "documents", &[]));
    for (name, documents) in [("docword.train.txt", 2000), ("docword.test.txt", 30)] {
        let entry =
            |index: usize| format!("{} {} 3\n", 1 + index / 40, 1 + 100 * (index % 40) + rng.below(100));
        let entries: String = (0..40 * documents).map(entry).collect();
        dir.write(name, format!("{documents}\n4000\n{}\n{entries}", 40 * documents));
    }
    // Returns the metrics of each epoch and the saved evaluation, and the bytes that an epoch and its evaluation send.
    let train = |out: &str, flags: &str| {
        let line = "train lda --train docword.train.txt --test docword.test.txt --set topics=20 --lanes 5 --blocks 10";
        let output = dir.run_line(&format!("{line} --epochs 3 --events --out {out} {flags}")).assert_exit(0);
        let events = output.out.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let evaluations: Vec<_> = events.filter(|event| event["event"] == "evaluated").collect();
        let sent = |index: usize| evaluations[index]["bytes_sent"].as_f64().unwrap();
        let metrics = Vec::from_iter(evaluations.iter().map(|event| event["metrics"].clone()));
        let saved = ["evaluation.json", "model.safetensors"]
            .map(|name| std::fs::read(dir.path(out).join(name)).unwrap());
        ((metrics, saved), sent(1) - sent(0))
    };
    // With a memory limit, every worker assembles the whole table.
    let (expected, assembled_bytes) = train("assembled", "--cluster sim:4 --memory 1GB");
    let (results, bytes) = train("fetched", "--cluster sim:4");
    assert!(results == expected && bytes < 0.7 * assembled_bytes, "{bytes} of {assembled_bytes}");
    for (out, flags) in [("one", "--workers 1"), ("checkpoints", "--workers 3 --checkpoint-epochs 1")] {
        assert!(train(out, flags).0 == expected, "{flags}");
    }
}

#[test]
fn test_data_without_metrics_is_a_warning() {
    let dir = TestDir::new();
    for (test, warnings) in [("sample:ratings", 1), ("sample:ratings-test", 0)] {
        let train = format!("train implicit --train sample:ratings --test {test} --set rank=4 --epochs 2");
        for line in [format!("{train} --out run{warnings}"), format!("eval run{warnings} {test}")] {
            let output = dir.run_line(&line).assert_exit(0).to_string();
            assert_eq!(output.matches("no metrics").count(), warnings, "{output}");
        }
    }
}
