//! The kinds of input data that Python can pass, and their conversion to the blocks of rows that the engine
//! trains on.

use crate::errors::to_py_err;
use crate::options::with_flags;
use crate::table::Table;
use dunlin::data::{
    Block, Csr, Data, KeyRole, Kind, Labels, Names, Notes, Ratings, ReadOptions, Reader, Schema,
    WeightedLabels, pair_rows,
};
use dunlin::{Error, Result};
use numpy::{PyReadonlyArray1, PyReadonlyArray2};
use pyo3::prelude::*;

/// Input data, as `python/dunlin/_data.py` converts them.
#[derive(FromPyObject)]
pub(crate) enum Input<'py> {
    /// File paths, one per line, or the name of a built-in dataset.
    Files(String),
    /// Numbers that need no parsing.
    Arrays(Arrays<'py>),
    /// Named columns of any type.
    Table(Table<'py>),
}

/// Numeric data in memory.
#[derive(FromPyObject)]
pub(crate) enum Arrays<'py> {
    /// A dense matrix in single precision.
    DenseF32(PyReadonlyArray2<'py, f32>),
    /// A dense matrix in double precision.
    DenseF64(PyReadonlyArray2<'py, f64>),
    /// A CSR matrix in single precision: row offsets, column indices, values and the number of columns.
    SparseF32(PyReadonlyArray1<'py, i64>, PyReadonlyArray1<'py, i32>, PyReadonlyArray1<'py, f32>, usize),
    /// A CSR matrix in double precision.
    SparseF64(PyReadonlyArray1<'py, i64>, PyReadonlyArray1<'py, i32>, PyReadonlyArray1<'py, f64>, usize),
    /// User indices, item indices, ratings, user IDs and item IDs. The IDs are empty if the indices refer to
    /// those of the training data. The flags tell whether the user and item IDs are strings.
    Ratings(
        PyReadonlyArray1<'py, u32>,
        PyReadonlyArray1<'py, u32>,
        PyReadonlyArray1<'py, f32>,
        Vec<String>,
        Vec<String>,
        [bool; 2],
    ),
}

/// The labels of the rows.
#[derive(FromPyObject)]
pub(crate) enum LabelArray<'py> {
    /// Integer class labels.
    Classes(PyReadonlyArray1<'py, i64>),
    /// Regression targets.
    Targets(PyReadonlyArray1<'py, f64>),
}

/// Data with optional labels and sample weights.
pub(crate) type LabeledInput<'py> = (Input<'py>, Option<LabelArray<'py>>, Option<PyReadonlyArray1<'py, f64>>);

/// The purpose for which data are read. Data for evaluation and prediction are read with the shape, names and
/// schema of the training data.
#[derive(Clone, Copy)]
pub(crate) enum Purpose<'a> {
    /// Training, with the names and schema of the parent model if there is one.
    Training(Option<(&'a Names, &'a Schema)>),
    /// Training, by the rules of earlier releases.
    LegacyTraining,
    Evaluation(&'a Data, &'a Schema),
    Prediction(&'a Data, &'a Schema),
}

impl<'a> Purpose<'a> {
    fn reference(self) -> Option<&'a Data> {
        match self {
            Purpose::Training(_) | Purpose::LegacyTraining => None,
            Purpose::Evaluation(reference, _) | Purpose::Prediction(reference, _) => Some(reference),
        }
    }

    fn reader(self, options: &'a ReadOptions) -> Reader<'a> {
        match self {
            Purpose::Training(None) => Reader::new(options),
            Purpose::Training(Some((names, schema))) => Reader::new(options).with_parent(names, schema),
            Purpose::LegacyTraining => Reader::new(options).with_legacy_rules(),
            Purpose::Evaluation(reference, schema) => Reader::new(options).for_evaluation(reference, schema),
            Purpose::Prediction(reference, schema) => Reader::new(options).for_prediction(reference, schema),
        }
    }
}

/// Data that have been read.
pub(crate) struct Dataset {
    pub(crate) data: Data,
    pub(crate) schema: Schema,
    warnings: Vec<String>,
}

impl Dataset {
    /// Creates a dataset whose warnings start with the `name` of its source.
    fn new(data: Data, schema: Schema, name: &str, warnings: &[String]) -> Dataset {
        Dataset { data, schema, warnings: warnings.iter().map(|text| format!("{name}: {text}")).collect() }
    }

    /// Passes each warning of the reader to the Python function `warn`.
    pub(crate) fn emit_warnings(self, warn: &Bound<PyAny>) -> PyResult<Dataset> {
        for message in &self.warnings {
            warn.call1((message,))?;
        }
        Ok(self)
    }
}

/// Reads data of any kind. Other Python threads can run in the meantime.
pub(crate) fn read(
    py: Python,
    input: &LabeledInput,
    options: &ReadOptions,
    purpose: Purpose,
) -> PyResult<Dataset> {
    match &input.0 {
        Input::Files(files) => {
            let loaded = py.detach(|| purpose.reader(options).read(files)).map_err(to_py_err)?;
            Ok(Dataset::new(loaded.data, loaded.schema, &files.replace('\n', ", "), &loaded.notes.warnings()))
        }
        Input::Table(table) => read_table(py, table, options, purpose),
        Input::Arrays(arrays) => {
            let needs_labels = options.kind == Some(Kind::Labelled) && !options.any_labels;
            if matches!(purpose, Purpose::Evaluation(..)) && needs_labels && input.1.is_none() {
                return Err(to_py_err(Error::Data(
                    "there are no labels to compare with; pass (X, y)".into(),
                )));
            }
            let reference = purpose.reference();
            let (rows, notes) = from_arrays(py, arrays, input, options, purpose)?;
            let data =
                py.detach(|| pair_rows(rows, "X", &options.pairing, options.blocks, reference.is_some()));
            let mut schema = Schema::default();
            if let Arrays::Ratings(.., has_strings) = arrays {
                let roles = [KeyRole::User, KeyRole::Item].into_iter().zip(*has_strings);
                roles.filter(|(_, is_text)| *is_text).for_each(|(role, _)| schema.declare_text(role));
            }
            Ok(Dataset::new(data.map_err(to_py_err)?, schema, "X", &notes.warnings()))
        }
    }
}

/// Reads an in-memory table.
fn read_table(py: Python, table: &Table, options: &ReadOptions, purpose: Purpose) -> PyResult<Dataset> {
    let (name, mut options) = (&table.name, with_flags(options.clone(), &table.flags).map_err(to_py_err)?);
    let (training_label, schema) = match purpose {
        Purpose::Training(parent) => (parent.and_then(|(names, _)| names.label.as_ref()), None),
        Purpose::LegacyTraining => (None, None),
        Purpose::Evaluation(reference, schema) | Purpose::Prediction(reference, schema) => {
            (reference.names.label.as_ref(), Some(schema))
        }
    };
    // The decimal separator of typed numbers is known, so the reader must not guess it.
    if table.has_fractions() {
        options.decimal_comma =
            options.decimal_comma.or(schema.and_then(Schema::decimal_comma)).or(Some(false));
    }
    let decimal_comma = |column: &str| {
        schema.and_then(|schema| schema.column_decimal_comma(column)).or(options.decimal_comma) == Some(true)
    };
    let frame = table.to_arrow(decimal_comma)?;
    let loaded = py.detach(|| purpose.reader(&options).read_frame(name, &frame)).map_err(to_py_err)?;
    let mut warnings = loaded.notes.warnings();
    let is_label_guessed =
        options.label.is_none() && training_label.is_none() && options.kind == Some(Kind::Labelled);
    match (purpose, &loaded.data.names.label) {
        (Purpose::Training(_), Some(label)) if is_label_guessed => {
            warnings.extend(guessed_label_warning(label))
        }
        (Purpose::Evaluation(..), _) if is_label_guessed && !options.any_labels => {
            warnings.push("the label column was guessed; name it with `label`, or pass (X, y)".into());
        }
        (Purpose::Prediction(..), _) => {
            // The samples of documents are their tokens.
            let count = if loaded.data.shape.kind == Kind::Documents { Block::rows } else { Block::samples };
            let rows: usize = loaded.data.blocks.iter().map(count).sum();
            if rows + loaded.notes.left_out.len() != frame.num_rows() {
                return Err(to_py_err(Error::Data(format!(
                    "{name}: only {rows} of {} rows can be predicted; remove the empty rows",
                    frame.num_rows()
                ))));
            }
        }
        _ => {}
    }
    let mut schema = loaded.schema;
    schema.label_type.clone_from(&table.label_type);
    Ok(Dataset::new(loaded.data, schema, name, &warnings))
}

/// Returns the warning for a `label` column that the reader has chosen, unless its name leaves no doubt.
#[pyfunction]
pub(crate) fn guessed_label_warning(label: &str) -> Option<String> {
    (label != "label")
        .then(|| format!("column {label:?} is used as the label; label={label:?} confirms this"))
}

/// Partitions numeric arrays into blocks.
fn from_arrays(
    py: Python,
    arrays: &Arrays,
    (_, label_array, weights): &LabeledInput,
    options: &ReadOptions,
    purpose: Purpose,
) -> PyResult<(Data, Notes)> {
    let integers: Vec<i64>;
    let labels = match label_array {
        None => Labels::None,
        Some(LabelArray::Classes(classes)) => Labels::Classes(classes.as_slice()?),
        Some(LabelArray::Targets(targets)) => {
            let targets = targets.as_slice()?;
            // Treat integer values as class labels unless the model expects targets, because labels are often
            // stored as floats.
            match !options.targets
                && targets.iter().all(|target| target.fract() == 0.0 && target.abs() < 1e15)
            {
                true => {
                    integers = targets.iter().map(|target| *target as i64).collect();
                    Labels::Classes(&integers)
                }
                false => Labels::Targets(targets),
            }
        }
    };
    let labels = match weights {
        None => WeightedLabels::from(labels),
        Some(weights) if options.kind == Some(Kind::Labelled) => labels.weighted(weights.as_slice()?),
        Some(_) => {
            let text = "this model does not support sample weights; remove them";
            return Err(to_py_err(Error::Data(text.into())));
        }
    };
    let converted = match arrays {
        Arrays::DenseF32(rows) => {
            let (values, columns) = (rows.as_slice()?, rows.as_array().ncols());
            py.detach(|| purpose.reader(options).read_dense(values, columns, labels))
        }
        Arrays::DenseF64(rows) => {
            let (values, columns) = (rows.as_slice()?, rows.as_array().ncols());
            py.detach(|| purpose.reader(options).read_dense(values, columns, labels))
        }
        Arrays::SparseF32(offsets, columns, values, width) => {
            let parts = (offsets.as_slice()?, columns.as_slice()?, values.as_slice()?);
            py.detach(|| from_sparse(parts, *width, labels, options, purpose))
        }
        Arrays::SparseF64(offsets, columns, values, width) => {
            let parts = (offsets.as_slice()?, columns.as_slice()?, values.as_slice()?);
            py.detach(|| from_sparse(parts, *width, labels, options, purpose))
        }
        Arrays::Ratings(users, items, ratings, rows, columns, _) => {
            let (users, items) = (users.as_slice()?.to_vec(), items.as_slice()?.to_vec());
            let ratings = Ratings { users, items, ratings: ratings.as_slice()?.to_vec() };
            let names = Names { rows: rows.clone(), columns: columns.clone(), ..Names::default() };
            py.detach(|| {
                Ok((Data::from_ratings(ratings, names, options, purpose.reference())?, Notes::default()))
            })
        }
    };
    let (data, notes) = converted.map_err(to_py_err)?;
    match options.kind.filter(|kind| *kind != data.shape.kind) {
        None => Ok((data, notes)),
        Some(kind) => Err(to_py_err(Error::Data(format!(
            "the data are {}, but this model requires {}",
            describe_kind(data.shape.kind),
            describe_kind(kind)
        )))),
    }
}

fn from_sparse<T: Copy + Into<f64>>(
    (offsets, columns, values): (&[i64], &[i32], &[T]),
    width: usize,
    labels: WeightedLabels,
    options: &ReadOptions,
    purpose: Purpose,
) -> Result<(Data, Notes)> {
    let table = Csr::new(offsets, columns, values, width)?;
    match options.kind {
        Some(Kind::Documents) => {
            Ok((Data::from_counts(table, options, purpose.reference())?, Notes::default()))
        }
        _ => purpose.reader(options).read_csr(table, labels),
    }
}

fn describe_kind(kind: Kind) -> &'static str {
    match kind {
        Kind::Labelled => "rows of features",
        Kind::Ratings => "ratings (users, items, ratings)",
        Kind::Documents => "documents (a sparse matrix of word counts)",
    }
}
