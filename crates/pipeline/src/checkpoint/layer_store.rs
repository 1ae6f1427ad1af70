//! Access to checkpoints one layer at a time, for a leader that keeps no copy of the model.

use super::upload::Destination;
use super::{Checkpoint, ReadError, StagedCheckpoint, layer_file, list};
use crate::model::TrainingSpec;
use crate::protocol::unrecoverable_error;
use dunlin_comm::{Buffer, Error, Result};
use dunlin_store::{EventFile, RunReader, RunWriter};
use std::sync::Arc;

/// A series of checkpoints, each identified by its step count.
pub(crate) trait LayerStore {
    /// Reads a layer of a committed checkpoint.
    fn read(&mut self, steps: u64, layer: u32) -> Result<Buffer>;

    /// Writes a layer of a new checkpoint. An incomplete one with another step count is abandoned.
    fn write(&mut self, steps: u64, layer: u32, state: &Buffer) -> Result<()>;

    /// Starts a new checkpoint whose layers the workers write, and returns the destination for their
    /// [uploads](super::Upload). An incomplete checkpoint is abandoned.
    fn stage_uploads(&mut self, steps: u64) -> Result<Buffer>;

    /// Commits the checkpoint whose layers have all been written. `uploaded` has the checksums of those that the workers wrote.
    fn commit(&mut self, uploaded: &[(u32, u64)], global_values: &Buffer) -> Result<()>;
}

/// The checkpoints in a run directory.
pub(crate) struct RunLayerStore {
    run: RunWriter,
    ledger: Arc<EventFile>,
    spec: TrainingSpec,
    reading: Option<(u64, Checkpoint)>,
    writing: Option<(u64, StagedCheckpoint)>,
    /// The checkpoint that the workers write. It is never reused, because an abandoned upload may still change it.
    uploading: Option<StagedCheckpoint>,
}

impl RunLayerStore {
    pub(crate) fn new(run: RunWriter, ledger: Arc<EventFile>, spec: TrainingSpec) -> RunLayerStore {
        RunLayerStore { run, ledger, spec, reading: None, writing: None, uploading: None }
    }

    fn try_read(&mut self, steps: u64, layer: u32) -> std::result::Result<Buffer, ReadError> {
        let checkpoint = match self.reading.take() {
            Some((open_steps, checkpoint)) if open_steps == steps => checkpoint,
            _ => {
                let run = RunReader::open(self.run.store().location()).map_err(Into::into);
                let checkpoints = run.and_then(|run| list(&run)).map_err(ReadError::Fatal)?;
                let directory = checkpoints.into_iter().find(|(listed, _)| *listed == steps);
                Checkpoint::open(directory.ok_or(ReadError::Damaged("it is missing".into()))?.1, steps)?
            }
        };
        self.reading.insert((steps, checkpoint)).1.layer(layer)
    }
}

impl LayerStore for RunLayerStore {
    fn read(&mut self, steps: u64, layer: u32) -> Result<Buffer> {
        self.try_read(steps, layer).map_err(|error| match error {
            ReadError::Fatal(error) => error,
            // A new leader falls back to the previous checkpoint.
            ReadError::Damaged(reason) => unrecoverable_error(format!(
                "cannot read the checkpoint after step {steps}: {reason}; rerun the command to resume"
            )),
        })
    }

    fn write(&mut self, steps: u64, layer: u32, state: &Buffer) -> Result<()> {
        self.uploading = None;
        let mut checkpoint = match self.writing.take() {
            Some((staged_steps, checkpoint)) if staged_steps == steps => checkpoint,
            _ => StagedCheckpoint::new(&self.run, &self.spec, steps)?,
        };
        checkpoint.put_layer(layer, state)?;
        self.writing = Some((steps, checkpoint));
        Ok(())
    }

    fn stage_uploads(&mut self, steps: u64) -> Result<Buffer> {
        self.writing = None;
        let checkpoint = self.uploading.insert(StagedCheckpoint::new(&self.run, &self.spec, steps)?);
        Destination::new(&self.run, &checkpoint.staged).encode()
    }

    fn commit(&mut self, uploaded: &[(u32, u64)], global_values: &Buffer) -> Result<()> {
        let checkpoint = self.uploading.take().or(self.writing.take().map(|(_, checkpoint)| checkpoint));
        let mut checkpoint = checkpoint.ok_or_else(|| Error::Body("no checkpoint is staged".into()))?;
        for (layer, checksum) in uploaded {
            checkpoint.manifest.add_checksum(&layer_file(*layer), *checksum);
        }
        checkpoint.commit(&self.run, &self.ledger, global_values)
    }
}
