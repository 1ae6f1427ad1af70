//! The outputs of classifiers and regression models.

use crate::graph::{Graph, Value, int};
use crate::proto::DataType;
use dunlin::model::SavedModel;

/// Adds the outputs `label` and `probabilities`, given one logit per class.
pub(crate) fn probabilities(graph: &mut Graph, model: &SavedModel, logits: &Value) {
    let probabilities = graph.op("Softmax", &[logits]);
    label(graph, model, &probabilities);
    graph.output("probabilities", &probabilities, DataType::Float, &[model.card.shape.classes.len()]);
}

/// Adds the output `label`, the first class with the highest of the `scores`.
pub(crate) fn label(graph: &mut Graph, model: &SavedModel, scores: &Value) {
    let (shape, names) = (&model.card.shape, &model.names);
    let (labels, data_type) = match names.classes.is_empty() {
        true => (graph.integers(&[shape.classes.len()], &shape.classes), DataType::Int64),
        false => (graph.strings(&names.classes), DataType::String),
    };
    let best = graph.op_with("ArgMax", &[scores], vec![int("axis", 1), int("keepdims", 0)]);
    let label = graph.op("Gather", &[&labels, &best]);
    graph.output("label", &label, data_type, &[]);
    graph.add_metadata(
        "classes",
        (0..shape.classes.len()).map(|class| names.class_name(shape, class)).collect(),
    );
}

/// Adds the output `target`. It has double precision only if the targets have an origin.
pub(crate) fn target(graph: &mut Graph, model: &SavedModel, values: &Value, data_type: DataType) {
    let values = graph.cast(values, data_type, DataType::Float);
    if model.target_origin() == 0.0 {
        return graph.output("target", &values, DataType::Float, &[1]);
    }
    let values = graph.cast(&values, DataType::Float, DataType::Double);
    let values = graph.op_with_row("Add", &values, DataType::Double, &[model.target_origin()]);
    graph.output("target", &values, DataType::Double, &[1]);
}
