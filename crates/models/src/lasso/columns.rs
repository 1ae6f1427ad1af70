//! Stores the centered and scaled features of a data block in column-major order. Sparse columns are centered
//! implicitly, so their zeros are not stored.

use super::kernel::{Matrix, SIMD_WIDTH, Vector, add, pairwise_dots, pairwise_dots_f64, products};
use super::problem::Scale;
use dunlin::data::{Block, Contents};
use dunlin_math::isa::{Isa, Kernel, run_at};

/// The columns x̃ = (x − center) · factor over the rows of one block.
#[derive(Clone, Debug)]
pub(super) struct Columns {
    rows: usize,
    pub(super) isa: Isa,
    layout: Layout,
    /// Each row's root weight (the square root of its normalized sample weight), by which it is multiplied
    /// after centering and scaling. Empty if the rows are unweighted.
    pub(super) root_weights: Vec<f64>,
}

#[derive(Clone, Debug)]
enum Layout {
    /// The loaded columns, each padded with zeros to `stride` values.
    Dense {
        stride: usize,
        values: Vec<f32>,
        /// The position of each data column among the loaded ones, or [`NOT_LOADED`].
        positions: Vec<u32>,
    },
    /// Compressed columns whose values are scaled but not centered.
    Sparse {
        offsets: Vec<usize>,
        row_indices: Vec<u32>,
        values: Vec<f32>,
        /// The product of each column's center and scale factor, which must be subtracted from every row.
        shifts: Vec<f64>,
        /// The sum of each column's stored values, each multiplied by its root weight.
        sums: Vec<f64>,
    },
}

/// The position of a column that has not been loaded.
const NOT_LOADED: u32 = u32::MAX;

/// A vector with one value per row, prepared for dot products with columns.
#[derive(Clone, Debug, Default)]
pub(super) struct Residual {
    /// The values in double precision.
    pub(super) values: Vec<f64>,
    /// The values in single precision, padded with zeros to a multiple of [`SIMD_WIDTH`].
    values_f32: Vec<f32>,
    sum: f64,
}

impl Residual {
    pub(super) fn new(values: Vec<f64>) -> Residual {
        let mut values_f32: Vec<f32> = values.iter().map(|value| *value as f32).collect();
        values_f32.resize(values.len().next_multiple_of(SIMD_WIDTH), 0.0);
        let sum = values.iter().sum();
        Residual { values, values_f32, sum }
    }
}

/// One column x̃ over the rows of a block.
#[derive(Clone, Copy, Debug)]
pub(super) enum Column<'a> {
    /// A value for every row.
    Dense(&'a [f32]),
    /// A value for only some rows. `shift` must be subtracted from every row, including the others, and `sum`
    /// is the sum of the stored values.
    Sparse { row_indices: &'a [u32], values: &'a [f32], shift: f64, sum: f64 },
}

impl Column<'_> {
    /// Returns the offset to subtract from every row.
    pub(super) fn shift(&self) -> f64 {
        match self {
            Column::Dense(_) => 0.0,
            Column::Sparse { shift, .. } => *shift,
        }
    }

    /// Returns Σ x̃ over `rows` rows.
    pub(super) fn centered_sum(&self, rows: usize) -> f64 {
        match self {
            Column::Dense(values) => values.iter().map(|value| f64::from(*value)).sum(),
            Column::Sparse { shift, sum, .. } => sum - shift * rows as f64,
        }
    }
}

impl Columns {
    /// Returns the column with this index.
    pub(super) fn column(&self, column: u32) -> Column<'_> {
        let column = column as usize;
        match &self.layout {
            Layout::Dense { stride, values, positions } => {
                Column::Dense(&values[positions[column] as usize * stride..][..self.rows])
            }
            Layout::Sparse { offsets, row_indices, values, shifts, sums } => {
                let range = offsets[column]..offsets[column + 1];
                let (row_indices, values) = (&row_indices[range.clone()], &values[range]);
                Column::Sparse { row_indices, values, shift: shifts[column], sum: sums[column] }
            }
        }
    }

    /// Builds all columns of a block from their `scales` and the root weights. Returns `None` if the block
    /// has no feature rows.
    pub(super) fn new(block: &Block, scales: &[Scale], root_weights: Vec<f64>, isa: Isa) -> Option<Columns> {
        let mut layout = match &block.contents {
            Contents::Dense(rows) => dense_layout(&rows.values, block.rows(), scales, isa),
            Contents::Sparse(rows) => sparse_layout(&rows.offsets, &rows.columns, &rows.values, scales),
            _ => return None,
        };
        if !root_weights.is_empty() {
            layout.apply_root_weights(&root_weights);
        }
        Some(Columns { rows: block.rows(), isa, layout, root_weights })
    }

    /// Works like [`Columns::new`], but defers dense columns until [`Columns::load`] loads them. Transposing
    /// all columns would copy the whole dataset, and a working set needs only a few.
    pub(super) fn lazy(block: &Block, scales: &[Scale], root_weights: Vec<f64>, isa: Isa) -> Option<Columns> {
        if !matches!(block.contents, Contents::Dense(_)) {
            return Columns::new(block, scales, root_weights, isa);
        }
        let (stride, positions) = (block.rows().next_multiple_of(SIMD_WIDTH), vec![NOT_LOADED; scales.len()]);
        let layout = Layout::Dense { stride, values: Vec::new(), positions };
        Some(Columns { rows: block.rows(), isa, layout, root_weights })
    }

    /// Returns whether all columns are loaded.
    pub(super) fn is_fully_loaded(&self) -> bool {
        match &self.layout {
            Layout::Dense { stride, values, positions } => values.len() == stride * positions.len(),
            Layout::Sparse { .. } => true,
        }
    }

    /// Loads the columns `indices` that are not loaded yet. `block` must be the block that `self` was built
    /// from.
    pub(super) fn load(&mut self, block: &Block, scales: &[Scale], indices: &[u32]) {
        let (Layout::Dense { stride, values, positions }, Contents::Dense(rows)) =
            (&mut self.layout, &block.contents)
        else {
            return;
        };
        let (stride, start) = (*stride, values.len());
        let new_columns: Vec<u32> =
            indices.iter().copied().filter(|column| positions[*column as usize] == NOT_LOADED).collect();
        if new_columns.is_empty() {
            return;
        }
        let first_position = (start / stride) as u32;
        new_columns
            .iter()
            .zip(first_position..)
            .for_each(|(column, position)| positions[*column as usize] = position);
        values.resize(start + new_columns.len() * stride, 0.0);
        // Process `SIMD_WIDTH` rows at a time, so that they stay in cache while all columns are copied.
        for (first_row, rows) in (0..).step_by(SIMD_WIDTH).zip(rows.values.chunks(SIMD_WIDTH * scales.len()))
        {
            for (column, values) in new_columns.iter().zip(values[start..].chunks_exact_mut(stride)) {
                let Scale { centre: center, factor } = scales[*column as usize];
                for (row, row_values) in (first_row..).zip(rows.chunks_exact(scales.len())) {
                    let value = (f64::from(row_values[*column as usize]) - center) * factor;
                    values[row] = (value * self.root_weights.get(row).unwrap_or(&1.0)) as f32;
                }
            }
        }
    }

    /// Returns the sum of the squared root weights.
    pub(super) fn total_weight(&self) -> f64 {
        match self.root_weights.is_empty() {
            true => self.rows as f64,
            false => self.root_weights.iter().map(|root_weight| root_weight * root_weight).sum(),
        }
    }

    /// Returns the dot product of `vector` with the root weights.
    pub(super) fn weighted_sum(&self, vector: &[f64]) -> f64 {
        match self.root_weights.is_empty() {
            true => vector.iter().sum(),
            false => {
                vector.iter().zip(&self.root_weights).map(|(value, root_weight)| value * root_weight).sum()
            }
        }
    }

    /// Sets `out[k]` to the dot product of column `indices[k]` with `vector`.
    pub(super) fn products(&self, indices: &[u32], vector: &Residual, out: &mut [f64]) {
        match &self.layout {
            Layout::Dense { stride, values, positions } => {
                let indices = storage_positions(indices, positions);
                products(self.isa, Matrix { values, stride: *stride }, &indices, &vector.values_f32, out);
            }
            Layout::Sparse { offsets, row_indices, values, shifts, .. } => {
                let total =
                    if self.root_weights.is_empty() { vector.sum } else { self.weighted_sum(&vector.values) };
                for (column, out) in indices.iter().map(|column| *column as usize).zip(out) {
                    let range = offsets[column]..offsets[column + 1];
                    let entries = row_indices[range.clone()].iter().zip(&values[range]);
                    let sum: f64 =
                        entries.map(|(row, value)| f64::from(*value) * vector.values[*row as usize]).sum();
                    *out = sum - shifts[column] * total;
                }
            }
        }
    }

    /// Returns `target` − Σ w x̃ over the given (column, coefficient) pairs.
    pub(super) fn residual(&self, target: &[f64], weights: impl Iterator<Item = (u32, f64)>) -> Residual {
        let mut residual = target.to_vec();
        let mut shift = 0.0;
        for (column, weight) in weights.filter(|(_, weight)| *weight != 0.0) {
            let column = column as usize;
            match &self.layout {
                Layout::Dense { stride, values, positions } => {
                    let start = positions[column] as usize * stride;
                    add(self.isa, &mut residual, -weight, &values[start..][..self.rows]);
                }
                Layout::Sparse { offsets, row_indices, values, shifts, .. } => {
                    let range = offsets[column]..offsets[column + 1];
                    for (row, value) in row_indices[range.clone()].iter().zip(&values[range]) {
                        residual[*row as usize] -= weight * f64::from(*value);
                    }
                    shift += weight * shifts[column];
                }
            }
        }
        if shift != 0.0 && self.root_weights.is_empty() {
            residual.iter_mut().for_each(|residual| *residual += shift);
        } else if shift != 0.0 {
            residual
                .iter_mut()
                .zip(&self.root_weights)
                .for_each(|(residual, root_weight)| *residual += root_weight * shift);
        }
        Residual::new(residual)
    }

    /// Calls `out(i, j, x̃_iᵀ x̃_j)` for all positions i ≤ j in `indices` with j ≥ `first_new`. With
    /// `is_double_precision`, sums are in double precision.
    pub(super) fn pairwise_dots(
        &self,
        indices: &[u32],
        first_new: usize,
        is_double_precision: bool,
        mut out: impl FnMut(usize, usize, f64),
    ) {
        match &self.layout {
            Layout::Dense { stride, values, positions } => {
                let (matrix, indices) =
                    (Matrix { values, stride: *stride }, storage_positions(indices, positions));
                match is_double_precision {
                    true => pairwise_dots_f64(self.isa, matrix, &indices, first_new, out),
                    false => pairwise_dots(self.isa, matrix, &indices, first_new, out),
                }
            }
            Layout::Sparse { offsets, row_indices, values, shifts, sums } => {
                let entries = |column: u32| {
                    let range = offsets[column as usize]..offsets[column as usize + 1];
                    row_indices[range.clone()].iter().zip(&values[range])
                };
                let mut dense_right = vec![0.0f64; self.rows];
                let total_weight = self.total_weight();
                for (j, right) in indices.iter().enumerate().skip(first_new) {
                    entries(*right).for_each(|(row, value)| dense_right[*row as usize] = f64::from(*value));
                    for (i, left) in indices[..=j].iter().enumerate() {
                        let uncentered: f64 = entries(*left)
                            .map(|(row, value)| f64::from(*value) * dense_right[*row as usize])
                            .sum();
                        let (left, right) = (*left as usize, *right as usize);
                        let (a, b) = (shifts[left], shifts[right]);
                        out(i, j, uncentered - a * sums[right] - b * sums[left] + total_weight * a * b);
                    }
                    entries(*right).for_each(|(row, _)| dense_right[*row as usize] = 0.0);
                }
            }
        }
    }
}

impl Layout {
    /// Multiplies every row by its root weight.
    fn apply_root_weights(&mut self, root_weights: &[f64]) {
        let multiply = |value: &mut f32, root_weight: f64| *value = (f64::from(*value) * root_weight) as f32;
        match self {
            Layout::Dense { stride, values, .. } => {
                for column in values.chunks_exact_mut((*stride).max(1)) {
                    column
                        .iter_mut()
                        .zip(root_weights)
                        .for_each(|(value, root_weight)| multiply(value, *root_weight));
                }
            }
            Layout::Sparse { offsets, row_indices, values, sums, .. } => {
                values
                    .iter_mut()
                    .zip(&*row_indices)
                    .for_each(|(value, row)| multiply(value, root_weights[*row as usize]));
                for (sum, range) in sums.iter_mut().zip(offsets.windows(2)) {
                    let stored = row_indices[range[0]..range[1]].iter().zip(&values[range[0]..range[1]]);
                    *sum = stored.map(|(row, value)| root_weights[*row as usize] * f64::from(*value)).sum();
                }
            }
        }
    }
}

/// Returns the storage positions of the columns `indices`.
fn storage_positions(indices: &[u32], positions: &[u32]) -> Vec<u32> {
    indices.iter().map(|column| positions[*column as usize]).collect()
}

fn dense_layout(rows: &[f32], row_count: usize, scales: &[Scale], isa: Isa) -> Layout {
    let (width, stride) = (scales.len(), row_count.next_multiple_of(SIMD_WIDTH));
    let mut values = vec![0.0f32; width * stride];
    run_at(isa, Transpose { rows, row_count, scales, stride, values: &mut values });
    Layout::Dense { stride, values, positions: (0..width as u32).collect() }
}

/// The number of columns that are transposed together: enough for rows to be prefetched, and few enough for
/// the written pages to stay in the TLB.
const PANEL_COLUMNS: usize = 16 * SIMD_WIDTH;

/// A kernel that centers, scales and transposes dense rows.
struct Transpose<'a> {
    rows: &'a [f32],
    row_count: usize,
    scales: &'a [Scale],
    stride: usize,
    values: &'a mut [f32],
}

impl Kernel for Transpose<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let Transpose { rows, row_count, scales, stride, values } = self;
        for panel_start in (0..scales.len()).step_by(PANEL_COLUMNS) {
            for first_row in (0..row_count).step_by(SIMD_WIDTH) {
                for column in (panel_start..scales.len().min(panel_start + PANEL_COLUMNS)).step_by(SIMD_WIDTH)
                {
                    let rows = rows[first_row * scales.len()..].chunks_exact(scales.len());
                    let scales = &scales[column..scales.len().min(column + SIMD_WIDTH)];
                    let tile =
                        scaled_tile(rows.take(row_count - first_row).map(|row| &row[column..]), scales);
                    for (values, lane) in
                        values[column * stride..].chunks_exact_mut(stride).zip(0..scales.len())
                    {
                        let values = &mut values[first_row..first_row + SIMD_WIDTH];
                        values.iter_mut().zip(&tile).for_each(|(value, row)| *value = row[lane]);
                    }
                }
            }
        }
    }
}

/// Returns a tile of the leading values of `rows`, centered and scaled. Missing rows are zero.
#[inline(always)]
fn scaled_tile<'a>(rows: impl Iterator<Item = &'a [f32]>, scales: &[Scale]) -> [Vector; SIMD_WIDTH] {
    let (mut centers, mut factors) = ([0.0f64; SIMD_WIDTH], [0.0f64; SIMD_WIDTH]);
    for (lane, scale) in scales.iter().enumerate() {
        (centers[lane], factors[lane]) = (scale.centre, scale.factor);
    }
    let mut tile = [[0.0f32; SIMD_WIDTH]; SIMD_WIDTH];
    for (row, out) in rows.zip(&mut tile) {
        let values = row.first_chunk().copied().unwrap_or_else(|| {
            let mut values = [0.0f32; SIMD_WIDTH];
            values.iter_mut().zip(row).for_each(|(padded, value)| *padded = *value);
            values
        });
        for lane in 0..SIMD_WIDTH {
            out[lane] = ((f64::from(values[lane]) - centers[lane]) * factors[lane]) as f32;
        }
    }
    tile
}

fn sparse_layout(row_offsets: &[u32], columns: &[u32], row_values: &[f32], scales: &[Scale]) -> Layout {
    let mut offsets = vec![0usize; scales.len() + 1];
    columns.iter().for_each(|column| offsets[*column as usize + 1] += 1);
    (0..scales.len()).for_each(|column| offsets[column + 1] += offsets[column]);
    let mut next_position = offsets.clone();
    let (mut row_indices, mut values) = (vec![0u32; columns.len()], vec![0.0f32; columns.len()]);
    for row in 0..row_offsets.len().saturating_sub(1) {
        let range = row_offsets[row] as usize..row_offsets[row + 1] as usize;
        for (column, value) in columns[range.clone()].iter().zip(&row_values[range]) {
            let column = *column as usize;
            row_indices[next_position[column]] = row as u32;
            values[next_position[column]] = (f64::from(*value) * scales[column].factor) as f32;
            next_position[column] += 1;
        }
    }
    let sum = |range: &[usize]| values[range[0]..range[1]].iter().map(|value| f64::from(*value)).sum();
    let sums = offsets.windows(2).map(sum).collect();
    let shifts = scales.iter().map(|scale| scale.centre * scale.factor).collect();
    Layout::Sparse { offsets, row_indices, values, shifts, sums }
}
