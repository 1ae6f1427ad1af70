//! `dunlin train`: trains a model configured by flags or a run file, and prints the result.

use crate::flags::{FORMER_FLAG_NAMES, TrainFlags};
use dunlin::isa;
use dunlin::run::Run;
use dunlin::run::event::Outcome;
use dunlin::{Error, Result};
use dunlin_report::{outcome_summary, outcome_table};
use dunlin_runtime::console::{is_interactive, log_line, print_line};
use dunlin_runtime::dashboard::{DEFAULT_PORT, Dashboard};
use dunlin_runtime::train::{Completion, Output, ValidatedRun};

#[derive(Clone, Debug, Default, clap::Args)]
#[command(after_help = format!("Examples:
  dunlin train mf --train ratings.tsv --test test.tsv --workers 4 --strategy ssp:3
  dunlin train lda --train docword.kos.txt.gz --set topics=100 --epochs 100 --out runs-out/kos
  dunlin train softmax --train a.svm.gz --until 'relative_gap<=1e-4' --cluster processes --workers 2
  dunlin train run.toml --seed 2

A run file is a TOML file whose keys are flag names (model, train, workers, clocks_per_epoch, ...), with model
settings in a [set] table. Flags override the file.

{FORMER_FLAG_NAMES}"))]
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
    /// Compute the metrics of every evaluation in a pass over all data. Until a large run ends, some models
    /// otherwise estimate them, from a sample or from the solver's own sums
    #[arg(long)]
    pub(crate) exact_metrics: bool,
    /// Serve the live page of `dunlin ui` on 127.0.0.1 while training. Needs --out [default port: 8470, or a free one]
    #[arg(long, value_name = "PORT", num_args = 0..=1, require_equals = true)]
    pub(crate) dashboard: Option<Option<u16>>,
}

impl Train {
    pub(crate) fn run(self) -> Result<()> {
        let prints_json = self.json || self.events;
        match self.train()? {
            Completion::Leader(_) if prints_json => {}
            Completion::Leader(outcome) if is_interactive(&std::io::stdout()) => {
                print_line(&outcome_summary(&outcome).trim_end())?
            }
            Completion::Leader(outcome) => print_line(&outcome_table(&outcome).trim_end())?,
            Completion::Drained => {
                log_line("dunlin: this rank has left the run, which continues if other ranks remain")
            }
            Completion::AlreadyFinished => {}
            _ => log_line("dunlin: this rank has finished; rank 0 has the result"),
        }
        Ok(())
    }

    /// Trains, and prints the result if `--json` is set.
    pub(crate) fn train(self) -> Result<Completion> {
        let mut validated = self.flags.check()?;
        let dashboard = self.dashboard.map(|port| bind_dashboard(&validated, port)).transpose()?.flatten();
        let output = Output::new(self.quiet || self.json, self.events).with_estimates(!self.exact_metrics);
        let mut train = || validated.train(output);
        let completion = match dashboard {
            Some(dashboard) => dashboard.serve_during(train)?,
            None => train()?,
        };
        let Completion::Leader(outcome) = &completion else { return Ok(completion) };
        let run = &validated.run;
        if self.json {
            print_line(&to_json(run, outcome))?;
        }
        if outcome.reason == "interrupted" {
            let hint = run.out.as_ref().map(|out| format!("; resume with --out {} --resume", out.display()));
            let text = format!("interrupted after epoch {}{}", outcome.epochs, hint.unwrap_or_default());
            return Err(Error::Interrupted(text));
        }
        Ok(completion)
    }
}

/// Binds the dashboard of a run. Of several ranks on one machine, only the first serves it.
fn bind_dashboard(validated: &ValidatedRun, port: Option<u16>) -> Result<Option<Dashboard>> {
    let out = validated.run.out.as_slice();
    if out.is_empty() {
        return Err(Error::Usage("--dashboard reads the run directory; add --out DIR".into()));
    }
    let port = port.or(validated.is_multi_host().then_some(DEFAULT_PORT));
    match super::ui::bind_on_loopback(out, port) {
        Err(_) if validated.is_multi_host() => {
            log_line("dunlin: this rank serves no dashboard, because another rank or program has the port");
            Ok(None)
        }
        dashboard => dashboard.map(Some),
    }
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
        "isa": isa::level().name(),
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
