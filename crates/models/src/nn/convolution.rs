//! Two-dimensional convolution layer.
//!
//! Each image is unfolded into one column per window (im2col), so that the convolution is the matrix
//! product (outputs, window) x (window, positions).

use super::layers::{Layer, Tensor, Workspace};

/// The shape of an image in channel-major, then row-major order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Image {
    pub(crate) channels: usize,
    pub(crate) height: usize,
    pub(crate) width: usize,
}

impl Image {
    /// Returns the number of values in the image.
    pub(crate) fn len(self) -> usize {
        self.channels * self.height * self.width
    }
}

/// A convolution without padding. The weights have shape (outputs, channels, side, side) and are followed by
/// one bias per output.
#[derive(Clone, Debug)]
pub(crate) struct Convolution {
    pub(crate) from: Image,
    pub(crate) outputs: usize,
    /// The side length of the square kernel.
    pub(crate) side: usize,
}

impl Convolution {
    /// Returns the output shape.
    pub(crate) fn to(&self) -> Image {
        let Image { height, width, .. } = self.from;
        Image { channels: self.outputs, height: height + 1 - self.side, width: width + 1 - self.side }
    }

    fn window(&self) -> usize {
        self.from.channels * self.side * self.side
    }

    /// Calls `each` for every contiguous run of pixels, with its offset in the image, its offset in the
    /// unfolded (window, positions) matrix, and its length.
    fn rows(&self, mut each: impl FnMut(usize, usize, usize)) {
        let (from, to, side) = (self.from, self.to(), self.side);
        for channel in 0..from.channels {
            for position in 0..side * side {
                let (down, right) = (position / side, position % side);
                let row = (channel * side * side + position) * to.height * to.width;
                for y in 0..to.height {
                    let pixel = (channel * from.height + y + down) * from.width + right;
                    each(pixel, row + y * to.width, to.width);
                }
            }
        }
    }

    fn unfold(&self, image: &[f32], windows: &mut Vec<f32>) {
        let to = self.to();
        windows.resize(self.window() * to.height * to.width, 0.0);
        self.rows(|pixel, position, count| {
            windows[position..position + count].copy_from_slice(&image[pixel..pixel + count])
        });
    }
}

impl Layer for Convolution {
    fn name(&self) -> &'static str {
        "convolution"
    }

    fn tensors(&self) -> Vec<Tensor> {
        let init_bound = (6.0 / self.window() as f64).sqrt();
        let sizes = vec![self.outputs, self.from.channels, self.side, self.side];
        vec![
            Tensor { name: "weight", sizes, init_bound },
            Tensor { name: "bias", sizes: vec![self.outputs], init_bound: 0.0 },
        ]
    }

    fn widths(&self) -> [usize; 2] {
        [self.from.len(), self.to().len()]
    }

    fn forward(&self, workspace: &mut Workspace, parameters: &[f32], input: &[f32], output: &mut [f32]) {
        let (window, to) = (self.window(), self.to());
        let positions = to.height * to.width;
        let (weights, bias) = parameters.split_at(self.outputs * window);
        let Workspace { products: [product, _], unfolded, .. } = workspace;
        product.left(weights, [window, 1], self.outputs, window);
        for (image, out) in input.chunks_exact(self.from.len()).zip(output.chunks_exact_mut(to.len())) {
            out.chunks_exact_mut(positions).zip(bias).for_each(|(out, bias)| out.fill(*bias));
            self.unfold(image, unfolded);
            product.right(unfolded, [1, positions], positions, window).add_to(out, positions);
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
        let (window, to) = (self.window(), self.to());
        let positions = to.height * to.width;
        let (grad_weights, grad_bias) = gradient.split_at_mut(self.outputs * window);
        let Workspace { products: [weight_product, window_product], unfolded, grad_unfolded } = workspace;
        window_product.left(parameters, [1, window], window, self.outputs);
        for (at, (image, grad_output)) in
            input.chunks_exact(self.from.len()).zip(grad_output.chunks_exact(to.len())).enumerate()
        {
            grad_bias
                .iter_mut()
                .zip(grad_output.chunks_exact(positions))
                .for_each(|(sum, grad_output)| *sum += grad_output.iter().sum::<f32>());
            self.unfold(image, unfolded);
            weight_product.left(grad_output, [positions, 1], self.outputs, positions);
            weight_product.right(unfolded, [positions, 1], window, positions).add_to(grad_weights, window);
            if let Some(grad_input) = &mut grad_input {
                grad_unfolded.clear();
                grad_unfolded.resize(window * positions, 0.0);
                window_product
                    .right(grad_output, [1, positions], positions, self.outputs)
                    .add_to(grad_unfolded, positions);
                let grad_input = &mut grad_input[at * self.from.len()..][..self.from.len()];
                grad_input.fill(0.0);
                self.rows(|pixel, position, count| {
                    let grads = &grad_unfolded[position..position + count];
                    grad_input[pixel..pixel + count]
                        .iter_mut()
                        .zip(grads)
                        .for_each(|(sum, grad_output)| *sum += grad_output);
                });
            }
        }
    }
}
