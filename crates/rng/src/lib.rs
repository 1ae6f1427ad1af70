//! Deterministic random streams, the only source of randomness in Dunlin. A stream is identified by a label
//! and keys, never by the worker that uses it.
//!
//! A stream is xoshiro256++ seeded from a hash of (seed, label, keys). Any rank can recreate any stream at
//! any time, so there is no state to checkpoint or send.

use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use twox_hash::XxHash3_64;

/// One named stream of random numbers.
#[derive(Clone, Debug)]
pub struct Stream(Xoshiro256PlusPlus);

/// Returns the stream for `purpose`, a short label unique within Dunlin, and `keys` such as (block, epoch).
/// Changing a label changes the numbers, and therefore the trained models.
///
/// # Examples
/// ```
/// use dunlin_rng::stream;
/// assert_eq!(stream(7, "shuffle", &[3, 1]).next(), stream(7, "shuffle", &[3, 1]).next());
/// assert_ne!(stream(7, "shuffle", &[3, 1]).next(), stream(7, "shuffle", &[3, 2]).next());
/// ```
pub fn stream(seed: u64, purpose: &str, keys: &[u64]) -> Stream {
    let mut hash = XxHash3_64::oneshot_with_seed(seed, purpose.as_bytes());
    for key in keys {
        hash = XxHash3_64::oneshot_with_seed(hash, &key.to_le_bytes());
    }
    Stream(Xoshiro256PlusPlus::seed_from_u64(hash))
}

/// Returns the number of cases for a property test: `long` if `DUNLIN_TESTS=long` is set (`./check long`),
/// otherwise `short`.
pub fn cases(short: usize, long: usize) -> usize {
    if std::env::var("DUNLIN_TESTS").is_ok_and(|mode| mode == "long") { long } else { short }
}

impl Stream {
    /// Returns the next 64 random bits.
    #[inline(always)]
    #[expect(clippy::should_implement_trait, reason = "not an iterator: it never ends")]
    pub fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a uniform value in [0, 1) with 53 random bits.
    #[inline(always)]
    #[doc(alias = "uniform")]
    pub fn unit(&mut self) -> f64 {
        (self.next() >> 11) as f64 * (1.0 / (1u64 << 53) as f64)
    }

    /// Returns a uniform value in [0, 1) with 24 random bits.
    #[inline(always)]
    pub fn unit_f32(&mut self) -> f32 {
        (self.next() >> 40) as f32 * (1.0 / (1u32 << 24) as f32)
    }

    /// Returns a uniform value in `0..bound`, with bias below bound / 2^64. `bound` must be at least 1.
    #[inline(always)]
    #[doc(alias = "randint")]
    pub fn below(&mut self, bound: usize) -> usize {
        ((u128::from(self.next()) * bound as u128) >> 64) as usize
    }

    /// Returns a standard normal value (Box-Muller, discarding the second value).
    #[inline]
    pub fn normal(&mut self) -> f64 {
        let radius = (-2.0 * (1.0 - self.unit()).ln()).sqrt();
        radius * (std::f64::consts::TAU * self.unit()).cos()
    }

    /// Shuffles `items` (Fisher-Yates).
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last + 1));
        }
    }
}

/// Sixteen parallel streams of 32-bit numbers for vectorized loops. Each SIMD lane runs xoshiro128++
/// (Blackman and Vigna 2019), seeded from one [`Stream`].
#[derive(Clone, Debug)]
pub struct Lanes([[u32; 16]; 4]);

impl Lanes {
    /// Seeds the lanes from `stream`.
    pub fn new(stream: &mut Stream) -> Lanes {
        // An all-zero state would stay zero, so force one word to be odd.
        let mut random_words = |low_bit: u32| std::array::from_fn(|_| (stream.next() >> 32) as u32 | low_bit);
        Lanes([random_words(1), random_words(0), random_words(0), random_words(0)])
    }

    /// Returns the next number of each lane.
    #[inline(always)]
    #[expect(clippy::should_implement_trait, reason = "not an iterator: it never ends")]
    pub fn next(&mut self) -> [u32; 16] {
        let [a, b, c, d] = &mut self.0;
        let mut out = [0; 16];
        for i in 0..16 {
            out[i] = a[i].wrapping_add(d[i]).rotate_left(7).wrapping_add(a[i]);
            let shifted = b[i] << 9;
            c[i] ^= a[i];
            d[i] ^= b[i];
            b[i] ^= c[i];
            a[i] ^= d[i];
            c[i] ^= shifted;
            d[i] = d[i].rotate_left(11);
        }
        out
    }
}
