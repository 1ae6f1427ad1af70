//! The L2 penalty of `implicit`, and its automatic choice.
//!
//! λ is the amount by which the penalty shrinks every singular value of the learned matrix, so it should remove those
//! that are only noise. For items of equal popularity, that is the noise level of a random matrix of this size and density
//! (Bai and Yin 1993), capped at a quarter of the top singular value.
//!
//! A popular item has more noise: if n of the users have it, its column has the variance n (1 − n / users). Under that
//! penalty, λ₀, each such item would take a factor of its own, which reproduces its column and so never recommends it. λ
//! therefore rises toward the *skew*, the excess noise of a random pair's item. A much larger λ would erase the factors of niche
//! items, so the rest comes from adding κ to an item's penalty for each of its users. A column is shrunk by the geometric mean
//! of the penalties on its item and on the users.
//!
//! ```text
//! noise level        = √(pairs / users) + √(pairs / items)
//! top singular value = pairs / √(users · items)
//! λ₀                 = √(1 + α) · min(noise level, top singular value / 4)
//! skew²              = (1 + α) · (Σ n · n (1 − n / users) / pairs − pairs / items)
//! λ                  = skew, limited to [λ₀, 3 λ₀]
//! skew²              = λ (λ + κ Σ n² / pairs), unless that makes κ negative
//! ```

use dunlin::Shape;

/// The largest ratio of λ to λ₀.
const MAX_INCREASE: f64 = 3.0;

/// The weight of the squared norm of a user's or an item's factors.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Penalty {
    pub(super) per_row: f32,
    /// The additional weight for each of the row's pairs.
    pub(super) per_pair: f32,
}

impl Penalty {
    /// Returns the weight for a user or an item with this number of `pairs`.
    #[inline(always)]
    pub(crate) fn of_row(self, pairs: usize) -> f32 {
        self.per_row + self.per_pair * pairs as f32
    }
}

/// The automatic penalty, and the number of pairs that it is based on.
#[derive(Clone, Copy, Debug)]
pub(super) struct AutoPenalty {
    pub(super) pairs: f64,
    pub(super) lambda: f64,
    pub(super) kappa: f64,
}

impl AutoPenalty {
    /// Returns the penalty for items of equal popularity.
    pub(super) fn uniform(pairs: f64, shape: &Shape, alpha: f64) -> AutoPenalty {
        let [count, users, items] =
            [pairs, shape.rows as f64, shape.columns as f64].map(|size| size.max(1.0));
        let noise_level = (count / users).sqrt() + (count / items).sqrt();
        let top_singular_value = count / (users * items).sqrt();
        AutoPenalty {
            pairs,
            lambda: (1.0 + alpha).sqrt() * noise_level.min(0.25 * top_singular_value),
            kappa: 0.0,
        }
    }

    pub(super) fn new(users_per_item: &[u32], shape: &Shape, alpha: f64) -> AutoPenalty {
        let sum_of_powers =
            |power| users_per_item.iter().map(|count| u128::from(*count).pow(power)).sum::<u128>() as f64;
        let [pairs, squares, cubes] = [1, 2, 3].map(sum_of_powers);
        let uniform = AutoPenalty::uniform(pairs, shape, alpha);
        let excess_variance =
            (squares - cubes / shape.rows as f64) / pairs.max(1.0) - pairs / shape.columns as f64;
        let skew = ((1.0 + alpha) * excess_variance.max(0.0)).sqrt();
        let lambda = skew.clamp(uniform.lambda, MAX_INCREASE * uniform.lambda);
        let kappa = if skew > lambda { (skew * skew / lambda - lambda) * pairs / squares } else { 0.0 };
        AutoPenalty { pairs, lambda, kappa }
    }
}
