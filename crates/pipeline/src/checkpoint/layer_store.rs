//! Access to checkpoints one layer at a time, for a leader that keeps no copy of the model.

use super::upload::Destination;
use super::{Checkpoint, ReadError, ReadResult, StagedCheckpoint, layer_file, list, shared_location};
use crate::model::TrainingSpec;
use crate::protocol::{StoredLayer, unrecoverable_error};
use crate::serialized_layer::SerializedLayer;
use dunlin_comm::{Buffer, Error, Result};
use dunlin_store::{EventFile, RunReader, RunWriter};
use std::sync::Arc;

/// A series of checkpoints, each identified by its step count.
pub(crate) trait LayerStore {
    /// Reads a layer of a committed checkpoint.
    fn read(&mut self, steps: u64, layer: u32) -> Result<Buffer>;

    /// Opens such a layer to send it to a worker. Many layers may be open at once, so they should not be in memory.
    fn open(&mut self, steps: u64, layer: u32) -> Result<Box<dyn SerializedLayer>>;

    /// Returns the location of such a layer, if workers can [download](StoredLayer::start_download) it.
    fn locate(&mut self, steps: u64, layer: u32) -> Result<Option<StoredLayer>>;

    /// Writes a layer of a new checkpoint. An incomplete one with another step count is abandoned.
    fn write(&mut self, steps: u64, layer: u32, state: &Buffer) -> Result<()>;

    /// Starts a new checkpoint whose layers the workers write, and returns the destination for their
    /// [uploads](super::start_upload). An incomplete checkpoint is abandoned.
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

    fn checkpoint(&mut self, steps: u64) -> ReadResult<&Checkpoint> {
        let checkpoint = match self.reading.take() {
            Some((open_steps, checkpoint)) if open_steps == steps => checkpoint,
            _ => {
                let checkpoints = list(&RunReader::open(self.run.store().location())?)?;
                let directory = checkpoints.into_iter().find(|(listed, _)| *listed == steps);
                Checkpoint::open(directory.ok_or(ReadError::Damaged("it is missing".into()))?.1, steps)?
            }
        };
        Ok(&self.reading.insert((steps, checkpoint)).1)
    }

    /// Passes a layer of a committed checkpoint to `read`.
    fn with_layer<T>(
        &mut self,
        steps: u64,
        layer: u32,
        read: impl FnOnce(StoredLayer) -> ReadResult<T>,
    ) -> Result<T> {
        self.checkpoint(steps).and_then(|checkpoint| read(checkpoint.layer(layer))).map_err(|error| {
            match error {
                ReadError::Fatal(error) => error,
                // A new leader falls back to the previous checkpoint.
                ReadError::Damaged(reason) => unrecoverable_error(format!(
                    "cannot read the checkpoint after step {steps}: {reason}; rerun the command to resume"
                )),
            }
        })
    }
}

impl LayerStore for RunLayerStore {
    fn read(&mut self, steps: u64, layer: u32) -> Result<Buffer> {
        self.with_layer(steps, layer, |stored| stored.read())
    }

    fn open(&mut self, steps: u64, layer: u32) -> Result<Box<dyn SerializedLayer>> {
        Ok(Box::new(self.with_layer(steps, layer, |stored| stored.open(|| Ok(())))?))
    }

    fn locate(&mut self, steps: u64, layer: u32) -> Result<Option<StoredLayer>> {
        let stored = self.with_layer(steps, layer, Ok)?;
        let directory = shared_location(&stored.directory).into();
        // Only the checksum shows that a worker has found the same file.
        Ok(stored.checksum.is_some().then_some(StoredLayer { directory, ..stored }))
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
            let (store, name) = (checkpoint.staged.store(), layer_file(*layer));
            // A worker may see the directory through a cache or an overlay, which does not pass on its writes.
            if store.local_dir().is_some() && store.size(&name)?.is_none() {
                return Err(Error::Body(format!("{store}/{name}, which a worker has written, is missing")));
            }
            checkpoint.manifest.add_checksum(&name, *checksum);
        }
        checkpoint.commit(&self.run, &self.ledger, global_values)
    }
}
