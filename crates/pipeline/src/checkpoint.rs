//! Checkpoints, from which a run resumes even if all of its processes have failed.
//!
//! `saved/STEPS/` in the run directory contains the serialized layers (`layer-0`, `layer-1`, ...), `settled`
//! (the [global values](TensorModel::settle) of the last step, such as its gradient norm) and `course.json`
//! (the manifest). A checkpoint becomes valid through the run's commit log, so a deposed leader cannot add
//! one, and the latest two are kept. A damaged checkpoint is skipped and, in a local directory, renamed to
//! `damaged-STEPS`.

mod layer_store;
mod manifest;
mod stored_layer;
mod upload;

use crate::background::BackgroundTask;
use crate::model::TrainingSpec;
use crate::protocol::StoredLayer;
use crate::tensor_model::TensorModel;
use dunlin_comm::time::Clock;
use dunlin_comm::{Buffer, Error, Result};
use dunlin_store::{EventFile, RunReader, RunWriter, Series, Staged, Storage, Store};
pub(crate) use layer_store::{LayerStore, RunLayerStore};
use manifest::Manifest;
use std::path::Path;
use std::sync::Arc;
pub(crate) use stored_layer::LayerFile;
pub(crate) use upload::start_upload;

const DIRECTORY: &str = "saved";
const GLOBAL_VALUES_FILE: &str = "settled";
pub(crate) const SERIES: Series = Series::new(DIRECTORY, "");

/// The number of committed steps and the [global values](TensorModel::settle) of the last one.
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

/// A checkpoint whose manifest has been verified.
struct Checkpoint {
    directory: Store,
    manifest: Manifest,
}

impl Checkpoint {
    fn open(directory: Store, steps: u64) -> ReadResult<Checkpoint> {
        let bytes = read_file(&directory, manifest::FILE)?;
        if let Some(format) = Manifest::format_of(&bytes).filter(|format| *format > manifest::FORMAT) {
            let text = format!(
                "{directory}: checkpoint format {format} is newer than the supported format {}; upgrade Dunlin",
                manifest::FORMAT
            );
            return Err(ReadError::Fatal(Error::Failed { status: 2, text }));
        }
        Ok(Checkpoint { manifest: Manifest::parse(&bytes, steps).map_err(ReadError::Damaged)?, directory })
    }

    fn verified_file(&self, name: &str) -> ReadResult<Vec<u8>> {
        let bytes = read_file(&self.directory, name)?;
        self.manifest.verify(name, &bytes).map_err(ReadError::Damaged)?;
        Ok(bytes)
    }

    fn layer(&self, layer: u32) -> StoredLayer {
        let checksum = self.manifest.checksum_of(&layer_file(layer)).map(String::from);
        StoredLayer { directory: self.directory.location().into(), layer, checksum }
    }

    /// Verifies all files, and returns the global values. With `loads_layers`, also loads the layers into `model`.
    fn read(&self, model: &mut dyn TensorModel, loads_layers: bool) -> ReadResult<Buffer> {
        for layer in 0..self.manifest.spec.layers {
            let stored = self.layer(layer);
            if stored.checksum.is_some() && !loads_layers {
                stored.scan(|_, _| Ok(()))?;
                continue;
            }
            let state = stored.read()?;
            if stored.checksum.is_none()
                && let Some(damage) = model.find_damage(state.bytes())?
            {
                return Err(ReadError::Damaged(format!("{}: {damage}", layer_file(layer))));
            }
            if loads_layers {
                model.restore(layer, Arc::new(state))?;
            }
        }
        Ok(Buffer::from(&self.verified_file(GLOBAL_VALUES_FILE)?[..]))
    }
}

/// Returns a form of the path or URL `location` that does not depend on the working directory, for other processes.
fn shared_location(location: &Path) -> String {
    let is_local = !location.to_str().is_some_and(dunlin_store::is_url);
    let absolute = std::path::absolute(location).ok().filter(|_| is_local);
    absolute.as_deref().unwrap_or(location).to_string_lossy().into()
}

fn layer_file(layer: u32) -> String {
    format!("layer-{layer}")
}

fn read_file(directory: &Store, name: &str) -> ReadResult<Vec<u8>> {
    directory.get(name)?.ok_or_else(|| ReadError::Damaged(format!("{name} is missing")))
}

type ReadResult<T> = std::result::Result<T, ReadError>;

enum ReadError {
    /// An older checkpoint may be used instead.
    Damaged(String),
    Fatal(Error),
}

impl<E: Into<Error>> From<E> for ReadError {
    fn from(error: E) -> ReadError {
        ReadError::Fatal(error.into())
    }
}

/// Finds the newest intact checkpoint and, with `loads_layers`, loads it into `model`. Returns its progress, if
/// there is one, and a description of each damaged checkpoint that was skipped.
///
/// # Errors
/// Returns an error if all checkpoints are damaged, or if one is unreadable, has a newer format or belongs to
/// another run.
pub(crate) fn restore(
    writer: &RunWriter,
    spec: &TrainingSpec,
    model: &mut dyn TensorModel,
    loads_layers: bool,
) -> Result<(Option<Progress>, Vec<String>)> {
    let (run_dir, mut skipped) = (writer.store(), Vec::new());
    let checkpoints = list(&RunReader::open(run_dir.location())?)?;
    for (steps, directory) in &checkpoints {
        let global_values = Checkpoint::open(directory.clone(), *steps).and_then(|checkpoint| {
            check_same_run(run_dir.location(), &checkpoint.manifest.spec, spec, *steps)?;
            checkpoint.read(model, loads_layers)
        });
        match global_values {
            Ok(global_values) => {
                // Pruning would otherwise keep the damaged checkpoints in place of intact ones.
                for (damaged, _) in &checkpoints[..skipped.len()] {
                    writer.discard_checkpoint(&damaged.to_string(), Some(&format!("damaged-{damaged}")))?;
                }
                return Ok((Some((*steps, Arc::new(global_values))), skipped));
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
    pending_write: BackgroundTask<(u64, f64)>,
}

impl CheckpointWriter {
    /// Creates a writer whose first checkpoint is due `interval_s` seconds after `now`.
    pub(crate) fn new(run: RunWriter, ledger: Arc<EventFile>, interval_s: f64, now: f64) -> CheckpointWriter {
        let pending_write = BackgroundTask::new("checkpoint");
        CheckpointWriter { run, ledger, interval_s, last_started_at: now, steps: None, pending_write }
    }

    /// Returns whether the next checkpoint is due.
    pub(crate) fn is_due(&self, now: f64) -> bool {
        !self.pending_write.is_busy() && now - self.last_started_at >= self.interval_s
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
        model: &mut dyn TensorModel,
        now: f64,
    ) -> Result<()> {
        (self.last_started_at, self.steps) = (now, Some(progress.0));
        let states = (0..spec.layers).map(|layer| model.state(layer)).collect::<Result<Vec<_>>>()?;
        let (run, ledger, spec) = (self.run.clone(), self.ledger.clone(), spec.clone());
        self.pending_write.start(move || {
            let clock = Clock::start();
            let mut checkpoint = StagedCheckpoint::new(&run, &spec, progress.0)?;
            (0..).zip(states).try_for_each(|(layer, state)| checkpoint.put_layer(layer, &state))?;
            checkpoint.commit(&run, &ledger, &progress.1)?;
            Ok((progress.0, clock.now().seconds()))
        });
        Ok(())
    }

    /// Returns the step count and duration in seconds of a write that finished since the last call. With
    /// `wait`, blocks until the current write finishes.
    ///
    /// # Errors
    /// Returns an error if the write failed.
    pub(crate) fn take_result(&mut self, wait: bool) -> Result<Option<(u64, f64)>> {
        let outcome = if wait { self.pending_write.finish() } else { self.pending_write.take() };
        outcome.transpose().inspect_err(|_| self.steps = None)
    }
}

/// A checkpoint that is being written.
struct StagedCheckpoint {
    staged: Staged,
    manifest: Manifest,
}

impl StagedCheckpoint {
    fn new(run: &RunWriter, spec: &TrainingSpec, steps: u64) -> Result<StagedCheckpoint> {
        Ok(StagedCheckpoint {
            staged: run.stage_checkpoint(&steps.to_string())?,
            manifest: Manifest::new(spec, steps),
        })
    }

    fn put(&mut self, name: &str, contents: &Buffer) -> Result<()> {
        self.manifest.add(name, contents.bytes());
        Ok(self.staged.store().put(name, contents.bytes())?)
    }

    fn put_layer(&mut self, layer: u32, state: &Buffer) -> Result<()> {
        self.put(&layer_file(layer), state)
    }

    fn commit(mut self, run: &RunWriter, ledger: &EventFile, global_values: &Buffer) -> Result<()> {
        self.put(GLOBAL_VALUES_FILE, global_values)?;
        self.staged
            .store()
            .put(manifest::FILE, &serde_json::to_vec_pretty(&self.manifest).unwrap_or_default())?;
        ledger.flush()?; // A run must never resume from steps that are missing from its ledger.
        Ok(run.commit(self.staged)?)
    }
}

/// Replaces a small file atomically, so that a concurrent reader sees either the old or the new contents.
///
/// # Errors
/// Returns [`Error::Io`] if the file cannot be written.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> Result<()> {
    dunlin_os::fs::write_atomically(path, bytes).map_err(Error::io(format!("writing {}", path.display())))
}
