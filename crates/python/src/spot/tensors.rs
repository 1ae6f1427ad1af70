//! Handles to the tensors and the data plane of `dunlin._spot`, which stay in PyTorch.

use super::buffers::{Chunks, with_python};
use dunlin::comm::{self, Buffer};
use dunlin_pipeline::{DataPlane, DataPlaneLink, SerializedLayer, Tensor};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use std::any::Any;
use std::ops::Range;

/// A `dunlin._spot.vector.Vector`.
#[derive(Debug)]
pub(super) struct PyTensor {
    vector: Py<PyAny>,
    numel: usize,
}

impl PyTensor {
    pub(super) fn boxed(vector: Bound<PyAny>) -> PyResult<Box<dyn Tensor>> {
        Ok(Box::new(PyTensor { numel: vector.len()?, vector: vector.unbind() }))
    }

    /// Returns the vector of a tensor that [`PyTensor::boxed`] has created.
    pub(super) fn object(tensor: &dyn Tensor) -> PyResult<&Py<PyAny>> {
        let found = (tensor as &dyn Any).downcast_ref::<PyTensor>().map(|tensor| &tensor.vector);
        found.ok_or_else(|| PyTypeError::new_err(format!("{tensor:?} does not belong to PyTorch")))
    }
}

impl Tensor for PyTensor {
    fn numel(&self) -> usize {
        self.numel
    }

    fn slice(&self, range: Range<usize>) -> comm::Result<Box<dyn Tensor>> {
        with_python(|py| {
            PyTensor::boxed(self.vector.bind(py).call_method1("slice", (range.start, range.end))?)
        })
    }

    fn copy(&self) -> comm::Result<Box<dyn Tensor>> {
        with_python(|py| PyTensor::boxed(self.vector.bind(py).call_method0("copy")?))
    }

    fn add(&mut self, other: &dyn Tensor) -> comm::Result<()> {
        with_python(|py| self.vector.bind(py).call_method1("add", (PyTensor::object(other)?,)).map(drop))
    }

    fn append(&mut self, other: Box<dyn Tensor>) -> comm::Result<()> {
        with_python(|py| {
            self.vector.bind(py).call_method1("append", (PyTensor::object(&*other)?,)).map(drop)
        })?;
        self.numel += other.numel();
        Ok(())
    }

    fn to_buffer(&self) -> comm::Result<Buffer> {
        let message =
            with_python(|py| Ok(Chunks::new(self.vector.bind(py).call_method0("encode")?.extract()?)))?;
        message.read(0..message.size())
    }
}

/// A `dunlin._spot.data_plane.DataPlane`.
pub(super) struct PyDataPlane(pub(super) Py<PyAny>);

impl DataPlane for PyDataPlane {
    fn send(&mut self, to: &str, header: &[u8], tensor: &dyn Tensor) -> comm::Result<()> {
        with_python(|py| {
            let arguments = (to, PyBytes::new(py, header), PyTensor::object(tensor)?);
            self.0.bind(py).call_method1("send", arguments).map(drop)
        })
    }

    fn handle_signal(&mut self, from: &str, signal: &[u8]) -> comm::Result<()> {
        with_python(|py| {
            self.0.bind(py).call_method1("handle_signal", (from, PyBytes::new(py, signal))).map(drop)
        })
    }
}

impl Drop for PyDataPlane {
    fn drop(&mut self) {
        Python::attach(|py| {
            if let Err(error) = self.0.call_method0(py, "close") {
                error.write_unraisable(py, None);
            }
        });
    }
}

/// The `Link` protocol of `dunlin._spot.data_plane`.
#[pyclass(frozen)]
pub(super) struct PyDataPlaneLink(pub(super) DataPlaneLink);

#[pymethods]
impl PyDataPlaneLink {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn host(&self) -> &str {
        self.0.host()
    }

    fn signal(&self, to: &str, signal: &[u8]) {
        self.0.signal(to, signal);
    }

    fn deliver(&self, sender: String, header: &[u8], vector: Bound<PyAny>) -> PyResult<()> {
        self.0.deliver(sender, header.into(), PyTensor::boxed(vector)?);
        Ok(())
    }

    fn report_failure(&self, peer: String, cause: String) {
        self.0.report_failure(peer, cause);
    }
}
