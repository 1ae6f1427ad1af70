//! Compact encoding of row blocks of counts.
//!
//! Most counts are zero and the others small. They are divided into *groups* of 64, and *sections* of 64 groups.
//! Each section is encoded as follows, with little-endian masks:
//!
//! ```text
//! u64 mask of the groups that are not all zero, then for each of those groups:
//!     u64 mask of its nonzero counts, then each of those counts as a LEB128 number
//! ```
//!
//! Floats are encoded by their bits, but only if nearly all are zero, as in a table of sums that has just been cleared.

use super::{Encoding, Entry, Part};
use crate::Result;
use crate::table::Type;
use dunlin_comm::{Buffer, Message};
use dunlin_math::isa::{self, Isa, Kernel};
use dunlin_math::small_counts;
use std::sync::Arc;

/// Counts per group, and groups per section: the number of bits in a mask.
const GROUP: usize = small_counts::GROUP_LEN;
const MASK_BYTES: usize = GROUP / 8;
/// Counts per section.
const SECTION: usize = GROUP * GROUP;
/// The maximum size of an encoded count.
const MAX_COUNT_BYTES: usize = 5;
/// The maximum size of an encoded section.
const MAX_SECTION_BYTES: usize = MASK_BYTES + GROUP * MASK_BYTES + SECTION * MAX_COUNT_BYTES;

/// The only entry of a part that holds encoded counts.
const ENCODED: Entry = Entry { table: 0, chunk: 0, offset: 0, encoding: Encoding::Rows };

/// Encodes `numbers` of type `element` for [`unpack_counts`] in another process. A part without entries holds
/// them unencoded.
///
/// # Examples
/// ```
/// use dunlin_params::{codec, table::Type};
/// use dunlin_comm::{Buffer, Message};
/// let mut counts = [0i32; 1000];
/// (counts[7], counts[500]) = (3, 90);
/// let numbers = Buffer::from(bytemuck::bytes_of(&counts));
/// let part = codec::pack_counts(Type::I32, numbers.clone().into());
/// assert!(part.body.len() < 32);
/// let mut message = Message::shared(&(), part.body);
/// let decoded = codec::unpack_counts(&mut message, part.entries, Type::I32, 4000, "row block 3").unwrap();
/// assert_eq!(decoded.bytes(), numbers.bytes());
/// ```
pub fn pack_counts(element: Type, numbers: Arc<Buffer>) -> Part {
    let counts = bytemuck::cast_slice(numbers.bytes());
    if counts.is_empty() || (element != Type::I32 && !seems_mostly_zero(counts)) {
        return Part { entries: Vec::new(), body: numbers };
    }
    let body = isa::run(Pack { level: isa::level(), counts });
    match body.len() < numbers.len() {
        true => Part { entries: vec![ENCODED], body: Arc::new(body) },
        false => Part { entries: Vec::new(), body: numbers },
    }
}

/// Returns whether at least seven in eight words are zero, in a few evenly spaced groups.
fn seems_mostly_zero(words: &[u32]) -> bool {
    const SAMPLED_GROUPS: usize = 16;
    let sample = words.chunks(GROUP).step_by(words.len().div_ceil(GROUP * SAMPLED_GROUPS)).flatten();
    8 * sample.clone().filter(|word| **word != 0).count() <= sample.count()
}

/// Decodes `bytes` bytes of any element type from `message`. Empty `entries` mean that they are unencoded.
/// `description` describes them in errors.
///
/// # Errors
/// Returns an error naming the sender if the message has too little or too much data.
pub fn unpack_counts(
    message: &mut Message,
    entries: Vec<Entry>,
    _element: Type,
    bytes: usize,
    description: &str,
) -> Result<Arc<Buffer>> {
    if entries.is_empty() {
        if message.body.len() != bytes {
            let actual_bytes = message.body.len();
            return Err(message
                .bad(format!("{description} in {actual_bytes} bytes; expected {bytes}"))
                .into());
        }
        return Ok(std::mem::take(&mut message.body));
    }
    let mut numbers = Buffer::zeroed(bytes);
    let counts = bytemuck::cast_slice_mut(numbers.bytes_mut());
    let unpack = Unpack { level: isa::level(), encoded: message.body.bytes(), counts };
    if entries != [ENCODED] || isa::run(unpack).is_none() {
        return Err(message.bad(format!("{description} with truncated or invalid counts")).into());
    }
    Ok(Arc::new(numbers))
}

/// Returns a mask of the nonzero counts of a group.
#[inline(always)]
fn nonzero_mask(group: &[u32; GROUP]) -> u64 {
    // Halves keep the vector elements 32 bits wide.
    let mut halves = [0u32; 2];
    for (half, counts) in halves.iter_mut().zip(group.as_chunks::<32>().0) {
        for (bit, count) in counts.iter().enumerate() {
            *half |= if *count != 0 { 1 << bit } else { 0 };
        }
    }
    u64::from(halves[0]) | u64::from(halves[1]) << 32
}

/// Clears the lowest set bit of a nonzero `mask` and returns its index.
#[inline(always)]
fn take_lowest_bit(mask: &mut u64) -> usize {
    let bit = mask.trailing_zeros() as usize % GROUP;
    *mask &= mask.wrapping_sub(1);
    bit
}

/// Encodes the nonzero counts of a group at the start of `out`. Returns their mask and the number of bytes.
#[inline(always)]
fn pack_group(level: Isa, group: &[u32; GROUP], out: &mut [u8]) -> (u64, usize) {
    // The LEB128 encoding of a small count is its low byte.
    if let Some(mask) = out.first_chunk_mut().and_then(|out| small_counts::compress(level, group, out)) {
        return (mask, mask.count_ones() as usize);
    }
    let mask = nonzero_mask(group);
    let (mut remaining, mut end) = (mask, 0);
    while remaining != 0 {
        let mut count = group[take_lowest_bit(&mut remaining)];
        while count >= 0x80 {
            out[end] = count as u8 | 0x80;
            (end, count) = (end + 1, count >> 7);
        }
        out[end] = count as u8;
        end += 1;
    }
    (mask, end)
}

struct Pack<'a> {
    level: Isa,
    counts: &'a [u32],
}

impl Kernel for Pack<'_> {
    type Out = Buffer;

    #[inline(always)]
    fn run(self) -> Buffer {
        // A `Buffer` would zero its memory whenever it grows.
        let (mut body, mut out, mut padded) = (Vec::new(), [0; MAX_SECTION_BYTES], [0; GROUP]);
        for section in self.counts.chunks(SECTION) {
            let (mut groups, mut end) = (0u64, MASK_BYTES);
            for (index, group) in section.chunks(GROUP).enumerate() {
                let group = match group.first_chunk() {
                    Some(group) => group,
                    None => {
                        padded[..group.len()].copy_from_slice(group);
                        &padded
                    }
                };
                let (mask, bytes) = pack_group(self.level, group, &mut out[end + MASK_BYTES..]);
                if mask != 0 {
                    groups |= 1 << index;
                    out[end..][..MASK_BYTES].copy_from_slice(&mask.to_le_bytes());
                    end += MASK_BYTES + bytes;
                }
            }
            out[..MASK_BYTES].copy_from_slice(&groups.to_le_bytes());
            body.extend_from_slice(&out[..end]);
        }
        Buffer::from(&body[..])
    }
}

struct Unpack<'a> {
    level: Isa,
    encoded: &'a [u8],
    /// Zeroed counts. Groups of zeros are not written, so that pages that hold only zeros are never mapped.
    counts: &'a mut [u32],
}

impl Kernel for Unpack<'_> {
    /// `None` if the bytes do not encode exactly this many counts.
    type Out = Option<()>;

    #[inline(always)]
    fn run(self) -> Option<()> {
        let mut rest = self.encoded;
        for section in self.counts.chunks_mut(SECTION) {
            let mut groups = read_mask(&mut rest)?;
            while groups != 0 {
                let group = section.get_mut(GROUP * take_lowest_bit(&mut groups)..)?;
                let mut mask = read_mask(&mut rest)?;
                if let (Some(bytes), Some(group)) = (rest.first_chunk(), group.first_chunk_mut())
                    && small_counts::expand(self.level, mask, bytes, group)
                {
                    rest = &rest[mask.count_ones() as usize..];
                    continue;
                }
                while mask != 0 {
                    *group.get_mut(take_lowest_bit(&mut mask))? = read_count(&mut rest)?;
                }
            }
        }
        rest.is_empty().then_some(())
    }
}

#[inline(always)]
fn read_mask(bytes: &mut &[u8]) -> Option<u64> {
    let (mask, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*mask))
}

#[inline(always)]
fn read_count(bytes: &mut &[u8]) -> Option<u32> {
    let mut count = 0;
    for index in 0..MAX_COUNT_BYTES {
        let byte = *bytes.split_off_first()?;
        count |= u32::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            return Some(count);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::stream;

    fn pack(counts: &[i32]) -> Part {
        pack_counts(Type::I32, Buffer::from(counts).into())
    }

    fn unpack(body: &[u8], entries: &[Entry], count: usize) -> Result<Vec<i32>> {
        let mut message = Message::new(&(), Buffer::from(body));
        let numbers = unpack_counts(&mut message, entries.to_vec(), Type::I32, 4 * count, "rows")?;
        Ok(bytemuck::cast_slice(numbers.bytes()).to_vec())
    }

    #[test]
    fn counts_have_the_documented_format() {
        let mut counts = [0; 200];
        (counts[1], counts[3], counts[192]) = (5, 300, -1);
        let mask = |bits: u64| bits.to_le_bytes();
        let expected = [&mask(0b1001)[..], &mask(0b1010), &[5, 0xac, 2], &mask(1), &[255, 255, 255, 255, 15]];
        assert_eq!(pack(&counts).body.bytes(), expected.concat());
    }

    #[test]
    fn random_counts_round_trip_and_never_grow() {
        for seed in 0..300 {
            let mut rng = stream(seed, "counts", &[]);
            let (length, inverse_density, shift) =
                (rng.below(3 * SECTION), 1 << rng.below(12), rng.below(32));
            let draw =
                |_| if rng.below(inverse_density) == 0 { (rng.next() as u32 >> shift) as i32 } else { 0 };
            let counts: Vec<i32> = (0..length).map(draw).collect();
            let part = pack(&counts);
            assert!(part.body.len() <= 4 * length, "seed {seed}");
            assert_eq!(unpack(part.body.bytes(), &part.entries, length).unwrap(), counts, "seed {seed}");
        }
    }

    #[test]
    fn floats_are_encoded_exactly_if_nearly_all_are_zero() {
        let mut values = vec![0.0f32; 10_000];
        values[5000..5003].copy_from_slice(&[-0.0, f32::NAN, 1.5]);
        let part = pack_counts(Type::F32, Buffer::from(&values[..]).into());
        assert!(part.body.len() < 100);
        let decoded = unpack(part.body.bytes(), &part.entries, values.len()).unwrap();
        assert_eq!(decoded, bytemuck::cast_slice::<f32, i32>(&values));
        values[..5000].fill(1.0);
        assert!(pack_counts(Type::F32, Buffer::from(&values[..]).into()).entries.is_empty());
    }

    #[test]
    fn all_instruction_sets_use_the_same_bytes() {
        for seed in 0..100 {
            let mut rng = stream(seed, "small counts", &[]);
            let (inverse_density, bound) = (1 << rng.below(8), 126 + rng.below(6));
            let length = rng.below(2 * SECTION);
            let draw = |_| if rng.below(inverse_density) == 0 { rng.below(bound) as u32 } else { 0 };
            let counts: Vec<u32> = (0..length).map(draw).collect();
            let expected = Pack { level: Isa::Portable, counts: &counts }.run();
            for level in Isa::available() {
                assert_eq!(Pack { level, counts: &counts }.run().bytes(), expected.bytes(), "seed {seed}");
                let mut decoded = vec![0; length];
                Unpack { level, encoded: expected.bytes(), counts: &mut decoded }.run().unwrap();
                assert_eq!(decoded, counts, "seed {seed}");
            }
        }
    }

    #[test]
    fn truncated_extended_and_out_of_range_counts_are_rejected() {
        let counts: Vec<i32> =
            (0..SECTION as i32 + 70).map(|index| if index % 49 == 0 { index } else { 0 }).collect();
        let Part { entries, body } = pack(&counts);
        for length in 0..body.len() {
            assert!(unpack(&body.bytes()[..length], &entries, counts.len()).is_err(), "{length} bytes");
        }
        assert!(unpack(&[body.bytes(), &[0]].concat(), &entries, counts.len()).is_err());
        assert_ne!(counts.last(), Some(&0));
        assert!(unpack(body.bytes(), &entries, counts.len() - 1).is_err());
    }
}
