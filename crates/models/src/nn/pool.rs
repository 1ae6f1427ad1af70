//! 2 x 2 max pooling, fused with ReLU.

use super::convolution::ImageShape;
use super::layers::{Layer, TensorSpec, Workspace};
use dunlin_math::isa::{self, Kernel};

/// A pooling layer. A trailing odd row or column is dropped.
#[derive(Clone, Debug)]
pub(crate) struct MaxPool2d {
    pub(crate) input_shape: ImageShape,
}

impl MaxPool2d {
    /// Returns the output shape.
    pub(crate) fn output_shape(&self) -> ImageShape {
        ImageShape {
            height: self.input_shape.height / 2,
            width: self.input_shape.width / 2,
            ..self.input_shape
        }
    }
}

impl Layer for MaxPool2d {
    fn name(&self) -> &'static str {
        "pool"
    }

    fn tensors(&self) -> Vec<TensorSpec> {
        Vec::new()
    }

    fn widths(&self) -> [usize; 2] {
        [self.input_shape.len(), self.output_shape().len()]
    }

    fn forward(&self, _: &mut Workspace, _: &[f32], input: &[f32], output: &mut [f32]) {
        isa::run(MaxPoolForward { input_shape: self.input_shape, input, output });
    }

    fn backward(
        &self,
        _: &mut Workspace,
        _: &[f32],
        [input, output]: [&[f32]; 2],
        grad_output: &mut [f32],
        _: &mut [f32],
        grad_input: Option<&mut [f32]>,
    ) {
        let Some(grad_input) = grad_input else { return };
        grad_input.fill(0.0);
        let (input_shape, output_shape) = (self.input_shape, self.output_shape());
        let planes = input
            .chunks_exact(input_shape.height * input_shape.width)
            .zip(grad_input.chunks_exact_mut(input_shape.height * input_shape.width));
        let rows = output.chunks_exact(output_shape.width).zip(grad_output.chunks_exact(output_shape.width));
        let mut rows = rows.into_iter();
        for (plane, grad_input) in planes {
            for y in 0..output_shape.height {
                let Some((largest, grad_output)) = rows.next() else { return };
                let rows = 2 * y * input_shape.width..2 * (y + 1) * input_shape.width;
                let (upper, lower) = plane[rows.clone()].split_at(input_shape.width);
                let (grad_upper, grad_lower) = grad_input[rows].split_at_mut(input_shape.width);
                let values = upper.as_chunks().0.iter().zip(lower.as_chunks().0);
                let grads = grad_upper.as_chunks_mut().0.iter_mut().zip(grad_lower.as_chunks_mut().0);
                for ((([a, b], [c, d]), (upper, lower)), (largest, grad)) in
                    values.zip(grads).zip(largest.iter().zip(grad_output))
                {
                    // Ties go to the first element, as in other frameworks. Masks avoid unpredictable branches.
                    let mask = |condition: bool| u32::from(condition).wrapping_neg();
                    let mut remaining = grad.to_bits() & mask(*largest > 0.0);
                    let mut take = |value: &f32| {
                        let taken = remaining & mask(value == largest);
                        remaining ^= taken;
                        f32::from_bits(taken)
                    };
                    (*upper, *lower) = ([take(a), take(b)], [take(c), take(d)]);
                }
            }
        }
    }
}

struct MaxPoolForward<'a> {
    input_shape: ImageShape,
    input: &'a [f32],
    output: &'a mut [f32],
}

impl Kernel for MaxPoolForward<'_> {
    type Out = ();
    #[inline(always)]
    fn run(self) {
        let ImageShape { height, width, .. } = self.input_shape;
        let (out_height, out_width) = (height / 2, width / 2);
        let planes =
            self.input.chunks_exact(height * width).zip(self.output.chunks_exact_mut(out_height * out_width));
        for (plane, output) in planes {
            for (pair, output) in plane.chunks_exact(2 * width).zip(output.chunks_exact_mut(out_width)) {
                let (upper, lower) = pair.split_at(width);
                let columns = upper.as_chunks::<2>().0.iter().zip(lower.as_chunks::<2>().0);
                for (output, ([a, b], [c, d])) in output.iter_mut().zip(columns) {
                    let max_or_nan = |a: f32, b: f32| if b > a || b.is_nan() { b } else { a };
                    *output = max_or_nan(0.0, max_or_nan(max_or_nan(*a, *b), max_or_nan(*c, *d)));
                }
            }
        }
    }
}
