//! Fast formatting of single-precision numbers.
//!
//! A number is m / 2^s with a 24-bit m, and every decimal within half of 2^-s parses back to it. With k decimal places
//! such that 1 <= 10^k / 2^s < 10, that interval contains at least one decimal, and at most one that ends in a zero. The
//! shortest is that one if it exists, and otherwise the nearest (Giulietti, "The Schubfach way to render doubles").
//!
//! Libraries for this switch to scientific notation, and branch on the sign and the length. Exporting a model with them
//! takes several times as long.

use std::io::Write;
use std::ops::Range;

/// The values of s that take the fast path: magnitudes from about 1e-21 to 8e6.
const SHIFTS: Range<usize> = 1..94;

const FRACTION_BITS: usize = 60;

/// For each s, the number of decimal places k, and 10^k / 2^s in fixed point.
const SCALES: [(usize, u64); SHIFTS.end] = {
    let (mut scales, mut shift, mut places) = ([(0, 0); SHIFTS.end], 0, 0);
    while shift < SHIFTS.end {
        places += (10u128.pow(places) < 1 << shift) as u32;
        let scale = (5u128.pow(places) << FRACTION_BITS) >> (shift - places as usize);
        scales[shift] = (places as usize, scale as u64);
        shift += 1;
    }
    scales
};

/// The maximum number of significant digits.
const DIGITS: usize = 9;

/// Appends the text that `{value}` would print, several times faster.
pub fn push_f32(out: &mut Vec<u8>, value: f32) {
    let Some((mut digits, mut places)) = shortest_decimal(value.abs()) else {
        let _ = write!(out, "{value}"); // Writing to a vector cannot fail.
        return;
    };
    let (start, integer) = (out.len() + usize::from(value < 0.0), value.abs() as u32);
    out.extend_from_slice(b"-0000000000000000000000000000000");
    let mut point = start + 1;
    out[start] = b'0';
    if integer > 0 {
        let length = integer.ilog10() as usize + 1;
        point = start + length;
        out[start..point].copy_from_slice(&(eight_digits(integer) | ZEROS).to_le_bytes()[8 - length..]);
        digits -= integer * 10u32.pow(places as u32);
        if digits == 0 {
            return out.truncate(point);
        }
    }
    digits *= POWERS_OF_TEN[DIGITS.saturating_sub(places)];
    places = places.max(DIGITS);
    let (end, tail) = (point + 1 + places, eight_digits(digits % 100_000_000));
    out[point] = b'.';
    out[end - DIGITS] = b'0' + (digits / 100_000_000) as u8;
    out[end - 8..end].copy_from_slice(&(tail | ZEROS).to_le_bytes());
    out.truncate(end - tail.leading_zeros() as usize / 8);
}

const ZEROS: u64 = u64::from_le_bytes([b'0'; 8]);
const POWERS_OF_TEN: [u32; DIGITS] = [1, 10, 100, 1000, 10_000, 100_000, 1_000_000, 10_000_000, 100_000_000];

/// Returns the digits of a positive `value`, possibly with trailing zeros, and the number of decimal places. Returns
/// `None` outside of [`SHIFTS`], and for a power of two, whose interval is asymmetric.
fn shortest_decimal(value: f32) -> Option<(u32, usize)> {
    let (shift, fraction) =
        (150usize.wrapping_sub(value.to_bits() as usize >> 23), value.to_bits() % (1 << 23));
    if !SHIFTS.contains(&shift) || fraction == 0 {
        return None;
    }
    let (places, scale) = SCALES[shift];
    let (scaled, half_width) = (u128::from(fraction | 1 << 23) * u128::from(scale), u128::from(scale / 2));
    let [below, above, nearest] =
        [scaled - half_width, scaled + half_width, scaled + (1 << (FRACTION_BITS - 1))]
            .map(|fixed| (fixed >> FRACTION_BITS) as u32);
    let shorter = above / 10 * 10;
    Some((std::hint::select_unpredictable(shorter > below, shorter, nearest), places))
}

/// Returns the eight decimal digits of `value`, one per byte, with the first in the lowest byte.
fn eight_digits(value: u32) -> u64 {
    // Each step divides all parts of the word at once, by multiplying them by a reciprocal.
    let quads = u64::from(value / 10_000) | u64::from(value % 10_000) << 32;
    let hundreds = ((quads * 5243) >> 19) & 0x7f_0000_007f;
    let pairs = hundreds | (quads - 100 * hundreds) << 16;
    let tens = ((pairs * 103) >> 10) & 0x000f_000f_000f_000f;
    tens | (pairs - 10 * tens) << 8
}

#[cfg(test)]
mod tests {
    #[test]
    fn text_equals_that_of_the_standard_library() {
        let powers_of_two = (0..512)
            .flat_map(|exponent: u32| [0, 1, u32::MAX].map(|step| (exponent << 23).wrapping_add(step)));
        let few_bits = (0..1 << 16).map(|step| (1.0 + step as f32 / 65_536.0).to_bits());
        let round_numbers = [1e-7f32, 1e-6, 1e-5, 1e-4, 1e-3, 0.1, 2e-20].map(f32::to_bits);
        let stride = dunlin_rng::cases(20_011, 23);
        for bits in (0..=u32::MAX).step_by(stride).chain(powers_of_two).chain(few_bits).chain(round_numbers) {
            let (value, mut text) = (f32::from_bits(bits), b"e".to_vec());
            super::push_f32(&mut text, value);
            assert_eq!(String::from_utf8(text).unwrap(), format!("e{value}"));
        }
    }
}
