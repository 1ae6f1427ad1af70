//! The AVX2 implementation, with sixteen lanes in two registers.
//!
//! There are too few registers for the array of vectors that `put` modifies, so the array stays in memory.
//! `put` loads, blends and stores one whole register, so that the next vector load does not stall.
#![allow(unsafe_code)]

use super::Simd;
use std::arch::x86_64::*;

/// A token proving that the CPU supports AVX2 and FMA. It can be created only where they are enabled, which
/// makes the calls below safe. Loads and stores use references to arrays of the size they access.
#[derive(Clone, Copy)]
pub(super) struct Avx2(());

impl Avx2 {
    /// Creates the token.
    #[target_feature(enable = "avx2,fma")]
    pub(super) fn enabled() -> Avx2 {
        Avx2(())
    }
}

/// Runs intrinsics whose features the token guarantees.
macro_rules! with_features {
    ($e:expr) => {
        // SAFETY: the caller holds an `Avx2`, so the processor has AVX2 and FMA; pointers come from
        // references to arrays of eight elements.
        unsafe { $e }
    };
}

/// The eight elements starting at 7 − i form a mask for lane i.
static LANE_MASKS: [i32; 15] = [0, 0, 0, 0, 0, 0, 0, -1, 0, 0, 0, 0, 0, 0, 0];

/// Splits sixteen elements into two halves.
#[inline(always)]
fn halves<T>(lanes: &[T; 16]) -> [&[T; 8]; 2] {
    let (halves, _) = lanes.as_chunks::<8>();
    [&halves[0], &halves[1]]
}

impl Avx2 {
    /// Performs steps 1 and 2 of the prefix sum. Inactive lanes add 0, which leaves nonnegative values
    /// bitwise unchanged.
    #[inline(always)]
    fn scan_groups_of_four(self, floats: __m256) -> __m256 {
        with_features!({
            let evens = _mm256_castsi256_ps(_mm256_slli_epi64::<32>(_mm256_castps_si256(floats)));
            let step_1 = _mm256_add_ps(floats, evens);
            let carry = _mm256_shuffle_ps::<0b01_01_00_00>(_mm256_setzero_ps(), step_1);
            _mm256_add_ps(step_1, carry)
        })
    }

    /// Loads max(count, 0) as floats.
    #[inline(always)]
    fn load_half_counts(self, counts: &[i32; 8]) -> __m256 {
        with_features!({
            let counts = _mm256_loadu_si256(counts.as_ptr().cast());
            _mm256_cvtepi32_ps(_mm256_max_epi32(counts, _mm256_setzero_si256()))
        })
    }

    /// Returns a bit mask of the lanes that are at most `value`.
    #[inline(always)]
    fn half_at_most(self, floats: __m256, value: __m256) -> u32 {
        with_features!(_mm256_movemask_ps(_mm256_cmp_ps::<_CMP_LE_OQ>(floats, value)) as u32)
    }

    /// Broadcasts lane `LANE`.
    #[inline(always)]
    fn broadcast_lane<const LANE: i32>(self, floats: __m256) -> __m256 {
        with_features!(_mm256_permutevar8x32_ps(floats, _mm256_set1_epi32(LANE)))
    }
}

impl Simd for Avx2 {
    type Floats = [__m256; 2];
    const WIDE: bool = false;

    #[inline(always)]
    fn run_outlined<K: super::Kernel>(self, kernel: K) -> K::Out {
        with_features!(super::run_avx2(kernel))
    }

    #[inline(always)]
    fn floats(self, lanes: &[f32; 16]) -> [__m256; 2] {
        let [low, high] = halves(lanes);
        with_features!([_mm256_loadu_ps(low.as_ptr()), _mm256_loadu_ps(high.as_ptr())])
    }
    #[inline(always)]
    fn counts(self, counts: &[i32; 16]) -> [__m256; 2] {
        let [low, high] = halves(counts);
        [self.load_half_counts(low), self.load_half_counts(high)]
    }
    #[inline(always)]
    fn store(self, floats: [__m256; 2], lanes: &mut [f32; 16]) {
        let (halves, _) = lanes.as_chunks_mut::<8>();
        with_features!({
            _mm256_storeu_ps(halves[0].as_mut_ptr(), floats[0]);
            _mm256_storeu_ps(halves[1].as_mut_ptr(), floats[1]);
        });
    }
    #[inline(always)]
    fn splat(self, value: f32) -> [__m256; 2] {
        [with_features!(_mm256_set1_ps(value)); 2]
    }
    #[inline(always)]
    fn add(self, a: [__m256; 2], b: [__m256; 2]) -> [__m256; 2] {
        with_features!([_mm256_add_ps(a[0], b[0]), _mm256_add_ps(a[1], b[1])])
    }
    #[inline(always)]
    fn sub(self, a: [__m256; 2], b: [__m256; 2]) -> [__m256; 2] {
        with_features!([_mm256_sub_ps(a[0], b[0]), _mm256_sub_ps(a[1], b[1])])
    }
    #[inline(always)]
    fn mul(self, a: [__m256; 2], b: [__m256; 2]) -> [__m256; 2] {
        with_features!([_mm256_mul_ps(a[0], b[0]), _mm256_mul_ps(a[1], b[1])])
    }
    #[inline(always)]
    fn fma(self, a: [__m256; 2], b: [__m256; 2], c: [__m256; 2]) -> [__m256; 2] {
        with_features!([_mm256_fmadd_ps(a[0], b[0], c[0]), _mm256_fmadd_ps(a[1], b[1], c[1])])
    }
    #[inline(always)]
    fn min(self, a: [__m256; 2], b: [__m256; 2]) -> [__m256; 2] {
        with_features!([_mm256_min_ps(a[0], b[0]), _mm256_min_ps(a[1], b[1])])
    }
    #[inline(always)]
    fn least(self, a: [__m256; 2]) -> f32 {
        with_features!({
            let eight_lanes = _mm256_min_ps(a[0], a[1]);
            let four_lanes =
                _mm_min_ps(_mm256_castps256_ps128(eight_lanes), _mm256_extractf128_ps::<1>(eight_lanes));
            let two_lanes = _mm_min_ps(four_lanes, _mm_movehl_ps(four_lanes, four_lanes));
            _mm_cvtss_f32(_mm_min_ss(two_lanes, _mm_movehdup_ps(two_lanes)))
        })
    }
    #[inline(always)]
    fn total(self, a: [__m256; 2]) -> f32 {
        with_features!({
            let eight_lanes = _mm256_add_ps(a[0], a[1]);
            let four_lanes =
                _mm_add_ps(_mm256_castps256_ps128(eight_lanes), _mm256_extractf128_ps::<1>(eight_lanes));
            let two_lanes = _mm_add_ps(four_lanes, _mm_movehl_ps(four_lanes, four_lanes));
            _mm_cvtss_f32(_mm_add_ss(two_lanes, _mm_movehdup_ps(two_lanes)))
        })
    }
    #[inline(always)]
    fn at_most(self, a: [__m256; 2], value: f32) -> u32 {
        let value = with_features!(_mm256_set1_ps(value));
        self.half_at_most(a[0], value) | self.half_at_most(a[1], value) << 8
    }
    #[inline(always)]
    fn transpose(self, rows: [&[f32; 8]; 8]) -> [[f32; 8]; 8] {
        let mut columns = [[0.0; 8]; 8];
        // Each half of a register transposes one 4 × 4 block.
        for first in [0, 4] {
            with_features!({
                let mut quads = [_mm256_setzero_ps(); 4];
                for row in 0..4 {
                    quads[row] =
                        _mm256_loadu2_m128(rows[row + 4][first..].as_ptr(), rows[row][first..].as_ptr());
                }
                let [a, b, c, d] = quads;
                let (low_ab, low_cd) = (_mm256_unpacklo_ps(a, b), _mm256_unpacklo_ps(c, d));
                let (high_ab, high_cd) = (_mm256_unpackhi_ps(a, b), _mm256_unpackhi_ps(c, d));
                for (column, ab, cd) in [(first, low_ab, low_cd), (first + 2, high_ab, high_cd)] {
                    _mm256_storeu_ps(
                        columns[column].as_mut_ptr(),
                        _mm256_shuffle_ps::<0b01_00_01_00>(ab, cd),
                    );
                    _mm256_storeu_ps(
                        columns[column + 1].as_mut_ptr(),
                        _mm256_shuffle_ps::<0b11_10_11_10>(ab, cd),
                    );
                }
            });
        }
        columns
    }
    #[inline(always)]
    fn scan(self, floats: [__m256; 2]) -> ([__m256; 2], [__m256; 2]) {
        let (low, high) = (self.scan_groups_of_four(floats[0]), self.scan_groups_of_four(floats[1]));
        // Broadcast the last lane of each group of four. Steps 4 and 8 add them in the order of Sklansky's
        // network.
        let (lane_3, lane_7) = (self.broadcast_lane::<3>(low), self.broadcast_lane::<7>(low));
        let (lane_11, lane_15) = (self.broadcast_lane::<3>(high), self.broadcast_lane::<7>(high));
        with_features!({
            let low_step_4 = _mm256_blend_ps::<0xf0>(low, _mm256_add_ps(low, lane_3));
            let high_step_4 = _mm256_blend_ps::<0xf0>(high, _mm256_add_ps(high, lane_11));
            let low_sum = _mm256_add_ps(lane_7, lane_3);
            let sum = _mm256_add_ps(_mm256_add_ps(lane_15, lane_11), low_sum);
            ([low_step_4, _mm256_add_ps(high_step_4, low_sum)], [sum; 2])
        })
    }
    #[inline(always)]
    fn first(self, floats: [__m256; 2]) -> f32 {
        with_features!(_mm256_cvtss_f32(floats[0]))
    }
    #[inline(always)]
    fn put(self, vectors: &mut [[__m256; 2]], index: usize, value: f32) {
        let half = &mut vectors.as_flattened_mut()[index / 8];
        let Some(mask) = LANE_MASKS[7 - index % 8..].first_chunk::<8>() else { return };
        // Use bitwise operations: compilers turn a blend into a masked store, which stalls the next load.
        *half = with_features!({
            let mask = _mm256_castsi256_ps(_mm256_loadu_si256(mask.as_ptr().cast()));
            let new = _mm256_and_ps(mask, _mm256_set1_ps(value));
            _mm256_or_ps(_mm256_andnot_ps(mask, *half), new)
        });
    }
    #[inline(always)]
    fn hit(
        self,
        sums: &[[__m256; 2]],
        remainder: [__m256; 2],
        prefix_sums: [__m256; 2],
        threshold: [__m256; 2],
        last: usize,
    ) -> usize {
        // For each lane, the negated count of sums that are at most `remainder`.
        let mut negated_counts = [[0i32; 8]; 2];
        let mut above_mask = 1 << last;
        for half in 0..2 {
            with_features!({
                let mut count = _mm256_setzero_si256();
                for sum in sums {
                    let not_above = _mm256_cmp_ps::<_CMP_LE_OQ>(sum[half], remainder[half]);
                    count = _mm256_add_epi32(count, _mm256_castps_si256(not_above));
                }
                _mm256_storeu_si256(negated_counts[half].as_mut_ptr().cast(), count);
                let lanes =
                    _mm256_movemask_ps(_mm256_cmp_ps::<_CMP_GT_OQ>(prefix_sums[half], threshold[half]));
                above_mask |= lanes << (8 * half);
            });
        }
        let lane = (above_mask.trailing_zeros() & 15) as usize;
        lane.wrapping_sub((16 * negated_counts.as_flattened()[lane]) as isize as usize)
    }
}
