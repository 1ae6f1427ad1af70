//! The graphs of the neural networks `mlp` and `lenet`.

use crate::features::Features;
use crate::graph::{Graph, Value, ints};
use crate::matrix::{Matrix, find_table};
use crate::outputs;
use crate::proto::DataType::Float;
use dunlin::model::SavedModel;
use dunlin::{Error, Result};

/// The parameters of a dense or convolutional layer.
struct Layer {
    /// The shape of the weights, with the outputs first.
    shape: Vec<usize>,
    /// The weights, with one row per output.
    weights: Matrix,
    bias: Vec<f64>,
}

/// Returns the layers that predictions use, which have the averaged parameters if the model has those.
fn layers(model: &SavedModel) -> Result<Vec<Layer>> {
    let parts = &model.params.replicas[find_table(model, "parameters")?].spec.parts;
    let table = if find_table(model, "average").is_ok() { "average" } else { "parameters" };
    let mut values = Matrix::from_table(model, table)?.values.into_iter();
    let layer = |(_, shape): &(String, Vec<usize>)| {
        let width: usize = shape[1..].iter().product();
        let weights = Matrix { width, values: values.by_ref().take(shape[0] * width).collect() };
        Layer { shape: shape.clone(), weights, bias: values.by_ref().take(shape[0]).collect() }
    };
    // Each layer has two parts, its weights and its bias.
    Ok(parts.iter().step_by(2).map(layer).collect())
}

/// Returns the features with the numeric ones standardized. Row 0 of `scale` has the offsets, and row 1 the factors.
fn standardized_features(graph: &mut Graph, model: &SavedModel, scale: &Matrix) -> Features {
    let mut features = Features::new(graph, model, Float);
    if let Some(numeric) = &mut features.numeric {
        let centered = graph.op_with_row("Sub", numeric, Float, &scale.row(0)[..features.numeric_count]);
        *numeric = graph.op_with_row("Mul", &centered, Float, &scale.row(1)[..features.numeric_count]);
    }
    features
}

fn dense(graph: &mut Graph, input: &Value, layer: &Layer) -> Value {
    let weights = graph.matrix(Float, &layer.weights.transposed());
    let product = graph.op("MatMul", &[input, &weights]);
    graph.op_with_row("Add", &product, Float, &layer.bias)
}

/// Applies ReLU and then a dense layer, for each of the `layers`.
fn later_dense_layers(graph: &mut Graph, input: Value, layers: &[Layer]) -> Value {
    layers.iter().fold(input, |values, layer| {
        let activations = graph.op("Relu", &[&values]);
        dense(graph, &activations, layer)
    })
}

pub(crate) fn mlp(graph: &mut Graph, model: &SavedModel) -> Result<()> {
    let (layers, scale, columns) =
        (layers(model)?, Matrix::from_table(model, "input")?, model.card.shape.columns);
    let features = standardized_features(graph, model, &scale);
    // Fold the standardization of the one-hot features into the first layer.
    let (mut weights, mut bias) = (layers[0].weights.transposed(), layers[0].bias.clone());
    for (feature, row) in weights.values.chunks_mut(bias.len()).enumerate().skip(features.numeric_count) {
        for (weight, bias) in row.iter_mut().zip(&mut bias) {
            *weight *= scale.row(1)[feature];
            *bias -= *weight * scale.row(0)[feature];
        }
    }
    let hidden = features.project(graph, &weights, &bias);
    let output = later_dense_layers(graph, hidden, &layers[1..]);
    // For regression, `scale` has an extra column with the mean and the standard deviation of the target.
    if scale.width == columns {
        outputs::probabilities(graph, model, &output);
    } else {
        let scaled = graph.op_with_row("Mul", &output, Float, &scale.row(1)[columns..]);
        let targets = graph.op_with_row("Add", &scaled, Float, &scale.row(0)[columns..]);
        outputs::target(graph, model, &targets, Float);
    }
    Ok(())
}

pub(crate) fn lenet(graph: &mut Graph, model: &SavedModel) -> Result<()> {
    let (layers, columns) = (layers(model)?, model.card.shape.columns);
    let features = standardized_features(graph, model, &Matrix::from_table(model, "input")?);
    let Some(pixels) = features.numeric.filter(|_| features.numeric_count == columns) else {
        return Err(crate::unsupported(model, "it has categorical columns; train it on pixels only"));
    };
    let channels = layers[0].shape[1];
    // The setting is `auto` for square images, and otherwise starts with the height.
    let image = model.card.settings["image"].as_str().unwrap_or("auto");
    let height = match image.split_once('x') {
        Some((height, _)) => {
            height.trim().parse().map_err(|_| Error::Damaged(format!("lenet: image = {image}")))?
        }
        None => (columns / channels).isqrt(),
    };
    let shape =
        graph.integers(&[4], &[0, channels, height, columns / channels / height].map(|size| size as i64));
    let mut images = graph.op("Reshape", &[&pixels, &shape]);
    let (convolutions, dense_layers) =
        layers.split_at(layers.partition_point(|layer| layer.shape.len() == 4));
    for layer in convolutions {
        let weights = graph.numbers(Float, &layer.shape, &layer.weights.values);
        let bias = graph.numbers(Float, &[layer.bias.len()], &layer.bias);
        images = graph.op("Conv", &[&images, &weights, &bias]);
        images = graph.op("Relu", &[&images]);
        images = graph.op_with(
            "MaxPool",
            &[&images],
            vec![ints("kernel_shape", vec![2, 2]), ints("strides", vec![2, 2])],
        );
    }
    let flat = graph.op("Flatten", &[&images]);
    let hidden = dense(graph, &flat, &dense_layers[0]);
    let logits = later_dense_layers(graph, hidden, &dense_layers[1..]);
    outputs::probabilities(graph, model, &logits);
    Ok(())
}
