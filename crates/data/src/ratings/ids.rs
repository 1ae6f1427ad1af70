//! Indexing of user and item IDs.

use crate::UNKNOWN;
use crate::collective::Indexer;
use crate::dictionary::{Dictionary, Entries};
use crate::messages::excerpt;
use crate::parse::{Parsed, parse_integer};
use dunlin_error::{Error, Result};
use foldhash::HashMap;
use serde::{Deserialize, Serialize};

/// The maximum number of users or items.
const MAX_IDS: usize = i32::MAX as usize;
/// Integer IDs below this limit are looked up in an array, and larger ones in a hash map.
const DENSE_LIMIT: u64 = 1 << 22;

/// IDs from this value on have too many digits for [`parse_integer`], and are stored as text.
const INTEGER_LIMIT: u64 = 10u64.pow(18);

/// A set of IDs, each with a provisional index in order of first appearance. No strings are stored as long as
/// all IDs are plain integers.
#[derive(Debug, Default)]
pub(super) struct Ids {
    small: Vec<u32>,
    large: HashMap<u64, u32>,
    integers: Vec<u64>,
    texts: Option<Dictionary>,
}

/// The IDs of an [`Ids`] in provisional order.
#[derive(Serialize, Deserialize)]
pub(super) enum Keys {
    Integers(Vec<u64>),
    Texts(Entries),
}

impl Ids {
    pub(super) fn from_names(names: &[String]) -> Ids {
        let mut ids = Ids::default();
        for name in names {
            // This cannot fail: the names are valid UTF-8, and their count was checked when they were first
            // added.
            let _ = ids.add(name.as_bytes());
        }
        ids
    }

    /// Parses `id` as an integer if it consists of digits without leading zeros.
    #[inline(always)]
    fn as_integer(id: &[u8]) -> Option<u64> {
        parse_integer(id).filter(|_| id[0] != b'0' || id.len() == 1)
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
            true => self.small.get(integer as usize).copied().filter(|found| *found != UNKNOWN),
            false => self.large.get(&integer).copied(),
        }
    }

    #[inline(always)]
    pub(super) fn add(&mut self, id: &[u8]) -> Parsed<u32> {
        match self.get(id) {
            Some(found) => Ok(found),
            None => self.insert(id),
        }
    }

    /// Works like [`Ids::add`] with the digits of `id`, or returns `None` if they would be stored as text.
    #[inline(always)]
    pub(super) fn add_integer(&mut self, id: i64) -> Option<Parsed<u32>> {
        let id = u64::try_from(id).ok().filter(|id| *id < INTEGER_LIMIT && self.texts.is_none())?;
        Some(self.get_integer(id).map_or_else(|| self.insert_integer(id), Ok))
    }

    #[cold]
    fn insert(&mut self, id: &[u8]) -> Parsed<u32> {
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

    fn insert_integer(&mut self, integer: u64) -> Parsed<u32> {
        let next = self.next_index()?;
        self.integers.push(integer);
        if integer < DENSE_LIMIT {
            let length = self.small.len().max(integer as usize + 1);
            self.small.resize(length, UNKNOWN);
            self.small[integer as usize] = next;
        } else {
            self.large.insert(integer, next);
        }
        Ok(next)
    }

    fn len(&self) -> usize {
        self.texts.as_ref().map_or(self.integers.len(), Dictionary::len)
    }

    fn next_index(&self) -> Parsed<u32> {
        match self.len() {
            MAX_IDS => Err(format!("more than {MAX_IDS} distinct users or items")),
            next => Ok(next as u32),
        }
    }

    /// Returns the final index for each provisional index, and the IDs in final order.
    pub(super) fn into_index(self) -> (Vec<u32>, Vec<String>) {
        let count = self.len() as u32;
        if let Some(texts) = self.texts {
            return ((0..count).collect(), texts.entries().iter().map(|(_, id)| id.into()).collect());
        }
        let mut order: Vec<u32> = (0..count).collect();
        order.sort_unstable_by_key(|at| self.integers[*at as usize]);
        let mut index = vec![0; count as usize];
        order.iter().zip(0..).for_each(|(at, position)| index[*at as usize] = position);
        (index, order.iter().map(|at| self.integers[*at as usize].to_string()).collect())
    }
}

impl Indexer for Ids {
    type Keys = Keys;

    fn into_keys(self) -> Keys {
        self.texts.map_or(Keys::Integers(self.integers), |texts| Keys::Texts(texts.into_entries()))
    }

    fn absorb(&mut self, keys: Keys) -> Result<Vec<u32>> {
        let indices: Parsed<Vec<u32>> = match keys {
            Keys::Integers(ids) if self.texts.is_none() => ids
                .into_iter()
                .map(|id| self.get_integer(id).map_or_else(|| self.insert_integer(id), Ok))
                .collect(),
            Keys::Integers(ids) => ids.iter().map(|id| self.add(id.to_string().as_bytes())).collect(),
            Keys::Texts(ids) => ids.iter().map(|(_, id)| self.add(id.as_bytes())).collect(),
        };
        indices.map_err(Error::Data)
    }
}
