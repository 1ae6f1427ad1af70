//! Lists processes through `/proc` where it exists, and otherwise through `ps`, which minimal Linux
//! containers lack.

use rustix::process::Pid;
use std::path::Path;
use std::process::Command;

/// An entry in the process table.
pub struct Process {
    pub pid: Pid,
    parent: i32,
    /// Whether the process has exited and only waits to be reaped.
    is_zombie: bool,
}

impl Process {
    /// Parses the process ID, followed by the state and the parent's ID.
    fn parse<'a>(mut fields: impl Iterator<Item = &'a str>) -> Option<Process> {
        let pid = Pid::from_raw(fields.next()?.parse().ok()?)?;
        let is_zombie = fields.next()?.starts_with(['Z', 'X']);
        Some(Process { pid, parent: fields.next()?.parse().ok()?, is_zombie })
    }

    /// Returns the command line, separated by spaces, or an empty string if the process has exited.
    pub fn command_line(&self) -> String {
        let pid = self.pid.as_raw_nonzero().to_string();
        match has_proc() {
            true => {
                std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default().replace('\0', " ")
            }
            false => ps(&["-ww", "-o", "command=", "-p", &pid]),
        }
    }
}

fn has_proc() -> bool {
    Path::new("/proc/self/stat").exists()
}

fn ps(arguments: &[&str]) -> String {
    String::from_utf8_lossy(&Command::new("ps").args(arguments).output().unwrap().stdout).into_owned()
}

/// Returns all processes.
pub fn all() -> Vec<Process> {
    if !has_proc() {
        let table = ps(&["-A", "-o", "pid=", "-o", "stat=", "-o", "ppid="]);
        return table.lines().filter_map(|line| Process::parse(line.split_whitespace())).collect();
    }
    let read = |entry: std::fs::DirEntry| {
        let pid = entry.file_name().into_string().ok().filter(|name| name.parse::<i32>().is_ok())?;
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
        // The name of the program is in parentheses and may contain any character.
        let (_, fields) = stat.rsplit_once(')')?;
        Process::parse(std::iter::once(pid.as_str()).chain(fields.split_whitespace()))
    };
    std::fs::read_dir("/proc").unwrap().flatten().filter_map(read).collect()
}

/// Returns the children of `parent`, in start order.
pub fn children_of(parent: Pid) -> Vec<Pid> {
    let children = all().into_iter().filter(|process| process.parent == parent.as_raw_nonzero().get());
    let mut pids: Vec<Pid> = children.map(|process| process.pid).collect();
    // Process IDs wrap around, so those below the parent's are the newest.
    pids.sort_unstable_by_key(|pid| (pid.as_raw_nonzero() < parent.as_raw_nonzero(), pid.as_raw_nonzero()));
    pids
}

/// Returns one of `pids` that is still running. A zombie counts as exited.
pub fn find_running(pids: &[Pid]) -> Option<Pid> {
    all()
        .into_iter()
        .filter(|process| !process.is_zombie)
        .map(|process| process.pid)
        .find(|pid| pids.contains(pid))
}
