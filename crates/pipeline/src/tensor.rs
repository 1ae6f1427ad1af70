//! Handles to activations and gradients, whose values can stay in the model's framework and on its device.

use dunlin_comm::{Buffer, Error, Result};
use std::any::Any;
use std::fmt::Debug;
use std::ops::Range;

/// A flat array of `f32` values that a [`TensorModel`](crate::TensorModel) owns. Activations may use any
/// encoding, because the engine only moves them.
///
/// Every method may fail with an error of the framework, such as running out of memory, which ends the run.
#[expect(clippy::missing_errors_doc, reason = "documented once for the trait")]
pub trait Tensor: Any + Debug + Send {
    /// Returns the number of values.
    fn numel(&self) -> usize;

    /// Returns the values in `range`, which is within bounds. The result may share memory with `self`.
    fn slice(&self, range: Range<usize>) -> Result<Box<dyn Tensor>>;

    /// Returns a copy that shares no memory with `self`.
    fn copy(&self) -> Result<Box<dyn Tensor>>;

    /// Adds, in place, a tensor of the same model and length.
    fn add(&mut self, other: &dyn Tensor) -> Result<()>;

    /// Appends a tensor of the same model, without writing to any memory that `self` shares.
    fn append(&mut self, other: Box<dyn Tensor>) -> Result<()>;

    /// Copies the values to host memory, in an encoding that the model defines.
    fn to_buffer(&self) -> Result<Buffer>;
}

/// A tensor in host memory.
#[derive(Debug)]
pub(crate) struct HostTensor(Buffer);

impl HostTensor {
    pub(crate) fn boxed(buffer: impl Into<Buffer>) -> Box<dyn Tensor> {
        Box::new(HostTensor(buffer.into()))
    }

    /// Returns the values of a tensor that [`HostTensor::boxed`] has created.
    pub(crate) fn values(tensor: &dyn Tensor) -> Result<&[f32]> {
        let host = (tensor as &dyn Any).downcast_ref::<HostTensor>();
        host.map(HostTensor::floats).ok_or_else(|| Error::Body(format!("{tensor:?} is not in host memory")))
    }

    fn floats(&self) -> &[f32] {
        self.0.slice(0, self.numel()).unwrap_or_default()
    }
}

impl Tensor for HostTensor {
    fn numel(&self) -> usize {
        self.0.len() / size_of::<f32>()
    }

    fn slice(&self, range: Range<usize>) -> Result<Box<dyn Tensor>> {
        Ok(HostTensor::boxed(&self.floats()[range]))
    }

    fn copy(&self) -> Result<Box<dyn Tensor>> {
        Ok(HostTensor::boxed(self.0.clone()))
    }

    fn add(&mut self, other: &dyn Tensor) -> Result<()> {
        let numel = self.numel();
        let values = self.0.slice_mut(0, numel).unwrap_or_default();
        dunlin_math::loops::accumulate(values, HostTensor::values(other)?);
        Ok(())
    }

    fn append(&mut self, other: Box<dyn Tensor>) -> Result<()> {
        let (start, values) = (self.0.len(), HostTensor::values(&*other)?);
        self.0.resize(start + size_of_val(values));
        self.0.slice_mut(start, values.len()).unwrap_or_default().copy_from_slice(values);
        Ok(())
    }

    fn to_buffer(&self) -> Result<Buffer> {
        Ok(self.0.clone())
    }
}

/// Adds `other` to `sum`.
///
/// # Errors
/// Returns an error if their lengths differ.
pub(crate) fn add(sum: &mut dyn Tensor, other: &dyn Tensor) -> Result<()> {
    let (expected, found) = (sum.numel(), other.numel());
    if expected != found {
        return Err(Error::Body(format!("cannot sum gradients of {expected} and {found} values")));
    }
    sum.add(other)
}

/// Joins `parts` in order.
///
/// # Errors
/// Returns an error if there are none.
pub(crate) fn concatenate(parts: impl IntoIterator<Item = Box<dyn Tensor>>) -> Result<Box<dyn Tensor>> {
    let mut parts = parts.into_iter();
    let mut joined = parts.next().ok_or_else(|| Error::Body("a gradient has no parts".into()))?;
    parts.try_for_each(|part| joined.append(part))?;
    Ok(joined)
}
