//! A validated run configuration, and the steps that lead from it to the training job.

use super::partitioned::InputFiles;
use super::{Output, load_source};
use crate::cluster::{ClusterOptions, ClusterSpec};
use crate::console::log_line;
use crate::control::RunControl;
use crate::{output_paths, signals};
use dunlin::algorithm::StrategyKind;
use dunlin::comm::rendezvous::environment::LauncherEnv;
use dunlin::comm::{Cluster, RankFailure};
use dunlin::isa::{self, Isa};
use dunlin::model::{Model, default_eval_every};
use dunlin::run::Run;
use dunlin::run::event::Outcome;
use dunlin::strategy::StrategySpec;
use dunlin::{Error, Result};
use std::sync::Arc;

/// A run and the cluster to train it on.
#[derive(Debug)]
#[non_exhaustive]
pub struct ValidatedRun {
    /// The model, data and training options.
    pub run: Run,
    backend: ClusterSpec,
    cluster_options: ClusterOptions,
    /// The name of the highest SIMD instruction set to use.
    pub isa: Option<String>,
    /// Whether to save human-readable files with the model.
    pub exports: bool,
    /// The same run with one worker, if the worker count is only a hint for speed. An error in it is returned
    /// only if the fallback is needed.
    pub single_worker: Option<Box<Result<ValidatedRun>>>,
}

/// The way in which a run ended for this process.
#[derive(Debug)]
#[non_exhaustive]
pub enum Completion {
    /// This process is rank 0 and has the result.
    Leader(Box<Outcome>),
    /// The run finished, and another host has the result.
    Follower,
    /// This process left, and the run continues without it.
    Drained,
    /// The coordinator reported that the run had already finished. This has been logged.
    AlreadyFinished,
}

impl Completion {
    /// Interprets the result of a training job. In a multi-host run, only rank 0 gets a non-empty outcome.
    pub(super) fn of(outcome: Option<Outcome>) -> Completion {
        match outcome {
            Some(outcome) if !outcome.reason.is_empty() => Completion::Leader(Box::new(outcome)),
            _ => Completion::Follower,
        }
    }

    /// Returns the result, which is empty unless this process is rank 0. Every single-host run has a result.
    pub fn into_outcome(self) -> Outcome {
        match self {
            Completion::Leader(outcome) => *outcome,
            _ => Outcome::default(),
        }
    }
}

impl ValidatedRun {
    /// Combines a `run` that the caller has validated with its cluster.
    pub fn new(run: Run, backend: ClusterSpec, cluster_options: ClusterOptions) -> ValidatedRun {
        ValidatedRun { run, backend, cluster_options, isa: None, exports: true, single_worker: None }
    }

    /// Returns whether each rank is started separately and loads its own data.
    pub fn is_multi_host(&self) -> bool {
        self.backend.is_multi_host()
    }

    /// Checks the options of a single-host cluster, such as the simulated network, without starting it.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if they are invalid.
    pub fn check_cluster(&self) -> Result<()> {
        self.local_cluster().map(drop)
    }

    /// Builds a single-host cluster that receives no signals.
    pub(crate) fn local_cluster(&self) -> Result<Cluster> {
        self.backend.build_cluster(
            self.run.workers + self.run.servers,
            &self.cluster_options,
            &Arc::default(),
        )
    }

    /// Installs the signal handlers, loads the data and trains. If the run falls back to one worker, that
    /// configuration replaces this one.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the data does not match the options, [`Error::Interrupted`] if the run was
    /// interrupted and another host has the result, and otherwise the first error of any rank.
    pub fn train(&mut self, output: Output) -> Result<Completion> {
        let (control, output) = (RunControl::start()?, Output { exports: self.exports, ..output });
        match self.load_and_train(output, !output.quiet, &control)? {
            completion @ Completion::Leader(_) => Ok(completion),
            _ if control.was_interrupted() => {
                Err(Error::Interrupted("interrupted; see the output of rank 0 for how to resume".into()))
            }
            _ if control.is_draining() && self.drain_exit_code() != 0 => {
                Err(Error::Interrupted("this rank has left the run, which continues without it".into()))
            }
            _ if control.is_draining() => Ok(Completion::Drained),
            completion => Ok(completion),
        }
    }

    /// Returns the exit code of a rank that leaves the run. A scheduler replaces a rank only if it fails.
    fn drain_exit_code(&self) -> u8 {
        if matches!(self.backend, ClusterSpec::Env(_)) { RankFailure::INTERRUPTED } else { 0 }
    }

    /// Loads the data and trains, logging the detected data format if `log_format` is set.
    fn load_and_train(
        &mut self,
        output: Output,
        log_format: bool,
        control: &Arc<RunControl>,
    ) -> Result<Completion> {
        let run = &self.run;
        let model = dunlin_models::find(&run.model)?;
        if self.single_worker.is_some() && !model.gains_from_workers(&run.settings, None)? {
            self.fall_back_to_one_worker(output)?;
            return self.load_and_train(output, log_format, control);
        }
        limit_isa(self.isa.as_deref())?;
        signals::install(self.drain_exit_code());
        // On several hosts, only the leader needs a local run directory, but every worker writes to a bucket.
        if let Some(out) = &run.out
            && (!self.is_multi_host() || dunlin_store::is_url(&out.to_string_lossy()))
        {
            output_paths::check_directory("--out", out)?;
        }
        // In a multi-host run, the ranks load the data that rank 0 specifies. Local processes share a large input.
        let is_loaded_by_ranks = self.is_multi_host()
            || matches!(self.backend, ClusterSpec::Processes)
                && self.single_worker.is_none()
                && InputFiles::list_for_threads(run, 1)?.is_some();
        let source = if is_loaded_by_ranks { None } else { Some(load_source(run, true, log_format)?) };
        if let Some(source) = &source {
            if self.single_worker.is_some()
                && !model.gains_from_workers(&run.settings, Some(source.shape()))?
            {
                self.fall_back_to_one_worker(output)?;
                return self.load_and_train(output, false, control); // data this small is quick to reload
            }
            run.check(source.blocks())?;
            let is_explicit = run.eval_every != default_eval_every(&run.strategy);
            if !output.quiet && is_explicit && run.eval_every > run.stop.epochs {
                log_line(&single_evaluation_warning(run));
            }
        }
        if let (ClusterSpec::Env(LauncherEnv { by: launcher, rank: 0, ranks, address }), false) =
            (&self.backend, output.quiet)
        {
            log_line(&format!(
                "dunlin: rank 0 of {ranks} according to {launcher}; the rendezvous address is {address}"
            ));
        }
        super::run(run, &self.backend, &self.cluster_options, source, output, control)
    }

    /// Switches to one worker although several were requested, and logs that.
    fn fall_back_to_one_worker(&mut self, output: Output) -> Result<()> {
        if let Some(single_worker) = self.single_worker.take() {
            let workers = self.run.workers;
            if !output.quiet {
                log_line(&format!(
                    "dunlin: using one worker, because {workers} workers on one machine would not be \
                     faster for this run (set --lanes {workers} or --strategy to use all of them)"
                ));
            }
            *self = (*single_worker)?;
        }
        Ok(())
    }
}

/// Parses the `requested` strategy, or returns the model's preferred one. If `needs_servers` is set, the
/// default is never rotation, which has no parameter servers.
///
/// # Errors
/// Returns [`Error::Usage`] if the strategy is invalid or the model does not support it.
pub fn select_strategy(model: &Model, requested: Option<&str>, needs_servers: bool) -> Result<StrategySpec> {
    let is_compatible = |kind: &&StrategyKind| !needs_servers || **kind != StrategyKind::Rotation;
    let preferred = model.strategies.iter().find(is_compatible).or(model.strategies.first());
    // Only models with replicas have a strategy named `auto`. For other models, `auto` selects the default,
    // which is the fastest strategy of equal accuracy.
    let has_auto = model.strategies.contains(&StrategyKind::Replicas);
    let requested = requested.filter(|name| *name != "auto" || has_auto);
    let strategy: StrategySpec = requested.unwrap_or(preferred.map_or("bsp", |kind| kind.name())).parse()?;
    model.check_strategy(strategy.kind())?;
    Ok(strategy)
}

/// Returns the warning for a run that is evaluated only once.
fn single_evaluation_warning(run: &Run) -> String {
    let (every, epochs) = (run.eval_every, run.stop.epochs);
    let until = match &run.stop.until {
        Some(until) => format!("; --until {until} is checked only then"),
        None => String::new(),
    };
    format!(
        "dunlin: --eval-every {every} exceeds --epochs {epochs}, so the model is evaluated only once, at \
     the end{until}"
    )
}

fn limit_isa(name: Option<&str>) -> Result<()> {
    let Some(name) = name else { return Ok(()) };
    let levels = [Isa::Portable, Isa::Avx2, Isa::Avx512];
    let level = levels.into_iter().find(|level| level.name() == name);
    let level = level.ok_or_else(|| {
        Error::Usage(format!("invalid value '{name}' for --isa: expected portable, avx2 or avx512"))
    })?;
    isa::limit(level);
    Ok(())
}
