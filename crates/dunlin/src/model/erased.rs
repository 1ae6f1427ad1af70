//! Type-erased algorithms. The engine makes one virtual call per unit of work, so the training loop is
//! compiled once rather than once per model.

use super::Model;
use crate::Result;
use crate::Sums;
use crate::algorithm::warm_start::{RowInitializer, WarmStart};
use crate::algorithm::{Algorithm, Baseline, Measured, Plan, Survey, TableAccess, TrainingContext, Unit};
use crate::data::{Block, Kind, Names, Shape};
use crate::run::Run;
use crate::run::memory::MemoryInputs;
use crate::schedule::{Change, Exchange, Pair, Scheduled};
use crate::sharding::{DynSharded, ShardedState};
use crate::table::{Axis, Params, TableSpec};
use crate::util::state_encoding::write_state;
use std::any::Any;
use std::io::Write;
use std::ops::Range;
use std::sync::Arc;

/// The type-erased local state of a block.
pub(crate) struct LocalState {
    /// The [`Algorithm::Local`].
    model: Box<dyn Any + Send>,
    /// The state of the model's sharded solver, if it has one.
    pub(crate) sharded: Option<ShardedState>,
}

impl LocalState {
    fn get<L: 'static>(&self) -> &L {
        self.model.downcast_ref().expect("a block's state belongs to the model of the run")
    }

    fn get_mut<L: 'static>(&mut self) -> &mut L {
        self.model.downcast_mut().expect("a block's state belongs to the model of the run")
    }
}

/// An object-safe version of [`Algorithm`] that uses [`LocalState`] for local state.
pub(crate) trait DynAlgorithm: Send + Sync {
    /// Returns the model's registry entry.
    fn model(&self) -> Model;
    /// Returns the plan from the algorithm's constructor.
    fn plan(&self) -> &Plan;
    /// Calls [`Algorithm::warm_start`], and keeps the initializers.
    fn warm_start(&mut self, start: &Arc<WarmStart>) -> Result<()>;
    /// Returns the initializer of `table`, if it starts from the values of a parent.
    fn row_initializer(&self, table: usize) -> Option<&RowInitializer>;
    /// Calls [`Algorithm::changes_model`].
    fn changes_model(&self, epoch: usize) -> bool;
    /// Calls [`Algorithm::needs_merged_tables`].
    fn needs_merged_tables(&self) -> bool;
    /// Calls [`Algorithm::survey_lanes`].
    fn survey_lanes(&self, data: &mut Survey) -> Result<usize>;
    /// Calls [`Algorithm::batch_setting`].
    fn batch_setting(&self) -> Option<&'static str>;
    /// Calls [`Algorithm::arrange`].
    fn arrange(&self, block: &mut Block, seed: u64);
    /// Calls [`Algorithm::begin`].
    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<LocalState>) -> Result<LocalState>;
    /// Calls [`Algorithm::begin_uses_tables`].
    fn begin_uses_tables(&self) -> bool;
    /// Calls [`Algorithm::adapt_local`].
    fn adapt_local(&self, cells: &[&Block], local: &mut LocalState);
    /// Calls [`Algorithm::step`].
    fn step(&self, unit: &Unit, params: &mut Params, local: &mut LocalState, sums: &mut Sums) -> Result<()>;
    /// Calls [`Algorithm::end_clock`].
    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()>;
    /// Calls [`Algorithm::scheduled`].
    fn scheduled(&self) -> Option<Box<dyn Scheduled<LocalState> + '_>>;
    /// Calls [`Algorithm::sharded`].
    fn sharded(&self) -> Option<&dyn DynSharded>;
    /// Calls [`Algorithm::measure`].
    fn measure(&self, unit: &Unit, params: &Params, local: Option<&LocalState>, sums: &mut Sums);
    /// Calls [`Algorithm::measure_as_parent`].
    fn measure_as_parent(&self, start: &WarmStart, block: &Block, sums: &mut Sums) -> bool;
    /// Calls [`Algorithm::measures_rows`].
    fn measures_rows(&self) -> bool;
    /// Calls [`Algorithm::measure_rows`].
    fn measure_rows(&self, params: &Params, rows: std::ops::Range<usize>, sums: &mut Sums);
    /// Calls [`Algorithm::end_clock_tables`].
    fn end_clock_tables(&self) -> &'static [usize];
    /// Calls [`Algorithm::metrics`].
    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured;
    /// Calls [`Algorithm::baseline`].
    fn baseline(&self, params: &Params, users_per_item: &[u32]) -> Option<Baseline>;
    /// Calls [`Algorithm::settings_warning`].
    fn settings_warning(&self, params: &Params) -> Option<String>;
    /// Calls [`Algorithm::result_warning`].
    fn result_warning(&self, params: &Params) -> Option<String>;
    /// Calls [`Algorithm::predict`].
    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()>;
    /// Calls [`Algorithm::named_columns`].
    fn named_columns(&self, params: &Params) -> Option<Vec<usize>>;
    /// Calls [`Algorithm::working_bytes`].
    fn working_bytes(&self, blocks: usize) -> usize;
    /// Calls [`Algorithm::ranking_bytes`].
    fn ranking_bytes(&self, users: usize) -> usize;
    /// Calls [`Algorithm::needs_full_pass`].
    fn needs_full_pass(&self, params: &Params) -> bool;
    /// Calls [`Algorithm::training_sums`].
    fn training_sums(&self, params: &Params) -> Option<Sums>;
    /// Calls [`Algorithm::evaluation_sample_size`].
    fn evaluation_sample_size(&self) -> Option<usize>;
    /// Calls [`Algorithm::test_sample_size`].
    fn test_sample_size(&self) -> Option<usize>;
    /// Calls [`Algorithm::refits_training_rows`].
    fn refits_training_rows(&self) -> bool;
    /// Calls [`Algorithm::table_access`].
    fn table_access(&self) -> TableAccess;
    /// Calls [`Algorithm::class_scores`].
    fn class_scores(&self, block: &Block, rows: Range<usize>, params: &Params, scores: &mut [f32]);
    /// Calls [`Algorithm::finish_scores`].
    fn finish_scores(&self, scores: &mut [f32]);
    /// Calls [`Algorithm::readable`].
    fn readable(&self, shape: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String));
    /// Serializes an optional local state for a checkpoint or another worker.
    ///
    /// # Errors
    /// Returns [`crate::Error::Damaged`] if serialization fails, which indicates a bug.
    fn write_local(&self, local: Option<&LocalState>, out: &mut dyn Write) -> Result<()>;
    /// Returns the output of [`DynAlgorithm::write_local`].
    fn serialize_local(&self, local: Option<&LocalState>) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.write_local(local, &mut bytes).map(|()| bytes)
    }
    /// Deserializes the output of [`DynAlgorithm::serialize_local`]. Returns `None` if the bytes are not a
    /// state of this model.
    fn deserialize_local(&self, bytes: &[u8]) -> Option<Option<LocalState>>;
}

impl dyn DynAlgorithm + '_ {
    /// Returns the inputs for estimating the memory of `run`, with `data` on disk in blocks of at most `block` bytes.
    pub(crate) fn memory_inputs(&self, run: &Run, block: usize, data: (&Shape, &Names)) -> MemoryInputs {
        let mut inputs = MemoryInputs::new(self.plan(), self.model().spreads, block, data);
        // Working memory counts like a per-example table: in full on every worker, and without being exchanged.
        let values = self.working_bytes(run.read.blocks.div_ceil(run.workers)) / size_of::<f32>();
        inputs.tables.extend(
            (values > 0).then(|| TableSpec::new("working_memory", 1, values).axis(Axis::Example).working()),
        );
        inputs.local_bytes += self.sharded().map_or(0, DynSharded::min_feature_bytes) as f64;
        // Evaluations keep their sample of the ratings.
        let is_sampled = |size: &usize| data.0.kind == Kind::Ratings && *size < data.0.samples;
        let sampled_ratings = self.evaluation_sample_size().filter(is_sampled).unwrap_or(0);
        inputs.local_bytes += (sampled_ratings * size_of::<(u32, u32, f32)>()) as f64;
        inputs
    }
}

impl std::fmt::Debug for dyn DynAlgorithm {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(self.model().name)
    }
}

/// A constructed algorithm with its registry entry and plan.
pub(super) struct ErasedAlgorithm<A> {
    model: Model,
    algorithm: A,
    plan: Plan,
    row_initializers: Vec<RowInitializer>,
}

impl<A: Algorithm> ErasedAlgorithm<A> {
    /// Constructs the algorithm with `build`.
    ///
    /// # Errors
    /// Returns any error from `build`, or [`crate::Error::Usage`] if the data has sample weights that the model
    /// would ignore.
    pub(super) fn new(
        model: Model,
        context: &TrainingContext,
        build: impl FnOnce() -> Result<(A, Plan)>,
    ) -> Result<ErasedAlgorithm<A>> {
        A::ABOUT.check_weights(context.shape.total_weight > 0.0)?;
        let (algorithm, mut plan) = build()?;
        // With `--memory`, this is counted once the features are assigned, because most hashed features may be unused.
        if let Some(solver) = algorithm.sharded().filter(|_| context.at_hand) {
            plan.local_bytes += solver.feature_bytes(context.shape.columns, context.shape.columns) as f64;
        }
        Ok(ErasedAlgorithm { model, algorithm, plan, row_initializers: Vec::new() })
    }
}

impl<A: Algorithm> DynAlgorithm for ErasedAlgorithm<A> {
    fn model(&self) -> Model {
        self.model
    }

    fn plan(&self) -> &Plan {
        &self.plan
    }

    fn warm_start(&mut self, start: &Arc<WarmStart>) -> Result<()> {
        self.row_initializers = self.algorithm.warm_start(start, &mut self.plan)?;
        Ok(())
    }

    fn row_initializer(&self, table: usize) -> Option<&RowInitializer> {
        self.row_initializers.iter().find(|initializer| initializer.table() == table)
    }

    fn changes_model(&self, epoch: usize) -> bool {
        self.algorithm.changes_model(epoch)
    }

    fn needs_merged_tables(&self) -> bool {
        self.algorithm.needs_merged_tables()
    }

    fn survey_lanes(&self, data: &mut Survey) -> Result<usize> {
        self.algorithm.survey_lanes(data)
    }

    fn batch_setting(&self) -> Option<&'static str> {
        self.algorithm.batch_setting()
    }

    fn arrange(&self, block: &mut Block, seed: u64) {
        self.algorithm.arrange(block, seed);
    }

    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<LocalState>) -> Result<LocalState> {
        let local = local.and_then(|state| state.model.downcast().ok()).map(|local| *local);
        let model = Box::new(self.algorithm.begin(unit, params, local)?);
        Ok(LocalState { model, sharded: self.sharded().map(|solver| solver.begin(unit.block)) })
    }

    fn begin_uses_tables(&self) -> bool {
        self.algorithm.begin_uses_tables()
    }

    fn adapt_local(&self, cells: &[&Block], local: &mut LocalState) {
        self.algorithm.adapt_local(cells, local.get_mut());
    }

    fn step(&self, unit: &Unit, params: &mut Params, local: &mut LocalState, sums: &mut Sums) -> Result<()> {
        self.algorithm.step(unit, params, local.get_mut(), sums)
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        if self.sharded().is_some() { Ok(()) } else { self.algorithm.end_clock(sums, params) }
    }

    fn scheduled(&self) -> Option<Box<dyn Scheduled<LocalState> + '_>> {
        self.algorithm
            .scheduled()
            .map(|model| Box::new(ErasedScheduled(model)) as Box<dyn Scheduled<LocalState>>)
    }

    fn sharded(&self) -> Option<&dyn DynSharded> {
        self.algorithm.sharded()
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&LocalState>, sums: &mut Sums) {
        match self.sharded().zip(local.and_then(|local| local.sharded.as_ref())) {
            Some((solver, state)) => solver.measure(unit.block, state, unit.counts_rows, sums),
            None => self.algorithm.measure(unit, params, local.map(LocalState::get), sums),
        }
    }

    fn measure_as_parent(&self, start: &WarmStart, block: &Block, sums: &mut Sums) -> bool {
        self.algorithm.measure_as_parent(start, block, sums)
    }

    fn measures_rows(&self) -> bool {
        self.algorithm.measures_rows()
    }

    fn measure_rows(&self, params: &Params, rows: std::ops::Range<usize>, sums: &mut Sums) {
        self.algorithm.measure_rows(params, rows, sums);
    }

    fn end_clock_tables(&self) -> &'static [usize] {
        if self.sharded().is_some() { &[] } else { self.algorithm.end_clock_tables() }
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        self.algorithm.metrics(train, test, params)
    }

    fn baseline(&self, params: &Params, users_per_item: &[u32]) -> Option<Baseline> {
        self.algorithm.baseline(params, users_per_item)
    }

    fn settings_warning(&self, params: &Params) -> Option<String> {
        self.algorithm.settings_warning(params)
    }

    fn result_warning(&self, params: &Params) -> Option<String> {
        self.algorithm.result_warning(params)
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        self.algorithm.predict(block, params, out)
    }

    fn named_columns(&self, params: &Params) -> Option<Vec<usize>> {
        self.algorithm.named_columns(params)
    }

    fn working_bytes(&self, blocks: usize) -> usize {
        if self.sharded().is_some() { 0 } else { self.algorithm.working_bytes(blocks) }
    }

    fn ranking_bytes(&self, users: usize) -> usize {
        self.algorithm.ranking_bytes(users)
    }

    fn needs_full_pass(&self, params: &Params) -> bool {
        self.algorithm.needs_full_pass(params)
    }

    fn training_sums(&self, params: &Params) -> Option<Sums> {
        self.algorithm.training_sums(params)
    }

    fn evaluation_sample_size(&self) -> Option<usize> {
        self.algorithm.evaluation_sample_size()
    }

    fn test_sample_size(&self) -> Option<usize> {
        self.algorithm.test_sample_size()
    }

    fn refits_training_rows(&self) -> bool {
        self.algorithm.refits_training_rows()
    }

    fn table_access(&self) -> TableAccess {
        self.algorithm.table_access()
    }

    fn class_scores(&self, block: &Block, rows: Range<usize>, params: &Params, scores: &mut [f32]) {
        self.algorithm.class_scores(block, rows, params, scores);
    }

    fn finish_scores(&self, scores: &mut [f32]) {
        self.algorithm.finish_scores(scores);
    }

    fn readable(&self, shape: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        self.algorithm.readable(shape, names, params, out);
    }

    fn write_local(&self, local: Option<&LocalState>, out: &mut dyn Write) -> Result<()> {
        write_state::<A::Local>(local.map(LocalState::get), out)?;
        let sharded = self.sharded().zip(local.and_then(|local| local.sharded.as_ref()));
        sharded.map_or(Ok(()), |(solver, state)| solver.write_state(state, out))
    }

    fn deserialize_local(&self, bytes: &[u8]) -> Option<Option<LocalState>> {
        let (local, rest) = postcard::take_from_bytes::<Option<A::Local>>(bytes).ok()?;
        let sharded = self.sharded().and_then(|solver| solver.read_state(rest));
        Some(local.map(|local| LocalState { model: Box::new(local), sharded }))
    }
}

/// An adapter that erases the local state type of a [`Scheduled`] model.
struct ErasedScheduled<'a, L>(&'a dyn Scheduled<L>);

impl<L: Send + 'static> Scheduled<LocalState> for ErasedScheduled<'_, L> {
    fn variables(&self) -> usize {
        self.0.variables()
    }

    fn partials(&self) -> usize {
        self.0.partials()
    }

    fn prepare(&self, block: &Block, params: &Params, local: &mut LocalState) -> Result<()> {
        self.0.prepare(block, params, local.get_mut())
    }

    fn exchange(&self) -> Option<Box<dyn Exchange>> {
        self.0.exchange()
    }

    fn push(
        &self,
        variables: &[u32],
        block: &Block,
        params: &Params,
        local: &LocalState,
        partial: &mut [f64],
    ) {
        self.0.push(variables, block, params, local.get(), partial);
    }

    fn pull(&self, variables: &[u32], sums: &[f64], params: &mut Params, changes: &mut Vec<Change>) {
        self.0.pull(variables, sums, params, changes);
    }

    fn apply(&self, changes: &[Change], block: &Block, params: &Params, local: &mut LocalState) {
        self.0.apply(changes, block, params, local.get_mut());
    }

    fn products(&self, pairs: &[Pair], block: &Block, params: &Params, local: &LocalState, out: &mut [f64]) {
        self.0.products(pairs, block, params, local.get(), out);
    }

    fn survey_numbers(&self) -> usize {
        self.0.survey_numbers()
    }

    fn survey(&self, block: &Block, params: &Params, local: &LocalState, out: &mut [f64]) {
        self.0.survey(block, params, local.get(), out);
    }

    fn judge(&self, sums: &[f64], params: &Params, train: &mut Sums) {
        self.0.judge(sums, params, train);
    }
}
