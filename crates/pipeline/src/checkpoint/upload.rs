//! A worker's upload of its own layers to a checkpoint in a bucket or a shared directory.
//!
//! A stage may have no memory for a second copy of its state, so the layers are first copied to a temporary file, one
//! at a time. A background thread uploads them from there while training continues.

use super::stored_layer::{temporary_file, write_temporary};
use super::{layer_file, manifest, shared_location};
use crate::background::{StorageTask, TaskProgress};
use crate::serialized_layer::{SerializedLayer, parts};
use crate::tensor_model::TensorModel;
use dunlin_comm::{Buffer, Error, Result};
use dunlin_store::{RunWriter, Staged, Store, Takeover};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::hash::Hasher;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path};
use std::sync::Arc;

/// The location of a staged checkpoint.
#[derive(Serialize, Deserialize)]
pub(super) struct Destination {
    run: String,
    takeover: Takeover,
    key: String,
}

impl Destination {
    pub(super) fn new(run: &RunWriter, staged: &Staged) -> Destination {
        let (takeover, key) = (run.takeover().clone(), staged.key().into());
        Destination { run: shared_location(run.store().location()), takeover, key }
    }

    pub(super) fn encode(&self) -> Result<Buffer> {
        let bytes =
            postcard::to_vec(self).map_err(|error| Error::Body(format!("encoding a message: {error}")))?;
        Ok(Buffer::from(&bytes[..]))
    }

    /// Decodes a destination, and checks that this process reaches the same run directory as the leader.
    fn open(encoded: &Buffer) -> Result<Store> {
        let Destination { run, takeover, key } = postcard::from_bytes(encoded.bytes())
            .map_err(|error| Error::Body(format!("malformed message: {error:?}")))?;
        let run = Store::open(run)?;
        if !Path::new(&key).components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(Error::Body(format!("malformed message: {key:?} is outside the run directory")));
        }
        if !takeover.is_recorded_in(&run)? {
            return Err(Error::Body(match run.local_dir() {
                Some(_) => format!("{run} is not the leader's directory on this host"),
                None => format!("{run} is not the leader's bucket on this host; check the endpoint"),
            }));
        }
        Ok(run.join(&key))
    }
}

/// Serialized layers, stored one after another in a file without a name.
struct Snapshot {
    file: File,
    /// The index, size and checksum of each layer.
    layers: Vec<(u32, u64, u64)>,
}

impl Snapshot {
    fn new() -> Result<Snapshot> {
        Ok(Snapshot { file: temporary_file()?, layers: Vec::new() })
    }

    fn add(mut self, layer: u32, state: &dyn SerializedLayer) -> Result<Snapshot> {
        let mut checksum = manifest::Checksum::new();
        for range in parts(state.size()) {
            let part = state.read(range)?;
            write_temporary(&mut self.file, part.bytes())?;
            checksum.write(part.bytes());
        }
        self.layers.push((layer, state.size() as u64, checksum.finish()));
        Ok(self)
    }

    /// Uploads the layers and returns their checksums.
    fn upload(&self, destination: &Buffer, progress: &TaskProgress) -> Result<Vec<u64>> {
        let (store, mut start) = (Destination::open(destination)?, 0);
        for (layer, size, _) in &self.layers {
            // Writing would recreate the directory of an abandoned checkpoint.
            if store.local_dir().is_some_and(|directory| !directory.is_dir()) {
                return Err(Error::Body(format!("{store} does not exist")));
            }
            store.upload(&layer_file(*layer), *size, |offset, length| {
                progress.report()?;
                let mut bytes = vec![0; length];
                self.file
                    .read_exact_at(&mut bytes, start + offset)
                    .map_err(Error::io("reading a temporary file"))?;
                Ok(bytes)
            })?;
            start += size;
        }
        Ok(self.layers.iter().map(|(.., checksum)| *checksum).collect())
    }
}

/// Copies `layers` of `model`, and starts to upload them to `destination`, which comes from
/// [`LayerStore::stage_uploads`](super::LayerStore::stage_uploads). The task returns their checksums.
///
/// # Errors
/// Returns the errors of the model. Those of the disk and the bucket are the task's.
pub(crate) fn start_upload(
    model: &mut dyn TensorModel,
    layers: &[u32],
    destination: Arc<Buffer>,
) -> Result<StorageTask<Vec<u64>>> {
    let mut snapshot = Snapshot::new();
    for layer in layers {
        let Ok(partial) = snapshot else { break };
        snapshot = partial.add(*layer, &*model.open_state(*layer)?);
    }
    Ok(StorageTask::start("upload", move |progress| snapshot?.upload(&destination, &progress)))
}
