//! In-memory tables. They are serialized as CSV, so that DataFrames and files share one reader.

use crate::options::Flags;
use numpy::PyReadonlyArray1;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::fmt::Display;
use std::io::Write;

/// A table, as `python/dunlin/_tables.py` converts it.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Table<'py> {
    /// The name of the Python argument, for messages.
    pub(crate) name: String,
    columns: Vec<(String, Values<'py>)>,
    /// Reading options for this table only.
    pub(crate) flags: Flags,
}

/// The values of a column. NaN and negative indices are missing values.
#[derive(FromPyObject)]
enum Values<'py> {
    Float64(PyReadonlyArray1<'py, f64>),
    Float32(PyReadonlyArray1<'py, f32>),
    Integer(PyReadonlyArray1<'py, i64>),
    /// Indices into a list of distinct values.
    Indexed(PyReadonlyArray1<'py, i64>, Vec<Value>),
}

/// A value of a column that may mix text and numbers.
#[derive(FromPyObject)]
enum Value {
    Text(String),
    Number(f64),
}

/// A function that appends a column's field in the given row.
type FieldWriter<'a> = Box<dyn Fn(usize, &mut Vec<u8>) + Sync + 'a>;

impl Values<'_> {
    /// Returns the number of rows and a writer that does not need the interpreter.
    fn writer(&self, decimal_comma: bool) -> PyResult<(usize, FieldWriter<'_>)> {
        Ok(match self {
            Values::Float64(values) => number_writer(values.as_slice()?, f64::is_nan, decimal_comma),
            Values::Float32(values) => number_writer(values.as_slice()?, f32::is_nan, decimal_comma),
            Values::Integer(values) => number_writer(values.as_slice()?, |_| false, false),
            Values::Indexed(indices, values) => {
                let indices = indices.as_slice()?;
                let field = |value: &Value| match value {
                    Value::Text(text) => quote(text),
                    Value::Number(number) if decimal_comma => with_decimal_comma(number),
                    Value::Number(number) => number.to_string(),
                };
                let fields: Vec<String> = values.iter().map(field).collect();
                let write = move |row: usize, out: &mut Vec<u8>| {
                    if let Some(field) =
                        usize::try_from(indices[row]).ok().and_then(|index| fields.get(index))
                    {
                        out.extend_from_slice(field.as_bytes());
                    }
                };
                (indices.len(), Box::new(write))
            }
        })
    }
}

fn number_writer<T: Copy + Display + Sync>(
    values: &[T],
    is_missing: fn(T) -> bool,
    decimal_comma: bool,
) -> (usize, FieldWriter<'_>) {
    let write = move |row: usize, out: &mut Vec<u8>| match values[row] {
        value if is_missing(value) => {}
        value if decimal_comma => out.extend(with_decimal_comma(value).bytes()),
        value => drop(write!(out, "{value}")), // Writing to a vector cannot fail.
    };
    (values.len(), Box::new(write))
}

fn with_decimal_comma(number: impl Display) -> String {
    quote(&number.to_string().replace('.', ","))
}

/// Returns `text` as a CSV field. Line breaks are normalized, as they are in a file.
fn quote(text: &str) -> String {
    match text.contains([',', '"', '\n', '\r']) {
        true => format!("\"{}\"", text.replace('"', "\"\"").replace("\r\n", "\n").replace('\r', "\n")),
        false => text.into(),
    }
}

impl Table<'_> {
    /// Returns whether any number is written with a decimal separator.
    pub(crate) fn has_fractions(&self) -> bool {
        let is_fraction = |number: f64| number.fract().abs() > 0.0;
        self.columns.iter().any(|(_, values)| match values {
            Values::Float64(values) => values.as_array().iter().any(|value| is_fraction(*value)),
            Values::Float32(values) => values.as_array().iter().any(|value| is_fraction(f64::from(*value))),
            Values::Integer(_) => false,
            Values::Indexed(_, values) => {
                values.iter().any(|value| matches!(value, Value::Number(number) if is_fraction(*number)))
            }
        })
    }

    /// Returns the table as CSV, and the map from its lines to rows. Given the name of a column,
    /// `decimal_comma` returns whether to write its numbers with a decimal comma.
    pub(crate) fn to_csv(
        &self,
        py: Python,
        decimal_comma: impl Fn(&str) -> bool,
    ) -> PyResult<(Vec<u8>, LineMap)> {
        let (mut writers, mut rows) = (Vec::new(), None);
        for (name, values) in &self.columns {
            let (length, writer) = values.writer(decimal_comma(name))?;
            let rows = *rows.get_or_insert(length);
            if length != rows {
                let message = format!("{}: {rows} rows, but {length} values of {name:?}", self.name);
                return Err(PyValueError::new_err(message));
            }
            writers.push(writer);
        }
        let header: Vec<String> = self.columns.iter().map(|(name, _)| quote(name)).collect();
        let mut lines = LineMap { name: self.name.clone(), first_lines: Vec::new() };
        Ok(py.detach(|| {
            let mut csv = (header.join(",") + "\n").into_bytes();
            let (mut start, mut line) = (0, 1);
            for row in 0..rows.unwrap_or(0) {
                line += csv[start..].iter().filter(|byte| **byte == b'\n').count();
                lines.first_lines.push(line);
                start = csv.len();
                for write in &writers {
                    write(row, &mut csv);
                    csv.push(b',');
                }
                csv.pop();
                // Write an empty row as `""`, because the reader would skip a blank line.
                let end: &[u8] = if csv[start..].trim_ascii().is_empty() { b"\"\"\n" } else { b"\n" };
                csv.extend_from_slice(end);
            }
            (csv, lines)
        }))
    }
}

/// The line of the CSV text at which each row of a table starts.
pub(crate) struct LineMap {
    name: String,
    first_lines: Vec<usize>,
}

impl LineMap {
    pub(crate) fn rows(&self) -> usize {
        self.first_lines.len()
    }

    /// Replaces the line numbers in a message of the reader by row positions, counted from 0.
    pub(crate) fn rewrite(&self, message: &str) -> String {
        let name = &self.name;
        let message = self.replace(message, &format!("{name}:"), &format!("{name}, row "), name);
        self.replace(&message, "line ", "row ", "the column names")
    }

    /// Replaces each unquoted occurrence of `prefix` followed by a line number with `replacement` followed by
    /// the row position. A reference to the header line is replaced with `header`.
    fn replace(&self, message: &str, prefix: &str, replacement: &str, header: &str) -> String {
        let mut parts = message.split(prefix);
        let mut result = parts.next().unwrap_or_default().to_string();
        for part in parts {
            let (digits, rest) = part.split_at(part.bytes().take_while(u8::is_ascii_digit).count());
            let is_quoted = (result.matches('"').count() - result.matches("\\\"").count()) % 2 == 1;
            let line = digits.parse::<usize>().ok().filter(|_| !is_quoted);
            result += &match line.map(|line| self.first_lines.partition_point(|first| *first <= line)) {
                None => format!("{prefix}{part}"),
                Some(0) => format!("{header}{rest}"),
                Some(next) => format!("{replacement}{}{rest}", next - 1),
            };
        }
        result
    }
}
