//! Tests of `predict`, `eval` and `recommend` on several processes. Rank 0 must write the output of one process.

use crate::common::{ProcessOutput, RunningProcess, TestDir, addresses, assert_contains};
use rustix::process::Signal;

/// Starts a rank of each command line in its directory.
fn start(ranks: &[(&TestDir, &str)]) -> Vec<RunningProcess> {
    let host_list = addresses(ranks.len()).join("\n");
    for (host, _) in ranks {
        host.write("hosts.txt", &host_list);
    }
    let start = |(rank, (host, line)): (usize, &(&TestDir, &str))| {
        host.start_line(&format!("{line} --cluster hosts:hosts.txt --rank {rank}"))
    };
    ranks.iter().enumerate().map(start).collect()
}

/// Returns the output of rank 0, after checking that the other ranks have succeeded silently.
fn run(ranks: &[(&TestDir, &str)]) -> ProcessOutput {
    let mut outputs: Vec<_> = start(ranks).into_iter().map(|rank| rank.wait().assert_exit(0)).collect();
    for output in &outputs[1..] {
        assert!(output.out.is_empty() && !output.err.contains("warning"), "{}", output.err);
    }
    outputs.remove(0)
}

fn assert_all_fail(ranks: &[(&TestDir, &str)], part: &str) {
    for rank in start(ranks) {
        assert_contains(&rank.wait().assert_exit(2).err, part);
    }
}

fn table(keys: std::ops::Range<usize>) -> String {
    let row = |key: usize| {
        let item = if key % 1000 == 7 { String::new() } else { (key * key % 53).to_string() };
        format!("\"{key}\n{key:030}\",{},{item},{}\n", key % 2999, 1 + key % 3)
    };
    "key,user,item,rating\n".to_string() + &keys.map(row).collect::<String>()
}

/// Creates a host with a model of a table in `run`.
fn host() -> TestDir {
    let dir = TestDir::new();
    std::fs::create_dir(dir.path("data")).unwrap();
    dir.write("train.csv", table(0..9000));
    let flags = "--label rating --ignore key --categorical item --missing drop --epochs 1";
    dir.run_line(&format!("train softmax --train train.csv {flags} --out run")).assert_exit(0);
    dir
}

#[test]
fn ranks_give_the_output_of_one_process() {
    let dir = host();
    dir.write("test.csv", table(5000..40_000)).write("tiny.csv", table(0..1)).write("empty.csv", table(0..0));
    dir.write("users.txt", (0..2500).map(|user| format!("{}\n", user * 7 % 3001)).collect::<String>());
    let classes = "synth:softmax?n=900&columns=1000&nonzeros=5&classes=300";
    for line in [
        "mf --train train.csv --missing drop --out mf",
        "mf --from mf --train test.csv --missing drop --out child",
        "implicit --train train.csv --missing drop --out implicit",
        &format!("ds-softmax --train {classes} --set solver=dual --out classes"),
    ] {
        dir.run_line(&format!("train {line} --epochs 1")).assert_exit(0);
    }
    for line in [
        "predict run test.csv --missing drop --id-columns key --json",
        "predict run test.csv --missing drop --id-columns key --memory 100MB --workers 2 --output out.csv",
        "predict run test.csv --missing drop --id-columns key,user --output out.parquet",
        "predict run tiny.csv --id-columns key --table",
        "predict run empty.csv --output out.parquet",
        "predict mf test.csv --missing drop --id-columns key",
        &format!("predict classes {classes} --labels --memory 2MB"),
        "eval run test.csv --missing drop --json --report",
        "eval mf test.csv --missing drop",
        "eval implicit test.csv --missing drop --json --report --memory 100MB",
        &format!("eval classes {classes}"),
        "recommend mf --all --output out.parquet",
        "recommend child --all --memory 100MB --n 3",
        "recommend implicit --all --include-seen --n 3",
        "recommend implicit --all --seen test.csv --missing drop --n 3",
        "eval implicit test.csv --missing drop --include-seen --json",
        "recommend implicit --users users.txt --json",
        "recommend implicit --new test.csv --missing drop --n 2",
        "recommend mf --similar 4 --output out.csv",
    ] {
        let take_result = |output: ProcessOutput| {
            let file = line.split_once("--output ").map(|(_, name)| dir.path(name));
            let bytes = file.as_ref().map_or(output.out.into_bytes(), |file| std::fs::read(file).unwrap());
            file.iter().for_each(|file| std::fs::remove_file(file).unwrap());
            assert!(!bytes.is_empty(), "{line}");
            (
                bytes,
                output
                    .err
                    .lines()
                    .filter(|line| !line.contains("waiting"))
                    .map(String::from)
                    .collect::<Vec<_>>(),
            )
        };
        let (expected, actual) =
            (take_result(dir.run_line(line).assert_exit(0)), take_result(run(&[(&dir, line); 3])));
        assert!(actual.0 == expected.0, "{line}");
        assert_eq!(actual.1, expected.1, "{line}");
    }
}

#[test]
fn altered_ids_are_counted_over_all_ranks_and_threads() {
    let dir = TestDir::new();
    let user = |index: usize| format!("{}{index}", if index % 1500 == 1499 { "=u" } else { "u" });
    let rows = (0..6000).map(|index| format!("{},i{},{}\n", user(index), index % 7, 1 + index % 5));
    dir.write("train.csv", "user,item,rating\n".to_string() + &rows.collect::<String>());
    dir.run_line("train mf --train train.csv --epochs 1 --out mf").assert_exit(0);
    let line = "recommend mf --all --n 3 --workers 2";
    for output in [dir.run_line(line).assert_exit(0), run(&[(&dir, line); 3])] {
        assert_contains(&output.err, "IDs such as \"=u1499\" were changed in 12 cells");
        assert_eq!(output.out.lines().filter(|line| line.starts_with("'=u")).count(), 12);
    }
}

#[test]
fn hosts_may_hold_different_parts() {
    let hosts = [host(), host(), host()];
    let parts = [table(0..20_000), table(20_000..21_000), table(21_000..30_000)];
    let write = |host: usize, part: usize| hosts[host].write(&format!("data/part-{part}.csv"), &parts[part]);
    let line = "predict run data --missing drop --id-columns key";
    let ranks = hosts.each_ref().map(|host| (host, line));
    for (host, part) in [(0, 1), (2, 0), (2, 2)] {
        write(host, part);
    }
    let output = run(&ranks);
    assert_contains(&output.err, "data has no files on rank 1");
    assert!(output.out == write(2, 1).run_line(line).assert_exit(0).out);
    hosts[1].write("data/part-0.csv", table(1..20_001));
    assert_all_fail(&ranks, "data/part-0.csv differs from that of another host");
}

#[test]
fn ranks_with_different_work_are_rejected() {
    let (first, second) = (host(), host());
    let line = "predict run train.csv --missing drop";
    assert_all_fail(&[(&first, line), (&second, &format!("{line} --labels"))], "differ in their --labels");
    assert_all_fail(&[(&first, "predict run -"); 2], "standard input cannot be read");
    assert_all_fail(&[(&first, "recommend run --users -"); 2], "standard input cannot be read");
    for (host, seed) in [(&first, 1), (&second, 2)] {
        for (out, seed) in [("same", 1), ("other", seed)] {
            let line =
                format!("train mf --train train.csv --missing drop --epochs 1 --seed {seed} --out {out}");
            host.run_line(&line).assert_exit(0);
        }
        host.write("users.txt", format!("{seed}\n")).write("seen.csv", table(10..10 + seed));
    }
    for (line, part) in [
        ("recommend other 1", "differ in their model in other"),
        ("recommend same --users users.txt", "differ in their users"),
        ("recommend same 1 --seen seen.csv", "differ in their seen items"),
        ("recommend same --new seen.csv", "differ in their new users"),
    ] {
        assert_all_fail(&[(&first, line), (&second, line)], part);
    }
    first.run_line(&format!("{line} --cluster processes")).assert_exit(2).assert_error(&["use --workers"]);
}

#[test]
fn an_error_or_a_failure_on_one_rank_ends_all_without_output() {
    let dir = host();
    dir.write("bad.csv", table(8..1000) + &table(0..30_000)[21..].replace(",,", ",1,") + "k,oops,1,1\n");
    let expected = dir.run_line("predict run bad.csv").assert_exit(2).err;
    assert_all_fail(
        &[(&dir, "predict run bad.csv --output out.csv"); 3],
        expected.split(';').next().unwrap().trim_start_matches("dunlin: "),
    );
    assert_all_fail(
        &[(&dir, "predict run train.csv --output absent/out.csv"); 2],
        "its directory does not exist",
    );
    // Rank 1 blocks on this pipe once the ranks have met.
    dir.run_line("train mf --train train.csv --missing drop --epochs 1 --out mf").assert_exit(0);
    assert!(std::process::Command::new("mkfifo").arg(dir.path("pipe")).status().unwrap().success());
    dir.write("users.txt", "1\n");
    let lines = ["users.txt", "pipe"].map(|users| format!("recommend mf --users {users} --output out.csv"));
    let mut ranks = start(&[(&dir, &lines[0]), (&dir, &lines[1])]);
    let _writer = ranks[1].wait_for("the pipe to be opened", |_| {
        rustix::fs::open(
            dir.path("pipe"),
            rustix::fs::OFlags::WRONLY | rustix::fs::OFlags::NONBLOCK,
            0.into(),
        )
        .ok()
    });
    ranks[1].signal(Signal::KILL);
    ranks.remove(0).wait().assert_exit(4);
    assert!(!dir.path("out.csv").exists());
}

#[test]
fn an_io_error_on_one_rank_is_not_retried_while_the_others_wait() {
    let dir = host();
    dir.run_line("train mf --train train.csv --missing drop --epochs 1 --out mf").assert_exit(0);
    dir.write("hosts.txt", addresses(2).join("\n"));
    let line =
        "recommend mf --all --seen train.csv --missing drop --memory 99MB --cluster hosts:hosts.txt --rank";
    let ranks = [("0", "absent"), ("1", ".")].map(|(rank, scratch)| {
        dir.start_with_env(
            &[&line.split(' ').collect::<Vec<_>>()[..], &[rank]].concat(),
            &[("TMPDIR", scratch)],
        )
    });
    for rank in ranks {
        assert_contains(&rank.wait().assert_exit(1).err, "cannot create the scratch file");
    }
}

#[test]
fn all_ranks_succeed_if_the_output_is_closed_early() {
    let dir = host();
    dir.write("test.csv", table(0..40_000));
    let predict =
        format!("{} predict run test.csv --missing drop --cluster env", env!("CARGO_BIN_EXE_dunlin"));
    let script = format!("({predict}; echo exit $? >&2) | head -n 1");
    let output = dir.run(&["run", "-n", "3", "--", "sh", "-c", &script]).assert_exit(0);
    assert_eq!((output.out.lines().count(), output.err.matches("exit 0").count()), (1, 3), "{}", output.err);
    assert!(!output.err.contains("closed"), "{}", output.err);
}

#[test]
fn a_timeout_names_only_the_rank_that_never_joined() {
    let dir = TestDir::new();
    dir.write("hosts.txt", addresses(3).join("\n"));
    let start = |flags| dir.start_line(&format!("predict run data --cluster hosts:hosts.txt {flags}"));
    let (mut leader, worker) = (start("--rank 0 --stall-timeout 10"), start("--rank 1"));
    leader.wait_for_stderr("2 of 3");
    worker.signal(Signal::KILL); // as when it reaches its own timeout first
    assert_contains(&leader.wait().assert_exit(1).err, "; rank 2 is missing");
}
