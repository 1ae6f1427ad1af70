//! The wire format: encoding and decoding of frames. A frame has a fixed-size header, a *head* of small
//! serialized metadata, and a *body* of bulk data.
//!
//! ```text
//!  0        4    5    6        8      10      12      16                24      28      32            40
//! +--------+----+----+--------+-------+-------+-------+-----------------+-------+-------+-------------+
//! | "DLNf" | v  | k  |channel | from  |  to   | rest  |    sequence     | head  | body  |  checksum   |
//! |  u32   | u8 | u8 |  u16   |  u16  |  u16  |  u32  |       u64       |  u32  |  u32  |     u64     |
//! +--------+----+----+--------+-------+-------+-------+-----------------+-------+-------+-------------+
//! | head bytes (at most MAX_HEAD) | body bytes (at most MAX_BODY)                                      |
//! +-----------------------------------------------------------------------------------------------------+
//! ```
//!
//! All numbers are little-endian. `v` is [`VERSION`] and `k` is a [`Kind`]. The checksum is xxh3-64 of the
//! first 32 header bytes, the head and the body, in that order. Both lengths are checked before anything is
//! allocated.
//!
//! A message whose head or body exceeds the frame limit is split into consecutive frames, with `rest`
//! counting down to 0. The receiver concatenates the heads and the bodies. It allocates memory only as frames
//! arrive, so a false value of `rest` cannot cause a large allocation.

use crate::{Buffer, Error, Result};
use dunlin_math::checksum::update_checksum;
use std::hash::Hasher;
use std::sync::Arc;
use twox_hash::XxHash3_64 as Xxh3;

/// "DLNf", read as a little-endian number.
pub const MAGIC: u32 = u32::from_le_bytes(*b"DLNf");
/// Version of the frame format. The handshake rejects peers with a different version.
pub const VERSION: u8 = 5;
/// Size of a frame header in bytes.
pub const HEADER_BYTES: usize = 40;
/// Maximum size of a frame's head in bytes. A larger head is split across frames.
pub const MAX_HEAD: usize = 4 << 20;
/// Maximum size of a frame's body in bytes. A larger body is split across frames.
pub const MAX_BODY: usize = 256 << 20;
/// Maximum size of a reassembled message in bytes.
const MAX_MESSAGE_BYTES: u64 = 64 << 30;

/// The type of a frame. Data frames reach [`crate::Comm`]; the link handles the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// A message between ranks.
    Data = 0,
    /// First frame of a connection.
    Hello = 1,
    /// A heartbeat, with a progress counter.
    Heartbeat = 2,
    /// A failure report. The head names the rank.
    Lost = 3,
    /// Notice of a clean shutdown.
    Goodbye = 4,
    /// The leader's reply to a hello, with the address list and the job.
    Welcome = 5,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Kind> {
        [Kind::Data, Kind::Hello, Kind::Heartbeat, Kind::Lost, Kind::Goodbye, Kind::Welcome]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }
}

/// A frame in memory. The body is shared, so that one buffer can go to many ranks without a copy.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The frame type.
    pub kind: Kind,
    /// The rank that sent it.
    pub from: u16,
    /// The destination rank.
    pub to: u16,
    /// The [`crate::Channel`] number.
    pub channel: u16,
    /// Number of frames of the same message that follow this one.
    pub rest: u32,
    /// Sequence number among the data frames from `from` to `to`, starting at 1.
    pub sequence: u64,
    /// Small serialized metadata.
    pub head: Vec<u8>,
    /// The bulk payload.
    pub body: Arc<Buffer>,
}

impl Frame {
    /// Returns the encoded size of this frame in bytes.
    pub fn wire_bytes(&self) -> usize {
        HEADER_BYTES + self.head.len() + self.body.len()
    }

    /// Splits a message into frames within [`MAX_HEAD`] and [`MAX_BODY`]. A head or body that fits is not
    /// copied.
    pub(crate) fn split(mut self) -> impl Iterator<Item = Frame> {
        let count = self.body.len().div_ceil(MAX_BODY).max(self.head.len().div_ceil(MAX_HEAD)).max(1);
        (0..count).map(move |part| {
            let head = match self.head.len() <= MAX_HEAD {
                true => std::mem::take(&mut self.head),
                false => self.head.chunks(MAX_HEAD).nth(part).unwrap_or_default().to_vec(),
            };
            let body = match part == 0 && self.body.len() <= MAX_BODY {
                true => self.body.clone(),
                false => Arc::new(self.body.bytes().chunks(MAX_BODY).nth(part).unwrap_or_default().into()),
            };
            Frame { head, body, rest: (count - part - 1) as u32, ..self }
        })
    }

    /// Appends this frame to the `partial` message, and returns the message once it is complete.
    ///
    /// # Errors
    /// Returns [`Error::BadFrame`] if the frame does not continue the message, or the message exceeds
    /// [`MAX_MESSAGE_BYTES`].
    pub(crate) fn join(self, partial: &mut Option<Frame>) -> Result<Option<Frame>> {
        match partial {
            None => *partial = Some(self),
            Some(message) => message.append(&self)?,
        }
        Ok(partial.take_if(|message| message.rest == 0))
    }

    fn append(&mut self, next: &Frame) -> Result<()> {
        let (actual, expected) =
            ((next.kind, next.channel, next.rest), (self.kind, self.channel, self.rest - 1));
        if actual != expected {
            return Err(Error::BadFrame(format!(
                "a split message continues with kind, channel and remaining frames {actual:?}; expected {expected:?}"
            )));
        }
        if self.wire_bytes() as u64 + next.wire_bytes() as u64 > MAX_MESSAGE_BYTES {
            return Err(Error::BadFrame(format!("a message exceeds the limit of {MAX_MESSAGE_BYTES} bytes")));
        }
        self.rest = next.rest;
        self.head.extend_from_slice(&next.head);
        // Skip an empty body, because `extend` first pads to a multiple of 8 bytes and would thus lengthen a
        // body that is already complete.
        if !next.body.is_empty() {
            Arc::make_mut(&mut self.body).extend(next.body.bytes());
        }
        Ok(())
    }

    /// Encodes the header, including the checksum.
    ///
    /// # Errors
    /// Returns [`Error::BadFrame`] if the head or body exceeds its limit.
    pub fn encode_header(&self) -> Result<[u8; HEADER_BYTES]> {
        if self.head.len() > MAX_HEAD || self.body.len() > MAX_BODY {
            return Err(Error::BadFrame(format!(
                "head of {} and body of {} bytes exceed the limits of {MAX_HEAD} and {MAX_BODY}",
                self.head.len(),
                self.body.len()
            )));
        }
        let mut header = [0; HEADER_BYTES];
        header[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        header[4] = VERSION;
        header[5] = self.kind as u8;
        header[6..8].copy_from_slice(&self.channel.to_le_bytes());
        header[8..10].copy_from_slice(&self.from.to_le_bytes());
        header[10..12].copy_from_slice(&self.to.to_le_bytes());
        header[12..16].copy_from_slice(&self.rest.to_le_bytes());
        header[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        header[24..28].copy_from_slice(&(self.head.len() as u32).to_le_bytes());
        header[28..32].copy_from_slice(&(self.body.len() as u32).to_le_bytes());
        let sum = checksum(&header[..HASHED_HEADER_BYTES], &self.head, self.body.bytes());
        header[32..40].copy_from_slice(&sum.to_le_bytes());
        Ok(header)
    }

    /// Encodes the entire frame. Intended for tests and small frames; large frames are sent with vectored
    /// writes.
    ///
    /// # Errors
    /// Returns the errors of [`Frame::encode_header`].
    pub fn encode(&self) -> Result<Vec<u8>> {
        let mut bytes = self.encode_header()?.to_vec();
        bytes.extend_from_slice(&self.head);
        bytes.extend_from_slice(self.body.bytes());
        Ok(bytes)
    }
}

/// Frames up to this size are hashed in one call, which is cheaper than setting up a streaming hasher.
const SMALL_FRAME_BYTES: usize = 512;
/// Number of header bytes that the checksum covers.
const HASHED_HEADER_BYTES: usize = 32;

fn checksum(header: &[u8], head: &[u8], body: &[u8]) -> u64 {
    let length = header.len() + head.len() + body.len();
    if length <= SMALL_FRAME_BYTES {
        let mut bytes = [0; SMALL_FRAME_BYTES];
        bytes[..header.len()].copy_from_slice(header);
        bytes[header.len()..][..head.len()].copy_from_slice(head);
        bytes[header.len() + head.len()..length].copy_from_slice(body);
        return Xxh3::oneshot(&bytes[..length]);
    }
    let mut hasher = Xxh3::new();
    [header, head, body].into_iter().for_each(|bytes| update_checksum(&mut hasher, bytes));
    hasher.finish()
}

/// A decoded header whose lengths are within the limits. The checksum is not yet verified.
#[derive(Clone, Debug)]
pub struct Header {
    bytes: [u8; HEADER_BYTES],
    /// The frame type.
    pub kind: Kind,
    /// Size of the head in bytes.
    pub head_bytes: usize,
    /// Size of the body in bytes.
    pub body_bytes: usize,
}

impl Header {
    /// Decodes a header and checks its magic number, version, kind and lengths.
    ///
    /// # Errors
    /// Returns [`Error::BadFrame`], naming the invalid field.
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Header> {
        let u32_at = |offset: usize| {
            u32::from_le_bytes([bytes[offset], bytes[offset + 1], bytes[offset + 2], bytes[offset + 3]])
        };
        if u32_at(0) != MAGIC {
            return Err(Error::BadFrame(
                "missing \"DLNf\" prefix; check that the peer is a dunlin process".into(),
            ));
        }
        if bytes[4] != VERSION {
            return Err(Error::BadFrame(format!(
                "the peer uses wire version {}, but this process uses {VERSION}; run the same dunlin \
                 version on all hosts",
                bytes[4]
            )));
        }
        let kind =
            Kind::from_byte(bytes[5]).ok_or_else(|| Error::BadFrame(format!("unknown kind {}", bytes[5])))?;
        let (head_bytes, body_bytes) = (u32_at(24) as usize, u32_at(28) as usize);
        if head_bytes > MAX_HEAD || body_bytes > MAX_BODY {
            return Err(Error::BadFrame(format!(
                "head of {head_bytes} and body of {body_bytes} bytes exceed the limits of {MAX_HEAD} \
                 and {MAX_BODY}"
            )));
        }
        Ok(Header { bytes: *bytes, kind, head_bytes, body_bytes })
    }

    /// Returns whether the frame is small enough that [`Header::finish`] is faster than a streaming
    /// [`Header::hasher`].
    pub fn is_small(&self) -> bool {
        HASHED_HEADER_BYTES + self.head_bytes + self.body_bytes <= SMALL_FRAME_BYTES
    }

    /// Returns a streaming hasher initialized with this header. Feed it the head and body as they arrive,
    /// while they are still in the CPU cache.
    pub fn hasher(&self) -> Xxh3 {
        let mut hasher = Xxh3::new();
        update_checksum(&mut hasher, &self.bytes[..HASHED_HEADER_BYTES]);
        hasher
    }

    /// Assembles the frame from its complete head and body.
    ///
    /// # Errors
    /// Returns [`Error::BadFrame`] if a length or the checksum does not match.
    pub fn finish(&self, head: Vec<u8>, body: Buffer) -> Result<Frame> {
        let computed = checksum(&self.bytes[..HASHED_HEADER_BYTES], &head, body.bytes());
        self.finish_hashed(head, body, computed)
    }

    /// Assembles the frame like [`Header::finish`], using the checksum `computed` that a [`Header::hasher`]
    /// computed.
    ///
    /// # Errors
    /// Returns [`Error::BadFrame`] if a length or the checksum does not match.
    pub fn finish_hashed(&self, head: Vec<u8>, body: Buffer, computed: u64) -> Result<Frame> {
        if head.len() != self.head_bytes || body.len() != self.body_bytes {
            return Err(Error::BadFrame("head or body is incomplete".into()));
        }
        let bytes = &self.bytes;
        let expected = u64::from_le_bytes([
            bytes[32], bytes[33], bytes[34], bytes[35], bytes[36], bytes[37], bytes[38], bytes[39],
        ]);
        if computed != expected {
            return Err(Error::BadFrame(format!(
                "checksum mismatch: computed {computed:016x}, expected {expected:016x}"
            )));
        }
        let u16_at = |offset: usize| u16::from_le_bytes([bytes[offset], bytes[offset + 1]]);
        Ok(Frame {
            kind: self.kind,
            channel: u16_at(6),
            from: u16_at(8),
            to: u16_at(10),
            rest: u32::from_le_bytes([bytes[12], bytes[13], bytes[14], bytes[15]]),
            sequence: u64::from_le_bytes([
                bytes[16], bytes[17], bytes[18], bytes[19], bytes[20], bytes[21], bytes[22], bytes[23],
            ]),
            head,
            body: Arc::new(body),
        })
    }
}

/// Decodes one frame from the start of `bytes`. Returns the frame and its encoded size, or `None` if it is
/// incomplete.
///
/// # Errors
/// Returns [`Error::BadFrame`] if `bytes` is not the start of a valid frame.
pub fn decode(bytes: &[u8]) -> Result<Option<(Frame, usize)>> {
    let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let header = Header::decode(header)?;
    let end = HEADER_BYTES + header.head_bytes + header.body_bytes;
    let Some(rest) = bytes.get(HEADER_BYTES..end) else { return Ok(None) };
    let (head, body) = rest.split_at(header.head_bytes);
    Ok(Some((header.finish(head.to_vec(), Buffer::from(body))?, end)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::control_frame;

    #[test]
    fn a_frame_that_does_not_continue_the_message_is_rejected() {
        let frame = |channel, rest| Frame { channel, rest, ..control_frame(Kind::Data, 0, 1, vec![1]) };
        for next in [frame(7, u32::MAX), frame(7, 0), frame(8, u32::MAX - 1)] {
            let mut partial = None;
            assert!(frame(7, u32::MAX).join(&mut partial).unwrap().is_none());
            std::assert_matches!(next.join(&mut partial), Err(Error::BadFrame(_)));
        }
    }
}
