//! Double-precision products with the matrix Z, whose rows are (features − `shifts`, 1, target −
//! `target_shift`).
//!
//! A *fit* is one regression problem: fit 0 uses all rows, and fit k + 1 holds out fold k. Each fit may
//! request the product with one vector.

use super::columns::UsedColumns;
use super::fit::Request;
use super::search::FOLDS;
use crate::lasso::kernel::{axpy, dot_f64};
use dunlin::data::Rows;
use dunlin::table::prefetch_slice;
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
    pub(super) columns: &'a UsedColumns,
    pub(super) target_shift: f64,
    pub(super) folds: usize,
}

impl Design<'_> {
    /// Returns the lower triangle of ZᵀZ over the rows of `fold`.
    pub(super) fn gram(&self, isa: Isa, fold: usize) -> Vec<Vec<f64>> {
        run_at(isa, Gram(self, fold))
    }

    /// Returns the interleaved results of all fits. For a requested vector v, that is ZᵀZ v over the fit's training
    /// rows, followed by ‖Z v‖² over its held-out rows.
    pub(super) fn multiply(&self, isa: Isa, requests: &InterleavedRequests) -> Vec<f64> {
        match (Rows::of(self.block), self.folds) {
            (Some(Rows::Sparse { .. }), 1) => run_at(isa, MultiplySparse::<1>(self, requests)),
            (Some(Rows::Sparse { .. }), _) => run_at(isa, MultiplySparse::<{ FOLDS + 1 }>(self, requests)),
            _ => run_at(isa, MultiplyDense(self, requests)),
        }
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
    #[inline(always)]
    fn load(&mut self, design: &Design, row: usize) {
        let UsedColumns { shifts, shifted, .. } = design.columns;
        self.values.clear();
        match Rows::of(design.block) {
            Some(Rows::Dense { width, values, .. }) => {
                let values = values[row * width..].iter().zip(shifts);
                self.values.extend(values.map(|(value, shift)| f64::from(*value) - shift));
            }
            Some(rows) => {
                self.columns.clone_from(shifted);
                self.values.extend(shifted.iter().map(|column| -shifts[*column]));
                // The one-hot columns of a table come last, and looking them up would miss the cache.
                let leading = &shifts[..shifted.last().map_or(0, |last| last + 1)];
                rows.for_each_entry(row, |column, value| {
                    if leading.get(column).is_none_or(|shift| *shift == 0.0) {
                        self.columns.push(column);
                        self.values.push(f64::from(value));
                    } else {
                        self.values[shifted.partition_point(|other| *other < column)] += f64::from(value);
                    }
                });
                self.columns.extend([shifts.len(), shifts.len() + 1]);
            }
            None => {}
        }
        self.values.extend([1.0, f64::from(design.block.targets()[row]) - design.target_shift]);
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
            (1..=design.columns.width + 2).map(|length| vec![0.0; length]).collect();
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

/// The kernel of [`Design::multiply`] for dense rows, which takes one fit at a time.
struct MultiplyDense<'a>(&'a Design<'a>, &'a InterleavedRequests);

impl Kernel for MultiplyDense<'_> {
    type Out = Vec<f64>;

    #[inline(always)]
    fn run(self) -> Vec<f64> {
        let MultiplyDense(design, requests) = self;
        let (size, fits) = (design.columns.width + 2, requests.needs_held_out_error.len());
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

/// The kernel of [`Design::multiply`] for sparse rows, which takes all `FITS` at once.
struct MultiplySparse<'a, const FITS: usize>(&'a Design<'a>, &'a InterleavedRequests);

impl<const FITS: usize> Kernel for MultiplySparse<'_, FITS> {
    type Out = Vec<f64>;

    #[inline(always)]
    fn run(self) -> Vec<f64> {
        let MultiplySparse(design, requests) = self;
        let vectors = requests.values.as_chunks::<FITS>().0;
        let mut products = vec![[0.0; FITS]; vectors.len() + 1];
        let mut buffer = Row::default();
        for row in 0..design.block.rows() {
            buffer.load(design, row);
            let mut dots = [0.0; FITS];
            for (column, value) in buffer.columns.iter().zip(&buffer.values) {
                prefetch_slice(std::slice::from_ref(&products[*column]));
                dots.iter_mut().zip(vectors[*column]).for_each(|(dot, entry)| *dot += entry * value);
            }
            let (weight, held_out_by) = (design.block.weight(row), design.fold(row) + 1);
            if requests.needs_held_out_error.get(held_out_by) == Some(&Some(true)) {
                products[vectors.len()][held_out_by] += weight * dots[held_out_by].powi(2);
            }
            let factors: [f64; FITS] =
                std::array::from_fn(|fit| if fit == held_out_by { 0.0 } else { weight * dots[fit] });
            for (column, value) in buffer.columns.iter().zip(&buffer.values) {
                products[*column].iter_mut().zip(factors).for_each(|(sum, factor)| *sum += factor * value);
            }
        }
        products.into_flattened()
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
