//! Single-precision kernels for the logistic loss of a block's rows, and for the entropy of their dual variables.

use dunlin::data::UNKNOWN;
use dunlin_math::isa::Kernel;
use dunlin_math::loops::{exp, ln};

/// Returns ln(1 + exp(−|x|)), given exp(−|x|).
#[inline(always)]
fn log1p(exp_neg_abs: f32) -> f32 {
    if exp_neg_abs < 1e-3 { exp_neg_abs * exp_neg_abs.mul_add(-0.5, 1.0) } else { ln(1.0 + exp_neg_abs) }
}

/// A kernel that replaces each score s with y σ(−y s) and returns Σ ln(1 + exp(−y s)), where σ is the sigmoid
/// and y is −1 for class 0 and 1 for class 1. Rows of an unknown class contribute nothing. All outputs are
/// multiplied by the row weights, if there are any.
pub(crate) struct Losses<'a> {
    /// The score of each row on input, and y σ(−y s) on output.
    pub(crate) margins: &'a mut [f32],
    /// Classes: 0, 1 or [`UNKNOWN`].
    pub(crate) classes: &'a [u32],
    /// The weight of each row, or empty.
    pub(crate) weights: &'a [f32],
    /// Receives the second derivative σ(s) σ(−s) of each row, unless it is empty.
    pub(crate) curvatures: &'a mut [f32],
}

/// Number of rows processed at a time.
const CHUNK_ROWS: usize = 64;

impl Kernel for Losses<'_> {
    type Out = f64;

    #[inline(always)]
    fn run(self) -> f64 {
        let mut total = 0.0f64;
        let (mut curvatures, mut weights) =
            (self.curvatures.chunks_mut(CHUNK_ROWS), self.weights.chunks(CHUNK_ROWS));
        for (margins, classes) in self.margins.chunks_mut(CHUNK_ROWS).zip(self.classes.chunks(CHUNK_ROWS)) {
            let (mut losses, mut chunk_curvatures) = ([0.0f32; CHUNK_ROWS], [0.0f32; CHUNK_ROWS]);
            let outputs = losses.iter_mut().zip(&mut chunk_curvatures);
            for ((margin, class), (loss, curvature)) in margins.iter_mut().zip(classes).zip(outputs) {
                let sign = if *class == 0 { -1.0f32 } else { 1.0 };
                let known_class_mask = if *class == UNKNOWN { 0.0f32 } else { 1.0 };
                let signed_margin = sign * *margin;
                let exp_neg_abs = exp(-signed_margin.abs());
                let inverse = 1.0 / (1.0 + exp_neg_abs);
                *loss = known_class_mask
                    * (log1p(exp_neg_abs) + if signed_margin < 0.0 { -signed_margin } else { 0.0 });
                let slope = if signed_margin < 0.0 { inverse } else { exp_neg_abs * inverse };
                *curvature = known_class_mask * (exp_neg_abs * inverse * inverse);
                *margin = known_class_mask * sign * slope;
            }
            if let Some(weights) = weights.next() {
                for (((margin, loss), curvature), weight) in
                    margins.iter_mut().zip(&mut losses).zip(&mut chunk_curvatures).zip(weights)
                {
                    (*margin, *loss, *curvature) = (*margin * weight, *loss * weight, *curvature * weight);
                }
            }
            total += losses.iter().map(|loss| f64::from(*loss)).sum::<f64>();
            if let Some(curvatures) = curvatures.next() {
                curvatures.copy_from_slice(&chunk_curvatures[..curvatures.len()]);
            }
        }
        total
    }
}

/// A kernel that returns Σ −p ln p − (1 − p) ln(1 − p) in nats, where p = σ(logit). The fields are the logits
/// and the row weights, which may be empty.
pub(crate) struct Entropy<'a>(pub(crate) &'a [f32], pub(crate) &'a [f32]);

impl Kernel for Entropy<'_> {
    type Out = f64;

    #[inline(always)]
    fn run(self) -> f64 {
        let (mut total, mut weights) = (0.0f64, self.1.chunks(CHUNK_ROWS));
        for logits in self.0.chunks(CHUNK_ROWS) {
            let mut terms = [0.0f32; CHUNK_ROWS];
            for (term, logit) in terms.iter_mut().zip(logits) {
                // With u = |logit|, the entropy is ln(1 + e⁻ᵘ) + u σ(−u).
                let u = logit.abs();
                let exp_neg_abs = exp(-u);
                *term = log1p(exp_neg_abs) + u * (exp_neg_abs / (1.0 + exp_neg_abs));
            }
            if let Some(weights) = weights.next() {
                terms.iter_mut().zip(weights).for_each(|(term, weight)| *term *= weight);
            }
            total += terms[..logits.len()].iter().map(|term| f64::from(*term)).sum::<f64>();
        }
        total
    }
}
