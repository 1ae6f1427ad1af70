//! Tests of `--memory`: results are unchanged, small budgets are rejected, corruption is detected, and no
//! scratch files remain.

use crate::common::TestDir;

const SOFTMAX: &str = "softmax --train synth:softmax?n=3000&columns=200&nonzeros=10&classes=4 --test synth:softmax?n=300&columns=200&nonzeros=10&classes=4&part=test";
const MF: &str =
    "mf --train synth:mf?n=20000&users=300&items=80 --test synth:mf?n=2000&users=300&items=80&part=test";
const LDA: &str = "lda --train synth:lda?docs=200&words=300&length=40 --test synth:lda?docs=20&words=300&length=40&part=test --set topics=8";

#[test]
fn on_disk_data_gives_identical_results() {
    let cases = [
        (SOFTMAX, "--workers 1"),
        (SOFTMAX, "--workers 2 --lanes 3"),
        (SOFTMAX, "--workers 2 --lanes 3 --cluster processes"),
        (MF, "--workers 2 --lanes 3 --strategy bsp"),
        (MF, "--workers 2 --lanes 4 --strategy rotation"),
        (MF, "--workers 2 --lanes 4 --strategy rotation --cluster processes"),
        (MF, "--workers 2 --lanes 2 --set solver=als --set rank=4"),
        ("implicit --train sample:ratings --set rank=4", "--workers 2 --lanes 2 --blocks 7"),
        (LDA, "--workers 2 --lanes 3 --strategy bsp"),
        (LDA, "--workers 2 --lanes 2 --strategy rotation"),
    ];
    for (run, flags) in cases {
        let dir = TestDir::new();
        dir.run_line(&format!("train {run} {flags} --epochs 3 --out memory")).assert_exit(0);
        let output = dir.run_line(&format!("train {run} {flags} --epochs 3 --out disk --memory 1GB"));
        let text = output.assert_exit(0).to_string();
        assert!(text.contains("estimated memory per worker"), "{text}");
        // A partitioned model is written row by row with its own header layout, so compare the parsed
        // headers.
        let model = |out: &str| {
            let bytes = dir.model(out);
            let (length, rest) = bytes.split_first_chunk::<8>().unwrap();
            let (header, numbers) = rest.split_at(u64::from_le_bytes(*length) as usize);
            let header: serde_json::Value = serde_json::from_slice(header).unwrap();
            (header, numbers.to_vec())
        };
        assert!(model("memory") == model("disk"), "{run} {flags}: models differ");
        let metrics = |out: &str| dir.logged_metrics(out);
        assert_eq!(metrics("memory"), metrics("disk"), "{run} {flags}");
        assert!(metrics("memory").len() >= 3, "{run} {flags}");
        let leftovers = std::fs::read_dir(dir.path("disk")).unwrap().flatten();
        let leftovers: Vec<_> =
            leftovers.filter(|entry| entry.file_name().to_string_lossy().starts_with('.')).collect();
        assert!(leftovers.is_empty(), "{leftovers:?}");
    }
}

#[test]
fn a_solver_that_needs_whole_lanes_keeps_its_blocks() {
    let (dir, note) = (TestDir::new(), "a ".repeat(100));
    dir.write("rows.csv", "note,x,y\n".to_string() + &format!("{note},1,2.5\n{note},2,4.5\n").repeat(5000));
    dir.run_line("train lasso --train rows.csv --ignore note --set solver=workingset --memory 40MB")
        .assert_exit(0);
}

#[test]
fn blocks_are_chosen_to_fit_the_budget() {
    let dir = TestDir::new();
    let features: String = (1..=200).map(|column| format!(" {column}:1")).collect();
    dir.write("rows.svm", format!("0{features}\n1{features} 201:1\n").repeat(5000));
    let train = "train logistic --train rows.svm --set solver=pcg --epochs 1 --memory 32MB";
    let rejected = dir.run_line(&format!("{train} --blocks 1"));
    rejected.assert_exit(2).assert_error(&["the worker needs at least", "more --blocks, such as 16"]);
    dir.run_line(&format!("{train} --blocks 16")).assert_exit(0);
    dir.run_line(&train.replace("32MB", "48MB")).assert_exit(0);

    let train = format!("{train} --out run --checkpoint-epochs 1 --resume");
    dir.run_line(&train).assert_exit(0);
    dir.run_line(&train.replace("1 --memory 32MB", "2 --memory 1GB")).assert_exit(0);
}

fn assert_within_budget(dir: &TestDir, line: &str, megabytes: f64) {
    let outcome =
        dir.run_line(&format!("{line} --out run --memory {megabytes}MB --json")).assert_exit(0).json();
    let peak = outcome["peak_rss_mb"].as_f64().unwrap();
    assert!(peak < megabytes, "{line}: {peak} MB");
}

#[test]
fn dual_variables_count_toward_the_budget_and_checkpoints_do_not_copy_them() {
    let dir = TestDir::new();
    // The dual variables take 154 MB.
    let data = "synth:softmax?n=150000&columns=300&nonzeros=2&classes=256";
    let train =
        format!("train svm --train {data} --set solver=dual --blocks 16 --epochs 1 --checkpoint-epochs 1");
    dir.run_line(&format!("{train} --out rejected --memory 100MB"))
        .assert_exit(2)
        .assert_error(&["the worker needs about"]);
    for line in [&train, "train --resume --epochs 2"] {
        assert_within_budget(&dir, line, 250.0);
    }
}

/// Writes `rows.svm`, whose 80 rows have 400,000 distinct columns.
fn wide_rows() -> TestDir {
    let entries =
        |row: usize| (1..=5000).map(|index| format!(" {}:1", 5000 * row + index)).collect::<String>();
    let rows: String = (0..80).map(|row| format!("{row}{}\n", entries(row))).collect();
    let dir = TestDir::new();
    dir.write("rows.svm", rows);
    dir
}

#[test]
fn the_working_memory_of_lasso_counts_toward_the_budget() {
    for (settings, [too_small, enough]) in [
        ("shard_features=false", [250, 360]),
        ("shard_features=false --set lambda=0", [100, 140]),
        ("lambda=0.1", [70, 130]),
    ] {
        let dir = wide_rows();
        let train = format!("train lasso --train rows.svm --set {settings} --epochs 1 --exports off");
        dir.run_line(&format!("{train} --memory {too_small}MB"))
            .assert_exit(2)
            .assert_error(&["the worker needs"]);
        dir.run_line(&format!("{train} --memory {enough}MB --lanes 2 --workers 2 --cluster processes"))
            .assert_exit(2)
            .assert_error(&["--workers 1 --lanes 1"]);
        assert_within_budget(&dir, &format!("{train} --workers 1 --seconds 1"), f64::from(enough));
    }
}

#[test]
fn sharded_items_count_toward_the_budget() {
    let pairs: String = (0..120_000).map(|item| format!("u{},i{item},1\n", item % 100)).collect();
    // With several blocks on a lane, no item is private.
    for (layout, enough) in [("--lanes 2", 320.0), ("--lanes 1 --blocks 4", 230.0)] {
        let dir = TestDir::new();
        dir.write("pairs.csv", &pairs);
        let train = format!(
            "train implicit --train pairs.csv --header no --set rank=64 --workers 1 --epochs 1 {layout}"
        );
        let refused = dir.run_line(&format!("{train} --memory 190MB")).assert_exit(2);
        assert!(
            refused.err.contains("needs at least") && !refused.err.contains("estimated memory"),
            "{refused}"
        );
        assert_within_budget(&dir, &train, enough);
    }
}

#[test]
fn sharded_features_count_toward_the_budget() {
    for (model, [too_small, enough]) in
        [("lasso --clocks-per-epoch 5", [180, 250]), ("nmf", [170, 290]), ("kmeans", [170, 250])]
    {
        let dir = wide_rows();
        let train = format!("train {model} --train rows.svm --workers 1 --lanes 2 --epochs 1 --exports off");
        dir.run_line(&format!("{train} --memory {too_small}MB"))
            .assert_exit(2)
            .assert_error(&["needs at least"]);
        assert_within_budget(&dir, &train, f64::from(enough));
    }
}

#[test]
fn resuming_keeps_the_limit_unless_the_workers_change() {
    let dir = TestDir::new();
    dir.run_line(&format!("train {MF} --workers 2 --epochs 1 --checkpoint-epochs 1 --memory 1GB --out run"))
        .assert_exit(0);
    for (flags, is_limited) in [("--epochs 2", true), ("--epochs 3 --workers 1", false)] {
        let output = dir.run_line(&format!("train --resume --out run {flags}")).assert_exit(0);
        assert_eq!(output.err.contains("estimated memory per worker"), is_limited, "{output}");
        assert_eq!(output.err.contains("--memory 1.00 GB is not restored"), !is_limited, "{output}");
    }
}

#[test]
fn a_limit_that_changes_the_tables_is_named_on_resuming() {
    let dir = TestDir::new();
    let train = "train lasso --train synth:lasso?n=40&columns=300 --set lambda_fraction=0.05 --lanes 2";
    dir.run_line(&format!("{train} --epochs 1 --checkpoint-epochs 1 --out run")).assert_exit(0);
    dir.run_line("train --resume --epochs 9 --memory 1GB --out run")
        .assert_exit(2)
        .assert_error(&["resume without it"]);
}

#[test]
fn resuming_and_keeping_the_best_model_stay_within_the_budget() {
    // The model takes 106 MB, and so does the best one.
    let train = "train mf --train synth:mf?n=200000&users=100000&items=100 --set rank=256 --epochs 2 --validation 0.1";
    for (keep, budget) in [("last", 180.0), ("best", 290.0)] {
        let dir = TestDir::new();
        for line in [&format!("{train} --keep {keep} --checkpoint-epochs 2"), "train --resume --epochs 3"] {
            assert_within_budget(&dir, &format!("{line} --exports off"), budget);
        }
    }
}

#[test]
fn blocks_affect_only_the_rounding_of_implicit() {
    let train =
        "train implicit --train sample:ratings --test sample:ratings-test --set rank=4 --epochs 3 --json";
    let metrics = |flags: &str| {
        TestDir::new().run_line(&format!("{train} {flags}")).assert_exit(0).json()["metrics"].take()
    };
    let expected = metrics("--workers 1");
    for flags in ["--blocks 9 --memory 1GB", "--blocks 3 --lanes 2 --workers 2 --strategy bsp"] {
        let actual = metrics(flags);
        for (name, tolerance) in [("train_objective", 1e-5), ("test_ndcg", 1e-3)] {
            let ratio = actual[name].as_f64().unwrap() / expected[name].as_f64().unwrap();
            assert!((ratio - 1.0).abs() < tolerance, "{flags}: {actual}, {expected}");
        }
    }
}

/// The narrow table uses stored Gram matrices, and the wide one a pass over all blocks in every clock.
#[test]
fn lasso_reaches_the_same_optimum_with_several_blocks_per_lane() {
    for (columns, penalty) in [(30, ""), (30, " --set lambda=0.05"), (520, " --set lambda=0.05")] {
        let dir = TestDir::new();
        let objective = |out: &str, flags: &str| {
            let train =
                format!("train lasso --train synth:lasso?n=600&columns={columns} --set tolerance=1e-9");
            dir.run_line(&format!("{train}{penalty} --out {out} {flags}")).assert_exit(0);
            let metrics = format!("{{{}}}", dir.logged_metrics(out).last().unwrap());
            serde_json::from_str::<serde_json::Value>(&metrics).unwrap()["train_objective"].as_f64().unwrap()
        };
        let expected = objective("one", "--workers 1");
        for (out, flags) in
            [("few", "--blocks 7 --workers 2 --strategy bsp"), ("many", "--blocks 130 --workers 2")]
        {
            let actual = objective(out, &format!("{flags} --memory 1GB"));
            assert!(
                (actual / expected - 1.0).abs() < 1e-7,
                "{columns}{penalty} {flags}: {actual}, not {expected}"
            );
        }
    }
}

#[test]
fn more_blocks_are_suggested_only_if_the_run_can_use_them() {
    let dir = TestDir::new();
    let train = "train lasso --train synth:lasso?n=20000&columns=100 --workers 1 --blocks 1 --memory 32MB";
    dir.run_line(train).assert_exit(2).assert_error(&["use more --blocks"]);
    dir.run_line(&format!("{train} --set solver=workingset"))
        .assert_exit(2)
        .assert_error(&["all rows of a lane at once"]);
    let unlimited = train.replace("--memory 32MB", "--epochs 1 --checkpoint-epochs 1 --out run");
    dir.run_line(&unlimited).assert_exit(0);
    dir.run_line(&format!("{train} --out run --resume"))
        .assert_exit(2)
        .assert_error(&["checkpoint fixes --blocks"]);
}

#[test]
fn small_or_invalid_budget_is_rejected() {
    let dir = TestDir::new();
    let too_small = dir.run_line(&format!("train {MF} --memory 5MB")).assert_exit(2);
    too_small.assert_error(&["--memory 5.0 MB: the worker needs about", "would be enough"]);
    dir.run_line(&format!("train {MF} --memory 5"))
        .assert_exit(2)
        .assert_error(&["a unit, such as 2GB or 512MiB"]);
    let pairs = "train dml --train sample:digits --set source=adjacent --memory 1GB";
    dir.run_line(pairs).assert_exit(2).assert_error(&["--memory", "pairs"]);
}

/// Truncates the scratch file through /proc, where it stays accessible after it has been unlinked.
#[cfg(target_os = "linux")]
#[test]
fn truncated_scratch_file_is_reported() {
    let dir = TestDir::new();
    let mut running =
        dir.start_line(&format!("train {MF} --memory 1GB --epochs 1000000 --set rate=0.0001 --out run"));
    running.wait_for_stderr("epoch    3 ");
    let open = std::fs::read_dir(format!("/proc/{}/fd", running.pid().as_raw_nonzero())).unwrap().flatten();
    let mut truncated = 0;
    for entry in open {
        let target = std::fs::read_link(entry.path()).unwrap_or_default();
        if target.to_string_lossy().contains(".dunlin-blocks") {
            std::fs::File::options().write(true).open(entry.path()).unwrap().set_len(1000).unwrap();
            truncated += 1;
        }
    }
    assert!(truncated > 0, "expected an open scratch file");
    running.wait().assert_exit(1).assert_error(&[
        "of the data: ",
        ".dunlin-blocks",
        "truncated during the run",
    ]);
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn huge_pages_are_requested_only_without_a_budget_and_keep_the_users_tunables() {
    const OWN: &str = "glibc.malloc.perturb=0";
    let mode = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").unwrap_or_default();
    let dir = TestDir::new();
    for (flags, is_requested) in [("", mode.contains("[madvise]")), (" --memory 1GB", false)] {
        let line = format!("train {MF} --epochs 1000000 --set rate=0.0001{flags}");
        let mut running = dir.start_with_env(&Vec::from_iter(line.split(' ')), &[("GLIBC_TUNABLES", OWN)]);
        running.wait_for_stderr("epoch    1 ");
        let environment = std::fs::read(format!("/proc/{}/environ", running.pid().as_raw_nonzero())).unwrap();
        let environment = String::from_utf8_lossy(&environment);
        assert!(environment.contains(OWN));
        assert_eq!(environment.contains("glibc.malloc.hugetlb=1"), is_requested, "{line}");
    }
}
