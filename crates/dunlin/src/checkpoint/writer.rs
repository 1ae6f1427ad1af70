//! The asynchronous checkpoint writer.
//!
//! At a synchronization point, every rank copies its state and passes the copy to a background thread, which
//! writes or uploads the files. The rank polls between clocks and reports to rank 0 once the files are
//! durable. When all ranks have reported, rank 0 writes the manifest and commits the checkpoint, also in the
//! background. The checkpoint is invisible until that commit, and earlier checkpoints are untouched.
//!
//! ```text
//! rank 0   copy ┄ clock ┄ clock ┄ clock ┄ clock      rank 1   copy ┄ clock ┄ clock ┄ clock
//!           └ files ─┐    ┌─ manifest, commit                  └ files ─────┐
//!                    └────┴◀──────────── names, bytes, xxh3 ◀───────────────┘
//! ```
//! Under a memory limit, a rank makes no copy and writes its files before it continues. Ranks that do not
//! share rank 0's disk send it their files synchronously, which also pauses training. The
//! simulator does everything synchronously, because thread timing would break its determinism.

use super::background::{self, BackgroundTask};
use super::peer_transfer::{fetch, serve_files};
use super::{FileContents, FileEntry, MANIFEST, Manifest, SERIES};
use crate::util::channel::SAVED;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message, Time};
use dunlin_store::{RunWriter, Staged, Storage, Store};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// A rank's report: the files that it wrote, or an exit status and error message.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum WriteReport {
    Saved(Vec<FileEntry>),
    Failed(u8, String),
}

/// This rank's part of a checkpoint write in progress. At most one may exist at a time.
#[derive(Debug)]
pub struct CheckpointWriter {
    /// The task that writes this rank's files; `None` once its result is reported.
    files: Option<BackgroundTask<Vec<FileEntry>>>,
    run_dir: Store,
    /// On rank 0: the checkpoint, until publishing starts.
    draft: Option<Draft>,
    /// On rank 0: the report of each rank.
    reports: Vec<Option<WriteReport>>,
    /// On rank 0: the task that writes the manifest and commits.
    publishing: Option<BackgroundTask<()>>,
    name: String,
    start: Time,
    paused_seconds: f64,
}

/// A checkpoint that rank 0 has staged.
#[derive(Debug)]
struct Draft {
    writer: RunWriter,
    staged: Staged,
    manifest: Manifest,
}

impl Draft {
    fn new(writer: RunWriter, manifest: Manifest) -> Result<Draft> {
        Ok(Draft { staged: writer.stage_checkpoint(&manifest.position.name())?, writer, manifest })
    }

    fn commit(self) -> Result<()> {
        self.staged.store().put(MANIFEST, self.manifest.to_text()?.as_bytes())?;
        self.writer.commit(self.staged)
    }
}

/// A completed checkpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct CompletedCheckpoint {
    /// Name of its directory.
    pub folder: String,
    /// Seconds from the copy to the commit.
    pub seconds: f64,
    /// The part of `seconds` during which training was paused.
    pub held_seconds: f64,
}

impl CheckpointWriter {
    /// Starts writing a checkpoint into the run directory `run_dir`. All workers must call this at the same
    /// clock with the same manifest. `files_to_write` holds the names and contents of this rank's files, and
    /// `start` is the time at which training paused.
    ///
    /// Each call takes over the run's commit log, which fences any other process that is training in `run_dir`. The
    /// caller must therefore be the directory's only writer.
    ///
    /// # Blocking
    /// Waits for rank 0 to create the directory.
    ///
    /// # Errors
    /// Returns an error if a rank fails. A failure to write is reported by [`CheckpointWriter::poll`], and leaves
    /// earlier checkpoints unaffected.
    pub fn begin(
        comm: &mut Comm,
        run_dir: &Path,
        manifest: Manifest,
        files_to_write: Vec<(String, Vec<u8>)>,
        start: Time,
    ) -> Result<CheckpointWriter> {
        let files_to_write = files_to_write.into_iter().map(|(name, bytes)| (name, bytes.into())).collect();
        CheckpointWriter::begin_borrowed(comm, run_dir, &mut None, manifest, files_to_write, start)
    }

    /// Works like [`CheckpointWriter::begin`], and copies the contents only if the run has no memory limit. Rank 0
    /// commits through `run_writer`; see [`take_over`].
    pub(crate) fn begin_borrowed(
        comm: &mut Comm,
        run_dir: &Path,
        run_writer: &mut Option<RunWriter>,
        manifest: Manifest,
        files_to_write: Vec<(String, FileContents)>,
        start: Time,
    ) -> Result<CheckpointWriter> {
        let has_memory_limit = manifest.run.has_memory_limit();
        let mut writer = CheckpointWriter {
            files: None,
            run_dir: Store::open(run_dir)?,
            draft: None,
            reports: vec![None; manifest.run.workers],
            publishing: None,
            name: manifest.position.name(),
            start,
            paused_seconds: 0.0,
        };
        if comm.rank() == 0 {
            match take_over(run_dir, run_writer).and_then(|run_writer| Draft::new(run_writer, manifest)) {
                Ok(draft) => writer.draft = Some(draft),
                Err(error) => writer.publishing = Some(BackgroundTask::Done(Err(error))),
            }
        }
        let key = writer.draft.as_ref().map(|draft| draft.staged.key());
        let key: Option<String> = comm.broadcast(0, Message::new(&key, Buffer::new()))?.head()?;
        if let Some(store) = key.map(|key| writer.run_dir.join(&key)) {
            let is_shared = match store.local_dir().filter(|_| !comm.locality().is_one_process()) {
                Some(dir) => upload_unless_shared(comm, dir, &files_to_write, &mut writer.reports)?,
                None => true,
            };
            if is_shared && has_memory_limit {
                let written = background::run(comm, &store, || write_files(&store, &files_to_write))?;
                writer.files = Some(BackgroundTask::Done(written));
            } else if is_shared {
                let files: Vec<_> =
                    files_to_write.into_iter().map(|(name, part)| (name, part.into_owned())).collect();
                writer.files = Some(BackgroundTask::start(comm, move || write_files(&store, &files))?);
            }
        }
        writer.paused_seconds = comm.now().since(start).as_secs_f64();
        Ok(writer)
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
            let files = files.wait(comm, &self.run_dir)?;
            self.send_report(comm, files)?;
        }
        if comm.rank() != 0 {
            return Ok(None);
        }
        while self.draft.is_some() && !self.reports.iter().all(Option::is_some) {
            let message = comm.recv(SAVED, None, "the files of a checkpoint")?;
            self.record_report(&message)?;
        }
        self.publish(comm)?;
        let Some(publishing) = self.publishing.take() else { return Ok(None) };
        let published = publishing.wait(comm, &self.run_dir)?;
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
        let Some(mut draft) = self.draft.take() else { return Ok(()) };
        for report in std::mem::take(&mut self.reports).into_iter().flatten() {
            match report {
                WriteReport::Saved(files) => draft.manifest.files.extend(files),
                WriteReport::Failed(status, text) => {
                    return Err(dunlin_comm::Error::Failed { status, text }.into());
                }
            }
        }
        self.publishing = Some(BackgroundTask::start(comm, move || draft.commit())?);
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
    // Rank 0 cannot fetch from itself. If the directory has just been deleted, writing the checkpoint fails.
    let is_shared = comm.rank() == 0 || marker_path.exists();
    let entries = files_to_write.iter().map(|(name, contents)| contents.entry(name));
    let uploads: Option<Vec<FileEntry>> = (!is_shared).then(|| entries.collect::<Result<_>>()).transpose()?;
    let messages = comm.all_gather(Message::new(&uploads, Buffer::new()))?;
    if comm.rank() == 0 {
        let _ = std::fs::remove_file(&marker_path); // Files that are not in the manifest are harmless.
        for message in messages {
            if let Some(files) = message.head::<Option<Vec<FileEntry>>>()? {
                fetch(comm, message.from, &files, staging_dir)?;
                reports[message.from] = Some(WriteReport::Saved(files));
            }
        }
    } else if !is_shared {
        serve_files(comm, 1, |name, offset, limit| {
            let part = files_to_write.iter().find(|(part, _)| part == name);
            part.map_or(Ok(Vec::new()), |(_, contents)| contents.read(offset as usize, limit as usize))
        })?;
    }
    Ok(is_shared)
}

/// Returns the writer through which rank 0 commits to `run_dir`. If the caller of the engine has provided none, this
/// takes over the directory and stores the result in `run_writer`.
pub(crate) fn take_over(run_dir: &Path, run_writer: &mut Option<RunWriter>) -> Result<RunWriter> {
    match run_writer {
        Some(writer) => Ok(writer.clone()),
        None => Ok(run_writer.insert(RunWriter::take_over(&Store::open(run_dir)?, SERIES)?).clone()),
    }
}

/// Writes the initial checkpoint of a run, which consists only of `manifest`.
pub(crate) fn write_start(
    run_dir: &Path,
    mut run_writer: Option<RunWriter>,
    manifest: &Manifest,
) -> Result<()> {
    Draft::new(take_over(run_dir, &mut run_writer)?, manifest.clone())?.commit()
}

fn write_files(store: &Store, files: &[(String, FileContents)]) -> Result<Vec<FileEntry>> {
    files.iter().map(|(name, contents)| contents.upload(store, name)).collect()
}
