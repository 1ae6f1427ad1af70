//! Fingerprints, which verify that other ranks and resumed runs use the same data.
//!
//! There are two formats. The *sequential* one hashes all blocks as one stream, so one rank must see them all.
//! The *blockwise* one hashes the checksums of the blocks, and is used for large datasets unless a stored run has
//! the other format.

use crate::Result;
use crate::data::distributed::{Group, Part};
use crate::data::{Block, Contents};
use dunlin_params::blocks::{BlockHasher, checksum};

/// The prefix that marks a fingerprint as blockwise.
const BLOCKWISE_PREFIX: &str = "blocks-";
/// The number of entries above which a new run gets a blockwise fingerprint.
const MAX_SEQUENTIAL_ENTRIES: usize = 1 << 19;

/// Returns whether the fingerprint of `train` should be blockwise. If an `earlier` fingerprint of the run is
/// given, the new one gets the same format.
pub(super) fn is_blockwise(train: &Part, earlier: Option<&str>) -> bool {
    let has_pairs = train.data.blocks.iter().any(|block| matches!(block.contents, Contents::Pairs(_)));
    let is_large = train.data.shape.entries > MAX_SEQUENTIAL_ENTRIES;
    !has_pairs && earlier.map_or(is_large, |earlier| earlier.starts_with(BLOCKWISE_PREFIX))
}

/// Returns the blockwise fingerprint of `train`. All ranks of `group` must call this.
pub(super) fn blockwise_fingerprint(train: &Part, group: Group) -> Result<String> {
    let local = group.local_blocks(train.data.blocks.len()).map(|index| train.block(index)?.checksum());
    let checksums: Vec<u64> = group.concat(local.collect::<Result<_>>()?)?;
    Ok(format!("{BLOCKWISE_PREFIX}{:016x}", checksum(bytemuck::cast_slice(&checksums))))
}

/// Returns the sequential fingerprint of all blocks that `for_each_block` yields.
pub(super) fn fingerprint_of(
    for_each_block: impl FnOnce(&mut dyn FnMut(&Block)) -> Result<()>,
) -> Result<String> {
    let mut hasher = BlockHasher::default();
    for_each_block(&mut |block| hasher.write(block))?;
    Ok(format!("{:016x}", hasher.finish()))
}
