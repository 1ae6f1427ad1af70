//! Preconditioned nonlinear conjugate gradients on [sharded features](dunlin::sharding), for the L2 penalty.
//!
//! The objective, the preconditioner and the convergence test are those of `linear/plbfgs.rs`. The method
//! uses only sums over rows and features, so the number of lanes affects nothing but rounding. Unlike
//! `plbfgs`, it divides all work on vectors among the lanes, and exchanges only the features that they share.
//!
//! An epoch is one iteration:
//!
//! 1. Each feature's owner lane distributes its entry of the direction d, and each lane computes x·d for its
//!    rows.
//! 2. A line search on the cached scores finds the step. It reads no features.
//! 3. Each lane computes the gradient g of its rows, and the owners add it up.
//! 4. The owners set d ← −z + β d, with z = M⁻¹g and the β of Hestenes and Stiefel.
//!
//! With an accurate line search, this takes as many iterations as L-BFGS and needs no history.

mod kernels;
mod line_search;
mod preconditioner;
#[cfg(test)]
mod tests;

use super::Local;
use crate::linear::Bias;
use crate::linear::plbfgs::{MAX_SCORE_CHANGE, Objective};
use dunlin::sharding::{ShardGroup, Sharded};
use dunlin::{Error, Result, Shape, Sums};
use dunlin_math::isa::{self, Isa, run_at};
use kernels::{Gradient, ScoreDerivatives};
use line_search::Trial;
use preconditioner::Preconditioner;
use serde::{Deserialize, Serialize};

/// β is set to 0 if the term β d would cancel more than this fraction of the descent along −z.
const MAX_LOST_DESCENT: f64 = 0.9;

/// The solver, sized for one dataset.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pcg {
    objective: Objective,
    /// Maximum number of features in the dense block of the preconditioner.
    dense_block_size: usize,
    /// The dense block is estimated from every row whose index is a multiple of this.
    sample_stride: usize,
    isa: Isa,
}

/// The state of a data block.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct BlockState {
    rows: RowState,
    /// The state of the lane. Only the lane's first block has it, and only once the first epoch has run.
    lane: Option<LaneState>,
}

/// The state of a block's rows.
#[derive(Debug, Default, Serialize, Deserialize)]
struct RowState {
    /// w·x + b.
    scores: Vec<f64>,
    /// The derivative x·d of each score along the direction d.
    #[serde(skip)]
    score_derivatives: Vec<f64>,
    /// The negative first derivative of the weighted loss at the last trial step, without the factor C.
    #[serde(skip)]
    residuals: Vec<f32>,
    /// The corresponding second derivative.
    #[serde(skip)]
    curvatures: Vec<f32>,
}

/// The state of a feature, kept by the lane that owns it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Feature {
    weight: f64,
    /// The derivative of the objective.
    gradient: f64,
    /// The feature's coefficient in the penalty.
    penalty_coefficient: f64,
    /// The curvature-weighted mean μ.
    mean: f64,
    /// The entry of A⁻¹μ; see [`Preconditioner`].
    preconditioned_mean: f64,
    /// The diagonal entry of A⁻¹, unless the feature is in the dense block.
    inverse_diagonal: f64,
    /// The geometric mean of the nonzero magnitudes.
    geometric_mean: f32,
    /// The convergence test assumes that the optimal weight is within this distance, plus |weight|, of
    /// `weight`.
    search_radius: f32,
}

/// The state of a lane.
#[derive(Debug, Default, Serialize, Deserialize)]
struct LaneState {
    features: Vec<Feature>,
    /// The direction, with one entry for each feature that the lane uses. Single precision halves its
    /// traffic, and the step uses the same values.
    direction: Vec<f32>,
    /// The local index and the position of each owned feature in the dense block.
    block_features: Vec<(usize, usize)>,
    /// The lane's part of w·d and d·d, weighted by the penalty's coefficients.
    penalty_products: [f64; 2],
    /// A copy of the state that all lanes agree on.
    shared_state: SharedState,
    /// The gradient of the loss, later overwritten with z. It has one entry for each feature that the lane
    /// uses.
    #[serde(skip)]
    scratch: Vec<[f64; 1]>,
}

/// The state that is identical on all lanes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct SharedState {
    /// The intercept, the derivative of the objective with respect to it, and its entry of the direction.
    intercept: f64,
    intercept_gradient: f64,
    intercept_direction: f64,
    preconditioner: Preconditioner,
    /// The penalty and the number of nonzero weights, including the intercept.
    penalty: f64,
    nonzeros: f64,
    /// A lower bound on the optimum.
    lower_bound: f64,
}

/// The working state of an epoch on one worker.
struct Epoch<'a, 'g> {
    solver: &'a Pcg,
    group: &'a mut ShardGroup<'g>,
    /// The rows of each block, by hosted lane.
    rows: Vec<Vec<&'a mut RowState>>,
    lanes: Vec<&'a mut LaneState>,
    shared_state: SharedState,
}

impl BlockState {
    /// Returns the state of `rows` rows at zero weights.
    pub(super) fn new(rows: usize) -> BlockState {
        BlockState { rows: RowState { scores: vec![0.0; rows], ..RowState::default() }, lane: None }
    }

    /// Returns the score of each row.
    pub(super) fn margins(&self) -> Vec<f32> {
        self.rows.scores.iter().map(|score| *score as f32).collect()
    }

    /// Adds the sums `penalty`, `nonzeros` and `bound` of the entire model, if this is a lane's first block.
    pub(super) fn add_model_sums(&self, sums: &mut Sums) {
        if let Some(LaneState { shared_state, .. }) = &self.lane {
            sums.add("penalty", shared_state.penalty);
            sums.add("nonzeros", shared_state.nonzeros);
            sums.add("bound", shared_state.lower_bound);
        }
    }
}

impl Pcg {
    pub(super) fn new(objective: Objective, shape: &Shape) -> Pcg {
        let dense_block_size = (4 * (shape.entries / shape.rows.max(1) + 1)).clamp(128, 256);
        let sample_stride =
            (shape.rows / (preconditioner::SAMPLES_PER_BLOCK_FEATURE * dense_block_size)).max(1);
        Pcg { objective, dense_block_size, sample_stride, isa: isa::level() }
    }

    /// Returns the approximate bytes of solver state on all lanes, given whether the data is in memory. If it
    /// is not, the per-feature state is counted by [`Sharded::feature_bytes`] instead, because most hashed
    /// features may be unused.
    pub(super) fn state_bytes(&self, shape: &Shape, is_in_memory: bool) -> f64 {
        let features = self.feature_bytes(shape.columns, shape.columns) + 4 * shape.entries;
        (32 * shape.rows + if is_in_memory { features } else { 0 }) as f64
    }

    /// Returns the intercept's coefficient in the penalty.
    fn intercept_coefficient(&self) -> f64 {
        f64::from(self.objective.bias == Bias::Costly)
    }

    fn divergence_error(&self) -> Error {
        let c = self.objective.c;
        Error::Diverged(format!(
            "logistic: the gradient is not finite; scale the features down or lower `c` (it is {c})"
        ))
    }
}

impl Sharded<Local> for Pcg {
    fn epoch(&self, group: &mut ShardGroup, locals: &mut [Vec<&mut Local>]) -> Result<()> {
        let (mut rows, mut lanes, mut is_first) = (Vec::new(), Vec::new(), false);
        for locals in locals {
            let mut blocks = Vec::new();
            for local in locals {
                let Some(BlockState { rows, lane }) = &mut local.pcg else {
                    return Err(Error::Usage(
                        "logistic: the checkpoint was not written by solver=pcg; resume with its --strategy"
                            .into(),
                    ));
                };
                if blocks.is_empty() {
                    is_first = lane.is_none();
                    lanes.push(lane.get_or_insert_default());
                }
                blocks.push(rows);
            }
            rows.push(blocks);
        }
        let shared_state = lanes.first().map(|lane| lane.shared_state.clone()).unwrap_or_default();
        let mut epoch = Epoch { solver: self, group, rows, lanes, shared_state };
        if is_first {
            epoch.initialize()?;
        }
        epoch.iterate()?;
        let Epoch { lanes, shared_state, .. } = epoch;
        lanes.into_iter().for_each(|lane| lane.shared_state.clone_from(&shared_state));
        Ok(())
    }

    fn feature_bytes(&self, used: usize, owned: usize) -> usize {
        // The direction, the scratch vector and the moments of the preconditioner.
        (4 + 8 + 16) * used + size_of::<Feature>() * owned
    }

    fn weights(&self, first_local: &Local, owned: &mut [f32], trailing: &mut [f32]) {
        let Some(lane) = first_local.pcg.as_ref().and_then(|block| block.lane.as_ref()) else { return };
        owned.iter_mut().zip(&lane.features).for_each(|(weight, feature)| *weight = feature.weight as f32);
        trailing.fill(lane.shared_state.intercept as f32);
    }
}

impl Epoch<'_, '_> {
    /// Computes the preconditioner and the first direction, at zero weights.
    fn initialize(&mut self) -> Result<()> {
        for (index, lane) in self.lanes.iter_mut().enumerate() {
            lane.direction = vec![0.0; self.group.features(index).len()];
        }
        self.rows.iter_mut().flatten().for_each(|rows| rows.score_derivatives = vec![0.0; rows.scores.len()]);
        let start = self.evaluate(0.0)?;
        self.initialize_preconditioner(start.total_curvature)?;
        self.update_direction(&start)
    }

    fn iterate(&mut self) -> Result<()> {
        let mut directions: Vec<_> =
            self.lanes.iter_mut().map(|lane| std::mem::take(&mut lane.direction)).collect();
        self.group.distribute(&mut directions)?;
        let (isa, intercept) = (self.solver.isa, self.shared_state.intercept_direction);
        for (index, direction) in directions.into_iter().enumerate() {
            let states = &mut self.rows[index];
            self.group.for_each_block(index, &mut |block, rows| {
                run_at(
                    isa,
                    ScoreDerivatives { rows, direction: &direction, intercept, state: states[block] },
                );
            })?;
            self.lanes[index].direction = direction;
        }
        let trial = self.line_search()?;
        for rows in self.rows.iter_mut().flatten() {
            rows.scores
                .iter_mut()
                .zip(&rows.score_derivatives)
                .for_each(|(score, score_derivative)| *score += trial.step * score_derivative);
        }
        if self.shared_state.preconditioner.advance(&trial) {
            self.refresh_preconditioner(trial.total_curvature)?;
        }
        self.update_direction(&trial)
    }

    /// Sets each lane's scratch vector to the gradient of the loss at the last trial step.
    fn compute_gradient(&mut self) -> Result<()> {
        let (isa, c) = (self.solver.isa, self.solver.objective.c);
        let mut gradients: Vec<_> =
            self.lanes.iter_mut().map(|lane| std::mem::take(&mut lane.scratch)).collect();
        for (index, (gradient, states)) in gradients.iter_mut().zip(&self.rows).enumerate() {
            gradient.clear();
            gradient.resize(self.group.features(index).len(), [0.0]);
            self.group.for_each_block(index, &mut |block, rows| {
                run_at(isa, Gradient { rows, residuals: &states[block].residuals, c, gradient });
            })?;
        }
        self.group.reduce(&mut gradients)?;
        self.lanes.iter_mut().zip(gradients).for_each(|(lane, gradient)| lane.scratch = gradient);
        Ok(())
    }

    /// Moves the weights by the step of `trial`, which must be the last one evaluated. Then computes the
    /// gradient, the lower bound and the next direction there.
    fn update_direction(&mut self, trial: &Trial) -> Result<()> {
        self.compute_gradient()?;
        let (bias, coefficient) = (self.solver.objective.bias, self.solver.intercept_coefficient());
        let shared_state = &mut self.shared_state;
        shared_state.intercept += trial.step * shared_state.intercept_direction;
        let intercept_gradient = if bias.is_enabled() {
            trial.intercept_slope + coefficient * shared_state.intercept
        } else {
            0.0
        };

        let mut lane_sums = Vec::new();
        for lane in &mut self.lanes {
            let (mut mean_dot_gradient, mut mean_dot_mean) = (0.0, 0.0);
            for ((feature, d), [g]) in lane.features.iter_mut().zip(&lane.direction).zip(&mut lane.scratch) {
                feature.weight += trial.step * f64::from(*d);
                *g += feature.penalty_coefficient * feature.weight;
                mean_dot_gradient += feature.preconditioned_mean * *g;
                mean_dot_mean += feature.preconditioned_mean * feature.mean;
            }
            let mut lane_sum = vec![0.0; shared_state.preconditioner.size() + 2];
            (lane_sum[0], lane_sum[1]) = (mean_dot_gradient, mean_dot_mean);
            lane.block_features
                .iter()
                .for_each(|(index, position)| lane_sum[2 + position] = lane.scratch[*index][0]);
            lane_sums.push(lane_sum);
        }
        let mut sums = self.group.sum(&lane_sums)?;
        let (shift, intercept_z) =
            shared_state.preconditioner.eliminate_intercept(bias, [sums[0], sums[1]], intercept_gradient);
        let block_solution = &mut sums[2..];
        shared_state.preconditioner.solve_block(self.solver.isa, block_solution);

        let centering = if bias.may_be_unpenalized() { intercept_gradient } else { 0.0 };
        let lane_sums = self.lanes.iter_mut().map(|lane| lane.precondition(shift, block_solution, centering));
        let mut totals: FeatureSums = bytemuck::pod_read_unaligned(bytemuck::cast_slice(
            &self.group.sum(&lane_sums.collect::<Vec<_>>())?,
        ));
        let gradient_change =
            intercept_gradient - std::mem::replace(&mut shared_state.intercept_gradient, intercept_gradient);
        totals.add(intercept_gradient, gradient_change, intercept_z, shared_state.intercept_direction);
        if !(totals.gz + totals.max_decrease).is_finite() {
            return Err(self.solver.divergence_error());
        }
        shared_state.penalty =
            totals.penalty + 0.5 * coefficient * shared_state.intercept * shared_state.intercept;
        shared_state.nonzeros = totals.nonzeros + f64::from(shared_state.intercept != 0.0);
        let intercept_decrease = match bias.may_be_unpenalized() {
            true => intercept_gradient.abs() * (totals.mean_score.abs() + MAX_SCORE_CHANGE),
            false => 0.5 * intercept_gradient * intercept_gradient,
        };
        let max_decrease = (totals.max_decrease + intercept_decrease).max(0.5 * totals.gz);
        shared_state.lower_bound = (trial.loss + shared_state.penalty - max_decrease).max(0.0);

        let beta = if trial.step > 0.0 { totals.conjugate_beta() } else { 0.0 };
        shared_state.intercept_direction = beta * shared_state.intercept_direction - intercept_z;
        self.lanes.iter_mut().for_each(|lane| lane.set_direction(beta));
        Ok(())
    }
}

/// Sums over features. `gz` is the dot product g·z, and so on, where g is the gradient, y its change over the
/// last step, z the preconditioned gradient and d the direction.
#[repr(C)]
#[derive(Clone, Copy, Default, bytemuck::Pod, bytemuck::Zeroable)]
struct FeatureSums {
    gz: f64,
    gd: f64,
    yz: f64,
    yd: f64,
    penalty: f64,
    nonzeros: f64,
    /// μ·w.
    mean_score: f64,
    /// The largest possible decrease of the objective; see `linear/plbfgs/bound.rs`.
    max_decrease: f64,
}

impl FeatureSums {
    fn add(&mut self, g: f64, y: f64, z: f64, d: f64) {
        self.gz += g * z;
        self.gd += g * d;
        self.yz += y * z;
        self.yd += y * d;
    }

    /// Returns β for the next direction.
    fn conjugate_beta(&self) -> f64 {
        let beta = self.yz / self.yd;
        if self.yd > 0.0 && beta > 0.0 && beta * self.gd <= MAX_LOST_DESCENT * self.gz { beta } else { 0.0 }
    }
}

impl LaneState {
    /// Stores the gradient g from the scratch vector and replaces it with z = A⁻¹g − `shift` A⁻¹μ.
    /// `block_solution` is A⁻¹g within the dense block, and `centering` is the derivative with respect to an
    /// unpenalized intercept. Returns the lane's [`FeatureSums`].
    fn precondition(&mut self, shift: f64, block_solution: &[f64], centering: f64) -> Vec<f64> {
        let mut sums = FeatureSums::default();
        let mut block_features = self.block_features.iter().peekable();
        let entries = self.features.iter_mut().zip(&self.direction).zip(&mut self.scratch);
        for (index, ((feature, d), [entry])) in entries.enumerate() {
            let Feature { weight, penalty_coefficient: coefficient, mean, .. } = *feature;
            let g = *entry;
            let preconditioned_gradient =
                match block_features.next_if(|(block_feature, _)| *block_feature == index) {
                    Some((_, position)) => block_solution[*position],
                    None => feature.inverse_diagonal * g,
                };
            *entry = preconditioned_gradient - shift * feature.preconditioned_mean;
            sums.add(g, g - std::mem::replace(&mut feature.gradient, g), *entry, f64::from(*d));
            sums.penalty += 0.5 * coefficient * weight * weight;
            sums.nonzeros += f64::from(weight as f32 != 0.0);
            sums.mean_score += mean * weight;
            let slope = (g - centering * mean).abs();
            sums.max_decrease +=
                slope * (weight.abs() + f64::from(feature.search_radius)).min(0.5 * slope / coefficient);
        }
        bytemuck::cast_slice(&[sums]).to_vec()
    }

    /// Sets d ← −z + `beta` d for the owned features.
    fn set_direction(&mut self, beta: f64) {
        let (mut weight_dot_direction, mut direction_norm_squared) = (0.0, 0.0);
        for ((feature, direction), [z]) in self.features.iter().zip(&mut self.direction).zip(&self.scratch) {
            *direction = (beta * f64::from(*direction) - z) as f32;
            let d = f64::from(*direction);
            weight_dot_direction += feature.penalty_coefficient * feature.weight * d;
            direction_norm_squared += feature.penalty_coefficient * d * d;
        }
        self.penalty_products = [weight_dot_direction, direction_norm_squared];
    }
}
