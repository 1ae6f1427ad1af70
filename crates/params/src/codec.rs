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
pub use sum::{add_neighbours, add_up};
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
        let mut last = None;
        for entry in &entries {
            let table = geometry.get(usize::from(entry.table));
            if table.is_none_or(|table| entry.chunk as usize >= table.chunks) {
                return Err(bad(message, entry, "no such chunk"));
            }
            if last.replace(entry.key()).is_some_and(|last| last >= entry.key()) {
                return Err(bad(message, entry, "chunks must be in ascending order"));
            }
        }
        let (entries, body) = packed::unpack_part(message, entries, geometry)?;
        for entry in &entries {
            let table = &geometry[usize::from(entry.table)];
            let is_valid = with_type!(table.element, T => {
                Numbers::<T>::read(&body, entry, table).is_some_and(|numbers| {
                    numbers.is_in_bounds(table.elements(entry.chunk as usize).len())
                })
            });
            if !is_valid {
                return Err(bad(message, entry, "its data is truncated or invalid"));
            }
        }
        Ok(Part { entries, body })
    }

    /// Returns the elements of `entry`, if they have type `T` and are complete.
    pub fn numbers<T: Element>(&self, entry: &Entry, geometry: &[Geometry]) -> Option<Numbers<'_, T>> {
        Numbers::read(&self.body, entry, geometry.get(usize::from(entry.table))?)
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

fn bad(message: &Message, entry: &Entry, what: &str) -> Error {
    Error::Comm(message.bad(format!("chunk {} of table {}: {what}", entry.chunk, entry.table)))
}

/// A view of the encoded elements of one chunk.
#[derive(Clone, Copy, Debug)]
#[doc(alias = "ChunkView")]
pub enum Numbers<'a, T> {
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

impl<'a, T: Element> Numbers<'a, T> {
    #[inline(always)]
    fn read(body: &'a Buffer, entry: &Entry, table: &Geometry) -> Option<Numbers<'a, T>> {
        let (offset, count) = (entry.offset as usize, table.elements(entry.chunk as usize).len());
        let integers = T::TYPE == Type::I32;
        if table.element != T::TYPE {
            return None;
        }
        let pairs = || {
            let stored = *body.slice::<u32>(offset, 1)?.first()? as usize;
            let values = (offset + 8).checked_add(stored.checked_mul(2)?)?.checked_next_multiple_of(8)?;
            Some((body.slice::<u16>(offset + 8, stored)?, values, stored))
        };
        match entry.encoding {
            Encoding::Dense => body.slice(offset, count).map(Numbers::Dense),
            Encoding::Narrow8 if integers => body.slice(offset, count).map(Numbers::Narrow8),
            Encoding::Narrow16 if integers => body.slice(offset, count).map(Numbers::Narrow16),
            Encoding::Pairs8 if integers => pairs()
                .and_then(|(positions, offset, n)| Some(Numbers::Pairs8(positions, body.slice(offset, n)?))),
            Encoding::Pairs => pairs()
                .and_then(|(positions, offset, n)| Some(Numbers::Pairs(positions, body.slice(offset, n)?))),
            Encoding::Rows => {
                let bits = body.slice::<u8>(offset, (count / table.stride).div_ceil(8))?;
                let stored: usize = bits.iter().map(|bits| bits.count_ones() as usize).sum();
                let rows = body.slice((offset + bits.len()).next_multiple_of(8), stored * table.stride)?;
                Some(Numbers::Rows(bits, rows, table.stride))
            }
            Encoding::Narrow8 | Encoding::Narrow16 | Encoding::Pairs8 | Encoding::Packed(..) => None,
        }
    }

    /// Returns whether all positions lie within a chunk of `count` elements. Lengths were checked by `read`.
    fn is_in_bounds(&self, count: usize) -> bool {
        match self {
            Numbers::Pairs(positions, _) | Numbers::Pairs8(positions, _) => {
                usize::from(positions.iter().fold(0, |max, offset| max.max(*offset))) < count.max(1)
            }
            Numbers::Rows(bits, _, stride) => {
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
            Numbers::Dense(numbers) => {
                sums.iter_mut().zip(*numbers).for_each(|(sum, number)| *sum = sum.plus(*number));
            }
            Numbers::Narrow8(numbers) => add_narrow(sums, numbers),
            Numbers::Narrow16(numbers) => add_narrow(sums, numbers),
            _ => {
                self.each_run(|offset, numbers| {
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
            Numbers::Dense(numbers) => values.copy_from_slice(numbers),
            Numbers::Narrow8(numbers) => copy_narrow(values, numbers),
            Numbers::Narrow16(numbers) => copy_narrow(values, numbers),
            _ => {
                values.fill(T::zeroed());
                self.each_run(|offset, numbers| {
                    if let Some(values) = values.get_mut(offset..offset + numbers.len()) {
                        values.copy_from_slice(numbers);
                    }
                });
            }
        }
    }

    /// For a sparse encoding, calls `out(position, elements)` for each stored run in ascending order and
    /// returns true. Returns false for a dense encoding.
    #[inline(always)]
    pub fn each_run(&self, mut out: impl FnMut(usize, &[T])) -> bool {
        match self {
            Numbers::Pairs(positions, numbers) => {
                let pairs = positions.iter().zip(numbers.chunks_exact(1));
                pairs.for_each(|(offset, number)| out(usize::from(*offset), number));
            }
            Numbers::Pairs8(positions, numbers) => {
                let pairs = positions.iter().zip(*numbers);
                pairs.for_each(|(offset, number)| {
                    out(usize::from(*offset), &[T::from_i32(i32::from(*number))])
                });
            }
            Numbers::Rows(bits, rows, stride) => {
                let rows = set_bits(bits).zip(rows.chunks_exact(*stride));
                rows.for_each(|(row, numbers)| out(row * stride, numbers));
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
    fn take<T: Element>(&mut self, table: usize, chunk: usize, numbers: Numbers<'_, T>);
}

#[cfg(test)]
mod tests;
