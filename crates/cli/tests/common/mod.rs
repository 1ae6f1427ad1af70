//! Helpers for CLI tests: temporary directories, and running the real binary with its output captured.

#![allow(
    clippy::unwrap_used,
    unreachable_pub,
    dead_code,
    reason = "each test module uses only some of the helpers"
)]

pub mod etcd;
#[path = "../../../comm/tests/ports.rs"]
mod ports;
pub mod processes;
pub mod retry;

pub(crate) use ports::addresses;

use dunlin::comm::time::{Clock, sleep};
use dunlin_os::temp_dir::TempDir;
use retry::MissedWindow;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_default;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

/// The timeout of every wait, in seconds. It is generous to allow for heavily loaded machines.
pub const TIMEOUT_SECONDS: f64 = 120.0;

/// The environment variable that overrides the timeouts of the runtime.
pub const TIMEOUTS_VARIABLE: &str = "DUNLIN_TEST_TIMEOUTS";

/// The number of processes started so far, which names their output files.
static PROCESS_COUNT: AtomicUsize = AtomicUsize::new(0);

/// A temporary working directory for one test, removed on drop.
pub struct TestDir(TempDir);

impl TestDir {
    pub fn new() -> TestDir {
        TestDir(TempDir::new("cli").unwrap())
    }

    pub fn root(&self) -> &Path {
        self.0.path()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root().join(name)
    }

    pub fn text(&self, name: &str) -> String {
        let path = self.path(name);
        std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }

    /// Returns the bytes of the model in the run directory `out`.
    pub fn model(&self, out: &str) -> Vec<u8> {
        let path = self.path(out).join("model.safetensors");
        std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }

    /// Returns the metrics of every evaluation in the run directory `out`, as they were logged.
    pub fn logged_metrics(&self, out: &str) -> Vec<String> {
        let metrics = |line: &str| Some(line.split_once("\"metrics\":{")?.1.split('}').next()?.to_string());
        self.text(&format!("{out}/events.jsonl")).lines().filter_map(metrics).collect()
    }

    /// Removes the directory `name` if it exists.
    pub fn remove_dir(&self, name: &str) {
        if self.path(name).exists() {
            std::fs::remove_dir_all(self.path(name)).unwrap();
        }
    }

    /// Writes a file.
    pub fn write(&self, name: &str, bytes: impl AsRef<[u8]>) -> &TestDir {
        std::fs::write(self.path(name), bytes).unwrap();
        self
    }

    /// Runs the CLI in this directory and waits for it to exit.
    pub fn run(&self, arguments: &[&str]) -> ProcessOutput {
        self.start(arguments).wait()
    }

    /// Runs the CLI with the whitespace-separated arguments in `line`.
    pub fn run_line(&self, line: &str) -> ProcessOutput {
        self.run(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Starts the CLI with the whitespace-separated arguments in `line`.
    pub fn start_line(&self, line: &str) -> RunningProcess {
        self.start(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Starts the CLI like [`TestDir::start_line`], with overridden `timeouts` such as `settle=0.5`.
    ///
    /// Shorten only the timeouts that the test expects to expire, never one whose expiry would fail the test.
    pub fn start_with_timeouts(&self, line: &str, timeouts: &str) -> RunningProcess {
        self.start_with_env(&line.split_whitespace().collect::<Vec<_>>(), &[(TIMEOUTS_VARIABLE, timeouts)])
    }

    /// Starts the CLI in this directory, in a new process group.
    pub fn start(&self, arguments: &[&str]) -> RunningProcess {
        self.start_with_env(arguments, &[])
    }

    /// Starts the CLI with additional environment `variables`.
    pub fn start_with_env(&self, arguments: &[&str], variables: &[(&str, &str)]) -> RunningProcess {
        reset_inherited_signals();
        let number = PROCESS_COUNT.fetch_add(1, Ordering::Relaxed);
        let (out, err) = (self.path(&format!(".{number}.out")), self.path(&format!(".{number}.err")));
        let child = Command::new(env!("CARGO_BIN_EXE_dunlin"))
            .args(arguments)
            .envs(variables.iter().copied())
            .current_dir(self.root())
            .stdin(Stdio::null())
            .stdout(File::create(&out).unwrap())
            .stderr(File::create(&err).unwrap())
            .process_group(0)
            .spawn()
            .unwrap();
        RunningProcess { child, exit_status: None, out, err, command: arguments.join(" ") }
    }
}

/// Ensures that child processes do not inherit ignored signals, as they would if a script ran the tests in
/// the background. A signal with a handler is reset by `exec`, so this installs handlers that emulate the
/// default action.
fn reset_inherited_signals() {
    static DONE: Once = Once::new();
    DONE.call_once(|| {
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            register_conditional_default(signal, Arc::new(AtomicBool::new(true))).unwrap();
        }
    });
}

/// A running CLI process, killed on drop.
pub struct RunningProcess {
    child: Child,
    /// Set once the process has been reaped, after which its ID must not be signaled.
    exit_status: Option<ExitStatus>,
    out: PathBuf,
    err: PathBuf,
    command: String,
}

impl RunningProcess {
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Returns the standard output so far.
    pub fn stdout(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.out).unwrap()).into_owned()
    }

    /// Returns the standard error output so far.
    pub fn stderr(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.err).unwrap()).into_owned()
    }

    /// Polls until `poll` returns a value. Panics, naming `what`, if the process exits first or the wait
    /// times out.
    pub fn wait_for<T>(&mut self, what: &str, mut poll: impl FnMut(&RunningProcess) -> Option<T>) -> T {
        let clock = Clock::start();
        loop {
            // Check for an exit first, so that `poll` sees everything that the process wrote before it.
            let status = self.child.try_wait().unwrap();
            self.exit_status = status;
            if let Some(found) = poll(self) {
                return found;
            }
            let timed_out = clock.now().seconds() > TIMEOUT_SECONDS;
            assert!(
                status.is_none() && !timed_out,
                "dunlin {}: gave up waiting for {what}; exit status: {status:?}\n{}",
                self.command,
                self.stderr()
            );
            sleep(Duration::from_millis(5));
        }
    }

    /// Waits until standard error contains `text`.
    pub fn wait_for_stderr(&mut self, text: &str) {
        self.wait_for(text, |running| running.stderr().contains(text).then_some(()));
    }

    /// Waits until the process has `count` children, and returns them in start order.
    pub fn wait_for_children(&mut self, count: usize) -> Vec<Pid> {
        self.wait_for("its children", |running| {
            let children = processes::children_of(running.pid());
            (children.len() == count).then_some(children)
        })
    }

    /// Like [`RunningProcess::wait_for_children`], but returns only the child at `index`, or [`MissedWindow`]
    /// if the run has already finished.
    pub fn find_child(&mut self, index: usize, count: usize) -> Result<Pid, MissedWindow> {
        self.wait_for("its children", |running| {
            if running.exit_status.is_some_and(|status| status.success()) {
                return Some(Err(MissedWindow));
            }
            let children = processes::children_of(running.pid());
            (children.len() == count).then(|| Ok(children[index]))
        })
    }

    /// Kills the child at `index` of `count` children, or returns [`MissedWindow`] if it has already exited.
    pub fn kill_child(&mut self, index: usize, count: usize) -> Result<(), MissedWindow> {
        kill_process(self.find_child(index, count)?, Signal::KILL).map_err(|_| MissedWindow)
    }

    /// Returns whether standard error contains the evaluation after `epoch`.
    pub fn has_logged_epoch(&self, epoch: usize) -> bool {
        self.stderr().contains(&format!("epoch {epoch:>4} "))
    }

    /// Signals the process, unless it has exited.
    pub fn signal(&self, signal: Signal) {
        if self.exit_status.is_none() {
            kill_process(self.pid(), signal).unwrap();
        }
    }

    /// Signals the whole process group, as a terminal does, unless the process has exited.
    pub fn signal_group(&self, signal: Signal) {
        if self.exit_status.is_none() {
            let _ = kill_process_group(self.pid(), signal); // on macOS, this fails if all members have exited
        }
    }

    /// Waits for the process to exit.
    pub fn wait(mut self) -> ProcessOutput {
        let clock = Clock::start();
        let code = loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                break status.code();
            }
            if clock.now().seconds() > TIMEOUT_SECONDS {
                let _ = self.child.kill();
                panic!("dunlin {}: timed out waiting for it to exit\n{}", self.command, self.stderr());
            }
            sleep(Duration::from_millis(5));
        };
        let out = self.stdout();
        ProcessOutput { code, out, err: self.stderr(), command: std::mem::take(&mut self.command) }
    }
}

impl Drop for RunningProcess {
    fn drop(&mut self) {
        let _ = self.child.kill(); // fails only if it has already exited
        let _ = self.child.wait();
    }
}

/// Asserts that all `pids` exit.
pub fn assert_exited(pids: &[Pid]) {
    let clock = Clock::start();
    while let Some(pid) = processes::find_running(pids) {
        assert!(clock.now().seconds() < TIMEOUT_SECONDS, "process {pid:?} is still running");
        sleep(Duration::from_millis(10));
    }
}

/// The exit code and output of a finished process.
#[derive(Debug)]
pub struct ProcessOutput {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
    pub command: String,
}

impl std::fmt::Display for ProcessOutput {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ProcessOutput { code, out, err, command } = self;
        write!(f, "\n$ dunlin {command}\nexit code {code:?}\n--- out\n{out}--- err\n{err}---")
    }
}

impl ProcessOutput {
    /// Asserts that the process exited with `code` and did not panic.
    #[track_caller]
    pub fn assert_exit(self, code: i32) -> ProcessOutput {
        assert_eq!(self.code, Some(code), "{self}");
        assert!(!self.err.contains("panicked"), "{self}");
        self
    }

    /// Returns the last line of standard error.
    pub fn last_line(&self) -> &str {
        self.err.lines().last().unwrap_or_default()
    }

    /// Asserts that the last line of standard error starts with "dunlin: " and contains all `parts`.
    #[track_caller]
    pub fn assert_error(self, parts: &[&str]) -> ProcessOutput {
        let line = self.last_line();
        assert!(line.starts_with("dunlin: "), "{self}");
        for part in parts {
            assert!(line.contains(part), "{part:?} is missing: {self}");
        }
        self
    }

    /// Asserts a usage error: exit code 2, empty standard output, and one error line that contains all
    /// `parts`. Only summaries of the data may precede that line.
    #[track_caller]
    pub fn assert_rejected(self, parts: &[&str]) -> ProcessOutput {
        let output = self.assert_exit(2).assert_error(parts);
        let summary_nouns = [" rows", " ratings", " documents", " pairs"];
        let mut earlier_lines = output.err.lines().rev().skip(1);
        let only_summaries = earlier_lines.all(|line| summary_nouns.iter().any(|word| line.contains(word)));
        assert!(output.out.is_empty() && only_summaries, "expected a single error line: {output}");
        output
    }

    /// Parses the last line of standard output as JSON.
    pub fn json(&self) -> serde_json::Value {
        let line = self.out.lines().last().unwrap_or_default();
        serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {self}"))
    }
}

/// Runs the CLI in `dir` with the whitespace-separated `arguments`.
pub fn dunlin(dir: &TestDir, arguments: &str) -> ProcessOutput {
    dir.run_line(arguments)
}

/// Asserts that `text` contains `part`, printing both on failure.
#[track_caller]
pub fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "\n--- expected to find\n{part}\n--- in\n{text}");
}
