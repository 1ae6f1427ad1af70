//! Construction of rating blocks: indexes the IDs, groups the ratings by user and partitions the users.

use super::ids::{IdList, Ids};
use super::lookup::KnownIds;
use crate::collective::{Assembler, Assignment, Exchange};
use crate::parse::ParseResult;
use crate::partition::{ChunkQueue, partition_by_weight};
use crate::stats::ValueStats;
use crate::{Block, Contents, Data, Kind, Names, Notes, Ratings, ReadOptions, Reader, Shape, UNKNOWN};
use dunlin_error::{Error, Result};
use std::ops::Range;

/// The maximum number of ratings in a block, if the ratings stay in file order instead of being grouped by
/// user.
const MAX_BLOCK_RATINGS: usize = 1 << 15;

/// A user, an item and the bits of a rating.
type Record = [u32; 3];

/// The number of ratings whose IDs are looked up in one loop.
const BATCH_LEN: usize = 512;

/// A builder that collects the ratings of one split, with provisional user and item indices.
#[derive(Debug)]
pub(crate) struct RatingsBuilder {
    users: Ids,
    items: Ids,
    records: ChunkQueue<Record>,
    /// The latest ratings with integer IDs, which have not been indexed yet. Indexing many in one loop overlaps the
    /// cache misses.
    pending: Vec<([u64; 2], f32)>,
}

impl RatingsBuilder {
    pub(crate) fn new(options: &ReadOptions) -> RatingsBuilder {
        RatingsBuilder {
            users: Ids::default(),
            items: Ids::default(),
            records: ChunkQueue::new(options.scratch()),
            pending: Vec::with_capacity(BATCH_LEN),
        }
    }

    /// Adds a rating.
    #[inline(always)]
    pub(crate) fn add(&mut self, user: &[u8], item: &[u8], rating: f32) -> ParseResult<()> {
        if self.has_integer_ids()
            && let (Some(user), Some(item)) = (Ids::as_integer(user), Ids::as_integer(item))
        {
            return self.add_integers([user, item], rating);
        }
        let [users, items] = self.ids()?;
        let (user, item) = (users.add(user)?, items.add(item)?);
        self.add_indexed(user, item, rating);
        Ok(())
    }

    /// Returns whether all IDs so far are plain integers.
    #[inline(always)]
    pub(super) fn has_integer_ids(&self) -> bool {
        self.users.are_integers() && self.items.are_integers()
    }

    /// Adds a rating with integer `ids`, if the builder [has only those](Self::has_integer_ids).
    #[inline(always)]
    pub(super) fn add_integers(&mut self, ids: [u64; 2], rating: f32) -> ParseResult<()> {
        self.pending.push((ids, rating));
        if self.pending.len() < BATCH_LEN { Ok(()) } else { self.index_pending() }
    }

    fn index_pending(&mut self) -> ParseResult<()> {
        for ([user, item], rating) in self.pending.drain(..) {
            self.records.push([self.users.add_parsed(user)?, self.items.add_parsed(item)?, rating.to_bits()]);
        }
        Ok(())
    }

    /// Returns the sets of users and of items.
    #[inline(always)]
    pub(super) fn ids(&mut self) -> ParseResult<[&mut Ids; 2]> {
        if !self.pending.is_empty() {
            self.index_pending()?;
        }
        Ok([&mut self.users, &mut self.items])
    }

    /// Adds a rating whose user and item are given by their indices in [`RatingsBuilder::ids`].
    #[inline(always)]
    pub(super) fn add_indexed(&mut self, user: u32, item: u32, rating: f32) {
        self.records.push([user, item, rating.to_bits()]);
    }

    /// Returns the number of ratings added so far.
    pub(super) fn len(&self) -> usize {
        self.records.len() + self.pending.len()
    }

    /// Runs [`finish_splits`] for a dataset of one split.
    pub(crate) fn finish(
        self,
        source: &str,
        options: &ReadOptions,
        training_data: Option<&Data>,
    ) -> Result<(Data, Notes)> {
        finish_splits(
            (vec![self], &Assignment::single()),
            source,
            Reader::with_training_data(options, training_data),
        )
    }
}

/// The ratings of one split, and the final index of each of its users and items.
struct ResolvedSplit {
    records: ChunkQueue<Record>,
    users: Vec<u32>,
    items: Vec<u32>,
}

impl ResolvedSplit {
    #[inline(always)]
    fn resolve(&self, [user, item, rating]: Record) -> Record {
        let index = |indices: &[u32], id: u32| indices.get(id as usize).copied().unwrap_or(UNKNOWN);
        [index(&self.users, user), index(&self.items, item), rating]
    }

    fn for_each(&self, mut visit: impl FnMut(Record)) -> Result<()> {
        self.records.chunks().try_for_each(|chunk| {
            chunk?.iter().for_each(|record| visit(self.resolve(*record)));
            Ok(())
        })
    }
}

/// Indexes the IDs of all splits, groups the ratings by user and partitions them into blocks at user boundaries.
/// `builders` holds the local splits. All ranks must call this.
///
/// Test ratings go to the training blocks that hold their users, and those of unknown users go at the end of the
/// last block. A saved model has no blocks, so all ratings for it form one block in file order.
///
/// # Errors
/// Returns [`Error::Data`] if there are no ratings.
pub(super) fn finish_splits(
    (mut builders, splits): (Vec<RatingsBuilder>, &Assignment),
    source: &str,
    reader: Reader,
) -> Result<(Data, Notes)> {
    let (group, training_names) = (splits.group, reader.training_names());
    if group
        .all_reduce(builders.iter().map(RatingsBuilder::len).sum::<usize>(), |total, other| *total += other)?
        == 0
    {
        return Err(Error::Data(format!("{source}: no ratings; the file is empty")));
    }
    builders.iter_mut().try_for_each(RatingsBuilder::index_pending).map_err(Error::Data)?;
    let (users, items, mut records): (Vec<_>, Vec<_>, Vec<_>) =
        builders.into_iter().map(|builder| (builder.users, builder.items, builder.records)).collect();
    records.iter_mut().try_for_each(ChunkQueue::check)?;
    let (users, rows) = index_ids(users, splits, training_names.map(|names| &names.rows))?;
    let (items, columns) = index_ids(items, splits, training_names.map(|names| &names.columns))?;
    let local = records.into_iter().zip(users).zip(items).map(|((records, users), items)| ResolvedSplit {
        records,
        users,
        items,
    });
    build_dataset((local.collect(), splits), Names { rows, columns, ..Names::default() }, reader)
}

/// Works like [`finish_splits`] for `ratings` whose users and items are indices into `names`, or into the
/// names of the training data.
pub(crate) fn from_indexed(ratings: Ratings, names: Names, reader: Reader) -> Result<Data> {
    let mut records = ChunkQueue::default();
    for ((user, item), rating) in ratings.users.into_iter().zip(ratings.items).zip(ratings.ratings) {
        records.push([user, item, rating.to_bits()]);
    }
    let indexed_names = reader.training_names().unwrap_or(&names);
    let [users, items] =
        [&indexed_names.rows, &indexed_names.columns].map(|ids| (0..ids.len() as u32).collect());
    Ok(build_dataset((vec![ResolvedSplit { records, users, items }], &Assignment::single()), names, reader)?
        .0)
}

/// Partitions the ratings of all splits into blocks. For training data, rank 0 has the `names`.
fn build_dataset(
    (local, splits): (Vec<ResolvedSplit>, &Assignment),
    names: Names,
    reader: Reader,
) -> Result<(Data, Notes)> {
    let group = splits.group;
    let Some(training_data) = reader.training_data else {
        let (users, items) = group.broadcast(0, Some((names.rows.len(), names.columns.len())))?;
        let stats = splits.fold(ValueStats::default(), |split, stats| {
            local[split].records.chunks().try_for_each(|chunk| {
                stats.extend(chunk?.iter().map(|[_, _, rating]| f32::from_bits(*rating)));
                Ok(())
            })
        })?;
        let ranges = partition_users(&local, splits, users, reader.options.blocks)?;
        let blocks = build_blocks(local, splits, (ranges, true), reader.options)?;
        return Ok((Data { shape: shape(&stats, users, items), names, blocks }, Notes::default()));
    };
    let mut unknown = (0, 0);
    for split in &local {
        split.for_each(|[user, item, _]| {
            unknown = (unknown.0 + u64::from(user == UNKNOWN), unknown.1 + u64::from(item == UNKNOWN));
        })?;
    }
    let (unknown_rows, unknown_columns) =
        group.all_reduce(unknown, |total, other| *total = (total.0 + other.0, total.1 + other.1))?;
    let mut ranges: Vec<Range<usize>> =
        training_data.blocks.iter().map(|block| block.first_row..block.end_row).collect();
    let is_sorted = !ranges.is_empty();
    ranges.extend((!is_sorted).then_some(0..training_data.shape.rows));
    let blocks = match reader.reads_batches && !is_sorted {
        true => blocks_in_file_order(local, splits, training_data.shape.rows, reader.options)?,
        false => build_blocks(local, splits, (ranges, is_sorted), reader.options)?,
    };
    let names = if reader.keeps_names_compact || reader.reads_batches {
        Names::default()
    } else {
        training_data.names.clone()
    };
    let data = Data { shape: training_data.shape.clone(), names, blocks };
    Ok((data, Notes { unknown_rows, unknown_columns, ..Notes::default() }))
}

/// Divides the ratings into consecutive blocks, each of which may refer to any of the `users`.
fn blocks_in_file_order(
    local: Vec<ResolvedSplit>,
    splits: &Assignment,
    users: usize,
    options: &ReadOptions,
) -> Result<Vec<Block>> {
    let counts = splits.all_gather(local.iter().map(|split| split.records.len()).collect())?;
    let total: usize = counts.iter().sum();
    let ranges =
        (0..total).step_by(MAX_BLOCK_RATINGS).map(|start| start..total.min(start + MAX_BLOCK_RATINGS));
    // The rows of a block are its ratings while it is assembled, and its users afterward.
    let with_users = |block: Block| Block { first_row: 0, end_row: users, ..block };
    let mut store = |block: Block| {
        let Block { first_row, end_row, .. } = block;
        Ok(Block { first_row, end_row, ..options.store_block(with_users(block))? })
    };
    let layout = (ranges.collect(), &Contents::Ratings(Ratings::default()));
    let mut assembler = Assembler::for_ranges(splits.group, layout, options.scratch(), &mut store)?;
    for (index, mut split) in splits.local().zip(local) {
        let start = counts[..index].iter().sum();
        assembler.add_rows(index, start..start + counts[index], |ratings| {
            let records = split.records.take(ratings.len())?;
            Ok(Contents::Ratings(to_ratings(records.into_iter().map(|record| split.resolve(record)))))
        })?;
    }
    Ok(assembler.finish()?.into_iter().map(with_users).collect())
}

fn to_ratings(records: impl Iterator<Item = Record>) -> Ratings {
    let (users, items, ratings) =
        records.map(|[user, item, bits]| (user, item, f32::from_bits(bits))).collect();
    Ratings { users, items, ratings }
}

/// Returns the final index of each ID in each local split. If `training_ids` are given, the indices refer to
/// them. Otherwise new indices are assigned, and rank 0 also returns the IDs in index order.
fn index_ids(
    local: Vec<Ids>,
    splits: &Assignment,
    training_ids: Option<&Vec<String>>,
) -> Result<(Vec<Vec<u32>>, Vec<String>)> {
    let mut names = Vec::new();
    let indices = splits.unify(local.into_iter().map(Ids::into_list).collect(), Ids::default(), |lists| {
        let Some(training_ids) = training_ids.map(|ids| KnownIds::new(ids)) else {
            let indices;
            (indices, names) = IdList::index(&lists)?;
            return Ok(indices);
        };
        let mut indices = Vec::new();
        lists.iter().for_each(|list| {
            list.for_each(|id| indices.push(training_ids.find(id.as_bytes()).unwrap_or(UNKNOWN)))
        });
        Ok(indices)
    })?;
    Ok((indices, names))
}

/// Returns ranges of users with about equal numbers of ratings.
fn partition_users(
    local: &[ResolvedSplit],
    splits: &Assignment,
    users: usize,
    blocks: usize,
) -> Result<Vec<Range<usize>>> {
    let mut counts = vec![0u64; users];
    for split in local {
        split.for_each(|[user, _, _]| {
            counts.get_mut(user as usize).into_iter().for_each(|count| *count += 1)
        })?;
    }
    let counts = splits.group.reduce(counts, |total, other| {
        total.iter_mut().zip(other).for_each(|(total, other)| *total += other)
    })?;
    splits.group.broadcast(0, counts.map(|counts| partition_by_weight(&counts, blocks)))
}

/// Sends each rating to the block whose range has its user. Within a block, ratings are in file order, or, if
/// `is_sorted`, by user and then in file order.
fn build_blocks(
    local: Vec<ResolvedSplit>,
    splits: &Assignment,
    (ranges, is_sorted): (Vec<Range<usize>>, bool),
    options: &ReadOptions,
) -> Result<Vec<Block>> {
    let owners = splits.group.block_owners(ranges.len());
    let mut exchange = Exchange::new(splits.group, owners, options.scratch())?;
    for (index, mut split) in splits.local().zip(local) {
        let block_of = |user: &u32| {
            ranges.partition_point(|users| users.end <= *user as usize).min(ranges.len() - 1) as u32
        };
        let blocks: Vec<u32> = split.users.iter().map(block_of).collect();
        exchange.set_sort_key(index)?;
        while split.records.len() > 0 {
            // The lookups have a loop of their own, in which their cache misses overlap.
            let records = split.records.take(BATCH_LEN.min(split.records.len()))?;
            let block_of = |record: &Record| {
                blocks.get(record[0] as usize).map_or(ranges.len() - 1, |block| *block as usize)
            };
            let resolved: Vec<_> =
                records.iter().map(|record| (block_of(record), split.resolve(*record))).collect();
            resolved.iter().try_for_each(|(block, record)| exchange.push(*block, [record]))?;
        }
    }
    let mut buckets = exchange.finish()?;
    let build = |(users, id): (Range<usize>, u32)| {
        let chunks = buckets.take(id as usize)?;
        let records = chunks.iter().flat_map(|chunk| chunk.as_chunks().0).copied();
        let ratings = if is_sorted { sort_by_user(records, users.clone()) } else { to_ratings(records) };
        options.store_block(Block {
            id,
            first_row: users.start,
            end_row: users.end,
            contents: Contents::Ratings(ratings),
        })
    };
    ranges.into_iter().zip(0..).map(build).collect()
}

fn shape(stats: &ValueStats, users: usize, items: usize) -> Shape {
    let (min_target, max_target) = stats.range();
    Shape {
        kind: Kind::Ratings,
        rows: users,
        columns: items,
        entries: stats.count,
        samples: stats.count,
        classes: Vec::new(),
        mean_target: stats.mean(),
        min_target,
        max_target,
        mean_square: stats.mean_square(),
        total_weight: 0.0,
    }
}

/// Sorts ratings by user with a stable counting sort. Users outside `users` come last.
pub(crate) fn sort_by_user(records: impl Iterator<Item = Record> + Clone, users: Range<usize>) -> Ratings {
    let slot = |user: u32| (user as usize).wrapping_sub(users.start).min(users.len());
    let mut next = vec![0usize; users.len() + 2];
    records.clone().for_each(|[user, _, _]| next[slot(user) + 1] += 1);
    (0..=users.len()).for_each(|user| next[user + 1] += next[user]);
    let count = next[users.len() + 1];
    let mut sorted = Ratings { users: vec![0; count], items: vec![0; count], ratings: vec![0.0; count] };
    records.for_each(|[user, item, rating]| {
        let to = &mut next[slot(user)];
        (sorted.users[*to], sorted.items[*to], sorted.ratings[*to]) = (user, item, f32::from_bits(rating));
        *to += 1;
    });
    sorted
}
