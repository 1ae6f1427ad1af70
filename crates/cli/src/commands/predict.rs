//! `dunlin predict` and `dunlin eval`: apply a trained model to new data.

use crate::flags::ReadArgs;
use crate::flags::SeenItemsArgs;
use dunlin::algorithm::metadata::Predicted;
use dunlin::data::{Loaded, Reader, tsv_cell};
use dunlin::model::SavedModel;
use dunlin::{Error, Result};
use dunlin_models::MODELS;
use dunlin_report::format::figure;
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::train::log_data_warnings;
use std::io::{BufWriter, IsTerminal, Write};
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
        let shape = &saved.card.shape;
        let labels = (0..shape.classes.len()).map(|class| saved.names.class_name(shape, class)).collect();
        let formatter =
            Formatter { predicted: saved.predicted(), labels, is_f64: saved.target_origin() != 0.0 };
        let is_regression = details.predicted.is_of_classes() && !formatter.predicted.is_of_classes();
        let predicts = if is_regression { "the predicted target" } else { details.predicts };
        if self.labels && !formatter.predicted.is_of_classes() {
            let text = format!(
                "--labels: {} does not predict classes; each line contains {predicts}",
                saved.card.model
            );
            return Err(Error::Usage(text));
        }
        let Loaded { data, notes, .. } =
            Reader::new(&options).for_prediction(&saved.like(), saved.schema()).read(&self.file)?;
        log_data_warnings(&self.file, &notes);
        // Explain the columns only on a terminal, so that piped output keeps a fixed format.
        if !self.labels && !self.json && !self.table && std::io::stdout().is_terminal() {
            log_line(&format!("dunlin: {predicts}{}", formatter.label_list()));
        }
        let mut lines = BufWriter::new(std::io::stdout());
        let mut needs_header = self.table;
        // Row numbers refer to the input file, so skip the rows that were dropped.
        let mut rows = (0..).filter(|row| notes.left_out.binary_search(row).is_err());
        let mut outcome = Ok(());
        saved.predict_f64(&data, &mut |_, values| {
            let line = match (self.labels, self.json) {
                (true, _) => formatter.most_likely(values).replace(char::is_control, " "),
                (_, true) => formatter.to_json(rows.next().unwrap_or(0), values).to_string(),
                _ if self.table => formatter.line(values),
                _ => join_tabs(values.iter().map(|value| formatter.text(*value))),
            };
            if std::mem::take(&mut needs_header) {
                outcome = writeln!(lines, "{}", formatter.header(values.len()));
            }
            if outcome.is_ok() {
                outcome = writeln!(lines, "{line}");
            }
        })?;
        outcome.and_then(|()| lines.flush()).map_err(Error::io("cannot write to standard output"))
    }
}

fn join_tabs(fields: impl Iterator<Item = String>) -> String {
    fields.collect::<Vec<_>>().join("\t")
}

/// A formatter that names and prints predicted values.
struct Formatter {
    predicted: Predicted,
    /// The labels of all classes, in order.
    labels: Vec<String>,
    /// Whether the values have more digits than single precision.
    is_f64: bool,
}

impl Formatter {
    fn text(&self, value: f64) -> String {
        if self.is_f64 { value.to_string() } else { (value as f32).to_string() }
    }

    fn json(&self, value: f64) -> serde_json::Value {
        if self.is_f64 { value.into() } else { f32_to_json(value as f32) }
    }

    /// Lists the class labels in order, unless there are too many to read.
    fn label_list(&self) -> String {
        match self.labels.len() {
            1..=20 if self.predicted.is_of_classes() => {
                format!("; labels: {}", self.labels.join(", ").replace(char::is_control, " "))
            }
            _ => String::new(),
        }
    }

    /// Returns the header for [`Formatter::line`].
    fn header(&self, count: usize) -> String {
        match self.predicted {
            Predicted::Classes => "label\tprobability".into(),
            Predicted::Margins => "label\tmargin".into(),
            _ => join_tabs((0..count).map(|index| self.name(index, count))),
        }
    }

    /// Formats the most likely class and its score, or all values if there are no classes.
    fn line(&self, values: &[f64]) -> String {
        if !self.predicted.is_of_classes() {
            return join_tabs(values.iter().map(|value| self.text(*value)));
        }
        // A binary model returns one margin, whose sign selects the class and whose magnitude is the score.
        let best = if let [margin] = values {
            margin.abs()
        } else {
            values.iter().copied().fold(f64::MIN, f64::max)
        };
        format!("{}\t{}", tsv_cell(self.most_likely(values)), self.text(best))
    }

    /// Returns the name of value `index` out of `count`.
    fn name(&self, index: usize, count: usize) -> String {
        match self.predicted {
            Predicted::Classes | Predicted::Margins if count == self.labels.len() => {
                self.labels[index].clone()
            }
            Predicted::Classes | Predicted::Margins => "margin".into(),
            Predicted::Named(names) => names.get(index).copied().unwrap_or("value").into(),
            Predicted::Each(kind) => format!("{kind}_{index}"),
            Predicted::Values => format!("value_{index}"),
        }
    }

    fn most_likely(&self, values: &[f64]) -> &str {
        let best = match values {
            [margin] => usize::from(*margin > 0.0),
            _ => (0..values.len()).rev().max_by(|a, b| values[*a].total_cmp(&values[*b])).unwrap_or(0),
        };
        self.labels.get(best).map_or("", String::as_str)
    }

    fn to_json(&self, row: u64, values: &[f64]) -> serde_json::Value {
        let numbers = values.iter().enumerate();
        let values_by_name: serde_json::Map<_, _> =
            numbers.map(|(index, value)| (self.name(index, values.len()), self.json(*value))).collect();
        let mut object = serde_json::json!({"row": row, "values": values_by_name});
        if self.predicted.is_of_classes() {
            object["label"] = self.most_likely(values).into();
        }
        object
    }
}

/// Converts a value to JSON with the shortest decimal that round-trips in single precision.
pub(super) fn f32_to_json(value: f32) -> serde_json::Value {
    value.to_string().parse::<f64>().map_or(serde_json::Value::Null, serde_json::Value::from)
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
