//! The passes over the features of a block's rows.

use super::prefetch::Prefetcher;
use dunlin::sharding::LocalRows;
use dunlin_math::isa::Kernel;

/// An operation on one row and `N` consecutive outputs, whose values stay in registers.
trait Tile {
    fn apply<const N: usize>(&mut self, row: usize, first_output: usize, outputs: usize);

    /// Advances `prefetcher` over the matrix that the operation accesses.
    fn prefetch(&self, prefetcher: &mut Prefetcher, row: usize, outputs: usize);

    #[inline(always)]
    fn apply_to_all(&mut self, rows: LocalRows, count: usize, outputs: usize) {
        let mut prefetcher = Prefetcher::new(rows);
        for row in 0..count {
            self.prefetch(&mut prefetcher, row, outputs);
            let mut first = 0;
            while first < outputs {
                first += match outputs - first {
                    16.. => self.advance::<16>(row, first, outputs),
                    8.. => self.advance::<8>(row, first, outputs),
                    4.. => self.advance::<4>(row, first, outputs),
                    3 => self.advance::<3>(row, first, outputs),
                    2 => self.advance::<2>(row, first, outputs),
                    _ => self.advance::<1>(row, first, outputs),
                };
            }
        }
    }

    #[inline(always)]
    fn advance<const N: usize>(&mut self, row: usize, first_output: usize, outputs: usize) -> usize {
        self.apply::<N>(row, first_output, outputs);
        N
    }
}

/// A kernel that computes the derivative x·d of each row's scores along the direction d. The scores accumulate these
/// over all iterations, so they need double precision.
pub(super) struct ScoreDerivatives<'a> {
    pub(super) rows: LocalRows<'a>,
    /// The direction, of shape (features, outputs).
    pub(super) direction: &'a [f32],
    /// The intercepts' entries of the direction.
    pub(super) intercepts: &'a [f64],
    /// The result, of shape (rows, outputs).
    pub(super) derivatives: &'a mut [f64],
}

impl Tile for ScoreDerivatives<'_> {
    #[inline(always)]
    fn prefetch(&self, prefetcher: &mut Prefetcher, row: usize, outputs: usize) {
        prefetcher.advance(row, self.direction, outputs);
    }

    #[inline(always)]
    fn apply<const N: usize>(&mut self, row: usize, first_output: usize, outputs: usize) {
        let ((columns, values), direction) = (self.rows.row(row), self.direction);
        let mut sums: [f64; N] = std::array::from_fn(|k| self.intercepts[first_output + k]);
        for (column, value) in columns.iter().zip(values) {
            let entries = &direction[*column as usize * outputs + first_output..][..N];
            for k in 0..N {
                sums[k] = f64::from(*value).mul_add(f64::from(entries[k]), sums[k]);
            }
        }
        self.derivatives[row * outputs + first_output..][..N].copy_from_slice(&sums);
    }
}

impl Kernel for ScoreDerivatives<'_> {
    type Out = ();

    #[inline(always)]
    fn run(mut self) {
        let [intercept] = *self.intercepts else {
            return self.apply_to_all(
                self.rows,
                self.derivatives.len() / self.intercepts.len(),
                self.intercepts.len(),
            );
        };
        // With one output, four partial sums hide the latency of the additions.
        let ScoreDerivatives { rows, direction, derivatives, .. } = self;
        let mut prefetcher = Prefetcher::new(rows);
        for (row, derivative) in derivatives.iter_mut().enumerate() {
            prefetcher.advance(row, direction, 1);
            let (columns, values) = rows.row(row);
            let ((column_chunks, last_columns), (value_chunks, last_values)) =
                (columns.as_chunks::<4>(), values.as_chunks::<4>());
            let mut sums = [0.0; 4];
            for (&[a, b, c, d], values) in column_chunks.iter().zip(value_chunks) {
                let entries = [
                    direction[a as usize],
                    direction[b as usize],
                    direction[c as usize],
                    direction[d as usize],
                ];
                for k in 0..4 {
                    sums[k] = f64::from(values[k]).mul_add(f64::from(entries[k]), sums[k]);
                }
            }
            // The compiler would otherwise split the vector to suit the final sum.
            let sums = std::hint::black_box(sums);
            let mut tail_sum = intercept;
            for (column, value) in last_columns.iter().zip(last_values) {
                tail_sum = f64::from(*value).mul_add(f64::from(direction[*column as usize]), tail_sum);
            }
            *derivative = (sums[0] + sums[2]) + (sums[1] + sums[3]) + tail_sum;
        }
    }
}

/// A kernel that adds the gradient of the rows' loss to a matrix of shape (features, outputs).
pub(super) struct Gradient<'a> {
    pub(super) rows: LocalRows<'a>,
    pub(super) residuals: &'a [f32],
    pub(super) outputs: usize,
    pub(super) c: f64,
    pub(super) gradient: &'a mut [f64],
}

impl Tile for Gradient<'_> {
    #[inline(always)]
    fn prefetch(&self, prefetcher: &mut Prefetcher, row: usize, outputs: usize) {
        // A hinge loss skips most rows.
        if outputs > 1 || self.residuals[row] != 0.0 {
            prefetcher.advance(row, self.gradient, outputs);
        }
    }

    #[inline(always)]
    fn apply<const N: usize>(&mut self, row: usize, first_output: usize, outputs: usize) {
        let ((columns, values), gradient) = (self.rows.row(row), &mut *self.gradient);
        let residuals = &self.residuals[row * outputs + first_output..][..N];
        if residuals.iter().all(|residual| *residual == 0.0) {
            return;
        }
        let slopes: [f64; N] = std::array::from_fn(|k| -self.c * f64::from(residuals[k]));
        // Reading four entries before the first store shortens the wait of loads for the addresses of earlier stores.
        let batched = if N == 1 { columns.len() / 4 * 4 } else { 0 };
        for (&columns, &values) in columns[..batched].as_chunks::<4>().0.iter().zip(values.as_chunks::<4>().0)
        {
            for k in 0..4 {
                let sum = &mut gradient[columns[k] as usize * outputs + first_output];
                *sum = f64::from(values[k]).mul_add(slopes[0], *sum);
            }
        }
        for (column, value) in columns[batched..].iter().zip(&values[batched..]) {
            let (start, value) = (*column as usize * outputs + first_output, f64::from(*value));
            for (sum, slope) in gradient[start..start + N].iter_mut().zip(&slopes) {
                *sum = value.mul_add(*slope, *sum);
            }
        }
    }
}

impl Kernel for Gradient<'_> {
    type Out = ();

    #[inline(always)]
    fn run(mut self) {
        match self.outputs {
            // A constant width simplifies the indices.
            1 => self.apply_to_all(self.rows, self.residuals.len(), 1),
            outputs => self.apply_to_all(self.rows, self.residuals.len() / outputs, outputs),
        }
    }
}

/// A kernel that adds Σ h x and Σ h x² to a matrix of shape (features, outputs).
pub(super) struct Moments<'a> {
    pub(super) rows: LocalRows<'a>,
    pub(super) curvatures: &'a [f32],
    pub(super) outputs: usize,
    pub(super) c: f64,
    pub(super) moments: &'a mut [[f64; 2]],
}

impl Tile for Moments<'_> {
    #[inline(always)]
    fn prefetch(&self, prefetcher: &mut Prefetcher, row: usize, outputs: usize) {
        prefetcher.advance(row, self.moments, outputs);
    }

    #[inline(always)]
    fn apply<const N: usize>(&mut self, row: usize, first_output: usize, outputs: usize) {
        let ((columns, values), moments) = (self.rows.row(row), &mut *self.moments);
        let curvatures = &self.curvatures[row * outputs + first_output..][..N];
        let curvatures: [f64; N] = std::array::from_fn(|k| self.c * f64::from(curvatures[k]));
        for (column, value) in columns.iter().zip(values) {
            let (start, x) = (*column as usize * outputs + first_output, f64::from(*value));
            for ([sum, sum_of_squares], h) in moments[start..start + N].iter_mut().zip(&curvatures) {
                *sum += h * x;
                *sum_of_squares += h * x * x;
            }
        }
    }
}

impl Kernel for Moments<'_> {
    type Out = ();

    #[inline(always)]
    fn run(mut self) {
        self.apply_to_all(self.rows, self.curvatures.len() / self.outputs, self.outputs);
    }
}
