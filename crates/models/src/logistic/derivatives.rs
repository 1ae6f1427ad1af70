//! The gradient and Hessian of the logistic loss, summed over rows, for Newton's method.

use crate::kernel::Rows;
use crate::linear::cholesky::row_start;
use dunlin::TableMut;
use dunlin_math::isa::Kernel;

/// The rows of a block that contribute x xᵀ to the Hessian.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// The sampled rows are `offset`, `offset` + `period`, and so on.
    pub(super) period: usize,
    pub(super) offset: usize,
    /// Sampled rows with p (1 − p) below this value are skipped. They still contribute to the diagonal.
    pub(super) min_curvature: f32,
}

impl Sample {
    /// The empty sample.
    pub(super) const NONE: Sample = Sample { period: 1, offset: usize::MAX, min_curvature: 0.0 };
}

/// A kernel that accumulates first and second derivatives over a block and returns the number of sampled
/// rows.
pub(super) struct Derivatives<'a, 'b> {
    pub(super) rows: Rows<'a>,
    /// y σ(−y s) and p (1 − p) of each row.
    pub(super) slopes: &'a [f32],
    pub(super) curvatures: &'a [f32],
    /// For each weight, its index in H plus 1, or 0 if it is not in the working set.
    pub(super) slots: &'a [u16],
    pub(super) sample: Sample,
    pub(super) bias: Option<usize>,
    pub(super) c: f64,
    /// (weights, 2): C Σ −y σ(−y s) x, and C Σ p (1 − p) x².
    pub(super) gradient: TableMut<'b, f64>,
    /// (1, size (size + 1) / 2): C Σ p (1 − p) x xᵀ of the sample, the lower triangle.
    pub(super) hessian: TableMut<'b, f64>,
}

impl Kernel for Derivatives<'_, '_> {
    type Out = usize;

    #[inline(always)]
    fn run(mut self) -> usize {
        let Sample { period, offset, min_curvature } = self.sample;
        let (mut sampled, mut next) = (0, offset);
        // Accumulate locally, because the table tracks every row that is written.
        let mut totals = vec![[0.0f64; 2]; self.gradient.rows()];
        let mut entries: Vec<(u32, f32)> = Vec::new();
        let triangle = self.hessian.row_mut(0);
        for (row, (slope, curvature)) in self.slopes.iter().zip(self.curvatures).enumerate() {
            let is_negligible = *curvature < min_curvature;
            let (slope, curvature) = (-self.c * f64::from(*slope), self.c * f64::from(*curvature));
            let (columns, values) = self.rows.row(row);
            if let Some(bias) = self.bias {
                let sums = &mut totals[bias];
                *sums = [sums[0] + slope, sums[1] + curvature];
            }
            if row == next {
                (sampled, next) = (sampled + 1, next + period);
                if !is_negligible {
                    let mut count = add_and_select(
                        (columns, values),
                        [slope, curvature],
                        &mut totals,
                        self.slots,
                        &mut entries,
                    );
                    if let Some(slot) = self.bias.and_then(|bias| u32::from(self.slots[bias]).checked_sub(1))
                    {
                        entries[count] = (slot, 1.0);
                        count += 1;
                    }
                    add_outer_product(&entries[..count], curvature, triangle);
                    continue;
                }
            }
            for (column, value) in columns.iter().zip(values) {
                let (value, sums) = (f64::from(*value), &mut totals[*column as usize]);
                *sums = [slope.mul_add(value, sums[0]), (curvature * value).mul_add(value, sums[1])];
            }
        }
        for (weight, sums) in totals.iter().enumerate().filter(|(_, sums)| **sums != [0.0; 2]) {
            let [first, second] = self.gradient.array_mut::<2>(weight);
            (*first, *second) = (*first + sums[0], *second + sums[1]);
        }
        sampled
    }
}

/// Adds a row's derivatives to `totals` and writes the (index in H, value) pairs of its working-set entries
/// to the front of `selected`. Returns the number of pairs. `selected` is grown so that it can hold one more.
#[inline(always)]
fn add_and_select(
    (columns, values): (&[u32], &[f32]),
    [slope, curvature]: [f64; 2],
    totals: &mut [[f64; 2]],
    slots: &[u16],
    selected: &mut Vec<(u32, f32)>,
) -> usize {
    if selected.len() <= columns.len() {
        selected.resize(columns.len() + 1, (0, 0.0));
    }
    let mut count = 0;
    for (column, value) in columns.iter().zip(values) {
        let (sums, slot) = (&mut totals[*column as usize], slots[*column as usize]);
        // Write unconditionally, because a branch would be mispredicted half of the time.
        to[count] = (u32::from(slot).wrapping_sub(1), *value);
        count += usize::from(slot > 0);
        let value = f64::from(*value);
        *sums = [slope.mul_add(value, sums[0]), (curvature * value).mul_add(value, sums[1])];
    }
    count
}

/// Adds rate × x xᵀ to the lower triangle. The entries must be sorted by index.
#[inline(always)]
fn add_outer_product(entries: &[(u32, f32)], curvature: f64, triangle: &mut [f64]) {
    for (index, (slot, value)) in entries.iter().enumerate() {
        let (slot, scaled) = (*slot as usize, curvature * f64::from(*value));
        let sums = &mut triangle[row_start(slot)..][..=slot];
        for (other, value) in &entries[..=index] {
            let sum = &mut sums[*other as usize];
            *sum = scaled.mul_add(f64::from(*value), *sum);
        }
    }
}
