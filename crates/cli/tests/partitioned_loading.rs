//! Tests of runs in which each rank parses only a part of the input. The model must be bitwise identical to
//! that of one worker.

use crate::common::retry::{missed_if, retry_if_missed};
use crate::common::{ProcessOutput, RunningProcess, TIMEOUTS_VARIABLE, TestDir, addresses, assert_contains};
use rustix::process::Signal;

const TRAIN: &str = "train logistic --train data --categorical shop,city --epochs 1 --out run";

/// Returns a table with numeric and categorical columns, of about 40 bytes per row.
fn table(seed: u64, rows: usize) -> String {
    let mut rng = dunlin::rng::stream(seed, "table", &[]);
    let row = |_| {
        let (x, shop, city) = (rng.normal(), rng.below(400), rng.below(9));
        let label = u8::from(x + (shop % 2) as f64 + rng.normal() > 0.5);
        format!("{x:.6},{:.6},shop number {shop},city {city},{label}\n", rng.normal())
    };
    "x,y,shop,city,label\n".to_string() + &(0..rows).map(row).collect::<String>()
}

/// Creates a host with the given parts of a table in `data/`.
fn host(parts: &[u64], rows: usize) -> TestDir {
    let dir = TestDir::new();
    std::fs::create_dir(dir.path("data")).unwrap();
    for part in parts {
        dir.write(&format!("data/part-{part}.csv"), table(*part, rows));
    }
    dir
}

/// Starts one rank of `line` on each host.
fn start(hosts: &[TestDir], line: &str) -> Vec<RunningProcess> {
    let host_list = addresses(hosts.len()).join("\n");
    let start = |(rank, host): (usize, &TestDir)| {
        host.write("hosts.txt", &host_list)
            .start_line(&format!("{line} --cluster hosts:hosts.txt --rank {rank}"))
    };
    hosts.iter().enumerate().map(start).collect()
}

#[test]
fn processes_and_threads_train_the_model_of_one_worker() {
    let dir = host(&[0, 1], 30_000);
    dir.write("test.csv", table(9, 500));
    for (name, flags) in [
        ("logistic", "--validation 0.1"),
        ("logistic", "--hash-bits 8 --memory 200MB"),
        ("mlp", "--set hidden=4 --set batch=6000"),
        ("mlp", "--label x --set task=regression --set hidden=4 --set batch=6000"),
        ("kmeans", "--weight label --set clusters=3"),
        ("lasso", "--label x --strategy scheduled"),
    ] {
        let line = format!(
            "train {name} --train data --test test.csv --categorical shop,city --lanes 3 --epochs 2 {flags}"
        );
        let train = |cluster: &str| {
            let metrics =
                dir.run_line(&format!("{line} {cluster} --json --out run")).assert_exit(0).json()["metrics"]
                    .take();
            let result = (metrics, dir.model("run"), dir.text("run/names.json"));
            std::fs::remove_dir_all(dir.path("run")).unwrap();
            result
        };
        let expected = train("--workers 1");
        assert!(train("--workers 3 --cluster processes") == expected, "{line}");
        assert!(train("--workers 2 --cluster threads") == expected, "{line}");
    }
}

#[test]
fn a_file_in_another_directory_is_a_copy_only_if_its_contents_are_equal() {
    let rows = table(0, 60_000);
    for (contents, code) in [(rows.clone(), 0), (rows.replacen("city 1", "city 2", 1), 2)] {
        let (dir, host_list) = (TestDir::new(), addresses(2).join("\n"));
        dir.write("hosts.txt", host_list);
        let ranks = [(0, &rows), (1, &contents)].map(|(rank, contents)| {
            std::fs::create_dir(dir.path(&format!("day{rank}"))).unwrap();
            dir.write(&format!("day{rank}/part.csv"), contents).start_line(&format!(
                "train logistic --train day{rank} --ignore shop,city --epochs 1 --cluster hosts:hosts.txt --rank {rank}"
            ))
        });
        let [_, worker] = ranks.map(|rank| rank.wait().assert_exit(code));
        assert_eq!(worker.err.contains("day1/part.csv holds data that is not part of the run"), code != 0);
    }
}

#[test]
fn cross_validation_before_training_sends_no_rows() {
    let dir = host(&[0, 1], 30_000);
    let line = "train lasso --train data --label x --ignore shop,city --strategy scheduled --set cut=rows \
                --lanes 3 --epochs 1 --json";
    let run = |flags: &str| dir.run_line(&format!("{line} {flags}")).assert_exit(0).json();
    let cluster = "--workers 3 --cluster processes --elastic off";
    let (selected, fixed) = (run(cluster), run(&format!("{cluster} --set lambda=0.01")));
    assert_eq!(selected["metrics"], run("--workers 1")["metrics"]);
    let [selected, fixed] = [selected, fixed].map(|report| report["bytes_sent"].as_u64().unwrap());
    // Less than one additional byte per row.
    assert!(selected < fixed + 60_000, "{selected} bytes, against {fixed} with a fixed penalty");
}

#[test]
fn hosts_may_hold_different_parts() {
    let line = "train logistic --train data --categorical shop,city --lanes 3 --epochs 3 --out run";
    let (hosts, single_host) =
        ([&[][..], &[0, 2, 3], &[1, 3, 10]].map(|parts| host(parts, 500)), host(&[0, 1, 2, 3, 10], 500));
    let ranks: Vec<_> = start(&hosts, line).into_iter().map(|rank| rank.wait().assert_exit(0)).collect();
    assert_contains(&ranks[0].err, "data has no files on rank 0; the dataset consists of the 5 files");
    single_host.run_line(line).assert_exit(0);
    assert!(hosts[0].model("run") == single_host.model("run"));
}

#[test]
fn a_file_that_no_host_has_is_named() {
    let line = "train logistic --train data/part-0.csv --train data/part-1.csv --train data/part-9.csv";
    for rank in start(&[host(&[0], 500), host(&[1], 500)], line) {
        rank.wait().assert_exit(2).assert_error(&["data/part-9.csv: no host has such a file"]);
    }
}

/// Starts an elastic run on three hosts, of which the second fails before the files are listed. Returns the leader's output.
fn fail_before_listing(parts: [&[u64]; 3], variable: Option<(&str, &str)>) -> ProcessOutput {
    let (hosts, address) = (parts.map(|parts| host(parts, 500)), addresses(1).remove(0));
    let line = format!("{TRAIN} --cluster join:{address} --workers 3 --heartbeat-timeout 3");
    let variables =
        Vec::from_iter(variable.into_iter().chain([(TIMEOUTS_VARIABLE, "rendezvous_log_delay=0.01")]));
    let start = |host: &TestDir| host.start_with_env(&Vec::from_iter(line.split(' ')), &variables);
    let mut leader = start(&hosts[0]);
    leader.wait_for_stderr("1 of 3 ranks connected");
    let failing = start(&hosts[1]);
    leader.wait_for_stderr("2 of 3 ranks connected");
    failing.signal(Signal::STOP);
    let _survivor = start(&hosts[2]);
    leader.wait()
}

#[test]
fn a_host_that_fails_before_it_lists_its_parts_stops_the_run() {
    fail_before_listing([&[0], &[1], &[2]], None)
        .assert_exit(8)
        .assert_error(&["the 2 files in data on the others may be"]);
    let leader = fail_before_listing([&[0, 1]; 3], None).assert_exit(0);
    assert_contains(&leader.err, "warning: a host failed before it had listed its files");
    assert_contains(&leader.err, "; its address was 127.0.0.1:");
    assert!(!leader.err.contains("new leader"), "{}", leader.err);
}

#[test]
fn partitions_from_python_are_incomplete_even_if_one_survivor_has_all_listed_files() {
    fail_before_listing([&[0], &[1], &[]], Some(("DUNLIN_PARTITIONS", "1")))
        .assert_exit(8)
        .assert_error(&["a rank failed before it had listed its own partitions"]);
}

#[test]
fn starting_without_some_hosts_gives_a_warning_if_the_others_hold_different_parts() {
    for (parts, has_warning) in [([&[0][..], &[1]], true), ([&[0, 1], &[1]], true), ([&[0], &[0]], false)] {
        let (hosts, address) = (parts.map(|parts| host(parts, 500)), addresses(1).remove(0));
        let line = format!("{TRAIN} --cluster join:{address} --workers 3 --min-workers 2");
        let mut leader = hosts[0].start_with_timeouts(&line, "rendezvous_log_delay=0.01,settle=0.5");
        leader.wait_for_stderr("1 of 3 ranks connected");
        let _worker = hosts[1].start_line(&line);
        let log = leader.wait().assert_exit(0).err;
        assert_eq!(log.contains("only 2 of 3 ranks have joined"), has_warning, "{log}");
        assert_eq!(log.contains("using the 1 file in data; hosts that join later"), !has_warning, "{log}");
    }
}

/// Runs `line` on all `hosts`, and returns the leader's log.
fn leader_log(hosts: &[TestDir], line: &str) -> String {
    let mut outputs: Vec<_> = start(hosts, line).into_iter().map(|rank| rank.wait().assert_exit(0)).collect();
    outputs.remove(0).err
}

#[test]
fn resuming_without_a_run_gives_a_warning_if_the_hosts_hold_different_parts() {
    for (part, has_warning) in [(0, false), (1, true)] {
        let log = leader_log(&[host(&[0], 500), host(&[part], 500)], &format!("{TRAIN} --resume"));
        assert_eq!(log.contains("warning: --resume found no run"), has_warning, "{log}");
    }
}

#[test]
fn resuming_without_a_host_reports_its_test_files() {
    let hosts = [0, 1, 2].map(|part| {
        let host = host(&[part], 500);
        host.write("train.csv", table(9, 500));
        host
    });
    let line = "train mlp --train train.csv --test data --categorical shop,city --lanes 3 --checkpoint-epochs 1 --out run";
    leader_log(&hosts, &format!("{line} --epochs 1"));
    assert!(!leader_log(&hosts, &format!("{line} --epochs 2 --resume")).contains("before the resume"));
    let log = leader_log(&hosts[..2], &format!("{line} --epochs 3 --resume"));
    assert_contains(&log, "warning: data has 2 files, but had 3 before the resume");
    let alone = hosts[0].run_line(&format!("{line} --epochs 4 --resume --cluster threads")).assert_exit(0);
    assert_contains(&alone.err, "warning: data has 1 file, but had 2 before the resume");
}

#[test]
fn different_files_with_one_name_are_rejected() {
    let hosts = [host(&[0], 500), host(&[1], 500)];
    hosts[1].write("data/part-0.csv", table(2, 500));
    for rank in start(&hosts, "train logistic --train data --categorical shop,city") {
        rank.wait().assert_exit(2).assert_error(&["rank 1 on the host", "data/part-0.csv differs"]);
    }
}

#[test]
fn copies_with_the_timestamps_of_an_archive_are_compared() {
    let hosts = [host(&[0], 500), host(&[0, 1], 500)];
    hosts[1].write("data/part-0.csv", table(0, 500).replace("city 1", "city 2"));
    for host in &hosts {
        std::fs::File::open(host.path("data/part-0.csv"))
            .unwrap()
            .set_modified(std::time::UNIX_EPOCH)
            .unwrap();
        dunlin_os::time::sleep(std::time::Duration::from_millis(20)); // The kernel's clock for files is coarse.
    }
    for rank in start(&hosts, "train logistic --train data --categorical shop,city") {
        rank.wait().assert_exit(2).assert_error(&["data/part-0.csv differs"]);
    }
}

/// Returns the number of unlinked files that a process has open, or 0 without `/proc`.
fn scratch_files(process: &RunningProcess) -> usize {
    let files =
        std::fs::read_dir(format!("/proc/{}/fd", process.pid().as_raw_nonzero())).into_iter().flatten();
    let targets = files.flatten().filter_map(|file| file.path().read_link().ok());
    targets.filter(|target| target.to_string_lossy().ends_with("(deleted)")).count()
}

#[test]
fn a_host_that_cannot_list_its_files_stops_the_run() {
    let hosts = [host(&[0], 500), host(&[1], 500)];
    std::os::unix::fs::symlink("nowhere", hosts[1].path("data/part-2.csv")).unwrap();
    for rank in start(&hosts, "train logistic --train data --categorical shop,city") {
        rank.wait().assert_exit(2).assert_error(&["data/part-2.csv: broken symbolic link"]);
    }
}

#[test]
fn recovery_uses_copies_of_the_blocks_and_names_files_that_are_lost() {
    let line = "train logistic --train data --categorical shop,city --lanes 4 --set tolerance=1e-12 --set solver=dual --epochs 30";
    let slow = format!("{line} --slow random:1:10 --checkpoint-epochs 1 --out run");
    let single_host = host(&[0, 1, 2, 3], 500);
    single_host.run_line(&format!("{line} --out run")).assert_exit(0);
    // Ranks 1 and 3 keep copies for each other.
    for failed in [&[1][..], &[1, 3]] {
        let (hosts, mut ranks, open_copies) = retry_if_missed(|| {
            let hosts = [0, 1, 2, 3].map(|part| host(&[part], 500));
            let mut ranks = start(&hosts, &slow);
            ranks[0].wait_for_stderr("epoch    3 ");
            let open_copies = scratch_files(&ranks[0]);
            // Stop the ranks first, so that they fail at the same point of the run.
            failed.iter().for_each(|rank| ranks[*rank].signal(Signal::STOP));
            missed_if(ranks[0].has_logged_epoch(19))?;
            Ok((hosts, ranks, open_copies))
        });
        assert!(open_copies > 0 || !cfg!(target_os = "linux"));
        failed.iter().for_each(|rank| ranks[*rank].signal(Signal::KILL));
        if failed.len() == 1 {
            ranks[0].wait_for_stderr("epoch   20 ");
            assert!(
                scratch_files(&ranks[0]) <= open_copies,
                "the copies from before the failure are still open"
            );
        }
        let leader = ranks.remove(0).wait();
        if failed.len() == 1 {
            assert_contains(&leader.assert_exit(0).err, "recovering with the surviving workers");
            assert!(hosts[0].model("run") == single_host.model("run"));
        } else {
            leader
                .assert_exit(8)
                .assert_error(&["no remaining host has", "data/part-1.csv, data/part-3.csv"]);
        }
    }
}
