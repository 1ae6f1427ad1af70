//! The LogDet divergence of the metric from the identity, which regularizes a square map.

use super::{Dml, MAP};
use dunlin::Params;

impl Dml {
    /// Returns tr(LᵀL) − log det(LᵀL) − d, which is infinite if L is singular.
    pub(super) fn divergence(&self, params: &Params) -> f64 {
        let (table, rank) = (params.table::<f32>(MAP), self.rank);
        let mut gram = vec![0.0f64; rank * rank];
        let mut row = vec![0.0f64; rank];
        for feature in 0..self.shape.columns {
            row.iter_mut().zip(table.row(feature)).for_each(|(out, value)| *out = f64::from(*value));
            for (out, left) in gram.chunks_exact_mut(rank).zip(&row) {
                out.iter_mut().zip(&row).for_each(|(out, right)| *out += left * right);
            }
        }
        let trace: f64 = (0..rank).map(|i| gram[i * rank + i]).sum();
        trace - log_determinant(&mut gram, rank) - rank as f64
    }
}

/// Returns the log determinant of a symmetric positive definite matrix, or −∞ if it is singular. Overwrites
/// the lower triangle with the Cholesky factor.
pub(super) fn log_determinant(matrix: &mut [f64], size: usize) -> f64 {
    let mut sum = 0.0;
    for i in 0..size {
        let (done, rest) = matrix.split_at_mut(i * size);
        let row = &mut rest[..size];
        for j in 0..i {
            let earlier = &done[j * size..][..=j];
            let product: f64 = row[..j].iter().zip(earlier).map(|(a, b)| a * b).sum();
            row[j] = (row[j] - product) / earlier[j];
        }
        let pivot = row[i] - row[..i].iter().map(|v| v * v).sum::<f64>();
        if pivot.is_nan() || pivot <= 0.0 {
            return f64::NEG_INFINITY;
        }
        row[i] = pivot.sqrt();
        sum += pivot.ln();
    }
    sum
}
