//! An algorithm without its types, as the engine sees it: one virtual call for a unit of work, so that the training
//! loop is compiled once and not again for every model.

use super::Model;
use crate::Sums;
use crate::algorithm::{Algorithm, Conditions, LaneBlocks, Measured, Plan, Unit};
use crate::data::{Block, Names, Shape};
use crate::schedule::{Change, Exchange, Pair, Scheduled};
use crate::table::Params;
use crate::{Error, Result};
use std::any::Any;

/// The local state of a block ([`Algorithm::Local`]). Only the model that made it looks inside.
pub(crate) struct State(Box<dyn Any + Send>);

impl State {
    fn new<L: Send + 'static>(local: L) -> State {
        State(Box::new(local))
    }

    fn get<L: 'static>(&self) -> &L {
        self.0.downcast_ref().expect("a block's state belongs to the model of the run")
    }

    fn get_mut<L: 'static>(&mut self) -> &mut L {
        self.0.downcast_mut().expect("a block's state belongs to the model of the run")
    }
}

/// [`Algorithm`], method for method, with [`State`] in place of its own; every algorithm is one.
pub(crate) trait Learner: Send + Sync {
    /// What is the same for every run.
    fn model(&self) -> Model;
    /// What it said of itself when it was made.
    fn plan(&self) -> &Plan;
    /// [`Algorithm::survey`].
    fn survey(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<usize>;
    /// [`Algorithm::arrange`].
    fn arrange(&self, block: &mut Block, seed: u64);
    /// [`Algorithm::begin`].
    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<State>) -> Result<State>;
    /// [`Algorithm::step`].
    fn step(&self, unit: &Unit, params: &mut Params, local: &mut State, sums: &mut Sums) -> Result<()>;
    /// [`Algorithm::end_clock`].
    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()>;
    /// [`Algorithm::scheduled`].
    fn scheduled(&self) -> Option<Box<dyn Scheduled<State> + '_>>;
    /// [`Algorithm::measure`].
    fn measure(&self, unit: &Unit, params: &Params, local: Option<&State>, sums: &mut Sums);
    /// [`Algorithm::metrics`].
    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured;
    /// [`Algorithm::predict`].
    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()>;
    /// [`Algorithm::readable`].
    fn readable(&self, shape: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String));
    /// A local state, if there is one, as bytes for a checkpoint or another worker.
    ///
    /// # Errors
    /// [`Error::Damaged`] if it cannot be encoded; a bug of ours.
    fn pack(&self, local: Option<&State>) -> Result<Vec<u8>>;
    /// What [`Learner::pack`] made; `None` for bytes that are no state of this model.
    fn unpack(&self, bytes: &[u8]) -> Option<Option<State>>;
}

impl std::fmt::Debug for dyn Learner {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(self.model().name)
    }
}

/// An algorithm with its settings, and what it said of itself.
pub(super) struct Made<A> {
    model: Model,
    algorithm: A,
    plan: Plan,
}

impl<A: Algorithm> Made<A> {
    /// # Errors
    /// What [`Algorithm::new`] refuses; [`Error::Usage`] for weights of rows that it would not heed.
    pub(super) fn new(
        model: Model,
        at: &Conditions,
        build: impl FnOnce() -> Result<(A, Plan)>,
    ) -> Result<Made<A>> {
        if at.shape.total_weight > 0.0 && !A::ABOUT.takes_weights {
            let name = A::ABOUT.name;
            return Err(Error::Usage(format!(
                "{name}: the rows have weights, and to {name} all count alike; leave the weights out, or take one of the models that \
                 heed them (`dunlin models NAME` says so)"
            )));
        }
        let (algorithm, plan) = build()?;
        Ok(Made { model, algorithm, plan })
    }
}

impl<A: Algorithm> Learner for Made<A> {
    fn model(&self) -> Model {
        self.model
    }

    fn plan(&self) -> &Plan {
        &self.plan
    }

    fn survey(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<usize> {
        self.algorithm.survey(lanes, seed, blocks)
    }

    fn arrange(&self, block: &mut Block, seed: u64) {
        self.algorithm.arrange(block, seed);
    }

    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<State>) -> Result<State> {
        let local = local.and_then(|state| state.0.downcast().ok()).map(|local| *local);
        self.algorithm.begin(unit, params, local).map(State::new)
    }

    fn step(&self, unit: &Unit, params: &mut Params, local: &mut State, sums: &mut Sums) -> Result<()> {
        self.algorithm.step(unit, params, local.get_mut(), sums)
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        self.algorithm.end_clock(sums, params)
    }

    fn scheduled(&self) -> Option<Box<dyn Scheduled<State> + '_>> {
        self.algorithm.scheduled().map(|model| Box::new(Untyped(model)) as Box<dyn Scheduled<State>>)
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&State>, sums: &mut Sums) {
        self.algorithm.measure(unit, params, local.map(State::get), sums);
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        self.algorithm.metrics(train, test, params)
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        self.algorithm.predict(block, params, out)
    }

    fn readable(&self, shape: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        self.algorithm.readable(shape, names, params, out);
    }

    fn pack(&self, local: Option<&State>) -> Result<Vec<u8>> {
        let local: Option<&A::Local> = local.map(State::get);
        postcard::to_stdvec(&local).map_err(|error| Error::Damaged(format!("local state: {error}")))
    }

    fn unpack(&self, bytes: &[u8]) -> Option<Option<State>> {
        let local: Option<A::Local> = postcard::from_bytes(bytes).ok()?;
        Some(local.map(State::new))
    }
}

/// A model that is trained variable by variable, with [`State`] in place of its own.
struct Untyped<'a, L>(&'a dyn Scheduled<L>);

impl<L: Send + 'static> Scheduled<State> for Untyped<'_, L> {
    fn variables(&self) -> usize {
        self.0.variables()
    }

    fn partials(&self) -> usize {
        self.0.partials()
    }

    fn prepare(&self, block: &Block, params: &Params, local: &mut State) -> Result<()> {
        self.0.prepare(block, params, local.get_mut())
    }

    fn exchange(&self) -> Option<Box<dyn Exchange>> {
        self.0.exchange()
    }

    fn push(&self, variables: &[u32], block: &Block, params: &Params, local: &State, partial: &mut [f64]) {
        self.0.push(variables, block, params, local.get(), partial);
    }

    fn pull(&self, variables: &[u32], sums: &[f64], params: &mut Params, changes: &mut Vec<Change>) {
        self.0.pull(variables, sums, params, changes);
    }

    fn apply(&self, changes: &[Change], block: &Block, params: &Params, local: &mut State) {
        self.0.apply(changes, block, params, local.get_mut());
    }

    fn products(&self, pairs: &[Pair], block: &Block, params: &Params, local: &State, out: &mut [f64]) {
        self.0.products(pairs, block, params, local.get(), out);
    }

    fn survey_numbers(&self) -> usize {
        self.0.survey_numbers()
    }

    fn survey(&self, block: &Block, params: &Params, local: &State, out: &mut [f64]) {
        self.0.survey(block, params, local.get(), out);
    }

    fn judge(&self, sums: &[f64], params: &Params, train: &mut Sums) {
        self.0.judge(sums, params, train);
    }
}
