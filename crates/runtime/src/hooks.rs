//! Runs the user's `--on-event` hook.

use crate::console::log_line;
use dunlin::comm::time::{Clock, sleep};
use dunlin_os::fs::anonymous_file;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use std::io::{Seek, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The length limit for an environment variable, in characters. Linux cannot start a program with a variable
/// above 128 KiB.
const MAX_VARIABLE_CHARS: usize = 10_000;

/// Starts `command` in a shell without waiting for it.
///
/// The hook receives `event` as one line of JSON on standard input, the event's name in `DUNLIN_EVENT` and
/// its text in `DUNLIN_TEXT`. Its output goes to standard error, and it is killed after `timeout` seconds.
/// Only the first hook failure is logged.
///
/// Event data is never placed on the command line, where the shell would interpret it.
pub(crate) fn run_hook(command: &str, event: &Value, timeout: f64) {
    match start(command, event) {
        Ok(child) => {
            std::thread::spawn(move || {
                supervise(child, timeout).unwrap_or_else(|reason| log_failure(&reason))
            });
        }
        Err(error) => log_failure(&format!("could not be started: {error}")),
    }
}

fn start(command: &str, event: &Value) -> std::io::Result<Child> {
    // Pass the event in a file. Unlike a pipe, a file holds the whole event until the command reads it, even
    // if this process exits immediately.
    let mut input = anonymous_file("event")?;
    input.write_all(format!("{event}\n").as_bytes())?;
    input.rewind()?;
    let variable_value = |name: &str| -> String {
        event[name]
            .as_str()
            .unwrap_or_default()
            .chars()
            .filter(|c| *c != '\0')
            .take(MAX_VARIABLE_CHARS)
            .collect()
    };
    let mut shell = Command::new("sh");
    shell
        .args(["-c", command])
        .env("DUNLIN_EVENT", variable_value("event"))
        .env("DUNLIN_TEXT", variable_value("text"));
    shell.stdin(input).stdout(Stdio::from(std::io::stderr())).process_group(0).spawn()
}

/// Waits for a hook to exit, and kills it after `timeout` seconds.
fn supervise(mut child: Child, timeout: f64) -> Result<(), String> {
    let (clock, group) = (Clock::start(), Pid::from_child(&child));
    loop {
        match child.try_wait() {
            Ok(Some(status)) if status.success() => return Ok(()),
            Ok(Some(status)) => return Err(format!("failed with {status}")),
            Ok(None) if clock.now().seconds() < timeout => sleep(Duration::from_millis(20)),
            Ok(None) => {
                let _ = kill_process_group(group, Signal::KILL); // it may have just exited
                let _ = child.wait();
                return Err(format!("was killed after {timeout} s"));
            }
            Err(error) => return Err(error.to_string()),
        }
    }
}

fn log_failure(reason: &str) {
    // A static is enough, because a launcher has only one hook command. The detached threads that supervise
    // the command share no other state.
    static LOGGED: AtomicBool = AtomicBool::new(false);
    if !LOGGED.swap(true, Ordering::Relaxed) {
        log_line(&format!("dunlin: the --on-event command {reason}; further failures will not be logged"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Waits until the hook has finished writing `path`, and returns the contents.
    fn read(path: &std::path::Path) -> String {
        let clock = Clock::start();
        loop {
            let text = std::fs::read_to_string(path).unwrap_or_default();
            if text.ends_with("end\n") {
                return text;
            }
            assert!(clock.now().seconds() < 60.0, "{}: {text:?}", path.display());
            sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn hook_receives_event_without_shell_expansion() {
        let dir = dunlin_os::temp_dir::TempDir::new("hook").unwrap();
        let path = dir.path().join("output");
        let text = "gone\0 in \"120 s\"; $(echo expanded) `echo expanded`";
        let event = serde_json::json!({"event": "taken", "text": text});
        run_hook(
            &format!(
                "(printf '%s|%s|' \"$DUNLIN_EVENT\" \"$DUNLIN_TEXT\"; cat; echo end) > {}",
                path.display()
            ),
            &event,
            60.0,
        );
        let output = read(&path);
        assert_eq!(output, format!("taken|{}|{event}\nend\n", text.replace('\0', "")));
    }

    #[test]
    fn hook_failure_is_reported() {
        let event = serde_json::json!({"event": "taken"});
        let run = |command| supervise(start(command, &event).unwrap(), 60.0);
        assert_eq!(run("exit 0"), Ok(()));
        assert_eq!(run("exit 3"), Err("failed with exit status: 3".into()));
        assert_eq!(
            supervise(start("sleep 60", &event).unwrap(), 0.05),
            Err("was killed after 0.05 s".into())
        );
    }
}
