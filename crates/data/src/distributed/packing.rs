//! Lossless compression of the arrays of a block, which is cheaper than writing or sending the bytes that it saves.
//! General-purpose codecs are not.
//!
//! It omits values that repeat their predecessor, such as one-hot values and sorted users, and bytes that all values share.
//! An array is encoded as follows, with little-endian numbers:
//!
//! ```text
//! u32 length, u32 base, u8 shift, u8 width, u8 has_masks
//! if has_masks: for each group of 32 values, a u32 mask of the stored ones. The others repeat their predecessor.
//! for each stored value: (value − base) >> shift, in `width` bytes
//! ```

use dunlin_math::isa::{self, Kernel};

const GROUP: usize = u32::BITS as usize;
/// Repeated values are omitted if at least one in this many repeats.
const MAX_VALUES_PER_REPEAT: usize = 4;

/// Appends the encoding of fewer than 2³² `values` to `out`.
pub fn pack(values: &[u32], out: &mut Vec<u8>) {
    isa::run(Pack { values, out });
}

/// Decodes a sequence of arrays and returns their concatenation, or `None` if `bytes` are invalid. The result has at most
/// eight values per byte.
pub fn unpack(mut bytes: &[u8]) -> Option<Vec<u32>> {
    let mut values = Vec::new();
    while !bytes.is_empty() {
        let (length, base) = (read(&mut bytes, 4)? as usize, read(&mut bytes, 4)?);
        let &[shift @ 0..32, width @ 1..=4, has_masks @ 0..=1] = bytes.split_off(..3)? else { return None };
        let masks = bytes.split_off(..usize::from(has_masks) * 4 * length.div_ceil(GROUP))?;
        let mut value = None;
        for index in 0..length {
            if masks.get(index / 8).is_none_or(|bits| bits >> (index % 8) & 1 == 1) {
                value = Some(base.wrapping_add(read(&mut bytes, width.into())? << shift));
            }
            values.push(value?);
        }
    }
    Some(values)
}

#[inline(always)]
fn read(bytes: &mut &[u8], width: usize) -> Option<u32> {
    Some(bytes.split_off(..width)?.iter().rfold(0, |value, byte| value << 8 | u32::from(*byte)))
}

struct Pack<'a> {
    values: &'a [u32],
    out: &'a mut Vec<u8>,
}

impl Kernel for Pack<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let Pack { values, out } = self;
        let first = values.first().copied().unwrap_or(0);
        let (mut base, mut max, mut varying_bits, mut repeats) = (first, first, 0, 0u32);
        for (value, previous) in values.get(1..).unwrap_or_default().iter().zip(values) {
            (base, max) = (base.min(*value), max.max(*value));
            varying_bits |= value ^ first;
            repeats = repeats.wrapping_add(u32::from(value == previous));
        }
        let shift = varying_bits.trailing_zeros() % u32::BITS;
        let width = ((max - base) >> shift | 1).ilog2() / 8 + 1;
        let has_masks = repeats as usize * MAX_VALUES_PER_REPEAT >= values.len();
        out.extend_from_slice([values.len() as u32, base].map(u32::to_le_bytes).as_flattened());
        out.extend([shift as u8, width as u8, u8::from(has_masks)]);
        let stored = if has_masks { &omit_repeats(values, out)[..] } else { values };
        match width {
            1 => narrow::<1>(stored, base, shift, out),
            2 => narrow::<2>(stored, base, shift, out),
            3 => narrow::<3>(stored, base, shift, out),
            _ => narrow::<4>(stored, base, shift, out),
        }
    }
}

/// Appends the masks to `out`, and returns the values that they select.
#[inline(always)]
fn omit_repeats(values: &[u32], out: &mut Vec<u8>) -> Vec<u32> {
    let mut stored = Vec::with_capacity(values.len());
    for (group, start) in values.chunks(GROUP).zip((0usize..).step_by(GROUP)) {
        // The first group and an incomplete one are stored whole.
        let mut mask = u32::MAX >> (GROUP - group.len());
        if let Some(window) =
            start.checked_sub(1).and_then(|start| values[start..].first_chunk::<{ GROUP + 1 }>())
        {
            mask = 0;
            for bit in 0..GROUP {
                mask |= if window[bit] != window[bit + 1] { 1 << bit } else { 0 };
            }
        }
        out.extend_from_slice(&mask.to_le_bytes());
        while mask != 0 {
            stored.push(group[mask.trailing_zeros() as usize]);
            mask &= mask - 1;
        }
    }
    stored
}

#[inline(always)]
fn narrow<const WIDTH: usize>(values: &[u32], base: u32, shift: u32, out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + WIDTH * values.len(), 0);
    for (bytes, value) in out[start..].as_chunks_mut::<WIDTH>().0.iter_mut().zip(values) {
        bytes.copy_from_slice(&(value.wrapping_sub(base) >> shift).to_le_bytes()[..WIDTH]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packed(values: &[u32]) -> Vec<u8> {
        let mut bytes = Vec::new();
        pack(values, &mut bytes);
        bytes
    }

    #[test]
    fn random_arrays_round_trip_and_truncated_ones_are_rejected() {
        let mut rng = dunlin_rng::stream(1, "packing", &[]);
        for _ in 0..2000 {
            let (base, right, left, run) =
                (rng.next() as u32, rng.below(32), rng.below(32), 1 + rng.below(4));
            let mut values = Vec::new();
            for _ in 0..rng.below(100) {
                let value = base.wrapping_add(rng.next() as u32 >> right << left);
                values.resize(values.len() + 1 + rng.below(run), value);
            }
            let bytes = packed(&values);
            assert_eq!(unpack(&bytes.repeat(2)), Some(values.repeat(2)));
            assert_eq!(unpack(&bytes[..1 + rng.below(bytes.len() - 1)]), None);
        }
    }

    #[test]
    fn typical_arrays_shrink() {
        let bytes_per_value =
            |value: fn(u32) -> u32| packed(&Vec::from_iter((0..10_000).map(value))).len() as f64 / 1e4;
        assert!(bytes_per_value(|index| ((index % 5 + 1) as f32).to_bits()) < 1.01, "ratings");
        assert!(bytes_per_value(|index| 1_000_000 + index / 50) < 0.16, "sorted users");
        assert!(bytes_per_value(|index| index * 7919 % 50_000) < 2.01, "items");
    }
}
