//! Double-precision products with the matrix Z, whose rows are (features − `shifts`, 1, target −
//! `target_shift`).
//!
//! A *fit* is one regression problem: fit 0 uses all rows, and fit k + 1 holds out fold k. Each fit may
//! request the product with one vector.

use super::columns::{Shifts, UsedColumns};
use super::fit::Request;
use super::search::FOLDS;
use crate::lasso::kernel::{axpy, dot_f64};
use dunlin::data::Rows;
use dunlin::table::prefetch;
use dunlin::{Block, Table};
use dunlin_math::isa::{Isa, Kernel, run_at};
use std::sync::OnceLock;

/// The requests of all fits. A column's values are adjacent, so that a sparse row misses the cache once per entry.
pub(super) struct InterleavedRequests {
    /// The vectors, of shape (columns of Z, fits).
    values: Vec<f64>,
    /// The vector of each fit, once a dense block has needed it.
    by_fit: OnceLock<Vec<Vec<f64>>>,
    /// This field of each fit's [`Request`], if it has one.
    needs_held_out_error: Vec<Option<bool>>,
}

impl InterleavedRequests {
    pub(super) fn new(requests: &[Option<Request>], columns: &UsedColumns) -> InterleavedRequests {
        let mut values = vec![0.0; (columns.width + 2) * requests.len()];
        for (fit, request) in requests.iter().enumerate() {
            let Some(Request { vector, .. }) = request else { continue };
            for (position, value) in columns.positions().zip(vector) {
                values[position * requests.len() + fit] = *value;
            }
        }
        let needs = requests.iter().map(|request| Some(request.as_ref()?.needs_held_out_error));
        InterleavedRequests { values, by_fit: OnceLock::new(), needs_held_out_error: needs.collect() }
    }

    /// Returns the fits that have a request.
    pub(super) fn active_fits(&self) -> impl Iterator<Item = usize> {
        (0..self.needs_held_out_error.len()).filter(|fit| self.needs_held_out_error[*fit].is_some())
    }
}

/// The rows of Z in one block.
pub(super) struct Design<'a> {
    pub(super) block: &'a Block,
    pub(super) shifts: &'a Shifts,
    pub(super) target_shift: f64,
    pub(super) folds: usize,
}

impl Design<'_> {
    /// Returns the lower triangle of ZᵀZ over the rows of `fold`.
    pub(super) fn gram(&self, isa: Isa, fold: usize) -> Vec<Vec<f64>> {
        run_at(isa, Gram(self, fold))
    }

    /// Returns ‖Z v‖² over the rows of each fold, given the vector v of each fold.
    pub(super) fn squared_norms(&self, isa: Isa, vectors: &[Vec<f64>]) -> Vec<f64> {
        run_at(isa, SquaredNorms(self, vectors))
    }

    /// Returns the interleaved results of all fits. For a requested vector v, that is ZᵀZ v over the fit's training
    /// rows, followed by ‖Z v‖² over its held-out rows.
    pub(super) fn multiply(&self, isa: Isa, requests: &InterleavedRequests) -> Vec<f64> {
        if self.block.contents.is_dense() {
            return run_at(isa, MultiplyDense(self, requests));
        }
        let InterleavedRequests { values, needs_held_out_error, .. } = requests;
        let mut products = vec![0.0; values.len() + needs_held_out_error.len()];
        self.add_sparse_products(isa, values, needs_held_out_error, &mut products);
        products
    }

    /// Adds the results of [`Design::multiply`] for a sparse block and interleaved `vectors` to `products`.
    pub(super) fn add_sparse_products(
        &self,
        isa: Isa,
        vectors: &[f64],
        needs_held_out_error: &[Option<bool>],
        products: &mut [f64],
    ) {
        run_at(isa, MultiplySparse { design: self, vectors, needs_held_out_error, products });
    }

    /// Returns the fold of a row. Training rows are already shuffled, independently of the number of lanes.
    fn fold(&self, row: usize) -> usize {
        (self.block.first_row + row) % self.folds
    }
}

/// Computes each fit's result of [`Design::multiply`] from the stacked Gram matrices of all fits.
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
#[derive(Default)]
struct Row {
    /// The column of each value; empty for dense rows. The shifted columns come first.
    columns: Vec<usize>,
    values: Vec<f64>,
}

impl Row {
    /// Writes the entries of a sparse row, which has a value in every shifted column.
    #[inline(always)]
    fn load_sparse(&mut self, shifts: &Shifts, (columns, values): (&[u32], &[f32])) {
        let shifted = &shifts.shifted[..];
        self.columns.clear();
        if shifted.is_empty() {
            self.columns.extend(columns.iter().map(|column| *column as usize));
            return self.values.extend(values.iter().map(|value| f64::from(*value)));
        }
        self.columns.extend_from_slice(shifted);
        self.columns.resize(shifted.len() + columns.len(), 0);
        self.values.extend(shifted.iter().map(|column| -shifts.offsets[*column]));
        self.values.resize(self.columns.len(), 0.0);
        let (out_columns, out_values) = (&mut self.columns[..], &mut self.values[..]);
        let (mut length, mut next_shifted) = (shifted.len(), 0);
        for (column, value) in columns.iter().map(|column| *column as usize).zip(values) {
            if !shifts.is_shifted(column) {
                (out_columns[length], out_values[length]) = (column, f64::from(*value));
                length += 1;
                continue;
            }
            if shifted.get(next_shifted) != Some(&column) {
                next_shifted = shifted.partition_point(|other| *other < column);
            }
            out_values[next_shifted] += f64::from(*value);
            next_shifted += 1;
        }
        self.columns.truncate(length);
        self.values.truncate(length);
    }

    #[inline(always)]
    fn load(&mut self, design: &Design, row: usize) {
        let shifts = &design.shifts.offsets;
        self.values.clear();
        match Rows::of(design.block) {
            Some(Rows::Dense { width, values, .. }) => {
                let values = values[row * width..].iter().zip(shifts);
                self.values.extend(values.map(|(value, shift)| f64::from(*value) - shift));
            }
            Some(rows @ Rows::Sparse { .. }) => {
                self.load_sparse(design.shifts, rows.sparse_entries(row));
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
        let mut gram: Vec<Vec<f64>> =
            (1..=design.shifts.offsets.len() + 2).map(|length| vec![0.0; length]).collect();
        let mut buffer = Row::default();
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

/// The kernel of [`Design::squared_norms`].
struct SquaredNorms<'a>(&'a Design<'a>, &'a [Vec<f64>]);

impl Kernel for SquaredNorms<'_> {
    type Out = Vec<f64>;

    #[inline(always)]
    fn run(self) -> Vec<f64> {
        let SquaredNorms(design, vectors) = self;
        let (mut sums, mut buffer) = (vec![0.0; design.folds], Row::default());
        for row in 0..design.block.rows() {
            buffer.load(design, row);
            let fold = design.fold(row);
            sums[fold] += design.block.weight(row) * buffer.dot(&vectors[fold]).powi(2);
        }
        sums
    }
}

/// The kernel of [`Design::multiply`] for dense rows, which takes one fit at a time.
struct MultiplyDense<'a>(&'a Design<'a>, &'a InterleavedRequests);

impl Kernel for MultiplyDense<'_> {
    type Out = Vec<f64>;

    #[inline(always)]
    fn run(self) -> Vec<f64> {
        let MultiplyDense(design, requests) = self;
        let (size, fits) = (design.shifts.offsets.len() + 2, requests.needs_held_out_error.len());
        let vector = |fit| requests.values[fit..].iter().step_by(fits).copied().collect();
        let vectors = requests.by_fit.get_or_init(|| (0..fits).map(vector).collect());
        let (mut products, mut buffer) = (vec![vec![0.0; size + 1]; fits], Row::default());
        for row in 0..design.block.rows() {
            buffer.load(design, row);
            let (weight, held_out_by) = (design.block.weight(row), design.fold(row) + 1);
            for fit in requests.active_fits() {
                if fit != held_out_by {
                    buffer.add_to(&mut products[fit], weight * dot_f64(&vectors[fit], &buffer.values));
                } else if requests.needs_held_out_error[fit] == Some(true) {
                    products[fit][size] += weight * dot_f64(&vectors[fit], &buffer.values).powi(2);
                }
            }
        }
        (0..=size).flat_map(|position| products.iter().map(move |product| product[position])).collect()
    }
}

/// The kernel of [`Design::add_sparse_products`], which takes all fits at once.
struct MultiplySparse<'a> {
    design: &'a Design<'a>,
    vectors: &'a [f64],
    needs_held_out_error: &'a [Option<bool>],
    products: &'a mut [f64],
}

impl Kernel for MultiplySparse<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        match self.needs_held_out_error.len() {
            1 => self.multiply::<1>(),
            _ => self.multiply::<{ FOLDS + 1 }>(),
        }
    }
}

impl MultiplySparse<'_> {
    #[inline(always)]
    fn multiply<const FITS: usize>(self) {
        let MultiplySparse { design, vectors, needs_held_out_error, products } = self;
        let (vectors, products) = (vectors.as_chunks::<FITS>().0, products.as_chunks_mut::<FITS>().0);
        let (Some(rows), mut buffer) = (Rows::of(design.block), Row::default()) else { return };
        for row in 0..design.block.rows() {
            buffer.load(design, row);
            for column in rows.sparse_entries(row + 1).0.iter().map(|column| *column as usize) {
                // A column's values may span two cache lines.
                for values in [&vectors[column], &products[column]] {
                    prefetch(values);
                    prefetch(&values[FITS - 1..]);
                }
            }
            let mut dots = [0.0; FITS];
            for (column, value) in buffer.columns.iter().zip(&buffer.values) {
                dots.iter_mut().zip(vectors[*column]).for_each(|(dot, entry)| *dot += entry * value);
            }
            let (weight, held_out_by) = (design.block.weight(row), design.fold(row) + 1);
            if needs_held_out_error.get(held_out_by) == Some(&Some(true)) {
                products[vectors.len()][held_out_by] += weight * dots[held_out_by].powi(2);
            }
            let factors: [f64; FITS] =
                std::array::from_fn(|fit| if fit == held_out_by { 0.0 } else { weight * dots[fit] });
            for (column, value) in buffer.columns.iter().zip(&buffer.values) {
                products[*column].iter_mut().zip(factors).for_each(|(sum, factor)| *sum += factor * value);
            }
        }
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
