//! Error feedback: the quantization residuals of a lane's updates.

use crate::codec::quantization::{Bf16, F16, Format, HalfFloat, Transfer};
use crate::table::{AlignedVec, Axis, TableSpec};
use std::ops::Range;

/// The accumulated quantization error of one lane, for every element of every quantized table.
///
/// Residuals belong to the lane rather than the worker, and are checkpointed, so that results are bitwise
/// identical under any placement and after a resume.
#[derive(Debug, Default)]
pub struct ErrorFeedback {
    /// One entry per table; `None` for tables that are not quantized.
    tables: Vec<Option<(Format, AlignedVec<f32>)>>,
}

impl ErrorFeedback {
    /// Creates zero residuals. Memory pages are mapped only where updates occur.
    pub fn new<'a>(transfer: &Transfer, specs: impl Iterator<Item = &'a TableSpec>) -> ErrorFeedback {
        let table = |spec: &TableSpec| {
            let format = if spec.axis == Axis::Example { Format::F32 } else { transfer.format_of(spec) };
            (format != Format::F32).then(|| (format, AlignedVec::zeroed(spec.rows * spec.stride())))
        };
        ErrorFeedback { tables: specs.map(table).collect() }
    }

    /// Returns the index of each quantized table and the bytes of its residuals, including row padding.
    pub fn bytes(&self) -> impl Iterator<Item = (u16, &[u8])> {
        let tables = self.tables.iter().enumerate();
        tables.filter_map(|(table, residuals)| {
            Some((table as u16, bytemuck::cast_slice(residuals.as_ref()?.1.as_slice())))
        })
    }

    /// Restores the residuals of `table` from [`ErrorFeedback::bytes`]. Returns false if the size does not match.
    pub fn set(&mut self, table: u16, bytes: &[u8]) -> bool {
        let Some(Some((_, residuals))) = self.tables.get_mut(usize::from(table)) else { return false };
        let target: &mut [u8] = bytemuck::cast_slice_mut(residuals.as_mut_slice());
        let fits = target.len() == bytes.len();
        if fits {
            target.copy_from_slice(bytes);
        }
        fits
    }

    /// Returns the format and residuals of `table`, if it is quantized.
    pub(super) fn residuals_mut(&mut self, table: usize) -> Option<(Format, &mut [f32])> {
        let (format, residuals) = self.tables.get_mut(table)?.as_mut()?;
        Some((*format, residuals.as_mut_slice()))
    }
}

/// Adds the residuals in `range` to `update` and quantizes the sum.
#[inline(always)]
pub(super) fn quantize(
    update: &mut [f32],
    (format, residuals): &mut (Format, &mut [f32]),
    range: Range<usize>,
) {
    let residuals = &mut residuals[range];
    match format {
        Format::F32 | Format::Int8 | Format::Top => {} // The parameter server does not support `Int8` or `Top`.
        Format::Bf16 => Bf16::quantize_with_feedback(update, residuals),
        Format::F16 => F16::quantize_with_feedback(update, residuals),
    }
}
