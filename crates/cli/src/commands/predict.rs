//! `dunlin predict` and `dunlin eval`: apply a trained model to new data.

use crate::flags::ReadArgs;
use crate::flags::SeenItemsArgs;
use dunlin::data::{Loaded, Reader};
use dunlin::model::SavedModel;
use dunlin::{Error, Result};
use dunlin_models::MODELS;
use dunlin_report::format::figure;
use dunlin_report::predictions::{PredictionFormat, PredictionFormatter};
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::train::log_data_warnings;
use std::io::IsTerminal;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub(crate) struct Predict {
    /// Run directory of the trained model
    run: PathBuf,
    /// Input data
    file: String,
    #[command(flatten)]
    reading: ReadArgs,
    /// Print only the most likely label for each row
    #[arg(long, conflicts_with = "json")]
    labels: bool,
    /// Print a header, then the label and its probability (or the predicted values) for each row
    #[arg(long, conflicts_with_all = ["json", "labels"])]
    table: bool,
    /// Print one JSON object per row, with named values
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Eval {
    /// Run directory of the trained model
    run: PathBuf,
    /// Test data
    file: String,
    #[command(flatten)]
    reading: ReadArgs,
    #[command(flatten)]
    seen: SeenItemsArgs,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

impl Predict {
    pub(crate) fn run(self) -> Result<()> {
        let saved = SavedModel::load(&self.run, MODELS)?;
        let options = self.reading.apply_to(saved.prediction_options())?;
        let details = &dunlin_models::find(&saved.card.model)?.details;
        let is_regression = details.predicted.is_of_classes() && !saved.predicted().is_of_classes();
        let predicts = if is_regression { "the predicted target" } else { details.predicts };
        if self.labels && !saved.predicted().is_of_classes() {
            let text = format!(
                "--labels: {} does not predict classes; each line contains {predicts}",
                saved.card.model
            );
            return Err(Error::Usage(text));
        }
        let Loaded { data, notes, .. } =
            Reader::new(&options).for_prediction(&saved.like(), saved.schema()).read(&self.file)?;
        log_data_warnings(&self.file, &notes);
        let format = match (self.labels, self.json, self.table) {
            (true, ..) => PredictionFormat::Labels,
            (_, true, _) => PredictionFormat::Json,
            (.., true) => PredictionFormat::Table,
            _ => PredictionFormat::Values,
        };
        let formatter = PredictionFormatter::new(&saved);
        // Explain the columns only on a terminal, so that piped output keeps a fixed format.
        if format == PredictionFormat::Values && std::io::stdout().is_terminal() {
            log_line(&format!("dunlin: {predicts}{}", formatter.label_list()));
        }
        formatter.print(&data, &notes, format)
    }
}

impl Eval {
    pub(crate) fn run(self) -> Result<()> {
        let saved = SavedModel::load(&self.run, MODELS)?;
        let options = self.reading.apply_to(saved.evaluation_options())?;
        let Loaded { data, notes, .. } =
            Reader::new(&options).for_evaluation(&saved.like(), saved.schema()).read(&self.file)?;
        log_data_warnings(&self.file, &notes);
        let seen_items = match dunlin_models::find(&saved.card.model)?.details.measures_beside {
            true => Some(self.seen.read(&self.run, &saved)?),
            false => None,
        };
        let metrics = saved.evaluate_beside(&data, seen_items.as_ref())?;
        if self.json {
            let metrics: std::collections::BTreeMap<_, _> = metrics.into_iter().collect();
            return print_line(&serde_json::json!({"model": saved.card.model, "metrics": metrics}));
        }
        metrics.iter().try_for_each(|(name, value)| print_line(&format!("{name:<28} {}", figure(*value))))
    }
}
