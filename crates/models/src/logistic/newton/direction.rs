//! Newton directions: minimizers of a quadratic model, with or without the penalty ‖w‖₁. Below, w is the
//! weight vector, g the gradient and H the Hessian of the loss.

use crate::linear::cholesky::{self, fma_dot, row_start, solve_vector};
use dunlin_math::isa::{Isa, Kernel, run_at};

/// A symmetric matrix, stored as its packed lower triangle in row-major order.
#[derive(Debug)]
pub(super) struct Hessian {
    /// Number of rows.
    size: usize,
    /// The entries of the lower triangle, including the diagonal.
    triangle: Vec<f64>,
}

impl Hessian {
    /// Builds H from `scale` times the triangle of a sample, raising each diagonal entry to at least its
    /// exact value.
    pub(super) fn new(triangle: &[f64], scale: f64, diagonal: &[f64]) -> Hessian {
        let size = diagonal.len();
        let mut triangle: Vec<f64> = triangle[..row_start(size)].iter().map(|value| scale * value).collect();
        for (row, exact) in diagonal.iter().enumerate() {
            let value = &mut triangle[row_start(row) + row];
            *value = value.max(*exact);
        }
        Hessian { size, triangle }
    }
}

/// Returns the direction −(H + I)⁻¹ g and its dot product with g.
pub(super) fn l2_direction(isa: Isa, packed_hessian: Hessian, gradient: &[f64]) -> (Vec<f64>, f64) {
    run_at(isa, L2Direction(packed_hessian, gradient))
}

struct L2Direction<'a>(Hessian, &'a [f64]);

impl Kernel for L2Direction<'_> {
    type Out = (Vec<f64>, f64);

    #[inline(always)]
    fn run(self) -> (Vec<f64>, f64) {
        let L2Direction(Hessian { size, mut triangle }, gradient) = self;
        (0..size).for_each(|row| triangle[row_start(row) + row] += 1.0);
        let direction = solve(&mut triangle, gradient);
        let slope = fma_dot(&direction, gradient);
        (direction, slope)
    }
}

/// Returns −A⁻¹ g and overwrites the triangle of A with its Cholesky factor.
#[inline(always)]
fn solve(triangle: &mut [f64], gradient: &[f64]) -> Vec<f64> {
    let mut direction: Vec<f64> = gradient.iter().map(|slope| -slope).collect();
    cholesky::factorize(triangle, gradient.len());
    solve_vector(triangle, &mut direction);
    direction
}

/// Returns the direction d that approximately minimizes g·d + ½ dᵀH d + ‖w + d‖₁, and the predicted change
/// g·d + ‖w + d‖₁ − ‖w‖₁.
pub(super) fn l1_direction(
    isa: Isa,
    packed_hessian: &Hessian,
    gradient: &[f64],
    weights: &[f64],
) -> (Vec<f64>, f64) {
    run_at(isa, L1Direction { packed_hessian, gradient, weights })
}

struct L1Direction<'a> {
    packed_hessian: &'a Hessian,
    gradient: &'a [f64],
    weights: &'a [f64],
}

/// Maximum number of sweeps over the coordinates.
const MAX_SWEEPS: usize = 200;
/// Descent stops when a sweep gains at most this fraction of the first sweep's gain. The next Newton step
/// corrects the remaining error.
const SWEEP_TOLERANCE: f64 = 1e-3;
/// Number of sweeps between exact solves for the nonzero weights. Sweeps identify those weights quickly, but
/// converge slowly when columns are nearly collinear.
const SWEEPS_PER_EXACT_SOLVE: usize = 8;

impl Kernel for L1Direction<'_> {
    type Out = (Vec<f64>, f64);

    #[inline(always)]
    fn run(self) -> (Vec<f64>, f64) {
        let mut model = Quadratic::new(self.packed_hessian, self.gradient, self.weights);
        let mut first_gain = 0.0;
        for sweep in 0..MAX_SWEEPS {
            let gain = model.sweep();
            first_gain = if sweep == 0 { gain } else { first_gain };
            if gain <= SWEEP_TOLERANCE * first_gain {
                break;
            }
            if sweep % SWEEPS_PER_EXACT_SOLVE == SWEEPS_PER_EXACT_SOLVE - 1 {
                model.solve_on_support();
            }
        }
        let pairs = || model.iterate.iter().zip(self.weights);
        let slope = pairs().zip(self.gradient).map(|((new, old), slope)| slope * (new - old)).sum::<f64>();
        let penalty = pairs().map(|(new, old)| new.abs() - old.abs()).sum::<f64>();
        (pairs().map(|(new, old)| new - old).collect(), slope + penalty)
    }
}

/// The quadratic model and the current iterate.
struct Quadratic {
    /// H as a full (size, size) matrix. The diagonal is slightly increased to avoid dividing by zero for a
    /// column without curvature.
    hessian: Vec<f64>,
    /// The gradient of the quadratic at `iterate`, excluding the penalty.
    gradient: Vec<f64>,
    /// The current iterate: the weights w plus the direction d found so far.
    iterate: Vec<f64>,
}

impl Quadratic {
    #[inline(always)]
    fn new(packed_hessian: &Hessian, gradient: &[f64], weights: &[f64]) -> Quadratic {
        let size = weights.len();
        let mut hessian = vec![0.0; size * size];
        for row in 0..size {
            for column in 0..=row {
                let value = packed_hessian.triangle[row_start(row) + column];
                hessian[row * size + column] = value;
                hessian[column * size + row] = value;
            }
            let value = &mut hessian[row * (size + 1)];
            *value = value.mul_add(1.0 + 1e-9, 1e-12);
        }
        Quadratic { hessian, gradient: gradient.to_vec(), iterate: weights.to_vec() }
    }

    /// Updates the gradient after one weight has changed by `change`.
    #[inline(always)]
    fn update_gradient(&mut self, index: usize, change: f64) {
        let size = self.iterate.len();
        for (slope, value) in self.gradient.iter_mut().zip(&self.hessian[index * size..][..size]) {
            *slope = value.mul_add(change, *slope);
        }
    }

    /// Minimizes over each weight in turn and returns the total gain.
    #[inline(always)]
    fn sweep(&mut self) -> f64 {
        let mut gain = 0.0;
        for index in 0..self.iterate.len() {
            let curvature = self.hessian[index * (self.iterate.len() + 1)];
            let unshrunk = self.iterate[index] - self.gradient[index] / curvature;
            let shrunk = (unshrunk.abs() - 1.0 / curvature).max(0.0).copysign(unshrunk);
            let change = shrunk - self.iterate[index];
            if change == 0.0 {
                continue;
            }
            self.iterate[index] = shrunk;
            gain += curvature * change * change;
            self.update_gradient(index, change);
        }
        gain
    }

    /// Moves the nonzero weights toward their joint optimum with their signs fixed, stopping when the first
    /// one reaches zero.
    #[inline(always)]
    fn solve_on_support(&mut self) {
        let size = self.iterate.len();
        let support: Vec<usize> = (0..size).filter(|index| self.iterate[*index] != 0.0).collect();
        let mut triangle = Vec::with_capacity(row_start(support.len()));
        for (position, row) in support.iter().enumerate() {
            triangle.extend(support[..=position].iter().map(|column| self.hessian[row * size + column]));
        }
        let gradient: Vec<f64> =
            support.iter().map(|index| self.gradient[*index] + self.iterate[*index].signum()).collect();
        let direction = solve(&mut triangle, &gradient);
        let mut length = 1.0f64;
        let mut first_to_zero = None;
        for (index, change) in support.iter().zip(&direction) {
            let step_to_zero = -self.iterate[*index] / change;
            if step_to_zero > 0.0 && step_to_zero < length {
                (length, first_to_zero) = (step_to_zero, Some(*index));
            }
        }
        for (index, change) in support.iter().zip(&direction) {
            let new_weight = if first_to_zero == Some(*index) {
                0.0
            } else {
                length.mul_add(*change, self.iterate[*index])
            };
            let change = new_weight - self.iterate[*index];
            self.iterate[*index] = new_weight;
            self.update_gradient(*index, change);
        }
    }
}
