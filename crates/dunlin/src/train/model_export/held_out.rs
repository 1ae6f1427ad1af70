//! The evaluation report of the model that a run saves. Each worker predicts its own held-out blocks, and rank 0
//! merges the results.

use super::restore_best_tables;
use crate::algorithm::metadata::validation_name;
use crate::evaluation::{Evaluation, Evaluator, RunEvaluation, SORT_BYTES, Task};
use crate::loading::with_workers;
use crate::run::best_model::MetricValues;
use crate::table::{Params, Replica, io};
use crate::train::block_pool::is_validation;
use crate::train::early_stopping::BestModel;
use crate::train::evaluation::{assemble_for_held_out, measure_held_out};
use crate::train::observer::Observer;
use crate::train::state::TrainingState;
use crate::train::tables::has_replicas;
use crate::train::warnings::baseline_warning;
use crate::{Result, Sums};
use dunlin_comm::{Buffer, Message};

/// The part of a worker's memory budget that rank 0 may use for sorting scores.
const SORT_BUDGET_DIVISOR: u64 = 16;

/// The size of the messages with the best model.
const CHUNK_BYTES: usize = 1 << 22;

/// Passes the evaluation to the observer if it wants one: that of the best model if one was `retained`, and otherwise
/// that of the current one. Partitioned models are skipped, because no worker can predict with them. Returns whether
/// the retained model has replaced the tables of `state`.
///
/// # Blocking
/// Waits for all workers.
pub(super) fn evaluate(
    state: &mut TrainingState,
    retained: Option<&BestModel>,
    metrics: &MetricValues,
) -> Result<bool> {
    let source = state.source;
    if !source.pool.has_held_out() || state.is_partitioned() {
        return Ok(false);
    }
    if !state.ask_observer(Observer::wants_evaluation)? {
        return Ok(false);
    }
    assemble_for_held_out(state)?;
    let details = state.algorithm.model().details;
    let task = Task::of(details, &state.run.read, &source.shape);
    // The baseline of a ranking depends on the training data alone, so its large tables need not be shared.
    let shared = retained.filter(|_| task.is_some() || !details.measures_beside);
    let copy = shared.map_or(Ok(None), |retained| share_tables(state, retained))?;
    match task {
        Some(task) => evaluate_predictions(state, copy.as_ref(), task)?,
        None => compare_with_baseline(state, copy.as_ref(), metrics)?,
    }
    Ok(shared.is_some() && copy.is_none())
}

/// Evaluates the predictions of `best_params`, or else of the current tables.
fn evaluate_predictions(state: &mut TrainingState, best_params: Option<&Params>, task: Task) -> Result<()> {
    let (source, params) = (state.source, best_params.unwrap_or(&state.params));
    let budget = state.run.memory.map(|memory| (memory / SORT_BUDGET_DIVISOR) as usize);
    let mut evaluators = [(); 2].map(|()| Evaluator::new(task, budget.unwrap_or(SORT_BYTES).min(SORT_BYTES)));
    let mut blocks =
        state.lanes.iter().flat_map(|lane| (0..lane.held_out.len()).map(|index| lane.held_out.get(index)));
    // In each round, every worker sends at most one block, so predictions do not pile up on rank 0.
    loop {
        let (mut is_validation_block, mut encoded) = (None, Vec::new());
        if let Some(block) = blocks.next().transpose()? {
            let mut encode = |row: usize, values: &[f32]| task.encode(&block, row, values, &mut encoded);
            state.algorithm.predict(&block, params, &mut encode)?;
            is_validation_block = Some(is_validation(&block));
        }
        let mut has_more = false;
        for message in state.comm.gather(0, Message::new(&is_validation_block, Buffer::from(&encoded[..])))? {
            if let Some(is_validation) = message.head::<Option<bool>>()? {
                let words = message.body.len() / size_of::<u32>();
                evaluators[usize::from(is_validation)].add(message.numbers(0, words)?)?;
                has_more = true;
            }
        }
        if !state.comm.broadcast(0, Message::new(&has_more, Buffer::new()))?.head::<bool>()? {
            break;
        }
    }
    if state.comm.rank() == 0 {
        let [test, validation] = evaluators.map(|evaluator| evaluator.finish(&source.shape, &source.names));
        state.observer.evaluated(RunEvaluation { test: test?, validation: validation? });
    }
    Ok(())
}

/// Evaluates the model's own baseline, if it has one, and passes it to the observer beside the model's `metrics`.
fn compare_with_baseline(
    state: &mut TrainingState,
    best_params: Option<&Params>,
    metrics: &MetricValues,
) -> Result<()> {
    let ranks_items = state.algorithm.model().details.measures_beside;
    let fit = |state: &mut TrainingState, with_validation: bool| -> Result<_> {
        let counts = if ranks_items { count_users_per_item(state, with_validation)? } else { Vec::new() };
        Ok(state.algorithm.baseline(best_params.unwrap_or(&state.params), &counts))
    };
    let Some(baseline) = fit(state, false)? else { return Ok(()) };
    // On test data, `dunlin eval` counts all pairs of the training files.
    let has_both = state.source.pool.has_test() && state.source.pool.has_validation();
    let test_baseline = if ranks_items && has_both { fit(state, true)? } else { None };
    let [test, validation] = measure_held_out(state, &|block, beside, sums| {
        test_baseline
            .as_ref()
            .filter(|_| !is_validation(block))
            .unwrap_or(&baseline)
            .measure(block, beside, sums)
    })?;
    if state.comm.rank() == 0 {
        let compare = |sums: Option<Sums>, reported_name: fn(&str) -> String| {
            let value = |name: &str| metrics.get(&reported_name(name)).copied();
            let sums = sums?;
            let measured = state.algorithm.metrics(&Sums::default(), Some(&sums), &state.params);
            Evaluation::beside(&baseline, (&sums, measured), &value)
        };
        let evaluation = RunEvaluation {
            test: compare(test, str::to_string),
            validation: compare(validation, validation_name),
        };
        let preferred = evaluation.validation.as_ref().or(evaluation.test.as_ref());
        let (model, epochs) = (state.algorithm.model(), state.position.epochs);
        if let Some(event) = preferred.and_then(|preferred| baseline_warning(&model, epochs, preferred)) {
            state.observer.event(&event);
        }
        state.observer.evaluated(evaluation);
    }
    Ok(())
}

/// Returns the number of users of each item in the training data of all workers, and optionally in the validation data.
fn count_users_per_item(state: &mut TrainingState, with_validation: bool) -> Result<Vec<u32>> {
    let mut counts = vec![0u32; state.source.shape.columns];
    for lane in &state.lanes {
        for index in 0..lane.blocks.len() {
            match with_validation {
                true => lane.with_validation_pairs(index)?.count_users_per_item(&mut counts),
                false => lane.blocks.get(index)?.count_users_per_item(&mut counts),
            }
        }
    }
    let add = |total: &mut Vec<u32>, other: Vec<u32>| {
        total.iter_mut().zip(other).for_each(|(total, count)| *total = total.saturating_add(count));
    };
    with_workers(state.comm, state.run, "evaluating", |group| group.all_reduce(counts, add))
}

/// Loads a `retained` model into the tables of all workers. Lanes with replicas need those for recovery, so in that case
/// this returns new tables.
fn share_tables(state: &mut TrainingState, retained: &BestModel) -> Result<Option<Params>> {
    let saved = state.params.replicas.iter().map(|replica| &replica.spec).filter(|spec| spec.saved);
    let size = io::serialized_size(&Vec::from_iter(saved))?;
    let (own, is_leader) =
        (retained.tables.as_deref().map_or(&[][..], Vec::as_slice), state.comm.rank() == 0);
    let (mut chunks, mut received) =
        (own.chunks(CHUNK_BYTES), Vec::with_capacity(if is_leader { 0 } else { size }));
    loop {
        let message =
            state.comm.broadcast(0, Message::new(&(), Buffer::from(chunks.next().unwrap_or_default())))?;
        if !is_leader {
            if received.len() + message.body.len() > size {
                return Err(message.bad(format!("more than the {size} bytes of the best model")).into());
            }
            received.extend_from_slice(message.body.bytes());
        }
        if message.body.len() < CHUNK_BYTES {
            break;
        }
    }
    let replicas = state.algorithm.plan().tables.iter().map(|spec| Replica::new(spec.clone(), false));
    let mut copy =
        has_replicas(state.run, &*state.algorithm).then(|| Params { replicas: replicas.collect(), lanes: 1 });
    restore_best_tables(if is_leader { own } else { &received }, copy.as_mut().unwrap_or(&mut state.params))?;
    Ok(copy)
}
