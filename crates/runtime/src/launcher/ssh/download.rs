//! Downloads a run directory from a remote host.
//!
//! Files arrive in a staging directory and are then renamed into place, so a broken transfer never damages an
//! earlier download.

use super::host::RemoteHost;
use super::shell::{quote, script_output};
use dunlin::{Error, Result};
use dunlin_os::fs::sync_dir;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A shell command that prints the CRC, size and name of every file below the working directory.
const LIST_CHECKSUMS: &str = "find . -type f -exec cksum {} +";

/// Downloads the directory `remote` into `out`, verifies every file and flushes it to disk. Returns false if
/// `remote` does not exist.
///
/// # Errors
/// Returns an error if the transfer or the verification fails. The caller must then keep the remote
/// directory.
pub(super) fn verified_directory(host: &RemoteHost, remote: &str, out: &Path) -> Result<bool> {
    let directory = quote(remote);
    let script =
        format!("if test -e {directory}; then cd {directory} && {LIST_CHECKSUMS}; else echo absent; fi");
    let expected = host.run(&script, Stdio::null())?;
    if expected.lines().next() == Some("absent") {
        return Ok(false);
    }
    let staging = StagingDir::download(host, remote, out)?;
    let actual = Command::new("sh").args(["-c", LIST_CHECKSUMS]).current_dir(&staging.0).output();
    let actual = actual.map_err(Error::io("computing checksums of the download"))?;
    let actual = String::from_utf8_lossy(&actual.stdout);
    if let Some((name, _)) = checksums(&expected).symmetric_difference(&checksums(&actual)).next() {
        return Err(Error::Usage(format!(
            "{}: the download does not match the remote file",
            out.join(name).display()
        )));
    }
    staging.commit(out).map(|()| true)
}

/// Downloads the directory of a running job if its latest checkpoint is not in `out` yet.
///
/// The files change during the transfer and cannot be verified here. Checkpoints carry their own checksums.
pub(super) fn latest_checkpoint(host: &RemoteHost, remote: &str, out: &Path) -> Result<()> {
    let listing = host.run(&format!("ls {}/checkpoints", quote(remote)), Stdio::null())?;
    match listing.lines().rfind(|name| name.starts_with("epochs-")) {
        Some(latest) if !out.join("checkpoints").join(latest).exists() => {
            StagingDir::download(host, remote, out)?.commit(out)
        }
        _ => Ok(()),
    }
}

/// Parses the output of [`LIST_CHECKSUMS`] into pairs of file name and checksum.
fn checksums(listing: &str) -> BTreeSet<(&str, &str)> {
    listing
        .lines()
        .filter_map(|line| line.split_once(" ./"))
        .map(|(checksum, name)| (name, checksum))
        .collect()
}

/// A directory that holds a download until it is committed. It is inside the destination because renames
/// cannot cross file systems.
struct StagingDir(PathBuf);

impl StagingDir {
    fn download(host: &RemoteHost, remote: &str, out: &Path) -> Result<StagingDir> {
        let staging = StagingDir(out.join(".download.tmp"));
        let _ = fs::remove_dir_all(&staging.0); // exists only if an earlier launcher was killed
        fs::create_dir_all(&staging.0).map_err(Error::io(format!("cannot create {}", out.display())))?;
        let mut remote_tar = host.spawn_piped(&format!("tar -C {} -cf - .", quote(remote)))?;
        let extracted = remote_tar.stdout.take().map(|stdout| extract(script_output(stdout)?, &staging.0));
        let _ = remote_tar.kill(); // fails only if it has exited
        let _ = remote_tar.wait();
        extracted.transpose().map_err(Error::io(format!("cannot download {}", out.display())))?;
        Ok(staging)
    }

    fn commit(self, out: &Path) -> Result<()> {
        move_files(&self.0, out).map_err(Error::io(format!("cannot write {}", out.display())))
    }
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0); // the next download tries again
    }
}

/// Extracts a tar archive into `directory`. With `-o`, the files belong to the local user, even if that is
/// root.
fn extract(mut archive: impl std::io::Read, directory: &Path) -> std::io::Result<()> {
    let mut tar =
        Command::new("tar").arg("-C").arg(directory).args(["-xof", "-"]).stdin(Stdio::piped()).spawn()?;
    if let Some(mut stdin) = tar.stdin.take() {
        // tar may close the pipe before it has read the archive's padding, so ignore write errors and rely on
        // its exit status.
        let _ = std::io::copy(&mut archive, &mut stdin);
    }
    match tar.wait()?.success() {
        true => Ok(()),
        false => Err(std::io::Error::other("tar could not extract the archive")),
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
