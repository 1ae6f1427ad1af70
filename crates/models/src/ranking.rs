//! Batched top-k item selection and ranking metrics.

use dunlin::data::{Contents, Ratings, UNKNOWN};
use dunlin::{Block, Sums};
use dunlin_math::isa;
use dunlin_math::product::Product;
use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::convert::Infallible;

/// The number of items that are scored at a time.
const ITEMS_PER_BLOCK: usize = 512;
/// The maximum number of users that share a pass over the items.
const MAX_USERS_PER_BATCH: usize = 1024;
/// The maximum total length of the lists of a batch of several users.
const MAX_LISTED_ITEMS: usize = 1 << 20;

/// An item and its score, ordered by score. On a tie, the lower item index compares greater.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Scored {
    /// The item's index.
    pub item: u32,
    /// The item's score.
    pub score: f32,
}

impl Eq for Scored {}

impl PartialOrd for Scored {
    fn partial_cmp(&self, other: &Scored) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scored {
    fn cmp(&self, other: &Scored) -> Ordering {
        self.score.total_cmp(&other.score).then(other.item.cmp(&self.item))
    }
}

/// Returns the `n` highest `scores` in descending order, excluding scores of −∞.
#[doc(alias = "top_k")]
pub fn best_of(scores: &[f32], n: usize) -> Vec<Scored> {
    let mut best = TopItems::new(n);
    best.add(0, scores);
    best.finish()
}

/// The `n` items with the highest scores so far.
#[derive(Clone, Debug)]
pub(crate) struct TopItems {
    best: BinaryHeap<Reverse<Scored>>,
    n: usize,
    /// The lowest score that can still enter the list.
    floor: f32,
}

impl TopItems {
    pub(crate) fn new(n: usize) -> TopItems {
        TopItems { best: BinaryHeap::new(), n, floor: f32::MIN }
    }

    /// Considers the items from `first` on, except those with a score of −∞.
    pub(crate) fn add(&mut self, first: u32, scores: &[f32]) {
        let (best, n) = (&mut self.best, self.n);
        for (first, chunk) in (first..).step_by(32).zip(scores.chunks(32)) {
            let floor = self.floor;
            // Most chunks have no candidate, which a vectorized test detects.
            if !chunk.iter().fold(false, |found, score| found | (*score >= floor)) {
                continue;
            }
            for (item, score) in (first..).zip(chunk).filter(|(_, score)| **score >= floor) {
                let next = Scored { item, score: *score };
                if best.len() < n {
                    best.push(Reverse(next));
                } else if let Some(mut worst) = best.peek_mut()
                    && next > worst.0
                {
                    *worst = Reverse(next);
                }
            }
            self.floor = best.peek().filter(|_| best.len() == n).map_or(floor, |worst| worst.0.score);
        }
    }

    /// Returns the items in descending order.
    pub(crate) fn finish(self) -> Vec<Scored> {
        self.best.into_sorted_vec().into_iter().map(|Reverse(scored)| scored).collect()
    }
}

/// A factor matrix whose rows are in memory or in a file.
pub(crate) trait RowSource {
    type Error;

    /// Returns the numbers of rows and columns.
    fn shape(&self) -> (usize, usize);

    /// Returns a copy of the given rows.
    fn select(&self, rows: &[u32]) -> Result<Factors, Self::Error>;

    /// Calls `visit` with consecutive blocks of rows and the index of their first row.
    fn for_each_block(&self, visit: &mut dyn FnMut(u32, &Factors)) -> Result<(), Self::Error> {
        let count = self.shape().0 as u32;
        for first in (0..count).step_by(ITEMS_PER_BLOCK) {
            let rows: Vec<u32> = (first..count).take(ITEMS_PER_BLOCK).collect();
            visit(first, &self.select(&rows)?);
        }
        Ok(())
    }
}

impl RowSource for Factors {
    type Error = Infallible;

    fn shape(&self) -> (usize, usize) {
        (self.count(), self.width)
    }

    fn select(&self, rows: &[u32]) -> Result<Factors, Infallible> {
        let mut values = Vec::with_capacity(rows.len() * self.width);
        rows.iter().for_each(|row| values.extend_from_slice(self.row(*row as usize)));
        Ok(Factors { width: self.width, values })
    }
}

/// A row-major factor matrix with shape (count, `width`).
#[derive(Clone, Debug, Default)]
pub struct Factors {
    /// The number of factors per row.
    pub width: usize,
    /// The values in row-major order.
    pub values: Vec<f32>,
}

impl Factors {
    /// Returns the number of rows.
    pub fn count(&self) -> usize {
        self.values.len() / self.width.max(1)
    }

    /// Returns row `row`.
    pub fn row(&self, row: usize) -> &[f32] {
        &self.values[row * self.width..][..self.width]
    }

    /// Returns the Gram matrix Σ y yᵀ, summed over all rows y, with shape (width, width).
    pub fn gram(&self) -> Vec<f32> {
        let mut gram = vec![0.0; self.width * self.width];
        self.add_gram_to(&mut gram);
        gram
    }

    /// Adds the Gram matrix to `gram`.
    pub(crate) fn add_gram_to(&self, gram: &mut [f32]) {
        let (width, count) = (self.width, self.count());
        let mut product = Product::new(isa::level());
        product.left(&self.values, [1, width], width, count).right(&self.values, [1, width], width, count);
        product.add_to(gram, width);
    }
}

/// Calls `visit(user, top_items)` for each row of `users` with the `n` items that have the highest dot
/// product, excluding the items in `seen(user)`.
#[doc(alias = "top_items")]
pub fn best<'a>(
    users: &Factors,
    items: &Factors,
    n: usize,
    seen: impl Fn(usize) -> &'a [u32],
    mut visit: impl FnMut(usize, Vec<Scored>),
) {
    rank_in_memory(users, items, n, &seen, &mut visit);
}

/// Implements [`best`] without generics, so that it is compiled once and with this crate's optimization level.
fn rank_in_memory<'a>(
    users: &Factors,
    items: &Factors,
    n: usize,
    seen: &dyn Fn(usize) -> &'a [u32],
    visit: &mut dyn FnMut(usize, Vec<Scored>),
) {
    let Ok(()) = rank(users, items, n, seen, visit);
}

/// Does the work of [`best`] with one pass over `items` per batch of users.
pub(crate) fn rank<'a, E>(
    users: &Factors,
    items: &dyn RowSource<Error = E>,
    n: usize,
    seen: &dyn Fn(usize) -> &'a [u32],
    visit: &mut dyn FnMut(usize, Vec<Scored>),
) -> Result<(), E> {
    let (item_count, width) = items.shape();
    let (mut product, mut scores) = (Product::new(isa::level()), Vec::new());
    let batch_size = users_per_batch(n.min(item_count));
    for start in (0..users.count()).step_by(batch_size) {
        let batch = start..(start + batch_size).min(users.count());
        product.left(&users.values[start * width..], [width, 1], batch.len(), width);
        let mut lists = vec![TopItems::new(n); batch.len()];
        // Each user's seen items in descending order, so that those of the next block are at the end.
        let mut excluded: Vec<Vec<u32>> = batch.clone().map(|user| seen(user).to_vec()).collect();
        excluded.iter_mut().for_each(|items| items.sort_unstable_by_key(|item| Reverse(*item)));
        items.for_each_block(&mut |first, block| {
            let count = block.count();
            scores.clear();
            scores.resize(batch.len() * count, 0.0);
            product.right(&block.values, [width, 1], count, width).add_to(&mut scores, count);
            for ((list, excluded), scores) in
                lists.iter_mut().zip(&mut excluded).zip(scores.chunks_exact_mut(count))
            {
                while let Some(item) = excluded.pop_if(|item| ((*item - first) as usize) < count) {
                    scores[(item - first) as usize] = f32::NEG_INFINITY;
                }
                list.add(first, scores);
            }
        })?;
        batch.zip(lists).for_each(|(user, list)| visit(user, list.finish()));
    }
    Ok(())
}

/// Returns the number of users that are ranked together if each gets a list of `n` items.
pub(crate) fn users_per_batch(n: usize) -> usize {
    (MAX_LISTED_ITEMS / n.max(1)).clamp(1, MAX_USERS_PER_BATCH)
}

/// Returns the memory that [`rank`] needs for `users` and items of this shape, excluding the seen items.
pub(crate) fn working_bytes(users: usize, (items, width): (usize, usize), n: usize) -> usize {
    let (users, block) = (users.min(users_per_batch(n.min(items))), items.min(ITEMS_PER_BLOCK));
    // Rows are read, copied and packed. A heap's capacity can be twice its length.
    (users * block + 3 * (users + block) * width) * size_of::<f32>()
        + 2 * users * n.min(items) * size_of::<Scored>()
}

/// Returns the items of `user`. `ratings` must be sorted by user.
pub fn items_of(ratings: &Ratings, user: u32) -> &[u32] {
    let start = ratings.users.partition_point(|other| *other < user);
    let length = ratings.users[start..].partition_point(|other| *other == user);
    &ratings.items[start..start + length]
}

/// Returns the precision, recall, normalized discounted cumulative gain and average precision of the first
/// `k` items of `best`. `relevant` lists the relevant items and must be sorted and non-empty.
///
/// ```text
/// precision = hits / k
/// recall = hits / |relevant|
/// ndcg = Σ hit_i / log₂(i + 1) ÷ Σ_{i ≤ m} 1 / log₂(i + 1)
/// average precision = Σ hit_i · (hits up to i) / i ÷ m
/// ```
///
/// Positions i run from 1 to k, hit_i is 1 if the item at position i is relevant and 0 otherwise, and m is
/// the smaller of k and the number of relevant items.
#[doc(alias = "ranking_metrics")]
pub fn quality(best: &[Scored], relevant: &[u32], k: usize) -> [f64; 4] {
    let gain = |position: usize| 1.0 / (position as f64 + 2.0).log2();
    let max_hits = k.min(relevant.len());
    let (mut hits, mut dcg, mut precisions) = (0.0, 0.0, 0.0);
    for (position, scored) in best.iter().take(k).enumerate() {
        if relevant.binary_search(&scored.item).is_ok() {
            hits += 1.0;
            dcg += gain(position);
            precisions += hits / (position as f64 + 1.0);
        }
    }
    let ideal: f64 = (0..max_hits).map(gain).sum();
    [hits / k as f64, hits / relevant.len() as f64, dcg / ideal, precisions / max_hits as f64]
}

/// Names of the sums of [`measure`], in the order of [`quality`].
const SUMS: [&str; 4] = ["precision", "recall", "ndcg", "map"];

/// Adds the [`quality`] of each test user's recommendations to `sums`, and the user count as `users`.
///
/// A user is included if one of their test items is known to the model and absent from their training ratings
/// in `train_block`. `row(user)` returns a user's factors.
pub fn measure<'a>(
    (test, train_block): (&Ratings, Option<&Block>),
    row: impl Fn(u32) -> &'a [f32],
    items: &Factors,
    k: usize,
    sums: &mut Sums,
) {
    let no_ratings = Ratings::default();
    let seen = match train_block.map(|block| &block.contents) {
        Some(Contents::Ratings(ratings)) => ratings,
        _ => &no_ratings,
    };
    let pairs = test.users.iter().zip(&test.items).zip(&test.ratings);
    let known = pairs.filter(|((user, item), _)| **user != UNKNOWN && **item != UNKNOWN);
    let mut counts: Vec<(u32, u32, f32)> =
        known.map(|((user, item), count)| (*user, *item, *count)).collect();
    counts.sort_by_key(|(user, item, _)| (*user, *item));
    // A pair whose counts cancel, such as a returned purchase, is not relevant.
    let duplicates = counts.chunk_by(|a, b| (a.0, a.1) == (b.0, b.1));
    let positive =
        duplicates.filter(|duplicates| duplicates.iter().map(|(_, _, count)| count).sum::<f32>() > 0.0);
    let relevant: Vec<(u32, u32)> = positive.map(|duplicates| (duplicates[0].0, duplicates[0].1)).collect();
    let (mut test_users, mut relevant_by_user) = (Vec::new(), Vec::new());
    for user_pairs in relevant.chunk_by(|a, b| a.0 == b.0) {
        let seen_items = items_of(seen, user_pairs[0].0);
        let unseen_items: Vec<u32> =
            user_pairs.iter().map(|pair| pair.1).filter(|item| !seen_items.contains(item)).collect();
        if !unseen_items.is_empty() {
            test_users.push(user_pairs[0].0);
            relevant_by_user.push(unseen_items);
        }
    }
    let values = test_users.iter().flat_map(|user| row(*user)).copied().collect();
    let users = Factors { width: items.width, values };
    let mut totals = [0.0; 4];
    best(
        &users,
        items,
        k,
        |at| items_of(seen, test_users[at]),
        |at, best| {
            totals
                .iter_mut()
                .zip(quality(&best, &relevant_by_user[at], k))
                .for_each(|(total, value)| *total += value);
        },
    );
    SUMS.iter().zip(totals).for_each(|(name, total)| sums.add(name, total));
    sums.add("users", test_users.len() as f64);
}

/// Returns the per-user means of the sums added by [`measure`], or `None` if there were no users.
pub fn means(sums: &Sums) -> Option<[f64; 4]> {
    let users = sums.get("users");
    (users > 0.0).then(|| SUMS.map(|name| sums.get(name) / users))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With k = 4, the list contains two of the three relevant items: item 7 at position 1 and item 3 at
    /// position 3.
    #[test]
    fn ranking_metrics_match_their_definitions() {
        let list: Vec<Scored> = [7, 5, 3, 9, 4].map(|item| Scored { item, score: 1.0 / item as f32 }).into();
        let actual = quality(&list, &[3, 4, 7], 4);
        let dcg = 1.0 + 0.5; // 1 / log₂ 2 and 1 / log₂ 4
        let ideal = 1.0 + 1.0 / 3f64.log2() + 0.5;
        let expected = [2.0 / 4.0, 2.0 / 3.0, dcg / ideal, (1.0 + 2.0 / 3.0) / 3.0];
        actual.iter().zip(expected).for_each(|(actual, expected)| assert!((actual - expected).abs() < 1e-12));
        assert_eq!(quality(&list, &[5, 7], 2), [1.0; 4]);
        assert_eq!(quality(&[], &[5], 2), [0.0; 4]);
    }

    #[test]
    fn top_items_are_sorted_and_exclude_seen_items() {
        let users = Factors { width: 2, values: vec![1.0, 0.0, 0.0, 1.0] };
        let items = Factors { width: 2, values: vec![1.0, 5.0, 3.0, 5.0, 2.0, 1.0, 9.0, 0.0] };
        let seen: [&[u32]; 2] = [&[3], &[]];
        let mut actual = Vec::new();
        best(
            &users,
            &items,
            3,
            |user| seen[user],
            |user, list| {
                actual
                    .push((user, list.iter().map(|scored| (scored.item, scored.score)).collect::<Vec<_>>()));
            },
        );
        // Ties go to the lower index.
        assert_eq!(
            actual,
            [(0, vec![(1, 3.0), (2, 2.0), (0, 1.0)]), (1, vec![(0, 5.0), (1, 5.0), (2, 1.0)])]
        );
    }

    #[test]
    fn lists_span_blocks_of_items_and_batches_of_users() {
        let (user_count, item_count) = (MAX_USERS_PER_BATCH + 3, 2 * ITEMS_PER_BLOCK + 5);
        // Small integers make the products exact, and give many ties.
        let factors = |count: usize, modulus: usize| Factors {
            width: 2,
            values: (0..2 * count).map(|at| (at * at % modulus) as f32 - 9.0).collect(),
        };
        let (users, items) = (factors(user_count, 23), factors(item_count, 1021));
        let seen: Vec<u32> = (0..item_count as u32).rev().step_by(2).chain([UNKNOWN, 0, 511, 512]).collect();
        let mut visited = 0;
        let check = |user: usize, list: Vec<Scored>| {
            assert_eq!(user, visited);
            visited += 1;
            if user.is_multiple_of(64) {
                let score = |item: u32| {
                    users.row(user).iter().zip(items.row(item as usize)).map(|(u, i)| u * i).sum::<f32>()
                        + 0.0
                };
                let unseen = (0..item_count as u32).filter(|item| !seen[user % 3..].contains(item));
                let mut expected: Vec<_> = unseen.map(|item| Scored { item, score: score(item) }).collect();
                expected.sort_by(|a, b| b.cmp(a));
                assert_eq!(list, expected[..20]);
            }
        };
        best(&users, &items, 20, |user| &seen[user % 3..], check);
        assert_eq!(visited, user_count);
    }
}
