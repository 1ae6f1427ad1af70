//! The NCA loss and its gradient with respect to the embeddings.

use super::matrix::{Matrix, add_scaled, dot};
use dunlin_math::isa::{self, Kernel};
use dunlin_math::loops::{exp, max_value, sum};
use std::collections::BTreeMap;

/// The constant ε of the objective, which bounds the loss of an outlier or a mislabeled row.
const SMOOTHING: f32 = 0.01;
/// Neighbors this far below the largest logit get probability 0, which avoids slow subnormal numbers.
const MIN_LOGIT: f32 = -25.0;

/// A row that picks a neighbor.
pub(super) struct Query {
    pub(super) label: i32,
    /// The indices of the neighbors that this row may not pick.
    pub(super) excluded: Vec<usize>,
}

/// The embeddings and labels of the candidate neighbors.
pub(super) struct Neighbors {
    embeddings: Matrix,
    squared_norms: Vec<f32>,
    labels: Vec<i32>,
}

impl Neighbors {
    pub(super) fn new(embeddings: Matrix, labels: Vec<i32>) -> Neighbors {
        let squared_norms = embeddings.rows().map(|row| dot(row, row) as f32).collect();
        Neighbors { embeddings, squared_norms, labels }
    }

    /// Returns the negative squared distance of each embedding from each neighbor, up to a constant per row.
    pub(super) fn logits(&self, embeddings: &Matrix) -> Matrix {
        let mut logits = embeddings.matmul_transpose(&self.embeddings).scaled(2.0);
        logits.center(&self.squared_norms);
        logits
    }

    /// Returns the summed loss, and overwrites `logits` with the derivatives of the loss with respect to the
    /// squared distances.
    pub(super) fn loss(&self, logits: &mut Matrix, queries: &[Query]) -> f64 {
        isa::run(Softmax { logits, queries, labels: &self.labels })
    }

    /// Returns the gradient of the summed loss with respect to `embeddings` and to the neighbors' embeddings.
    pub(super) fn gradients(&self, embeddings: &Matrix, queries: &[Query]) -> [Matrix; 2] {
        let mut derivatives = self.logits(embeddings);
        self.loss(&mut derivatives, queries);
        // Each row of derivatives sums to 0, so a query's own embedding drops out of its gradient.
        let query_gradients = derivatives.matmul(&self.embeddings).scaled(-2.0);
        let mut totals = vec![0.0; self.labels.len()];
        derivatives.rows().for_each(|row| add_scaled(&mut totals, 2.0, row));
        let mut neighbor_gradients = derivatives.transpose_matmul(embeddings).scaled(-2.0);
        for ((gradient, total), embedding) in
            neighbor_gradients.rows_mut().zip(totals).zip(self.embeddings.rows())
        {
            add_scaled(gradient, total, embedding);
        }
        [query_gradients, neighbor_gradients]
    }

    /// Returns the within-class and the total variance of the embeddings, which are centered.
    pub(super) fn variances(&self) -> [f64; 2] {
        let mut classes = BTreeMap::new();
        for (embedding, label) in self.embeddings.rows().zip(&self.labels) {
            let (count, sums) = classes.entry(label).or_insert_with(|| (0.0, vec![0.0; embedding.len()]));
            *count += 1.0;
            add_scaled(sums, 1.0, embedding);
        }
        let between: f64 = classes.values().map(|(count, sums)| dot(sums, sums) / count).sum();
        let total = self.embeddings.norm().powi(2);
        [(total - between).max(0.0), total].map(|scatter| scatter / self.labels.len() as f64)
    }
}

struct Softmax<'a> {
    logits: &'a mut Matrix,
    queries: &'a [Query],
    labels: &'a [i32],
}

impl Kernel for Softmax<'_> {
    type Out = f64;

    #[inline(always)]
    fn run(self) -> f64 {
        let (mut loss, mut same_class_weights) = (0.0, vec![0.0; self.labels.len()]);
        for (row, query) in self.logits.rows_mut().zip(self.queries) {
            for neighbor in &query.excluded {
                row[*neighbor] = f32::NEG_INFINITY;
            }
            let (max_logit, query_label) = (max_value(row), query.label);
            for ((value, same_class_weight), label) in
                row.iter_mut().zip(&mut same_class_weights).zip(self.labels)
            {
                let logit = *value - max_logit;
                let weight = exp(logit.max(MIN_LOGIT));
                *value = if logit > MIN_LOGIT { weight } else { 0.0 };
                *same_class_weight = if *label == query_label { *value } else { 0.0 };
            }
            // The sum is at least 1, unless every neighbor is excluded.
            let total = sum(row).max(1.0);
            let same_class_probability = sum(&same_class_weights) / total;
            loss -= libm::log(f64::from((same_class_probability + SMOOTHING) / (1.0 + SMOOTHING)));
            let factor = 1.0 / (total * (same_class_probability + SMOOTHING));
            for (value, same_class_weight) in row.iter_mut().zip(&same_class_weights) {
                *value = factor * (same_class_weight - same_class_probability * *value);
            }
        }
        loss
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin::rng::stream;

    #[test]
    fn gradients_match_finite_differences() {
        let mut rng = stream(1, "nca-test", &[]);
        let points =
            [4, 9].map(|rows| Matrix { width: 3, values: (0..3 * rows).map(|_| rng.unit_f32()).collect() });
        let neighbors = |embeddings: &Matrix| Neighbors::new(embeddings.clone(), [0, 1, 2].repeat(3));
        let queries: Vec<Query> =
            (0..4).map(|row| Query { label: row as i32, excluded: vec![row] }).collect();
        for (side, gradient) in neighbors(&points[1]).gradients(&points[0], &queries).iter().enumerate() {
            for (index, derivative) in gradient.values.iter().enumerate() {
                let loss = |shift: f32| {
                    let mut points = points.clone();
                    points[side].values[index] += shift;
                    let neighbors = neighbors(&points[1]);
                    neighbors.loss(&mut neighbors.logits(&points[0]), &queries)
                };
                let expected = (loss(0.01) - loss(-0.01)) / 0.02;
                assert!((f64::from(*derivative) - expected).abs() < 1e-3, "{derivative} {expected}");
            }
        }
    }
}
