//! Bounds checks for blocks received from another rank, which run before any index is used.

use super::{Block, Contents, Shape, UNKNOWN};
use std::ops::Range;

impl Block {
    /// Validates a block of a dataset with this `shape`, or a column range of one ([`Block::cells`]). Its
    /// entries must lie in `columns`. Returns a description of the problem, or `None` if the block is valid.
    /// Test blocks may contain rows, columns and classes not seen in training.
    pub fn validation_error(&self, shape: &Shape, columns: &Range<usize>, is_test: bool) -> Option<String> {
        let is_known = |id: u32, range: &Range<usize>| {
            ((id as usize).wrapping_sub(range.start) < range.len()) | (is_test & (id == UNKNOWN))
        };
        // With 32-bit arithmetic and no early exit, the loop is vectorized.
        let [start, end] = [columns.start, columns.end].map(|bound| u32::try_from(bound).unwrap_or(u32::MAX));
        let are_valid_columns = |ids: &[u32]| {
            let is_invalid = |id: u32| {
                (id.wrapping_sub(start) >= end.saturating_sub(start)) & !(is_test & (id == UNKNOWN))
            };
            ids.iter().fold(0, |any, id| any | u32::from(is_invalid(*id))) == 0
        };
        let are_valid_classes =
            |ids: &[u32]| ids.iter().all(|id| is_known(*id, &(0..shape.classes.len().max(1))));
        let max_end_row = if is_test { usize::MAX } else { shape.rows };
        if self.first_row > self.end_row || self.end_row > max_end_row {
            return Some(format!("rows {} to {} of {}", self.first_row, self.end_row, shape.rows));
        }
        let rows = self.rows();
        let have_row_count = |targets: &[f32], weights: &[f32]| {
            [targets, weights].iter().all(|values| values.is_empty() || values.len() == rows)
        };
        let is_valid = match &self.contents {
            Contents::Ratings(ratings) => {
                let users = if is_test { 0..shape.rows } else { self.first_row..self.end_row };
                ratings.users.len() == ratings.ratings.len()
                    && ratings.items.len() == ratings.ratings.len()
                    && ratings.users.iter().all(|user| is_known(*user, &users))
                    && are_valid_columns(&ratings.items)
            }
            Contents::Documents(documents) => {
                are_valid_offsets(&documents.offsets, rows, documents.words.len())
                    && documents.counts.len() == documents.words.len()
                    && are_valid_columns(&documents.words)
            }
            Contents::Sparse(sparse) => {
                are_valid_offsets(&sparse.offsets, rows, sparse.columns.len())
                    && sparse.values.len() == sparse.columns.len()
                    && sparse.classes.len() == rows
                    && are_valid_columns(&sparse.columns)
                    && are_valid_classes(&sparse.classes)
                    && have_row_count(&sparse.targets, &sparse.weights)
            }
            Contents::Dense(dense) => {
                dense.width == shape.columns
                    && Some(dense.values.len()) == rows.checked_mul(dense.width)
                    && dense.classes.len() == rows
                    && are_valid_classes(&dense.classes)
                    && have_row_count(&dense.targets, &dense.weights)
            }
            Contents::Pairs(_) => false, // Pairs are never sent between ranks.
        };
        (!is_valid).then(|| format!("block {} with inconsistent lengths or indices", self.id))
    }
}

/// Returns whether `offsets` has `rows + 1` non-decreasing elements from 0 to `entries`.
fn are_valid_offsets(offsets: &[u32], rows: usize, entries: usize) -> bool {
    offsets.len() == rows.saturating_add(1)
        && offsets.first() == Some(&0)
        && offsets.last().is_some_and(|max_end_row| *max_end_row as usize == entries)
        && offsets.is_sorted()
}

#[cfg(test)]
mod tests {
    use crate::{Contents, ReadOptions, partition_columns, read};
    use dunlin_rng::stream;

    const SOURCES: [&str; 4] = [
        "sample:digits",
        "synth:softmax?n=300&columns=50&nonzeros=5&classes=4",
        "synth:mf?n=900&users=50&items=20",
        "synth:lda?docs=40&words=60&length=30",
    ];

    #[test]
    fn freshly_read_blocks_and_cells_are_valid() {
        for source in SOURCES {
            let data = read(source, &ReadOptions { blocks: 7, ..ReadOptions::default() }, None).unwrap();
            let (shape, all) = (&data.shape, 0..data.shape.columns);
            for block in &data.blocks {
                assert_eq!(block.validation_error(shape, &all, false), None, "{source}");
                if block.contents.is_dense() {
                    continue;
                }
                let ranges = partition_columns(data.blocks.iter(), shape.columns, 6);
                for (cell, range) in block.clone().cells(&ranges).unwrap().iter().zip(&ranges) {
                    assert_eq!(cell.validation_error(shape, range, false), None, "{source}");
                    let has_entries = cell.entries() > 0;
                    assert_eq!(
                        cell.validation_error(shape, &(range.end..range.end + 1), false).is_some(),
                        has_entries
                    );
                }
            }
        }
    }

    #[test]
    fn corrupted_blocks_are_detected() {
        for (index, source) in SOURCES.into_iter().enumerate() {
            let data = read(source, &ReadOptions { blocks: 7, ..ReadOptions::default() }, None).unwrap();
            for seed in 0..200 {
                let mut rng = stream(seed, "sound", &[index as u64]);
                let mut block = data.blocks[rng.below(7)].clone();
                let out_of_range = 70 + rng.below(1 << 20) as u32;
                match &mut block.contents {
                    Contents::Sparse(rows) => match rng.below(4) {
                        0 => *rows.columns.last_mut().unwrap() = out_of_range,
                        1 => *rows.offsets.last_mut().unwrap() = out_of_range + 1000,
                        2 => drop(rows.values.pop()),
                        _ => rows.classes[0] = out_of_range,
                    },
                    Contents::Dense(rows) => match rng.below(3) {
                        0 => rows.width += 1,
                        1 => drop(rows.values.pop()),
                        _ => rows.classes[0] = out_of_range,
                    },
                    Contents::Ratings(ratings) => match rng.below(3) {
                        0 => ratings.users[0] = out_of_range,
                        1 => ratings.items[0] = out_of_range,
                        _ => drop(ratings.ratings.pop()),
                    },
                    Contents::Documents(documents) => match rng.below(3) {
                        0 => documents.words[0] = out_of_range,
                        1 => documents.offsets[0] = 1,
                        _ => drop(documents.counts.pop()),
                    },
                    Contents::Pairs(_) => unreachable!("these sources have no pairs"),
                }
                let error = block.validation_error(&data.shape, &(0..data.shape.columns), false);
                assert!(error.is_some(), "{source}, seed {seed}");
            }
        }
    }
}
