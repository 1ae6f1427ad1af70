//! Conversion of a block's rows to dense, standardized input batches.

use dunlin::data::Rows;
use dunlin::{Block, Table};
use serde::{Deserialize, Serialize};

/// The weighted sums over some rows, from which an [`InputScale`] is derived.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct InputMoments {
    /// Each column's count, sum and sum of squares of nonzero values.
    columns: Vec<[f64; 3]>,
    rows: f64,
}

impl InputMoments {
    pub(super) fn new(columns: usize) -> InputMoments {
        InputMoments { columns: vec![[0.0; 3]; columns], rows: 0.0 }
    }

    pub(super) fn add(&mut self, block: &Block) {
        let Some(rows) = Rows::of(block) else { return };
        for row in 0..rows.count() {
            let weight = block.weight(row);
            self.rows += weight;
            rows.for_each_entry(row, |column, value| {
                let Some([count, sum, squares]) = self.columns.get_mut(column).filter(|_| value != 0.0)
                else {
                    return;
                };
                let value = f64::from(value);
                (*count, *sum) = (*count + weight, *sum + weight * value);
                *squares += weight * (value * value);
            });
        }
    }

    pub(super) fn merge(&mut self, other: &InputMoments) {
        self.rows += other.rows;
        let sums = self.columns.as_flattened_mut().iter_mut();
        sums.zip(other.columns.as_flattened()).for_each(|(sum, other)| *sum += other);
    }
}

/// Per-column offsets and multipliers that scale inputs to a magnitude of about 1.
///
/// A column is standardized to zero mean and unit variance. A column that is mostly 0, such as a word count
/// or a border pixel, is not centered and is divided by the root mean square of its nonzero values. All
/// pixels of an image share one scale.
#[derive(Debug)]
pub(super) struct InputScale {
    pub(super) offsets: Vec<f32>,
    pub(super) factors: Vec<f32>,
}

impl InputScale {
    /// Computes the scales of `columns` columns. `is_image` means that they are pixels.
    pub(super) fn new(moments: &InputMoments, columns: usize, is_image: bool) -> InputScale {
        let (mut offsets, mut factors) = (vec![0.0; columns], vec![1.0; columns]);
        let scales = offsets.iter_mut().zip(&mut factors);
        if is_image {
            let totals = moments
                .columns
                .iter()
                .fold([0.0; 3], |totals, column| std::array::from_fn(|index| totals[index] + column[index]));
            let scale = standardization(totals, moments.rows * columns as f64);
            scales.for_each(|(offset, factor)| (*offset, *factor) = scale);
        } else {
            for ((offset, factor), &[count, sum, squares]) in scales.zip(&moments.columns) {
                (*offset, *factor) = match 2.0 * count < moments.rows {
                    true if count > 0.0 => (0.0, (count / squares).sqrt() as f32),
                    true => (0.0, 0.0),
                    false => standardization([count, sum, squares], moments.rows),
                };
            }
        }
        InputScale { offsets, factors }
    }
}

/// Returns the mean and the reciprocal standard deviation of `rows` values with the given sums.
fn standardization([_, sum, squares]: [f64; 3], rows: f64) -> (f32, f32) {
    let mean = sum / rows;
    let variance = squares / rows - mean * mean;
    // Zero out a constant column: it is uninformative, and any deviation would be hugely amplified.
    (mean as f32, if variance > 1e-12 * mean * mean { (1.0 / variance.sqrt()) as f32 } else { 0.0 })
}

/// A block's rows together with their scaling.
pub(super) struct Input<'a> {
    rows: Option<Rows<'a>>,
    offsets: &'a [f32],
    factors: &'a [f32],
    /// The scaled value of 0 in each column.
    scaled_zeros: Vec<f32>,
}

impl<'a> Input<'a> {
    /// Creates the input for `block`. Row 0 of `scale` holds the offsets and row 1 the multipliers.
    pub(super) fn new(block: &'a Block, scale: Table<'a, f32>, columns: usize) -> Input<'a> {
        let (offsets, factors) = (&scale.row(0)[..columns], &scale.row(1)[..columns]);
        let scaled_zeros =
            offsets.iter().zip(factors).map(|(offset, factor)| (0.0 - offset) * factor).collect();
        Input { rows: Rows::of(block), offsets, factors, scaled_zeros }
    }

    /// Fills `batch` with a (rows, columns) batch, ignoring columns that were absent in training.
    pub(super) fn fill(&self, batch: &mut Vec<f32>, rows: impl Iterator<Item = usize>) {
        batch.clear();
        let Some(block) = &self.rows else { return };
        for row in rows {
            let start = batch.len();
            batch.extend_from_slice(&self.scaled_zeros);
            let inputs = &mut batch[start..];
            block.for_each_entry(row, |column, value| {
                if let Some(input) = inputs.get_mut(column) {
                    *input = (value - self.offsets[column]) * self.factors[column];
                }
            });
        }
    }
}
