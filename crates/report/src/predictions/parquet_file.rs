//! Writes predictions to a Parquet file with typed columns.

use super::{PredictionFormat, PredictionFormatter, PredictionInput, best_class, distinct_name};
use crate::output::{Column, ParquetWriter};
use arrow_array::builder::StringBuilder;
use arrow_array::{ArrayRef, BinaryArray, Float32Array, Float64Array, Int64Array, StringArray};
use dunlin::Result;
use dunlin::data::{IdRows, IdType, KeyRole, unescape_binary};
use std::sync::Arc;

/// The size of the encoded rows that are converted to columns together, and the limit for their IDs.
const BATCH_BYTES: usize = 1 << 20;

/// Writes the ID columns, `label` for a classifier, and the values that `format` selects.
pub(super) fn write(
    formatter: &PredictionFormatter,
    input: PredictionInput,
    format: PredictionFormat,
    out: &mut ParquetWriter,
) -> Result<()> {
    let PredictionInput { data, group, ids, .. } = input;
    let has_label = formatter.predicted.is_classification();
    // A row is a sequence of 4-byte words: the class, if there is one, and then the values.
    let encode = |_: usize, values: &[f32], row: &mut Vec<u8>| {
        let (class, score) = best_class(values);
        if has_label {
            row.extend_from_slice(&(class as u32).to_le_bytes());
        }
        match format {
            PredictionFormat::Labels => {}
            PredictionFormat::Table if has_label => row.extend_from_slice(&score.to_le_bytes()),
            _ => values.iter().for_each(|value| row.extend_from_slice(&value.to_le_bytes())),
        }
    };
    let mut batcher = Batcher { formatter, format, ids, pending: Vec::new(), width: 0 };
    formatter.predictor.predict(&data, group, &encode, &mut |rows| {
        batcher.pending.extend_from_slice(&rows.bytes);
        batcher.width = rows.width;
        if batcher.pending.len() >= BATCH_BYTES { batcher.flush(out) } else { Ok(()) }
    })?;
    // A batch without rows gives the file its columns.
    if data.is_empty() { batcher.write_batch(out) } else { batcher.flush(out) }
}

/// A converter of encoded rows to columns.
struct Batcher<'a> {
    formatter: &'a PredictionFormatter<'a>,
    format: PredictionFormat,
    ids: Option<IdRows>,
    /// The encoded rows that have not been written.
    pending: Vec<u8>,
    /// The number of predicted values per row.
    width: usize,
}

impl Batcher<'_> {
    /// Returns the ID columns of the next `rows` rows, or of fewer if the IDs are long.
    fn id_columns(&mut self, rows: usize) -> Result<Vec<Column>> {
        let Some(ids) = &mut self.ids else { return Ok(Vec::new()) };
        let mut builders: Vec<StringBuilder> = ids.names.iter().map(|_| StringBuilder::new()).collect();
        for _ in 0..rows {
            ids.next_row(&mut |column, value| builders[column].append_option(value))?;
            if builders.iter().map(|builder| builder.values_slice().len()).sum::<usize>() >= BATCH_BYTES {
                break;
            }
        }
        let column = |(index, mut builder): (usize, StringBuilder)| {
            let text = builder.finish();
            let values: ArrayRef = match ids.types[index] {
                IdType::Integer => {
                    Arc::new(text.iter().map(|value| value?.parse::<i64>().ok()).collect::<Int64Array>())
                }
                IdType::Binary => {
                    Arc::new(text.iter().map(|value| value.map(unescape_binary)).collect::<BinaryArray>())
                }
                _ => Arc::new(text),
            };
            (ids.names[index].clone(), values, true)
        };
        Ok(builders.into_iter().enumerate().map(column).collect())
    }

    fn flush(&mut self, out: &mut ParquetWriter) -> Result<()> {
        while !self.pending.is_empty() {
            self.write_batch(out)?;
        }
        Ok(())
    }

    /// Writes and removes the first pending rows.
    fn write_batch(&mut self, out: &mut ParquetWriter) -> Result<()> {
        let (formatter, saved_model) = (self.formatter, self.formatter.predictor.model());
        let names = formatter.column_names(self.format, self.width);
        let stride = names.len();
        let has_integer_labels =
            saved_model.names.classes.is_empty() && !saved_model.schema().is_text(KeyRole::Label);
        let mut columns = self.id_columns(self.pending.len() / (4 * stride))?;
        let id_names = self.ids.as_ref().map_or(&[][..], |ids| &ids.names);
        let end = columns.first().map_or(self.pending.len(), |(_, ids, _)| 4 * stride * ids.len());
        for (index, name) in names.into_iter().enumerate() {
            let words = self.pending[..end].as_chunks::<4>().0.iter().skip(index).step_by(stride);
            let classes = words.clone().map(|word| u32::from_le_bytes(*word) as usize);
            let values = words.map(|word| f32::from_le_bytes(*word));
            let is_label = index == 0 && formatter.predicted.is_classification();
            let array: ArrayRef = if is_label && has_integer_labels {
                Arc::new(Int64Array::from_iter_values(
                    classes.map(|class| saved_model.card.shape.classes[class]),
                ))
            } else if is_label {
                Arc::new(StringArray::from_iter_values(classes.map(|class| &formatter.labels[class])))
            } else if name == "cluster" {
                Arc::new(Int64Array::from_iter_values(values.map(|value| value as i64)))
            } else if formatter.target_offset != 0.0 {
                Arc::new(Float64Array::from_iter_values(
                    values.map(|value| formatter.target_offset + f64::from(value)),
                ))
            } else {
                Arc::new(Float32Array::from_iter_values(values))
            };
            columns.push((distinct_name(name, id_names), array, false));
        }
        self.pending.drain(..end);
        out.write(columns)
    }
}
