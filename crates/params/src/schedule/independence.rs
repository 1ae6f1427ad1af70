//! Selects nearly uncorrelated variables from a round's candidates, so that they can be updated in parallel.

use super::Pair;

/// Maximum size of the direct-mapped correlation cache, in 12-byte entries.
const MAX_CACHE_SLOTS: usize = 1 << 18;

/// The correlation bound and the cached column statistics.
#[derive(Clone, Debug)]
pub(super) struct Independence {
    theta: f32,
    /// The squared norm of each variable's column; NaN if unknown.
    squared_norms: Vec<f64>,
    keys: Vec<Pair>,
    cosines: Vec<f32>,
}

/// The candidate variables of a round, with their correlations to each other and to `earlier_candidates`, the
/// candidates of earlier rounds that may still be in flight when this one starts.
#[derive(Clone, Debug)]
pub(super) struct Candidates {
    pub(super) round: u64,
    pub(super) variables: Vec<u32>,
    earlier_candidates: Vec<u32>,
    /// For each candidate, its absolute correlation with each of `earlier_candidates`, and then with each
    /// candidate that precedes it in `variables`.
    cosines: Vec<f32>,
    /// The indices in `cosines` that are still unknown, with their pairs.
    missing: Vec<(usize, Pair)>,
}

impl Candidates {
    fn row(&self, candidate: usize) -> &[f32] {
        let start = candidate * self.earlier_candidates.len() + candidate * candidate.saturating_sub(1) / 2;
        &self.cosines[start..start + self.earlier_candidates.len() + candidate]
    }
}

impl Independence {
    pub(super) fn new(theta: f64, variables: usize) -> Independence {
        let slots = (8 * variables).next_power_of_two().min(MAX_CACHE_SLOTS);
        Independence {
            theta: theta as f32,
            squared_norms: vec![f64::NAN; variables],
            keys: vec![(0, 0); slots],
            cosines: vec![0.0; slots],
        }
    }

    fn slot(&self, (left, right): Pair) -> usize {
        let key = (u64::from(left) << 32) | u64::from(right);
        (key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - self.keys.len().ilog2())) as usize
    }

    /// Looks up the correlations of `variables`, the candidates of `round`, with each other and with
    /// `earlier_candidates`. Unknown pairs are appended to `pairs`.
    pub(super) fn look_up(
        &self,
        round: u64,
        variables: Vec<u32>,
        earlier_candidates: Vec<u32>,
        pairs: &mut Vec<Pair>,
    ) -> Candidates {
        let is_unknown = |variable: &&u32| self.squared_norms[**variable as usize].is_nan();
        pairs.extend(variables.iter().filter(is_unknown).map(|variable| (*variable, *variable)));
        let (mut cosines, mut missing) = (Vec::new(), Vec::new());
        for (candidate, variable) in variables.iter().enumerate() {
            for other in earlier_candidates.iter().chain(&variables[..candidate]) {
                let pair = (*variable.min(other), *variable.max(other));
                let slot = self.slot(pair);
                if self.keys[slot] != pair {
                    missing.push((cosines.len(), pair));
                }
                cosines.push(self.cosines[slot]);
            }
        }
        // Sort by first variable, so that products can be computed one column at a time.
        missing.sort_unstable_by_key(|(_, pair)| *pair);
        pairs.extend(missing.iter().map(|(_, pair)| *pair));
        Candidates { round, variables, earlier_candidates, cosines, missing }
    }

    /// Stores the squared norms among `products`, which are the pairs of a variable with itself.
    pub(super) fn record_squared_norms(&mut self, pairs: &[Pair], products: &[f64]) {
        let squared_norms = pairs.iter().zip(products).filter(|((left, right), _)| left == right);
        for ((left, _), product) in squared_norms {
            self.squared_norms[*left as usize] = *product;
        }
    }

    /// Fills in the missing correlations of `candidates` from the start of `products`, and returns the
    /// remaining products.
    pub(super) fn record_correlations<'a>(
        &mut self,
        candidates: &mut Candidates,
        products: &'a [f64],
    ) -> &'a [f64] {
        let missing = std::mem::take(&mut candidates.missing);
        let (current, remaining) = products.split_at(missing.len().min(products.len()));
        for ((index, pair), product) in missing.into_iter().zip(current) {
            let scale = (self.squared_norms[pair.0 as usize] * self.squared_norms[pair.1 as usize]).sqrt();
            // A zero column is uncorrelated with everything. NaN counts as fully correlated.
            let cosine = if scale > 0.0 {
                (product / scale).abs()
            } else if scale == 0.0 {
                0.0
            } else {
                1.0
            };
            let cosine = if cosine.is_nan() { 1.0 } else { cosine as f32 };
            candidates.cosines[index] = cosine;
            let slot = self.slot(pair);
            (self.keys[slot], self.cosines[slot]) = (pair, cosine);
        }
        remaining
    }

    /// Picks up to `max_picks` candidate indices, following `order`. Each pick has a correlation below θ with
    /// every other pick and every `busy` variable of `earlier_candidates`, and these correlations sum to less
    /// than 1. The first candidate is always picked unless a busy variable excludes it.
    pub(super) fn choose(
        &self,
        candidates: &Candidates,
        order: &[usize],
        max_picks: usize,
        busy: impl Fn(u32) -> bool,
    ) -> Vec<usize> {
        let mut picked: Vec<usize> = Vec::with_capacity(max_picks);
        let mut correlation_sums = vec![0f32; candidates.variables.len()];
        let busy: Vec<usize> = (0..candidates.earlier_candidates.len())
            .filter(|index| busy(candidates.earlier_candidates[*index]))
            .collect();
        for candidate in order.iter().copied() {
            if picked.len() == max_picks {
                break;
            }
            let row = candidates.row(candidate);
            let in_flight = busy.iter().map(|index| row[*index]);
            let correlation = |other: usize| match other < candidate {
                true => row[candidates.earlier_candidates.len() + other],
                false => candidates.row(other)[candidates.earlier_candidates.len() + candidate],
            };
            let cosines = || in_flight.clone().chain(picked.iter().map(|other| correlation(*other)));
            let correlation_sum: f32 = cosines().sum();
            let fits = |other: &usize| correlation_sums[*other] + correlation(*other) < 1.0;
            if cosines().all(|cosine| cosine < self.theta) && correlation_sum < 1.0 && picked.iter().all(fits)
            {
                picked.iter().for_each(|other| correlation_sums[*other] += correlation(*other));
                correlation_sums[candidate] = correlation_sum;
                picked.push(candidate);
            }
        }
        picked
    }
}
