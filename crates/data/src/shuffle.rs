//! Deterministic shuffling of labeled training rows.

use super::block_store::BlockStore;
use super::collective::{Exchange, Group, malformed_message};
use super::dictionary::{PREFETCH_DISTANCE, with_upcoming};
use super::part::Part;
use super::scratch_file::Scratch;
use super::{Block, Contents, Data, DenseRows, SparseRows};
use bytemuck::cast_slice;
use dunlin_error::{Error, Result};
use dunlin_os::memory::{prefetch_slice, vec_to_fill};
use dunlin_rng::stream;
use serde::{Deserialize, Serialize};
use std::ops::Range;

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
            let mut upcoming = (0..PREFETCH_DISTANCE).fold(start, |row, _| order[row].1);
            loop {
                upcoming = order[upcoming].1;
                prefetch_row(cast_slice(&self.values[upcoming * width..][..width]));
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
    (sparse.columns, sparse.values) = (vec_to_fill(entries), vec_to_fill(entries));
    if let Some(Contents::Dense(source)) = rows.first().map(|(block_index, _)| &blocks[*block_index].contents)
    {
        dense.values = vec_to_fill(rows.len() * source.width);
    }
    for ((block_index, row), upcoming) in with_upcoming(rows.iter().copied()) {
        if let Some((block_index, row)) = upcoming {
            let (columns, values) = row_entries(&blocks[block_index].contents, row);
            prefetch_row(columns);
            prefetch_row(cast_slice(values));
        }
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

/// Applies [`shuffle_rows`] to blocks on disk.
///
/// # Errors
/// Returns [`Error::Data`] for more than 2^32 rows, and [`Error::Io`] or [`Error::Damaged`] if a scratch file
/// fails.
pub fn shuffle_on_disk(metadata: Data, store: BlockStore, scratch: &Scratch) -> Result<(Data, BlockStore)> {
    shuffle(Part { data: metadata, store: Some(store) }, Some(scratch), Group::single())?.into_stored()
}

/// Applies [`shuffle_rows`] to blocks that are on disk or on several ranks. Each row is sent to the bucket of its
/// new block, and each bucket is then put in order. All ranks must call this.
pub(crate) fn shuffle(mut part: Part, scratch: Option<&Scratch>, group: Group) -> Result<Part> {
    let stubs = part.stubs();
    if !matches!(stubs.first().map(|block| &block.contents), Some(Contents::Sparse(_) | Contents::Dense(_))) {
        return Ok(part);
    }
    if part.store.is_none() && group.size() == 1 {
        return Ok(Part { data: shuffle_rows(part.data), store: None });
    }
    let (shape, local) = (part.data.shape.clone(), group.local_blocks(stubs.len()));
    let first_row = |index: usize| stubs.get(index).map_or(shape.rows, |block| block.first_row);
    let local_rows = first_row(local.start)..first_row(local.end);
    let mut destinations = destinations(shape.rows, local_rows)?.into_iter();
    let ends: Vec<u32> = stubs.iter().map(|block| block.end_row as u32).collect();
    let mut exchange = Exchange::new(group, group.block_owners(stubs.len()), scratch)?;
    let (mut fields, mut reusable) = (OptionalFields::default(), None);
    for index in local {
        let block = part.take_block(index)?;
        fields = fields.or((!block.targets().is_empty(), !block.weights().is_empty()));
        for (row, position) in (0..block.rows()).zip(&mut destinations) {
            let bucket = ends.partition_point(|end| *end <= position);
            let (columns, values) = row_entries(&block.contents, row);
            // A sparse row ends with its one-hot features, so trailing values of 1.0 are omitted. The
            // receiver restores them from the number of columns.
            let ones = values.iter().rev().take(columns.len()).take_while(|value| **value == 1.0).count();
            let values = &values[..values.len() - ones];
            let bits = |per_row: &[f32]| per_row.get(row).map_or(0, |value| value.to_bits());
            let header = [
                position,
                block.classes()[row],
                bits(block.targets()),
                bits(block.weights()),
                columns.len() as u32,
                values.len() as u32,
            ];
            exchange.push(bucket, [&header, columns, cast_slice(values)])?;
        }
        reusable = Some(block.contents);
    }
    let names = part.data.names;
    drop((part.store, destinations));
    let mut buckets = exchange.finish()?;
    let fields =
        group.all_reduce(fields, |all, other| *all = all.or((other.has_targets, other.has_weights)))?;
    let local = group.local_blocks(stubs.len());
    Part::build((shape, names), scratch, |store| {
        let build = |(index, stub): (usize, Block)| match local.contains(&index) {
            true => {
                let block = from_records(stub, &buckets.take(index)?, fields, reusable.take());
                store(block.ok_or_else(malformed_message)?)
            }
            false => store(stub),
        };
        stubs.into_iter().enumerate().map(build).collect()
    })
}

/// The length of the header of a row's record: its new position, class, target, weight, and numbers of columns and of
/// values. The columns and the values follow.
const HEADER_LEN: usize = 6;

/// The per-row fields that a dataset may lack.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct OptionalFields {
    has_targets: bool,
    has_weights: bool,
}

impl OptionalFields {
    fn or(self, (has_targets, has_weights): (bool, bool)) -> OptionalFields {
        OptionalFields {
            has_targets: self.has_targets || has_targets,
            has_weights: self.has_weights || has_weights,
        }
    }
}

/// Returns the columns and the values of a row. A dense row has no columns.
#[inline(always)]
fn row_entries(contents: &Contents, row: usize) -> (&[u32], &[f32]) {
    match contents {
        Contents::Sparse(rows) => {
            let entries = rows.offsets[row] as usize..rows.offsets[row + 1] as usize;
            (&rows.columns[entries.clone()], &rows.values[entries])
        }
        Contents::Dense(rows) => (&[], &rows.values[row * rows.width..][..rows.width]),
        Contents::Pairs(_) | Contents::Ratings(_) | Contents::Documents(_) => (&[], &[]),
    }
}

/// Starts to load the first cache lines of a row. The hardware prefetcher continues from there.
#[inline(always)]
fn prefetch_row(values: &[u32]) {
    const MAX_VALUES: usize = 64;
    prefetch_slice(&values[..values.len().min(MAX_VALUES)]);
}

/// Returns the position after shuffling of each of the `local` rows, out of `rows` in total.
///
/// It repeats the swaps of [`Stream::shuffle`](dunlin_rng::Stream::shuffle), but follows only the local rows, so each
/// row of another rank costs one bit.
fn destinations(rows: usize, local: Range<usize>) -> Result<Vec<u32>> {
    let count = u32::try_from(rows)
        .map_err(|_| Error::Data(format!("cannot shuffle {rows} rows; the maximum is {}", u32::MAX)))?;
    let (mut rng, mut unplaced) = (stream(0, "mix", &[rows as u64]), TrackedRows::new(rows, local.clone()));
    let mut destinations = vec![0; local.len()];
    for last in (1..count).rev() {
        let chosen = rng.below(last as usize + 1) as u32;
        if let Some(row) = unplaced.remove(chosen) {
            destinations[row as usize - local.start] = last;
        }
        if let Some(row) = unplaced.remove(last) {
            unplaced.insert(chosen, row);
        }
    }
    Ok(destinations)
}

/// The positions of some rows during a shuffle.
struct TrackedRows {
    /// One bit per position, which is set if a tracked row is there.
    is_occupied: Vec<u64>,
    /// The rows that have left their original position, by their current one.
    moved: foldhash::HashMap<u32, u32>,
}

impl TrackedRows {
    fn new(rows: usize, tracked: Range<usize>) -> TrackedRows {
        let mut is_occupied = vec![0; rows.div_ceil(64)];
        tracked.for_each(|row| is_occupied[row / 64] |= 1 << (row % 64));
        TrackedRows { is_occupied, moved: Default::default() }
    }

    /// Removes and returns the tracked row at `position`, if there is one.
    #[inline(always)]
    fn remove(&mut self, position: u32) -> Option<u32> {
        let (word, bit) = (&mut self.is_occupied[position as usize / 64], 1 << (position % 64));
        (*word & bit != 0).then(|| {
            *word ^= bit;
            self.moved.remove(&position).unwrap_or(position)
        })
    }

    fn insert(&mut self, position: u32, row: u32) {
        self.is_occupied[position as usize / 64] |= 1 << (position % 64);
        self.moved.insert(position, row);
    }
}

/// Fills `stub` with the rows whose records are in `chunks`, reusing the memory of `reusable`. Returns `None`
/// unless there is exactly one record for each row.
fn from_records(
    stub: Block,
    chunks: &[Vec<u32>],
    fields: OptionalFields,
    reusable: Option<Contents>,
) -> Option<Block> {
    let (mut ordered, mut column_count, mut value_count) = (vec![None; stub.rows()], 0, 0);
    for mut records in chunks.iter().map(Vec::as_slice) {
        while let Some([position, .., columns, values]) = records.first_chunk::<HEADER_LEN>() {
            let (columns, values) = (*columns as usize, *values as usize);
            let slot = ordered.get_mut((*position as usize).checked_sub(stub.first_row)?)?;
            if slot.replace(records.split_off(..HEADER_LEN + columns + values)?).is_some() {
                return None;
            }
            (column_count, value_count) = (column_count + columns, value_count + values.max(columns));
        }
    }
    let (columns, values) = match reusable {
        Some(Contents::Sparse(rows)) => (rows.columns, rows.values),
        Some(Contents::Dense(rows)) => (Vec::new(), rows.values),
        _ => Default::default(),
    };
    let mut rows = SparseRows {
        offsets: Vec::with_capacity(ordered.len() + 1),
        columns: recycle(columns, column_count),
        values: recycle(values, value_count),
        classes: Vec::with_capacity(ordered.len()),
        ..SparseRows::default()
    };
    rows.offsets.push(0);
    for (record, upcoming) in with_upcoming(ordered.iter().copied()) {
        prefetch_row(upcoming.flatten().unwrap_or_default());
        let ([_, class, target, weight, columns, _], entries) = record?.split_first_chunk::<HEADER_LEN>()?;
        let (columns, values) = entries.split_at(*columns as usize);
        rows.columns.extend_from_slice(columns);
        rows.values.extend_from_slice(cast_slice(values));
        rows.values.resize(rows.values.len().max(rows.columns.len()), 1.0);
        rows.offsets.push(rows.columns.len() as u32);
        rows.classes.push(*class);
        rows.targets.extend(fields.has_targets.then(|| f32::from_bits(*target)));
        rows.weights.extend(fields.has_weights.then(|| f32::from_bits(*weight)));
    }
    let contents = match stub.contents {
        Contents::Dense(DenseRows { width, .. }) => {
            let SparseRows { values, classes, targets, weights, .. } = rows;
            Contents::Dense(DenseRows { width, values, classes, targets, weights })
        }
        _ => Contents::Sparse(rows),
    };
    Some(Block { contents, ..stub })
}

/// Returns an empty vector with exactly this `capacity`, in the memory of `used` if possible.
fn recycle<T>(mut used: Vec<T>, capacity: usize) -> Vec<T> {
    used.clear();
    used.shrink_to(capacity);
    used.reserve_exact(capacity);
    used
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ReadOptions, read};

    #[test]
    fn destinations_are_those_of_the_whole_permutation() {
        for (rows, local) in [(0, 0..0), (1, 0..1), (2, 1..2), (64, 0..64), (1000, 0..1), (1000, 300..700)] {
            let mut order: Vec<usize> = (0..rows).collect();
            stream(0, "mix", &[rows as u64]).shuffle(&mut order);
            let destinations = destinations(rows, local.clone()).unwrap();
            assert!(
                destinations.into_iter().map(|position| order[position as usize]).eq(local),
                "{rows} rows"
            );
        }
    }

    /// Shuffling is deterministic and preserves every row with its class.
    #[test]
    fn shuffle_only_reorders_rows() {
        for source in ["sample:digits", "synth:softmax?n=300&columns=50&nonzeros=5&classes=4&seed=2"] {
            let before = read(source, &ReadOptions::default(), None).unwrap();
            let after = shuffle_rows(before.clone());
            assert_eq!(after, shuffle_rows(before.clone()));
            assert_eq!((&before.shape, before.blocks.len()), (&after.shape, after.blocks.len()));
            let rows = |data: &Data| {
                let row = |contents: &Contents, index: usize| match contents {
                    Contents::Sparse(rows) => {
                        let range = rows.offsets[index] as usize..rows.offsets[index + 1] as usize;
                        let bits: Vec<u32> = rows.values[range.clone()].iter().map(|v| v.to_bits()).collect();
                        (rows.classes[index], rows.columns[range].to_vec(), bits)
                    }
                    Contents::Dense(rows) => {
                        let values = &rows.values[index * rows.width..][..rows.width];
                        (rows.classes[index], Vec::new(), values.iter().map(|v| v.to_bits()).collect())
                    }
                    _ => unreachable!("labelled"),
                };
                let all = data
                    .blocks
                    .iter()
                    .flat_map(|block| (0..block.rows()).map(|index| row(&block.contents, index)));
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
