//! Runs batches of trials in parallel, and keeps the last trial of each candidate.

use super::metric::Metric;
use super::space::Candidate;
use super::trial_log::TrialLog;
use super::{Search, SearchResults, Trial, interrupted};
use crate::console::log_line;
use crate::train::match_parent;
use dunlin::comm::Cluster;
use dunlin::evaluation::RunEvaluation;
use dunlin::model::{Model, ParentCard, SavedModel};
use dunlin::run::Run;
use dunlin::run::event::Event;
use dunlin::train::{Observer, Source};
use dunlin::util::parallel::{Emit, map_in_order};
use dunlin::{Error, Params, Result};
use dunlin_report::format::plural;
use serde_json::Value;

const RELAXED_TOLERANCE: f64 = 0.01;

/// The inputs that all trials of a search share.
pub(super) struct Context<'a> {
    pub(super) search: &'a Search,
    pub(super) model: &'a Model,
    pub(super) run: &'a Run,
    pub(super) metric: &'a Metric,
    pub(super) candidates: &'a [Candidate],
    /// The training and validation data of each fold.
    pub(super) folds: Vec<Source>,
    pub(super) log: &'a TrialLog,
}

/// The progress of a search. Candidates are identified by their index.
pub(super) struct Trials<'a> {
    context: Context<'a>,
    latest: Vec<Option<Trial>>,
    rounds: usize,
    /// The settings of the models that trials start from. Each fold has its own model.
    parent: Option<ParentCard>,
    /// The `tolerance` setting of trials, if it differs from that of the final model.
    tolerance: Option<f64>,
}

impl<'a> Trials<'a> {
    pub(super) fn new(context: Context<'a>) -> Trials<'a> {
        Trials {
            latest: vec![None; context.candidates.len()],
            context,
            rounds: 0,
            parent: None,
            tolerance: None,
        }
    }

    /// Returns the [loss](Metric::loss) of a candidate in its last trial, if it has had one.
    pub(super) fn loss(&self, candidate: usize) -> Option<f64> {
        self.latest[candidate].as_ref().map(|trial| self.context.metric.loss(trial.score))
    }

    /// Returns whether a candidate has converged, so that more epochs would not change it.
    pub(super) fn has_converged(&self, candidate: usize) -> bool {
        self.latest[candidate].as_ref().is_some_and(|trial| trial.converged)
    }

    /// Sorts `candidates` from best to worst. Ties keep the order of the grid.
    pub(super) fn rank(&self, candidates: &mut [usize]) {
        let loss = |candidate: &usize| self.loss(*candidate).unwrap_or(f64::INFINITY);
        candidates.sort_by(|a, b| loss(a).total_cmp(&loss(b)).then(a.cmp(b)));
    }

    /// Trains each of the `candidates` for up to `epochs`, unless it has converged or the log has that trial.
    pub(super) fn run_round(&mut self, candidates: &[usize], epochs: usize) -> Result<()> {
        let mut pending = Vec::new();
        for index in candidates.iter().copied() {
            match self.context.log.find(&self.context.candidates[index].values, epochs) {
                _ if self.has_converged(index) => {}
                Some(trial) => self.latest[index] = Some(trial),
                None => pending.push(index),
            }
        }
        self.train(&pending, epochs, false).map(drop)
    }

    /// Lets the trials of `softmax` end at a looser tolerance, unless that setting is fixed. The gap that `plbfgs` reports
    /// for several classes is pessimistic: the last quarter of the epochs changes the log loss by about 0.1% or less.
    pub(super) fn relax_tolerance(&mut self) {
        let is_fixed = self.context.search.fixed.iter().any(|(name, _)| name == "tolerance");
        self.tolerance = (self.context.model.name == "softmax" && !is_fixed).then_some(RELAXED_TOLERANCE);
    }

    /// Trains a `candidate`, even if the log has its trial. If it converges and the model supports warm starts, all later
    /// trials start from it. That must not change their optimum, so their objective must be convex.
    pub(super) fn train_parent(&mut self, candidate: usize, epochs: usize) -> Result<()> {
        let models = self.train(&[candidate], epochs, true)?;
        let Some(card) = models.first().filter(|_| self.has_converged(candidate)).map(ParentCard::of) else {
            return Ok(());
        };
        // With `auto`, the warm start of `ds-softmax` may select `pcg`, which is slower on one lane.
        let settings = card.settings(self.context.model, []).ok();
        let Some(settings) = settings.filter(|settings| settings["solver"] == "plbfgs") else {
            return Ok(());
        };
        let run = Run { settings, ..self.context.run.clone() };
        let parents =
            self.context.folds.iter().zip(models).map(|(fold, saved)| match_parent(fold, &run, saved));
        let Ok(parents) = parents.collect::<Result<Vec<_>>>() else { return Ok(()) };
        let folds = std::mem::take(&mut self.context.folds).into_iter().zip(parents);
        self.context.folds = folds.map(|(fold, parent)| fold.with_parent(Some(parent))).collect();
        self.parent = Some(card);
        Ok(())
    }

    /// Trains the `candidates` on all folds and logs their trials. With `keeps_models`, it returns their models.
    fn train(&mut self, candidates: &[usize], epochs: usize, keeps_models: bool) -> Result<Vec<SavedModel>> {
        self.rounds += 1;
        let (context, parent, tolerance) = (&self.context, self.parent.as_ref(), self.tolerance);
        if !context.search.quiet && !candidates.is_empty() {
            let (candidates, epochs) = (plural(candidates.len(), "candidate"), plural(epochs, "epoch"));
            log_line(&format!("dunlin: round {}: training {candidates} for up to {epochs}", self.rounds));
        }
        let (folds, mut finished_folds, mut models) = (context.folds.len(), Vec::new(), Vec::new());
        let produce = |task: usize, emit: Emit<(usize, Trial, Option<SavedModel>)>| {
            let index = candidates[task / folds];
            let candidate = &context.candidates[index];
            let mut settings = context.settings(candidate, parent);
            tolerance.into_iter().for_each(|tolerance| settings["tolerance"] = tolerance.into());
            let (trial, model) =
                context.train(settings, &context.folds[task % folds], epochs, keeps_models)?;
            emit((index, Trial { settings: candidate.values.clone(), ..trial }, model))
        };
        let mut consume = |(index, fold, model): (usize, Trial, Option<SavedModel>)| {
            finished_folds.push(fold);
            models.extend(model);
            if finished_folds.len() == folds {
                let trial = merge(std::mem::take(&mut finished_folds), &context.metric.name);
                if context.log.find(&trial.settings, epochs).is_none() {
                    context.log.append(&trial)?;
                }
                self.latest[index] = Some(trial);
            }
            Ok(())
        };
        map_in_order(candidates.len() * folds, (context.search.workers, 64), &produce, &mut consume)?;
        Ok(models)
    }

    /// Returns the results of the candidates that were tried, of which `best` has won.
    pub(super) fn into_results(self, best: usize) -> Result<SearchResults> {
        if let Some(error) = self.latest[best].as_ref().and_then(|trial| trial.error.as_ref()) {
            return Err(Error::Usage(format!("every candidate has failed: {error}")));
        }
        Ok(SearchResults {
            metric: self.context.metric.name.clone(),
            higher_is_better: self.context.metric.higher_is_better,
            folds: self.context.folds.len(),
            best: self.latest[..best].iter().flatten().count(),
            trials: self.latest.into_iter().flatten().collect(),
        })
    }
}

impl Context<'_> {
    /// Returns the settings of a candidate's trial, which starts from the `parent` if the candidate allows that.
    fn settings(&self, candidate: &Candidate, parent: Option<&ParentCard>) -> Value {
        let settings = candidate.settings.as_object().into_iter().flatten();
        let texts: Vec<(&str, String)> = settings.map(|(name, value)| (&**name, value.to_string())).collect();
        let pairs = texts.iter().map(|(name, text)| (*name, text.as_str()));
        parent
            .and_then(|parent| parent.settings(self.model, pairs).ok())
            .unwrap_or_else(|| candidate.settings.clone())
    }

    /// Trains on one fold. If the `settings` diverge or are rejected, the error is part of the trial. The trial has
    /// neither a score nor an error if the metric is undefined for the fold's labels.
    fn train(
        &self,
        settings: Value,
        fold: &Source,
        epochs: usize,
        keeps_model: bool,
    ) -> Result<(Trial, Option<SavedModel>)> {
        if self.search.stop.is_stopped() {
            return Err(interrupted(self.run));
        }
        let mut run = Run { settings, out: None, resume: false, ..self.run.clone() };
        run.stop.epochs = epochs;
        let results = Cluster::Threads(1).run_closure(|comm| {
            let mut observer =
                TrialObserver { context: self, run: &run, keeps_model, evaluation: None, model: None };
            let outcome = self.model.train(&run, fold, comm, &mut observer);
            Ok((outcome, observer.evaluation, observer.model))
        })?;
        let trial = Trial { budget: epochs, ..Trial::default() };
        match results.into_iter().next() {
            Some((Ok(outcome), evaluation, model)) if outcome.reason != "interrupted" => {
                let score = self.metric.value(&outcome, evaluation.and_then(|found| found.validation));
                let error = (score.is_none() && !self.metric.needs_evaluation)
                    .then(|| format!("{} is missing or not finite", self.metric.name));
                let (epochs, seconds) = (outcome.epochs, outcome.seconds + outcome.evaluation_seconds);
                let converged = outcome.reason == "converged";
                Ok((Trial { epochs, seconds, converged, score, error, ..trial }, model))
            }
            Some((Err(error @ (Error::Diverged(_) | Error::Usage(_))), ..)) => {
                Ok((Trial { error: Some(error.to_string()), ..trial }, None))
            }
            Some((Err(error), ..)) => Err(error),
            _ => Err(interrupted(self.run)),
        }
    }
}

/// Combines the results of a candidate on all `folds`. It fails if it has failed on any of them.
fn merge(folds: Vec<Trial>, metric: &str) -> Trial {
    let scores: Vec<f64> = folds.iter().filter_map(|fold| fold.score).collect();
    let error = folds.iter().find_map(|fold| fold.error.clone());
    let error =
        error.or_else(|| scores.is_empty().then(|| format!("{metric} is undefined on the validation data")));
    Trial {
        epochs: folds.iter().map(|fold| fold.epochs).max().unwrap_or(0),
        converged: folds.iter().all(|fold| fold.converged),
        seconds: folds.iter().map(|fold| fold.seconds).sum(),
        score: error.is_none().then(|| scores.iter().sum::<f64>() / scores.len() as f64),
        error,
        ..folds.into_iter().next().unwrap_or_default()
    }
}

/// An observer that keeps the evaluation of a trial if the metric needs it, and its model on request.
struct TrialObserver<'a> {
    context: &'a Context<'a>,
    run: &'a Run,
    keeps_model: bool,
    evaluation: Option<RunEvaluation>,
    model: Option<SavedModel>,
}

impl Observer for TrialObserver<'_> {
    fn event(&mut self, _: &Event) {}

    fn wants_model(&self) -> bool {
        self.keeps_model || self.wants_evaluation()
    }

    fn wants_evaluation(&self) -> bool {
        self.context.metric.needs_evaluation
    }

    fn evaluated(&mut self, evaluation: RunEvaluation) {
        self.evaluation = Some(evaluation);
    }

    fn finished(&mut self, params: Option<&Params>, source: &Source) -> Result<()> {
        let trained = |params| self.context.model.trained(self.run, (source.shape(), source.names()), params);
        self.model = params.filter(|_| self.keeps_model).map(trained).transpose()?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folds_are_averaged_unless_one_has_failed() {
        let scored = |score| Trial { score, ..Trial::default() };
        let failed = Trial { error: Some("diverged".into()), ..Trial::default() };
        assert_eq!(merge(vec![scored(Some(1.0)), scored(None), scored(Some(2.0))], "auc"), scored(Some(1.5)));
        assert_eq!(merge(vec![scored(Some(1.0)), failed.clone()], "auc"), failed);
        assert!(merge(vec![scored(None)], "auc").error.unwrap().contains("auc is undefined"));
    }
}
