//! Fingerprints, which verify that other ranks and resumed runs use the same data.
//!
//! There are two formats. The *sequential* one hashes all blocks as one stream, so one rank must see them all.
//! The *blockwise* one hashes the checksums of the blocks, and is used for large datasets unless a stored run has
//! the other format. Test data has a [`test_checksum`] instead, because it may change unless a run compares its metrics.

use super::state::TrainingState;
use crate::Result;
use crate::data::distributed::{Group, Part};
use crate::data::{Block, Contents, Documents, Ratings, Rows};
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

/// Returns a checksum of the test data, if there is any. It is a sum over entries, so it does not depend on how the blocks
/// are placed or split into cells. All workers must call this.
pub(super) fn test_checksum(state: &mut TrainingState) -> Result<Option<u64>> {
    state.source.pool.has_test().then(|| state.sum_over_test_blocks(sum_of_entry_hashes)).transpose()
}

/// Every cell of a block repeats its labels, so only the first counts them.
fn sum_of_entry_hashes(block: &Block, cell: usize) -> u64 {
    let mut sum = 0u64;
    let mut add = |row: usize, column: u32, value: u32| {
        sum = sum.wrapping_add(checksum(bytemuck::cast_slice(&[row as u32, column, value])));
    };
    match (&block.contents, Rows::of(block)) {
        (_, Some(rows)) => {
            for row in 0..rows.count() {
                rows.for_each_entry(row, |column, value| {
                    add(block.first_row + row, column as u32, value.to_bits())
                });
            }
            let labels = [
                block.classes(),
                bytemuck::cast_slice(block.targets()),
                bytemuck::cast_slice(block.weights()),
            ];
            for (field, values) in (0..).zip(labels).filter(|_| cell == 0) {
                (block.first_row..).zip(values).for_each(|(row, value)| add(row, u32::MAX - field, *value));
            }
        }
        (Contents::Ratings(Ratings { users, items, ratings }), _) => {
            for ((user, item), rating) in users.iter().zip(items).zip(ratings) {
                add(*user as usize, *item, rating.to_bits());
            }
        }
        (Contents::Documents(Documents { offsets, words, counts }), _) => {
            for (row, bounds) in (block.first_row..).zip(offsets.windows(2)) {
                (bounds[0] as usize..bounds[1] as usize)
                    .for_each(|entry| add(row, words[entry], counts[entry]));
            }
        }
        _ => {
            let mut hasher = BlockHasher::default();
            hasher.write(block);
            return hasher.finish();
        }
    }
    sum
}
