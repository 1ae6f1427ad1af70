//! The parent that a run starts from, and the registries that models are promoted to.

use crate::errors::to_py_err;
use crate::model::TrainedModel;
use crate::options::Flags;
use dunlin::model::{Parent, ParentCard, SavedModel, registry};
use dunlin::run::Run;
use dunlin::{Error, Result};
use dunlin_models::MODELS;
use dunlin_report::RunState;
use pyo3::prelude::*;
use serde_json::json;
use std::collections::HashMap;
use std::path::PathBuf;

/// A trained model that a run starts from.
#[pyclass(frozen, name = "Parent", module = "dunlin._core")]
pub(crate) struct ParentModel {
    pub(crate) card: ParentCard,
    /// The files of a model in memory.
    files: Option<HashMap<String, Vec<u8>>>,
}

fn from_files(files: &HashMap<String, Vec<u8>>) -> Result<SavedModel> {
    let read =
        |name: &str| files.get(name).cloned().ok_or_else(|| Error::Damaged(format!("{name} is missing")));
    SavedModel::from_files("the parent", &read, MODELS)
}

impl ParentModel {
    /// Returns a copy of the model for `run`, whose settings refer to it.
    pub(crate) fn load(&self, run: &Run) -> Result<Option<SavedModel>> {
        match &self.files {
            Some(files) => from_files(files).map(Some),
            None => Parent::load_model(run, MODELS),
        }
    }
}

#[pymethods]
impl ParentModel {
    /// Refers to the model in a run directory, or to the current version in a registry.
    #[staticmethod]
    fn at(py: Python, location: PathBuf) -> PyResult<ParentModel> {
        let card = py.detach(|| ParentCard::read(&location, MODELS)).map_err(to_py_err)?;
        Ok(ParentModel { card, files: None })
    }

    /// Copies a model in memory.
    #[staticmethod]
    fn of(model: PyRef<TrainedModel>) -> PyResult<ParentModel> {
        let (files, _) = model.serialize()?;
        Ok(ParentModel { card: ParentCard::of(&from_files(&files).map_err(to_py_err)?), files: Some(files) })
    }

    /// Returns the absolute path or URL of the model, or an empty string if it is in memory.
    #[getter]
    fn location(&self) -> String {
        self.card.id().location.clone()
    }

    /// Returns the settings of the model as JSON.
    #[getter]
    fn settings(&self) -> String {
        self.card.card().settings.to_string()
    }

    /// Returns the inherited options that select columns of a table.
    fn column_flags(&self) -> Flags {
        let options = self.card.read_options();
        let flags = [
            ("numeric", options.numeric_columns()),
            ("text", options.text_columns()),
            ("label", options.label.into_iter().collect()),
            ("weight", options.weight.into_iter().collect()),
            ("ignore", options.ignore),
            ("categorical", options.categorical),
        ];
        flags
            .into_iter()
            .filter(|(_, values)| !values.is_empty())
            .map(|(name, values)| (name.into(), values))
            .collect()
    }
}

/// Makes the model at `source` the current version of the registry `target`, and returns that version as JSON.
#[pyfunction]
pub(crate) fn promote(py: Python, source: PathBuf, target: PathBuf, warn: &Bound<PyAny>) -> PyResult<String> {
    if let Some(warning) = py.detach(|| RunState::outdated_model_warning(&source)) {
        warn.call1((warning,))?;
    }
    Ok(json!(py.detach(|| registry::promote(&source, &target, MODELS)).map_err(to_py_err)?).to_string())
}

/// Restores the previous version of a registry, and returns it as JSON.
#[pyfunction]
pub(crate) fn rollback(py: Python, target: PathBuf) -> PyResult<String> {
    Ok(json!(py.detach(|| registry::roll_back(&target, MODELS)).map_err(to_py_err)?).to_string())
}

/// Returns the history of a registry as JSON.
#[pyfunction]
pub(crate) fn versions(py: Python, target: PathBuf) -> PyResult<String> {
    Ok(json!(py.detach(|| registry::history(&target)).map_err(to_py_err)?).to_string())
}
