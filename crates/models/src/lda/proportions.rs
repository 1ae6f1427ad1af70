//! Fits a document's topic proportions θ, given the fixed probability φ_wk of each word w in each topic k.
//!
//! Starting from uniform proportions, it repeats this update, where x_w is the word's count in the document:
//!
//! ```text
//! θ_k ∝ α + Σ_w x_w θ_k φ_wk / Σ_j θ_j φ_wj
//! ```
//!
//! φ is stored twice, so that neither sum has to add up the lanes of a vector.

use super::options::Inference;
use dunlin_math::isa::{self, Kernel};

/// The number of iterations in a round, after which convergence is checked.
const ROUND_ITERATIONS: usize = 10;
/// The number of iterations of [`Inference::Fixed`].
const FIXED_ITERATIONS: usize = 50;
/// The maximum number of iterations of [`Inference::Converged`].
const MAX_ITERATIONS: usize = 5000;
/// The largest change of a proportion in a round at which θ has converged.
const TOLERANCE: f32 = 2e-5;
/// The number of values in a [`Vector`].
const WIDTH: usize = 8;
/// The number of partial sums of a dot product. Predictions depend on it through rounding.
const PARTIAL_SUMS: usize = 16;

type Vector = [f32; WIDTH];

/// Reusable buffers for fitting one document at a time.
#[derive(Default)]
pub(super) struct Proportions {
    alpha: f32,
    theta: Vec<f32>,
    /// θ before the current round.
    previous_theta: Vec<f32>,
    ones: Vec<f32>,
    counts: Vec<f32>,
    /// The values x_w / Σ_j θ_j φ_wj of the current iteration.
    scales: Vec<Vector>,
    /// φ with shape (words, topics / `WIDTH`).
    topic_vectors: Vec<Vector>,
    /// φ with shape (words / `WIDTH`, topics).
    word_vectors: Vec<Vector>,
}

impl Proportions {
    pub(super) fn new(topics: usize, alpha: f32) -> Proportions {
        Proportions { alpha, theta: vec![0.0; topics], ones: vec![1.0; topics], ..Proportions::default() }
    }

    /// Returns θ of the most recently fitted document.
    pub(super) fn theta(&self) -> &[f32] {
        &self.theta
    }

    /// Returns log Σ_k θ_k φ_wk, given a word's `phi`.
    pub(super) fn log_likelihood(&self, phi: &[f32]) -> f64 {
        f64::from(dot(&self.theta, phi) + f32::MIN_POSITIVE).ln()
    }

    /// Fits a document, given φ and the count of each of its words.
    pub(super) fn fit<'a>(&mut self, words: impl Iterator<Item = (&'a [f32], f32)>, inference: Inference) {
        let topics = self.theta.len();
        self.counts.clear();
        self.topic_vectors.clear();
        self.word_vectors.clear();
        for (word, (phi, count)) in words.filter(|(_, count)| *count > 0.0).enumerate() {
            self.counts.push(count);
            let start = self.topic_vectors.len();
            self.topic_vectors.resize(start + topics.div_ceil(WIDTH), [0.0; WIDTH]);
            self.topic_vectors[start..].as_flattened_mut()[..topics].copy_from_slice(phi);
            let start = word / WIDTH * topics;
            self.word_vectors.resize(start + topics, [0.0; WIDTH]);
            self.word_vectors[start..]
                .iter_mut()
                .zip(phi)
                .for_each(|(vector, phi)| vector[word % WIDTH] = *phi);
        }
        self.scales.resize(self.counts.len().div_ceil(WIDTH), [0.0; WIDTH]);
        self.counts.resize(self.scales.len() * WIDTH, 0.0);
        self.theta.fill(1.0 / topics as f32);
        let is_fixed = inference == Inference::Fixed;
        let iterations = if is_fixed { FIXED_ITERATIONS } else { MAX_ITERATIONS };
        for _ in 0..iterations / ROUND_ITERATIONS {
            self.previous_theta.clone_from(&self.theta);
            isa::run(&mut *self);
            let mut changes = self.theta.iter().zip(&self.previous_theta).map(|(new, old)| (new - old).abs());
            if !is_fixed && changes.all(|change| change <= TOLERANCE) {
                break;
            }
        }
    }

    /// Computes `scales`. Each lane adds its terms in the order of [`dot`].
    #[inline(always)]
    fn update_scales(&mut self) {
        let (theta, last_theta) = self.theta.as_chunks::<PARTIAL_SUMS>();
        let groups = self.word_vectors.chunks_exact(self.theta.len()).zip(self.counts.as_chunks::<WIDTH>().0);
        for ((phi, counts), scales) in groups.zip(&mut self.scales) {
            let (phi, last_phi) = phi.as_chunks::<PARTIAL_SUMS>();
            let (mut total, mut rest) = ([0.0; WIDTH], [0.0; WIDTH]);
            // Only half of the partial sums fit in registers.
            for first in [0, PARTIAL_SUMS / 2] {
                let mut sums = [[0.0; WIDTH]; PARTIAL_SUMS / 2];
                for (theta, phi) in theta.iter().zip(phi) {
                    for (index, sum) in sums.iter_mut().enumerate() {
                        add_scaled(sum, theta[first + index], &phi[first + index]);
                    }
                }
                sums.iter().for_each(|sum| add_scaled(&mut total, 1.0, sum));
            }
            last_theta.iter().zip(last_phi).for_each(|(theta, phi)| add_scaled(&mut rest, *theta, phi));
            *scales =
                std::array::from_fn(|lane| counts[lane] / (total[lane] + rest[lane] + f32::MIN_POSITIVE));
        }
    }

    /// Updates the unnormalized θ for `N` vectors of topics, starting at vector `first`.
    #[inline(always)]
    fn update_topics<const N: usize>(&mut self, first: usize) {
        let mut sums = [[0.0; WIDTH]; N];
        let rows = self.topic_vectors.chunks_exact(self.theta.len().div_ceil(WIDTH));
        for (phi, scale) in rows.zip(self.scales.as_flattened()) {
            sums.iter_mut().zip(&phi[first..first + N]).for_each(|(sum, phi)| add_scaled(sum, *scale, phi));
        }
        for (theta, sum) in self.theta[first * WIDTH..].iter_mut().zip(sums.as_flattened()) {
            *theta = self.alpha + *theta * sum;
        }
    }
}

/// Runs one round.
impl Kernel for &mut Proportions {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let topics = self.theta.len();
        let vectors = topics.div_ceil(WIDTH);
        for _ in 0..ROUND_ITERATIONS {
            self.update_scales();
            for first in (0..vectors).step_by(4) {
                match vectors - first {
                    1 => self.update_topics::<1>(first),
                    2 => self.update_topics::<2>(first),
                    3 => self.update_topics::<3>(first),
                    _ => self.update_topics::<4>(first),
                }
            }
            let sum = dot(&self.theta, &self.ones);
            self.theta.iter_mut().for_each(|theta| *theta /= sum);
        }
    }
}

#[inline(always)]
fn add_scaled(sum: &mut Vector, scale: f32, vector: &Vector) {
    *sum = std::array::from_fn(|lane| sum[lane] + scale * vector[lane]);
}

#[inline(always)]
fn dot(a: &[f32], b: &[f32]) -> f32 {
    let (a, a_rest) = a.as_chunks::<PARTIAL_SUMS>();
    let (b, b_rest) = b.as_chunks::<PARTIAL_SUMS>();
    let mut sums = [0.0f32; PARTIAL_SUMS];
    for (a, b) in a.iter().zip(b) {
        for index in 0..PARTIAL_SUMS {
            sums[index] += a[index] * b[index];
        }
    }
    let rest: f32 = a_rest.iter().zip(b_rest).map(|(a, b)| a * b).sum();
    sums.iter().sum::<f32>() + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fit_word_by_word(words: &[(Vec<f32>, f32)], topics: usize) -> Vec<f32> {
        (0..FIXED_ITERATIONS).fold(vec![1.0 / topics as f32; topics], |theta, _| {
            let mut sums = vec![0.0; topics];
            for (phi, count) in words {
                let scale = count / dot(&theta, phi);
                sums.iter_mut().zip(phi).for_each(|(sum, phi)| *sum += scale * phi);
            }
            let weights: Vec<f32> = theta.iter().zip(sums).map(|(theta, sum)| 0.1 + theta * sum).collect();
            let total = dot(&weights, &vec![1.0; topics]);
            weights.iter().map(|weight| weight / total).collect()
        })
    }

    #[test]
    fn vectorization_changes_no_bit() {
        for topics in [1, 9, 16, 20, 32, 100] {
            let mut proportions = Proportions::new(topics, 0.1);
            for length in [40, 0, 2, 12] {
                let phi = |word| (0..topics).map(|topic| 1.0 / (3 + word * topic % 17) as f32).collect();
                let words: Vec<(Vec<f32>, f32)> =
                    (0..length).map(|word| (phi(word), (word % 3) as f32)).collect();
                proportions.fit(words.iter().map(|(phi, count)| (&phi[..], *count)), Inference::Fixed);
                assert_eq!(
                    proportions.theta(),
                    fit_word_by_word(&words, topics),
                    "{topics} topics, {length} words"
                );
            }
        }
    }
}
