//! `dunlin tune`: searches the settings of a model, and trains the best on all training data.

use crate::flags::ReadArgs;
use crate::run_file;
use dunlin::Result;
use dunlin::data::ReadOptions;
use dunlin::run::Run;
use dunlin_report::outcome_table;
use dunlin_report::quality::RunQuality;
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::tune::{Search, SearchData};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin tune softmax --train sample:digits --test sample:digits-test --out tuned
  dunlin tune logistic --train churn.csv --label churn --categorical auto --metric auc --out churn
  dunlin tune mf --train sample:ratings --search rank=8,16,32 --search regularisation=0.02,0.1")]
pub(crate) struct Tune {
    /// Model name (see `dunlin models`)
    model: String,
    /// Training data, as for `dunlin train`; can be repeated
    #[arg(long, required = true, value_name = "DATA")]
    train: Vec<String>,
    /// Test data for the final model, which the search does not use
    #[arg(long, value_name = "DATA")]
    test: Vec<String>,
    /// Fraction of the training data on which trials are scored [default: 0.2, unless the table is small]
    #[arg(long, value_name = "FRACTION")]
    validation: Option<f64>,
    /// Score trials by cross-validation with this many folds instead [default: 5 for a small table]
    #[arg(long, value_name = "N")]
    folds: Option<usize>,
    /// Model setting that is not searched; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Model setting and the values to try; can be repeated [default: ranges that depend on the model]
    #[arg(long, value_name = "KEY=A,B,...")]
    search: Vec<String>,
    /// Maximum number of candidates; a larger grid is sampled at random
    #[arg(long, default_value_t = Search::default().trials, value_name = "N")]
    trials: usize,
    /// Validation metric to optimize, such as accuracy, auc or mae [default: the model's loss]
    #[arg(long)]
    metric: Option<String>,
    /// Maximum number of epochs of a trial and of the final model [default: depends on the model]
    #[arg(long, value_name = "N")]
    epochs: Option<usize>,
    /// Number of trials to run in parallel, each with its own copy of the data [default: the number of CPU cores]
    #[arg(long, value_name = "N")]
    workers: Option<usize>,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run directory for the trials and the final model
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Reuse the trials in --out. Repeat the other options
    #[arg(long)]
    resume: bool,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Suppress progress output
    #[arg(long)]
    quiet: bool,
    #[command(flatten)]
    read_args: ReadArgs,
}

impl Tune {
    pub(crate) fn run(self) -> Result<()> {
        let (run, search) = (self.to_run()?, self.to_search()?);
        search.check(&run)?;
        let tuned = search.run(&run, SearchData::load(&run, search.quiet)?)?;
        let (results, settings) = (tuned.results.clone(), tuned.run.settings.clone());
        if !search.quiet {
            log_line("dunlin: training the best candidate on all training data");
        }
        let outcome = tuned.train()?;
        if self.json {
            return print_line(&serde_json::json!({
                "model": run.model, "settings": settings, "metrics": outcome.metrics, "search": results,
            }));
        }
        print_line(&format!("{}\n\n{}", results.table(), outcome_table(&outcome).trim_end()))?;
        let quality = run.out.as_deref().map(RunQuality::read).transpose()?.unwrap_or_default();
        quality.tables().iter().try_for_each(|table| print_line(&format!("\n{table}")))
    }

    /// Returns the run with the default and fixed settings.
    fn to_run(&self) -> Result<Run> {
        let model = dunlin_models::find(&self.model)?;
        let mut run = model.run(&self.train.join("\n"))?;
        let read = ReadOptions { blocks: model.default_blocks(1, &run.strategy), ..ReadOptions::default() };
        run.settings = model.settings(run_file::split(&self.set)?)?;
        run.read = model.reading(&run.settings, self.read_args.apply_to(read)?)?;
        run.test = (!self.test.is_empty()).then(|| self.test.join("\n"));
        run.stop.epochs = self.epochs.unwrap_or(model.epochs);
        Ok(Run { seed: self.seed, out: self.out.clone(), resume: self.resume, ..run })
    }

    fn to_search(&self) -> Result<Search> {
        let mut search = Search::default();
        search.fixed =
            run_file::split(&self.set)?.into_iter().map(|(key, text)| (key.into(), text.into())).collect();
        search.dimensions = self.search.iter().map(|text| text.parse()).collect::<Result<_>>()?;
        search.trials = self.trials;
        search.metric = self.metric.clone();
        (search.validation, search.folds) = (self.validation, self.folds);
        search.workers = self.workers.unwrap_or(search.workers);
        search.quiet = self.quiet || self.json;
        Ok(search)
    }
}
