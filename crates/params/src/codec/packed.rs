//! The 16-bit wire encoding of floats. A part is packed when it is sent and unpacked on arrival.
//!
//! Only values that 16 bits represent exactly are packed, so this step is lossless. The rounding happens
//! earlier, in [`crate::codec::update::ErrorFeedback`].

use super::{ChunkView, Encoding, Entry, Layout, Part, invalid_chunk};
use crate::Result;
use crate::codec::quantization::{Bf16, F16, Format, HalfFloat};
use crate::table::Type;
use crate::table::{Geometry, with_type};
use dunlin_comm::{Buffer, Message};
use dunlin_math::isa::{self, Kernel};
use std::sync::Arc;

impl Part {
    /// Converts each chunk to its table's 16-bit format in `formats`, if that represents all of its values
    /// exactly.
    pub fn packed(self, formats: &[Format], geometry: &[Geometry]) -> Part {
        let is_quantized = |entry: &Entry| {
            formats.get(usize::from(entry.table)).is_some_and(|format| *format != Format::F32)
        };
        if !self.entries.iter().any(is_quantized) {
            return self;
        }
        let mut body = Buffer::new();
        body.reserve(self.body.len() / 2 + 64);
        let mut entries = Vec::with_capacity(self.entries.len());
        for entry in &self.entries {
            let format = formats[usize::from(entry.table)];
            let packed = is_quantized(entry).then(|| self.pack(entry, format, geometry, &mut body)).flatten();
            let (encoding, offset) =
                packed.unwrap_or_else(|| (entry.encoding, self.copy(entry, geometry, &mut body)));
            entries.push(Entry { encoding, offset: offset as u32, ..*entry });
        }
        Part { entries, body: Arc::new(body) }
    }

    /// Writes a chunk in 16 bits. Returns `None` if that would lose precision.
    fn pack(
        &self,
        entry: &Entry,
        format: Format,
        geometry: &[Geometry],
        body: &mut Buffer,
    ) -> Option<(Encoding, usize)> {
        let (layout, index, numbers) = match self.numbers::<f32>(entry, geometry)? {
            ChunkView::Dense(numbers) => (Layout::Dense, ChunkIndex::None, numbers),
            ChunkView::Rows(bits, rows, _) => (Layout::Rows, ChunkIndex::Bits(bits), rows),
            ChunkView::Pairs(positions, numbers) => {
                (Layout::Pairs, ChunkIndex::Positions(positions), numbers)
            }
            _ => return None,
        };
        let mut bits = vec![0u16; numbers.len()];
        if !isa::run(Convert { format, kernel: Narrow { numbers, bits: &mut bits } }) {
            return None;
        }
        let offset = index.write(body);
        let start = body.extend(&bits);
        Some((Encoding::Packed(format, layout), offset.unwrap_or(start)))
    }

    /// Copies a chunk unchanged.
    fn copy(&self, entry: &Entry, geometry: &[Geometry], body: &mut Buffer) -> usize {
        with_type!(geometry[usize::from(entry.table)].element, T => match self.numbers::<T>(entry, geometry) {
            Some(ChunkView::Dense(numbers)) => body.extend(numbers),
            Some(ChunkView::Narrow8(numbers)) => body.extend(numbers),
            Some(ChunkView::Narrow16(numbers)) => body.extend(numbers),
            Some(ChunkView::Rows(bits, rows, _)) => write_indexed(ChunkIndex::Bits(bits), rows, body),
            Some(ChunkView::Pairs(positions, numbers)) => {
                write_indexed(ChunkIndex::Positions(positions), numbers, body)
            }
            Some(ChunkView::Pairs8(positions, numbers)) => {
                write_indexed(ChunkIndex::Positions(positions), numbers, body)
            }
            None => body.len(), // The receiver reports the invalid chunk.
        })
    }
}

/// The row bitmap or the positions that precede the elements of a sparse chunk.
enum ChunkIndex<'a> {
    None,
    Bits(&'a [u8]),
    Positions(&'a [u16]),
}

impl ChunkIndex<'_> {
    fn write(self, body: &mut Buffer) -> Option<usize> {
        match self {
            ChunkIndex::None => None,
            ChunkIndex::Bits(bits) => Some(body.extend(bits)),
            ChunkIndex::Positions(positions) => Some(super::writer::write_positions(body, positions)),
        }
    }
}

fn write_indexed<N: bytemuck::Pod>(index: ChunkIndex<'_>, numbers: &[N], body: &mut Buffer) -> usize {
    let offset = index.write(body);
    let start = body.extend(numbers);
    offset.unwrap_or(start)
}

/// Takes the part from `message` and widens any packed chunks. The entries must already be valid and sorted.
/// If nothing is packed, the body is not inspected.
///
/// # Errors
/// Returns an error naming the sender and the problem.
pub(super) fn unpack_part(
    message: &mut Message,
    mut entries: Vec<Entry>,
    geometry: &[Geometry],
) -> Result<(Vec<Entry>, Arc<Buffer>)> {
    if !entries.iter().any(|entry| matches!(entry.encoding, Encoding::Packed(..))) {
        return Ok((entries, std::mem::take(&mut message.body)));
    }
    let mut body = Buffer::new();
    body.reserve(2 * message.body.len());
    let received = Part { entries: Vec::new(), body: message.body.clone() };
    for entry in &mut entries {
        let table = &geometry[usize::from(entry.table)];
        let problem = "its data is truncated or invalid";
        if let Encoding::Packed(format, layout) = entry.encoding {
            let offset = unpack(&received.body, entry, (format, layout), table, &mut body);
            let Some(offset) = offset else { return Err(invalid_chunk(message, entry, problem)) };
            entry.offset = offset as u32;
            entry.encoding = match layout {
                Layout::Dense => Encoding::Dense,
                Layout::Rows => Encoding::Rows,
                Layout::Pairs => Encoding::Pairs,
            };
        } else {
            let is_complete =
                with_type!(table.element, T => received.numbers::<T>(entry, geometry).is_some());
            if !is_complete {
                return Err(invalid_chunk(message, entry, problem));
            }
            entry.offset = received.copy(entry, geometry, &mut body) as u32;
        }
    }
    Ok((entries, Arc::new(body)))
}

/// Widens one packed chunk into `body` and returns its offset, or `None` if it is truncated. Positions are
/// not validated.
fn unpack(
    source: &Buffer,
    entry: &Entry,
    (format, layout): (Format, Layout),
    table: &Geometry,
    body: &mut Buffer,
) -> Option<usize> {
    if table.element != Type::F32 || format == Format::F32 {
        return None;
    }
    let (chunk_offset, count) = (entry.offset as usize, table.elements(entry.chunk as usize).len());
    let (index, numbers) = match layout {
        Layout::Dense => (ChunkIndex::None, source.slice::<u16>(chunk_offset, count)?),
        Layout::Rows => {
            let bits = source.slice::<u8>(chunk_offset, (count / table.stride).div_ceil(8))?;
            let stored: usize = bits.iter().map(|bits| bits.count_ones() as usize).sum();
            let start = (chunk_offset + bits.len()).next_multiple_of(8);
            (ChunkIndex::Bits(bits), source.slice(start, stored * table.stride)?)
        }
        Layout::Pairs => {
            let stored = *source.slice::<u32>(chunk_offset, 1)?.first()? as usize;
            let start =
                (chunk_offset + 8).checked_add(stored.checked_mul(2)?)?.checked_next_multiple_of(8)?;
            (ChunkIndex::Positions(source.slice(chunk_offset + 8, stored)?), source.slice(start, stored)?)
        }
    };
    let offset = index.write(body);
    let start = body.len().next_multiple_of(8);
    body.resize(start + size_of_val(numbers) * 2);
    let widened = body.slice_mut::<f32>(start, numbers.len())?;
    isa::run(Convert { format, kernel: Widen { bits: numbers, numbers: widened } });
    Some(offset.unwrap_or(start))
}

/// A loop that is generic over the 16-bit format.
trait HalfKernel {
    type Out;
    fn run<S: HalfFloat>(self) -> Self::Out;
}

struct Convert<T> {
    format: Format,
    kernel: T,
}

impl<T: HalfKernel> Kernel for Convert<T> {
    type Out = T::Out;

    #[inline(always)]
    fn run(self) -> T::Out {
        match self.format {
            Format::F16 => self.kernel.run::<F16>(),
            Format::Bf16 | Format::F32 | Format::Int8 | Format::Top => self.kernel.run::<Bf16>(),
        }
    }
}

/// Narrows `numbers` into `bits` and returns whether that was lossless.
struct Narrow<'a> {
    numbers: &'a [f32],
    bits: &'a mut [u16],
}

impl HalfKernel for Narrow<'_> {
    type Out = bool;

    #[inline(always)]
    fn run<S: HalfFloat>(self) -> bool {
        let mut changed_bits = 0;
        for (bits, number) in self.bits.iter_mut().zip(self.numbers) {
            *bits = S::narrow(*number);
            changed_bits |= S::widen(*bits).to_bits() ^ number.to_bits();
        }
        changed_bits == 0
    }
}

struct Widen<'a> {
    bits: &'a [u16],
    numbers: &'a mut [f32],
}

impl HalfKernel for Widen<'_> {
    type Out = ();

    #[inline(always)]
    fn run<S: HalfFloat>(self) {
        self.numbers.iter_mut().zip(self.bits).for_each(|(number, bits)| *number = S::widen(*bits));
    }
}
