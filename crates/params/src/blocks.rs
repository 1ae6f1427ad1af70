//! Serialization of data blocks. This module is not part of the public API.
//!
//! Serialization visits every element, so these functions instantiate it here, where it is optimized for speed.

use dunlin_data::Block;

/// Serializes `block` with postcard.
///
/// # Errors
/// Returns postcard's error, which indicates a bug.
pub fn serialize(block: &Block) -> postcard::Result<Vec<u8>> {
    postcard::to_stdvec(block)
}

/// Deserializes the result of [`serialize`].
///
/// # Errors
/// Returns an error if `bytes` is not a serialized block.
pub fn deserialize(bytes: &[u8]) -> postcard::Result<Block> {
    postcard::from_bytes(bytes)
}
