//! Ratings as they are read: ids numbered, grouped by user, cut into blocks.

use super::external;
use super::ids::Ids;
use super::lookup::KnownIds;
use crate::data::parse::Parsed;
use crate::data::partition::cut;
use crate::data::{Block, Contents, Data, Kind, Names, Notes, Ratings, ReadOptions, Shape, UNKNOWN};
use crate::{Error, Result};

/// Ratings as they are read.
#[derive(Debug, Default)]
pub(in crate::data) struct Gatherer {
    pub(super) users: Ids,
    pub(super) items: Ids,
    pub(super) ratings: Ratings,
    /// The users and items of the training data, if no new ones are accepted.
    known: Option<[KnownIds; 2]>,
    /// Where ratings wait that memory is not to hold.
    waiting: Option<external::Waiting>,
}

impl Gatherer {
    /// No ratings yet; with `like`, ids are its.
    pub(in crate::data) fn new(options: &ReadOptions, like: Option<&Data>) -> Gatherer {
        let waiting = options.scratch().map(external::Waiting::new);
        let known = like.map(|like| [KnownIds::new(&like.names.rows), KnownIds::new(&like.names.columns)]);
        Gatherer { known, waiting, ..Gatherer::default() }
    }

    /// Adds a rating.
    #[inline(always)]
    pub(in crate::data) fn add(&mut self, user: &[u8], item: &[u8], rating: f32) -> Parsed<()> {
        let (user, item) = if let Some([users, items]) = &self.known {
            (users.find(user).unwrap_or(UNKNOWN), items.find(item).unwrap_or(UNKNOWN))
        } else {
            (self.users.add(user)?, self.items.add(item)?)
        };
        self.ratings.users.push(user);
        self.ratings.items.push(item);
        self.ratings.ratings.push(rating);
        if let Some(waiting) = &mut self.waiting
            && self.ratings.ratings.len() == external::WAITING
        {
            waiting.write(&mut self.ratings);
        }
        Ok(())
    }

    /// Ratings so far.
    pub(super) fn len(&self) -> usize {
        self.waiting.as_ref().map_or(0, external::Waiting::len) + self.ratings.ratings.len()
    }

    /// True if there are no ratings yet, or those that there were wait on disk.
    pub(super) fn is_empty(&self) -> bool {
        self.ratings.ratings.is_empty()
    }

    /// Numbers the ids, groups the ratings by user and cuts them at users into blocks.
    ///
    /// # Errors
    /// [`Error::Data`] if there are no ratings.
    pub(in crate::data) fn finish(
        mut self,
        place: &str,
        options: &ReadOptions,
        like: Option<&Data>,
    ) -> Result<(Data, Notes)> {
        if let Some(waiting) = self.waiting.take() {
            return self.finish_waiting(waiting, place, options, like);
        }
        if self.ratings.ratings.is_empty() {
            return Err(Error::Data(format!("{place}: no ratings; the file is empty")));
        }
        if let Some(like) = like {
            return Ok(dealt(self.ratings, like));
        }
        let (user_index, rows) = self.users.settle();
        let (item_index, columns) = self.items.settle();
        self.ratings.users.iter_mut().for_each(|user| *user = user_index[*user as usize]);
        self.ratings.items.iter_mut().for_each(|item| *item = item_index[*item as usize]);
        let (shape, blocks) = blocks_of(self.ratings, (rows.len(), columns.len()), options.blocks);
        Ok((Data { shape, names: Names { rows, columns, ..Names::default() }, blocks }, Notes::default()))
    }
}

/// Ratings grouped by user and cut at users into blocks, and their shape; there are some, of so many users and items.
pub(in crate::data) fn blocks_of(
    ratings: Ratings,
    (users, items): (usize, usize),
    blocks: usize,
) -> (Shape, Vec<Block>) {
    let mut tally = Tally::default();
    tally.add(&ratings.ratings);
    let (sorted, starts) = by_user(&ratings, users);
    drop(ratings);
    let weights: Vec<u64> = starts.windows(2).map(|pair| (pair[1] - pair[0]) as u64).collect();
    let blocks = cut(&weights, blocks).into_iter().zip(0..).map(|(users, id)| {
        let range = starts[users.start]..starts[users.end];
        Block { id, first_row: users.start, end_row: users.end, contents: part(&sorted, range) }
    });
    (tally.shape(users, items), blocks.collect())
}

/// What is to be known of ratings as a whole.
pub(super) struct Tally {
    count: usize,
    sum: f64,
    squares: f64,
    min: f32,
    max: f32,
}

impl Default for Tally {
    fn default() -> Tally {
        Tally { count: 0, sum: 0.0, squares: 0.0, min: f32::INFINITY, max: f32::NEG_INFINITY }
    }
}

impl Tally {
    pub(super) fn add(&mut self, ratings: &[f32]) {
        self.count += ratings.len();
        for rating in ratings {
            let value = f64::from(*rating);
            (self.sum, self.squares) = (self.sum + value, self.squares + value * value);
            (self.min, self.max) = (self.min.min(*rating), self.max.max(*rating));
        }
    }

    /// The shape of the ratings, of which there are some.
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

/// Test ratings, dealt to the blocks that hold their users; unknown users to the last block, behind the others. All
/// in one block, in the order of the file, where `like` is a saved model's: it has no blocks.
pub(in crate::data) fn dealt(ratings: Ratings, like: &Data) -> (Data, Notes) {
    let users = like.shape.rows;
    let notes = Notes {
        unknown_rows: ratings.users.iter().filter(|user| **user == UNKNOWN).count() as u64,
        unknown_columns: ratings.items.iter().filter(|item| **item == UNKNOWN).count() as u64,
        ..Notes::default()
    };
    if like.blocks.is_empty() {
        let whole = Block { id: 0, first_row: 0, end_row: users, contents: Contents::Ratings(ratings) };
        return (Data { shape: like.shape.clone(), names: like.names.clone(), blocks: vec![whole] }, notes);
    }
    let (ratings, starts) = by_user(&ratings, users);
    let last = like.blocks.len().saturating_sub(1);
    let blocks = like.blocks.iter().enumerate().map(|(at, block)| {
        let end = if at == last { ratings.ratings.len() } else { starts[block.end_row] };
        let contents = part(&ratings, starts[block.first_row]..end);
        Block { id: block.id, first_row: block.first_row, end_row: block.end_row, contents }
    });
    let blocks = blocks.collect();
    (Data { shape: like.shape.clone(), names: like.names.clone(), blocks }, notes)
}

fn part(ratings: &Ratings, range: std::ops::Range<usize>) -> Contents {
    Contents::Ratings(Ratings {
        users: ratings.users[range.clone()].to_vec(),
        items: ratings.items[range.clone()].to_vec(),
        ratings: ratings.ratings[range].to_vec(),
    })
}

/// Ratings with users ascending, in the given order within each (a counting sort), and where each user's start;
/// unknown users come last.
fn by_user(ratings: &Ratings, users: usize) -> (Ratings, Vec<usize>) {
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
