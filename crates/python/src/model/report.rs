//! The evaluation report and the summary of a trained model, each as JSON and as text.

use super::TrainedModel;
use crate::errors::to_py_err;
use crate::input::LabeledInput;
use crate::options::Flags;
use dunlin_report::quality::{ModelSummary, Table, evaluation_tables};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// Evaluates the model and its baseline on `input`.
#[pyfunction]
pub(crate) fn evaluation_report(
    py: Python,
    model: &TrainedModel,
    input: LabeledInput,
    flags: Flags,
    warn: &Bound<PyAny>,
) -> PyResult<(String, String)> {
    let saved = &model.saved_model;
    let (data, trained) = model.read_test_data(py, &input, &flags, warn)?;
    let evaluation =
        py.detach(|| saved.evaluation(&data, trained.as_deref())).map_err(to_py_err)?.ok_or_else(|| {
            let name = &saved.card.model;
            PyValueError::new_err(format!(
                "no metric of {name} is defined on this data; pass rows that it can be evaluated on"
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
