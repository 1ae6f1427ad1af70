//! One double-precision pass over a block that accumulates the loss, the gradient and, optionally, the
//! curvature.
//!
//! ```text
//! loss Σ_i l_i(x_i·W)    gradient Σ_i x_i l_i'ᵀ    curvature Σ_i r_i x_i x_iᵀ
//! ```
//!
//! Here l_i is the loss of row i, l_i' its derivative with respect to the scores, and r_i its second
//! derivative. Each row's terms are multiplied by C and by the row's weight.
//!
//! Rows with many nonzeros are expanded to dense form and processed four at a time, so the weights are read
//! once per four rows. Sparser rows are processed entry by entry. Every sum runs over rows and columns in
//! order, so both paths give bitwise identical results.

use super::cholesky::row_start;
use super::panel::{MIN_PANEL_SIZE, Panel};
use crate::kernel::Rows;
use dunlin_math::isa::Kernel;
use std::ops::Range;

/// A smooth loss function of one row's scores.
pub(crate) trait Loss: Copy {
    /// For a loss that separates over columns, the second derivative of a column's loss wherever its first
    /// derivative is nonzero.
    const CONSTANT_CURVATURE: Option<f64> = None;
    /// Whether the loss always has one column. If so, no code is generated for wider groups.
    const IS_SINGLE_COLUMN: bool = false;

    /// Replaces the first `columns` scores of a row of class `class` with the derivatives of the loss; the
    /// remaining scores are padding. Returns the loss and one second derivative shared by all columns.
    /// Implementations must be `#[inline(always)]`.
    fn evaluate<const W: usize>(self, scores: &mut [[f64; W]], columns: usize, class: usize) -> (f64, f64);
}

/// Number of rows that the dense path processes together.
pub(super) const ROW_BATCH: usize = 4;

/// The number of sampled rows in a block from which a [`Panel`] is faster.
const MIN_PANEL_ROWS: usize = 32;

/// The kernel for one pass. The weight matrix has one *weight row* per feature or intercept, and one column
/// per output. Its columns are split into groups, and the weights and gradient have the layout (groups,
/// weight rows, [`group_width`]).
pub(crate) struct Pass<'a, L> {
    pub(super) rows: Rows<'a>,
    /// The class of each row. No row may have an unknown class.
    pub(super) classes: &'a [u32],
    /// Number of weight rows: the features, plus one for the intercept.
    pub(super) weight_rows: usize,
    /// Whether to append a constant column of ones.
    pub(super) has_bias: bool,
    /// Number of weight columns.
    pub(super) columns: usize,
    pub(super) loss: L,
    /// Only one in every `sample_period` batches of four rows contributes to the curvature triangle.
    pub(super) sample_period: usize,
    /// The weight C of the loss.
    pub(super) c: f64,
    pub(super) weights: &'a [f64],
    /// The gradient accumulator.
    pub(super) gradient: &'a mut [f64],
    /// The curvature accumulators: either one shared by all columns or one per column. Each holds the lower
    /// triangle summed over the sampled rows, followed by the diagonal summed over all rows.
    pub(super) curvature: Option<&'a mut [f64]>,
}

/// Returns the length of one curvature accumulator for this number of `weight_rows`.
pub(super) fn curvature_size(weight_rows: usize) -> usize {
    row_start(weight_rows) + weight_rows
}

/// Returns the number of columns per group, chosen so that the scores of four rows fit in the CPU's
/// registers.
pub(super) fn group_width(columns: usize) -> usize {
    match columns {
        1 | 2 => columns,
        3 | 4 => 4,
        _ if columns.next_multiple_of(12) < columns.next_multiple_of(8) => 12,
        _ => 8,
    }
}

impl<L: Loss> Kernel for Pass<'_, L> {
    /// The loss, summed over the block's rows.
    type Out = f64;

    #[inline(always)]
    fn run(self) -> f64 {
        match group_width(self.columns) {
            _ if L::IS_SINGLE_COLUMN => self.run_with_width::<1>(),
            1 => self.run_with_width::<1>(),
            2 => self.run_with_width::<2>(),
            4 => self.run_with_width::<4>(),
            12 => self.run_with_width::<12>(),
            _ => self.run_with_width::<8>(),
        }
    }
}

impl<L: Loss> Pass<'_, L> {
    #[inline(always)]
    fn run_with_width<const W: usize>(mut self) -> f64 {
        let groups = self.columns.div_ceil(W);
        match self.rows.is_mostly_dense(self.weight_rows) {
            true => self.run_dense::<W>(groups),
            false => self.run_sparse::<W>(groups),
        }
    }

    /// Processes the rows in dense form, four at a time.
    #[inline(always)]
    fn run_dense<const W: usize>(&mut self, groups: usize) -> f64 {
        let (weight_rows, row_count) = (self.weight_rows, self.classes.len());
        let mut values = vec![0.0f64; ROW_BATCH * weight_rows];
        let mut derivatives = vec![[0.0f64; W]; ROW_BATCH * groups];
        let column_curvature = self.column_curvature();
        let (mut total_loss, mut panel) = (0.0, self.panel());
        for first_row in (0..row_count).step_by(ROW_BATCH) {
            let rows = fill_batch(&self.rows, first_row..row_count, self.has_bias, &mut values);
            score_batch(rows, self.weights, &mut derivatives);
            let mut row_curvatures = [0.0; ROW_BATCH];
            let c: [f64; ROW_BATCH] = std::array::from_fn(|row| self.row_scale(first_row + row));
            for (row, derivatives) in derivatives.chunks_exact_mut(groups).enumerate() {
                match self.classes.get(first_row + row) {
                    None => derivatives.fill([0.0; W]),
                    Some(class) => {
                        let (loss, row_curvature) = self.evaluate(derivatives, *class, c[row]);
                        (total_loss, row_curvatures[row]) = (total_loss + loss, row_curvature);
                    }
                }
            }
            add_batch_gradient(rows, &derivatives, self.gradient);
            let Some(curvature) = self.curvature.as_deref_mut() else { continue };
            for (column, curvature) in curvature.chunks_exact_mut(curvature_size(weight_rows)).enumerate() {
                if let Some(second_derivative) = column_curvature {
                    for row in 0..ROW_BATCH {
                        let is_active = derivatives[row * groups + column / W][column % W] != 0.0;
                        row_curvatures[row] = if is_active { c[row] * second_derivative } else { 0.0 };
                    }
                }
                if row_curvatures == [0.0; ROW_BATCH] {
                    continue;
                }
                let (triangle, diagonal) = curvature.split_at_mut(row_start(weight_rows));
                add_diagonal(rows, row_curvatures, diagonal);
                match &mut panel {
                    _ if !is_sampled(first_row, self.sample_period) => {}
                    None => add_outer_products(rows, row_curvatures, triangle),
                    Some(panel) => {
                        for (row, row_curvature) in rows.into_iter().zip(row_curvatures) {
                            panel.push(row, |_| row_curvature);
                        }
                        if panel.is_full() {
                            panel.drain(triangle, |triangle, _| triangle);
                        }
                    }
                }
            }
        }
        if let (Some(panel), Some(triangle)) = (&mut panel, self.curvature.as_deref_mut()) {
            panel.drain(triangle, |triangle, _| triangle);
        }
        total_loss
    }

    /// Returns a buffer for the outer products, if they go to one accumulator and buffering them is faster.
    fn panel(&self) -> Option<Panel> {
        let is_faster = self.curvature.as_ref()?.len() == curvature_size(self.weight_rows)
            && self.weight_rows >= MIN_PANEL_SIZE
            && self.classes.len() >= MIN_PANEL_ROWS * self.sample_period;
        is_faster.then(|| Panel::new(self.weight_rows, 1))
    }

    /// Processes the nonzeros of one row at a time.
    #[inline(always)]
    fn run_sparse<const W: usize>(&mut self, groups: usize) -> f64 {
        let weight_rows = self.weight_rows;
        let mut derivatives = vec![[0.0f64; W]; groups];
        let column_curvature = self.column_curvature();
        let mut entries: Vec<(usize, f64)> = Vec::new();
        let mut total_loss = 0.0;
        for (row, class) in self.classes.iter().enumerate() {
            let c = self.row_scale(row);
            let (columns, values) = self.rows.row(row);
            entries.clear();
            entries.extend(
                columns.iter().zip(values).map(|(column, value)| (*column as usize, f64::from(*value))),
            );
            entries.extend(self.has_bias.then_some((weight_rows - 1, 1.0)));
            for (group, sums) in derivatives.iter_mut().enumerate() {
                let weights = &self.weights[group * weight_rows * W..][..weight_rows * W];
                *sums = [0.0; W];
                for (column, value) in &entries {
                    add_scaled(sums, *value, &weights[column * W..]);
                }
            }
            let (loss, row_curvature) = self.evaluate(&mut derivatives, *class, c);
            total_loss += loss;
            for (group, derivatives) in derivatives.iter().enumerate() {
                let gradient = &mut self.gradient[group * weight_rows * W..][..weight_rows * W];
                for (column, value) in &entries {
                    let Some(sums) = gradient[column * W..].first_chunk_mut::<W>() else { continue };
                    add_scaled(sums, *value, derivatives);
                }
            }
            let Some(curvature) = self.curvature.as_deref_mut() else { continue };
            for (column, curvature) in curvature.chunks_exact_mut(curvature_size(weight_rows)).enumerate() {
                let row_curvature = match column_curvature {
                    Some(_) if derivatives[column / W][column % W] == 0.0 => continue,
                    Some(second_derivative) => c * second_derivative,
                    None => row_curvature,
                };
                let (triangle, diagonal) = curvature.split_at_mut(row_start(weight_rows));
                for (column, value) in &entries {
                    diagonal[*column] = (row_curvature * value).mul_add(*value, diagonal[*column]);
                }
                if is_sampled(row, self.sample_period) {
                    add_outer_product(&entries, row_curvature, triangle);
                }
            }
        }
        total_loss
    }

    /// Returns [`Loss::CONSTANT_CURVATURE`] if each column has its own curvature accumulator.
    #[inline(always)]
    fn column_curvature(&self) -> Option<f64> {
        let is_per_column =
            self.curvature.as_ref().is_some_and(|all| all.len() > curvature_size(self.weight_rows));
        L::CONSTANT_CURVATURE.filter(|_| is_per_column)
    }

    /// Returns C times the weight of a row.
    #[inline(always)]
    fn row_scale(&self, row: usize) -> f64 {
        self.c * f64::from(self.rows.weight(row))
    }

    /// Replaces a row's scores with the derivatives of `c` times its loss. Returns the scaled loss and
    /// curvature.
    #[inline(always)]
    fn evaluate<const W: usize>(&self, scores: &mut [[f64; W]], class: u32, c: f64) -> (f64, f64) {
        let (loss, row_curvature) = self.loss.evaluate(scores, self.columns, class as usize);
        for derivative in scores.as_flattened_mut() {
            *derivative *= c;
        }
        scores.as_flattened_mut()[self.columns..].fill(0.0);
        (c * loss, c * row_curvature)
    }
}

#[inline(always)]
fn is_sampled(row: usize, sample_period: usize) -> bool {
    (row / ROW_BATCH).is_multiple_of(sample_period)
}

/// Adds curvature × x xᵀ of one row to `triangle`. The entries must be sorted by column.
#[inline(always)]
pub(crate) fn add_outer_product(entries: &[(usize, f64)], row_curvature: f64, triangle: &mut [f64]) {
    add_interleaved_outer_product(entries, [row_curvature], triangle.as_chunks_mut().0);
}

/// Works like [`add_outer_product`] on `N` interleaved triangles, each with its own curvature.
#[inline(always)]
pub(super) fn add_interleaved_outer_product<const N: usize>(
    entries: &[(usize, f64)],
    curvatures: [f64; N],
    triangles: &mut [[f64; N]],
) {
    for (index, (column, value)) in entries.iter().enumerate() {
        let (scaled, sums) = (times(curvatures, *value), &mut triangles[row_start(*column)..][..=*column]);
        for (other, value) in &entries[..=index] {
            add_scaled(&mut sums[*other], *value, &scaled);
        }
    }
}

/// Returns `factor` × `values`.
#[inline(always)]
pub(super) fn times<const N: usize>(mut values: [f64; N], factor: f64) -> [f64; N] {
    for value in &mut values {
        *value *= factor;
    }
    values
}

/// Computes sums += value × row.
#[inline(always)]
pub(super) fn add_scaled<const W: usize>(sums: &mut [f64; W], value: f64, row: &[f64]) {
    let Some(row) = row.first_chunk::<W>() else { return };
    // Working on a copy shows the compiler that nothing aliases, so that it can vectorize the loop.
    let mut updated = *sums;
    for k in 0..W {
        updated[k] = value.mul_add(row[k], updated[k]);
    }
    *sums = updated;
}

/// Expands the first four of the `remaining` rows into `values`, and returns them. Missing rows are zero.
#[inline(always)]
pub(super) fn fill_batch<'a>(
    rows: &Rows,
    mut remaining: Range<usize>,
    has_bias: bool,
    values: &'a mut [f64],
) -> [&'a [f64]; ROW_BATCH] {
    let length = values.len() / ROW_BATCH;
    for slot in 0..ROW_BATCH {
        let values = &mut values[slot * length..][..length];
        values.fill(0.0);
        if let Some(row) = remaining.next() {
            rows.scatter(row, values);
            if has_bias {
                values[length - 1] = 1.0;
            }
        }
    }
    split_batch(values)
}

/// Splits `values` into four rows.
#[inline(always)]
pub(super) fn split_batch(values: &[f64]) -> [&[f64]; ROW_BATCH] {
    let length = values.len() / ROW_BATCH;
    std::array::from_fn(|row| &values[row * length..][..length])
}

/// Computes the scores of four rows for every group of `weights`. `batch_scores` has the layout (rows, groups).
#[inline(always)]
pub(super) fn score_batch<const W: usize>(
    rows: [&[f64]; ROW_BATCH],
    weights: &[f64],
    batch_scores: &mut [[f64; W]],
) {
    let (groups, group_size) = (batch_scores.len() / ROW_BATCH, rows[0].len() * W);
    for group in 0..groups {
        let weights = &weights[group * group_size..][..group_size];
        for (row, sums) in scores::<W>(rows, weights).into_iter().enumerate() {
            batch_scores[row * groups + group] = sums;
        }
    }
}

/// Calls [`add_gradient`] for every group of `gradient`. `derivatives` has the layout (rows, groups).
#[inline(always)]
pub(super) fn add_batch_gradient<const W: usize>(
    rows: [&[f64]; ROW_BATCH],
    derivatives: &[[f64; W]],
    gradient: &mut [f64],
) {
    let (groups, group_size) = (derivatives.len() / ROW_BATCH, rows[0].len() * W);
    for group in 0..groups {
        let derivatives = std::array::from_fn(|row| derivatives[row * groups + group]);
        add_gradient(rows, &derivatives, &mut gradient[group * group_size..][..group_size]);
    }
}

/// Returns x·W for four rows.
#[inline(always)]
fn scores<const W: usize>([a, b, c, d]: [&[f64]; ROW_BATCH], weights: &[f64]) -> [[f64; W]; ROW_BATCH] {
    let mut sums = [[0.0f64; W]; ROW_BATCH];
    let rows = a.iter().zip(b).zip(c.iter().zip(d));
    for (((a, b), (c, d)), weights) in rows.zip(weights.as_chunks::<W>().0) {
        for (sums, value) in sums.iter_mut().zip([a, b, c, d]) {
            for k in 0..W {
                sums[k] = value.mul_add(weights[k], sums[k]);
            }
        }
    }
    sums
}

/// Computes gradient += Σ x derivativesᵀ over four rows.
#[inline(always)]
pub(super) fn add_gradient<const W: usize>(
    [a, b, c, d]: [&[f64]; ROW_BATCH],
    derivatives: &[[f64; W]; ROW_BATCH],
    gradient: &mut [f64],
) {
    let rows = a.iter().zip(b).zip(c.iter().zip(d));
    for (((a, b), (c, d)), sums) in rows.zip(gradient.as_chunks_mut::<W>().0) {
        let mut updated = *sums;
        for (derivatives, value) in derivatives.iter().zip([a, b, c, d]) {
            for k in 0..W {
                updated[k] = value.mul_add(derivatives[k], updated[k]);
            }
        }
        *sums = updated;
    }
}

/// Computes diagonal += Σ curvature × x² over four rows.
#[inline(always)]
fn add_diagonal([a, b, c, d]: [&[f64]; ROW_BATCH], row_curvatures: [f64; ROW_BATCH], diagonal: &mut [f64]) {
    let batch_values = a.iter().zip(b).zip(c.iter().zip(d));
    for (sum, ((a, b), (c, d))) in diagonal.iter_mut().zip(batch_values) {
        let partial = (row_curvatures[1] * b).mul_add(*b, (row_curvatures[0] * a).mul_add(*a, *sum));
        *sum = (row_curvatures[3] * d).mul_add(*d, (row_curvatures[2] * c).mul_add(*c, partial));
    }
}

/// Computes triangle += Σ curvature × x xᵀ over four rows.
#[inline(always)]
pub(super) fn add_outer_products(
    [a, b, c, d]: [&[f64]; ROW_BATCH],
    row_curvatures: [f64; ROW_BATCH],
    triangle: &mut [f64],
) {
    let mut remaining_rows = triangle;
    for row in 0..a.len() {
        let (sums, next_rows) = remaining_rows.split_at_mut(row + 1);
        remaining_rows = next_rows;
        let scaled = [
            row_curvatures[0] * a[row],
            row_curvatures[1] * b[row],
            row_curvatures[2] * c[row],
            row_curvatures[3] * d[row],
        ];
        let batch_values = a.iter().zip(b).zip(c.iter().zip(d));
        for (sum, ((a, b), (c, d))) in sums.iter_mut().zip(batch_values) {
            let partial = scaled[1].mul_add(*b, scaled[0].mul_add(*a, *sum));
            *sum = scaled[3].mul_add(*d, scaled[2].mul_add(*c, partial));
        }
    }
}

/// Returns exp(x) with a relative error of about 1e-15. The argument is clamped to [−700, 700].
#[inline(always)]
pub(crate) fn exp(x: f64) -> f64 {
    const ROUNDING_SHIFT: f64 = 6_755_399_441_055_744.0; // Adding 1.5 × 2^52 leaves the nearest integer in the low bits.
    const LN_2_HIGH: f64 = 0.693_147_180_369_123_8;
    const LN_2_LOW: f64 = 1.908_214_929_270_587_7e-10;
    let clamped = x.clamp(-700.0, 700.0);
    let shifted = clamped.mul_add(std::f64::consts::LOG2_E, ROUNDING_SHIFT);
    let power = shifted - ROUNDING_SHIFT;
    let remainder = power.mul_add(-LN_2_LOW, power.mul_add(-LN_2_HIGH, clamped));
    let mut series = 1.0 / 479_001_600.0;
    for inverse_factorial in [
        1.0 / 39_916_800.0,
        1.0 / 3_628_800.0,
        1.0 / 362_880.0,
        1.0 / 40_320.0,
        1.0 / 5_040.0,
        1.0 / 720.0,
        1.0 / 120.0,
        1.0 / 24.0,
        1.0 / 6.0,
        0.5,
        1.0,
        1.0,
    ] {
        series = remainder.mul_add(series, inverse_factorial);
    }
    series * f64::from_bits((shifted.to_bits() << 52).wrapping_add(1023 << 52))
}
