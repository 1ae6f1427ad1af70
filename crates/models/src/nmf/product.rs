//! The matrix products that read the data: H x for every row, and WᵀX.
//!
//! Every result is one chain of fused multiply-adds over ascending features or rows. Zeros in x do not affect
//! a chain, so dense and sparse rows give bitwise identical results. Several rows or features are interleaved
//! to hide the latency of each chain, which does not change the results either. The K components are
//! processed in chunks, whose sums stay in registers. The const parameter `W` is the width of a chunk, not
//! the weight matrix.

use dunlin::data::Rows;
use dunlin::table::{prefetch, prefetch_slice};
use dunlin::{Table, TableMut};
use dunlin_math::isa::{self, Kernel, run_at};

/// The number of dense rows whose weights stay in cache while all features are processed.
const TILE_ROWS: usize = 128;

/// The assumed size of the L2 cache. The rows of larger tables are prefetched.
const CACHE_BYTES: usize = 512 << 10;

/// Splits `width` columns into chunks and calls `$work::<W>` with the first column of each. Chunks are as
/// wide as the registers allow, to minimize passes over the data. Dense rows are interleaved, so their chunks
/// are narrower.
macro_rules! for_each_chunk {
    ($width:expr, $self:ident . $work:ident) => {{
        let is_sparse = matches!($self.rows, Rows::Sparse { .. });
        let mut first_column = 0;
        while first_column < $width {
            first_column += match $width - first_column {
                64.. if is_sparse => $self.$work::<64>(first_column),
                56.. if is_sparse => $self.$work::<56>(first_column),
                48.. if is_sparse => $self.$work::<48>(first_column),
                32.. if is_sparse => $self.$work::<32>(first_column),
                24.. => $self.$work::<24>(first_column),
                16.. => $self.$work::<16>(first_column),
                8.. => $self.$work::<8>(first_column),
                4.. => $self.$work::<4>(first_column),
                2.. => $self.$work::<2>(first_column),
                _ => $self.$work::<1>(first_column),
            };
        }
    }};
}

/// The widest chunk of dense rows. No dense code is generated for wider chunks.
const MAX_DENSE_WIDTH: usize = 24;

/// The widest chunk for which rows are interleaved. Wider chunks keep a core busy without that.
const MAX_INTERLEAVED_WIDTH: usize = 32;

/// Returns the number of columns to process: `width` rounded up to whole vectors, but at most `stride`.
fn padded_width(width: usize, stride: usize) -> usize {
    width.next_multiple_of(8).min(stride)
}

/// Returns H x for all rows x, given Hᵀ of shape (features, K). The result has shape (rows, stride) and is
/// padded with zeros.
pub(crate) fn products(rows: Rows, factors: Table<f32>, width: usize) -> Vec<f32> {
    let stride = factors.stride();
    let mut out = vec![0.0; rows.count() * stride];
    let width = padded_width(width, stride);
    run_at(isa::level(), Products { rows, factors: factors.flat(), width, stride, out: &mut out });
    out
}

struct Products<'a> {
    rows: Rows<'a>,
    factors: &'a [f32],
    width: usize,
    stride: usize,
    out: &'a mut [f32],
}

impl Kernel for Products<'_> {
    type Out = ();
    #[inline(always)]
    fn run(mut self) {
        for_each_chunk!(self.width, self.process_chunk);
    }

    #[inline(always)]
    fn run_fallback(mut self) {
        for first_column in 0..self.width {
            self.process_chunk::<1>(first_column);
        }
    }
}

impl Products<'_> {
    /// Computes `W` columns of the products, starting at `first_column`, and returns `W`.
    #[inline(always)]
    fn process_chunk<const W: usize>(&mut self, first_column: usize) -> usize {
        let count = self.rows.count();
        let needs_prefetch = size_of_val(self.factors) > CACHE_BYTES;
        match self.rows {
            Rows::Dense { .. } if const { W > MAX_DENSE_WIDTH } => unreachable!("dense chunks are narrower"),
            Rows::Dense { width, values, .. } => {
                let grouped_rows = count / 4 * 4;
                for row in (0..grouped_rows).step_by(4) {
                    self.process_dense::<W, 4>(first_column, row, &values[row * width..], width);
                }
                for row in grouped_rows..count {
                    self.process_dense::<W, 1>(first_column, row, &values[row * width..], width);
                }
            }
            Rows::Sparse { .. } => {
                let rows_per_step = if W > MAX_INTERLEAVED_WIDTH { 1 } else { 2 };
                for row in (0..count).step_by(rows_per_step) {
                    let upcoming = row + rows_per_step..(row + 2 * rows_per_step).min(count);
                    for next in if needs_prefetch { upcoming } else { 0..0 } {
                        for column in self.rows.sparse_entries(next).0 {
                            let start = *column as usize * self.stride + first_column;
                            self.factors.get(start..start + W).into_iter().for_each(prefetch_slice);
                        }
                    }
                    let is_pair = rows_per_step == 2 && row + 1 < count;
                    let other = if is_pair { self.rows.sparse_entries(row + 1) } else { (&[][..], &[][..]) };
                    let sums =
                        self.sparse_pair_products::<W>(first_column, [self.rows.sparse_entries(row), other]);
                    for (sums, row) in sums.iter().zip(row..count).take(rows_per_step) {
                        self.out[row * self.stride + first_column..][..W].copy_from_slice(sums);
                    }
                }
            }
        }
        W
    }

    /// Returns the products of two sparse rows.
    #[inline(always)]
    fn sparse_pair_products<const W: usize>(
        &self,
        first_column: usize,
        [left, right]: [(&[u32], &[f32]); 2],
    ) -> [[f32; W]; 2] {
        let (mut left_sums, mut right_sums) = ([0.0f32; W], [0.0f32; W]);
        let shortest = left.0.len().min(right.0.len());
        let factor_chunk = |column: u32| {
            self.factors.get(column as usize * self.stride + first_column..).and_then(<[f32]>::first_chunk)
        };
        for entry in 0..shortest {
            add_scaled(&mut left_sums, factor_chunk(left.0[entry]), left.1[entry]);
            add_scaled(&mut right_sums, factor_chunk(right.0[entry]), right.1[entry]);
        }
        for (column, value) in left.0[shortest..].iter().zip(&left.1[shortest..]) {
            add_scaled(&mut left_sums, factor_chunk(*column), *value);
        }
        for (column, value) in right.0[shortest..].iter().zip(&right.1[shortest..]) {
            add_scaled(&mut right_sums, factor_chunk(*column), *value);
        }
        [left_sums, right_sums]
    }

    /// Computes the products of the `R` dense rows at the start of `values`, the first of which is row
    /// `first_row`.
    #[inline(always)]
    #[expect(clippy::needless_range_loop, reason = "the same column is indexed in all rows")]
    fn process_dense<const W: usize, const R: usize>(
        &mut self,
        first_column: usize,
        first_row: usize,
        values: &[f32],
        width: usize,
    ) {
        let rows: [&[f32]; R] = std::array::from_fn(|row| &values[row * width..][..width]);
        let mut sums = [[0.0f32; W]; R];
        for column in 0..width {
            let factor =
                self.factors.get(column * self.stride + first_column..).and_then(<[f32]>::first_chunk::<W>);
            for row in 0..R {
                add_scaled(&mut sums[row], factor, rows[row][column]);
            }
        }
        for (row, sums) in sums.iter().enumerate() {
            self.out[(first_row + row) * self.stride + first_column..][..W].copy_from_slice(sums);
        }
    }
}

/// Adds `value` times `factor`, if present, to `sums`.
#[inline(always)]
fn add_scaled<const W: usize>(sums: &mut [f32; W], factor: Option<&[f32; W]>, value: f32) {
    let Some(factor) = factor else { return };
    for (sum, factor) in sums.iter_mut().zip(factor) {
        *sum = value.mul_add(*factor, *sum);
    }
}

/// Adds XᵀW, of shape (features, K), to `totals`, for weights W of shape (rows, K). The objective is a small
/// difference between these sums and ‖X‖², so they use double precision, in which every product is exact.
pub(crate) fn add_products(rows: Rows, weights: &[f32], totals: &mut TableMut<f64>) {
    let width = weights.len() / rows.count().max(1);
    run_at(isa::level(), AddProducts { rows, weights, width, totals });
}

struct AddProducts<'a, 'b, 'c> {
    rows: Rows<'a>,
    weights: &'a [f32],
    width: usize,
    totals: &'b mut TableMut<'c, f64>,
}

impl Kernel for AddProducts<'_, '_, '_> {
    type Out = ();
    #[inline(always)]
    fn run(mut self) {
        let width = padded_width(self.width, self.totals.stride());
        for_each_chunk!(width, self.process_chunk);
    }

    #[inline(always)]
    fn run_fallback(mut self) {
        for first_column in 0..padded_width(self.width, self.totals.stride()) {
            self.process_chunk::<1>(first_column);
        }
    }
}

impl AddProducts<'_, '_, '_> {
    #[inline(always)]
    fn process_chunk<const W: usize>(&mut self, first_column: usize) -> usize {
        let count = self.rows.count();
        let needs_prefetch = self.totals.rows() * self.totals.stride() * size_of::<f64>() > CACHE_BYTES;
        match self.rows {
            Rows::Sparse { .. } => {
                for row in 0..count {
                    if needs_prefetch && row + 1 < count {
                        for column in self.rows.sparse_entries(row + 1).0 {
                            let totals = self.totals.padded(*column as usize);
                            for line in (first_column..first_column + W).step_by(8) {
                                prefetch(&totals[line..]);
                            }
                        }
                    }
                    let weights = self.padded_weights::<W>(row, first_column);
                    let (columns, values) = self.rows.sparse_entries(row);
                    for (column, value) in columns.iter().zip(values) {
                        let totals =
                            self.totals.padded_mut(*column as usize)[first_column..].first_chunk_mut::<W>();
                        add_scaled_f64(totals, &weights, *value);
                    }
                }
            }
            Rows::Dense { .. } if const { W > MAX_DENSE_WIDTH } => unreachable!("dense chunks are narrower"),
            Rows::Dense { width, values, .. } => {
                let mut tile = [[0.0f64; W]; TILE_ROWS];
                for first_row in (0..count).step_by(TILE_ROWS) {
                    let end = (first_row + TILE_ROWS).min(count);
                    for (weights, row) in tile.iter_mut().zip(first_row..end) {
                        *weights = self.padded_weights::<W>(row, first_column);
                    }
                    self.process_dense(
                        first_column,
                        &values[first_row * width..],
                        width,
                        &tile[..end - first_row],
                    );
                }
            }
        }
        W
    }

    /// Returns a row's weights starting at `first_column`, padded with zeros.
    #[inline(always)]
    fn padded_weights<const W: usize>(&self, row: usize, first_column: usize) -> [f64; W] {
        let mut weights = [0.0; W];
        let row_weights = &self.weights[row * self.width..][..self.width];
        for (out, weight) in weights.iter_mut().zip(row_weights.get(first_column..).unwrap_or(&[])) {
            *out = f64::from(*weight);
        }
        weights
    }

    /// Processes a tile of dense rows at the start of `values`.
    #[inline(always)]
    fn process_dense<const W: usize>(
        &mut self,
        first_column: usize,
        values: &[f32],
        width: usize,
        tile: &[[f64; W]],
    ) {
        let paired_features = width / 2 * 2;
        for first_feature in (0..paired_features).step_by(2) {
            self.accumulate_features::<W, 2>(first_column, first_feature, values, width, tile);
        }
        for feature in paired_features..width {
            self.accumulate_features::<W, 1>(first_column, feature, values, width, tile);
        }
    }

    /// Processes `F` features starting at `first_feature`.
    #[inline(always)]
    fn accumulate_features<const W: usize, const F: usize>(
        &mut self,
        first_column: usize,
        first_feature: usize,
        values: &[f32],
        width: usize,
        tile: &[[f64; W]],
    ) {
        let mut sums = [[0.0f64; W]; F];
        for (feature, sums) in sums.iter_mut().enumerate() {
            if let Some(totals) =
                self.totals.padded(first_feature + feature)[first_column..].first_chunk::<W>()
            {
                *sums = *totals;
            }
        }
        for (row, weights) in values.chunks_exact(width).zip(tile) {
            let Some(row) = row[first_feature..].first_chunk::<F>() else { continue };
            for (sums, value) in sums.iter_mut().zip(row) {
                add_scaled_f64(Some(sums), weights, *value);
            }
        }
        for (feature, sums) in sums.iter().enumerate() {
            if let Some(totals) =
                self.totals.padded_mut(first_feature + feature)[first_column..].first_chunk_mut::<W>()
            {
                *totals = *sums;
            }
        }
    }
}

/// Adds `value` times `weights` to `sums`, if present.
#[inline(always)]
fn add_scaled_f64<const W: usize>(sums: Option<&mut [f64; W]>, weights: &[f64; W], value: f32) {
    let (Some(sums), value) = (sums, f64::from(value)) else { return };
    let mut local_sums = *sums;
    for (sum, weight) in local_sums.iter_mut().zip(weights) {
        *sum = value.mul_add(*weight, *sum);
    }
    *sums = local_sums;
}
