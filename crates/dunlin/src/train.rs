//! The training loop, shared by every model, strategy and cluster backend.
//!
//! Each worker hosts a contiguous range of lanes (logical workers), and each lane owns a contiguous range of
//! data blocks. An epoch consists of *clocks*, in each of which every lane takes one step. Between two
//! *synchronization points*, the strategy alone decides which lanes wait for which. At a synchronization
//! point all lanes have completed the same clock and the tables are complete and identical on every worker.
//! Evaluation, checkpointing, lane migration and termination therefore happen only there. A point is either
//! scheduled (every `--eval-every` epochs) or requested through the stop protocol (`train/stop_protocol.rs`),
//! for example after an interrupt or when a time limit expires.
//!
//! The rotation strategies add these terms:
//!
//! - A *row block* is a range of table rows that circulates among the lanes.
//! - A *ring pass* is the period in which every row block visits every lane once. An epoch is one ring pass.
//! - A *cell* holds the entries of one data block whose columns belong to one row block.
//! - Rotating tables are *partitioned* if no worker ever holds them in full during training.
//!
//! `worker.rs` contains the control flow. It passes the shared `TrainingState` (`state.rs`) to these modules,
//! each of which keeps its own state private:
//!
//! | Module | Responsibility |
//! |---|---|
//! | `step`, `scheduled_rounds`, `sharded_epochs` | One clock of one lane |
//! | `evaluation` | Metrics and divergence detection |
//! | `early_stopping` | `--patience` and the best model |
//! | `checkpointing`, `resume` | Writing checkpoints and restoring them |
//! | `lane_migration`, `load_balancer` | Moving lanes from slow workers to fast ones |
//! | `recovery_state` | Continuing from memory after a worker failure |
//! | `stop_protocol`, `interrupt` | Stopping all lanes at a common clock |
//! | `parent_comparison` | Evaluating the model that the run started from |
//! | `model_export` | Gathering and saving the trained model |

mod block_cache;
mod block_pool;
mod checkpointing;
mod cluster_status;
mod dedicated_server;
mod early_stopping;
mod evaluation;
mod fingerprint;
mod fit;
mod interrupt;
mod lane;
mod lane_migration;
mod lane_state;
mod load_balancer;
mod model_export;
mod observer;
mod parent_comparison;
mod plan;
mod recovery_state;
mod resume;
mod scheduled_rounds;
mod sharded_epochs;
mod source;
pub mod staging;
mod state;
mod step;
mod stop_protocol;
mod strategy_factory;
mod tables;
mod warnings;
mod worker;

pub use interrupt::{INTERRUPTED, JOINING, StopToken, has_training_started, try_abandon_run};
pub use observer::Observer;
pub use source::Source;

use crate::algorithm::Algorithm;
use crate::data::ReadOptions;
use crate::model::{Model, model};
use crate::run::Run;
use crate::run::event::Outcome;
use crate::util::channel::CONTROL;
use crate::{Result, checkpoint};
use dunlin_comm::{Buffer, Cluster, Comm, Message};
use recovery_state::PreservedLanes;
use state::TrainingState;
use std::time::Duration;
use worker::Worker;

/// Trains model `A` on this rank.
///
/// # Blocking
/// Waits for other ranks as the strategy requires.
///
/// # Errors
/// Returns an error if the model, the data, the disk or another rank fails.
pub fn train<A: Algorithm>(
    run: &Run,
    source: &Source,
    comm: &mut Comm,
    observer: &mut dyn Observer,
) -> Result<Outcome> {
    train_model(&model::<A>(), run, source, comm, observer)
}

impl Model {
    /// Trains this model on this rank.
    ///
    /// # Blocking
    /// Waits for other ranks as the strategy requires.
    ///
    /// # Errors
    /// Returns an error if the model, the data, the disk or another rank fails.
    pub fn train(
        &self,
        run: &Run,
        source: &Source,
        comm: &mut Comm,
        observer: &mut dyn Observer,
    ) -> Result<Outcome> {
        train_model(self, run, source, comm, observer)
    }

    /// Returns a default run of this model on the data source `train`: one worker, one lane, 20 epochs, and
    /// the model's default settings and strategy.
    ///
    /// # Errors
    /// Returns [`crate::Error::Usage`] if the model's default strategy cannot be parsed, which is a bug in
    /// the model.
    pub fn run(&self, train: &str) -> Result<Run> {
        let strategy = self.strategies.first().map_or("bsp", |kind| kind.name()).parse()?;
        let settings = (self.defaults)();
        let read = self.reading(&settings, ReadOptions::default())?;
        Ok(Run { model: self.name.into(), train: train.into(), strategy, read, settings, ..Run::default() })
    }

    /// Trains `run` on an in-process cluster and returns the outcome.
    ///
    /// # Blocking
    /// Blocks until the run ends.
    ///
    /// # Errors
    /// Returns the first error of any rank.
    pub fn train_on(&self, cluster: &Cluster, run: &Run, source: &Source) -> Result<Outcome> {
        self.check_strategy(run.strategy.kind())?;
        let outcomes = cluster.run_closure(|comm| Ok(self.train(run, source, comm, &mut ())?))?;
        Ok(outcomes.into_iter().next().unwrap_or_default())
    }
}

/// Implements [`train`] for a type-erased model.
pub(crate) fn train_model(
    model: &Model,
    run: &Run,
    source: &Source,
    comm: &mut Comm,
    observer: &mut dyn Observer,
) -> Result<Outcome> {
    run.check(source.blocks())?;
    comm.waits.stall_timeout = Duration::from_secs_f64(run.stall_timeout);
    comm.limit_collectives(run.workers);
    source.check_same_data(comm, run)?;
    let is_in_memory = source.largest_block().is_none();
    let (algorithm, preserved) =
        match source.recovery.take_lanes(run, comm.rank()).map(PreservedLanes::into_lanes) {
            Some((algorithm, lanes)) => (algorithm, Some(lanes)),
            None => {
                let mut algorithm =
                    model.create(&run.settings, &run.training_context(&source.shape, is_in_memory))?;
                source.parent_of(run)?.map_or(Ok(()), |parent| algorithm.warm_start(&parent.start))?;
                (algorithm, None)
            }
        };
    strategy_factory::check(run, &*algorithm)?;
    model.check_transfer(run)?;
    run.transfer.check(algorithm.model().name, &algorithm.plan().tables)?;
    let recovery_plan = match !comm.locality().is_one_process() && tables::has_replicas(run, &*algorithm) {
        true => recovery_state::plan_recovery(comm, run, &source.recovery)?,
        false => None,
    };
    let checkpoint = match recovery_plan {
        Some(_) => None,
        None => checkpoint::find(comm, run, resume::needed_files(run, comm.rank()))?,
    };
    if comm.rank() >= run.workers {
        return dedicated_server::serve(&*algorithm, run, comm, checkpoint);
    }
    let resumed = checkpoint.as_ref().map(|(checkpoint, _)| &checkpoint.manifest);
    let lanes = recovery_state::planned_lanes(preserved, &*algorithm, run, source, comm, resumed)?;
    let state = TrainingState::new(algorithm, lanes, run, source, comm, observer);
    let outcome = Worker::new(state).run(recovery_plan, checkpoint);
    if comm.rank() == 0 {
        for server in run.workers..comm.size() {
            comm.send(server, CONTROL, Message::new(&None::<u64>, Buffer::new()))?;
        }
    }
    outcome
}

// Aliases for the names of earlier releases.
#[doc(hidden)]
pub use self::{has_training_started as has_begun, try_abandon_run as give_up};
pub use warnings::weighted_validation_warning;
