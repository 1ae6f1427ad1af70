//! Recommendations from the file of a saved model, whose users and items need not fit in memory.

use super::{ITEMS, Scorer, USERS, add_offset};
use crate::mf;
use crate::ranking::{self, Factors, NormTiers, RowSource, ScoredItem, items_of};
use dunlin::data::Batches;
use dunlin::data::distributed::Group;
use dunlin::model::{EncodedRows, Predictor, check_same, check_same_data};
use dunlin::util::parallel::Emit;
use dunlin::{Error, Result};
use std::collections::BTreeMap;
use std::ops::Range;

/// The memory per listed item that a thread reserves for its unwritten output.
const OUTPUT_BYTES_PER_ITEM: usize = 16;

/// The destination of lists of items.
#[non_exhaustive]
pub struct ListSink<'a> {
    /// Appends the list of the query with this index to a buffer. It runs on the thread that has ranked the items.
    pub encode: ListEncoder<'a>,
    /// Receives the encoded lists on rank 0, in order. A list may be divided at any multiple of 16 bytes of the buffer.
    pub write: Emit<'a, EncodedRows>,
}

/// See [`ListSink::encode`].
pub type ListEncoder<'a> = &'a (dyn Fn(usize, &[ScoredItem], &mut Vec<u8>) + Sync);

impl<'a> ListSink<'a> {
    /// Creates a sink from its functions.
    pub fn new(encode: ListEncoder<'a>, write: Emit<'a, EncodedRows>) -> ListSink<'a> {
        ListSink { encode, write }
    }
}

/// The rows of some users, and the items to exclude for each of them.
type Batch = (Factors, Vec<Vec<u32>>);

/// A table in the model file.
#[derive(Debug)]
struct SavedRows<'a> {
    predictor: &'a Predictor,
    table: usize,
}

impl RowSource for SavedRows<'_> {
    type Error = Error;

    fn shape(&self) -> (usize, usize) {
        let spec = &self.predictor.model().params.replicas[self.table].spec;
        (spec.rows, spec.width)
    }

    fn select(&self, rows: &[u32]) -> Result<Factors> {
        Ok(Factors { width: self.shape().1, values: self.predictor.rows(self.table, rows)? })
    }
}

/// A recommender that gives the results of [`super::Recommender`] within the memory and thread limits of a
/// [`Predictor`]. The ranks of a `group` need equal arguments and divide the users.
///
/// Its methods fail if the model cannot be read or the budget is too small, and return the errors of the `sink`.
#[derive(Debug)]
pub struct StreamedRecommender<'a> {
    predictor: &'a Predictor,
    items: SavedRows<'a>,
    scorer: Scorer,
}

impl StreamedRecommender<'_> {
    /// Creates a recommender for the model of `predictor`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the model is neither `mf` nor `implicit`.
    pub fn new(predictor: &Predictor) -> Result<StreamedRecommender<'_>> {
        let scorer = Scorer::new(predictor.model())?;
        Ok(StreamedRecommender { predictor, items: SavedRows { predictor, table: ITEMS }, scorer })
    }

    /// Passes the `n` items whose factors have the highest cosine similarity to those of `item` to `sink`.
    ///
    /// # Errors
    /// See [`StreamedRecommender`].
    pub fn similar_items(&self, item: u32, n: usize, sink: ListSink) -> Result<()> {
        self.predictor.threads_for(ranking::working_bytes(1, self.items.shape(), n))?;
        let mut list = EncodedRows::default();
        (sink.encode)(0, &self.scorer.similar_items(&self.items, item, n)?, &mut list.bytes);
        (sink.write)(list)
    }

    /// Passes the `n` best items for each of the training `users` to `sink`, in order, excluding those in
    /// `seen` ([`super::seen_batches`]). Every rank needs all of `seen`.
    ///
    /// # Errors
    /// See [`StreamedRecommender`].
    pub fn recommend_for_users(
        &self,
        users: &[u32],
        n: usize,
        seen: &Batches,
        group: Group,
        sink: ListSink,
    ) -> Result<()> {
        check_same(group, "users", &users)?;
        check_same_data(group, "seen items", seen)?;
        self.recommend_share((users, group.local_blocks(users.len())), n, seen, group, sink)
    }

    /// Runs [`StreamedRecommender::recommend_for_users`] for all training users. A rank needs only its local blocks of `seen`.
    ///
    /// # Errors
    /// See [`StreamedRecommender`].
    pub fn recommend_for_all_users(
        &self,
        n: usize,
        seen: &Batches,
        group: Group,
        sink: ListSink,
    ) -> Result<()> {
        let users: Vec<u32> = (0..self.predictor.model().card.shape.rows as u32).collect();
        self.recommend_share((&users, seen.users_of(group.local_blocks(seen.len()))), n, seen, group, sink)
    }

    /// Ranks the items for this rank's `share` of the `users`.
    fn recommend_share(
        &self,
        (users, share): (&[u32], Range<usize>),
        n: usize,
        seen: &Batches,
        group: Group,
        sink: ListSink,
    ) -> Result<()> {
        let load = |batch: Range<usize>| {
            let users = &users[batch];
            Ok((
                SavedRows { predictor: self.predictor, table: USERS }.select(users)?,
                seen_items(seen, users)?,
            ))
        };
        let ratings: usize = seen.rows_by_rank(group)?.iter().sum();
        let bytes_per_user = ratings * size_of::<u32>() / self.predictor.model().card.shape.rows.max(1);
        let batch_bytes = self.batch_size(share.len(), n) * bytes_per_user;
        self.rank_in_batches(share, n, 2 * seen.max_bytes() + batch_bytes, &load, group, sink)
    }

    /// Passes the `n` best items for each new user to `sink`, in order, given their ratings or counts. It omits their
    /// `excluded` items.
    ///
    /// # Errors
    /// See [`StreamedRecommender`].
    pub fn recommend_for_new_users(
        &self,
        users: &[Vec<(u32, f32)>],
        excluded: &[Vec<u32>],
        n: usize,
        group: Group,
        sink: ListSink,
    ) -> Result<()> {
        check_same(group, "new users or their seen items", &(users, excluded))?;
        let sums = self.scorer.initial_sums(&self.items)?;
        let load = |batch: Range<usize>| {
            let mut rows = Factors { width: self.items.shape().1, values: Vec::new() };
            for ratings in &users[batch.clone()] {
                rows.values.extend(self.scorer.fold_in(&self.items, &sums, ratings)?);
            }
            Ok((rows, excluded[batch].to_vec()))
        };
        self.rank_in_batches(
            group.local_blocks(users.len()),
            n,
            2 * size_of_val(&sums[..]),
            &load,
            group,
            sink,
        )
    }

    /// Returns how many of `count` users are ranked together, for lists of `n` items.
    fn batch_size(&self, count: usize, n: usize) -> usize {
        count.clamp(1, ranking::users_per_batch(n.min(self.items.shape().0)))
    }

    /// Ranks the items for this rank's `share` of the users, in parallel batches. `load` needs `load_bytes` of memory.
    fn rank_in_batches(
        &self,
        share: Range<usize>,
        n: usize,
        load_bytes: usize,
        load: &(dyn Fn(Range<usize>) -> Result<Batch> + Sync),
        group: Group,
        sink: ListSink,
    ) -> Result<()> {
        let (count, n) = (share.len(), n.min(self.items.shape().0));
        let batch_size = self.batch_size(count, n);
        let output_bytes = batch_size * n * OUTPUT_BYTES_PER_ITEM;
        let working_bytes = ranking::working_bytes(count, self.items.shape(), n);
        let (bytes, item_count) = (working_bytes + output_bytes + load_bytes, self.items.shape().0);
        let (limits, tiers) =
            match self.predictor.threads_and_backlog(bytes + NormTiers::BYTES_PER_ITEM * item_count) {
                Ok(limits) => (limits, NormTiers::new(&self.items, count)?),
                Err(_) => (self.predictor.threads_and_backlog(bytes)?, NormTiers::single(item_count)),
            };
        let produce = |task: usize, emit: Emit<EncodedRows>| {
            let first = share.start + task * batch_size;
            let (rows, seen) = load(first..share.end.min(first + batch_size))?;
            let (users, offsets) = self.scorer.split_offsets(rows);
            let (mut lists, mut outcome) = (EncodedRows::default(), Ok(()));
            ranking::rank_items(
                &users,
                (&self.items, &tiers),
                n,
                &|index| &seen[index],
                &mut |index, top_items| {
                    if outcome.is_ok() {
                        let items = add_offset(top_items, offsets[index]);
                        (sink.encode)(first + index, &items, &mut lists.bytes);
                        outcome = lists.emit_full_chunks(emit);
                    }
                },
            )?;
            outcome.and_then(|()| emit(lists))
        };
        self.predictor.map_on_ranks(group, count.div_ceil(batch_size), limits, &produce, sink.write)
    }
}

/// Returns the items of each of `users`, loading each block of `seen` at most once.
pub(super) fn seen_items(seen: &Batches, users: &[u32]) -> Result<Vec<Vec<u32>>> {
    let mut by_block: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for (index, user) in users.iter().enumerate() {
        by_block.entry(seen.block_of_user(*user as usize)).or_default().push(index);
    }
    let mut items = vec![Vec::new(); users.len()];
    for (block, indices) in by_block {
        let block = seen.load(block)?;
        let ratings = mf::ratings(&block)
            .ok_or_else(|| Error::Damaged("the seen items are not a list of ratings".into()))?;
        indices.into_iter().for_each(|index| items[index] = items_of(ratings, users[index]).to_vec());
    }
    Ok(items)
}
