//! Initializes the NCA map by choosing the best of a few feature scalings and projecting onto the principal
//! axes of the scaled rows, or by rescaling the map of a parent model.

use super::loss::{Neighbors, Query};
use super::matrix::{Matrix, add_scaled, dot};
use dunlin::rng::stream;
use dunlin::{Error, Result};

/// The maximum number of rows on which the scalings are compared.
const MAX_ROWS: usize = 1024;
/// Candidates for the mean squared distance between two rows, which sets the size of a neighborhood.
const CANDIDATE_DISTANCES: [f32; 6] = [4.0, 8.0, 16.0, 32.0, 64.0, 128.0];
const POWER_ITERATIONS: usize = 3;

/// Returns the feature scales and the global multiplier that give the centered `rows` the lowest
/// leave-one-out loss.
///
/// `standard_scales` holds the scales for unit variance. They suit columns in different units but amplify
/// rarely used pixels and words. If `per_feature` is true, scaling to unit range and keeping the original
/// units are therefore also tried.
pub(super) fn select_scaling(
    rows: &Matrix,
    labels: &[i32],
    standard_scales: &[f32],
    per_feature: bool,
) -> Result<(Vec<f32>, f32)> {
    let mut bounds = vec![(f32::INFINITY, f32::NEG_INFINITY); rows.width];
    for row in rows.rows() {
        for ((low, high), value) in bounds.iter_mut().zip(row) {
            (*low, *high) = (low.min(*value), high.max(*value));
        }
    }
    let candidates_for_feature =
        |((low, high), standard_scale): (&(f32, f32), &f32)| match high > low && *standard_scale > 0.0 {
            true => [*standard_scale, 1.0 / (high - low), 1.0],
            false => [0.0; 3],
        };
    let candidate_scales: Vec<[f32; 3]> =
        bounds.iter().zip(standard_scales).map(candidates_for_feature).collect();
    let labels = &labels[..labels.len().min(MAX_ROWS)];
    let queries: Vec<Query> =
        labels.iter().zip(0..).map(|(label, row)| Query { label: *label, excluded: vec![row] }).collect();
    let (mut best, mut best_loss) = (None, f64::INFINITY);
    for candidate in 0..if per_feature { 3 } else { 1 } {
        let scales: Vec<f32> = candidate_scales.iter().map(|scales| scales[candidate]).collect();
        let mut sample = rows.clone();
        sample.scale_columns(&scales);
        // This factor makes the mean squared distance between two rows 1.
        let normalizer = ((0.5 * sample.height() as f64).sqrt() / sample.norm()) as f32;
        if !normalizer.is_normal() {
            continue;
        }
        sample.values.truncate(labels.len() * rows.width);
        let sample = sample.scaled(normalizer);
        let neighbors = Neighbors::new(sample.clone(), labels.to_vec());
        let logits = neighbors.logits(&sample);
        for distance in CANDIDATE_DISTANCES {
            let loss = neighbors.loss(&mut logits.clone().scaled(distance), &queries);
            if loss < best_loss {
                best_loss = loss;
                best = Some((scales.iter().map(|scale| scale * normalizer).collect(), distance.sqrt()));
            }
        }
    }
    best.ok_or_else(|| Error::Data("dml: every feature is constant; at least one must vary. Center any whose values are large but close together".into()))
}

/// Converts the `transform` of a parent into a map for `rows` that were multiplied by `scales`. A saved map has the size
/// of `margin`, so the size of a neighborhood is chosen again.
pub(super) fn from_parent(
    mut transform: Matrix,
    rows: &Matrix,
    labels: &[i32],
    scales: &[f32],
) -> Result<Matrix> {
    for (row, scale) in transform.rows_mut().zip(scales) {
        row.iter_mut().for_each(|value| *value = if *scale > 0.0 { *value / scale } else { 0.0 });
    }
    let (normalizers, global_scale) =
        select_scaling(&rows.matmul(&transform), labels, &vec![1.0; transform.width], false)?;
    transform.scale_columns(&normalizers);
    Ok(transform.scaled(global_scale))
}

/// Returns a (features, `rank`) matrix whose columns approximately span the principal subspace of the
/// centered `rows`.
pub(super) fn principal_axes(rows: &Matrix, rank: usize) -> Matrix {
    let mut identity = Matrix::zeros(rank, rank);
    identity.values.iter_mut().step_by(rank + 1).for_each(|value| *value = 1.0);
    if rank == rows.width {
        return identity;
    }
    let (mut axes, mut rng) = (Matrix::zeros(rank, rows.width), stream(0, "nca-axes", &[]));
    axes.values.fill_with(|| rng.unit_f32() - 0.5);
    for _ in 0..POWER_ITERATIONS {
        axes = axes.matmul_transpose(rows).matmul(rows);
        orthonormalize(&mut axes);
    }
    axes.transpose_matmul(&identity)
}

/// Orthonormalizes the rows by modified Gram-Schmidt. Linearly dependent rows become zero.
fn orthonormalize(axes: &mut Matrix) {
    let width = axes.width;
    for index in 0..axes.height() {
        let (previous_axes, axis) = axes.values[..(index + 1) * width].split_at_mut(index * width);
        let norm_before = dot(axis, axis).sqrt();
        // A second pass removes the rounding errors of the first.
        for other in previous_axes.chunks_exact(width).chain(previous_axes.chunks_exact(width)) {
            let projection = dot(axis, other) as f32;
            add_scaled(axis, -projection, other);
        }
        let norm_after = dot(axis, axis).sqrt();
        let factor = if norm_after > 1e-5 * norm_before { norm_after.recip() as f32 } else { 0.0 };
        axis.iter_mut().for_each(|value| *value *= factor);
    }
}
