//! Fast formatting of single-precision numbers.

use serde_json::ser::{CompactFormatter, Formatter};
use std::io::Write;

/// Appends the text that `{value}` would print, several times faster.
pub fn push_f32(out: &mut Vec<u8>, value: f32) {
    // A value with few fractional bits can lie exactly between two shortest decimals. The fast formatter
    // breaks such ties differently from the standard library.
    let scaled = value * 32_768.0;
    if !value.is_normal() || value.abs() >= 256.0 || scaled == scaled as i32 as f32 {
        let _ = write!(out, "{value}"); // Writing to a vector cannot fail.
        return;
    }
    if value < 0.0 {
        out.push(b'-');
    }
    let start = out.len();
    let _ = CompactFormatter.write_f32(out, value.abs());
    if value.abs() >= 1e-3 {
        return;
    }
    // Expand scientific notation, such as 1.5e-7.
    let Some(offset) = out[start..].iter().position(|byte| *byte == b'e') else { return };
    let exponent =
        out[start + offset + 2..].iter().fold(0, |sum, digit| 10 * sum + usize::from(digit - b'0'));
    let mut mantissa = [0; 16];
    mantissa[..offset].copy_from_slice(&out[start..start + offset]);
    out.truncate(start);
    out.extend_from_slice(b"0.");
    out.resize(out.len() + exponent - 1, b'0');
    out.push(mantissa[0]);
    out.extend_from_slice(&mantissa[offset.min(2)..offset]);
}

#[cfg(test)]
mod tests {
    #[test]
    fn text_equals_that_of_the_standard_library() {
        let powers_of_two = (0..512)
            .flat_map(|exponent: u32| [0, 1, u32::MAX].map(|step| (exponent << 23).wrapping_add(step)));
        let few_bits = (0..1 << 16).map(|step| (1.0 + step as f32 / 65_536.0).to_bits());
        let round_numbers = [1e-7f32, 1e-6, 1e-5, 1e-4, 1e-3, 0.1, 2e-20].map(f32::to_bits);
        for bits in (0..=u32::MAX).step_by(20_011).chain(powers_of_two).chain(few_bits).chain(round_numbers) {
            let (value, mut text) = (f32::from_bits(bits), b"e".to_vec());
            super::push_f32(&mut text, value);
            assert_eq!(String::from_utf8(text).unwrap(), format!("e{value}"));
        }
    }
}
