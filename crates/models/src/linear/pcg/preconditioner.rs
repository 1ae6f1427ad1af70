//! The approximate Hessian M of `linear/plbfgs/preconditioner.rs`, on sharded features. With row curvatures
//! h, their total T and the h-weighted feature means μ:
//!
//! ```text
//! M = A + T μ μᵀ        A = penalty + S        S ≈ Σ h (x − μ)(x − μ)ᵀ
//! ```
//!
//! S is diagonal except in a small dense block of the highest-variance features, which every lane holds. The
//! block is estimated from a sample of rows that does not depend on the lanes. Each output has its own M, with the
//! same features in its block.
//!
//! A diagonal ignores that the rare features of a row change together, so it moves each as if it had to fit the row alone.
//! [`Pcg::damp_diagonal`] compensates for that under the squared hinge, which has the same curvature in all rows within the margin.

use super::kernels::Moments;
use super::line_search::Trial;
use super::prefetch::Prefetcher;
use super::rows::initial_curvature;
use super::{Epoch, Feature, OutputState, Pcg};
use crate::linear::Bias;
use crate::linear::cholesky::{factorize, rescale_to_diagonal, row_start, solve_vector};
use crate::linear::pass::add_interleaved_outer_product;
use crate::linear::plbfgs::{Loss, MAX_SCORE_CHANGE, RIDGE};
use crate::linear::standardization::{FeatureStatistics, Totals};
use dunlin::sharding::LocalRows;
use dunlin::{Block, Result};
use dunlin_math::isa::{Isa, Kernel, run_at};
use dunlin_math::loops::ln;
use serde::{Deserialize, Serialize};

/// Number of sampled rows per feature of the dense block.
pub(super) const SAMPLES_PER_BLOCK_FEATURE: usize = 64;
/// The preconditioner is recomputed when the total curvature has changed by this factor. A feature's sampled
/// scatter is replaced with the exact one when they differ by this factor.
const MAX_CURVATURE_RATIO: f64 = 2.0;
/// Maximum number of iterations between two computations of the preconditioner.
const MAX_AGE: u32 = 10;
/// The damping of the diagonal, relative to the curvature along a typical row. On text, 1 to 4 work about equally well.
const RELATIVE_DAMPING: f64 = 2.0;
/// Damping adds to a feature at most the curvature of this many rows, times the number of nonzeros per row. Without that limit,
/// it would swamp the curvature of features in small units.
const MAX_DAMPING_ROWS: f64 = 4.0;

/// The part of the preconditioner that all lanes hold. The rest is in each [`Feature`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Preconditioner {
    /// The features of the dense block, in ascending order.
    block_features: Vec<u32>,
    /// The Cholesky factor of A within the block.
    factor: Vec<f64>,
    /// The total curvature T.
    total_curvature: f64,
    /// Number of iterations since it was computed.
    age: u32,
}

impl Preconditioner {
    /// Returns the number of features in the dense block.
    pub(super) fn size(&self) -> usize {
        self.block_features.len()
    }

    /// Multiplies the dense block's part of a vector by A⁻¹.
    pub(super) fn solve_block(&self, isa: Isa, vector: &mut [f64]) {
        run_at(isa, Solve { factor: &self.factor, vector });
    }

    /// Returns the θ for which the preconditioned gradient of the weights is z = A⁻¹g − θ A⁻¹μ, and the
    /// intercept's entry of z. The arguments are μᵀA⁻¹g, μᵀA⁻¹μ and the derivative with respect to the
    /// intercept.
    pub(super) fn eliminate_intercept(
        &self,
        bias: Bias,
        [mean_dot_gradient, mean_dot_mean]: [f64; 2],
        gradient: f64,
    ) -> (f64, f64) {
        let total_curvature = self.total_curvature;
        // Eliminating the intercept leaves the matrix A + κ μ μᵀ, which the Sherman-Morrison formula inverts.
        let (inverse, kappa) = match bias {
            Bias::Auto | Bias::Free => (1.0 / total_curvature, 0.0),
            Bias::Costly => (1.0 / (total_curvature + 1.0), total_curvature / (total_curvature + 1.0)),
            Bias::None => (0.0, total_curvature),
        };
        let shift = (total_curvature * inverse * gradient + kappa * mean_dot_gradient)
            / (1.0 + kappa * mean_dot_mean);
        (shift, inverse * (gradient - total_curvature * (mean_dot_gradient - shift * mean_dot_mean)))
    }
}

impl Feature {
    /// Sets the feature's part of the preconditioner, given Σ h x, Σ h x² and Σ h.
    fn set_curvature(&mut self, moments: [f64; 2], total_curvature: f64) {
        let scatter = scatter(moments, total_curvature);
        self.mean = moments[0] / total_curvature;
        self.inverse_diagonal = 1.0 / (self.penalty_coefficient + scatter);
        self.preconditioned_mean = self.inverse_diagonal * self.mean;
        self.search_radius =
            (MAX_SCORE_CHANGE / (scatter / total_curvature).sqrt().min(self.geometric_mean.into())) as f32;
    }
}

impl Pcg {
    /// Raises the diagonal of one output's `features`. `row_norm` is the curvature-weighted mean of ‖x − μ‖² outside the dense
    /// block, in the units of the penalty.
    fn damp_diagonal(&self, features: &mut [Feature], row_norm: f64) {
        let curvature =
            self.objective.c * self.mean_row_weight * initial_curvature(Loss::SquaredHinge, self.outputs);
        let damping = RELATIVE_DAMPING * row_norm;
        let max_rows = MAX_DAMPING_ROWS * self.nonzeros_per_row;
        for feature in features {
            let limit = max_rows * f64::from(feature.geometric_mean).powi(2);
            let added = curvature * (damping * feature.penalty_coefficient).min(limit);
            feature.inverse_diagonal /= 1.0 + added * feature.inverse_diagonal;
            feature.preconditioned_mean = feature.inverse_diagonal * feature.mean;
        }
    }
}

impl OutputState {
    /// Returns the lane's part of Σ h ‖x − μ‖² outside the dense block, in the units of the penalty.
    fn scatter_outside_block(&self) -> f64 {
        let mut block_features = self.block_features.iter().map(|(index, _)| *index).peekable();
        let outside =
            self.features.iter().enumerate().filter(|(index, _)| block_features.next_if_eq(index).is_none());
        outside.map(|(_, feature)| 1.0 / (feature.inverse_diagonal * feature.penalty_coefficient) - 1.0).sum()
    }
}

fn is_close(left: f64, right: f64) -> bool {
    left <= MAX_CURVATURE_RATIO * right && right <= MAX_CURVATURE_RATIO * left
}

/// Returns Σ h (x − μ)² with a small ridge, given Σ h x, Σ h x² and Σ h.
fn scatter([sum, sum_of_squares]: [f64; 2], total_curvature: f64) -> f64 {
    (sum_of_squares - sum * sum / total_curvature).max(0.0) + RIDGE * sum_of_squares
}

/// Sorts `[score, feature]` pairs by descending score, and keeps the first `count`.
fn keep_highest(candidates: &mut Vec<[f64; 2]>, count: usize) {
    let order =
        |left: &[f64; 2], right: &[f64; 2]| right[0].total_cmp(&left[0]).then(left[1].total_cmp(&right[1]));
    if candidates.len() > count {
        candidates.select_nth_unstable_by(count, order);
        candidates.truncate(count);
    }
    candidates.sort_unstable_by(order);
}

struct Solve<'a> {
    factor: &'a [f64],
    vector: &'a mut [f64],
}

impl Kernel for Solve<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        solve_vector(self.factor, self.vector);
    }
}

/// A kernel that replaces a triangle with this many rows by its Cholesky factor.
struct Factorize<'a>(&'a mut [f64], usize);

impl Kernel for Factorize<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        factorize(self.0, self.1);
    }
}

/// A kernel that accumulates the weighted statistics of the features. Indicators, which are the majority,
/// touch only the small vector `ones`.
struct CountFeatures<'a> {
    rows: LocalRows<'a>,
    /// The weight of the rows in which a feature is 1.
    ones: &'a mut [[f64; 1]],
    /// Σ 1, Σ x, Σ x² and Σ ln |x| over the other nonzero values.
    non_binary: &'a mut [[f64; 4]],
    count: usize,
}

impl Kernel for CountFeatures<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let mut prefetcher = Prefetcher::new(self.rows);
        for row in 0..self.count {
            prefetcher.advance(row, self.ones, 1);
            let ((columns, values), weight) = (self.rows.row(row), self.rows.block().weight(row));
            for (column, value) in columns.iter().zip(values) {
                if *value == 1.0 {
                    self.ones[*column as usize][0] += weight;
                } else if *value != 0.0 {
                    let (x, log) = (f64::from(*value), f64::from(ln(value.abs().max(f32::MIN_POSITIVE))));
                    for (sum, term) in self.non_binary[*column as usize].iter_mut().zip([1.0, x, x * x, log])
                    {
                        *sum = weight.mul_add(term, *sum);
                    }
                }
            }
        }
    }
}

/// The number of outputs whose sums of [`SampleBlock`] are updated together. Their triangles must fit in the CPU cache.
const SAMPLED_OUTPUTS: usize = 4;

/// A kernel that adds h x xᵀ of the sampled rows to each output's triangle over the dense block and a last
/// feature that is always 1. The triangles of `N` outputs are interleaved.
struct SampleBlock<'a, const N: usize> {
    rows: LocalRows<'a>,
    curvatures: &'a [f32],
    outputs: usize,
    stride: usize,
    /// The one-based position in the block of each local feature, or 0.
    positions: &'a [u16],
    size: usize,
    triangles: &'a mut [Vec<[f64; N]>],
}

impl<const N: usize> Kernel for SampleBlock<'_, N> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let first_row = self.rows.block().first_row;
        let first_sampled = first_row.next_multiple_of(self.stride) - first_row;
        let mut entries = Vec::new();
        for (group, triangle) in self.triangles.iter_mut().enumerate() {
            let rows = self.curvatures.chunks_exact(self.outputs).enumerate();
            for (row, curvatures) in rows.skip(first_sampled).step_by(self.stride) {
                let (columns, values) = self.rows.row(row);
                entries.clear();
                for (column, value) in columns.iter().zip(values) {
                    if let Some(position) = self.positions[*column as usize].checked_sub(1) {
                        entries.push((usize::from(position), f64::from(*value)));
                    }
                }
                entries.push((self.size, 1.0));
                let curvature = |k: usize| curvatures.get(group * N + k).copied().map_or(0.0, f64::from);
                add_interleaved_outer_product(&entries, std::array::from_fn(curvature), triangle);
            }
        }
    }
}

impl Epoch<'_, '_> {
    /// Creates the owned features, chooses the dense block and computes the preconditioner at zero weights,
    /// where a row's curvature is proportional to its weight.
    pub(super) fn initialize_preconditioner(&mut self) -> Result<()> {
        let Pcg { objective, outputs, .. } = *self.solver;
        let curvature = objective.c * initial_curvature(objective.loss, outputs);
        // The rows' own curvatures are rounded, which would spoil the variance of a feature with a large mean.
        let block_total =
            |block: &Block| curvature * (0..block.classes().len()).map(|row| block.weight(row)).sum::<f64>();
        let lane_totals =
            (0..self.lanes.len()).map(|lane| vec![self.group.labels(lane).iter().map(block_total).sum()]);
        let total_curvature = self.group.sum(&lane_totals.collect::<Vec<_>>())?[0].max(f64::MIN_POSITIVE);

        let (mut ones, mut non_binary) = (Vec::new(), Vec::new());
        for (lane, states) in self.rows.iter().enumerate() {
            let length = self.group.features(lane).len();
            let (mut lane_ones, mut lane_non_binary) = (vec![[0.0]; length], vec![[0.0; 4]; length]);
            self.group.for_each_block(lane, &mut |block, rows| {
                let count = states[block].scores.len() / outputs;
                run_at(
                    self.solver.isa,
                    CountFeatures { rows, ones: &mut lane_ones, non_binary: &mut lane_non_binary, count },
                );
            })?;
            ones.push(lane_ones);
            non_binary.push(lane_non_binary);
        }
        self.group.reduce(&mut ones, 1)?;
        self.group.reduce(&mut non_binary, 1)?;
        let summarize = |lane: usize, index: usize| {
            let ([ones], [count, sum, sum_of_squares, log]) = (ones[lane][index], non_binary[lane][index]);
            let moments = [ones + sum, ones + sum_of_squares];
            let magnitude = if count > 0.0 { libm::exp(log / (ones + count)) } else { 1.0 };
            (
                FeatureStatistics::new(moments, [ones + count, count], total_curvature / curvature),
                moments,
                magnitude,
            )
        };
        let lane_totals = |lane: usize| {
            let mut totals = Totals::default();
            let numeric = (0..self.group.owned(lane)).filter(|index| non_binary[lane][*index][0] > 0.0);
            numeric.for_each(|index| summarize(lane, index).0.add_to(&mut totals));
            totals.to_vec()
        };
        let totals: Vec<_> = (0..self.lanes.len()).map(lane_totals).collect();
        let totals = self.group.sum(&totals)?;
        let should_standardize = objective.should_standardize(std::array::from_fn(|index| totals[index]));

        let (mut moments, mut lane_candidates) = (Vec::new(), Vec::new());
        for (lane, states) in self.lanes.iter_mut().enumerate() {
            let owned = &self.group.features(lane)[..self.group.owned(lane)];
            let (mut lane_moments, mut candidates) = (Vec::with_capacity(owned.len()), Vec::new());
            let mut features = Vec::with_capacity(owned.len());
            for (index, feature) in owned.iter().enumerate() {
                let (statistics, sums, magnitude) = summarize(lane, index);
                let coefficient = statistics.squared_scale(should_standardize);
                features.push(Feature {
                    penalty_coefficient: coefficient,
                    geometric_mean: magnitude as f32,
                    ..Feature::default()
                });
                lane_moments.push(sums.map(|sum| curvature * sum));
                // Correlations matter most between the features with the weakest penalty relative to their
                // variance.
                candidates.push([statistics.variance / coefficient, f64::from(*feature)]);
                if candidates.len() == 64 * self.solver.dense_block_size {
                    keep_highest(&mut candidates, self.solver.dense_block_size);
                }
            }
            keep_highest(&mut candidates, self.solver.dense_block_size);
            states
                .iter_mut()
                .zip(vec![features; outputs])
                .for_each(|(state, features)| state.features = features);
            moments.push(lane_moments);
            lane_candidates.push(candidates.into_flattened());
        }
        drop((ones, non_binary));
        let mut candidates = self.group.concatenate(&lane_candidates)?.as_chunks::<2>().0.to_vec();
        keep_highest(&mut candidates, self.solver.dense_block_size);
        let mut block_features: Vec<u32> =
            candidates.into_iter().map(|[_, feature]| feature as u32).collect();
        block_features.sort_unstable();
        for (lane, states) in self.lanes.iter_mut().enumerate() {
            let owned = &self.group.features(lane)[..self.group.owned(lane)];
            let locate = |(position, feature)| Some((owned.binary_search(feature).ok()?, position));
            let located = block_features.iter().enumerate().filter_map(locate).collect();
            states.iter_mut().for_each(|state| state.block_features.clone_from(&located));
        }
        self.shared_states
            .iter_mut()
            .for_each(|shared| shared.preconditioner.block_features.clone_from(&block_features));
        self.set_preconditioner(&moments, 1, &vec![total_curvature; outputs])
    }

    /// Records an iteration that ended at `trial`, and recomputes the preconditioner if it is out of date.
    pub(super) fn update_preconditioner(&mut self, trial: &Trial) -> Result<()> {
        self.shared_states.iter_mut().for_each(|shared| shared.preconditioner.age += 1);
        let previous = self.shared_states.iter().map(|shared| shared.preconditioner.total_curvature).sum();
        if self.shared_states[0].preconditioner.age < MAX_AGE
            && is_close(trial.total_curvatures.iter().sum(), previous)
        {
            return Ok(());
        }
        let (mut moments, Pcg { isa, objective, outputs, .. }) = (Vec::new(), *self.solver);
        for (lane, states) in self.rows.iter().enumerate() {
            let mut sums = vec![[0.0; 2]; self.group.features(lane).len() * outputs];
            self.group.for_each_block(lane, &mut |block, rows| {
                let curvatures = &states[block].curvatures;
                run_at(isa, Moments { rows, curvatures, outputs, c: objective.c, moments: &mut sums });
            })?;
            moments.push(sums);
        }
        self.group.reduce(&mut moments, outputs)?;
        self.set_preconditioner(&moments, outputs, &trial.total_curvatures)
    }

    /// Sets the preconditioner, given Σ h x and Σ h x² of each lane's owned features, and Σ h of each output. `moments`
    /// has `width` entries per feature: one per output, or one for all.
    fn set_preconditioner(
        &mut self,
        moments: &[Vec<[f64; 2]>],
        width: usize,
        total_curvatures: &[f64],
    ) -> Result<()> {
        let (isa, size) = (self.solver.isa, self.shared_states[0].preconditioner.size());
        let is_damped = self.solver.objective.loss == Loss::SquaredHinge;
        let mut lane_sums = Vec::new();
        for (lane, moments) in moments.iter().enumerate() {
            let mut lane_sum = Vec::new();
            for (output, sample) in self.sample_block(lane)?.into_iter().enumerate() {
                let (state, total_curvature) = (&mut self.lanes[lane][output], total_curvatures[output]);
                let column = output % width;
                for (feature, moments) in state.features.iter_mut().zip(moments.chunks_exact(width)) {
                    feature.set_curvature(moments[column], total_curvature);
                }
                let mut exact = vec![[0.0; 3]; size];
                for (index, position) in &state.block_features {
                    let Feature { mean, penalty_coefficient: coefficient, .. } = state.features[*index];
                    exact[*position] =
                        [mean, scatter(moments[index * width + column], total_curvature), coefficient];
                }
                lane_sum.push(if is_damped { state.scatter_outside_block() } else { 0.0 });
                lane_sum.extend(sample.into_iter().chain(exact.into_flattened()));
            }
            lane_sums.push(lane_sum);
        }
        let sums = self.group.sum(&lane_sums)?;
        for (output, sums) in sums.chunks_exact(1 + row_start(size + 1) + 3 * size).enumerate() {
            let (scatter_outside_block, (sample, exact)) = (sums[0], sums[1..].split_at(row_start(size + 1)));
            let (exact, total_curvature) = (exact.as_chunks::<3>().0, total_curvatures[output]);
            let mut factor = estimate_block(sample, exact, total_curvature);
            run_at(isa, Factorize(&mut factor, size));

            let preconditioner = &mut self.shared_states[output].preconditioner;
            (preconditioner.factor, preconditioner.total_curvature, preconditioner.age) =
                (factor, total_curvature, 0);
            let mut means: Vec<f64> = exact.iter().map(|[mean, ..]| *mean).collect();
            preconditioner.solve_block(isa, &mut means);
            for state in self.lanes.iter_mut().map(|lane| &mut lane[output]) {
                if scatter_outside_block > 0.0 {
                    self.solver.damp_diagonal(&mut state.features, scatter_outside_block / total_curvature);
                }
                for (index, position) in &state.block_features {
                    state.features[*index].preconditioned_mean = means[*position];
                }
            }
        }
        Ok(())
    }

    /// Returns the sums of [`SampleBlock`] over the rows of a hosted lane.
    fn sample_block(&self, lane: usize) -> Result<Vec<Vec<f64>>> {
        let block_features = &self.shared_states[0].preconditioner.block_features;
        // Few features are in the dense block, so a one-hash Bloom filter rules out most of the others
        // without a search.
        let mut bloom_filter = [false; 1 << 14];
        block_features
            .iter()
            .for_each(|block_feature| bloom_filter[*block_feature as usize % bloom_filter.len()] = true);
        let position = |feature: &u32| match bloom_filter[*feature as usize % bloom_filter.len()] {
            true => block_features.binary_search(feature).map_or(0, |position| position as u16 + 1),
            false => 0,
        };
        let positions: Vec<u16> = self.group.features(lane).iter().map(position).collect();
        match self.solver.outputs {
            1 => self.sample_groups::<1>(lane, &positions),
            _ => self.sample_groups::<SAMPLED_OUTPUTS>(lane, &positions),
        }
    }

    /// Implements [`Epoch::sample_block`] for groups of `N` outputs.
    fn sample_groups<const N: usize>(&self, lane: usize, positions: &[u16]) -> Result<Vec<Vec<f64>>> {
        let Pcg { isa, outputs, sample_stride: stride, .. } = *self.solver;
        let size = self.shared_states[0].preconditioner.size();
        let mut sums = vec![vec![[0.0; N]; row_start(size + 1)]; outputs.div_ceil(N)];
        self.group.for_each_block(lane, &mut |block, rows| {
            let curvatures = &self.rows[lane][block].curvatures;
            run_at(
                isa,
                SampleBlock { rows, curvatures, outputs, stride, positions, size, triangles: &mut sums },
            );
        })?;
        Ok((0..outputs)
            .map(|output| sums[output / N].iter().map(|group| group[output % N]).collect())
            .collect())
    }
}

/// Returns the triangle of A within the dense block. `sample` holds the sums of [`SampleBlock`], `exact` the
/// mean, scatter and penalty coefficient of each feature in the block, and `total_curvature` the curvature of
/// all rows.
fn estimate_block(sample: &[f64], exact: &[[f64; 3]], total_curvature: f64) -> Vec<f64> {
    let (products, last_row) = sample.split_at(row_start(exact.len()));
    let sampled_curvature = last_row[exact.len()];
    let (mut triangle, mut diagonal) = (vec![0.0; products.len()], Vec::new());
    for (row, [_, exact_scatter, _]) in exact.iter().enumerate() {
        let start = row_start(row);
        if sampled_curvature > 0.0 {
            let scale = total_curvature / sampled_curvature;
            for column in 0..row {
                let centered =
                    products[start + column] - last_row[row] * last_row[column] / sampled_curvature;
                triangle[start + column] = scale * centered;
            }
            triangle[start + row] =
                scale * scatter([last_row[row], products[start + row]], sampled_curvature);
        }
        // Rescaling would break exact dependencies, such as those among the indicators of one column. It is
        // therefore reserved for features that the sample misrepresents.
        let sampled = triangle[start + row];
        diagonal.push(if is_close(sampled, *exact_scatter) { sampled } else { *exact_scatter });
    }
    rescale_to_diagonal(&mut triangle, &diagonal, 1.0);
    for (row, [.., coefficient]) in exact.iter().enumerate() {
        triangle[row_start(row) + row] += coefficient;
    }
    triangle
}
