//! The layer interface, and the layout and initialization of parameters.

use super::input::SparseBatch;
use dunlin::rng::stream;
use dunlin_math::product::Product;
use std::fmt::Debug;

/// Scratch buffers shared by all layers.
#[derive(Clone, Debug)]
pub(crate) struct Workspace {
    pub(super) product: Product,
    pub(super) unfolded: Vec<f32>,
}

impl Workspace {
    pub(super) fn new() -> Workspace {
        Workspace { product: Product::new(dunlin_math::isa::matrix_level()), unfolded: Vec::new() }
    }
}

/// The description of a parameter tensor.
#[derive(Clone, Debug)]
pub(crate) struct TensorSpec {
    /// The name suffix: `weight` or `bias`.
    pub(crate) name: &'static str,
    /// The shape, with outputs first as in PyTorch.
    pub(crate) shape: Vec<usize>,
    /// The bound b of the uniform initialization in [−b, b).
    pub(crate) init_bound: f64,
}

/// A layer that maps a batch of input rows to a batch of output rows.
pub(crate) trait Layer: Send + Sync + Debug {
    /// Returns the prefix of the parameter names. It is followed by the layer's number among layers of this
    /// kind.
    fn name(&self) -> &'static str;

    /// Returns the parameter tensors in storage order.
    fn tensors(&self) -> Vec<TensorSpec>;

    /// Returns the input and output widths.
    fn widths(&self) -> [usize; 2];

    /// Computes `output`, with shape (rows, outputs), from `input`, with shape (rows, inputs).
    fn forward(&self, workspace: &mut Workspace, parameters: &[f32], input: &[f32], output: &mut [f32]);

    /// Backpropagates the output gradient `grad_output`, which may be overwritten. `values` holds the input
    /// and the output of the forward pass. Adds the parameter gradient to `gradient` and writes the input
    /// gradient to `grad_input`, if given.
    fn backward(
        &self,
        workspace: &mut Workspace,
        parameters: &[f32],
        values: [&[f32]; 2],
        grad_output: &mut [f32],
        gradient: &mut [f32],
        grad_input: Option<&mut [f32]>,
    );

    /// Works like [`Layer::forward`], for a first layer with a sparse `input`.
    fn forward_sparse(
        &self,
        workspace: &mut Workspace,
        parameters: &[f32],
        input: &SparseBatch,
        output: &mut [f32],
    ) {
        self.forward(workspace, parameters, &input.to_dense(self.widths()[0]), output);
    }

    /// Works like [`Layer::backward`], for a first layer with a sparse `input`.
    fn backward_sparse(
        &self,
        workspace: &mut Workspace,
        parameters: &[f32],
        (input, output): (&SparseBatch, &[f32]),
        grad_output: &mut [f32],
        gradient: &mut [f32],
    ) {
        let input = input.to_dense(self.widths()[0]);
        self.backward(workspace, parameters, [&input, output], grad_output, gradient, None);
    }
}

impl TensorSpec {
    fn element_count(&self) -> usize {
        self.shape.iter().product()
    }
}

/// Returns the number of parameters in a layer.
pub(super) fn parameter_count(layer: &dyn Layer) -> usize {
    layer.tensors().iter().map(TensorSpec::element_count).sum()
}

/// Returns the total number of parameters.
pub(super) fn total_parameters(layers: &[Box<dyn Layer>]) -> usize {
    layers.iter().map(|layer| parameter_count(&**layer)).sum()
}

/// Returns the names and shapes of all parameter tensors, such as `dense1.weight`.
pub(super) fn named_shapes(layers: &[Box<dyn Layer>]) -> Vec<(String, Vec<usize>)> {
    let mut named_shapes = Vec::new();
    for (index, layer) in layers.iter().enumerate() {
        let name = layer.name();
        let number = layers[..=index].iter().filter(|other| other.name() == name).count();
        let tensors = layer.tensors().into_iter();
        named_shapes.extend(tensors.map(|tensor| (format!("{name}{number}.{}", tensor.name), tensor.shape)));
    }
    named_shapes
}

/// Initializes all parameters.
///
/// Regression uses PyTorch's default, ±1/√inputs for weights and biases. With zero biases, the kink of every
/// ReLU would be at the origin, and nonlinear functions of few features would be learned slowly.
pub(super) fn initialize(
    layers: &[Box<dyn Layer>],
    seed: u64,
    is_regression: bool,
    mut parameters: &mut [f32],
) {
    let tensors = layers.iter().flat_map(|layer| {
        let init_bound = 1.0 / (layer.widths()[0] as f64).sqrt();
        layer
            .tensors()
            .into_iter()
            .map(move |tensor| if is_regression { TensorSpec { init_bound, ..tensor } } else { tensor })
    });
    for (index, tensor) in tensors.enumerate() {
        let mut rng = stream(seed, "network start", &[index as u64]);
        let (values, rest) = parameters.split_at_mut(tensor.element_count());
        values.iter_mut().for_each(|value| *value = (tensor.init_bound * (2.0 * rng.unit() - 1.0)) as f32);
        parameters = rest;
    }
}

/// Returns a summary with one line per layer.
pub(super) fn summary(layers: &[Box<dyn Layer>]) -> String {
    let mut text = String::new();
    for layer in layers {
        let [inputs, outputs] = layer.widths();
        let count = parameter_count(&**layer);
        text += &format!("{}: {inputs} numbers in, {outputs} out, {count} parameters\n", layer.name());
    }
    text + &format!("{} parameters in all\n", total_parameters(layers))
}
