//! Lossless compression of floats, at several GB/s. An all-reduce uses it between hosts.
//!
//! The data is divided into *groups* of 64 single-precision floats. Each group takes the shortest of four encodings:
//!
//! | Encoding | Bits per value | Applies if | Typical data |
//! |---|--:|---|---|
//! | Zero | 0 | all bits are zero | the gradients of unused embedding rows |
//! | Half | 16 | all values are exact in bfloat16 | gradients under mixed precision |
//! | Narrow | 28 | the nonzero exponents differ by at most 14 | most other gradients |
//! | Raw | 32 | always | |
//!
//! The encodings work on bits, so numbers of any other type survive them too. A compressed array consists of the
//! original size in 8 bytes, one tag byte per group, the encoded groups, and the bytes after the last whole group.

use crate::isa::{Kernel, run};
use bytemuck::{Pod, cast_slice, pod_read_unaligned};
use std::array::from_fn;

const GROUP_LEN: usize = 64;
const GROUP_BYTES: usize = size_of::<Group>();
type Group = [u32; GROUP_LEN];

const MANTISSA_BITS: u32 = 23;
const EXPONENT_MASK: u32 = 0xff << MANTISSA_BITS;
/// The largest 4-bit exponent of the narrow encoding. The exponent 0 stands for itself.
const MAX_NARROW_EXPONENT: u8 = 15;
/// The narrow encoding leaves the four bits from this position on unused. It distributes its last [`SPREAD_LEN`]
/// values over those bits of the others.
const FREE_BITS_START: u32 = 27;
const FREE_BITS: u32 = 0xf << FREE_BITS_START;
const SPREAD_LEN: usize = GROUP_LEN / 8;

/// The encoding of a group. A value up to [`Tag::MAX_BIAS`] is the bias that the narrow encoding subtracts from nonzero
/// exponents.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Tag(u8);

impl Tag {
    const MAX_BIAS: u8 = u8::MAX - MAX_NARROW_EXPONENT;
    const ZERO: Tag = Tag(253);
    const HALF: Tag = Tag(254);
    const RAW: Tag = Tag(255);

    #[inline(always)]
    fn of(group: &Group) -> Tag {
        match group.iter().fold(0, |bits, value| bits | value) {
            0 => Tag::ZERO,
            bits if bits & 0xffff == 0 => Tag::HALF,
            _ => {
                let exponents = || group.iter().map(|value| value & EXPONENT_MASK);
                let largest = exponents().fold(0, u32::max) >> MANTISSA_BITS;
                let bias = (largest as u8).saturating_sub(MAX_NARROW_EXPONENT);
                // Nonzero exponents must stay nonzero. Wrapping excludes the others from the minimum.
                let max_bias =
                    exponents().fold(u32::MAX, |min, bits| min.min(bits.wrapping_sub(1))) >> MANTISSA_BITS;
                if u32::from(bias) <= max_bias { Tag(bias) } else { Tag::RAW }
            }
        }
    }
}

#[inline(always)]
fn encode_half(group: &Group) -> [u32; GROUP_LEN / 2] {
    from_fn(|index| group[index] | group[index + GROUP_LEN / 2] >> 16)
}

#[inline(always)]
fn decode_half(words: [u32; GROUP_LEN / 2]) -> Group {
    bytemuck::cast([words.map(|word| word & 0xffff_0000), words.map(|word| word << 16)])
}

/// Returns `bias` in the position of the exponent, or 0 if the exponent of `value` is 0.
#[inline(always)]
fn bias_for(value: u32, bias: u8) -> u32 {
    if value & EXPONENT_MASK == 0 { 0 } else { u32::from(bias) << MANTISSA_BITS }
}

#[inline(always)]
fn encode_narrow(group: &Group, bias: u8) -> [[u32; SPREAD_LEN]; 7] {
    let [mut rows @ .., mut spread]: [[u32; SPREAD_LEN]; 8] =
        bytemuck::cast(group.map(|value| value - bias_for(value, bias)));
    for row in &mut rows {
        for (word, value) in row.iter_mut().zip(&mut spread) {
            *value = value.rotate_left(4);
            *word |= *value & FREE_BITS;
        }
    }
    rows
}

#[inline(always)]
fn decode_narrow(words: [[u32; SPREAD_LEN]; 7], bias: u8) -> Group {
    let mut group = [[0u32; SPREAD_LEN]; 8];
    let [rows @ .., spread] = &mut group;
    for (row, words) in rows.iter_mut().zip(&words) {
        for index in 0..SPREAD_LEN {
            row[index] = words[index] & !FREE_BITS;
            spread[index] = (spread[index] | words[index] & FREE_BITS).rotate_left(4);
        }
    }
    bytemuck::cast::<_, Group>(group).map(|value| value + bias_for(value, bias))
}

/// Returns the largest possible size of `bytes` bytes after compression.
pub fn max_compressed_size(bytes: usize) -> usize {
    size_of::<u64>() + bytes / GROUP_BYTES + bytes
}

/// Writes the encoding of `bytes` to the start of `compressed`, and returns its size.
///
/// # Panics
/// May panic if `compressed` is shorter than [`max_compressed_size`].
pub fn compress(bytes: &[u8], compressed: &mut [u8]) -> usize {
    run(Compress { bytes, compressed })
}

/// Fills `bytes` from the result of [`compress`]. Returns `None` if that is malformed or encodes another length.
pub fn decompress(compressed: &[u8], bytes: &mut [u8]) -> Option<()> {
    run(Decompress { compressed, bytes })
}

struct Compress<'a> {
    bytes: &'a [u8],
    compressed: &'a mut [u8],
}

impl Kernel for Compress<'_> {
    type Out = usize;

    #[inline(always)]
    fn run(self) -> usize {
        let (groups, rest) = self.bytes.as_chunks::<GROUP_BYTES>();
        let first_tag = write(self.compressed, &[self.bytes.len() as u64]);
        let ((header, body), mut end) = (self.compressed.split_at_mut(first_tag + groups.len()), 0);
        for (group, stored_tag) in groups.iter().zip(&mut header[first_tag..]) {
            let group: Group = bytemuck::cast(*group);
            let tag = Tag::of(&group);
            *stored_tag = tag.0;
            end += match tag {
                Tag::ZERO => 0,
                Tag::HALF => write(&mut body[end..], &encode_half(&group)),
                Tag::RAW => write(&mut body[end..], &group),
                Tag(bias) => write(&mut body[end..], &encode_narrow(&group, bias)),
            };
        }
        header.len() + end + write(&mut body[end..], rest)
    }
}

struct Decompress<'a> {
    compressed: &'a [u8],
    bytes: &'a mut [u8],
}

impl Kernel for Decompress<'_> {
    type Out = Option<()>;

    #[inline(always)]
    fn run(self) -> Option<()> {
        let Decompress { mut compressed, bytes } = self;
        read::<u64>(&mut compressed).filter(|size| *size == bytes.len() as u64)?;
        let (groups, rest) = bytes.as_chunks_mut::<GROUP_BYTES>();
        let (tags, mut body) = compressed.split_at_checked(groups.len())?;
        for (group, tag) in groups.iter_mut().zip(tags) {
            *group = bytemuck::cast(match Tag(*tag) {
                Tag::ZERO => [0; GROUP_LEN],
                Tag::HALF => decode_half(read(&mut body)?),
                Tag::RAW => read(&mut body)?,
                Tag(bias @ ..=Tag::MAX_BIAS) => decode_narrow(read(&mut body)?, bias),
                _ => return None,
            });
        }
        (body.len() == rest.len()).then(|| rest.copy_from_slice(body))
    }
}

/// Copies `values` to the start of `bytes`, and returns their size.
#[inline(always)]
fn write<T: Pod>(bytes: &mut [u8], values: &[T]) -> usize {
    bytes[..size_of_val(values)].copy_from_slice(cast_slice(values));
    size_of_val(values)
}

/// Removes a value from the start of `bytes`.
#[inline(always)]
fn read<T: Pod>(bytes: &mut &[u8]) -> Option<T> {
    bytes.split_off(..size_of::<T>()).map(pod_read_unaligned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

    fn random(index: usize) -> u32 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one(index) as u32
    }

    /// Checks that `bytes` are restored exactly, and returns their encoding.
    fn round_trip(bytes: &[u8]) -> Vec<u8> {
        let (mut compressed, mut restored) =
            (vec![0xab; max_compressed_size(bytes.len())], vec![0xcd; bytes.len()]);
        let size = compress(bytes, &mut compressed);
        compressed.truncate(size);
        decompress(&compressed, &mut restored).unwrap();
        assert_eq!(restored, bytes);
        compressed
    }

    fn bits_per_value(group: Group) -> usize {
        8 * (round_trip(cast_slice(&group)).len() - size_of::<u64>() - 1) / GROUP_LEN
    }

    #[test]
    fn every_pair_of_exponents_takes_the_shortest_encoding() {
        for (low, high) in (0..=255).flat_map(|high| (0..=high).map(move |low| (low, high))) {
            let group = from_fn(|index| {
                let exponent = [low, high, 0][(index + high) % 3] as u32;
                random(low << 16 | high << 8 | index) & !EXPONENT_MASK | exponent << MANTISSA_BITS
            });
            assert_eq!(bits_per_value(group), if low == 0 || high - low <= 14 { 28 } else { 32 });
        }
    }

    #[test]
    fn zeros_and_bfloat16_values_are_shorter() {
        assert_eq!(bits_per_value([0; GROUP_LEN]), 0);
        assert_eq!(bits_per_value([(-0.0f32).to_bits(); GROUP_LEN]), 16);
        assert_eq!(bits_per_value(from_fn(|index| random(index) << 16)), 16);
    }

    #[test]
    fn only_the_original_length_is_accepted() {
        for (length, mask) in [0, 1, 255, 256, 257, 512, 1000].into_iter().flat_map(|n| [(n, 0), (n, 255)]) {
            let bytes: Vec<u8> = (0..length).map(|index| random(index) as u8 & mask).collect();
            let compressed = round_trip(&bytes);
            for other in 0..1300 {
                assert_eq!(decompress(&compressed, &mut vec![0; other]).is_some(), other == length);
            }
            assert!(
                (0..compressed.len()).all(|end| decompress(&compressed[..end], &mut bytes.clone()).is_none())
            );
        }
    }
}
