//! Training.

use crate::errors::raise;
use crate::input::{Dataset, Labelled, Purpose, read};
use crate::options::{Flags, with_flags};
use crate::trained::Trained;
use crate::watch::while_listening;
use dunlin::algorithm::StrategyKind;
use dunlin::comm::Cluster;
use dunlin::data::{Data, Kind, ReadOptions, Schema, hold_out};
use dunlin::model::{Model, default_eval_every, lanes_for};
use dunlin::run::event::Event;
use dunlin::run::{Run, Stop};
use dunlin::train::{Source, StopToken};
use dunlin::{Error, Result};
use pyo3::prelude::*;
use serde_json::json;
use std::path::PathBuf;

/// What a user says of a run, as the program's flags have it; a dict with all of these keys.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Options {
    model: String,
    settings: Vec<(String, String)>,
    workers: usize,
    lanes: Option<usize>,
    strategy: Option<String>,
    epochs: Option<usize>,
    seed: u64,
    until: Option<String>,
    seconds: Option<f64>,
    eval_every: Option<usize>,
    validation: Option<f64>,
    patience: Option<String>,
    keep: Option<String>,
    /// What columns and classes are called.
    columns: Vec<String>,
    classes: Vec<String>,
    /// The column means of an array, if missing values in later data are to be imputed.
    means: Vec<f64>,
    /// Reading options.
    flags: Flags,
    /// The function that issues warnings about the data.
    warn: Py<PyAny>,
}

impl Options {
    /// A checked run with so many workers.
    fn run(&self, model: &Model, workers: usize) -> Result<Run> {
        if workers == 0 || self.lanes == Some(0) {
            return Err(Error::Usage("workers and lanes: 1 or more of each".into()));
        }
        let settings =
            model.settings(self.settings.iter().map(|(key, text)| (key.as_str(), text.as_str())))?;
        let has_auto = model.strategies.contains(&StrategyKind::Replicas);
        let strategy = match self.strategy.as_deref() {
            Some(word) if word != "auto" || has_auto => word.parse()?,
            _ => model.run("")?.strategy,
        };
        model.check_strategy(strategy.kind())?;
        let lanes = lanes_for(&strategy, workers, self.lanes)?;
        let read = ReadOptions { blocks: model.default_blocks(lanes, &strategy), ..ReadOptions::default() };
        let read = model.reading(&settings, with_flags(read, &self.flags)?)?;
        if let (true, Some(label)) = (read.targets, self.classes.first()) {
            let name = model.name;
            return Err(Error::Data(format!(
                "{name} predicts numbers, but y contains text, such as {label:?}"
            )));
        }
        let until = self.until.as_deref().map(str::parse).transpose()?;
        let run = Run {
            model: model.name.into(),
            settings,
            train: "memory".into(),
            read,
            workers,
            lanes,
            stop: Stop { epochs: self.epochs.unwrap_or(model.epochs), until, seconds: self.seconds },
            eval_every: self.eval_every.unwrap_or(default_eval_every(&strategy)),
            validation: self.validation,
            patience: self.patience.as_deref().map(str::parse).transpose()?,
            keep: self.keep.as_deref().map(str::parse).transpose()?,
            strategy,
            seed: self.seed,
            ..Run::default()
        };
        run.check_strategy()?;
        run.check_validation()?;
        Ok(run)
    }

    /// True if several workers are no more than a wish for speed: neither lanes nor a strategy are said.
    fn is_open(&self) -> bool {
        self.workers > 1 && self.lanes.is_none() && self.strategy.is_none()
    }
}

/// What a run trains on and is measured on.
struct Prepared {
    train: Data,
    schema: Schema,
    test: Option<Data>,
    validation: Option<Data>,
}

/// The run and its data; `is_open` if it may have one worker instead.
///
/// `test` is data, or a function that makes them from the row, column and class names of the training data.
fn prepare(
    py: Python,
    (model, options, is_open): (&Model, &Options, bool),
    train: &Labelled,
    test: Option<Bound<PyAny>>,
) -> PyResult<(Run, Prepared)> {
    let mut run = options.run(model, options.workers).map_err(raise)?;
    if is_open && !model.gains_from_workers(&run.settings, None).map_err(raise)? {
        run = options.run(model, 1).map_err(raise)?;
    }
    let mut dataset = read(py, train, &run.read, Purpose::Training)?;
    if is_open
        && run.workers > 1
        && !model.gains_from_workers(&run.settings, Some(&dataset.data.shape)).map_err(raise)?
    {
        run = options.run(model, 1).map_err(raise)?;
        dataset = read(py, train, &run.read, Purpose::Training)?; // it is cut into other blocks
    }
    let warn = options.warn.bind(py);
    let Dataset { data: mut train_data, schema, .. } = dataset.report(warn)?;
    if !options.columns.is_empty() {
        train_data.names.columns = options.columns.clone();
    }
    if !options.classes.is_empty() {
        train_data.names.classes = options.classes.clone();
    }
    let names = &mut train_data.names;
    let origins = names.origins.iter().chain(std::iter::repeat(&0.0));
    names.means.extend(options.means.iter().zip(origins).map(|(mean, origin)| (mean - origin) as f32));
    let mut validation = None;
    if let Some(how) = run.held_out() {
        let (rest, held) = py.detach(|| hold_out(train_data, how, &run.read)).map_err(raise)?;
        (train_data, validation) = (rest, Some(held));
    }
    let read_test = |mut test: Bound<PyAny>| -> PyResult<Data> {
        if test.is_callable() {
            let names = &train_data.names;
            test = test.call1((&names.rows, &names.columns, &names.classes))?;
        }
        let purpose = Purpose::Evaluation(&train_data, &schema);
        Ok(read(py, &test.extract()?, &run.read, purpose)?.report(warn)?.data)
    };
    let test = test.map(read_test).transpose()?;
    Ok((run, Prepared { train: train_data, schema, test, validation }))
}

/// Trains a model; `watch` is given every evaluation as JSON, and ends the run by returning something true.
#[pyfunction]
#[pyo3(signature = (options, train, test=None, watch=None))]
pub(crate) fn train(
    py: Python,
    options: Options,
    train: Labelled,
    test: Option<Bound<PyAny>>,
    watch: Option<Py<PyAny>>,
) -> PyResult<Trained> {
    let model = dunlin_models::find(&options.model).map_err(raise)?;
    let (run, data) = prepare(py, (model, &options, options.is_open()), &train, test)?;
    let beside = model.details.measures_beside.then(|| data.train.clone());
    let (stop, mut failed, mut history) = (StopToken::default(), None, Vec::new());
    let source = py
        .detach(|| Source::without_fingerprint(data.train, data.test))
        .with_schema(data.schema)
        .stopped_by(&stop);
    let source = match data.validation {
        Some(held) => source.validated_on(held).map_err(raise)?,
        None => source,
    };
    let mut warnings = Vec::new();
    let mut told = |event: &Event| {
        if let Event::Warning { text } = event {
            warnings.push(text.clone());
        }
        let Event::Evaluated { seconds, epochs, metrics, .. } = event else { return };
        let entry = json!({ "epochs": epochs, "seconds": seconds, "metrics": metrics });
        if let Some(watch) = watch.as_ref().filter(|_| failed.is_none()) {
            match Python::attach(|py| watch.call1(py, (entry.to_string(),))?.is_truthy(py)) {
                Ok(false) => {}
                Ok(true) => stop.stop(),
                Err(error) => {
                    stop.stop();
                    failed = Some(error);
                }
            }
        }
        history.push(entry);
    };
    let fit = || model.fit(&Cluster::Threads(run.workers), &run, &source, &mut told);
    let fitted = while_listening(py, &stop, fit)?;
    if let Some(error) = failed {
        return Err(error);
    }
    let (outcome, saved) = fitted.map_err(raise)?;
    let record = json!({
        "outcome": outcome, "history": history, "workers": run.workers, "lanes": run.lanes, "warnings": warnings,
    });
    Ok(Trained::new(saved, record.to_string()).beside(beside))
}

/// Writes data to the file `path`, with which the program trains the model that `train` would have trained on them.
#[pyfunction]
#[pyo3(signature = (options, train, test, path))]
pub(crate) fn pack(
    py: Python,
    options: Options,
    train: Labelled,
    test: Option<Bound<PyAny>>,
    path: PathBuf,
) -> PyResult<()> {
    let model = dunlin_models::find(&options.model).map_err(raise)?;
    let (_, data) = prepare(py, (model, &options, false), &train, test)?;
    py.detach(|| Source::pack_with_schema(data.train, [data.test, data.validation], &data.schema, &path))
        .map_err(raise)
}

/// Name, description and kind of data of every model.
#[pyfunction]
pub(crate) fn models() -> Vec<(&'static str, &'static str, &'static str)> {
    let kind = |model: &Model| match model.data {
        Kind::Labelled => "features",
        Kind::Ratings => "ratings",
        Kind::Documents => "documents",
    };
    dunlin_models::MODELS.iter().map(|model| (model.name, model.about, kind(model))).collect()
}

/// Returns whether a model learns from the labels of rows.
#[pyfunction]
pub(crate) fn needs_labels(model: &str) -> PyResult<bool> {
    let model = dunlin_models::find(model).map_err(raise)?;
    let options = model.reading(&(model.defaults)(), ReadOptions::default()).map_err(raise)?;
    Ok(model.data == Kind::Labelled && !options.any_labels)
}
