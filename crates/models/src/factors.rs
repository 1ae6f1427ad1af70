//! Kernels shared by the models that approximate each row x as H a, where the columns of H are K factors and
//! a holds the row's K coefficients. X and A are the matrices of all rows and of all coefficients.
//!
//! H is stored feature-major, with shape (features, K). The products Hᵀx and XᵀA therefore touch only a row's
//! stored entries, dense or sparse, and vectorize along K: Hᵀx is a weighted sum of rows of H, and XᵀA adds
//! multiples of a to the rows of a table. The K columns are processed in *panels*, groups of columns whose
//! width is known at compile time. Products use single precision and the same summation order on every
//! instruction set; totals over rows use double precision.

pub(crate) mod active_set;
mod reseed;

use crate::top_rows::top_rows;
use dunlin::algorithm::Baseline;
use dunlin::algorithm::warm_start::WarmStart;
use dunlin::data::Rows;
use dunlin::data::{Block, Contents, Names, SparseRows, tsv_cell};
use dunlin::rng::Stream;
use dunlin::{Error, Result, Shape, Table, TableMut};
use dunlin_math::isa::{self, Kernel};
pub(crate) use reseed::{ReseedSlot, worst_row};
use std::collections::BTreeSet;

/// The density below which dense rows are converted to sparse rows. Both layouts are about equally fast at
/// this density.
const SPARSE_DENSITY_THRESHOLD: f64 = 0.4;

/// Returns whether several workers on one machine are faster than one worker, for a model with `factors`
/// factors. Workers split the entries, but each must process and exchange the sums of all features.
pub(crate) fn gains_from_workers(shape: &Shape, factors: usize) -> bool {
    shape.entries * factors >= 5_000_000 && shape.entries >= 500 * shape.columns
}

/// Checks that all columns are below `features` and all values satisfy `is_valid`, which `allowed` describes
/// for the error message.
pub(crate) fn check_rows(
    block: &Block,
    model: &str,
    features: usize,
    is_valid: impl Fn(f32) -> bool,
    allowed: &str,
) -> Result<()> {
    let Some(rows) = Rows::of(block) else {
        let (id, first, end) = (block.id, block.first_row, block.end_row);
        return Err(Error::Data(format!(
            "{model}: block {id} (rows {first}..{end}) contains no feature rows"
        )));
    };
    for row in 0..rows.count() {
        let mut invalid = None;
        rows.for_each_entry(row, |column, value| {
            if invalid.is_none() && (column >= features || !is_valid(value)) {
                invalid = Some((column, value));
            }
        });
        if let Some((column, value)) = invalid {
            let row = block.first_row + row;
            return Err(Error::Data(format!(
                "{model}: row {row}, column {column} of {features} (from 0): value {value}; expected \
                 {allowed} in columns within range"
            )));
        }
    }
    Ok(())
}

/// Checks that the setting `initial` has `count` lists of `features` finite numbers.
pub(crate) fn check_initial(
    initial: &[Vec<f32>],
    count: usize,
    features: usize,
) -> std::result::Result<(), String> {
    let is_invalid = |row: &Vec<f32>| row.len() != features || row.iter().any(|value| !value.is_finite());
    match initial.iter().position(is_invalid) {
        _ if initial.len() != count => Err(format!("initial has {} lists; expected {count}", initial.len())),
        Some(index) => {
            Err(format!("initial: list {index} must have {features} finite numbers, one per feature"))
        }
        None => Ok(()),
    }
}

/// Returns the `count` factors in a parent's `table`, each as a list of `features` values that are 0 in new columns.
pub(crate) fn parent_factors(
    start: &WarmStart,
    table: usize,
    count: usize,
    features: usize,
) -> Vec<Vec<f32>> {
    let table = start.params().table::<f32>(table);
    let value =
        |factor: usize, feature| start.column(feature).map_or(0.0, |feature| table.row(feature)[factor]);
    (0..count).map(|factor| (0..features).map(|feature| value(factor, feature)).collect()).collect()
}

/// Samples `count` distinct indices below `total` uniformly, by Floyd's algorithm, and returns them in
/// ascending order. Requires `count` ≤ `total`.
pub(crate) fn sample_distinct(mut rng: Stream, total: usize, count: usize) -> Vec<usize> {
    let mut sampled = BTreeSet::new();
    for last in total - count..total {
        let index = rng.below(last + 1);
        if !sampled.insert(index) {
            sampled.insert(last);
        }
    }
    sampled.into_iter().collect()
}

/// Stores dense rows that are mostly zeros as sparse ones.
pub(crate) fn sparsify(block: &mut Block) {
    let Contents::Dense(rows) = &mut block.contents else { return };
    let nonzeros = rows.values.iter().filter(|value| **value != 0.0).count();
    if nonzeros as f64 >= SPARSE_DENSITY_THRESHOLD * rows.values.len() as f64 {
        return;
    }
    let mut sparse = SparseRows { offsets: vec![0], ..SparseRows::default() };
    sparse.columns.reserve_exact(nonzeros);
    sparse.values.reserve_exact(nonzeros);
    for row in rows.values.chunks_exact(rows.width) {
        for (column, value) in row.iter().enumerate().filter(|(_, value)| **value != 0.0) {
            sparse.columns.push(column as u32);
            sparse.values.push(*value);
        }
        sparse.offsets.push(sparse.columns.len() as u32);
    }
    sparse.classes = std::mem::take(&mut rows.classes);
    sparse.targets = std::mem::take(&mut rows.targets);
    sparse.weights = std::mem::take(&mut rows.weights);
    block.contents = Contents::Sparse(sparse);
}

/// Runs a body for every (column, value) of row `$row`. Unlike [`Rows::for_each_entry`] or `for_each`, this expands to
/// a plain loop, because a closure would be compiled outside the vectorized function.
macro_rules! for_each_entry {
    ($rows:expr, $row:expr, |$column:ident, $value:ident| $body:block) => {
        match $rows {
            Rows::Dense { width, values, .. } => {
                for ($column, $value) in values[$row * width..][..width].iter().enumerate() $body
            }
            Rows::Sparse { offsets, columns, values } => {
                let range = offsets[$row] as usize..offsets[$row + 1] as usize;
                for ($column, $value) in columns[range.clone()].iter().map(|column| *column as usize).zip(&values[range]) $body
            }
        }
    };
}

use for_each_entry;

/// Splits `width` columns into panels of 32, 16, 8, 4, 2 and 1, and calls `$work::<P>` with the first column
/// of each.
macro_rules! for_each_panel {
    ($width:expr, $self:ident . $work:ident) => {{
        let mut first = 0;
        while first < $width {
            first += match $width - first {
                32.. => $self.$work::<32>(first),
                16.. => $self.$work::<16>(first),
                8.. => $self.$work::<8>(first),
                4.. => $self.$work::<4>(first),
                2.. => $self.$work::<2>(first),
                _ => $self.$work::<1>(first),
            };
        }
    }};
}

/// Returns Hᵀx for all rows, with shape (rows, stride). The padding columns are 0.
pub(crate) fn products(rows: Rows, factors: Table<f32>) -> Vec<f32> {
    let stride = factors.stride();
    let mut out = vec![0.0; rows.count() * stride];
    isa::run(Products { rows, factors: factors.flat(), stride, out: &mut out });
    out
}

struct Products<'a> {
    rows: Rows<'a>,
    factors: &'a [f32],
    stride: usize,
    out: &'a mut [f32],
}

impl Kernel for Products<'_> {
    type Out = ();
    #[inline(always)]
    fn run(mut self) {
        for_each_panel!(self.stride, self.panel);
    }
}

impl Products<'_> {
    /// Computes columns `first..first + P` of the products and returns P.
    #[inline(always)]
    fn panel<const P: usize>(&mut self, first: usize) -> usize {
        let (factors, stride) = (&self.factors[first..], self.stride);
        for row in 0..self.rows.count() {
            let mut sums = [0.0f32; P];
            for_each_entry!(self.rows, row, |column, value| {
                let start = column * stride;
                if let Some(factor) = factors.get(start..).and_then(|rest| rest.first_chunk::<P>()) {
                    for p in 0..P {
                        sums[p] += value * factor[p];
                    }
                }
            });
            self.out[row * stride + first..][..P].copy_from_slice(&sums);
        }
        P
    }
}

/// Computes totals += Xᵀ A, with shape (features, K), for coefficients A of shape (rows, K).
pub(crate) fn add_products(rows: Rows, coefficients: &[f32], totals: &mut TableMut<f64>) {
    let stride = totals.stride();
    let width = coefficients.len() / rows.count().max(1);
    isa::run(AddProducts { rows, coefficients, width, stride, totals });
}

struct AddProducts<'a, 'b, 'c> {
    rows: Rows<'a>,
    coefficients: &'a [f32],
    width: usize,
    stride: usize,
    totals: &'b mut TableMut<'c, f64>,
}

impl Kernel for AddProducts<'_, '_, '_> {
    type Out = ();
    #[inline(always)]
    fn run(mut self) {
        for_each_panel!(self.stride, self.panel);
    }
}

impl AddProducts<'_, '_, '_> {
    #[inline(always)]
    fn panel<const P: usize>(&mut self, first: usize) -> usize {
        for row in 0..self.rows.count() {
            let coefficients = &self.coefficients[row * self.width..][..self.width];
            let mut factors = [0.0f64; P];
            let mut is_zero = true;
            for (factor, coefficient) in factors.iter_mut().zip(coefficients.get(first..).unwrap_or(&[])) {
                *factor = f64::from(*coefficient);
                is_zero &= *coefficient == 0.0;
            }
            // Skip rows whose coefficients are all 0, which is common in many models.
            if is_zero {
                continue;
            }
            for_each_entry!(self.rows, row, |column, value| {
                if let Some(total) = self.totals.padded_mut(column)[first..].first_chunk_mut::<P>() {
                    let value = f64::from(*value);
                    for p in 0..P {
                        total[p] += value * factors[p];
                    }
                }
            });
        }
        P
    }
}

/// Returns AᵀA, with shape (width, width), in double precision. The rows of A have `width` values and are
/// `stride` apart.
pub(crate) fn gram(coefficients: &[f32], stride: usize, width: usize) -> Vec<f64> {
    isa::run(Gram { coefficients, stride, width })
}

struct Gram<'a> {
    coefficients: &'a [f32],
    stride: usize,
    width: usize,
}

impl Kernel for Gram<'_> {
    type Out = Vec<f64>;
    #[inline(always)]
    fn run(self) -> Vec<f64> {
        let width = self.width;
        let mut sums = vec![0.0f64; width * width];
        let mut row_f64 = vec![0.0f64; width];
        for row in self.coefficients.chunks_exact(self.stride) {
            for (row_f64, value) in row_f64.iter_mut().zip(row) {
                *row_f64 = f64::from(*value);
            }
            for (value, sums) in row_f64.iter().zip(sums.chunks_exact_mut(width)) {
                if *value != 0.0 {
                    for (sum, other) in sums.iter_mut().zip(&row_f64) {
                        *sum += value * other;
                    }
                }
            }
        }
        sums
    }
}

/// Passes the `rank` coefficients of each row of `block` to `out`.
///
/// # Errors
/// Returns [`Error::Data`] for a row whose coefficients exceed the range of single precision.
pub(crate) fn emit_coefficients(
    model: &str,
    block: &Block,
    coefficients: &[f32],
    rank: usize,
    out: &mut dyn FnMut(usize, &[f32]),
) -> Result<()> {
    for (row, coefficients) in coefficients.chunks_exact(rank).enumerate() {
        if !coefficients.iter().all(|value| value.is_finite()) {
            let row = block.first_row + row;
            return Err(Error::Data(format!(
                "{model}: the prediction for row {row} (from 0) overflows; scale the features down"
            )));
        }
        out(row, coefficients);
    }
    Ok(())
}

/// Returns ‖x − H a‖² for every row x with coefficients a, given its `products` Hᵀx and the `gram` matrix HᵀH.
pub(crate) fn squared_errors<'a>(
    rows: Rows<'a>,
    coefficients: &'a [f32],
    products: &'a [f32],
    gram: &'a [f64],
) -> impl Iterator<Item = f64> + use<'a> {
    let (rank, stride) = (gram.len().isqrt(), products.len() / rows.count().max(1));
    let mut nonzeros = Vec::with_capacity(rank);
    coefficients.chunks_exact(rank).enumerate().map(move |(row, coefficients)| {
        nonzeros.clear();
        nonzeros.extend(
            coefficients.iter().map(|value| f64::from(*value)).enumerate().filter(|(_, a)| *a != 0.0),
        );
        let mut error = rows.squared_norm(row);
        for (k, coefficient) in &nonzeros {
            let gram = &gram[k * rank..][..rank];
            let quadratic: f64 = nonzeros.iter().map(|(other, value)| gram[*other] * value).sum();
            error += coefficient * (quadratic - 2.0 * f64::from(products[row * stride + k]));
        }
        error.max(0.0)
    })
}

/// Returns an `f64` table in row-major order without padding.
pub(crate) fn flat(table: Table<f64>) -> Vec<f64> {
    (0..table.rows()).flat_map(|row| table.row(row)).copied().collect()
}

/// The number of features that [`components_tsv`] lists for each component.
const LISTED_FEATURES: usize = 10;

/// Returns the features that [`components_tsv`] names.
pub(crate) fn listed_features(factors: Table<f32>) -> Vec<usize> {
    top_rows(factors, LISTED_FEATURES, 0.0, f32::abs)
        .into_iter()
        .flatten()
        .map(|(_, feature)| feature)
        .collect()
}

/// Returns a TSV table with one line per entry of `norms`: the component's index, its norm, and its ten
/// largest features as `name:value`.
pub(crate) fn components_tsv(
    noun: &str,
    factors: Table<f32>,
    norms: impl Iterator<Item = f64>,
    names: &Names,
) -> String {
    let count = factors.rows().min(LISTED_FEATURES);
    let mut text = format!("{noun}\tlength");
    (1..=count).for_each(|position| text += &format!("\tlargest_{position}"));
    let largest = top_rows(factors, count, 0.0, f32::abs);
    for (component, length) in norms.enumerate() {
        let value = |feature: usize| factors.row(feature)[component];
        text += &format!("\n{component}\t{length:.4}");
        for position in 0..count {
            text.push('\t');
            if let Some(&(_, feature)) = largest[component].get(position) {
                text += &tsv_cell(&format!("{}:{:.4}", names.column_name(feature), value(feature)));
            }
        }
    }
    text + "\n"
}

/// Returns the baseline whose weights or codes are all 0, so that the objective of a row x is ½ ‖x‖².
pub(crate) fn zero_baseline() -> Baseline {
    Baseline::new("reconstructs every row as zeros", |unit, sums| {
        let Some(rows) = Rows::of(unit.block) else { return };
        sums.add("objective", 0.5 * rows.squared_norms().iter().sum::<f64>());
        sums.add("rows", rows.count() as f64);
    })
}
