//! A command of the user's that is told of events: `--on-event`.

use crate::console::note;
use dunlin::comm::time::{Clock, sleep};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use std::fs::File;
use std::io::{Seek, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a command may take, in seconds.
const PATIENCE: f64 = 30.0;
/// The longest text in a variable, in characters: the system refuses to start a program with longer ones than 128 KiB.
const LONGEST: usize = 10_000;

/// Runs `command` in a shell, and does not wait for it. It has `event` as a line of JSON on its standard input, the event's name in `DUNLIN_EVENT` and its text in
/// `DUNLIN_TEXT`; what it prints goes to standard error. It is ended after 30 seconds. The first failure of any such command is told.
///
/// Nothing of the event becomes part of the command line, where a shell would obey it.
pub(crate) fn call(command: &str, event: &Value) {
    match start(command, event) {
        Ok(child) => {
            std::thread::spawn(move || attend(child).unwrap_or_else(|why| tell(&why)));
        }
        Err(error) => tell(&format!("cannot be started: {error}")),
    }
}

fn start(command: &str, event: &Value) -> std::io::Result<Child> {
    // A file in memory, unlike a pipe, takes all of it before anybody reads, also when this program ends at once.
    let mut input = File::from(memfd_create("event", MemfdFlags::CLOEXEC)?);
    input.write_all(format!("{event}\n").as_bytes())?;
    input.rewind()?;
    let text = |name: &str| -> String {
        event[name].as_str().unwrap_or_default().chars().filter(|c| *c != '\0').take(LONGEST).collect()
    };
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).env("DUNLIN_EVENT", text("event")).env("DUNLIN_TEXT", text("text"));
    shell.stdin(input).stdout(Stdio::from(std::io::stderr())).process_group(0).spawn()
}

/// Waits for a command's end, and sees to it.
fn attend(mut child: Child) -> Result<(), String> {
    let (clock, group) = (Clock::start(), Pid::from_child(&child));
    loop {
        match child.try_wait() {
            Ok(Some(status)) if status.success() => return Ok(()),
            Ok(Some(status)) => return Err(format!("ended with {status}")),
            Ok(None) if clock.now().seconds() < PATIENCE => sleep(Duration::from_millis(20)),
            Ok(None) => {
                let _ = kill_process_group(group, Signal::KILL); // it may have ended by now
                let _ = child.wait();
                return Err(format!("was ended after {PATIENCE} s"));
            }
            Err(error) => return Err(error.to_string()),
        }
    }
}

fn tell(why: &str) {
    static IS_TOLD: AtomicBool = AtomicBool::new(false);
    if !IS_TOLD.swap(true, Ordering::Relaxed) {
        note(&format!("dunlin: the command of --on-event {why}; later failures are not told"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What `path` holds once it holds something.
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
    fn a_command_is_told_of_an_event_and_no_shell_reads_its_text() {
        let path = std::env::temp_dir().join(format!("dunlin-call-{}", std::process::id()));
        let text = "gone\0 in \"120 s\"; $(echo obeyed) `echo obeyed`";
        let event = serde_json::json!({"event": "taken", "text": text});
        call(
            &format!(
                "(printf '%s|%s|' \"$DUNLIN_EVENT\" \"$DUNLIN_TEXT\"; cat; echo end) > {}",
                path.display()
            ),
            &event,
        );
        let found = read(&path);
        assert_eq!(found, format!("taken|{}|{event}\nend\n", text.replace('\0', "")));
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn a_failure_is_known() {
        let event = serde_json::json!({"event": "taken"});
        let run = |command| attend(start(command, &event).unwrap());
        assert_eq!(run("exit 0"), Ok(()));
        assert_eq!(run("exit 3"), Err("ended with exit status: 3".into()));
    }
}
