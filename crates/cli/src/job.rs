//! The job that every rank of a training run runs.

mod admission;
mod inputs;
mod signature;

pub(crate) use signature::Signature;

use crate::console::{Console, note, out};
use crate::folder::RunFolder;
use crate::interrupt;
use crate::losses::Losses;
use crate::places::{check_file, no_folder};
use crate::source::read_source;
use crate::usher::Usher;
use admission::Admission;
use dunlin::bring::{Brought, bring};
use dunlin::comm::Job;
use dunlin::comm::{self, Cluster, Comm};
use dunlin::event::{Event, Outcome};
use dunlin::passing::Passing;
use dunlin::run::{CHECKPOINT_SECONDS, Run};
use dunlin::table::Params;
use dunlin::train::{INTERRUPTED, JOINING, Observer, Source, has_begun};
use dunlin::{Error, Result};
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The data of the last run of this process that lost a rank, with what it has left on them.
static LEFT: Mutex<Option<Arc<Source>>> = Mutex::new(None);

fn left() -> MutexGuard<'static, Option<Arc<Source>>> {
    LEFT.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A training run, as it is sent to ranks in other processes.
#[derive(Serialize, Deserialize)]
pub(crate) struct TrainJob {
    /// The [`Run`] in JSON: settings have no fixed type, which a compact encoding would need.
    run: String,
    /// True to say nothing while it runs.
    quiet: bool,
    /// True to print all events on standard output.
    events: bool,
    /// Data read before the ranks were started; ranks in other processes read for themselves.
    #[serde(skip)]
    source: Option<Arc<Source>>,
    /// The same run was begun before and has lost a rank: how the data were understood is known.
    is_again: bool,
    /// How workers on other hosts are validated. Processes on one host share their flags and files.
    admission: Option<Admission>,
    /// Who lets newcomers in, if that is planned. Ranks other than 0 have none.
    #[serde(skip)]
    usher: Option<Arc<Mutex<Usher>>>,
}

impl TrainJob {
    /// Trains `run` on `cluster`, on data that were read, if they were. It is `quiet`, prints all `events`, and goes on after the loss of a rank if
    /// it `is_elastic`.
    ///
    /// # Errors
    /// The first error of any rank.
    pub(crate) fn run(
        run: &Run,
        cluster: Cluster,
        source: Option<Source>,
        [quiet, events, is_elastic]: [bool; 3],
    ) -> Result<Option<Outcome>> {
        let is_lossy = is_elastic && matches!(cluster, Cluster::Processes(_) | Cluster::Hosts(_));
        // For its checkpoints, where a run has no folder: of use after a loss.
        let spare = (is_lossy && run.out.is_none()).then(|| Passing::new("spare"));
        let spare = spare.and_then(|folder| {
            let cannot = |error| note(&format!("dunlin: warning: no checkpoints in case of a loss: {error}"));
            folder.map_err(cannot).ok()
        });
        let mut run = run.clone();
        if let Some(spare) = &spare {
            run.spare = Some(spare.path().into());
            run.checkpoint.seconds = Some(CHECKPOINT_SECONDS);
        }
        let (mut cluster, mut losses) = (cluster, Losses::default());
        let text = |run: &Run| serde_json::to_string(run).map_err(|error| Error::Usage(error.to_string()));
        let usher = Usher::new(&run, &mut cluster).map(|usher| Arc::new(Mutex::new(usher)));
        let mut job = TrainJob {
            run: text(&run)?,
            quiet,
            events,
            source: source.map(Arc::new),
            is_again: false,
            admission: Admission::new(&run, &cluster),
            usher,
        };
        loop {
            JOINING.store(false, Ordering::Relaxed);
            JOINING.fetch_or(interrupt::leaves(), Ordering::Relaxed); // a signal may just have come
            let ended = cluster.run(&job);
            interrupt::may_leave(false);
            let error = match ended {
                Ok(outcomes) => {
                    let outcome = outcomes.into_iter().next();
                    job.tell(|usher| outcome.iter().for_each(|outcome| usher.end(&outcome.reason)));
                    return Ok(outcome);
                }
                Err(error) => error,
            };
            if let Some(rejection) = admission::take_rejection() {
                return Err(rejection);
            }
            if interrupt::leaves() {
                job.tell(Usher::hand_over);
                return Ok(None);
            }
            let clock = left().as_ref().and_then(|left| left.left_at());
            let way_on = if is_elastic { losses.way_on(&error, clock, &run, &cluster) } else { None };
            if let Some(way) = way_on {
                job.tell(|usher| usher.pause(&error));
                (run, cluster) = way;
                job.admission.iter_mut().for_each(|admission| admission.restart(&run));
                job = TrainJob { run: text(&run)?, source: None, is_again: true, ..job };
                continue;
            }
            job.tell(|usher| usher.fail(&error));
            return Err(match error {
                // A signal to all processes may end one that has just been started and does not hear it yet.
                comm::Error::Lost(_) if INTERRUPTED.load(Ordering::Relaxed) && !has_begun() => {
                    Error::Interrupted("interrupted before training began; nothing is lost".into())
                }
                comm::Error::Failed { status: comm::Lost::INTERRUPTED, .. } if job.is_again => {
                    let place =
                        run.out.as_ref().map(|out| format!("; go on with --out {} --resume", out.display()));
                    Error::Interrupted(format!(
                        "interrupted as the ranks joined again{}",
                        place.unwrap_or_default()
                    ))
                }
                comm::Error::Lost(lost)
                    if lost.rank == 0 && job.usher.is_none() && matches!(cluster, Cluster::Hosts(_)) =>
                {
                    let cause = format!(
                        "{}; to go on, start the same command with --resume on all hosts",
                        lost.cause
                    );
                    comm::Error::Lost(comm::Lost { cause, ..lost }).into()
                }
                error => error.into(),
            });
        }
    }

    fn tell(&self, news: impl FnOnce(&mut Usher)) {
        if let Some(usher) = &self.usher {
            news(&mut usher.lock().unwrap_or_else(PoisonError::into_inner));
        }
    }

    /// The data: as they were read before, or as the last run of this process has left them.
    fn source(&self, run: &Run, comm: &mut Comm) -> Result<Arc<Source>> {
        if let Some(source) = &self.source {
            return Ok(source.clone());
        }
        // It stays there until the run has begun: another rank may be lost before.
        let left = left().clone().filter(|_| self.is_again);
        let is_there = left.as_ref().is_some_and(|left| left.has_lanes(run, comm.rank()));
        let tells = comm.rank() == 0 && !self.quiet && !self.is_again;
        comm.describe("nothing yet: it was reading the data");
        let load = |staged: Option<Brought>, rank: usize| match left.clone().filter(|_| is_there) {
            Some(left) => Ok(left),
            None => Self::read(staged.as_ref().map_or(run, |staged| &staged.run), left, (rank == 0, tells)),
        };
        let Some(admission) = &self.admission else { return load(None, comm.rank()) };
        admission.check_configuration(comm, run)?;
        let staged = bring(comm, run, !is_there, |what| {
            if tells {
                note(&format!("dunlin: {what}"));
            }
        });
        let staged = staged.map_err(|error| admission.reject(comm, error))?;
        let loaded = load(staged, comm.rank());
        admission.check_data(comm, run, loaded)
    }

    /// Reads the data, and carries over the state `left` by the previous attempt.
    fn read(run: &Run, left: Option<Arc<Source>>, verbosity: (bool, bool)) -> Result<Arc<Source>> {
        if let Some(left) = &left {
            left.forget_lanes();
        }
        let read = read_source(run, verbosity)?;
        Ok(Arc::new(match left {
            Some(left) => read.go_on_from(&left),
            None => read,
        }))
    }

    fn train(&self, comm: &mut Comm) -> Result<Outcome> {
        let run: Run = serde_json::from_str(&self.run).map_err(|error| Error::Usage(error.to_string()))?;
        // On hosts those that have come are in the run.
        let workers = comm.size().saturating_sub(run.servers).max(1);
        let run = Run { workers, servers: comm.size() - workers, ..run };
        let model = dunlin_models::find(&run.model)?;
        // Where others may come at any time, one may go.
        let leaves = comm.rank() > 0 && run.cluster.starts_with("join") && run.out.is_some();
        interrupt::may_leave(leaves);
        comm.waits.warn = Some(Box::new(|text| note(&format!("dunlin: warning: {text}"))));
        let keeps = self.source(&run, comm)?;
        let source = &*keeps;
        let fits = model.check_copies(&run, source.shape(), source.names());
        match &self.admission {
            Some(admission) => admission.finish(comm, fits)?,
            None => fits?,
        }
        if run.memory.is_some() {
            let estimate = model.check_budget(
                &run,
                (source.shape(), source.names()),
                source.largest_block().unwrap_or(0),
            )?;
            if comm.rank() == 0 && !self.quiet {
                note(&format!("dunlin: memory of a worker, about: {}", estimate.words()));
            }
        }
        let mut observer = Watcher {
            console: (comm.rank() == 0 && !self.quiet).then(Console::new),
            usher: self.usher.clone(),
            prints: comm.rank() == 0 && self.events,
            folder: match &run.out {
                Some(out) if comm.rank() == 0 => {
                    Some(RunFolder::open(out, &run, source).map_err(|error| no_folder(out, error))?)
                }
                _ => None,
            },
        };
        if let (Some(order), 0) = (&run.log_order, comm.rank()) {
            check_file("--log-order", order)?; // which may be in the run folder, now that this is there
        }
        let outcome = model.train(&run, source, comm, &mut observer);
        if let Err(error) = &outcome {
            *left() = Some(keeps).filter(|_| !comm.place().is_one_process());
            observer.event(&Event::Failed { text: error.to_string() });
            observer.folder.iter_mut().for_each(|folder| folder.failed(error));
        }
        if outcome.as_ref().is_ok_and(|outcome| outcome.reason == "interrupted") {
            interrupt::tell_ended();
        }
        outcome
    }
}

impl Job for TrainJob {
    const NAME: &'static str = "train";
    type Out = Outcome;

    fn body(&self, comm: &mut Comm) -> comm::Result<Outcome> {
        Ok(self.train(comm)?)
    }
}

/// Passes events on to whoever wants them.
struct Watcher {
    console: Option<Console>,
    /// True to print events for another program.
    prints: bool,
    folder: Option<RunFolder>,
    usher: Option<Arc<Mutex<Usher>>>,
}

impl Observer for Watcher {
    fn event(&mut self, event: &Event) {
        if let Event::Warning { text } = event {
            note(&format!("dunlin: warning: {text}"));
        }
        let line = || serde_json::to_string(event).unwrap_or_default();
        if self.prints && out(&line()).is_err() {
            INTERRUPTED.store(true, Ordering::Relaxed); // the program for which this run is has gone
        }
        self.console.iter_mut().for_each(|console| console.event(event));
        self.folder.iter_mut().for_each(|folder| folder.event(event));
        if let Some(usher) = &self.usher {
            usher.lock().unwrap_or_else(PoisonError::into_inner).event(event);
        }
    }

    fn check(&mut self) -> Result<()> {
        self.folder.as_ref().map_or(Ok(()), RunFolder::check)
    }

    fn wants_model(&self) -> bool {
        self.folder.is_some()
    }

    fn finished(&mut self, params: Option<&Params>, source: &Source) -> Result<()> {
        self.folder.iter_mut().try_for_each(|folder| folder.finished(params, source))
    }
}
