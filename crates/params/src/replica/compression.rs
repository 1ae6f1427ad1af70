//! Compression of the messages between replicas (`--compression`).
//!
//! ```text
//! f32   4 bytes per value
//! bf16  2, f16 2                  see `codec::quantization`
//! int8  1, plus 4 per 256 values  steps of 1/127 of the largest of 256 consecutive values
//! top   6 per 100 values          the largest 1% of the values; the others are 0
//! ```
//! The sender also gets the values that the receiver will decode, so that it can add the quantization error
//! to its next message.

use crate::codec::quantization::{Bf16, F16};
use crate::codec::quantization::{Format, HalfFloat};
use dunlin_comm::{Buffer, Message, Result};
use std::borrow::Cow;

/// Number of values that share a scale under `int8`.
const INT8_GROUP_SIZE: usize = 256;
/// `top` sends one value out of this many.
const TOP_RATIO: usize = 100;

/// Returns the encoded bytes of `numbers` and the values that the receiver will decode.
pub(super) fn pack(format: Format, numbers: &[f32]) -> (Buffer, Cow<'_, [f32]>) {
    let body = match format {
        Format::F32 => return (Buffer::from(numbers), Cow::Borrowed(numbers)),
        Format::Bf16 => {
            Buffer::from(&numbers.iter().map(|value| Bf16::narrow(*value)).collect::<Vec<u16>>()[..])
        }
        Format::F16 => {
            Buffer::from(&numbers.iter().map(|value| F16::narrow(*value)).collect::<Vec<u16>>()[..])
        }
        Format::Int8 => pack_int8(numbers),
        Format::Top => pack_largest(numbers),
    };
    let decoded = unpack(format, &body, numbers.len()).unwrap_or_default();
    (body, Cow::Owned(decoded))
}

/// Decodes the `count` values of a message.
///
/// # Errors
/// Returns [`dunlin_comm::Error::BadMessage`] if the message has another size.
pub(super) fn decode(format: Format, message: &Message, count: usize) -> Result<Cow<'_, [f32]>> {
    let invalid = || message.bad(format!("{} bytes for {count} values", message.body.len()));
    match format {
        Format::F32 if message.body.len() == count * size_of::<f32>() => {
            Ok(message.numbers(0, count)?.into())
        }
        Format::F32 => Err(invalid()),
        format => unpack(format, &message.body, count).map(Cow::Owned).ok_or_else(invalid),
    }
}

fn unpack(format: Format, body: &Buffer, count: usize) -> Option<Vec<f32>> {
    let decode_half = |widen: fn(u16) -> f32| {
        let bits = body.slice::<u16>(0, count).filter(|_| body.len() == 2 * count)?;
        Some(bits.iter().map(|bits| widen(*bits)).collect())
    };
    match format {
        Format::F32 => body.slice::<f32>(0, count).map(<[f32]>::to_vec), // `decode` avoids this copy.
        Format::Bf16 => decode_half(Bf16::widen),
        Format::F16 => decode_half(F16::widen),
        Format::Int8 => {
            let scales = body.slice::<f32>(0, count.div_ceil(INT8_GROUP_SIZE))?;
            let scales = (body.len() == size_of_val(scales) + count).then_some(scales)?;
            let bytes = body.slice::<i8>(size_of_val(scales), count)?;
            let groups = bytes.chunks(INT8_GROUP_SIZE).zip(scales);
            Some(
                groups
                    .flat_map(|(bytes, scale)| bytes.iter().map(move |byte| f32::from(*byte) * scale))
                    .collect(),
            )
        }
        Format::Top => {
            let count_sent =
                (body.len() == 6 * count.div_ceil(TOP_RATIO)).then(|| count.div_ceil(TOP_RATIO))?;
            let (indices, values) =
                (body.slice::<u32>(0, count_sent)?, body.slice::<u16>(4 * count_sent, count_sent)?);
            let mut dense = vec![0.0; count];
            for (index, value) in indices.iter().zip(values) {
                *dense.get_mut(*index as usize)? = Bf16::widen(*value);
            }
            Some(dense)
        }
    }
}

fn pack_int8(numbers: &[f32]) -> Buffer {
    let largest = |numbers: &[f32]| numbers.iter().fold(0.0f32, |max, value| max.max(value.abs()));
    let step_sizes: Vec<f32> =
        numbers.chunks(INT8_GROUP_SIZE).map(|numbers| largest(numbers) / 127.0).collect();
    let groups = numbers.chunks(INT8_GROUP_SIZE).zip(&step_sizes);
    let bytes: Vec<i8> = groups
        .flat_map(|(numbers, step)| {
            let scale = if *step > 0.0 { 1.0 / step } else { 0.0 };
            numbers.iter().map(move |value| (value * scale).round() as i8)
        })
        .collect();
    let mut body = Buffer::zeroed(size_of_val(&step_sizes[..]) + bytes.len());
    let (first, rest) = body.bytes_mut().split_at_mut(size_of_val(&step_sizes[..]));
    first.copy_from_slice(bytemuck::cast_slice(&step_sizes));
    rest.copy_from_slice(bytemuck::cast_slice(&bytes));
    body
}

fn pack_largest(numbers: &[f32]) -> Buffer {
    let mut indices: Vec<u32> = (0..numbers.len() as u32).collect();
    let count_sent = numbers.len().div_ceil(TOP_RATIO);
    let magnitude = |index: &u32| numbers[*index as usize].abs();
    if count_sent < indices.len() {
        // Break ties by index, so that all machines select the same values.
        indices
            .select_nth_unstable_by(count_sent, |a, b| magnitude(b).total_cmp(&magnitude(a)).then(a.cmp(b)));
        indices.truncate(count_sent);
    }
    indices.sort_unstable();
    let values: Vec<u16> = indices.iter().map(|index| Bf16::narrow(numbers[*index as usize])).collect();
    let mut body = Buffer::zeroed(6 * count_sent);
    let (first, rest) = body.bytes_mut().split_at_mut(4 * count_sent);
    first.copy_from_slice(bytemuck::cast_slice(&indices));
    rest.copy_from_slice(bytemuck::cast_slice(&values));
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sender_and_receiver_decode_the_same_values() {
        let mut rng = crate::rng::stream(3, "coding", &[]);
        for count in [0usize, 1, 99, 100, 255, 256, 257, 5000] {
            let numbers: Vec<f32> = (0..count).map(|_| rng.normal() as f32).collect();
            let max_magnitude = numbers.iter().fold(0.0f32, |max, value| max.max(value.abs()));
            for (format, bytes, tolerance) in [
                (Format::F32, 4 * count, 0.0),
                (Format::Bf16, 2 * count, 0.004),
                (Format::F16, 2 * count, 0.0005),
                (Format::Int8, count + 4 * count.div_ceil(256), 0.004),
                (Format::Top, 6 * count.div_ceil(100), 1.0),
            ] {
                let (body, decoded) = pack(format, &numbers);
                assert_eq!(body.len(), bytes, "{format:?} of {count}");
                let message = Message::new(&(), body);
                assert_eq!(decode(format, &message, count).unwrap(), decoded, "{format:?} of {count}");
                let max_error =
                    numbers.iter().zip(&*decoded).fold(0.0f32, |max, (a, b)| max.max((a - b).abs()));
                assert!(
                    max_error <= tolerance * max_magnitude,
                    "{format:?} of {count}: {max_error} of {max_magnitude}"
                );
                for other in [count + 1000, count / 2] {
                    assert!(
                        count == 0 || decode(format, &message, other).is_err(),
                        "{format:?}, {count} for {other}"
                    );
                }
            }
        }
        let (_, decoded) = pack(Format::Top, &[0.0, -3.0, 2.0, 0.5]);
        assert_eq!(*decoded, [0.0, -3.0, 0.0, 0.0]);
    }
}
