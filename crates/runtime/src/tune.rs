//! Hyperparameter search.
//!
//! A *candidate* is a combination of settings, and a *trial* trains one candidate for some epochs and scores it on the
//! validation data of each fold. A *round* is a batch of trials, chosen by successive halving or by a line search. A
//! trial runs on one thread. It does not continue an earlier one, because learning-rate schedules depend on the number
//! of epochs: it starts from scratch, or in a line search from the model of the first trial. The search is therefore
//! independent of the number of threads and of interruptions.

mod folds;
mod halving;
mod line_search;
mod metric;
mod results;
mod space;
mod trial_log;
mod trials;

pub use results::{SearchResults, Trial};
pub use space::Dimension;

use crate::cluster::{ClusterOptions, ClusterSpec};
use crate::console::log_line;
use crate::control::RunControl;
use crate::output_paths::check_directory;
use crate::run_dir::TRIALS;
use crate::train::{self, Completion, InMemory, Output};
use crate::{run_dir, signals};
use dunlin::checkpoint::run_metadata::previous_run;
use dunlin::data::{Data, DetectedFormat, Schema};
use dunlin::run::event::Outcome;
use dunlin::run::{CHECKPOINT_SECONDS, Run};
use dunlin::train::{Source, StopToken, weighted_validation_warning};
use dunlin::util::parallel::available_threads;
use dunlin::{Error, Result};
use folds::Validation;
use metric::Metric;
use trial_log::TrialLog;
use trials::{Context, Trials};

const MAX_FOLDS: usize = 20;
const MAX_TRIALS: usize = 10_000;
const MAX_WORKERS: usize = 1024;

/// The options of a search.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Search {
    /// The settings that all candidates share, as in `--set`. They are removed from the default ranges.
    pub fixed: Vec<(String, String)>,
    /// The settings to search. If empty, the model's default ranges are searched.
    pub dimensions: Vec<Dimension>,
    /// The maximum number of candidates. A larger grid is sampled at random.
    pub trials: usize,
    /// The metric to optimize, or `None` for the model's preferred one.
    pub metric: Option<String>,
    /// The fraction of the training data on which trials are scored. Without it and `folds`, small tables are
    /// cross-validated, and other data is split once.
    pub validation: Option<f64>,
    /// The number of folds with which trials are cross-validated. It excludes `validation`.
    pub folds: Option<usize>,
    /// The number of trials that run at once.
    pub workers: usize,
    /// Whether to log nothing.
    pub quiet: bool,
    /// A token that interrupts the search.
    pub stop: StopToken,
}

impl Default for Search {
    fn default() -> Search {
        Search {
            fixed: Vec::new(),
            dimensions: Vec::new(),
            trials: 30,
            metric: None,
            validation: None,
            folds: None,
            workers: available_threads().min(MAX_WORKERS),
            quiet: false,
            stop: StopToken::default(),
        }
    }
}

/// The data of a search, in memory.
#[derive(Debug)]
pub struct SearchData(InMemory);

impl SearchData {
    /// Combines training data, their schema and test data, which only the final model is evaluated on.
    pub fn new(train: Data, schema: Schema, test: Option<Data>) -> SearchData {
        SearchData(InMemory {
            test_files: 0,
            train,
            test,
            validation: None,
            schema,
            format: DetectedFormat::default(),
            parent: None,
        })
    }

    /// Installs the signal handlers and reads the files of `run`.
    ///
    /// # Errors
    /// Returns an error if the data cannot be read.
    pub fn load(run: &Run, quiet: bool) -> Result<SearchData> {
        RunControl::start()?;
        signals::install(0);
        InMemory::load(run, !quiet).map(SearchData)
    }
}

/// A finished search, and everything that is needed to train its best candidate on all training data.
#[derive(Debug)]
#[non_exhaustive]
pub struct Tuned {
    /// The trials.
    pub results: SearchResults,
    /// The run with the best settings.
    pub run: Run,
    /// Its data, which includes the rows that the trials were scored on.
    pub source: Source,
    /// The log, which stays locked until the model is saved.
    _log: TrialLog,
}

impl Tuned {
    /// Trains the best candidate as an ordinary run, which saves its model if it has a run directory.
    ///
    /// # Errors
    /// Returns the errors of training, or [`Error::Interrupted`].
    pub fn train(self) -> Result<Outcome> {
        let (options, output) = (ClusterOptions::default(), Output::new(true, false));
        let control = RunControl::start()?;
        self.run.out.iter().for_each(|out| control.claim_directory(out));
        match train::run(&self.run, &ClusterSpec::Threads, &options, Some(self.source), output, &control)? {
            Completion::Leader(outcome) if outcome.reason != "interrupted" => Ok(*outcome),
            _ => Err(interrupted(&self.run)),
        }
    }
}

impl Search {
    /// Checks the options against `run` without reading data or changing anything.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if an option is invalid or the run directory cannot be used.
    pub fn check(&self, run: &Run) -> Result<()> {
        let model = dunlin_models::find(&run.model)?;
        for (flag, value, min, max) in [
            ("--trials", self.trials, 1, MAX_TRIALS),
            ("--workers", self.workers, 1, MAX_WORKERS),
            ("--epochs", run.stop.epochs, 1, u32::MAX as usize),
            ("--folds", self.folds.unwrap_or(MAX_FOLDS), 2, MAX_FOLDS),
        ] {
            if !(min..=max).contains(&value) {
                return Err(Error::Usage(format!(
                    "invalid value '{value}' for {flag}: expected {min} to {max}"
                )));
            }
        }
        if self.validation.is_some() && self.folds.is_some() {
            return Err(Error::Usage(
                "--validation and --folds exclude each other; remove one of them".into(),
            ));
        }
        Run { validation: self.validation, ..Run::default() }.check_validation()?;
        space::check(model, run, self)?;
        Metric::select(model, run, self.metric.as_deref())?;
        let Some(out) = &run.out else {
            let text = "--resume: set --out to the directory of the search";
            return if run.resume { Err(Error::Usage(text.into())) } else { Ok(()) };
        };
        dunlin::util::location::reject_unsupported_url(out)?;
        check_directory("--out", out)?;
        TrialLog::check(out, run)
    }

    /// Searches the settings of `run`, which must have passed [`Search::check`]. Its epochs are those of the longest
    /// trials. If it has a run directory, the trials are logged there.
    ///
    /// # Errors
    /// Returns [`Error::Interrupted`], an error of the run directory, or [`Error::Usage`] if every candidate has failed or
    /// the resumed search differs from this one.
    pub fn run(&self, run: &Run, data: SearchData) -> Result<Tuned> {
        let model = dunlin_models::find(&run.model)?;
        let metric = Metric::select(model, run, self.metric.as_deref())?;
        let SearchData(data) = data;
        let grid = space::grid(model, run, self, &data.train)?;
        let validation = Validation::choose(self, model, &data.train);
        let folds = validation.sources(&data.train, run, self)?;
        let source = data.into_source()?.stopped_by(&self.stop);
        let description = serde_json::json!({
            "the model": run.model,
            "the training data": source.fingerprint(),
            "--set": run.settings,
            "--seed": run.seed,
            "the validation": validation.describe(),
            "--metric": metric.name,
            "--epochs": run.stop.epochs,
        });
        let log = TrialLog::open(run, description)?;
        if !self.quiet {
            log_line(&format!("dunlin: optimizing {} with {}", metric.name, validation.describe()));
        }
        weighted_validation_warning(run)
            .iter()
            .for_each(|text| log_line(&format!("dunlin: warning: {text}")));
        let (candidates, epochs) = (&grid.candidates[..], run.stop.epochs);
        let mut trials =
            Trials::new(Context { search: self, model, run, metric: &metric, candidates, folds, log: &log });
        let best = match line_search::lines(&grid, &metric, source.shape()) {
            Some(lines) => line_search::search(&mut trials, &lines, epochs)?,
            None => halving::search(&mut trials, candidates, &halving::rounds(model, epochs))?,
        };
        let results = trials.into_results(best)?;
        let mut run = Run { settings: candidates[best].settings.clone(), ..run.clone() };
        run.read = model.reading(&run.settings, run.read)?;
        run.resume = run.out.as_deref().is_some_and(run_dir::contains_run);
        check_same_winner(&run)?;
        run.checkpoint.seconds = run.out.as_ref().map(|_| CHECKPOINT_SECONDS);
        Ok(Tuned { results, run, source, _log: log })
    }
}

/// Fails if the directory of `run` holds the training of another winner, as it may if a resumed search is wider.
fn check_same_winner(run: &Run) -> Result<()> {
    let Some(out) = run.out.as_deref().filter(|_| run.resume) else { return Ok(()) };
    match previous_run(out, dunlin_models::MODELS)?.and_then(|previous| run.first_difference(&previous)) {
        Some((option, current, earlier)) => Err(Error::Usage(format!(
            "{}: the search now selects {current} for {option}, but this directory holds a run with {earlier}; copy \
             {TRIALS} to a new directory, and resume the search there",
            out.display()
        ))),
        None => Ok(()),
    }
}

fn interrupted(run: &Run) -> Error {
    Error::Interrupted(match run.out {
        Some(_) => "interrupted; repeat the command with --resume to continue the search".into(),
        None => "interrupted; nothing was saved because --out is not set".into(),
    })
}
