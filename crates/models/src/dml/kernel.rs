//! Mini-batch gradient kernels of the `descent` solver, compiled once per instruction set.
//!
//! Every operation adds a multiple of one row to another with fused multiply-adds in a fixed order, so all
//! instruction sets give bitwise identical results. The table holds Lᵀ: row j is column j of L, padded with
//! zeros from `rank` to `stride`.

use super::pairs::{Pairs, Rows};
use dunlin::{Table, TableMut};
use dunlin_math::isa::{Isa, Kernel, run_at};

/// The maximum norm of a relative step. A norm below 1 keeps L invertible at any learning rate.
const MAX_STEP_NORM: f32 = 0.7;

/// The inputs and hyperparameters of a pass over pairs.
#[derive(Clone, Copy)]
pub(super) struct PairPass<'a> {
    pub(super) rows: Rows<'a>,
    pub(super) pairs: &'a Pairs,
    /// The order in which pairs are visited.
    pub(super) order: &'a [u32],
    /// The scale factor of each feature; 0 excludes the feature.
    pub(super) scales: &'a [f32],
    pub(super) rank: usize,
    pub(super) batch: usize,
    pub(super) rate: f32,
    pub(super) lambda: f32,
    pub(super) margin: f32,
    pub(super) prior: f32,
}

/// The scaled differences δ of a batch in CSR format, and their embeddings z = L δ.
#[derive(Default)]
pub(super) struct Differences {
    offsets: Vec<usize>,
    columns: Vec<u32>,
    values: Vec<f32>,
    /// The embeddings, of shape (pairs, stride).
    embeddings: Vec<f32>,
    /// The derivative of each pair's loss with respect to |z|²: 1, −λ or 0.
    weights: Vec<f32>,
}

/// Trains on all batches and returns the summed loss, measured before each batch's update. Stops early and
/// returns NaN if the loss or gradient is not finite.
pub(super) fn train(isa: Isa, pass: &PairPass, table: &mut TableMut<f32>) -> f64 {
    run_at(isa, TrainBatches(pass, table))
}

struct TrainBatches<'a, 't>(&'a PairPass<'a>, &'a mut TableMut<'t, f32>);

impl Kernel for TrainBatches<'_, '_> {
    type Out = f64;

    #[inline(always)]
    fn run(self) -> f64 {
        train_batches(self.0, self.1)
    }
}

/// Returns the squared distance |L δ|² of each pair, in order.
pub(super) fn distances(isa: Isa, pass: &PairPass, table: Table<f32>) -> Vec<f32> {
    run_at(isa, Distances(pass, table))
}

struct Distances<'a, 't>(&'a PairPass<'a>, Table<'t, f32>);

impl Kernel for Distances<'_, '_> {
    type Out = Vec<f32>;

    #[inline(always)]
    fn run(self) -> Vec<f32> {
        let Distances(pass, table) = self;
        let (mut batch, mut out) = (Differences::default(), Vec::with_capacity(pass.pairs.rows.len()));
        for pairs in pass.pairs.rows.chunks(pass.batch) {
            batch.fill(pass, pairs.iter().copied());
            batch.project(table.stride(), |row| table.padded(row));
            out.extend(batch.embeddings.chunks_exact(table.stride()).map(squared_norm));
        }
        out
    }
}

/// Passes L x for each row to `out`, in order and padded to the table's stride.
pub(super) fn embeddings(isa: Isa, rows: &Rows, scales: &[f32], table: Table<f32>, out: EmbeddingSink) {
    run_at(isa, Embeddings { rows, scales, table, out });
}

/// A callback that receives a row index and L x.
pub(super) type EmbeddingSink<'a> = &'a mut dyn FnMut(usize, &[f32]);

struct Embeddings<'a, 't> {
    rows: &'a Rows<'a>,
    scales: &'a [f32],
    table: Table<'t, f32>,
    out: EmbeddingSink<'a>,
}

impl Kernel for Embeddings<'_, '_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let Embeddings { rows, scales, table, out } = self;
        let mut embedding = vec![0.0; table.stride()];
        for row in 0..rows.classes().len() {
            embedding.fill(0.0);
            rows.for_each_value(row, |column, value| {
                if let Some(scale) = scales.get(column) {
                    add_scaled(&mut embedding, value * scale, table.padded(column));
                }
            });
            out(row, &embedding);
        }
    }
}

#[inline(always)]
fn train_batches(pass: &PairPass, table: &mut TableMut<f32>) -> f64 {
    let (mut loss, mut batch) = (0.0, Differences::default());
    let mut gradient = vec![0.0; pass.rank * table.stride()];
    for order in pass.order.chunks(pass.batch) {
        batch.fill(pass, order.iter().map(|index| pass.pairs.rows[*index as usize]));
        batch.project(table.stride(), |row| table.padded(row));
        let batch_loss = batch.compute_loss(pass, order, table.stride());
        let is_finite = if pass.prior > 0.0 {
            relative_gradient_step(pass, &batch, table, &mut gradient)
        } else {
            sgd_step(pass, &batch, table);
            true
        };
        if !is_finite || !batch_loss.is_finite() {
            return f64::NAN;
        }
        loss += batch_loss;
    }
    loss
}

impl Differences {
    /// Computes the scaled differences of `pairs`, omitting the entries that are 0.
    #[inline(always)]
    fn fill(&mut self, pass: &PairPass, pairs: impl Iterator<Item = [u32; 2]>) {
        self.columns.clear();
        self.values.clear();
        self.offsets.clear();
        self.offsets.push(0);
        for pair in pairs {
            pass.rows.difference(pair, |column, value| {
                let value = value * pass.scales.get(column).copied().unwrap_or(0.0);
                if value != 0.0 {
                    self.columns.push(column as u32);
                    self.values.push(value);
                }
            });
            self.offsets.push(self.columns.len());
        }
    }

    /// Computes z = L δ for every pair.
    #[inline(always)]
    fn project<'t>(&mut self, stride: usize, row: impl Fn(usize) -> &'t [f32]) {
        self.embeddings.clear();
        self.embeddings.resize((self.offsets.len() - 1) * stride, 0.0);
        for (embedding, bounds) in self.embeddings.chunks_exact_mut(stride).zip(self.offsets.windows(2)) {
            let columns = self.columns[bounds[0]..bounds[1]].chunks(4);
            for (columns, values) in columns.zip(self.values[bounds[0]..bounds[1]].chunks(4)) {
                if let (&[a, b, c, d], &[v, w, x, y]) = (columns, values) {
                    let rows = [a, b, c, d].map(|column| row(column as usize));
                    add_four_scaled(embedding, [v, w, x, y], rows);
                } else {
                    let pairs = columns.iter().zip(values);
                    pairs.for_each(|(column, value)| add_scaled(embedding, *value, row(*column as usize)));
                }
            }
        }
    }

    /// Computes the derivatives in `weights` and returns the summed loss.
    #[inline(always)]
    fn compute_loss(&mut self, pass: &PairPass, order: &[u32], stride: usize) -> f64 {
        let mut loss = 0.0;
        self.weights.clear();
        for (embedding, index) in self.embeddings.chunks_exact(stride).zip(order) {
            let (pair_loss, weight) = pass.loss(squared_norm(embedding), pass.pairs.similar[*index as usize]);
            loss += f64::from(pair_loss);
            self.weights.push(weight);
        }
        loss
    }
}

impl PairPass<'_> {
    /// Returns a pair's loss and its derivative with respect to the squared distance.
    #[inline(always)]
    pub(super) fn loss(&self, distance: f32, similar: bool) -> (f32, f32) {
        match (similar, distance < self.margin) {
            (true, _) => (distance, 1.0),
            (false, true) => (self.lambda * (self.margin - distance), -self.lambda),
            // A NaN distance reaches this arm and must propagate.
            (false, false) => (distance * 0.0, 0.0),
        }
    }
}

/// Applies L ← L − η · 2/b Σ w z δᵀ for a batch of b pairs, where η = rate · features and w is a pair's entry
/// in `batch.weights`.
#[inline(always)]
fn sgd_step(pass: &PairPass, batch: &Differences, table: &mut TableMut<f32>) {
    let stride = table.stride();
    let step = -pass.rate * table.rows() as f32 * 2.0 / batch.weights.len() as f32;
    for (index, (embedding, weight)) in batch.embeddings.chunks_exact(stride).zip(&batch.weights).enumerate()
    {
        if *weight != 0.0 {
            for entry in batch.offsets[index]..batch.offsets[index + 1] {
                let row = table.padded_mut(batch.columns[entry] as usize);
                add_scaled(row, step * weight * batch.values[entry], embedding);
            }
        }
    }
}

/// Applies the relative gradient step L ← L − η G L for a batch of b pairs with d features, where
///
/// ```text
/// G = 2/b Σ w z zᵀ + μ/d (L Lᵀ − I)        η = rate · d / (1 + μ)
/// ```
///
/// μ is `pass.prior`, and w is a pair's entry in `batch.weights`. The step is clipped so that the norm of η G
/// is at most [`MAX_STEP_NORM`]. Returns false if G is not finite.
#[inline(always)]
fn relative_gradient_step(
    pass: &PairPass,
    batch: &Differences,
    table: &mut TableMut<f32>,
    gradient: &mut [f32],
) -> bool {
    let (stride, features) = (table.stride(), table.rows());
    let (rank, prior_weight) = (pass.rank, pass.prior / (1.0 + pass.prior));
    let pair_weight = 2.0 * features as f32 / (batch.weights.len() as f32 * (1.0 + pass.prior));
    gradient.fill(0.0);
    let embeddings = batch.embeddings.chunks_exact(stride);
    add_outer(gradient, rank, embeddings.zip(batch.weights.iter().map(|weight| weight * pair_weight)));
    add_outer(gradient, rank, (0..features).map(|row| (table.padded(row), prior_weight)));
    (0..rank).for_each(|i| gradient[i * stride + i] -= prior_weight);
    let norm = squared_norm(gradient).sqrt();
    if !norm.is_finite() {
        return false;
    }
    let step = if pass.rate * norm > MAX_STEP_NORM { MAX_STEP_NORM / norm } else { pass.rate };
    let mut old_row = vec![0.0; stride];
    for feature in 0..features {
        let row = table.padded_mut(feature);
        old_row.copy_from_slice(row);
        for (old_values, gradient) in old_row[..rank].chunks(4).zip(gradient.chunks(4 * stride)) {
            if let &[a, b, c, d] = old_values {
                let gradient_rows =
                    [gradient, &gradient[stride..], &gradient[2 * stride..], &gradient[3 * stride..]];
                add_four_scaled(row, [a, b, c, d].map(|value| -step * value), gradient_rows);
            } else {
                let rest = old_values.iter().zip(gradient.chunks_exact(stride));
                rest.for_each(|(value, gradient)| add_scaled(row, -step * value, gradient));
            }
        }
    }
    true
}

/// Adds Σ weight · row rowᵀ to `gram`, four rows at a time, skipping rows of weight 0.
#[inline(always)]
fn add_outer<'a>(gram: &mut [f32], rank: usize, rows: impl Iterator<Item = (&'a [f32], f32)>) {
    let stride = gram.len() / rank;
    let mut pending: [(&[f32], f32); 4] = [(&[], 0.0); 4];
    let mut count = 0;
    for row in rows.filter(|row| row.1 != 0.0) {
        pending[count] = row;
        count += 1;
        if count == 4 {
            count = 0;
            for (i, sums) in gram.chunks_exact_mut(stride).enumerate() {
                add_four_scaled(sums, pending.map(|(row, weight)| weight * row[i]), pending.map(|row| row.0));
            }
        }
    }
    for (row, weight) in &pending[..count] {
        for (i, sums) in gram.chunks_exact_mut(stride).enumerate() {
            add_scaled(sums, weight * row[i], row);
        }
    }
}

/// Computes `out += factor · row`.
#[inline(always)]
fn add_scaled(out: &mut [f32], factor: f32, row: &[f32]) {
    for (out, value) in out.iter_mut().zip(row) {
        *out = factor.mul_add(*value, *out);
    }
}

/// Computes `out += factor · row` for four rows in sequence.
#[inline(always)]
fn add_four_scaled(out: &mut [f32], factors: [f32; 4], rows: [&[f32]; 4]) {
    let count = out.len();
    let [a, b, c, d] = rows.map(|row| &row[..count]);
    for index in 0..count {
        let partial_sum = factors[1].mul_add(b[index], factors[0].mul_add(a[index], out[index]));
        out[index] = factors[3].mul_add(d[index], factors[2].mul_add(c[index], partial_sum));
    }
}

/// Returns the sum of squares, using sixteen accumulators and a pairwise reduction.
#[inline(always)]
fn squared_norm(values: &[f32]) -> f32 {
    let mut sums = [0.0f32; 16];
    for values in values.chunks(16) {
        for (sum, value) in sums.iter_mut().zip(values) {
            *sum = value.mul_add(*value, *sum);
        }
    }
    let mut half = 8;
    while half > 0 {
        for index in 0..half {
            sums[index] += sums[index + half];
        }
        half /= 2;
    }
    sums[0]
}
