//! Downloads a run directory from a remote host.
//!
//! Files arrive in a staging directory and are then renamed into place, so a broken transfer never damages an
//! earlier download.

use super::host::RemoteHost;
use super::shell::quote;
use crate::run_dir::RECORD_DIR;
use dunlin::checkpoint::run_metadata::RunMetadata;
use dunlin::{Error, Result, checkpoint};
use dunlin_os::fs::sync_dir;
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The name of the staging directory. It is inside the destination because renames cannot cross file systems.
pub(super) const STAGING_DIR: &str = ".download.tmp";
/// The options of `tar` that omit the files that a running leader is still writing or deleting.
const SKIP_UNCOMMITTED: &str = "--exclude '.term-*'";
/// The lowest speed at which a host is expected to compute checksums, in bytes per second.
const MIN_CHECKSUM_SPEED: u64 = 5 << 20;
/// A shell command that prints the CRC, size and name of every file below the working directory.
const LIST_CHECKSUMS: &str = "find . -type f -exec cksum {} +";

/// Downloads the directory `remote` into `out`, verifies every file and flushes it to disk. Returns false if
/// `remote` does not exist.
///
/// # Errors
/// Returns an error if the transfer or the verification fails. The caller must then keep the remote
/// directory.
pub(super) fn verified_directory(host: &RemoteHost, remote: &str, out: &Path) -> Result<bool> {
    let Some((staging, bytes)) = StagingDir::download(host, remote, "", out)? else { return Ok(false) };
    let script = host.script(&format!("cd {} && {LIST_CHECKSUMS}", quote(remote)));
    let expected = script.with_work_time(Duration::from_secs(bytes / MIN_CHECKSUM_SPEED)).output()?;
    let actual = Command::new("sh").args(["-c", LIST_CHECKSUMS]).current_dir(&staging.0).output();
    let actual = actual.map_err(Error::io("computing checksums of the download"))?;
    let actual = String::from_utf8_lossy(&actual.stdout);
    if let Some((name, _)) = checksums(&expected).symmetric_difference(&checksums(&actual)).next() {
        return Err(Error::Usage(format!(
            "{}: the download does not match the remote file",
            out.join(name).display()
        )));
    }
    staging.remove_outdated_files(out).and_then(|()| staging.commit(out)).map(|()| true)
}

/// Downloads the directory of a running job if its latest checkpoint is not in `out` yet. Returns the name of
/// the latest checkpoint in `out`.
///
/// The files change during the transfer, so only the checkpoint is verified, against its own checksums.
pub(super) fn latest_checkpoint(host: &RemoteHost, remote: &str, out: &Path) -> Result<Option<String>> {
    let listing = host.script(&format!("ls {}/checkpoints 2>/dev/null; true", quote(remote))).output()?;
    let latest = listing.lines().rfind(|name| name.starts_with("epochs-"));
    if latest.is_some_and(|latest| !out.join("checkpoints").join(latest).exists())
        && let Some((staging, _)) = StagingDir::download(host, remote, SKIP_UNCOMMITTED, out)?
        && checkpoint::newest(&staging.0)?.is_some_and(|(_, damaged)| damaged.is_empty())
    {
        staging.commit(out)?;
    }
    Ok(checkpoint::last(out))
}

/// Parses the output of [`LIST_CHECKSUMS`] into pairs of file name and checksum.
fn checksums(listing: &str) -> BTreeSet<(&str, &str)> {
    listing
        .lines()
        .filter_map(|line| line.split_once(" ./"))
        .map(|(checksum, name)| (name, checksum))
        .collect()
}

/// A directory that holds a download until it is committed.
struct StagingDir(PathBuf);

impl StagingDir {
    /// Returns the download and its size in bytes, or `None` if `remote` does not exist.
    fn download(
        host: &RemoteHost,
        remote: &str,
        tar_options: &str,
        out: &Path,
    ) -> Result<Option<(StagingDir, u64)>> {
        let staging = StagingDir(out.join(STAGING_DIR));
        let _ = fs::remove_dir_all(&staging.0); // exists only if an earlier launcher was killed
        fs::create_dir_all(&staging.0).map_err(Error::io(format!("cannot create {}", out.display())))?;
        // tar fails if a running job changes a file, so the caller verifies the files instead.
        let script = format!(
            "test -e {0} || exec echo absent; echo; cd {0} && tar {tar_options} -cf - .; true",
            quote(remote)
        );
        let bytes = host.script(&script).read(|reader| {
            let mut header = String::new();
            reader.read_line(&mut header)?;
            (header.trim() != "absent").then(|| extract(reader, &staging.0)).transpose()
        })?;
        Ok(bytes.map(|bytes| (staging, bytes)))
    }

    /// Removes the files in `out` that describe an earlier model, if the download has a model without them.
    fn remove_outdated_files(&self, out: &Path) -> Result<()> {
        let metadata =
            RunMetadata::read(&self.0, dunlin_models::MODELS)?.filter(|_| self.0.join("model.json").exists());
        let Some(RunMetadata { run, .. }) = metadata else { return Ok(()) };
        let outdated = dunlin_models::find(&run.model)?.outdated_run_files(out, &self.0);
        outdated.iter().map(|name| out.join(name)).try_for_each(|path| {
            fs::remove_file(&path).map_err(Error::io(format!("cannot remove {}", path.display())))
        })
    }

    /// Moves the files into `out`. The downloaded checkpoints, which are the latest two, replace all others.
    fn commit(self, out: &Path) -> Result<()> {
        let _ = fs::remove_dir_all(self.0.join(RECORD_DIR)); // a host must not replace the job record
        let local = fs::read_dir(out.join("checkpoints")).into_iter().flatten().flatten();
        let is_obsolete = |entry: &fs::DirEntry| !self.0.join("checkpoints").join(entry.file_name()).exists();
        let obsolete: Vec<_> = local.filter(is_obsolete).filter(|_| checkpoint::any(&self.0)).collect();
        move_files(&self.0, out).map_err(Error::io(format!("cannot write {}", out.display())))?;
        for entry in
            obsolete.iter().filter(|entry| entry.file_name().to_string_lossy().starts_with("epochs-"))
        {
            let _ = fs::remove_dir_all(entry.path()); // the next download tries again
        }
        Ok(())
    }
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0); // the next download tries again
    }
}

/// Extracts a tar archive into `directory` and returns its size in bytes. With `-o`, the files belong to the
/// local user, even if that is root.
fn extract(archive: impl io::Read, directory: &Path) -> io::Result<u64> {
    let mut tar =
        Command::new("tar").current_dir(directory).args(["-xof", "-"]).stdin(Stdio::piped()).spawn()?;
    let mut archive = archive.take(u64::MAX);
    let copied = tar.stdin.take().map(|mut stdin| io::copy(&mut archive, &mut stdin));
    match (copied, tar.wait()?.success()) {
        // tar may close the pipe before it has read the archive's padding.
        (Some(Err(error)), _) if error.kind() != ErrorKind::BrokenPipe => Err(error),
        (_, true) => Ok(u64::MAX - archive.limit()),
        (_, false) => Err(io::Error::other("tar could not extract the download")),
    }
}

/// Durably moves all files below `from` to the same relative paths below `to`.
fn move_files(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)?.collect::<std::io::Result<Vec<_>>>()? {
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            move_files(&source, &target)?;
        } else {
            fs::File::open(&source)?.sync_all()?;
            fs::rename(source, target)?;
        }
    }
    sync_dir(to)
}
