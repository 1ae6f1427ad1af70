//! Compaction of large feature IDs, such as hashed words.
//!
//! If few of the large IDs occur, the unused ones are removed, because a model would otherwise store weights
//! for all of them. IDs below [`FIRST_REMAPPED_ID`] are their own column index. The larger IDs that occur
//! follow in ascending order.

/// The smallest feature ID that may be remapped.
pub(crate) const FIRST_REMAPPED_ID: u32 = 1 << 16;

/// IDs are remapped only if fewer than one in this many occur.
const MIN_SPARSITY: usize = 8;

/// The set of feature IDs from [`FIRST_REMAPPED_ID`] on that occur in the data, as a paged bitmap.
#[derive(Debug, Default)]
pub(crate) struct UsedIds(Vec<Option<Box<[u64; 1024]>>>);

impl UsedIds {
    pub(crate) fn insert(&mut self, column: u32) {
        let (page, bit) = ((column >> 16) as usize, column as usize % (1 << 16));
        if self.0.len() <= page {
            self.0.resize(page + 1, None);
        }
        self.0[page].get_or_insert_with(|| Box::new([0; 1024]))[bit / 64] |= 1 << (bit % 64);
    }

    /// Returns the IDs in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = u32> {
        let pages = self.0.iter().enumerate().filter_map(|(page, words)| Some((page, words.as_ref()?)));
        let words = pages.flat_map(|(page, words)| {
            words.iter().enumerate().map(move |(word, bits)| ((page << 16) + word * 64, *bits))
        });
        words.filter(|(_, bits)| *bits != 0).flat_map(|(first, bits)| {
            (0..64).filter(move |bit| bits >> bit & 1 == 1).map(move |bit| (first + bit) as u32)
        })
    }
}

/// Returns whether to remap the IDs from [`FIRST_REMAPPED_ID`] to `width`, given that `count` of them occur.
pub(crate) fn is_sparse(count: usize, width: usize) -> bool {
    MIN_SPARSITY * count < width.saturating_sub(FIRST_REMAPPED_ID as usize)
}

/// Returns the column index of a feature ID. `used_ids` holds the IDs from [`FIRST_REMAPPED_ID`] on that
/// occur. Returns `None` for a large ID that is not listed.
pub(crate) fn column_index(used_ids: &[u32], column: u32) -> Option<u32> {
    if column < FIRST_REMAPPED_ID {
        return Some(column);
    }
    used_ids.binary_search(&column).ok().map(|index| FIRST_REMAPPED_ID + index as u32)
}

/// Returns the feature ID of a column index. `used_ids` holds the IDs from [`FIRST_REMAPPED_ID`] on, and is
/// empty if IDs are not remapped.
pub(crate) fn feature_id(used_ids: &[u32], index: usize) -> usize {
    let position = index.checked_sub(FIRST_REMAPPED_ID as usize).and_then(|position| used_ids.get(position));
    position.map_or(index, |id| *id as usize)
}
