//! Indexing of user and item IDs.

use crate::UNKNOWN;
use crate::messages::excerpt;
use crate::parse::{Parsed, parse_integer};
use std::collections::HashMap;

/// The maximum number of users or items.
const MAX_IDS: usize = i32::MAX as usize;
/// Integer IDs below this limit are looked up in an array, and larger ones in a hash map.
const DENSE_LIMIT: u64 = 1 << 22;

/// A set of IDs, each with a provisional index in order of first appearance. No strings are stored as long as
/// all IDs are plain integers.
#[derive(Debug, Default)]
pub(super) struct Ids {
    small: Vec<u32>,
    large: HashMap<u64, u32>,
    integers: Vec<u64>,
    texts: Option<(HashMap<String, u32>, Vec<String>)>,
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
        match (&self.texts, Ids::as_integer(id)) {
            (None, Some(integer)) if integer < DENSE_LIMIT => {
                self.small.get(integer as usize).copied().filter(|found| *found != UNKNOWN)
            }
            (None, Some(integer)) => self.large.get(&integer).copied(),
            (None, None) => None,
            (Some((map, _)), _) => std::str::from_utf8(id).ok().and_then(|id| map.get(id)).copied(),
        }
    }

    #[inline(always)]
    pub(super) fn add(&mut self, id: &[u8]) -> Parsed<u32> {
        match self.get(id) {
            Some(found) => Ok(found),
            None => self.insert(id),
        }
    }

    #[cold]
    fn insert(&mut self, id: &[u8]) -> Parsed<u32> {
        let next = self.len() as u32;
        let text = std::str::from_utf8(id).map_err(|_| format!("ID {:?} is not UTF-8 text", excerpt(id)))?;
        if next as usize == MAX_IDS {
            return Err(format!("more than {MAX_IDS} distinct users or items"));
        }
        match Ids::as_integer(id) {
            Some(integer) if self.texts.is_none() => {
                self.integers.push(integer);
                if integer < DENSE_LIMIT {
                    let length = self.small.len().max(integer as usize + 1);
                    self.small.resize(length, UNKNOWN);
                    self.small[integer as usize] = next;
                } else {
                    self.large.insert(integer, next);
                }
            }
            _ => {
                let (map, list) = self.texts.get_or_insert_with(|| {
                    let list: Vec<String> = self.integers.iter().map(u64::to_string).collect();
                    (list.iter().cloned().zip(0..).collect(), list)
                });
                map.insert(text.into(), next);
                list.push(text.into());
            }
        }
        Ok(next)
    }

    fn len(&self) -> usize {
        self.texts.as_ref().map_or(self.integers.len(), |(_, list)| list.len())
    }

    /// Returns the final index for each provisional index, and the IDs in final order.
    pub(super) fn into_index(self) -> (Vec<u32>, Vec<String>) {
        let count = self.len() as u32;
        if let Some((_, list)) = self.texts {
            return ((0..count).collect(), list);
        }
        let mut order: Vec<u32> = (0..count).collect();
        order.sort_unstable_by_key(|at| self.integers[*at as usize]);
        let mut index = vec![0; count as usize];
        order.iter().zip(0..).for_each(|(at, position)| index[*at as usize] = position);
        (index, order.iter().map(|at| self.integers[*at as usize].to_string()).collect())
    }
}
