//! The files through which an agent and the requests of launchers communicate.

use dunlin_os::fs::lock;
use dunlin_os::process::has_exited;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::path::Path;

/// The agent's directory, inside the job's working directory.
pub(in super::super) const STATE_DIR: &str = ".agent";
/// The log, with one [`Entry`] per line.
pub(super) const LOG: &str = ".agent/log.jsonl";
/// A file whose presence requests a stop.
pub(super) const STOP: &str = ".agent/stop";
/// A file that is locked while the agent is running. It contains the agent's process ID.
const LOCK: &str = ".agent/lock";
/// A file that is deleted when the disk is full, to make room for the last entries of the log.
const RESERVE: &str = ".agent/reserve";
const RESERVE_BYTES: usize = 1 << 16;

/// An entry in the log of an agent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in super::super) enum Entry {
    /// A line that rank 0 wrote to standard output.
    Stdout(String),
    /// A line that rank 0 wrote to standard error, or a message about its restart.
    Stderr(String),
    /// The failure of another rank.
    WorkerFailed(String),
    /// The last entry, with the exit code of the host's first rank, or `None` if that rank was killed.
    Exit(Option<i32>),
}

/// Creates the state directory and takes the lock. Returns `None` if an agent is running.
pub(super) fn initialize() -> io::Result<Option<File>> {
    fs::create_dir_all(STATE_DIR)?;
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(LOCK)?;
    if is_agent_running() || !lock(&file, |_| false)? {
        return Ok(None);
    }
    OpenOptions::new().append(true).create(true).open(LOG)?;
    fs::write(RESERVE, vec![1; RESERVE_BYTES])?;
    Ok(Some(file))
}

/// Records `process_id` as that of the agent, for file systems without locks.
pub(super) fn record_agent(mut lock: &File, process_id: u32) -> io::Result<()> {
    write!(lock, "{process_id:<10}")
}

pub(super) fn is_agent_running() -> bool {
    match File::open(LOCK).map(|file| file.try_lock_shared()) {
        Err(_) | Ok(Ok(())) => false,
        Ok(Err(TryLockError::WouldBlock)) => true,
        Ok(Err(TryLockError::Error(_))) => {
            fs::read_to_string(LOCK).is_ok_and(|text| text.trim().parse().is_ok_and(|id| !has_exited(id)))
        }
    }
}

/// Returns whether the job's working directory has been deleted.
pub(super) fn is_deleted() -> bool {
    matches!(Path::new(LOCK).try_exists(), Ok(false))
}

/// Appends `entry` to the log. It is dropped if the disk is full even without the reserve.
pub(super) fn append(log: &mut File, entry: &Entry) {
    let line = super::encode(entry) + "\n";
    let length = log.metadata().map(|metadata| metadata.len());
    let mut try_append = || {
        let result = log.write_all(line.as_bytes());
        if let (Err(_), Ok(length)) = (&result, &length) {
            let _ = log.set_len(*length); // otherwise, readers skip the partial line
        }
        result
    };
    let _ = try_append().or_else(|_| fs::remove_file(RESERVE).and_then(|()| try_append()));
}
