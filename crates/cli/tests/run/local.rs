//! Tests of the restart and stop policies of the local and spot launchers.

use crate::common::{RunningProcess, TIMEOUTS_VARIABLE, TestDir, dunlin};
use rustix::process::Signal;

/// Returns a script in which the process that meets `condition` exits once with code 4, and all others wait
/// for its replacement.
fn evicted_once(condition: &str) -> String {
    format!(
        "if test {condition}; then mkdir evicted 2>/dev/null && exit 4; touch replaced; fi
        until test -e replaced; do sleep 0.05; done"
    )
}

/// Returns a command with which a process reports that it has `rank` in a group whose leader is rank 1.
fn report_rank_1_as_leader(rank: &str) -> String {
    let report = r#"{"membership": {"group": 0, "rank": %s, "leader": 1, "has_left": false}}"#;
    format!("printf '{report}' {rank} > ${{DUNLIN_REPORT_FILE}}")
}

#[test]
fn evicted_workers_are_replaced() {
    for (launcher, condition) in
        [("run -n 2 --min-workers 1 --replace", "$RANK = 1"), ("spot run -n 1", "$DUNLIN_SPOT_ROLE = work")]
    {
        let (launcher, script): (Vec<&str>, _) = (launcher.split(' ').collect(), evicted_once(condition));
        let output =
            TestDir::new().run(&[&launcher[..], &["--", "sh", "-c", &script]].concat()).assert_exit(0);
        assert!(output.err.contains("(exit status: 4); starting a replacement"), "{output}");
    }
}

#[test]
fn rank_0_is_replaced_only_with_a_coordinator() {
    let (launcher, script) =
        (["run", "-n", "2", "--min-workers", "1", "--replace"], evicted_once("$RANK = 0"));
    TestDir::new().run(&[&launcher[..], &["--", "sh", "-c", &script]].concat()).assert_exit(4);
    let script = format!("echo $DUNLIN_COORDINATOR; {script}; {}", report_rank_1_as_leader("$((2 - RANK))"));
    let arguments = [&launcher[..], &["--coordinator", "shared", "--", "sh", "-c", &script]].concat();
    assert_eq!(TestDir::new().run(&arguments).assert_exit(0).out, "shared\n".repeat(3));
}

#[test]
fn a_suspended_rank_does_not_keep_a_finished_run_alive() {
    // In the second case, rank 1 has taken over from rank 0.
    for (rank, flags) in [(1, &[][..]), (0, &["--coordinator", "shared"])] {
        let script = format!("test $RANK != {rank} || kill -STOP $$; {}", report_rank_1_as_leader("$RANK"));
        let arguments =
            [&["run", "-n", "2", "--min-workers", "1"], flags, &["--", "sh", "-c", &script]].concat();
        let dir = TestDir::new();
        let output = dir
            .start_with_env(&arguments, &[(TIMEOUTS_VARIABLE, "child_exit_grace=0.1")])
            .wait()
            .assert_exit(0);
        assert!(output.err.contains(&format!("rank {rank} is suspended")), "{output}");
    }
}

#[test]
fn a_replacement_that_is_still_connecting_is_stopped_after_the_run() {
    let connect = r#"trap 'touch stopped; exit 1' TERM; echo '{"is_connecting": true}' > $DUNLIN_REPORT_FILE
        for _ in $(seq 200); do sleep 0.1; done"#;
    let script = format!("{}; test $RANK = 0 || {{ {connect}; }}", evicted_once("$RANK = 1"));
    let dir = TestDir::new();
    let arguments = ["run", "-n", "2", "--min-workers", "1", "--replace", "--", "sh", "-c", &script];
    dir.start_with_env(&arguments, &[(TIMEOUTS_VARIABLE, "child_exit_grace=1")]).wait().assert_exit(0);
    assert!(dir.path("stopped").exists());
}

#[test]
fn predicting_on_several_ranks_gives_one_warning() {
    let dir = TestDir::new();
    dunlin(&dir, "train softmax --train sample:digits --epochs 1 --out model").assert_exit(0);
    let warnings = |ranks| {
        let predict = [env!("CARGO_BIN_EXE_dunlin"), "predict", "model", "sample:digits-test", "--labels"];
        let output = dir.start(&[&["run", "-n", ranks, "--"], &predict[..]].concat()).wait().assert_exit(0);
        output.err.matches("add --cluster env to divide it").count()
    };
    assert_eq!([warnings("1"), warnings("3")], [0, 1]);
}

#[test]
fn children_save_when_the_terminal_closes() {
    let dir = TestDir::new();
    let script = "trap 'touch saved; exit 3' TERM; echo ready >&2; while true; do sleep 0.05; done";
    let mut running = dir.start(&["run", "-n", "1", "--", "sh", "-c", script]);
    running.wait_for_stderr("ready");
    running.signal_group(Signal::HUP);
    running.wait().assert_exit(3);
    assert!(dir.path("saved").exists());
}

#[test]
fn ranks_get_each_interrupt_once() {
    let dir = TestDir::new();
    let script = "trap 'echo interrupted >&2' INT; trap 'exit 3' TERM; echo ready >&2; while true; do sleep 0.01; done";
    let mut running = dir.start(&["run", "-n", "1", "--", "sh", "-c", script]);
    running.wait_for_stderr("ready");
    let count = |running: &RunningProcess| running.stderr().matches("interrupted").count();
    for (earlier, send) in [RunningProcess::signal, RunningProcess::signal_group].into_iter().enumerate() {
        send(&running, Signal::INT);
        running.wait_for("the interrupt", |running| (count(running) > earlier).then_some(()));
    }
    running.signal(Signal::TERM);
    let output = running.wait().assert_exit(3);
    assert_eq!(output.err.matches("interrupted").count(), 2, "{output}");
}

#[test]
fn a_leader_that_fails_without_a_successor_fails_the_run() {
    let wait_for_exit = "until grep -q exited .*.err; do sleep 0.05; done";
    let report = report_rank_1_as_leader("$RANK");
    for (script, code) in [
        // The leader fails while the other rank is shutting down, or after it has finished.
        (format!("test $RANK = 1 || exit 9; {wait_for_exit}"), 9),
        (format!("test $RANK = 1 || kill -KILL $$; {wait_for_exit}"), 137),
        (
            "test $RANK = 0 || exec touch finished; until test -e finished; do sleep 0.05; done; exit 9"
                .into(),
            9,
        ),
        (format!("{report}; test $RANK = 0 || exit 9; {wait_for_exit}"), 9),
        // The other rank takes over.
        (format!("test $RANK = 1 || exit 9; {wait_for_exit}; {report}"), 0),
    ] {
        let launcher = ["run", "-n", "2", "--min-workers", "1", "--coordinator", "shared"];
        TestDir::new().run(&[&launcher[..], &["--", "sh", "-c", &script]].concat()).assert_exit(code);
    }
}

#[test]
fn a_rank_that_has_finished_does_not_count_as_lost() {
    let script = r#"case $RANK in
        0) until grep -q exited .*.err; do sleep 0.05; done;;
        1) echo $$ > pid;;
        2) until test -s pid && ! kill -0 $(cat pid); do sleep 0.05; done; exit 9;;
    esac"#;
    TestDir::new().run(&["run", "-n", "3", "--min-workers", "2", "--", "sh", "-c", script]).assert_exit(0);
}
