//! Construction of rating blocks: indexes the IDs, groups the ratings by user and partitions the users.

use super::ids::Ids;
use super::lookup::KnownIds;
use super::out_of_core;
use crate::parse::Parsed;
use crate::partition::partition_by_weight;
use crate::{Block, Contents, Data, Kind, Names, Notes, Ratings, ReadOptions, Shape, UNKNOWN};
use dunlin_error::{Error, Result};

/// A builder that collects ratings and turns them into blocks.
#[derive(Debug, Default)]
pub(crate) struct RatingsBuilder {
    pub(super) users: Ids,
    pub(super) items: Ids,
    pub(super) ratings: Ratings,
    /// The user IDs and the item IDs of the training data, when reading test data. Other IDs map to
    /// [`UNKNOWN`].
    known: Option<[KnownIds; 2]>,
    /// The on-disk buffer, if the ratings are read out of core.
    spilled: Option<out_of_core::SpilledRatings>,
}

impl RatingsBuilder {
    /// Creates an empty builder. If `reference` is given, its user and item indices are used.
    pub(crate) fn new(options: &ReadOptions, reference: Option<&Data>) -> RatingsBuilder {
        let spilled = options.scratch().map(out_of_core::SpilledRatings::new);
        let known = reference
            .map(|reference| [KnownIds::new(&reference.names.rows), KnownIds::new(&reference.names.columns)]);
        RatingsBuilder { known, spilled, ..RatingsBuilder::default() }
    }

    /// Adds a rating.
    #[inline(always)]
    pub(crate) fn add(&mut self, user: &[u8], item: &[u8], rating: f32) -> Parsed<()> {
        let (user, item) = if let Some([users, items]) = &self.known {
            (users.find(user).unwrap_or(UNKNOWN), items.find(item).unwrap_or(UNKNOWN))
        } else {
            (self.users.add(user)?, self.items.add(item)?)
        };
        self.ratings.users.push(user);
        self.ratings.items.push(item);
        self.ratings.ratings.push(rating);
        if let Some(spilled) = &mut self.spilled
            && self.ratings.ratings.len() == out_of_core::BUFFERED_RATINGS
        {
            spilled.write(&mut self.ratings);
        }
        Ok(())
    }

    /// Returns the number of ratings added so far.
    pub(super) fn len(&self) -> usize {
        self.spilled.as_ref().map_or(0, out_of_core::SpilledRatings::len) + self.ratings.ratings.len()
    }

    /// Returns whether no ratings are held in memory. Spilled ratings are not counted.
    pub(super) fn is_empty(&self) -> bool {
        self.ratings.ratings.is_empty()
    }

    /// Indexes the IDs, groups the ratings by user and splits them into blocks at user boundaries.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if there are no ratings.
    pub(crate) fn finish(
        mut self,
        source: &str,
        options: &ReadOptions,
        reference: Option<&Data>,
    ) -> Result<(Data, Notes)> {
        if let Some(spilled) = self.spilled.take() {
            return self.finish_spilled(spilled, source, options, reference);
        }
        if self.ratings.ratings.is_empty() {
            return Err(Error::Data(format!("{source}: no ratings; the file is empty")));
        }
        if let Some(reference) = reference {
            return Ok(assign_to_training_blocks(self.ratings, reference));
        }
        let (user_index, rows) = self.users.into_index();
        let (item_index, columns) = self.items.into_index();
        self.ratings.users.iter_mut().for_each(|user| *user = user_index[*user as usize]);
        self.ratings.items.iter_mut().for_each(|item| *item = item_index[*item as usize]);
        let (shape, blocks) = into_blocks(self.ratings, (rows.len(), columns.len()), options.blocks);
        Ok((Data { shape, names: Names { rows, columns, ..Names::default() }, blocks }, Notes::default()))
    }
}

/// Groups `ratings` by user, splits them into blocks at user boundaries, and returns the shape and the
/// blocks. `ratings` must not be empty.
pub(crate) fn into_blocks(
    ratings: Ratings,
    (users, items): (usize, usize),
    blocks: usize,
) -> (Shape, Vec<Block>) {
    let mut stats = RatingStats::default();
    stats.add(&ratings.ratings);
    let (sorted, starts) = sort_by_user(&ratings, users);
    drop(ratings);
    let weights: Vec<u64> = starts.windows(2).map(|pair| (pair[1] - pair[0]) as u64).collect();
    let blocks = partition_by_weight(&weights, blocks).into_iter().zip(0..).map(|(users, id)| {
        let range = starts[users.start]..starts[users.end];
        Block { id, first_row: users.start, end_row: users.end, contents: slice_ratings(&sorted, range) }
    });
    (stats.shape(users, items), blocks.collect())
}

/// Running statistics of rating values.
pub(super) struct RatingStats {
    count: usize,
    sum: f64,
    squares: f64,
    min: f32,
    max: f32,
}

impl Default for RatingStats {
    fn default() -> RatingStats {
        RatingStats { count: 0, sum: 0.0, squares: 0.0, min: f32::INFINITY, max: f32::NEG_INFINITY }
    }
}

impl RatingStats {
    pub(super) fn add(&mut self, ratings: &[f32]) {
        self.count += ratings.len();
        for rating in ratings {
            let value = f64::from(*rating);
            (self.sum, self.squares) = (self.sum + value, self.squares + value * value);
            (self.min, self.max) = (self.min.min(*rating), self.max.max(*rating));
        }
    }

    /// Returns the shape of the dataset. At least one rating must have been added.
    pub(super) fn shape(&self, users: usize, items: usize) -> Shape {
        Shape {
            kind: Kind::Ratings,
            rows: users,
            columns: items,
            entries: self.count,
            samples: self.count,
            classes: Vec::new(),
            mean_target: self.sum / self.count as f64,
            min_target: self.min,
            max_target: self.max,
            mean_square: self.squares / self.count as f64,
            total_weight: 0.0,
        }
    }
}

/// Assigns test ratings to the training blocks that hold their users. Ratings of unknown users go at the end
/// of the last block. If `reference` comes from a saved model, which has no blocks, all ratings form one
/// block in file order.
pub(crate) fn assign_to_training_blocks(ratings: Ratings, reference: &Data) -> (Data, Notes) {
    let users = reference.shape.rows;
    let notes = Notes {
        unknown_rows: ratings.users.iter().filter(|user| **user == UNKNOWN).count() as u64,
        unknown_columns: ratings.items.iter().filter(|item| **item == UNKNOWN).count() as u64,
        ..Notes::default()
    };
    if reference.blocks.is_empty() {
        let only_block = Block { id: 0, first_row: 0, end_row: users, contents: Contents::Ratings(ratings) };
        return (
            Data { shape: reference.shape.clone(), names: reference.names.clone(), blocks: vec![only_block] },
            notes,
        );
    }
    let (ratings, starts) = sort_by_user(&ratings, users);
    let last = reference.blocks.len().saturating_sub(1);
    let blocks = reference.blocks.iter().enumerate().map(|(at, block)| {
        let end = if at == last { ratings.ratings.len() } else { starts[block.end_row] };
        let contents = slice_ratings(&ratings, starts[block.first_row]..end);
        Block { id: block.id, first_row: block.first_row, end_row: block.end_row, contents }
    });
    let blocks = blocks.collect();
    (Data { shape: reference.shape.clone(), names: reference.names.clone(), blocks }, notes)
}

fn slice_ratings(ratings: &Ratings, range: std::ops::Range<usize>) -> Contents {
    Contents::Ratings(Ratings {
        users: ratings.users[range.clone()].to_vec(),
        items: ratings.items[range.clone()].to_vec(),
        ratings: ratings.ratings[range].to_vec(),
    })
}

/// Sorts ratings by user with a stable counting sort, unknown users last. Also returns the start offset of
/// each user.
fn sort_by_user(ratings: &Ratings, users: usize) -> (Ratings, Vec<usize>) {
    let slot = |user: u32| if user == UNKNOWN { users } else { user as usize };
    let mut starts = vec![0usize; users + 2];
    ratings.users.iter().for_each(|user| starts[slot(*user) + 1] += 1);
    (0..users + 1).for_each(|user| starts[user + 1] += starts[user]);
    let (mut next, count) = (starts.clone(), ratings.ratings.len());
    let mut sorted = Ratings { users: vec![0; count], items: vec![0; count], ratings: vec![0.0; count] };
    for at in 0..count {
        let to = &mut next[slot(ratings.users[at])];
        sorted.users[*to] = ratings.users[at];
        sorted.items[*to] = ratings.items[at];
        sorted.ratings[*to] = ratings.ratings[at];
        *to += 1;
    }
    starts.truncate(users + 1);
    (sorted, starts)
}
