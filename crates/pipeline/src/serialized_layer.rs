//! Serialized layers that are read in parts, because a stage may have no memory for a copy of its largest layer.

use dunlin_comm::{Buffer, Result};
use std::ops::Range;

/// Maximum size of a part. In unit tests, it is less than the size of a toy layer.
const PART_BYTES: usize = if cfg!(test) { 24 } else { 8 << 20 };

/// Maximum size of a layer that is received or read.
pub(crate) const MAX_LAYER_BYTES: u64 = 64 << 30;

/// The result of [`TensorModel::open_state`](crate::TensorModel::open_state).
pub trait SerializedLayer: Send {
    /// Returns the size in bytes.
    fn size(&self) -> usize;

    /// Copies the bytes in `range`, which is within bounds.
    ///
    /// # Errors
    /// Returns the errors of the model.
    fn read(&self, range: Range<usize>) -> Result<Buffer>;
}

impl SerializedLayer for Buffer {
    fn size(&self) -> usize {
        self.len()
    }

    fn read(&self, range: Range<usize>) -> Result<Buffer> {
        Ok(Buffer::from(&self.bytes()[range]))
    }
}

/// Returns the parts of a layer of `size` bytes, of which there is at least one.
pub(crate) fn parts(size: usize) -> impl Iterator<Item = Range<usize>> {
    (0..size.max(1)).step_by(PART_BYTES).map(move |start| start..size.min(start + PART_BYTES))
}

/// Appends the next part to the `state` of a layer of `size` bytes.
pub(crate) fn append_part(state: &mut Buffer, size: usize, part: &[u8]) {
    let start = state.len();
    state.reserve(size);
    state.resize(start + part.len());
    state.bytes_mut()[start..].copy_from_slice(part);
}
