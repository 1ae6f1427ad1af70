//! Fingerprints, which verify that other ranks and resumed runs use the same data.
//!
//! There are two formats. The *sequential* one hashes all blocks as one stream, so one rank must see them all.
//! The *blockwise* one hashes the checksums of the blocks, and is used for large datasets unless a stored run has
//! the other format.

use crate::Result;
use crate::data::distributed::{Group, Part};
use crate::data::{Block, Contents};
use std::hash::Hasher;

/// The start of a blockwise fingerprint.
const BLOCKWISE_PREFIX: &str = "blocks-";
/// The number of entries above which a new run gets a blockwise fingerprint.
const MAX_SEQUENTIAL_ENTRIES: usize = 1 << 22;

/// Returns whether the fingerprint of `train` should be blockwise. If an `earlier` one is given, it decides.
pub(super) fn is_blockwise(train: &Part, earlier: Option<&str>) -> bool {
    let has_pairs = train.data.blocks.iter().any(|block| matches!(block.contents, Contents::Pairs(_)));
    let is_large = train.data.shape.entries > MAX_SEQUENTIAL_ENTRIES;
    !has_pairs && earlier.map_or(is_large, |earlier| earlier.starts_with(BLOCKWISE_PREFIX))
}

/// Returns the blockwise fingerprint of `train`. All ranks of `group` must call this.
pub(super) fn blockwise_fingerprint(train: &Part, group: Group) -> Result<String> {
    let local = group.local_blocks(train.data.blocks.len()).map(|index| train.block(index)?.checksum());
    let checksums: Vec<u64> = group.concat(local.collect::<Result<_>>()?)?;
    Ok(format!("{BLOCKWISE_PREFIX}{:016x}", twox_hash::XxHash3_64::oneshot(bytemuck::cast_slice(&checksums))))
}

/// Returns the sequential fingerprint of all blocks that `for_each_block` yields.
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
