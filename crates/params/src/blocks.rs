//! Serialization of data blocks. This module is not part of the public API.
//!
//! Serialization visits every element of a block. These wrappers make the generic serde code compile in this
//! crate, which is optimized for speed, rather than in their callers.

use dunlin_data::{Block, Contents};
use postcard::{DeserializerError, SerializerError, UnexpectedEnd};
use std::convert::Infallible;
use std::hash::Hasher;
use twox_hash::XxHash3_64;

/// The result of serializing into memory.
pub type Serialized<T = Vec<u8>> = Result<T, SerializerError<Infallible, Infallible>>;
/// The result of deserializing from memory.
pub type Deserialized<T> = Result<T, DeserializerError<UnexpectedEnd, Infallible>>;

/// Serializes `block` with postcard.
///
/// # Errors
/// Returns postcard's error, which indicates a bug.
pub fn serialize(block: &Block) -> Serialized {
    postcard::to_vec(block)
}

/// Deserializes the result of [`serialize`].
///
/// # Errors
/// Returns an error if `bytes` is not a serialized block.
pub fn deserialize(bytes: &[u8]) -> Deserialized<Block> {
    postcard::from_bytes(bytes)
}

/// Returns the checksum of serialized data.
#[inline(never)]
pub fn checksum(bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot(bytes)
}

/// A hasher for a sequence of blocks.
#[derive(Default)]
pub struct BlockHasher {
    hasher: XxHash3_64,
    /// Scratch space for a serialized block. It is reused, because allocating it costs more than filling it.
    bytes: Vec<u8>,
}

impl BlockHasher {
    /// Appends `block` to the sequence.
    pub fn write(&mut self, block: &Block) {
        self.bytes.clear();
        serialize_for_hashing(block, &mut self.bytes).expect("a block is plain data");
        self.hasher.write(&self.bytes);
    }

    /// Returns the hash of the sequence.
    pub fn finish(&self) -> u64 {
        self.hasher.finish()
    }
}

/// Serializes a block with postcard, omitting the trailing zero that encodes an empty weight list.
/// Checkpoints written before sample weights were added therefore keep valid fingerprints.
fn serialize_for_hashing(block: &Block, bytes: &mut Vec<u8>) -> Serialized<()> {
    let serialize_rows = |contents: &Contents, bytes: &mut Vec<u8>| {
        postcard::to_extend(contents, bytes)?;
        let is_unweighted = match contents {
            Contents::Dense(rows) => rows.weights.is_empty(),
            Contents::Sparse(rows) => rows.weights.is_empty(),
            _ => false,
        };
        if is_unweighted {
            bytes.pop();
        }
        Ok(())
    };
    postcard::to_extend(&(block.id, block.first_row, block.end_row), bytes)?;
    match &block.contents {
        Contents::Pairs(pairs) => {
            let variant: u32 = 4; // The variant index of `Contents::Pairs`.
            postcard::to_extend(&variant, bytes)?;
            serialize_rows(&pairs.rows, bytes)?;
            postcard::to_extend(&(&pairs.pairs, &pairs.similar), bytes)
        }
        contents => serialize_rows(contents, bytes),
    }
}
