//! A batch on its way through the layers, and back.

use super::layers::{Layer, Room, parameters};
use super::task::TargetScale;
use dunlin::Block;
use dunlin_math::isa::{self, Kernel};
use dunlin_math::loops::{exp, greatest};
use serde::{Deserialize, Serialize};

/// Weighted sums over some rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Found {
    pub(super) rows: f64,
    /// Rows whose class occurred in training.
    pub(super) known: f64,
    /// Correctly classified rows, or for regression the squared errors in the target's unit.
    pub(super) score: f64,
    pub(super) loss: f64,
}

impl Found {
    pub(super) fn add(&mut self, other: &Found) {
        self.rows += other.rows;
        self.known += other.known;
        self.score += other.score;
        self.loss += other.loss;
    }
}

/// The memory of a pass.
#[derive(Debug)]
pub(super) struct Pass {
    /// (rows, columns).
    pub(super) input: Vec<f32>,
    outputs: Vec<Vec<f32>>,
    /// The gradient of the loss by the output at hand, and by its input.
    slopes: [Vec<f32>; 2],
    room: Room,
}

impl Pass {
    pub(super) fn new(layers: &[Box<dyn Layer>]) -> Pass {
        let outputs = layers.iter().map(|_| Vec::new()).collect();
        Pass { input: Vec::new(), outputs, slopes: [Vec::new(), Vec::new()], room: Room::new() }
    }

    /// What all layers make of `rows` rows of input.
    pub(super) fn forward(&mut self, layers: &[Box<dyn Layer>], mut all: &[f32], rows: usize) {
        for (at, layer) in layers.iter().enumerate() {
            let (before, rest) = self.outputs.split_at_mut(at);
            let (own, others) = all.split_at(parameters(&**layer));
            rest[0].resize(rows * layer.widths()[1], 0.0);
            layer.forward(&mut self.room, own, before.last().unwrap_or(&self.input), &mut rest[0]);
            all = others;
        }
    }

    /// The chances of each of `classes` classes, (rows, classes).
    pub(super) fn chances(&mut self, classes: usize) -> &[f32] {
        let [slopes, _] = &mut self.slopes;
        slopes.clear();
        slopes.extend_from_slice(self.outputs.last().map_or(&[], |output| output));
        isa::run(Chances { values: slopes, classes });
        slopes
    }

    /// Compares what was found for `rows` of `block`, in their order, with their classes.
    pub(super) fn loss(&mut self, block: &Block, rows: impl Iterator<Item = usize>, classes: usize) -> Found {
        let (mut found, known) = (Found::default(), block.classes());
        self.chances(classes);
        for (row, chances) in rows.zip(self.slopes[0].chunks_exact_mut(classes)) {
            let weight = block.weight(row);
            found.rows += weight;
            let Some(chance) = chances.get(known[row] as usize).copied() else { continue }; // `UNKNOWN`
            found.known += weight;
            // The first of equal ones is told.
            let likeliest = greatest(chances);
            let told = chances.iter().position(|chance| *chance == likeliest);
            found.score += weight * f64::from(told == Some(known[row] as usize));
            found.loss -= weight * libm::log(f64::from(chance).max(f64::from(f32::MIN_POSITIVE)));
            if chance.is_nan() {
                found.loss = f64::NAN;
            }
            chances[known[row] as usize] -= 1.0;
            if weight != 1.0 {
                chances.iter_mut().for_each(|slope| *slope *= weight as f32);
            }
        }
        found
    }

    /// Returns the output of the last layer.
    pub(super) fn output(&self) -> &[f32] {
        self.outputs.last().map_or(&[], |output| output)
    }

    /// Compares the outputs for `rows` of `block` with their targets; the regression counterpart of [`Pass::loss`].
    pub(super) fn squared_loss(
        &mut self,
        block: &Block,
        rows: impl Iterator<Item = usize>,
        scale: TargetScale,
    ) -> Found {
        let mut found = Found::default();
        self.slopes[0].clear();
        for (row, output) in rows.zip(self.outputs.last().into_iter().flatten()) {
            let (weight, target) = (block.weight(row), block.targets().get(row).copied().unwrap_or(f32::NAN));
            let error = f64::from(output - scale.standardize(target));
            found.rows += weight;
            found.loss += 0.5 * weight * error * error;
            found.score += weight * f64::from(scale.restore(*output) - target).powi(2);
            self.slopes[0].push((weight * error) as f32);
        }
        found
    }

    /// Adds the gradient of the loss to `gradient`, once [`Pass::loss`] has compared. Tells `done` from which number on it is final.
    pub(super) fn backward(
        &mut self,
        layers: &[Box<dyn Layer>],
        all: &[f32],
        gradient: &mut [f32],
        rows: usize,
        done: impl Fn(&[f32], usize),
    ) {
        let mut end = layers.iter().map(|layer| parameters(&**layer)).sum::<usize>();
        for (at, layer) in layers.iter().enumerate().rev() {
            let start = end - parameters(&**layer);
            let (before, rest) = self.outputs.split_at(at);
            let input = before.last().unwrap_or(&self.input);
            let [slope, back] = &mut self.slopes;
            back.resize(rows * layer.widths()[0], 0.0);
            let wanted = (at > 0).then_some(&mut back[..]);
            let (own, by_own) = (&all[start..end], &mut gradient[start..end]);
            layer.backward(&mut self.room, own, [input, &rest[0]], slope, by_own, wanted);
            std::mem::swap(slope, back);
            done(gradient, start);
            end = start;
        }
    }
}

/// p_k = exp(x_k) / Σ_j exp(x_j), row by row.
struct Chances<'a> {
    values: &'a mut [f32],
    classes: usize,
}

impl Kernel for Chances<'_> {
    type Out = ();
    #[inline(always)]
    fn run(self) {
        for row in self.values.chunks_exact_mut(self.classes) {
            let top = greatest(row);
            let mut sum = 0.0;
            for value in row.iter_mut() {
                *value = exp(*value - top);
                sum += *value;
            }
            row.iter_mut().for_each(|value| *value /= sum);
        }
    }
}
