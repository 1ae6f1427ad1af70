//! Optimizer update rules for the parameters θ, with learning rate η, weight decay λ and momentum μ. The
//! gradient g is a sum over n samples, and v, m and s are the optimizer's state:
//!
//! ```text
//! sgd       g ← g/n + λθ        v ← μ v + g              θ ← θ − η (g + μ v)
//! rmsprop   g ← g/n + λθ        s ← 0.99 s + 0.01 g²     θ ← θ − η g / (√s + ε)
//! adamw     g ← g/n   m ← 0.9 m + 0.1 g   s ← 0.999 s + 0.001 g²   θ ← (1 − ηλ) θ − η m̂ / (√ŝ + ε)
//! ```
//!
//! After t steps, m̂ = m / (1 − 0.9^t) and ŝ = s / (1 − 0.999^t); ε = 1e-8. These rules match PyTorch.

use super::settings::{Optimizer, TrainingConfig};
use super::{GRADIENT, OPTIMIZER_STATE, PARAMETERS, STEP_COUNT};
use dunlin::{Error, Params, Result};
use dunlin_math::isa::{self, Kernel};

const EPSILON: f32 = 1e-8;

/// The magnitude below which the optimizer's state is set to zero. It is far too small to change a parameter.
const MIN_STATE: f32 = 1e-34;

/// Keeps the state of a parameter without gradients from decaying into the subnormal numbers. Rounding would hold it there,
/// and many CPUs take a hundred times as long to multiply those.
#[inline(always)]
fn flush(state: f32) -> f32 {
    if state.abs() < MIN_STATE { 0.0 } else { state }
}

/// One optimizer step.
pub(super) struct OptimizerStep<'a> {
    pub(super) training: &'a TrainingConfig,
    pub(super) epoch: f64,
    pub(super) epochs: usize,
    /// See [`TrainingConfig::rate_factor`].
    pub(super) rate_factor: f64,
}

impl OptimizerStep<'_> {
    /// Updates the parameters and zeroes the gradient.
    ///
    /// # Errors
    /// Returns [`Error::Diverged`] if clipping is enabled and the gradient norm is not finite.
    pub(super) fn apply(&self, model: &str, params: &mut Params) -> Result<()> {
        let training = self.training;
        let steps = {
            let mut step_count = params.table_mut::<f64>(STEP_COUNT);
            let steps = step_count.at_mut(0, 0);
            *steps += 1.0;
            *steps
        };
        let parameter_count = params.replicas[PARAMETERS].spec.width;
        let rate = self.rate_factor * training.rate_at(self.epoch, self.epochs, steps);
        let average_table = if training.average > 0.0 { params.replicas.len() - 1 } else { 0 };
        let mut scale = 1.0 / f64::from(params.table::<f32>(GRADIENT).row(0)[parameter_count]);
        if training.clip > 0.0 {
            let norm = scale * isa::run(Norm(&params.table::<f32>(GRADIENT).row(0)[..parameter_count]));
            if !norm.is_finite() {
                return Err(Error::Diverged(format!("{model}: the gradient norm is {norm}; lower `rate`")));
            }
            scale *= (training.clip / norm.max(f64::MIN_POSITIVE)).min(1.0);
        }
        let coefficients = Coefficients {
            scale: scale as f32,
            rate: rate as f32,
            momentum: training.momentum as f32,
            weight_decay: training.weight_decay as f32,
            // Adam's bias corrections for the first and second moments.
            bias_corrections: [0.9, 0.999].map(|beta| (1.0 / (1.0 - libm::pow(beta, steps))) as f32),
        };
        if training.optimizer == Optimizer::AdamW {
            let [mut parameters, mut gradient, mut first_moment, mut second_moment] =
                params.tables_mut([PARAMETERS, GRADIENT, OPTIMIZER_STATE, OPTIMIZER_STATE + 1]);
            let (parameters, gradient) = (parameters.row_mut(0), &mut gradient.row_mut(0)[..parameter_count]);
            isa::run(AdamW {
                parameters,
                gradient,
                first_moment: first_moment.row_mut(0),
                second_moment: second_moment.row_mut(0),
                coefficients,
            });
        } else {
            let [mut parameters, mut gradient, mut moment] =
                params.tables_mut([PARAMETERS, GRADIENT, OPTIMIZER_STATE]);
            let (parameters, gradient) = (parameters.row_mut(0), &mut gradient.row_mut(0)[..parameter_count]);
            let moment = moment.row_mut(0);
            match training.optimizer {
                Optimizer::RmsProp => isa::run(RmsProp { parameters, gradient, moment, coefficients }),
                _ => isa::run(Sgd { parameters, gradient, moment, coefficients }),
            }
        }
        params.table_mut::<f32>(GRADIENT).row_mut(0)[parameter_count..].fill(0.0);
        if average_table > 0 {
            let [parameters, mut mean] = params.tables_mut::<f32, 2>([PARAMETERS, average_table]);
            // Use the plain mean of all steps until there are enough to fill the averaging window.
            let weight = (1.0 - training.average).max(1.0 / steps) as f32;
            isa::run(MovingAverage { parameters: parameters.row(0), mean: mean.row_mut(0), weight });
        }
        Ok(())
    }
}

#[derive(Clone, Copy)]
struct Coefficients {
    scale: f32,
    rate: f32,
    momentum: f32,
    weight_decay: f32,
    bias_corrections: [f32; 2],
}

/// A kernel that computes the gradient norm |g|.
struct Norm<'a>(&'a [f32]);

impl Kernel for Norm<'_> {
    type Out = f64;
    #[inline(always)]
    fn run(self) -> f64 {
        let mut sums = [0.0f64; 8];
        let (chunks, rest) = self.0.as_chunks::<8>();
        for chunk in chunks {
            sums.iter_mut().zip(chunk).for_each(|(sum, value)| *sum += f64::from(*value) * f64::from(*value));
        }
        let rest: f64 = rest.iter().map(|value| f64::from(*value) * f64::from(*value)).sum();
        (sums.iter().sum::<f64>() + rest).sqrt()
    }
}

struct Sgd<'a> {
    parameters: &'a mut [f32],
    gradient: &'a mut [f32],
    moment: &'a mut [f32],
    coefficients: Coefficients,
}

impl Kernel for Sgd<'_> {
    type Out = ();
    #[inline(always)]
    fn run(self) {
        let Coefficients { scale, rate, momentum, weight_decay, .. } = self.coefficients;
        for ((parameter, gradient), velocity) in
            self.parameters.iter_mut().zip(self.gradient).zip(self.moment)
        {
            let grad = *gradient * scale + weight_decay * *parameter;
            *velocity = flush(momentum * *velocity + grad);
            *parameter -= rate * (grad + momentum * *velocity);
            *gradient = 0.0;
        }
    }
}

struct RmsProp<'a> {
    parameters: &'a mut [f32],
    gradient: &'a mut [f32],
    moment: &'a mut [f32],
    coefficients: Coefficients,
}

impl Kernel for RmsProp<'_> {
    type Out = ();
    #[inline(always)]
    fn run(self) {
        let Coefficients { scale, rate, weight_decay, .. } = self.coefficients;
        for ((parameter, gradient), square) in self.parameters.iter_mut().zip(self.gradient).zip(self.moment)
        {
            let grad = *gradient * scale + weight_decay * *parameter;
            *square = flush(0.99 * *square + 0.01 * grad * grad);
            *parameter -= rate * grad / (square.sqrt() + EPSILON);
            *gradient = 0.0;
        }
    }
}

struct AdamW<'a> {
    parameters: &'a mut [f32],
    gradient: &'a mut [f32],
    first_moment: &'a mut [f32],
    second_moment: &'a mut [f32],
    coefficients: Coefficients,
}

impl Kernel for AdamW<'_> {
    type Out = ();
    #[inline(always)]
    fn run(self) {
        let Coefficients {
            scale,
            rate,
            weight_decay,
            bias_corrections: [first_correction, second_correction],
            ..
        } = self.coefficients;
        let moments = self.first_moment.iter_mut().zip(self.second_moment);
        for ((parameter, gradient), (first_moment, second_moment)) in
            self.parameters.iter_mut().zip(self.gradient).zip(moments)
        {
            let grad = *gradient * scale;
            *first_moment = flush(0.9 * *first_moment + 0.1 * grad);
            *second_moment = flush(0.999 * *second_moment + 0.001 * grad * grad);
            let step =
                *first_moment * first_correction / ((*second_moment * second_correction).sqrt() + EPSILON);
            *parameter = (1.0 - rate * weight_decay) * *parameter - rate * step;
            *gradient = 0.0;
        }
    }
}

struct MovingAverage<'a> {
    parameters: &'a [f32],
    mean: &'a mut [f32],
    weight: f32,
}

impl Kernel for MovingAverage<'_> {
    type Out = ();
    #[inline(always)]
    fn run(self) {
        let pairs = self.mean.iter_mut().zip(self.parameters);
        pairs.for_each(|(mean, parameter)| *mean += self.weight * (parameter - *mean));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unused_moment_reaches_zero_without_changing_the_parameter() {
        let coefficients = Coefficients {
            scale: 1.0,
            rate: 0.01,
            momentum: 0.9,
            weight_decay: 0.0,
            bias_corrections: [1.0; 2],
        };
        let (mut parameter, mut first, mut second) = ([0.5f32], [0.1f32], [0.01f32]);
        let (mut expected, mut unflushed) = (parameter[0], first[0]);
        for _ in 0..1200 {
            isa::run(AdamW {
                parameters: &mut parameter,
                gradient: &mut [0.0],
                first_moment: &mut first,
                second_moment: &mut second,
                coefficients,
            });
            unflushed *= 0.9;
            expected -= 0.01 * (unflushed / (second[0].sqrt() + EPSILON));
        }
        assert!(unflushed.is_subnormal());
        assert_eq!((parameter, first), ([expected], [0.0]));
    }
}
