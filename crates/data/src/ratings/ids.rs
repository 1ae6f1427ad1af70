//! Indexing of user and item IDs.

use crate::UNKNOWN;
use crate::collective::{Indexer, Keys, partition};
use crate::dictionary::{Dictionary, Entries};
use crate::messages::excerpt;
use crate::parse::{ParseResult, parse_digits};
use dunlin_error::{Error, Result};
use foldhash::HashMap;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

/// The maximum number of users or items.
const MAX_IDS: usize = i32::MAX as usize;
/// Integer IDs below this limit are looked up in an array, and larger ones in a hash map.
const DENSE_LIMIT: u64 = 1 << 22;

/// IDs from this value on have too many digits for [`parse_digits`], and are stored as text.
const INTEGER_LIMIT: u64 = 10u64.pow(18);

/// A set of IDs, each with a provisional index in order of first appearance. No strings are stored as long as
/// all IDs are plain integers.
#[derive(Debug, Default)]
pub(super) struct Ids {
    /// The index of each integer ID below [`DENSE_LIMIT`], or [`UNKNOWN`] if it has not occurred.
    small_id_indices: Vec<u32>,
    large_id_indices: HashMap<u64, u32>,
    /// The integer IDs in index order.
    integers: Vec<u64>,
    /// All IDs as text, once one of them is not an integer.
    texts: Option<Dictionary>,
}

/// The IDs of an [`Ids`] in provisional order.
#[derive(Serialize, Deserialize)]
pub(super) enum IdList {
    Integers(Vec<u64>),
    Texts(Entries),
}

impl Ids {
    pub(super) fn from_names(names: &[String]) -> Ids {
        let mut ids = Ids::default();
        for name in names {
            // This cannot fail: the names are valid UTF-8, and their count was checked when they were first
            // added.
            let _ = match Ids::as_integer(name.as_bytes()).filter(|_| ids.are_integers()) {
                Some(integer) => ids.add_parsed(integer),
                None => ids.add(name.as_bytes()),
            };
        }
        ids
    }

    /// Parses `id` as an integer if it consists of digits without leading zeros.
    #[inline(always)]
    pub(super) fn as_integer(id: &[u8]) -> Option<u64> {
        Ids::integer_at(id, 0).filter(|(_, end)| *end == id.len()).map(|(integer, _)| integer)
    }

    /// Parses the digits at `offset`, unless they have leading zeros. Also returns their end.
    #[inline(always)]
    pub(super) fn integer_at(line: &[u8], offset: usize) -> Option<(u64, usize)> {
        parse_digits(line, offset).filter(|(_, end)| line[offset] != b'0' || *end == offset + 1)
    }

    #[inline(always)]
    pub(super) fn get(&self, id: &[u8]) -> Option<u32> {
        match &self.texts {
            None => self.get_integer(Ids::as_integer(id)?),
            Some(texts) => texts.get(0, id),
        }
    }

    #[inline(always)]
    fn get_integer(&self, integer: u64) -> Option<u32> {
        match integer < DENSE_LIMIT {
            true => self.small_id_indices.get(integer as usize).copied().filter(|index| *index != UNKNOWN),
            false => self.large_id_indices.get(&integer).copied(),
        }
    }

    #[inline(always)]
    pub(super) fn add(&mut self, id: &[u8]) -> ParseResult<u32> {
        match self.get(id) {
            Some(index) => Ok(index),
            None => self.insert(id),
        }
    }

    /// Works like [`Ids::add`] without formatting `id` as text. Returns `None` if the ID must be stored as
    /// text, in which case the caller must use [`Ids::add`].
    #[inline(always)]
    pub(super) fn add_integer(&mut self, id: i64) -> Option<ParseResult<u32>> {
        let id = u64::try_from(id).ok().filter(|id| *id < INTEGER_LIMIT && self.texts.is_none())?;
        Some(self.add_parsed(id))
    }

    /// Returns whether all IDs so far are plain integers.
    #[inline(always)]
    pub(super) fn are_integers(&self) -> bool {
        self.texts.is_none()
    }

    /// Adds a result of [`Ids::as_integer`] to a set of integers.
    #[inline(always)]
    pub(super) fn add_parsed(&mut self, id: u64) -> ParseResult<u32> {
        self.get_integer(id).map_or_else(|| self.insert_integer(id), Ok)
    }

    #[cold]
    fn insert(&mut self, id: &[u8]) -> ParseResult<u32> {
        let text = std::str::from_utf8(id).map_err(|_| format!("ID {:?} is not UTF-8 text", excerpt(id)))?;
        match Ids::as_integer(id) {
            Some(integer) if self.texts.is_none() => self.insert_integer(integer),
            _ => {
                self.next_index()?;
                let texts = self.texts.get_or_insert_with(|| {
                    let mut texts = Dictionary::new(1);
                    for integer in &self.integers {
                        texts.get_or_insert(0, &integer.to_string());
                    }
                    texts
                });
                Ok(texts.get_or_insert(0, text))
            }
        }
    }

    fn insert_integer(&mut self, integer: u64) -> ParseResult<u32> {
        let next = self.next_index()?;
        self.integers.push(integer);
        if integer < DENSE_LIMIT {
            let length = self.small_id_indices.len().max(integer as usize + 1);
            self.small_id_indices.resize(length, UNKNOWN);
            self.small_id_indices[integer as usize] = next;
        } else {
            self.large_id_indices.insert(integer, next);
        }
        Ok(next)
    }

    fn len(&self) -> usize {
        self.texts.as_ref().map_or(self.integers.len(), Dictionary::len)
    }

    fn next_index(&self) -> ParseResult<u32> {
        match self.len() {
            MAX_IDS => Err(too_many_ids()),
            next => Ok(next as u32),
        }
    }

    pub(super) fn into_list(self) -> IdList {
        self.texts.map_or(IdList::Integers(self.integers), |texts| IdList::Texts(texts.into_entries()))
    }
}

fn too_many_ids() -> String {
    format!("more than {MAX_IDS} distinct users or items")
}

impl IdList {
    /// Returns the final index of each ID in `lists`, which have no ID in common, and the IDs in final order.
    pub(super) fn index(lists: &[IdList]) -> Result<(Vec<u32>, Vec<String>)> {
        let count = lists.iter().map(IdList::len).sum::<usize>();
        if count > MAX_IDS {
            return Err(Error::Data(too_many_ids()));
        }
        let integers = lists.iter().map(|list| match list {
            IdList::Integers(ids) => Some(&ids[..]),
            IdList::Texts(_) => None,
        });
        let Some(integers) = integers.collect::<Option<Vec<_>>>() else {
            let mut names = Vec::with_capacity(count);
            lists.iter().for_each(|list| list.for_each(|id| names.push(id.into())));
            return Ok(((0..count as u32).collect(), names));
        };
        let mut sorted: Vec<(u64, u32)> = integers.into_iter().flatten().copied().zip(0..).collect();
        sorted.sort_unstable_by_key(|(id, _)| *id);
        let mut indices = vec![0; count];
        sorted.iter().zip(0..).for_each(|((_, position), index)| indices[*position as usize] = index);
        Ok((indices, sorted.iter().map(|(id, _)| id.to_string()).collect()))
    }

    /// Calls `visit` with the text of each ID.
    pub(super) fn for_each(&self, mut visit: impl FnMut(&str)) {
        match self {
            IdList::Integers(ids) => ids.iter().for_each(|id| visit(&id.to_string())),
            IdList::Texts(ids) => ids.iter().for_each(|(_, id)| visit(id)),
        }
    }
}

impl Keys for IdList {
    fn len(&self) -> usize {
        match self {
            IdList::Integers(ids) => ids.len(),
            IdList::Texts(ids) => ids.len(),
        }
    }

    /// Hashes an integer ID by its value even if it is stored as text, so that all splits agree on its shard.
    fn hashes(&self) -> Vec<u64> {
        let hash_integer = |id: u64| XxHash3_64::oneshot(&id.to_le_bytes());
        let hash_text = |id: &[u8]| Ids::as_integer(id).map_or_else(|| XxHash3_64::oneshot(id), hash_integer);
        match self {
            IdList::Integers(ids) => ids.iter().copied().map(hash_integer).collect(),
            IdList::Texts(ids) => ids.iter().map(|(_, id)| hash_text(id.as_bytes())).collect(),
        }
    }

    fn partition(&self, lists: &[u32], count: usize) -> Vec<IdList> {
        match self {
            IdList::Integers(ids) => partition(ids.iter().copied(), lists.iter().copied(), count)
                .into_iter()
                .map(IdList::Integers)
                .collect(),
            IdList::Texts(ids) => ids.partition(lists, count).into_iter().map(IdList::Texts).collect(),
        }
    }
}

impl Indexer for Ids {
    type Keys = IdList;

    fn insert_all(&mut self, keys: IdList) -> Result<Vec<u32>> {
        let indices: ParseResult<Vec<u32>> = match keys {
            IdList::Integers(ids) if self.texts.is_none() => {
                ids.into_iter().map(|id| self.add_parsed(id)).collect()
            }
            IdList::Integers(ids) => ids.iter().map(|id| self.add(id.to_string().as_bytes())).collect(),
            IdList::Texts(ids) => ids.iter().map(|(_, id)| self.add(id.as_bytes())).collect(),
        };
        indices.map_err(Error::Data)
    }
}
