//! Comparison of a run with its parent (`--from`) on the run's held-out data.

use super::block_pool::is_validation;
use super::state::TrainingState;
use crate::algorithm::metadata::validation_name;
use crate::model::Parent;
use crate::run::best_model::MetricValues;
use crate::run::event::Event;
use crate::strategy::allreduce::reduce_sums;
use crate::{Result, Sums};
use dunlin_comm::collective::Node;

/// Adds the parent's test and validation metrics to the run's final `metrics`, with the prefix `parent_`, and reports
/// both on rank 0. It does nothing if the run has no parent. All workers must call this.
pub(super) fn add_parent_metrics(state: &mut TrainingState, metrics: &mut MetricValues) -> Result<()> {
    let source = state.source;
    let Some(parent) = source.parent_of(state.run)? else { return Ok(()) };
    let (sums, mut comparisons) = (measure_lanes(state, parent)?, Vec::new());
    for (is_validation, exists) in [(false, source.pool.has_test()), (true, source.pool.has_validation())] {
        if !exists {
            continue;
        }
        let lanes = state.lanes.iter().zip(&sums);
        let leaves =
            lanes.map(|(lane, sums)| (Node::leaf(lane.number), sums[usize::from(is_validation)].clone()));
        for (name, before) in parent.metrics(&reduce_sums(state.comm, state.run.lanes, leaves.collect())?) {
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

/// Returns the parent's sums over the test data and the validation data of each hosted lane.
fn measure_lanes(state: &TrainingState, parent: &Parent) -> Result<Vec<[Sums; 2]>> {
    let mut all_sums = Vec::new();
    for lane in &state.lanes {
        let needs_training_block = state.algorithm.model().details.measures_beside && lane.cells == 1;
        let (mut sums, mut counts) = (<[Sums; 2]>::default(), [0; 2]);
        for index in 0..lane.held_out.len() {
            let block = lane.held_out.get(index)?;
            let split = usize::from(is_validation(&block));
            // The n-th held-out block of each kind has the users of the n-th training block.
            let has_training_block = needs_training_block && counts[split] < lane.blocks.len();
            let beside = has_training_block.then(|| lane.blocks.get(counts[split])).transpose()?;
            counts[split] += 1;
            parent.measure(&block, beside.as_deref(), &mut sums[split]);
        }
        all_sums.push(sums);
    }
    Ok(all_sums)
}
