//! In-process training, and serialization of training data for the CLI.

pub(crate) mod tune;

use crate::errors::to_py_err;
use crate::input::{Dataset, Input, LabeledInput, Purpose, read};
use crate::interrupt::run_interruptibly;
use crate::model::TrainedModel;
use crate::options::{Flags, with_flags};
use crate::parent::ParentModel;
use dunlin::algorithm::StrategyKind;
use dunlin::checkpoint::newest_manifest;
use dunlin::comm::Cluster;
use dunlin::data::{Data, Kind, ReadOptions, Schema, hold_out};
use dunlin::model::{Model, Parent, default_eval_every, lanes_for};
use dunlin::run::event::Event;
use dunlin::run::{Run, Stop};
use dunlin::train::{Source, StopToken};
use dunlin::{Error, Result};
use dunlin_runtime::train::legacy_fallback;
use pyo3::prelude::*;
use serde_json::json;
use std::path::PathBuf;

/// The options of a run, which correspond to the CLI flags. Python passes a dict with all of these keys.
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
    /// The model to start from.
    parent: Option<Py<ParentModel>>,
    /// The column names.
    columns: Vec<String>,
    /// The class names.
    classes: Vec<String>,
    /// The column means of an array, if missing values in later data are to be imputed.
    means: Vec<f64>,
    /// The options for reading the data.
    flags: Flags,
    /// The function that issues warnings about the data.
    warn: Py<PyAny>,
}

impl Options {
    /// Builds and validates a run with the given number of workers.
    fn to_run(&self, model: &Model, workers: usize) -> Result<Run> {
        if workers == 0 || self.lanes == Some(0) {
            return Err(Error::Usage("workers and lanes must each be at least 1".into()));
        }
        let overrides = self.settings.iter().map(|(key, text)| (key.as_str(), text.as_str()));
        let (settings, inherited) = match self.parent.as_ref().map(|parent| &parent.get().card) {
            Some(parent) => (parent.settings(model, overrides)?, parent.read_options()),
            None => (model.settings(overrides)?, ReadOptions::default()),
        };
        let has_auto = model.strategies.contains(&StrategyKind::Replicas);
        let strategy = match self.strategy.as_deref() {
            Some(text) if text != "auto" || has_auto => text.parse()?,
            _ => model.run("")?.strategy,
        };
        model.check_strategy(strategy.kind())?;
        let lanes = lanes_for(&strategy, workers, self.lanes)?;
        let read = ReadOptions { blocks: model.default_blocks(lanes, &strategy), ..inherited };
        let read = model.reading(&settings, with_flags(read, &self.flags)?)?;
        if let (true, Some(label)) = (read.targets, self.classes.first()) {
            let name = model.name;
            return Err(Error::Data(format!(
                "{name} predicts numbers, but y contains text, such as {label:?}"
            )));
        }
        let until = self.until.as_deref().map(str::parse).transpose()?;
        let epochs = self.epochs.unwrap_or_else(|| model.default_epochs(&settings));
        let run = Run {
            model: model.name.into(),
            settings,
            train: "memory".into(),
            read,
            workers,
            lanes,
            stop: Stop { epochs, until, seconds: self.seconds },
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

    /// Returns whether one worker may replace several, which is the case if neither lanes nor a strategy are
    /// specified.
    fn may_use_one_worker(&self) -> bool {
        self.workers > 1 && self.lanes.is_none() && self.strategy.is_none()
    }
}

/// The training, test and validation data of a run.
struct Datasets {
    train: Data,
    schema: Schema,
    test: Option<Data>,
    validation: Option<Data>,
    parent: Option<Parent>,
}

/// The rules by which training data is read.
#[derive(Clone, Copy)]
enum Rules {
    Current,
    /// Those of earlier releases, for resuming their runs.
    Legacy,
}

/// Builds the run and reads its data. With `may_use_one_worker`, the run gets one worker if more would not be
/// faster.
///
/// `test` is data, or a function that makes them from the row, column and class names of the training data and
/// from whether its categories are hashed.
fn prepare(
    py: Python,
    (model, options, may_use_one_worker): (&Model, &Options, bool),
    train: &LabeledInput,
    test: Option<Bound<PyAny>>,
    rules: Rules,
) -> PyResult<(Run, Datasets)> {
    let mut run = options.to_run(model, options.workers).map_err(to_py_err)?;
    if may_use_one_worker && !model.gains_from_workers(&run.settings, None).map_err(to_py_err)? {
        run = options.to_run(model, 1).map_err(to_py_err)?;
    }
    let saved =
        options.parent.as_ref().map_or(Ok(None), |parent| parent.get().load(&run)).map_err(to_py_err)?;
    let purpose = match rules {
        Rules::Legacy => Purpose::LegacyTraining,
        Rules::Current => Purpose::Training(saved.as_ref().map(|parent| (&parent.names, parent.schema()))),
    };
    let mut dataset = read(py, train, &run.read, purpose)?;
    if may_use_one_worker
        && run.workers > 1
        && !model.gains_from_workers(&run.settings, Some(&dataset.data.shape)).map_err(to_py_err)?
    {
        run = options.to_run(model, 1).map_err(to_py_err)?;
        dataset = read(py, train, &run.read, purpose)?; // The number of blocks has changed.
    }
    let warn = options.warn.bind(py);
    let Dataset { data: mut train_data, schema, .. } = dataset.emit_warnings(warn)?;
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
    if let Some(split) = run.held_out() {
        let (rest, held_out) = py.detach(|| hold_out(train_data, split, &run.read)).map_err(to_py_err)?;
        (train_data, validation) = (rest, Some(held_out));
    }
    let mut parent = None;
    if let Some(saved) = saved {
        // The columns of an array have only positions, so a different number of them would shift their meaning.
        let (width, expected) = (train_data.shape.columns, saved.card.shape.columns);
        if matches!(train.0, Input::Arrays(_)) && train_data.names.columns.is_empty() && width != expected {
            return Err(to_py_err(Error::Data(format!(
                "X has {width} columns, but the parent has {expected}; to add columns, use tables with column names"
            ))));
        }
        let extend = || Parent::extend(saved, &run, &mut train_data, validation.as_mut());
        for warning in parent.insert(py.detach(extend).map_err(to_py_err)?).warnings() {
            warn.call1((warning,))?;
        }
    }
    let read_test = |mut test: Bound<PyAny>| -> PyResult<Data> {
        if test.is_callable() {
            let names = &train_data.names;
            let text_columns = crate::table::text_columns(names, &schema);
            test = test.call1((
                &names.rows,
                &names.columns,
                &names.classes,
                run.read.hash_bits().is_some(),
                text_columns,
            ))?;
        }
        let purpose = Purpose::Evaluation(&train_data, &schema);
        Ok(read(py, &test.extract()?, &run.read, purpose)?.emit_warnings(warn)?.data)
    };
    let test = test.map(read_test).transpose()?;
    Ok((run, Datasets { train: train_data, schema, test, validation, parent }))
}

impl Datasets {
    /// Returns the pairs that an evaluation of rankings excludes: those for training and for validation.
    fn seen_pairs(&self) -> Data {
        let mut seen = self.train.clone();
        for (block, held_out) in
            seen.blocks.iter_mut().zip(self.validation.iter().flat_map(|data| &data.blocks))
        {
            *block = block.with_ratings_of([&*block, held_out]);
        }
        seen
    }
}

/// Trains a model. `callback` receives each evaluation as JSON and can stop training by returning a truthy
/// value.
#[pyfunction]
#[pyo3(signature = (options, train, test=None, callback=None))]
pub(crate) fn train(
    py: Python,
    options: Options,
    train: LabeledInput,
    test: Option<Bound<PyAny>>,
    callback: Option<Py<PyAny>>,
) -> PyResult<TrainedModel> {
    let model = dunlin_models::find(&options.model).map_err(to_py_err)?;
    let (run, data) =
        prepare(py, (model, &options, options.may_use_one_worker()), &train, test, Rules::Current)?;
    let training_data = model.details.measures_beside.then(|| data.seen_pairs());
    let (stop, mut callback_error, mut history) = (StopToken::default(), None, Vec::new());
    let source = py
        .detach(|| Source::without_fingerprint(data.train, data.test))
        .with_schema(data.schema)
        .with_parent(data.parent)
        .stopped_by(&stop);
    let source = match data.validation {
        Some(held_out) => source.validated_on(held_out).map_err(to_py_err)?,
        None => source,
    };
    let mut warnings = Vec::new();
    let mut on_event = |event: &Event| {
        if let Event::Warning { text } = event {
            warnings.push(text.clone());
        }
        let Event::Evaluated { seconds, epochs, metrics, .. } = event else { return };
        let entry = json!({ "epochs": epochs, "seconds": seconds, "metrics": metrics });
        if let Some(callback) = callback.as_ref().filter(|_| callback_error.is_none()) {
            match Python::attach(|py| callback.call1(py, (entry.to_string(),))?.is_truthy(py)) {
                Ok(false) => {}
                Ok(true) => stop.stop(),
                Err(error) => {
                    stop.stop();
                    callback_error = Some(error);
                }
            }
        }
        history.push(entry);
    };
    let fit = || model.fit(&Cluster::Threads(run.workers), &run, &source, &mut on_event);
    let fit_result = run_interruptibly(py, &stop, fit)?;
    if let Some(error) = callback_error {
        return Err(error);
    }
    let (outcome, saved) = fit_result.map_err(to_py_err)?;
    let record = json!({
        "outcome": outcome, "history": history, "workers": run.workers, "lanes": run.lanes, "warnings": warnings,
    });
    Ok(TrainedModel::new(saved, record.to_string()).with_training_data(training_data))
}

/// Serializes the data to the file `path`, from which the CLI trains the same model as `train` would.
///
/// If the data differs from that of the run in the directory `resumed`, this tries the rules of earlier releases.
#[pyfunction]
#[pyo3(signature = (options, train, test, path, resumed=None))]
pub(crate) fn pack(
    py: Python,
    options: Options,
    train: LabeledInput,
    test: Option<Bound<PyAny>>,
    path: PathBuf,
    resumed: Option<PathBuf>,
) -> PyResult<()> {
    let model = dunlin_models::find(&options.model).map_err(to_py_err)?;
    let write = |rules| {
        let (_, data) = prepare(py, (model, &options, false), &train, test.clone(), rules)?;
        py.detach(|| Source::pack_with_schema(data.train, [data.test, data.validation], &data.schema, &path))
            .map_err(to_py_err)
    };
    let written = write(Rules::Current);
    let Some(manifest) = py.detach(|| newest_manifest(&resumed?)) else { return written };
    let open = |written: &PyResult<()>| written.as_ref().ok().and_then(|()| Source::packed(&path).ok()?);
    match legacy_fallback(&manifest.data, open(&written).as_ref(), || open(&write(Rules::Legacy))) {
        Some((_, warning)) => options.warn.call1(py, (warning,)).map(drop),
        None => written, // The CLI reports any difference from the run's data.
    }
}

/// Returns the name, description and kind of data of every model.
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
    let model = dunlin_models::find(model).map_err(to_py_err)?;
    let options = model.reading(&(model.defaults)(), ReadOptions::default()).map_err(to_py_err)?;
    Ok(model.data == Kind::Labelled && !options.any_labels)
}
