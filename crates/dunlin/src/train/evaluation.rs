//! Evaluation and divergence detection.
//!
//! The model is evaluated on complete tables or, if they are partitioned across workers, in one *ring pass*, in
//! which every row block visits every lane once. An evaluation ring pass uses the training strategy to move the
//! rows but does not modify them. An evaluation that reads few rows may fetch only those.

mod row_fetch;
mod sampling;

use super::block_pool::is_validation;
use super::cluster_status::ClusterStatus;
use super::lane::Lane;
use super::state::TrainingState;
use super::stop_protocol::StopProtocol;
use super::{scheduled_rounds, sharded_epochs};
use crate::algorithm::metadata::validation_name;
use crate::algorithm::{Measured, Unit};
use crate::checkpoint::Position;
use crate::data::Block;
use crate::placement::{Placement, share};
use crate::run::best_model::{MetricValues, preferred_held_out_metric};
use crate::run::event::Event;
use crate::strategy::allreduce::reduce_sums;
use crate::strategy::rotation::visiting_row_block;
use crate::strategy::{GatherTarget, Task};
use crate::{Error, Params, Result, Sums};
use dunlin_comm::collective::Node;
use row_fetch::RowFetch;
use sampling::Coverage;
pub(super) use sampling::{SampledRatings, Sampling};

/// The result of an evaluation: [`Measured`] with the metric names that a run reports.
pub(super) struct Evaluation {
    pub(super) metrics: MetricValues,
    pub(super) converged: Option<bool>,
    pub(super) sampling: Sampling,
}

/// A worker's record of its evaluations. All ranks record the same metrics.
#[derive(Default)]
pub(super) struct Evaluator {
    latest: Option<Evaluation>,
    /// The position of the latest evaluation.
    position: Position,
    /// Number of strategy remarks already emitted.
    reported_remarks: usize,
    /// Whether the user knows that the held-out data gives no metrics.
    has_reported_missing_metrics: bool,
    /// The result of [`RowFetch::plan`], and the placement and sampling for which it holds.
    row_fetch: Option<((Placement, Sampling), Option<RowFetch>)>,
}

impl Evaluator {
    /// Emits the event for an evaluation on rank 0, preceded by any new remarks of the strategy.
    pub(super) fn report(
        &mut self,
        state: &mut TrainingState,
        status: ClusterStatus,
        metrics: &MetricValues,
    ) {
        if state.comm.rank() != 0 {
            return;
        }
        let Position { epochs, clock, seconds, evaluation_seconds } = state.position;
        let ClusterStatus { workers, report, bytes_sent, .. } = status;
        for text in report.remarks.iter().skip(self.reported_remarks) {
            state.observer.event(&Event::Remark { text: text.clone() });
        }
        self.reported_remarks = report.remarks.len();
        if lacks_held_out_metrics(state, metrics)
            && !std::mem::replace(&mut self.has_reported_missing_metrics, true)
        {
            let text = "the held-out data gives no metrics, so it cannot stop the run or select a model; check that it \
                        has known IDs or words, and does not only repeat the training data";
            state.observer.event(&Event::Warning { text: text.into() });
        }
        let metrics = metrics.clone();
        state.observer.event(&Event::Evaluated {
            seconds,
            epochs,
            clock,
            evaluation_seconds,
            metrics,
            workers,
            report,
            bytes_sent,
        });
    }

    /// Evaluates the model, or takes the latest evaluation if the model has not changed since.
    pub(super) fn evaluate(
        &mut self,
        state: &mut TrainingState,
        stop_protocol: &StopProtocol,
        sampling: Sampling,
    ) -> Result<Evaluation> {
        let (before, now) = (std::mem::replace(&mut self.position, state.position), state.position);
        let is_unchanged = (before.clock, now.clock) == (0, 0)
            && !(before.epochs..now.epochs).any(|epoch| state.algorithm.changes_model(epoch));
        let latest = self
            .latest
            .take()
            .filter(|latest| is_unchanged && [sampling, Sampling::EXACT].contains(&latest.sampling));
        if let Some(latest) = latest {
            return Ok(latest);
        }
        let row_fetch = self.row_fetch(state, sampling)?;
        evaluate_fetching(state, stop_protocol, sampling, row_fetch)
    }

    /// Returns the plan for fetching the rows that an evaluation reads, if that is worthwhile.
    fn row_fetch(&mut self, state: &mut TrainingState, sampling: Sampling) -> Result<Option<&mut RowFetch>> {
        let key = (state.clocks.hosting.clone(), sampling);
        let planned = match self.row_fetch.take().filter(|(planned_for, _)| *planned_for == key) {
            Some(planned) => planned,
            None => (key, RowFetch::plan(state, sampling)?),
        };
        Ok(self.row_fetch.insert(planned).1.as_mut())
    }

    pub(super) fn set_latest(&mut self, evaluation: Evaluation) {
        self.latest = Some(evaluation);
    }

    pub(super) fn latest_metrics(&self) -> Option<&MetricValues> {
        self.latest.as_ref().map(|latest| &latest.metrics)
    }

    pub(super) fn take_latest(&mut self) -> Option<Evaluation> {
        self.latest.take()
    }
}

/// Returns whether the run has held-out data that the model could evaluate, but none of `metrics` comes from it.
fn lacks_held_out_metrics(state: &TrainingState, metrics: &MetricValues) -> bool {
    let (pool, info) = (&state.source.pool, state.algorithm.model().details);
    pool.has_held_out()
        && !info.held_out_metrics().is_empty()
        && preferred_held_out_metric(info, metrics).is_none()
}

/// Sums over the training, test and validation data.
type SplitSums = [Sums; 3];

/// Returns the index in [`SplitSums`] for a held-out block.
fn split_index(block: &Block) -> usize {
    1 + usize::from(is_validation(block))
}

/// The [`Sums::carried`] values of each block, kept between the visits of an evaluation ring pass. The first list
/// is for a lane's training blocks and the second for its held-out blocks.
struct CarriedState([Vec<Vec<f32>>; 2]);

impl CarriedState {
    fn new(lane: &Lane) -> CarriedState {
        let empty = |blocks: usize, cells: usize| vec![Vec::new(); blocks / cells.max(1)];
        CarriedState([empty(lane.blocks.len(), lane.cells), empty(lane.held_out.len(), lane.held_out_cells)])
    }
}

/// Evaluates the model. Every rank gets the same result.
pub(super) fn evaluate(
    state: &mut TrainingState,
    stop_protocol: &StopProtocol,
    sampling: Sampling,
) -> Result<Evaluation> {
    evaluate_fetching(state, stop_protocol, sampling, None)
}

/// Works like [`evaluate`], and gets the rows of a rotating table from any `row_fetch`.
fn evaluate_fetching(
    state: &mut TrainingState,
    stop_protocol: &StopProtocol,
    mut sampling: Sampling,
    row_fetch: Option<&mut RowFetch>,
) -> Result<Evaluation> {
    if row_fetch.is_none() {
        assemble_for_held_out(state)?;
    }
    if sampling.train == Coverage::FromSolver {
        // Its pass over the held-out data reads complete tables.
        let estimate = if row_fetch.is_none() { evaluate_from_solver(state, sampling)? } else { None };
        match estimate {
            // Only a pass over the training data may end the run.
            Some(estimate) if estimate.converged != Some(true) => return Ok(estimate),
            _ => sampling.train = Coverage::All,
        }
    }
    evaluate_with(state, sampling, |state| match (state.is_partitioned(), row_fetch) {
        (true, None) => evaluate_by_ring_pass(state, stop_protocol, sampling),
        (true, Some(row_fetch)) => evaluate_fetched_rows(state, row_fetch, sampling),
        (false, None) => evaluate_complete_tables(state, sampling),
        (false, Some(row_fetch)) => {
            let fetched = row_fetch.fetch(state)?;
            let rows = 0..state.params.replicas[row_fetch.table].spec.rows;
            row_fetch.with_rows(state, &fetched, rows, |state| evaluate_complete_tables(state, sampling))
        }
    })
}

/// Completes the tables on every worker if the run has held-out data. Partitioned tables stay partitioned.
///
/// # Blocking
/// Waits for all workers.
pub(super) fn assemble_for_held_out(state: &mut TrainingState) -> Result<()> {
    let clock = state.slowest_clock();
    match state.source.pool.has_held_out() {
        true => state.strategy.assemble(state.comm, &mut state.params, clock, GatherTarget::Everywhere),
        false => Ok(()),
    }
}

/// Evaluates the model with a pass over only the held-out data, if the solver has the sums of the training data.
fn evaluate_from_solver(state: &mut TrainingState, sampling: Sampling) -> Result<Option<Evaluation>> {
    let Some(train) = state.algorithm.training_sums(&state.params) else { return Ok(None) };
    let evaluate_lanes = |state: &mut TrainingState| {
        let train = |lane: &Lane| if lane.number == 0 { train.clone() } else { Sums::default() };
        state.lanes.iter().map(|lane| with_held_out_sums(state, lane, sampling, train(lane))).collect()
    };
    evaluate_with(state, sampling, evaluate_lanes).map(Some)
}

/// Evaluates the model, given a function that returns the sums of each hosted lane.
fn evaluate_with(
    state: &mut TrainingState,
    sampling: Sampling,
    evaluate_lanes: impl FnOnce(&mut TrainingState) -> Result<Vec<SplitSums>>,
) -> Result<Evaluation> {
    let statistics = scheduled_rounds::reduce_statistics(state)?;
    sharded_epochs::prepare_evaluation(state)?;
    let mut sums = evaluate_lanes(state)?;
    measure_rows(state, &mut sums);
    let mut reduce = |split: usize| -> Result<Sums> {
        let lanes = state.lanes.iter().zip(&sums);
        let leaves = lanes.map(|(lane, sums)| (Node::leaf(lane.number), sums[split].clone()));
        reduce_sums(state.comm, state.run.lanes, leaves.collect())
    };
    let mut train = reduce(0)?;
    let (has_test, has_validation) = (state.source.pool.has_test(), state.source.pool.has_validation());
    let test = has_test.then(|| reduce(1)).transpose()?;
    let validation = has_validation.then(|| reduce(2)).transpose()?;
    if let (Some(sums), Some(model)) = (statistics, state.algorithm.scheduled()) {
        let values = sums.slice::<f64>(0, model.survey_numbers()).unwrap_or_default();
        model.judge(values, &state.params, &mut train);
    }
    Ok(Evaluation { sampling, ..compute_metrics(state, &train, [test.as_ref(), validation.as_ref()]) })
}

/// Adds the terms of the table rows to the `sums` of each hosted lane. A lane covers the rows that it holds under `rotation`,
/// and otherwise an equal share.
fn measure_rows(state: &mut TrainingState, sums: &mut [SplitSums]) {
    let Some(table) = state.params.replicas.iter().position(|replica| replica.spec.axis.rotates()) else {
        return;
    };
    for (lane, [train, ..]) in state.lanes.iter().zip(sums) {
        if state.run.rotates() {
            let measure = &mut |params: &Params, rows| state.algorithm.measure_rows(params, rows, train);
            state.strategy.visit_resident_rows(lane.number, &mut state.params, measure);
        } else {
            let rows = share(state.params.replicas[table].spec.rows, state.run.lanes, lane.number);
            state.algorithm.measure_rows(&state.params, rows, train);
        }
    }
}

/// Computes the metrics from the sums of the training data and of any test and validation data.
pub(super) fn compute_metrics(
    state: &TrainingState,
    train: &Sums,
    [test, validation]: [Option<&Sums>; 2],
) -> Evaluation {
    let Measured { metrics, converged } = state.algorithm.metrics(train, test, &state.params);
    let mut metrics: MetricValues =
        metrics.into_iter().map(|(name, value)| (name.to_string(), value)).collect();
    if let Some(validation) = validation {
        let info = state.algorithm.model().details;
        let all_metrics = state.algorithm.metrics(train, Some(validation), &state.params).metrics;
        let held_out_metrics = all_metrics.into_iter().filter(|(name, _)| info.needs_test(name));
        metrics.extend(held_out_metrics.map(|(name, value)| (validation_name(name), value)));
    }
    Evaluation { metrics, converged, sampling: Sampling::EXACT }
}

/// Replaces the training `metrics` of a model that [refits its rows](crate::Algorithm::refits_training_rows). All workers must
/// call this.
pub(super) fn refit_training_metrics(state: &mut TrainingState, metrics: &mut MetricValues) -> Result<()> {
    if !state.algorithm.refits_training_rows() || state.run.rotates() {
        return Ok(());
    }
    let (start, mut leaves) = (state.comm.now(), Vec::new());
    for lane in &state.lanes {
        let mut sums = Sums::default();
        lane.blocks.prefetch(0..lane.blocks.len());
        for index in 0..lane.blocks.len() {
            let block = lane.blocks.get(index)?;
            let mut unit = evaluation_unit(state, lane, &block, 0, [0, 1]);
            unit.counts_rows = (lane.number, index) == (0, 0);
            state.algorithm.measure(&unit, &state.params, None, &mut sums);
        }
        leaves.push((Node::leaf(lane.number), sums));
    }
    let train = reduce_sums(state.comm, state.run.lanes, leaves)?;
    metrics.extend(compute_metrics(state, &train, [None, None]).metrics);
    state.position.evaluation_seconds += state.comm.now().since(start).as_secs_f64();
    Ok(())
}

/// Returns the sums of each hosted lane, computed on complete tables.
fn evaluate_complete_tables(state: &TrainingState, sampling: Sampling) -> Result<Vec<SplitSums>> {
    let evaluate_lane = |lane: &Lane| {
        let mut sums = Sums::default();
        let labels = |index: usize| state.sharding.labels(lane.number - state.clocks.hosted.start, index);
        sampling.prefetch(state, lane, (0..lane.blocks.len()).filter(|index| labels(*index).is_none()));
        for (index, local) in lane.locals.iter().enumerate() {
            sums.carried.clear();
            for cell in 0..lane.cells {
                let mut measure = |block: &Block| {
                    let mut unit = evaluation_unit(state, lane, block, cell, [cell, lane.cells]);
                    unit.counts_rows = (lane.number, index, cell) == (0, 0, 0);
                    state.algorithm.measure(&unit, &state.params, local.as_ref(), &mut sums);
                };
                match labels(index) {
                    Some(labels) => measure(labels),
                    None => {
                        sampling.visit_training_block(state, (lane, index * lane.cells + cell), measure)?
                    }
                }
            }
        }
        with_held_out_sums(state, lane, sampling, sums)
    };
    state.lanes.iter().map(evaluate_lane).collect()
}

/// Returns the sums of a lane's training data together with those of its held-out data, computed on complete tables.
fn with_held_out_sums(
    state: &TrainingState,
    lane: &Lane,
    sampling: Sampling,
    train: Sums,
) -> Result<SplitSums> {
    let [test, validation] = measure_held_out_blocks(state, lane, &|block, beside, sums| {
        let block = sampling.apply_to_held_out(block);
        state.algorithm.measure(&Unit { beside, ..Unit::single_lane(&block) }, &state.params, None, sums);
    })?;
    Ok([train, test, validation])
}

/// Returns the sums of `measure` over the test blocks and over the validation blocks of `lane`.
fn measure_held_out_blocks(state: &TrainingState, lane: &Lane, measure: MeasureBlock) -> Result<[Sums; 2]> {
    lane.held_out.prefetch(0..lane.held_out.len());
    let needs_training_block = state.algorithm.model().details.measures_beside && lane.cells == 1;
    let (mut sums, mut counts) = (<[Sums; 2]>::default(), [0; 2]);
    for index in 0..lane.held_out.len() {
        let block = lane.held_out.get(index)?;
        state.algorithm.model().details.check_weights(!block.weights().is_empty())?;
        let split = usize::from(is_validation(&block));
        // The n-th held-out block of each kind has the users of the n-th training block.
        let has_training_block = needs_training_block && counts[split] < lane.blocks.len();
        if has_training_block && !is_validation(&block) && state.source.pool.has_validation() {
            // Otherwise, validation pairs would displace test items from the rankings.
            measure(&block, Some(&lane.with_validation_pairs(counts[split])?), &mut sums[split]);
        } else {
            let beside = has_training_block.then(|| lane.blocks.get(counts[split])).transpose()?;
            measure(&block, beside.as_deref(), &mut sums[split]);
        }
        counts[split] += 1;
    }
    Ok(sums)
}

/// A function that evaluates a held-out block, given the training block of [`Unit::beside`].
type MeasureBlock<'a> = &'a dyn Fn(&Block, Option<&Block>, &mut Sums);

/// Returns the sums of `measure` over the test data and over the validation data, if the run has them. This evaluates
/// another model than the one in training. All workers must call this.
pub(super) fn measure_held_out(
    state: &mut TrainingState,
    measure: MeasureBlock,
) -> Result<[Option<Sums>; 2]> {
    let mut leaves = [Vec::new(), Vec::new()];
    for lane in &state.lanes {
        let sums = measure_held_out_blocks(state, lane, measure)?;
        leaves.iter_mut().zip(sums).for_each(|(leaves, sums)| leaves.push((Node::leaf(lane.number), sums)));
    }
    let (source, [test, validation]) = (state.source, leaves);
    let test = source.pool.has_test().then(|| reduce_sums(state.comm, state.run.lanes, test)).transpose()?;
    let validation =
        source.pool.has_validation().then(|| reduce_sums(state.comm, state.run.lanes, validation));
    Ok([test, validation.transpose()?])
}

/// Returns the sums of each hosted lane, computed in one read-only ring pass of the row blocks.
fn evaluate_by_ring_pass(
    state: &mut TrainingState,
    stop_protocol: &StopProtocol,
    sampling: Sampling,
) -> Result<Vec<SplitSums>> {
    let mut carried: Vec<CarriedState> = state.lanes.iter().map(CarriedState::new).collect();
    let mut sums: Vec<SplitSums> = state.lanes.iter().map(|_| SplitSums::default()).collect();
    let from = state.slowest_clock();
    let until = from + state.plan.row_blocks.len() as u64;
    stop_protocol.mark_started(until);
    loop {
        match state.strategy.next(state.comm, &mut state.params, &state.clocks, until)? {
            Task::Work { lane, row_block, clock, visit } => {
                state.record_visit(visit);
                let slot = lane - state.clocks.hosted.start;
                let visit = (clock - from) as usize;
                let (lane_carried, lane_sums) = (&mut carried[slot], &mut sums[slot]);
                evaluate_row_block(
                    state,
                    &state.lanes[slot],
                    row_block,
                    visit,
                    sampling,
                    lane_carried,
                    lane_sums,
                )?;
                state.strategy.wrote(state.comm, &mut state.params, lane, clock, Some(Sums::default()))?;
                *state.clocks.clock_mut(lane) += 1;
            }
            // No stop request may end an evaluation ring pass early, and the whole ring pass is already marked as
            // started. The strategy's bound on the next clock is therefore not needed.
            Task::LookAround => drop(state.strategy.furthest(&state.clocks)),
            Task::EndClock(_) | Task::LeaveOut(_) => {
                return Err(Error::Usage(
                    "evaluation of partitioned tables requires a rotation strategy".into(),
                ));
            }
            Task::Reached => break,
        }
    }
    state.evaluation_clocks += state.plan.row_blocks.len() as u64;
    state.strategy.meet(state.comm, &mut state.params, until, GatherTarget::Everywhere)?;
    Ok(sums)
}

/// Returns the same sums as [`evaluate_by_ring_pass`], by visiting fetched rows in the order of a ring pass.
fn evaluate_fetched_rows(
    state: &mut TrainingState,
    row_fetch: &mut RowFetch,
    sampling: Sampling,
) -> Result<Vec<SplitSums>> {
    let (fetched, visits) = (row_fetch.fetch(state)?, state.plan.row_blocks.len());
    let mut sums = vec![SplitSums::default(); state.lanes.len()];
    for (slot, sums) in sums.iter_mut().enumerate() {
        let mut carried = CarriedState::new(&state.lanes[slot]);
        for visit in 0..visits {
            let row_block =
                visiting_row_block(visits, state.run.lanes, state.lanes[slot].number, visit as u64);
            let rows = state.plan.row_blocks[row_block].clone();
            row_fetch.with_rows(state, &fetched, rows, |state| {
                evaluate_row_block(state, &state.lanes[slot], row_block, visit, sampling, &mut carried, sums)
            })?;
        }
    }
    Ok(sums)
}

/// Evaluates all training and held-out blocks of `lane` against the rows of `row_block`.
fn evaluate_row_block(
    state: &TrainingState,
    lane: &Lane,
    row_block: usize,
    visit: usize,
    sampling: Sampling,
    CarriedState(carried): &mut CarriedState,
    sums: &mut SplitSums,
) -> Result<()> {
    let visits = state.plan.row_blocks.len();
    let [train_state, held_out_state] = carried;
    let cell_of = |index: usize| index * lane.cells + row_block % lane.cells;
    sampling.prefetch(state, lane, (0..lane.locals.len()).map(cell_of));
    for (index, (local, carried)) in lane.locals.iter().zip(train_state).enumerate() {
        sampling.visit_training_block(state, (lane, cell_of(index)), |block| {
            let mut unit = evaluation_unit(state, lane, block, row_block, [visit, visits]);
            // Every lane visits every row block once per ring pass, so this counts each row exactly once.
            unit.counts_rows = index == 0 && row_block * state.run.lanes / visits == lane.number;
            std::mem::swap(&mut sums[0].carried, carried);
            state.algorithm.measure(&unit, &state.params, local.as_ref(), &mut sums[0]);
            std::mem::swap(&mut sums[0].carried, carried);
        })?;
    }
    for (index, carried) in held_out_state.iter_mut().enumerate() {
        let block = lane.held_out.get(index * lane.held_out_cells + row_block % lane.held_out_cells)?;
        state.algorithm.model().details.check_weights(!block.weights().is_empty())?;
        let unit = evaluation_unit(state, lane, &block, row_block, [visit, visits]);
        let sums = &mut sums[split_index(&block)];
        std::mem::swap(&mut sums.carried, carried);
        state.algorithm.measure(&unit, &state.params, None, sums);
        std::mem::swap(&mut sums.carried, carried);
    }
    Ok(())
}

/// Returns the unit of work for the visit with index `visit`, out of `visits` visits in total.
fn evaluation_unit<'b>(
    state: &TrainingState,
    lane: &Lane,
    block: &'b Block,
    row_block: usize,
    [visit, visits]: [usize; 2],
) -> Unit<'b> {
    Unit {
        epoch: state.position.epochs,
        clock: state.position.clock,
        lane: lane.number,
        lanes: state.run.lanes,
        row_block,
        visit,
        visits,
        seed: state.run.seed,
        ..Unit::single_lane(block)
    }
}
