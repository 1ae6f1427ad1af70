//! The preconditioned solvers behind one interface, through which `logistic`, `softmax` and `svm` run them. Methods have
//! the names of the [`Algorithm`](dunlin::Algorithm) methods that they implement.

use super::pcg::Pcg;
use super::plbfgs::{self, Plbfgs};
use dunlin::algorithm::warm_start::{RowInitializer, WarmStart};
use dunlin::algorithm::{Plan, TrainingContext};
use dunlin::sharding::DynSharded;
use dunlin::{Block, Params, Result, Sums, TableSpec};
use std::sync::Arc;

/// A solver that the public `Solver` enums have no variant for. They stay `Auto` while it is in use.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Preconditioned {
    /// Conjugate gradients on sharded features. The engine runs its epochs through [`DynSharded`].
    Pcg(Pcg),
    /// L-BFGS on replicated weights.
    Plbfgs(Plbfgs),
}

impl Preconditioned {
    fn plbfgs(&self) -> Option<&Plbfgs> {
        match self {
            Preconditioned::Pcg(_) => None,
            Preconditioned::Plbfgs(solver) => Some(solver),
        }
    }

    pub(crate) fn sharded(&self) -> Option<&dyn DynSharded> {
        match self {
            Preconditioned::Pcg(solver) => Some(solver),
            Preconditioned::Plbfgs(_) => None,
        }
    }

    /// Returns the plan of a model with the table `weights`.
    pub(crate) fn plan(&self, weights: TableSpec, context: &TrainingContext) -> Plan {
        match self {
            Preconditioned::Pcg(solver) => solver.plan(weights, context),
            Preconditioned::Plbfgs(solver) => solver.plan(weights, context.shape.rows),
        }
    }

    /// # Errors
    /// Returns the error of [`plbfgs::warm_start`] unless the model uses that solver.
    pub(crate) fn warm_start(solver: Option<&Self>, start: &Arc<WarmStart>) -> Result<Vec<RowInitializer>> {
        plbfgs::warm_start(solver.and_then(Self::plbfgs), start)
    }

    pub(crate) fn begin(&self, block: &Block, params: &mut Params) {
        if let Some(solver) = self.plbfgs() {
            solver.begin(block, params);
        }
    }

    /// Trains on a block. Only the hinge losses use its Lagrange `multipliers`.
    pub(crate) fn step(
        &self,
        block: &Block,
        params: &mut Params,
        multipliers: &mut Vec<f32>,
        sums: &mut Sums,
    ) {
        if let Some(solver) = self.plbfgs() {
            solver.evaluate(block, params, multipliers, sums);
        }
    }

    pub(crate) fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        self.plbfgs().map_or(Ok(()), |solver| solver.end_clock(sums, params))
    }

    pub(crate) fn end_clock_tables(self) -> &'static [usize] {
        if self.plbfgs().is_some() { &plbfgs::END_CLOCK_TABLES } else { &[] }
    }

    pub(crate) fn working_bytes(self) -> usize {
        self.plbfgs().map_or(0, |solver| solver.working_bytes())
    }

    pub(crate) fn training_sums(&self, params: &Params) -> Option<Sums> {
        self.plbfgs()?.training_sums(params)
    }

    /// Returns the penalty and a lower bound on the optimum, given the sums over the training rows.
    pub(crate) fn penalty_and_bound(&self, train: &Sums, params: &Params) -> (f64, f64) {
        match self {
            Preconditioned::Pcg(_) => (train.get("penalty"), train.get("bound")),
            Preconditioned::Plbfgs(solver) => solver.penalty_and_bound(params),
        }
    }
}
