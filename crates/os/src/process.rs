//! Process identity, liveness and signals.

use crate::time::unix_time;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, test_kill_process};
use std::hash::{BuildHasher, RandomState};
use std::io;

/// Returns the name of this host.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns a random number that no other thread, process or host is likely to get. It is not a secret.
pub fn nonce() -> u64 {
    // A forked child inherits the keys of the hasher.
    RandomState::new().hash_one((std::process::id(), unix_time().to_bits()))
}

/// Returns whether no process with this ID exists on this host. A zombie still exists.
pub fn has_exited(process_id: u32) -> bool {
    let pid = i32::try_from(process_id).ok().and_then(Pid::from_raw);
    pid.is_none_or(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

/// Returns whether this process ignores `signal`, as it ignores `SIGHUP` under `nohup`.
#[expect(unsafe_code, reason = "no safe interface reads a signal's disposition")]
pub fn ignores_signal(signal: i32) -> bool {
    // SAFETY: an all-zero `sigaction` is valid, and with a null new action the call only reads the current
    // one.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Makes this process ignore `signal`. Programs that it executes inherit the setting.
#[expect(unsafe_code, reason = "no safe interface ignores a signal")]
pub fn ignore_signal(signal: i32) {
    // SAFETY: `SIG_IGN` installs no handler, and the call has no effect if `signal` is invalid.
    unsafe { libc::signal(signal, libc::SIG_IGN) };
}

/// Arranges for this process to receive `signal` when its parent exits, even after an `exec`.
///
/// The parent may have exited before this call, so the caller must check that afterward.
///
/// # Errors
/// Returns the operating system's error.
pub fn signal_on_parent_exit(signal: Signal) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    return Ok(rustix::process::set_parent_process_death_signal(Some(signal))?);
    #[cfg(not(target_os = "linux"))]
    spawn_watchdog(std::os::unix::process::parent_id(), std::process::id(), signal)
}

/// Starts a detached shell that sends `signal` to `child` within a second after `parent` exits. It ends with
/// either process.
#[cfg(any(test, not(target_os = "linux")))]
fn spawn_watchdog(parent: u32, child: u32, signal: Signal) -> io::Result<()> {
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};
    const SCRIPT: &str =
        r#"while kill -0 "$2"; do kill -0 "$1" || { kill "-$3" "$2"; exit; }; sleep 1; done &"#;
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", SCRIPT, "dunlin-watchdog"]);
    shell.args([parent.to_string(), child.to_string(), signal.as_raw().to_string()]);
    // A separate process group keeps a Ctrl-C from ending the watchdog.
    shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    shell.status().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    #[test]
    fn watchdog_signals_the_child_after_the_parent_exits() {
        let [mut parent, mut child] = [(); 2].map(|()| Command::new("sleep").arg("60").spawn().unwrap());
        spawn_watchdog(parent.id(), child.id(), Signal::TERM).unwrap();
        assert!(!has_exited(parent.id()) && child.try_wait().unwrap().is_none());
        parent.kill().unwrap();
        parent.wait().unwrap();
        assert!(has_exited(parent.id()));
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGTERM));
    }

    #[test]
    fn ignored_signals_are_detected() {
        assert!(ignores_signal(libc::SIGPIPE), "the Rust runtime ignores SIGPIPE");
        assert!(!ignores_signal(libc::SIGKILL));
    }

    #[test]
    fn host_name_matches_uname() {
        let output = Command::new("uname").arg("-n").output().unwrap();
        assert_eq!(host_name(), String::from_utf8_lossy(&output.stdout).trim());
    }
}
