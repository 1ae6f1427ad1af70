//! `dunlin train`: trains a model configured by flags or a run file, and prints the result.

use crate::flags::TrainFlags;
use dunlin::comm::rendezvous::environment::LauncherEnv;
use dunlin::isa::{self, Isa};
use dunlin::model::default_eval_every;
use dunlin::run::Run;
use dunlin::run::event::Outcome;
use dunlin::{Error, Result};
use dunlin_report::outcome_table;
use dunlin_runtime::cluster::{ClusterOptions, ClusterSpec};
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::output_paths;
use dunlin_runtime::signals;
use dunlin_runtime::train::{self, Output, load_source};

#[derive(Clone, Debug, Default, clap::Args)]
#[command(after_help = "Examples:
  dunlin train mf --train ratings.tsv --test test.tsv --workers 4 --strategy ssp:3
  dunlin train lda --train docword.kos.txt.gz --set topics=100 --epochs 100 --out runs-out/kos
  dunlin train softmax --train a.svm.gz --until 'relative_gap<=1e-4' --cluster processes --workers 2
  dunlin train run.toml --seed 2

A run file is a TOML file whose keys are flag names (model, train, workers, clocks_per_epoch, ...), with model
settings in a [set] table. Flags override the file.")]
pub(crate) struct Train {
    #[command(flatten)]
    pub(crate) flags: TrainFlags,
    /// Print the result as one JSON object on the last line of standard output
    #[arg(long)]
    pub(crate) json: bool,
    /// Suppress progress output
    #[arg(long)]
    pub(crate) quiet: bool,
    /// Stream events to standard output as JSON lines, in the format of events.jsonl. The run stops if the
    /// reader closes the pipe
    #[arg(long, conflicts_with = "json")]
    pub(crate) events: bool,
}

impl Train {
    pub(crate) fn run(self) -> Result<()> {
        let prints_json = self.json || self.events;
        let outcome = self.train()?;
        if outcome.reason.is_empty() {
            log_line(match signals::is_draining() {
                true => "dunlin: this rank has left the run, which continues without it",
                false => "dunlin: this rank has finished; rank 0 has the result",
            });
            return Ok(());
        }
        if prints_json {
            return Ok(());
        }
        print_line(&outcome_table(&outcome).trim_end())
    }

    /// Trains, and prints the result if `--json` is set. In a multi-host run, ranks other than 0 get an empty
    /// outcome.
    pub(crate) fn train(self) -> Result<Outcome> {
        let (json, quiet) = (self.json, self.quiet || self.json);
        let mut validated = ValidatedRun { events: self.events, ..self.flags.check()? };
        let outcome = validated.train(quiet)?;
        let run = &validated.run;
        if json && !outcome.reason.is_empty() {
            print_line(&to_json(run, &outcome))?;
        }
        if outcome.reason.is_empty() && signals::was_interrupted() {
            return Err(Error::Interrupted("interrupted; see the output of rank 0 for how to resume".into()));
        }
        if outcome.reason == "interrupted" {
            let hint = run.out.as_ref().map(|out| format!("; resume with --out {} --resume", out.display()));
            let text = format!("interrupted after epoch {}{}", outcome.epochs, hint.unwrap_or_default());
            return Err(Error::Interrupted(text));
        }
        Ok(outcome)
    }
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
    let level = levels.into_iter().find(|level| level.word() == name);
    let level = level.ok_or_else(|| {
        Error::Usage(format!("invalid value '{name}' for --isa: expected portable, avx2 or avx512"))
    })?;
    isa::limit(level);
    Ok(())
}

/// Returns the JSON object that `--json` prints.
fn to_json(run: &Run, outcome: &Outcome) -> serde_json::Value {
    let mut object = serde_json::json!(outcome);
    let configuration = serde_json::json!({
        "model": run.model,
        "strategy": run.strategy.to_string(),
        "transfer": run.transfer.to_string(),
        "cluster": run.cluster,
        "workers": run.workers,
        "lanes": run.lanes,
        "row_blocks": run.rotates().then_some(outcome.clocks_per_epoch),
        "isa": isa::level().word(),
        "seed": run.seed,
        "validation": run.validation,
        "settings": run.settings,
        "version": env!("CARGO_PKG_VERSION"),
    });
    if let (Some(object), serde_json::Value::Object(configuration)) = (object.as_object_mut(), configuration)
    {
        object.extend(configuration);
    }
    object
}

/// A validated run configuration.
#[derive(Clone, Debug)]
pub(crate) struct ValidatedRun {
    pub(crate) run: Run,
    pub(crate) backend: ClusterSpec,
    pub(crate) cluster_options: ClusterOptions,
    isa: Option<String>,
    /// Whether to print all events.
    events: bool,
    /// The same flags with one worker, if the worker count is only a hint for speed.
    single_worker: Option<Box<TrainFlags>>,
}

impl ValidatedRun {
    /// Loads the data and trains.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the data does not match the flags, and otherwise the first error of any
    /// rank.
    pub(crate) fn train(&mut self, quiet: bool) -> Result<Outcome> {
        self.load_and_train(quiet, !quiet)
    }

    /// Loads the data and trains, logging the detected data format if `log_format` is set.
    fn load_and_train(&mut self, quiet: bool, log_format: bool) -> Result<Outcome> {
        let run = &self.run;
        let model = dunlin_models::find(&run.model)?;
        if self.single_worker.is_some() && !model.gains_from_workers(&run.settings, None)? {
            return self.train_with_one_worker(quiet, log_format);
        }
        limit_isa(self.isa.as_deref())?;
        signals::install();
        if let (Some(out), false) = (&run.out, self.backend.is_multi_host()) {
            output_paths::check_directory("--out", out)?;
        }
        // In a multi-host run, each process loads the data that rank 0 specifies.
        let source =
            if self.backend.is_multi_host() { None } else { Some(load_source(run, true, log_format)?) };
        if let Some(source) = &source {
            if self.single_worker.is_some()
                && !model.gains_from_workers(&run.settings, Some(source.shape()))?
            {
                return self.train_with_one_worker(quiet, false); // data this small is quick to reload
            }
            run.check(source.blocks())?;
            let is_chosen = run.eval_every != default_eval_every(&run.strategy);
            if !quiet && is_chosen && run.eval_every > run.stop.epochs {
                log_line(&single_evaluation_warning(run));
            }
        }
        if let (ClusterSpec::Env(LauncherEnv { by, rank: 0, ranks, address }), false) = (&self.backend, quiet)
        {
            log_line(&format!(
                "dunlin: rank 0 of {ranks} according to {by}; the rendezvous address is {address}"
            ));
        }
        let output = Output::new(quiet, self.events);
        Ok(train::run(run, &self.backend, &self.cluster_options, source, output)?.unwrap_or_default())
    }

    /// Falls back to one worker although several were requested, and logs that.
    fn train_with_one_worker(&mut self, quiet: bool, log_format: bool) -> Result<Outcome> {
        if let Some(single_worker) = self.single_worker.take() {
            let workers = self.run.workers;
            if !quiet {
                log_line(&format!(
                    "dunlin: using one worker, because {workers} workers on one machine would not be \
                     faster for this run (set --lanes {workers} or --strategy to use all of them)"
                ));
            }
            *self = ValidatedRun { events: self.events, ..single_worker.check()? };
        }
        self.load_and_train(quiet, log_format)
    }
}
