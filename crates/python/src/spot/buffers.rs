//! Passes large message bodies to and from Python without a second copy.

use dunlin::comm::{self, Buffer};
use dunlin_pipeline::SerializedLayer;
use numpy::ndarray::ArrayView1;
use numpy::{PyArray1, PyArrayMethods, PyUntypedArrayMethods};
use pyo3::prelude::*;
use std::ops::Range;

/// Runs `work` with the GIL, and converts its exception.
pub(super) fn with_python<T>(work: impl FnOnce(Python) -> PyResult<T>) -> comm::Result<T> {
    Python::attach(work).map_err(|error| comm::Error::Failed { status: 1, text: error.to_string() })
}

/// The base object of an array from [`into_array`].
#[pyclass(frozen)]
struct Owner {
    _buffer: Buffer,
}

/// Returns a writable array that owns `buffer`.
#[allow(unsafe_code)]
pub(super) fn into_array(py: Python<'_>, mut buffer: Buffer) -> PyResult<Bound<'_, PyArray1<u8>>> {
    let (length, start) = (buffer.len(), buffer.bytes_mut().as_mut_ptr());
    let owner = Bound::new(py, Owner { _buffer: buffer })?.into_any();
    // SAFETY: Moving the buffer does not move its `length` initialized bytes. The array keeps `owner` alive, and
    // `owner` gives no access to the buffer, so nothing else reads, writes or reallocates them.
    Ok(unsafe { PyArray1::borrow_from_array(&ArrayView1::from_shape_ptr(length, start), owner) })
}

/// The concatenation of some arrays, which may be views of tensors.
pub(super) struct Chunks(Vec<(Range<usize>, Py<PyArray1<u8>>)>);

impl Chunks {
    pub(super) fn new(chunks: Vec<Bound<PyArray1<u8>>>) -> Chunks {
        let mut end = 0;
        let locate = |chunk: Bound<PyArray1<u8>>| {
            end += chunk.len();
            (end - chunk.len()..end, chunk.unbind())
        };
        Chunks(chunks.into_iter().map(locate).collect())
    }
}

impl SerializedLayer for Chunks {
    fn size(&self) -> usize {
        self.0.last().map_or(0, |(range, _)| range.end)
    }

    fn read(&self, range: Range<usize>) -> comm::Result<Buffer> {
        with_python(|py| {
            let mut buffer = Buffer::zeroed(range.len());
            for (position, chunk) in &self.0 {
                let (start, end) = (position.start.max(range.start), position.end.min(range.end));
                if start < end {
                    let chunk = chunk.bind(py).try_readonly()?;
                    let bytes = &chunk.as_slice()?[start - position.start..end - position.start];
                    buffer.bytes_mut()[start - range.start..end - range.start].copy_from_slice(bytes);
                }
            }
            Ok(buffer)
        })
    }
}
