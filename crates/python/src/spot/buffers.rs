//! Passes large message bodies to and from Python without a second copy.

use dunlin::comm::Buffer;
use numpy::ndarray::ArrayView1;
use numpy::{PyArray1, PyReadonlyArray1};
use pyo3::prelude::*;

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

/// A write-only binary file in memory. It is the `StateFile` protocol of `dunlin._spot.replica`.
#[pyclass]
#[derive(Default)]
pub(super) struct BufferFile(pub(super) Buffer);

#[pymethods]
impl BufferFile {
    fn reserve(&mut self, size: usize) {
        self.0.reserve(size);
    }

    fn write(&mut self, data: &Bound<PyAny>) -> PyResult<usize> {
        // The stable ABI lacks the buffer protocol before Python 3.11.
        let array = data.py().import("numpy")?.call_method1("frombuffer", (data, "uint8"))?;
        let array: PyReadonlyArray1<u8> = array.extract()?;
        let (start, bytes) = (self.0.len(), array.as_slice()?);
        self.0.resize(start + bytes.len());
        self.0.bytes_mut()[start..].copy_from_slice(bytes);
        Ok(bytes.len())
    }

    #[staticmethod]
    fn flush() {}
}
