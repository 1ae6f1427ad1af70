//! Encoding of a part, with the best encoding chosen for each chunk.

use super::{ChunkView, Encoding, Entry, Part, Sink, set_bits};
use crate::table::Geometry;
use crate::table::{Element, Type};
use dunlin_comm::Buffer;
use std::sync::Arc;

/// A builder that encodes a [`Part`] one chunk at a time.
#[derive(Debug)]
pub struct Writer<'a> {
    geometry: &'a [Geometry],
    entries: Vec<Entry>,
    body: Buffer,
    scratch: Buffer,
}

impl<'a> Writer<'a> {
    /// Creates a writer that reuses the memory of `buffer`. Allocating would cost as much as encoding.
    pub fn new(geometry: &'a [Geometry], mut buffer: Buffer) -> Writer<'a> {
        buffer.clear();
        Writer { geometry, entries: Vec::new(), body: buffer, scratch: Buffer::new() }
    }

    /// Writes a dense chunk in its smallest encoding and returns that encoding. Chunks must be in ascending
    /// order.
    #[inline(always)]
    pub fn chunk<T: Element>(&mut self, table: usize, chunk: usize, numbers: &[T]) -> Encoding {
        let stride = self.geometry[table].stride;
        let encoding = choose_encoding(numbers, stride);
        let body = &mut self.body;
        let offset = match (encoding, as_integers(numbers)) {
            (Encoding::Narrow8, Some(numbers)) => write_narrow::<i8>(body, numbers, |number| number as i8),
            (Encoding::Narrow16, Some(numbers)) => write_narrow::<i16>(body, numbers, |number| number as i16),
            (Encoding::Rows, _) => write_rows(body, numbers, stride),
            (Encoding::Pairs | Encoding::Pairs8, _) => {
                let zero = T::zeroed();
                let mut positions = vec![0u16; numbers.len() + 1];
                let mut nonzeros = 0;
                for (group, numbers) in numbers.chunks(16).enumerate() {
                    if count_nonzero(numbers) == 0 {
                        continue;
                    }
                    for (position, number) in numbers.iter().enumerate() {
                        // Branch-free: the slot is overwritten unless the element is nonzero.
                        positions[nonzeros] = (16 * group + position) as u16;
                        nonzeros += usize::from(*number != zero);
                    }
                }
                positions.truncate(nonzeros);
                let offset = write_positions(body, &positions);
                let to_index = |position: &u16| usize::from(*position);
                match (encoding, as_integers(numbers)) {
                    (Encoding::Pairs8, Some(numbers)) => write_elements(
                        body,
                        positions.iter().map(|position| numbers[to_index(position)] as i8),
                    ),
                    _ => write_elements(body, positions.iter().map(|position| numbers[to_index(position)])),
                }
                offset
            }
            _ => body.extend(numbers),
        };
        self.push_entry(table, chunk, offset, encoding);
        encoding
    }

    /// Writes a row-sparse chunk, given one bit per row and the rows whose bit is set.
    #[inline(always)]
    pub fn rows<T: Element>(&mut self, table: usize, chunk: usize, bits: &[u8], rows: &[T]) {
        let (stride, zero) = (self.geometry[table].stride, T::zeroed());
        let nonzeros: usize = rows.chunks(1 << 14).map(count_nonzero).sum();
        let fits_i8 = magnitude_mask(rows) <= 127;
        let number_bytes = if fits_i8 { 1 } else { size_of::<T>() };
        if self.geometry[table].elements(chunk).len() > 1 << 16
            || bits.len() + size_of_val(rows) <= 8 + (2 + number_bytes) * nonzeros
        {
            let offset = self.body.extend(bits);
            self.body.extend(rows);
            return self.push_entry(table, chunk, offset, Encoding::Rows);
        }
        let (mut positions, mut numbers) = (Vec::with_capacity(nonzeros), Vec::with_capacity(nonzeros));
        for (row, row_values) in set_bits(bits).zip(rows.chunks_exact(stride)) {
            for (position, number) in (row * stride..).zip(row_values).filter(|(_, number)| **number != zero)
            {
                positions.push(position as u16);
                numbers.push(*number);
            }
        }
        let offset = write_positions(&mut self.body, &positions);
        let encoding = match as_integers(&numbers).filter(|_| fits_i8) {
            Some(numbers) => {
                write_elements(&mut self.body, numbers.iter().map(|number| *number as i8));
                Encoding::Pairs8
            }
            None => {
                self.body.extend(&numbers);
                Encoding::Pairs
            }
        };
        self.push_entry(table, chunk, offset, encoding);
    }

    /// Writes a sparse chunk with `numbers[i]` at `positions[i]`. Positions must ascend.
    pub fn pairs<T: Element>(&mut self, table: usize, chunk: usize, positions: &[u16], numbers: &[T]) {
        let offset = write_positions(&mut self.body, positions);
        self.body.extend(numbers);
        self.push_entry(table, chunk, offset, Encoding::Pairs);
    }

    fn push_entry(&mut self, table: usize, chunk: usize, offset: usize, encoding: Encoding) {
        let (table, chunk, offset) = (table as u16, chunk as u32, offset as u32);
        self.entries.push(Entry { table, chunk, offset, encoding });
    }

    /// Returns the encoded part.
    pub fn finish(self) -> Part {
        Part { entries: self.entries, body: Arc::new(self.body) }
    }
}

impl Sink for Writer<'_> {
    #[inline(always)]
    fn take<T: Element>(&mut self, table: usize, chunk: usize, numbers: ChunkView<'_, T>) {
        match numbers {
            ChunkView::Dense(numbers) => {
                self.chunk(table, chunk, numbers);
                return;
            }
            ChunkView::Rows(bits, rows, _) => return self.rows(table, chunk, bits, rows),
            ChunkView::Pairs(positions, numbers) => return self.pairs(table, chunk, positions, numbers),
            _ => {}
        }
        let count = self.geometry[table].elements(chunk).len();
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.resize(count * size_of::<T>());
        if let Some(dense) = scratch.slice_mut::<T>(0, count) {
            numbers.copy_to(dense);
            self.chunk(table, chunk, &*dense);
        }
        self.scratch = scratch;
    }
}

/// Returns `numbers` as integers if `T` is `i32`.
#[inline(always)]
fn as_integers<T: Element>(numbers: &[T]) -> Option<&[i32]> {
    (T::TYPE == Type::I32).then(|| bytemuck::cast_slice(numbers))
}

/// Chooses the smallest encoding. Extracting elements costs more than copying them, so pairs must be at most
/// a quarter of the dense size, and rows at most half.
#[inline(always)]
fn choose_encoding<T: Element>(numbers: &[T], stride: usize) -> Encoding {
    let size = size_of::<T>();
    let (nonzeros, magnitude_bits) =
        numbers.chunks(1 << 14).fold((0, 0), |(nonzeros, magnitude_bits), numbers| {
            (nonzeros + count_nonzero(numbers), magnitude_bits | magnitude_mask(numbers))
        });
    let (dense, bytes) = match magnitude_bits {
        0..=127 => (Encoding::Narrow8, 1),
        128..=32767 => (Encoding::Narrow16, 2),
        _ => (Encoding::Dense, size),
    };
    let mut best = (dense, bytes * numbers.len());
    let pair_bytes = if magnitude_bits <= 127 { 3 } else { 2 + size };
    if numbers.len() <= 1 << 16 && 4 * (16 + pair_bytes * nonzeros) <= best.1 {
        let encoding = if magnitude_bits <= 127 { Encoding::Pairs8 } else { Encoding::Pairs };
        best = (encoding, 16 + pair_bytes * nonzeros);
    }
    if numbers.len().is_multiple_of(stride) && nonzeros * 4 < numbers.len() {
        let zero = T::zeroed();
        let rows = numbers.chunks(stride).filter(|row| row.iter().any(|number| *number != zero)).count();
        let bytes = 16 + rows / 8 + rows * stride * size;
        if bytes < best.1 && 2 * bytes <= size_of_val(numbers) {
            best = (Encoding::Rows, bytes);
        }
    }
    best.0
}

/// Counts the nonzero elements of `numbers`, which must have at most 65,535 elements.
#[inline(always)]
fn count_nonzero<T: Element>(numbers: &[T]) -> usize {
    let zero = T::zeroed();
    numbers.iter().fold(0u32, |count, number| count + u32::from(*number != zero)) as usize
}

/// Returns an integer with at least as many magnitude bits as any of `numbers`, or `i32::MAX` for floats.
#[inline(always)]
fn magnitude_mask<T: Element>(numbers: &[T]) -> i32 {
    as_integers(numbers).map_or(i32::MAX, |numbers| numbers.iter().fold(0, |mask, n| mask | (n ^ (n >> 31))))
}

#[inline(always)]
fn write_narrow<N: bytemuck::Pod>(body: &mut Buffer, numbers: &[i32], convert: impl Fn(i32) -> N) -> usize {
    let offset = body.len().next_multiple_of(8);
    body.resize(offset + numbers.len() * size_of::<N>());
    if let Some(target) = body.slice_mut::<N>(offset, numbers.len()) {
        target.iter_mut().zip(numbers).for_each(|(target, number)| *target = convert(*number));
    }
    offset
}

pub(super) fn write_positions(body: &mut Buffer, positions: &[u16]) -> usize {
    let offset = body.extend(&[positions.len() as u32, 0]);
    body.extend(positions);
    offset
}

fn write_elements<N: bytemuck::Pod>(body: &mut Buffer, numbers: impl ExactSizeIterator<Item = N>) {
    let (offset, count) = (body.len().next_multiple_of(8), numbers.len());
    body.resize(offset + count * size_of::<N>());
    let target = body.slice_mut::<N>(offset, count).unwrap_or_default();
    target.iter_mut().zip(numbers).for_each(|(target, number)| *target = number);
}

fn write_rows<T: Element>(body: &mut Buffer, numbers: &[T], stride: usize) -> usize {
    let zero = T::zeroed();
    let is_nonzero: Vec<bool> = numbers.chunks(stride).map(|row| row.iter().any(|n| *n != zero)).collect();
    let mut bits = vec![0u8; is_nonzero.len().div_ceil(8)];
    is_nonzero
        .iter()
        .enumerate()
        .for_each(|(row, is_nonzero)| bits[row / 8] |= u8::from(*is_nonzero) << (row % 8));
    let offset = body.extend(&bits);
    let start = body.len().next_multiple_of(8);
    let count = is_nonzero.iter().filter(|is_nonzero| **is_nonzero).count() * stride;
    body.resize(start + count * size_of::<T>());
    let target = body.slice_mut::<T>(start, count).unwrap_or_default();
    let rows = numbers.chunks(stride).zip(&is_nonzero).filter(|(_, is_nonzero)| **is_nonzero);
    target.chunks_exact_mut(stride).zip(rows).for_each(|(target, (row, _))| target.copy_from_slice(row));
    offset
}
