//! Compaction of large feature IDs, such as hashed words.
//!
//! If few of the large IDs occur, the unused ones are removed, because a model would otherwise store weights
//! for all of them. IDs below [`FIRST_REMAPPED`] are their own column index. The larger IDs that occur follow
//! in ascending order.

/// The smallest feature ID that may be remapped.
pub(crate) const FIRST_REMAPPED: u32 = 1 << 16;

/// IDs are remapped only if fewer than one in this many occur.
const MIN_SPARSITY: usize = 8;

/// The set of feature IDs from [`FIRST_REMAPPED`] on that occur in the data, as a paged bitmap.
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

/// Returns whether to remap the IDs from [`FIRST_REMAPPED`] to `width`, given that `count` of them occur.
pub(crate) fn is_sparse(count: usize, width: usize) -> bool {
    MIN_SPARSITY * count < width.saturating_sub(FIRST_REMAPPED as usize)
}

/// Returns the column index of a feature ID. `used_ids` holds the IDs from [`FIRST_REMAPPED`] on that occur.
/// Returns `None` for a large ID that is not listed.
pub(crate) fn column_index(used_ids: &[u32], column: u32) -> Option<u32> {
    if column < FIRST_REMAPPED {
        return Some(column);
    }
    used_ids.binary_search(&column).ok().map(|at| FIRST_REMAPPED + at as u32)
}

/// Returns the feature ID of a column index. `used_ids` holds the IDs from [`FIRST_REMAPPED`] on, and is
/// empty if IDs are not remapped.
pub(crate) fn feature_id(used_ids: &[u32], index: usize) -> usize {
    let at = index.checked_sub(FIRST_REMAPPED as usize).and_then(|at| used_ids.get(at));
    at.map_or(index, |id| *id as usize)
}
