//! Dictionary encoding of text values, such as categories and IDs.

use crate::UNKNOWN;
use crate::collective::{Indexer, Keys, malformed_message};
use dunlin_error::Result;
use dunlin_os::memory::{prefetch, prefetch_at, vec_to_fill};
use foldhash::fast::RandomState;
use serde::{Deserialize, Serialize};
use std::hash::BuildHasher;
use twox_hash::XxHash3_64;

/// The number of bytes of a value that are stored in the hash table. Looking up a value of at most this
/// length touches no other memory.
const INLINE_BYTES: usize = 8;

/// The number of lookups by which a loop over many values prefetches ahead.
pub(crate) const PREFETCH_DISTANCE: usize = 12;

/// Pairs each of the `values` with the later one, if any, to prefetch before looking it up.
#[inline(always)]
pub(crate) fn with_upcoming<T>(
    values: impl Iterator<Item = T> + Clone,
) -> impl Iterator<Item = (T, Option<T>)> {
    let mut upcoming = values.clone().skip(PREFETCH_DISTANCE);
    values.map(move |value| (value, upcoming.next()))
}

/// The distinct values of one or more columns. All columns share one sequence of indices, which are assigned
/// in order of first appearance.
#[derive(Debug)]
pub(crate) struct Dictionary {
    entries: Entries,
    /// One table per column, so that columns with few values stay in the CPU cache.
    tables: Vec<HashTable>,
    hasher: RandomState,
}

/// The entries of a [`Dictionary`] in index order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entries {
    /// All values, concatenated.
    text: String,
    /// The end of each value in `text`.
    ends: Vec<usize>,
    columns: Vec<u32>,
}

/// A hash table with linear probing.
///
/// Looking up the categories of a large table is dominated by cache misses. In this table, a lookup usually reads
/// one cache line, whose address the hash determines, so it can be prefetched. `hashbrown` reads two and offers no
/// prefetching.
#[derive(Clone, Debug)]
struct HashTable {
    /// The number of slots is a power of two, and at least a quarter of them are empty.
    slots: Vec<Slot>,
    len: usize,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    prefix: u64,
    length: u32,
    /// The index of the entry, or [`UNKNOWN`] if the slot is empty.
    index: u32,
}

/// The empty slot where a value that was not found belongs. It is valid until the next insertion.
pub(crate) struct VacantSlot {
    column: usize,
    position: usize,
}

impl HashTable {
    const MIN_SLOTS: usize = 8;

    fn with_slots(count: usize) -> HashTable {
        let mut slots = vec_to_fill(count);
        slots.resize(count, Slot { prefix: 0, length: 0, index: UNKNOWN });
        HashTable { slots, len: 0 }
    }

    #[inline(always)]
    fn first_position(&self, hash: u64) -> usize {
        hash as usize & (self.slots.len() - 1)
    }

    /// Returns the position of the slot with this `hash` that `matches`, or of the empty slot where it belongs.
    #[inline(always)]
    fn probe(&self, hash: u64, matches: impl Fn(&Slot) -> bool) -> usize {
        let mut position = self.first_position(hash);
        while self.slots[position].index != UNKNOWN && !matches(&self.slots[position]) {
            position = (position + 1) & (self.slots.len() - 1);
        }
        position
    }

    /// Stores `slot` at the empty `position` where it belongs. `hash_of` returns the hash of any slot.
    fn insert(&mut self, position: usize, slot: Slot, hash_of: impl Fn(&Slot) -> u64) {
        self.place(position, slot);
        if 4 * self.len > 3 * self.slots.len() {
            let full = std::mem::replace(self, HashTable::with_slots(2 * self.slots.len()));
            for slot in full.slots.into_iter().filter(|slot| slot.index != UNKNOWN) {
                self.place(self.probe(hash_of(&slot), |_| false), slot);
            }
        }
    }

    #[inline(always)]
    fn place(&mut self, position: usize, slot: Slot) {
        self.slots[position] = slot;
        self.len += 1;
    }
}

impl Entries {
    #[inline(always)]
    pub(crate) fn value(&self, index: usize) -> &str {
        let start = index.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        // `str::get` is too large to be inlined.
        let value =
            self.text.split_at_checked(self.ends[index]).and_then(|(text, _)| text.split_at_checked(start));
        value.map_or("", |(_, value)| value)
    }

    /// Returns the column and the value of each entry.
    #[inline(always)]
    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, &str)> + Clone {
        self.columns.iter().zip(0..self.ends.len()).map(
            #[inline(always)]
            |(column, index)| (*column as usize, self.value(index)),
        )
    }

    /// Returns the column of each entry.
    pub(crate) fn columns(&self) -> &[u32] {
        &self.columns
    }

    /// Returns all values, concatenated.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    #[inline]
    pub(crate) fn push(&mut self, column: usize, value: &str) {
        self.text.push_str(value);
        self.ends.push(self.text.len());
        self.columns.push(column as u32);
    }

    /// Returns an empty list that the caller is about to fill with `count` entries and a total of `bytes`.
    fn to_fill((count, bytes): (usize, usize)) -> Entries {
        let text = String::from_utf8(vec_to_fill(bytes)).unwrap_or_default();
        Entries { text, ends: vec_to_fill(count), columns: vec_to_fill(count) }
    }

    /// Concatenates `lists` of entries from other ranks, whose columns must be less than `columns`.
    pub(crate) fn concat(mut lists: Vec<Entries>, columns: usize) -> Result<Entries> {
        lists.iter().try_for_each(|list| list.check(columns))?;
        if lists.len() == 1 {
            return Ok(lists.remove(0));
        }
        let size = lists.iter().fold((0, 0), |sum, list| (sum.0 + list.len(), sum.1 + list.text.len()));
        let mut all = Entries::to_fill(size);
        for list in lists {
            let start = all.text.len();
            all.text.push_str(&list.text);
            all.ends.extend(list.ends.iter().map(|end| start + end));
            all.columns.extend_from_slice(&list.columns);
        }
        Ok(all)
    }

    /// Validates entries from another rank.
    fn check(&self, columns: usize) -> Result<()> {
        let is_valid = self.ends.len() == self.columns.len()
            && self.ends.iter().all(|end| *end <= self.text.len())
            && self.columns.iter().all(|column| (*column as usize) < columns);
        if is_valid { Ok(()) } else { Err(malformed_message()) }
    }
}

impl Keys for Entries {
    fn len(&self) -> usize {
        self.ends.len()
    }

    fn hashes(&self) -> Vec<u64> {
        self.iter()
            .map(|(column, value)| XxHash3_64::oneshot_with_seed(column as u64, value.as_bytes()))
            .collect()
    }

    fn partition(&self, lists: &[u32], count: usize) -> Vec<Entries> {
        let (mut sizes, mut start) = (vec![(0, 0); count], 0);
        for (end, list) in self.ends.iter().zip(lists) {
            let (count, bytes) = &mut sizes[*list as usize];
            (*count, *bytes, start) = (*count + 1, *bytes + (end - start), *end);
        }
        let mut parts: Vec<Entries> = sizes.into_iter().map(Entries::to_fill).collect();
        self.iter().zip(lists).for_each(|((column, value), list)| parts[*list as usize].push(column, value));
        parts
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
        let tables = vec![HashTable::with_slots(HashTable::MIN_SLOTS); columns];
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

    /// Starts to load the memory that a lookup of `value` will read.
    #[inline(always)]
    pub(crate) fn prefetch(&self, column: usize, value: &[u8]) {
        prefetch(self.probed_slots(column, value));
    }

    /// Works like [`Dictionary::prefetch`] for a value that may well be absent. Its lookup often probes the next cache
    /// line too.
    #[inline(always)]
    pub(crate) fn prefetch_absent(&self, column: usize, value: &[u8]) {
        const SLOTS_PER_CACHE_LINE: usize = 4;
        let slots = self.probed_slots(column, value);
        prefetch(slots);
        prefetch_at(slots, SLOTS_PER_CACHE_LINE - 1);
    }

    /// Returns the slots from the one at which a lookup of `value` starts.
    #[inline(always)]
    fn probed_slots(&self, column: usize, value: &[u8]) -> &[Slot] {
        let table = &self.tables[column];
        &table.slots[table.first_position(hash(&self.hasher, prefix(value), value))..]
    }

    #[inline(always)]
    pub(crate) fn get(&self, column: usize, value: &[u8]) -> Option<u32> {
        self.find(column, value).ok()
    }

    /// Sets `indices` to the index of each of the `values`, or to [`UNKNOWN`].
    pub(crate) fn get_all<'v>(
        &self,
        column: usize,
        mut values: impl Iterator<Item = &'v [u8]>,
        indices: &mut [u32],
    ) {
        // Whether a value is found is unpredictable, and each misprediction would delay the next prefetches.
        const GROUP: usize = 64;
        let mut group = [&[][..]; GROUP];
        for indices in indices.chunks_mut(GROUP) {
            for (copy, value) in group.iter_mut().zip(&mut values) {
                self.prefetch_absent(column, value);
                *copy = value;
            }
            for (index, value) in indices.iter_mut().zip(&group) {
                *index = self.get(column, value).unwrap_or(UNKNOWN);
            }
        }
    }

    /// Returns the index of `value`, or the slot at which to [insert](Dictionary::insert) it.
    #[inline(always)]
    pub(crate) fn find(&self, column: usize, value: &[u8]) -> std::result::Result<u32, VacantSlot> {
        let prefix = prefix(value);
        let table = &self.tables[column];
        let position = table.probe(
            hash(&self.hasher, prefix, value),
            #[inline(always)]
            |slot| {
                slot.prefix == prefix
                    && slot.length as usize == value.len()
                    && (value.len() <= INLINE_BYTES
                        || self.entries.value(slot.index as usize).as_bytes() == value)
            },
        );
        match table.slots[position].index {
            UNKNOWN => Err(VacantSlot { column, position }),
            index => Ok(index),
        }
    }

    /// Returns a version of [`Dictionary::get`] that is faster if most values are absent. It first consults a one-hash
    /// Bloom filter, which is small enough to stay in the CPU cache.
    pub(crate) fn filtered_lookup(&self) -> impl Fn(usize, &str) -> Option<u32> {
        const BITS_PER_ENTRY: usize = 16;
        let mut filter = vec![0u64; (self.len() * BITS_PER_ENTRY / 64).next_power_of_two()];
        let mask = 64 * filter.len() - 1;
        let bit_of = move |value: &[u8]| hash(&self.hasher, prefix(value), value) as usize & mask;
        for bit in self.entries.iter().map(|(_, value)| bit_of(value.as_bytes())) {
            filter[bit / 64] |= 1 << (bit % 64);
        }
        move |column, value| {
            let bit = bit_of(value.as_bytes());
            if filter[bit / 64] >> (bit % 64) & 1 == 1 { self.get(column, value.as_bytes()) } else { None }
        }
    }

    /// Returns the index of `value`, adding it if it is new.
    pub(crate) fn get_or_insert(&mut self, column: usize, value: &str) -> u32 {
        self.find(column, value.as_bytes()).unwrap_or_else(|slot| self.insert(slot, value))
    }

    /// Adds `value` at the slot that [`Dictionary::find`] returned for it, and returns its index.
    pub(crate) fn insert(&mut self, VacantSlot { column, position }: VacantSlot, value: &str) -> u32 {
        let (index, prefix) = (self.len() as u32, prefix(value.as_bytes()));
        let Dictionary { entries, tables, hasher } = self;
        entries.push(column, value);
        let hash_of = |slot: &Slot| match slot.length as usize <= INLINE_BYTES {
            true => hasher.hash_one(slot.prefix),
            false => hash(hasher, slot.prefix, entries.value(slot.index as usize).as_bytes()),
        };
        tables[column].insert(position, Slot { prefix, length: value.len() as u32, index }, hash_of);
        index
    }
}

impl Indexer for Dictionary {
    type Keys = Entries;

    fn insert_all(&mut self, keys: Entries) -> Result<Vec<u32>> {
        keys.check(self.tables.len())?;
        let insert = |((column, value), upcoming): ((usize, &str), Option<(usize, &str)>)| {
            if let Some((column, value)) = upcoming {
                self.prefetch_absent(column, value.as_bytes());
            }
            self.get_or_insert(column, value)
        };
        Ok(with_upcoming(keys.iter()).map(insert).collect())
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
        let lookup = dictionary.filtered_lookup();
        for ((column, value), index) in dictionary.entries().iter().zip(0..) {
            assert_eq!(lookup(0, value), expected.get(&(0, value.to_string())).copied());
            assert_eq!(expected[&(column, value.to_string())], index);
        }
    }
}
