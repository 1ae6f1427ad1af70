//! The [`Algorithm`] trait, which defines what a model computes independently of the synchronization strategy
//! and the cluster backend.
//!
//! A *lane* is a logical worker that owns a range of data blocks. A *clock* is one step of all lanes, after
//! which their updates to the shared tables are combined. Under the `rotation` strategies, tables are split
//! into *row blocks* that circulate among the lanes. During a *visit*, one lane trains on one row block. In a
//! *ring pass*, every row block visits every lane once, and an epoch is one ring pass.

mod baseline;
pub mod metadata;
pub mod serial;
pub mod strategy_spec;
mod survey;
pub(crate) mod visits;
pub mod warm_start;

use crate::algorithm::metadata::ModelInfo;
pub use crate::algorithm::strategy_spec::StrategyKind;
use crate::algorithm::warm_start::{RowInitializer, WarmStart, WarmStartRules};
use crate::data::{Block, Names, ReadOptions, Shape};
use crate::replica::overlap::BucketSender;
use crate::rng::{Stream, stream};
use crate::schedule::Scheduled;
use crate::sharding::DynSharded;
use crate::table::{Params, TableSpec};
use crate::{Error, Result, Sums};
pub use baseline::Baseline;
use serde::{Serialize, de::DeserializeOwned};
use std::ops::ControlFlow;
use std::sync::Arc;
pub use survey::Survey;
pub(crate) use survey::{ClockLimits, CountsCache};

/// A unit of work: one block, processed by one lane in one clock of one epoch.
#[derive(Clone, Copy, Debug)]
pub struct Unit<'a> {
    /// The data.
    pub block: &'a Block,
    /// The epoch, counted from 0. In `begin`, this is the index of the initialization round instead.
    pub epoch: usize,
    /// The clock within the run, counted from 0. All lanes have the same number of clocks per epoch. Under
    /// `rotation:async`, where a lane may work on two epochs at once, this is the number of clocks in all
    /// earlier epochs plus [`Unit::visit`].
    pub clock: usize,
    /// The lane that owns the block.
    pub lane: usize,
    /// Number of lanes.
    pub lanes: usize,
    /// Under `rotation`, the index of the visiting row block; otherwise 0. If the table rows correspond to
    /// features, `block` holds only the data entries of the features in that row block. A data block yields
    /// one unit per row block and epoch.
    pub row_block: usize,
    /// The index of this visit among the lane's [`Unit::visits`] in this epoch, counted from 0. A model may
    /// initialize an accumulation over all row blocks at the first visit and finalize it at the last. For
    /// models that process blocks in parts ([`Plan::in_parts`]), it is the index of the part. In all other
    /// cases it is 0.
    pub visit: usize,
    /// Under `rotation`, the number of row-block visits per epoch. For models that process blocks in parts,
    /// the number of parts of this block. Otherwise it is 1, except in a [full pass](Algorithm::needs_full_pass).
    pub visits: usize,
    /// Whether this unit should add the evaluation terms that depend only on the tables, such as a penalty.
    /// It is true for exactly one of the units that see a given table row, so that each row counts once.
    pub counts_rows: bool,
    /// When evaluating a test block: the training block with the same rows, if it is known and the model
    /// requests it ([`ModelInfo::measures_beside`]). It includes the pairs that were held out for validation.
    #[doc(alias = "training_block")]
    pub beside: Option<&'a Block>,
    /// The run's seed.
    pub seed: u64,
    /// If present, a step can use this to release finished parts of its gradient ([`Plan::replicas`]) while
    /// it computes the rest.
    #[doc(alias = "bucket_sender")]
    pub leaving: Option<&'a BucketSender>,
}

impl<'a> Unit<'a> {
    /// Returns a unit for the first epoch of a single lane that has `block` and all table rows.
    pub fn single_lane(block: &'a Block) -> Unit<'a> {
        Unit {
            block,
            epoch: 0,
            clock: 0,
            lane: 0,
            lanes: 1,
            row_block: 0,
            visit: 0,
            visits: 1,
            counts_rows: false,
            beside: None,
            seed: 0,
            leaving: None,
        }
    }

    /// Returns whether this is the lane's last visit of the epoch. Always true if all rows are available.
    pub fn is_last_visit(&self) -> bool {
        self.visit + 1 >= self.visits
    }

    /// Returns the random stream for `purpose` in this block, epoch and row block. It does not depend on the
    /// worker or lane.
    pub fn rng(&self, purpose: &str) -> Stream {
        let keys = [u64::from(self.block.id), self.epoch as u64, self.row_block as u64];
        stream(self.seed, purpose, if self.row_block == 0 { &keys[..2] } else { &keys })
    }
}

/// How much of its tables a trained model needs in memory at once. Any value but `Whole` lets the model be
/// saved and applied without holding it in memory.
///
/// For such a model, [`Algorithm::readable`] must describe only the available rows ([`Table::range`](crate::Table::range)),
/// so that the texts for consecutive rows can be concatenated. [`Algorithm::metrics`] must compute the test
/// metrics from [`Axis::Whole`](crate::Axis::Whole) tables alone if there are no training sums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TableAccess {
    /// All rows of all tables.
    Whole,
    /// Blocks of this many classes, in order. [`Algorithm::measure`] treats them as visits.
    ClassBlocks(usize),
    /// The rows of the users and items that the ratings refer to. The engine may renumber both.
    RatedRows,
}

/// All strategies that work on shared tables.
pub const ANY_TABLE_STRATEGY: &[StrategyKind] =
    &[StrategyKind::Bsp, StrategyKind::Ssp, StrategyKind::Essp, StrategyKind::Asp, StrategyKind::AllReduce];

/// [`ANY_TABLE_STRATEGY`] plus `rotation`, for models whose work on a data entry touches one row of each
/// rotating table. `rotation` is the fastest for such models, because each table row is sent to each lane
/// once per epoch, whereas the other strategies send updates in every clock.
pub const ANY_STRATEGY: &[StrategyKind] = &[
    StrategyKind::Rotation,
    StrategyKind::Bsp,
    StrategyKind::Ssp,
    StrategyKind::Essp,
    StrategyKind::Asp,
    StrategyKind::AllReduce,
];

/// A function that takes a lane index and a callback, and passes each block of that lane to the callback
/// until the callback returns [`ControlFlow::Break`].
pub type LaneBlocks<'a> = dyn FnMut(usize, &mut dyn FnMut(&Block) -> ControlFlow<()>) -> Result<()> + 'a;

/// The data shape and run setup that are known when an algorithm is constructed.
#[derive(Clone, Copy, Debug)]
pub struct TrainingContext<'a> {
    /// The shape of the training data.
    pub shape: &'a Shape,
    /// The synchronization strategy.
    pub strategy: StrategyKind,
    /// The staleness bound s: a read at clock c includes all updates of clocks before c − s. `None` means
    /// unbounded.
    pub staleness: Option<u64>,
    /// Number of lanes.
    pub lanes: usize,
    /// Maximum number of epochs.
    pub epochs: usize,
    /// Whether the training data is in memory. If not (`--memory`), the data must be partitioned by rows.
    #[doc(alias = "in_memory")]
    pub at_hand: bool,
}

impl<'a> TrainingContext<'a> {
    /// Returns the context of a single lane with all rows in memory.
    pub fn single_lane(strategy: StrategyKind, shape: &'a Shape) -> TrainingContext<'a> {
        TrainingContext { shape, strategy, staleness: Some(0), lanes: 1, epochs: 1, at_hand: true }
    }
}

/// The partitioning of the data across lanes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(alias = "Partitioning")]
pub enum Cut {
    /// Each lane has some rows with all columns.
    #[default]
    Rows,
    /// Each lane has some columns of all rows, in one block whose ID is the lane index. The block holds all
    /// rows with their targets, but only the column range that [`share`](crate::placement::share) assigns to
    /// the lane, renumbered from 0. Test data is still partitioned by rows.
    Columns,
}

/// The properties of a constructed algorithm that the engine needs.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// The shared tables. Models refer to a table by its index in this list.
    pub tables: Vec<TableSpec>,
    /// The partitioning of the data.
    pub cut: Cut,
    /// Number of initialization rounds, in each of which `begin` is called for every block.
    pub rounds: usize,
    /// Approximate total bytes of local state that stay in memory.
    pub local_bytes: f64,
    /// Under `rotation`: whether a unit reads and writes only the parts of rotating tables that belong to the
    /// features (columns, items, words) in its block. Those are the matching rows of
    /// [`Axis::Feature`](crate::Axis::Feature) tables, and the matching columns of
    /// [`Axis::Output`](crate::Axis::Output) tables plus any columns beyond the features. Features that a
    /// worker's data does not touch then need not be sent to it, and read as zero there. Units with
    /// [`Unit::counts_rows`] may read everything.
    #[doc(alias = "has_sparse_access")]
    pub keeps_to_its_features: bool,
    /// Whether a clock may process part of a block. If so, and there are more clocks per epoch than blocks
    /// per lane, `step` is called several times per block and epoch ([`Unit::visits`]) and must use different
    /// samples each time. `begin` should then only inspect the samples. If this is false, the clocks for
    /// which no block is left do nothing.
    #[doc(alias = "splits_blocks")]
    pub in_parts: bool,
    /// The tables to replicate, if the model allows each lane its own parameters.
    pub replicas: Option<Replicated>,
}

/// The parameter and gradient tables of a model that supports per-lane replicas. Each is a flat array: one
/// row of `f32`.
///
/// With replicas, all tables are private to a lane. `begin` must not write to them, and `end_clock` sees the
/// gradient that the strategy produced for that lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replicated {
    /// The index of the table of parameters, which strategies average.
    pub parameters: usize,
    /// The index of the table that holds the sum of the per-sample gradients. `step` adds to it and
    /// `end_clock` resets it to 0. Its last two elements are the sample count and the sum of the per-sample
    /// losses.
    pub gradient: usize,
}

impl Plan {
    /// Returns a plan with these tables, data partitioned by rows and one initialization round.
    pub fn new(tables: Vec<TableSpec>) -> Plan {
        Plan {
            tables,
            cut: Cut::Rows,
            rounds: 1,
            local_bytes: 0.0,
            keeps_to_its_features: false,
            in_parts: false,
            replicas: None,
        }
    }
}

/// The result of an evaluation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Measured {
    /// Metric names and values in reporting order, such as `("train_objective", ..)` and `("test_rmse", ..)`.
    pub metrics: Vec<(&'static str, f64)>,
    /// Whether the model has converged, for example because the duality gap is below its tolerance. `None` if
    /// the model has no convergence test. Runs that reach their epoch limit without converging report this.
    pub converged: Option<bool>,
}

/// Converts the metrics of a model that has no convergence test.
impl From<Vec<(&'static str, f64)>> for Measured {
    fn from(metrics: Vec<(&'static str, f64)>) -> Measured {
        Measured { metrics, converged: None }
    }
}

/// The settings of a model.
///
/// Document each field with its meaning, unit, range and default, and reject unknown keys with
/// `#[serde(deny_unknown_fields, default)]`. The methods are called before any data is read.
pub trait Settings: Serialize + DeserializeOwned + Default + Clone + Send + Sync {
    /// Adjusts the read options for settings that affect how data is read, such as a file of pairs. Models
    /// never open files themselves.
    #[doc(alias = "adjust_read_options")]
    fn reading(&self, _options: &mut ReadOptions) {}

    /// Returns whether several workers on one machine train data of this shape faster than one. For `None`,
    /// returns whether any such data exists. The answer must depend only on sizes, so that a given run is
    /// always parallelized the same way.
    #[doc(alias = "benefits_from_parallelism")]
    fn gains_from_workers(&self, _shape: Option<&Shape>) -> bool {
        false
    }

    /// Adapts the settings to a run that starts from a trained model, for example by resolving `auto` to a solver
    /// that can. Returns the conditions of that run, or `None` if the model does not implement
    /// [`Algorithm::warm_start`]. It is called whenever the settings of such a run are parsed, so it must be idempotent.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] naming a setting that rules out a warm start.
    fn prepare_warm_start(&mut self) -> Result<Option<WarmStartRules>> {
        Ok(None)
    }

    /// Adapts the settings to a run with several blocks per lane, for example by resolving `auto` to a solver that
    /// supports them. Returns false if the settings need a single block per lane.
    fn prepare_for_many_blocks(&mut self, _strategy: StrategyKind) -> bool {
        true
    }
}

/// Settings that construct algorithm `A`; see [`crate::model::model_with`].
///
/// A released [`Algorithm::Config`] cannot gain fields or enum variants without breaking its users. An
/// algorithm that needs more settings defines a superset type, implements this trait for it, and converts its
/// `Config` to that type in [`Algorithm::new`]. Its `Config` must still parse the settings of new runs.
pub trait Build<A: Algorithm>: Settings {
    /// Constructs the algorithm, as [`Algorithm::new`] does.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with the invalid setting, its value and the allowed values.
    fn build(&self, context: &TrainingContext) -> Result<(A, Plan)>;
}

/// A learning algorithm, defined by what it computes on a block of data and the shared tables.
///
/// On every rank, the engine calls `begin` once per initialization round and then `step` once per epoch for
/// each block of the hosted lanes. Between clocks it combines what the lanes wrote to the tables. With one
/// lane nothing is copied, and the calls amount to the serial algorithm.
pub trait Algorithm: Sized + Send + Sync + 'static {
    /// Static metadata of the model.
    #[doc(alias = "metadata")]
    const ABOUT: &'static ModelInfo;
    /// The names of the files that [`Algorithm::readable`] may write. Those of an earlier model are removed when a resumed run
    /// saves its own.
    const EXPORTS: &'static [&'static str] = &[];
    /// The user-facing settings.
    type Config: Settings;
    /// Per-block state, such as assignments or dual variables. It moves with the block and is checkpointed.
    type Local: Serialize + DeserializeOwned + Send + 'static;

    /// Constructs the algorithm and its plan, identically on every rank. Validates the settings against the
    /// data and the run setup, and adapts step sizes to both.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with the invalid setting, its value and the allowed values.
    fn new(config: &Self::Config, context: &TrainingContext) -> Result<(Self, Plan)>;

    /// Makes the algorithm start from the parameters of a parent, identically on every rank. Called once, directly
    /// after construction. Returns the initializers of the tables that start from the parent's values. All solver state
    /// must be consistent with those values. `plan` may change, except for its tables.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if this solver cannot start from the parent.
    fn warm_start(&mut self, _start: &Arc<WarmStart>, _plan: &mut Plan) -> Result<Vec<RowInitializer>> {
        Err(warm_start::unsupported(Self::ABOUT.name))
    }

    /// Inspects the training data once, identically on every rank, and rejects data that cannot be learned
    /// from. Returns the number of clocks per epoch needed to keep the summed updates of `lanes` lanes from
    /// overshooting. `blocks(lane, visit)` passes each block of any lane to `visit`. On several processes this may
    /// send the blocks to every rank, so implement [`Algorithm::survey_lanes`] for large data.
    ///
    /// # Errors
    /// Returns [`Error::Data`] or [`Error::Usage`] with the problem and its fix, or any error from `blocks`.
    #[doc(alias = "inspect_data")]
    fn survey(&self, _lanes: usize, _seed: u64, _blocks: &mut LaneBlocks) -> Result<usize> {
        Ok(1)
    }

    /// Does the work of [`Algorithm::survey`] with [`Survey::reduce`] or [`Survey::fold`], which send no blocks. The
    /// engine calls this method, whose default calls `survey`.
    ///
    /// # Errors
    /// Returns the errors of [`Algorithm::survey`].
    fn survey_lanes(&self, data: &mut Survey) -> Result<usize> {
        self.survey(data.lanes, data.seed, &mut |lane, visit| data.broadcast_lane(lane, visit))
    }

    /// Returns the name of the setting with the size of a mini-batch, if [`Algorithm::survey`] requests a clock for each. The
    /// engine then reports mini-batches that are much larger.
    fn batch_setting(&self) -> Option<&'static str> {
        None
    }

    /// Reorders the rows of a training block for `step`. Called once before `begin`, and not for test blocks.
    /// The order must depend only on the block and the seed.
    #[doc(alias = "reorder_rows")]
    fn arrange(&self, _block: &mut Block, _seed: u64) {}

    /// Creates a block's local state, and may write to the tables. In round r > 0, `local` is the state from
    /// round r − 1.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the block cannot be used.
    #[doc(alias = "initialize")]
    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<Self::Local>) -> Result<Self::Local>;

    /// Returns whether [`Algorithm::begin`] reads or writes any table. If not, `rotation` sends no row blocks
    /// during initialization.
    fn begin_uses_tables(&self) -> bool {
        true
    }

    /// Converts a block's local state from a checkpoint, if the run resumes with a change to or from `rotation`. `cells`
    /// holds the block as `step` now receives it: split by [`Unit::row_block`], or whole.
    fn adapt_local(&self, _cells: &[&Block], _local: &mut Self::Local) {}

    /// Runs one pass over a block. The engine sizes blocks so that a unit takes at most about 50 ms.
    ///
    /// # Errors
    /// Returns [`Error::Diverged`] if training cannot continue.
    fn step(&self, unit: &Unit, params: &mut Params, local: &mut Self::Local, sums: &mut Sums) -> Result<()>;

    /// Finishes a clock, given the sums of all lanes and the combined tables, which are bitwise identical on
    /// every rank.
    ///
    /// Only strategies that keep complete tables in lockstep (`allreduce`, `bsp`, one lane) can provide this,
    /// so a model that needs it must allow no others. With [`Plan::replicas`], it may be called separately
    /// for each lane with that lane's sums and tables.
    ///
    /// # Errors
    /// Returns the same errors as [`Algorithm::step`].
    fn end_clock(&self, _sums: &Sums, _params: &mut Params) -> Result<()> {
        Ok(())
    }

    /// Returns the indices of tables that only [`Algorithm::end_clock`] writes. `allreduce` then needs no second copy of them
    /// to find a lane's updates, and panics if a lane writes to one.
    fn end_clock_tables(&self) -> &'static [usize] {
        &[]
    }

    /// Returns whether the epoch with index `epoch` can change the model or its metrics. The engine reuses the
    /// previous evaluation if it cannot, and rejects runs that would stop before the first change.
    fn changes_model(&self, _epoch: usize) -> bool {
        true
    }

    /// Returns whether a lane must see the updates of all earlier epochs to the
    /// [`Axis::Whole`](crate::Axis::Whole) tables. Otherwise, under `rotation:async`, it may start an epoch
    /// before the other lanes' updates of the previous one have arrived.
    fn needs_merged_tables(&self) -> bool {
        false
    }

    /// Returns the coordinate-descent interface, for models that allow [`StrategyKind::Scheduled`].
    fn scheduled(&self) -> Option<&dyn Scheduled<Self::Local>> {
        None
    }

    /// Returns the model's solver for [sharded features](crate::sharding), if it uses one. The engine then
    /// calls the solver to train and to evaluate the training data, and does not synchronize the tables. Such a
    /// solver needs a synchronous strategy, and [`serial::Serial`] cannot run it.
    fn sharded(&self) -> Option<&dyn DynSharded> {
        None
    }

    /// Evaluates a block with the current parameters and adds the results to `sums`. `local` is the state of
    /// a training block, or `None` for a test block.
    ///
    /// Under `rotation` this is called once per row-block visit. Values that depend on all visits, such as
    /// the maximum score over all classes, are kept in [`Sums::carried`] until [`Unit::is_last_visit`]. With
    /// [`ModelInfo::measures_by_lap`], only the rows of [`Unit::row_block`] are available; otherwise all rows
    /// are.
    #[doc(alias = "evaluate")]
    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Self::Local>, sums: &mut Sums);

    /// Evaluates this model, the parent in `start`, on a held-out block with the columns of the new model. Returns false if
    /// it cannot; [`Algorithm::measure`] then gets the block without the columns that the parent lacks.
    fn measure_as_parent(&self, _start: &WarmStart, _block: &Block, _sums: &mut Sums) -> bool {
        false
    }

    /// Returns whether [`Algorithm::measure_rows`] covers everything that the training metrics need from the
    /// rotating tables. `rotation` then evaluates each row on the worker that holds it instead of gathering the tables.
    /// `metrics` must not read those tables, and `measure` only for held-out blocks, as [`Plan::keeps_to_its_features`] allows.
    fn measures_rows(&self) -> bool {
        false
    }

    /// Adds the evaluation terms of `rows` of the first rotating table to `sums`, so that the workers share this work.
    /// If the engine uses this method, it passes each row exactly once.
    fn measure_rows(&self, _params: &Params, _rows: std::ops::Range<usize>, _sums: &mut Sums) {}

    /// Computes the metrics from the sums over all training blocks and any test blocks. Called on every rank
    /// with the same sums. It may read the tables, for example for regularization terms.
    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured;

    /// Returns the trivial model that an evaluation compares this one with, identically on every rank. Classifiers and
    /// regressors need none. If the model [needs the training block](ModelInfo::measures_beside), `users_per_item` is
    /// the number of users of each item in the training data; otherwise it is empty.
    fn baseline(&self, _params: &Params, _users_per_item: &[u32]) -> Option<Baseline> {
        None
    }

    /// Returns a warning if the settings do not suit the data. Called on rank 0 after initialization.
    fn settings_warning(&self, _params: &Params) -> Option<String> {
        None
    }

    /// Returns a warning if training has produced a degenerate model. Called on rank 0 with the tables of the last epoch.
    fn result_warning(&self, _params: &Params) -> Option<String> {
        None
    }

    /// Calls `out(row, values)` with the prediction for each row of `block`, in order.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the model makes no predictions.
    fn predict(&self, _block: &Block, _params: &Params, _out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        Err(Error::Usage(format!("{} makes no predictions", Self::ABOUT.name)))
    }

    /// Returns the bytes that a worker with this number of blocks needs however few rows they have, beyond the tables and
    /// [`Plan::local_bytes`]. Temporary copies of a table are an example. They count toward `--memory`.
    fn working_bytes(&self, _blocks: usize) -> usize {
        0
    }

    /// Returns the bytes that [`Algorithm::measure`] needs for a held-out block of this many `users`, if the model
    /// [ranks items](ModelInfo::measures_beside). They count toward the `--memory` of `dunlin eval`.
    fn ranking_bytes(&self, _users: usize) -> usize {
        0
    }

    /// Returns whether the next clock must call [`Algorithm::step`] on every block of a lane. By default, the blocks are
    /// divided among the clocks of an epoch.
    ///
    /// A full pass has a fixed order. Its [`Unit::visit`] counts the clocks of the epoch with [`Plan::in_parts`], and
    /// otherwise the blocks of the lane.
    fn needs_full_pass(&self, _params: &Params) -> bool {
        false
    }

    /// Returns what [`Algorithm::measure`] would sum over all training data, up to rounding, if the solver has already
    /// computed that for the current model. The engine may then skip that pass until the run ends. The tables must not be
    /// partitioned.
    fn training_sums(&self, _params: &Params) -> Option<Sums> {
        None
    }

    /// Returns the number of rows, ratings or documents from which the training metrics can be estimated, if they only
    /// report progress. Until the run ends, [`Algorithm::measure`] may then get a sample of each block, together with the
    /// state of the whole block.
    fn evaluation_sample_size(&self) -> Option<usize> {
        None
    }

    /// Returns the number of rows, users or documents from which the test metrics can be estimated until the run ends. This is
    /// for models that take longer to evaluate a row than to train on it.
    fn test_sample_size(&self) -> Option<usize> {
        None
    }

    /// Returns whether the final training metrics come from an extra pass, in which [`Algorithm::measure`] gets the training
    /// blocks without their state. This is for models whose state only approximates what `predict` computes. It has no effect
    /// under `rotation`, or if the run keeps its best model.
    fn refits_training_rows(&self) -> bool {
        false
    }

    /// Returns the parts of the saved tables that inference and [`Algorithm::readable`] need at a time.
    fn table_access(&self) -> TableAccess {
        TableAccess::Whole
    }

    /// With [`TableAccess::ClassBlocks`], computes the scores of the available classes for `rows` of `block`.
    /// `scores` has shape (rows, all classes), and its other columns must not be changed.
    fn class_scores(
        &self,
        _block: &Block,
        _rows: std::ops::Range<usize>,
        _params: &Params,
        _scores: &mut [f32],
    ) {
    }

    /// With [`TableAccess::ClassBlocks`], converts the scores of all classes for one row into its prediction.
    fn finish_scores(&self, _scores: &mut [f32]) {}

    /// Returns the columns whose names [`Algorithm::readable`] uses, or `None` if it may use any. Given a
    /// list, the engine does not create the names of the other one-hot features.
    fn named_columns(&self, _params: &Params) -> Option<Vec<usize>> {
        None
    }

    /// Calls `out(file name, text)` for each human-readable file to save next to the model. The shape and
    /// names are those of the training data.
    #[doc(alias = "export_text")]
    fn readable(&self, _shape: &Shape, _names: &Names, _params: &Params, _out: &mut dyn FnMut(&str, String)) {
    }
}

// Aliases for the names of earlier releases.
#[doc(hidden)]
pub use self::TrainingContext as Conditions;
