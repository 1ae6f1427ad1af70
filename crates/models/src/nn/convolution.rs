//! Two-dimensional convolution layer.
//!
//! A *window* is the set of input values that the kernel covers at one output position. Each image is
//! unfolded into one column per window (im2col), so that the convolution is the product of the weights, of
//! shape (outputs, window), and the unfolded image, of shape (window, positions).

mod backward;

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

    /// Returns the number of output positions.
    fn positions(&self) -> usize {
        self.output_shape().height * self.output_shape().width
    }

    fn unfold(&self, image: &[f32], windows: &mut Vec<f32>) {
        /// Rows are short, and copies of a fixed length need no call of `memcpy`.
        const CHUNK: usize = 8;
        let (ImageShape { height, width, .. }, size) = (self.input_shape, self.kernel_size);
        let out_width = self.output_shape().width;
        windows.resize(self.window_len() * self.positions(), 0.0);
        let mut lines = windows.chunks_exact_mut(self.positions());
        for plane in image.chunks_exact(height * width) {
            let corners = (0..size).flat_map(|dy| dy * width..dy * width + size);
            for (corner, line) in corners.zip(&mut lines) {
                for x in (0..out_width).step_by(CHUNK) {
                    let count = CHUNK.min(out_width - x);
                    for y in 0..height + 1 - size {
                        let (to, from) = (&mut line[y * out_width + x..], &plane[corner + y * width + x..]);
                        match (to.first_chunk_mut::<CHUNK>(), from.first_chunk()) {
                            (Some(to), Some(from)) if count == CHUNK => *to = *from,
                            _ => to[..count].copy_from_slice(&from[..count]),
                        }
                    }
                }
            }
        }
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
        let positions = self.positions();
        let (weights, bias) = parameters.split_at(self.outputs * window_len);
        let Workspace { product, unfolded } = workspace;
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
        _: &mut Workspace,
        parameters: &[f32],
        [input, _]: [&[f32]; 2],
        grad_output: &mut [f32],
        gradient: &mut [f32],
        grad_input: Option<&mut [f32]>,
    ) {
        let (grad_weights, grad_bias) = gradient.split_at_mut(self.outputs * self.window_len());
        self.add_parameter_gradients(input, grad_output, grad_weights, grad_bias);
        if let Some(grad_input) = grad_input {
            self.set_input_gradient(&parameters[..grad_weights.len()], grad_output, grad_input);
        }
    }
}
