//! Starting from the weights of a parent model.
//!
//! Weights are in the units of the data, so they stay valid when the new data has other standard deviations. The
//! search treats them as its first trial point, and derives the gradient, the preconditioner and any Lagrange
//! multipliers from the new data. Its history starts empty.

use super::{Plbfgs, TRIAL, WEIGHTS};
use crate::linear::inherited_weight;
use dunlin::algorithm::warm_start::{RowInitializer, WarmStart};
use dunlin::{Error, Params, Result};
use std::sync::Arc;

/// Returns the initializer of the weight table, which has one row per input, if the model uses this `solver`.
///
/// # Errors
/// Returns [`Error::Usage`] if it uses another solver.
pub(crate) fn warm_start(solver: Option<&Plbfgs>, start: &Arc<WarmStart>) -> Result<Vec<RowInitializer>> {
    let solver = solver.ok_or_else(|| Error::Usage("--from needs solver=plbfgs".into()))?;
    let intercept = solver.objective.bias.is_enabled().then(|| solver.inputs - 1);
    let start = start.clone();
    Ok(vec![RowInitializer::new(WEIGHTS, move |input, values| {
        let outputs = values.len();
        for (output, value) in values.iter_mut().enumerate() {
            // A single output is the score of the second of two classes.
            let Some(class) = start.class(if outputs == 1 { 1 } else { output }) else { continue };
            *value = inherited_weight(&start, input, intercept, |row| parent_weight(&start, row, class));
        }
        true
    })])
}

/// Returns the parent's weight of `class` in `row`, or 0 for the intercept of a parent that has none.
fn parent_weight(start: &WarmStart, row: usize, class: usize) -> f64 {
    let weights = start.params().table::<f32>(WEIGHTS);
    match (row < weights.rows()).then(|| weights.row(row)) {
        None => 0.0,
        Some([weight]) => f64::from(if class == 1 { *weight } else { -*weight }),
        Some(row) => f64::from(row[class]),
    }
}

impl Plbfgs {
    /// Makes the model's initial weights, which are zero without a parent, the first trial point.
    pub(super) fn set_first_trial(&self, params: &mut Params) {
        for (input, output) in
            (0..self.inputs).flat_map(|input| (0..self.outputs).map(move |output| (input, output)))
        {
            let (row, column) = self.position(input, output);
            let weight = params.table::<f32>(WEIGHTS).row(row)[column];
            if weight != 0.0 {
                *params.table_mut::<f64>(TRIAL).at_mut(input, output) = weight.into();
            }
        }
    }
}
