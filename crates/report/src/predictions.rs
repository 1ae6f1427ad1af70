//! The output formats of `dunlin predict`.

mod parquet_file;

use crate::output::{Output, TextWriter};
use dunlin::algorithm::metadata::Predicted;
use dunlin::data::distributed::Group;
use dunlin::data::{Batches, IdRows, IdType, Notes, push_f32, table_cell};
use dunlin::evaluation::predicted_class;
use dunlin::model::{Predictor, RowEncoder};
use dunlin::{Error, Result};
use serde_json::json;
use std::path::Path;

/// The size of the length that precedes an encoded line if it gets IDs.
const LENGTH_BYTES: usize = size_of::<u32>();

/// The contents of each line of predictions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PredictionFormat {
    /// All predicted values. In CSV and Parquet files, the most likely label precedes them.
    Values,
    /// The most likely label.
    Labels,
    /// The most likely label and its score, or all values if there are no classes, under a header.
    Table,
    /// A JSON object with named values.
    Json,
}

/// The rows to predict.
#[non_exhaustive]
pub struct PredictionInput<'a> {
    data: Batches,
    group: Group<'a>,
    /// The ascending indices of the input rows that were dropped.
    dropped_rows: Vec<u64>,
    ids: Option<IdRows>,
}

impl PredictionInput<'_> {
    /// Combines `data`, which the ranks of `group` divide, with the `notes` from reading it and the `ids` to copy to the
    /// output. Only rank 0 needs those.
    pub fn new(data: Batches, group: Group, notes: Notes, ids: Option<IdRows>) -> PredictionInput {
        PredictionInput { data, group, dropped_rows: notes.left_out, ids }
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
        PredictionFormatter {
            predictor,
            predicted: saved_model.predicted(),
            labels,
            target_offset: saved_model.target_origin(),
        }
    }

    /// Writes one row for each row of `input` to the file `output`, or to standard output. The file's extension
    /// selects Parquet, CSV or tab-separated text. A regular file appears only when it is complete. Returns a
    /// warning if IDs had to be changed.
    ///
    /// # Errors
    /// Returns the model's error, or [`dunlin::Error::Io`] if the output cannot be written.
    pub fn write(
        &self,
        input: PredictionInput,
        format: PredictionFormat,
        output: Option<&Path>,
    ) -> Result<Option<String>> {
        Output::write(output, input.group, |output| match output {
            Output::Text(out) => self.write_text(input, format, out),
            Output::Parquet(out) => parquet_file::write(self, input, format, out),
        })
    }

    fn write_text(
        &self,
        input: PredictionInput,
        format: PredictionFormat,
        out: &mut TextWriter,
    ) -> Result<()> {
        let (PredictionInput { data, group, dropped_rows, mut ids }, separator) = (input, out.separator);
        let is_csv = out.is_csv();
        let label_cells: Vec<_> = self.labels.iter().map(|label| table_cell(label, separator)).collect();
        let label_cell = |class: usize| label_cells.get(class).map_or(&[][..], |cell| cell.as_bytes());
        let encode = |row: usize, values: &[f32], line: &mut Vec<u8>| {
            match format {
                PredictionFormat::Labels if is_csv => {
                    line.extend_from_slice(label_cell(best_class(values).0))
                }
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
                    line.extend_from_slice(label_cell(class));
                    line.push(separator);
                    self.push_values(&[score], separator, line);
                }
                PredictionFormat::Table | PredictionFormat::Values => {
                    if is_csv && self.predicted.is_classification() {
                        line.extend_from_slice(label_cell(best_class(values).0));
                        line.push(separator);
                    }
                    self.push_values(values, separator, line)
                }
            }
            line.push(b'\n');
        };
        // Rank 0 inserts the IDs, so it must find the start of each line. A quoted label can contain a line break.
        let encode_with_length = |row: usize, values: &[f32], bytes: &mut Vec<u8>| {
            bytes.extend_from_slice(&[0; LENGTH_BYTES]);
            let start = bytes.len();
            encode(row, values, bytes);
            let length = (bytes.len() - start) as u32;
            bytes[start - LENGTH_BYTES..start].copy_from_slice(&length.to_le_bytes());
        };
        let encode: RowEncoder =
            if group.broadcast(0, Some(ids.is_some()))? { &encode_with_length } else { &encode };
        let mut needs_header =
            format == PredictionFormat::Table || is_csv && format != PredictionFormat::Json;
        let mut text = Vec::new();
        self.predictor.predict(&data, group, encode, &mut |rows| {
            if std::mem::take(&mut needs_header) {
                let id_names = ids.as_ref().map_or(&[][..], |ids| &ids.names);
                let names = self
                    .column_names(format, rows.width)
                    .into_iter()
                    .map(|name| distinct_name(name, id_names));
                out.write_header(&Vec::from_iter(id_names.iter().cloned().chain(names)))?;
            }
            let Some(ids) = &mut ids else { return out.write(&rows.bytes) };
            text.clear();
            push_with_ids(&rows.bytes, ids, (format, out), &mut text)?;
            out.write(&text)
        })
    }

    fn push_values(&self, values: &[f32], separator: u8, line: &mut Vec<u8>) {
        for (index, value) in values.iter().enumerate() {
            if index > 0 {
                line.push(separator);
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

    /// Returns the names of the columns for `count` predicted values, in a file that names them.
    fn column_names(&self, format: PredictionFormat, count: usize) -> Vec<String> {
        let kind = match self.predicted {
            Predicted::Classes => "probability",
            Predicted::Margins => "margin",
            _ => return (0..count).map(|index| self.value_name(index, count)).collect(),
        };
        let name = |index: usize| match count == self.labels.len() {
            true => format!("{kind}_{}", self.labels[index]),
            false => self.value_name(index, count),
        };
        match format {
            PredictionFormat::Labels => vec!["label".into()],
            PredictionFormat::Table => vec!["label".into(), kind.into()],
            _ => std::iter::once("label".into()).chain((0..count).map(name)).collect(),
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

/// Returns the `name` of a column of predictions, with a prefix if an ID column has that name, as the true label may.
fn distinct_name(mut name: String, id_names: &[String]) -> String {
    while id_names.contains(&name) {
        name.insert_str(0, "predicted_");
    }
    name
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

/// Appends the encoded `lines` with their IDs, which become the first cells of a line or the key `ids` of a JSON object.
fn push_with_ids(
    mut lines: &[u8],
    ids: &mut IdRows,
    (format, out): (PredictionFormat, &mut TextWriter),
    text: &mut Vec<u8>,
) -> Result<()> {
    let (names, types) = (ids.names.clone(), ids.types.clone());
    while let Some((length, rest)) = lines.split_first_chunk() {
        let (line, rest) = rest
            .split_at_checked(u32::from_le_bytes(*length) as usize)
            .ok_or_else(|| Error::Damaged("a rank sent an incomplete line of predictions".into()))?;
        if format == PredictionFormat::Json {
            let mut object = serde_json::Map::new();
            ids.next_row(&mut |column, value| {
                let integer = value
                    .filter(|_| types[column] == IdType::Integer)
                    .and_then(|value| value.parse::<i64>().ok());
                object.insert(names[column].clone(), integer.map_or_else(|| value.into(), Into::into));
            })?;
            text.extend(format!("{{\"ids\":{},", serde_json::Value::Object(object)).bytes());
            text.extend_from_slice(line.strip_prefix(b"{").unwrap_or(line));
        } else {
            ids.next_row(&mut |_, value| out.push_id(value.unwrap_or_default(), text))?;
            text.extend_from_slice(line);
        }
        lines = rest;
    }
    Ok(())
}

/// Converts a value to JSON with the shortest decimal that round-trips in single precision.
pub(crate) fn f32_to_json(value: f32) -> serde_json::Value {
    value.to_string().parse::<f64>().map_or(serde_json::Value::Null, serde_json::Value::from)
}
