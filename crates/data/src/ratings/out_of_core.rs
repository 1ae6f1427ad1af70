//! Out-of-core construction of rating blocks. Ratings are spilled to disk in file order, distributed to their
//! blocks, and sorted by user within each block. The result is identical to the in-memory one.

use super::builder::{RatingStats, RatingsBuilder};
use super::ids::Ids;
use crate::disk_buckets::Buckets;
use crate::partition::partition_by_weight;
use crate::scratch_file::{ChunkLocation, Scratch, ScratchFile};
use crate::{Block, Contents, Data, Names, Notes, Ratings, ReadOptions, UNKNOWN};
use bytemuck::{cast_slice, cast_slice_mut};
use dunlin_error::{Error, Result};
use std::ops::Range;
use std::sync::Arc;

/// The number of ratings that are buffered in memory before they are spilled (1.5 MB).
pub(super) const BUFFERED_RATINGS: usize = 1 << 17;

/// Ratings spilled to disk, in file order.
#[derive(Debug)]
pub(super) struct SpilledRatings {
    scratch: Scratch,
    file: Result<Arc<ScratchFile>>,
    chunks: Vec<(ChunkLocation, usize)>,
}

impl SpilledRatings {
    pub(super) fn new(scratch: &Scratch) -> SpilledRatings {
        SpilledRatings { scratch: scratch.clone(), file: scratch.file("reading"), chunks: Vec::new() }
    }

    /// Writes `ratings` to disk and clears them. An I/O error is reported at the end, so that it is not
    /// attributed to an input line.
    pub(super) fn write(&mut self, ratings: &mut Ratings) {
        if let Ok(file) = &self.file {
            let Ratings { users, items, ratings: values } = &*ratings;
            match file.append(&[cast_slice(users), cast_slice(items), cast_slice(values)]) {
                Ok(location) => self.chunks.push((location, users.len())),
                Err(error) => self.file = Err(error),
            }
        }
        ratings.users.clear();
        ratings.items.clear();
        ratings.ratings.clear();
    }

    /// Returns the number of ratings on disk.
    pub(super) fn len(&self) -> usize {
        self.chunks.iter().map(|(_, count)| count).sum()
    }

    /// Passes all ratings to `visit`, one chunk at a time.
    fn for_each_chunk(&self, mut visit: impl FnMut(&Ratings) -> Result<()>) -> Result<()> {
        let Ok(file) = &self.file else { return Ok(()) };
        let mut buffer = Ratings::default();
        for (location, count) in &self.chunks {
            buffer.users.resize(*count, 0);
            buffer.items.resize(*count, 0);
            buffer.ratings.resize(*count, 0.0);
            let Ratings { users, items, ratings } = &mut buffer;
            file.read(
                *location,
                &mut [cast_slice_mut(users), cast_slice_mut(items), cast_slice_mut(ratings)],
            )?;
            visit(&buffer)?;
        }
        Ok(())
    }
}

/// Maps a provisional index, which is in order of first appearance, to its final index. A value that is not
/// in `index` is unchanged.
fn final_index(index: &[u32], id: u32) -> u32 {
    index.get(id as usize).copied().unwrap_or(id)
}

impl RatingsBuilder {
    /// Implements [`RatingsBuilder::finish`] for spilled ratings.
    pub(super) fn finish_spilled(
        mut self,
        mut spilled: SpilledRatings,
        source: &str,
        options: &ReadOptions,
        reference: Option<&Data>,
    ) -> Result<(Data, Notes)> {
        spilled.write(&mut self.ratings);
        spilled.file = Ok(spilled.file?);
        if spilled.chunks.is_empty() {
            return Err(Error::Data(format!("{source}: no ratings; the file is empty")));
        }
        if let Some(reference) = reference {
            return assign_to_training_blocks(&spilled, reference, options);
        }
        let [(user_index, rows), (item_index, columns)] = [self.users, self.items].map(Ids::into_index);
        let (mut weights, mut stats) = (vec![0u64; rows.len()], RatingStats::default());
        spilled.for_each_chunk(|chunk| {
            chunk.users.iter().for_each(|user| weights[final_index(&user_index, *user) as usize] += 1);
            stats.add(&chunk.ratings);
            Ok(())
        })?;
        let shape = stats.shape(rows.len(), columns.len());
        let ranges = partition_by_weight(&weights, options.blocks);
        drop(weights);
        let ids = (0..).zip(ranges).collect();
        let blocks = build_blocks(&spilled, ids, [&user_index, &item_index], options)?;
        Ok((Data { shape, names: Names { rows, columns, ..Names::default() }, blocks }, Notes::default()))
    }
}

/// Assigns test ratings to the training blocks that hold their users. Ratings of unknown users go at the end
/// of the last block.
fn assign_to_training_blocks(
    spilled: &SpilledRatings,
    reference: &Data,
    options: &ReadOptions,
) -> Result<(Data, Notes)> {
    let mut notes = Notes::default();
    spilled.for_each_chunk(|chunk| {
        let unknown = |ids: &[u32]| ids.iter().filter(|id| **id == UNKNOWN).count() as u64;
        notes.unknown_rows += unknown(&chunk.users);
        notes.unknown_columns += unknown(&chunk.items);
        Ok(())
    })?;
    let mut ranges: Vec<(u32, Range<usize>)> =
        reference.blocks.iter().map(|block| (block.id, block.first_row..block.end_row)).collect();
    if ranges.is_empty() {
        ranges.push((0, 0..reference.shape.rows));
    }
    let blocks = build_blocks(spilled, ranges, [&[], &[]], options)?;
    Ok((Data { shape: reference.shape.clone(), names: reference.names.clone(), blocks }, notes))
}

/// Builds the blocks, each sorted by user and in file order within a user. `blocks` has their IDs and user
/// ranges, in ascending order.
fn build_blocks(
    spilled: &SpilledRatings,
    blocks: Vec<(u32, Range<usize>)>,
    [user_index, item_index]: [&[u32]; 2],
    options: &ReadOptions,
) -> Result<Vec<Block>> {
    let mut buckets = Buckets::new(&spilled.scratch, blocks.len())?;
    spilled.for_each_chunk(|chunk| {
        for ((user, item), rating) in chunk.users.iter().zip(&chunk.items).zip(&chunk.ratings) {
            let (user, item) = (final_index(user_index, *user), final_index(item_index, *item));
            let bucket = blocks.partition_point(|(_, users)| users.end <= user as usize);
            buckets.push(bucket.min(blocks.len() - 1), &[user, item, rating.to_bits()])?;
        }
        Ok(())
    })?;
    let (mut records, mut list) = (Vec::new(), Vec::with_capacity(blocks.len()));
    for (bucket, (id, users)) in blocks.into_iter().enumerate() {
        buckets.take(bucket, &mut records)?;
        let ratings: &mut [[u32; 3]] = cast_slice_mut(&mut records);
        ratings.sort_by_key(|[user, _, _]| *user);
        let contents = Contents::Ratings(Ratings {
            users: ratings.iter().map(|[user, _, _]| *user).collect(),
            items: ratings.iter().map(|[_, item, _]| *item).collect(),
            ratings: ratings.iter().map(|[_, _, bits]| f32::from_bits(*bits)).collect(),
        });
        list.push(options.store_block(Block { id, first_row: users.start, end_row: users.end, contents })?);
    }
    Ok(list)
}
