//! Compact encoding of row blocks of counts.
//!
//! Most counts are small or zero, so each chunk is sent in its smallest encoding. Floats are sent unchanged,
//! because few are zero and a −0 would be lost.

use super::{Entry, Numbers, Part, Writer};
use crate::Result;
use crate::table::Geometry;
use crate::table::{TableSpec, Type};
use dunlin_comm::{Buffer, Message};
use dunlin_math::isa::{self, Kernel};
use std::sync::Arc;

/// Returns the chunking of `bytes` bytes of counts, ignoring their row structure.
fn chunks(bytes: usize) -> Geometry {
    Geometry::new(&TableSpec::new("counts", bytes / size_of::<i32>(), 1).element(Type::I32))
}

/// Encodes `numbers` of type `element` for another process. A part without entries holds them unencoded.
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
/// let back = codec::unpack_counts(&mut message, part.entries, Type::I32, 4000, "row block 3").unwrap();
/// assert_eq!(back.bytes(), numbers.bytes());
/// ```
pub fn pack_counts(element: Type, numbers: Arc<Buffer>) -> Part {
    if element != Type::I32 || numbers.is_empty() {
        return Part { entries: Vec::new(), body: numbers };
    }
    let geometry = [chunks(numbers.len())];
    let mut writer = Writer::new(&geometry, Buffer::new());
    isa::run(Pack {
        numbers: bytemuck::cast_slice(numbers.bytes()),
        geometry: &geometry,
        writer: &mut writer,
    });
    writer.finish()
}

/// Decodes `bytes` bytes of type `element` from `message`. Empty `entries` mean that they are unencoded.
/// `what` describes them in errors.
///
/// # Errors
/// Returns an error naming the sender if the message has too little or too much data.
pub fn unpack_counts(
    message: &mut Message,
    entries: Vec<Entry>,
    element: Type,
    bytes: usize,
    what: &str,
) -> Result<Arc<Buffer>> {
    if entries.is_empty() {
        if message.body.len() != bytes {
            let given = message.body.len();
            return Err(message.bad(format!("{what} in {given} bytes; expected {bytes}")).into());
        }
        return Ok(std::mem::take(&mut message.body));
    }
    let geometry = [chunks(bytes)];
    if element != Type::I32 || entries.len() != geometry[0].chunks {
        let (given, expected) = (entries.len(), geometry[0].chunks);
        let text = match element {
            Type::I32 => format!("{what} in {given} chunks of counts; expected {expected}"),
            _ => format!("{what} with floats encoded as counts"),
        };
        return Err(message.bad(text).into());
    }
    let part = Part::received(message, entries, &geometry)?;
    let mut numbers = Buffer::zeroed(bytes);
    isa::run(Unpack {
        part: &part,
        geometry: &geometry,
        counts: bytemuck::cast_slice_mut(numbers.bytes_mut()),
    });
    Ok(Arc::new(numbers))
}

struct Pack<'a, 'w> {
    numbers: &'a [i32],
    geometry: &'a [Geometry],
    writer: &'a mut Writer<'w>,
}

impl Kernel for Pack<'_, '_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        for chunk in 0..self.geometry[0].chunks {
            self.writer.chunk(0, chunk, &self.numbers[self.geometry[0].elements(chunk)]);
        }
    }
}

struct Unpack<'a> {
    part: &'a Part,
    geometry: &'a [Geometry],
    counts: &'a mut [i32],
}

impl Kernel for Unpack<'_> {
    type Out = ();

    /// Adds to the zeroed counts instead of copying, so that pages that hold only zeros are never mapped.
    #[inline(always)]
    fn run(self) {
        for entry in &self.part.entries {
            let numbers: Option<Numbers<'_, i32>> = self.part.numbers(entry, self.geometry);
            let range = self.geometry[0].elements(entry.chunk as usize);
            numbers.into_iter().for_each(|numbers| numbers.add_to(&mut self.counts[range.clone()]));
        }
    }
}
