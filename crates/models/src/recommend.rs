//! Recommendations from a trained model: top items for known and new users, and similar items.

mod history;

use crate::mf::als::{Layout, solve};
use crate::ranking::{self, Factors, Scored, items_of};
use crate::{implicit, mf};
use dunlin::algorithm::{Build, StrategyKind, TrainingContext};
use dunlin::data::Batches;
use dunlin::model::{Predictor, SavedModel};
use dunlin::util::parallel::{Emit, map_in_order};
use dunlin::{Error, Result};
pub use history::fitted_batches;
pub use history::{fitted_ratings, no_ratings, ratings_by_user, seen_batches, training_ratings};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// The number of users that one task ranks items for.
const USERS_PER_TASK: usize = 1024;

/// A recommender backed by a trained `mf` or `implicit` model.
#[derive(Clone, Debug)]
pub struct Recommender {
    /// One row per user: the factors, then the bias if biases are enabled.
    users: Factors,
    /// One row per item, in the same layout.
    items: Factors,
    rank: usize,
    /// The global mean rating.
    mean: f32,
    objective: Objective,
    /// The initial normal-equation sums of every new user. For [`Objective::Implicit`], they contain the Gram
    /// matrix of the item factors; otherwise they are 0.
    sums: Vec<f32>,
}

/// The objective that a new user's factors minimize.
#[derive(Clone, Copy, Debug)]
enum Objective {
    /// Squared rating errors, with these per-rating penalties on factors and biases.
    Explicit([f64; 2]),
    /// Confidence-weighted errors over all pairs, with the confidence scale α and the L2 penalty λ.
    Implicit([f64; 2]),
}

impl Recommender {
    /// Creates a recommender from a saved model.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the model is neither `mf` nor `implicit`.
    pub fn new(saved: &SavedModel) -> Result<Recommender> {
        let shape = &saved.card.shape;
        let (rank, mean, objective) = match saved.card.model.as_str() {
            "mf" => {
                let config: mf::Config = settings(saved)?;
                let unit = if config.unit > 0.0 { config.unit } else { f64::from(mf::unit(shape)) };
                let penalties = [config.regularisation * unit, config.regularisation];
                (config.rank, shape.mean_target as f32, Objective::Explicit(penalties))
            }
            "implicit" => {
                let options: implicit::Options = settings(saved)?;
                let (model, _) = options.build(&TrainingContext::alone(StrategyKind::AllReduce, shape))?;
                let penalty = f64::from(model.penalty(&saved.params));
                (options.config.rank, 0.0, Objective::Implicit([options.config.alpha, penalty]))
            }
            other => {
                let text =
                    format!("{other} cannot make recommendations; use mf for ratings or implicit for clicks");
                return Err(Error::Usage(text));
            }
        };
        let table = |index: usize| {
            let table = saved.params.table::<f32>(index);
            let values: Vec<f32> = table.range().flat_map(|row| table.row(row)).copied().collect();
            Factors { width: saved.params.replicas[index].spec.width, values }
        };
        let (users, items) = (table(0), table(1));
        let layout = Layout::new(rank, items.width > rank);
        let mut sums = vec![0.0; layout.width()];
        if let Objective::Implicit(_) = objective {
            for (i, row) in items.gram().chunks_exact(rank).enumerate() {
                (0..=i).for_each(|j| sums[layout.at(i, j)] = row[j]);
            }
        }
        Ok(Recommender { users, items, rank, mean, objective, sums })
    }

    /// Returns the rows of the given training users, for use with [`Recommender::best`].
    pub fn rows(&self, users: &[u32]) -> Factors {
        let values = users.iter().flat_map(|user| self.users.row(*user as usize)).copied().collect();
        Factors { width: self.users.width, values }
    }

    /// Returns the row of a new user with the given ratings or counts, solved exactly with the items fixed.
    #[doc(alias = "fold_in")]
    pub fn row_of(&self, ratings: &[(u32, f32)]) -> Vec<f32> {
        let has_bias = self.items.width > self.rank;
        let layout = Layout::new(self.rank, has_bias);
        let (mut sums, mut row) = (self.sums.clone(), vec![0.0; self.items.width]);
        let mut add = |item: &[f32], weight: f32, target: f32| {
            let x = |at: usize| if at == self.rank { 1.0 } else { item[at] };
            for i in 0..item.len() {
                (0..=i).for_each(|j| sums[layout.at(i, j)] += weight * x(i) * x(j));
                sums[layout.right() + i] += target * x(i);
            }
        };
        let penalties = match self.objective {
            Objective::Explicit(penalties) => {
                for (item, rating) in ratings {
                    let item = self.items.row(*item as usize);
                    let bias = if has_bias { item[self.rank] } else { 0.0 };
                    add(item, 1.0, rating - self.mean - bias);
                }
                sums[layout.count()] = ratings.len() as f32;
                penalties
            }
            Objective::Implicit([alpha, penalty]) => {
                let mut counts: BTreeMap<u32, f32> = BTreeMap::new();
                ratings.iter().for_each(|(item, count)| *counts.entry(*item).or_default() += count);
                for (item, count) in counts.into_iter().filter(|(_, count)| *count > 0.0) {
                    let weight = alpha as f32 * count;
                    add(self.items.row(item as usize), weight, 1.0 + weight);
                }
                sums[layout.count()] = 1.0;
                [penalty; 2]
            }
        };
        solve(layout, &sums, penalties, &mut row);
        row
    }

    /// Calls `visit(index, top_items)` with the `n` best items for each user in `rows`, excluding the items in
    /// `seen(index)`.
    #[doc(alias = "recommend")]
    pub fn best<'a>(
        &self,
        rows: &Factors,
        n: usize,
        seen: impl Fn(usize) -> &'a [u32],
        mut visit: impl FnMut(usize, Vec<Scored>),
    ) {
        // Replace each user's bias by 1, so that the product adds the item's bias. The user's bias does not
        // affect the order and is added afterward.
        let mut users = rows.clone();
        let biases: Vec<f32> = match rows.width > self.rank {
            true => users
                .values
                .iter_mut()
                .skip(self.rank)
                .step_by(rows.width)
                .map(|b| std::mem::replace(b, 1.0))
                .collect(),
            false => Vec::new(),
        };
        ranking::best(&users, &self.items, n, seen, |index, mut best| {
            let offset = self.mean + biases.get(index).copied().unwrap_or(0.0);
            best.iter_mut().for_each(|scored| scored.score += offset);
            visit(index, best);
        });
    }

    /// Passes the `n` best items for each of the training `users` to `visit`, in order, excluding those in `seen`
    /// ([`seen_batches`]). The users' rows come from `predictor`, so they need not be in memory.
    ///
    /// # Errors
    /// Returns the error of `visit`, or an error if the model or `seen` cannot be read.
    pub fn best_for_users(
        &self,
        (predictor, threads): (&Predictor, usize),
        users: &[u32],
        n: usize,
        seen: &Batches,
        visit: Emit<(usize, Vec<Scored>)>,
    ) -> Result<()> {
        let produce = |task: usize, emit: Emit<Vec<(usize, Vec<Scored>)>>| {
            let first = task * USERS_PER_TASK;
            let users = &users[first..users.len().min(first + USERS_PER_TASK)];
            let rows = Factors { width: self.items.width, values: predictor.rows(0, users)? };
            let (seen, mut lists) = (seen_items(seen, users)?, Vec::new());
            self.best(&rows, n, |index| &seen[index], |index, best| lists.push((first + index, best)));
            emit(lists)
        };
        let tasks = users.len().div_ceil(USERS_PER_TASK);
        map_in_order(tasks, (threads, 2), &produce, &mut |lists: Vec<_>| {
            lists.into_iter().try_for_each(&mut *visit)
        })
    }

    /// Returns the `n` items whose factors have the highest cosine similarity to those of `item`.
    pub fn similar(&self, item: u32, n: usize) -> Vec<Scored> {
        let factors = |item: usize| &self.items.row(item)[..self.rank];
        let dot = |left: &[f32], right: &[f32]| left.iter().zip(right).map(|(l, r)| l * r).sum::<f32>();
        let query = factors(item as usize);
        let length = dot(query, query).sqrt().max(1e-30);
        let similarity = |other: usize| {
            let (is_query, other) = (other == item as usize, factors(other));
            let cosine = dot(query, other) / (length * dot(other, other).sqrt().max(1e-30));
            if is_query { f32::NEG_INFINITY } else { cosine.min(1.0) }
        };
        ranking::best_of(&(0..self.items.count()).map(similarity).collect::<Vec<_>>(), n)
    }
}

/// Returns the items of each of `users`, loading each block of `seen` at most once.
fn seen_items(seen: &Batches, users: &[u32]) -> Result<Vec<Vec<u32>>> {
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

fn settings<C: DeserializeOwned>(saved: &SavedModel) -> Result<C> {
    serde_json::from_value(saved.card.settings.clone())
        .map_err(|error| Error::Damaged(format!("settings of {}: {error}", saved.card.model)))
}
