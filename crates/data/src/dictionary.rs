//! Dictionary encoding of text values, such as categories and IDs.

use crate::collective::{Indexer, malformed_message};
use dunlin_error::Result;
use foldhash::fast::RandomState;
use hashbrown::HashTable;
use serde::{Deserialize, Serialize};
use std::hash::BuildHasher;

/// The number of bytes of a value that are stored in the hash table. Looking up a value of at most this
/// length touches no other memory.
const INLINE_BYTES: usize = 8;

/// The distinct values of one or more columns, indexed jointly in order of first appearance.
#[derive(Debug)]
pub(crate) struct Dictionary {
    entries: Entries,
    /// One table per column, so that columns with few values stay in the CPU cache.
    tables: Vec<HashTable<Slot>>,
    hasher: RandomState,
}

/// The entries of a [`Dictionary`] in index order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Entries {
    /// All values, concatenated.
    text: String,
    /// The end of each value in `text`.
    ends: Vec<usize>,
    columns: Vec<u32>,
}

#[derive(Debug)]
struct Slot {
    prefix: u64,
    length: u32,
    index: u32,
}

impl Entries {
    fn value(&self, index: usize) -> &str {
        let start = index.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        self.text.get(start..self.ends[index]).unwrap_or_default()
    }

    /// Returns the column and the value of each entry.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, &str)> {
        self.columns
            .iter()
            .zip(0..self.ends.len())
            .map(|(column, index)| (*column as usize, self.value(index)))
    }
}

/// Returns the first [`INLINE_BYTES`] of `value`, padded with zeros.
#[inline(always)]
fn prefix(value: &[u8]) -> u64 {
    match value.first_chunk() {
        Some(bytes) => u64::from_le_bytes(*bytes),
        None => value.iter().rev().fold(0, |prefix, byte| prefix << 8 | u64::from(*byte)),
    }
}

#[inline(always)]
fn hash(hasher: &RandomState, prefix: u64, value: &[u8]) -> u64 {
    if value.len() <= INLINE_BYTES { hasher.hash_one(prefix) } else { hasher.hash_one(value) }
}

impl Dictionary {
    pub(crate) fn new(columns: usize) -> Dictionary {
        let tables = (0..columns).map(|_| HashTable::new()).collect();
        Dictionary { entries: Entries::default(), tables, hasher: RandomState::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.ends.len()
    }

    pub(crate) fn entries(&self) -> &Entries {
        &self.entries
    }

    pub(crate) fn into_entries(self) -> Entries {
        self.entries
    }

    #[inline(always)]
    pub(crate) fn get(&self, column: usize, value: &[u8]) -> Option<u32> {
        let prefix = prefix(value);
        let matches = |slot: &Slot| {
            slot.prefix == prefix
                && slot.length as usize == value.len()
                && (value.len() <= INLINE_BYTES
                    || self.entries.value(slot.index as usize).as_bytes() == value)
        };
        self.tables[column].find(hash(&self.hasher, prefix, value), matches).map(|slot| slot.index)
    }

    /// Returns the index of `value`, adding it if it is new.
    pub(crate) fn get_or_insert(&mut self, column: usize, value: &str) -> u32 {
        if let Some(index) = self.get(column, value.as_bytes()) {
            return index;
        }
        let (index, prefix) = (self.len() as u32, prefix(value.as_bytes()));
        let Dictionary { entries, tables, hasher } = self;
        entries.text.push_str(value);
        entries.ends.push(entries.text.len());
        entries.columns.push(column as u32);
        let rehash = |slot: &Slot| match slot.length as usize <= INLINE_BYTES {
            true => hasher.hash_one(slot.prefix),
            false => hash(hasher, slot.prefix, entries.value(slot.index as usize).as_bytes()),
        };
        let slot = Slot { prefix, length: value.len() as u32, index };
        tables[column].insert_unique(hash(hasher, prefix, value.as_bytes()), slot, rehash);
        index
    }
}

impl Indexer for Dictionary {
    type Keys = Entries;

    fn into_keys(self) -> Entries {
        self.into_entries()
    }

    fn absorb(&mut self, keys: Entries) -> Result<Vec<u32>> {
        if keys.columns.iter().any(|column| *column as usize >= self.tables.len()) {
            return Err(malformed_message());
        }
        Ok(keys.iter().map(|(column, value)| self.get_or_insert(column, value)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;

    #[test]
    fn indices_match_those_of_a_standard_map() {
        let (mut dictionary, mut expected) = (Dictionary::new(3), HashMap::new());
        let mut rng = dunlin_rng::stream(1, "dictionary test", &[]);
        for _ in 0..20_000 {
            // The values share prefixes, and some differ only in trailing zero bytes.
            let value: String = (0..rng.below(12)).map(|_| ['a', '\0'][rng.below(2)]).collect();
            let (column, next) = (rng.below(3), expected.len() as u32);
            assert_eq!(
                dictionary.get(column, value.as_bytes()),
                expected.get(&(column, value.clone())).copied()
            );
            assert_eq!(
                dictionary.get_or_insert(column, &value),
                *expected.entry((column, value)).or_insert(next)
            );
        }
        for ((column, value), index) in dictionary.entries().iter().zip(0..) {
            assert_eq!(expected[&(column, value.to_string())], index);
        }
    }
}
