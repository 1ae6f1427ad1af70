//! The evaluation report and the summary of a trained model, each as JSON and as text.

use super::{TrainedModel, read_options};
use crate::errors::to_py_err;
use crate::input::{LabeledInput, Purpose, read};
use crate::options::Flags;
use dunlin_report::quality::{ModelSummary, Table, evaluation_tables};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// Evaluates a classifier or regressor on `input`.
#[pyfunction]
pub(crate) fn evaluation_report(
    py: Python,
    model: &TrainedModel,
    input: LabeledInput,
    flags: Flags,
    warn: &Bound<PyAny>,
) -> PyResult<(String, String)> {
    let saved = &model.saved_model;
    let (options, reference) =
        (read_options(saved.evaluation_options(), &input.0, &flags)?, saved.training_metadata());
    let data = read(py, &input, &options, Purpose::Evaluation(&reference, saved.schema()))?
        .emit_warnings(warn)?
        .data;
    let evaluation = py.detach(|| saved.evaluation(&data)).map_err(to_py_err)?.ok_or_else(|| {
        let name = &saved.card.model;
        PyValueError::new_err(format!(
            "{name} is neither a classifier nor a regressor; use `evaluate` and `summary`"
        ))
    })?;
    let tables: Vec<String> = evaluation_tables(&evaluation, "test").iter().map(Table::to_string).collect();
    Ok((serde_json::json!(evaluation).to_string(), tables.join("\n\n")))
}

/// Describes what the model has learned.
#[pyfunction]
pub(crate) fn model_summary(py: Python, model: &TrainedModel) -> (String, String) {
    let summary = py.detach(|| ModelSummary::of(&model.saved_model));
    (summary.to_json().to_string(), summary.table().map(|table| table.to_string()).unwrap_or_default())
}
