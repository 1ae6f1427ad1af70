//! Recommendations from a trained model: top items for known and new users, and similar items.

mod history;
mod streamed;

use crate::implicit::Penalty;
use crate::mf::als::{Layout, solve};
use crate::ranking::{self, Factors, RowSource, ScoredItem, TopItems};
use crate::{implicit, mf};
use dunlin::algorithm::{Build, StrategyKind, TrainingContext};
use dunlin::model::SavedModel;
use dunlin::{Error, Result};
pub use history::{
    no_ratings, original_batches, original_ratings, ratings_by_user, seen_batches, seen_by_new_users,
    training_ratings,
};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
pub use streamed::{ListEncoder, ListSink, StreamedRecommender};

/// The indices of the tables of `mf` and `implicit`.
const USERS: usize = 0;
const ITEMS: usize = 1;

/// A recommender backed by a trained `mf` or `implicit` model.
#[derive(Clone, Debug)]
pub struct Recommender {
    /// One row per user: the factors, then the bias if biases are enabled.
    users: Factors,
    /// One row per item, in the same layout.
    items: Factors,
    scorer: Scorer,
    /// The result of [`Scorer::initial_sums`].
    initial_sums: Vec<f32>,
}

/// The settings that turn rows of users and items into scores.
#[derive(Clone, Copy, Debug)]
struct Scorer {
    rank: usize,
    /// The global mean rating.
    mean: f32,
    objective: Objective,
}

/// The objective that a new user's factors minimize.
#[derive(Clone, Copy, Debug)]
enum Objective {
    /// Squared rating errors, with these per-rating penalties on factors and biases.
    Explicit { penalties: [f64; 2] },
    /// Confidence-weighted errors over all pairs, with the confidence scale α and the L2 penalty λ.
    Implicit { alpha: f64, penalty: Penalty },
}

impl Recommender {
    /// Creates a recommender from a saved model.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the model is neither `mf` nor `implicit`.
    pub fn new(saved: &SavedModel) -> Result<Recommender> {
        let scorer = Scorer::new(saved)?;
        let table = |index: usize| {
            let table = saved.params.table::<f32>(index);
            Factors::from_rows(table.width(), table.range().map(|row| table.row(row)))
        };
        let (users, items) = (table(USERS), table(ITEMS));
        let Ok(initial_sums) = scorer.initial_sums(&items);
        Ok(Recommender { users, items, scorer, initial_sums })
    }

    /// Returns the factors of the given training users, for use with [`Recommender::recommend`].
    pub fn user_factors(&self, users: &[u32]) -> Factors {
        let Ok(rows) = self.users.select(users);
        rows
    }

    /// Returns the factors of a new user with the given ratings or counts, solved exactly with the items
    /// fixed.
    pub fn fold_in(&self, ratings: &[(u32, f32)]) -> Vec<f32> {
        let Ok(row) = self.scorer.fold_in(&self.items, &self.initial_sums, ratings);
        row
    }

    /// Calls `visit(index, top_items)` with the `n` best items for each user in `rows`, excluding the items
    /// in `seen(index)`.
    pub fn recommend<'a>(
        &self,
        rows: &Factors,
        n: usize,
        seen: impl Fn(usize) -> &'a [u32],
        mut visit: impl FnMut(usize, Vec<ScoredItem>),
    ) {
        let (users, offsets) = self.scorer.split_offsets(rows.clone());
        ranking::top_items(&users, &self.items, n, seen, |index, top_items| {
            visit(index, add_offset(top_items, offsets[index]))
        });
    }

    /// Returns the `n` items whose factors have the highest cosine similarity to those of `item`.
    pub fn similar_items(&self, item: u32, n: usize) -> Vec<ScoredItem> {
        let Ok(top_items) = self.scorer.similar_items(&self.items, item, n);
        top_items
    }
}

impl Scorer {
    fn new(saved: &SavedModel) -> Result<Scorer> {
        let shape = &saved.card.shape;
        let (rank, mean, objective) = match saved.card.model.as_str() {
            "mf" => {
                let options @ mf::Options { config, .. } = &settings(saved)?;
                let penalties =
                    [config.regularisation * f64::from(options.unit(shape)), config.regularisation];
                (config.rank, options.mean(shape), Objective::Explicit { penalties })
            }
            "implicit" => {
                let options: implicit::Options = settings(saved)?;
                let (model, _) =
                    options.build(&TrainingContext::single_lane(StrategyKind::AllReduce, shape))?;
                let penalty = model.user_penalty(&saved.params);
                (options.config.rank, 0.0, Objective::Implicit { alpha: options.config.alpha, penalty })
            }
            other => {
                let text =
                    format!("{other} cannot make recommendations; use mf for ratings or implicit for clicks");
                return Err(Error::Usage(text));
            }
        };
        Ok(Scorer { rank, mean, objective })
    }

    /// Returns the initial normal-equation sums of every new user. For [`Objective::Implicit`], they contain
    /// the Gram matrix of the item factors; otherwise they are 0.
    fn initial_sums<E>(&self, items: &dyn RowSource<Error = E>) -> std::result::Result<Vec<f32>, E> {
        let layout = Layout::new(self.rank, items.shape().1 > self.rank);
        let mut sums = vec![0.0; layout.width()];
        if let Objective::Implicit { .. } = self.objective {
            let mut gram = vec![0.0; self.rank * self.rank];
            items.for_each_block(&mut |_, block| block.add_gram_to(&mut gram))?;
            for (i, row) in gram.chunks_exact(self.rank).enumerate() {
                (0..=i).for_each(|j| sums[layout.matrix_offset(i, j)] = row[j]);
            }
        }
        Ok(sums)
    }

    /// Returns the row of a new user, given the result of [`Scorer::initial_sums`].
    fn fold_in<E>(
        &self,
        items: &dyn RowSource<Error = E>,
        initial_sums: &[f32],
        ratings: &[(u32, f32)],
    ) -> std::result::Result<Vec<f32>, E> {
        let width = items.shape().1;
        let has_bias = width > self.rank;
        let layout = Layout::new(self.rank, has_bias);
        let (mut sums, mut row) = (initial_sums.to_vec(), vec![0.0; width]);
        let mut add = |item: &[f32], weight: f32, target: f32| {
            let x = |index: usize| if index == self.rank { 1.0 } else { item[index] };
            for i in 0..item.len() {
                (0..=i).for_each(|j| sums[layout.matrix_offset(i, j)] += weight * x(i) * x(j));
                sums[layout.rhs_offset() + i] += target * x(i);
            }
        };
        let penalties = match self.objective {
            Objective::Explicit { penalties } => {
                for (item, rating) in ratings {
                    let item = items.select(&[*item])?.values;
                    let bias = if has_bias { item[self.rank] } else { 0.0 };
                    add(&item, 1.0, rating - self.mean - bias);
                }
                sums[layout.count_offset()] = ratings.len() as f32;
                penalties
            }
            Objective::Implicit { alpha, penalty } => {
                let mut counts: BTreeMap<u32, f32> = BTreeMap::new();
                ratings.iter().for_each(|(item, count)| *counts.entry(*item).or_default() += count);
                counts.retain(|_, count| *count > 0.0);
                let penalty = f64::from(penalty.of_row(counts.len()));
                for (item, count) in counts {
                    let weight = alpha as f32 * count;
                    add(&items.select(&[item])?.values, weight, 1.0 + weight);
                }
                sums[layout.count_offset()] = 1.0;
                [penalty; 2]
            }
        };
        solve(layout, &sums, penalties, &mut row);
        Ok(row)
    }

    /// Replaces each user's bias by 1, so that the product with an item's row adds the item's bias. Also
    /// returns each user's score offset (the global mean plus the user's bias), which does not affect the
    /// ranking.
    fn split_offsets(&self, mut users: Factors) -> (Factors, Vec<f32>) {
        let rows = users.values.chunks_exact_mut(users.width.max(1));
        let bias = |row: &mut [f32]| row.get_mut(self.rank).map_or(0.0, |bias| std::mem::replace(bias, 1.0));
        let offsets = rows.map(|row| self.mean + bias(row)).collect();
        (users, offsets)
    }

    fn similar_items<E>(
        &self,
        items: &dyn RowSource<Error = E>,
        item: u32,
        n: usize,
    ) -> std::result::Result<Vec<ScoredItem>, E> {
        let dot = |left: &[f32], right: &[f32]| left.iter().zip(right).map(|(l, r)| l * r).sum::<f32>();
        let query = &items.select(&[item])?.values[..self.rank];
        let (query_norm, mut top_items) = (dot(query, query).sqrt().max(1e-30), TopItems::new(n));
        items.for_each_block(&mut |first, block| {
            let similarity = |row: usize| {
                let other = &block.row(row)[..self.rank];
                let cosine = dot(query, other) / (query_norm * dot(other, other).sqrt().max(1e-30));
                if first + row as u32 == item { f32::NEG_INFINITY } else { cosine.min(1.0) }
            };
            top_items.add(first, &(0..block.count()).map(similarity).collect::<Vec<_>>());
        })?;
        Ok(top_items.finish())
    }
}

/// Adds `offset` to all scores.
fn add_offset(mut items: Vec<ScoredItem>, offset: f32) -> Vec<ScoredItem> {
    items.iter_mut().for_each(|scored| scored.score += offset);
    items
}

fn settings<C: DeserializeOwned>(saved: &SavedModel) -> Result<C> {
    serde_json::from_value(saved.card.settings.clone())
        .map_err(|error| Error::Damaged(format!("settings of {}: {error}", saved.card.model)))
}
