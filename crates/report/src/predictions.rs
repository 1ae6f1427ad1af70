//! The output formats of `dunlin predict` and `dunlin recommend`.

use dunlin::algorithm::metadata::Predicted;
use dunlin::data::{Notes, tsv_cell};
use dunlin::model::SavedModel;
use dunlin::{Data, Error, Result};
use dunlin_models::ranking::Scored;
use serde_json::json;
use std::io::{BufWriter, Stdout, Write};

/// The contents of each line of predictions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PredictionFormat {
    /// All predicted values, separated by tabs.
    Values,
    /// The most likely label.
    Labels,
    /// The most likely label and its score, or all values if there are no classes, under a header.
    Table,
    /// A JSON object with named values.
    Json,
}

/// A formatter that names and prints predicted values.
pub struct PredictionFormatter<'a> {
    saved: &'a SavedModel,
    predicted: Predicted,
    /// The labels of all classes, in order.
    labels: Vec<String>,
    /// Whether the values have more digits than single precision.
    is_f64: bool,
}

impl<'a> PredictionFormatter<'a> {
    /// Creates a formatter for the predictions of `saved`.
    pub fn new(saved: &'a SavedModel) -> PredictionFormatter<'a> {
        let shape = &saved.card.shape;
        let labels = (0..shape.classes.len()).map(|class| saved.names.class_name(shape, class)).collect();
        PredictionFormatter {
            saved,
            predicted: saved.predicted(),
            labels,
            is_f64: saved.target_origin() != 0.0,
        }
    }

    /// Prints one line to standard output for each row of `data`. `notes` come from reading it.
    ///
    /// # Errors
    /// Returns the model's error, or [`Error::Io`] if the output cannot be written.
    pub fn print(&self, data: &Data, notes: &Notes, format: PredictionFormat) -> Result<()> {
        let mut lines = BufWriter::new(std::io::stdout());
        let mut needs_header = format == PredictionFormat::Table;
        // Row numbers refer to the input file, so skip the rows that were dropped.
        let mut rows = (0..).filter(|row| notes.left_out.binary_search(row).is_err());
        let mut outcome = Ok(());
        self.saved.predict_f64(data, &mut |_, values| {
            if std::mem::take(&mut needs_header) {
                outcome = writeln!(lines, "{}", self.header(values.len()));
            }
            if outcome.is_err() {
                return;
            }
            outcome = match format {
                PredictionFormat::Labels => {
                    writeln!(lines, "{}", self.most_likely(values).replace(char::is_control, " "))
                }
                PredictionFormat::Json => {
                    let object = self.to_json(rows.next().unwrap_or(0), values);
                    serde_json::to_writer(&mut lines, &object)
                        .map_err(Into::into)
                        .and_then(|()| writeln!(lines))
                }
                PredictionFormat::Table if self.predicted.is_of_classes() => {
                    self.write_best_class(values, &mut lines)
                }
                PredictionFormat::Table | PredictionFormat::Values => self.write_values(values, &mut lines),
            };
        })?;
        outcome.and_then(|()| lines.flush()).map_err(Error::io("cannot write to standard output"))
    }

    /// Writes one line of tab-separated values.
    fn write_values(&self, values: &[f64], out: &mut impl Write) -> std::io::Result<()> {
        for (index, value) in values.iter().enumerate() {
            if index > 0 {
                out.write_all(b"\t")?;
            }
            if self.is_f64 { write!(out, "{value}")? } else { write!(out, "{}", *value as f32)? }
        }
        writeln!(out)
    }

    fn json(&self, value: f64) -> serde_json::Value {
        if self.is_f64 { value.into() } else { f32_to_json(value as f32) }
    }

    /// Lists the class labels in order, unless there are too many to read.
    pub fn label_list(&self) -> String {
        match self.labels.len() {
            1..=20 if self.predicted.is_of_classes() => {
                format!("; labels: {}", self.labels.join(", ").replace(char::is_control, " "))
            }
            _ => String::new(),
        }
    }

    /// Returns the header of [`PredictionFormat::Table`].
    fn header(&self, count: usize) -> String {
        match self.predicted {
            Predicted::Classes => "label\tprobability".into(),
            Predicted::Margins => "label\tmargin".into(),
            _ => (0..count).map(|index| self.name(index, count)).collect::<Vec<_>>().join("\t"),
        }
    }

    /// Writes one line with the most likely class and its score.
    fn write_best_class(&self, values: &[f64], out: &mut impl Write) -> std::io::Result<()> {
        // A binary model returns one margin, whose sign selects the class and whose magnitude is the score.
        let best = if let [margin] = values {
            margin.abs()
        } else {
            values.iter().copied().fold(f64::MIN, f64::max)
        };
        write!(out, "{}\t", tsv_cell(self.most_likely(values)))?;
        self.write_values(&[best], out)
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
        let mut values_by_name = serde_json::Map::new();
        for (index, value) in values.iter().enumerate() {
            values_by_name.insert(self.name(index, values.len()), self.json(*value));
        }
        let mut object = json!({"row": row});
        object["values"] = values_by_name.into();
        if self.predicted.is_of_classes() {
            object["label"] = self.most_likely(values).into();
        }
        object
    }
}

/// Converts a value to JSON with the shortest decimal that round-trips in single precision.
fn f32_to_json(value: f32) -> serde_json::Value {
    value.to_string().parse::<f64>().map_or(serde_json::Value::Null, serde_json::Value::from)
}

/// A printer of recommendation lists to standard output.
pub struct RecommendationPrinter<'a> {
    saved: &'a SavedModel,
    is_json: bool,
    out: BufWriter<Stdout>,
    /// The first write error, after which nothing more is written.
    result: std::io::Result<()>,
}

impl<'a> RecommendationPrinter<'a> {
    /// Creates a printer of tab-separated lines, or of one JSON object per list if `is_json` is set.
    pub fn new(saved: &'a SavedModel, is_json: bool) -> RecommendationPrinter<'a> {
        RecommendationPrinter { saved, is_json, out: BufWriter::new(std::io::stdout()), result: Ok(()) }
    }

    /// Flushes the output.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if any write has failed.
    pub fn finish(mut self) -> Result<()> {
        self.result.and_then(|()| self.out.flush()).map_err(Error::io("cannot write to standard output"))
    }

    /// Writes the list for `name`, whose `kind` is "user" or "item".
    pub fn write(&mut self, kind: &str, name: &str, best: &[Scored]) {
        if self.result.is_err() {
            return;
        }
        let item = |scored: &Scored| self.saved.names.column_name(scored.item as usize);
        self.result = if self.is_json {
            let items = best.iter().map(|best| json!({"item": item(best), "score": f32_to_json(best.score)}));
            writeln!(self.out, "{}", json!({kind: name, "items": items.collect::<Vec<_>>()}))
        } else {
            let name = tsv_cell(name);
            best.iter()
                .try_for_each(|best| writeln!(self.out, "{name}\t{}\t{}", tsv_cell(&item(best)), best.score))
        };
    }
}
