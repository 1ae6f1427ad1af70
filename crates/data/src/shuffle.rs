//! Deterministic shuffling of labeled training rows.

use super::block_store::BlockStore;
use super::disk_buckets::Buckets;
use super::scratch_file::Scratch;
use super::{Block, Contents, Data, DenseRows, SparseRows};
use bytemuck::cast_slice;
use dunlin_error::{Error, Result};
use dunlin_rng::stream;

/// Shuffles the rows of labeled data, keeping the number of rows in each block. The permutation depends only
/// on the number of rows. Other data are returned unchanged, because their rows have names or were already
/// shuffled as pairs.
pub fn shuffle_rows(data: Data) -> Data {
    let Data { shape, names, blocks } = data;
    let mut shuffled = Vec::with_capacity(blocks.len());
    for_each_shuffled(blocks, |block| shuffled.push(block));
    Data { shape, names, blocks: shuffled }
}

/// Calls `emit` with each block that [`shuffle_rows`] would return, so that only one new block is in memory
/// at a time.
pub fn for_each_shuffled(mut blocks: Vec<Block>, mut emit: impl FnMut(Block)) {
    let mut order: Vec<(usize, usize)> = Vec::with_capacity(blocks.last().map_or(0, |block| block.end_row));
    for (block_index, block) in blocks.iter().enumerate() {
        match block.contents {
            Contents::Sparse(_) | Contents::Dense(_) => {
                order.extend((0..block.rows()).map(|row| (block_index, row)))
            }
            Contents::Pairs(_) | Contents::Ratings(_) | Contents::Documents(_) => {
                return blocks.into_iter().for_each(emit);
            }
        }
    }
    stream(0, "mix", &[order.len() as u64]).shuffle(&mut order);
    if let [Block { contents: Contents::Dense(rows), .. }] = &mut blocks[..] {
        rows.permute(&order);
        return blocks.into_iter().for_each(emit);
    }
    let mut start = 0;
    for (id, end) in blocks.iter().map(|block| block.end_row).enumerate() {
        let contents = gather(&blocks, &order[start..end]);
        emit(Block { id: id as u32, first_row: start, end_row: end, contents });
        start = end;
    }
}

impl DenseRows {
    /// Permutes the rows in place. `order` lists the source of each row as (block index, row), where the
    /// block index is always 0. Moving rows is faster than faulting in fresh memory.
    fn permute(&mut self, order: &[(usize, usize)]) {
        let (width, mut saved_row) = (self.width, vec![0.0; self.width]);
        let mut is_done = vec![false; order.len()];
        for start in 0..order.len() {
            if is_done[start] {
                continue;
            }
            // Follow one cycle of the permutation, in which each position receives the row of the next.
            saved_row.copy_from_slice(&self.values[start * width..][..width]);
            let mut position = start;
            loop {
                is_done[position] = true;
                let source = order[position].1;
                if source == start {
                    break;
                }
                self.values.copy_within(source * width..(source + 1) * width, position * width);
                position = source;
            }
            self.values[position * width..][..width].copy_from_slice(&saved_row);
        }
        self.classes = order.iter().map(|(_, row)| self.classes[*row]).collect();
        for per_row in [&mut self.targets, &mut self.weights] {
            *per_row = order.iter().filter_map(|(_, row)| per_row.get(*row).copied()).collect();
        }
    }
}

/// Copies the rows given as (block, row), in that order.
pub(crate) fn gather(blocks: &[Block], rows: &[(usize, usize)]) -> Contents {
    let mut sparse = SparseRows { offsets: vec![0], ..SparseRows::default() };
    let mut dense = DenseRows::default();
    let entries = rows.iter().map(|(block_index, row)| match &blocks[*block_index].contents {
        Contents::Sparse(source) => (source.offsets[row + 1] - source.offsets[*row]) as usize,
        _ => 0,
    });
    let entries = entries.sum();
    sparse.columns.reserve_exact(entries);
    sparse.values.reserve_exact(entries);
    if let Some(Contents::Dense(source)) = rows.first().map(|(block_index, _)| &blocks[*block_index].contents)
    {
        dense.values.reserve_exact(rows.len() * source.width);
    }
    for (block_index, row) in rows.iter().copied() {
        match &blocks[block_index].contents {
            Contents::Sparse(source) => {
                let entries = source.offsets[row] as usize..source.offsets[row + 1] as usize;
                sparse.columns.extend_from_slice(&source.columns[entries.clone()]);
                sparse.values.extend_from_slice(&source.values[entries]);
                sparse.offsets.push(sparse.columns.len() as u32);
                sparse.classes.push(source.classes[row]);
                sparse.targets.extend(source.targets.get(row));
                sparse.weights.extend(source.weights.get(row));
            }
            Contents::Dense(source) => {
                dense.width = source.width;
                dense.values.extend_from_slice(&source.values[row * source.width..][..source.width]);
                dense.classes.push(source.classes[row]);
                dense.targets.extend(source.targets.get(row));
                dense.weights.extend(source.weights.get(row));
            }
            Contents::Pairs(_) | Contents::Ratings(_) | Contents::Documents(_) => {}
        }
    }
    if dense.classes.is_empty() { Contents::Sparse(sparse) } else { Contents::Dense(dense) }
}

/// Applies [`shuffle_rows`] to blocks on disk. It distributes the rows into one bucket per destination block,
/// then orders each bucket.
///
/// # Errors
/// Returns [`Error::Data`] for more than 2^32 rows, and [`Error::Io`] or [`Error::Damaged`] if a scratch file
/// fails.
pub fn shuffle_on_disk(metadata: Data, store: BlockStore, scratch: &Scratch) -> Result<(Data, BlockStore)> {
    let ends: Vec<usize> = metadata.blocks.iter().map(|block| block.end_row).collect();
    let is_dense = match metadata.blocks.first().map(|block| &block.contents) {
        Some(Contents::Sparse(_)) => false,
        Some(Contents::Dense(_)) => true,
        _ => return Ok((metadata, store)),
    };
    let destinations = destinations(metadata.shape.rows)?;
    let mut buckets = Buckets::new(scratch, ends.len())?;
    let (mut spare, mut record, mut width, mut has_targets_and_weights) = (None, Vec::new(), 0, [false; 2]);
    for block_index in 0..store.len() {
        let block = store.load(block_index, spare.take())?;
        for row in 0..block.rows() {
            let position = destinations[block.first_row + row] as usize;
            let bucket = ends.partition_point(|end| *end <= position);
            let start = if bucket == 0 { 0 } else { ends[bucket - 1] };
            record.clear();
            record.push((position - start) as u32);
            has_targets_and_weights = [
                has_targets_and_weights[0] || !block.targets().is_empty(),
                has_targets_and_weights[1] || !block.weights().is_empty(),
            ];
            let per_row = [block.targets(), block.weights()].map(|per_row| bits(per_row, row));
            match &block.contents {
                Contents::Sparse(rows) => {
                    let entries = rows.offsets[row] as usize..rows.offsets[row + 1] as usize;
                    record.extend([rows.classes[row], per_row[0], per_row[1], entries.len() as u32]);
                    record.extend_from_slice(&rows.columns[entries.clone()]);
                    record.extend_from_slice(cast_slice(&rows.values[entries]));
                }
                Contents::Dense(rows) => {
                    width = rows.width;
                    record.extend([rows.classes[row], per_row[0], per_row[1]]);
                    record.extend_from_slice(cast_slice(&rows.values[row * width..][..width]));
                }
                Contents::Pairs(_) | Contents::Ratings(_) | Contents::Documents(_) => {}
            }
            buckets.push(bucket, &record)?;
        }
        spare = Some(block.contents);
    }
    drop((store, spare, destinations));
    let (mut shuffled, mut records, mut first_row) = (BlockStore::new(scratch)?, Vec::new(), 0);
    for (bucket, end_row) in ends.into_iter().enumerate() {
        buckets.take(bucket, &mut records)?;
        let rows = end_row - first_row;
        let contents = match is_dense {
            true => dense_rows(&records, rows, width, has_targets_and_weights),
            false => sparse_rows(&records, rows, has_targets_and_weights),
        };
        shuffled.push(&Block { id: bucket as u32, first_row, end_row, contents })?;
        first_row = end_row;
    }
    let blocks = (0..shuffled.len()).map(|at| shuffled.stub(at).clone()).collect();
    Ok((Data { blocks, ..metadata }, shuffled))
}

/// Returns the bits of the target or weight of `row`, or 0 if the rows have none.
fn bits(per_row: &[f32], row: usize) -> u32 {
    per_row.get(row).map_or(0, |value| value.to_bits())
}

/// Returns the position of each of `rows` rows after shuffling.
fn destinations(rows: usize) -> Result<Vec<u32>> {
    let count = u32::try_from(rows).map_err(|_| {
        Error::Data(format!("cannot shuffle {rows} rows with --memory; the maximum is {}", u32::MAX))
    })?;
    let mut order: Vec<u32> = (0..count).collect();
    stream(0, "mix", &[rows as u64]).shuffle(&mut order);
    let mut destinations = vec![0; rows];
    order.iter().zip(0..).for_each(|(row, position)| destinations[*row as usize] = position);
    Ok(destinations)
}

/// Builds a block's sparse rows from records of: position, class, target, weight, number of entries, columns,
/// values.
fn sparse_rows(records: &[u32], rows: usize, [has_targets, has_weights]: [bool; 2]) -> Contents {
    let (mut starts, mut at) = (vec![0; rows], 0);
    while let Some([position, _, _, _, length]) = records.get(at..at + 5) {
        starts[*position as usize] = at;
        at += 5 + 2 * *length as usize;
    }
    let entries = (records.len() - 5 * rows) / 2;
    let mut sparse = SparseRows {
        offsets: Vec::with_capacity(rows + 1),
        columns: Vec::with_capacity(entries),
        values: Vec::with_capacity(entries),
        classes: Vec::with_capacity(rows),
        targets: Vec::with_capacity(if has_targets { rows } else { 0 }),
        weights: Vec::with_capacity(if has_weights { rows } else { 0 }),
    };
    sparse.offsets.push(0);
    for at in starts {
        let count = records[at + 4] as usize;
        let (columns, values) = records[at + 5..][..2 * count].split_at(count);
        sparse.columns.extend_from_slice(columns);
        sparse.values.extend_from_slice(cast_slice(values));
        sparse.offsets.push(sparse.columns.len() as u32);
        sparse.classes.push(records[at + 1]);
        if has_targets {
            sparse.targets.push(f32::from_bits(records[at + 2]));
        }
        if has_weights {
            sparse.weights.push(f32::from_bits(records[at + 3]));
        }
    }
    Contents::Sparse(sparse)
}

/// Builds a block's dense rows from records of: position, class, target, weight, `width` values.
fn dense_rows(records: &[u32], rows: usize, width: usize, has_targets_and_weights: [bool; 2]) -> Contents {
    let [targets, weights] =
        has_targets_and_weights.map(|is_present| vec![0.0; if is_present { rows } else { 0 }]);
    let (values, classes) = (vec![0.0; rows * width], vec![0; rows]);
    let mut dense = DenseRows { width, values, classes, targets, weights };
    for record in records.chunks_exact(width + 4) {
        let position = record[0] as usize;
        dense.classes[position] = record[1];
        for (per_row, bits) in [&mut dense.targets, &mut dense.weights].into_iter().zip(&record[2..]) {
            if let Some(value) = per_row.get_mut(position) {
                *value = f32::from_bits(*bits);
            }
        }
        dense.values[position * width..][..width].copy_from_slice(cast_slice(&record[4..]));
    }
    Contents::Dense(dense)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ReadOptions, read};

    /// Shuffling is deterministic and preserves every row with its class.
    #[test]
    fn shuffle_only_reorders_rows() {
        for source in ["sample:digits", "synth:softmax?n=300&columns=50&nonzeros=5&classes=4&seed=2"] {
            let before = read(source, &ReadOptions::default(), None).unwrap();
            let after = shuffle_rows(before.clone());
            assert_eq!(after, shuffle_rows(before.clone()));
            assert_eq!((&before.shape, before.blocks.len()), (&after.shape, after.blocks.len()));
            let rows = |data: &Data| {
                let row = |contents: &Contents, at: usize| match contents {
                    Contents::Sparse(rows) => {
                        let range = rows.offsets[at] as usize..rows.offsets[at + 1] as usize;
                        let bits: Vec<u32> = rows.values[range.clone()].iter().map(|v| v.to_bits()).collect();
                        (rows.classes[at], rows.columns[range].to_vec(), bits)
                    }
                    Contents::Dense(rows) => {
                        let values = &rows.values[at * rows.width..][..rows.width];
                        (rows.classes[at], Vec::new(), values.iter().map(|v| v.to_bits()).collect())
                    }
                    _ => unreachable!("labelled"),
                };
                let all =
                    data.blocks.iter().flat_map(|block| (0..block.rows()).map(|at| row(&block.contents, at)));
                all.collect::<Vec<_>>()
            };
            let (mut old, mut new) = (rows(&before), rows(&after));
            assert_ne!(old, new, "{source}: the order must change");
            old.sort();
            new.sort();
            assert_eq!(old, new, "{source}");
        }
    }
}
