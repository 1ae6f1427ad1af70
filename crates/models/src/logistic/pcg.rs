//! Preconditioned nonlinear conjugate gradients on [sharded features](dunlin::sharding), for the L2 penalty.
//!
//! The objective, the preconditioner and the convergence test are those of `linear/plbfgs.rs`. The method uses
//! only sums over rows and features, so the number of lanes affects nothing but rounding. Unlike `plbfgs`, it
//! divides all work on vectors among the lanes, and exchanges only the features that they share.
//!
//! An epoch is one iteration:
//!
//! 1. The owners distribute the direction d, and each lane computes x·d for its rows.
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
use kernels::{Gradient, Rates};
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
    block: usize,
    /// The dense block is estimated from every row whose index is a multiple of this.
    sample_stride: usize,
    isa: Isa,
}

/// The state of a data block.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct BlockState {
    rows: RowState,
    /// The state of the lane, which its first block holds from the first epoch on.
    lane: Option<LaneState>,
}

/// The state of a block's rows.
#[derive(Debug, Default, Serialize, Deserialize)]
struct RowState {
    /// w·x + b.
    scores: Vec<f64>,
    /// The rate of change of the score along the direction.
    #[serde(skip)]
    rates: Vec<f64>,
    /// The negative first derivative of the weighted loss at the last trial step, without the factor C.
    #[serde(skip)]
    residuals: Vec<f32>,
    /// The corresponding second derivative.
    #[serde(skip)]
    curvatures: Vec<f32>,
}

/// The state of an owned feature.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Feature {
    weight: f64,
    /// The derivative of the objective.
    gradient: f64,
    /// The feature's coefficient in the penalty.
    coefficient: f64,
    /// The curvature-weighted mean μ.
    mean: f64,
    /// The entry of A⁻¹μ; see [`Preconditioner`].
    solved_mean: f64,
    /// The diagonal entry of A⁻¹, unless the feature is in the dense block.
    inverse: f64,
    /// The geometric mean of the nonzero magnitudes.
    magnitude: f32,
    /// The distance, beyond the weight's own magnitude, within which the convergence test looks for the optimum.
    reach: f32,
}

/// The state of a lane.
#[derive(Debug, Default, Serialize, Deserialize)]
struct LaneState {
    features: Vec<Feature>,
    /// The direction, as a local vector. Single precision halves its traffic, and the step uses the same values.
    direction: Vec<f32>,
    /// The local index and the position of each owned feature in the dense block.
    members: Vec<(usize, usize)>,
    /// The lane's share of w·d and d·d, weighted by the penalty's coefficients.
    penalty_products: [f64; 2],
    /// A copy of the state that all lanes agree on.
    search: Search,
    /// A local vector that holds the gradient of the loss, and then z.
    #[serde(skip)]
    scratch: Vec<[f64; 1]>,
}

/// The state that is identical on all lanes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Search {
    /// The intercept, the derivative of the objective by it, and its entry of the direction.
    intercept: f64,
    intercept_gradient: f64,
    intercept_direction: f64,
    preconditioner: Preconditioner,
    /// The penalty and the number of nonzero weights, including the intercept.
    penalty: f64,
    nonzeros: f64,
    /// A lower bound on the optimum.
    bound: f64,
}

/// The working state of an epoch on one worker.
struct Epoch<'a, 'g> {
    solver: &'a Pcg,
    group: &'a mut ShardGroup<'g>,
    /// The rows of each block, by hosted lane.
    rows: Vec<Vec<&'a mut RowState>>,
    lanes: Vec<&'a mut LaneState>,
    search: Search,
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

    /// Adds the sums `penalty`, `nonzeros` and `bound` of the whole model, if this is a lane's first block.
    pub(super) fn add_model_sums(&self, sums: &mut Sums) {
        if let Some(LaneState { search, .. }) = &self.lane {
            sums.add("penalty", search.penalty);
            sums.add("nonzeros", search.nonzeros);
            sums.add("bound", search.bound);
        }
    }
}

impl Pcg {
    pub(super) fn new(objective: Objective, shape: &Shape) -> Pcg {
        let block = (4 * (shape.entries / shape.rows.max(1) + 1)).clamp(128, 256);
        let sample_stride = (shape.rows / (preconditioner::SAMPLES_PER_MEMBER * block)).max(1);
        Pcg { objective, block, sample_stride, isa: isa::level() }
    }

    /// Returns the approximate bytes of solver state on all lanes, given whether the data is in memory. If it is
    /// not, the features are left to [`Sharded::feature_bytes`], because most hashed features may be unused.
    pub(super) fn state_bytes(&self, shape: &Shape, is_in_memory: bool) -> f64 {
        let features = self.feature_bytes(shape.columns, shape.columns) + 4 * shape.entries;
        (32 * shape.rows + if is_in_memory { features } else { 0 }) as f64
    }

    /// Returns the intercept's coefficient in the penalty.
    fn intercept_coefficient(&self) -> f64 {
        f64::from(self.objective.bias == Bias::Costly)
    }

    fn diverged(&self) -> Error {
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
        let search = lanes.first().map(|lane| lane.search.clone()).unwrap_or_default();
        let mut epoch = Epoch { solver: self, group, rows, lanes, search };
        if is_first {
            epoch.initialize()?;
        }
        epoch.iterate()?;
        let Epoch { lanes, search, .. } = epoch;
        lanes.into_iter().for_each(|lane| lane.search.clone_from(&search));
        Ok(())
    }

    fn feature_bytes(&self, used: usize, owned: usize) -> usize {
        // The direction, the scratch vector and the moments of the preconditioner.
        (4 + 8 + 16) * used + size_of::<Feature>() * owned
    }

    fn weights(&self, first: &Local, owned: &mut [f32], trailing: &mut [f32]) {
        let Some(lane) = first.pcg.as_ref().and_then(|block| block.lane.as_ref()) else { return };
        owned.iter_mut().zip(&lane.features).for_each(|(weight, feature)| *weight = feature.weight as f32);
        trailing.fill(lane.search.intercept as f32);
    }
}

impl Epoch<'_, '_> {
    /// Computes the preconditioner and the first direction, at zero weights.
    fn initialize(&mut self) -> Result<()> {
        for (index, lane) in self.lanes.iter_mut().enumerate() {
            lane.direction = vec![0.0; self.group.features(index).len()];
        }
        self.rows.iter_mut().flatten().for_each(|rows| rows.rates = vec![0.0; rows.scores.len()]);
        let start = self.evaluate(0.0)?;
        self.initialize_preconditioner(start.total_curvature)?;
        self.update_direction(&start)
    }

    fn iterate(&mut self) -> Result<()> {
        let mut directions: Vec<_> =
            self.lanes.iter_mut().map(|lane| std::mem::take(&mut lane.direction)).collect();
        self.group.distribute(&mut directions)?;
        let (isa, intercept) = (self.solver.isa, self.search.intercept_direction);
        for (index, direction) in directions.into_iter().enumerate() {
            let states = &mut self.rows[index];
            self.group.for_each_block(index, &mut |block, rows| {
                run_at(isa, Rates { rows, direction: &direction, intercept, state: states[block] });
            })?;
            self.lanes[index].direction = direction;
        }
        let trial = self.search_line()?;
        for rows in self.rows.iter_mut().flatten() {
            rows.scores.iter_mut().zip(&rows.rates).for_each(|(score, rate)| *score += trial.step * rate);
        }
        if self.search.preconditioner.advance(&trial) {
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
        let search = &mut self.search;
        search.intercept += trial.step * search.intercept_direction;
        let intercept_gradient =
            if bias.is_enabled() { trial.intercept_slope + coefficient * search.intercept } else { 0.0 };

        let mut parts = Vec::new();
        for lane in &mut self.lanes {
            let (mut mean_gradient, mut mean_square) = (0.0, 0.0);
            for ((feature, d), [g]) in lane.features.iter_mut().zip(&lane.direction).zip(&mut lane.scratch) {
                feature.weight += trial.step * f64::from(*d);
                *g += feature.coefficient * feature.weight;
                mean_gradient += feature.solved_mean * *g;
                mean_square += feature.solved_mean * feature.mean;
            }
            let mut part = vec![0.0; search.preconditioner.size() + 2];
            (part[0], part[1]) = (mean_gradient, mean_square);
            lane.members.iter().for_each(|(index, position)| part[2 + position] = lane.scratch[*index][0]);
            parts.push(part);
        }
        let mut sums = self.group.sum(&parts)?;
        let (shift, intercept_z) =
            search.preconditioner.eliminate_intercept(bias, [sums[0], sums[1]], intercept_gradient);
        let block_solution = &mut sums[2..];
        search.preconditioner.solve_block(self.solver.isa, block_solution);

        let centering = if bias.may_be_free() { intercept_gradient } else { 0.0 };
        let parts = self.lanes.iter_mut().map(|lane| lane.precondition(shift, block_solution, centering));
        let mut totals: Products =
            bytemuck::pod_read_unaligned(bytemuck::cast_slice(&self.group.sum(&parts.collect::<Vec<_>>())?));
        let change =
            intercept_gradient - std::mem::replace(&mut search.intercept_gradient, intercept_gradient);
        totals.add(intercept_gradient, change, intercept_z, search.intercept_direction);
        if !(totals.gz + totals.decrease).is_finite() {
            return Err(self.solver.diverged());
        }
        search.penalty = totals.penalty + 0.5 * coefficient * search.intercept * search.intercept;
        search.nonzeros = totals.nonzeros + f64::from(search.intercept != 0.0);
        let intercept_decrease = match bias.may_be_free() {
            true => intercept_gradient.abs() * (totals.mean_score.abs() + MAX_SCORE_CHANGE),
            false => 0.5 * intercept_gradient * intercept_gradient,
        };
        let decrease = (totals.decrease + intercept_decrease).max(0.5 * totals.gz);
        search.bound = (trial.loss + search.penalty - decrease).max(0.0);

        let beta = if trial.step > 0.0 { totals.conjugacy() } else { 0.0 };
        search.intercept_direction = beta * search.intercept_direction - intercept_z;
        self.lanes.iter_mut().for_each(|lane| lane.set_direction(beta));
        Ok(())
    }
}

/// Sums over features. y is the change in the gradient g over the last step.
#[repr(C)]
#[derive(Clone, Copy, Default, bytemuck::Pod, bytemuck::Zeroable)]
struct Products {
    gz: f64,
    gd: f64,
    yz: f64,
    yd: f64,
    penalty: f64,
    nonzeros: f64,
    /// μ·w.
    mean_score: f64,
    /// The largest possible decrease of the objective; see `linear/plbfgs/bound.rs`.
    decrease: f64,
}

impl Products {
    fn add(&mut self, g: f64, y: f64, z: f64, d: f64) {
        self.gz += g * z;
        self.gd += g * d;
        self.yz += y * z;
        self.yd += y * d;
    }

    /// Returns β for the next direction.
    fn conjugacy(&self) -> f64 {
        let beta = self.yz / self.yd;
        if self.yd > 0.0 && beta > 0.0 && beta * self.gd <= MAX_LOST_DESCENT * self.gz { beta } else { 0.0 }
    }
}

impl LaneState {
    /// Stores the gradient g from the scratch vector and replaces it with z = A⁻¹g − `shift` A⁻¹μ.
    /// `block_solution` is A⁻¹g within the dense block, and `centering` is the derivative by an unpenalized
    /// intercept. Returns the lane's [`Products`].
    fn precondition(&mut self, shift: f64, block_solution: &[f64], centering: f64) -> Vec<f64> {
        let mut sums = Products::default();
        let mut members = self.members.iter().peekable();
        let entries = self.features.iter_mut().zip(&self.direction).zip(&mut self.scratch);
        for (index, ((feature, d), [entry])) in entries.enumerate() {
            let Feature { weight, coefficient, mean, .. } = *feature;
            let g = *entry;
            let solved = match members.next_if(|(member, _)| *member == index) {
                Some((_, position)) => block_solution[*position],
                None => feature.inverse * g,
            };
            *entry = solved - shift * feature.solved_mean;
            sums.add(g, g - std::mem::replace(&mut feature.gradient, g), *entry, f64::from(*d));
            sums.penalty += 0.5 * coefficient * weight * weight;
            sums.nonzeros += f64::from(weight as f32 != 0.0);
            sums.mean_score += mean * weight;
            let slope = (g - centering * mean).abs();
            sums.decrease += slope * (weight.abs() + f64::from(feature.reach)).min(0.5 * slope / coefficient);
        }
        bytemuck::cast_slice(&[sums]).to_vec()
    }

    /// Sets d ← −z + `beta` d for the owned features.
    fn set_direction(&mut self, beta: f64) {
        let (mut product, mut square) = (0.0, 0.0);
        for ((feature, direction), [z]) in self.features.iter().zip(&mut self.direction).zip(&self.scratch) {
            *direction = (beta * f64::from(*direction) - z) as f32;
            let d = f64::from(*direction);
            product += feature.coefficient * feature.weight * d;
            square += feature.coefficient * d * d;
        }
        self.penalty_products = [product, square];
    }
}
