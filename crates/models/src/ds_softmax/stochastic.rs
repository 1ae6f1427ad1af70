//! The solver of the DS-MLR paper: stochastic gradient steps on the weights, with an exact update of the
//! auxiliary variables once per epoch.

use super::compact::CompactBlock;
use super::local::{Local, LogSumExp};
use super::tile::Tile;
use super::{DsSoftmax, WEIGHTS};
use crate::kernel::Rows;
use dunlin::{Params, Result, Unit};
use dunlin_math::isa::{Kernel, run_at};
use dunlin_math::loops::{exp, ln, max_value, sum};

/// One pass over a data block with the resident classes.
pub(super) struct Pass<'a> {
    pub(super) rows: Rows<'a>,
    /// The order in which to visit the rows.
    pub(super) order: &'a [u32],
    /// The index of each row's class among the resident classes. It is out of range if the class is not
    /// resident.
    pub(super) labels: &'a [usize],
    /// The weights up to a common scale. Weight decay is lazy: each step decays only the scale, which the
    /// pass returns and the caller must multiply in.
    pub(super) tile: &'a mut Tile,
    /// Number of resident classes.
    pub(super) classes: usize,
    /// The row of the bias, if there is one.
    pub(super) bias: Option<usize>,
    /// Each row's auxiliary variable −ln Σ_k exp(w_k·x), from the previous epoch.
    pub(super) offsets: &'a [f32],
    /// Receives each row's log-sum-exp of the margins of the resident classes.
    pub(super) log_mass: &'a mut [f32],
    /// The learning rate η.
    pub(super) rate: f32,
    /// The weight decay factor per step, 1 − η λ.
    pub(super) decay: f32,
}

/// Below this value, the scale is multiplied into the weights to prevent underflow.
const MIN_SCALE: f32 = 1e-12;

/// A chunk of 16 classes is not updated if its absolute gradients sum to at most this value.
const MIN_CHANGE: f32 = 1e-6;

impl Kernel for Pass<'_> {
    /// The scale of the weights, or `None` if a score is not finite.
    type Out = Option<f32>;

    #[inline(always)]
    fn run(mut self) -> Option<f32> {
        let width = self.tile.width;
        let (mut margins, mut step) = (vec![0.0f32; width], vec![0.0f32; width]);
        let mut scale = 1.0f32;
        for row in self.order {
            let row = *row as usize;
            let (columns, values) = self.rows.row(row);
            self.tile.dot(columns, values, self.bias, &mut margins);
            margins.iter_mut().for_each(|margin| *margin *= scale);
            margins[self.classes..].fill(f32::NEG_INFINITY);
            let max = max_value(&margins);
            for (step, margin) in step.iter_mut().zip(&margins) {
                *step = exp(margin - max);
            }
            self.log_mass[row] = max + ln(sum(&step));
            if !self.log_mass[row].is_finite() {
                return None;
            }
            // The exponent is a log probability. It exceeds 0 only if the auxiliary variable is stale.
            let offset = self.offsets[row];
            for (step, margin) in step.iter_mut().zip(&margins) {
                *step = -exp((margin + offset).min(0.0));
            }
            if let Some(label_step) = step[..self.classes].get_mut(self.labels[row]) {
                *label_step += 1.0;
            }
            scale *= self.decay;
            for first in (0..width).step_by(16) {
                let step = &mut step[first..width.min(first + 16)];
                if step.iter().map(|step| step.abs()).sum::<f32>() > MIN_CHANGE {
                    step.iter_mut().for_each(|step| *step *= self.rate / scale);
                    self.tile.add(columns, values, self.bias, step, first);
                }
            }
            if scale < MIN_SCALE {
                self.tile.flat_mut().iter_mut().for_each(|weight| *weight *= scale);
                scale = 1.0;
            }
        }
        Some(scale)
    }
}

impl DsSoftmax {
    /// Returns λ of the equivalent objective, mean loss + λ/2 ‖W‖².
    pub(super) fn lambda(&self) -> f64 {
        1.0 / (self.config.c * self.rows.max(1) as f64)
    }

    /// Returns the learning rate for an epoch.
    fn learning_rate(&self, epoch: usize) -> f64 {
        self.config.rate / (1.0 + epoch as f64).sqrt()
    }

    /// Trains the resident class block on the unit's rows.
    ///
    /// # Errors
    /// Returns [`dunlin::Error::Diverged`] if a score is not finite.
    pub(super) fn stochastic_visit(&self, unit: &Unit, params: &mut Params, local: &mut Local) -> Result<()> {
        let Some((rows, labels)) = Rows::new(unit.block) else { return Ok(()) };
        if unit.visit == 0 {
            let log_sum_exp = LogSumExp { parts: &local.parts, rows: labels.len() };
            local.offsets = run_at(self.isa, log_sum_exp);
            local.offsets.iter_mut().for_each(|log| *log = -*log);
        }
        let Some(part) = local.parts.get_mut(unit.row_block).filter(|part| part.classes > 0) else {
            return Ok(());
        };
        let mut order: Vec<u32> = (0..labels.len() as u32).collect();
        unit.rng("ds-softmax order").shuffle(&mut order);
        let resident_labels: Vec<usize> =
            labels.iter().map(|label| (*label as usize).wrapping_sub(part.first)).collect();
        let mut tile = CompactBlock::with_all_features(self, unit.block)
            .weight_tile(params, part.first..part.first + part.classes);
        let rate = self.learning_rate(unit.epoch);
        let pass = Pass {
            rows,
            order: &order,
            labels: &resident_labels,
            tile: &mut tile,
            classes: part.classes,
            bias: self.bias_index(),
            offsets: &local.offsets,
            log_mass: &mut part.log_mass,
            rate: rate as f32,
            decay: (1.0 - rate * self.lambda()) as f32,
        };
        let Some(scale) = run_at(self.isa, pass) else {
            return Err(self.divergence_error(unit, "the scores are not finite"));
        };
        let mut weights = params.table_mut::<f32>(WEIGHTS);
        let stride = weights.stride();
        tile.scatter(weights.flat_mut(), stride, part.classes, 0, scale);
        Ok(())
    }
}
