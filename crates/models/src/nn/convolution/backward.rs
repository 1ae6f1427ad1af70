//! The backward pass of a convolution.
//!
//! Max pooling leaves at most a quarter of the output gradient nonzero, so both products have a sparse left factor.
//! Images and kernels are *reversed* from (channel, y, x) to (x, y, channel) order. A window then consists of a few
//! long runs, and no image has to be unfolded.

use super::{Convolution, ImageShape};
use dunlin_math::isa;
use dunlin_math::loops::accumulate;
use dunlin_math::sparse_product::SparseFactor;

/// Returns the original index of each value of a reversed image.
fn reversed_order(ImageShape { channels, height, width }: ImageShape) -> Vec<usize> {
    let pixels = (0..width).flat_map(|x| (0..height).map(move |y| y * width + x));
    pixels.flat_map(|pixel| (0..channels).map(move |channel| channel * height * width + pixel)).collect()
}

fn reverse(original: &[f32], order: &[usize], reversed: &mut [f32]) {
    reversed.iter_mut().zip(order).for_each(|(value, index)| *value = original[*index]);
}

fn restore(reversed: &[f32], order: &[usize], original: &mut [f32]) {
    reversed.iter().zip(order).for_each(|(value, index)| original[*index] = *value);
}

impl Convolution {
    /// Returns the length of a window, padded to whole vectors.
    fn padded_len(&self) -> usize {
        self.window_len().next_multiple_of(16)
    }

    fn kernel_order(&self) -> Vec<usize> {
        reversed_order(ImageShape { height: self.kernel_size, width: self.kernel_size, ..self.input_shape })
    }

    /// Reverses and pads the kernel of each output.
    fn reverse_kernels(&self, kernels: &[f32]) -> Vec<f32> {
        let (order, mut all) = (self.kernel_order(), vec![0.0; self.outputs * self.padded_len()]);
        for (kernel, reversed) in
            kernels.chunks_exact(order.len()).zip(all.chunks_exact_mut(self.padded_len()))
        {
            reverse(kernel, &order, reversed);
        }
        all
    }

    pub(super) fn add_parameter_gradients(
        &self,
        input: &[f32],
        grad_output: &[f32],
        grad_weights: &mut [f32],
        grad_bias: &mut [f32],
    ) {
        let (ImageShape { channels, height, width }, out) = (self.input_shape, self.output_shape());
        let (order, run, padded_len) =
            (reversed_order(self.input_shape), self.kernel_size * channels, self.padded_len());
        // A strip is the reversed part of the image that one row of outputs covers. Each window is contiguous in it.
        let mut strips = vec![0.0; out.height * width * run + padded_len - self.window_len()];
        let windows: Vec<usize> =
            (0..out.height).flat_map(|y| (0..out.width).map(move |x| (y * width + x) * run)).collect();
        let (mut sums, mut reversed, mut grads) =
            (self.reverse_kernels(grad_weights), vec![0.0; order.len()], SparseFactor::default());
        for (image, grad_output) in input.chunks_exact(order.len()).zip(grad_output.chunks_exact(out.len())) {
            reverse(image, &order, &mut reversed);
            for (y, strip) in strips.chunks_exact_mut(width * run).take(out.height).enumerate() {
                for (values, column) in
                    strip.chunks_exact_mut(run).zip(reversed.chunks_exact(height * channels))
                {
                    values.copy_from_slice(&column[y * channels..][..run]);
                }
            }
            grads.set(grad_output, [self.positions(), 1], self.outputs, &windows);
            grads.add_row_sums(grad_bias);
            grads.add_product(isa::matrix_level(), &strips, padded_len, &mut sums, padded_len);
        }
        let order = self.kernel_order();
        for (sums, kernel) in sums.chunks_exact(padded_len).zip(grad_weights.chunks_exact_mut(order.len())) {
            restore(sums, &order, kernel);
        }
    }

    pub(super) fn set_input_gradient(&self, weights: &[f32], grad_output: &[f32], grad_input: &mut [f32]) {
        let (ImageShape { channels, height, .. }, out) = (self.input_shape, self.output_shape());
        let (order, run, padded_len) =
            (reversed_order(self.input_shape), self.kernel_size * channels, self.padded_len());
        let (weights, mut grads) = (self.reverse_kernels(weights), SparseFactor::default());
        let kernels: Vec<usize> = (0..weights.len()).step_by(padded_len).collect();
        let (mut window, mut reversed) = (vec![0.0; padded_len], vec![0.0; order.len()]);
        for (image, grad_output) in
            grad_input.chunks_exact_mut(order.len()).zip(grad_output.chunks_exact(out.len()))
        {
            reversed.fill(0.0);
            // Descending positions add a pixel's terms in the order of the kernel, on which rounding depends.
            for position in (0..self.positions()).rev() {
                window.fill(0.0);
                grads.set(&grad_output[position..], [1, self.positions()], 1, &kernels);
                grads.add_product(isa::matrix_level(), &weights, padded_len, &mut window, padded_len);
                let (y, x) = (position / out.width, position % out.width);
                for (x, values) in (x..x + self.kernel_size).zip(window.chunks_exact(run)) {
                    accumulate(&mut reversed[(x * height + y) * channels..][..run], values);
                }
            }
            restore(&reversed, &order, image);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nn::layers::{Layer, Workspace};

    /// Small integers make every sum exact.
    #[test]
    fn both_passes_match_the_definition() {
        let mut rng = dunlin::rng::stream(1, "convolution", &[]);
        for [channels, height, width, size] in [[1, 5, 5, 5], [3, 7, 15, 5], [8, 9, 4, 3], [1, 2, 3, 1]] {
            let layer = Convolution {
                input_shape: ImageShape { channels, height, width },
                outputs: 3,
                kernel_size: size,
            };
            let ([inputs, outputs], out, window_len) =
                (layer.widths(), layer.output_shape(), layer.window_len());
            let lengths = [2 * inputs, 3 * window_len + 3, 2 * outputs];
            let [input, weights, mut grad_output] =
                lengths.map(|length| (0..length).map(|_| rng.below(5) as f32 - 2.0).collect::<Vec<_>>());
            let [mut expected, mut actual] = [(); 2].map(|()| lengths.map(|length| vec![0.0; length]));
            for (index, grad) in grad_output.iter().enumerate() {
                let (image, channel) = (index / outputs, index % outputs / layer.positions());
                let (y, x) = (index / out.width % out.height, index % out.width);
                expected[1][3 * window_len + channel] += grad;
                expected[2][index] = weights[3 * window_len + channel];
                for k in 0..window_len {
                    let pixel = image * inputs
                        + (k / (size * size) * height + y + k / size % size) * width
                        + x
                        + k % size;
                    expected[0][pixel] += grad * weights[channel * window_len + k];
                    expected[1][channel * window_len + k] += grad * input[pixel];
                    expected[2][index] += weights[channel * window_len + k] * input[pixel];
                }
            }
            let ([grad_input, gradient, output], workspace) = (&mut actual, &mut Workspace::new());
            layer.forward(workspace, &weights, &input, output);
            layer.backward(
                workspace,
                &weights,
                [&input, output],
                &mut grad_output,
                gradient,
                Some(grad_input),
            );
            assert_eq!(actual, expected, "{layer:?}");
        }
    }
}
