//! `dunlin train`: from flags, or a run file, to a checked run, and what came out of it.

mod check;

use crate::cluster::{Details, Place};
use crate::console::{note, out, table};
use crate::flags::TrainFlags;
use crate::interrupt;
use crate::job::{Signature, TrainJob};
use crate::places;
use crate::source::read_source;
use dunlin::comm::Cluster;
use dunlin::comm::launch::environment::Started;
use dunlin::event::Outcome;
use dunlin::isa::{self, Isa};
use dunlin::model::default_eval_every;
use dunlin::run::Run;
use dunlin::{Error, Result};

#[derive(Clone, Debug, Default, clap::Args)]
#[command(after_help = "Examples:
  dunlin train mf --train ratings.tsv --test test.tsv --workers 4 --strategy ssp:3
  dunlin train lda --train docword.kos.txt.gz --set topics=100 --epochs 100 --out runs-out/kos
  dunlin train softmax --train a.svm.gz --until 'relative_gap<=1e-4' --cluster processes --workers 2
  dunlin train run.toml --seed 2

A run file is TOML with the names of the flags as keys (model, train, workers, clocks_per_epoch, ...) and model
settings under [set]. Flags win over the file.")]
pub(crate) struct Train {
    #[command(flatten)]
    pub(crate) flags: TrainFlags,
    /// Print the result as one JSON object on the last line of standard output
    #[arg(long)]
    pub(crate) json: bool,
    /// Say nothing while it runs
    #[arg(long)]
    pub(crate) quiet: bool,
    /// Print what happens as it happens, a JSON object a line on standard output, as events.jsonl has it. The run is asked to stop
    /// if nobody reads that any more
    #[arg(long, conflicts_with = "json")]
    pub(crate) events: bool,
}

impl Train {
    pub(crate) fn run(self) -> Result<()> {
        let is_told = self.json || self.events;
        let outcome = self.train()?;
        if outcome.reason.is_empty() {
            note(match interrupt::leaves() {
                true => "dunlin: this rank has left the run, which goes on",
                false => "dunlin: this rank is done; rank 0 has the result",
            });
            return Ok(());
        }
        if is_told {
            return Ok(());
        }
        out(&table(&outcome).trim_end())
    }

    /// Trains; with --json prints the object. With hosts only rank 0 gets the outcome, the others an empty one.
    pub(crate) fn train(self) -> Result<Outcome> {
        let (json, quiet) = (self.json, self.quiet || self.json);
        let mut checked = Checked { events: self.events, ..self.flags.check()? };
        let outcome = checked.train(quiet)?;
        let run = &checked.run;
        if json && !outcome.reason.is_empty() {
            out(&object(run, &outcome))?;
        }
        if outcome.reason.is_empty() && interrupt::has_ended_run() {
            return Err(Error::Interrupted("interrupted; rank 0 says how to go on".into()));
        }
        if outcome.reason == "interrupted" {
            let place = run.out.as_ref().map(|out| format!("; go on with --out {} --resume", out.display()));
            let text = format!("interrupted after epoch {}{}", outcome.epochs, place.unwrap_or_default());
            return Err(Error::Interrupted(text));
        }
        Ok(outcome)
    }
}

/// That a run is evaluated only once, as the flags say it.
fn rarely(run: &Run) -> String {
    let (every, epochs) = (run.eval_every, run.stop.epochs);
    let until = match &run.stop.until {
        Some(until) => format!("; --until {until} is looked at only then"),
        None => String::new(),
    };
    format!("dunlin: --eval-every {every} is more than --epochs {epochs}: evaluated once, at the end{until}")
}

fn limit_isa(word: Option<&str>) -> Result<()> {
    let Some(word) = word else { return Ok(()) };
    let levels = [Isa::Portable, Isa::Avx2, Isa::Avx512];
    let level = levels.into_iter().find(|level| level.word() == word);
    let level =
        level.ok_or_else(|| Error::Usage(format!("--isa {word}: there is portable, avx2 and avx512")))?;
    isa::limit(level);
    Ok(())
}

/// The object that --json prints.
fn object(run: &Run, outcome: &Outcome) -> serde_json::Value {
    let mut object = serde_json::json!(outcome);
    let about = serde_json::json!({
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
    if let (Some(object), serde_json::Value::Object(about)) = (object.as_object_mut(), about) {
        object.extend(about);
    }
    object
}

/// Flags that make sense together.
#[derive(Clone, Debug)]
pub(crate) struct Checked {
    pub(crate) run: Run,
    pub(crate) place: Place,
    pub(crate) details: Details,
    isa: Option<String>,
    /// True to print all events.
    events: bool,
    /// Where workers are no more than a wish for speed: the same with one.
    alone: Option<Box<TrainFlags>>,
}

impl Checked {
    /// Reads the data and trains.
    ///
    /// # Errors
    /// [`Error::Usage`] if the data do not fit the flags, and the first error of any rank.
    pub(crate) fn train(&mut self, quiet: bool) -> Result<Outcome> {
        self.train_telling(quiet, !quiet)
    }

    /// The same; `tells` says how the data were understood.
    fn train_telling(&mut self, quiet: bool, tells: bool) -> Result<Outcome> {
        let run = &self.run;
        let model = dunlin_models::find(&run.model)?;
        if self.alone.is_some() && !model.gains_from_workers(&run.settings, None)? {
            return self.train_alone(quiet, tells);
        }
        limit_isa(self.isa.as_deref())?;
        interrupt::listen();
        if let (Some(out), false) = (&run.out, self.place.is_on_hosts()) {
            places::check_folder("--out", out)?;
        }
        // On hosts every process reads for itself, and rank 0 says what.
        let source = if self.place.is_on_hosts() { None } else { Some(read_source(run, (true, tells))?) };
        if let Some(source) = &source {
            if self.alone.is_some() && !model.gains_from_workers(&run.settings, Some(source.shape()))? {
                return self.train_alone(quiet, false); // data of that size are read again in no time
            }
            run.check(source.blocks())?;
            let is_chosen = run.eval_every != default_eval_every(&run.strategy);
            if !quiet && is_chosen && run.eval_every > run.stop.epochs {
                note(&rarely(run));
            }
        }
        if let (Place::Env(Started { by, rank: 0, ranks, address }), false) = (&self.place, quiet) {
            note(&format!("dunlin: {by} says that this is rank 0 of {ranks}; all meet at {address}"));
        }
        let cluster = self.place.cluster(run.workers + run.servers, &self.details)?;
        let _registration = match (&self.details.coordinator, &cluster) {
            (Some(coordinator), Cluster::Hosts(hosts)) if hosts.chair.is_some() => {
                let own = Signature::with_data(run);
                Some(
                    coordinator
                        .register(&own.encode(), hosts.patience, |active| own.check_encoded(active))?,
                )
            }
            _ => None,
        };
        Ok(TrainJob::run(run, cluster, source, [quiet, self.events, self.details.is_elastic])?
            .unwrap_or_default())
    }

    /// Trains with one worker although several were asked for, and says so.
    fn train_alone(&mut self, quiet: bool, tells: bool) -> Result<Outcome> {
        if let Some(alone) = self.alone.take() {
            let workers = self.run.workers;
            if !quiet {
                note(&format!(
                    "dunlin: {workers} workers on one machine would not be faster here: one is used (--lanes {workers} or a \
                     --strategy keeps all)"
                ));
            }
            *self = Checked { events: self.events, ..alone.check()? };
        }
        self.train_telling(quiet, tells)
    }
}
