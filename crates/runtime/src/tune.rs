//! Hyperparameter search by successive halving.
//!
//! A *candidate* is a combination of settings, and a *trial* trains one candidate for some epochs and scores it on the
//! validation data. The best third of the candidates advances to the next *round*, which has more epochs. Each trial
//! starts from scratch on one thread, because learning-rate schedules depend on the number of epochs. Its result is
//! therefore independent of all other trials, and so is the search of the number of threads and of interruptions.

mod metric;
mod results;
mod space;
mod trial_log;

pub use results::{SearchResults, Trial};
pub use space::Dimension;

use crate::cluster::{ClusterOptions, ClusterSpec};
use crate::console::log_line;
use crate::control::RunControl;
use crate::output_paths::check_directory;
use crate::train::{Output, log_data_warnings};
use crate::{run_dir, signals};
use dunlin::comm::Cluster;
use dunlin::data::{Data, DetectedFormat, HoldOut, LoadedData, Reader, Schema, describe_data, hold_out};
use dunlin::evaluation::RunEvaluation;
use dunlin::model::Model;
use dunlin::run::event::{Event, Outcome};
use dunlin::run::{CHECKPOINT_SECONDS, Run};
use dunlin::train::{Observer, Source, StopToken};
use dunlin::util::parallel::{Emit, available_threads, map_in_order};
use dunlin::{Error, Result};
use dunlin_report::format::{file_list, plural};
use metric::Metric;
use space::Candidate;
use trial_log::TrialLog;

/// The factor by which each round reduces the number of candidates.
const REDUCTION: usize = 3;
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
    /// The fraction of the training data on which trials are scored.
    pub validation: f64,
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
            validation: 0.2,
            workers: available_threads().min(MAX_WORKERS),
            quiet: false,
            stop: StopToken::default(),
        }
    }
}

/// The data of a search, in memory.
#[derive(Debug)]
pub struct SearchData {
    train: Data,
    schema: Schema,
    test: Option<Data>,
    format: DetectedFormat,
}

impl SearchData {
    /// Combines training data, their schema and test data, which only the final model is evaluated on.
    pub fn new(train: Data, schema: Schema, test: Option<Data>) -> SearchData {
        SearchData { train, schema, test, format: DetectedFormat::default() }
    }

    /// Installs the signal handlers and reads the files of `run`.
    ///
    /// # Errors
    /// Returns an error if the data cannot be read.
    pub fn load(run: &Run, quiet: bool) -> Result<SearchData> {
        RunControl::start()?;
        signals::install(0);
        let LoadedData { data, notes, schema, .. } = Reader::new(&run.read).read(&run.train)?;
        if !quiet {
            log_line(&format!("dunlin: {}: {}", file_list(&run.train), describe_data(&data, &notes)));
        }
        let read_test = |source: &str| {
            let test = Reader::new(&run.read).for_evaluation(&data, &schema).read(source)?;
            log_data_warnings(source, &test.notes);
            Result::Ok(test.data)
        };
        let test = run.test.as_deref().map(read_test).transpose()?;
        Ok(SearchData { train: data, schema, test, format: notes.understood })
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
        crate::train::run(&self.run, &ClusterSpec::Threads, &options, Some(self.source), output, &control)?
            .filter(|outcome| outcome.reason != "interrupted")
            .ok_or_else(|| interrupted(&self.run))
    }
}

impl Search {
    /// Checks the options against `run` without reading data or changing anything.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if an option is invalid or the run directory cannot be used.
    pub fn check(&self, run: &Run) -> Result<()> {
        let model = dunlin_models::find(&run.model)?;
        for (flag, value, limit) in [
            ("--trials", self.trials, MAX_TRIALS),
            ("--workers", self.workers, MAX_WORKERS),
            ("--epochs", run.stop.epochs, u32::MAX as usize),
        ] {
            if !(1..=limit).contains(&value) {
                return Err(Error::Usage(format!(
                    "invalid value '{value}' for {flag}: expected 1 to {limit}"
                )));
            }
        }
        Run { validation: Some(self.validation), ..Run::default() }.check_validation()?;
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

    /// Searches the settings of `run`, which must have passed [`Search::check`]. Its epochs are those of the last
    /// round. If it has a run directory, the trials are logged there.
    ///
    /// # Errors
    /// Returns [`Error::Interrupted`], an error of the run directory, or [`Error::Usage`] if every trial has failed or
    /// the resumed search differs from this one.
    pub fn run(&self, run: &Run, data: SearchData) -> Result<Tuned> {
        let model = dunlin_models::find(&run.model)?;
        let metric = Metric::select(model, run, self.metric.as_deref())?;
        let SearchData { train, schema, test, format } = data;
        let candidates = space::candidates(model, run, self, &train)?;
        let (fitted, held_out) =
            hold_out(train.clone(), HoldOut { share: self.validation, seed: run.seed }, &run.read)?;
        let split = Source::without_fingerprint(fitted, None).validated_on(held_out)?;
        let split = split.reusable().stopped_by(&self.stop);
        let source =
            Source::new(train, test).with_schema(schema).with_detected_format(format).stopped_by(&self.stop);
        let description = serde_json::json!({
            "the model": run.model,
            "the training data": source.fingerprint(),
            "--set": run.settings,
            "--seed": run.seed,
            "--validation": self.validation,
            "--metric": metric.name,
            "--epochs": run.stop.epochs,
        });
        let log = TrialLog::open(run, description)?;
        let trials = Trials { search: self, model, run, metric: &metric, source: &split };
        let (latest, best) = trials.halve(&candidates, &log)?;
        let mut run = Run { settings: candidates[best].settings.clone(), ..run.clone() };
        run.read = model.reading(&run.settings, run.read)?;
        run.resume = run.out.as_deref().is_some_and(run_dir::contains_run);
        run.checkpoint.seconds = run.out.as_ref().map(|_| CHECKPOINT_SECONDS);
        let results = SearchResults {
            metric: metric.name,
            higher_is_better: metric.higher_is_better,
            best,
            trials: latest,
        };
        Ok(Tuned { results, run, source, _log: log })
    }
}

/// What the trials of a search share.
struct Trials<'a> {
    search: &'a Search,
    model: &'a Model,
    run: &'a Run,
    metric: &'a Metric,
    source: &'a Source,
}

impl Trials<'_> {
    /// Runs all rounds. Returns the last trial of each candidate and the index of the best.
    fn halve(&self, candidates: &[Candidate], log: &TrialLog) -> Result<(Vec<Trial>, usize)> {
        let mut latest: Vec<Trial> =
            candidates.iter().map(|candidate| Trial::new(&candidate.values)).collect();
        let mut ranking: Vec<usize> = (0..candidates.len()).collect();
        for (round, epochs) in space::rounds(self.model, self.run.stop.epochs).into_iter().enumerate() {
            if round > 0 {
                // The default settings always advance, so that the winner has beaten them.
                let kept = ranking.len().div_ceil(REDUCTION).max(2);
                let advances =
                    |(rank, index): &(usize, usize)| *rank < kept || candidates[*index].values.is_empty();
                ranking = ranking.into_iter().enumerate().filter(advances).map(|(_, index)| index).collect();
            }
            let mut pending = Vec::new();
            for index in ranking.iter().copied() {
                // More epochs do not change a model that has converged.
                match log.find(&latest[index].settings, epochs) {
                    _ if latest[index].converged => {}
                    Some(trial) => latest[index] = trial,
                    None => pending.push(index),
                }
            }
            self.log_round(round, pending.len(), ranking.len(), epochs);
            let produce = |task: usize, emit: Emit<(usize, Trial)>| {
                emit((pending[task], self.train(&candidates[pending[task]], epochs)?))
            };
            map_in_order(pending.len(), (self.search.workers, 64), &produce, &mut |(index, trial)| {
                log.append(&trial)?;
                latest[index] = trial;
                Ok(())
            })?;
            let loss = |index: &usize| self.metric.loss(latest[*index].score);
            ranking.sort_by(|a, b| loss(a).total_cmp(&loss(b)).then(a.cmp(b)));
        }
        match latest[ranking[0]].error.clone() {
            Some(error) => Err(Error::Usage(format!("every trial has failed: {error}"))),
            None => Ok((latest, ranking[0])),
        }
    }

    fn log_round(&self, round: usize, pending: usize, candidates: usize, epochs: usize) {
        if !self.search.quiet {
            let (candidates, epochs) = (plural(candidates, "candidate"), plural(epochs, "epoch"));
            log_line(&format!(
                "dunlin: round {}: training {pending} of {candidates} for up to {epochs}",
                round + 1
            ));
        }
    }

    /// Runs one trial. If the candidate diverges or is rejected, the error is part of the result.
    fn train(&self, candidate: &Candidate, epochs: usize) -> Result<Trial> {
        if self.search.stop.is_stopped() {
            return Err(interrupted(self.run));
        }
        let mut run =
            Run { settings: candidate.settings.clone(), out: None, resume: false, ..self.run.clone() };
        run.stop.epochs = epochs;
        let results = Cluster::Threads(1).run_closure(|comm| {
            let mut observer = TrialObserver { is_wanted: self.metric.needs_evaluation, evaluation: None };
            let outcome = self.model.train(&run, self.source, comm, &mut observer);
            Ok((outcome, observer.evaluation))
        })?;
        let trial = Trial { budget: epochs, ..Trial::new(&candidate.values) };
        match results.into_iter().next() {
            Some((Ok(outcome), evaluation)) if outcome.reason != "interrupted" => {
                let score = self.metric.value(&outcome, evaluation.and_then(|found| found.validation));
                let error = score
                    .is_none()
                    .then(|| format!("{} is undefined on the validation data", self.metric.name));
                let (epochs, seconds) = (outcome.epochs, outcome.seconds + outcome.evaluation_seconds);
                Ok(Trial { epochs, seconds, converged: outcome.reason == "converged", score, error, ..trial })
            }
            Some((Err(error @ (Error::Diverged(_) | Error::Usage(_))), _)) => {
                Ok(Trial { error: Some(error.to_string()), ..trial })
            }
            Some((Err(error), _)) => Err(error),
            _ => Err(interrupted(self.run)),
        }
    }
}

/// An observer that keeps the evaluation of a trial, if the metric needs it.
struct TrialObserver {
    is_wanted: bool,
    evaluation: Option<RunEvaluation>,
}

impl Observer for TrialObserver {
    fn event(&mut self, _: &Event) {}

    fn wants_model(&self) -> bool {
        self.is_wanted
    }

    fn wants_evaluation(&self) -> bool {
        self.is_wanted
    }

    fn evaluated(&mut self, evaluation: RunEvaluation) {
        self.evaluation = Some(evaluation);
    }
}

fn interrupted(run: &Run) -> Error {
    Error::Interrupted(match run.out {
        Some(_) => "interrupted; repeat the command with --resume to continue the search".into(),
        None => "interrupted; nothing was saved because --out is not set".into(),
    })
}
