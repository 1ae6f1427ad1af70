//! In how few bits numbers go from lane to lane (`--transfer`).
//!
//! ```text
//! f32   4 bytes a number
//! bf16  2, f16 2                  as in `transfer`
//! int8  1, and 4 for every 256    steps of 1/127 of the largest of 256 neighbours
//! top   6 for every hundredth     the largest hundredth of the numbers, the others as 0
//! ```
//! What is lost is never forgotten: a sender is told what arrives, and strategies keep the difference.

use crate::codec::quantization::{Bf16, F16};
use crate::codec::quantization::{Format, Sixteen};
use dunlin_comm::{Buffer, Message, Result};
use std::borrow::Cow;

/// Numbers that share a step, under `int8`.
const NEIGHBOURS: usize = 256;
/// Of so many numbers one is sent, under `top`.
const ONE_OF: usize = 100;

/// `numbers` as they travel, and as they arrive.
pub(super) fn pack(format: Format, numbers: &[f32]) -> (Buffer, Cow<'_, [f32]>) {
    let body = match format {
        Format::F32 => return (Buffer::from(numbers), Cow::Borrowed(numbers)),
        Format::Bf16 => {
            Buffer::from(&numbers.iter().map(|value| Bf16::narrow(*value)).collect::<Vec<u16>>()[..])
        }
        Format::F16 => {
            Buffer::from(&numbers.iter().map(|value| F16::narrow(*value)).collect::<Vec<u16>>()[..])
        }
        Format::Int8 => pack_bytes(numbers),
        Format::Top => pack_largest(numbers),
    };
    let arrived = unpack(format, &body, numbers.len()).unwrap_or_default();
    (body, Cow::Owned(arrived))
}

/// The `count` numbers of a message.
///
/// # Errors
/// [`dunlin_comm::Error::BadMessage`] if these are others.
pub(super) fn open(format: Format, message: &Message, count: usize) -> Result<Cow<'_, [f32]>> {
    let wrong = || message.bad(format!("{} bytes for {count} numbers", message.body.len()));
    match format {
        Format::F32 if message.body.len() == count * size_of::<f32>() => {
            Ok(message.numbers(0, count)?.into())
        }
        Format::F32 => Err(wrong()),
        format => unpack(format, &message.body, count).map(Cow::Owned).ok_or_else(wrong),
    }
}

fn unpack(format: Format, body: &Buffer, count: usize) -> Option<Vec<f32>> {
    let sixteen = |widen: fn(u16) -> f32| {
        let bits = body.slice::<u16>(0, count).filter(|_| body.len() == 2 * count)?;
        Some(bits.iter().map(|bits| widen(*bits)).collect())
    };
    match format {
        Format::F32 => body.slice::<f32>(0, count).map(<[f32]>::to_vec), // `open` does without a copy
        Format::Bf16 => sixteen(Bf16::widen),
        Format::F16 => sixteen(F16::widen),
        Format::Int8 => {
            let steps = body.slice::<f32>(0, count.div_ceil(NEIGHBOURS))?;
            let steps = (body.len() == size_of_val(steps) + count).then_some(steps)?;
            let bytes = body.slice::<i8>(size_of_val(steps), count)?;
            let all = bytes.chunks(NEIGHBOURS).zip(steps);
            Some(
                all.flat_map(|(bytes, step)| bytes.iter().map(move |byte| f32::from(*byte) * step)).collect(),
            )
        }
        Format::Top => {
            let sent = (body.len() == 6 * count.div_ceil(ONE_OF)).then(|| count.div_ceil(ONE_OF))?;
            let (places, values) = (body.slice::<u32>(0, sent)?, body.slice::<u16>(4 * sent, sent)?);
            let mut all = vec![0.0; count];
            for (place, value) in places.iter().zip(values) {
                *all.get_mut(*place as usize)? = Bf16::widen(*value);
            }
            Some(all)
        }
    }
}

fn pack_bytes(numbers: &[f32]) -> Buffer {
    let largest = |numbers: &[f32]| numbers.iter().fold(0.0f32, |top, value| top.max(value.abs()));
    let steps: Vec<f32> = numbers.chunks(NEIGHBOURS).map(|numbers| largest(numbers) / 127.0).collect();
    let all = numbers.chunks(NEIGHBOURS).zip(&steps);
    let bytes: Vec<i8> = all
        .flat_map(|(numbers, step)| {
            let scale = if *step > 0.0 { 1.0 / step } else { 0.0 };
            numbers.iter().map(move |value| (value * scale).round() as i8)
        })
        .collect();
    let mut body = Buffer::zeroed(size_of_val(&steps[..]) + bytes.len());
    let (first, rest) = body.bytes_mut().split_at_mut(size_of_val(&steps[..]));
    first.copy_from_slice(bytemuck::cast_slice(&steps));
    rest.copy_from_slice(bytemuck::cast_slice(&bytes));
    body
}

fn pack_largest(numbers: &[f32]) -> Buffer {
    let mut places: Vec<u32> = (0..numbers.len() as u32).collect();
    let sent = numbers.len().div_ceil(ONE_OF);
    let size = |place: &u32| numbers[*place as usize].abs();
    if sent < places.len() {
        // Of equal ones the first, so that all machines take the same.
        places.select_nth_unstable_by(sent, |a, b| size(b).total_cmp(&size(a)).then(a.cmp(b)));
        places.truncate(sent);
    }
    places.sort_unstable();
    let values: Vec<u16> = places.iter().map(|place| Bf16::narrow(numbers[*place as usize])).collect();
    let mut body = Buffer::zeroed(6 * sent);
    let (first, rest) = body.bytes_mut().split_at_mut(4 * sent);
    first.copy_from_slice(bytemuck::cast_slice(&places));
    rest.copy_from_slice(bytemuck::cast_slice(&values));
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_sent_is_what_the_sender_was_told() {
        let mut rng = crate::rng::stream(3, "coding", &[]);
        for count in [0usize, 1, 99, 100, 255, 256, 257, 5000] {
            let numbers: Vec<f32> = (0..count).map(|_| rng.normal() as f32).collect();
            let size = numbers.iter().fold(0.0f32, |top, value| top.max(value.abs()));
            for (format, bytes, error) in [
                (Format::F32, 4 * count, 0.0),
                (Format::Bf16, 2 * count, 0.004),
                (Format::F16, 2 * count, 0.0005),
                (Format::Int8, count + 4 * count.div_ceil(256), 0.004),
                (Format::Top, 6 * count.div_ceil(100), 1.0),
            ] {
                let (body, arrives) = pack(format, &numbers);
                assert_eq!(body.len(), bytes, "{format:?} of {count}");
                let message = Message::new(&(), body);
                assert_eq!(open(format, &message, count).unwrap(), arrives, "{format:?} of {count}");
                let apart = numbers.iter().zip(&*arrives).fold(0.0f32, |top, (a, b)| top.max((a - b).abs()));
                assert!(apart <= error * size, "{format:?} of {count}: {apart} of {size}");
                for other in [count + 1000, count / 2] {
                    assert!(
                        count == 0 || open(format, &message, other).is_err(),
                        "{format:?}, {count} for {other}"
                    );
                }
            }
        }
        let (_, arrives) = pack(Format::Top, &[0.0, -3.0, 2.0, 0.5]);
        assert_eq!(*arrives, [0.0, -3.0, 0.0, 0.0]);
    }
}
