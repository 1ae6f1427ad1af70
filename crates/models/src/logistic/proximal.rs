//! Proximal gradient ([`crate::proximal`]) for the logistic loss. It supports `l1`, `l2` and bounded
//! staleness.
//!
//! Let p = σ(−y w·x) be the dual variable of a row, H the entropy, and G = Σ y p x, which a shared table
//! holds. The dual objective is a lower bound on the optimum for any p in [0, 1], including those computed
//! from stale weights:
//!
//! ```text
//! l2:  F* ≥ C Σ H(p) − ½ ‖C G‖²
//! l1:  F* ≥ C Σ H(s p) ≥ s C Σ H(p),   s = 1 / max(1, ‖C G‖∞)
//! ```

use super::{Local, Logistic, Penalty, WEIGHTS};
use crate::kernel;
use crate::penalty;
use crate::proximal::{self, BOUND_SUMS, POWER_ITERATIONS, POWER_VECTORS, Problem, Tables};
use dunlin::table::Type;
use dunlin::{Axis, Params, TableSpec, Unit};

/// The clock of `begin` in which power iteration starts. The preceding clock validates the rows.
const FIRST_POWER_CLOCK: usize = 1;
/// The sum G over all rows, of shape (weights, 1).
const GRADIENT: usize = 1;
/// The vectors of the power iteration, of shape (weights, [`POWER_VECTORS`]).
const PRODUCTS: usize = 2;
/// A single row of [`BOUND_SUMS`] values: the total entropy Σ H(p), and one unused value.
const STATE: usize = 3;

/// Returns the tables of this solver.
pub(super) fn tables(model: &Logistic) -> Vec<TableSpec> {
    let f64_table = |name: &str, rows, width| TableSpec::new(name, rows, width).element(Type::F64).working();
    vec![
        TableSpec::new("weights", model.weight_rows(), 1),
        f64_table("gradient", model.weight_rows(), 1),
        f64_table("products", model.weight_rows(), POWER_VECTORS),
        f64_table("proximal_state", 1, BOUND_SUMS).axis(Axis::Whole),
    ]
}

/// Returns the number of clocks that `begin` needs.
pub(super) fn init_rounds() -> usize {
    FIRST_POWER_CLOCK + POWER_ITERATIONS
}

impl Problem for Logistic {
    fn weight_count(&self) -> usize {
        self.weight_rows()
    }

    fn loss_scale(&self) -> f64 {
        self.config.c
    }

    fn penalty(&self, _: &Params) -> penalty::Penalty {
        match self.config.penalty {
            Penalty::L1 => penalty::Penalty { l1: 1.0, l2: 0.0 },
            Penalty::L2 => penalty::Penalty { l1: 0.0, l2: 1.0 },
        }
    }

    fn max_delay(&self) -> u64 {
        self.max_delay
    }

    fn tables(&self) -> Tables {
        Tables { gradient: GRADIENT, power_vectors: PRODUCTS, bound_sums: (STATE, 0) }
    }

    fn weight(&self, params: &Params, index: usize) -> f64 {
        f64::from(params.table::<f32>(WEIGHTS).row(index)[0])
    }

    fn set_weight(&self, params: &mut Params, index: usize, weight: f64) {
        let new = weight as f32;
        if new != params.table::<f32>(WEIGHTS).row(index)[0] {
            params.table_mut::<f32>(WEIGHTS).row_mut(index)[0] = new;
        }
    }
}

/// A block's rows, each extended with a 1 if the model has an intercept.
struct Rows<'a> {
    rows: kernel::Rows<'a>,
    classes: &'a [u32],
    bias: Option<usize>,
}

impl<'a> Rows<'a> {
    /// Returns the rows of the unit's block, or `None` if it has no labeled rows.
    fn new(model: &Logistic, unit: &Unit<'a>) -> Option<Rows<'a>> {
        let (rows, classes) = kernel::Rows::new(unit.block)?;
        Some(Rows { rows, classes, bias: model.bias_index() })
    }
}

impl proximal::Rows for Rows<'_> {
    /// The derivative of the sigmoid has its maximum, 1/4, at 0.
    const MAX_CURVATURE: f64 = 0.25;

    fn scores(&mut self, weights: &[f64]) -> Vec<f64> {
        let bias = self.bias.map_or(0.0, |bias| weights[bias]);
        let mut score = |row: usize| {
            let (columns, values) = self.rows.row(row);
            let entries = columns.iter().zip(values);
            bias + entries.map(|(column, value)| f64::from(*value) * weights[*column as usize]).sum::<f64>()
        };
        (0..self.classes.len()).map(&mut score).collect()
    }

    fn weight(&self, row: usize) -> f64 {
        f64::from(self.rows.weight(row))
    }

    /// Replaces each score with y p and returns Σ H(p).
    fn negative_derivatives(&self, scores: &mut [f64]) -> [f64; BOUND_SUMS] {
        let mut entropy = 0.0;
        for (row, (score, class)) in scores.iter_mut().zip(self.classes).enumerate() {
            let weight = self.weight(row);
            let sign = if *class == 0 { -1.0 } else { 1.0 };
            let margin = sign * *score;
            let magnitude = margin.abs();
            let exp_neg_abs = (-magnitude).exp();
            let min_probability = exp_neg_abs / (1.0 + exp_neg_abs); // min(p, 1 − p)
            entropy += weight * (exp_neg_abs.ln_1p() + magnitude * min_probability);
            *score = sign * weight * if margin < 0.0 { 1.0 - min_probability } else { min_probability };
        }
        [entropy, 0.0]
    }

    fn transpose_multiply(&mut self, vector: Vec<f64>, out: &mut [f64]) {
        for (row, factor) in vector.iter().enumerate() {
            let (columns, values) = self.rows.row(row);
            for (column, value) in columns.iter().zip(values) {
                out[*column as usize] += factor * f64::from(*value);
            }
        }
        if let Some(bias) = self.bias {
            out[bias] += vector.iter().sum::<f64>();
        }
    }
}

/// Runs one step of power iteration, in every clock of `begin` after the first.
pub(super) fn power_iteration(model: &Logistic, unit: &Unit, params: &mut Params) {
    if let Some(mut rows) = Rows::new(model, unit) {
        proximal::power_iteration(model, unit, params, &mut rows, FIRST_POWER_CLOCK);
    }
}

/// Runs one clock of one lane.
pub(super) fn step(model: &Logistic, unit: &Unit, params: &mut Params, local: &mut Local) {
    if let Some(mut rows) = Rows::new(model, unit) {
        local.proximal_state.step(model, unit, params, &mut rows, FIRST_POWER_CLOCK);
    }
}

/// Returns a lower bound on the optimum from the lanes' latest dual variables.
pub(super) fn lower_bound(model: &Logistic, params: &Params) -> f64 {
    let c = model.config.c;
    let entropy = c * params.table::<f64>(STATE).row(0)[0];
    let gradient = params.table::<f64>(GRADIENT);
    let magnitudes = (0..gradient.rows()).map(|index| (c * gradient.row(index)[0]).abs());
    match model.config.penalty {
        Penalty::L2 => entropy - 0.5 * magnitudes.map(|magnitude| magnitude * magnitude).sum::<f64>(),
        Penalty::L1 => entropy / magnitudes.fold(1.0, f64::max),
    }
}

#[cfg(test)]
mod tests;
