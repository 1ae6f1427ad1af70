//! The dual coordinate ascent step of softmax regression in double precision, for examples whose curvature is
//! too large for single precision.
//!
//! When a = C ‖x‖² is in the millions, the distribution of a well-separated example is within 1/a of its true
//! class y. 1 − p_y is then below the single-precision rounding error of p_y, yet a times that error shifts a
//! score by many units. This module therefore ignores the stored p_y and computes it as 1 minus the other
//! probabilities, which are tiny but have seven significant digits each.

#[cfg(test)]
mod tests;

/// Examples with a larger curvature are solved in double precision.
pub(crate) const CURVATURE_THRESHOLD: f32 = 1e4;

/// An update that changes the example's own scores by more than this is never skipped.
pub(crate) const MAX_SKIPPED_SCORE_CHANGE: f32 = 0.25;

/// A double-precision update that changes the example's own scores by less than this is skipped, because the
/// scores have a rounding error of that size.
const MIN_SCORE_CHANGE: f64 = 1e-5;

/// Maximum number of Newton iterations. A log probability starts at ln 10⁻³⁰ or above and increases by at
/// most 3 per iteration.
const MAX_ITERATIONS: usize = 60;

/// Maximizes H(p) + z·p − ½ Σ_k a_k (p_k − p_old_k)² on the simplex, where H is the entropy and z is
/// `scores`, by the method of [`super::dual::solve_per_class`]. Writes p to `new` and p_old − p to `changes`.
/// The probability of class `label` is computed as 1 minus the others.
///
/// Returns whether the update is large enough to apply, or `None` if a score is not finite.
#[cold]
#[inline(never)]
pub(crate) fn solve(
    scores: &[f32],
    old: &[f32],
    a: impl Fn(usize) -> f64,
    label: Option<usize>,
    new: &mut [f32],
    changes: &mut [f32],
) -> Option<bool> {
    let count = scores.len();
    let max = scores.iter().fold(f32::NEG_INFINITY, |max, score| max.max(*score));
    let z: Vec<f64> = scores.iter().map(|score| f64::from(*score) - f64::from(max)).collect();
    if !z.iter().all(|z| z.is_finite()) || !(0..count).all(|k| a(k).is_finite()) {
        return None;
    }
    let old_distribution = distribution(old, label);
    let mut log_probabilities = initial_log_probabilities(&z, &old_distribution, &a);
    let mut p: Vec<f64> = log_probabilities.iter().map(|log| log.exp()).collect();
    let mut residuals = vec![0.0f64; count];
    for _ in 0..MAX_ITERATIONS {
        // The Newton step d in ln p and the multiplier μ solve the linearized optimality conditions:
        //   (1 + a p) d + μ = z + a (p_old − p) − ln p
        //   Σ p d = 1 − Σ p
        let (mut denominator, mut weighted_residual, mut total) = (0.0, 0.0, 0.0);
        for k in 0..count {
            residuals[k] = a(k).mul_add(old_distribution[k] - p[k], z[k] - log_probabilities[k]);
            let damped = p[k] / a(k).mul_add(p[k], 1.0);
            denominator += damped;
            weighted_residual += damped * residuals[k];
            total += p[k];
        }
        let mu = (weighted_residual + (total - 1.0)) / denominator;
        let mut max_change = 0.0f64;
        for k in 0..count {
            let change = ((residuals[k] - mu) / a(k).mul_add(p[k], 1.0)).min(3.0);
            log_probabilities[k] += change;
            p[k] = log_probabilities[k].exp();
            max_change = max_change.max(change.abs());
        }
        // The remaining error is of the order of the square of this change.
        if max_change < 1e-3 {
            break;
        }
    }
    let total = p.iter().sum::<f64>();
    if !(total > 0.0 && total.is_finite()) {
        return None;
    }
    new.iter_mut().zip(&p).for_each(|(new, p)| *new = (p / total) as f32);
    let new_distribution = distribution(new, label);
    if let Some(label) = label {
        new[label] = new_distribution[label] as f32;
    }
    Some(write_changes(old, new, label, a, changes) > MIN_SCORE_CHANGE)
}

/// Writes p_old − p to `changes` and returns the largest resulting change in the example's own scores.
fn write_changes(
    old: &[f32],
    new: &[f32],
    label: Option<usize>,
    a: impl Fn(usize) -> f64,
    changes: &mut [f32],
) -> f64 {
    let mut max_score_change = 0.0f64;
    for k in 0..old.len() {
        let change = match label == Some(k) {
            true => sum_of_others(new, k) - sum_of_others(old, k),
            false => f64::from(old[k]) - f64::from(new[k]),
        };
        changes[k] = change as f32;
        max_score_change = max_score_change.max(a(k) * change.abs());
    }
    max_score_change
}

/// Returns the sum of the dual variables of all classes except `label`.
fn sum_of_others(duals: &[f32], label: usize) -> f64 {
    duals.iter().enumerate().filter(|(k, _)| *k != label).map(|(_, dual)| f64::from(*dual)).sum()
}

/// Returns the dual variables as a distribution. Class `label` gets 1 minus the others; without a label, all
/// are normalized.
fn distribution(duals: &[f32], label: Option<usize>) -> Vec<f64> {
    let mut probabilities: Vec<f64> = duals.iter().map(|dual| f64::from(*dual)).collect();
    match label {
        Some(label) => probabilities[label] = 1.0 - sum_of_others(duals, label),
        None => {
            let inverse = 1.0 / probabilities.iter().sum::<f64>();
            probabilities.iter_mut().for_each(|dual| *dual *= inverse);
        }
    }
    probabilities
}

/// Returns the log probabilities to start from: those of softmax(z), or a point above the solution if
/// softmax(z) is far from it.
fn initial_log_probabilities(z: &[f64], old_distribution: &[f64], a: &impl Fn(usize) -> f64) -> Vec<f64> {
    let log_normalizer = z.iter().map(|z| z.exp()).sum::<f64>().ln();
    let predicted = z.iter().map(|z| z - log_normalizer);
    let distance = predicted
        .clone()
        .enumerate()
        .map(|(k, log)| a(k) * (log.exp() - old_distribution[k]).abs())
        .sum::<f64>();
    if distance <= 1.0 {
        return predicted.collect();
    }
    let log_upper_bound = |(k, log): (usize, f64)| {
        log.exp().min(old_distribution[k] + 2.0 / a(k)).max(old_distribution[k]).max(1e-30).ln()
    };
    predicted.enumerate().map(log_upper_bound).collect()
}

/// Returns −p ln p for class `label`, with p computed as 1 minus the other dual variables.
pub(crate) fn label_entropy(duals: &[f32], label: usize) -> f64 {
    let other_mass = sum_of_others(duals, label);
    -(1.0 - other_mass) * (-other_mass).ln_1p()
}

/// Returns ln Σ_k exp(z_k − max z), which stays accurate when the result is near 0.
pub(crate) fn log_sum_exp(scores: &[f32]) -> f64 {
    let argmax =
        scores.iter().enumerate().fold(0, |best, (k, score)| if *score > scores[best] { k } else { best });
    let max_score = f64::from(scores[argmax]);
    let other_terms = scores
        .iter()
        .enumerate()
        .filter(|(k, _)| *k != argmax)
        .map(|(_, z)| (f64::from(*z) - max_score).exp());
    other_terms.sum::<f64>().ln_1p()
}
