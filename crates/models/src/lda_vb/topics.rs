//! The M-step: updates the topics' posterior λ and its totals.

use super::{LAMBDA, STATISTICS, TOTALS};
use dunlin::{Params, TableMut};
use dunlin_math::isa::{self, Kernel};

/// A kernel that sets λ to `decay · λ + prior + scale · statistics` and zeroes the statistics.
struct Blend<'a> {
    lambda: TableMut<'a, f32>,
    statistics: TableMut<'a, f32>,
    decay: f32,
    prior: f32,
    scale: f32,
}

impl Kernel for Blend<'_> {
    /// The new totals.
    type Out = Vec<f64>;

    #[inline(always)]
    fn run(mut self) -> Vec<f64> {
        let Blend { decay, prior, scale, .. } = self;
        let mut totals = vec![0.0; self.lambda.row(0).len()];
        for word in 0..self.lambda.rows() {
            let lambda = self.lambda.row_mut(word);
            // Unlike `all`, this is vectorized.
            if self.statistics.row(word).iter().fold(0, |bits, sum| bits | sum.to_bits()) == 0 {
                lambda.iter_mut().for_each(|lambda| *lambda = decay * *lambda + prior);
            } else {
                for (lambda, sum) in lambda.iter_mut().zip(self.statistics.row_mut(word)) {
                    *lambda = decay * *lambda + (prior + scale * *sum);
                    *sum = 0.0;
                }
            }
            add_row(&mut totals, lambda);
        }
        totals
    }
}

/// Blends a batch into λ with weight `rho`. `scale` is the corpus size divided by the batch size.
pub(super) fn blend(params: &mut Params, rho: f64, beta: f64, scale: f64) {
    let [lambda, statistics] = params.tables_mut([LAMBDA, STATISTICS]);
    let (decay, prior, scale) = ((1.0 - rho) as f32, (rho * beta) as f32, (rho * scale) as f32);
    let totals = isa::run(Blend { lambda, statistics, decay, prior, scale });
    params.table_mut(TOTALS).row_mut(0).copy_from_slice(&totals);
}

/// Recomputes the totals from λ.
pub(super) fn update_totals(params: &mut Params) {
    let lambda = params.table::<f32>(LAMBDA);
    let mut totals = vec![0.0; lambda.row(0).len()];
    lambda.range().for_each(|word| add_row(&mut totals, lambda.row(word)));
    params.table_mut(TOTALS).row_mut(0).copy_from_slice(&totals);
}

#[inline(always)]
fn add_row(totals: &mut [f64], lambda: &[f32]) {
    totals.iter_mut().zip(lambda).for_each(|(total, lambda)| *total += f64::from(*lambda));
}
