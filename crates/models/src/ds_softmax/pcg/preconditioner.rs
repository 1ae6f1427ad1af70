//! The preconditioner of each class,
//!
//! ```text
//! P = I + S + (Σ h) μ μᵀ
//! ```
//!
//! where h is a row's curvature and μ the h-weighted mean of the rows. With S = Σ h (x − μ)(x − μ)ᵀ, P would be the
//! class's block of the Hessian. `solver=pcg` keeps only the diagonal of S.
//!
//! `solver=block-pcg` also estimates the correlations between the features. It samples rows in proportion to their
//! curvature, so the additional cost does not grow with the number of rows.

use super::{OUTER_PRODUCTS, class_state};
use crate::ds_softmax::DsSoftmax;
use crate::kernel::Rows;
use crate::linear::cholesky::{self, row_start};
use crate::linear::panel::Panel;
use dunlin::{Block, Params, TableMut};
use dunlin_math::isa::vectorize;
use std::ops::Range;

/// The expected size of a class's sample, per feature. Larger samples save almost no iterations.
const SAMPLED_ROWS_PER_FEATURE: f64 = 16.0;
/// See [`cholesky::rescale_to_diagonal`].
const CORRELATION_SCALE: f64 = 0.99;
/// A sample with less than this share of a feature's variance has missed rare values. Its correlations are shrunk.
const MIN_SAMPLED_VARIANCE: f64 = 0.5;

/// Returns the length of a row of [`OUTER_PRODUCTS`] for `width` weights per class. It holds the sampling threshold, and
/// then the packed triangle of Σ h x xᵀ over the sample, where x ends with an additional 1.
pub(super) fn outer_products_len(width: usize) -> usize {
    1 + row_start(width + 1)
}

/// The rows of one data block that are sampled for a class.
pub(super) struct Sample {
    class: usize,
    /// Rows with at least this curvature are always sampled.
    threshold: f32,
    /// Each row, and its curvature divided by the probability of sampling it.
    rows: Vec<(usize, f32)>,
}

/// Offers a `row` of `block`, with its curvature for each class, to the `samples` of these classes.
#[inline(always)]
pub(super) fn offer(samples: &mut [Sample], block: &Block, row: usize, curvatures: &[f32]) {
    // Multiples of the golden ratio are evenly spread. Reusing them keeps P similar between iterations.
    let fraction = ((block.first_row + row + 1) as u32).wrapping_mul(0x9e37_79b9) as f32 / u32::MAX as f32;
    for (sample, curvature) in samples.iter_mut().zip(curvatures) {
        if *curvature > fraction * sample.threshold {
            sample.rows.push((row, curvature.max(sample.threshold)));
        }
    }
}

impl DsSoftmax {
    /// Clears the outer products of `classes`, and sets their thresholds from the previous gradient pass.
    pub(super) fn begin_sampling(&self, params: &mut Params, classes: Range<usize>) {
        for class in classes {
            let expected_curvature = match class_state(params, class).curvature {
                0.0 => self.rows as f64 / self.classes as f64,
                previous => previous / self.config.c,
            };
            let mut table = params.table_mut::<f64>(OUTER_PRODUCTS);
            let sums = table.row_mut(class);
            sums.fill(0.0);
            sums[0] = expected_curvature / (SAMPLED_ROWS_PER_FEATURE * self.width() as f64);
        }
    }

    /// Returns an empty sample for each of `classes`, or none if the solver needs no correlations.
    pub(super) fn empty_samples(&self, params: &Params, classes: Range<usize>) -> Vec<Sample> {
        let threshold = |class| params.table::<f64>(OUTER_PRODUCTS).row(class)[0] as f32;
        let sampled_classes = classes.filter(|_| self.uses_correlations);
        sampled_classes.map(|class| Sample { class, threshold: threshold(class), rows: Vec::new() }).collect()
    }

    /// Adds the `samples` of `block` to the outer products of their classes.
    pub(super) fn add_samples(&self, block: &Block, params: &mut Params, samples: &[Sample]) {
        if !self.uses_correlations {
            return;
        }
        let Some((rows, _)) = Rows::new(block) else { return };
        let (width, mut table) = (self.width(), params.table_mut::<f64>(OUTER_PRODUCTS));
        let (mut panel, mut dense) = (Panel::new(width + 1, 1), vec![1.0; width + 1]);
        for sample in samples {
            for (index, (row, weight)) in sample.rows.iter().enumerate() {
                // The column of the bias stays 0, since any constant has no variance.
                dense[..width].fill(0.0);
                rows.scatter(*row, &mut dense);
                panel.push(&dense, |_| self.config.c * f64::from(*weight));
                if panel.is_full() || index + 1 == sample.rows.len() {
                    panel.drain(&mut table, |table: &mut TableMut<f64>, _| {
                        &mut table.row_mut(sample.class)[1..]
                    });
                }
            }
        }
    }
}

/// The sums over all rows for one class.
pub(super) struct Moments<'a> {
    /// Σ h, which must be positive.
    pub(super) curvature: f64,
    /// Σ h x.
    pub(super) sums: &'a [f32],
    /// Σ h x².
    pub(super) squares: &'a [f32],
    /// The class's row of [`OUTER_PRODUCTS`], if the solver has that table.
    pub(super) outer_products: Option<&'a [f64]>,
}

impl Moments<'_> {
    /// Sets `z` to P⁻¹ `gradient`. Returns false if P is not finite.
    pub(super) fn solve(&self, gradient: &[f32], z: &mut [f64]) -> bool {
        for ((diagonal, sum), square) in z.iter_mut().zip(self.sums).zip(self.squares) {
            let sum = f64::from(*sum);
            *diagonal = 1.0 + (f64::from(*square) - sum * sum / self.curvature).max(0.0);
        }
        if !z.iter().all(|diagonal| diagonal.is_finite()) {
            return false;
        }
        let factor = self.outer_products.and_then(|sums| self.factorize(sums[1..].to_vec(), z));
        match factor {
            Some(factor) => {
                z.iter_mut().zip(gradient).for_each(|(z, g)| *z = f64::from(*g));
                vectorize(
                    #[inline(always)]
                    || cholesky::solve_vector(&factor, z),
                );
            }
            None => self.solve_without_correlations(gradient, z),
        }
        true
    }

    /// Replaces the `diagonal` of I + S with P⁻¹ `gradient`, by the Sherman–Morrison formula.
    fn solve_without_correlations(&self, gradient: &[f32], diagonal: &mut [f64]) {
        let terms = || self.sums.iter().zip(gradient).map(|(sum, g)| (f64::from(*sum), f64::from(*g)));
        let (mut numerator, mut denominator) = (0.0, self.curvature);
        for ((sum, g), diagonal) in terms().zip(&*diagonal) {
            numerator += sum / diagonal * g;
            denominator += sum / diagonal * sum;
        }
        let factor = numerator / denominator;
        terms().zip(diagonal).for_each(|((sum, g), value)| *value = (g - factor * sum) / *value);
    }

    /// Returns the Cholesky factor of P, given the `triangle` of the sample and the `diagonal` of I + S. Returns `None`
    /// if rounding has made P singular.
    fn factorize(&self, mut triangle: Vec<f64>, diagonal: &[f64]) -> Option<Vec<f64>> {
        vectorize(
            #[inline(always)]
            || {
                cholesky::eliminate_last(&mut triangle, diagonal.len() + 1);
                for (feature, exact) in diagonal.iter().enumerate() {
                    let sampled = &mut triangle[row_start(feature) + feature];
                    *sampled = (1.0 + *sampled).max(MIN_SAMPLED_VARIANCE * exact);
                }
                cholesky::rescale_to_diagonal(&mut triangle, diagonal, CORRELATION_SCALE);
                for (row, sum) in self.sums.iter().enumerate() {
                    let mean = f64::from(*sum) / self.curvature;
                    for (value, other) in triangle[row_start(row)..][..=row].iter_mut().zip(self.sums) {
                        *value += mean * f64::from(*other);
                    }
                    if !cholesky::factorize_row(&mut triangle, row) {
                        return None;
                    }
                }
                Some(triangle)
            },
        )
    }
}
