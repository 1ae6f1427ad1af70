//! The digamma function ψ and a vectorizable exp ψ.

/// Returns ψ(x) for x > 0, accurate to about 1e-13.
///
/// Applies the recurrence until x ≥ 8, and then the asymptotic series, in which B are the Bernoulli numbers
/// (Abramowitz and Stegun, 6.3.5 and 6.3.18):
///
/// ```text
/// ψ(x) = ψ(x + 1) − 1 / x
/// ψ(x) ≈ ln x − 1 / (2x) − Σ_n B_2n / (2n x^2n)
/// ```
pub(super) fn digamma(x: f64) -> f64 {
    let (mut x, mut correction) = (x, 0.0);
    while x < 8.0 {
        correction += 1.0 / x;
        x += 1.0;
    }
    let square = 1.0 / (x * x);
    let terms =
        [1.0 / 12.0, -1.0 / 120.0, 1.0 / 252.0, -1.0 / 240.0, 1.0 / 132.0, -691.0 / 32_760.0, 1.0 / 12.0];
    let series = terms.iter().rev().fold(0.0, |sum, term| square * (term + sum));
    x.ln() - 0.5 / x - series - correction
}

/// Returns exp ψ(x) for 0 ≤ x ≤ 1e30, without branches so that loops vectorize.
///
/// The relative error is below 3e-6 for x ≥ 0.07, and below 2e-7 / x otherwise. Results below 1e-37 are 0.
/// With z = x + 5.5, it evaluates
///
/// ```text
/// exp ψ(x)     = exp ψ(x + 6) · exp(−Σ_{i<6} 1 / (x + i))
/// exp ψ(x + 6) ≈ z + 1 / (24 z) − 37 / (5760 z³) + 10313 / (2903040 z⁵)
/// ```
#[inline(always)]
pub(super) fn exp_digamma(x: f32) -> f32 {
    let reciprocal = 1.0 / (x + 5.5);
    let square = reciprocal * reciprocal;
    let shifted_value =
        x + 5.5 + reciprocal * (1.0 / 24.0 - square * (37.0 / 5760.0 - square * (10_313.0 / 2_903_040.0)));
    // Sum two reciprocals with a single division.
    let reciprocal_sum = |a: f32, b: f32| (a + b) / (a * b);
    let correction =
        reciprocal_sum(x, x + 1.0) + (reciprocal_sum(x + 2.0, x + 3.0) + reciprocal_sum(x + 4.0, x + 5.0));
    shifted_value * exp(-correction)
}

/// Returns e^x for x ≤ 0 with a relative error below 4e-7, or 0 for x < −85.
#[inline(always)]
fn exp(x: f32) -> f32 {
    /// Adding this constant rounds to an integer, which ends up in the low bits of the sum.
    const ROUNDING_BIAS: f32 = 12_582_912.0;
    let clamped = x.max(-86.0);
    let shifted = clamped * std::f32::consts::LOG2_E + ROUNDING_BIAS;
    let exponent = shifted - ROUNDING_BIAS;
    // ln 2 is split into two terms. The first has so few bits that its product with `exponent` is exact.
    let remainder = (clamped - exponent * 0.693_359_4) + exponent * 2.121_944_4e-4;
    let mut sum = 1.0 / 720.0;
    for term in [1.0 / 120.0, 1.0 / 24.0, 1.0 / 6.0, 0.5, 1.0, 1.0] {
        sum = sum * remainder + term;
    }
    let power =
        f32::from_bits(shifted.to_bits().wrapping_sub(ROUNDING_BIAS.to_bits()).wrapping_add(127) << 23);
    if x < -85.0 { 0.0 } else { sum * power }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Values from the literature: ψ(1) = −γ, ψ(½) = −γ − 2 ln 2, ψ(2) = 1 − γ, ψ(¼) = −γ − π / 2 − 3 ln 2.
    #[test]
    fn digamma_has_its_known_values() {
        let gamma = std::f64::consts::EULER_GAMMA;
        let (ln2, pi) = (std::f64::consts::LN_2, std::f64::consts::PI);
        let known_values = [
            (1.0, -gamma),
            (0.5, -gamma - 2.0 * ln2),
            (2.0, 1.0 - gamma),
            (0.25, -gamma - pi / 2.0 - 3.0 * ln2),
        ];
        for (x, value) in known_values {
            assert!((digamma(x) - value).abs() < 1e-12, "{x}: {} is not {value}", digamma(x));
        }
        let harmonic: f64 = (1..1000).map(|n| 1.0 / f64::from(n)).sum();
        assert!((digamma(1000.0) - (harmonic - gamma)).abs() < 1e-12);
    }

    #[test]
    fn vectorizable_forms_match_scalar_functions() {
        assert_eq!([0.0, 1e-9].map(exp_digamma), [0.0; 2]);
        let mut x = 0.0125f32;
        while x < 1e7 {
            let exact = digamma(f64::from(x)).exp();
            let relative_error = f64::from(exp_digamma(x)) / exact - 1.0;
            // exp amplifies the rounding error of its argument, which is about −1 / x.
            let tolerance = 3e-6f64.max(2e-7 / f64::from(x));
            assert!(relative_error.abs() < tolerance, "{x}: off by {relative_error}");
            x *= 1.013;
        }
        for x in [-84.9f32, -40.3, -1.0, -1e-3, 0.0] {
            let exact = f64::from(x).exp();
            assert!((f64::from(exp(x)) / exact - 1.0).abs() < 4e-7, "{x}");
        }
    }
}
