//! What a layer is.

use dunlin::rng::stream;
use dunlin_math::product::Product;
use std::fmt::Debug;

/// Memory that layers work in.
#[derive(Clone, Debug)]
pub(crate) struct Room {
    pub(super) products: [Product; 2],
    pub(super) spread: Vec<f32>,
    pub(super) spread_back: Vec<f32>,
}

impl Room {
    pub(super) fn new() -> Room {
        let product = || Product::new(dunlin_math::isa::level());
        Room { products: [product(), product()], spread: Vec::new(), spread_back: Vec::new() }
    }
}

/// Parameters that belong together.
#[derive(Clone, Debug)]
pub(crate) struct Tensor {
    /// The end of its name: `weight` or `bias`.
    pub(crate) name: &'static str,
    /// As in PyTorch, outputs first.
    pub(crate) sizes: Vec<usize>,
    /// They start evenly between −this and this.
    pub(crate) start: f64,
}

/// A layer: numbers in, numbers out, for some rows at a time.
pub(crate) trait Layer: Send + Sync + Debug {
    /// The start of its parameters' names; the number of the layer among those of its name follows.
    fn name(&self) -> &'static str;

    /// Its parameters, in the order in which they lie.
    fn tensors(&self) -> Vec<Tensor>;

    /// Numbers that a row comes with, and leaves with.
    fn widths(&self) -> [usize; 2];

    /// `output`, (rows, outputs), of `input`, (rows, inputs).
    fn forward(&self, room: &mut Room, parameters: &[f32], input: &[f32], output: &mut [f32]);

    /// Given the gradient of the loss by `output` in `slope`, adds that by the parameters to `gradient`, and sets `back`, if it is
    /// wanted, to that by `input`. `slope` may be changed.
    fn backward(
        &self,
        room: &mut Room,
        parameters: &[f32],
        values: [&[f32]; 2],
        slope: &mut [f32],
        gradient: &mut [f32],
        back: Option<&mut [f32]>,
    );
}

impl Tensor {
    fn length(&self) -> usize {
        self.sizes.iter().product()
    }
}

/// How many parameters a layer has.
pub(super) fn parameters(layer: &dyn Layer) -> usize {
    layer.tensors().iter().map(Tensor::length).sum()
}

/// How many parameters all have.
pub(super) fn length(layers: &[Box<dyn Layer>]) -> usize {
    layers.iter().map(|layer| parameters(&**layer)).sum()
}

/// Names and sizes of all parameters: `dense1.weight`, ...
pub(super) fn parts(layers: &[Box<dyn Layer>]) -> Vec<(String, Vec<usize>)> {
    let mut parts = Vec::new();
    for (at, layer) in layers.iter().enumerate() {
        let name = layer.name();
        let number = layers[..=at].iter().filter(|other| other.name() == name).count();
        let tensors = layer.tensors().into_iter();
        parts.extend(tensors.map(|tensor| (format!("{name}{number}.{}", tensor.name), tensor.sizes)));
    }
    parts
}

/// Sets all parameters to where training starts.
///
/// Regression uses PyTorch's default, ±1/√inputs for weights and biases. With zero biases every ReLU bends at the origin, and
/// curved functions of few features are learned slowly.
pub(super) fn start(layers: &[Box<dyn Layer>], seed: u64, is_regression: bool, mut parameters: &mut [f32]) {
    let tensors = layers.iter().flat_map(|layer| {
        let start = 1.0 / (layer.widths()[0] as f64).sqrt();
        layer
            .tensors()
            .into_iter()
            .map(move |tensor| if is_regression { Tensor { start, ..tensor } } else { tensor })
    });
    for (number, tensor) in tensors.enumerate() {
        let mut rng = stream(seed, "network start", &[number as u64]);
        let (own, rest) = parameters.split_at_mut(tensor.length());
        own.iter_mut().for_each(|value| *value = (tensor.start * (2.0 * rng.unit() - 1.0)) as f32);
        parameters = rest;
    }
}

/// The layers in words, one a line.
pub(super) fn told(layers: &[Box<dyn Layer>]) -> String {
    let mut text = String::new();
    for layer in layers {
        let [inputs, outputs] = layer.widths();
        let count = parameters(&**layer);
        text += &format!("{}: {inputs} numbers in, {outputs} out, {count} parameters\n", layer.name());
    }
    text + &format!("{} parameters in all\n", length(layers))
}
