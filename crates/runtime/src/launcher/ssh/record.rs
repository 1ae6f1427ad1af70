//! The job record, with which any later launcher finds a job on its hosts.
//!
//! It contains neither the token nor the login command. That command may include a password, and a file in a
//! run directory must not decide what runs on this machine.

use super::RemoteJob;
use super::agent::AgentConfig;
use super::host::Deployment;
use crate::run_dir::{RECORD_DIR, RECORD_FILE};
use dunlin::table::io::checksum;
use dunlin::{Error, Result};
use dunlin_os::fs::{lock, write_atomically};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The current format version.
pub(super) const FORMAT: u32 = 2;

/// The description of a job that has files on its hosts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct JobRecord {
    pub(super) format: u32,
    /// See [`RemoteJob::input_version`].
    pub(super) input_version: String,
    /// The command, whose paths are relative to the working directory in the origin of `agent`.
    pub(super) job: RemoteJob,
    pub(super) deployment: Deployment,
    pub(super) agent: AgentConfig,
    /// Whether the job was started with `--ssh`.
    pub(super) has_custom_ssh: bool,
}

/// The location of a job's record.
#[derive(Debug)]
pub(super) struct RecordDir {
    path: PathBuf,
    /// The lock of the only launcher that may download, delete or restart the job.
    lock: Option<File>,
}

impl RecordDir {
    /// Returns the location for the job whose `--out` is `out`. The record of a run in a bucket is kept in the
    /// user's state directory.
    pub(super) fn of(out: &Path) -> Result<RecordDir> {
        let location = out.to_string_lossy();
        let path = if dunlin_store::is_url(&location) {
            let configured =
                std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
            let state_dir = configured.or_else(|| Some(std::env::home_dir()?.join(".local/state")));
            let state_dir = state_dir.ok_or_else(|| {
                Error::Usage("there is no directory for the job record; set XDG_STATE_HOME".into())
            })?;
            state_dir.join("dunlin/jobs").join(checksum(location.trim_end_matches('/').as_bytes()))
        } else {
            std::path::absolute(out.join(RECORD_DIR))
                .map_err(Error::io(format!("cannot resolve {location}")))?
        };
        Ok(RecordDir { path, lock: None })
    }

    fn file(&self) -> PathBuf {
        self.path.join(RECORD_FILE)
    }

    /// Returns the record, if there is one.
    pub(super) fn read(&self) -> Result<Option<JobRecord>> {
        let file = self.file();
        let bytes = match fs::read(&file) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(None);
            }
            bytes => bytes.map_err(Error::io(format!("cannot read {}", file.display())))?,
        };
        let damaged = |reason: &dyn std::fmt::Display| {
            let advice = "stop the job on its hosts, and delete this file";
            Error::Damaged(format!("{}: invalid job record: {reason}; {advice}", file.display()))
        };
        let value: serde_json::Value = serde_json::from_slice(&bytes).map_err(|error| damaged(&error))?;
        if let Some(format) = value["format"].as_u64().filter(|format| *format != u64::from(FORMAT)) {
            let advice = "use the version of dunlin that started the job";
            return Err(Error::Usage(format!("{}: unsupported format {format}; {advice}", file.display())));
        }
        let record: JobRecord = serde_json::from_value(value).map_err(|error| damaged(&error))?;
        // The ID is part of a path that gets deleted, and the logins are arguments of the login command.
        let Deployment { id, members, .. } = &record.deployment;
        let has_valid_logins =
            !members.is_empty() && members.iter().all(|member| !member.login.starts_with('-'));
        match has_valid_logins && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            true => Ok(Some(record)),
            false => Err(damaged(&"invalid ID or hosts")),
        }
    }

    /// Takes the lock, unless this launcher has it. `out` names the job in the error.
    pub(super) fn lock(&mut self, out: &Path) -> Result<()> {
        if self.lock.is_some() {
            return Ok(());
        }
        let file = fs::create_dir_all(&self.path).and_then(|()| File::create(self.path.join("lock")));
        let locked = file.and_then(|file| Ok(lock(&file, |_| false)?.then_some(file)));
        self.lock = locked.map_err(Error::io(format!("cannot lock {}", self.path.display())))?;
        match self.lock {
            Some(_) => Ok(()),
            None => Err(Error::Usage(format!(
                "{}: another launcher is attached to this job and will fetch it; watch it with `dunlin job logs \
                 --follow`",
                out.display()
            ))),
        }
    }

    pub(super) fn write(&self, record: &JobRecord) -> Result<()> {
        let json = serde_json::to_vec_pretty(record).map_err(|error| Error::Usage(error.to_string()))?;
        write_atomically(&self.file(), &json)
            .map_err(Error::io(format!("cannot write {}", self.file().display())))
    }

    /// Deletes the record, and its parent directory if nothing else is in it.
    pub(super) fn delete(&mut self) {
        self.lock = None; // NFS cannot delete the directory of an open file
        let _ = fs::remove_dir_all(&self.path); // a later launcher reports a stale record
        let _ = self.path.parent().map(fs::remove_dir);
    }
}
