//! The AVX-512 implementation, with sixteen lanes in one register.
#![allow(unsafe_code)]

use super::Simd;
use std::arch::x86_64::*;

/// A token proving that the CPU supports AVX-512 F, BW, DQ and VL. It can be created only where they are
/// enabled, which makes the calls below safe. Loads and stores use references to arrays of the size they
/// access.
#[derive(Clone, Copy)]
pub(super) struct Avx512(());

impl Avx512 {
    /// Creates the token.
    #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl")]
    pub(super) fn enabled() -> Avx512 {
        Avx512(())
    }
}

/// Runs intrinsics whose features the token guarantees.
macro_rules! with_features {
    ($e:expr) => {
        // SAFETY: the caller holds an `Avx512`, so the processor has the features; pointers come from
        // references to sixteen elements.
        unsafe { $e }
    };
}

/// Element indices, by vector and lane, for the vectors that fit in registers.
static ELEMENT_INDICES: [[i32; 16]; 8] = {
    let mut elements = [[0; 16]; 8];
    let mut index = 0;
    while index < 128 {
        elements[index / 16][index % 16] = index as i32;
        index += 1;
    }
    elements
};

impl Simd for Avx512 {
    type Floats = __m512;
    const WIDE: bool = true;

    #[inline(always)]
    fn run_outlined<K: super::Kernel>(self, kernel: K) -> K::Out {
        with_features!(super::run_avx512(kernel))
    }

    #[inline(always)]
    fn floats(self, lanes: &[f32; 16]) -> __m512 {
        with_features!(_mm512_loadu_ps(lanes.as_ptr()))
    }
    #[inline(always)]
    fn counts(self, counts: &[i32; 16]) -> __m512 {
        with_features!({
            let counts = _mm512_loadu_epi32(counts.as_ptr());
            _mm512_cvtepi32_ps(_mm512_max_epi32(counts, _mm512_setzero_si512()))
        })
    }
    #[inline(always)]
    fn store(self, floats: __m512, lanes: &mut [f32; 16]) {
        with_features!(_mm512_storeu_ps(lanes.as_mut_ptr(), floats))
    }
    #[inline(always)]
    fn splat(self, value: f32) -> __m512 {
        with_features!(_mm512_set1_ps(value))
    }
    #[inline(always)]
    fn add(self, a: __m512, b: __m512) -> __m512 {
        with_features!(_mm512_add_ps(a, b))
    }
    #[inline(always)]
    fn sub(self, a: __m512, b: __m512) -> __m512 {
        with_features!(_mm512_sub_ps(a, b))
    }
    #[inline(always)]
    fn mul(self, a: __m512, b: __m512) -> __m512 {
        with_features!(_mm512_mul_ps(a, b))
    }
    #[inline(always)]
    fn fma(self, a: __m512, b: __m512, c: __m512) -> __m512 {
        with_features!(_mm512_fmadd_ps(a, b, c))
    }
    #[inline(always)]
    fn min(self, a: __m512, b: __m512) -> __m512 {
        with_features!(_mm512_min_ps(a, b))
    }
    #[inline(always)]
    fn least(self, a: __m512) -> f32 {
        with_features!(_mm512_reduce_min_ps(a))
    }
    #[inline(always)]
    fn total(self, a: __m512) -> f32 {
        with_features!({
            let eight_lanes = _mm256_add_ps(_mm512_castps512_ps256(a), _mm512_extractf32x8_ps::<1>(a));
            let four_lanes =
                _mm_add_ps(_mm256_castps256_ps128(eight_lanes), _mm256_extractf128_ps::<1>(eight_lanes));
            let two_lanes = _mm_add_ps(four_lanes, _mm_movehl_ps(four_lanes, four_lanes));
            _mm_cvtss_f32(_mm_add_ss(two_lanes, _mm_movehdup_ps(two_lanes)))
        })
    }
    #[inline(always)]
    fn at_most(self, a: __m512, value: f32) -> u32 {
        with_features!(u32::from(_mm512_cmp_ps_mask::<_CMP_LE_OQ>(a, _mm512_set1_ps(value))))
    }
    #[inline(always)]
    fn scan(self, floats: __m512) -> (__m512, __m512) {
        with_features!({
            let step_1 =
                _mm512_mask_add_ps(floats, 0xaaaa, floats, _mm512_permute_ps::<0b10_10_00_00>(floats));
            let step_2 =
                _mm512_mask_add_ps(step_1, 0xcccc, step_1, _mm512_permute_ps::<0b01_01_01_01>(step_1));
            let carry_indices = _mm512_setr_epi32(3, 3, 3, 3, 3, 3, 3, 3, 11, 11, 11, 11, 11, 11, 11, 11);
            let step_4 =
                _mm512_mask_add_ps(step_2, 0xf0f0, step_2, _mm512_permutexvar_ps(carry_indices, step_2));
            let lane_7 = _mm512_permutexvar_ps(_mm512_set1_epi32(7), step_4);
            let step_8 = _mm512_mask_add_ps(step_4, 0xff00, step_4, lane_7);
            (step_8, _mm512_permutexvar_ps(_mm512_set1_epi32(15), step_8))
        })
    }
    #[inline(always)]
    fn first(self, floats: __m512) -> f32 {
        with_features!(_mm512_cvtss_f32(floats))
    }
    #[inline(always)]
    fn put(self, vectors: &mut [__m512], index: usize, value: f32) {
        let (element, value) = (index as i32, self.splat(value));
        for (vector, elements) in vectors.iter_mut().zip(&ELEMENT_INDICES) {
            *vector = with_features!({
                let elements = _mm512_loadu_epi32(elements.as_ptr());
                let mask = _mm512_cmpeq_epi32_mask(elements, _mm512_set1_epi32(element));
                _mm512_mask_mov_ps(*vector, mask, value)
            });
        }
        if index >= 128 {
            vectors[index / 16] =
                with_features!(_mm512_mask_mov_ps(vectors[index / 16], 1 << (index % 16), value));
        }
    }
    #[inline(always)]
    fn hit(
        self,
        sums: &[__m512],
        remainder: __m512,
        prefix_sums: __m512,
        threshold: __m512,
        last: usize,
    ) -> usize {
        with_features!({
            let mut indices = _mm512_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15);
            for sum in sums {
                let not_above = _mm512_cmp_ps_mask::<_CMP_LE_OQ>(*sum, remainder);
                indices = _mm512_mask_add_epi32(indices, not_above, indices, _mm512_set1_epi32(16));
            }
            let above_mask = _kor_mask16(_mm512_cmp_ps_mask::<_CMP_GT_OQ>(prefix_sums, threshold), 1 << last);
            _mm512_cvtsi512_si32(_mm512_maskz_compress_epi32(above_mask, indices)) as usize
        })
    }
}
