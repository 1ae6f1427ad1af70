//! Assignment of features to their owners.
//!
//! Features are grouped into *words* of 64, and the *directory* of word w is lane w mod lanes. Each lane sends
//! the directories a bitmap of the features that it uses. A directory assigns a feature to the first lane that
//! uses it in training, counting cyclically from itself, and replies with the owners. Each lane then sends
//! every owner the list of features that it needs. No lane handles the lists of all others.

use super::{Exchange, HostedBlocks};
use crate::data::{Block, Contents, DenseRows};
use crate::{Error, Result};
use std::borrow::Cow;
use std::ops::Range;

/// The owner of a feature that occurs only in held-out rows.
const NO_OWNER: u32 = u32::MAX;

/// The features that a lane reads from their owners, and those that other lanes read from it.
#[derive(Debug, Default)]
pub(super) struct Routes {
    /// The features that the lane reads, grouped by owner with its own first. Each group is in ascending order.
    pub(super) features: Vec<u32>,
    /// The group of each owner in `features`.
    pub(super) requested: Vec<Range<usize>>,
    /// The local indices of the owned features that each lane reads. For training, a lane does not list itself.
    pub(super) served: Vec<Vec<u32>>,
}

/// A lane's part of the features. It follows from the data, and is therefore not checkpointed.
#[derive(Debug)]
pub(crate) struct Shard {
    /// Number of owned features.
    pub(crate) owned: usize,
    pub(super) training: Routes,
    pub(super) held_out: Routes,
    /// The local index of each column, if the blocks are dense. Sparse blocks store local indices.
    pub(super) dense_columns: Vec<u32>,
    /// The training blocks without their features.
    pub(crate) labels: Vec<Block>,
    /// Number of features in the dataset.
    feature_count: usize,
}

/// Iterates over the positions of the set bits, in ascending order.
fn set_bits(mut word: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let position = (word != 0).then(|| word.trailing_zeros() as usize);
        word &= word.wrapping_sub(1);
        position
    })
}

/// Replaces each column index of a sparse `block` by its entry in `indices`.
fn renumber(block: &mut Block, indices: &[u32]) {
    if let Contents::Sparse(rows) = &mut block.contents {
        rows.columns.iter_mut().for_each(|column| *column = indices[*column as usize]);
    }
}

/// Returns the feature of each entry of a sparse block, the item of each rating, or each column of a dense block.
fn stored_features(block: &Block) -> Cow<'_, [u32]> {
    match &block.contents {
        Contents::Sparse(rows) => Cow::Borrowed(&rows.columns),
        Contents::Ratings(ratings) => Cow::Borrowed(&ratings.items),
        Contents::Dense(rows) => (0..rows.width as u32).collect(),
        _ => Cow::Borrowed(&[]),
    }
}

fn without_features(block: &Block) -> Block {
    let (classes, targets, weights) =
        (block.classes().to_vec(), block.targets().to_vec(), block.weights().to_vec());
    Block {
        contents: Contents::Dense(DenseRows { classes, targets, weights, ..DenseRows::default() }),
        ..*block
    }
}

/// Returns the bitmap of the features below `feature_count` that the hosted lane `lane` uses, and whether it
/// also has larger indices.
fn usage(blocks: HostedBlocks, lane: usize, feature_count: usize) -> Result<(Vec<u64>, bool)> {
    let (mut words, mut has_unknown) = (vec![0u64; feature_count.div_ceil(64)], false);
    blocks(lane, &mut |block| {
        for feature in stored_features(block).iter().map(|feature| *feature as usize) {
            match feature < feature_count {
                true => words[feature / 64] |= 1 << (feature % 64),
                false => has_unknown = true,
            }
        }
    })?;
    Ok((words, has_unknown))
}

/// Returns the owners of the features that each lane has asked the directory `directory` about. `bitmaps` holds
/// each lane's training and held-out usage of the directory's words. For each word, the owners for training
/// precede those for held-out rows.
fn assign(directory: usize, bitmaps: &[&[[u64; 2]]]) -> Vec<Vec<u32>> {
    let lanes = bitmaps.len();
    let mut replies = vec![Vec::new(); lanes];
    for word in 0..bitmaps[0].len() {
        let (mut owners, mut assigned) = ([NO_OWNER; 64], 0);
        for lane in (directory..lanes).chain(0..directory) {
            let [used, _] = bitmaps[lane][word];
            set_bits(used & !assigned).for_each(|bit| owners[bit] = lane as u32);
            assigned |= used;
        }
        for (reply, bitmap) in replies.iter_mut().zip(bitmaps) {
            for used in bitmap[word] {
                reply.extend(set_bits(used).map(|bit| owners[bit]));
            }
        }
    }
    replies
}

impl Routes {
    /// Creates the routes of lane `lane` from the features that it reads from each owner.
    fn new(lane: usize, by_owner: &[Vec<u32>]) -> Routes {
        let mut routes = Routes { requested: vec![0..0; by_owner.len()], ..Routes::default() };
        for owner in (lane..by_owner.len()).chain(0..lane) {
            let start = routes.features.len();
            routes.features.extend_from_slice(&by_owner[owner]);
            routes.requested[owner] = start..routes.features.len();
        }
        routes
    }
}

impl Shard {
    /// Assigns `feature_count` features to lanes and returns the shards of the hosted ones, to which their
    /// blocks must then be [added](Shard::add_block). This is a collective.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if a training row has a feature index of `feature_count` or more, or an error
    /// if communication fails.
    pub(crate) fn assign(
        exchange: &mut Exchange,
        [training, held_out]: [HostedBlocks; 2],
        feature_count: usize,
    ) -> Result<Vec<Shard>> {
        let (hosted, lanes, words) =
            (exchange.hosted(), exchange.placement.lanes(), feature_count.div_ceil(64));
        let mut bitmaps: Vec<Vec<[u64; 2]>> = Vec::new();
        for lane in 0..hosted.len() {
            let (used, has_unknown) = usage(training, lane, feature_count)?;
            if has_unknown {
                return Err(Error::Data(format!(
                    "a training row has a column index of {feature_count} or more"
                )));
            }
            bitmaps.push(
                used.into_iter().zip(usage(held_out, lane, feature_count)?.0).map(Into::into).collect(),
            );
        }

        let inbox = exchange.all_to_all::<[u64; 2]>(&mut |lane, directory, out| {
            out.extend(bitmaps[lane].iter().skip(directory).step_by(lanes));
        })?;
        let mut replies = Vec::new();
        for (lane, directory) in hosted.clone().enumerate() {
            let count = (directory..words).step_by(lanes).len();
            let received = (0..lanes).map(|reader| inbox.get::<[u64; 2]>(lane, reader, count..=count));
            replies.push(assign(directory, &received.collect::<Result<Vec<_>>>()?));
        }

        let inbox =
            exchange.all_to_all(&mut |lane, reader, out| std::mem::swap(out, &mut replies[lane][reader]))?;
        let mut shards = Vec::new();
        for (lane, lane_id) in hosted.clone().enumerate() {
            let owners =
                (0..lanes).map(|directory| Ok(inbox.get::<u32>(lane, directory, 0..=usize::MAX)?.iter()));
            let mut owners = owners.collect::<Result<Vec<_>>>()?;
            let mut by_owner = [vec![Vec::new(); lanes], vec![Vec::new(); lanes]];
            for (word, used) in bitmaps[lane].iter().enumerate() {
                let directory = word % lanes;
                for (kind, used) in used.iter().enumerate() {
                    for bit in set_bits(*used) {
                        match owners[directory].next().map(|owner| *owner as usize) {
                            Some(owner) if owner < lanes => {
                                by_owner[kind][owner].push((64 * word + bit) as u32)
                            }
                            Some(_) if kind == 1 => {}
                            _ => return Err(inbox.invalid(directory, "no valid owner for a feature")),
                        }
                    }
                }
            }
            let owned = by_owner[0][lane_id].len();
            let [training, held_out] = by_owner.map(|by_owner| Routes::new(lane_id, &by_owner));
            shards.push(Shard {
                owned,
                training,
                held_out,
                dense_columns: Vec::new(),
                labels: Vec::new(),
                feature_count,
            });
        }

        let training_requests = exchange.all_to_all::<u32>(&mut |lane, owner, out| {
            let Routes { features, requested, .. } = &shards[lane].training;
            if owner != hosted.start + lane {
                out.extend_from_slice(&features[requested[owner].clone()]);
            }
        })?;
        let held_out_requests = exchange.all_to_all::<u32>(&mut |lane, owner, out| {
            let Routes { features, requested, .. } = &shards[lane].held_out;
            out.extend_from_slice(&features[requested[owner].clone()]);
        })?;
        for (lane, shard) in shards.iter_mut().enumerate() {
            let local_indices = shard.local_indices();
            let owned = &shard.training.features[..shard.owned];
            let local_index = |feature: &u32| {
                let index = *local_indices.get(*feature as usize)?;
                (owned.get(index as usize) == Some(feature)).then_some(index)
            };
            let [for_training, for_held_out] = [&training_requests, &held_out_requests].map(|inbox| {
                let served = (0..lanes).map(|reader| {
                    let indices = inbox.get::<u32>(lane, reader, 0..=owned.len())?.iter().map(local_index);
                    let indices: Option<Vec<u32>> = indices.collect();
                    indices.ok_or_else(|| inbox.invalid(reader, "a request for another lane's feature"))
                });
                served.collect::<Result<Vec<_>>>()
            });
            (shard.training.served, shard.held_out.served) = (for_training?, for_held_out?);
        }
        Ok(shards)
    }

    /// Returns the number of features that the lane uses in training.
    pub(crate) fn used(&self) -> usize {
        self.training.features.len()
    }

    /// Renumbers the lane's next training block in place, with its [`Shard::local_indices`].
    pub(crate) fn add_block(&mut self, block: &mut Block, local_indices: &[u32]) {
        renumber(block, local_indices);
        if let Contents::Dense(rows) = &block.contents {
            self.dense_columns = local_indices[..rows.width].to_vec();
        }
        self.labels.push(without_features(block));
    }

    /// Gives a block that [`Shard::add_block`] has renumbered its original indices.
    pub(crate) fn restore_block(&self, block: &mut Block) {
        renumber(block, &self.training.features);
    }

    /// Returns the local index of every feature in the dataset, or 0 if the lane does not use it.
    pub(crate) fn local_indices(&self) -> Vec<u32> {
        let mut indices = vec![0; self.feature_count];
        for (index, feature) in self.training.features.iter().enumerate() {
            indices[*feature as usize] = index as u32;
        }
        indices
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_is_the_first_lane_from_the_directory_that_uses_the_feature() {
        // Lane 1 is the directory. Feature 3 occurs only in the held-out rows of lane 0.
        let replies = assign(1, &[&[[0b0111, 0b1010]], &[[0b0001, 0]], &[[0b0011, 0]]]);
        assert_eq!(replies, [vec![1, 2, 0, 2, NO_OWNER], vec![1], vec![1, 2]]);
    }
}
