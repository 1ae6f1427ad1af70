//! Metric-based stop criteria, detection of divergence, and retention of the best model.
//!
//! All ranks receive the same metrics and therefore agree on the best evaluation. Rank 0 keeps the tables of
//! that evaluation in serialized form, includes them in its checkpoints and restores them at the end of the
//! run.

use super::evaluation::compute_metrics;
use super::fingerprint::test_checksum;
use super::model_export::snapshot_tables;
use super::state::TrainingState;
use super::tables::has_replicas;
use crate::algorithm::StrategyKind;
use crate::checkpoint::{FIRST_OBJECTIVE, Position, TEST_CHECKSUM, VerifiedCheckpoint};
use crate::run::Run;
use crate::run::best_model::{Best, MetricValues, monitored_metric};
use crate::run::event::Event;
use crate::{Error, Result, Sums};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The factor by which the objective must exceed its first value to count as diverged.
const DIVERGENCE_FACTOR: f64 = 1e3;

/// What later evaluations are compared with: the best one so far with, on rank 0, its serialized tables, and the first one.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct BestModel {
    pub(super) best: Option<Best>,
    /// The checksum of the test data of that evaluation, if the run can be resumed.
    pub(super) test_checksum: Option<u64>,
    #[serde(skip)]
    pub(super) tables: Option<Arc<Vec<u8>>>,
    /// The training objective at the first evaluation, by which divergence is detected.
    pub(super) first_objective: Option<f64>,
}

/// A worker's early-stopping state: the best evaluation so far and its model.
pub(super) struct EarlyStopping<'a> {
    run: &'a Run,
    best_model: BestModel,
    /// The value of `best_model` at the last fully processed synchronization point.
    committed_best_model: BestModel,
    /// The checksum of the test data, once it has been needed.
    test_checksum: Option<u64>,
}

impl<'a> EarlyStopping<'a> {
    pub(super) fn new(run: &'a Run) -> EarlyStopping<'a> {
        EarlyStopping {
            run,
            best_model: BestModel::default(),
            committed_best_model: BestModel::default(),
            test_checksum: None,
        }
    }

    /// Compares an evaluation with the best so far, and retains the current model if it is the new best.
    ///
    /// # Blocking
    /// Waits for all workers if the model is retained.
    pub(super) fn record(&mut self, state: &mut TrainingState, metrics: &MetricValues) -> Result<()> {
        let (info, epochs) = (state.algorithm.model().details, state.position.epochs);
        let monitored = if self.run.tracks_best() { monitored_metric(self.run, info, metrics) } else { None };
        let is_best = monitored
            .is_some_and(|monitored| Best::track(&mut self.best_model.best, monitored, epochs, metrics));
        if is_best && self.run.out.is_some() {
            if self.test_checksum.is_none() {
                self.test_checksum = test_checksum(state)?;
            }
            self.best_model.test_checksum = self.test_checksum;
        }
        if is_best && self.run.keeps_best() {
            // Free the previous model first. Only lanes with replicas recover from memory, and then need it.
            self.best_model.tables = None;
            if !has_replicas(self.run, &*state.algorithm) {
                self.committed_best_model.tables = None;
            }
            self.best_model.tables = snapshot_tables(state)?.map(Arc::new);
        }
        Ok(())
    }

    /// Returns the name and value of a training metric that has diverged: one that is not finite, or an
    /// objective above [`DIVERGENCE_FACTOR`] times its first value.
    pub(super) fn find_divergence<'m>(&mut self, metrics: &'m MetricValues) -> Option<(&'m str, f64)> {
        let objective = metrics.get("train_objective").copied().unwrap_or(0.0);
        let has_exploded = self
            .best_model
            .first_objective
            .is_some_and(|first| objective > DIVERGENCE_FACTOR * first.abs().max(1e-30));
        self.best_model.first_objective.get_or_insert(objective);
        match metrics.iter().find(|(name, value)| name.starts_with("train") && !value.is_finite()) {
            Some((name, value)) => Some((name, *value)),
            None => has_exploded.then_some(("train_objective", objective)),
        }
    }

    /// Returns whether the metric has not improved for `--patience` evaluations.
    pub(super) fn is_out_of_patience(&self) -> bool {
        let evaluations_since_best = self.best_model.best.as_ref().map_or(0, |best| best.since);
        self.run.patience.as_ref().is_some_and(|patience| evaluations_since_best >= patience.evaluations)
    }

    /// Returns whether a run evaluates the model at `position` even if it is not stopped there.
    pub(super) fn is_scheduled(&self, Position { epochs, clock, .. }: Position) -> bool {
        epochs > 0
            && clock == 0
            && (epochs.is_multiple_of(self.run.eval_every) || epochs == self.run.stop.epochs)
    }

    /// Returns whether the checkpoint at `position` was written just before a scheduled evaluation. The
    /// resumed run must then perform that evaluation first, because early stopping has not yet counted it.
    pub(super) fn lacks_evaluation(&self, position: Position) -> bool {
        let is_evaluated = self.best_model.best.as_ref().is_some_and(|best| best.seen >= position.epochs);
        self.run.tracks_best() && self.is_scheduled(position) && !is_evaluated
    }

    /// Restores the best evaluation from a checkpoint.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the run would report or compare the test metrics of other test data.
    pub(super) fn resume(
        &mut self,
        state: &mut TrainingState,
        checkpoint: &VerifiedCheckpoint,
    ) -> Result<()> {
        let info = state.algorithm.model().details;
        let uses_test_metrics =
            |best: &&Best| self.run.keeps_best() || (self.run.tracks_best() && info.needs_test(&best.metric));
        let best = checkpoint.manifest.best.as_ref().filter(uses_test_metrics);
        let stored_checksum = checkpoint.number(TEST_CHECKSUM)?;
        if let Some(earlier) = best.and(stored_checksum) {
            self.test_checksum = test_checksum(state)?;
            if self.test_checksum.is_some_and(|current| current != earlier) {
                return Err(Error::Usage(format!(
                    "cannot resume: the test data differs from that on which the best epoch of {} was evaluated; resume \
                     with the same --test, and use dunlin eval for other data",
                    checkpoint.location().display()
                )));
            }
        }
        // Load the retained tables only if this run maintains them; otherwise they would become stale.
        let needs_tables = state.comm.rank() == 0 && self.run.keeps_best() && checkpoint.has_best();
        let tables = if needs_tables { Some(checkpoint.best_tables()?) } else { None };
        let best_model = BestModel {
            best: checkpoint.manifest.best.clone(),
            test_checksum: stored_checksum,
            tables: tables.map(Arc::new),
            first_objective: checkpoint.number(FIRST_OBJECTIVE)?.map(f64::from_bits),
        };
        self.restore(best_model, checkpoint.has_best());
        let has_kept_last = !checkpoint.manifest.run.keeps_best() && state.position.epochs > 0;
        if self.run.keeps_best() && has_kept_last && state.comm.rank() == 0 {
            let text =
                "the run has not kept its best model so far, so only the following epochs are candidates";
            state.observer.event(&Event::Warning { text: text.into() });
        }
        Ok(())
    }

    /// Adopts the best model of a run that is resumed or recovered. `has_tables` is whether its tables were
    /// retained. If the run must save the best model but those tables are missing, the best evaluation is
    /// discarded and tracking restarts.
    pub(super) fn restore(&mut self, model: BestModel, has_tables: bool) {
        let is_missing = self.run.keeps_best() && self.run.out.is_some() && !has_tables;
        self.best_model = BestModel { best: model.best.filter(|_| !is_missing), ..model };
    }

    pub(super) fn best_model(&self) -> &BestModel {
        &self.best_model
    }

    /// Takes the best model, if the run saves it instead of the last one.
    pub(super) fn take_best_model(&mut self) -> Option<BestModel> {
        Some(std::mem::take(&mut self.best_model))
            .filter(|model| self.run.keeps_best() && model.best.is_some())
    }

    /// Records that a synchronization point has been fully processed. Recovery continues from the state as of
    /// this call.
    pub(super) fn commit(&mut self) {
        self.committed_best_model = self.best_model.clone();
    }

    /// Returns the best model as of the last [`EarlyStopping::commit`].
    pub(super) fn committed_best_model(&self) -> &BestModel {
        &self.committed_best_model
    }
}

/// Checks that `--epochs` gives the solver time to update the model, that there is a metric
/// by which to compare evaluations, and that the best model can be retained.
///
/// # Errors
/// Returns [`Error::Usage`] with the option to change if any of these checks fails.
pub(super) fn check_supported(state: &TrainingState) -> Result<()> {
    let run = state.run;
    let option = match &run.patience {
        Some(patience) => format!("--patience {patience}"),
        None => "--keep best".into(),
    };
    let (epochs, changes_model) = (run.stop.epochs, |epoch| state.algorithm.changes_model(epoch));
    if epochs > 0 && !(0..epochs).any(changes_model) {
        return Err(Error::Usage(format!(
            "--epochs {epochs}: this solver has not changed the model by then; use --epochs {} or more",
            epochs + 1
        )));
    }
    let has_named_metric = run.patience.as_ref().is_some_and(|patience| patience.metric.is_some());
    let has_held_out = state.source.pool.has_held_out();
    if run.tracks_best() && !has_named_metric && !has_held_out {
        return Err(Error::Usage(format!(
            "{option}: there is no held-out data to measure improvement on; add --validation 0.1 or \
             --test, or name a metric, such as --patience 3,train_objective"
        )));
    }
    if run.keeps_best() && run.has_memory_limit() && state.is_partitioned() {
        let supports_bsp = state.algorithm.model().check_strategy(StrategyKind::Bsp).is_ok();
        let alternative = if supports_bsp { ", or use another strategy, such as bsp" } else { "" };
        return Err(Error::Usage(format!(
            "{option} with --memory and --strategy {}: the model is partitioned across workers and \
             written only once, at the end; add --keep last{alternative}",
            run.strategy
        )));
    }
    Ok(())
}

/// Returns the metrics that the run refers to by name, each with the option that names it.
fn requested_metrics(run: &Run) -> impl Iterator<Item = (String, &String)> {
    let until = run.stop.until.iter().map(|until| (format!("--until {until}"), &until.metric));
    let patience = run.patience.iter();
    let patience =
        patience.filter_map(|patience| Some((format!("--patience {patience}"), patience.metric.as_ref()?)));
    until.chain(patience)
}

/// Returns whether the model reports all requested metrics regardless of the data. If not, an evaluation
/// before the first epoch must check the names.
pub(super) fn are_metrics_known(state: &TrainingState) -> bool {
    if requested_metrics(state.run).next().is_none() {
        return true;
    }
    let empty = Sums::default();
    let pool = &state.source.pool;
    let held_out = [pool.has_test().then_some(&empty), pool.has_validation().then_some(&empty)];
    let names = compute_metrics(state, &empty, held_out).metrics;
    requested_metrics(state.run).all(|(_, metric)| names.contains_key(metric))
}

/// Checks that all requested metrics exist.
///
/// # Errors
/// Returns [`Error::Usage`] if one is missing from `metrics`.
pub(super) fn check_metric_names(state: &TrainingState, metrics: &MetricValues) -> Result<()> {
    let missing = requested_metrics(state.run).find(|(_, metric)| !metrics.contains_key(*metric));
    let Some((option, metric)) = missing else { return Ok(()) };
    let names: Vec<String> = metrics.keys().cloned().collect();
    let suggestion = crate::util::humanize::did_you_mean(metric, &names);
    let hint = match (state.source.pool.has_test(), state.source.pool.has_validation()) {
        (false, false) => "; test metrics need --test, validation metrics need --validation",
        (false, true) => "; test metrics need --test",
        (true, false) => "; validation metrics need --validation",
        (true, true) => "",
    };
    let names = names.join(", ");
    Err(Error::Usage(format!("{option}: no such metric{suggestion} (available: {names}{hint})")))
}
