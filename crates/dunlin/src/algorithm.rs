//! The trait that a model implements: what to compute. How updates travel and where ranks live is not its
//! business.

pub mod metadata;
pub mod serial;
pub mod strategy_spec;

use crate::algorithm::metadata::About;
pub use crate::algorithm::strategy_spec::StrategyKind;
use crate::data::{Block, Names, ReadOptions, Shape};
use crate::replica::overlap::Leaving;
use crate::rng::{Stream, stream};
use crate::schedule::Scheduled;
use crate::table::{Params, TableSpec};
use crate::{Error, Result, Sums};
use serde::{Serialize, de::DeserializeOwned};
use std::ops::ControlFlow;

/// A piece of work: one block, in one clock of one epoch, by one lane.
#[derive(Clone, Copy, Debug)]
pub struct Unit<'a> {
    /// The data.
    pub block: &'a Block,
    /// Which pass over the data, from 0. In `begin`, the round.
    pub epoch: usize,
    /// Clock within the run, from 0; every lane has as many clocks in an epoch. Under `rotation:async`, where lanes may
    /// be in two epochs at a time, those of the epochs before and [`Unit::visit`].
    pub clock: usize,
    /// The lane that owns the block.
    pub lane: usize,
    /// Number of lanes.
    pub lanes: usize,
    /// Under `rotation`: which block of rows is visiting; `block` holds the entries of these columns only, and a
    /// data block has as many units in an epoch as there are row blocks. Elsewhere 0.
    pub row_block: usize,
    /// Which of the [`Unit::visits`] of this epoch to the lane it is, from 0: the first may begin what is gathered over
    /// all row blocks, the last may end it. For models that take blocks in parts ([`Plan::in_parts`]), which visit to the block.
    /// Elsewhere 0.
    pub visit: usize,
    /// Visits of row blocks in an epoch, or to the block: 1 where all rows are at hand and blocks are taken whole.
    pub visits: usize,
    /// While measuring: true for one unit of all to which the rows at hand are at hand. It adds what is measured of the tables
    /// themselves, such as a penalty, so that each row counts once.
    pub counts_rows: bool,
    /// While measuring a test block, for models that ask for it ([`About::measures_beside`]): the training block of the same rows, if
    /// it is known.
    pub beside: Option<&'a Block>,
    /// The run's seed.
    pub seed: u64,
    /// Where a step may give away its gradient ([`Plan::replicas`]) while it computes the rest, if anybody waits for that.
    pub leaving: Option<&'a Leaving>,
}

impl<'a> Unit<'a> {
    /// The first epoch of one lane that has `block` and all rows.
    pub fn alone(block: &'a Block) -> Unit<'a> {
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

    /// True at the last visit of an epoch to the lane; always where all rows are at hand.
    pub fn is_last_visit(&self) -> bool {
        self.visit + 1 >= self.visits
    }

    /// The random stream of this block, epoch and row block for `purpose`: the same whichever worker or lane asks.
    pub fn rng(&self, purpose: &str) -> Stream {
        let keys = [u64::from(self.block.id), self.epoch as u64, self.row_block as u64];
        stream(self.seed, purpose, if self.row_block == 0 { &keys[..2] } else { &keys })
    }
}

/// The strategies over shared tables, for models that allow any of them.
pub const ANY_TABLE_STRATEGY: &[StrategyKind] =
    &[StrategyKind::Bsp, StrategyKind::Ssp, StrategyKind::Essp, StrategyKind::Asp, StrategyKind::AllReduce];

/// The same and `rotation`: for models whose work on an entry reads and writes one row of each rotating table.
/// `rotation` is the fastest for these: rows travel once a lap, not an update a clock.
pub const ANY_STRATEGY: &[StrategyKind] = &[
    StrategyKind::Rotation,
    StrategyKind::Bsp,
    StrategyKind::Ssp,
    StrategyKind::Essp,
    StrategyKind::Asp,
    StrategyKind::AllReduce,
];

/// Gives the blocks of a lane to a function, one after the other, until it has seen enough.
pub type LaneBlocks<'a> = dyn FnMut(usize, &mut dyn FnMut(&Block) -> ControlFlow<()>) -> Result<()> + 'a;

/// All that is known when a model is made: the data, and how it will be trained on them.
#[derive(Clone, Copy, Debug)]
pub struct Conditions<'a> {
    /// Of the training data.
    pub shape: &'a Shape,
    /// How updates travel.
    pub strategy: StrategyKind,
    /// At clock c a read holds at least all updates of clocks before c − this; `None` knows no bound.
    pub staleness: Option<u64>,
    /// Number of lanes.
    pub lanes: usize,
    /// Passes over the data that the run has at most.
    pub epochs: usize,
    /// False where no process has all rows in memory (`--memory`): then data are cut by rows.
    pub at_hand: bool,
}

impl<'a> Conditions<'a> {
    /// One lane in lock-step with itself, all rows in memory.
    pub fn alone(strategy: StrategyKind, shape: &'a Shape) -> Conditions<'a> {
        Conditions { shape, strategy, staleness: Some(0), lanes: 1, epochs: 1, at_hand: true }
    }
}

/// How the data are cut for several lanes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cut {
    /// Each lane has some rows with all columns.
    #[default]
    Rows,
    /// Each lane has some columns of all rows: one block, which has its number as id, all rows with their targets, and the columns
    /// [`share`](crate::placement::share)(columns, lanes, lane) alone, counted from 0. Test blocks are cut by rows as ever.
    Columns,
}

/// What the engine has to know of a model that was made.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// The shared tables. Their order gives their numbers.
    pub tables: Vec<TableSpec>,
    /// How the data are cut.
    pub cut: Cut,
    /// Clocks that `begin` takes.
    pub rounds: usize,
    /// Bytes of local state of all blocks together that stay in memory, about.
    pub local_bytes: f64,
    /// Under `rotation`: true if a unit reads and writes, of the tables that rotate, only what belongs to features
    /// (columns, items, words) that are in its block: these rows of tables on [`Axis::Feature`](crate::Axis::Feature),
    /// these columns of tables on [`Axis::Output`](crate::Axis::Output) and those beyond the features. Then what the data of a worker
    /// do not touch need not travel to it, and is zero there. Units that count rows ([`Unit::counts_rows`]) may read everything.
    pub keeps_to_its_features: bool,
    /// True if a clock may have a part of a block: with more clocks an epoch than a lane has blocks, each block is visited several
    /// times ([`Unit::visits`]), and the model takes other samples of it each time; `begin` looks at them only. Else clocks without a block do nothing.
    pub in_parts: bool,
    /// For a model whose lanes may each have parameters of their own.
    pub replicas: Option<Replicated>,
}

/// Which tables those have that every lane may have for itself: flat arrays, one row of f32 each. All tables are then the lane's own;
/// `begin` writes to none of them, and `end_clock` sees the gradient of the lanes that it is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replicated {
    /// The table of θ, which strategies average.
    pub parameters: usize,
    /// That of the gradient, Σ ∇f over samples, which `step` adds to and `end_clock` sets to 0 again. Its last two numbers are how many
    /// samples that are, and Σ f.
    pub gradient: usize,
}

impl Plan {
    /// These tables, rows for each lane, and one clock to begin.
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

/// What an evaluation has found.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Measured {
    /// Names and values, e.g. `("train_objective", ..)`, `("test_rmse", ..)`, in the order in which they are told.
    pub metrics: Vec<(&'static str, f64)>,
    /// Whether the model is done by them (duality gap below tolerance); `None` if it could never tell. Epochs that are used up
    /// before it is are told as such.
    pub converged: Option<bool>,
}

/// Of a model that never tells that it is done.
impl From<Vec<(&'static str, f64)>> for Measured {
    fn from(metrics: Vec<(&'static str, f64)>) -> Measured {
        Measured { metrics, converged: None }
    }
}

/// Settings of a model, every field documented with meaning, unit, range and default; and what they say before there are data.
/// Unknown keys are errors (`#[serde(deny_unknown_fields, default)]`).
pub trait Settings: Serialize + DeserializeOwned + Default + Clone + Send + Sync {
    /// Adds what they say of how data are read, such as a file of pairs: models open no files.
    fn reading(&self, _options: &mut ReadOptions) {}

    /// True if several workers on one machine train data of this shape faster than one does; `None` asks whether there are
    /// such data at all. By sizes alone: the same run is always shared out alike.
    fn gains_from_workers(&self, _shape: Option<&Shape>) -> bool {
        false
    }
}

/// Settings that construct algorithm `A`; see [`crate::model::model_with`].
///
/// A released [`Algorithm::Config`] cannot gain fields or enum variants without breaking its users. An algorithm that needs more
/// settings defines a superset type, implements this trait for it, and converts its `Config` to that type in [`Algorithm::new`].
pub trait Build<A: Algorithm>: Settings {
    /// Constructs the algorithm, as [`Algorithm::new`] does.
    ///
    /// # Errors
    /// [`Error::Usage`] with the invalid setting, its value and the allowed values.
    fn build(&self, at: &Conditions) -> Result<(A, Plan)>;
}

/// A learning algorithm: what to compute on a block of data with shared tables.
///
/// The engine calls, on every rank, for the blocks of the lanes it hosts: `begin` once per round, then `step`
/// for every block in every epoch, and between clocks combines what the lanes wrote to the tables. With one
/// lane nothing is copied and the calls are the plain serial algorithm.
pub trait Algorithm: Sized + Send + Sync + 'static {
    /// What is the same for every run of it.
    const ABOUT: &'static About;
    /// What a user can set.
    type Config: Settings;
    /// State that belongs to a data block (assignments, duals): stays with it, and is checkpointed.
    type Local: Serialize + DeserializeOwned + Send + 'static;

    /// Makes the model, on every rank alike, and says what the engine has to know of it: checks the settings against the data and
    /// against how it will be trained, and suits its steps to both.
    ///
    /// # Errors
    /// [`Error::Usage`] naming the setting, what was given and what is allowed.
    fn new(config: &Self::Config, at: &Conditions) -> Result<(Self, Plan)>;

    /// Looks over the training data once, on every rank alike: refuses what cannot be learned from, and says how many clocks an
    /// epoch needs so that the sum of the updates of `lanes` lanes does not overshoot. `blocks(lane, take)` gives the blocks of a lane
    /// to `take`, wherever they are.
    ///
    /// # Errors
    /// [`Error::Data`] or [`Error::Usage`]: what the data lack, and what to do; what `blocks` gives.
    fn survey(&self, _lanes: usize, _seed: u64, _blocks: &mut LaneBlocks) -> Result<usize> {
        Ok(1)
    }

    /// Puts the rows of a training block into the order in which `step` wants them. Called once, before
    /// `begin`; test blocks stay as they are. Must depend on the block and the seed alone.
    fn arrange(&self, _block: &mut Block, _seed: u64) {}

    /// Makes a block's local state; may write tables. In round r > 0 it is given round r − 1's.
    ///
    /// # Errors
    /// [`Error::Data`] if the block cannot be used.
    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<Self::Local>) -> Result<Self::Local>;

    /// One pass over a block. The engine keeps units at most about 50 ms long by the size of blocks.
    ///
    /// # Errors
    /// [`Error::Diverged`] where going on makes no sense.
    fn step(&self, unit: &Unit, params: &mut Params, local: &mut Self::Local, sums: &mut Sums) -> Result<()>;

    /// Called once per clock with the sums of all lanes and the combined tables, with the same bits on every
    /// rank; only strategies that keep whole replicas in lock-step (`allreduce`, `bsp`, one lane) can offer that. Models that
    /// need it name no others. For models with [`Plan::replicas`] it may be called for each lane by itself, with the lane's own sums and tables.
    ///
    /// # Errors
    /// As `step`.
    fn end_clock(&self, _sums: &Sums, _params: &mut Params) -> Result<()> {
        Ok(())
    }

    /// How it is trained variable by variable, for models that allow [`StrategyKind::Scheduled`].
    fn scheduled(&self) -> Option<&dyn Scheduled<Self::Local>> {
        None
    }

    /// Adds the measures of a block under the current parameters: with its local state for a training block, `None` for a
    /// test block.
    ///
    /// Under `rotation` it is called for all visits of row blocks in turn; what can only be told once all have been (the largest of
    /// all classes' scores) is carried in [`Sums::carried`] until [`Unit::is_last_visit`]. With [`About::measures_by_lap`] only the rows
    /// of [`Unit::row_block`] are at hand, else all rows.
    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Self::Local>, sums: &mut Sums);

    /// What the sums over all training blocks and, if there are any, all test blocks come to. Called on every rank with the same sums;
    /// may read the tables (regularisation terms).
    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured;

    /// Predictions for each row of `block`, in order: `out(row, values)`.
    ///
    /// # Errors
    /// [`Error::Usage`] where the model predicts nothing.
    fn predict(&self, _block: &Block, _params: &Params, _out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        Err(Error::Usage(format!("{} makes no predictions", Self::ABOUT.name)))
    }

    /// What a person would want to read of a trained model: `out(file name, text)` for every file that goes beside
    /// it into the run folder. Shape and names are those of the training data.
    fn readable(&self, _shape: &Shape, _names: &Names, _params: &Params, _out: &mut dyn FnMut(&str, String)) {
    }
}
