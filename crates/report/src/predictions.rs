//! The output formats of `dunlin predict` and `dunlin recommend`.

mod parquet_file;

use dunlin::algorithm::metadata::Predicted;
use dunlin::data::{Batches, IdRows, Notes, push_f32, tsv_cell};
use dunlin::evaluation::predicted_class;
use dunlin::model::{EncodedRows, Predictor, SavedModel};
use dunlin::{Error, Result};
use dunlin_models::ranking::ScoredItem;
use dunlin_os::fs::AtomicFile;
use serde_json::json;
use std::io::{BufWriter, Stdout, Write};
use std::path::Path;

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

/// The rows to predict.
#[derive(Debug)]
#[non_exhaustive]
pub struct PredictionInput {
    data: Batches,
    /// The ascending indices of the input rows that were dropped.
    dropped_rows: Vec<u64>,
    ids: Option<IdRows>,
}

impl PredictionInput {
    /// Combines `data` with the `notes` from reading it and the `ids` to copy to the output.
    pub fn new(data: Batches, notes: Notes, ids: Option<IdRows>) -> PredictionInput {
        PredictionInput { data, dropped_rows: notes.left_out, ids }
    }
}

/// Returns the index in the input file of the row with index `row` among those that were not `dropped_rows`.
fn input_row(dropped_rows: &[u64], row: usize) -> u64 {
    // Binary search for the number of dropped rows that precede `row`. Dropped row k is preceded by
    // `dropped_rows[k] - k` rows that were kept.
    let (mut low, mut high) = (0, dropped_rows.len());
    while low < high {
        let middle = low.midpoint(high);
        if dropped_rows[middle] as usize - middle <= row { low = middle + 1 } else { high = middle }
    }
    (row + low) as u64
}

/// A formatter that names and writes predicted values.
pub struct PredictionFormatter<'a> {
    predictor: &'a Predictor,
    predicted: Predicted,
    /// The labels of all classes, in order.
    labels: Vec<String>,
    /// The labels as cells of a table.
    label_cells: Vec<String>,
    /// The offset that was subtracted from the targets for training, and is added back to the predictions. If
    /// it is not zero, the sums are computed and printed in double precision.
    target_offset: f64,
}

impl<'a> PredictionFormatter<'a> {
    /// Creates a formatter for the predictions of `predictor`.
    pub fn new(predictor: &'a Predictor) -> PredictionFormatter<'a> {
        let (saved_model, shape) = (predictor.model(), &predictor.model().card.shape);
        let labels: Vec<String> =
            (0..shape.classes.len()).map(|class| saved_model.names.class_name(shape, class)).collect();
        let label_cells = labels.iter().map(|label| tsv_cell(label).into_owned()).collect();
        PredictionFormatter {
            predictor,
            predicted: saved_model.predicted(),
            labels,
            label_cells,
            target_offset: saved_model.target_origin(),
        }
    }

    /// Writes one row for each row of `input` to the file `output`, or to standard output. The file is
    /// Parquet if its name ends in `.parquet`. A regular file appears only when it is complete.
    ///
    /// # Errors
    /// Returns the model's error, or [`Error::Io`] if the output cannot be written.
    pub fn write(
        &self,
        input: PredictionInput,
        format: PredictionFormat,
        output: Option<&Path>,
    ) -> Result<()> {
        let Some(path) = output else {
            return self.write_text(
                input,
                format,
                &mut std::io::stdout().lock(),
                "cannot write to standard output",
            );
        };
        let context = format!("cannot write {}", path.display());
        let write = |file: &mut std::fs::File| match is_parquet(path) {
            true => parquet_file::write(self, input, format, file, &context),
            false => self.write_text(input, format, file, &context),
        };
        // Write directly to a device, a pipe or a symbolic link, because an atomic rename would replace it.
        if std::fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
            return write(&mut std::fs::File::create(path).map_err(Error::io(&context))?);
        }
        let mut file = AtomicFile::create(path).map_err(Error::io(&context))?;
        write(file.file())?;
        file.commit().map_err(Error::io(&context))
    }

    fn write_text(
        &self,
        input: PredictionInput,
        format: PredictionFormat,
        out: &mut dyn Write,
        context: &str,
    ) -> Result<()> {
        let PredictionInput { data, dropped_rows, mut ids } = input;
        let encode = |row: usize, values: &[f32], line: &mut Vec<u8>| {
            match format {
                PredictionFormat::Labels => {
                    line.extend(self.most_likely_label(values).replace(char::is_control, " ").bytes())
                }
                PredictionFormat::Json => {
                    // Writing to a vector cannot fail.
                    let _ = serde_json::to_writer(
                        &mut *line,
                        &self.to_json(input_row(&dropped_rows, row), values),
                    );
                }
                PredictionFormat::Table if self.predicted.is_classification() => {
                    let (class, score) = best_class(values);
                    line.extend_from_slice(self.label_cells.get(class).map_or("", String::as_str).as_bytes());
                    line.push(b'\t');
                    self.push_values(&[score], line);
                }
                PredictionFormat::Table | PredictionFormat::Values => self.push_values(values, line),
            }
            line.push(b'\n');
        };
        let (mut needs_header, mut text) = (format == PredictionFormat::Table, Vec::new());
        self.predictor.predict(&data, &encode, &mut |rows| {
            text.clear();
            if std::mem::take(&mut needs_header) {
                let names = ids.iter().flat_map(|ids| &ids.names).map(|name| tsv_cell(name).into_owned());
                text.extend(
                    (names.chain(self.header(rows.width)).collect::<Vec<_>>().join("\t") + "\n").bytes(),
                );
            }
            match &mut ids {
                Some(ids) => push_with_ids(&rows, ids, format == PredictionFormat::Json, &mut text)?,
                None => text.extend_from_slice(&rows.bytes),
            }
            out.write_all(&text).map_err(Error::io(context))
        })?;
        out.flush().map_err(Error::io(context))
    }

    /// Appends tab-separated values.
    fn push_values(&self, values: &[f32], line: &mut Vec<u8>) {
        for (index, value) in values.iter().enumerate() {
            if index > 0 {
                line.push(b'\t');
            }
            match self.target_offset == 0.0 {
                true => push_f32(line, value + 0.0), // Adding zero removes the sign of −0.
                false => line.extend((self.target_offset + f64::from(*value)).to_string().bytes()),
            }
        }
    }

    fn value_to_json(&self, value: f32) -> serde_json::Value {
        if self.target_offset == 0.0 {
            f32_to_json(value + 0.0)
        } else {
            (self.target_offset + f64::from(value)).into()
        }
    }

    /// Lists the class labels in order, unless there are too many to read.
    pub fn label_list(&self) -> String {
        match self.labels.len() {
            1..=20 if self.predicted.is_classification() => {
                format!("; labels: {}", self.labels.join(", ").replace(char::is_control, " "))
            }
            _ => String::new(),
        }
    }

    /// Returns the column names of [`PredictionFormat::Table`].
    fn header(&self, count: usize) -> Vec<String> {
        match self.predicted {
            Predicted::Classes => vec!["label".into(), "probability".into()],
            Predicted::Margins => vec!["label".into(), "margin".into()],
            _ => (0..count).map(|index| self.value_name(index, count)).collect(),
        }
    }

    /// Returns the name of value `index` out of `count`.
    fn value_name(&self, index: usize, count: usize) -> String {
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

    fn most_likely_label(&self, values: &[f32]) -> &str {
        self.labels.get(best_class(values).0).map_or("", String::as_str)
    }

    fn to_json(&self, row: u64, values: &[f32]) -> serde_json::Value {
        let mut values_by_name = serde_json::Map::new();
        for (index, value) in values.iter().enumerate() {
            values_by_name.insert(self.value_name(index, values.len()), self.value_to_json(*value));
        }
        let mut object = json!({"row": row});
        object["values"] = values_by_name.into();
        if self.predicted.is_classification() {
            object["label"] = self.most_likely_label(values).into();
        }
        object
    }
}

/// Returns whether predictions are written to `path` as Parquet.
pub fn is_parquet(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("parquet"))
}

/// Returns the first class with the highest score, and that score.
fn best_class(values: &[f32]) -> (usize, f32) {
    let class = predicted_class(values);
    match values {
        // A binary model returns one margin, whose sign selects the class and whose magnitude is the score.
        [margin] => (class, margin.abs()),
        _ => (class, values.get(class).copied().unwrap_or(0.0)),
    }
}

/// Appends `rows` with their IDs, which become the first cells of a line or the key `ids` of a JSON object.
fn push_with_ids(rows: &EncodedRows, ids: &mut IdRows, is_json: bool, text: &mut Vec<u8>) -> Result<()> {
    let (names, is_integer, mut start) = (ids.names.clone(), ids.is_integer.clone(), 0);
    for end in &rows.ends {
        if is_json {
            let mut object = serde_json::Map::new();
            ids.next_row(&mut |column, value| {
                let integer =
                    value.filter(|_| is_integer[column]).and_then(|value| value.parse::<i64>().ok());
                object.insert(names[column].clone(), integer.map_or_else(|| value.into(), Into::into));
            })?;
            text.extend(format!("{{\"ids\":{},", serde_json::Value::Object(object)).bytes());
            start += 1; // The opening brace.
        } else {
            ids.next_row(&mut |_, value| {
                text.extend_from_slice(tsv_cell(value.unwrap_or_default()).as_bytes());
                text.push(b'\t');
            })?;
        }
        text.extend_from_slice(&rows.bytes[start..*end]);
        start = *end;
    }
    Ok(())
}

/// Converts a value to JSON with the shortest decimal that round-trips in single precision.
fn f32_to_json(value: f32) -> serde_json::Value {
    value.to_string().parse::<f64>().map_or(serde_json::Value::Null, serde_json::Value::from)
}

/// A printer of recommendation lists to standard output.
pub struct RecommendationPrinter<'a> {
    saved_model: &'a SavedModel,
    is_json: bool,
    out: BufWriter<Stdout>,
    /// The first write error, after which nothing more is written.
    result: std::io::Result<()>,
}

impl<'a> RecommendationPrinter<'a> {
    /// Creates a printer of tab-separated lines, or of one JSON object per list if `is_json` is set.
    pub fn new(saved_model: &'a SavedModel, is_json: bool) -> RecommendationPrinter<'a> {
        RecommendationPrinter { saved_model, is_json, out: BufWriter::new(std::io::stdout()), result: Ok(()) }
    }

    /// Flushes the output.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if any write has failed.
    pub fn finish(mut self) -> Result<()> {
        self.result.and_then(|()| self.out.flush()).map_err(Error::io("cannot write to standard output"))
    }

    /// Writes the list for `name`, whose `kind` is "user" or "item".
    pub fn write(&mut self, kind: &str, name: &str, top_items: &[ScoredItem]) {
        if self.result.is_err() {
            return;
        }
        let item = |scored: &ScoredItem| self.saved_model.names.column_name(scored.item as usize);
        self.result = if self.is_json {
            let items = top_items
                .iter()
                .map(|scored| json!({"item": item(scored), "score": f32_to_json(scored.score)}));
            writeln!(self.out, "{}", json!({kind: name, "items": items.collect::<Vec<_>>()}))
        } else {
            let name = tsv_cell(name);
            let mut lines = Vec::new();
            for scored in top_items {
                for cell in [&name, &tsv_cell(&item(scored))] {
                    lines.extend_from_slice(cell.as_bytes());
                    lines.push(b'\t');
                }
                push_f32(&mut lines, scored.score);
                lines.push(b'\n');
            }
            self.out.write_all(&lines)
        };
    }
}
