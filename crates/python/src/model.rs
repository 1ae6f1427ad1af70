//! The native class behind a trained model in Python: prediction, evaluation, recommendation, saving and
//! pickling.

pub(crate) mod report;

use crate::errors::to_py_err;
use crate::input::{Input, LabeledInput, Purpose, read};
use crate::options::{Flags, with_flags};
use crate::recommend::{Indices, Ranking, best_items, check_indices, to_arrays};
use dunlin::data::{Contents, Data, KeyRole, ReadOptions};
use dunlin::model::{Checksums, SavedModel};
use dunlin::table::Storage;
use dunlin::{Error, Result};
use dunlin_models::MODELS;
use dunlin_models::ranking::Factors;
use dunlin_models::recommend::{Recommender, original_ratings, training_ratings};
use numpy::{PyArray1, PyArray2, PyArrayMethods, PyReadonlyArray1};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::borrow::Cow;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The contents of a pickled model: its files by name, and the run record.
pub(crate) type SerializedModel = (HashMap<String, Vec<u8>>, String);

/// A trained model and the JSON record of its training run.
#[pyclass(frozen, name = "Trained", module = "dunlin._core")]
pub(crate) struct TrainedModel {
    saved_model: SavedModel,
    #[pyo3(get)]
    record: String,
    /// The training data, for models whose evaluation needs them. A loaded model has none.
    training_data: Option<Data>,
    /// The run directory that the model was loaded from, which names its training files.
    directory: Option<PathBuf>,
    /// The recommender, created on first use.
    recommender: OnceLock<Recommender>,
}

impl TrainedModel {
    pub(crate) fn new(saved_model: SavedModel, record: String) -> TrainedModel {
        TrainedModel {
            saved_model,
            record,
            training_data: None,
            directory: None,
            recommender: OnceLock::new(),
        }
    }

    /// Attaches the training data for use in evaluation.
    pub(crate) fn with_training_data(self, training_data: Option<Data>) -> TrainedModel {
        TrainedModel { training_data, ..self }
    }

    /// Returns the arguments for [`TrainedModel::restore`].
    pub(crate) fn serialize(&self) -> PyResult<SerializedModel> {
        let files = self.saved_model.files().map_err(to_py_err)?;
        Ok((files.into_iter().map(|(name, bytes)| (name.into(), bytes)).collect(), self.record.clone()))
    }

    /// Reads the user-item pairs that a loaded model was trained on, as `dunlin eval` does.
    fn read_training_pairs(&self, py: Python) -> PyResult<Data> {
        let pairs = match &self.directory {
            Some(directory) => py.detach(|| original_ratings(directory, &self.saved_model)),
            None => Err(Error::Usage("a pickled model does not contain them".into())),
        };
        pairs.map_err(|error| {
            PyValueError::new_err(format!(
                "evaluation needs the training pairs: {error}; use Recommender.evaluate instead"
            ))
        })
    }

    /// Reads `input` for evaluation. Also returns the training data if the evaluation needs them.
    fn read_test_data(
        &self,
        py: Python,
        input: &LabeledInput,
        flags: &Flags,
        warn: &Bound<PyAny>,
    ) -> PyResult<(Data, Option<Cow<'_, Data>>)> {
        let saved = &self.saved_model;
        let model = dunlin_models::find(&saved.card.model).map_err(to_py_err)?;
        let trained = match &self.training_data {
            None if model.details.measures_beside => Some(Cow::Owned(self.read_training_pairs(py)?)),
            data => data.as_ref().map(Cow::Borrowed),
        };
        let (options, metadata) =
            (read_options(saved.evaluation_options(), &input.0, flags)?, saved.training_metadata());
        let purpose = Purpose::Evaluation(trained.as_deref().unwrap_or(&metadata), saved.schema());
        let data = read(py, input, &options, purpose)?.emit_warnings(warn)?.data;
        Ok((data, trained))
    }

    fn recommender(&self) -> PyResult<&Recommender> {
        if let Some(model) = self.recommender.get() {
            return Ok(model);
        }
        let model = Recommender::new(&self.saved_model).map_err(to_py_err)?;
        Ok(self.recommender.get_or_init(|| model))
    }
}

/// Returns a model's `saved_options` for reading data, adapted to `input` and overridden by `flags`.
fn read_options(saved_options: ReadOptions, input: &Input, flags: &Flags) -> PyResult<ReadOptions> {
    let blocks = if matches!(input, Input::Arrays(_)) { 1 } else { saved_options.blocks };
    with_flags(ReadOptions { blocks, ..saved_options }, flags).map_err(to_py_err)
}

#[pymethods]
impl TrainedModel {
    /// Loads the model in a run directory and attaches the given run record.
    #[staticmethod]
    #[pyo3(signature = (path, record="{}"))]
    fn load(py: Python, path: PathBuf, record: &str) -> PyResult<TrainedModel> {
        let saved_model = py.detach(|| SavedModel::load(&path, MODELS)).map_err(to_py_err)?;
        Ok(TrainedModel { directory: Some(path), ..TrainedModel::new(saved_model, record.into()) })
    }

    /// Returns the name of the newest checkpoint in a run directory.
    #[staticmethod]
    fn last_checkpoint(py: Python, path: PathBuf) -> PyResult<Option<String>> {
        py.detach(|| dunlin::checkpoint::try_last(&path)).map_err(to_py_err)
    }

    /// Writes the model. `add_files` is called with a temporary directory for further files, and with the checksums in
    /// `model.json`.
    #[pyo3(signature = (path, add_files=None))]
    fn save(&self, py: Python, path: PathBuf, add_files: Option<Py<PyAny>>) -> PyResult<()> {
        let mut exception = None;
        let call = |draft: &Path, checksums| {
            let Some(add_files) = add_files else { return Ok(()) };
            exception = Python::attach(|py| add_files.call1(py, (draft, by_key(checksums)))).err();
            exception.as_ref().map_or(Ok(()), |exception| Err(Error::Usage(exception.to_string())))
        };
        let result = py.detach(|| self.saved_model.replace(&path, MODELS, call));
        result.map_err(|error| exception.unwrap_or_else(|| to_py_err(error)))
    }

    /// Returns the contents of a file in the directory from which the model was loaded, if it exists.
    fn file(&self, py: Python, name: &str) -> PyResult<Option<Vec<u8>>> {
        let read = |directory| py.detach(|| self.saved_model.file_beside(directory, name)).map_err(to_py_err);
        self.directory.as_deref().map_or(Ok(None), read)
    }

    /// Returns the checksums in the `model.json` from which the model was loaded.
    fn checksums(&self) -> HashMap<&'static str, String> {
        by_key(self.saved_model.checksums())
    }

    fn export_onnx(&self, py: Python, path: PathBuf) -> PyResult<()> {
        py.detach(|| dunlin_onnx::export(&self.saved_model, &path)).map_err(to_py_err)
    }

    /// Returns the function and arguments with which `pickle` restores the model.
    fn __reduce__(slf: &Bound<'_, Self>) -> PyResult<(Py<PyAny>, SerializedModel)> {
        Ok((slf.get_type().getattr("restore")?.unbind(), slf.get().serialize()?))
    }

    #[staticmethod]
    pub(crate) fn restore(files: HashMap<String, Vec<u8>>, record: String) -> PyResult<TrainedModel> {
        let missing = |name: &str| Error::Damaged(format!("the pickled model is missing {name}"));
        let find = |name: &str| -> Result<Vec<u8>> { files.get(name).cloned().ok_or_else(|| missing(name)) };
        Ok(TrainedModel::new(
            SavedModel::from_files("a pickled model", &find, MODELS).map_err(to_py_err)?,
            record,
        ))
    }

    /// Returns the name of the model.
    #[getter]
    fn model(&self) -> String {
        self.saved_model.card.model.clone()
    }

    /// Returns all settings as JSON.
    #[getter]
    fn settings(&self) -> String {
        self.saved_model.card.settings.to_string()
    }

    /// Returns the names of the users or rows, or an empty list if they are only numbered.
    fn row_names(&self) -> Vec<String> {
        self.saved_model.names.rows.clone()
    }

    /// Returns the names of the items, words or features, or an empty list if they are only numbered.
    fn column_names(&self) -> Vec<String> {
        self.saved_model.names.columns.clone()
    }

    /// Returns the offset subtracted from each column before training, or an empty list if there are none.
    fn origins(&self) -> Vec<f64> {
        self.saved_model.names.origins.clone()
    }

    /// Returns whether categories are hashed. Their features are then missing from `column_names`.
    fn is_hashed(&self) -> bool {
        self.saved_model.card.run.read.hash_bits().is_some()
    }

    /// Returns whether a numeric column of the training data had durations or periods.
    fn has_time_units(&self) -> bool {
        self.saved_model.schema().has_time_units()
    }

    /// Returns the columns that are read as categories or words.
    fn text_columns(&self) -> Vec<String> {
        crate::table::text_columns(&self.saved_model.names, self.saved_model.schema())
    }

    /// Returns the class names in the order of the prediction columns, or an empty list for numeric labels.
    fn class_names(&self) -> Vec<String> {
        self.saved_model.names.classes.clone()
    }

    /// Returns the numeric labels in the order of the prediction columns.
    fn labels(&self) -> Vec<i64> {
        self.saved_model.card.shape.classes.clone()
    }

    /// Returns whether the training data declares the labels as text.
    fn has_text_labels(&self) -> bool {
        self.saved_model.schema().is_text(KeyRole::Label)
    }

    /// Returns the name of the labels' Python type, if the model records it.
    fn label_type(&self) -> Option<String> {
        self.saved_model.schema().label_type.clone()
    }

    /// Returns whether the training data declares the user IDs and the item IDs as text.
    fn has_text_ids(&self) -> [bool; 2] {
        [KeyRole::User, KeyRole::Item].map(|role| self.saved_model.schema().is_text(role))
    }

    /// Returns whether evaluation uses columns other than the features.
    fn reads_labels_or_weights(&self) -> bool {
        let names = &self.saved_model.names;
        !self.saved_model.card.run.read.any_labels || names.label.is_some() || names.weight.is_some()
    }

    /// Returns the names of the saved parameter tables.
    fn tables(&self) -> Vec<String> {
        let saved_tables = self.saved_model.params.replicas.iter().filter(|table| table.spec.saved);
        saved_tables.map(|table| table.spec.name.clone()).collect()
    }

    /// Returns a parameter table as an array of its element type.
    fn table<'py>(&self, py: Python<'py>, name: &str) -> PyResult<Bound<'py, PyAny>> {
        let table =
            self.saved_model.params.replicas.iter().find(|table| table.spec.saved && table.spec.name == name);
        let table = table.ok_or_else(|| {
            let available = self.tables().join(", ");
            PyValueError::new_err(format!("unknown table {name:?} (available: {available})"))
        })?;
        let (spec, size) = (&table.spec, [table.spec.rows, table.spec.width]);
        Ok(match &table.values {
            Storage::F32(rows) => to_unpadded_array(py, rows.as_slice(), spec.stride(), size)?.into_any(),
            Storage::F64(rows) => to_unpadded_array(py, rows.as_slice(), spec.stride(), size)?.into_any(),
            Storage::I32(rows) => to_unpadded_array(py, rows.as_slice(), spec.stride(), size)?.into_any(),
        })
    }

    /// Returns a row of predictions for each input row, in double precision if the targets are too large for single precision.
    fn predict<'py>(
        &self,
        py: Python<'py>,
        input: Input,
        flags: Flags,
        warn: &Bound<PyAny>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let saved_model = &self.saved_model;
        let (options, reference) = (
            read_options(saved_model.prediction_options(), &input, &flags)?,
            saved_model.training_metadata(),
        );
        let purpose = Purpose::Prediction(&reference, saved_model.schema());
        let data = read(py, &(input, None, None), &options, purpose)?.emit_warnings(warn)?.data;
        match saved_model.target_origin() == 0.0 {
            true => collect_rows(py, |out| saved_model.predict(&data, out)),
            false => collect_rows(py, |out| saved_model.predict_f64(&data, out)),
        }
    }

    /// Returns the test metrics on `input`.
    fn evaluate(
        &self,
        py: Python,
        input: LabeledInput,
        flags: Flags,
        warn: &Bound<PyAny>,
    ) -> PyResult<HashMap<&'static str, f64>> {
        let (data, trained) = self.read_test_data(py, &input, &flags, warn)?;
        let metrics =
            py.detach(|| self.saved_model.evaluate_beside(&data, trained.as_deref())).map_err(to_py_err)?;
        Ok(metrics.into_iter().collect())
    }

    /// Returns the users and items in the files `source`, or else in the training data of the run directory.
    fn seen_pairs<'py>(
        &self,
        py: Python<'py>,
        run: PathBuf,
        source: Option<&str>,
    ) -> PyResult<(Indices<'py>, Indices<'py>)> {
        let mut data = py.detach(|| training_ratings(&run, &self.saved_model, source)).map_err(to_py_err)?;
        let Some(Contents::Ratings(ratings)) = data.blocks.pop().map(|block| block.contents) else {
            return Err(PyValueError::new_err("seen: the data are not pairs of users and items"));
        };
        Ok((PyArray1::from_vec(py, ratings.users), PyArray1::from_vec(py, ratings.items)))
    }

    /// Returns the `n` best items of each user, without the `seen` items; see [`best_items`].
    fn recommend<'py>(
        &self,
        py: Python<'py>,
        users: PyReadonlyArray1<u32>,
        n: usize,
        seen: Option<(PyReadonlyArray1<i64>, PyReadonlyArray1<u32>)>,
    ) -> PyResult<Ranking<'py>> {
        let users = users.as_slice()?;
        check_indices(users, self.saved_model.card.shape.rows)?;
        let seen = match &seen {
            Some((starts, items)) => (starts.as_slice()?, items.as_slice()?),
            None => Default::default(),
        };
        Ok(to_arrays(py, &best_items(py, self.recommender()?, users, n, seen)?))
    }

    /// Returns the `n` best unrated items for a new user, given the user's `ratings` as pairs of item and
    /// value.
    fn recommend_for<'py>(
        &self,
        py: Python<'py>,
        ratings: Vec<(u32, f32)>,
        n: usize,
    ) -> PyResult<Ranking<'py>> {
        let seen: Vec<u32> = ratings.iter().map(|(item, _)| *item).collect();
        check_indices(&seen, self.saved_model.card.shape.columns)?;
        let (model, mut top_items) = (self.recommender()?, Vec::new());
        py.detach(|| {
            let values = model.fold_in(&ratings);
            model.recommend(
                &Factors { width: values.len(), values },
                n,
                |_| &seen,
                |_, items| top_items = items,
            );
        });
        Ok(to_arrays(py, &top_items))
    }

    /// Returns the `n` items that are most similar to `item`.
    fn similar<'py>(&self, py: Python<'py>, item: u32, n: usize) -> PyResult<Ranking<'py>> {
        check_indices(&[item], self.saved_model.card.shape.columns)?;
        let model = self.recommender()?;
        Ok(to_arrays(py, &py.detach(|| model.similar_items(item, n))))
    }
}

/// Returns the rows that `predict` produces as a two-dimensional array.
fn collect_rows<T: numpy::Element + Copy>(
    py: Python<'_>,
    predict: impl FnOnce(&mut dyn FnMut(usize, &[T])) -> Result<()> + Send,
) -> PyResult<Bound<'_, PyAny>> {
    let (mut output, mut rows) = (Vec::new(), 0);
    let mut append = |_: usize, values: &[T]| {
        output.extend_from_slice(values);
        rows += 1;
    };
    py.detach(|| predict(&mut append)).map_err(to_py_err)?;
    let width = output.len() / rows.max(1);
    Ok(PyArray1::from_vec(py, output).reshape([rows, width])?.into_any())
}

/// Copies `values` into a `rows` by `width` array, dropping the padding that extends each row to `stride`.
fn to_unpadded_array<'py, T: numpy::Element + Copy>(
    py: Python<'py>,
    values: &[T],
    stride: usize,
    [rows, width]: [usize; 2],
) -> PyResult<Bound<'py, PyArray2<T>>> {
    let mut output = Vec::with_capacity(rows * width);
    values.chunks(stride.max(1)).take(rows).for_each(|row| output.extend_from_slice(&row[..width]));
    PyArray1::from_vec(py, output).reshape([rows, width])
}

/// Returns the checksums that exist, by their keys in `model.json`.
fn by_key(Checksums { xxh3, names_xxh3, .. }: Checksums) -> HashMap<&'static str, String> {
    [("xxh3", xxh3), ("names_xxh3", names_xxh3)]
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)))
        .collect()
}
