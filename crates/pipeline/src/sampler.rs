//! The order of samples in each epoch, and a digest that identifies a set of samples.

use dunlin_rng::stream;
use twox_hash::XxHash3_64;

/// Returns the sample indices in the order of `epoch`, each exactly once. Without a `seed`, this is the
/// dataset order.
///
/// # Examples
/// ```
/// let mut order = dunlin_pipeline::sampler::epoch(Some(7), 0, 100);
/// assert_ne!(order[..5], [0, 1, 2, 3, 4]);
/// order.sort_unstable();
/// assert_eq!(order, (0..100).collect::<Vec<u32>>());
/// ```
pub fn epoch(seed: Option<u64>, epoch: u64, samples: u32) -> Vec<u32> {
    let mut order: Vec<u32> = (0..samples).collect();
    if let Some(seed) = seed {
        stream(seed, "pipeline order", &[epoch]).shuffle(&mut order);
    }
    order
}

/// Returns an order-independent digest of `samples`. The digest of a union is the wrapping sum of the digests
/// of its parts.
pub fn digest(samples: &[u32]) -> u64 {
    let hash = |sample: &u32| XxHash3_64::oneshot(&sample.to_le_bytes());
    samples.iter().map(hash).fold(0, u64::wrapping_add)
}
