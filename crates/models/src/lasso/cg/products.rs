//! Double-precision products with the matrix Z, whose rows are (features − `shifts`, 1, target −
//! `target_shift`).
//!
//! A *fit* is one regression problem: fit 0 uses all rows, and fit k + 1 holds out fold k. Each fit may
//! request the product with one vector.

use super::fit::Request;
use crate::lasso::kernel::{axpy, dot_f64};
use dunlin::data::Rows;
use dunlin::{Block, Table};
use dunlin_math::isa::{Isa, Kernel, run_at};

/// The rows of Z in one block.
pub(super) struct Design<'a> {
    pub(super) block: &'a Block,
    /// Offsets that prevent cancellation in columns whose mean is far from zero.
    pub(super) shifts: Vec<f64>,
    pub(super) target_shift: f64,
    pub(super) folds: usize,
}

impl Design<'_> {
    /// Returns the lower triangle of ZᵀZ over the rows of `fold`.
    pub(super) fn gram(&self, isa: Isa, fold: usize) -> Vec<Vec<f64>> {
        run_at(isa, Gram(self, fold))
    }

    /// Returns one result per fit. If the fit requests a vector v, the result is ZᵀZ v over its training
    /// rows, followed by ‖Z v‖² over its held-out rows. Otherwise it is empty.
    pub(super) fn multiply(&self, isa: Isa, requests: &[Option<Request>]) -> Vec<Vec<f64>> {
        run_at(isa, Multiply(self, requests))
    }

    /// Returns the fold of a row. Training rows are already shuffled, independently of the number of lanes.
    fn fold(&self, row: usize) -> usize {
        (self.block.first_row + row) % self.folds
    }
}

/// Computes the same results as [`Design::multiply`], from the stacked Gram matrices of all fits.
pub(super) fn multiply_grams(isa: Isa, grams: Table<f64>, requests: &[Option<Request>]) -> Vec<Vec<f64>> {
    let multiply = |(fit, request): (usize, &Option<Request>)| {
        let Some(Request { vector, needs_held_out_error }) = request else { return Vec::new() };
        let product_of = |fit| run_at(isa, MultiplyGram { grams: &grams, fit, vector });
        let mut product = product_of(fit);
        product.push(if *needs_held_out_error {
            dot_f64(vector, &product_of(0)) - dot_f64(vector, &product)
        } else {
            0.0
        });
        product
    };
    requests.iter().enumerate().map(multiply).collect()
}

/// A buffer for one row of Z.
struct Row {
    /// The column of each value; empty for dense rows. The shifted columns come first.
    columns: Vec<usize>,
    values: Vec<f64>,
    /// The columns with a shift, in ascending order.
    shifted: Vec<usize>,
}

impl Row {
    fn new(design: &Design) -> Row {
        let shifted = (0..design.shifts.len()).filter(|column| design.shifts[*column] != 0.0).collect();
        Row { columns: Vec::new(), values: Vec::new(), shifted }
    }

    #[inline(always)]
    fn load(&mut self, design: &Design, row: usize) {
        let shifts = &design.shifts;
        self.values.clear();
        match Rows::of(design.block) {
            Some(Rows::Dense { width, values, .. }) => {
                let values = values[row * width..].iter().zip(shifts);
                self.values.extend(values.map(|(value, shift)| f64::from(*value) - shift));
            }
            Some(rows) => {
                self.columns.clone_from(&self.shifted);
                self.values.extend(self.shifted.iter().map(|column| -shifts[*column]));
                rows.for_each_entry(row, |column, value| {
                    if shifts[column] == 0.0 {
                        self.columns.push(column);
                        self.values.push(f64::from(value));
                    } else {
                        self.values[self.shifted.partition_point(|other| *other < column)] +=
                            f64::from(value);
                    }
                });
                self.columns.extend([shifts.len(), shifts.len() + 1]);
            }
            None => {}
        }
        self.values.extend([1.0, f64::from(design.block.targets()[row]) - design.target_shift]);
    }

    #[inline(always)]
    fn dot(&self, vector: &[f64]) -> f64 {
        if self.columns.is_empty() {
            return dot_f64(vector, &self.values);
        }
        self.columns.iter().zip(&self.values).map(|(column, value)| vector[*column] * value).sum()
    }

    /// Adds `factor` times the row to `sums`, ignoring columns beyond its length.
    #[inline(always)]
    fn add_to(&self, sums: &mut [f64], factor: f64) {
        if self.columns.is_empty() {
            return axpy(sums, factor, &self.values);
        }
        for (column, value) in self.columns.iter().zip(&self.values) {
            if let Some(sum) = sums.get_mut(*column) {
                *sum += factor * value;
            }
        }
    }
}

/// The kernel of [`Design::gram`]. Its second field is the fold.
struct Gram<'a>(&'a Design<'a>, usize);

impl Kernel for Gram<'_> {
    type Out = Vec<Vec<f64>>;

    #[inline(always)]
    fn run(self) -> Vec<Vec<f64>> {
        let Gram(design, fold) = self;
        let mut gram: Vec<Vec<f64>> = (1..=design.shifts.len() + 2).map(|length| vec![0.0; length]).collect();
        let mut buffer = Row::new(design);
        for row in (0..design.block.rows()).filter(|row| design.fold(*row) == fold) {
            buffer.load(design, row);
            for (index, value) in buffer.values.iter().enumerate().filter(|(_, value)| **value != 0.0) {
                let column = buffer.columns.get(index).copied().unwrap_or(index);
                buffer.add_to(&mut gram[column], design.block.weight(row) * value);
            }
        }
        gram
    }
}

/// The kernel of [`Design::multiply`].
struct Multiply<'a>(&'a Design<'a>, &'a [Option<Request>]);

impl Kernel for Multiply<'_> {
    type Out = Vec<Vec<f64>>;

    #[inline(always)]
    fn run(self) -> Vec<Vec<f64>> {
        let Multiply(design, requests) = self;
        let size = design.shifts.len() + 2;
        let zeros = |request: &Option<Request>| vec![0.0; if request.is_some() { size + 1 } else { 0 }];
        let mut products: Vec<Vec<f64>> = requests.iter().map(zeros).collect();
        let mut buffer = Row::new(design);
        for row in 0..design.block.rows() {
            buffer.load(design, row);
            let (weight, held_out_by) = (design.block.weight(row), design.fold(row) + 1);
            for (fit, (request, product)) in requests.iter().zip(&mut products).enumerate() {
                let Some(Request { vector, needs_held_out_error }) = request else { continue };
                if fit != held_out_by {
                    buffer.add_to(product, weight * buffer.dot(vector));
                } else if *needs_held_out_error {
                    product[size] += weight * buffer.dot(vector).powi(2);
                }
            }
        }
        products
    }
}

/// A kernel that multiplies the stored Gram matrix of `fit` by `vector`.
struct MultiplyGram<'a> {
    grams: &'a Table<'a, f64>,
    fit: usize,
    vector: &'a [f64],
}

impl Kernel for MultiplyGram<'_> {
    type Out = Vec<f64>;

    #[inline(always)]
    fn run(self) -> Vec<f64> {
        let size = self.vector.len();
        let mut product = vec![0.0; size];
        for (column, factor) in self.vector.iter().enumerate().filter(|(_, factor)| **factor != 0.0) {
            axpy(&mut product, *factor, self.grams.row(self.fit * size + column));
        }
        product
    }
}
