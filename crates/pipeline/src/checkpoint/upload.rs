//! A worker's upload of its own layers to a checkpoint in a bucket.
//!
//! A stage may have no memory for a second copy of its state, so the layers are first copied to a temporary file, one
//! at a time. A background thread uploads them from there while training continues.

use super::{layer_file, manifest};
use crate::background::BackgroundTask;
use crate::serialized_layer::{SerializedLayer, parts};
use crate::tensor_model::TensorModel;
use dunlin_comm::{Buffer, Error, Result};
use dunlin_os::fs::{create_unlinked, scratch_dir, scratch_path};
use dunlin_store::{RunWriter, Staged, Store, Takeover};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::hash::Hasher;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Weak};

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
        Destination { run: run.store().location().to_string_lossy().into(), takeover, key }
    }

    pub(super) fn encode(&self) -> Result<Buffer> {
        let bytes =
            postcard::to_stdvec(self).map_err(|error| Error::Body(format!("encoding a message: {error}")))?;
        Ok(Buffer::from(&bytes[..]))
    }

    /// Decodes a destination, and checks that this process reaches the same bucket as the leader.
    fn open(encoded: &Buffer) -> Result<Store> {
        let Destination { run, takeover, key } = postcard::from_bytes(encoded.bytes())
            .map_err(|error| Error::Body(format!("malformed message: {error}")))?;
        let run = Store::open(run)?;
        if run.local_dir().is_some() || !takeover.is_recorded_in(&run)? {
            return Err(Error::Body(format!(
                "{run} is not the leader's bucket on this host; check the endpoint"
            )));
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
        let path = scratch_path(&scratch_dir(), "checkpoint");
        let file = create_unlinked(&path).map_err(Error::io(format!("cannot create {}", path.display())))?;
        Ok(Snapshot { file, layers: Vec::new() })
    }

    fn add(mut self, layer: u32, state: &dyn SerializedLayer) -> Result<Snapshot> {
        let mut checksum = manifest::Checksum::new();
        for range in parts(state.size()) {
            let part = state.read(range)?;
            self.file
                .write_all(part.bytes())
                .map_err(Error::io("writing to the temporary directory (TMPDIR)"))?;
            checksum.write(part.bytes());
        }
        self.layers.push((layer, state.size() as u64, checksum.finish()));
        Ok(self)
    }

    /// Uploads the layers and returns their checksums. Stops early once `owner` is dropped.
    fn upload(&self, destination: &Buffer, owner: &Weak<()>) -> Result<Vec<u64>> {
        let (store, mut start) = (Destination::open(destination)?, 0);
        for (layer, size, _) in &self.layers {
            store.upload(&layer_file(*layer), *size, |offset, length| {
                owner.upgrade().ok_or_else(|| Error::Body("the upload was canceled".into()))?;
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

/// An upload in the background. Dropping it cancels the upload.
pub(crate) struct Upload {
    task: BackgroundTask<Vec<u64>>,
    _owner: Arc<()>,
}

impl Upload {
    /// Copies `layers` of `model`, and starts to upload them to `destination`, which comes from
    /// [`LayerStore::stage_uploads`](super::LayerStore::stage_uploads).
    ///
    /// # Errors
    /// Returns the errors of the model. Those of the disk and the bucket are part of the [outcome](Upload::poll).
    pub(crate) fn start(
        model: &mut dyn TensorModel,
        layers: &[u32],
        destination: Arc<Buffer>,
    ) -> Result<Upload> {
        let mut snapshot = Snapshot::new();
        for layer in layers {
            let Ok(partial) = snapshot else { break };
            snapshot = partial.add(*layer, &*model.open_state(*layer)?);
        }
        let (mut task, owner) = (BackgroundTask::new("upload"), Arc::new(()));
        let weak_owner = Arc::downgrade(&owner);
        task.start(move || snapshot?.upload(&destination, &weak_owner));
        Ok(Upload { task, _owner: owner })
    }

    /// Takes the checksums of the layers, if the upload has ended.
    pub(crate) fn poll(&mut self) -> Option<Result<Vec<u64>>> {
        self.task.take()
    }
}
