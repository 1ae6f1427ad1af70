//! Reads a layer of a committed checkpoint in parts, and verifies its checksum.

use super::{ReadError, ReadResult, layer_file, manifest};
use crate::background::StorageTask;
use crate::protocol::StoredLayer;
use crate::serialized_layer::{MAX_LAYER_BYTES, SerializedLayer, append_part};
use dunlin_comm::{Buffer, Error, Result};
use dunlin_os::fs::{create_unlinked, scratch_dir, scratch_path};
use dunlin_store::Store;
use std::fs::File;
use std::hash::Hasher;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The size of a single read.
const PART_BYTES: usize = if cfg!(test) { 24 } else { 1 << 20 };

impl StoredLayer {
    /// Starts a worker's download of the layer. The task returns a file, because glibc would keep the memory that its
    /// thread allocates in an arena that training never uses.
    pub(crate) fn start_download(self) -> StorageTask<LayerFile> {
        StorageTask::start("download", move |progress| {
            self.open(|| progress.report()).map_err(|error| match error {
                ReadError::Damaged(reason) => Error::Body(format!("{}: {reason}", self.directory.display())),
                ReadError::Fatal(error) => error,
            })
        })
    }

    /// Passes the size of the layer and each of its parts to `visit`. They are valid only if this succeeds.
    pub(super) fn scan(&self, visit: impl FnMut(usize, &[u8]) -> Result<()>) -> ReadResult<()> {
        self.scan_store(&Store::open(&self.directory)?, visit)
    }

    fn scan_store(&self, store: &Store, visit: impl FnMut(usize, &[u8]) -> Result<()>) -> ReadResult<()> {
        let name = layer_file(self.layer);
        let (size, reader) = store.size(&name)?.zip(store.reader(&name)?).ok_or_else(|| self.missing())?;
        self.scan_reader(reader, size, visit)
    }

    fn scan_reader(
        &self,
        mut reader: impl Read,
        size: u64,
        mut visit: impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> ReadResult<()> {
        let name = layer_file(self.layer);
        if size > MAX_LAYER_BYTES {
            return Err(ReadError::Damaged(format!("{name} is too large ({size} bytes)")));
        }
        let (mut checksum, mut part) = (manifest::Checksum::new(), Vec::new());
        for start in (0..size as usize).step_by(PART_BYTES) {
            part.resize(PART_BYTES.min(size as usize - start), 0);
            reader.read_exact(&mut part).map_err(|error| self.read_error(error))?;
            checksum.write(&part);
            visit(size as usize, &part)?;
        }
        manifest::compare(&name, self.checksum.as_deref(), checksum.finish()).map_err(ReadError::Damaged)
    }

    fn missing(&self) -> ReadError {
        ReadError::Damaged(format!("{} is missing", layer_file(self.layer)))
    }

    fn read_error(&self, error: io::Error) -> ReadError {
        if error.kind() == io::ErrorKind::NotFound {
            return self.missing();
        }
        let path = self.directory.join(layer_file(self.layer));
        Error::io(format!("cannot read {}", path.display()))(error).into()
    }

    /// Reads the layer into memory.
    pub(super) fn read(&self) -> ReadResult<Buffer> {
        let mut state = Buffer::new();
        self.scan(|size, part| {
            append_part(&mut state, size, part);
            Ok(())
        })?;
        Ok(state)
    }

    /// Opens the layer without holding it in memory. If it is in a bucket, it is copied to a temporary file. An error of
    /// `on_part` stops it.
    pub(super) fn open(&self, on_part: impl Fn() -> Result<()>) -> ReadResult<LayerFile> {
        let store = Store::open(&self.directory)?;
        if let Some(directory) = store.local_dir() {
            let file =
                File::open(directory.join(layer_file(self.layer))).map_err(|error| self.read_error(error))?;
            let size = file.metadata().map_err(|error| self.read_error(error))?.len();
            self.scan_reader(&file, size, |_, _| on_part())?;
            return Ok(LayerFile { file, size: size as usize });
        }
        let mut copy = LayerFile { file: temporary_file()?, size: 0 };
        self.scan_store(&store, |size, part| {
            on_part()?;
            copy.size = size;
            write_temporary(&mut copy.file, part)
        })?;
        Ok(copy)
    }
}

/// A verified layer on disk.
pub(crate) struct LayerFile {
    file: File,
    size: usize,
}

impl SerializedLayer for LayerFile {
    fn size(&self) -> usize {
        self.size
    }

    fn read(&self, range: Range<usize>) -> Result<Buffer> {
        let mut part = Buffer::zeroed(range.len());
        (self.file.read_exact_at(part.bytes_mut(), range.start as u64))
            .map_err(Error::io("reading a layer of the checkpoint"))?;
        Ok(part)
    }
}

/// Creates a file without a name in the temporary directory.
pub(super) fn temporary_file() -> Result<File> {
    let path = scratch_path(&scratch_dir(), "checkpoint");
    create_unlinked(&path).map_err(Error::io(format!("cannot create {} in TMPDIR", path.display())))
}

pub(super) fn write_temporary(file: &mut File, bytes: &[u8]) -> Result<()> {
    file.write_all(bytes).map_err(Error::io("writing to the temporary directory (TMPDIR)"))
}

#[cfg(test)]
mod tests {
    use super::manifest::Manifest;
    use super::*;
    use crate::model::TrainingSpec;
    use dunlin_os::temp_dir::TempDir;
    use dunlin_store::Storage;
    use dunlin_store::mock::MockStore;

    /// Writes a layer of several parts to `store`, and returns it with its location.
    fn write_layer(store: &Store) -> (Vec<u8>, StoredLayer) {
        let spec = TrainingSpec { samples: 1, batch: 1, lanes: 1, steps: 1, seed: None, layers: 1, data: 0 };
        let (bytes, mut manifest) = (Vec::from_iter(0..100), Manifest::new(&spec, 0));
        manifest.add("layer-0", &bytes);
        store.put("layer-0", &bytes).unwrap();
        let checksum = manifest.checksum_of("layer-0").map(String::from);
        (bytes, StoredLayer { directory: store.location().into(), layer: 0, checksum })
    }

    fn download(stored: &StoredLayer) -> Result<Buffer> {
        let mut download = stored.clone().start_download();
        std::iter::repeat_with(|| download.poll()).flatten().next().unwrap()?.read(0..100)
    }

    #[test]
    fn an_open_layer_outlives_its_checkpoint_and_damage_is_found() {
        let (directory, bucket) = (TempDir::new("stored-layer").unwrap(), MockStore::start("s3"));
        for store in [Store::open(directory.path()).unwrap(), Store::open(bucket.url("saved")).unwrap()] {
            let (bytes, stored) = write_layer(&store);
            assert!(download(&stored).is_ok_and(|state| state.bytes() == bytes));
            assert!(stored.read().is_ok_and(|state| state.bytes() == bytes));
            let file = stored.open(|| Ok(())).ok().unwrap();
            store.put("layer-0", &bytes[1..]).unwrap();
            assert!(
                matches!(stored.open(|| Ok(())), Err(ReadError::Damaged(reason)) if reason.contains("checksum"))
            );
            assert!(
                download(&stored).unwrap_err().to_string().contains("layer-0 does not match its checksum")
            );
            store.delete("layer-0").unwrap();
            assert!(
                matches!(stored.open(|| Ok(())), Err(ReadError::Damaged(reason)) if reason.contains("missing"))
            );
            assert_eq!((file.size(), file.read(90..100).unwrap().bytes()), (100, &bytes[90..]));
        }
    }
}
