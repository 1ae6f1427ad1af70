//! The owners' part of an iteration: the step, the convergence test and the next direction.

use super::line_search::Trial;
use super::{Epoch, Feature, OutputState};
use crate::linear::plbfgs::{Loss, MAX_SCORE_CHANGE};
use dunlin::Result;
use dunlin::table::prefetch_at;

/// β is set to 0 if the term β d would cancel more than this fraction of the descent along −z.
const MAX_LOST_DESCENT: f64 = 0.9;

impl Epoch<'_, '_> {
    /// Moves the weights by the steps of `trial`, given the gradient of the loss there in the scratch vectors. Then computes
    /// the lower bound and the next direction.
    pub(super) fn update_direction(&mut self, trial: &Trial) -> Result<()> {
        let (bias, coefficient) = (self.solver.objective.bias, self.solver.intercept_coefficient());
        let size = self.shared_states[0].preconditioner.size();
        let take_step =
            |(output, state): (usize, &mut OutputState)| state.take_step(trial.step(output), size);
        let lane_sums =
            self.lanes.iter_mut().map(|lane| lane.iter_mut().enumerate().flat_map(take_step).collect());
        let mut sums = self.group.sum(&lane_sums.collect::<Vec<_>>())?;

        let (mut lane_sums, mut intercepts) = (vec![Vec::new(); self.lanes.len()], Vec::new());
        for (output, (shared, sums)) in
            self.shared_states.iter_mut().zip(sums.chunks_exact_mut(size + 2)).enumerate()
        {
            shared.intercept += trial.step(output) * shared.intercept_direction;
            let gradient = if bias.is_enabled() {
                trial.intercept_slopes[output] + coefficient * shared.intercept
            } else {
                0.0
            };
            let (shift, z) = shared.preconditioner.eliminate_intercept(bias, [sums[0], sums[1]], gradient);
            intercepts.push((gradient, z));
            let block_solution = &mut sums[2..];
            shared.preconditioner.solve_block(self.solver.isa, block_solution);
            let centering = if bias.may_be_unpenalized() { gradient } else { 0.0 };
            for (lane, lane_sum) in self.lanes.iter_mut().zip(&mut lane_sums) {
                lane_sum.extend_from_slice(bytemuck::cast_slice(&[lane[output].precondition(
                    shift,
                    block_solution,
                    centering,
                )]));
            }
        }
        let sums = self.group.sum(&lane_sums)?;

        let mut problem_products = vec![Products::default(); self.solver.problems];
        let (mut objective, mut max_decrease) = (trial.loss, 0.0);
        let outputs = self.shared_states.iter_mut().zip(bytemuck::cast_slice::<f64, FeatureSums>(&sums));
        for (output, ((shared, sums), &(gradient, z))) in outputs.zip(&intercepts).enumerate() {
            let products = &mut problem_products[output % self.solver.problems];
            let gradient_change = gradient - std::mem::replace(&mut shared.intercept_gradient, gradient);
            products.merge(&sums.products);
            products.add(gradient, gradient_change, z, shared.intercept_direction);
            shared.penalty = sums.penalty + 0.5 * coefficient * shared.intercept * shared.intercept;
            shared.nonzeros = sums.nonzeros + f64::from(shared.intercept != 0.0);
            let intercept_decrease = match bias.may_be_unpenalized() {
                true => gradient.abs() * (sums.mean_score.abs() + MAX_SCORE_CHANGE),
                false => 0.5 * gradient * gradient,
            };
            objective += shared.penalty;
            max_decrease += sums.max_decrease + intercept_decrease;
        }
        let descent: f64 = problem_products.iter().map(|products| products.gz).sum();
        if !(descent + max_decrease).is_finite() {
            return Err(self.solver.divergence_error());
        }
        let lower_bound = (objective - max_decrease.max(0.5 * descent)).max(0.0);
        self.shared_states.iter_mut().for_each(|shared| shared.lower_bound = lower_bound);
        let beta = |output: usize| match trial.step(output) > 0.0 {
            true => problem_products[output % problem_products.len()].conjugate_beta(),
            false => 0.0,
        };
        let betas: Vec<f64> = (0..self.solver.outputs).map(beta).collect();
        self.set_direction(&betas, intercepts.into_iter().map(|(_, z)| z).collect());
        Ok(())
    }

    /// Sets d ← −z + β d, given each output's β and the intercepts' entries of z.
    ///
    /// For the softmax loss, it subtracts the mean over the classes from z, because a step along that mean only adds to
    /// the penalty. The gradient has no such part, so its products with z are unaffected.
    fn set_direction(&mut self, betas: &[f64], intercept_z: Vec<f64>) {
        let (is_centered, share) =
            (self.solver.objective.loss == Loss::Softmax, 1.0 / self.solver.outputs as f64);
        let mean = if is_centered { share * intercept_z.iter().sum::<f64>() } else { 0.0 };
        for ((shared, z), beta) in self.shared_states.iter_mut().zip(intercept_z).zip(betas) {
            shared.intercept_direction = beta * shared.intercept_direction - (z - mean);
        }
        for lane in &mut self.lanes {
            if is_centered {
                let mut means = vec![0.0; lane[0].features.len()];
                for state in lane.iter() {
                    means.iter_mut().zip(&state.scratch).for_each(|(mean, [z])| *mean += share * z);
                }
                lane.iter_mut()
                    .zip(betas)
                    .for_each(|(state, beta)| state.set_direction(*beta, means.iter().copied()));
            } else {
                lane.iter_mut()
                    .zip(betas)
                    .for_each(|(state, beta)| state.set_direction(*beta, std::iter::repeat(0.0)));
            }
        }
    }
}

/// Dot products. `gz` is g·z, and so on, where g is the gradient, y its change over the
/// last step, z the preconditioned gradient and d the direction.
#[repr(C)]
#[derive(Clone, Copy, Default, bytemuck::Pod, bytemuck::Zeroable)]
pub(crate) struct Products {
    gz: f64,
    gd: f64,
    yz: f64,
    yd: f64,
}

/// Sums over the features of one output.
#[repr(C)]
#[derive(Clone, Copy, Default, bytemuck::Pod, bytemuck::Zeroable)]
struct FeatureSums {
    products: Products,
    penalty: f64,
    nonzeros: f64,
    /// μ·w.
    mean_score: f64,
    /// The largest possible decrease of the objective; see `linear/plbfgs/bound.rs`.
    max_decrease: f64,
}

impl Products {
    pub(crate) fn merge(&mut self, other: &Products) {
        self.gz += other.gz;
        self.gd += other.gd;
        self.yz += other.yz;
        self.yd += other.yd;
    }

    pub(crate) fn add(&mut self, g: f64, y: f64, z: f64, d: f64) {
        self.gz += g * z;
        self.gd += g * d;
        self.yz += y * z;
        self.yd += y * d;
    }

    pub(crate) fn is_finite(&self) -> bool {
        [self.gz, self.gd, self.yz, self.yd].into_iter().all(f64::is_finite)
    }

    /// Returns β for the next direction.
    pub(crate) fn conjugate_beta(&self) -> f64 {
        let beta = self.yz / self.yd;
        if self.yd > 0.0 && beta > 0.0 && beta * self.gd <= MAX_LOST_DESCENT * self.gz { beta } else { 0.0 }
    }
}

impl Feature {
    /// Returns this weight's part of the gap. `centering` is the derivative with respect to an unpenalized intercept.
    #[inline(always)]
    pub(super) fn max_decrease(&self, centering: f64) -> f64 {
        let slope = (self.gradient - centering * self.mean).abs();
        slope
            * (self.weight.abs() + f64::from(self.search_radius)).min(0.5 * slope / self.penalty_coefficient)
    }

    /// Prefetches a later element of the same vector, because the hardware stops at page boundaries.
    #[inline(always)]
    fn prefetch_ahead(&self) {
        const DISTANCE: usize = 64;
        prefetch_at(std::slice::from_ref(self), DISTANCE);
    }
}

impl OutputState {
    /// Moves the weights, and adds the penalty to the gradient g in the scratch vector. Returns the lane's part of μᵀA⁻¹g,
    /// of μᵀA⁻¹μ and of g within a dense block of `block_size` features.
    fn take_step(&mut self, step: f64, block_size: usize) -> Vec<f64> {
        let (mut mean_dot_gradient, mut mean_dot_mean) = (0.0, 0.0);
        for ((feature, d), [g]) in self.features.iter_mut().zip(&self.direction).zip(&mut self.scratch) {
            feature.prefetch_ahead();
            feature.weight += step * f64::from(*d);
            *g += feature.penalty_coefficient * feature.weight;
            mean_dot_gradient += feature.preconditioned_mean * *g;
            mean_dot_mean += feature.preconditioned_mean * feature.mean;
        }
        let mut sums = vec![0.0; block_size + 2];
        (sums[0], sums[1]) = (mean_dot_gradient, mean_dot_mean);
        self.block_features.iter().for_each(|(index, position)| sums[2 + position] = self.scratch[*index][0]);
        sums
    }

    /// Stores the gradient g from the scratch vector and replaces it with z = A⁻¹g − `shift` A⁻¹μ.
    /// `block_solution` is A⁻¹g within the dense block, and `centering` is the derivative with respect to an
    /// unpenalized intercept.
    fn precondition(&mut self, shift: f64, block_solution: &[f64], centering: f64) -> FeatureSums {
        let mut sums = FeatureSums::default();
        let mut block_features = self.block_features.iter().peekable();
        let entries = self.features.iter_mut().zip(&self.direction).zip(&mut self.scratch);
        for (index, ((feature, d), [entry])) in entries.enumerate() {
            feature.prefetch_ahead();
            let Feature { weight, penalty_coefficient: coefficient, mean, .. } = *feature;
            let g = *entry;
            let preconditioned_gradient =
                match block_features.next_if(|(block_feature, _)| *block_feature == index) {
                    Some((_, position)) => block_solution[*position],
                    None => feature.inverse_diagonal * g,
                };
            *entry = preconditioned_gradient - shift * feature.preconditioned_mean;
            sums.products.add(g, g - std::mem::replace(&mut feature.gradient, g), *entry, f64::from(*d));
            sums.penalty += 0.5 * coefficient * weight * weight;
            sums.nonzeros += f64::from(weight as f32 != 0.0);
            sums.mean_score += mean * weight;
            sums.max_decrease += feature.max_decrease(centering);
        }
        sums
    }

    /// Sets d ← −(z − `means`) + `beta` d.
    fn set_direction(&mut self, beta: f64, means: impl Iterator<Item = f64>) {
        let (mut weight_dot_direction, mut direction_norm_squared) = (0.0, 0.0);
        let centered = self.scratch.iter().zip(means).map(|([z], mean)| z - mean);
        for ((feature, direction), z) in self.features.iter().zip(&mut self.direction).zip(centered) {
            feature.prefetch_ahead();
            *direction = (beta * f64::from(*direction) - z) as f32;
            let d = f64::from(*direction);
            weight_dot_direction += feature.penalty_coefficient * feature.weight * d;
            direction_norm_squared += feature.penalty_coefficient * d * d;
        }
        self.penalty_products = [weight_dot_direction, direction_norm_squared];
    }
}
