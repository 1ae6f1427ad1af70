//! Recommendations of a trained model: for users of the training data, for new ones, and items that are alike.

mod history;

use crate::mf::als::{Layout, solve};
use crate::ranking::{self, Factors, Scored};
use crate::{implicit, mf};
use dunlin::algorithm::{Build, StrategyKind, TrainingContext};
use dunlin::model::SavedModel;
use dunlin::{Error, Result};
pub use history::{fitted_ratings, no_ratings, training_ratings};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// A trained `mf` or `implicit` that recommends.
#[derive(Clone, Debug)]
pub struct Recommender {
    /// A row a user: factors, then the bias if there are biases.
    users: Factors,
    /// The same of items.
    items: Factors,
    rank: usize,
    /// What biases are added to.
    mean: f32,
    how: How,
    /// For [`How::Done`], the sums that every new row begins with: Σ q qᵀ.
    sums: Vec<f32>,
}

/// What the row of a new user minimises.
#[derive(Clone, Copy, Debug)]
enum How {
    /// Errors of ratings, and these weights of squared factors and biases, for each of them.
    Rated([f64; 2]),
    /// Weighted errors of all pairs: α and λ.
    Done([f64; 2]),
}

impl Recommender {
    /// Of a saved model.
    ///
    /// # Errors
    /// [`Error::Usage`] if it recommends nothing.
    pub fn new(saved: &SavedModel) -> Result<Recommender> {
        let shape = &saved.card.shape;
        let (rank, mean, how) = match saved.card.model.as_str() {
            "mf" => {
                let config: mf::Config = settings(saved)?;
                let unit = if config.unit > 0.0 { config.unit } else { f64::from(mf::unit(shape)) };
                let weights = [config.regularisation * unit, config.regularisation];
                (config.rank, shape.mean_target as f32, How::Rated(weights))
            }
            "implicit" => {
                let options: implicit::Options = settings(saved)?;
                let (model, _) = options.build(&TrainingContext::alone(StrategyKind::AllReduce, shape))?;
                let penalty = f64::from(model.penalty(&saved.params));
                (options.config.rank, 0.0, How::Done([options.config.alpha, penalty]))
            }
            other => {
                let text =
                    format!("{other} recommends nothing; mf does, from ratings, and implicit, from clicks");
                return Err(Error::Usage(text));
            }
        };
        let table = |number: usize| {
            let table = saved.params.table::<f32>(number);
            let values: Vec<f32> = table.range().flat_map(|row| table.row(row)).copied().collect();
            Factors { width: saved.params.replicas[number].spec.width, values }
        };
        let (users, items) = (table(0), table(1));
        let layout = Layout::new(rank, items.width > rank);
        let mut sums = vec![0.0; layout.width()];
        if let How::Done(_) = how {
            for (i, row) in items.gram().chunks_exact(rank).enumerate() {
                (0..=i).for_each(|j| sums[layout.at(i, j)] = row[j]);
            }
        }
        Ok(Recommender { users, items, rank, mean, how, sums })
    }

    /// The rows of these users of the training data, as [`Recommender::best`] takes them.
    pub fn rows(&self, users: &[u32]) -> Factors {
        let values = users.iter().flat_map(|user| self.users.row(*user as usize)).copied().collect();
        Factors { width: self.users.width, values }
    }

    /// The row of a new user with these ratings or counts of items: the exact solution with the items as they are.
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
        let weights = match self.how {
            How::Rated(weights) => {
                for (item, rating) in ratings {
                    let item = self.items.row(*item as usize);
                    let bias = if has_bias { item[self.rank] } else { 0.0 };
                    add(item, 1.0, rating - self.mean - bias);
                }
                sums[layout.count()] = ratings.len() as f32;
                weights
            }
            How::Done([alpha, penalty]) => {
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
        solve(layout, &sums, weights, &mut row);
        row
    }

    /// Calls `take(place, its n best items)` for every one of `rows`, which are users, without what `seen(place)` names.
    pub fn best<'a>(
        &self,
        rows: &Factors,
        n: usize,
        seen: impl Fn(usize) -> &'a [u32],
        mut take: impl FnMut(usize, Vec<Scored>),
    ) {
        // An item's bias counts once, and a user's is the same for all items.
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
        ranking::best(&users, &self.items, n, seen, |place, mut best| {
            let more = self.mean + biases.get(place).copied().unwrap_or(0.0);
            best.iter_mut().for_each(|scored| scored.score += more);
            take(place, best);
        });
    }

    /// The `n` items most like this one, by the cosine of their factors.
    pub fn similar(&self, item: u32, n: usize) -> Vec<Scored> {
        let factors = |item: usize| &self.items.row(item)[..self.rank];
        let dot = |left: &[f32], right: &[f32]| left.iter().zip(right).map(|(l, r)| l * r).sum::<f32>();
        let own = factors(item as usize);
        let length = dot(own, own).sqrt().max(1e-30);
        let alike = |other: usize| {
            let (is_own, other) = (other == item as usize, factors(other));
            let cosine = dot(own, other) / (length * dot(other, other).sqrt().max(1e-30));
            if is_own { f32::NEG_INFINITY } else { cosine.min(1.0) }
        };
        ranking::best_of(&(0..self.items.count()).map(alike).collect::<Vec<_>>(), n)
    }
}

fn settings<C: DeserializeOwned>(saved: &SavedModel) -> Result<C> {
    serde_json::from_value(saved.card.settings.clone())
        .map_err(|error| Error::Damaged(format!("settings of {}: {error}", saved.card.model)))
}
