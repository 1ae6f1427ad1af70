//! The training loop, shared by every model, strategy and cluster backend.
//!
//! Each worker hosts a contiguous range of lanes, and each lane owns a contiguous range of blocks. Between
//! two *synchronization points*, the strategy alone decides which lanes wait for which. At a synchronization
//! point all lanes have completed the same clock and the tables are complete and identical on every worker.
//! Evaluation, checkpointing, lane migration and termination therefore happen only there. A point is either
//! scheduled (every `--eval-every` epochs) or requested through the stop protocol (`train/stop_protocol.rs`),
//! for example after an interrupt or when a time limit expires.

mod block_cache;
mod block_pool;
mod checkpointing;
mod dedicated_server;
mod early_stopping;
mod evaluation;
mod evaluator;
mod fingerprint;
mod fit;
mod interrupt;
mod lane;
mod lane_migration;
mod lane_state;
mod lifecycle;
mod load_balancer;
mod observer;
mod plan;
mod recovery;
mod scheduled_rounds;
mod source;
pub mod staging;
mod step;
mod stop_protocol;
mod strategy_factory;
mod sync_point;
mod tables;
mod warnings;

pub use interrupt::{INTERRUPTED, JOINING, StopToken, give_up, has_begun};
pub use observer::Observer;
pub use source::Source;

use crate::Result;
use crate::algorithm::Algorithm;
use crate::checkpoint::{self, Manifest, Position, VerifiedCheckpoint};
use crate::data::ReadOptions;
use crate::model::DynAlgorithm;
use crate::model::{Model, model};
use crate::placement::Placement;
use crate::run::Run;
use crate::run::event::{Event, Outcome, WorkerTimes};
use crate::strategy::async_rotation::order::Visit;
use crate::strategy::solo::Solo;
use crate::strategy::{Lanes, Strategy};
use crate::table::Params;
use crate::util::channel::CONTROL;
use checkpointing::Checkpointer;
use dedicated_server::serve;
use dunlin_comm::{Cluster, Comm, Message, Time};
use evaluator::Evaluator;
use lane::Lane;
use lane_migration::Migrator;
use plan::Plan;
use recovery::{PlannedLanes, PreservedLanes, RecoveryPlan};
use std::time::Duration;
use stop_protocol::StopProtocol;
use strategy_factory::RestoredState;
use tables::{is_partitioned, make_tables};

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
        let strategy = self.strategies.first().map_or("bsp", |kind| kind.word()).parse()?;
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
    let (algorithm, work) = match source.recovery.take_lanes(run, comm.rank()).map(PreservedLanes::into_lanes)
    {
        Some((algorithm, cut)) => (algorithm, Some(cut)),
        None => (model.create(&run.settings, &run.training_context(&source.shape, is_in_memory))?, None),
    };
    strategy_factory::check(run, &*algorithm)?;
    model.check_transfer(run)?;
    run.transfer.check(algorithm.model().name, &algorithm.plan().tables)?;
    let recovery_plan = match !comm.locality().is_one_process() && tables::has_replicas(run, &*algorithm) {
        true => recovery::plan_recovery(comm, run, &source.recovery)?,
        false => None,
    };
    let checkpoint = match recovery_plan {
        Some(_) => None,
        None => checkpoint::find(comm, run, wanted_files(run, comm.rank()))?,
    };
    if comm.rank() >= run.workers {
        return serve(&*algorithm, run, comm, checkpoint);
    }
    let resumed = checkpoint.as_ref().map(|(checkpoint, _)| &checkpoint.manifest);
    let worker = Worker::new((algorithm, work), run, source, comm, observer, resumed)?;
    let outcome = worker.run(recovery_plan, checkpoint);
    if comm.rank() == 0 {
        for server in run.workers..comm.size() {
            comm.send(server, CONTROL, Message::default())?;
        }
    }
    outcome
}

/// Returns a filter for the checkpoint files that `rank` reads: the shared tables and the files of its own
/// lanes. If the checkpoint used another strategy, rows may be in any lane's file, so the rank reads them
/// all.
fn wanted_files(run: &Run, rank: usize) -> impl Fn(&Manifest, &str) -> bool {
    let hosted = Placement::even(run.lanes, run.workers).lanes_of(rank);
    move |manifest, name| {
        let is_own = hosted.clone().any(|lane| name == checkpoint::lane_file(lane));
        let is_partitioned_differently = manifest.run.strategy != run.strategy && !hosted.is_empty();
        name == checkpoint::TABLES || is_own || (is_partitioned_differently && name != checkpoint::BEST)
    }
}

/// The state of one worker during training.
///
/// Its methods, in the submodules, do the work that involves the lanes, tables and strategy together. The
/// [`Checkpointer`], [`Evaluator`], [`Migrator`] and [`StopProtocol`] own the rest of the state.
struct Worker<'a> {
    algorithm: Box<dyn DynAlgorithm>,
    run: &'a Run,
    source: &'a Source,
    comm: &'a mut Comm,
    observer: &'a mut dyn Observer,
    plan: Plan,
    params: Params,
    lanes: Vec<Lane>,
    clocks: Lanes,
    strategy: Box<dyn Strategy>,
    restored: RestoredState,
    /// Number of clocks before the first epoch, used by the initialization rounds of `Algorithm::begin`.
    rounds: u64,
    /// Clocks spent in evaluation laps. The strategy counts them although they train nothing.
    evaluation_clocks: u64,
    /// Row-block visits to the hosted lanes, recorded for `--log-order`.
    visits: Vec<Visit>,
    /// The latest synchronization point that was reached.
    position: Position,
    /// The latest synchronization point that was fully processed.
    last_sync: Position,
    /// The time at which training continued after that point.
    running_since: Time,
    /// Seconds of initialization before the first step.
    start_seconds: f64,
    times: WorkerTimes,
    /// The time and epoch count of the last progress event.
    last_progress: (Time, f64),
    /// Number of strategy remarks already emitted.
    remarks: usize,
    stop_protocol: StopProtocol,
    checkpointer: Checkpointer<'a>,
    evaluator: Evaluator<'a>,
    migrator: Migrator<'a>,
}

impl<'a> Worker<'a> {
    fn new(
        (algorithm, work): (Box<dyn DynAlgorithm>, Option<PlannedLanes>),
        run: &'a Run,
        source: &'a Source,
        comm: &'a mut Comm,
        observer: &'a mut dyn Observer,
        resumed: Option<&Manifest>,
    ) -> Result<Worker<'a>> {
        let clocks = Lanes::new(Placement::even(run.lanes, run.workers), comm.rank(), 0);
        let (plan, lanes) = recovery::planned_lanes(work, &*algorithm, run, source, comm, resumed)?;
        let rows = lanes.first().map_or(0, |l| l.rows.start)..lanes.last().map_or(0, |l| l.rows.end);
        let start = comm.now();
        let params = make_tables(&*algorithm, run, rows);
        let init_seconds = comm.now().since(start).as_secs_f64();
        let rounds = (algorithm.plan().rounds * plan.row_blocks.len().max(1)) as u64;
        let migrator = Migrator::new(&*algorithm, run, source, &lanes);
        Ok(Worker {
            algorithm,
            run,
            source,
            comm,
            observer,
            plan,
            params,
            lanes,
            clocks,
            strategy: Box::new(Solo::default()),
            restored: RestoredState::default(),
            rounds,
            evaluation_clocks: 0,
            visits: Vec::new(),
            position: Position { seconds: init_seconds, ..Position::default() },
            last_sync: Position::default(),
            running_since: Time(0),
            start_seconds: 0.0,
            times: WorkerTimes::default(),
            last_progress: (Time(0), 0.0),
            remarks: 0,
            stop_protocol: StopProtocol::default(),
            checkpointer: Checkpointer::new(run),
            evaluator: Evaluator::new(run),
            migrator,
        })
    }

    /// Trains from the recovery plan after a worker failure, from a checkpoint, or from scratch.
    /// `checkpoint` includes the reasons why newer checkpoints were skipped.
    fn run(
        mut self,
        recovery_plan: Option<RecoveryPlan>,
        checkpoint: Option<(VerifiedCheckpoint, Vec<String>)>,
    ) -> Result<Outcome> {
        let outcome = self.train(recovery_plan, checkpoint);
        if let Err(error) = &outcome {
            self.preserve_after(error);
        }
        outcome
    }

    fn train(
        &mut self,
        recovery_plan: Option<RecoveryPlan>,
        checkpoint: Option<(VerifiedCheckpoint, Vec<String>)>,
    ) -> Result<Outcome> {
        let (checkpoint, skipped_checkpoints) = checkpoint.map_or((None, Vec::new()), |(f, c)| (Some(f), c));
        if let Some(checkpoint) = &checkpoint {
            self.restore(checkpoint)?;
        }
        let _interrupt_guard = interrupt::InterruptGuard::begin(self);
        self.check_comparing()?;
        let are_metrics_known = self.are_metrics_known();
        let recovered_clock = recovery_plan.as_ref().map(|recovery_plan| recovery_plan.clock);
        recovery_plan.map_or(Ok(()), |recovery_plan| self.apply_recovery_plan(recovery_plan))?;
        let is_resumed =
            recovered_clock.is_some() || checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.is_start());
        let clock = recovered_clock.unwrap_or(if is_resumed { self.clock_of(self.position) } else { 0 });
        self.last_sync = self.position;
        self.evaluator.commit();
        self.clocks.clocks.fill(clock);
        self.strategy = self.make_strategy()?;
        self.restored.rows.clear();
        // Merged tables agree on all workers only at the end of a lap, and the schedule pipeline is empty
        // only at the end of a stretch of rounds. A run can stop only at those clocks.
        let stretch = self.plan.schedule.as_ref().map(|plan| (self.rounds, plan.stretch() as u64));
        let stops = stretch.unwrap_or((0, self.plan.row_blocks.len() as u64));
        self.stop_protocol = StopProtocol::install(self.comm, self.run.workers, clock, stops);
        self.comm.barrier()?;
        self.source.recovery.clear_state();
        if are_metrics_known {
            self.announce(is_resumed, &skipped_checkpoints);
        }
        self.running_since = self.comm.now();
        self.checkpointer.start_timer(stops.1, clock, self.running_since);
        if !is_resumed {
            let clocks_per_round = self.plan.row_blocks.len().max(1);
            for round in (0..=self.rounds).step_by(clocks_per_round).skip(1) {
                self.run_to(round)?;
            }
            self.start_seconds =
                self.position.seconds + self.comm.now().since(self.running_since).as_secs_f64();
        }
        if !are_metrics_known {
            let metrics = self.evaluate()?.metrics;
            self.check_targets(&metrics)?;
            self.announce(is_resumed, &skipped_checkpoints);
        }
        // Resuming a finished run with the same stop criteria returns its result without training another
        // epoch.
        let has_same_stop_criteria = |manifest: &Manifest| {
            let stopped_early = manifest.ended.as_deref() == Some("patience");
            manifest.run.stop.until == self.run.stop.until
                && (!stopped_early || manifest.run.patience == self.run.patience)
        };
        let resumes_from_disk = checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.is_start());
        let ended = checkpoint.map(|checkpoint| checkpoint.manifest).filter(has_same_stop_criteria);
        if let Some(reason) = ended.and_then(|manifest| manifest.ended) {
            if reason == "patience" && self.comm.rank() == 0 {
                let text =
                    "the run already stopped early because of --patience; increase --patience to continue"
                        .into();
                self.observer.event(&Event::Warning { text });
            }
            return self.finish(reason);
        }
        if resumes_from_disk
            && self.lacks_evaluation()
            && let Some(reason) = self.synchronize().map_err(|error| self.checkpointer.annotate(error))?
        {
            return self.finish(reason);
        }
        let reason = self.epochs().map_err(|error| self.checkpointer.annotate(error))?;
        self.finish(reason)
    }

    /// Runs the epoch loop and returns the stop reason.
    fn epochs(&mut self) -> Result<String> {
        loop {
            let last = self.run.stop.epochs;
            if self.position.epochs >= last {
                return Ok("epochs".to_string());
            }
            let next = (self.position.epochs / self.run.eval_every + 1) * self.run.eval_every;
            let next = Position { epochs: next.min(last), ..Position::default() };
            let clock = self.run_to(self.clock_of(next))?.saturating_sub(self.rounds) as usize;
            self.position.epochs = clock / self.plan.clocks_per_epoch;
            self.position.clock = clock % self.plan.clocks_per_epoch;
            if let Some(reason) = self.synchronize()? {
                return Ok(reason);
            }
        }
    }

    /// Returns the number of clocks from the start of the run to `position`.
    fn clock_of(&self, position: Position) -> u64 {
        self.rounds + (position.epochs * self.plan.clocks_per_epoch + position.clock) as u64
    }
}
