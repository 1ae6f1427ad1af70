//! Access to checkpoints one layer at a time, for a leader that keeps no copy of the model.

use super::{Checkpoint, ReadError, StagedCheckpoint, list};
use crate::model::TrainingSpec;
use crate::protocol::unrecoverable_error;
use dunlin_comm::{Buffer, Result};
use dunlin_store::{EventFile, RunReader, RunWriter};
use std::sync::Arc;

/// A series of checkpoints, each identified by its step count.
pub(crate) trait LayerStore {
    /// Reads a layer of a committed checkpoint.
    fn read(&mut self, steps: u64, layer: u32) -> Result<Buffer>;

    /// Writes a layer of a new checkpoint. An incomplete one with another step count is abandoned.
    fn write(&mut self, steps: u64, layer: u32, state: &Buffer) -> Result<()>;

    /// Commits the checkpoint whose layers have all been written.
    fn commit(&mut self, global_values: &Buffer) -> Result<()>;
}

/// The checkpoints in a run directory.
pub(crate) struct RunLayerStore {
    run: RunWriter,
    ledger: Arc<EventFile>,
    spec: TrainingSpec,
    reading: Option<(u64, Checkpoint)>,
    writing: Option<(u64, StagedCheckpoint)>,
}

impl RunLayerStore {
    pub(crate) fn new(run: RunWriter, ledger: Arc<EventFile>, spec: TrainingSpec) -> RunLayerStore {
        RunLayerStore { run, ledger, spec, reading: None, writing: None }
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
        let mut checkpoint = match self.writing.take() {
            Some((staged_steps, checkpoint)) if staged_steps == steps => checkpoint,
            _ => StagedCheckpoint::new(&self.run, &self.spec, steps)?,
        };
        checkpoint.put_layer(layer, state)?;
        self.writing = Some((steps, checkpoint));
        Ok(())
    }

    fn commit(&mut self, global_values: &Buffer) -> Result<()> {
        let mut checkpoints = self.writing.take().into_iter();
        checkpoints.try_for_each(|(_, checkpoint)| checkpoint.commit(&self.run, &self.ledger, global_values))
    }
}
