//! Warnings about runs that succeed but whose model is probably not what the user wanted.

use crate::Shape;
use crate::algorithm::StrategyKind;
use crate::algorithm::metadata::validation_name;
use crate::data::{ClassWeights, LabelKind};
use crate::evaluation::{Evaluation, Score};
use crate::model::Model;
use crate::run::Run;
use crate::run::event::{EPOCH_LIMIT_REACHED, Event, Outcome};
use crate::strategy::StrategySpec;

/// The relative duality gap above which a model counts as far from the optimum.
const LARGE_GAP: f64 = 0.01;

/// Mini-batches below this multiple of the requested size count as rounded.
const MIN_REPORTED_BATCH_RATIO: f64 = 2.0;

/// Returns a warning if a classifier has so few rows per class that its label is probably a quantity or an ID.
pub(super) fn label_warning(run: &Run, shape: &Shape) -> Option<String> {
    let (classes, rows) = (shape.classes.len(), shape.rows);
    (!run.read.any_labels && shape.label_kind() == LabelKind::Quantity).then(|| {
        format!("the label has {classes} classes in {rows} rows; to predict a number, train lasso instead")
    })
}

/// Returns the warning that a run needs if it reports validation metrics and has class weights.
pub fn weighted_validation_warning(run: &Run) -> Option<String> {
    let text = "class_weight applies to the validation metrics too, so precision, F1 and accuracy are not those of the \
                real class frequencies; test metrics have no class weights";
    (run.read.class_weight != ClassWeights::None).then(|| text.into())
}

/// Returns the event that reports mini-batches larger than their `setting`, because an epoch has fewer `clocks` than the
/// model has `requested`. It is only a remark if the setting has its default.
pub(super) fn batch_warning(
    model: &Model,
    run: &Run,
    setting: &str,
    clocks: usize,
    requested: usize,
) -> Option<Event> {
    let batch = run.settings[setting].as_u64()?;
    let ratio = requested as f64 / clocks as f64;
    let fix = match batch < run.lanes as u64 {
        true => format!("a batch of at least the {} lanes", run.lanes),
        false => format!("--blocks {}", requested * run.lanes),
    };
    let text = format!(
        "{setting} = {batch}, but the mini-batches are about {ratio:.0} times as large, because each takes whole blocks \
         from every lane; use {fix}"
    );
    let is_default = model.settings([]).is_ok_and(|defaults| defaults[setting] == batch);
    let event = if is_default { Event::Remark { text } } else { Event::Warning { text } };
    (ratio >= MIN_REPORTED_BATCH_RATIO && run.clocks_per_epoch.is_none()).then_some(event)
}

/// Returns a warning that an epoch has fewer `clocks` than the model has `requested` to keep the updates of several lanes
/// stable.
pub(super) fn overshoot_warning(
    model: &Model,
    run: &Run,
    clocks: usize,
    requested: usize,
    lacks_blocks: bool,
) -> Option<Event> {
    let options = if lacks_blocks { "--blocks and --clocks-per-epoch" } else { "--clocks-per-epoch" };
    let rotation = match model.strategies.contains(&StrategyKind::Rotation) {
        true => "use --strategy rotation, which needs no extra clocks, or ",
        false => "",
    };
    let text = format!(
        "{clocks} clocks per epoch, but {} needs {requested} with {} lanes to keep their summed updates from \
         overshooting: {rotation}try fewer --lanes, a lower rate, or more {options}",
        model.name, run.lanes
    );
    (run.lanes > 1).then_some(Event::Warning { text })
}

/// Returns the likely fix for a run that diverges or stalls, if its scheduler does not check for correlations.
pub(super) fn schedule_advice(run: &Run) -> Option<&'static str> {
    let StrategySpec::Scheduled(schedule) = &run.strategy else { return None };
    (run.lanes > 1 && schedule.correlation_bound().is_none()).then_some(
        "this policy updates correlated variables together, so use --strategy scheduled:dependency or a smaller want=",
    )
}

/// Returns the event that reports a run that reached its epoch limit without converging.
///
/// It is a warning, which `--quiet` does not suppress, if the model is far from the optimum although the run
/// had at least the model's default number of epochs. Otherwise it is a remark. The Python package recognizes
/// the message by its prefix "not converged".
pub(super) fn convergence_warning(run: &Run, default_epochs: usize, outcome: &Outcome) -> Option<Event> {
    if outcome.reason != EPOCH_LIMIT_REACHED {
        return None;
    }
    let gap = outcome.metrics.get("relative_gap").copied();
    let mut text =
        format!("not converged after {} epoch{}", outcome.epochs, if outcome.epochs == 1 { "" } else { "s" });
    if let Some(gap) = gap {
        text += &format!(": relative_gap {gap:.2e}");
        if let Some(tolerance) = run.settings.get("tolerance").and_then(|value| value.as_f64()) {
            text += &format!(", tolerance {tolerance:.0e}");
        }
    }
    if outcome.epochs < default_epochs || gap.is_none_or(|gap| gap <= LARGE_GAP) {
        return Some(Event::Remark { text: format!("{text}; increase --epochs") });
    }
    let fix = match run.strategy.is_stale() {
        true => "stale reads need a slow first-order solver, so use --strategy allreduce",
        false if run.rotates() && run.settings["solver"] != "pcg" => {
            "increase --epochs, train softmax, or try --set solver=pcg, or solver=block-pcg for dense features"
        }
        false => "standardize the features, strengthen the penalty or increase --epochs",
    };
    let fix = schedule_advice(run).unwrap_or(fix);
    Some(Event::Warning { text: format!("{text}; the model may be far from the optimum: {fix}") })
}

/// Returns a warning if a model that has had its default number of epochs is worse than its own baseline by every metric.
pub(super) fn baseline_warning(model: &Model, epochs: usize, evaluation: &Evaluation) -> Option<Event> {
    let is_worse = |Score { name, value, baseline }: &Score| {
        let note = model.details.metric(&validation_name(name));
        note.is_some_and(|note| if note.higher_is_better() { value < baseline } else { value > baseline })
    };
    let Score { name, value, baseline } = evaluation.metrics.first()?;
    let text = format!(
        "the held-out {name} is {value:.4}, but {baseline:.4} for a baseline that {}; the model may overfit, so try a stronger \
         penalty or a smaller model",
        evaluation.baseline
    );
    (epochs >= model.epochs && evaluation.metrics.iter().all(is_worse)).then_some(Event::Warning { text })
}
