//! Solves the subproblem of the working-set solver, which is the lasso restricted to a few columns, from the
//! Gram matrix of those columns alone.
//!
//! Coordinate descent skips a coefficient that stays zero in a few instructions, and updates one in a single
//! pass over a matrix row. Between sweeps, a Newton step solves for all nonzero coefficients at once, with an
//! exact line search that clamps coefficients at zero. The matrix is in single precision. The caller supplies
//! exact initial correlations, so errors are relative to the size of the update.
//!
//! Single precision is insufficient for small λ. With nearly as many nonzero coefficients as rows, the matrix
//! has eigenvalues below its rounding error, and steps along those directions stop converging. The caller
//! then switches to double precision ([`WorkingSet::use_double_precision`]) and supplies all entries again.

use super::cholesky::{Cholesky, DoubleCholesky};
use super::kernel::{SIMD_WIDTH, axpy};
use crate::penalty::Penalty;
use dunlin_math::isa::{Isa, Kernel, run_at};
use serde::{Deserialize, Serialize};

/// The Gram matrix of the scaled columns, with entries x̃_iᵀ x̃_j / n, in row-major order with padded rows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Gram {
    Single(Vec<f32>),
    Double(Vec<f64>),
}

impl Default for Gram {
    fn default() -> Gram {
        Gram::Single(Vec::new())
    }
}

/// Evaluates `$body` with `$values` bound to the entries of the matrix, in either precision.
macro_rules! with_entries {
    ($gram:expr, $values:ident => $body:expr) => {
        match $gram {
            Gram::Single($values) => $body,
            Gram::Double($values) => $body,
        }
    };
}

/// Copies a matrix of `old_size` columns from row stride `old_stride` to row stride `new_stride`, reserving
/// capacity for `size` rows.
fn with_stride<T: Real>(
    gram: &[T],
    old_size: usize,
    old_stride: usize,
    new_stride: usize,
    size: usize,
) -> Vec<T> {
    let mut copy = Vec::with_capacity(new_stride * size);
    for row in 0..old_size {
        copy.extend_from_slice(&gram[row * old_stride..][..old_size]);
        copy.resize((row + 1) * new_stride, T::from_f64(0.0));
    }
    copy
}

/// Compacts the matrix in place to the rows and columns in `retained`.
fn compact<T: Real>(gram: &mut Vec<T>, stride: usize, retained: &[usize]) {
    for (new_row, old_row) in retained.iter().enumerate() {
        for (position, column) in retained.iter().enumerate() {
            gram[new_row * stride + position] = gram[old_row * stride + column];
        }
        gram[new_row * stride + retained.len()..(new_row + 1) * stride].fill(T::from_f64(0.0));
    }
    gram.truncate(retained.len() * stride);
}

/// A working set with its Gram matrix.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct WorkingSet {
    /// The column indices, in order of insertion.
    pub(super) columns: Vec<u32>,
    /// Their coefficients, for scaled columns.
    pub(super) weights: Vec<f64>,
    gram: Gram,
    stride: usize,
    /// The number of leading columns whose Gram matrix entries have been computed.
    pub(super) gram_size: usize,
}

impl WorkingSet {
    pub(super) fn len(&self) -> usize {
        self.columns.len()
    }

    /// Returns the number of nonzero coefficients.
    pub(super) fn nonzeros(&self) -> usize {
        self.weights.iter().filter(|weight| **weight != 0.0).count()
    }

    /// Iterates over the columns and their coefficients.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, f64)> {
        self.columns.iter().copied().zip(self.weights.iter().copied())
    }

    /// Returns Σ w² and Σ penalty(w).
    pub(super) fn norms(&self, penalty: Penalty) -> (f64, f64) {
        self.weights.iter().fold((0.0, 0.0), |(norm_squared, total_penalty), w| {
            (norm_squared + w * w, total_penalty + penalty.value(*w))
        })
    }

    /// Adds columns with a zero coefficient. Their matrix entries are zero until [`WorkingSet::set_gram`]
    /// fills them in.
    pub(super) fn extend(&mut self, columns: &[u32]) {
        let old_size = self.len();
        self.columns.extend_from_slice(columns);
        let size = self.len();
        self.weights.resize(size, 0.0);
        if size > self.stride {
            let (old_stride, new_stride) =
                (self.stride, size.max(2 * self.stride).next_multiple_of(SIMD_WIDTH));
            self.stride = new_stride;
            with_entries!(&mut self.gram, gram => *gram = with_stride(gram, old_size, old_stride, new_stride, size));
        }
        let stride = self.stride;
        with_entries!(&mut self.gram, gram => gram.resize(size * stride, Real::from_f64(0.0)));
    }

    /// Returns whether the matrix is in double precision.
    pub(super) fn is_double_precision(&self) -> bool {
        matches!(self.gram, Gram::Double(_))
    }

    /// Switches the matrix to double precision. The caller must set all entries again.
    pub(super) fn use_double_precision(&mut self) {
        self.gram_size = 0;
        self.gram = Gram::Double(vec![0.0; self.len() * self.stride]);
    }

    /// Sets the two symmetric Gram matrix entries for the columns at positions `i` and `j` of the working
    /// set.
    #[inline(always)]
    pub(super) fn set_gram(&mut self, i: usize, j: usize, value: f64) {
        let (above, below) = (i * self.stride + j, j * self.stride + i);
        with_entries!(&mut self.gram, gram => (gram[above], gram[below]) = (Real::from_f64(value), Real::from_f64(value)));
    }

    /// Drops the columns with a zero coefficient.
    pub(super) fn drop_zero_columns(&mut self) {
        let retained: Vec<usize> = (0..self.len()).filter(|index| self.weights[*index] != 0.0).collect();
        with_entries!(&mut self.gram, gram => compact(gram, self.stride, &retained));
        self.gram_size = retained.iter().filter(|index| **index < self.gram_size).count();
        self.columns = retained.iter().map(|index| self.columns[*index]).collect();
        self.weights = retained.iter().map(|index| self.weights[*index]).collect();
    }

    /// Optimizes the coefficients until no violation exceeds `tolerance`, in units of correlation, or for
    /// `max_iterations` iterations of sweeps and a Newton step.
    ///
    /// `correlations` holds x̃ᵀ r / n for the working set and is kept up to date. Returns the approximate
    /// number of multiply-adds.
    pub(super) fn solve(
        &mut self,
        isa: Isa,
        penalty: Penalty,
        correlations: &mut [f64],
        (tolerance, max_iterations): (f64, usize),
    ) -> f64 {
        let (stride, weights) = (self.stride, &mut self.weights[..]);
        with_entries!(&self.gram, gram => {
            Solver { isa, gram: &gram[..], stride, weights, penalty }.solve(correlations, (tolerance, max_iterations))
        })
    }
}

/// Sweeps of coordinate descent before a Newton step.
const SWEEPS_PER_NEWTON_STEP: usize = 4;
/// The maximum number of iterative refinement steps per factorization.
const MAX_REFINEMENTS: usize = 4;

/// A function that solves a factored system in place.
type Solve = Box<dyn Fn(&mut [f64])>;

/// The element type of the Gram matrix.
trait Real: Copy + Into<f64> {
    /// Factors the symmetric matrix whose lower triangle `row(i, values)` fills in, and returns a solver for
    /// it.
    fn factor(isa: Isa, size: usize, row: impl FnMut(usize, &mut [Self])) -> Solve;

    /// Rounds `value` to this type.
    fn from_f64(value: f64) -> Self;
}

impl Real for f32 {
    fn factor(isa: Isa, size: usize, row: impl FnMut(usize, &mut [f32])) -> Solve {
        let factor = Cholesky::new(isa, size, row);
        Box::new(move |vector| factor.solve(vector))
    }

    fn from_f64(value: f64) -> f32 {
        value as f32
    }
}

impl Real for f64 {
    fn factor(_: Isa, size: usize, row: impl FnMut(usize, &mut [f64])) -> Solve {
        let factor = DoubleCholesky::new(size, row);
        Box::new(move |vector| factor.solve(vector))
    }

    fn from_f64(value: f64) -> f64 {
        value
    }
}

/// The subproblem being solved.
struct Solver<'a, T> {
    isa: Isa,
    gram: &'a [T],
    stride: usize,
    weights: &'a mut [f64],
    penalty: Penalty,
}

impl<T: Real> Solver<'_, T> {
    fn solve(&mut self, correlations: &mut [f64], (tolerance, max_iterations): (f64, usize)) -> f64 {
        let mut multiply_adds = 0.0;
        for _ in 0..max_iterations {
            let (gram, stride, penalty) = (self.gram, self.stride, self.penalty);
            let sweeps =
                Sweeps { gram, stride, weights: &mut *self.weights, correlations, penalty, tolerance };
            let (updates, has_converged) = run_at(self.isa, sweeps);
            multiply_adds += (updates * self.weights.len()) as f64;
            if has_converged {
                break;
            }
            multiply_adds += self.newton_step(correlations, tolerance);
        }
        multiply_adds
    }

    /// Takes a Newton step on the nonzero coefficients, assuming fixed signs, with a line search. Returns the
    /// approximate number of multiply-adds.
    fn newton_step(&mut self, correlations: &mut [f64], tolerance: f64) -> f64 {
        let penalty = self.penalty;
        let active: Vec<usize> =
            (0..self.weights.len()).filter(|index| self.weights[*index] != 0.0).collect();
        let count = active.len();
        let solve = T::factor(self.isa, count, |i, row| {
            let gram_row = &self.gram[active[i] * self.stride..][..self.stride];
            active[..=i].iter().zip(row.iter_mut()).for_each(|(column, value)| *value = gram_row[*column]);
            row[i] = T::from_f64(row[i].into() + penalty.l2);
        });
        let mut multiply_adds = (count * count * count) as f64 / 6.0;
        for _ in 0..MAX_REFINEMENTS {
            let component = |index: &usize| {
                let weight = self.weights[*index];
                correlations[*index] - penalty.l1 * weight.signum() - penalty.l2 * weight
            };
            let negative_gradient: Vec<f64> = active.iter().map(component).collect();
            if negative_gradient.iter().all(|component| component.abs() <= 0.1 * tolerance) {
                break;
            }
            let mut direction = negative_gradient.clone();
            solve(&mut direction);
            multiply_adds += (count * (count + self.weights.len())) as f64;
            if !self.line_search(correlations, &active, &negative_gradient, &direction) {
                break;
            }
        }
        multiply_adds
    }

    /// Minimizes the objective along `direction`, clamping coefficients that reach zero. Returns whether none
    /// did.
    fn line_search(
        &mut self,
        correlations: &mut [f64],
        active: &[usize],
        negative_gradient: &[f64],
        direction: &[f64],
    ) -> bool {
        let mut gram_product = self.multiply_gram(active, direction);
        let breakpoint = |(index, step): (&usize, &f64)| -self.weights[*index] / step;
        let lengths = active.iter().zip(direction).map(breakpoint).enumerate();
        let mut breakpoints: Vec<(f64, usize)> = lengths
            .filter(|(_, length)| *length > 0.0)
            .map(|(position, length)| (length, position))
            .collect();
        breakpoints.sort_unstable_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        let search = LineSearch {
            gram: self.gram,
            stride: self.stride,
            l2: self.penalty.l2,
            active,
            breakpoints: &breakpoints,
            negative_gradient: negative_gradient.to_vec(),
            direction: direction.to_vec(),
            gram_product: &mut gram_product,
        };
        let (length, breakpoints_passed) = run_at(self.isa, search);
        let mut steps: Vec<f64> = direction.iter().map(|step| length * step).collect();
        breakpoints[..breakpoints_passed]
            .iter()
            .for_each(|(_, position)| steps[*position] = -self.weights[active[*position]]);
        if breakpoints_passed == 0 {
            gram_product.iter_mut().for_each(|change| *change *= length);
        } else {
            gram_product = self.multiply_gram(active, &steps);
        }
        self.apply(correlations, active, &steps, &gram_product);
        breakpoints_passed == 0
    }

    fn apply(&mut self, correlations: &mut [f64], active: &[usize], steps: &[f64], change: &[f64]) {
        for (index, step) in active.iter().zip(steps) {
            self.weights[*index] += step;
        }
        correlations.iter_mut().zip(change).for_each(|(correlation, change)| *correlation -= change);
    }

    /// Returns the product of the Gram matrix and the vector that has the values `steps` at the positions
    /// `active`.
    fn multiply_gram(&self, active: &[usize], steps: &[f64]) -> Vec<f64> {
        let mut out = vec![0.0; self.weights.len()];
        run_at(self.isa, GramProduct { gram: self.gram, stride: self.stride, active, steps, out: &mut out });
        out
    }
}

/// A line search along a direction in which coordinates that reach zero stay there. It returns the optimal
/// step length and the number of `breakpoints` passed.
struct LineSearch<'a, T> {
    gram: &'a [T],
    stride: usize,
    l2: f64,
    active: &'a [usize],
    /// The breakpoints, nearest first: the step length at which a coefficient reaches zero, and its position
    /// in `active`.
    breakpoints: &'a [(f64, usize)],
    /// The negative gradient at the current point.
    negative_gradient: Vec<f64>,
    direction: Vec<f64>,
    /// The product of the Gram matrix and the direction.
    gram_product: &'a mut [f64],
}

impl<T: Real> Kernel for LineSearch<'_, T> {
    type Out = (f64, usize);

    #[inline(always)]
    fn run(self) -> (f64, usize) {
        let LineSearch {
            gram,
            stride,
            l2,
            active,
            breakpoints,
            mut negative_gradient,
            mut direction,
            gram_product,
        } = self;
        let (mut length, mut breakpoints_passed) = (0.0, 0);
        let mut gram_direction: Vec<f64> = active.iter().map(|index| gram_product[*index]).collect();
        loop {
            let (mut descent, mut curvature) = (0.0, 0.0);
            for ((component, step), product) in negative_gradient.iter().zip(&direction).zip(&gram_direction)
            {
                descent += component * step;
                curvature += step * (product + l2 * step);
            }
            let optimal_length = if curvature > 0.0 { length + descent / curvature } else { f64::INFINITY };
            let next_breakpoint =
                breakpoints.get(breakpoints_passed).map_or(f64::INFINITY, |breakpoint| breakpoint.0);
            let next_length = optimal_length.min(next_breakpoint);
            if descent <= 0.0 || next_length == f64::INFINITY {
                return (length, breakpoints_passed);
            }
            if optimal_length <= next_breakpoint {
                return (optimal_length, breakpoints_passed);
            }
            for ((component, step), product) in
                negative_gradient.iter_mut().zip(&direction).zip(&gram_direction)
            {
                *component -= (next_length - length) * (product + l2 * step);
            }
            let position = breakpoints[breakpoints_passed].1;
            axpy(
                gram_product,
                -direction[position],
                &gram[active[position] * stride..][..gram_product.len()],
            );
            gram_direction.iter_mut().zip(active).for_each(|(entry, index)| *entry = gram_product[*index]);
            direction[position] = 0.0;
            (length, breakpoints_passed) = (next_length, breakpoints_passed + 1);
        }
    }
}

struct GramProduct<'a, T> {
    gram: &'a [T],
    stride: usize,
    active: &'a [usize],
    steps: &'a [f64],
    out: &'a mut [f64],
}

impl<T: Real> Kernel for GramProduct<'_, T> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        for (index, step) in self.active.iter().zip(self.steps) {
            axpy(self.out, *step, &self.gram[index * self.stride..][..self.out.len()]);
        }
    }
}

/// A kernel that runs a few sweeps over all coordinates. It returns the number of updates and whether the
/// last sweep met the tolerance.
struct Sweeps<'a, T> {
    gram: &'a [T],
    stride: usize,
    weights: &'a mut [f64],
    correlations: &'a mut [f64],
    penalty: Penalty,
    tolerance: f64,
}

impl<T: Real> Kernel for Sweeps<'_, T> {
    type Out = (usize, bool);

    #[inline(always)]
    fn run(self) -> (usize, bool) {
        let (size, mut updates) = (self.weights.len(), 0);
        for _ in 0..SWEEPS_PER_NEWTON_STEP {
            let mut max_change = 0.0f64;
            for index in 0..size {
                let row = &self.gram[index * self.stride..][..size];
                let (old, diagonal) = (self.weights[index], row[index].into());
                if old == 0.0 && self.correlations[index].abs() <= self.penalty.l1 {
                    continue;
                }
                let new = self.penalty.minimizer(self.correlations[index] + diagonal * old, diagonal);
                if new != old {
                    max_change = max_change.max((diagonal + self.penalty.l2) * (new - old).abs());
                    axpy(self.correlations, old - new, row);
                    self.weights[index] = new;
                    updates += 1;
                }
            }
            if max_change <= self.tolerance {
                return (updates, true);
            }
        }
        (updates, false)
    }
}
