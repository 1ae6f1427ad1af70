//! Partitioning of layers into contiguous stages.

use crate::{Error, Result};

/// A method of partitioning layers into stages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Partitioning {
    /// Minimizes the time of the slowest stage.
    #[default]
    Balanced,
    /// Gives each stage the same number of layers. The first stages take the remainder.
    Even,
}

impl Partitioning {
    /// Parses `balanced` or `even`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] for any other value.
    pub fn parse(name: &str) -> Result<Partitioning> {
        match name {
            "balanced" => Ok(Partitioning::Balanced),
            "even" => Ok(Partitioning::Even),
            _ => Err(Error::usage(format!("cut {name} is invalid: expected balanced or even"))),
        }
    }

    /// Returns stage boundaries for each depth from 1 to `max_depth`. Entry p - 1 has p + 1 ascending
    /// boundaries, from 0 to the number of layers. Weights must be nonnegative, and `max_depth` must not
    /// exceed their number.
    pub(crate) fn boundaries_by_depth(self, weights: &[f64], max_depth: usize) -> Vec<Vec<usize>> {
        match self {
            Partitioning::Balanced => balanced(weights, max_depth),
            Partitioning::Even => (1..=max_depth).map(|stages| even(weights.len(), stages)).collect(),
        }
    }
}

fn even(layers: usize, stages: usize) -> Vec<usize> {
    let (per_stage, remainder) = (layers / stages, layers % stages);
    (0..=stages).map(|stage| stage * per_stage + stage.min(remainder)).collect()
}

/// Partitions by dynamic programming in O(stages x layers x log layers).
///
/// `best[p][j]`, the minimum weight of the heaviest of p + 1 stages over the first j layers, is the minimum
/// over i of `max(best[p - 1][i], weight of layers i..j)`. The first term increases with i and the second
/// decreases, so the minimum lies where they cross. Ties go to the smallest i, which gives extra layers to
/// later stages because they hold fewer micro-batches.
fn balanced(weights: &[f64], max_depth: usize) -> Vec<Vec<usize>> {
    let mut prefix = vec![0.0];
    for weight in weights {
        prefix.push(prefix[prefix.len() - 1] + weight);
    }
    let layers = weights.len();
    let mut best = prefix.clone();
    // `starts[p][j]` is the first layer of the last of p + 1 stages over the first j layers.
    let mut starts: Vec<Vec<usize>> = vec![vec![0; layers + 1]];
    for stage in 1..max_depth {
        let (mut next, mut from) = (vec![f64::INFINITY; layers + 1], vec![0; layers + 1]);
        for end in stage + 1..=layers {
            // Starts from `stage` to `end - 1` leave no stage empty.
            let crossing =
                stage + partition_point(stage, end, |start| best[start] < prefix[end] - prefix[start]);
            let candidates = [crossing.saturating_sub(1).max(stage), crossing.min(end - 1)];
            for start in candidates {
                let heaviest = best[start].max(prefix[end] - prefix[start]);
                if heaviest < next[end] {
                    (next[end], from[end]) = (heaviest, start);
                }
            }
        }
        best = next;
        starts.push(from);
    }
    (1..=max_depth).map(|stages| backtrack_boundaries(&starts[..stages], layers)).collect()
}

/// Returns the length of the prefix of `low..high` for which `before` holds.
fn partition_point(low: usize, high: usize, before: impl Fn(usize) -> bool) -> usize {
    let (mut from, mut to) = (low, high);
    while from < to {
        let middle = from + (to - from) / 2;
        if before(middle) { from = middle + 1 } else { to = middle }
    }
    from - low
}

fn backtrack_boundaries(starts: &[Vec<usize>], layers: usize) -> Vec<usize> {
    let mut bounds = vec![layers];
    let mut end = layers;
    for from in starts.iter().rev() {
        end = from[end];
        bounds.push(end);
    }
    bounds.reverse();
    bounds
}
