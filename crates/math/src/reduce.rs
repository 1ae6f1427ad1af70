//! Sums and extremes of single-precision values, in double precision.
//!
//! Each function keeps several independent accumulators in a fixed order. The compiler merges those into vectors only at
//! this crate's optimization level, so the functions must not be generic or inlined.

use crate::isa::vectorize;

/// The number of values that are converted to double precision at a time.
const WIDTH: usize = 4;

/// Returns `initial` with the square of value i added to element i mod 8.
#[inline(never)]
pub fn add_squares(initial: [f64; 8], values: &[f32]) -> [f64; 8] {
    let square = |value: f32| f64::from(value) * f64::from(value);
    let (chunks, rest) = values.as_chunks::<8>();
    let mut sums = vectorize(
        #[inline(always)]
        || {
            let mut sums = initial;
            for chunk in chunks {
                (0..8).for_each(|lane| sums[lane] += square(chunk[lane]));
            }
            sums
        },
    );
    sums.iter_mut().zip(rest).for_each(|(sum, value)| *sum += square(*value));
    sums
}

/// Returns the sum, the minimum and the maximum of `values`. The last two ignore NaN, and are infinite if no other
/// value exists.
#[inline(never)]
pub fn sum_min_max(values: &[f32]) -> [f64; 3] {
    #[inline(always)]
    fn add([sums, lows, highs]: &mut [[f64; WIDTH]; 3], values: &[f32]) {
        for (lane, value) in values.iter().map(|value| f64::from(*value)).enumerate() {
            sums[lane] += value;
            lows[lane] = if value < lows[lane] { value } else { lows[lane] };
            highs[lane] = if value > highs[lane] { value } else { highs[lane] };
        }
    }
    let (chunks, rest) = values.as_chunks::<WIDTH>();
    let mut totals = vectorize(
        #[inline(always)]
        || {
            let mut totals = [[0.0; WIDTH], [f64::INFINITY; WIDTH], [f64::NEG_INFINITY; WIDTH]];
            for chunk in chunks {
                add(&mut totals, chunk);
            }
            totals
        },
    );
    add(&mut totals, rest);
    let [sums, lows, highs] = totals;
    [sums.iter().sum(), lows.into_iter().fold(lows[0], f64::min), highs.into_iter().fold(highs[0], f64::max)]
}

/// Adds `rows` to the `sums` of their columns, in order. A NaN is counted in `missing` instead. Each row has one value
/// per sum, except that the last may be shorter.
///
/// # Panics
/// Panics if `missing` is shorter than `sums`.
#[inline(never)]
pub fn add_column_sums(rows: &[f32], sums: &mut [f64], missing: &mut [u64]) {
    let or_zero = |value: f32| f64::from(if value.is_nan() { 0.0 } else { value });
    let (width, missing) = (sums.len().max(1), &mut missing[..sums.len()]);
    vectorize(
        #[inline(always)]
        || {
            for row in rows.chunks(width) {
                // Most rows are too short for the wider loop that the compiler would generate.
                let (chunks, rest) = row.as_chunks::<WIDTH>();
                let totals =
                    sums.as_chunks_mut::<WIDTH>().0.iter_mut().zip(missing.as_chunks_mut::<WIDTH>().0);
                for (&chunk, (sums, missing)) in chunks.iter().zip(totals) {
                    *sums = std::array::from_fn(|lane| sums[lane] + or_zero(chunk[lane]));
                    *missing = std::array::from_fn(|lane| missing[lane] + u64::from(chunk[lane].is_nan()));
                }
                for (value, column) in rest.iter().zip(WIDTH * chunks.len()..sums.len()) {
                    sums[column] += or_zero(*value);
                    missing[column] += u64::from(value.is_nan());
                }
            }
        },
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns integers, whose sums are exact in any order.
    fn values(count: usize) -> Vec<f32> {
        (0..count).map(|index| (index * 37 % 23) as f32 - 9.0).collect()
    }

    #[test]
    fn totals_match_plain_loops() {
        for values in (0..40).map(values) {
            let wide = || values.iter().map(|value| f64::from(*value));
            let expected = [
                wide().sum(),
                wide().fold(f64::INFINITY, f64::min),
                wide().fold(f64::NEG_INFINITY, f64::max),
            ];
            assert_eq!(sum_min_max(&values), expected);
            let squares = |lane| wide().skip(lane).step_by(8).fold(1.0, |sum, value| sum + value * value);
            assert_eq!(add_squares([1.0; 8], &values), std::array::from_fn(squares));
        }
    }

    #[test]
    fn column_sums_skip_missing_values() {
        let mut rows = values(53);
        rows.iter_mut().step_by(7).for_each(|value| *value = f32::NAN);
        for width in 1..14 {
            let (mut sums, mut missing) = (vec![0.0; width], vec![0; width]);
            add_column_sums(&rows, &mut sums, &mut missing);
            for column in 0..width {
                let (nans, numbers): (Vec<f32>, Vec<f32>) =
                    rows[column..].iter().step_by(width).partition(|value| value.is_nan());
                assert_eq!(
                    (sums[column] as f32, missing[column] as usize),
                    (numbers.iter().sum(), nans.len())
                );
            }
        }
    }
}
