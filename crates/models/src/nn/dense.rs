//! Fully connected layer, y = W x + b, with optional ReLU.

use super::input::SparseBatch;
use super::layers::{Layer, TensorSpec, Workspace};
use dunlin_math::isa::{self, Kernel, vectorize};

/// A dense layer. Its parameters are W, with shape (outputs, inputs), followed by b.
#[derive(Clone, Debug)]
pub(crate) struct Dense {
    pub(crate) inputs: usize,
    pub(crate) outputs: usize,
    /// Whether to apply ReLU.
    pub(crate) relu: bool,
}

impl Dense {
    /// Turns `grad_output` into the gradient of W x and adds that of b to `gradient`. Returns the part of `gradient`
    /// that belongs to W.
    fn backward_to_product<'a>(
        &self,
        output: &[f32],
        grad_output: &mut [f32],
        gradient: &'a mut [f32],
    ) -> &'a mut [f32] {
        if self.relu {
            isa::run(ReluBackward { grad_output, output });
        }
        let (grad_weights, grad_bias) = gradient.split_at_mut(self.inputs * self.outputs);
        for row in grad_output.chunks_exact(self.outputs) {
            grad_bias.iter_mut().zip(row).for_each(|(sum, grad_output)| *sum += grad_output);
        }
        grad_weights
    }
}

impl Layer for Dense {
    fn name(&self) -> &'static str {
        "dense"
    }

    /// Returns the weight and bias tensors. A layer with ReLU uses He initialization (He et al. 2015). The
    /// last layer starts with small weights, so that no class is favored.
    fn tensors(&self) -> Vec<TensorSpec> {
        let inputs = self.inputs as f64;
        let init_bound = if self.relu { (6.0 / inputs).sqrt() } else { 1.0 / inputs.sqrt() };
        vec![
            TensorSpec { name: "weight", shape: vec![self.outputs, self.inputs], init_bound },
            TensorSpec { name: "bias", shape: vec![self.outputs], init_bound: 0.0 },
        ]
    }

    fn widths(&self) -> [usize; 2] {
        [self.inputs, self.outputs]
    }

    fn forward(&self, workspace: &mut Workspace, parameters: &[f32], input: &[f32], output: &mut [f32]) {
        let &Dense { inputs, outputs, relu } = self;
        let (weights, bias) = parameters.split_at(inputs * outputs);
        output.chunks_exact_mut(outputs).for_each(|row| row.copy_from_slice(bias));
        let shape = [input.len() / inputs, inputs, outputs];
        workspace.product.add_skipping_zeros((input, [inputs, 1]), (weights, [inputs, 1]), shape, output);
        if relu {
            isa::run(Relu(output));
        }
    }

    fn backward(
        &self,
        workspace: &mut Workspace,
        parameters: &[f32],
        [input, output]: [&[f32]; 2],
        grad_output: &mut [f32],
        gradient: &mut [f32],
        grad_input: Option<&mut [f32]>,
    ) {
        let &Dense { inputs, outputs, .. } = self;
        let rows = input.len() / inputs;
        let grad_weights = self.backward_to_product(output, grad_output, gradient);
        let (product, shape) = (&mut workspace.product, [outputs, rows, inputs]);
        product.add_skipping_zeros((grad_output, [1, outputs]), (input, [1, inputs]), shape, grad_weights);
        if let Some(grad_input) = grad_input {
            grad_input.fill(0.0);
            let shape = [rows, outputs, inputs];
            product.add_skipping_zeros(
                (grad_output, [outputs, 1]),
                (parameters, [1, inputs]),
                shape,
                grad_input,
            );
        }
    }

    /// Adds the same terms in the same order as `forward`. The rows of W are far larger than the batch, so each is
    /// visited once.
    fn forward_sparse(&self, _: &mut Workspace, parameters: &[f32], input: &SparseBatch, output: &mut [f32]) {
        let (weights, bias) = parameters.split_at(self.inputs * self.outputs);
        vectorize(
            #[inline(always)]
            || {
                for (unit, (weights, bias)) in weights.chunks_exact(self.inputs).zip(bias).enumerate() {
                    for (entries, output) in input.0.iter().zip(output.chunks_exact_mut(self.outputs)) {
                        let mut sum = *bias;
                        for (column, value) in entries {
                            sum = value.mul_add(weights[*column as usize], sum);
                        }
                        output[unit] = sum;
                    }
                }
            },
        );
        if self.relu {
            isa::run(Relu(output));
        }
    }

    fn backward_sparse(
        &self,
        _: &mut Workspace,
        _: &[f32],
        (input, output): (&SparseBatch, &[f32]),
        grad_output: &mut [f32],
        gradient: &mut [f32],
    ) {
        let grad_weights = self.backward_to_product(output, grad_output, gradient);
        vectorize(
            #[inline(always)]
            || {
                for (unit, sums) in grad_weights.chunks_exact_mut(self.inputs).enumerate() {
                    let rows = input.0.iter().zip(grad_output.chunks_exact(self.outputs));
                    for (entries, grads) in rows.filter(|(_, grads)| grads[unit] != 0.0) {
                        for (column, value) in entries {
                            let sum = &mut sums[*column as usize];
                            *sum = grads[unit].mul_add(*value, *sum);
                        }
                    }
                }
            },
        );
    }
}

/// The ReLU kernel, max(0, x).
pub(super) struct Relu<'a>(pub(super) &'a mut [f32]);

impl Kernel for Relu<'_> {
    type Out = ();
    #[inline(always)]
    fn run(self) {
        // Preserve NaN so that divergence is detected.
        self.0.iter_mut().for_each(|value| *value = if *value < 0.0 { 0.0 } else { *value });
    }
}

/// The ReLU backward kernel, which zeroes the gradient where the output is 0.
pub(super) struct ReluBackward<'a> {
    pub(super) grad_output: &'a mut [f32],
    pub(super) output: &'a [f32],
}

impl Kernel for ReluBackward<'_> {
    type Out = ();
    #[inline(always)]
    fn run(self) {
        let pairs = self.grad_output.iter_mut().zip(self.output);
        pairs
            .for_each(|(grad_output, output)| *grad_output = if *output == 0.0 { 0.0 } else { *grad_output });
    }
}
