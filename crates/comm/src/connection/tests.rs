//! Tests of reading frames from fragmented, truncated and corrupted streams, and of buffer reuse.

use super::reader::*;
use super::*;
use crate::Channel;
use std::io::{self, ErrorKind, IoSliceMut, Read};

/// A splitmix64 generator.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) as usize >> 1
    }

    fn frame(&mut self, sequence: u64) -> Frame {
        let max = [1, 100, 20_000, 600_000][self.next() % 4];
        let mut body = Buffer::zeroed(self.next() % max);
        body.bytes_mut().iter_mut().for_each(|byte| *byte = self.next() as u8);
        let head = (0..self.next() % max.min(20_000)).map(|_| self.next() as u8).collect();
        Frame { sequence, body: Arc::new(body), ..control_frame(Kind::Data, 1, 2, head) }
    }
}

/// A source that yields chunks of random size, sometimes would block, and then reaches EOF.
struct ChunkedSource<'a> {
    bytes: &'a [u8],
    rng: Rng,
}

impl Read for ChunkedSource<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.rng.next().is_multiple_of(3) && !self.bytes.is_empty() {
            return Err(ErrorKind::WouldBlock.into());
        }
        let max = [1, 50, 5000, usize::MAX][self.rng.next() % 4];
        let count = into.len().min(self.bytes.len()).min(max);
        let (chunk, rest) = self.bytes.split_at(count);
        into[..count].copy_from_slice(chunk);
        self.bytes = rest;
        Ok(count)
    }

    fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        let mut total = 0;
        for buffer in buffers {
            match self.read(buffer) {
                Ok(count) => total += count,
                Err(error) if total == 0 => return Err(error),
                Err(_) => break,
            }
            if self.rng.next().is_multiple_of(2) || total < buffer.len() {
                break; // The next buffer is used only if this one is full.
            }
        }
        Ok(total)
    }
}

/// Returns all frames in `bytes`, and the error that stopped reading, if any.
fn read_all(bytes: &[u8], seed: u64) -> (Vec<Frame>, Option<Error>) {
    let mut source = ChunkedSource { bytes, rng: Rng(seed) };
    let (mut reader, mut pool, mut ready) = (Reader::new(), ReceivePool::default(), VecDeque::new());
    let error = loop {
        match reader.read_frames(&mut source, &mut pool, &mut ready) {
            Ok(ReadOutcome::Closed) => break None,
            Ok(_) => {}
            Err(error) => break Some(error),
        }
    };
    (ready.into(), error)
}

fn assert_same(sent: &Frame, received: &Frame, seed: u64) {
    assert_eq!(sent.sequence, received.sequence, "seed {seed}");
    assert_eq!((sent.from, sent.to, sent.kind), (received.from, received.to, received.kind), "seed {seed}");
    assert!(sent.head == received.head && sent.body.bytes() == received.body.bytes(), "seed {seed}");
}

#[test]
fn frames_are_reassembled_from_arbitrary_chunks() {
    for seed in 0..60 {
        let mut rng = Rng(seed);
        let sent: Vec<Frame> = (1..12).map(|sequence| rng.frame(sequence)).collect();
        let bytes: Vec<u8> = sent.iter().flat_map(|frame| frame.encode().unwrap()).collect();
        let (received, error) = read_all(&bytes, seed);
        assert!(error.is_none(), "seed {seed}: {error:?}");
        assert_eq!(received.len(), sent.len(), "seed {seed}");
        sent.iter().zip(&received).for_each(|(a, b)| assert_same(a, b, seed));
    }
}

#[test]
fn random_bytes_are_rejected() {
    for seed in 0..2000 {
        let mut rng = Rng(seed);
        let mut bytes: Vec<u8> = (0..rng.next() % 300).map(|_| rng.next() as u8).collect();
        if seed % 2 == 0 && bytes.len() >= HEADER_BYTES {
            // Make part of the header plausible: magic, version, kind and small lengths.
            bytes[..6].copy_from_slice(b"DLNf\x01\x00");
            bytes[24..32].copy_from_slice(&[7, 0, 0, 0, 9, 0, 0, 0]);
        }
        let (received, error) = read_all(&bytes, seed);
        assert!(received.is_empty(), "seed {seed}");
        assert!(
            error.is_some() || bytes.len() < HEADER_BYTES + 16,
            "seed {seed}: the reader is still waiting for data"
        );
    }
}

#[test]
fn truncated_and_corrupted_frames_are_not_delivered() {
    let mut rng = Rng(7);
    let head = (0..30).map(|_| rng.next() as u8).collect();
    let body = Arc::new(Buffer::from(&[1.5f32, -2.0, 3.25][..]));
    let frame = Frame { body, sequence: 9, ..control_frame(Kind::Data, 1, 2, head) };
    let bytes = frame.encode().unwrap();
    for end in 0..bytes.len() {
        let (received, error) = read_all(&bytes[..end], end as u64);
        assert!(received.is_empty() && error.is_none(), "truncated at {end}: {error:?}");
    }
    for bit in 0..bytes.len() * 8 {
        let mut bytes = bytes.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        let (received, _) = read_all(&bytes, bit as u64);
        assert!(received.is_empty(), "flipping bit {bit} went undetected");
    }
}

#[test]
fn released_buffers_are_reused() {
    let mut pool = ReceivePool::default();
    let first = Arc::new(pool.take(100_000));
    pool.track(&first);
    let address = first.bytes().as_ptr();
    assert_ne!(pool.take(100_000).bytes().as_ptr(), address, "it is still in use");
    drop(first);
    assert_eq!(pool.take(90_000).bytes().as_ptr(), address);
}

/// The pool keeps no reference to bodies on channels from [`Channel::UNPOOLED`] upward.
#[test]
fn bodies_on_unpooled_channels_have_a_single_owner() {
    for (channel, references) in [(Channel::USER.0, 2), (Channel::UNPOOLED.0, 1), (u16::MAX, 1)] {
        let body = Arc::new(Buffer::zeroed(2 * ReceivePool::MIN_BUFFER_BYTES));
        let frame = Frame { body, channel, sequence: 1, ..control_frame(Kind::Data, 0, 1, Vec::new()) };
        let bytes = frame.encode().unwrap();
        let (mut reader, mut pool, mut ready) = (Reader::new(), ReceivePool::default(), VecDeque::new());
        let mut source = &bytes[..];
        while reader.read_frames(&mut source, &mut pool, &mut ready).unwrap() == ReadOutcome::Data {}
        let received = ready.pop_front().unwrap();
        assert_eq!((received.channel, Arc::strong_count(&received.body)), (channel, references));
    }
}
