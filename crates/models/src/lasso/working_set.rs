//! The subproblem: the lasso on a working set of columns, solved from their Gram matrix alone.
//!
//! Coordinate descent skips a coefficient that stays zero in a few instructions, and updates one in a single
//! pass over a matrix row. Between sweeps, a Newton step solves for all nonzero coefficients at once, with an
//! exact line search that clamps coefficients at zero. The matrix is in single precision. The caller supplies
//! exact initial correlations, so errors are relative to the size of the update.
//!
//! This is insufficient for small λ. With nearly as many nonzero coefficients as rows, the matrix has
//! eigenvalues below its rounding error, and steps along those directions stop converging. The caller then
//! switches to double precision ([`WorkingSet::use_double_precision`]) and supplies all products again.

mod solver;

use super::kernel::SIMD_WIDTH;
use crate::penalty::Penalty;
use dunlin_math::isa::Isa;
use serde::{Deserialize, Serialize};
use solver::{Real, Solver};

/// The matrix x̃_iᵀ x̃_j / n, with rows `stride` apart.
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

/// Copies a matrix of `old` columns from row stride `from` to row stride `to`, reserving capacity for `size`
/// rows.
fn with_stride<T: Real>(gram: &[T], old: usize, from: usize, to: usize, size: usize) -> Vec<T> {
    let mut copy = Vec::with_capacity(to * size);
    for row in 0..old {
        copy.extend_from_slice(&gram[row * from..][..old]);
        copy.resize((row + 1) * to, T::from_f64(0.0));
    }
    copy
}

/// Compacts the matrix in place to the rows and columns in `retained`.
fn compact<T: Real>(gram: &mut Vec<T>, stride: usize, retained: &[usize]) {
    for (to, from) in retained.iter().enumerate() {
        for (position, column) in retained.iter().enumerate() {
            gram[to * stride + position] = gram[from * stride + column];
        }
        gram[to * stride + retained.len()..(to + 1) * stride].fill(T::from_f64(0.0));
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
    /// The number of leading columns whose products are in the matrix.
    pub(super) gram_columns: usize,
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
        self.weights.iter().fold((0.0, 0.0), |(square, total), w| (square + w * w, total + penalty.value(*w)))
    }

    /// Adds columns with a zero coefficient. Their matrix entries are zero until [`WorkingSet::set_gram`] fills them
    /// in.
    pub(super) fn extend(&mut self, columns: &[u32]) {
        let old = self.len();
        self.columns.extend_from_slice(columns);
        let size = self.len();
        self.weights.resize(size, 0.0);
        if size > self.stride {
            let (from, to) = (self.stride, size.max(2 * self.stride).next_multiple_of(SIMD_WIDTH));
            self.stride = to;
            with_entries!(&mut self.gram, gram => *gram = with_stride(gram, old, from, to, size));
        }
        let stride = self.stride;
        with_entries!(&mut self.gram, gram => gram.resize(size * stride, Real::from_f64(0.0)));
    }

    /// Returns whether the matrix is in double precision.
    pub(super) fn is_double_precision(&self) -> bool {
        matches!(self.gram, Gram::Double(_))
    }

    /// Switches the matrix to double precision. The caller must set all products again.
    pub(super) fn use_double_precision(&mut self) {
        self.gram_columns = 0;
        self.gram = Gram::Double(vec![0.0; self.len() * self.stride]);
    }

    /// Sets x̃_iᵀ x̃_j / n of the columns at i and j.
    #[inline(always)]
    pub(super) fn set_gram(&mut self, i: usize, j: usize, value: f64) {
        let (above, below) = (i * self.stride + j, j * self.stride + i);
        with_entries!(&mut self.gram, gram => (gram[above], gram[below]) = (Real::from_f64(value), Real::from_f64(value)));
    }

    /// Drops the columns with a zero coefficient.
    pub(super) fn shrink(&mut self) {
        let retained: Vec<usize> = (0..self.len()).filter(|at| self.weights[*at] != 0.0).collect();
        with_entries!(&mut self.gram, gram => compact(gram, self.stride, &retained));
        self.gram_columns = retained.iter().filter(|at| **at < self.gram_columns).count();
        self.columns = retained.iter().map(|at| self.columns[*at]).collect();
        self.weights = retained.iter().map(|at| self.weights[*at]).collect();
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
