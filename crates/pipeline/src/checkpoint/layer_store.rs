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
    fn read(&mut self, steps: u64, layer: u32) -> Result<Vec<u8>>;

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
    staged: Option<(Writer, StagedCheckpoint)>,
}

/// The processes that write a staged checkpoint.
#[derive(PartialEq)]
enum Writer {
    Leader {
        steps: u64,
    },
    /// The leader never continues their checkpoint, because an abandoned upload may still change it.
    Workers,
}

impl RunLayerStore {
    pub(crate) fn new(run: RunWriter, ledger: Arc<EventFile>, spec: TrainingSpec) -> RunLayerStore {
        RunLayerStore { run, ledger, spec, reading: None, staged: None }
    }

    fn try_read(&mut self, steps: u64, layer: u32) -> std::result::Result<Vec<u8>, ReadError> {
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
    fn read(&mut self, steps: u64, layer: u32) -> Result<Vec<u8>> {
        self.try_read(steps, layer).map_err(|error| match error {
            ReadError::Fatal(error) => error,
            // A new leader falls back to the previous checkpoint.
            ReadError::Damaged(reason) => unrecoverable_error(format!(
                "cannot read the checkpoint after step {steps}: {reason}; rerun the command to resume"
            )),
        })
    }

    fn write(&mut self, steps: u64, layer: u32, state: &Buffer) -> Result<()> {
        let leader = Writer::Leader { steps };
        let mut checkpoint = match self.staged.take().filter(|(writer, _)| *writer == leader) {
            Some((_, checkpoint)) => checkpoint,
            None => StagedCheckpoint::new(&self.run, &self.spec, steps)?,
        };
        checkpoint.put_layer(layer, state)?;
        self.staged = Some((leader, checkpoint));
        Ok(())
    }

    fn stage_uploads(&mut self, steps: u64) -> Result<Buffer> {
        self.staged = None;
        let (_, checkpoint) =
            self.staged.insert((Writer::Workers, StagedCheckpoint::new(&self.run, &self.spec, steps)?));
        Destination::new(&self.run, &checkpoint.staged).encode()
    }

    fn commit(&mut self, uploaded: &[(u32, u64)], global_values: &Buffer) -> Result<()> {
        let (_, mut checkpoint) =
            self.staged.take().ok_or_else(|| Error::Body("no checkpoint is staged".into()))?;
        for (layer, checksum) in uploaded {
            checkpoint.manifest.add_checksum(&layer_file(*layer), *checksum);
        }
        checkpoint.commit(&self.run, &self.ledger, global_values)
    }
}
