//! Elementary functions and fixed-order reductions that are bitwise identical on every instruction set.

/// Returns exp(x) to about 1 ulp. The result is 0 below −87 and is capped at exp(88).
#[inline(always)]
pub fn exp(x: f32) -> f32 {
    // Adding 1.5 x 2^23 leaves the nearest integer in the low bits.
    const ROUNDING_BIAS: f32 = 12_582_912.0;
    let clamped = x.clamp(-87.0, 88.0);
    let shifted = clamped.mul_add(std::f32::consts::LOG2_E, ROUNDING_BIAS);
    let exponent = shifted - ROUNDING_BIAS;
    // ln 2 is split into two terms. The first has so few bits that its product with `exponent` is exact.
    let remainder = exponent.mul_add(-355.0 / 512.0, clamped);
    let remainder = exponent.mul_add(2.121_944_4e-4, remainder);
    let series = (1.0f32 / 720.0).mul_add(remainder, 1.0 / 120.0);
    let series = series.mul_add(remainder, 1.0 / 24.0);
    let series = series.mul_add(remainder, 1.0 / 6.0);
    let series = series.mul_add(remainder, 0.5);
    let series = series.mul_add(remainder, 1.0);
    let series = series.mul_add(remainder, 1.0);
    let scale = f32::from_bits((shifted.to_bits() << 23).wrapping_add(127 << 23));
    if x < -87.0 { 0.0 } else { series * scale }
}

/// Returns ln(x) for normal x > 0, to about 1e-7 (absolute near 1, relative elsewhere).
#[inline(always)]
pub fn ln(x: f32) -> f32 {
    // Subtracting the bits of sqrt(1/2) reduces the mantissa to the range [sqrt(1/2), sqrt(2)).
    let bits = x.to_bits().wrapping_sub(0x3f35_04f3);
    let exponent = (bits as i32) >> 23;
    let mantissa = f32::from_bits((bits & 0x007f_ffff).wrapping_add(0x3f35_04f3));
    let ratio = (mantissa - 1.0) / (mantissa + 1.0); // ln(mantissa) = 2 artanh(ratio)
    let square = ratio * ratio;
    let series = (2.0f32 / 7.0).mul_add(square, 0.4);
    let series = series.mul_add(square, 2.0 / 3.0).mul_add(square, 2.0);
    (exponent as f32).mul_add(std::f32::consts::LN_2, ratio * series)
}

/// Returns the sum of `values`, using eight accumulators combined in a tree and adding the remainder
/// sequentially.
#[inline(always)]
pub fn sum(values: &[f32]) -> f32 {
    let mut sums = [0.0f32; 8];
    let (blocks, rest) = values.as_chunks::<8>();
    for block in blocks {
        sums.iter_mut().zip(block).for_each(|(sum, value)| *sum += value);
    }
    reduce_pairwise(sums) + rest.iter().sum::<f32>()
}

/// Returns the L1 distance Σ |left − right| between slices of equal length, summed in the same order as
/// [`sum`].
#[inline(always)]
pub fn l1_distance(left: &[f32], right: &[f32]) -> f32 {
    let mut sums = [0.0f32; 8];
    let ((left_chunks, left_rest), (right_chunks, right_rest)) =
        (left.as_chunks::<8>(), right.as_chunks::<8>());
    for (left, right) in left_chunks.iter().zip(right_chunks) {
        for (sum, (left, right)) in sums.iter_mut().zip(left.iter().zip(right)) {
            *sum += (left - right).abs();
        }
    }
    let rest = left_rest.iter().zip(right_rest);
    reduce_pairwise(sums) + rest.map(|(left, right)| (left - right).abs()).sum::<f32>()
}

#[inline(always)]
fn reduce_pairwise(sums: [f32; 8]) -> f32 {
    let partial_sums = [sums[0] + sums[4], sums[1] + sums[5], sums[2] + sums[6], sums[3] + sums[7]];
    (partial_sums[0] + partial_sums[2]) + (partial_sums[1] + partial_sums[3])
}

/// Returns the maximum of `values`, ignoring NaN.
#[inline(always)]
pub fn max_value(values: &[f32]) -> f32 {
    let mut maxima = [f32::NEG_INFINITY; 8];
    let (blocks, rest) = values.as_chunks::<8>();
    for block in blocks {
        for (max, value) in maxima.iter_mut().zip(block) {
            *max = if *value > *max { *value } else { *max };
        }
    }
    let candidates = maxima.into_iter().chain(rest.iter().copied());
    candidates.fold(f32::NEG_INFINITY, |max, value| if value > max { value } else { max })
}

/// Adds `values` to the start of `sums`, element by element. It is never inlined, so it is vectorized even if
/// the calling crate is optimized for size.
#[inline(never)]
pub fn accumulate(sums: &mut [f32], values: &[f32]) {
    sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value);
}

// The names of earlier releases.
#[doc(hidden)]
pub use self::{l1_distance as distance, max_value as greatest};
