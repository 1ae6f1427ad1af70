//! Tests of torchrun's flags in `dunlin run`. Shell commands stand in for Python.

use crate::common::{ProcessOutput, RunningProcess, TestDir, addresses, assert_contains};
use rustix::process::Signal;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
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
        "--nproc_per_node=2 --nnodes=3:3 --node_rank=1 --rdzv_backend=static --rdzv_endpoint=localhost:29400 --rdzv_id=job",
    ] {
        let output = run(flags, script).assert_exit(0);
        assert_eq!(
            sorted_lines(&output.out),
            ["2 0 1 6 2 localhost:29400 job", "3 1 1 6 2 localhost:29400 job"]
        );
    }
    assert_eq!(run("--rdzv-endpoint= --master-addr host", "echo $MASTER_ADDR").assert_exit(0).out, "host\n");
    let output = run("--standalone --master-addr localhost", "echo $WORLD_SIZE $MASTER_ADDR").assert_exit(0);
    assert_eq!(output.out, "1 127.0.0.1\n");
}

/// Waits until all ranks have started.
const AWAITS_ALL: &str =
    "touch rank$RANK; until test $(ls | grep -c rank) -ge $WORLD_SIZE; do sleep 0.05; done";

/// Returns the flags of a node that meets the others at a new endpoint.
fn c10d_flags(nodes: &str) -> String {
    format!("--nnodes {nodes} --rdzv-backend c10d --rdzv-endpoint {}", addresses(1)[0])
}

#[test]
fn c10d_assigns_the_ranks_of_unequal_nodes() {
    let (dir, flags) = (TestDir::new(), c10d_flags("3"));
    let script = "echo $RANK $LOCAL_RANK $GROUP_RANK/$GROUP_WORLD_SIZE $WORLD_SIZE $MASTER_ADDR:$MASTER_PORT $DUNLIN_PORT";
    let nodes = [1, 2, 3].map(|ranks| start(&dir, &format!("{flags} -n {ranks}"), script));
    let mut outputs = nodes.map(|node| node.wait().assert_exit(0).out);
    outputs.sort_by_key(|output| sorted_lines(output)[0].to_string());
    let master = outputs[0].lines().next().unwrap().splitn(5, ' ').last().unwrap();
    let mut ranks = 0..;
    for (node, output) in outputs.iter().enumerate() {
        for (local_rank, line) in sorted_lines(output).into_iter().enumerate() {
            assert_eq!(line, format!("{} {local_rank} {node}/3 6 {master}", ranks.next().unwrap()));
        }
    }
    assert_eq!(ranks.next(), Some(6));
}

#[test]
fn c10d_follows_node_ranks_and_the_local_address() {
    let (dir, flags) = (TestDir::new(), c10d_flags("2"));
    let start = |node| {
        start(&dir, &format!("{flags} --node-rank {node} --local-addr host{node}"), "echo $RANK $MASTER_ADDR")
    };
    let mut second = start(1);
    second.wait_for_stderr("waiting for the other nodes"); // It hosts the rendezvous.
    assert_eq!(start(0).wait().assert_exit(0).out, "0 host0\n");
    assert_eq!(second.wait().assert_exit(0).out, "1 host0\n");
}

#[test]
fn c10d_restarts_with_the_remaining_nodes() {
    let (dir, flags) = (TestDir::new(), c10d_flags("2:3") + " --rdzv-conf last_call_timeout=5");
    let script = &format!("echo $TORCHELASTIC_RESTART_COUNT $WORLD_SIZE; {AWAITS_ALL}; test $WORLD_SIZE = 2");
    let [lost, survivors @ ..] =
        [0, 1, 1].map(|restarts| start(&dir, &format!("{flags} --max-restarts {restarts}"), script));
    assert_eq!(lost.wait().assert_exit(1).out, "0 3\n");
    for survivor in survivors {
        assert_eq!(survivor.wait().assert_exit(0).out, "0 3\n1 2\n");
    }
}

/// Starts two nodes, and returns that of rank 0, which runs until the file `done` exists, and that of rank 1, which fails.
/// Node `host` hosts the rendezvous.
fn start_with_tolerated_failure(dir: &TestDir, host: usize, join_timeout: u32) -> [RunningProcess; 2] {
    let flags = c10d_flags("1:2");
    let endpoint = flags.rsplit(' ').next().unwrap();
    let script = &format!("{AWAITS_ALL}; echo started; test $RANK = 0 || exit 9; {AWAITS_DONE}");
    let options =
        format!("last_call_timeout=3,join_timeout={join_timeout} -n 1 --min-workers 1 --max-restarts 1");
    let start = |node| start(dir, &format!("{flags} --rdzv-conf {options} --node-rank {node}"), script);
    let mut first = start(host);
    first.wait_for("the endpoint", |_| TcpStream::connect(endpoint).ok());
    let mut nodes = [first, start(1 - host)];
    nodes.rotate_left(host);
    nodes
}

const AWAITS_DONE: &str = "until test -e done; do sleep 0.05; done";

#[test]
fn c10d_does_not_restart_beside_a_job_that_has_tolerated_the_failure() {
    for (host, reason) in [(0, "has already started"), (1, "may still be running")] {
        let dir = TestDir::new();
        let [running, failed] = start_with_tolerated_failure(&dir, host, 1);
        let failed = failed.wait().assert_exit(9);
        assert_eq!(failed.out, "started\n");
        assert_contains(&failed.err, "rank 1 exited (exit status: 9)");
        assert_contains(&failed.err, reason);
        dir.write("done", "");
        running.wait().assert_exit(0);
    }
}

#[test]
fn c10d_stops_waiting_for_a_restart_when_the_job_succeeds() {
    let dir = TestDir::new();
    let [running, mut failed] = start_with_tolerated_failure(&dir, 0, 3600);
    failed.wait_for_stderr("restarts)\ndunlin: waiting for the other nodes");
    dir.write("done", "");
    running.wait().assert_exit(0);
    assert_contains(&failed.wait().assert_exit(9).err, "the job has finished on the other nodes");
}

#[test]
fn c10d_does_not_restart_a_job_with_a_node_of_the_next_one() {
    let (dir, flags) =
        (TestDir::new(), c10d_flags("2") + " -n 1 --max-restarts 1 --rdzv-conf join_timeout=3");
    let fails_to_save = format!("test $RANK = 1 || {{ {AWAITS_DONE}; echo saving; exit 9; }}");
    let [saving, finished] =
        [0, 1].map(|node| start(&dir, &format!("{flags} --node-rank {node}"), &fails_to_save));
    finished.wait().assert_exit(0);
    let next = start(&dir, &flags, "echo next");
    dir.write("done", "");
    assert_eq!(saving.wait().assert_exit(9).out, "saving\n");
    assert_eq!(next.wait().assert_exit(1).out, "");
}

#[test]
fn c10d_starts_a_second_job_only_after_the_first() {
    let (dir, flags) =
        (TestDir::new(), c10d_flags("1:2") + " --rdzv-conf last_call_timeout=0 -n 1 --min-workers 1");
    let mut first = start(&dir, &flags, &format!("echo started >&2; {AWAITS_DONE}"));
    first.wait_for_stderr("started");
    let mut second = start(&dir, &flags, "ls done");
    second.wait_for_stderr("same_command=false");
    dir.write("done", "");
    first.wait().assert_exit(0);
    assert_eq!(second.wait().assert_exit(0).out, "done\n");
}

/// Prints the attempt's settings, and runs until the file `done` exists. It exits with code 0 on `SIGTERM`, as a script that saves may.
fn reports_and_waits() -> String {
    format!(
        "trap 'exit 0' TERM; echo $TORCHELASTIC_RESTART_COUNT/$WORLD_SIZE | tee -a /dev/stderr; {AWAITS_DONE}"
    )
}

#[test]
fn c10d_restarts_all_nodes_when_one_of_the_same_job_arrives() {
    let (dir, flags) = (TestDir::new(), c10d_flags("2:3") + " --rdzv-conf last_call_timeout=0 -n 1");
    let start = |id| start(&dir, &format!("{flags} --rdzv-id {id}"), &reports_and_waits());
    let mut first_nodes = [start("a"), start("a")];
    first_nodes.iter_mut().for_each(|node| node.wait_for_stderr("0/2"));
    let mut stray = start("b");
    stray.wait_for_stderr(r#"it runs the job "--rdzv-id b"#);
    stray.signal(Signal::TERM);
    stray.wait().assert_exit(3);
    let mut late = start("a");
    first_nodes.iter_mut().chain([&mut late]).for_each(|node| node.wait_for_stderr("0/3"));
    dir.write("done", "");
    assert_eq!(first_nodes.map(|node| node.wait().assert_exit(0).out), ["0/2\n0/3\n"; 2]);
    assert_eq!(late.wait().assert_exit(0).out, "0/3\n");
}

#[test]
fn c10d_restarts_ranks_that_wait_for_a_failed_node() {
    let (dir, flags) =
        (TestDir::new(), c10d_flags("2") + " -n 1 --max-restarts 1 --rdzv-conf same_command=false");
    let mut waiting = start(&dir, &flags, &reports_and_waits());
    let fails_once = "until test -e fail; do sleep 0.05; done; test $TORCHELASTIC_RESTART_COUNT = 1";
    let failing = start(&dir, &flags, fails_once);
    waiting.wait_for_stderr("0/2");
    dir.write("fail", "");
    // A node that has finished does not count as failed.
    failing.wait().assert_exit(0);
    dir.write("done", "");
    assert_eq!(waiting.wait().assert_exit(0).out, "0/2\n1/2\n");
}

#[test]
fn c10d_reports_a_failed_node_but_stops_no_ranks_without_a_restart() {
    let (dir, flags) = (TestDir::new(), c10d_flags("2") + " -n 1 --rdzv-conf same_command=false");
    let mut waiting = start(&dir, &flags, &format!("touch started; {}", reports_and_waits()));
    start(&dir, &flags, "until test -e started; do sleep 0.05; done; exit 9").wait().assert_exit(9);
    waiting.wait_for_stderr("another node has failed; the ranks may wait");
    dir.write("done", "");
    waiting.wait().assert_exit(0);
}

#[test]
fn c10d_restarts_a_node_whose_ranks_finish_as_another_arrives() {
    let (dir, flags) =
        (TestDir::new(), c10d_flags("2:3") + " --rdzv-conf last_call_timeout=0,same_command=false -n 1");
    let mut host = start(&dir, &flags, &reports_and_waits());
    host.wait_for("the endpoint", |_| TcpStream::connect(flags.split(' ').nth(5).unwrap()).ok());
    let script =
        "echo $WORLD_SIZE | tee -a /dev/stderr; until test -e finish; do sleep 0.05; done; touch finished";
    let mut finishing = start(&dir, &flags, script);
    finishing.wait_for_stderr("2\n");
    host.wait_for_stderr("0/2");
    // The suspended launcher learns of the finished rank and of the arrival at the same time.
    finishing.signal(Signal::STOP);
    dir.write("finish", "");
    host.wait_for("the rank to finish", |_| dir.path("finished").exists().then_some(()));
    let late = start(&dir, &flags, "echo $WORLD_SIZE");
    host.wait_for_stderr("a node has arrived");
    finishing.signal(Signal::CONT);
    assert_eq!(finishing.wait().assert_exit(0).out, "2\n3\n");
    dir.write("done", "");
    assert_eq!([host, late].map(|node| node.wait().assert_exit(0).out), ["0/2\n0/3\n", "3\n"]);
}

#[test]
fn c10d_lets_a_finishing_job_end_before_a_node_that_arrives() {
    let (dir, flags) =
        (TestDir::new(), c10d_flags("1:2") + " --rdzv-conf last_call_timeout=0,same_command=false");
    let script = format!(
        "test $RANK = 0 || {{ echo $$ >finished; exit; }}; until test -s finished && ! kill -0 $(cat finished); do sleep 0.05; done; {}",
        reports_and_waits()
    );
    let mut saving = start(&dir, &format!("{flags} -n 2"), &script);
    saving.wait_for_stderr("0/2");
    let mut late = start(&dir, &format!("{flags} -n 1"), "ls done");
    late.wait_for_stderr("waiting for the other nodes");
    dir.write("done", "");
    assert_eq!(saving.wait().assert_exit(0).out, "0/2\n");
    let late = late.wait().assert_exit(0);
    assert_eq!(late.out, "done\n");
    assert_contains(&late.err, "the job has finished without this node");
}

#[test]
fn c10d_waits_for_the_ranks_of_min_workers() {
    let (dir, flags) =
        (TestDir::new(), c10d_flags("1:2") + " --rdzv-conf last_call_timeout=1 -n 1 --min-workers 2");
    let mut first = start(&dir, &flags, "echo $WORLD_SIZE");
    first.wait_for_stderr("waiting for the other nodes"); // That takes longer than the last call.
    for node in [start(&dir, &flags, "echo $WORLD_SIZE"), first] {
        assert_eq!(node.wait().assert_exit(0).out, "2\n");
    }
}

#[test]
fn c10d_starts_no_rank_of_an_incomplete_or_inconsistent_job() {
    let (dir, flags) = (TestDir::new(), c10d_flags("2"));
    let start = |extra: &str| start(&dir, &format!("{flags} {extra}"), "touch started");
    start("--rdzv-conf join_timeout=1").wait().assert_exit(1).assert_error(&["1 of at least 2"]);
    for node in ["-n 1 --min-workers 3"; 2].map(start) {
        assert_contains(&node.wait().assert_exit(2).err, "1 to 2");
    }
    let mut waiting = start("-n 1");
    waiting.wait_for_stderr("waiting for the other nodes");
    waiting.signal(Signal::TERM);
    waiting.wait().assert_exit(3);
    assert!(!dir.path("started").exists());
}

const PRINTS: &str = "echo out$RANK; printf err$RANK >&2";

#[test]
fn output_goes_to_log_files_and_to_the_console() {
    let dir = TestDir::new();
    let flags = "-n 4 --rdzv-id a/b --role rank --log-dir logs --tee 0:3,2:3 -r 1:1 --local-ranks-filter 0,1";
    let output = start(&dir, flags, PRINTS).wait().assert_exit(0);
    assert_eq!(output.out, "[rank0]:out0\n");
    let shown = ["[rank0]:err0\n", "err1", "err2", "err3"].map(|text| output.err.contains(text));
    assert_eq!(shown, [true, true, false, false], "{}", output.err);
    let job = std::fs::read_dir(dir.path("logs")).unwrap().next().unwrap().unwrap();
    assert!(job.file_name().to_str().unwrap().starts_with("a_b_"));
    let read = |name| std::fs::read_to_string(job.path().join("attempt_0").join(name)).unwrap_or_default();
    let files = ["0/stdout.log", "1/stdout.log", "1/stderr.log", "2/stderr.log", "3/stdout.log"];
    assert_eq!(files.map(read), ["out0\n", "out1\n", "", "err2", ""]);
    assert_eq!(run("-n 1 --log-dir /dev/null -r 3", PRINTS).assert_exit(0).out, "out0\n");
}

#[test]
fn the_launcher_names_a_last_rank_whose_error_is_not_on_the_console() {
    assert_contains(&run("-n 1", "kill -KILL $$").assert_exit(137).err, "rank 0 exited (signal: 9");
    assert_contains(
        &run("-n 1 --local-ranks-filter 1", "exit 9").assert_exit(9).err,
        "rank 0 exited (exit status: 9",
    );
    assert_eq!(run("-n 1", "echo error >&2; exit 9").assert_exit(9).err, "error\n");
}

#[test]
fn tee_shows_the_output_of_a_running_rank_and_of_every_attempt() {
    let dir = TestDir::new();
    let script = "echo ready$TORCHELASTIC_RESTART_COUNT >&2; until test -e seen; do sleep 0.05; done; seq 300000; exit 9";
    let mut running = start(&dir, "-n 1 --log-dir logs -t 3 --max-restarts 1", script);
    running.wait_for_stderr("[default0]:ready0");
    dir.write("seen", "");
    let attempt: String = (1..=300_000).map(|number| format!("[default0]:{number}\n")).collect();
    assert!(running.wait().assert_exit(9).out == attempt.repeat(2));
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
    assert_contains(&start(&[], "4:1").assert_exit(2).err, "invalid value '4:1' for PET_NNODES");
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
        ("--nnodes 1:4", "a range needs --rdzv-backend c10d"),
        ("--nnodes 2 --node-rank 2", "invalid value '2' for --node-rank"),
        ("--nnodes 2 --standalone", "--standalone runs on one machine"),
        ("--nnodes 2 --rdzv-backend c10d --rdzv-conf join_timeout=soon", "expected whole seconds"),
        ("-n 2 --tee 4", "invalid value '4' for '--tee"),
        ("--nnodes 2 --master-port 0", "give a port above 0"),
        ("-n many", "invalid value 'many' for -n"),
        ("-n 2 --numa-binding node", "unsupported option '--numa-binding'"),
        ("-n 2 --strategy allreduce", "need a Python script"),
        ("-n 2 --min-workers 1 --replace --strategy allreduce", "--replace"),
        ("-n 2 --approximate-gather", "--strategy"),
    ] {
        assert_contains(&run(flags, "true").assert_exit(2).err, part);
    }
}
