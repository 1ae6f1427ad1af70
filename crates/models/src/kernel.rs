//! The inner loop of the linear models: products of feature rows and weight rows, specialized for common
//! widths so that the sums stay in registers.

use dunlin::data::{Block, Contents};
use dunlin::{Table, TableMut};
use dunlin_math::isa::{Isa, Kernel, run_at, try_run_at, try_run_wide};

/// A view of a block's rows as (columns, values). Zeros of dense rows are skipped, so dense and sparse input
/// give bitwise identical results.
#[derive(Debug)]
pub(crate) struct Rows<'a> {
    block: &'a Block,
    weights: &'a [f32],
    /// The columns of a dense row without zeros.
    all_columns: Vec<u32>,
    /// Buffers for the nonzeros of a dense row.
    columns: Vec<u32>,
    values: Vec<f32>,
}

impl<'a> Rows<'a> {
    /// Returns the rows and classes of `block`, or `None` if it has no labeled rows.
    pub(crate) fn new(block: &'a Block) -> Option<(Rows<'a>, &'a [u32])> {
        let (classes, width) = match &block.contents {
            Contents::Sparse(rows) => (&rows.classes, 0),
            Contents::Dense(rows) => (&rows.classes, rows.width),
            _ => return None,
        };
        let (all_columns, columns, values) = ((0..width as u32).collect(), vec![0; width], vec![0.0; width]);
        Some((Rows { block, weights: block.weights(), all_columns, columns, values }, classes))
    }

    /// Returns the sample weight of `row`, or 1 if the data is unweighted.
    #[inline(always)]
    pub(crate) fn weight(&self, row: usize) -> f32 {
        self.weights.get(row).copied().unwrap_or(1.0)
    }

    /// Returns the columns and values of the zero-based `row`.
    #[inline(always)]
    pub(crate) fn row(&mut self, row: usize) -> (&[u32], &[f32]) {
        match &self.block.contents {
            Contents::Sparse(rows) => {
                let range = rows.offsets[row] as usize..rows.offsets[row + 1] as usize;
                (&rows.columns[range.clone()], &rows.values[range])
            }
            Contents::Dense(rows) => {
                if let Some(values) = self.full_row(row) {
                    return (&self.all_columns, values);
                }
                let (columns, nonzeros, mut count) = (&mut self.columns[..], &mut self.values[..], 0);
                // Zeros are unpredictable, so they are overwritten instead of skipped with a branch.
                for (value, column) in rows.values[row * rows.width..][..rows.width].iter().zip(0..) {
                    (columns[count], nonzeros[count]) = (column, *value);
                    count += usize::from(*value != 0.0);
                }
                (&columns[..count], &nonzeros[..count])
            }
            _ => (&[], &[]),
        }
    }

    /// Returns the values of `row` if it is dense and has no zeros.
    #[inline(always)]
    pub(crate) fn full_row(&self, row: usize) -> Option<&'a [f32]> {
        let Contents::Dense(rows) = &self.block.contents else { return None };
        let values = &rows.values[row * rows.width..][..rows.width];
        let has_no_zeros = |values: &[f32]| values.iter().fold(true, |all, value| all & (*value != 0.0));
        let (chunks, rest) = values.as_chunks::<16>();
        (chunks.iter().all(|chunk| has_no_zeros(chunk)) && has_no_zeros(rest)).then_some(values)
    }

    /// Returns whether at least a quarter of the (rows, `width`) matrix is stored, so that dense processing
    /// is faster.
    pub(crate) fn is_mostly_dense(&self, width: usize) -> bool {
        match &self.block.contents {
            Contents::Sparse(rows) => 4 * rows.columns.len() >= rows.classes.len() * width,
            _ => true,
        }
    }

    /// Returns whether the block is dense, and at least half of the values in its first `count` rows are nonzero.
    pub(crate) fn starts_mostly_nonzero(&self, count: usize) -> bool {
        let Contents::Dense(rows) = &self.block.contents else { return false };
        let values = &rows.values[..rows.values.len().min(count * rows.width)];
        2 * values.iter().filter(|value| **value != 0.0).count() >= values.len()
    }

    /// Prefetches a later row for a loop over dense rows that has reached `row`. The hardware prefetcher falls behind if
    /// the loop reads in bursts.
    #[inline(always)]
    pub(crate) fn prefetch_dense_after(&self, row: usize) {
        const DISTANCE: usize = 8;
        if let Contents::Dense(rows) = &self.block.contents {
            let start = (row + DISTANCE) * rows.width;
            dunlin::table::prefetch_slice(rows.values.get(start..start + rows.width).unwrap_or_default());
        }
    }

    /// Scatters `row` into the dense buffer `out`, which must be zeroed.
    #[inline(always)]
    pub(crate) fn scatter(&self, row: usize, out: &mut [f64]) {
        match &self.block.contents {
            Contents::Sparse(rows) => {
                let range = rows.offsets[row] as usize..rows.offsets[row + 1] as usize;
                for (column, value) in rows.columns[range.clone()].iter().zip(&rows.values[range]) {
                    out[*column as usize] = f64::from(*value);
                }
            }
            Contents::Dense(rows) => {
                let values = &rows.values[row * rows.width..][..rows.width];
                out.iter_mut().zip(values).for_each(|(out, value)| *out = f64::from(*value));
            }
            _ => {}
        }
    }

    /// Returns the column indices of a sparse row. The result is empty for dense blocks and past the last
    /// row.
    #[inline(always)]
    pub(crate) fn stored_columns(&self, row: usize) -> &'a [u32] {
        match &self.block.contents {
            Contents::Sparse(rows) => match rows.offsets.get(row..row + 2) {
                Some([start, end]) => &rows.columns[*start as usize..*end as usize],
                _ => &[],
            },
            _ => &[],
        }
    }

    /// Prefetches the offset of `row`.
    #[inline(always)]
    pub(crate) fn prefetch_offset(&self, row: usize) {
        if let Contents::Sparse(rows) = &self.block.contents {
            dunlin::table::prefetch(&rows.offsets[row..]);
        }
    }

    /// Prefetches the columns and values of `row`.
    #[inline(always)]
    pub(crate) fn prefetch(&self, row: usize) {
        if let Contents::Sparse(rows) = &self.block.contents {
            let range = rows.offsets[row] as usize..rows.offsets[row + 1] as usize;
            dunlin::table::prefetch_slice(&rows.columns[range.clone()]);
            dunlin::table::prefetch_slice(&rows.values[range]);
        }
    }
}

/// Read access to the rows of a weight table, whether it is borrowed mutably or not.
pub(crate) trait Weights {
    /// Returns `row` with its padding.
    fn padded(&self, row: usize) -> &[f32];
}
impl Weights for Table<'_, f32> {
    #[inline(always)]
    fn padded(&self, row: usize) -> &[f32] {
        Table::padded(self, row)
    }
}
impl Weights for TableMut<'_, f32> {
    #[inline(always)]
    fn padded(&self, row: usize) -> &[f32] {
        TableMut::padded(self, row)
    }
}

/// The width of a padded weight row, known at compile time or at run time.
pub(crate) trait Width: Copy {
    /// A buffer of this width.
    type Row: AsMut<[f32]>;
    /// Returns the number of elements.
    fn get(self) -> usize;
    /// Returns a row of zeros.
    fn zeros(self) -> Self::Row;
    /// Sets `scores` to the sum of `values[e] * weights[columns[e]]` over all entries `e`.
    fn dot(self, weights: &impl Weights, columns: &[u32], values: &[f32], scores: &mut [f32]);
    /// Adds `values[e] * step` to `weights[columns[e]]` for each entry `e`.
    fn add(self, weights: &mut TableMut<f32>, columns: &[u32], values: &[f32], step: &[f32]);
}

/// A compile-time width, for which the sums stay in registers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FixedWidth<const W: usize>;

/// The largest width with a specialized loop.
const MAX_FIXED_WIDTH: usize = 32;

/// A run-time width, for which the sums stay in memory. With `SPLIT_EVEN_ODD`, even and odd entries are
/// summed separately, as in [`FixedWidth`]; this requires a width of at most [`MAX_FIXED_WIDTH`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct DynamicWidth<const SPLIT_EVEN_ODD: bool>(pub(crate) usize);

impl<const W: usize> Width for FixedWidth<W> {
    type Row = [f32; W];

    #[inline(always)]
    fn zeros(self) -> [f32; W] {
        [0.0; W]
    }

    #[inline(always)]
    fn get(self) -> usize {
        W
    }

    #[inline(always)]
    fn dot(self, weights: &impl Weights, columns: &[u32], values: &[f32], scores: &mut [f32]) {
        let (mut even, mut odd) = ([0.0f32; W], [0.0f32; W]);
        let (column_pairs, last_column) = columns.as_chunks::<2>();
        let (value_pairs, last_value) = values.as_chunks::<2>();
        for (column, value) in column_pairs.iter().zip(value_pairs) {
            accumulate(&mut even, weights.padded(column[0] as usize), value[0]);
            accumulate(&mut odd, weights.padded(column[1] as usize), value[1]);
        }
        for (column, value) in last_column.iter().zip(last_value) {
            accumulate(&mut even, weights.padded(*column as usize), *value);
        }
        for (score, (even, odd)) in scores.iter_mut().zip(even.iter().zip(&odd)) {
            *score = even + odd;
        }
    }

    #[inline(always)]
    fn add(self, weights: &mut TableMut<f32>, columns: &[u32], values: &[f32], step: &[f32]) {
        let Some(step) = step.first_chunk::<W>() else { return };
        let step = *step;
        for (column, value) in columns.iter().zip(values) {
            // Local copies prove to the compiler that nothing aliases, which allows vectorization.
            let value = *value;
            let row = weights.array_mut::<W>(*column as usize);
            let mut sums = *row;
            for (sum, step) in sums.iter_mut().zip(&step) {
                *sum = value.mul_add(*step, *sum);
            }
            *row = sums;
        }
    }
}

#[inline(always)]
fn accumulate<const W: usize>(sums: &mut [f32; W], row: &[f32], value: f32) {
    let Some(row) = row.first_chunk::<W>() else { return };
    for (sum, weight) in sums.iter_mut().zip(row) {
        *sum = value.mul_add(*weight, *sum);
    }
}

impl<const SPLIT_EVEN_ODD: bool> Width for DynamicWidth<SPLIT_EVEN_ODD> {
    type Row = Vec<f32>;

    #[inline(always)]
    fn zeros(self) -> Vec<f32> {
        vec![0.0; self.0]
    }

    #[inline(always)]
    fn get(self) -> usize {
        self.0
    }

    #[inline(always)]
    fn dot(self, weights: &impl Weights, columns: &[u32], values: &[f32], scores: &mut [f32]) {
        let mut odd = [0.0f32; MAX_FIXED_WIDTH];
        scores.fill(0.0);
        for (entry, (column, value)) in columns.iter().zip(values).enumerate() {
            let sums = if SPLIT_EVEN_ODD && entry % 2 == 1 { &mut odd[..] } else { &mut *scores };
            for (sum, weight) in sums.iter_mut().zip(weights.padded(*column as usize)) {
                *sum = value.mul_add(*weight, *sum);
            }
        }
        if SPLIT_EVEN_ODD {
            scores.iter_mut().zip(&odd).for_each(|(score, odd)| *score += odd);
        }
    }

    #[inline(always)]
    fn add(self, weights: &mut TableMut<f32>, columns: &[u32], values: &[f32], step: &[f32]) {
        for (column, value) in columns.iter().zip(values) {
            let value = *value;
            for (weight, step) in weights.padded_mut(*column as usize).iter_mut().zip(step) {
                *weight = value.mul_add(*step, *weight);
            }
        }
    }
}

/// A callback that receives a row index and the row's output.
pub(crate) type RowCallback<'a> = &'a mut dyn FnMut(usize, &[f32]);

/// A computation that can be specialized for a compile-time width.
pub(crate) trait WidthKernel {
    /// The result type.
    type Out;
    /// Runs the computation for rows of `width`. Implementations must be `#[inline(always)]`.
    fn run(self, width: impl Width) -> Self::Out;
}

struct WithWidth<N, W>(N, W);
impl<N: Width, W: WidthKernel> Kernel for WithWidth<N, W> {
    type Out = W::Out;
    #[inline(always)]
    fn run(self) -> W::Out {
        self.1.run(self.0)
    }
}

/// Runs `kernel` with the instruction set `isa` for rows of `stride` elements.
pub(crate) fn dispatch_width<W: WidthKernel>(isa: Isa, stride: usize, kernel: W) -> W::Out {
    let specialized = match stride {
        1 => run_up_to_avx2::<1, W>(isa, kernel),
        2 => run_up_to_avx2::<2, W>(isa, kernel),
        4 => run_up_to_avx2::<4, W>(isa, kernel),
        8 => run_up_to_avx2::<8, W>(isa, kernel),
        16 => run_up_to_avx512::<16, W>(isa, kernel),
        24 => run_up_to_avx512::<24, W>(isa, kernel),
        MAX_FIXED_WIDTH => run_up_to_avx512::<MAX_FIXED_WIDTH, W>(isa, kernel),
        other => return run_at(isa, WithWidth(DynamicWidth::<false>(other), kernel)),
    };
    // CPUs without SIMD are rare, so one generic loop serves all their widths.
    specialized.unwrap_or_else(|kernel| kernel.run(DynamicWidth::<true>(stride)))
}

fn run_up_to_avx2<const N: usize, W: WidthKernel>(isa: Isa, kernel: W) -> Result<W::Out, W> {
    try_run_at(isa, WithWidth(FixedWidth::<N>, kernel)).map_err(|WithWidth(_, kernel)| kernel)
}

fn run_up_to_avx512<const N: usize, W: WidthKernel>(isa: Isa, kernel: W) -> Result<W::Out, W> {
    try_run_wide(isa, WithWidth(FixedWidth::<N>, kernel)).map_err(|WithWidth(_, kernel)| kernel)
}
