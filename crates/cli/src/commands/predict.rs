//! `dunlin predict` and `dunlin eval`: apply a trained model to new data.

use crate::flags::{LimitArgs, RankArgs, ReadArgs, SeenItemsArgs, log_notes_on_rank_0, log_on_rank_0};
use dunlin::data::distributed::Group;
use dunlin::data::{IdColumns, Reader};
use dunlin::{Error, Result};
use dunlin_report::format::metric_value;
use dunlin_report::output;
use dunlin_report::predictions::{PredictionFormat, PredictionFormatter, PredictionInput};
use dunlin_report::quality::{ModelSummary, evaluation_tables};
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::output_paths::stored_inputs;
use std::fmt::Debug;
use std::io::IsTerminal;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub(crate) struct Predict {
    /// Run directory of the trained model, or its URL
    run: PathBuf,
    /// Input data
    file: String,
    #[command(flatten)]
    read_args: ReadArgs,
    /// Print only the most likely label for each row
    #[arg(long, conflicts_with = "json")]
    labels: bool,
    /// Print a header, then the label and its probability (or the predicted values) for each row
    #[arg(long, conflicts_with_all = ["json", "labels"])]
    table: bool,
    /// Print one JSON object per row, with named values
    #[arg(long)]
    json: bool,
    /// Input columns to copy to the output, by name or zero-based position
    #[arg(long, value_delimiter = ',', value_name = "A,B,...")]
    id_columns: Vec<String>,
    /// Write to this file or URL, as Parquet or CSV if its name ends in .parquet or .csv [default: standard output]
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    pub(super) limits: LimitArgs,
    #[command(flatten)]
    ranks: RankArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Eval {
    /// Run directory of the trained model, or its URL
    run: PathBuf,
    /// Test data
    file: String,
    #[command(flatten)]
    read_args: ReadArgs,
    #[command(flatten)]
    seen: SeenItemsArgs,
    #[command(flatten)]
    pub(super) limits: LimitArgs,
    /// Print one JSON object with the model's own metrics
    #[arg(long)]
    json: bool,
    /// With --json, add the full evaluation and the summary of the model
    #[arg(long, requires = "json")]
    report: bool,
    #[command(flatten)]
    ranks: RankArgs,
}

impl Predict {
    pub(crate) fn run(self) -> Result<()> {
        let Predict { file, read_args, labels, table, json, id_columns, output, .. } = &self;
        let options: &[(&str, &dyn Debug)] = &[
            ("input path", file),
            ("options for reading data", read_args),
            ("--labels, --table or --json", &(labels, table, json)),
            ("--id-columns", id_columns),
            ("--output", output),
        ];
        self.ranks.run("predict", options, std::slice::from_ref(file), |group| self.run_in(group))
    }

    fn run_in(&self, group: Group) -> Result<()> {
        let is_rank_0 = group.rank() == 0;
        if let Some(path) = self.output.as_ref().filter(|_| is_rank_0) {
            let inputs = || [self.read_args.inputs(&self.file), stored_inputs(&self.run)].concat();
            output::check_path(path, inputs, self.json)?;
        }
        let predictor = self.limits.open(&self.run, group)?;
        let (saved_model, scratch) = (predictor.model(), predictor.scratch());
        let options = self.read_args.apply_to(saved_model.prediction_options())?;
        let model_details = &dunlin_models::find(&saved_model.card.model)?.details;
        let is_regression =
            model_details.predicted.is_classification() && !saved_model.predicted().is_classification();
        let output_description = if is_regression { "the predicted target" } else { model_details.predicts };
        if self.labels && !saved_model.predicted().is_classification() {
            let text = format!(
                "--labels: {} does not predict classes; each line contains {output_description}",
                saved_model.card.model
            );
            return Err(Error::Usage(text));
        }
        let ids = (!self.id_columns.is_empty())
            .then(|| IdColumns::new(&self.id_columns, scratch.as_ref()))
            .transpose()?;
        let (data, notes) = {
            let metadata = saved_model.training_metadata();
            let reader = Reader::new(&options).for_prediction(&metadata, saved_model.schema());
            predictor.read_share(reader.with_id_columns(ids.as_ref()), &self.file, group)?
        };
        log_notes_on_rank_0(group, &self.file, &notes);
        let rows = data.rows_by_rank(group)?.iter().sum();
        let ids =
            ids.filter(|_| is_rank_0).map(|ids| ids.finish(&self.file, rows, &notes.left_out)).transpose()?;
        for warning in ids.iter().flat_map(|ids| &ids.warnings) {
            log_line(&format!("dunlin: warning: {warning}"));
        }
        let format = match (self.labels, self.json, self.table) {
            (true, ..) => PredictionFormat::Labels,
            (_, true, _) => PredictionFormat::Json,
            (.., true) => PredictionFormat::Table,
            _ => PredictionFormat::Values,
        };
        let formatter = PredictionFormatter::new(&predictor);
        // Describe the output columns only on a terminal, so that piped output keeps a fixed format.
        if format == PredictionFormat::Values && self.output.is_none() && std::io::stdout().is_terminal() {
            log_on_rank_0(group, &format!("dunlin: {output_description}{}", formatter.label_list()));
        }
        let warning =
            formatter.write(PredictionInput::new(data, group, notes, ids), format, self.output.as_deref())?;
        warning.iter().for_each(|warning| log_line(&format!("dunlin: warning: {warning}")));
        Ok(())
    }
}

impl Eval {
    pub(crate) fn run(self) -> Result<()> {
        let Eval { file, read_args, seen, json, report, .. } = &self;
        let inputs = [std::slice::from_ref(file), &seen.seen].concat();
        let options: &[(&str, &dyn Debug)] = &[
            ("input path", file),
            ("options for reading data", read_args),
            ("--seen or --include-seen", seen),
            ("--json or --report", &(json, report)),
        ];
        self.ranks.run("eval", options, &inputs, |group| self.run_in(group))
    }

    fn run_in(&self, group: Group) -> Result<()> {
        let is_rank_0 = group.rank() == 0;
        let mut predictor = self.limits.open(&self.run, group)?;
        let saved_model = predictor.model();
        let (options, model) =
            (self.read_args.apply_to(saved_model.evaluation_options())?, saved_model.card.model.clone());
        let has_report = self.report || !self.json;
        let summary = (has_report && is_rank_0)
            .then(|| saved_model.read_beside(&self.run, ModelSummary::read))
            .transpose()?;
        let ranks_items = dunlin_models::find(&model)?.details.measures_beside;
        let (data, notes) = {
            let metadata = if ranks_items {
                predictor.metadata_with_user_blocks()
            } else {
                saved_model.training_metadata()
            };
            predictor.read_share(
                Reader::new(&options).for_evaluation(&metadata, saved_model.schema()),
                &self.file,
                group,
            )?
        };
        log_notes_on_rank_0(group, &self.file, &notes);
        let seen_items = ranks_items.then(|| self.seen.read(&self.run, &predictor, group)).transpose()?;
        let metrics = predictor.evaluate(&data, seen_items.as_ref(), group)?;
        let evaluation =
            has_report.then(|| predictor.evaluation(&data, seen_items.as_ref(), &metrics, group));
        let evaluation = evaluation.transpose()?.flatten();
        if !is_rank_0 {
            return Ok(());
        }
        if metrics.is_empty() {
            let cause = if ranks_items {
                "is unknown to the model or counts as seen"
            } else {
                "is unknown to the model"
            };
            log_line(&format!(
                "dunlin: {}: there are no metrics, because all of its data {cause}",
                self.file
            ));
        }
        if self.json {
            let metrics: std::collections::BTreeMap<_, _> = metrics.iter().copied().collect();
            let mut object = serde_json::json!({"model": model, "metrics": metrics});
            if let Some(summary) = summary {
                (object["evaluation"], object["summary"]) =
                    (serde_json::json!(evaluation), summary.to_json());
            }
            return print_line(&object);
        }
        metrics
            .iter()
            .try_for_each(|(name, value)| print_line(&format!("{name:<28} {}", metric_value(*value))))?;
        let tables = evaluation.iter().flat_map(|evaluation| evaluation_tables(evaluation, "test"));
        tables
            .chain(summary.and_then(|summary| summary.table()))
            .try_for_each(|table| print_line(&format!("\n{table}")))
    }
}
