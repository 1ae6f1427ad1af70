//! Checkpoints, from which a run resumes even if all of its processes have failed.
//!
//! `saved/STEPS/` in the run directory contains the serialized layers (`layer-0`, `layer-1`, ...), `settled`
//! (the [global values](LayeredModel::settle) of the last step, such as its gradient norm) and `course.json`
//! (the manifest). The directory gets its final name once it is complete, and the latest two are kept. A
//! damaged checkpoint is skipped and renamed to `damaged-STEPS`.

mod manifest;

use crate::model::{LayeredModel, TrainingSpec};
use dunlin_comm::time::{Clock, unix_time};
use dunlin_comm::{Buffer, Error, Result};
use manifest::Manifest;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

/// The number of committed steps and the [global values](LayeredModel::settle) of the last one.
pub(crate) type Progress = (u64, Arc<Buffer>);

fn checkpoint_steps(run_dir: &Path) -> Vec<u64> {
    let entries = std::fs::read_dir(run_dir.join("saved")).into_iter().flatten().flatten();
    let mut steps: Vec<u64> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    steps.sort_unstable();
    steps
}

/// The verified contents of a checkpoint.
struct Checkpoint {
    spec: TrainingSpec,
    layers: Vec<Buffer>,
    global_values: Buffer,
}

enum ReadError {
    /// An older checkpoint may be used instead.
    Damaged(String),
    Fatal(Error),
}

/// Loads the newest intact checkpoint in `run_dir` into `model`. Returns its progress (zero steps if there is
/// no checkpoint) and a description of each damaged checkpoint that was skipped.
///
/// # Errors
/// Returns an error if all checkpoints are damaged, or if one is unreadable, has a newer format or belongs to
/// another run.
pub(crate) fn restore(
    run_dir: &Path,
    spec: &TrainingSpec,
    model: &mut dyn LayeredModel,
) -> Result<(Progress, Vec<String>)> {
    let (checkpoints_dir, mut skipped) = (run_dir.join("saved"), Vec::new());
    for steps in checkpoint_steps(run_dir).into_iter().rev() {
        let directory = checkpoints_dir.join(steps.to_string());
        match read(&directory, steps, model) {
            Ok(checkpoint) => {
                check_same_run(run_dir, &checkpoint.spec, spec, steps)?;
                (0..).zip(&checkpoint.layers).try_for_each(|(layer, state)| model.restore(layer, state))?;
                quarantine_newer(run_dir, steps)?;
                return Ok(((steps, Arc::new(checkpoint.global_values)), skipped));
            }
            Err(ReadError::Damaged(reason)) => skipped.push(format!("{}: {reason}", directory.display())),
            Err(ReadError::Fatal(error)) => return Err(error),
        }
    }
    if skipped.is_empty() {
        return Ok(Default::default());
    }
    let text = format!(
        "every checkpoint is damaged ({}); restore a backup, or delete {} to train from scratch",
        skipped.join("; "),
        checkpoints_dir.display()
    );
    Err(Error::Failed { status: 2, text })
}

fn read(
    directory: &Path,
    steps: u64,
    model: &mut dyn LayeredModel,
) -> std::result::Result<Checkpoint, ReadError> {
    let file = |name: &str| {
        let path = directory.join(name);
        std::fs::read(&path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => ReadError::Damaged(format!("{name} is missing")),
            _ => ReadError::Fatal(Error::io(format!("reading {}", path.display()))(error)),
        })
    };
    let bytes = file(manifest::FILE)?;
    if let Some(format) = Manifest::format_of(&bytes).filter(|format| *format > manifest::FORMAT) {
        let text = format!(
            "{}: checkpoint format {format} is newer than the supported format {}; upgrade Dunlin",
            directory.display(),
            manifest::FORMAT
        );
        return Err(ReadError::Fatal(Error::Failed { status: 2, text }));
    }
    let manifest = Manifest::parse(&bytes, steps).map_err(ReadError::Damaged)?;
    let verified = |name: &str| {
        let bytes = file(name)?;
        manifest.verify(name, &bytes).map(|()| Buffer::from(&bytes[..])).map_err(ReadError::Damaged)
    };
    let mut layers = Vec::new();
    for name in (0..manifest.spec.layers).map(|layer| format!("layer-{layer}")) {
        let state = verified(&name)?;
        if !manifest.has_checksums()
            && let Some(damage) = model.find_damage(state.bytes()).map_err(ReadError::Fatal)?
        {
            return Err(ReadError::Damaged(format!("{name}: {damage}")));
        }
        layers.push(state);
    }
    Ok(Checkpoint { global_values: verified("settled")?, layers, spec: manifest.spec })
}

/// Renames the damaged checkpoints after step `intact_step`, so that pruning does not keep them in place of
/// intact ones.
fn quarantine_newer(run_dir: &Path, intact_step: u64) -> Result<()> {
    for steps in checkpoint_steps(run_dir).into_iter().filter(|steps| *steps > intact_step) {
        let from = run_dir.join("saved").join(steps.to_string());
        let to = from.with_file_name(format!("damaged-{steps}"));
        let _ = std::fs::remove_dir_all(&to); // Usually there is nothing to remove.
        std::fs::rename(&from, to).map_err(Error::io(format!("renaming {}", from.display())))?;
    }
    Ok(())
}

/// Checks that `spec` continues the stored run. Only the total number of steps may change.
fn check_same_run(run_dir: &Path, stored: &TrainingSpec, spec: &TrainingSpec, steps: u64) -> Result<()> {
    if (TrainingSpec { steps: spec.steps, ..stored.clone() }) != *spec {
        let text = format!(
            "{}: this directory holds a different run, with {}, but this run has {}; resume with the \
             same settings or choose another directory",
            run_dir.display(),
            describe(stored),
            describe(spec)
        );
        return Err(Error::Failed { status: 2, text });
    }
    if steps > spec.steps {
        let text = format!(
            "{}: the run in this directory has already completed {steps} steps, more than the {} \
             requested; choose another directory",
            run_dir.display(),
            spec.steps
        );
        return Err(Error::Failed { status: 2, text });
    }
    Ok(())
}

fn describe(spec: &TrainingSpec) -> String {
    let TrainingSpec { samples, batch, lanes, layers, seed, .. } = spec;
    let seed = seed.map_or("none".into(), |seed| seed.to_string());
    let digest = spec.data;
    format!(
        "{layers} layers, {samples} samples (digest {digest:x}), batch size {batch} in {lanes} \
         micro-batches, seed {seed}"
    )
}

/// A writer of periodic checkpoints that works in the background.
pub(crate) struct CheckpointWriter {
    run_dir: PathBuf,
    interval_s: f64,
    last_started_at: f64,
    /// The step count of the last checkpoint.
    steps: Option<u64>,
    pending_write: Option<JoinHandle<Result<(u64, f64)>>>,
}

impl CheckpointWriter {
    /// Creates a writer and deletes incomplete checkpoints. No other process can still be writing them,
    /// because a run has only one leader.
    pub(crate) fn new(run_dir: &Path, interval_s: f64, now: f64) -> CheckpointWriter {
        for entry in std::fs::read_dir(run_dir.join("saved")).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with("new-") {
                let _ = std::fs::remove_dir_all(entry.path()); // A leftover directory only wastes space.
            }
        }
        CheckpointWriter {
            run_dir: run_dir.into(),
            interval_s,
            last_started_at: now,
            steps: None,
            pending_write: None,
        }
    }

    /// Returns whether the next checkpoint is due.
    pub(crate) fn is_due(&self, now: f64) -> bool {
        self.pending_write.is_none() && now - self.last_started_at >= self.interval_s
    }

    /// Returns whether `steps` differs from the step count of the last checkpoint.
    pub(crate) fn is_unsaved(&self, steps: u64) -> bool {
        self.steps != Some(steps)
    }

    /// Serializes all layers and starts writing them in the background.
    ///
    /// # Errors
    /// Returns the errors of the model.
    pub(crate) fn save(
        &mut self,
        spec: &TrainingSpec,
        progress: Progress,
        model: &mut dyn LayeredModel,
        now: f64,
    ) -> Result<()> {
        (self.last_started_at, self.steps) = (now, Some(progress.0));
        let states = (0..spec.layers).map(|layer| model.state(layer)).collect::<Result<Vec<_>>>()?;
        let (run_dir, spec) = (self.run_dir.clone(), spec.clone());
        let task = move || {
            let clock = Clock::start();
            write(&run_dir, &spec, &progress, &states)?;
            Ok((progress.0, clock.now().seconds()))
        };
        let pending_write = std::thread::Builder::new().name("dunlin-saver".into()).spawn(task);
        self.pending_write = Some(pending_write.map_err(Error::io("starting the checkpoint thread"))?);
        Ok(())
    }

    /// Returns the step count and duration in seconds of a write that finished since the last call. With
    /// `wait`, blocks until the current write finishes.
    ///
    /// # Errors
    /// Returns an error if the write failed.
    pub(crate) fn take_result(&mut self, wait: bool) -> Result<Option<(u64, f64)>> {
        let Some(pending_write) =
            self.pending_write.take_if(|pending_write| wait || pending_write.is_finished())
        else {
            return Ok(None);
        };
        pending_write
            .join()
            .unwrap_or_else(|_| Err(Error::Body("the checkpoint thread panicked".into())))
            .map(Some)
    }
}

fn write(run_dir: &Path, spec: &TrainingSpec, progress: &Progress, states: &[Buffer]) -> Result<()> {
    let temporary = run_dir.join("saved").join(format!("new-{}", (unix_time() * 1e3) as u64));
    let written = write_files(run_dir, &temporary, spec, progress, states);
    if written.is_err() {
        let _ = std::fs::remove_dir_all(&temporary); // Free the space, in case the disk is full.
    }
    written
}

fn write_files(
    run_dir: &Path,
    temporary: &Path,
    spec: &TrainingSpec,
    (steps, global_values): &Progress,
    states: &[Buffer],
) -> Result<()> {
    let checkpoints_dir = run_dir.join("saved");
    let write_error = |path: &Path| Error::io(format!("writing {}", path.display()));
    std::fs::create_dir_all(temporary).map_err(write_error(temporary))?;
    let write_file = |name: &str, bytes: &[u8]| {
        let path = temporary.join(name);
        let written =
            File::create(&path).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
        written.map_err(write_error(&path))
    };
    let mut manifest = Manifest::new(spec, *steps);
    let layers = states.iter().enumerate().map(|(layer, state)| (format!("layer-{layer}"), state));
    for (name, contents) in layers.chain([("settled".to_string(), &**global_values)]) {
        manifest.add(&name, contents.bytes());
        write_file(&name, contents.bytes())?;
    }
    write_file(manifest::FILE, &serde_json::to_vec_pretty(&manifest).unwrap_or_default())?;
    let directory = checkpoints_dir.join(steps.to_string());
    let _ = std::fs::remove_dir_all(&directory); // A failed leader may have saved the same step.
    std::fs::rename(temporary, &directory).map_err(write_error(&directory))?;
    let existing_steps = checkpoint_steps(run_dir);
    for steps in &existing_steps[..existing_steps.len().saturating_sub(2)] {
        // An old checkpoint that cannot be deleted is harmless.
        let _ = std::fs::remove_dir_all(checkpoints_dir.join(steps.to_string()));
    }
    Ok(())
}

/// Replaces a small file atomically, so that a concurrent reader sees either the old or the new contents.
///
/// # Errors
/// Returns [`Error::Io`] if the file cannot be written.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> Result<()> {
    dunlin_os::fs::write_atomically(path, bytes).map_err(Error::io(format!("writing {}", path.display())))
}
