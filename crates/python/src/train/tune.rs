//! Hyperparameter search on data from Python.

use super::{Options, Rules, prepare};
use crate::errors::to_py_err;
use crate::input::LabeledInput;
use crate::interrupt::run_interruptibly;
use crate::model::TrainedModel;
use dunlin::comm::Cluster;
use dunlin::model::SavedModel;
use dunlin::run::Run;
use dunlin::run::event::Event;
use dunlin_runtime::tune::{Search, SearchData};
use pyo3::prelude::*;
use serde_json::json;
use std::path::PathBuf;

/// The options of a search, which correspond to the flags of `dunlin tune`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct SearchOptions {
    search: Vec<String>,
    trials: usize,
    metric: Option<String>,
    validation: Option<f64>,
    folds: Option<usize>,
    workers: Option<usize>,
    out: Option<PathBuf>,
    resume: bool,
    verbose: bool,
}

impl SearchOptions {
    fn to_search(&self, fixed: &[(String, String)]) -> dunlin::Result<Search> {
        let mut search = Search::default();
        search.fixed = fixed.to_vec();
        search.dimensions = self.search.iter().map(|text| text.parse()).collect::<dunlin::Result<_>>()?;
        search.trials = self.trials;
        search.metric = self.metric.clone();
        (search.validation, search.folds) = (self.validation, self.folds);
        search.workers = self.workers.unwrap_or(search.workers);
        search.quiet = !self.verbose;
        Ok(search)
    }
}

/// Searches the settings and trains the best. The model's record has the trials under `search`.
#[pyfunction]
pub(crate) fn tune(
    py: Python,
    options: Options,
    train: LabeledInput,
    test: Option<Bound<PyAny>>,
    search_options: SearchOptions,
) -> PyResult<TrainedModel> {
    let model = dunlin_models::find(&options.model).map_err(to_py_err)?;
    let search = search_options.to_search(&options.settings).map_err(to_py_err)?;
    let (run, data) = prepare(py, (model, &options, false), &train, test, Rules::Current)?;
    let run = Run { out: search_options.out, resume: search_options.resume, ..run };
    let training_data = model.details.measures_beside.then(|| data.seen_pairs());
    let work = || -> dunlin::Result<_> {
        search.check(&run)?;
        let tuned = search.run(&run, SearchData::new(data.train, data.schema, data.test))?;
        let (results, mut warnings) = (tuned.results.clone(), Vec::new());
        let (outcome, saved) = match &run.out {
            Some(out) => (tuned.train()?, SavedModel::load(out, dunlin_models::MODELS)?),
            None => model.fit(&Cluster::Threads(1), &tuned.run, &tuned.source, &mut |event| {
                if let Event::Warning { text } = event {
                    warnings.push(text.clone());
                }
            })?,
        };
        let table = results.table().to_string();
        Ok((saved, json!({"outcome": outcome, "warnings": warnings, "search": results, "table": table})))
    };
    let (saved, record) = run_interruptibly(py, &search.stop, work)?.map_err(to_py_err)?;
    Ok(TrainedModel::new(saved, record.to_string()).with_training_data(training_data))
}
