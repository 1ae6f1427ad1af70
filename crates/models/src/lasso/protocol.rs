//! Runs the working-set solver on several lanes (logical workers). Each round takes two clocks (synchronized
//! steps), and lanes communicate by adding to shared tables.
//!
//! In the first clock, lanes solve the subproblem and publish the inputs of the duality gap. In the second,
//! every lane computes the same gap and requests the columns that are needed next. The [`Partitioning`]
//! determines what is exchanged through the tables.

use super::input::PreparedBlock;
use super::outer_loop::{Progress, Round};
use super::{LambdaStatus, Lasso, Screening};
use dunlin::{Params, Result, Sums, Unit};
use serde::{Deserialize, Serialize};

/// The context of one lane in one clock.
pub(super) struct ClockContext<'a> {
    pub(super) model: &'a Lasso,
    pub(super) unit: &'a Unit<'a>,
    pub(super) params: &'a mut Params,
    pub(super) progress: &'a mut Progress,
    pub(super) prepared_block: &'a PreparedBlock,
    pub(super) sums: &'a mut Sums,
}

/// A partitioning of the data, with the exchanges that give every lane the values that a single lane would
/// compute.
pub(super) trait Partitioning {
    /// Whether this partitioning supports screening.
    const SUPPORTS_SCREENING: bool;

    /// Solves the subproblem if a λ is pending, and publishes this lane's inputs to the duality gap.
    fn solve(&mut self, context: &mut ClockContext, pending_lambda: Option<f64>);

    /// Reads the combined results of all lanes from the tables.
    fn round(&mut self, context: &mut ClockContext) -> Round;

    /// Saves the parts of `round` that are still needed after the convergence check, and clears the tables
    /// for the next round.
    fn finish_round(&mut self, context: &mut ClockContext, round: Round);

    /// Publishes this lane's part of the `violating_columns`.
    ///
    /// # Errors
    /// Returns an error if there are too many nonzero coefficients.
    fn add_columns(&mut self, context: &mut ClockContext, violating_columns: Vec<u32>) -> Result<()>;
}

/// The phase of the current round, and the state that the next phase needs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RoundState<P> {
    /// Whether the inputs of the duality gap have been published.
    is_solve_phase_done: bool,
    /// The λ of the next subproblem.
    pending_lambda: Option<f64>,
    pub(super) partitioning: P,
}

impl<P: Partitioning> RoundState<P> {
    /// Runs one clock of one lane.
    ///
    /// # Errors
    /// Returns an error if there are too many nonzero coefficients.
    pub(super) fn step(&mut self, mut context: ClockContext) -> Result<()> {
        self.is_solve_phase_done = !self.is_solve_phase_done;
        if self.is_solve_phase_done {
            self.partitioning.solve(&mut context, self.pending_lambda.take());
            return Ok(());
        }
        self.check_convergence(context)
    }

    fn check_convergence(&mut self, mut context: ClockContext) -> Result<()> {
        let mut round = self.partitioning.round(&mut context);
        let ClockContext { model, unit, prepared_block, .. } = context;
        if context.progress.lambdas.is_empty() {
            context.progress.start(&model.resolved_config(), round.max_outside_correlation);
        }
        let uses_screening = P::SUPPORTS_SCREENING && model.config.screening == Screening::GapSafe;
        let column_norms = if uses_screening { &prepared_block.column_norms[..] } else { &[] };
        let mut statuses: Vec<(usize, LambdaStatus)> = Vec::new();
        let next =
            context.progress.check_convergence(&model.config, &mut round, column_norms, |index, status| {
                statuses.push((index, status))
            });
        if unit.lane == 0 {
            model.publish(context.params, context.progress, &statuses);
        }
        self.partitioning.finish_round(&mut context, round);
        let Some((penalty, violating_columns)) = next else { return Ok(()) };
        self.pending_lambda = Some(penalty.l1 / model.config.l1_ratio);
        self.partitioning.add_columns(&mut context, violating_columns)
    }
}
