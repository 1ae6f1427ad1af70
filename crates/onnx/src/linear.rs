//! The graphs of the models that consist of one matrix product: linear classifiers, `lasso`, `dml` and `kmeans`.

use crate::features::Features;
use crate::graph::{Graph, Value, int, ints};
use crate::matrix::Matrix;
use crate::outputs;
use crate::proto::DataType;
use dunlin::Result;
use dunlin::data::{Block, Contents, Data, SparseRows};
use dunlin::model::SavedModel;

/// Returns the margins for `weights`, which has one row per feature and then the bias, if the model has one.
fn margins(graph: &mut Graph, model: &SavedModel, weights: Matrix) -> Value {
    let (columns, weights) = (model.card.shape.columns, weights.with_zero_row());
    Features::new(graph, model, DataType::Float).project(
        graph,
        &weights.select_rows(0..columns),
        weights.row(columns),
    )
}

/// Turns the margin m of a binary classifier into the scores (0, m).
fn binary_scores(graph: &mut Graph, margins: &Value) -> Value {
    let pads = graph.integers(&[4], &[0, 1, 0, 0]);
    graph.op("Pad", &[margins, &pads])
}

pub(crate) fn logistic(graph: &mut Graph, model: &SavedModel) -> Result<()> {
    let margins = margins(graph, model, Matrix::from_table(model, "weights")?);
    let logits = binary_scores(graph, &margins);
    outputs::probabilities(graph, model, &logits);
    Ok(())
}

pub(crate) fn softmax(graph: &mut Graph, model: &SavedModel) -> Result<()> {
    let logits = margins(graph, model, Matrix::from_table(model, "weights")?);
    outputs::probabilities(graph, model, &logits);
    Ok(())
}

pub(crate) fn ds_softmax(graph: &mut Graph, model: &SavedModel) -> Result<()> {
    let logits = margins(graph, model, Matrix::from_table(model, "weights")?.transposed());
    outputs::probabilities(graph, model, &logits);
    Ok(())
}

pub(crate) fn svm(graph: &mut Graph, model: &SavedModel) -> Result<()> {
    let weights = Matrix::from_table(model, "weights")?;
    let width = weights.width;
    let margins = margins(graph, model, weights);
    let scores = if width == 1 { binary_scores(graph, &margins) } else { margins.clone() };
    outputs::label(graph, model, &scores);
    graph.output("margins", &margins, DataType::Float, &[width]);
    Ok(())
}

pub(crate) fn lasso(graph: &mut Graph, model: &SavedModel) -> Result<()> {
    let (weights, intercept) =
        (Matrix::from_table(model, "coefficients")?, Matrix::from_table(model, "intercept")?);
    let targets = Features::new(graph, model, DataType::Double).project(graph, &weights, intercept.row(0));
    outputs::target(graph, model, &targets, DataType::Double);
    Ok(())
}

/// Adds the embedding of `dml`. It is linear, so its matrix, with the feature scales included, consists of the
/// embeddings of the unit vectors.
pub(crate) fn dml(graph: &mut Graph, model: &SavedModel) -> Result<()> {
    let count = model.card.shape.columns;
    let unit_vectors = SparseRows {
        offsets: (0..=count as u32).collect(),
        columns: (0..count as u32).collect(),
        values: vec![1.0; count],
        classes: vec![0; count],
        ..SparseRows::default()
    };
    let block = Block { id: 0, first_row: 0, end_row: count, contents: Contents::Sparse(unit_vectors) };
    let mut weights = Matrix { width: 0, values: Vec::new() };
    model.predict(&Data { blocks: vec![block], ..model.training_metadata() }, &mut |_, embedding| {
        weights.width = embedding.len();
        weights.values.extend(embedding.iter().copied().map(f64::from));
    })?;
    let width = weights.width;
    let embedding = margins(graph, model, weights);
    graph.output("embedding", &embedding, DataType::Float, &[width]);
    Ok(())
}

/// Adds the nearest center by ‖x‖² − 2 x·c + ‖c‖², in double precision because these terms cancel.
pub(crate) fn kmeans(graph: &mut Graph, model: &SavedModel) -> Result<()> {
    let (centers, sizes) = (Matrix::from_table(model, "centres")?, Matrix::from_table(model, "sizes")?);
    // No row is assigned to an empty cluster.
    let mut norms: Vec<f64> =
        sizes.values.iter().map(|size| if *size > 0.0 { 0.0 } else { f64::MAX }).collect();
    for (index, value) in centers.values.iter().enumerate() {
        norms[index % centers.width] += value * value;
    }
    let weights = Matrix { values: centers.values.iter().map(|value| -2.0 * value).collect(), ..centers };
    let features = Features::new(graph, model, DataType::Double);
    let scores = features.project(graph, &weights, &norms);
    let cluster = graph.op_with("ArgMin", &[&scores], vec![int("axis", 1), int("keepdims", 0)]);
    graph.output("cluster", &cluster, DataType::Int64, &[]);
    let lowest = graph.op_with("ReduceMin", &[&scores], vec![ints("axes", vec![1])]);
    let row_norms = features.squared_norms(graph, weights.rows());
    let distances = graph.op("Add", &[&lowest, &row_norms]);
    let distances = graph.cast(&distances, DataType::Double, DataType::Float);
    let distances = graph.op("Relu", &[&distances]);
    graph.output("squared_distance", &distances, DataType::Float, &[1]);
    Ok(())
}
