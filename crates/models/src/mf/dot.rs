//! Dot products that are bitwise identical on all instruction sets.
//!
//! Products are summed in 16 accumulators (column c goes to accumulator c mod 16) that are reduced pairwise, and
//! every multiply-add is fused. Only the number of accumulators per register differs.

#[cfg(target_arch = "x86_64")]
use {std::arch::x86_64::*, std::mem::transmute};

/// A dot product for one instruction set.
pub(super) trait Dot {
    /// The 16 accumulators.
    type Sums: Copy;

    /// Returns accumulators that are all 0.
    fn zero() -> Self::Sums;

    /// Adds the products of p and q, over the shorter length, to `sums`.
    fn accumulate(sums: Self::Sums, p: &[f32], q: &[f32]) -> Self::Sums;

    /// Returns the sum of the accumulators.
    fn total(sums: Self::Sums) -> f32;

    /// Returns p · q over the shorter length.
    #[inline(always)]
    fn dot(p: &[f32], q: &[f32]) -> f32 {
        Self::total(Self::accumulate(Self::zero(), p, q))
    }
}

/// A dot product without intrinsics.
pub(super) struct Portable;

impl Dot for Portable {
    type Sums = [f32; 16];

    #[inline(always)]
    fn zero() -> [f32; 16] {
        [0.0; 16]
    }

    #[inline(always)]
    fn accumulate(mut sums: [f32; 16], p: &[f32], q: &[f32]) -> [f32; 16] {
        for (p, q) in p.chunks(16).zip(q.chunks(16)) {
            for (sum, (p, q)) in sums.iter_mut().zip(p.iter().zip(q)) {
                *sum = p.mul_add(*q, *sum);
            }
        }
        sums
    }

    #[inline(always)]
    fn total(sums: [f32; 16]) -> f32 {
        let eight: [f32; 8] = std::array::from_fn(|c| sums[c] + sums[c + 8]);
        let four: [f32; 4] = std::array::from_fn(|c| eight[c] + eight[c + 4]);
        (four[0] + four[2]) + (four[1] + four[3])
    }
}

/// A dot product with the 16 accumulators in two registers. Use it only inside functions with AVX2 and FMA.
#[cfg(target_arch = "x86_64")]
pub(super) struct Avx;

/// A dot product with the 16 accumulators in one register. Rows are loaded at the width of the update, so
/// they are read only once. Use it only inside functions with AVX-512 F and DQ, and AVX2.
#[cfg(target_arch = "x86_64")]
pub(super) struct Avx512;

/// A mask table: the 8 elements starting at 8 − n select the first n floats.
#[cfg(target_arch = "x86_64")]
const TAIL_MASKS: [i32; 16] = [-1, -1, -1, -1, -1, -1, -1, -1, 0, 0, 0, 0, 0, 0, 0, 0];

#[cfg(target_arch = "x86_64")]
#[allow(unsafe_code)]
impl Dot for Avx {
    type Sums = [__m256; 2];

    #[inline(always)]
    fn zero() -> [__m256; 2] {
        // SAFETY: this type is used only inside functions with AVX2 and FMA.
        [unsafe { _mm256_setzero_ps() }; 2]
    }

    #[inline(always)]
    fn accumulate([mut low, mut high]: [__m256; 2], p: &[f32], q: &[f32]) -> [__m256; 2] {
        let count = p.len().min(q.len());
        let ((p_full, p_rest), (q_full, q_rest)) =
            (p[..count].as_chunks::<16>(), q[..count].as_chunks::<16>());
        // SAFETY: any 8 floats are a valid vector. Loads through pointers are masked to the elements of `p_rest`
        // and `q_rest`, and the mask's window lies in its 16 elements. The features are available as in `zero`.
        unsafe {
            for at in 0..count / 16 {
                let [p, q] = transmute::<[[f32; 16]; 2], [[__m256; 2]; 2]>([p_full[at], q_full[at]]);
                (low, high) = (_mm256_fmadd_ps(p[0], q[0], low), _mm256_fmadd_ps(p[1], q[1], high));
            }
            if let (Some(p), Some(q)) = (p_rest.first_chunk::<8>(), q_rest.first_chunk::<8>()) {
                let [p, q] = transmute::<[[f32; 8]; 2], [__m256; 2]>([*p, *q]);
                low = _mm256_fmadd_ps(p, q, low);
            }
            let (start, rest) = (p_rest.len() / 8 * 8, count % 8);
            if rest > 0 {
                let mask = _mm256_loadu_si256(TAIL_MASKS.as_ptr().add(8 - rest).cast());
                let p = _mm256_maskload_ps(p_rest.as_ptr().add(start), mask);
                let q = _mm256_maskload_ps(q_rest.as_ptr().add(start), mask);
                match start {
                    0 => low = _mm256_fmadd_ps(p, q, low),
                    _ => high = _mm256_fmadd_ps(p, q, high),
                }
            }
        }
        [low, high]
    }

    #[inline(always)]
    fn total([low, high]: [__m256; 2]) -> f32 {
        // SAFETY: as in `zero`.
        unsafe { horizontal_sum(_mm256_add_ps(low, high)) }
    }
}

#[cfg(target_arch = "x86_64")]
#[allow(unsafe_code)]
impl Dot for Avx512 {
    type Sums = __m512;

    #[inline(always)]
    fn zero() -> __m512 {
        // SAFETY: this type is used only inside functions with AVX-512 F and DQ, and AVX2.
        unsafe { _mm512_setzero_ps() }
    }

    #[inline(always)]
    fn accumulate(mut sums: __m512, p: &[f32], q: &[f32]) -> __m512 {
        let count = p.len().min(q.len());
        let (full_len, rest) = (count / 16 * 16, count % 16);
        // SAFETY: loads start at most 16 before `count`, or are masked to the elements before it. The features
        // are available as in `zero`.
        unsafe {
            for c in (0..full_len).step_by(16) {
                let (p, q) = (_mm512_loadu_ps(p.as_ptr().add(c)), _mm512_loadu_ps(q.as_ptr().add(c)));
                sums = _mm512_fmadd_ps(p, q, sums);
            }
            if rest > 0 {
                let mask = (1u16 << rest) - 1;
                let p = _mm512_maskz_loadu_ps(mask, p.as_ptr().add(full_len));
                let q = _mm512_maskz_loadu_ps(mask, q.as_ptr().add(full_len));
                sums = _mm512_fmadd_ps(p, q, sums);
            }
        }
        sums
    }

    #[inline(always)]
    fn total(sums: __m512) -> f32 {
        // SAFETY: as in `zero`.
        unsafe {
            horizontal_sum(_mm256_add_ps(_mm512_castps512_ps256(sums), _mm512_extractf32x8_ps::<1>(sums)))
        }
    }
}

/// Sums 8 floats with three pairwise reductions.
#[cfg(target_arch = "x86_64")]
#[inline]
#[target_feature(enable = "avx2")]
fn horizontal_sum(eight: __m256) -> f32 {
    let four = _mm_add_ps(_mm256_castps256_ps128(eight), _mm256_extractf128_ps::<1>(eight));
    let two = _mm_add_ps(four, _mm_movehl_ps(four, four));
    _mm_cvtss_f32(_mm_add_ss(two, _mm_movehdup_ps(two)))
}
