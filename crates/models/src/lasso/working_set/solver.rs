//! Coordinate descent sweeps that alternate with Newton steps.

use crate::lasso::cholesky::{Cholesky, DoubleCholesky};
use crate::lasso::kernel::axpy;
use crate::penalty::Penalty;
use dunlin_math::isa::{Isa, Kernel, run_at};

/// Sweeps of coordinate descent before a Newton step.
const SWEEPS: usize = 4;
/// The maximum number of iterative refinement steps per factorization.
const REFINEMENTS: usize = 4;

/// A function that solves a factored system in place.
pub(super) type Solve = Box<dyn Fn(&mut [f64])>;

/// The element type of the Gram matrix.
pub(super) trait Real: Copy + Into<f64> {
    /// Factors the symmetric matrix whose lower triangle `row(i, values)` fills in, and returns a solver for
    /// it.
    fn factor(isa: Isa, size: usize, row: impl FnMut(usize, &mut [Self])) -> Solve;

    /// Rounds `value` to this type.
    fn from_f64(value: f64) -> Self;
}

impl Real for f32 {
    fn factor(isa: Isa, size: usize, row: impl FnMut(usize, &mut [f32])) -> Solve {
        let factor = Cholesky::new(isa, size, row);
        Box::new(move |vector| factor.solve(vector))
    }

    fn from_f64(value: f64) -> f32 {
        value as f32
    }
}

impl Real for f64 {
    fn factor(_: Isa, size: usize, row: impl FnMut(usize, &mut [f64])) -> Solve {
        let factor = DoubleCholesky::new(size, row);
        Box::new(move |vector| factor.solve(vector))
    }

    fn from_f64(value: f64) -> f64 {
        value
    }
}

/// The subproblem being solved.
pub(super) struct Solver<'a, T> {
    pub(super) isa: Isa,
    pub(super) gram: &'a [T],
    pub(super) stride: usize,
    pub(super) weights: &'a mut [f64],
    pub(super) penalty: Penalty,
}

impl<T: Real> Solver<'_, T> {
    pub(super) fn solve(&mut self, correlations: &mut [f64], (tolerance, rounds): (f64, usize)) -> f64 {
        let mut work = 0.0;
        for _ in 0..rounds {
            let (gram, stride, penalty) = (self.gram, self.stride, self.penalty);
            let sweeps =
                Sweeps { gram, stride, weights: &mut *self.weights, correlations, penalty, tolerance };
            let (moves, done) = run_at(self.isa, sweeps);
            work += (moves * self.weights.len()) as f64;
            if done {
                break;
            }
            work += self.newton(correlations, tolerance);
        }
        work
    }

    /// Takes a Newton step on the nonzero coefficients, assuming fixed signs, with a line search. Returns the
    /// work done.
    fn newton(&mut self, correlations: &mut [f64], tolerance: f64) -> f64 {
        let penalty = self.penalty;
        let active: Vec<usize> = (0..self.weights.len()).filter(|at| self.weights[*at] != 0.0).collect();
        let count = active.len();
        let solve = T::factor(self.isa, count, |i, row| {
            let from = &self.gram[active[i] * self.stride..][..self.stride];
            active[..=i].iter().zip(row.iter_mut()).for_each(|(column, value)| *value = from[*column]);
            row[i] = T::from_f64(row[i].into() + penalty.l2);
        });
        let mut work = (count * count * count) as f64 / 6.0;
        for _ in 0..REFINEMENTS {
            let slope = |at: &usize| {
                let weight = self.weights[*at];
                correlations[*at] - penalty.l1 * weight.signum() - penalty.l2 * weight
            };
            let slopes: Vec<f64> = active.iter().map(slope).collect();
            if slopes.iter().all(|slope| slope.abs() <= 0.1 * tolerance) {
                break;
            }
            let mut direction = slopes.clone();
            solve(&mut direction);
            work += (count * (count + self.weights.len())) as f64;
            if !self.search(correlations, &active, &slopes, &direction) {
                break;
            }
        }
        work
    }

    /// Minimizes the objective along `direction`, clamping coefficients that reach zero. Returns whether none
    /// did.
    fn search(
        &mut self,
        correlations: &mut [f64],
        active: &[usize],
        slopes: &[f64],
        direction: &[f64],
    ) -> bool {
        let mut image = self.image(active, direction);
        let stop = |(at, step): (&usize, &f64)| -self.weights[*at] / step;
        let lengths = active.iter().zip(direction).map(stop).enumerate();
        let mut stops: Vec<(f64, usize)> =
            lengths.filter(|(_, length)| *length > 0.0).map(|(place, length)| (length, place)).collect();
        stops.sort_unstable_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        let search = Search {
            gram: self.gram,
            stride: self.stride,
            l2: self.penalty.l2,
            active,
            stops: &stops,
            slopes: slopes.to_vec(),
            direction: direction.to_vec(),
            image: &mut image,
        };
        let (length, stopped) = run_at(self.isa, search);
        let mut steps: Vec<f64> = direction.iter().map(|step| length * step).collect();
        stops[..stopped].iter().for_each(|(_, place)| steps[*place] = -self.weights[active[*place]]);
        if stopped == 0 {
            image.iter_mut().for_each(|moved| *moved *= length);
        } else {
            image = self.image(active, &steps);
        }
        self.apply(correlations, active, &steps, &image);
        stopped == 0
    }

    fn apply(&mut self, correlations: &mut [f64], active: &[usize], steps: &[f64], moved: &[f64]) {
        for (at, step) in active.iter().zip(steps) {
            self.weights[*at] += step;
        }
        correlations.iter_mut().zip(moved).for_each(|(correlation, moved)| *correlation -= moved);
    }

    /// Returns G x, where x has the values `steps` at the positions `active`.
    fn image(&self, active: &[usize], steps: &[f64]) -> Vec<f64> {
        let mut out = vec![0.0; self.weights.len()];
        run_at(self.isa, Image { gram: self.gram, stride: self.stride, active, steps, out: &mut out });
        out
    }
}

/// A line search along a direction in which coordinates that reach zero stay there. It returns the optimal
/// step length and the number of `stops` passed.
struct Search<'a, T> {
    gram: &'a [T],
    stride: usize,
    l2: f64,
    active: &'a [usize],
    /// The breakpoints, nearest first: the step length at which a coefficient reaches zero, and its position
    /// in `active`.
    stops: &'a [(f64, usize)],
    /// The negative gradient at the current point.
    slopes: Vec<f64>,
    direction: Vec<f64>,
    /// G · direction.
    image: &'a mut [f64],
}

impl<T: Real> Kernel for Search<'_, T> {
    type Out = (f64, usize);

    #[inline(always)]
    fn run(self) -> (f64, usize) {
        let Search { gram, stride, l2, active, stops, mut slopes, mut direction, image } = self;
        let (mut length, mut stopped) = (0.0, 0);
        let mut gram_direction: Vec<f64> = active.iter().map(|at| image[*at]).collect();
        loop {
            let (mut gain, mut curvature) = (0.0, 0.0);
            for ((slope, step), own) in slopes.iter().zip(&direction).zip(&gram_direction) {
                gain += slope * step;
                curvature += step * (own + l2 * step);
            }
            let best = if curvature > 0.0 { length + gain / curvature } else { f64::INFINITY };
            let next = stops.get(stopped).map_or(f64::INFINITY, |stop| stop.0);
            let to = best.min(next);
            if gain <= 0.0 || to == f64::INFINITY {
                return (length, stopped);
            }
            if best <= next {
                return (best, stopped);
            }
            for ((slope, step), own) in slopes.iter_mut().zip(&direction).zip(&gram_direction) {
                *slope -= (to - length) * (own + l2 * step);
            }
            let place = stops[stopped].1;
            axpy(image, -direction[place], &gram[active[place] * stride..][..image.len()]);
            gram_direction.iter_mut().zip(active).for_each(|(curvature, at)| *curvature = image[*at]);
            direction[place] = 0.0;
            (length, stopped) = (to, stopped + 1);
        }
    }
}

struct Image<'a, T> {
    gram: &'a [T],
    stride: usize,
    active: &'a [usize],
    steps: &'a [f64],
    out: &'a mut [f64],
}

impl<T: Real> Kernel for Image<'_, T> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        for (at, step) in self.active.iter().zip(self.steps) {
            axpy(self.out, *step, &self.gram[at * self.stride..][..self.out.len()]);
        }
    }
}

/// A kernel that runs a few sweeps over all coordinates. It returns the number of updates and whether the
/// last sweep met the tolerance.
struct Sweeps<'a, T> {
    gram: &'a [T],
    stride: usize,
    weights: &'a mut [f64],
    correlations: &'a mut [f64],
    penalty: Penalty,
    tolerance: f64,
}

impl<T: Real> Kernel for Sweeps<'_, T> {
    type Out = (usize, bool);

    #[inline(always)]
    fn run(self) -> (usize, bool) {
        let (size, mut moves) = (self.weights.len(), 0);
        for _ in 0..SWEEPS {
            let mut worst = 0.0f64;
            for at in 0..size {
                let row = &self.gram[at * self.stride..][..size];
                let (old, square) = (self.weights[at], row[at].into());
                if old == 0.0 && self.correlations[at].abs() <= self.penalty.l1 {
                    continue;
                }
                let new = self.penalty.best(self.correlations[at] + square * old, square);
                if new != old {
                    worst = worst.max((square + self.penalty.l2) * (new - old).abs());
                    axpy(self.correlations, old - new, row);
                    self.weights[at] = new;
                    moves += 1;
                }
            }
            if worst <= self.tolerance {
                return (moves, true);
            }
        }
        (moves, false)
    }
}
