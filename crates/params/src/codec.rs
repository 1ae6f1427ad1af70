//! Encoding of table chunks.
//!
//! A [`Part`] holds values or updates for some chunks of some tables. Each chunk uses the smallest of these
//! encodings, and has the same bytes in memory as on the wire:
//!
//! ```text
//! dense    all elements unchanged
//! rows     one bit per row (a u8 for 8 rows), then the rows that are not all zero
//! pairs    u32 count, count x u16 position, then count elements      (positions are relative to the chunk)
//! pairs8   like pairs, for integers in -128..=127, one byte each
//! narrow8  all elements, as integers in -128..=127, one byte each
//! narrow16 all elements, as integers in -32768..=32767, two bytes each
//! ```
//! On the wire, `f32` elements in the dense, rows and pairs encodings may use 16 bits (`codec/packed.rs`).
//! Every section starts at a multiple of 8 bytes. Row blocks of counts have their own format
//! (`codec/counts.rs`). All encodings are lossless; only [`quantization`] changes values.

mod counts;
mod packed;
pub mod quantization;
mod sum;
pub mod update;
mod writer;

pub use counts::{pack_counts, unpack_counts};
pub use sum::{sum_subtrees, tree_sum};
pub use writer::Writer;

use crate::codec::quantization::Format;
use crate::table::{Element, Type};
use crate::table::{Geometry, with_type};
use crate::{Error, Result};
use dunlin_comm::{Buffer, Message};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The encoding of one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Encoding {
    /// All elements.
    Dense,
    /// Rows that are not all zero.
    Rows,
    /// Positions and values.
    Pairs,
    /// Positions and one-byte integers.
    Pairs8,
    /// One-byte integers.
    Narrow8,
    /// Two-byte integers.
    Narrow16,
    /// 16-bit floats in the given format; used only on the wire.
    Packed(Format, Layout),
}

/// The layout of 16-bit floats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Layout {
    /// As [`Encoding::Dense`].
    Dense,
    /// As [`Encoding::Rows`].
    Rows,
    /// As [`Encoding::Pairs`].
    Pairs,
}

impl Encoding {
    /// Returns whether all elements are stored, including zeros.
    pub fn is_dense(self) -> bool {
        matches!(self, Encoding::Dense | Encoding::Narrow8 | Encoding::Narrow16)
    }
}

/// The location of a chunk in the body of a [`Part`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Index of the table.
    pub table: u16,
    /// Index of the chunk within the table.
    pub chunk: u32,
    /// Byte offset of the chunk.
    pub offset: u32,
    /// The encoding of the chunk.
    pub encoding: Encoding,
}

impl Entry {
    /// Returns the sort key.
    pub fn key(&self) -> (u16, u32) {
        (self.table, self.chunk)
    }
}

/// Encoded updates or values for some chunks of some tables. Entries are sorted by (table, chunk).
#[derive(Clone, Debug, Default)]
pub struct Part {
    /// The chunks.
    pub entries: Vec<Entry>,
    /// Their encoded elements.
    pub body: Arc<Buffer>,
}

impl Part {
    /// Takes the part from `message` after validating every length and index.
    ///
    /// # Errors
    /// Returns an error naming the sender and the problem.
    pub fn received(message: &mut Message, entries: Vec<Entry>, geometry: &[Geometry]) -> Result<Part> {
        let mut previous_key = None;
        for entry in &entries {
            let table = geometry.get(usize::from(entry.table));
            if table.is_none_or(|table| entry.chunk as usize >= table.chunks) {
                return Err(invalid_chunk(message, entry, "no such chunk"));
            }
            if previous_key.replace(entry.key()).is_some_and(|previous_key| previous_key >= entry.key()) {
                return Err(invalid_chunk(message, entry, "chunks must be in ascending order"));
            }
        }
        let (entries, body) = packed::unpack_part(message, entries, geometry)?;
        for entry in &entries {
            let table = &geometry[usize::from(entry.table)];
            let is_valid = with_type!(table.element, T => {
                ChunkView::<T>::read(&body, entry, table).is_some_and(|numbers| {
                    numbers.is_in_bounds(table.elements(entry.chunk as usize).len())
                })
            });
            if !is_valid {
                return Err(invalid_chunk(message, entry, "its data is truncated or invalid"));
            }
        }
        Ok(Part { entries, body })
    }

    /// Returns the elements of `entry`, if they have type `T` and are complete.
    pub fn numbers<T: Element>(&self, entry: &Entry, geometry: &[Geometry]) -> Option<ChunkView<'_, T>> {
        ChunkView::read(&self.body, entry, geometry.get(usize::from(entry.table))?)
    }

    /// Returns the size in bytes that its chunks would have in the dense encoding.
    pub fn dense_bytes(&self, geometry: &[Geometry]) -> usize {
        let bytes = |entry: &Entry| {
            let table = &geometry[usize::from(entry.table)];
            table.elements(entry.chunk as usize).len() * table.element.bytes()
        };
        self.entries.iter().map(bytes).sum()
    }
}

fn invalid_chunk(message: &Message, entry: &Entry, description: &str) -> Error {
    Error::Comm(message.bad(format!("chunk {} of table {}: {description}", entry.chunk, entry.table)))
}

/// A view of the encoded elements of one chunk.
#[derive(Clone, Copy, Debug)]
pub enum ChunkView<'a, T> {
    /// All elements.
    Dense(&'a [T]),
    /// One bit per row, the rows whose bit is set, and the row stride.
    Rows(&'a [u8], &'a [T], usize),
    /// Positions and their values; all other elements are zero.
    Pairs(&'a [u16], &'a [T]),
    /// Positions and their one-byte values; all other elements are zero.
    Pairs8(&'a [u16], &'a [i8]),
    /// All elements as one-byte integers.
    Narrow8(&'a [i8]),
    /// All elements as two-byte integers.
    Narrow16(&'a [i16]),
}

impl<'a, T: Element> ChunkView<'a, T> {
    #[inline(always)]
    fn read(body: &'a Buffer, entry: &Entry, table: &Geometry) -> Option<ChunkView<'a, T>> {
        let (offset, count) = (entry.offset as usize, table.elements(entry.chunk as usize).len());
        let is_integer = T::TYPE == Type::I32;
        if table.element != T::TYPE {
            return None;
        }
        let pairs = || {
            let stored_count = *body.slice::<u32>(offset, 1)?.first()? as usize;
            let values =
                (offset + 8).checked_add(stored_count.checked_mul(2)?)?.checked_next_multiple_of(8)?;
            Some((body.slice::<u16>(offset + 8, stored_count)?, values, stored_count))
        };
        match entry.encoding {
            Encoding::Dense => body.slice(offset, count).map(ChunkView::Dense),
            Encoding::Narrow8 if is_integer => body.slice(offset, count).map(ChunkView::Narrow8),
            Encoding::Narrow16 if is_integer => body.slice(offset, count).map(ChunkView::Narrow16),
            Encoding::Pairs8 if is_integer => pairs().and_then(|(positions, offset, n)| {
                Some(ChunkView::Pairs8(positions, body.slice(offset, n)?))
            }),
            Encoding::Pairs => pairs()
                .and_then(|(positions, offset, n)| Some(ChunkView::Pairs(positions, body.slice(offset, n)?))),
            Encoding::Rows => {
                let bits = body.slice::<u8>(offset, (count / table.stride).div_ceil(8))?;
                let stored_count: usize = bits.iter().map(|bits| bits.count_ones() as usize).sum();
                let rows =
                    body.slice((offset + bits.len()).next_multiple_of(8), stored_count * table.stride)?;
                Some(ChunkView::Rows(bits, rows, table.stride))
            }
            Encoding::Narrow8 | Encoding::Narrow16 | Encoding::Pairs8 | Encoding::Packed(..) => None,
        }
    }

    /// Returns whether all positions lie within a chunk of `count` elements. Lengths were checked by `read`.
    fn is_in_bounds(&self, count: usize) -> bool {
        match self {
            ChunkView::Pairs(positions, _) | ChunkView::Pairs8(positions, _) => {
                usize::from(positions.iter().fold(0, |max, offset| max.max(*offset))) < count.max(1)
            }
            ChunkView::Rows(bits, _, stride) => {
                let rows = count / stride;
                count.is_multiple_of(*stride)
                    && (rows.is_multiple_of(8) || bits.last().is_none_or(|last| last >> (rows % 8) == 0))
            }
            _ => true,
        }
    }

    /// Adds the elements to `sums`, which covers the whole chunk.
    #[inline(always)]
    pub fn add_to(&self, sums: &mut [T]) {
        match self {
            ChunkView::Dense(numbers) => {
                sums.iter_mut().zip(*numbers).for_each(|(sum, number)| *sum = sum.plus(*number));
            }
            ChunkView::Narrow8(numbers) => add_narrow(sums, numbers),
            ChunkView::Narrow16(numbers) => add_narrow(sums, numbers),
            _ => {
                self.for_each_run(|offset, numbers| {
                    let sums = sums.get_mut(offset..).unwrap_or_default();
                    sums.iter_mut().zip(numbers).for_each(|(sum, number)| *sum = sum.plus(*number));
                });
            }
        }
    }

    /// Overwrites `values`, which covers the whole chunk.
    #[inline(always)]
    pub fn copy_to(&self, values: &mut [T]) {
        match self {
            ChunkView::Dense(numbers) => values.copy_from_slice(numbers),
            ChunkView::Narrow8(numbers) => copy_narrow(values, numbers),
            ChunkView::Narrow16(numbers) => copy_narrow(values, numbers),
            _ => {
                values.fill(T::zeroed());
                self.for_each_run(|offset, numbers| {
                    if let Some(values) = values.get_mut(offset..offset + numbers.len()) {
                        values.copy_from_slice(numbers);
                    }
                });
            }
        }
    }

    /// For a sparse encoding, calls `visit(position, elements)` for each stored run in ascending order and
    /// returns true. Returns false for a dense encoding.
    #[inline(always)]
    pub fn for_each_run(&self, mut visit: impl FnMut(usize, &[T])) -> bool {
        match self {
            ChunkView::Pairs(positions, numbers) => {
                let pairs = positions.iter().zip(numbers.iter().map(std::slice::from_ref));
                pairs.for_each(|(offset, number)| visit(usize::from(*offset), number));
            }
            ChunkView::Pairs8(positions, numbers) => {
                let pairs = positions.iter().zip(*numbers);
                pairs.for_each(|(offset, number)| {
                    visit(usize::from(*offset), &[T::from_i32(i32::from(*number))])
                });
            }
            ChunkView::Rows(bits, rows, stride) => {
                let rows = set_bits(bits).zip(rows.chunks_exact(*stride));
                rows.for_each(|(row, numbers)| visit(row * stride, numbers));
            }
            _ => return false,
        }
        true
    }
}

/// Returns the indices of the set bits.
fn set_bits(bits: &[u8]) -> impl Iterator<Item = usize> {
    let bytes = bits.iter().enumerate().filter(|(_, bits)| **bits != 0);
    bytes.flat_map(|(byte, bits)| {
        (0..8).filter(move |bit| bits >> bit & 1 == 1).map(move |bit| 8 * byte + bit)
    })
}

/// Adds narrow integers. Only integer chunks use narrow encodings.
#[inline(always)]
fn add_narrow<T: Element, N: Copy + Into<i32>>(sums: &mut [T], numbers: &[N]) {
    sums.iter_mut().zip(numbers).for_each(|(sum, number)| *sum = sum.plus(T::from_i32((*number).into())));
}

#[inline(always)]
fn copy_narrow<T: Element, N: Copy + Into<i32>>(values: &mut [T], numbers: &[N]) {
    values.iter_mut().zip(numbers).for_each(|(value, number)| *value = T::from_i32((*number).into()));
}

/// A consumer of chunks, which receives them in ascending order.
pub trait Sink {
    /// Consumes one chunk. Implementations should be `#[inline(always)]`, because they run inside a SIMD
    /// kernel.
    fn take<T: Element>(&mut self, table: usize, chunk: usize, numbers: ChunkView<'_, T>);
}

// Aliases for the names of earlier releases.
#[doc(hidden)]
pub use self::{ChunkView as Numbers, sum_subtrees as add_neighbours, tree_sum as add_up};

#[cfg(test)]
mod tests;
