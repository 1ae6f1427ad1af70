//! A cache of the IDs that a reader has assigned to the values of a column.

use super::values::{Scalars, Values};
use crate::UNKNOWN;
use crate::dictionary::Dictionary;
use std::rc::Rc;

/// The number of integers that are cached. Each integer has one possible slot.
const INTEGER_SLOTS: usize = 1 << 12;

/// A cache of the IDs of dictionary entries and integers. It avoids hashing or formatting the value of every
/// row.
#[derive(Default)]
pub(crate) struct IdCache {
    dictionary: Option<Rc<Values>>,
    /// The ID of each entry of `dictionary`, or [`UNKNOWN`].
    entries: Vec<u32>,
    /// The number of entries that [`IdCache::look_up_entries`] has covered.
    looked_up: usize,
    integers: Vec<(i64, u32)>,
}

impl IdCache {
    /// Prepares for the rows of the next batch.
    pub(crate) fn start_batch(&mut self, column: &Scalars) {
        if column.is_dictionary
            && !self.dictionary.as_ref().is_some_and(|cached| Rc::ptr_eq(cached, &column.values))
        {
            (self.dictionary, self.entries) = (Some(column.values.clone()), vec![UNKNOWN; column.values.len]);
            self.looked_up = 0;
        }
    }

    /// Caches the IDs that the next dictionary entries of `column` have in column `index` of `known`. Returns false
    /// unless `column` has a dictionary of texts.
    ///
    /// It looks up one entry per row. That covers the batch if the entries are in order of first appearance, and bounds
    /// the cost if most are unused, as when pandas repeats all categories in each row group.
    pub(crate) fn look_up_entries(&mut self, column: &Scalars, known: &Dictionary, index: usize) -> bool {
        let Some(rows) = column.indices.as_ref().filter(|_| column.is_dictionary) else { return false };
        let next = self.looked_up..self.entries.len().min(self.looked_up + rows.len());
        let Some(texts) = column.values.stored_texts(next.clone()) else { return false };
        self.looked_up = next.end;
        known.get_all(index, texts.map(<[u8]>::trim_ascii), &mut self.entries[next]);
        true
    }

    /// Returns the ID of the value in `row`, or [`UNKNOWN`] if it is not cached.
    #[inline(always)]
    pub(crate) fn get(&self, column: &Scalars, row: usize) -> u32 {
        let id = match &column.indices {
            Some(indices) if column.is_dictionary => self.entries.get(indices[row] as usize).copied(),
            _ => column.get(row).integer().and_then(|integer| {
                self.integers
                    .get(integer as usize % INTEGER_SLOTS)
                    .filter(|slot| slot.0 == integer)
                    .map(|slot| slot.1)
            }),
        };
        id.unwrap_or(UNKNOWN)
    }

    /// Returns [`IdCache::get`] for each of the `rows` of a batch.
    pub(crate) fn get_all(&self, column: &Scalars, rows: usize) -> Vec<u32> {
        match &column.indices {
            Some(indices) if column.is_dictionary => {
                let entries = &self.entries[..];
                indices
                    .iter()
                    .map(move |index| entries.get(*index as usize).copied().unwrap_or(UNKNOWN))
                    .collect()
            }
            _ => (0..rows).map(|row| self.get(column, row)).collect(),
        }
    }

    /// Records the ID of the value in `row`, if that kind of value is cached.
    #[inline]
    pub(crate) fn insert(&mut self, column: &Scalars, row: usize, id: u32) {
        match &column.indices {
            Some(indices) if column.is_dictionary => {
                self.entries.get_mut(indices[row] as usize).into_iter().for_each(|entry| *entry = id);
            }
            _ => {
                let Some(integer) = column.get(row).integer() else { return };
                self.integers.resize(INTEGER_SLOTS, (0, UNKNOWN));
                self.integers[integer as usize % INTEGER_SLOTS] = (integer, id);
            }
        }
    }
}
