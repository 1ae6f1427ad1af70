//! Ids of users and items.

use crate::data::UNKNOWN;
use crate::data::parse::{Parsed, show, whole};
use std::collections::HashMap;

/// The most users or items.
const MOST_IDS: usize = i32::MAX as usize;
/// Whole ids below this are looked up in a list, the others in a map.
const SMALL: u64 = 1 << 22;

/// Ids as texts, numbered by first appearance. As long as all are plain whole numbers no text is kept.
#[derive(Debug, Default)]
pub(super) struct Ids {
    small: Vec<u32>,
    large: HashMap<u64, u32>,
    wholes: Vec<u64>,
    texts: Option<(HashMap<String, u32>, Vec<String>)>,
}

impl Ids {
    pub(super) fn of(names: &[String]) -> Ids {
        let mut ids = Ids::default();
        for name in names {
            // Cannot fail: names are text, and no more than could be added before.
            let _ = ids.add(name.as_bytes());
        }
        ids
    }

    /// The number as which `id` is kept: digits without leading zeros.
    #[inline(always)]
    fn plain(id: &[u8]) -> Option<u64> {
        whole(id).filter(|_| id[0] != b'0' || id.len() == 1)
    }

    #[inline(always)]
    pub(super) fn get(&self, id: &[u8]) -> Option<u32> {
        match (&self.texts, Ids::plain(id)) {
            (None, Some(whole)) if whole < SMALL => {
                self.small.get(whole as usize).copied().filter(|found| *found != UNKNOWN)
            }
            (None, Some(whole)) => self.large.get(&whole).copied(),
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
        let text = std::str::from_utf8(id).map_err(|_| format!("id {:?} is not UTF-8 text", show(id)))?;
        if next as usize == MOST_IDS {
            return Err(format!("more than {MOST_IDS} different users or items"));
        }
        match Ids::plain(id) {
            Some(whole) if self.texts.is_none() => {
                self.wholes.push(whole);
                if whole < SMALL {
                    let length = self.small.len().max(whole as usize + 1);
                    self.small.resize(length, UNKNOWN);
                    self.small[whole as usize] = next;
                } else {
                    self.large.insert(whole, next);
                }
            }
            _ => {
                let (map, list) = self.texts.get_or_insert_with(|| {
                    let list: Vec<String> = self.wholes.iter().map(u64::to_string).collect();
                    (list.iter().cloned().zip(0..).collect(), list)
                });
                map.insert(text.into(), next);
                list.push(text.into());
            }
        }
        Ok(next)
    }

    fn len(&self) -> usize {
        self.texts.as_ref().map_or(self.wholes.len(), |(_, list)| list.len())
    }

    /// Final index of each id by number, and the names by final index.
    pub(super) fn settle(self) -> (Vec<u32>, Vec<String>) {
        let count = self.len() as u32;
        if let Some((_, list)) = self.texts {
            return ((0..count).collect(), list);
        }
        let mut order: Vec<u32> = (0..count).collect();
        order.sort_unstable_by_key(|at| self.wholes[*at as usize]);
        let mut index = vec![0; count as usize];
        order.iter().zip(0..).for_each(|(at, position)| index[*at as usize] = position);
        (index, order.iter().map(|at| self.wholes[*at as usize].to_string()).collect())
    }
}
