//! The asynchronous checkpoint writer.
//!
//! At a synchronization point, every rank copies its state and passes the copy to a background thread, which
//! writes and syncs the files. The rank polls between clocks and reports to rank 0 once the files are
//! durable. When all ranks have reported, rank 0 writes the manifest and renames the directory, also in the
//! background. The checkpoint is invisible until that rename, and earlier checkpoints are untouched.
//!
//! ```text
//! rank 0   copy ┄ clock ┄ clock ┄ clock ┄ clock      rank 1   copy ┄ clock ┄ clock ┄ clock
//!           └ files ─┐    ┌─ manifest, rename                  └ files ─────┐
//!                    └────┴◀──────────── names, bytes, xxh3 ◀───────────────┘
//! ```
//! Under a memory limit, a rank makes no copy and writes its files before it continues. Ranks that do not
//! share rank 0's disk send it their files synchronously, which also pauses training. The
//! simulator does everything synchronously, because thread timing would break its determinism.

use super::peer_transfer::{fetch, serve_files};
use super::{FileContents, FileEntry, Manifest, Position, list};
use crate::table::io::write_atomically;
use crate::util::channel::{NEVER, SAVED};
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Locality, Message, Time};
use dunlin_os::fs::sync_dir;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

/// A rank's report: the files that it wrote, or an exit status and error message.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum WriteReport {
    Saved(Vec<FileEntry>),
    Failed(u8, String),
}

/// A task that runs on a background thread or has already run inline.
#[derive(Debug)]
enum BackgroundTask<T> {
    Thread(JoinHandle<Result<T>>),
    Done(Result<T>),
}

impl<T: Send + 'static> BackgroundTask<T> {
    fn start(comm: &Comm, work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<BackgroundTask<T>> {
        if comm.locality() == Locality::Simulator {
            return Ok(BackgroundTask::Done(work()));
        }
        let thread = std::thread::Builder::new().name("checkpoint".into()).spawn(work);
        Ok(BackgroundTask::Thread(thread.map_err(Error::io("cannot start a thread to write a checkpoint"))?))
    }

    fn is_done(&self) -> bool {
        match self {
            BackgroundTask::Thread(thread) => thread.is_finished(),
            BackgroundTask::Done(_) => true,
        }
    }

    fn take(self) -> Result<T> {
        let panicked = |_| Err(Error::Damaged("the checkpoint writer thread panicked".into()));
        match self {
            BackgroundTask::Thread(thread) => thread.join().unwrap_or_else(panicked),
            BackgroundTask::Done(outcome) => outcome,
        }
    }
}

/// This rank's part of a checkpoint write in progress. At most one may exist at a time.
#[derive(Debug)]
pub struct CheckpointWriter {
    /// The task that writes this rank's files; `None` once its result is reported.
    files: Option<BackgroundTask<Vec<FileEntry>>>,
    dir: PathBuf,
    /// On rank 0: the manifest, until publishing starts.
    manifest: Option<Manifest>,
    /// On rank 0: the report of each rank.
    reports: Vec<Option<WriteReport>>,
    /// On rank 0: the task that writes the manifest and renames the directory.
    publishing: Option<BackgroundTask<()>>,
    name: String,
    start: Time,
    paused_seconds: f64,
}

/// A completed checkpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct CompletedCheckpoint {
    /// Name of its directory.
    pub folder: String,
    /// Seconds from the copy to the rename.
    pub seconds: f64,
    /// The part of `seconds` during which training was paused.
    pub held_seconds: f64,
}

impl CheckpointWriter {
    /// Starts writing a checkpoint into the run directory `run_dir`. All workers must call this at the same
    /// clock with the same manifest. `files_to_write` holds the names and contents of this rank's files, and
    /// `start` is the time at which training paused.
    ///
    /// # Blocking
    /// Waits for rank 0 to create the directory.
    ///
    /// # Errors
    /// Returns [`Error::Io`] naming the directory. Earlier checkpoints are unaffected.
    pub fn begin(
        comm: &mut Comm,
        run_dir: &Path,
        manifest: Manifest,
        files_to_write: Vec<(String, Vec<u8>)>,
        start: Time,
    ) -> Result<CheckpointWriter> {
        let files_to_write = files_to_write.into_iter().map(|(name, bytes)| (name, bytes.into())).collect();
        CheckpointWriter::begin_borrowed(comm, run_dir, manifest, files_to_write, start)
    }

    /// Works like [`CheckpointWriter::begin`], and copies the contents only if the run has no memory limit.
    pub(crate) fn begin_borrowed(
        comm: &mut Comm,
        run_dir: &Path,
        manifest: Manifest,
        files_to_write: Vec<(String, FileContents)>,
        start: Time,
    ) -> Result<CheckpointWriter> {
        let (dir, name) = (run_dir.join("checkpoints"), manifest.position.name());
        let staging_dir = staging_dir(&dir, &name);
        let mut reports = vec![None; manifest.run.workers];
        if comm.rank() == 0 {
            remove_partial(&dir);
            std::fs::create_dir_all(&staging_dir)
                .map_err(Error::io(format!("cannot create {}", staging_dir.display())))?;
        }
        let is_shared = match comm.locality().is_one_process() {
            true => comm.barrier().map(|()| true)?,
            false => upload_unless_shared(comm, &staging_dir, &files_to_write, &mut reports)?,
        };
        if !is_shared {
            let paused_seconds = comm.now().since(start).as_secs_f64();
            let (files, manifest, publishing) = (None, Some(manifest), None);
            return Ok(CheckpointWriter {
                files,
                dir,
                manifest,
                reports,
                publishing,
                name,
                start,
                paused_seconds,
            });
        }
        let files = Some(if manifest.run.has_memory_limit() {
            BackgroundTask::Done(write_files(&staging_dir, &files_to_write))
        } else {
            let files_to_write: Vec<_> =
                files_to_write.into_iter().map(|(name, part)| (name, part.into_owned())).collect();
            BackgroundTask::start(comm, move || write_files(&staging_dir, &files_to_write))?
        });
        let paused_seconds = comm.now().since(start).as_secs_f64();
        let manifest = Some(manifest);
        Ok(CheckpointWriter { files, dir, manifest, reports, publishing: None, name, start, paused_seconds })
    }

    /// Advances the write without blocking. On rank 0, returns the result once the checkpoint is complete.
    ///
    /// # Errors
    /// Once all ranks have reported, rank 0 returns the error of the lowest rank whose write failed. Other
    /// ranks return an error only on a worker failure.
    pub fn poll(&mut self, comm: &mut Comm) -> Result<Option<CompletedCheckpoint>> {
        if let Some(files) = self.files.take_if(|files| files.is_done()) {
            self.send_report(comm, files.take())?;
        }
        if comm.rank() != 0 {
            return Ok(None);
        }
        while let Some(message) = comm.recv_deadline(SAVED, None, Time(0))? {
            self.record_report(&message)?;
        }
        if self.reports.iter().all(Option::is_some) {
            self.publish(comm)?;
        }
        match self.publishing.take_if(|publishing| publishing.is_done()) {
            Some(publishing) => self.completion(comm, publishing.take()).map(Some),
            None => Ok(None),
        }
    }

    /// Finishes the write.
    ///
    /// # Blocking
    /// Waits for the disk and, on rank 0, for the other ranks. The rank keeps serving requests meanwhile.
    ///
    /// # Errors
    /// Returns the errors of [`CheckpointWriter::poll`].
    pub fn wait(mut self, comm: &mut Comm) -> Result<Option<CompletedCheckpoint>> {
        if let Some(files) = self.files.take() {
            let files = wait_for(comm, files)?;
            self.send_report(comm, files)?;
        }
        if comm.rank() != 0 {
            return Ok(None);
        }
        while !self.reports.iter().all(Option::is_some) {
            let message = comm.recv(SAVED, None, "the files of a checkpoint")?;
            self.record_report(&message)?;
        }
        self.publish(comm)?;
        let Some(publishing) = self.publishing.take() else { return Ok(None) };
        let published = wait_for(comm, publishing)?;
        self.completion(comm, published).map(Some)
    }

    /// Reports this rank's result to rank 0.
    fn send_report(&mut self, comm: &mut Comm, files: Result<Vec<FileEntry>>) -> Result<()> {
        let prefix = if comm.rank() == 0 { String::new() } else { format!("rank {}: ", comm.rank()) };
        let report = match files {
            Ok(files) => WriteReport::Saved(files),
            Err(error) => WriteReport::Failed(error.status(), format!("{prefix}{error}")),
        };
        Ok(comm.send(0, SAVED, Message::new(&report, Buffer::new()))?)
    }

    fn record_report(&mut self, message: &Message) -> Result<()> {
        let report = message.head()?;
        let slot = self.reports.get_mut(message.from);
        *slot.ok_or_else(|| message.bad("a checkpoint report from a rank that is not a worker"))? =
            Some(report);
        Ok(())
    }

    /// Publishes the checkpoint on rank 0 once all ranks have reported, or deletes it if any failed.
    fn publish(&mut self, comm: &Comm) -> Result<()> {
        let Some(mut manifest) = self.manifest.take() else { return Ok(()) };
        let staging_dir = staging_dir(&self.dir, &self.name);
        for report in std::mem::take(&mut self.reports).into_iter().flatten() {
            match report {
                WriteReport::Saved(files) => manifest.files.extend(files),
                WriteReport::Failed(status, text) => {
                    // Free the space of the partial checkpoint, in case the disk is full.
                    let _ = std::fs::remove_dir_all(&staging_dir);
                    return Err(dunlin_comm::Error::Failed { status, text }.into());
                }
            }
        }
        let (dir, path) = (self.dir.clone(), self.dir.join(&self.name));
        self.publishing = Some(BackgroundTask::start(comm, move || {
            publish(&manifest, &dir, &staging_dir, &path).inspect_err(|_| {
                let _ = std::fs::remove_dir_all(&staging_dir); // Free the space of the partial checkpoint.
            })
        })?);
        Ok(())
    }

    fn completion(&self, comm: &Comm, published: Result<()>) -> Result<CompletedCheckpoint> {
        let seconds = comm.now().since(self.start).as_secs_f64();
        published.map(|()| CompletedCheckpoint {
            folder: self.name.clone(),
            seconds,
            held_seconds: self.paused_seconds,
        })
    }
}

/// Waits for `work` while serving requests.
fn wait_for<T: Send + 'static>(comm: &mut Comm, work: BackgroundTask<T>) -> Result<Result<T>> {
    while !work.is_done() {
        comm.recv_deadline(NEVER, None, comm.now() + Duration::from_millis(2))?;
    }
    Ok(work.take())
}

/// Returns whether this rank sees the directory `staging_dir` that rank 0 created. Ranks that do not see it
/// send their `files_to_write` to rank 0, which records their reports.
fn upload_unless_shared(
    comm: &mut Comm,
    staging_dir: &Path,
    files_to_write: &[(String, FileContents)],
    reports: &mut [Option<WriteReport>],
) -> Result<bool> {
    // Use a unique marker, because another host may have a directory of the same name from a killed run.
    let marker = format!("mark-{}-{}", std::process::id(), dunlin_comm::time::unix_seconds());
    let marker: String = comm.broadcast(0, Message::new(&marker, Buffer::new()))?.head()?;
    let marker_path = staging_dir.join(&marker);
    if comm.rank() == 0 {
        std::fs::write(&marker_path, "")
            .map_err(Error::io(format!("cannot write {}", marker_path.display())))?;
    }
    comm.barrier()?;
    let is_shared = marker_path.exists();
    let uploads: Option<Vec<FileEntry>> = (!is_shared).then(|| files_to_write.iter().map(entry).collect());
    let messages = comm.all_gather(Message::new(&uploads, Buffer::new()))?;
    if comm.rank() == 0 {
        let _ = std::fs::remove_file(&marker_path); // Files that are not in the manifest are harmless.
        for message in messages {
            if let Some(files) = message.head::<Option<Vec<FileEntry>>>()? {
                if files.iter().any(|file| file.name.contains(['/', '\\'])) {
                    return Err(message.bad("a file name that contains a path separator").into());
                }
                fetch(comm, message.from, &files, staging_dir).inspect_err(|_| {
                    let _ = std::fs::remove_dir_all(staging_dir); // Free the space of the partial checkpoint.
                })?;
                reports[message.from] = Some(WriteReport::Saved(files));
            }
        }
    } else if !is_shared {
        serve_files(comm, 1, |name, offset, limit| {
            let part = files_to_write.iter().find(|(part, _)| part == name);
            Ok(part.map(|(_, contents)| contents.read(offset as usize, limit as usize)).unwrap_or_default())
        })?;
    }
    Ok(is_shared)
}

/// Writes the initial checkpoint of a run, which consists only of `manifest`.
pub(crate) fn write_start(run_dir: &Path, manifest: &Manifest) -> Result<()> {
    let (dir, name) = (run_dir.join("checkpoints"), manifest.position.name());
    let staging_dir = staging_dir(&dir, &name);
    std::fs::create_dir_all(&staging_dir)
        .map_err(Error::io(format!("cannot create {}", staging_dir.display())))?;
    publish(manifest, &dir, &staging_dir, &dir.join(&name))
}

/// Deletes the checkpoint at `position`, if it exists, because its state has diverged.
pub(crate) fn delete(run_dir: &Path, position: Position) -> Result<()> {
    let path = run_dir.join("checkpoints").join(position.name());
    remove(&path).map_err(Error::io(format!("cannot remove {}", path.display())))
}

fn staging_dir(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!(".{name}.tmp"))
}

/// Removes partial checkpoints left by a killed run.
fn remove_partial(dir: &Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(".epochs-") {
            // If this fails, creating the new directory reports the error.
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

fn entry((name, contents): &(String, FileContents)) -> FileEntry {
    FileEntry { name: name.clone(), bytes: contents.size(), xxh3: contents.checksum() }
}

fn write_files(dir: &Path, files: &[(String, FileContents)]) -> Result<Vec<FileEntry>> {
    for (name, contents) in files {
        let path = dir.join(name);
        contents.write(&path).map_err(Error::io(format!("cannot write {}", path.display())))?;
    }
    Ok(files.iter().map(entry).collect())
}

/// Writes the manifest into `staging_dir`, renames it to `path` and deletes all but the two newest
/// checkpoints.
fn publish(manifest: &Manifest, dir: &Path, staging_dir: &Path, path: &Path) -> Result<()> {
    write_atomically(&staging_dir.join("manifest.json"), manifest.to_text()?.as_bytes())?;
    let install = || {
        remove(path)?; // Replace any corrupt checkpoint that the run fell back from.
        std::fs::rename(staging_dir, path)?;
        sync_dir(dir)?;
        list(dir).iter().rev().skip(2).try_for_each(|old| remove(old))
    };
    install().map_err(Error::io(format!("cannot finish {}", path.display())))
}

/// Removes a checkpoint, renaming it first so that a kill cannot leave a partial one visible.
fn remove(path: &Path) -> std::io::Result<()> {
    let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let renamed = path.with_file_name(format!(".{name}.old"));
    match std::fs::rename(path, &renamed) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        moved => moved.and_then(|()| std::fs::remove_dir_all(&renamed)),
    }
}
