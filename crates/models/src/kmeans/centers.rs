//! The layout of the centers for the nearest-center search, and bounds on its single-precision rounding
//! error.

use super::{CENTERS, Kmeans};
use dunlin::{Params, Table};
use dunlin_math::isa;
use std::cell::OnceCell;
use std::ops::Range;
use std::sync::OnceLock;

/// The norms of wider centers are summed in double precision. Rare features have tiny squares, which a single-precision sum
/// always rounds down.
const MAX_SINGLE_PRECISION_FEATURES: usize = 1024;

/// Returns the rounding error of a single-precision sum of `terms` values, relative to the sum of their
/// magnitudes. Errors vary in sign, so they grow with the square root of `terms`; four times that is
/// practically never exceeded.
pub(super) fn rounding_error(terms: usize) -> f32 {
    (4.0 * (terms as f32).sqrt() + 4.0) * (f32::EPSILON / 2.0)
}

/// The part of [`Centers`] that takes a pass over the table, and that all blocks share.
#[derive(Debug)]
struct Layout {
    /// The table with a stride that is a multiple of 16, unless it has one already.
    padded: Option<Vec<f32>>,
    /// Half the squared norm of each center, in single precision and, from their first use, in double precision.
    half_norms: Vec<[f32; 16]>,
    exact_half_norms: OnceLock<Vec<f64>>,
}

impl Layout {
    fn new(table: Table<f32>, stride: usize, sharded_norms: Option<Table<f64>>) -> Layout {
        let padded = (stride != table.stride()).then(|| {
            let mut flat = vec![0.0; table.rows() * stride];
            for (row, padded_row) in flat.chunks_exact_mut(stride).enumerate() {
                padded_row[..table.stride()].copy_from_slice(table.padded(row));
            }
            flat
        });
        let flat = padded.as_deref().unwrap_or(table.flat());
        let mut exact = match sharded_norms {
            Some(norms) => norms.row(0).iter().map(|squared_norm| 0.5 * squared_norm).collect(),
            None if table.rows() > MAX_SINGLE_PRECISION_FEATURES => isa::run(ExactHalfNorms { flat, stride }),
            None => {
                let half_norms = isa::run(HalfNorms { flat, stride });
                return Layout { padded, half_norms, exact_half_norms: OnceLock::new() };
            }
        };
        exact.resize(stride, 0.0);
        let half_norms =
            exact.as_chunks().0.iter().map(|group| group.map(|half_norm| half_norm as f32)).collect();
        Layout { padded, half_norms, exact_half_norms: exact.into() }
    }
}

/// The centers as a (features, stride) matrix whose stride is a multiple of 16, and half their squared norms.
#[derive(Debug)]
pub(super) struct Centers<'a> {
    layout: &'a Layout,
    flat: &'a [f32],
    stride: usize,
    /// Half the squared norm of each center, or infinity for empty clusters and for padding.
    pub(super) half_norms: Vec<[f32; 16]>,
    /// `half_norms` in double precision, computed on first use.
    exact_half_norms: OnceCell<Vec<f64>>,
    /// Twice the rounding error of the largest half norm.
    max_absolute_error: f32,
    /// Twice the relative rounding error of any half norm.
    relative_error: f32,
}

impl<'a> Centers<'a> {
    /// Prepares the centers in the table [`CENTERS`]. Center k can be assigned rows only if `sizes[k]` is positive.
    pub(super) fn new(params: &'a Params, sizes: &[f64]) -> Centers<'a> {
        let table = params.table::<f32>(CENTERS);
        let stride = table.stride().next_multiple_of(16);
        let layout = params.derived(CENTERS, || Layout::new(table, stride, Kmeans::sharded_norms(params)));
        let mut half_norms = layout.half_norms.clone();
        for (index, half_norm) in half_norms.as_flattened_mut().iter_mut().enumerate() {
            if sizes.get(index).is_none_or(|size| *size <= 0.0) {
                *half_norm = f32::INFINITY;
            }
        }
        let relative_error = 2.0 * rounding_error(table.rows() / 4);
        let largest = half_norms
            .iter()
            .flatten()
            .filter(|half_norm| half_norm.is_finite())
            .fold(0.0f32, |a, b| a.max(*b));
        let max_absolute_error = relative_error * largest;
        Centers {
            layout,
            flat: layout.padded.as_deref().unwrap_or(table.flat()),
            stride,
            half_norms,
            exact_half_norms: OnceCell::new(),
            max_absolute_error,
            relative_error,
        }
    }

    /// Returns the matrix rows for a range of features, and their stride.
    #[inline(always)]
    pub(super) fn feature_rows(&self, features: Range<usize>) -> (&[f32], usize) {
        (&self.flat[features.start * self.stride..features.end * self.stride], self.stride)
    }

    /// Returns every center's value for `feature`, padded with zeros.
    #[inline(always)]
    pub(super) fn feature_row(&self, feature: usize) -> &[f32] {
        self.flat.get(feature * self.stride..(feature + 1) * self.stride).unwrap_or(&[])
    }

    /// Returns ½‖c‖² in double precision, infinite wherever `half_norms` is.
    pub(super) fn exact_half_norms(&self) -> &[f64] {
        self.exact_half_norms.get_or_init(|| {
            let all = self
                .layout
                .exact_half_norms
                .get_or_init(|| isa::run(ExactHalfNorms { flat: self.flat, stride: self.stride }));
            let pairs = all.iter().zip(self.half_norms.as_flattened());
            pairs.map(|(exact, rounded)| if rounded.is_finite() { *exact } else { f64::INFINITY }).collect()
        })
    }

    /// Returns the values of `feature` for `V` groups of 16 centers, starting at group `first`, or `None` if
    /// the feature is out of range.
    #[inline(always)]
    pub(super) fn vectors<const V: usize>(&self, feature: usize, first: usize) -> Option<&[[f32; 16]; V]> {
        let start = feature * self.stride + first * 16;
        let (vectors, _) = self.flat.get(start..start + 16 * V)?.as_chunks::<16>();
        vectors.first_chunk()
    }

    /// Returns the largest difference between the scores ½‖c‖² − x·c of two centers that rounding alone can
    /// explain, if one of the scores is `score`. The row x has the given `squared_norm` and `entries` stored
    /// values.
    ///
    /// The other center c matters only if it is closer to x than the center with `score`, whose squared
    /// distance is d² = ‖x‖² + 2 score. This bounds the terms that are rounded:
    ///
    /// ```text
    /// ‖c‖ ≤ ‖x‖ + d        ‖c‖² ≤ 4 (‖x‖² + score)        ‖x‖ ‖c‖ ≤ 5/2 ‖x‖² + 2 score
    /// ```
    #[inline(always)]
    pub(super) fn rounding_margin(&self, squared_norm: f32, score: f32, entries: usize) -> f32 {
        let score = if score > 0.0 { score } else { 0.0 };
        let half_norm_error = self.relative_error * 2.0 * (squared_norm + score);
        rounding_error(entries) * (5.0 * squared_norm + 4.0 * score)
            + if half_norm_error < self.max_absolute_error {
                half_norm_error
            } else {
                self.max_absolute_error
            }
    }
}

struct ExactHalfNorms<'a> {
    flat: &'a [f32],
    stride: usize,
}

impl isa::Kernel for ExactHalfNorms<'_> {
    type Out = Vec<f64>;

    #[inline(always)]
    fn run(self) -> Vec<f64> {
        let mut half_norms = vec![0.0; self.stride];
        for feature_row in self.flat.chunks_exact(self.stride) {
            for (half_norm, center) in half_norms.iter_mut().zip(feature_row) {
                *half_norm += 0.5 * f64::from(*center) * f64::from(*center);
            }
        }
        half_norms
    }
}

struct HalfNorms<'a> {
    flat: &'a [f32],
    stride: usize,
}

impl isa::Kernel for HalfNorms<'_> {
    type Out = Vec<[f32; 16]>;

    /// Computes the half norms with four accumulators per center, indexed by feature modulo four.
    #[inline(always)]
    fn run(self) -> Vec<[f32; 16]> {
        let mut sums = vec![0.0f32; 4 * self.stride];
        for rows in self.flat.chunks(sums.len()) {
            sums.iter_mut().zip(rows).for_each(|(sum, value)| *sum += value * value);
        }
        let sum = |row: usize, center: usize| sums[row * self.stride + center];
        let half_norm =
            |center| 0.5 * ((sum(0, center) + sum(1, center)) + (sum(2, center) + sum(3, center)));
        (0..self.stride)
            .step_by(16)
            .map(|first| std::array::from_fn(|lane| half_norm(first + lane)))
            .collect()
    }
}
