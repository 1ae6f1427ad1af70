//! The training job that every rank runs.

mod elected;
mod event_line;
mod finished;
mod input;
mod input_files;
mod partitioned;
mod progress;
mod recovery;
mod signature;
mod validated_run;
mod validation;

pub(crate) use input::{InMemory, match_parent};
pub use input::{legacy_fallback, load_source, log_data_warnings};
pub use signature::differing_options;
pub use validated_run::{Completion, ValidatedRun, select_strategy};

use crate::admission::AdmissionController;
use crate::cluster::{ClusterOptions, ClusterSpec};
use crate::console::{log_line, print_line};
use crate::control::RunControl;
use crate::election::Signature;
use crate::output_paths::{check_file, run_inputs};
use crate::run_dir::{RunDir, check_shared};
use crate::signals;
use dunlin::comm::Job;
use dunlin::comm::session::Session;
use dunlin::comm::{self, Cluster, Comm, Hosts};
use dunlin::run::event::{Event, Outcome};
use dunlin::run::{CHECKPOINT_SECONDS, Run};
use dunlin::table::Params;
use dunlin::train::staging::stage_inputs;
use dunlin::train::{INTERRUPTED, Observer, Source};
use dunlin::{Error, Result};
use dunlin_os::sync::lock;
use dunlin_os::temp_dir::TempDir;
use dunlin_os::time::unix_time;
use dunlin_store::RunWriter;
use event_line::EventContext;
use input::{Loader, resumed_fingerprint};
use progress::{ProgressPrinter, Spinner};
use recovery::TrainingRun;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use validation::Validation;

/// The environment variable in which a launcher, such as the Python package, explains why it could not prepare this
/// rank's input files. The rank joins the run only to end it with that error, so that the others do not wait for it.
const INPUT_ERROR_VARIABLE: &str = "DUNLIN_INPUT_ERROR";

/// The output that a training job prints.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Output {
    quiet: bool,
    events: bool,
    exports: bool,
    accepts_estimates: bool,
    /// The Unix time at which the job began to load its data.
    started_at: f64,
}

impl Output {
    /// Creates the output options. `quiet` suppresses the progress on standard error, and `events` streams
    /// all events to standard output as JSON lines.
    pub fn new(quiet: bool, events: bool) -> Output {
        Output { quiet, events, exports: true, accepts_estimates: false, started_at: unix_time() }
    }

    /// Sets whether the training metrics in the progress and the events may be estimates. By default they are exact.
    pub fn with_estimates(self, accepts_estimates: bool) -> Output {
        Output { accepts_estimates, ..self }
    }
}

/// Trains `run` on `backend`, recovering from failures if `options` allow it.
///
/// `source` is the data if it is already loaded; otherwise each rank loads it.
///
/// # Errors
/// Returns [`Error::Usage`] if the cluster options are invalid, and otherwise the first error of any rank
/// that the run does not recover from.
pub(crate) fn run(
    run: &Run,
    backend: &ClusterSpec,
    options: &ClusterOptions,
    source: Option<Source>,
    output: Output,
    control: &Arc<RunControl>,
) -> Result<Completion> {
    let train = |run: &Run, cluster| TrainJob::run(run, cluster, source, output, options.is_elastic, control);
    match (backend, &options.coordinator) {
        (ClusterSpec::Join(None), Some(coordinator)) => {
            elected::run(run, coordinator, options, control, train)
        }
        _ => train(run, backend.build_cluster(run.workers + run.servers, options, control)?)
            .map(Completion::of),
    }
}

/// Runs the training job and exits if this process is a rank started by [`ClusterSpec::Processes`], and
/// returns immediately otherwise. A program that uses that backend must call this first in `main`.
pub fn run_if_child() {
    signals::install_in_child();
    comm::child(&[comm::job::<TrainJob>()]);
}

/// A training job, in the form that is sent to ranks in other processes.
#[derive(Serialize, Deserialize)]
struct TrainJob {
    /// The [`Run`] as JSON. Model settings have no fixed schema, which the binary encoding would require.
    run: String,
    /// Whether to suppress progress output.
    quiet: bool,
    /// Whether to print all events to standard output.
    events: bool,
    /// Whether to save human-readable files with the model.
    exports: bool,
    /// See [`Observer::accepts_estimates`].
    accepts_estimates: bool,
    /// Data loaded before the ranks started. Ranks in other processes load their own.
    #[serde(skip)]
    source: Option<Arc<Source>>,
    /// The time that loading `source` took.
    load_seconds: f64,
    /// Whether the ranks agree on how to load the data, because none was loaded before they started.
    ranks_load_data: bool,
    /// The fingerprint of the data of the run that is resumed. Other hosts may not see its directory.
    resumed_fingerprint: Option<String>,
    /// Whether the run continues after a worker fails.
    can_recover: bool,
    /// Whether a stop signal makes a worker leave while the run continues.
    workers_can_leave: bool,
    /// Whether this attempt follows a failure, in which case the data format has already been logged.
    is_restart: bool,
    /// How workers on other hosts are validated. Processes on one host share their flags and files.
    validation: Option<Validation>,
    /// The admission controller, if `dunlin spot run` started this process. Only rank 0 uses it.
    #[serde(skip)]
    admission: Option<Arc<Mutex<AdmissionController>>>,
    /// The writer of this process's latest attempt as rank 0.
    #[serde(skip)]
    run_writer: Mutex<Option<RunWriter>>,
    /// The outcome with which this process has finished as rank 0, until another attempt opens the run directory.
    #[serde(skip)]
    saved_outcome: Mutex<Option<Outcome>>,
    /// The control handle of the process that runs this copy of the job.
    #[serde(skip, default = "RunControl::current")]
    control: Arc<RunControl>,
}

impl TrainJob {
    /// Trains `run` on `cluster`, using `source` if the data is already loaded. If `is_elastic` is set, the
    /// run restarts after a rank fails. Returns `None` if this process has no outcome to report.
    ///
    /// # Errors
    /// Returns the first error of any rank.
    fn run(
        run: &Run,
        mut cluster: Cluster,
        source: Option<Source>,
        output: Output,
        is_elastic: bool,
        control: &Arc<RunControl>,
    ) -> Result<Option<Outcome>> {
        let can_recover = is_elastic && matches!(cluster, Cluster::Processes(_) | Cluster::Hosts(_));
        // A run without a run directory needs a temporary one for its recovery checkpoints.
        let recovery_dir = (can_recover && run.out.is_none()).then(|| TempDir::new("recovery"));
        let recovery_dir = recovery_dir.and_then(|directory| {
            let warn =
                |error| log_line(&format!("dunlin: warning: recovery checkpoints are disabled: {error}"));
            directory.map_err(warn).ok()
        });
        let mut run = run.clone();
        if let Some(directory) = &recovery_dir {
            run.spare = Some(directory.path().into());
            run.checkpoint.seconds = Some(CHECKPOINT_SECONDS);
        }
        let job = TrainJob::new(&run, &mut cluster, source, output, can_recover, control);
        let mut training = TrainingRun::new(run, job, &cluster);
        let result = Session::new(cluster).run(&mut training);
        training.finish(result)
    }

    fn new(
        run: &Run,
        cluster: &mut Cluster,
        source: Option<Source>,
        Output { quiet, events, exports, accepts_estimates, started_at }: Output,
        can_recover: bool,
        control: &Arc<RunControl>,
    ) -> TrainJob {
        // A worker may leave only if workers can also join at any time.
        let has_min_workers = matches!(cluster, Cluster::Hosts(Hosts { least: Some(_), .. }));
        let workers_can_leave = run.out.is_some()
            && (run.cluster.starts_with("join") || (run.cluster == "env" && can_recover && has_min_workers));
        let admission = AdmissionController::new(run, cluster, control)
            .map(|controller| Arc::new(Mutex::new(controller)));
        TrainJob {
            run: String::new(),
            quiet,
            events,
            exports,
            accepts_estimates,
            load_seconds: if source.is_some() { unix_time() - started_at } else { 0.0 },
            ranks_load_data: source.is_none(),
            resumed_fingerprint: resumed_fingerprint(run),
            can_recover,
            workers_can_leave,
            source: source.map(Arc::new),
            is_restart: false,
            validation: Validation::new(run, cluster, control),
            admission,
            run_writer: Mutex::default(),
            saved_outcome: Mutex::default(),
            control: control.clone(),
        }
    }

    fn notify_admission(&self, action: impl FnOnce(&mut AdmissionController)) {
        if let Some(controller) = &self.admission {
            action(&mut lock(controller));
        }
    }

    /// Returns the data for this attempt, reusing what is already in memory where possible.
    fn source(&self, run: &Run, comm: &mut Comm) -> Result<Arc<Source>> {
        if let Some(source) = &self.source {
            return Ok(source.clone());
        }
        if let Ok(text) = std::env::var(INPUT_ERROR_VARIABLE) {
            return Err(comm::Error::Body(text).into());
        }
        self.validation.as_ref().map_or(Ok(()), Validation::check_has_partitions)?;
        // Keep the recovery state until training starts, because another rank may fail before then.
        let recovery_state = self.control.recovery_state().clone().filter(|_| self.is_restart);
        let log_format = comm.rank() == 0 && !self.quiet && !self.is_restart;
        let resumed = self.resumed_fingerprint.as_deref();
        let loader = Loader {
            run,
            resumed,
            log_warnings: comm.rank() == 0,
            log_format,
            keeps_backup: self.can_recover,
        };
        let with_recovery_state = |source: Source| match &recovery_state {
            Some(recovery_state) => Arc::new(source.recover_from(recovery_state)),
            None => Arc::new(source),
        };
        comm.set_status("loading the data");
        if self.ranks_load_data
            && let Some(source) = partitioned::load(
                loader,
                comm,
                recovery_state.as_deref(),
                self.validation.as_ref(),
                &self.control,
            )?
        {
            return Ok(with_recovery_state(source));
        }
        let reusable_source =
            recovery_state.clone().filter(|recovery_state| recovery_state.has_lanes(run, comm.rank()));
        let load = |run: &Run| match &reusable_source {
            Some(source) => Ok(source.clone()),
            None => {
                recovery_state.iter().for_each(|recovery_state| recovery_state.forget_lanes());
                Loader { run, ..loader }.load_all(1).map(with_recovery_state)
            }
        };
        let Some(validation) = &self.validation else { return load(run) };
        validation.check_configuration(comm, run)?;
        let staged = stage_inputs(comm, run, reusable_source.is_none(), |message| {
            if log_format {
                log_line(&format!("dunlin: {message}"));
            }
        });
        let staged = staged.map_err(|error| validation.reject(comm, error))?;
        let loaded = load(staged.as_ref().map_or(run, |staged| &staged.run));
        validation.check_data(comm, run, loaded)
    }

    /// Opens the run directory on rank 0. Also returns the warning for the case that training starts from scratch.
    fn open_run_dir(&self, out: &Path, run: &Run, source: &Source) -> Result<(RunDir, Option<String>)> {
        let mut previous = lock(&self.run_writer);
        let run_dir = RunDir::open(out, run, source, &self.control, previous.as_ref())?;
        // A leader that remains has already logged the point from which it recovers.
        let was_leader = previous.replace(run_dir.writer().clone()).is_some();
        if was_leader || !run.resume || dunlin::checkpoint::try_last(out)?.is_some() {
            return Ok((run_dir, None));
        }
        let out = out.display();
        let warning = match (run_dir.had_previous_run(), self.is_restart) {
            (true, _) => {
                Some(format!("the run in {out} has no checkpoint, so training restarts from scratch"))
            }
            (false, true) if !self.validation.as_ref().is_some_and(|validation| validation.has_failover) => {
                None
            }
            (false, true) => Some(format!(
                "the new leader finds no run in {out}, so training restarts from scratch; if training had begun, \
                 put --out on a shared file system or in a bucket to keep the progress of a failed leader"
            )),
            (false, false) => {
                if !self.quiet {
                    log_line(&format!("dunlin: {out} has no run to resume; starting from scratch"));
                }
                None
            }
        };
        Ok((run_dir, warning))
    }

    fn train(&self, comm: &mut Comm) -> Result<Outcome> {
        let run: Run = serde_json::from_str(&self.run).map_err(|error| Error::Usage(error.to_string()))?;
        // In a dynamic cluster, the size of the run is the number of ranks that joined.
        let workers = comm.size().saturating_sub(run.servers).max(1);
        let run = Run { workers, servers: comm.size() - workers, ..run };
        let model = dunlin_models::find(&run.model)?;
        if run.memory.is_some() {
            dunlin_os::memory::release_large_allocations_when_freed();
        }
        self.control.set_can_drain(comm.rank() > 0 && self.workers_can_leave);
        comm.waits.warn = Some(Box::new(|text| log_line(&format!("dunlin: warning: {text}"))));
        let load_start = comm.now();
        let shared_source = self.source(&run, comm)?;
        let load_seconds = self.load_seconds + comm.now().since(load_start).as_secs_f64();
        // The new source has adopted the recovery state. Dropping the old one frees its copies of the blocks.
        if let Some(recovery_state) = self.control.recovery_state().as_mut().filter(|_| self.is_restart) {
            *recovery_state = shared_source.clone();
        }
        dunlin_os::memory::release_free_memory();
        let source = &*shared_source;
        let memory_check = model.check_copies(&run, source.shape(), source.compact_names()).and_then(|()| {
            let data = (source.shape(), source.compact_names());
            run.memory
                .map(|_| model.check_budget(&run, data, source.largest_block().unwrap_or(0)))
                .transpose()
        });
        // Rank 0 also holds the names, so only its advice about --memory is sufficient.
        let estimate = match self.validation.is_some() || run.memory.is_some() {
            true => Validation::finish(self.validation.as_ref(), comm, memory_check)?,
            false => memory_check?,
        };
        if let Some(estimate) = estimate.filter(|_| comm.rank() == 0 && !self.quiet) {
            log_line(&format!("dunlin: estimated memory per worker: {}", estimate.describe()));
        }
        *lock(&self.saved_outcome) = None;
        let out = run.out.as_ref().filter(|_| comm.rank() == 0);
        let (run_dir, restart_warning) =
            out.map(|out| self.open_run_dir(out, &run, source)).transpose()?.unzip();
        let reject = |comm: &Comm, error| match &self.validation {
            Some(validation) => validation.reject(comm, error),
            None => error,
        };
        if let Some(warning) =
            check_shared(comm, &run, run_dir.as_ref(), self.control.has_election(), reject)?
        {
            log_line(&format!("dunlin: warning: {warning}"));
        }
        let mut observer = EventSink {
            context: EventContext::gather(comm, self.validation.is_some(), load_seconds)?,
            console: (comm.rank() == 0 && !self.quiet).then(ProgressPrinter::new),
            admission: self.admission.clone(),
            exports: self.exports,
            has_memory_limit: run.has_memory_limit(),
            saving_spinner: None,
            accepts_estimates: self.accepts_estimates,
            prints_events: comm.rank() == 0 && self.events,
            run_dir,
            restart_warning: restart_warning.flatten(),
        };
        if let (Some(order_file), 0) = (&run.log_order, comm.rank()) {
            // The file may be inside the run directory, which exists only now.
            check_file("--log-order", order_file, || run_inputs(&run))?;
        }
        let outcome =
            model.train(&run, source, comm, &mut observer).map_err(|error| match &observer.run_dir {
                Some(run_dir) => run_dir.diagnose(error),
                None => error,
            });
        // Another host may still fail before it reports its outcome, and its input files may exist nowhere else.
        if outcome.is_err() || self.validation.is_some() {
            *self.control.recovery_state() = (!comm.locality().is_one_process()).then_some(shared_source);
        }
        if let Err(error) = &outcome {
            observer.event(&Event::Failed { text: error.to_string() });
            observer.run_dir.iter_mut().for_each(|run_dir| run_dir.record_failure(error));
        }
        if outcome.as_ref().is_ok_and(|outcome| outcome.reason == "interrupted") {
            self.control.mark_interrupted();
        }
        *lock(&self.saved_outcome) = outcome.as_ref().ok().filter(|_| comm.rank() == 0).cloned();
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

/// An observer that forwards events to the console, standard output, the run directory and the admission
/// controller.
struct EventSink {
    context: EventContext,
    console: Option<ProgressPrinter>,
    /// Whether to print events as JSON for a parent process.
    prints_events: bool,
    /// Whether the human-readable files remain to be written.
    exports: bool,
    has_memory_limit: bool,
    saving_spinner: Option<Spinner>,
    accepts_estimates: bool,
    run_dir: Option<RunDir>,
    /// The warning that follows the start event if no progress was restored.
    restart_warning: Option<String>,
    admission: Option<Arc<Mutex<AdmissionController>>>,
}

impl EventSink {
    /// Shows that the model is being saved, until the next event.
    fn show_saving(&mut self) {
        if self.console.is_some() {
            self.saving_spinner.get_or_insert_with(|| Spinner::start("saving the model".into()));
        }
    }
}

impl Observer for EventSink {
    fn event(&mut self, event: &Event) {
        self.saving_spinner = None;
        if let Event::Warning { text } = event {
            log_line(&format!("dunlin: warning: {text}"));
        }
        let is_logged = self.prints_events || self.run_dir.is_some();
        let line = if is_logged { self.context.line(event) } else { String::new() };
        if self.prints_events && print_line(&line).is_err() {
            INTERRUPTED.store(true, Ordering::Relaxed); // the parent process has closed the pipe
        }
        self.console.iter_mut().for_each(|console| console.print_event(event));
        self.run_dir.iter_mut().for_each(|run_dir| run_dir.record_event(event, &line));
        if let Some(controller) = &self.admission {
            lock(controller).on_event(event);
        }
        if let Event::Started { resumed_epochs: 0, resumed_clock: 0, .. } = event
            && let Some(text) = self.restart_warning.take()
        {
            self.event(&Event::Warning { text });
        }
    }

    fn check(&mut self) -> Result<()> {
        self.run_dir.as_ref().map_or(Ok(()), RunDir::check)
    }

    fn run_writer(&self) -> Option<RunWriter> {
        self.run_dir.as_ref().map(|run_dir| run_dir.writer().clone())
    }

    fn model_dir(&mut self) -> Result<Option<PathBuf>> {
        self.show_saving();
        self.run_dir.as_mut().map(RunDir::model_dir).transpose()
    }

    fn wants_model(&self) -> bool {
        self.run_dir.is_some()
    }

    /// A partitioned model has no exports under `--memory`, where it may be far larger than one machine.
    fn wants_exports(&self) -> bool {
        self.exports && !self.has_memory_limit
    }

    fn exported(&mut self) {
        self.exports = false;
    }

    fn wants_evaluation(&self) -> bool {
        self.run_dir.is_some()
    }

    fn evaluated(&mut self, evaluation: dunlin::evaluation::RunEvaluation) {
        if let Some(run_dir) = &mut self.run_dir {
            run_dir.evaluation = Some(evaluation);
        }
    }

    fn accepts_estimates(&self) -> bool {
        self.accepts_estimates
    }

    fn needs_tables(&self) -> bool {
        false
    }

    fn finished(&mut self, params: Option<&Params>, source: &Source) -> Result<()> {
        dunlin_os::memory::release_free_memory();
        self.show_saving();
        let exports = if params.is_some() { self.exports } else { self.wants_exports() };
        self.run_dir.iter_mut().try_for_each(|run_dir| run_dir.save_model(params, source, exports))
    }
}
