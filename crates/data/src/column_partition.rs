//! Column partitioning of blocks, for strategies in which a worker holds only some rows of a parameter table
//! at a time. A *cell* is the part of a block that lies in one range of columns.

use super::{Block, Contents, DenseRows, Documents, Ratings, SparseRows};
use dunlin_error::{Error, Result};
use std::ops::Range;

/// Partitions `columns` columns into `count` contiguous ranges with about the same number of entries. A range
/// may be empty. `blocks` must be all blocks of the dataset, so that every rank computes the same ranges.
pub fn partition_columns<'a>(
    blocks: impl Iterator<Item = &'a Block>,
    columns: usize,
    count: usize,
) -> Vec<Range<usize>> {
    let mut counts = ColumnCounts::new(columns);
    blocks.for_each(|block| counts.add(block));
    counts.partition(count)
}

/// The number of entries in each column: an incremental form of [`partition_columns`].
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct ColumnCounts {
    entries: Vec<u64>,
}

impl ColumnCounts {
    /// Creates zero counts for `columns` columns.
    pub fn new(columns: usize) -> ColumnCounts {
        ColumnCounts { entries: vec![0; columns] }
    }

    /// Counts the entries of a block.
    pub fn add(&mut self, block: &Block) {
        let ids = match &block.contents {
            Contents::Ratings(ratings) => &ratings.items,
            Contents::Documents(documents) => &documents.words,
            Contents::Sparse(rows) => &rows.columns,
            Contents::Dense(_) | Contents::Pairs(_) => return,
        };
        for id in ids {
            if let Some(entries) = self.entries.get_mut(*id as usize) {
                *entries += 1;
            }
        }
    }

    /// Adds the counts of other blocks of the same dataset.
    pub fn merge(&mut self, other: ColumnCounts) {
        self.entries.iter_mut().zip(other.entries).for_each(|(entries, others)| *entries += others);
    }

    /// Returns the count of each column.
    pub fn as_slice(&self) -> &[u64] {
        &self.entries
    }

    /// Partitions the columns into `count` ranges, as [`partition_columns`] does.
    pub fn partition(&self, count: usize) -> Vec<Range<usize>> {
        // An empty column has a small weight too, because its table row must still be stored and sent.
        let weight = |entries: &u64| 8 * entries + 1;
        let (entries, columns) = (&self.entries, self.entries.len());
        let total: u64 = entries.iter().map(weight).sum();
        let (mut ranges, mut start, mut cumulative) = (Vec::with_capacity(count), 0, 0);
        for part in 1..=count as u64 {
            let mut end = start;
            while end < columns && (cumulative < total * part / count as u64 || part == count as u64) {
                cumulative += weight(&entries[end]);
                end += 1;
            }
            ranges.push(start..end);
            start = end;
        }
        ranges
    }
}

/// Extracts the columns in `range` from consecutive `blocks` into a single block with the given `id`. Its
/// columns are numbered from the start of the range.
///
/// # Errors
/// Returns [`Error::Usage`] if a block has no feature rows, or if dense and sparse blocks are mixed.
pub fn extract_columns(blocks: &[&Block], range: Range<usize>, id: u32) -> Result<Block> {
    let first_row = blocks.first().map_or(0, |block| block.first_row);
    let end_row = blocks.last().map_or(0, |block| block.end_row);
    let is_dense = blocks.first().is_some_and(|block| block.contents.is_dense());
    let mut dense = DenseRows { width: range.len(), ..DenseRows::default() };
    let mut sparse = SparseRows { offsets: vec![0], ..SparseRows::default() };
    for block in blocks {
        match &block.contents {
            Contents::Dense(rows) if is_dense && range.end <= rows.width => {
                rows.values.chunks_exact(rows.width).for_each(|row| dense.values.extend(&row[range.clone()]));
                dense.classes.extend(&rows.classes);
                dense.targets.extend(&rows.targets);
                dense.weights.extend(&rows.weights);
            }
            Contents::Sparse(rows) if !is_dense => {
                for bounds in rows.offsets.windows(2) {
                    let columns = &rows.columns[bounds[0] as usize..bounds[1] as usize];
                    let start = columns.partition_point(|column| (*column as usize) < range.start);
                    let end = columns.partition_point(|column| (*column as usize) < range.end);
                    sparse
                        .columns
                        .extend(columns[start..end].iter().map(|column| column - range.start as u32));
                    sparse.values.extend(&rows.values[bounds[0] as usize..][start..end]);
                    sparse.offsets.push(sparse.columns.len() as u32);
                }
                sparse.classes.extend(&rows.classes);
                sparse.targets.extend(&rows.targets);
                sparse.weights.extend(&rows.weights);
            }
            _ => {
                let (id, end) = (block.id, range.end);
                let text = format!(
                    "cannot partition block {id} by column: expected feature rows with at least {end} \
                     columns"
                );
                return Err(Error::Usage(text));
            }
        }
    }
    let contents = if is_dense { Contents::Dense(dense) } else { Contents::Sparse(sparse) };
    Ok(Block { id, first_row, end_row, contents })
}

impl Block {
    /// Splits the block into one cell for each of `ranges`, which must ascend and cover all columns. Every
    /// cell keeps all rows of the block.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] for dense rows and for pairs.
    pub fn cells(self, ranges: &[Range<usize>]) -> Result<Vec<Block>> {
        let Block { id, first_row, end_row, contents } = self;
        let per_range: Vec<Contents> = match contents {
            Contents::Ratings(ratings) => {
                // The cells are kept for the whole run, so they get their exact sizes.
                let indices = cell_indices(ranges, &ratings.items);
                let mut sizes = vec![0; ranges.len().max(1)];
                indices.iter().for_each(|index| sizes[*index as usize] += 1);
                let empty = |size: &usize| Ratings {
                    users: Vec::with_capacity(*size),
                    items: Vec::with_capacity(*size),
                    ratings: Vec::with_capacity(*size),
                };
                let mut cells: Vec<Ratings> = sizes[..ranges.len()].iter().map(empty).collect();
                let entries = ratings.users.iter().zip(&ratings.items).zip(&ratings.ratings);
                for (((user, item), rating), index) in entries.zip(indices) {
                    if let Some(cell) = cells.get_mut(index as usize) {
                        cell.users.push(*user);
                        cell.items.push(*item);
                        cell.ratings.push(*rating);
                    }
                }
                cells.into_iter().map(Contents::Ratings).collect()
            }
            Contents::Documents(documents) => {
                let mut cells = vec![Documents { offsets: vec![0], ..Documents::default() }; ranges.len()];
                let indices = cell_indices(ranges, &documents.words);
                for bounds in documents.offsets.windows(2) {
                    distribute(&mut cells, bounds, &indices, |cell, index| {
                        cell.words.push(documents.words[index]);
                        cell.counts.push(documents.counts[index]);
                    });
                    cells.iter_mut().for_each(|cell| cell.offsets.push(cell.words.len() as u32));
                }
                cells.into_iter().map(Contents::Documents).collect()
            }
            Contents::Sparse(rows) => {
                let empty = SparseRows {
                    offsets: vec![0],
                    classes: rows.classes.clone(),
                    targets: rows.targets.clone(),
                    weights: rows.weights.clone(),
                    ..SparseRows::default()
                };
                let mut cells = vec![empty; ranges.len()];
                let indices = cell_indices(ranges, &rows.columns);
                for bounds in rows.offsets.windows(2) {
                    distribute(&mut cells, bounds, &indices, |cell, index| {
                        cell.columns.push(rows.columns[index]);
                        cell.values.push(rows.values[index]);
                    });
                    cells.iter_mut().for_each(|cell| cell.offsets.push(cell.columns.len() as u32));
                }
                cells.into_iter().map(Contents::Sparse).collect()
            }
            Contents::Dense(_) | Contents::Pairs(_) => {
                return Err(Error::Usage(
                    "--strategy rotation partitions the data by column, which is not supported for \
                     dense rows or pairs"
                        .into(),
                ));
            }
        };
        Ok(per_range.into_iter().map(|contents| Block { id, first_row, end_row, contents }).collect())
    }
}

/// Returns the index of the range that contains `column`. Unknown columns in test data map to the last range.
fn cell_index(ranges: &[Range<usize>], column: u32) -> usize {
    let cell = ranges.partition_point(|range| range.end <= column as usize);
    cell.min(ranges.len().saturating_sub(1))
}

/// Returns the [`cell_index`] of each of the `columns`, from a lookup table if there are enough of them.
fn cell_indices(ranges: &[Range<usize>], columns: &[u32]) -> Vec<u32> {
    let mut table = Vec::new();
    if ranges.last().is_some_and(|last| last.end <= columns.len()) {
        ranges.iter().zip(0..).for_each(|(range, index)| table.resize(range.end, index));
    }
    let index = |column: &u32| {
        table.get(*column as usize).copied().unwrap_or_else(|| cell_index(ranges, *column) as u32)
    };
    columns.iter().map(index).collect()
}

/// Calls `append` for each entry from `bounds[0]` to `bounds[1]`, with its cell according to `cell_indices`.
fn distribute<C>(
    cells: &mut [C],
    bounds: &[u32],
    cell_indices: &[u32],
    mut append: impl FnMut(&mut C, usize),
) {
    let entries = bounds[0] as usize..bounds[1] as usize;
    for (index, cell) in entries.clone().zip(&cell_indices[entries]) {
        if let Some(cell) = cells.get_mut(*cell as usize) {
            append(cell, index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extract_columns_takes_a_range_from_all_blocks() {
        let values = [[1.0f32, 2.0, 0.0, 3.0], [0.0, 4.0, 5.0, 0.0], [6.0, 0.0, 0.0, 7.0]];
        let block = |id: u32, rows: Range<usize>, is_dense: bool| {
            let (mut dense, mut sparse) = (
                DenseRows { width: 4, ..DenseRows::default() },
                SparseRows { offsets: vec![0], ..SparseRows::default() },
            );
            for row in rows.clone() {
                dense.values.extend(values[row]);
                for (column, value) in values[row].iter().enumerate().filter(|(_, value)| **value != 0.0) {
                    sparse.columns.push(column as u32);
                    sparse.values.push(*value);
                }
                sparse.offsets.push(sparse.columns.len() as u32);
                dense.targets.push(row as f32);
                sparse.targets.push(row as f32);
            }
            let contents = if is_dense { Contents::Dense(dense) } else { Contents::Sparse(sparse) };
            Block { id, first_row: rows.start, end_row: rows.end, contents }
        };
        for is_dense in [true, false] {
            let blocks = [block(0, 0..2, is_dense), block(1, 2..3, is_dense)];
            let joined = extract_columns(&blocks.iter().collect::<Vec<_>>(), 1..3, 7).expect("rows");
            assert_eq!((joined.id, joined.first_row, joined.end_row), (7, 0, 3));
            match joined.contents {
                Contents::Dense(rows) => {
                    assert_eq!((rows.width, rows.values), (2, vec![2.0, 0.0, 4.0, 5.0, 0.0, 0.0]));
                    assert_eq!(rows.targets, [0.0, 1.0, 2.0]);
                }
                Contents::Sparse(rows) => {
                    assert_eq!((rows.offsets, rows.columns), (vec![0, 1, 3, 3], vec![0, 0, 1]));
                    assert_eq!((rows.values, rows.targets), (vec![2.0, 4.0, 5.0], vec![0.0, 1.0, 2.0]));
                }
                _ => panic!("expected feature rows"),
            }
        }
        let mixed = [block(0, 0..2, true), block(1, 2..3, false)];
        assert!(extract_columns(&mixed.iter().collect::<Vec<_>>(), 0..2, 0).is_err());
    }
}
