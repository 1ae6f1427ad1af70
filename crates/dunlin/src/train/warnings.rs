//! Warnings about runs that succeed but whose model is probably not what the user wanted.

use crate::Shape;
use crate::data::LabelKind;
use crate::run::Run;
use crate::run::event::{EPOCH_LIMIT_REACHED, Event, Outcome};

/// The relative duality gap above which a model counts as far from the optimum.
const LARGE_GAP: f64 = 0.01;

/// Returns a warning if a classifier has so few rows per class that its label is probably a quantity or an ID.
pub(super) fn label_warning(run: &Run, shape: &Shape) -> Option<String> {
    let (classes, rows) = (shape.classes.len(), shape.rows);
    (!run.read.any_labels && shape.label_kind() == LabelKind::Quantity).then(|| {
        format!("the label has {classes} classes in {rows} rows; to predict a number, train lasso instead")
    })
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
            "increase --epochs, train softmax, or use --set solver=pcg if auto has not chosen it"
        }
        false => "standardize the features, strengthen the penalty or increase --epochs",
    };
    Some(Event::Warning { text: format!("{text}; the model may be far from the optimum: {fix}") })
}
