//! Tests of jobs that outlive their launcher: `run --detach`, `dunlin job`, and broken connections.

use super::{
    ENDLESS_RUN, LOGIN_SCRIPT, find_rank, remote_files, start_remote, start_remote_with_timeouts, test_dir,
};
use crate::common::{ProcessOutput, TIMEOUTS_VARIABLE, TestDir, addresses, assert_contains};
use dunlin_store::mock::MockStore;
use rustix::process::{Signal, kill_process};
use std::process::{Child, Command, Stdio};

const SHORT_RUN: &str = "train mf --train r.tsv --epochs 3 --strategy rotation --lanes 3";
const SSH: &str = "sh login.sh";

fn detach(dir: &TestDir, ssh: &str, train: &str) -> ProcessOutput {
    let start = ["run", "--hosts", "hosts.txt", "--ssh", ssh, "--detach", "--"];
    let arguments = [&start[..], &train.split(' ').collect::<Vec<_>>()].concat();
    dir.start_with_env(&arguments, &[(TIMEOUTS_VARIABLE, "restart_backoff=0.5")]).wait()
}

fn job_arguments<'a>(ssh: &'a str, command: &'a str) -> Vec<&'a str> {
    ["job"].into_iter().chain(command.split(' ')).chain(["--ssh", ssh]).collect()
}

fn job(dir: &TestDir, command: &str) -> ProcessOutput {
    dir.run(&job_arguments(SSH, command))
}

fn assert_local_model(dir: &TestDir) {
    dir.run_line(&format!("{SHORT_RUN} --quiet --out here")).assert_exit(0);
    assert!(dir.model("here") == dir.model("there"), "the models differ");
}

#[test]
fn detached_job_restarts_rank_0_and_is_stopped_and_fetched() {
    let dir = test_dir();
    detach(&dir, SSH, &format!("{ENDLESS_RUN} --checkpoint-epochs 1")).assert_exit(0);
    let mut logs = dir.start(&job_arguments(SSH, "logs there --follow"));
    let mut wait_for = |text: &str, count: usize| {
        logs.wait_for(text, |logs| (logs.stdout().matches(text).count() >= count).then_some(()))
    };
    wait_for("epoch    4 ", 1);
    assert_eq!(job(&dir, "status there --json").assert_exit(0).json()["state"], "running");
    assert_contains(&job(&dir, "fetch there").assert_exit(0).out, "still running; there has its checkpoint");
    let token = remote_files(&dir, "token.txt").remove(0);
    let record = dir.text("there/.dunlin-job/job.json");
    assert!(!record.contains(&std::fs::read_to_string(token).unwrap()) && !record.contains(SSH), "{record}");
    dir.run_line("job status there").assert_exit(2).assert_error(&["pass the same --ssh"]);
    detach(&dir, SSH, ENDLESS_RUN)
        .assert_exit(2)
        .assert_error(&["a job on localhost uses this run directory"]);

    let fetched = dunlin::checkpoint::last(&dir.path("there")).unwrap();
    let epoch: usize = fetched["epochs-".len()..][..6].parse().unwrap();
    wait_for(&format!("epoch {:4} ", epoch + 4), 1);
    kill_process(find_rank(&dir, 0), Signal::KILL).unwrap();
    wait_for("rank 0 at localhost failed; resuming from checkpoint epochs-", 1);
    wait_for("hosts.txt 3 workers", 2);
    job(&dir, "stop there").assert_exit(0);
    let log = logs.wait().assert_exit(0).out;
    assert!(!log.contains("--resume on all hosts"), "the agent restarts the ranks itself: {log}");
    assert!(remote_files(&dir, "token.txt").is_empty());
    assert_contains(&job(&dir, "status there").assert_exit(0).out, "stopped (exit code 3)");
    assert_contains(&job(&dir, "fetch there").assert_exit(0).out, "has stopped; downloaded it");
    assert_eq!(
        std::fs::read_dir(dir.path("there/checkpoints")).unwrap().count(),
        2,
        "no partial ones remain"
    );
    assert!(
        !dir.path("there/checkpoints").join(fetched).exists() && remote_files(&dir, "hosts.txt").is_empty()
    );
    job(&dir, "status there").assert_exit(2).assert_error(&["no job is recorded here"]);
}

#[test]
fn resume_attaches_to_the_job_of_a_killed_launcher() {
    let dir = test_dir();
    let mut first = start_remote(&dir, &format!("{ENDLESS_RUN} --resume"));
    first.wait_for_stderr("there has no checkpoint, so the run starts from scratch");
    first.wait_for_stderr("epoch    3 ");
    job(&dir, "fetch there").assert_exit(2).assert_error(&["another launcher is attached"]);
    let leader = find_rank(&dir, 0);
    first.signal_group(Signal::KILL);
    first.wait();
    let mut second = start_remote(&dir, &format!("{ENDLESS_RUN} --resume"));
    second.wait_for_stderr("the job on localhost is running");
    second.wait_for_stderr("epoch    3 ");
    assert_eq!(find_rank(&dir, 0), leader);
    second.signal_group(Signal::INT);
    second.wait().assert_exit(3).assert_error(&["interrupted after epoch"]);
    assert!(dir.path("there/checkpoints").is_dir() && remote_files(&dir, "hosts.txt").is_empty());
}

#[test]
fn resume_fetches_a_finished_job_even_after_a_stalled_download() {
    let dir = test_dir();
    let train = format!("{SHORT_RUN} --json --out there");
    detach(&dir, SSH, &train).assert_exit(0);
    job(&dir, "logs there --follow").assert_exit(0);
    dir.write("stall.sh", "case $2 in *'-cf - .'*) exec sleep 200;; *) exec sh login.sh \"$@\";; esac");
    let fetch = dir
        .start_with_env(&job_arguments("sh stall.sh", "fetch there"), &[(TIMEOUTS_VARIABLE, "ssh_stall=3")]);
    fetch.wait().assert_exit(2).assert_error(&["the connection stalled"]);
    let output = start_remote(&dir, &format!("{train} --resume")).wait().assert_exit(0);
    assert!(output.json()["model"] == "mf" && !output.err.contains("uploading"), "{output}");
    assert_local_model(&dir);
}

#[test]
fn an_unfetched_job_is_not_taken_for_the_result_of_other_data() {
    let dir = test_dir();
    let train = format!("{SHORT_RUN} --checkpoint-epochs 1 --resume --out there");
    let finish = || {
        detach(&dir, SSH, &train).assert_exit(0);
        job(&dir, "logs there --follow").assert_exit(0);
    };
    finish();
    dir.run_line(&train).assert_exit(2).assert_error(&["a job on remote hosts uses this directory"]);
    let ratings = dir.text("r.tsv");
    std::fs::remove_file(dir.path("r.tsv")).unwrap();
    detach(&dir, SSH, &train).assert_exit(2).assert_error(&["r.tsv", "dunlin job attach there"]);
    dir.write("r.tsv", ratings + "u1\ti2\t5\n");
    finish();
    let output = job(&dir, "fetch there").assert_exit(2).assert_error(&["the job has failed"]);
    assert_contains(&output.err, "the training data");
}

#[test]
fn a_download_removes_earlier_exports_and_can_be_resumed_locally() {
    let dir = test_dir();
    dir.run_line(&format!("{SHORT_RUN} --checkpoint-epochs 1 --out there")).assert_exit(0);
    assert!(dir.path("there/users.tsv").exists());
    start_remote(&dir, "train --out there --resume --epochs 4 --exports off").wait().assert_exit(0);
    assert!(!dir.path("there/users.tsv").exists());
    assert_eq!(
        dir.run_line("train --out there --resume --epochs 5 --json").assert_exit(0).json()["epochs"],
        5
    );
}

#[test]
fn a_job_that_is_still_uploading_cannot_be_stopped() {
    let dir = test_dir();
    let wait = "touch uploading; until test -e proceed; do sleep 0.05; done";
    dir.write("login.sh", format!("case $2 in *'read -r token'*) {wait};; esac\n{LOGIN_SCRIPT}"));
    let mut running = start_remote(&dir, &format!("{SHORT_RUN} --out there"));
    running.wait_for("the upload", |_| dir.path("uploading").exists().then_some(()));
    job(&dir, "stop there").assert_exit(2).assert_error(&["has not started"]);
    dir.write("proceed", "");
    running.wait().assert_exit(0);
}

#[test]
fn launcher_reconnects_without_repeating_output() {
    let dir = test_dir();
    dir.write("login.sh", format!("case $2 in *ReadLog*) echo $$ > \"reader-$1\";; esac\n{LOGIN_SCRIPT}"));
    let mut running = start_remote_with_timeouts(&dir, ENDLESS_RUN, "restart_backoff=0.2");
    running.wait_for_stderr("epoch    3 ");
    dir.write("down-localhost", "").write("down-me@localhost", "");
    let reader = rustix::process::Pid::from_raw(dir.text("reader-localhost").trim().parse().unwrap());
    kill_process(reader.unwrap(), Signal::KILL).unwrap();
    running.wait_for_stderr("no route to host; reconnecting");
    // The other host responds first, and still reaches rank 0.
    std::fs::remove_file(dir.path("down-me@localhost")).unwrap();
    let attempts = running.stderr().matches("reconnecting").count();
    running.wait_for("a retry", |running| {
        (running.stderr().matches("reconnecting").count() > attempts).then_some(())
    });
    std::fs::remove_file(dir.path("down-localhost")).unwrap();
    running.wait_for("new output", |running| {
        running.stderr().lines().last()?.starts_with("epoch").then_some(())
    });
    running.signal(Signal::TERM);
    let output = running.wait().assert_exit(3);
    assert!(output.err.matches("epoch    3 ").count() == 1 && !output.err.contains("failed"), "{output}");
}

#[test]
fn startup_errors_of_workers_are_shown() {
    let dir = test_dir();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (first, port) = (dir.text("hosts.txt"), listener.local_addr().unwrap().port());
    dir.write("hosts.txt", format!("{}\nme@localhost:{port}\n", first.lines().next().unwrap()));
    let mut running = start_remote(&dir, ENDLESS_RUN);
    running.wait_for_stderr("rank 1 at me@localhost exited (exit status: 1): ");
    running.signal(Signal::TERM);
    assert_contains(&running.wait().assert_exit(3).err, "another program uses");
}

#[test]
fn a_job_without_a_run_directory_stops_with_its_launcher() {
    let dir = test_dir();
    let train = ENDLESS_RUN.replace(" --out there", "");
    detach(&dir, SSH, &train).assert_rejected(&["--detach needs a run directory"]);
    let mut running = start_remote(&dir, &train);
    running.wait_for_stderr("epoch    3 ");
    let ranks = [0, 1, 2].map(|rank| find_rank(&dir, rank));
    running.signal(Signal::KILL);
    crate::common::assert_exited(&ranks);
}

#[test]
fn a_job_in_a_bucket_is_recorded_in_the_state_directory() {
    let (dir, store) = (test_dir(), MockStore::start("s3"));
    let (url, environment, state_dir) = (store.url("run"), store.environment(), dir.path("state"));
    let mut variables: Vec<(&str, &str)> =
        environment.iter().map(|(name, value)| (&**name, &**value)).collect();
    variables.push(("XDG_STATE_HOME", state_dir.to_str().unwrap()));
    let start = ["run", "--hosts", "hosts.txt", "--ssh", SSH, "--detach", "--"];
    let arguments = [&start[..], &SHORT_RUN.split(' ').collect::<Vec<_>>(), &["--out", &url]].concat();
    let without_http = [&variables[..], &[("AWS_ALLOW_HTTP", "false")]].concat();
    dir.start_with_env(&arguments, &without_http).wait().assert_exit(2).assert_error(&["AWS_ALLOW_HTTP"]);
    dir.start_with_env(&arguments, &variables).wait().assert_exit(0);
    assert!(state_dir.join("dunlin/jobs").is_dir() && !dir.path("s3:").exists());
    dir.start_with_env(&job_arguments(SSH, &format!("attach {url}")), &variables).wait().assert_exit(0);
    assert!(store.state().objects.keys().any(|key| key.ends_with("/model.safetensors")));
    assert!(!state_dir.join("dunlin/jobs").exists() && remote_files(&dir, "hosts.txt").is_empty());
}

/// An SSH server on loopback that accepts only a key in the test directory. It is killed on drop.
struct Sshd(Child);

impl Drop for Sshd {
    fn drop(&mut self) {
        let _ = self.0.kill(); // fails only if it has exited
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "slow"]
fn detached_job_survives_real_ssh_connections() {
    let (dir, address) = (test_dir(), addresses(1).remove(0));
    let root = dir.root().display().to_string();
    let keygen =
        Command::new("ssh-keygen").args(["-qt", "ed25519", "-N", "", "-f"]).arg(dir.path("key")).status();
    assert!(keygen.expect("OpenSSH is not installed (Debian: openssh-server)").success());
    dir.write(
        "sshd_config",
        format!(
            "ListenAddress {address}\nHostKey {root}/key\nAuthorizedKeysFile {root}/key.pub\nStrictModes no\n\
             PidFile none\nUsePAM yes\nPasswordAuthentication no\nKbdInteractiveAuthentication no\n\
             ForceCommand cd {root}/home-real && eval \"$SSH_ORIGINAL_COMMAND\"\n"
        ),
    );
    std::fs::create_dir(dir.path("home-real")).unwrap();
    let _ = std::fs::create_dir("/run/sshd"); // needed only by a server that runs as root
    let mut command = Command::new("/usr/sbin/sshd");
    let _sshd =
        Sshd(command.args(["-D", "-f"]).arg(dir.path("sshd_config")).stdin(Stdio::null()).spawn().unwrap());
    let ssh = format!(
        "ssh -F none -p {} -i {root}/key -o BatchMode=yes -o IdentitiesOnly=yes -o ConnectionAttempts=30 \
         -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=error",
        address.rsplit_once(':').unwrap().1
    );
    dir.write(
        "hosts.txt",
        dir.text("hosts.txt").replace("me@localhost", "localhost").replace("localhost", "127.0.0.1"),
    );
    detach(&dir, &ssh, &format!("{SHORT_RUN} --slow random:1:500 --out there")).assert_exit(0);
    let mut logs = dir.start(&job_arguments(&ssh, "logs there --follow"));
    logs.wait_for("the first output", |logs| logs.stdout().contains("3 workers").then_some(()));
    drop(logs);
    assert_contains(&dir.run(&job_arguments(&ssh, "attach there")).assert_exit(0).out, "train_rmse");
    assert!(remote_files(&dir, "hosts.txt").is_empty());
    assert_local_model(&dir);
}
