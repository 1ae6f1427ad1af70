//! Conversion of Arrow record batches to CSV.

use super::Opened;
use crate::{Data, Format, Kind, ReadOptions, ratings};
use arrow_array::cast::AsArray;
use arrow_array::types::*;
use arrow_array::{Array, ArrayRef, RecordBatch};
use arrow_ipc::reader::FileReader;
use arrow_schema::{ArrowError, DataType, Schema};
use dunlin_error::{Error, Result};
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{BufReader, ErrorKind, Read, Write};

/// The number of rows per batch for Parquet. Arrow files define their own batches.
const BATCH_ROWS: usize = 8192;

type Batches = Box<dyn Iterator<Item = std::result::Result<RecordBatch, ArrowError>>>;

/// Opens files with the same columns as a single table.
pub(super) fn open(files: &[String], options: &ReadOptions, reference: Option<&Data>) -> Result<Opened> {
    let first = files.first().map_or("", String::as_str);
    let schema = schema(first)?;
    let names: Vec<String> = schema.fields().iter().map(|field| field.name().clone()).collect();
    let kind = options.kind.or(reference.map(|reference| reference.shape.kind));
    let rating_columns = ratings::find_named_columns(&names, options);
    let is_ratings = match (options.format, kind) {
        (Some(format), _) => format == Format::Ratings,
        (None, Some(kind)) => kind == Kind::Ratings,
        (None, None) => rating_columns.is_some(),
    };
    let mut columns = Vec::new();
    for (at, field) in schema.fields().iter().enumerate() {
        let name = field.name();
        // pandas stores its row index in columns with this prefix.
        let is_ignored = name.starts_with("__index_level_") || !is_ratings && options.ignore.contains(name);
        let is_needed = rating_columns.is_none_or(|positions| !is_ratings || positions.contains(&at));
        if is_ignored || !is_needed {
            continue;
        }
        if is_supported(field.data_type()) {
            columns.push(name.clone());
        } else if !is_ratings && reference.is_none() {
            return Err(Error::Data(format!(
                "{first}: column {name:?} has type {}, which is neither numeric nor text; --ignore \
                 {name:?} skips the column",
                field.data_type()
            )));
        }
    }
    if columns.is_empty() {
        return Err(Error::Data(format!("{first}: no numeric or text columns to read")));
    }
    let options = ReadOptions {
        format: Some(if is_ratings { Format::Ratings } else { Format::Csv }),
        encoding: None,
        header: Some(true),
        decimal_comma: Some(false),
        ignore: options.ignore.iter().filter(|name| !names.contains(name)).cloned().collect(),
        ..options.clone()
    };
    let mut text =
        CsvStream { files: files.iter().cloned().collect(), columns, batches: None, text: Vec::new(), at: 0 };
    text.write_header();
    Ok((Box::new(text), options))
}

fn is_parquet(file: &str) -> bool {
    let mut magic = [0; 4];
    File::open(file).is_ok_and(|mut file| file.read_exact(&mut magic).is_ok()) && &magic == b"PAR1"
}

fn open_file(file: &str) -> Result<File> {
    File::open(file).map_err(Error::io(file))
}

/// Returns a function that converts a decoding error into an [`Error::Data`] that names `file`.
fn decode_error<E: std::fmt::Display>(file: &str) -> impl Fn(E) -> Error {
    move |error| Error::Data(format!("{file}: {error}"))
}

fn schema(file: &str) -> Result<Schema> {
    let schema = if is_parquet(file) {
        let builder =
            ParquetRecordBatchReaderBuilder::try_new(open_file(file)?).map_err(decode_error(file))?;
        builder.schema().clone()
    } else {
        FileReader::try_new(BufReader::new(open_file(file)?), None).map_err(decode_error(file))?.schema()
    };
    Ok(schema.as_ref().clone())
}

/// Returns the record batches of a file, restricted to `columns`.
///
/// # Errors
/// Returns [`Error::Data`] if a column is missing.
fn batches(file: &str, columns: &[String]) -> Result<Batches> {
    let schema = schema(file)?;
    let position = |name: &String| {
        let missing = || Error::Data(format!("{file}: no column {name:?}, which the first file has"));
        schema.fields().iter().position(|field| field.name() == name).ok_or_else(missing)
    };
    let positions: Vec<usize> = columns.iter().map(position).collect::<Result<_>>()?;
    if !is_parquet(file) {
        let reader = FileReader::try_new(BufReader::new(open_file(file)?), Some(positions))
            .map_err(decode_error(file))?;
        return Ok(Box::new(reader));
    }
    let builder = ParquetRecordBatchReaderBuilder::try_new(open_file(file)?).map_err(decode_error(file))?;
    let mask = ProjectionMask::roots(builder.parquet_schema(), positions);
    let reader =
        builder.with_projection(mask).with_batch_size(BATCH_ROWS).build().map_err(decode_error(file))?;
    Ok(Box::new(reader))
}

fn is_supported(data_type: &DataType) -> bool {
    match data_type {
        DataType::Dictionary(_, values) => is_supported(values),
        DataType::Null | DataType::Boolean | DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View => {
            true
        }
        DataType::Decimal128(..) | DataType::Decimal256(..) => true,
        other => other.is_numeric() && !matches!(other, DataType::Decimal32(..) | DataType::Decimal64(..)),
    }
}

/// A CSV stream over several files: a header, then one line per row.
struct CsvStream {
    files: VecDeque<String>,
    columns: Vec<String>,
    batches: Option<(String, Batches)>,
    /// Converted lines. The bytes from `at` on have not been read yet.
    text: Vec<u8>,
    at: usize,
}

impl CsvStream {
    fn write_header(&mut self) {
        for (at, name) in self.columns.iter().enumerate() {
            self.text.extend(if at > 0 { &b","[..] } else { b"" });
            write_quoted(&mut self.text, name);
        }
        self.text.push(b'\n');
    }

    /// Converts the next batch. Returns false at the end of the last file.
    fn fill(&mut self) -> Result<bool> {
        loop {
            let Some((file, batches)) = &mut self.batches else {
                let Some(file) = self.files.pop_front() else { return Ok(false) };
                let batches = batches(&file, &self.columns)?;
                self.batches = Some((file, batches));
                continue;
            };
            match batches.next() {
                Some(batch) => {
                    let batch = batch.map_err(decode_error(file))?;
                    (self.text, self.at) = (batch_to_csv(&batch, &self.columns), 0);
                    return Ok(true);
                }
                None => self.batches = None,
            }
        }
    }
}

impl Read for CsvStream {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        while self.at == self.text.len() {
            let more = self
                .fill()
                .map_err(|error| std::io::Error::new(ErrorKind::InvalidData, error.to_string()))?;
            if !more {
                return Ok(0);
            }
        }
        let count = out.len().min(self.text.len() - self.at);
        out[..count].copy_from_slice(&self.text[self.at..self.at + count]);
        self.at += count;
        Ok(count)
    }
}

/// Formats the rows of a batch as CSV, with fields in the order of `columns`.
fn batch_to_csv(batch: &RecordBatch, columns: &[String]) -> Vec<u8> {
    let columns: Vec<Column> =
        columns.iter().filter_map(|name| batch.column_by_name(name)).map(Column::new).collect();
    let mut text = Vec::with_capacity(batch.num_rows() * columns.len() * 8);
    for row in 0..batch.num_rows() {
        for (at, column) in columns.iter().enumerate() {
            text.extend(if at > 0 { &b","[..] } else { b"" });
            column.write(row, &mut text);
        }
        text.push(b'\n');
    }
    text
}

fn write_quoted(text: &mut Vec<u8>, field: &str) {
    text.push(b'"');
    text.extend(field.replace('"', "\"\"").bytes());
    text.push(b'"');
}

/// A column's values and, if it is dictionary-encoded, the key of each row.
struct Column<'a> {
    rows: &'a ArrayRef,
    values: &'a ArrayRef,
    keys: Option<Vec<usize>>,
}

impl Column<'_> {
    fn new(rows: &ArrayRef) -> Column<'_> {
        match rows.as_any_dictionary_opt() {
            Some(dictionary) if !dictionary.values().is_empty() => {
                Column { rows, values: dictionary.values(), keys: Some(dictionary.normalized_keys()) }
            }
            _ => Column { rows, values: rows, keys: None },
        }
    }

    /// Writes the field of `row`. A null becomes an empty field.
    fn write(&self, row: usize, text: &mut Vec<u8>) {
        let at = self.keys.as_ref().map_or(row, |keys| keys[row]);
        if self.rows.is_null(row) || self.values.is_null(at) {
            return;
        }
        macro_rules! number {
            ($data_type:ty) => {
                write!(text, "{}", self.values.as_primitive::<$data_type>().value(at))
            };
        }
        // Writing to a `Vec` cannot fail.
        let _ = match self.values.data_type() {
            DataType::Boolean => write!(text, "{}", u8::from(self.values.as_boolean().value(at))),
            DataType::Int8 => number!(Int8Type),
            DataType::Int16 => number!(Int16Type),
            DataType::Int32 => number!(Int32Type),
            DataType::Int64 => number!(Int64Type),
            DataType::UInt8 => number!(UInt8Type),
            DataType::UInt16 => number!(UInt16Type),
            DataType::UInt32 => number!(UInt32Type),
            DataType::UInt64 => number!(UInt64Type),
            DataType::Float16 => number!(Float16Type),
            DataType::Float32 => number!(Float32Type),
            DataType::Float64 => number!(Float64Type),
            DataType::Decimal128(..) => {
                write!(text, "{}", self.values.as_primitive::<Decimal128Type>().value_as_string(at))
            }
            DataType::Decimal256(..) => {
                write!(text, "{}", self.values.as_primitive::<Decimal256Type>().value_as_string(at))
            }
            DataType::Utf8 => {
                write_quoted(text, self.values.as_string::<i32>().value(at));
                Ok(())
            }
            DataType::LargeUtf8 => {
                write_quoted(text, self.values.as_string::<i64>().value(at));
                Ok(())
            }
            DataType::Utf8View => {
                write_quoted(text, self.values.as_string_view().value(at));
                Ok(())
            }
            _ => Ok(()),
        };
    }
}

#[cfg(test)]
mod tests {
    use crate::{Data, ReadOptions, read};
    use arrow_array::{ArrayRef, Float32Array, Int64Array, RecordBatch, StringArray, TimestampSecondArray};
    use std::sync::Arc;

    /// Writes the columns as Parquet and as Arrow, and reads both files with the same options.
    fn read_both_formats(
        name: &str,
        columns: Vec<(&str, ArrayRef)>,
        options: &ReadOptions,
    ) -> Vec<dunlin_error::Result<Data>> {
        let batch = RecordBatch::try_from_iter(columns).unwrap();
        let directory = crate::testing::TestDir::new();
        let source = directory.path(name);
        let file = || std::fs::File::create(&source).unwrap();
        let mut parquet = parquet::arrow::ArrowWriter::try_new(file(), batch.schema(), None).unwrap();
        parquet.write(&batch).unwrap();
        parquet.close().unwrap();
        let first = read(&source, options, None);
        let mut arrow = arrow_ipc::writer::FileWriter::try_new(file(), &batch.schema()).unwrap();
        arrow.write(&batch).unwrap();
        arrow.finish().unwrap();
        let second = read(&source, options, None);
        vec![first, second]
    }

    #[test]
    fn rating_columns_are_detected_by_name() {
        let columns: Vec<(&str, ArrayRef)> = vec![
            ("when", Arc::new(TimestampSecondArray::from(vec![5, 6, 7]))),
            ("rating", Arc::new(Float32Array::from(vec![4.5, 3.0, 1.5]))),
            ("movieId", Arc::new(StringArray::from(vec!["Heat, \"The\"", "Alien", "Alien"]))),
            ("userId", Arc::new(Int64Array::from(vec![2, 1, 2]))),
        ];
        for data in read_both_formats("ratings", columns, &ReadOptions::default()) {
            let data = data.unwrap();
            assert_eq!((data.names.rows, data.shape.mean_target), (vec!["1".to_string(), "2".into()], 3.0));
            assert_eq!(data.names.columns, ["Heat, \"The\"", "Alien"]);
        }
    }

    #[test]
    fn all_columns_except_ignored_ones_are_features() {
        let columns = |last: Option<i64>| -> Vec<(&str, ArrayRef)> {
            vec![
                ("x", Arc::new(Float32Array::from(vec![0.1, 2.5]))),
                ("day", Arc::new(TimestampSecondArray::from(vec![5, 6]))),
                ("y", Arc::new(Int64Array::from(vec![Some(3), last]))),
                ("species", Arc::new(StringArray::from(vec!["a", "b"]))),
            ]
        };
        let ignore = ReadOptions { ignore: vec!["day".into()], ..ReadOptions::default() };
        for data in read_both_formats("features", columns(Some(4)), &ignore) {
            let data = data.unwrap();
            assert_eq!(
                (data.names.columns, data.names.classes),
                (vec!["x".to_string(), "y".into()], vec!["a".to_string(), "b".into()])
            );
        }
        for (options, part) in
            [(ignore, "no value in column \"y\""), (ReadOptions::default(), "--ignore \"day\"")]
        {
            for data in read_both_formats("odd", columns(None), &options) {
                let error = data.unwrap_err().to_string();
                assert!(error.contains(part), "{error}");
            }
        }
    }
}
