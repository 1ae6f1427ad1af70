//! The forward pass, loss and backward pass for one batch.

use super::input::InputBatch;
use super::layers::{Layer, Workspace, parameter_count};
use super::task::TargetScale;
use dunlin::Block;
use dunlin_math::isa::{self, Kernel};
use dunlin_math::loops::{exp, max_value};
use serde::{Deserialize, Serialize};

/// Weighted sums of evaluation statistics over a set of rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct BatchStats {
    pub(super) rows: f64,
    /// The total weight of the rows whose class occurred in training.
    #[serde(rename = "known")]
    pub(super) known_class_rows: f64,
    /// The total weight of the correctly classified rows or, for regression, the weighted sum of squared
    /// errors in the target's original unit.
    pub(super) score: f64,
    pub(super) loss: f64,
}

impl BatchStats {
    pub(super) fn add(&mut self, other: &BatchStats) {
        self.rows += other.rows;
        self.known_class_rows += other.known_class_rows;
        self.score += other.score;
        self.loss += other.loss;
    }
}

/// The buffers of a forward and backward pass.
#[derive(Debug)]
pub(super) struct Pass {
    pub(super) input: InputBatch,
    outputs: Vec<Vec<f32>>,
    /// The loss gradients with respect to the current layer's output and input.
    grads: [Vec<f32>; 2],
    workspace: Workspace,
}

impl Pass {
    pub(super) fn new(layers: &[Box<dyn Layer>]) -> Pass {
        let outputs = layers.iter().map(|_| Vec::new()).collect();
        Pass {
            input: InputBatch::Dense(Vec::new()),
            outputs,
            grads: [Vec::new(), Vec::new()],
            workspace: Workspace::new(),
        }
    }

    /// Runs all layers on `rows` input rows.
    pub(super) fn forward(&mut self, layers: &[Box<dyn Layer>], mut all_parameters: &[f32], rows: usize) {
        for (index, layer) in layers.iter().enumerate() {
            let (earlier_outputs, later_outputs) = self.outputs.split_at_mut(index);
            let (layer_parameters, remaining) = all_parameters.split_at(parameter_count(&**layer));
            let (workspace, output) = (&mut self.workspace, &mut later_outputs[0]);
            output.resize(rows * layer.widths()[1], 0.0);
            match (earlier_outputs.last(), &self.input) {
                (Some(input), _) | (None, InputBatch::Dense(input)) => {
                    layer.forward(workspace, layer_parameters, input, output)
                }
                (None, InputBatch::Sparse(input)) => {
                    layer.forward_sparse(workspace, layer_parameters, input, output)
                }
            }
            all_parameters = remaining;
        }
    }

    /// Returns the class probabilities, with shape (rows, classes).
    pub(super) fn probabilities(&mut self, classes: usize) -> &[f32] {
        let [grads, _] = &mut self.grads;
        grads.clear();
        grads.extend_from_slice(self.outputs.last().map_or(&[], |output| output));
        isa::run(Softmax { values: grads, classes });
        grads
    }

    /// Computes the cross-entropy loss and its gradient for `rows` of `block`, given in batch order.
    pub(super) fn cross_entropy_loss(
        &mut self,
        block: &Block,
        rows: impl Iterator<Item = usize>,
        classes: usize,
    ) -> BatchStats {
        let (mut stats, labels) = (BatchStats::default(), block.classes());
        self.probabilities(classes);
        for (row, probabilities) in rows.zip(self.grads[0].chunks_exact_mut(classes)) {
            let weight = block.weight(row);
            stats.rows += weight;
            // Skip a row whose class did not occur in training (`UNKNOWN`).
            let Some(probability) = probabilities.get(labels[row] as usize).copied() else { continue };
            stats.known_class_rows += weight;
            // Ties go to the first class.
            let max_probability = max_value(probabilities);
            let predicted = probabilities.iter().position(|probability| *probability == max_probability);
            stats.score += weight * f64::from(predicted == Some(labels[row] as usize));
            stats.loss -= weight * libm::log(f64::from(probability).max(f64::from(f32::MIN_POSITIVE)));
            if probability.is_nan() {
                stats.loss = f64::NAN;
            }
            probabilities[labels[row] as usize] -= 1.0;
            if weight != 1.0 {
                probabilities.iter_mut().for_each(|grad| *grad *= weight as f32);
            }
        }
        stats
    }

    /// Returns the output of the last layer.
    pub(super) fn output(&self) -> &[f32] {
        self.outputs.last().map_or(&[], |output| output)
    }

    /// Computes the squared-error loss and its gradient for `rows` of `block`. This is the regression
    /// counterpart of [`Pass::cross_entropy_loss`].
    pub(super) fn squared_loss(
        &mut self,
        block: &Block,
        rows: impl Iterator<Item = usize>,
        scale: TargetScale,
    ) -> BatchStats {
        let mut stats = BatchStats::default();
        self.grads[0].clear();
        for (row, output) in rows.zip(self.outputs.last().into_iter().flatten()) {
            let (weight, target) = (block.weight(row), block.targets().get(row).copied().unwrap_or(f32::NAN));
            let error = f64::from(output - scale.standardize(target));
            stats.rows += weight;
            stats.loss += 0.5 * weight * error * error;
            stats.score += weight * f64::from(scale.unstandardize(*output) - target).powi(2);
            self.grads[0].push((weight * error) as f32);
        }
        stats
    }

    /// Adds the loss gradient to `gradient`. Must follow [`Pass::cross_entropy_loss`] or
    /// [`Pass::squared_loss`]. After each layer, calls `on_layer_done` with the offset from which the
    /// gradient is final.
    pub(super) fn backward(
        &mut self,
        layers: &[Box<dyn Layer>],
        all_parameters: &[f32],
        gradient: &mut [f32],
        rows: usize,
        on_layer_done: impl Fn(&[f32], usize),
    ) {
        let mut end = layers.iter().map(|layer| parameter_count(&**layer)).sum::<usize>();
        for (index, layer) in layers.iter().enumerate().rev() {
            let start = end - parameter_count(&**layer);
            let (earlier_outputs, later_outputs) = self.outputs.split_at(index);
            let (workspace, output) = (&mut self.workspace, &later_outputs[0][..]);
            let [grad_output, grad_input] = &mut self.grads;
            let (parameters, sums) = (&all_parameters[start..end], &mut gradient[start..end]);
            match (earlier_outputs.last(), &self.input) {
                (Some(input), _) => {
                    grad_input.resize(rows * layer.widths()[0], 0.0);
                    layer.backward(
                        workspace,
                        parameters,
                        [input, output],
                        grad_output,
                        sums,
                        Some(grad_input),
                    );
                }
                (None, InputBatch::Dense(input)) => {
                    layer.backward(workspace, parameters, [input, output], grad_output, sums, None)
                }
                (None, InputBatch::Sparse(input)) => {
                    layer.backward_sparse(workspace, parameters, (input, output), grad_output, sums)
                }
            }
            std::mem::swap(grad_output, grad_input);
            on_layer_done(gradient, start);
            end = start;
        }
    }
}

/// A row-wise softmax kernel: p_k = exp(x_k) / Σ_j exp(x_j).
struct Softmax<'a> {
    values: &'a mut [f32],
    classes: usize,
}

impl Kernel for Softmax<'_> {
    type Out = ();
    #[inline(always)]
    fn run(self) {
        for row in self.values.chunks_exact_mut(self.classes) {
            let max_logit = max_value(row);
            let mut sum = 0.0;
            for value in row.iter_mut() {
                *value = exp(*value - max_logit);
                sum += *value;
            }
            row.iter_mut().for_each(|value| *value /= sum);
        }
    }
}
