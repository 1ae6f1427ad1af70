//! The merging of the dictionaries of all splits into one.
//!
//! The keys are divided among the ranks by hash. Each rank finds, for the keys of its *shard*, the split in which
//! they first appear. Rank 0 then receives every key once, in order of first appearance, and assigns the final
//! indices. These return to the splits through the shards, so no other rank holds all keys.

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

    /// Divides the keys into `count` lists, keeping their order. `lists` has the list of each key.
    fn partition(&self, lists: &[u32], count: usize) -> Vec<Self>;
}

/// A set of keys that are indexed in order of first appearance.
pub(crate) trait Indexer {
    type Keys: Keys;

    /// Adds `keys` and returns the index of each. Existing keys keep their indices.
    fn absorb(&mut self, keys: Self::Keys) -> Result<Vec<u32>>;
}

impl Assignment<'_> {
    /// Returns the final index of each key of each `local` item. All ranks must call this.
    ///
    /// On rank 0, `resolve` receives lists that together hold each distinct key once, in order of first appearance,
    /// and returns their final indices. `shard` is an empty dictionary.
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
        let in_shard: Vec<Vec<u32>> =
            self.send_to_shards(parts)?.into_iter().map(|keys| shard.absorb(keys)).collect::<Result<_>>()?;
        drop(shard);

        // A key is new if it has the next unused index of its shard.
        let mut unused = 0;
        let mut flag_if_new = |index: &u32| {
            let is_new = u32::from(*index == unused);
            unused += is_new;
            is_new
        };
        let is_new = in_shard.iter().map(|indices| indices.iter().map(&mut flag_if_new).collect()).collect();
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
            in_shard.iter().map(|indices| indices.iter().map(to_final).collect()).collect();
        self.reply_to_items(replies.ok_or_else(malformed_message)?, &shards)
    }

    /// Sends the parts of each local item, one to each shard. Returns this shard's part of every item.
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

    /// Sends this shard's value for each of its keys of each item. Returns the values of all keys of each local item,
    /// whose `shards` are given.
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
        self.scatter(self.group.agree(resolved.transpose())?)
    }
}

/// Divides `values` into `count` lists, keeping their order. `lists` has the list of each value.
pub(crate) fn partition<T>(
    values: impl Iterator<Item = T>,
    lists: impl Iterator<Item = u32>,
    count: usize,
) -> Vec<Vec<T>> {
    let mut parts: Vec<Vec<T>> = (0..count).map(|_| Vec::new()).collect();
    for (value, list) in values.zip(lists) {
        parts[list as usize].push(value);
    }
    parts
}
