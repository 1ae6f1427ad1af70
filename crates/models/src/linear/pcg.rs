//! Preconditioned nonlinear conjugate gradients on [sharded features](dunlin::sharding), for the differentiable losses
//! with the L2 penalty.
//!
//! The objective, the preconditioner and the convergence test are those of `linear/plbfgs.rs`. The method
//! uses only sums over rows and features, so the number of lanes affects nothing but rounding. Unlike
//! `plbfgs`, it divides all work on vectors among the lanes, and exchanges only the features that they share.
//!
//! An epoch is one iteration:
//!
//! 1. Each feature's owner lane distributes its entry of the direction d, and each lane computes x·d for its
//!    rows.
//! 2. A line search on the cached scores finds the step. It reads no features. Near the optimum, further ones minimize
//!    over the intercepts.
//! 3. Each lane computes the gradient g of its rows, and the owners add it up.
//! 4. The owners set d ← −z + β d, with z = M⁻¹g and the β of Hestenes and Stiefel.
//!
//! With an accurate line search, this takes as many iterations as L-BFGS and needs no history. A model has one
//! *output*, or one per class. Those of `svm` are independent *problems*, each with its own step and β. The outputs of
//! `softmax` form a single problem.

mod direction;
mod intercepts;
mod kernels;
mod layout;
mod line_search;
mod preconditioner;
mod prefetch;
mod rows;
#[cfg(test)]
mod tests;

use super::losses::is_correct;
use super::plbfgs::{Loss, Objective};
use super::{Bias, add_accuracy_counts};
pub(crate) use direction::Products;
use dunlin::algorithm::{Plan, TrainingContext};
use dunlin::sharding::{ShardGroup, Sharded};
use dunlin::{Block, Error, Params, Result, Shape, Sums, TableSpec};
use dunlin_math::isa::{self, Isa, run_at};
use kernels::{Gradient, ScoreDerivatives};
use preconditioner::Preconditioner;
use rows::{Evaluate, RowState};
use serde::{Deserialize, Serialize};

/// The maximum number of features in the dense block of the preconditioner. It is lower for more than 16 outputs.
const MAX_DENSE_BLOCK_SIZE: usize = 256;

/// The solver, sized for one dataset.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pcg {
    objective: Objective,
    /// The relative gap at which training stops.
    tolerance: f64,
    features: usize,
    outputs: usize,
    /// The number of independent problems: `outputs` or 1. Output k belongs to problem k mod `problems`.
    problems: usize,
    nonzeros_per_row: f64,
    mean_row_weight: f64,
    /// Maximum number of features in the dense block of the preconditioner.
    dense_block_size: usize,
    /// The dense block is estimated from every row whose index is a multiple of this.
    sample_stride: usize,
    isa: Isa,
}

/// The state of a data block.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct BlockState {
    rows: RowState,
    /// The state of the lane, by output. Only the lane's first block has it, and only once the first epoch has run.
    lane: Vec<OutputState>,
}

/// The state of a feature for one output, kept by the lane that owns it.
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

/// A lane's state for one output. Its vectors have an entry for each owned feature.
#[derive(Debug, Default, Serialize, Deserialize)]
struct OutputState {
    features: Vec<Feature>,
    /// The direction. Single precision halves its traffic, and the step uses the same values.
    direction: Vec<f32>,
    /// The local index and the position of each owned feature in the dense block.
    block_features: Vec<(usize, usize)>,
    /// The lane's part of w·d and d·d, weighted by the penalty's coefficients.
    penalty_products: [f64; 2],
    /// A copy of the state that all lanes agree on.
    shared_state: SharedState,
    /// The gradient of the loss, later overwritten with z.
    #[serde(skip)]
    scratch: Vec<[f64; 1]>,
}

/// The state of an output that is identical on all lanes.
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
    /// A lower bound on the optimum of the whole model.
    lower_bound: f64,
}

/// The working state of an epoch on one worker.
struct Epoch<'a, 'g> {
    solver: &'a Pcg,
    group: &'a mut ShardGroup<'g>,
    /// The rows of each block, by hosted lane.
    rows: Vec<Vec<&'a mut RowState>>,
    /// The state of each output, by hosted lane.
    lanes: Vec<&'a mut Vec<OutputState>>,
    shared_states: Vec<SharedState>,
}

impl Pcg {
    pub(super) fn new(objective: Objective, tolerance: f64, shape: &Shape) -> Pcg {
        let (_, outputs) = objective.dimensions(shape);
        let dense_block_size = (4 * (shape.entries / shape.rows.max(1) + 1))
            .clamp(MAX_DENSE_BLOCK_SIZE / 2, MAX_DENSE_BLOCK_SIZE)
            .min((16 * MAX_DENSE_BLOCK_SIZE.pow(2)).div_ceil(outputs).isqrt());
        let sample_stride =
            (shape.rows / (preconditioner::SAMPLES_PER_BLOCK_FEATURE * dense_block_size)).max(1);
        Pcg {
            objective,
            tolerance,
            features: shape.columns,
            outputs,
            problems: if objective.loss == Loss::Softmax { 1 } else { outputs },
            nonzeros_per_row: shape.entries as f64 / shape.rows.max(1) as f64,
            mean_row_weight: shape.mean_weight(),
            dense_block_size,
            sample_stride,
            isa: isa::level(),
        }
    }

    /// Returns the plan for the table `weights`.
    pub(crate) fn plan(&self, weights: TableSpec, context: &TrainingContext) -> Plan {
        let shape = context.shape;
        let local_bytes =
            (8 + 24 * self.outputs) * shape.rows + if context.at_hand { 4 * shape.entries } else { 0 };
        Plan { local_bytes: local_bytes as f64, ..Plan::new(vec![weights]) }
    }

    /// Returns the intercept's coefficient in the penalty.
    fn intercept_coefficient(&self) -> f64 {
        f64::from(self.objective.bias == Bias::Costly)
    }

    fn divergence_error(&self) -> Error {
        let Objective { model, c, .. } = self.objective;
        Error::Diverged(format!(
            "{model}: the gradient is not finite; scale the features down or lower `c` (it is {c})"
        ))
    }
}

impl Sharded for Pcg {
    type State = BlockState;
    type Weight = f32;

    fn begin(&self, block: &Block) -> BlockState {
        BlockState { rows: RowState::new(vec![0.0; block.classes().len() * self.outputs]), lane: Vec::new() }
    }

    fn pass(&self, group: &mut ShardGroup, states: Vec<Vec<&mut BlockState>>, _: &mut Params) -> Result<()> {
        let (mut rows, mut lanes) = (Vec::new(), Vec::new());
        for blocks in states {
            let (blocks, lane): (_, Vec<_>) =
                blocks.into_iter().map(|BlockState { rows, lane }| (rows, lane)).unzip();
            rows.push(blocks);
            lanes.extend(lane.into_iter().next());
        }
        let is_first = lanes[0].is_empty();
        lanes.iter_mut().for_each(|lane| lane.resize_with(self.outputs, OutputState::default));
        let shared_states = lanes[0].iter().map(|state| state.shared_state.clone()).collect();
        let mut epoch = Epoch { solver: self, group, rows, lanes, shared_states };
        if is_first {
            epoch.initialize()?;
        }
        epoch.iterate()?;
        for (state, shared) in
            epoch.lanes.into_iter().flat_map(|lane| lane.iter_mut().zip(&epoch.shared_states))
        {
            state.shared_state.clone_from(shared);
        }
        Ok(())
    }

    fn measure(&self, labels: &Block, state: &BlockState, is_first_block: bool, sums: &mut Sums) {
        let (BlockState { rows, lane }, outputs, classes) = (state, self.outputs, labels.classes());
        if let Some(first) = lane.first().filter(|_| is_first_block) {
            sums.add("penalty", lane.iter().map(|state| state.shared_state.penalty).sum());
            sums.add("nonzeros", lane.iter().map(|state| state.shared_state.nonzeros).sum());
            sums.add("bound", first.shared_state.lower_bound);
        }
        add_accuracy_counts(
            labels,
            |row| is_correct(&rows.scores[row * outputs..][..outputs], classes[row] as usize),
            sums,
        );
        let evaluate = || {
            let state = &mut RowState::new(rows.scores.clone());
            let steps = &vec![0.0; self.problems];
            run_at(self.isa, Evaluate { state, labels, loss: self.objective.loss, outputs, steps });
            state.loss
        };
        sums.add("loss", rows.loss.or_else(evaluate).expect("evaluation sets the loss"));
    }

    fn feature_bytes(&self, used: usize, owned: usize) -> usize {
        // The direction, the gradient and the moments of the preconditioner, of which the last are the largest message.
        let matrices = (4 + 8 + 16) * used + 2 * 16 * (used - owned);
        // The dense block has a factor, and sums from which it is computed. Each is copied once.
        let blocks = 4 * size_of::<f64>() * super::cholesky::row_start(self.dense_block_size);
        self.outputs * (matrices + blocks + size_of::<Feature>() * owned)
            + (self.outputs - 1) * (4 + 8) * owned
    }

    fn publish(&self, _: &mut ShardGroup, first: &mut [&mut BlockState], params: &mut Params) -> Result<()> {
        let mut table = params.table_mut::<f32>(0);
        for row in self.features..table.rows() {
            for (weight, state) in table.row_mut(row).iter_mut().zip(&first[0].lane) {
                *weight = state.shared_state.intercept as f32;
            }
        }
        Ok(())
    }

    fn weights(&self, first: &BlockState, owned: &mut [f32]) {
        for (output, state) in first.lane.iter().enumerate() {
            let rows = owned.chunks_exact_mut(self.outputs);
            rows.zip(&state.features).for_each(|(row, feature)| row[output] = feature.weight as f32);
        }
    }
}

impl Epoch<'_, '_> {
    /// Computes the preconditioner and the first direction, at zero weights.
    fn initialize(&mut self) -> Result<()> {
        for (index, lane) in self.lanes.iter_mut().enumerate() {
            lane.iter_mut().for_each(|state| state.direction = vec![0.0; self.group.owned(index)]);
        }
        let start = self.evaluate(&vec![0.0; self.solver.problems])?;
        self.initialize_preconditioner()?;
        self.compute_gradient()?;
        self.update_direction(&start)
    }

    fn iterate(&mut self) -> Result<()> {
        self.compute_score_derivatives()?;
        let (trial, decrease) = self.move_scores()?;
        let trial = self.refit_intercepts(trial, decrease)?;
        self.update_preconditioner(&trial)?;
        self.compute_gradient()?;
        self.update_direction(&trial)
    }

    /// Distributes the direction d, and computes x·d for all rows.
    fn compute_score_derivatives(&mut self) -> Result<()> {
        let (mut directions, Pcg { isa, outputs, .. }) = (Vec::new(), *self.solver);
        for (index, lane) in self.lanes.iter_mut().enumerate() {
            let columns = lane.iter_mut().map(|state| &mut state.direction).collect();
            directions.push(layout::to_matrix(
                columns,
                self.group.owned(index),
                self.group.features(index).len(),
            ));
        }
        self.group.distribute(&mut directions, outputs)?;
        let intercepts =
            &self.shared_states.iter().map(|shared| shared.intercept_direction).collect::<Vec<_>>();
        for (index, direction) in directions.into_iter().enumerate() {
            let states = &mut self.rows[index];
            self.group.for_each_block(index, &mut |block, rows| {
                let RowState { scores, score_derivatives: derivatives, .. } = &mut *states[block];
                derivatives.resize(scores.len(), 0.0);
                run_at(isa, ScoreDerivatives { rows, direction: &direction, intercepts, derivatives });
            })?;
            self.lanes[index][0].direction =
                layout::first_column(direction, outputs, self.group.owned(index));
        }
        Ok(())
    }

    /// Sets the scratch vectors to the gradient of the loss at the last trial step.
    fn compute_gradient(&mut self) -> Result<()> {
        let Pcg { isa, outputs, objective: Objective { c, .. }, .. } = *self.solver;
        let mut gradients: Vec<_> =
            self.lanes.iter_mut().map(|lane| std::mem::take(&mut lane[0].scratch)).collect();
        for (index, (gradient, states)) in gradients.iter_mut().zip(&self.rows).enumerate() {
            gradient.clear();
            gradient.resize(self.group.features(index).len() * outputs, [0.0]);
            let gradient = gradient.as_flattened_mut();
            self.group.for_each_block(index, &mut |block, rows| {
                run_at(isa, Gradient { rows, residuals: &states[block].residuals, outputs, c, gradient });
            })?;
        }
        self.group.reduce(&mut gradients, outputs)?;
        for (index, (lane, gradient)) in self.lanes.iter_mut().zip(gradients).enumerate() {
            let columns = lane.iter_mut().map(|state| &mut state.scratch).collect();
            layout::to_columns(gradient, columns, self.group.owned(index));
        }
        Ok(())
    }
}
