//! Checksums of the user-item pairs in ratings, which show whether a file still has the pairs that a model was trained on.
//!
//! A checksum is a sum of hashes of the IDs. Unlike the fingerprint of a run's blocks, it depends on neither the order of
//! the pairs nor their indices, so it can be verified with the names of any model that descends from that run.

use super::lookup::canonical;
use crate::distributed::{Dataset, Group, Part};
use crate::{Block, Contents, Data, Kind, Names, Shape};
use dunlin_error::Result;
use serde::{Deserialize, Serialize};
use std::iter::Sum;
use std::ops::{Add, Range};
use twox_hash::XxHash3_64;

/// The checksum of a multiset of user-item pairs. Adding two checksums gives that of their union.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PairChecksum {
    /// The number of pairs.
    pub count: usize,
    sum: u64,
}

impl Add for PairChecksum {
    type Output = PairChecksum;

    fn add(self, other: PairChecksum) -> PairChecksum {
        PairChecksum { count: self.count.wrapping_add(other.count), sum: self.sum.wrapping_add(other.sum) }
    }
}

impl Sum for PairChecksum {
    fn sum<I: Iterator<Item = PairChecksum>>(checksums: I) -> PairChecksum {
        checksums.fold(PairChecksum::default(), Add::add)
    }
}

/// The hashes of the user IDs and item IDs of a dataset or a model.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PairHasher {
    /// The index of the first of the `users`.
    first_user: usize,
    users: Vec<u64>,
    items: Vec<u64>,
}

impl PairHasher {
    /// Hashes the IDs in `names`, or their indices if there are none. Spellings that the reader treats as the same ID get
    /// the same hash.
    pub fn new(shape: &Shape, names: &Names) -> PairHasher {
        let (users, items) =
            (hash_ids(&names.rows, 0..shape.rows), hash_ids(&names.columns, 0..shape.columns));
        PairHasher { first_user: 0, users, items }
    }

    /// Returns the checksum of the pairs of `block`.
    pub fn checksum(&self, block: &Block) -> PairChecksum {
        self.pair_checksums(block).sum()
    }

    /// Returns the checksum of each pair of `block`, in order.
    pub fn pair_checksums(&self, block: &Block) -> impl Iterator<Item = PairChecksum> {
        let (users, items): (&[u32], &[u32]) = match &block.contents {
            Contents::Ratings(ratings) => (&ratings.users, &ratings.items),
            _ => (&[], &[]),
        };
        users.iter().zip(items).map(move |(user, item)| {
            let hash = |hashes: &[u64], index: usize| u128::from(hashes.get(index).copied().unwrap_or(0));
            let user = (*user as usize).wrapping_sub(self.first_user);
            let pair = hash(&self.users, user) << 64 | hash(&self.items, *item as usize);
            PairChecksum { count: 1, sum: XxHash3_64::oneshot(&pair.to_le_bytes()) }
        })
    }
}

fn hash_ids(ids: &[String], indices: Range<usize>) -> Vec<u64> {
    let hash = |index: usize| match ids.get(index) {
        Some(id) => XxHash3_64::oneshot(canonical(id).as_bytes()),
        None => XxHash3_64::oneshot(&(index as u64).to_le_bytes()),
    };
    indices.map(hash).collect()
}

/// The checksums of the pairs in the training files of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TrainingPairs {
    /// All pairs, including those that were held out for validation.
    pub all: PairChecksum,
}

impl TrainingPairs {
    /// Returns the checksums of `train` and the `validation` data that was held out from it, or `None` unless they are
    /// ratings.
    pub fn of(train: &Data, validation: Option<&Data>) -> Option<TrainingPairs> {
        let hasher =
            (train.shape.kind == Kind::Ratings).then(|| PairHasher::new(&train.shape, &train.names))?;
        let blocks = std::iter::once(train).chain(validation).flat_map(|data| &data.blocks);
        Some(TrainingPairs { all: blocks.map(|block| hasher.checksum(block)).sum() })
    }

    /// Works like [`TrainingPairs::of`] for a `dataset` that `group` has loaded. All ranks must call this.
    ///
    /// # Errors
    /// Returns an error if the disk or a rank fails.
    pub fn of_dataset(dataset: &Dataset, group: Group) -> Result<Option<TrainingPairs>> {
        let Data { shape, names, .. } = &dataset.train.data;
        if shape.kind != Kind::Ratings {
            return Ok(None);
        }
        let parts = std::iter::once(&dataset.train).chain(&dataset.validation);
        // Rank 0 alone has the IDs. Each rank needs all items, but only the users of its own blocks.
        let (first_user, users) = group.scatter(|rank| {
            let blocks = parts.clone().flat_map(|Part { data, .. }| {
                &data.blocks[group.transport().blocks_of(rank, data.blocks.len())]
            });
            let first = blocks.clone().map(|block| block.first_row).min().unwrap_or(0);
            (first, hash_ids(&names.rows, first..blocks.map(|block| block.end_row).max().unwrap_or(0)))
        })?;
        let items = group.compute_on(0, || Ok(hash_ids(&names.columns, 0..shape.columns)))?;
        let (hasher, mut total) = (PairHasher { first_user, users, items }, PairChecksum::default());
        for part in parts {
            for index in group.local_blocks(part.data.blocks.len()) {
                total = total + hasher.checksum(&*part.block(index)?);
            }
        }
        Ok(Some(TrainingPairs { all: group.all_reduce(total, |total, other| *total = *total + other)? }))
    }
}
