//! Fingerprints, which verify that other ranks and resumed runs use the same data.

use crate::Result;
use crate::data::{Block, Contents};
use std::hash::Hasher;

/// Returns a hash of all blocks that `for_each_block` yields.
pub(super) fn fingerprint_of(
    for_each_block: impl FnOnce(&mut dyn FnMut(&Block)) -> Result<()>,
) -> Result<String> {
    let (mut hasher, mut bytes) = (twox_hash::XxHash3_64::new(), Vec::new());
    for_each_block(&mut |block| {
        bytes.clear();
        // Reuse the buffer, because allocating it costs more than filling it.
        bytes = serialize_block(block, std::mem::take(&mut bytes)).unwrap_or_default();
        hasher.write(&bytes);
    })?;
    Ok(format!("{:016x}", hasher.finish()))
}

/// Serializes a block with postcard, omitting the trailing zero that encodes an empty weight list.
/// Checkpoints written before sample weights were added therefore keep valid fingerprints.
pub(super) fn serialize_block(block: &Block, bytes: Vec<u8>) -> postcard::Result<Vec<u8>> {
    let serialize_rows = |contents: &Contents, bytes: Vec<u8>| {
        let mut bytes = postcard::to_extend(contents, bytes)?;
        let is_unweighted = match contents {
            Contents::Dense(rows) => rows.weights.is_empty(),
            Contents::Sparse(rows) => rows.weights.is_empty(),
            _ => false,
        };
        if is_unweighted {
            bytes.pop();
        }
        Ok(bytes)
    };
    let bytes = postcard::to_extend(&(block.id, block.first_row, block.end_row), bytes)?;
    match &block.contents {
        Contents::Pairs(pairs) => {
            let variant: u32 = 4; // The variant index of `Contents::Pairs`.
            let bytes = serialize_rows(&pairs.rows, postcard::to_extend(&variant, bytes)?)?;
            postcard::to_extend(&(&pairs.pairs, &pairs.similar), bytes)
        }
        contents => serialize_rows(contents, bytes),
    }
}
