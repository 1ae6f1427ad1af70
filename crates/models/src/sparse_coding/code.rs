//! Computes the sparse code of each row, which is a small lasso problem on the Gram matrix G = DᵀD of the
//! dictionary D, and updates the dictionary's atoms.
//!
//! Codes start at 0. The solver maintains the residual correlations r = Dᵀx − G a. With the other coordinates
//! fixed, the optimal coordinate k is then
//!
//! ```text
//! a_k ← soft_threshold(r_k + G_kk a_k, λ) / G_kk
//! ```
//!
//! Only a coordinate that changes costs a pass over r. Sweeps over all coordinates find the nonzero ones, and
//! inner sweeps over only the nonzero ones make them converge.

use dunlin_math::isa::{self, Kernel};

/// The maximum number of sweeps over the nonzero coordinates between full sweeps, and the maximum number of
/// full sweeps.
const MAX_INNER_SWEEPS: usize = 20;
const MAX_SWEEPS: usize = 200;

/// Returns approximate codes, of shape (rows, K), for the rows whose products Dᵀx are in `correlations`, `stride` apart. `gram` is DᵀD, of
/// shape (K, K), where K is `atom_count`.
pub(super) fn encode(
    correlations: &[f32],
    stride: usize,
    gram: &[f32],
    atom_count: usize,
    lambda: f32,
    tolerance: f32,
) -> Vec<f32> {
    let rows = correlations.len() / stride.max(1);
    let mut codes = vec![0.0; rows * atom_count];
    isa::run(Encode { correlations, stride, gram, atom_count, lambda, tolerance, codes: &mut codes });
    codes
}

struct Encode<'a> {
    correlations: &'a [f32],
    stride: usize,
    gram: &'a [f32],
    atom_count: usize,
    lambda: f32,
    tolerance: f32,
    codes: &'a mut [f32],
}

impl Kernel for Encode<'_> {
    type Out = ();
    #[inline(always)]
    fn run(self) {
        let Encode { correlations, stride, gram, atom_count, lambda, tolerance, codes } = self;
        let mut lasso = Lasso { gram, atom_count, lambda, residual: vec![0.0; atom_count] };
        let mut nonzeros = Vec::with_capacity(atom_count);
        for (correlations, code) in correlations.chunks_exact(stride).zip(codes.chunks_exact_mut(atom_count))
        {
            lasso.residual.copy_from_slice(&correlations[..atom_count]);
            lasso.solve(code, tolerance, &mut nonzeros);
        }
    }
}

struct Lasso<'a> {
    gram: &'a [f32],
    atom_count: usize,
    lambda: f32,
    /// The residual correlations r.
    residual: Vec<f32>,
}

impl Lasso<'_> {
    #[inline(always)]
    fn solve(&mut self, code: &mut [f32], tolerance: f32, nonzeros: &mut Vec<usize>) {
        for _ in 0..MAX_SWEEPS {
            let mut max_change = 0.0f32;
            for k in 0..self.atom_count {
                // Skip coordinates that are zero and would stay zero, which is true of most.
                if code[k] != 0.0 || self.residual[k].abs() > self.lambda {
                    max_change = max_change.max(self.update_coordinate(k, code));
                }
            }
            nonzeros.clear();
            nonzeros.extend((0..self.atom_count).filter(|k| code[*k] != 0.0));
            let largest = nonzeros.iter().fold(0.0f32, |largest, k| largest.max(code[*k].abs()));
            if max_change <= tolerance * largest {
                return;
            }
            for _ in 0..MAX_INNER_SWEEPS {
                let max_change = nonzeros
                    .iter()
                    .fold(0.0f32, |max_change, k| max_change.max(self.update_coordinate(*k, code)));
                if max_change <= tolerance * largest {
                    break;
                }
            }
        }
    }

    /// Optimizes a_k for fixed other coordinates, and returns the magnitude of the change.
    #[inline(always)]
    fn update_coordinate(&mut self, k: usize, code: &mut [f32]) -> f32 {
        let gram = &self.gram[k * self.atom_count..][..self.atom_count];
        let (curvature, old) = (gram[k], code[k]);
        if curvature <= 0.0 {
            return 0.0;
        }
        let target = self.residual[k] + curvature * old;
        let new = (target.abs() - self.lambda).max(0.0).copysign(target) / curvature;
        let step = new - old;
        if step == 0.0 {
            return 0.0;
        }
        code[k] = new;
        for (residual, gram) in self.residual.iter_mut().zip(gram) {
            *residual -= step * gram;
        }
        step.abs()
    }
}

/// Updates atom `k` as described in the parent module and projects it onto the unit ball. `atoms` has shape
/// (K, features), `code_gram_row` is row k of A, and `data_code_product` is column k of B.
pub(super) fn update_atom(
    k: usize,
    code_gram_row: &[f64],
    data_code_product: &[f64],
    atoms: &mut [f64],
    features: usize,
) {
    isa::run(UpdateAtom { k, code_gram_row, data_code_product, atoms, features });
}

struct UpdateAtom<'a> {
    k: usize,
    code_gram_row: &'a [f64],
    data_code_product: &'a [f64],
    atoms: &'a mut [f64],
    features: usize,
}

impl Kernel for UpdateAtom<'_> {
    type Out = ();
    #[inline(always)]
    fn run(self) {
        let UpdateAtom { k, code_gram_row, data_code_product, atoms, features } = self;
        let mut residual = data_code_product.to_vec();
        for (atom, weight) in
            atoms.chunks_exact(features).zip(code_gram_row).filter(|(_, weight)| **weight != 0.0)
        {
            for (residual, atom) in residual.iter_mut().zip(atom) {
                *residual -= weight * atom;
            }
        }
        let inverse = 1.0 / code_gram_row[k];
        let atom = &mut atoms[k * features..][..features];
        atom.iter_mut().zip(&residual).for_each(|(atom, residual)| *atom += residual * inverse);
        let mut sums = [0.0f64; 8];
        for values in atom.chunks(8) {
            sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value * value);
        }
        let norm = sums.iter().sum::<f64>().sqrt();
        if norm > 1.0 {
            atom.iter_mut().for_each(|value| *value /= norm);
        }
    }
}
