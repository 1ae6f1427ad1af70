//! The training loop, the same for every model, strategy and cluster.
//!
//! Each worker hosts a contiguous range of lanes, and each lane a contiguous range of blocks. Between two
//! *synchronisation points* the strategy alone decides who waits for whom; at such a point all lanes have done the
//! same clock, the tables are complete and equal everywhere, and the run is evaluated, saved, or ended. They are
//! planned, where evaluations are due, or asked for (`train/halt.rs`): by the user, or because time is up.

mod block_cache;
mod block_pool;
mod checkpointing;
mod early_stopping;
mod evaluate;
mod fingerprint;
mod fit;
mod interrupt;
mod lane;
mod lane_state;
mod lifecycle;
mod load_balancer;
mod migration;
mod observer;
mod plan;
mod recovery;
mod rounds;
mod serve;
mod source;
pub mod staging;
mod step;
mod stop_protocol;
mod strategies;
mod sync;
mod tables;

pub use interrupt::{INTERRUPTED, JOINING, StopToken, give_up, has_begun};
pub use observer::Observer;
pub use source::Source;

use crate::Result;
use crate::algorithm::Algorithm;
use crate::checkpoint::{self, Found, Manifest, Position, Writing};
use crate::data::ReadOptions;
use crate::model::Learner;
use crate::model::{Model, model};
use crate::placement::Hosting;
use crate::run::Run;
use crate::run::event::{Event, Outcome, WorkerTimes};
use crate::schedule;
use crate::strategy::async_rotation::order::Visit;
use crate::strategy::solo::Solo;
use crate::strategy::{Lanes, Report, Strategy};
use crate::table::Params;
use crate::util::channel::CONTROL;
use dunlin_comm::{Cluster, Comm, Message, Time};
use early_stopping::Kept;
use lane::Lane;
use load_balancer::Dealer;
use plan::Plan;
use recovery::{Cut, Way, Work};
use serve::serve;
use stop_protocol::Halt;

use checkpointing::Stretch;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use tables::{is_spread, make_tables};

/// Trains model `A` on this rank.
///
/// # Blocking
/// On the other ranks, as the strategy says.
///
/// # Errors
/// What the model, the data, the disk or another rank did wrong.
pub fn train<A: Algorithm>(
    run: &Run,
    source: &Source,
    comm: &mut Comm,
    observer: &mut dyn Observer,
) -> Result<Outcome> {
    train_model(&model::<A>(), run, source, comm, observer)
}

impl Model {
    /// Trains it on this rank.
    ///
    /// # Blocking
    /// On the other ranks, as the strategy says.
    ///
    /// # Errors
    /// What the model, the data, the disk or another rank did wrong.
    pub fn train(
        &self,
        run: &Run,
        source: &Source,
        comm: &mut Comm,
        observer: &mut dyn Observer,
    ) -> Result<Outcome> {
        train_model(self, run, source, comm, observer)
    }

    /// A run of it on `train`: one worker, one lane, 20 epochs, its own settings and strategy.
    ///
    /// # Errors
    /// [`crate::Error::Usage`] for a word that is no strategy; a bug of the model's.
    pub fn run(&self, train: &str) -> Result<Run> {
        let strategy = self.strategies.first().map_or("bsp", |kind| kind.word()).parse()?;
        let settings = (self.defaults)();
        let read = self.reading(&settings, ReadOptions::default())?;
        Ok(Run { model: self.name.into(), train: train.into(), strategy, read, settings, ..Run::default() })
    }

    /// Trains `run` on a cluster within this process and returns what came out.
    ///
    /// # Blocking
    /// Until the run has ended.
    ///
    /// # Errors
    /// The first error of any rank.
    pub fn train_on(&self, cluster: &Cluster, run: &Run, source: &Source) -> Result<Outcome> {
        self.check_strategy(run.strategy.kind())?;
        let outcomes = cluster.run_closure(|comm| Ok(self.train(run, source, comm, &mut ())?))?;
        Ok(outcomes.into_iter().next().unwrap_or_default())
    }
}

/// [`train`] for an entry in the list of models.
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
    source.check_same(comm, run)?;
    let at_hand = source.largest_block().is_none();
    let (algorithm, work) = match source.left.take_work(run, comm.rank()).map(Work::into_lanes) {
        Some((algorithm, cut)) => (algorithm, Some(cut)),
        None => (model.create(&run.settings, &run.conditions(&source.shape, at_hand))?, None),
    };
    strategies::check(run, &*algorithm)?;
    model.check_transfer(run)?;
    run.transfer.check(algorithm.model().name, &algorithm.plan().tables)?;
    let way = match !comm.place().is_one_process() && tables::has_replicas(run, &*algorithm) {
        true => recovery::way_on(comm, run, &source.left)?,
        false => None,
    };
    let found = match way {
        Some(_) => None,
        None => checkpoint::find(comm, run, wanted_files(run, comm.rank()))?,
    };
    if comm.rank() >= run.workers {
        return serve(&*algorithm, run, comm, found);
    }
    let outcome = Worker::new((algorithm, work), run, source, comm, observer, found)?.run(way);
    if comm.rank() == 0 {
        for server in run.workers..comm.size() {
            comm.send(server, CONTROL, Message::default())?;
        }
    }
    outcome
}

/// Which files of a checkpoint `rank` reads: the tables, and of the lanes its own; all if rows were elsewhere then.
fn wanted_files(run: &Run, rank: usize) -> impl Fn(&Manifest, &str) -> bool {
    let hosted = Hosting::even(run.lanes, run.workers).lanes_of(rank);
    move |manifest, name| {
        let is_own = hosted.clone().any(|lane| name == checkpoint::lane_file(lane));
        let is_cut_otherwise = manifest.run.strategy != run.strategy && !hosted.is_empty();
        name == checkpoint::TABLES || is_own || (is_cut_otherwise && name != checkpoint::BEST)
    }
}

/// A worker in training.
struct Worker<'a> {
    algorithm: Box<dyn Learner>,
    run: &'a Run,
    source: &'a Source,
    comm: &'a mut Comm,
    observer: &'a mut dyn Observer,
    params: Params,
    lanes: Vec<Lane>,
    clocks: Lanes,
    strategy: Box<dyn Strategy>,
    clocks_per_epoch: usize,
    /// Clocks before the first epoch: those of the rounds of `begin`.
    rounds: u64,
    /// The ranges of rows that go round; none unless the strategy is `rotation`.
    row_blocks: Vec<Range<usize>>,
    /// The checkpoint to go on from, until the run has begun, and what is wrong with newer ones.
    found: Option<(Found, Vec<String>)>,
    /// Clocks of laps that measured and trained nothing; the strategy counts them.
    measured: u64,
    /// Rows of spread tables that a checkpoint had, or lanes that move: by table and first row.
    found_rows: BTreeMap<(usize, usize), Vec<u8>>,
    /// What a checkpoint says that rounding has left of updates: by lane, table and numbers.
    found_carries: BTreeMap<usize, Vec<(u16, Vec<u8>)>>,
    /// Lanes that go on in the middle of a run, and whether with the state of another.
    renewed: BTreeMap<usize, bool>,
    /// How variables are scheduled, if the strategy is `scheduled`.
    schedule: Option<schedule::Plan>,
    /// Cells of each block, training and test.
    cells: (usize, usize),
    /// Rank 0: whether lanes should move.
    dealer: Dealer,
    /// What strategies measured before lanes moved last.
    report_before: Report,
    /// The visits of row blocks to the hosted lanes, if they are to be written down.
    visits: Vec<Visit>,
    /// To be told once the run has been announced.
    warning: Option<String>,
    /// The last synchronisation point, and the last that was done with.
    at: Position,
    synced: Position,
    running_since: Time,
    times: WorkerTimes,
    last_progress: (Time, f64),
    halt: Halt,
    /// The last checkpoint that was begun or gone on from.
    saved: Position,
    /// While it is on its way to the disk.
    writing: Option<Writing>,
    /// The last one that is complete, as far as this rank knows, and the one before.
    complete: Option<Position>,
    complete_before: Option<Position>,
    /// Rank 0: how long it is from one moment at which the run can be saved to the next.
    stretch: Stretch,
    losses: Vec<f64>,
    /// How many of the strategy's remarks were told.
    remarks: usize,
    /// Metrics of the last evaluation.
    metrics: Option<BTreeMap<String, f64>>,
    /// The best one, if evaluations are compared.
    kept: Kept,
    /// The same at the last synchronisation point that was done with.
    kept_then: Kept,
    /// Why the run ends if its epochs are done now.
    by_epochs: &'static str,
}

impl<'a> Worker<'a> {
    fn new(
        (algorithm, work): (Box<dyn Learner>, Option<Cut>),
        run: &'a Run,
        source: &'a Source,
        comm: &'a mut Comm,
        observer: &'a mut dyn Observer,
        found: Option<(Found, Vec<String>)>,
    ) -> Result<Worker<'a>> {
        let clocks = Lanes::new(Hosting::even(run.lanes, run.workers), comm.rank(), 0);
        let before = found.as_ref().map(|(found, _)| &found.manifest);
        let (plan, lanes) = recovery::cut(work, &*algorithm, run, source, comm, before)?;
        let Plan { clocks_per_epoch, row_blocks, schedule, warning, .. } = plan;
        let rows = lanes.first().map_or(0, |l| l.rows.start)..lanes.last().map_or(0, |l| l.rows.end);
        let start = comm.now();
        let params = make_tables(&*algorithm, run, rows);
        let initialised = comm.now().since(start).as_secs_f64();
        let rounds = (algorithm.plan().rounds * row_blocks.len().max(1)) as u64;
        let dealer = migration::dealer(&*algorithm, run, source);
        Ok(Worker {
            algorithm,
            run,
            source,
            comm,
            observer,
            params,
            cells: lanes.first().map_or((1, 1), |lane| (lane.cells, lane.test_cells)),
            lanes,
            clocks,
            strategy: Box::new(Solo::default()),
            clocks_per_epoch,
            rounds,
            row_blocks,
            found,
            measured: 0,
            found_rows: BTreeMap::new(),
            found_carries: BTreeMap::new(),
            renewed: BTreeMap::new(),
            schedule,
            dealer,
            report_before: Report::default(),
            visits: Vec::new(),
            warning,
            at: Position { seconds: initialised, ..Position::default() },
            synced: Position::default(),
            running_since: Time(0),
            times: WorkerTimes::default(),
            last_progress: (Time(0), 0.0),
            halt: Halt::default(),
            saved: Position::default(),
            writing: None,
            complete: None,
            complete_before: None,
            stretch: Stretch::default(),
            losses: Vec::new(),
            remarks: 0,
            metrics: None,
            kept: Kept::default(),
            kept_then: Kept::default(),
            by_epochs: "epochs",
        })
    }

    /// Trains as `way` says after a loss, from a checkpoint, or from the start.
    fn run(mut self, way: Option<Way>) -> Result<Outcome> {
        let outcome = self.train(way);
        if let Err(error) = &outcome {
            self.leave_after(error);
        }
        outcome
    }

    fn train(&mut self, way: Option<Way>) -> Result<Outcome> {
        let (found, complaints) = self.found.take().map_or((None, Vec::new()), |(f, c)| (Some(f), c));
        if let Some(found) = &found {
            self.restore(found)?;
        }
        let _watch = interrupt::Watch::begin(self);
        self.check_comparing()?;
        let is_named = self.knows_targets();
        let halfway = way.as_ref().map(|way| way.clock);
        way.map_or(Ok(()), |way| self.take_way(way))?;
        let is_begun = halfway.is_some() || found.as_ref().is_some_and(|found| !found.is_start());
        let clock = halfway.unwrap_or(if is_begun { self.clock_of(self.at) } else { 0 });
        (self.synced, self.kept_then) = (self.at, self.kept.clone());
        self.clocks.clocks.fill(clock);
        self.strategy = self.make_strategy()?;
        self.found_rows.clear();
        // Merged tables are the same everywhere only at the end of a lap; rounds of variables have all come back only at
        // the end of a stretch.
        let stretch = self.schedule.as_ref().map(|plan| (self.rounds, plan.stretch() as u64));
        let stops = stretch.unwrap_or((0, self.row_blocks.len() as u64));
        self.halt = Halt::install(self.comm, self.run.workers, clock, stops);
        self.comm.barrier()?;
        self.source.left.forget_state();
        if is_named {
            self.announce(is_begun, &complaints);
        }
        self.running_since = self.comm.now();
        self.stretch.begin(stops.1, clock, self.running_since);
        if !is_begun {
            let clocks_per_round = self.row_blocks.len().max(1);
            for round in (0..=self.rounds).step_by(clocks_per_round).skip(1) {
                self.run_to(round)?;
            }
            self.stretch.start = self.at.seconds + self.comm.now().since(self.running_since).as_secs_f64();
        }
        if !is_named {
            let named = self.evaluate()?.metrics;
            self.check_targets(&named)?;
            self.announce(is_begun, &complaints);
        }
        // Who asks again for what is done gets it, not an epoch more.
        let asks_the_same = |then: &Manifest| {
            let is_patient = then.ended.as_deref() == Some("patience");
            then.run.stop.until == self.run.stop.until
                && (!is_patient || then.run.patience == self.run.patience)
        };
        let goes_on_from_disk = found.as_ref().is_some_and(|found| !found.is_start());
        let ended = found.map(|found| found.manifest).filter(asks_the_same);
        if let Some(reason) = ended.and_then(|then| then.ended) {
            if reason == "patience" && self.comm.rank() == 0 {
                let text = "the run has ended by its --patience; a greater one has it go on".into();
                self.observer.event(&Event::Warning { text });
            }
            return self.finish(reason);
        }
        if goes_on_from_disk
            && self.lacks_evaluation()
            && let Some(reason) = self.synchronise().map_err(|error| self.with_last_checkpoint(error))?
        {
            return self.finish(reason);
        }
        let reason = self.epochs().map_err(|error| self.with_last_checkpoint(error))?;
        self.finish(reason)
    }

    /// Trains epoch by epoch; why it ended.
    fn epochs(&mut self) -> Result<String> {
        loop {
            let last = self.run.stop.epochs;
            if self.at.epochs >= last {
                return Ok("epochs".to_string());
            }
            let next = (self.at.epochs / self.run.eval_every + 1) * self.run.eval_every;
            let next = Position { epochs: next.min(last), ..Position::default() };
            let clock = self.run_to(self.clock_of(next))?.saturating_sub(self.rounds) as usize;
            self.at.epochs = clock / self.clocks_per_epoch;
            self.at.clock = clock % self.clocks_per_epoch;
            if let Some(reason) = self.synchronise()? {
                return Ok(reason);
            }
        }
    }

    /// Clocks done at `position`, from the start of the run.
    fn clock_of(&self, position: Position) -> u64 {
        self.rounds + (position.epochs * self.clocks_per_epoch + position.clock) as u64
    }
}
