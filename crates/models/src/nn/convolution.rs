//! Two-dimensional convolution layer.
//!
//! A *window* is the set of input values that the kernel covers at one output position. Each image is
//! unfolded into one column per window (im2col), so that the convolution is the product of the weights, of
//! shape (outputs, window), and the unfolded image, of shape (window, positions).

use super::layers::{Layer, TensorSpec, Workspace};

/// The shape of an image in channel-major, then row-major order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ImageShape {
    pub(crate) channels: usize,
    pub(crate) height: usize,
    pub(crate) width: usize,
}

impl ImageShape {
    /// Returns the number of values in the image.
    pub(crate) fn len(self) -> usize {
        self.channels * self.height * self.width
    }
}

/// A convolution without padding. The weights have shape (outputs, channels, kernel_size, kernel_size) and
/// are followed by one bias per output.
#[derive(Clone, Debug)]
pub(crate) struct Convolution {
    pub(crate) input_shape: ImageShape,
    pub(crate) outputs: usize,
    /// The side length of the square kernel.
    pub(crate) kernel_size: usize,
}

impl Convolution {
    /// Returns the output shape.
    pub(crate) fn output_shape(&self) -> ImageShape {
        let ImageShape { height, width, .. } = self.input_shape;
        ImageShape {
            channels: self.outputs,
            height: height + 1 - self.kernel_size,
            width: width + 1 - self.kernel_size,
        }
    }

    fn window_len(&self) -> usize {
        self.input_shape.channels * self.kernel_size * self.kernel_size
    }

    /// Calls `visit` for every contiguous run of pixels, with its offset in the image, its offset in the
    /// unfolded (window, positions) matrix, and its length.
    fn for_each_run(&self, mut visit: impl FnMut(usize, usize, usize)) {
        let (input_shape, output_shape, kernel_size) =
            (self.input_shape, self.output_shape(), self.kernel_size);
        for channel in 0..input_shape.channels {
            for position in 0..kernel_size * kernel_size {
                let (dy, dx) = (position / kernel_size, position % kernel_size);
                let row = (channel * kernel_size * kernel_size + position)
                    * output_shape.height
                    * output_shape.width;
                for y in 0..output_shape.height {
                    let pixel = (channel * input_shape.height + y + dy) * input_shape.width + dx;
                    visit(pixel, row + y * output_shape.width, output_shape.width);
                }
            }
        }
    }

    fn unfold(&self, image: &[f32], windows: &mut Vec<f32>) {
        let output_shape = self.output_shape();
        windows.resize(self.window_len() * output_shape.height * output_shape.width, 0.0);
        self.for_each_run(|pixel, position, count| {
            windows[position..position + count].copy_from_slice(&image[pixel..pixel + count])
        });
    }
}

impl Layer for Convolution {
    fn name(&self) -> &'static str {
        "convolution"
    }

    fn tensors(&self) -> Vec<TensorSpec> {
        let init_bound = (6.0 / self.window_len() as f64).sqrt();
        let shape = vec![self.outputs, self.input_shape.channels, self.kernel_size, self.kernel_size];
        vec![
            TensorSpec { name: "weight", shape, init_bound },
            TensorSpec { name: "bias", shape: vec![self.outputs], init_bound: 0.0 },
        ]
    }

    fn widths(&self) -> [usize; 2] {
        [self.input_shape.len(), self.output_shape().len()]
    }

    fn forward(&self, workspace: &mut Workspace, parameters: &[f32], input: &[f32], output: &mut [f32]) {
        let (window_len, output_shape) = (self.window_len(), self.output_shape());
        let positions = output_shape.height * output_shape.width;
        let (weights, bias) = parameters.split_at(self.outputs * window_len);
        let Workspace { products: [product, _], unfolded, .. } = workspace;
        product.left(weights, [window_len, 1], self.outputs, window_len);
        for (image, out) in
            input.chunks_exact(self.input_shape.len()).zip(output.chunks_exact_mut(output_shape.len()))
        {
            out.chunks_exact_mut(positions).zip(bias).for_each(|(out, bias)| out.fill(*bias));
            self.unfold(image, unfolded);
            product.right(unfolded, [1, positions], positions, window_len).add_to(out, positions);
        }
    }

    fn backward(
        &self,
        workspace: &mut Workspace,
        parameters: &[f32],
        [input, _]: [&[f32]; 2],
        grad_output: &mut [f32],
        gradient: &mut [f32],
        mut grad_input: Option<&mut [f32]>,
    ) {
        let (window_len, output_shape) = (self.window_len(), self.output_shape());
        let positions = output_shape.height * output_shape.width;
        let (grad_weights, grad_bias) = gradient.split_at_mut(self.outputs * window_len);
        let Workspace { products: [weight_product, window_product], unfolded, grad_unfolded } = workspace;
        window_product.left(parameters, [1, window_len], window_len, self.outputs);
        for (index, (image, grad_output)) in input
            .chunks_exact(self.input_shape.len())
            .zip(grad_output.chunks_exact(output_shape.len()))
            .enumerate()
        {
            grad_bias
                .iter_mut()
                .zip(grad_output.chunks_exact(positions))
                .for_each(|(sum, grad_output)| *sum += grad_output.iter().sum::<f32>());
            self.unfold(image, unfolded);
            weight_product.left(grad_output, [positions, 1], self.outputs, positions);
            weight_product
                .right(unfolded, [positions, 1], window_len, positions)
                .add_to(grad_weights, window_len);
            if let Some(grad_input) = &mut grad_input {
                grad_unfolded.clear();
                grad_unfolded.resize(window_len * positions, 0.0);
                window_product
                    .right(grad_output, [1, positions], positions, self.outputs)
                    .add_to(grad_unfolded, positions);
                let grad_input = &mut grad_input[index * self.input_shape.len()..][..self.input_shape.len()];
                grad_input.fill(0.0);
                self.for_each_run(|pixel, position, count| {
                    let grads = &grad_unfolded[position..position + count];
                    grad_input[pixel..pixel + count]
                        .iter_mut()
                        .zip(grads)
                        .for_each(|(sum, grad)| *sum += grad);
                });
            }
        }
    }
}
