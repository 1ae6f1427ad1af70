//! Conversion of a block's rows to standardized input batches.

use dunlin::data::Rows;
use dunlin::{Block, Params};
use serde::{Deserialize, Serialize};

/// The number of columns per nonzero input from which a block's batches are sparse. Sparse products use no SIMD.
const MIN_SPARSITY: usize = 128;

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

/// The scaled inputs of some rows. Both representations give the same results.
#[derive(Debug)]
pub(super) enum InputBatch {
    /// A matrix with shape (rows, columns).
    Dense(Vec<f32>),
    Sparse(SparseBatch),
}

/// The column and the value of the inputs that may be nonzero, for each row and in ascending order of columns.
#[derive(Debug)]
pub(crate) struct SparseBatch(pub(super) Vec<Vec<(u32, f32)>>);

impl SparseBatch {
    /// Returns the batch as a matrix with shape (rows, `columns`).
    pub(super) fn to_dense(&self, columns: usize) -> Vec<f32> {
        let mut dense = vec![0.0; self.0.len() * columns];
        for (row, entries) in dense.chunks_exact_mut(columns).zip(&self.0) {
            entries.iter().for_each(|(column, value)| row[*column as usize] = *value);
        }
        dense
    }
}

/// A block's rows together with their scaling.
pub(super) struct Input<'a> {
    rows: Option<Rows<'a>>,
    offsets: &'a [f32],
    factors: &'a [f32],
    scaled_zeros: &'a ScaledZeros,
}

/// The scaled value of 0 in each column.
struct ScaledZeros {
    all: Vec<f32>,
    /// The columns in which it is not 0, because they are centered.
    nonzero: Vec<(u32, f32)>,
}

impl<'a> Input<'a> {
    /// Creates the input for `block`. Row 0 of the table `scale` holds the offsets and row 1 the multipliers.
    pub(super) fn new(block: &'a Block, params: &'a Params, scale: usize, columns: usize) -> Input<'a> {
        let [offsets, factors] = [0, 1].map(|row| &params.table::<f32>(scale).row(row)[..columns]);
        let scaled_zeros = params.derived(scale, || {
            let all: Vec<f32> =
                offsets.iter().zip(factors).map(|(offset, factor)| (0.0 - offset) * factor).collect();
            let nonzero = (0..).zip(all.iter().copied()).filter(|(_, value)| *value != 0.0).collect();
            ScaledZeros { all, nonzero }
        });
        Input { rows: Rows::of(block), offsets, factors, scaled_zeros }
    }

    /// Fills `batch` with `rows`, ignoring columns that were absent in training.
    pub(super) fn fill(&self, batch: &mut InputBatch, rows: impl Iterator<Item = usize>) {
        if self.is_sparse() {
            *batch = InputBatch::Sparse(SparseBatch(rows.map(|row| self.sparse_row(row)).collect()));
            return;
        }
        let mut dense = match batch {
            InputBatch::Dense(dense) => std::mem::take(dense),
            InputBatch::Sparse(_) => Vec::new(),
        };
        dense.clear();
        for row in rows {
            let start = dense.len();
            dense.extend_from_slice(&self.scaled_zeros.all);
            let inputs = &mut dense[start..];
            self.for_each_scaled(row, |column, value| inputs[column] = value);
        }
        *batch = InputBatch::Dense(dense);
    }

    fn is_sparse(&self) -> bool {
        let Some(rows @ Rows::Sparse { values, .. }) = self.rows else { return false };
        let entries_per_row = values.len() / rows.count().max(1) + self.scaled_zeros.nonzero.len();
        MIN_SPARSITY * (1 + entries_per_row) <= self.offsets.len()
    }

    fn sparse_row(&self, row: usize) -> Vec<(u32, f32)> {
        let mut entries = self.scaled_zeros.nonzero.clone();
        self.for_each_scaled(row, |column, value| entries.push((column as u32, value)));
        entries.sort_by_key(|(column, _)| *column);
        // The row's own value follows the scaled zero, and replaces it.
        entries.dedup_by(|later, earlier| {
            let is_same_column = later.0 == earlier.0;
            if is_same_column {
                *earlier = *later;
            }
            is_same_column
        });
        entries
    }

    /// Calls `visit` with the column and the scaled value of each stored entry of `row`.
    #[inline(always)]
    fn for_each_scaled(&self, row: usize, mut visit: impl FnMut(usize, f32)) {
        let Some(rows) = &self.rows else { return };
        rows.for_each_entry(row, |column, value| {
            if let Some(offset) = self.offsets.get(column) {
                visit(column, (value - offset) * self.factors[column]);
            }
        });
    }
}
