//! Portable 16-lane SIMD operations with bitwise identical results on every instruction set.
//!
//! Every operation is elementwise, order-independent or has a fixed order, so AVX-512, AVX2 and scalar code
//! agree. Only [`Simd::fma`] fuses. Both vector levels use intrinsics, because shuffles are on the critical
//! path of a Gibbs step and compilers generate them poorly. A kernel runs inside one function that enables
//! the CPU features, so dispatch once per block rather than per row.
//!
//! An intrinsic is inlined only into code that enables its feature. Everything between that function and an
//! operation must therefore be `#[inline(always)]`. Do not use operations in closures passed to the standard
//! library (`array::map`, `array::from_fn`, `fold`): those are compiled without the features and make a call
//! for every instruction.

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;

use crate::isa::Isa;

/// A computation compiled for each level.
pub trait Kernel {
    /// The result type.
    type Out;
    /// Runs the computation. Implementations must be `#[inline(always)]`.
    fn run<S: Simd>(self, simd: S) -> Self::Out;
}

/// Runs `kernel` at `level`, capped at what the CPU supports.
#[allow(unsafe_code)]
pub fn run<K: Kernel>(level: Isa, kernel: K) -> K::Out {
    #[cfg(target_arch = "x86_64")]
    match level.min(Isa::detected()) {
        Isa::Portable => run_fallback(kernel),
        // SAFETY: the level is at most `Isa::detected`, which checked every required CPU feature.
        Isa::Avx2 => unsafe { run_avx2(kernel) },
        // SAFETY: as above.
        Isa::Avx512 => unsafe { run_avx512(kernel) },
    }
    #[cfg(not(target_arch = "x86_64"))]
    {
        let _ = level;
        kernel.run(Portable)
    }
}

#[cfg(target_arch = "x86_64")]
#[cold]
#[inline(never)]
fn run_fallback<K: Kernel>(kernel: K) -> K::Out {
    kernel.run(Portable)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt,lzcnt")]
#[inline(never)]
fn run_avx2<K: Kernel>(kernel: K) -> K::Out {
    kernel.run(avx2::Avx2::enabled())
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma,bmi1,bmi2,popcnt,lzcnt")]
#[inline(never)]
fn run_avx512<K: Kernel>(kernel: K) -> K::Out {
    kernel.run(avx512::Avx512::enabled())
}

/// Operations on sixteen lanes.
pub trait Simd: Copy {
    /// Sixteen floats.
    type Floats: Copy;
    /// Whether the registers can hold at least eight vectors.
    const WIDE: bool;
    /// Whether this is a rarely used fallback, for which kernels need not specialize by size.
    #[doc(alias = "IS_FALLBACK")]
    const IS_RARE: bool = false;

    /// Runs `kernel` at this level in a function of its own. Use it for each size that a kernel specializes
    /// for, because compilation time grows faster than the length of a function.
    #[inline(always)]
    fn run_outlined<K: Kernel>(self, kernel: K) -> K::Out {
        kernel.run(self)
    }

    /// Loads a vector.
    #[doc(alias = "load")]
    fn floats(self, lanes: &[f32; 16]) -> Self::Floats;
    /// Loads max(count, 0) as floats. A stale copy of a count table can contain negative counts.
    fn counts(self, counts: &[i32; 16]) -> Self::Floats;
    /// Stores a vector.
    fn store(self, floats: Self::Floats, lanes: &mut [f32; 16]);
    /// Broadcasts `value` to all lanes.
    fn splat(self, value: f32) -> Self::Floats;
    /// Returns a + b.
    fn add(self, a: Self::Floats, b: Self::Floats) -> Self::Floats;
    /// Returns a − b.
    fn sub(self, a: Self::Floats, b: Self::Floats) -> Self::Floats;
    /// Returns a × b.
    fn mul(self, a: Self::Floats, b: Self::Floats) -> Self::Floats;
    /// Returns a × b + c, rounded once.
    fn fma(self, a: Self::Floats, b: Self::Floats, c: Self::Floats) -> Self::Floats;
    /// Returns a where a < b, and b elsewhere.
    fn min(self, a: Self::Floats, b: Self::Floats) -> Self::Floats;
    /// Returns the minimum lane. No lane may be NaN.
    #[doc(alias = "reduce_min")]
    fn least(self, a: Self::Floats) -> f32;
    /// Returns the sum of all lanes, adding lanes at distance 8, then 4, 2 and 1.
    #[doc(alias = "reduce_sum")]
    fn total(self, a: Self::Floats) -> f32;
    /// Returns a bit mask of the lanes that are at most `value`.
    fn at_most(self, a: Self::Floats, value: f32) -> u32;
    /// Returns the inclusive prefix sums and the total broadcast to all lanes. For steps 1, 2, 4 and 8, each
    /// lane i with `i & step != 0` adds the last lane of the preceding half (Sklansky's network).
    #[doc(alias = "prefix_sum")]
    fn scan(self, floats: Self::Floats) -> (Self::Floats, Self::Floats);
    /// Returns the transpose of the matrix with these `rows`.
    #[inline(always)]
    fn transpose(self, rows: [&[f32; 8]; 8]) -> [[f32; 8]; 8] {
        std::array::from_fn(|column| rows.map(|row| row[column]))
    }
    /// Returns the first lane.
    fn first(self, floats: Self::Floats) -> f32;
    /// Sets element `index` of the concatenated vectors.
    #[doc(alias = "insert")]
    fn put(self, vectors: &mut [Self::Floats], index: usize, value: f32);
    /// Finds the index that a random draw selects from two-level cumulative sums, and returns it as
    /// `16 * vector + lane`. `lane` is the first lane in which `prefix_sums > threshold`, capped at `last`.
    /// `vector` is the number of `sums` that are at most `remainder` in that lane.
    #[doc(alias = "searchsorted")]
    fn hit(
        self,
        sums: &[Self::Floats],
        remainder: Self::Floats,
        prefix_sums: Self::Floats,
        threshold: Self::Floats,
        last: usize,
    ) -> usize;
}

/// The scalar implementation. On x86-64, where it is rarely used, the larger operations are not inlined,
/// which shortens the build.
#[derive(Clone, Copy)]
pub struct Portable;

impl Simd for Portable {
    type Floats = [f32; 16];
    const WIDE: bool = false;
    const IS_RARE: bool = cfg!(target_arch = "x86_64");

    #[inline(always)]
    fn floats(self, lanes: &[f32; 16]) -> [f32; 16] {
        *lanes
    }
    #[cfg_attr(not(target_arch = "x86_64"), inline(always))]
    fn counts(self, counts: &[i32; 16]) -> [f32; 16] {
        counts.map(|count| count.max(0) as f32)
    }
    #[inline(always)]
    fn store(self, floats: [f32; 16], lanes: &mut [f32; 16]) {
        *lanes = floats;
    }
    #[inline(always)]
    fn splat(self, value: f32) -> [f32; 16] {
        [value; 16]
    }
    #[cfg_attr(not(target_arch = "x86_64"), inline(always))]
    fn add(self, a: [f32; 16], b: [f32; 16]) -> [f32; 16] {
        std::array::from_fn(|i| a[i] + b[i])
    }
    #[cfg_attr(not(target_arch = "x86_64"), inline(always))]
    fn sub(self, a: [f32; 16], b: [f32; 16]) -> [f32; 16] {
        std::array::from_fn(|i| a[i] - b[i])
    }
    #[cfg_attr(not(target_arch = "x86_64"), inline(always))]
    fn mul(self, a: [f32; 16], b: [f32; 16]) -> [f32; 16] {
        std::array::from_fn(|i| a[i] * b[i])
    }
    #[cfg_attr(not(target_arch = "x86_64"), inline(always))]
    fn fma(self, a: [f32; 16], b: [f32; 16], c: [f32; 16]) -> [f32; 16] {
        std::array::from_fn(|i| a[i].mul_add(b[i], c[i]))
    }
    #[cfg_attr(not(target_arch = "x86_64"), inline(always))]
    fn min(self, a: [f32; 16], b: [f32; 16]) -> [f32; 16] {
        std::array::from_fn(|i| if a[i] < b[i] { a[i] } else { b[i] })
    }
    #[cfg_attr(not(target_arch = "x86_64"), inline(always))]
    fn least(self, a: [f32; 16]) -> f32 {
        a.into_iter().fold(f32::INFINITY, |min, value| if value < min { value } else { min })
    }
    #[cfg_attr(not(target_arch = "x86_64"), inline(always))]
    fn total(self, mut a: [f32; 16]) -> f32 {
        for half in [8, 4, 2, 1] {
            for i in 0..half {
                a[i] += a[i + half];
            }
        }
        a[0]
    }
    #[cfg_attr(not(target_arch = "x86_64"), inline(always))]
    fn at_most(self, a: [f32; 16], value: f32) -> u32 {
        (0..16).fold(0, |bits, i| bits | u32::from(a[i] <= value) << i)
    }
    #[cfg_attr(not(target_arch = "x86_64"), inline(always))]
    fn scan(self, floats: [f32; 16]) -> ([f32; 16], [f32; 16]) {
        let mut sums = floats;
        for step in [1, 2, 4, 8] {
            let previous_sums = sums;
            for i in 0..16 {
                if i & step != 0 {
                    sums[i] = previous_sums[i] + previous_sums[(i & !(2 * step - 1)) + step - 1];
                }
            }
        }
        (sums, [sums[15]; 16])
    }
    #[inline(always)]
    fn first(self, floats: [f32; 16]) -> f32 {
        floats[0]
    }
    #[inline(always)]
    fn put(self, vectors: &mut [[f32; 16]], index: usize, value: f32) {
        vectors.as_flattened_mut()[index] = value;
    }
    #[cfg_attr(not(target_arch = "x86_64"), inline(always))]
    fn hit(
        self,
        sums: &[[f32; 16]],
        remainder: [f32; 16],
        prefix_sums: [f32; 16],
        threshold: [f32; 16],
        last: usize,
    ) -> usize {
        let above = (0..16).fold(0u32, |bits, i| bits | u32::from(prefix_sums[i] > threshold[i]) << i);
        let lane = ((above | 1 << last).trailing_zeros() & 15) as usize;
        16 * sums.iter().map(|sum| usize::from(sum[lane] <= remainder[lane])).sum::<usize>() + lane
    }
}
