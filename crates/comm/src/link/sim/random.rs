//! Random numbers for the simulator, generated with splitmix64. Each purpose has its own stream, so that
//! drawing more numbers for one purpose does not change those of another.

/// A stream of random numbers.
#[derive(Clone, Debug)]
pub(super) struct Rng(u64);

impl Rng {
    /// Creates the stream for `purpose` and the rank or link `id`.
    pub(super) fn new(seed: u64, purpose: Purpose, id: usize) -> Rng {
        Rng(mix(seed ^ mix(purpose as u64 ^ mix(id as u64))))
    }

    /// Returns the next 64 bits.
    pub(super) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    /// Returns a uniform number in [0, 1).
    pub(super) fn uniform(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1u64 << 53) as f64
    }

    /// Returns a number in `0..count`. The bias of 2^-64 · count is negligible here.
    pub(super) fn below(&mut self, count: usize) -> usize {
        (self.uniform() * count as f64) as usize
    }
}

/// The purpose of a stream.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    Compute = 1,
    Link = 2,
    Faults = 3,
}

/// Mixes the bits of `x`.
pub(super) fn mix(x: u64) -> u64 {
    let x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
