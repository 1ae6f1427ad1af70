//! Comparison of a run with its parent (`--from`) on the run's held-out data.

use super::evaluation::measure_held_out;
use super::state::TrainingState;
use crate::Result;
use crate::algorithm::metadata::validation_name;
use crate::run::best_model::MetricValues;
use crate::run::event::Event;

/// Adds the parent's test and validation metrics to the run's final `metrics`, with the prefix `parent_`, and reports
/// both on rank 0. It does nothing if the run has no parent. All workers must call this.
pub(super) fn add_parent_metrics(state: &mut TrainingState, metrics: &mut MetricValues) -> Result<()> {
    let source = state.source;
    let Some(parent) = source.parent_of(state.run)? else { return Ok(()) };
    let sums = measure_held_out(state, &|block, beside, sums| parent.measure(block, beside, sums))?;
    let mut comparisons = Vec::new();
    for (is_validation, sums) in [false, true].into_iter().zip(sums) {
        for (name, before) in sums.iter().flat_map(|sums| parent.metrics(sums)) {
            let name = if is_validation { validation_name(name) } else { name.into() };
            comparisons
                .extend(metrics.get(&name).map(|after| format!("{name} {after:.5} (parent {before:.5})")));
            metrics.insert(format!("parent_{name}"), before);
        }
    }
    if state.comm.rank() == 0 {
        let text = match comparisons.is_empty() {
            true => "add --test or --validation to compare the model with its parent".into(),
            false => comparisons.join(", "),
        };
        state.observer.event(&Event::Remark { text });
    }
    Ok(())
}
