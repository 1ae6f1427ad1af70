//! Tests of torchrun's flags in `dunlin run`. Shell commands stand in for Python.

use crate::common::{ProcessOutput, RunningProcess, TestDir, assert_contains};
use rustix::process::Signal;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

fn start(dir: &TestDir, flags: &str, script: &str) -> RunningProcess {
    dir.start(&[&["run"], &flags.split(' ').collect::<Vec<_>>()[..], &["--", "sh", "-c", script]].concat())
}

fn run(flags: &str, script: &str) -> ProcessOutput {
    start(&TestDir::new(), flags, script).wait()
}

fn sorted_lines(text: &str) -> Vec<&str> {
    let mut lines: Vec<_> = text.lines().collect();
    lines.sort_unstable();
    lines
}

#[test]
fn ranks_are_numbered_across_nodes() {
    let script = "echo $RANK $LOCAL_RANK $GROUP_RANK $WORLD_SIZE $LOCAL_WORLD_SIZE $MASTER_ADDR:$MASTER_PORT \
                  $TORCHELASTIC_RUN_ID";
    for flags in [
        "--nproc-per-node 2 --nnodes 3 --node-rank 1 --master-addr localhost --master-port 29400 --rdzv-id job",
        "--nproc_per_node=2 --nnodes=3:3 --node_rank=1 --rdzv_backend=c10d --rdzv_endpoint=localhost --rdzv_id=job",
    ] {
        let output = run(flags, script).assert_exit(0);
        assert_eq!(
            sorted_lines(&output.out),
            ["2 0 1 6 2 localhost:29400 job", "3 1 1 6 2 localhost:29400 job"]
        );
    }
    let output = run("--standalone --master-addr localhost", "echo $WORLD_SIZE $MASTER_ADDR").assert_exit(0);
    assert_eq!(output.out, "1 127.0.0.1\n");
}

#[test]
fn variables_of_torchrun_stand_in_for_absent_flags() {
    let start = |flags: &[&str], nodes| {
        let variables = [("PET_NPROC_PER_NODE", "2"), ("PET_NNODES", nodes), ("PET_NODE_RANK", "1")];
        let arguments = [&["run"], flags, &["--", "sh", "-c", "echo $RANK $WORLD_SIZE"]].concat();
        let dir = TestDir::new();
        dir.start_with_env(&arguments, &variables).wait()
    };
    assert_eq!(sorted_lines(&start(&[], "3").assert_exit(0).out), ["2 6", "3 6"]);
    assert_eq!(start(&["-n", "1", "--nnodes", "2"], "1:4").assert_exit(0).out, "1 2\n");
    assert_eq!(start(&["-n", "1", "--standalone"], "3").assert_exit(0).out, "0 1\n");
    assert_contains(&start(&[], "1:4").assert_exit(2).err, "invalid value '1:4' for PET_NNODES");
}

#[test]
fn min_workers_counts_the_ranks_of_all_nodes() {
    let flags = "-n 2 --nnodes 2 --node-rank 1";
    let script = "test $RANK = 3 || exit 9; until grep -q 'status: 9' .*.err; do sleep 0.05; done";
    run(flags, script).assert_exit(9);
    run(&format!("{flags} --min-workers 3"), script).assert_exit(0);
    run(&format!("{flags} --min-workers 1"), "exit 9").assert_exit(9);
}

#[test]
fn all_ranks_restart_after_a_failure() {
    let script = "test $RANK = 0 || { echo $TORCHELASTIC_RESTART_COUNT/$TORCHELASTIC_MAX_RESTARTS; \
                  test $TORCHELASTIC_RESTART_COUNT = 2 || exit 9; }";
    assert_eq!(run("-n 2 --max-restarts 5", script).assert_exit(0).out, "0/5\n1/5\n2/5\n");
    assert_eq!(run("-n 2 --max_restarts 1", script).assert_exit(9).out, "0/1\n1/1\n");
}

const SAVES_ON_SIGTERM: &str =
    "trap 'echo saved; exit 3' TERM; echo ready >&2; while true; do sleep 0.05; done";

#[test]
fn a_stopped_job_is_not_restarted() {
    let dir = TestDir::new();
    let mut running = start(&dir, "-n 1 --max-restarts 1 --notice slurm", SAVES_ON_SIGTERM);
    running.wait_for_stderr("ready");
    running.signal(Signal::USR1);
    assert_eq!(running.wait().assert_exit(3).out, "saved\n");
}

#[test]
fn a_preemption_notice_reaches_the_ranks_as_sigterm() {
    let (dir, service) = (TestDir::new(), TcpListener::bind("127.0.0.1:0").unwrap());
    let flags = format!("-n 1 --notice gcp=http://{}", service.local_addr().unwrap());
    let mut running = start(&dir, &flags, SAVES_ON_SIGTERM);
    running.wait_for_stderr("ready");
    std::thread::spawn(move || {
        for mut stream in service.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ =
                stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\nConnection: close\r\n\r\nTRUE");
        }
    });
    let output = running.wait().assert_exit(3);
    assert_eq!(output.out, "saved\n");
    assert_contains(&output.err, "preemption notice: Compute Engine is preempting this VM");
}

#[test]
fn scripts_and_modules_run_in_python() {
    let dir = TestDir::new();
    dir.write("train.py", "").write("direct.py", "#!/bin/sh\necho direct");
    std::fs::set_permissions(dir.path("direct.py"), std::fs::Permissions::from_mode(0o755)).unwrap();
    let run = |line: &str| {
        let arguments: Vec<_> = line.split(' ').collect();
        dir.start_with_env(&arguments, &[("PYTHON_EXEC", "echo")]).wait().assert_exit(0).out
    };
    assert_eq!(run("run train.py -n 5 -m"), "-u train.py -n 5 -m\n");
    assert_eq!(run("run -n 1 -m package.train --lr 1"), "-u -m package.train --lr 1\n");
    assert_eq!(run("run -n 1 -- ./direct.py"), "direct\n");
    let line = run("run --strategy diloco:9 train.py --lr 1");
    assert!(
        line.starts_with("-u -m dunlin._distributed {") && line.ends_with("} train.py --lr 1\n"),
        "{line}"
    );
    assert_contains(&line, r#""strategy":"diloco:9""#);
}

#[test]
fn unsupported_flags_are_rejected() {
    for (flags, part) in [
        ("--nnodes 1:4", "a range of nodes is not supported"),
        ("--nnodes 2 --node-rank 2", "invalid value '2' for --node-rank"),
        ("--nnodes 2 --standalone", "--standalone runs on one machine"),
        ("--nnodes 2 --rdzv-backend c10d --rdzv-endpoint localhost", "pass --node-rank"),
        ("--nnodes 2 --master-port 0", "give a port above 0"),
        ("-n many", "invalid value 'many' for -n"),
        ("-n 2 --tee 3", "unsupported option '--tee'"),
        ("-n 2 --strategy allreduce", "need a Python script"),
        ("-n 2 --min-workers 1 --replace --strategy allreduce", "--replace"),
        ("-n 2 --approximate-gather", "--strategy"),
    ] {
        assert_contains(&run(flags, "true").assert_exit(2).err, part);
    }
}
