//! Checkpoints, from which a run resumes even if all of its processes have failed.
//!
//! `saved/STEPS/` in the run directory contains the serialized layers (`layer-0`, `layer-1`, ...), `settled`
//! (the [global values](LayeredModel::settle) of the last step, such as its gradient norm) and `course.json`
//! (the manifest). A checkpoint becomes valid through the run's commit log, so a deposed leader cannot add
//! one, and the latest two are kept. A damaged checkpoint is skipped and, in a local directory, renamed to
//! `damaged-STEPS`.

mod manifest;

use crate::model::{LayeredModel, TrainingSpec};
use dunlin_comm::time::Clock;
use dunlin_comm::{Buffer, Error, Result};
use dunlin_store::{EventFile, RunReader, RunWriter, Series, Storage, Store};
use manifest::Manifest;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

const DIRECTORY: &str = "saved";
pub(crate) const SERIES: Series = Series::new(DIRECTORY, "");

/// The number of committed steps and the [global values](LayeredModel::settle) of the last one.
pub(crate) type Progress = (u64, Arc<Buffer>);

/// Returns the step count and directory of each checkpoint, newest first.
fn list(run: &RunReader) -> Result<Vec<(u64, Store)>> {
    let checkpoints = run.checkpoints(SERIES)?.into_iter().rev();
    Ok(checkpoints.filter_map(|checkpoint| Some((checkpoint.name.parse().ok()?, checkpoint.store))).collect())
}

/// Returns the settings and the step count in the newest intact manifest, if there is one.
///
/// # Errors
/// Returns an error if the run cannot be read.
pub(crate) fn latest_settings(run: &RunReader) -> Result<Option<(TrainingSpec, u64)>> {
    for (steps, directory) in list(run)? {
        if let Some(Ok(manifest)) = directory.get(manifest::FILE)?.map(|bytes| Manifest::parse(&bytes, steps))
        {
            return Ok(Some((manifest.spec, steps)));
        }
    }
    Ok(None)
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

/// Loads the newest intact checkpoint into `model`. Returns its progress (zero steps if there is no
/// checkpoint) and a description of each damaged checkpoint that was skipped.
///
/// # Errors
/// Returns an error if all checkpoints are damaged, or if one is unreadable, has a newer format or belongs to
/// another run.
pub(crate) fn restore(
    writer: &RunWriter,
    spec: &TrainingSpec,
    model: &mut dyn LayeredModel,
) -> Result<(Progress, Vec<String>)> {
    let (run_dir, mut skipped) = (writer.store(), Vec::new());
    let checkpoints = list(&RunReader::open(run_dir.location())?)?;
    for (steps, directory) in &checkpoints {
        match read(directory, *steps, model) {
            Ok(checkpoint) => {
                check_same_run(run_dir.location(), &checkpoint.spec, spec, *steps)?;
                (0..).zip(&checkpoint.layers).try_for_each(|(layer, state)| model.restore(layer, state))?;
                // Pruning would otherwise keep the damaged checkpoints in place of intact ones.
                for (damaged, _) in &checkpoints[..skipped.len()] {
                    writer.discard_checkpoint(&damaged.to_string(), Some(&format!("damaged-{damaged}")))?;
                }
                return Ok(((*steps, Arc::new(checkpoint.global_values)), skipped));
            }
            Err(ReadError::Damaged(reason)) => skipped.push(format!("{directory}: {reason}")),
            Err(ReadError::Fatal(error)) => return Err(error),
        }
    }
    if skipped.is_empty() {
        return Ok(Default::default());
    }
    let text = format!(
        "every checkpoint is damaged ({}); restore a backup, or delete {} to train from scratch",
        skipped.join("; "),
        // In an object store, the commit log would still list the deleted checkpoints.
        if run_dir.local_dir().is_some() { run_dir.join(DIRECTORY) } else { run_dir.clone() }
    );
    Err(Error::Failed { status: 2, text })
}

fn read(
    directory: &Store,
    steps: u64,
    model: &mut dyn LayeredModel,
) -> std::result::Result<Checkpoint, ReadError> {
    let file = |name: &str| {
        let bytes = directory.get(name).map_err(|error| ReadError::Fatal(error.into()))?;
        bytes.ok_or_else(|| ReadError::Damaged(format!("{name} is missing")))
    };
    let bytes = file(manifest::FILE)?;
    if let Some(format) = Manifest::format_of(&bytes).filter(|format| *format > manifest::FORMAT) {
        let text = format!(
            "{directory}: checkpoint format {format} is newer than the supported format {}; upgrade Dunlin",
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

/// Checks that `spec` continues the stored run. Only the total number of steps may change.
pub(crate) fn check_same_run(
    run_dir: &Path,
    stored: &TrainingSpec,
    spec: &TrainingSpec,
    steps: u64,
) -> Result<()> {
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
    let digest = if spec.data == 0 { String::new() } else { format!(" (digest {:x})", spec.data) };
    format!(
        "{layers} layers, {samples} samples{digest}, batch size {batch} in {lanes} micro-batches, seed {seed}"
    )
}

/// A writer of periodic checkpoints that works in the background.
pub(crate) struct CheckpointWriter {
    run: RunWriter,
    ledger: Arc<EventFile>,
    interval_s: f64,
    last_started_at: f64,
    /// The step count of the last checkpoint.
    steps: Option<u64>,
    pending_write: Option<JoinHandle<Result<(u64, f64)>>>,
}

impl CheckpointWriter {
    /// Creates a writer whose first checkpoint is due `interval_s` seconds after `now`.
    pub(crate) fn new(run: RunWriter, ledger: Arc<EventFile>, interval_s: f64, now: f64) -> CheckpointWriter {
        CheckpointWriter { run, ledger, interval_s, last_started_at: now, steps: None, pending_write: None }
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
        let (run, ledger, spec) = (self.run.clone(), self.ledger.clone(), spec.clone());
        let task = move || {
            let clock = Clock::start();
            ledger.flush()?; // A run must never resume from steps that are missing from its ledger.
            write(&run, &spec, &progress, &states)?;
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
        let outcome = pending_write.join();
        let outcome = outcome.unwrap_or_else(|_| Err(Error::Body("the checkpoint thread panicked".into())));
        outcome.inspect_err(|_| self.steps = None).map(Some)
    }
}

fn write(
    run: &RunWriter,
    spec: &TrainingSpec,
    (steps, global_values): &Progress,
    states: &[Buffer],
) -> Result<()> {
    let (staged, mut manifest) = (run.stage_checkpoint(&steps.to_string())?, Manifest::new(spec, *steps));
    let layers = states.iter().enumerate().map(|(layer, state)| (format!("layer-{layer}"), state));
    for (name, contents) in layers.chain([("settled".to_string(), &**global_values)]) {
        manifest.add(&name, contents.bytes());
        staged.store().put(&name, contents.bytes())?;
    }
    staged.store().put(manifest::FILE, &serde_json::to_vec_pretty(&manifest).unwrap_or_default())?;
    Ok(run.commit(staged)?)
}

/// Replaces a small file atomically, so that a concurrent reader sees either the old or the new contents.
///
/// # Errors
/// Returns [`Error::Io`] if the file cannot be written.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> Result<()> {
    dunlin_os::fs::write_atomically(path, bytes).map_err(Error::io(format!("writing {}", path.display())))
}
