//! Coordinate descent under `--strategy scheduled`. The data is partitioned by rows. Every lane keeps the
//! scores of its rows, and a weight is updated from the first and second derivatives summed over all lanes.
//!
//! A safe step needs a bound on the second derivative along the entire step. Each weight j therefore has a
//! trust radius Δ_j that limits its steps. The solver uses the maximum second derivative of a row's loss
//! while its score moves by at most Σ Δ_j |x_j|, summed over the weights of the round (Genkin, Lewis and
//! Madigan 2007, who update one weight at a time). For a score s and the sigmoid σ, that derivative is σ'(s):
//!
//! ```text
//! σ'(s) ≤ 1/4                              if |s| ≤ δ = Σ_j Δ_j |x_j|
//! σ'(s) ≤ 1 / (2 + e^m + e^−m),  m = |s| − δ    otherwise
//! ```
//!
//! The step that minimizes this quadratic bound never increases the objective, either for one weight or for
//! several weights with independent columns. After a step, Δ_j becomes max(2 |step|, Δ_j / 2), so it doubles
//! if the step reached it and shrinks by at most half.

use super::{Local, Logistic, Penalty, WEIGHTS, newton};
use crate::kernel::Rows;
use dunlin::schedule::{Change, Pair, Scheduled};
use dunlin::table::Type;
use dunlin::{Block, Error, Params, Result, Sums, TableSpec};
use serde::{Deserialize, Serialize};

/// The trust radius Δ of each weight, or 0 if it has not been updated yet. The shape is (weights, 1).
const TRUST_RADIUS: usize = 1;
const INITIAL_RADIUS: f64 = 1.0;

/// Returns the tables of this solver.
pub(super) fn tables(model: &Logistic) -> Vec<TableSpec> {
    let radius = TableSpec::new("radius", model.weight_rows(), 1).element(Type::F64).working();
    vec![TableSpec::new("weights", model.weight_rows(), 1), radius]
}

/// The scores of a block's rows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Scores {
    /// w·x of each row; empty before the first round.
    scores: Vec<f64>,
    /// A column-major copy of the block. It is not checkpointed, but rebuilt on resume.
    #[serde(skip)]
    columns: Columns,
}

/// A block's nonzeros in compressed sparse column form, with the labels and weights of its rows.
#[derive(Clone, Debug, Default)]
struct Columns {
    offsets: Vec<usize>,
    rows: Vec<u32>,
    values: Vec<f32>,
    /// The label y of each row: 1 for the positive class and −1 for the negative class.
    signs: Vec<f64>,
    /// The weight of each row.
    weights: Vec<f64>,
}

impl Columns {
    /// Transposes a block with `width` columns and appends a column of ones if `has_bias` is set. Returns
    /// `None` if the block has no labeled rows.
    fn new(block: &Block, width: usize, has_bias: bool) -> Option<Columns> {
        let (mut rows, classes) = Rows::new(block)?;
        let mut offsets = vec![0; width + 1];
        for row in 0..classes.len() {
            rows.row(row).0.iter().for_each(|column| offsets[*column as usize + 1] += 1);
        }
        (0..width).for_each(|column| offsets[column + 1] += offsets[column]);
        let (mut next_position, nonzero_count) = (offsets.clone(), offsets[width]);
        let (mut row_indices, mut entries) = (vec![0; nonzero_count], vec![0.0; nonzero_count]);
        for row in 0..classes.len() {
            let (columns, values) = rows.row(row);
            for (column, value) in columns.iter().zip(values) {
                let position = &mut next_position[*column as usize];
                (row_indices[*position], entries[*position]) = (row as u32, *value);
                *position += 1;
            }
        }
        if has_bias {
            row_indices.extend(0..classes.len() as u32);
            entries.resize(row_indices.len(), 1.0);
            offsets.push(row_indices.len());
        }
        let signs = classes.iter().map(|class| if *class == 0 { -1.0 } else { 1.0 }).collect();
        let weights = (0..classes.len()).map(|row| f64::from(rows.weight(row))).collect();
        Some(Columns { offsets, rows: row_indices, values: entries, signs, weights })
    }

    /// Iterates over the (row, value) pairs of a column.
    fn column_entries(&self, column: u32) -> impl Iterator<Item = (usize, f64)> + '_ {
        let range = self.offsets[column as usize]..self.offsets[column as usize + 1];
        let rows = self.rows[range.clone()].iter().map(|row| *row as usize);
        rows.zip(self.values[range].iter().map(|value| f64::from(*value)))
    }
}

fn sigmoid(x: f64) -> f64 {
    let exp_neg_abs = (-x.abs()).exp();
    (if x < 0.0 { exp_neg_abs } else { 1.0 }) / (1.0 + exp_neg_abs)
}

/// Returns the maximum second derivative of a row's loss while its score moves by at most `max_score_change`.
fn max_curvature(score: f64, max_score_change: f64) -> f64 {
    let exp_neg_abs = (max_score_change - score.abs()).min(0.0).exp();
    exp_neg_abs / ((1.0 + exp_neg_abs) * (1.0 + exp_neg_abs))
}

impl Scores {
    /// Returns the derivative −Σ y σ(−y s) x for a column.
    fn slope(&self, column: u32) -> f64 {
        let slope = |(row, value): (usize, f64)| {
            let sign = self.columns.signs[row];
            -sign * self.columns.weights[row] * value * sigmoid(-sign * self.scores[row])
        };
        self.columns.column_entries(column).map(slope).sum()
    }

    /// Returns the sum over a column of x² times the maximum second derivative, given the largest possible
    /// change of each row's score.
    fn curvature(&self, column: u32, max_score_change: impl Fn(usize, f64) -> f64) -> f64 {
        let entries = self.columns.column_entries(column);
        let max_curvature = |(row, value): (usize, f64)| {
            self.columns.weights[row]
                * value
                * value
                * max_curvature(self.scores[row], max_score_change(row, value))
        };
        entries.map(max_curvature).sum()
    }
}

/// Returns the dot product of two columns.
fn column_dot(columns: &Columns, left: u32, right: u32) -> f64 {
    let (mut right_entries, mut sum) = (columns.column_entries(right).peekable(), 0.0);
    for (row, value) in columns.column_entries(left) {
        while right_entries.next_if(|(other, _)| *other < row).is_some() {}
        if let Some((_, factor)) = right_entries.next_if(|(other, _)| *other == row) {
            sum += value * factor;
        }
    }
    sum
}

/// Returns the w that minimizes slope (w − old) + ½ curvature (w − old)² + penalty(w). `slope` and
/// `curvature` exclude the penalty.
fn optimal_weight(penalty: Penalty, old: f64, slope: f64, curvature: f64) -> f64 {
    match penalty {
        Penalty::L2 => old - (slope + old) / (curvature + 1.0),
        Penalty::L1 if curvature > 0.0 => {
            let unshrunk = old - slope / curvature;
            (unshrunk.abs() - 1.0 / curvature).max(0.0).copysign(unshrunk)
        }
        Penalty::L1 => 0.0,
    }
}

/// Returns the trust radius Δ of a weight.
fn radius(params: &Params, weight: u32) -> f64 {
    let stored = params.table::<f64>(TRUST_RADIUS).row(weight as usize)[0];
    if stored > 0.0 { stored } else { INITIAL_RADIUS }
}

impl Scheduled<Local> for Logistic {
    fn variables(&self) -> usize {
        self.weight_rows()
    }

    /// Returns 2: each weight needs its first derivative and a bound on the second.
    fn partials(&self) -> usize {
        2
    }

    fn prepare(&self, block: &Block, _: &Params, local: &mut Local) -> Result<()> {
        let columns = Columns::new(block, self.features, self.bias.is_enabled());
        let Some(columns) = columns else {
            return Err(Error::Data(format!("logistic: block {} contains no labeled rows", block.id)));
        };
        local.scores.scores.resize(columns.signs.len(), 0.0);
        local.scores.columns = columns;
        Ok(())
    }

    /// Adds this block's part of the two derivatives of each selected weight to `partial`.
    fn push(&self, weights: &[u32], _: &Block, params: &Params, local: &Local, partial: &mut [f64]) {
        let (scores, c) = (&local.scores, self.config.c);
        let mut max_score_changes = Vec::new();
        if weights.len() > 1 {
            max_score_changes.resize(scores.scores.len(), 0.0);
            for weight in weights {
                let radius = radius(params, *weight);
                scores
                    .columns
                    .column_entries(*weight)
                    .for_each(|(row, value)| max_score_changes[row] += radius * value.abs());
            }
        }
        for (weight, partial) in weights.iter().zip(partial.as_chunks_mut::<2>().0) {
            let radius = radius(params, *weight);
            partial[0] += c * scores.slope(*weight);
            partial[1] += c * match weights.len() {
                1 => scores.curvature(*weight, |_, value| radius * value.abs()),
                _ => scores.curvature(*weight, |row, _| max_score_changes[row]),
            };
        }
    }

    /// Updates the selected weights and their trust radii from the derivatives summed over all lanes.
    fn pull(&self, weights: &[u32], sums: &[f64], params: &mut Params, changes: &mut Vec<Change>) {
        for (weight, sums) in weights.iter().zip(sums.as_chunks::<2>().0) {
            let radius = radius(params, *weight);
            let mut table = params.table_mut::<f32>(WEIGHTS);
            let stored = &mut table.row_mut(*weight as usize)[0];
            let old = f64::from(*stored);
            let step =
                (optimal_weight(self.config.penalty, old, sums[0], sums[1]) - old).clamp(-radius, radius);
            *stored = (old + step) as f32;
            changes.push(Change { variable: *weight, old, new: f64::from(*stored) });
            let next_radius = (2.0 * step.abs()).max(0.5 * radius);
            params.table_mut::<f64>(TRUST_RADIUS).row_mut(*weight as usize)[0] = next_radius;
        }
    }

    fn apply(&self, changes: &[Change], _: &Block, _: &Params, local: &mut Local) {
        let Scores { scores, columns } = &mut local.scores;
        for change in changes {
            let delta = change.new - change.old;
            columns.column_entries(change.variable).for_each(|(row, value)| scores[row] += delta * value);
        }
    }

    fn products(&self, pairs: &[Pair], _: &Block, _: &Params, local: &Local, out: &mut [f64]) {
        for ((left, right), out) in pairs.iter().zip(out) {
            *out += column_dot(&local.scores.columns, *left, *right);
        }
    }

    /// Returns the length of the loss gradient, which `survey` accumulates for the lower bounds described in
    /// [`newton`].
    fn survey_numbers(&self) -> usize {
        self.weight_rows()
    }

    /// Adds this block's part of the loss gradient to `out`.
    fn survey(&self, _: &Block, _: &Params, local: &Local, out: &mut [f64]) {
        let slopes = out.iter_mut().enumerate();
        slopes.for_each(|(weight, out)| *out += self.config.c * local.scores.slope(weight as u32));
    }

    /// Computes the lower bound from the gradient that `survey` summed, and adds it to `train`.
    fn judge(&self, sums: &[f64], params: &Params, train: &mut Sums) {
        let weights: Vec<f64> = params.table::<f32>(WEIGHTS).flat().iter().map(|w| f64::from(*w)).collect();
        let (_, bound) = newton::objective_and_bound(
            self,
            self.config.c * train.get("loss"),
            &weights,
            &mut sums.to_vec(),
        );
        train.add("bound", bound);
    }
}

#[cfg(test)]
mod tests;
