//! Merges the dictionaries of all splits into one, so that a key (a category or an ID) has the same index in
//! every split.
//!
//! The keys are divided by hash into one *shard* per rank. Each rank finds the split in which each key of its
//! shard first appears. Rank 0 then receives every key once, in order of first appearance, and assigns the
//! final indices. Rank 0 sends each index to the split in which the key first appeared. That split passes it
//! to the key's shard, which sends it to all splits that have the key. Only rank 0 ever holds all keys.

use super::assignment::Assignment;
use super::group::malformed_message;
use dunlin_error::Result;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A list of distinct keys.
pub(crate) trait Keys: Serialize + DeserializeOwned {
    fn len(&self) -> usize;

    /// Returns a hash of each key, which must be the same on all ranks.
    fn hashes(&self) -> Vec<u64>;

    /// Divides the keys into `count` lists, keeping their order. Key i goes to the list with the index
    /// `lists[i]`.
    fn partition(&self, lists: &[u32], count: usize) -> Vec<Self>;
}

/// A set of keys that are indexed in order of first appearance.
pub(crate) trait Indexer {
    type Keys: Keys;

    /// Adds `keys` and returns the index of each. Existing keys keep their indices.
    fn insert_all(&mut self, keys: Self::Keys) -> Result<Vec<u32>>;
}

impl Assignment<'_> {
    /// Merges the key lists of all items, of which `local` holds this rank's. Returns the final index of each
    /// key in `local`. All ranks must call this.
    ///
    /// On rank 0, `resolve` receives lists that together hold each distinct key once, in order of first
    /// appearance, and returns their final indices. `shard` is an empty dictionary, in which this rank
    /// deduplicates the keys of its shard.
    pub(crate) fn unify<I: Indexer>(
        &self,
        local: Vec<I::Keys>,
        mut shard: I,
        resolve: impl FnOnce(Vec<I::Keys>) -> Result<Vec<u32>>,
    ) -> Result<Vec<Vec<u32>>> {
        let size = self.group.size();
        if size == 1 && local.len() == 1 {
            return Ok(vec![resolve(local)?]);
        }
        let shard_of = |hash: u64| (((hash >> 32) * size as u64) >> 32) as u32;
        let shards: Vec<Vec<u32>> =
            local.iter().map(|keys| keys.hashes().into_iter().map(shard_of).collect()).collect();
        let parts = local.iter().zip(&shards).map(|(keys, shards)| keys.partition(shards, size));
        let shard_indices: Vec<Vec<u32>> = self
            .send_to_shards(parts)?
            .into_iter()
            .map(|keys| shard.insert_all(keys))
            .collect::<Result<_>>()?;
        drop(shard);

        // The shard numbers its keys in order, so a key appears for the first time exactly if its index is
        // the next unused one.
        let mut next_index = 0;
        let mut flag_if_new = |index: &u32| {
            let is_new = u32::from(*index == next_index);
            next_index += is_new;
            is_new
        };
        let is_new =
            shard_indices.iter().map(|indices| indices.iter().map(&mut flag_if_new).collect()).collect();
        let is_new = self.reply_to_items(is_new, &shards)?;
        if is_new.iter().flatten().any(|flag| *flag > 1) {
            return Err(malformed_message());
        }
        let new_keys =
            local.into_iter().zip(&is_new).map(|(keys, is_new)| keys.partition(is_new, 2).remove(1));
        let new_indices = self.resolve_on_rank_0(new_keys.collect(), resolve)?;

        let parts = new_indices.iter().zip(shards.iter().zip(&is_new)).map(|(indices, (shards, is_new))| {
            let shards_of_new = shards.iter().zip(is_new).filter(|(_, is_new)| **is_new == 1);
            partition(indices.iter().copied(), shards_of_new.map(|(shard, _)| *shard), size)
        });
        let final_indices: Vec<u32> = self.send_to_shards(parts)?.concat();
        let to_final = |index: &u32| final_indices.get(*index as usize).copied();
        let replies: Option<_> =
            shard_indices.iter().map(|indices| indices.iter().map(to_final).collect()).collect();
        self.reply_to_items(replies.ok_or_else(malformed_message)?, &shards)
    }

    /// Sends part s of each local item to shard s. Returns the parts that this shard has received, one for
    /// every item of the sequence.
    fn send_to_shards<T: Serialize + DeserializeOwned>(
        &self,
        local: impl Iterator<Item = Vec<T>>,
    ) -> Result<Vec<T>> {
        let mut messages: Vec<Vec<T>> = (0..self.group.size()).map(|_| Vec::new()).collect();
        for parts in local {
            messages.iter_mut().zip(parts).for_each(|(message, part)| message.push(part));
        }
        self.in_order(self.group.all_to_all(messages)?.into_iter().flatten().collect())
    }

    /// Sends one value per key from the shards back to the items. `replies` holds, for every item, the values
    /// of its keys in this shard. `shards` holds the shard of each key of each local item. Returns the values
    /// for each local item, in the order of its keys.
    fn reply_to_items(&self, replies: Vec<Vec<u32>>, shards: &[Vec<u32>]) -> Result<Vec<Vec<u32>>> {
        let by_shard: Vec<Vec<Vec<u32>>> = self.group.all_to_all(self.by_rank(replies))?;
        let interleave = |(item, shards): (usize, &Vec<u32>)| {
            let values = by_shard.iter().map(|items| Some(items.get(item)?.iter().copied()));
            let mut values: Vec<_> = values.collect::<Option<_>>()?;
            shards.iter().map(|shard| values[*shard as usize].next()).collect()
        };
        shards.iter().enumerate().map(interleave).collect::<Option<_>>().ok_or_else(malformed_message)
    }

    /// Calls `resolve` on rank 0 with the keys of all items, and returns the indices of the `local` ones.
    fn resolve_on_rank_0<K: Keys>(
        &self,
        local: Vec<K>,
        resolve: impl FnOnce(Vec<K>) -> Result<Vec<u32>>,
    ) -> Result<Vec<Vec<u32>>> {
        let resolved = self.gather(local)?.map(|all| {
            let lengths: Vec<usize> = all.iter().map(K::len).collect();
            let mut indices = resolve(all)?.into_iter();
            Ok(lengths.into_iter().map(|length| indices.by_ref().take(length).collect()).collect())
        });
        self.scatter(self.group.share_error(resolved.transpose())?)
    }
}

/// Divides `values` into `count` lists, keeping their order. `lists` yields the index of the list for each
/// value.
pub(crate) fn partition<T>(
    values: impl Iterator<Item = T>,
    lists: impl Iterator<Item = u32> + Clone,
    count: usize,
) -> Vec<Vec<T>> {
    let mut lengths = vec![0; count];
    lists.clone().for_each(|list| lengths[list as usize] += 1);
    let mut parts: Vec<Vec<T>> = lengths.into_iter().map(Vec::with_capacity).collect();
    for (value, list) in values.zip(lists) {
        parts[list as usize].push(value);
    }
    parts
}
