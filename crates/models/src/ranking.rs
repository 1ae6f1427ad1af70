//! Batched top-k item selection and ranking metrics.

mod norm_tiers;

use dunlin::algorithm::Baseline;
use dunlin::data::{Contents, Ratings, UNKNOWN};
use dunlin::{Block, Sums, Table};
use dunlin_math::isa;
use dunlin_math::product::Product;
pub(crate) use norm_tiers::NormTiers;
use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::convert::Infallible;

/// The number of items that are scored at a time.
const ITEMS_PER_BLOCK: usize = 512;
/// The maximum number of users that share a pass over the items.
const MAX_USERS_PER_BATCH: usize = 1024;
/// The maximum total length of the top-k lists in a batch of users. A single user's list may be longer.
const MAX_LISTED_ITEMS: usize = 1 << 20;

/// An item and its score, ordered by score. On a tie, the lower item index compares greater.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScoredItem {
    /// The item's index.
    pub item: u32,
    /// The item's score.
    pub score: f32,
}

impl Eq for ScoredItem {}

impl PartialOrd for ScoredItem {
    fn partial_cmp(&self, other: &ScoredItem) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScoredItem {
    fn cmp(&self, other: &ScoredItem) -> Ordering {
        self.score.total_cmp(&other.score).then(other.item.cmp(&self.item))
    }
}

/// Returns the `n` highest `scores` in descending order, excluding scores of −∞.
pub fn top_k(scores: &[f32], n: usize) -> Vec<ScoredItem> {
    let mut top = TopItems::new(n);
    top.add(0, scores);
    top.finish()
}

/// The `n` items with the highest scores so far.
#[derive(Clone, Debug)]
pub(crate) struct TopItems {
    heap: BinaryHeap<Reverse<ScoredItem>>,
    n: usize,
    /// The lowest score that can still enter the list.
    threshold: f32,
}

impl TopItems {
    pub(crate) fn new(n: usize) -> TopItems {
        TopItems { heap: BinaryHeap::new(), n, threshold: f32::MIN }
    }

    /// Considers the items from `first_item` on, except those with a score of −∞.
    pub(crate) fn add(&mut self, first_item: u32, scores: &[f32]) {
        self.add_selected(scores, |index| Some(first_item + index as u32));
    }

    /// Works like [`TopItems::add`]. `item_at` returns the item for an index in `scores`, or `None` to skip it.
    fn add_selected(&mut self, scores: &[f32], item_at: impl Fn(usize) -> Option<u32>) {
        let (heap, n) = (&mut self.heap, self.n);
        for (chunk_start, chunk) in (0..).step_by(32).zip(scores.chunks(32)) {
            let threshold = self.threshold;
            // Most chunks have no candidate, which a vectorized test detects.
            if !chunk.iter().fold(false, |has_candidate, score| has_candidate | (*score >= threshold)) {
                continue;
            }
            for (index, score) in (chunk_start..).zip(chunk).filter(|(_, score)| **score >= threshold) {
                let Some(item) = item_at(index) else { continue };
                let candidate = ScoredItem { item, score: *score };
                if heap.len() < n {
                    heap.push(Reverse(candidate));
                } else if let Some(mut worst) = heap.peek_mut()
                    && candidate > worst.0
                {
                    *worst = Reverse(candidate);
                }
            }
            self.threshold = heap.peek().filter(|_| heap.len() == n).map_or(threshold, |worst| worst.0.score);
        }
    }

    /// Returns the items in descending order.
    pub(crate) fn finish(self) -> Vec<ScoredItem> {
        self.heap.into_sorted_vec().into_iter().map(|Reverse(scored)| scored).collect()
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
        Ok(Factors::from_rows(self.width, rows.iter().map(|row| self.row(*row as usize))))
    }
}

impl RowSource for Table<'_, f32> {
    type Error = Infallible;

    fn shape(&self) -> (usize, usize) {
        (self.rows(), self.width())
    }

    fn select(&self, rows: &[u32]) -> Result<Factors, Infallible> {
        Ok(Factors::from_rows(self.width(), rows.iter().map(|row| self.row(*row as usize))))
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
    pub(crate) fn from_rows<'a>(width: usize, rows: impl ExactSizeIterator<Item = &'a [f32]>) -> Factors {
        let mut values = Vec::with_capacity(rows.len() * width);
        rows.for_each(|row| values.extend_from_slice(row));
        Factors { width, values }
    }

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

/// Calls `visit(user, list)` for each row of `users` with the `n` items that have the highest dot
/// product, excluding the items in `seen(user)`.
pub fn top_items<'a>(
    users: &Factors,
    items: &Factors,
    n: usize,
    seen: impl Fn(usize) -> &'a [u32],
    mut visit: impl FnMut(usize, Vec<ScoredItem>),
) {
    rank_in_memory(users, items, n, &seen, &mut visit);
}

/// Implements [`top_items`] without generics, so that it is compiled once and with this crate's optimization
/// level.
fn rank_in_memory<'a>(
    users: &Factors,
    items: &dyn RowSource<Error = Infallible>,
    n: usize,
    seen: &dyn Fn(usize) -> &'a [u32],
    visit: &mut dyn FnMut(usize, Vec<ScoredItem>),
) {
    let Ok(tiers) = NormTiers::new(items, users.count());
    let Ok(()) = rank_items(users, (items, &tiers), n, seen, visit);
}

/// The search for one user's list.
struct Search {
    user: usize,
    user_norm: f64,
    /// The excluded items, in ascending order.
    seen: Vec<u32>,
    list: TopItems,
}

/// Implements [`top_items`] for any [`RowSource`]. Each batch of users reads each of the `items` at most once.
pub(crate) fn rank_items<'a, E>(
    users: &Factors,
    (items, tiers): (&dyn RowSource<Error = E>, &NormTiers),
    n: usize,
    seen: &dyn Fn(usize) -> &'a [u32],
    visit: &mut dyn FnMut(usize, Vec<ScoredItem>),
) -> Result<(), E> {
    let (item_count, width) = items.shape();
    let (mut product, mut scores) = (Product::new(isa::matrix_level()), Vec::new());
    let batch_size = users_per_batch(n.min(item_count));
    let start_search = |user: usize| {
        let mut seen = seen(user).to_vec();
        seen.sort_unstable();
        Search { user, user_norm: norm_tiers::norm(users.row(user)), seen, list: TopItems::new(n) }
    };
    for start in (0..users.count()).step_by(batch_size) {
        let mut batch: Vec<Search> = (start..users.count()).take(batch_size).map(start_search).collect();
        let mut open: Vec<&mut Search> = batch.iter_mut().collect();
        for tier in tiers.tiers() {
            open.retain(|search| !tier.is_below(search.user_norm, search.list.threshold));
            if open.is_empty() {
                break;
            }
            let rows = Factors::from_rows(width, open.iter().map(|search| users.row(search.user)));
            product.left(&rows.values, [width, 1], open.len(), width);
            tiers.for_each_block(tier, items, &mut |items, block| {
                scores.clear();
                scores.resize(open.len() * items.len(), 0.0);
                product.right(&block.values, [width, 1], items.len(), width).add_to(&mut scores, items.len());
                for (search, scores) in open.iter_mut().zip(scores.chunks_exact(items.len())) {
                    let is_unseen = |item: &u32| search.seen.binary_search(item).is_err();
                    search.list.add_selected(scores, |index| Some(items[index]).filter(is_unseen));
                }
            })?;
        }
        batch.into_iter().for_each(|search| visit(search.user, search.list.finish()));
    }
    Ok(())
}

/// Returns the number of users that are ranked together if each gets a list of `n` items.
pub(crate) fn users_per_batch(n: usize) -> usize {
    (MAX_LISTED_ITEMS / n.max(1)).clamp(1, MAX_USERS_PER_BATCH)
}

/// Returns the memory that [`rank_items`] needs for `users` and items of this shape, excluding the seen
/// items.
pub(crate) fn working_bytes(users: usize, (items, width): (usize, usize), n: usize) -> usize {
    let (users, block) = (users.min(users_per_batch(n.min(items))), items.min(ITEMS_PER_BLOCK));
    // Rows are read, copied and packed. A heap's capacity can be twice its length.
    (users * block + (4 * users + 3 * block) * width) * size_of::<f32>()
        + 2 * users * n.min(items) * size_of::<ScoredItem>()
}

/// Returns the items of `user`. `ratings` must be sorted by user.
pub fn items_of(ratings: &Ratings, user: u32) -> &[u32] {
    let start = ratings.users.partition_point(|other| *other < user);
    let length = ratings.users[start..].partition_point(|other| *other == user);
    &ratings.items[start..start + length]
}

/// Returns the precision, recall, normalized discounted cumulative gain and average precision of the first
/// `k` items of `ranked`. `relevant` lists the relevant items and must be sorted and non-empty.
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
pub fn ranking_metrics(ranked: &[ScoredItem], relevant: &[u32], k: usize) -> [f64; 4] {
    let discount = |position: usize| 1.0 / (position as f64 + 2.0).log2();
    let max_hits = k.min(relevant.len());
    let (mut hits, mut dcg, mut precision_sum) = (0.0, 0.0, 0.0);
    for (position, scored) in ranked.iter().take(k).enumerate() {
        if relevant.binary_search(&scored.item).is_ok() {
            hits += 1.0;
            dcg += discount(position);
            precision_sum += hits / (position as f64 + 1.0);
        }
    }
    let ideal_dcg: f64 = (0..max_hits).map(discount).sum();
    [hits / k as f64, hits / relevant.len() as f64, dcg / ideal_dcg, precision_sum / max_hits as f64]
}

/// Names of the sums of [`add_test_metrics`], in the order of [`ranking_metrics`].
const METRIC_NAMES: [&str; 4] = ["precision", "recall", "ndcg", "map"];

/// Adds the [`ranking_metrics`] of each test user's recommendations to `sums`, and the user count as `users`.
///
/// A user is included if one of their test items is known to the model and absent from their training ratings
/// in `train_block`. `user_factors(user)` returns a user's factors.
pub fn add_test_metrics<'a>(
    (test, train_block): (&Ratings, Option<&Block>),
    user_factors: impl Fn(u32) -> &'a [f32],
    items: &Factors,
    k: usize,
    sums: &mut Sums,
) {
    add_ranking_metrics((test, train_block), &user_factors, items, k, sums);
}

/// Implements [`add_test_metrics`] for any items in memory.
pub(crate) fn add_ranking_metrics<'a>(
    (test, train_block): (&Ratings, Option<&Block>),
    user_factors: &dyn Fn(u32) -> &'a [f32],
    items: &dyn RowSource<Error = Infallible>,
    k: usize,
    sums: &mut Sums,
) {
    let (users, mut totals) = (TestUsers::new(test, train_block), [0.0; 4]);
    let rows = Factors::from_rows(items.shape().1, users.users.iter().map(|user| user_factors(*user)));
    let add_list = &mut |index, ranked: Vec<ScoredItem>| users.add_list(index, &ranked, k, &mut totals);
    rank_in_memory(&rows, items, k, &|index| users.seen[index], add_list);
    users.add_totals(totals, sums);
}

/// Returns the baseline that recommends the `k` unseen items with the most users, or `None` if no item has any. Ties go
/// to the lower index.
pub(crate) fn popularity_baseline(users_per_item: &[u32], k: usize) -> Option<Baseline> {
    let mut by_popularity: Vec<u32> = (0..users_per_item.len() as u32).collect();
    by_popularity.sort_by_key(|item| Reverse(users_per_item[*item as usize]));
    let baseline = Baseline::new("recommends the items with the most users", move |unit, sums| {
        let Contents::Ratings(test) = &unit.block.contents else { return };
        let (users, mut totals) = (TestUsers::new(test, unit.beside), [0.0; 4]);
        for (index, seen) in users.seen.iter().enumerate() {
            let mut seen = seen.to_vec();
            seen.sort_unstable();
            let unseen = by_popularity.iter().filter(|item| seen.binary_search(item).is_err());
            let ranked: Vec<_> = unseen.take(k).map(|item| ScoredItem { item: *item, score: 0.0 }).collect();
            users.add_list(index, &ranked, k, &mut totals);
        }
        users.add_totals(totals, sums);
    });
    users_per_item.iter().any(|count| *count > 0).then_some(baseline)
}

/// The users that [`add_test_metrics`] includes.
struct TestUsers<'a> {
    users: Vec<u32>,
    /// The training items of each user.
    seen: Vec<&'a [u32]>,
    /// The other test items of each user, sorted.
    relevant: Vec<Vec<u32>>,
}

impl<'a> TestUsers<'a> {
    fn new(test: &Ratings, train_block: Option<&'a Block>) -> TestUsers<'a> {
        let pairs = test.users.iter().zip(&test.items).zip(&test.ratings);
        let known_pairs = pairs.filter(|((user, item), _)| **user != UNKNOWN && **item != UNKNOWN);
        let mut counts: Vec<(u32, u32, f32)> =
            known_pairs.map(|((user, item), count)| (*user, *item, *count)).collect();
        counts.sort_by_key(|(user, item, _)| (*user, *item));
        let mut users = TestUsers { users: Vec::new(), seen: Vec::new(), relevant: Vec::new() };
        for user_pairs in counts.chunk_by(|a, b| a.0 == b.0) {
            let seen_items = match train_block.map(|block| &block.contents) {
                Some(Contents::Ratings(seen)) => items_of(seen, user_pairs[0].0),
                _ => &[],
            };
            let mut sorted_seen = seen_items.to_vec();
            sorted_seen.sort_unstable();
            // A pair whose counts cancel, such as a returned purchase, is not relevant.
            let unseen_items: Vec<u32> = user_pairs
                .chunk_by(|a, b| a.1 == b.1)
                .filter(|duplicates| duplicates.iter().map(|(_, _, count)| count).sum::<f32>() > 0.0)
                .map(|duplicates| duplicates[0].1)
                .filter(|item| sorted_seen.binary_search(item).is_err())
                .collect();
            if !unseen_items.is_empty() {
                users.users.push(user_pairs[0].0);
                users.seen.push(seen_items);
                users.relevant.push(unseen_items);
            }
        }
        users
    }

    /// Adds the metrics of the recommendations for the user at `index` to `totals`.
    fn add_list(&self, index: usize, ranked: &[ScoredItem], k: usize, totals: &mut [f64; 4]) {
        let metrics = ranking_metrics(ranked, &self.relevant[index], k);
        totals.iter_mut().zip(metrics).for_each(|(total, value)| *total += value);
    }

    fn add_totals(&self, totals: [f64; 4], sums: &mut Sums) {
        METRIC_NAMES.iter().zip(totals).for_each(|(name, total)| sums.add(name, total));
        sums.add("users", self.users.len() as f64);
    }
}

/// Returns the per-user means of the sums added by [`add_test_metrics`], or `None` if there were no users.
pub fn mean_metrics(sums: &Sums) -> Option<[f64; 4]> {
    let users = sums.get("users");
    (users > 0.0).then(|| METRIC_NAMES.map(|name| sums.get(name) / users))
}

// The names of earlier releases.
#[doc(hidden)]
pub use self::{
    ScoredItem as Scored, add_test_metrics as measure, mean_metrics as means, ranking_metrics as quality,
    top_items as best, top_k as best_of,
};

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    /// With k = 4, the list contains two of the three relevant items: item 7 at position 1 and item 3 at
    /// position 3.
    #[test]
    fn ranking_metrics_match_their_definitions() {
        let list: Vec<ScoredItem> =
            [7, 5, 3, 9, 4].map(|item| ScoredItem { item, score: 1.0 / item as f32 }).into();
        let actual = ranking_metrics(&list, &[3, 4, 7], 4);
        let dcg = 1.0 + 0.5; // 1 / log₂ 2 and 1 / log₂ 4
        let ideal_dcg = 1.0 + 1.0 / 3f64.log2() + 0.5;
        let expected = [2.0 / 4.0, 2.0 / 3.0, dcg / ideal_dcg, (1.0 + 2.0 / 3.0) / 3.0];
        actual.iter().zip(expected).for_each(|(actual, expected)| assert!((actual - expected).abs() < 1e-12));
        assert_eq!(ranking_metrics(&list, &[5, 7], 2), [1.0; 4]);
        assert_eq!(ranking_metrics(&[], &[5], 2), [0.0; 4]);
    }

    #[test]
    fn top_items_are_sorted_and_exclude_seen_items() {
        let users = Factors { width: 2, values: vec![1.0, 0.0, 0.0, 1.0] };
        let items = Factors { width: 2, values: vec![1.0, 5.0, 3.0, 5.0, 2.0, 1.0, 9.0, 0.0] };
        let seen: [&[u32]; 2] = [&[3], &[]];
        let mut actual = Vec::new();
        top_items(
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
            values: (0..2 * count).map(|index| (index * index % modulus) as f32 - 9.0).collect(),
        };
        let (users, items) = (factors(user_count, 23), factors(item_count, 1021));
        let seen: Vec<u32> = (0..item_count as u32).rev().step_by(2).chain([UNKNOWN, 0, 511, 512]).collect();
        let mut visited = 0;
        let check = |user: usize, list: Vec<ScoredItem>| {
            assert_eq!(user, visited);
            visited += 1;
            if user.is_multiple_of(64) {
                let score = |item: u32| {
                    users.row(user).iter().zip(items.row(item as usize)).map(|(u, i)| u * i).sum::<f32>()
                        + 0.0
                };
                let unseen = (0..item_count as u32).filter(|item| !seen[user % 3..].contains(item));
                let mut expected: Vec<_> =
                    unseen.map(|item| ScoredItem { item, score: score(item) }).collect();
                expected.sort_by(|a, b| b.cmp(a));
                assert_eq!(list, expected[..20]);
            }
        };
        top_items(&users, &items, 20, |user| &seen[user % 3..], check);
        assert_eq!(visited, user_count);
    }

    /// Returns `count` rows whose norms span many orders of magnitude, some of them equal or zero.
    fn long_tailed_factors(count: usize, width: usize) -> Factors {
        let mut rng = dunlin::rng::stream(1, "factors", &[count as u64]);
        let mut factors = Factors { width, values: Vec::new() };
        for row in 0..count {
            let scale = if row % 50 == 7 { 0.0 } else { rng.unit().powi(8) };
            match row % 10 {
                9 => factors.values.extend_from_within(row / 2 * width..(row / 2 + 1) * width),
                _ => factors.values.extend((0..width).map(|_| (scale * (rng.unit() - 0.3)) as f32)),
            }
        }
        factors
    }

    /// A source that counts the rows that are read.
    struct CountedRows(Factors, Cell<usize>);

    impl RowSource for CountedRows {
        type Error = Infallible;

        fn shape(&self) -> (usize, usize) {
            self.0.shape()
        }

        fn select(&self, rows: &[u32]) -> Result<Factors, Infallible> {
            self.1.set(self.1.get() + rows.len());
            self.0.select(rows)
        }
    }

    fn lists(users: &Factors, items: &CountedRows, tiers: &NormTiers, n: usize) -> Vec<Vec<ScoredItem>> {
        let (seen, mut lists) = (Vec::from_iter((0..items.0.count() as u32).step_by(3)), Vec::new());
        items.1.set(0);
        let Ok(()) =
            rank_items(users, (items, tiers), n, &|user| &seen[user..], &mut |_, list| lists.push(list));
        lists
    }

    #[test]
    fn pruning_by_norm_does_not_change_any_list() {
        for (count, width, n) in [(513, 1, 5), (1024, 3, 1), (5000, 2, 700), (5000, 9, 10), (1500, 4, 2000)] {
            let (users, mut items) = (long_tailed_factors(100, width), long_tailed_factors(count, width));
            items.values[width] = -f32::NAN;
            let items = CountedRows(items, Cell::new(0));
            let Ok(tiers) = NormTiers::new(&items, users.count());
            assert!(tiers.tiers().len() > 1);
            let expected = lists(&users, &items, &NormTiers::single(count), n);
            assert!(lists(&users, &items, &tiers, n) == expected, "{count} items of width {width}");
        }
    }

    #[test]
    fn items_with_short_factors_are_not_read() {
        let users = Factors { width: 4, values: (0..400).map(|index| 1.0 + (index % 7) as f32).collect() };
        let items = CountedRows(long_tailed_factors(20_000, 4), Cell::new(0));
        let Ok(tiers) = NormTiers::new(&items, users.count());
        assert!(lists(&users, &items, &tiers, 10).iter().all(|list| list.len() == 10));
        assert!(items.1.get() <= 2048, "{} rows", items.1.get());
    }
}
