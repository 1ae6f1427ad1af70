//! The L2 penalty of `implicit`, and its automatic choice.
//!
//! λ is the amount by which the penalty shrinks every singular value of the learned matrix, so it should remove those
//! that are only noise. For items of equal popularity, that is the noise level of a random matrix of this size and density
//! (Bai and Yin 1993), capped at a quarter of the top singular value.
//!
//! A popular item has more noise: if n of the users have it, its column has the variance n (1 − n / users). Under a weak
//! penalty, each such item takes a factor of its own, which reproduces its column and so never recommends it. The *skew* is
//! the noise that the item of a random pair has in addition to that of an average item.
//!
//! ```text
//! noise level        = √(pairs / users) + √(pairs / items)
//! top singular value = pairs / √(users · items)
//! skew               = √(Σ n · n (1 − n / users) / pairs − pairs / items), or 0
//! λ                  = √(1 + α) · max(min(noise level, top singular value / 4), skew)
//! ```

use dunlin::Shape;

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

/// The statistics on which the automatic λ depends, besides the numbers of users and items.
#[derive(Clone, Copy, Debug)]
pub(super) struct PairStatistics {
    pub(super) pairs: f64,
    pub(super) skew: f64,
}

impl PairStatistics {
    /// Takes each line of the input for a distinct pair, and ignores the skew.
    pub(super) fn of_lines(shape: &Shape) -> PairStatistics {
        PairStatistics { pairs: shape.entries as f64, skew: 0.0 }
    }

    pub(super) fn of_items(users_per_item: &[u32], users: usize) -> PairStatistics {
        let counts = || users_per_item.iter().copied().map(f64::from);
        let pairs: f64 = counts().sum();
        let variances: f64 = counts().map(|count| count * count * (1.0 - count / users as f64)).sum();
        let excess_variance = variances / pairs.max(1.0) - pairs / users_per_item.len() as f64;
        PairStatistics { pairs, skew: excess_variance.max(0.0).sqrt() }
    }

    /// Returns the automatic λ.
    pub(super) fn lambda(self, shape: &Shape, alpha: f64) -> f64 {
        let [pairs, users, items] =
            [self.pairs, shape.rows as f64, shape.columns as f64].map(|size| size.max(1.0));
        let noise_level = (pairs / users).sqrt() + (pairs / items).sqrt();
        let top_singular_value = pairs / (users * items).sqrt();
        (1.0 + alpha).sqrt() * noise_level.min(0.25 * top_singular_value).max(self.skew)
    }
}
