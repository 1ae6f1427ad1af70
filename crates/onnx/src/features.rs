//! The inputs of a model that takes feature rows, with the imputation and category encoding of the table reader.
//!
//! One-hot vectors are never built. Every model starts with a matrix product, so a category selects one row of that
//! matrix instead.

use crate::graph::{Graph, Value, int};
use crate::matrix::Matrix;
use crate::proto::DataType;
use dunlin::data::{Missing, OneHotNames, match_spellings};
use dunlin::model::SavedModel;

/// Returns entries for the other common spellings of the Boolean categories. They depend on the format of the training data.
fn boolean_aliases(entries: &[(String, usize)]) -> Vec<(String, usize)> {
    let known: Vec<&str> = entries.iter().map(|(value, _)| value.as_str()).collect();
    let groups = [["True", "true", "1"], ["False", "false", "0"]]
        .map(|spellings| spellings.into_iter().filter(|alias| !known.contains(alias)).collect::<Vec<_>>());
    // The spellings of a group match the same category, so only the first is looked up.
    let (firsts, groups): (Vec<_>, Vec<_>) =
        groups.iter().filter_map(|group| Some((*group.first()?, group))).unzip();
    let mut aliases = Vec::new();
    for (group, position) in groups.into_iter().zip(match_spellings(&firsts, &known)) {
        aliases.extend(group.iter().filter_map(|alias| Some((alias.to_string(), entries[position?].1))));
    }
    aliases
}

/// The feature rows in a graph. The numeric features precede the one-hot features.
pub(crate) struct Features {
    /// The type of all computations on the features.
    pub(crate) data_type: DataType,
    /// The numeric features, with shape (rows, `numeric_count`); `None` if there are none.
    pub(crate) numeric: Option<Value>,
    pub(crate) numeric_count: usize,
    /// For each categorical column, the index of each row's value among the one-hot features, or the number of these
    /// features if the value is unknown.
    categories: Vec<Value>,
}

impl Features {
    /// Adds the inputs `numeric` and `categorical` to `graph`, if the model has such columns.
    pub(crate) fn new(graph: &mut Graph, model: &SavedModel, data_type: DataType) -> Features {
        let names = OneHotNames::new(&model.names, Some(model.schema())).expand(None);
        let columns: Vec<_> = names.categories.iter().filter(|category| !category.words.is_empty()).collect();
        let one_hot_count: usize = columns.iter().map(|category| category.words.len()).sum();
        let numeric_count = model.card.shape.columns.saturating_sub(one_hot_count);
        let numeric = (numeric_count > 0).then(|| numeric_input(graph, model, numeric_count, data_type));
        let mut categories = Vec::new();
        if !columns.is_empty() {
            let input = graph.input("categorical", DataType::String, &[columns.len()]);
            graph.add_metadata(
                "categorical",
                columns.iter().map(|category| category.column.clone()).collect(),
            );
            for (category, position) in columns.iter().zip(0..) {
                let position = graph.integers(&[], &[position]);
                let column = graph.op_with("Gather", &[&input, &position], vec![int("axis", 1)]);
                let entry = |(value, feature): &(String, u32)| {
                    (value.clone(), (*feature as usize).saturating_sub(numeric_count))
                };
                let values = category.words.iter().map(|(value, _)| value.clone()).collect();
                graph.add_metadata(&format!("categories:{}", category.column), values);
                let mut entries: Vec<_> = category.words.iter().map(entry).collect();
                entries.extend(boolean_aliases(&entries));
                categories.push(graph.look_up(&column, &entries, one_hot_count));
            }
        }
        Features { data_type, numeric, numeric_count, categories }
    }

    /// Returns `features × weights + bias`, where `weights` has one row per feature.
    pub(crate) fn project(&self, graph: &mut Graph, weights: &Matrix, bias: &[f64]) -> Value {
        let mut terms = Vec::new();
        if let Some(numeric) = &self.numeric {
            let weights = graph.matrix(self.data_type, &weights.select_rows(0..self.numeric_count));
            terms.push(graph.op("MatMul", &[numeric, &weights]));
        }
        if !self.categories.is_empty() {
            let weights = weights.select_rows(self.numeric_count..weights.rows()).with_zero_row();
            let weights = graph.matrix(self.data_type, &weights);
            terms.extend(self.categories.iter().map(|indices| graph.op("Gather", &[&weights, indices])));
        }
        let bias = graph.numbers(self.data_type, &[bias.len()], bias);
        terms.iter().fold(bias, |sum, term| graph.op("Add", &[&sum, term]))
    }

    /// Returns the squared norm of each row of `count` features, with shape (rows, 1).
    pub(crate) fn squared_norms(&self, graph: &mut Graph, count: usize) -> Value {
        let numeric = self.numeric.as_ref().map(|numeric| graph.op("Mul", &[numeric, numeric]));
        let squares = Features { numeric, categories: self.categories.clone(), ..*self };
        squares.project(graph, &Matrix { width: 1, values: vec![1.0; count] }, &[0.0])
    }
}

/// Adds the input `numeric`. It has double precision only if a column has an origin, because such a column needs it.
fn numeric_input(graph: &mut Graph, model: &SavedModel, count: usize, data_type: DataType) -> Value {
    let names = &model.names;
    let origins: Vec<f64> =
        (0..count).map(|column| names.origins.get(column).copied().unwrap_or(0.0)).collect();
    let has_origins = origins.iter().any(|origin| *origin != 0.0);
    let input_type = if has_origins { DataType::Double } else { DataType::Float };
    let mut values = graph.input("numeric", input_type, &[count]);
    graph.add_metadata("numeric", (0..count).map(|column| names.column_name(column)).collect());
    if has_origins {
        values = graph.op_with_row("Sub", &values, input_type, &origins);
    }
    // The reader stores single precision.
    values = graph.cast(&values, input_type, DataType::Float);
    let imputes = model.card.run.read.missing == Missing::Mean && names.means.len() >= count;
    if imputes {
        let means: Vec<f64> = names.means[..count].iter().copied().map(f64::from).collect();
        let (is_missing, means) =
            (graph.op("IsNaN", &[&values]), graph.numbers(DataType::Float, &[count], &means));
        values = graph.op("Where", &[&is_missing, &means, &values]);
    }
    let invalid = if imputes { "an infinity" } else { "NaN or an infinity; --missing mean would impute NaN" };
    let values = graph.require_finite(&values, &format!("the input `numeric` has {invalid}"));
    graph.cast(&values, DataType::Float, data_type)
}
