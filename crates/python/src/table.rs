//! In-memory tables. They become Arrow batches, so that DataFrames and Parquet files share one reader.

use crate::options::Flags;
use arrow_array::{
    ArrayRef, DictionaryArray, Float32Array, Float64Array, Int32Array, Int64Array, LargeListArray,
    LargeStringArray, RecordBatch, TimestampMicrosecondArray,
};
use arrow_buffer::OffsetBuffer;
use arrow_schema::{ArrowError, Field};
use dunlin::data::{Names, Reader, Schema};
use numpy::PyReadonlyArray1;
use numpy::datetime::Datetime;
use numpy::datetime::units::Microseconds;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::fmt::Display;
use std::sync::Arc;

/// NumPy's representation of a missing timestamp.
const NOT_A_TIME: i64 = i64::MIN;

/// A table, as `python/dunlin/_tables.py` converts it.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Table<'py> {
    /// The name of the Python argument, for messages.
    pub(crate) name: String,
    columns: Vec<(String, Values<'py>)>,
    /// The type of each column.
    value_types: Vec<ValueType>,
    /// See [`Schema::label_type`](dunlin::data::Schema::label_type).
    pub(crate) label_type: Option<String>,
    /// Reading options for this table only.
    pub(crate) flags: Flags,
}

/// The Python type of all values of a column.
enum ValueType {
    String,
    /// Durations, which arrive as seconds.
    Duration,
    Other,
}

impl FromPyObject<'_, '_> for ValueType {
    type Error = PyErr;

    fn extract(name: Borrowed<'_, '_, PyAny>) -> PyResult<ValueType> {
        match name.extract::<String>()?.as_str() {
            "string" => Ok(ValueType::String),
            "duration" => Ok(ValueType::Duration),
            "other" => Ok(ValueType::Other),
            unknown => Err(PyValueError::new_err(format!("unknown column type {unknown:?}"))),
        }
    }
}

/// The values of a column. NaN, and negative indices and lengths, are missing values.
#[derive(FromPyObject)]
enum Values<'py> {
    Numbers(Numbers<'py>),
    Timestamps(PyReadonlyArray1<'py, Datetime<Microseconds>>),
    /// The length of each list, and the elements of all lists.
    Lists(PyReadonlyArray1<'py, i64>, Numbers<'py>),
    /// Indices into a list of distinct values.
    Indexed(PyReadonlyArray1<'py, i64>, Vec<Value>),
}

#[derive(FromPyObject)]
enum Numbers<'py> {
    Float64(PyReadonlyArray1<'py, f64>),
    Float32(PyReadonlyArray1<'py, f32>),
    Integer(PyReadonlyArray1<'py, i64>),
}

/// A value of a column that may mix text and numbers.
#[derive(FromPyObject)]
enum Value {
    Text(String),
    Number(f64),
}

impl Numbers<'_> {
    fn has_fractions(&self) -> bool {
        match self {
            Numbers::Float64(values) => values.as_array().iter().any(|value| is_fraction(*value)),
            Numbers::Float32(values) => values.as_array().iter().any(|value| is_fraction(f64::from(*value))),
            Numbers::Integer(_) => false,
        }
    }

    fn to_arrow(&self, decimal_comma: bool) -> PyResult<ArrayRef> {
        Ok(match self {
            Numbers::Float64(values) if decimal_comma => to_text(values.as_slice()?, f64::is_nan),
            Numbers::Float32(values) if decimal_comma => to_text(values.as_slice()?, f32::is_nan),
            Numbers::Float64(values) => Arc::new(Float64Array::from(values.as_slice()?.to_vec())),
            Numbers::Float32(values) => Arc::new(Float32Array::from(values.as_slice()?.to_vec())),
            Numbers::Integer(values) => Arc::new(Int64Array::from(values.as_slice()?.to_vec())),
        })
    }
}

impl Values<'_> {
    fn to_arrow(&self, decimal_comma: bool) -> PyResult<ArrayRef> {
        match self {
            Values::Numbers(numbers) => numbers.to_arrow(decimal_comma),
            Values::Timestamps(times) => {
                let ticks = times
                    .as_slice()?
                    .iter()
                    .map(|time| Some(i64::from(*time)).filter(|ticks| *ticks != NOT_A_TIME));
                Ok(Arc::new(ticks.collect::<TimestampMicrosecondArray>()))
            }
            Values::Lists(lengths, elements) => {
                let (lengths, elements) = (lengths.as_slice()?, elements.to_arrow(false)?);
                let lists = LargeListArray::try_new(
                    Field::new_list_field(elements.data_type().clone(), true).into(),
                    OffsetBuffer::from_lengths(
                        lengths.iter().map(|length| usize::try_from(*length).unwrap_or(0)),
                    ),
                    elements,
                    Some(lengths.iter().map(|length| *length >= 0).collect()),
                );
                Ok(Arc::new(lists.map_err(to_value_error)?))
            }
            Values::Indexed(indices, values) => {
                let key = |index: &i64| i32::try_from(*index).ok().filter(|key| *key >= 0);
                let keys: Int32Array = indices.as_slice()?.iter().map(key).collect();
                let has_commas = values.iter().any(is_number_with_comma);
                let texts = LargeStringArray::from_iter_values(values.iter().map(|value| match value {
                    Value::Text(text) => normalize_line_breaks(text),
                    Value::Number(number) if decimal_comma => with_decimal_comma(number),
                    Value::Number(number) if has_commas => with_unambiguous_point(*number),
                    Value::Number(number) => number.to_string(),
                }));
                Ok(Arc::new(DictionaryArray::try_new(keys, Arc::new(texts)).map_err(to_value_error)?))
            }
        }
    }
}

/// Returns the columns that a model reads as categories or words.
pub(crate) fn text_columns(names: &Names, schema: &Schema) -> Vec<String> {
    names.categories.iter().map(|category| &category.column).chain(schema.text_columns()).cloned().collect()
}

/// Returns whether `value` is text such as `0,5` or `1,200`.
fn is_number_with_comma(value: &Value) -> bool {
    let has_comma = |bytes: &[u8; 3]| matches!(bytes, [b'0'..=b'9', b',', b'0'..=b'9']);
    matches!(value, Value::Text(text) if text.as_bytes().array_windows().any(has_comma) && !text.contains(char::is_alphabetic))
}

/// Formats a number so that its decimal point cannot be taken for a thousands separator.
fn with_unambiguous_point(number: f64) -> String {
    let text = number.to_string();
    if text.split_once('.').is_some_and(|(_, fraction)| fraction.len() == 3) { text + "0" } else { text }
}

fn is_fraction(number: f64) -> bool {
    number.fract().abs() > 0.0
}

fn with_decimal_comma(number: impl Display) -> String {
    number.to_string().replace('.', ",")
}

/// Formats `numbers` with decimal commas, so that they match the categories and classes of such a file.
fn to_text<T: Copy + Display>(numbers: &[T], is_missing: fn(T) -> bool) -> ArrayRef {
    let texts = numbers.iter().map(|number| (!is_missing(*number)).then(|| with_decimal_comma(number)));
    Arc::new(texts.collect::<LargeStringArray>())
}

/// Converts line breaks as the CSV reader does.
fn normalize_line_breaks(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

fn to_value_error(error: ArrowError) -> PyErr {
    PyValueError::new_err(error.to_string())
}

impl Table<'_> {
    /// Returns whether any number has a decimal separator when it is formatted.
    pub(crate) fn has_fractions(&self) -> bool {
        self.columns.iter().any(|(_, values)| match values {
            Values::Numbers(numbers) | Values::Lists(_, numbers) => numbers.has_fractions(),
            Values::Timestamps(_) => false,
            Values::Indexed(_, values) => {
                values.iter().any(|value| matches!(value, Value::Number(number) if is_fraction(*number)))
            }
        })
    }

    /// Converts the table. Given the name of a column, `decimal_comma` returns whether its numbers have a decimal comma.
    pub(crate) fn to_arrow(&self, decimal_comma: impl Fn(&str) -> bool) -> PyResult<RecordBatch> {
        let (mut fields, mut columns, mut rows) = (Vec::new(), Vec::new(), None);
        for ((name, values), value_type) in self.columns.iter().zip(&self.value_types) {
            let array = values.to_arrow(decimal_comma(name))?;
            let rows = *rows.get_or_insert(array.len());
            if array.len() != rows {
                let message = format!("{}: {rows} rows, but {} values of {name:?}", self.name, array.len());
                return Err(PyValueError::new_err(message));
            }
            let mut field =
                Field::new(normalize_line_breaks(name.trim_ascii()), array.data_type().clone(), true);
            let formatted_contents = match value_type {
                ValueType::String => None,
                ValueType::Duration => Some(Reader::FORMATTED_DURATIONS),
                ValueType::Other => Some(""),
            };
            if let Some(contents) = formatted_contents {
                field.metadata_mut().insert(Reader::FORMATTED_COLUMN_KEY.to_string(), contents.to_string());
            }
            fields.push(field);
            columns.push(array);
        }
        if columns.is_empty() {
            return Err(PyValueError::new_err(format!("{}: no columns", self.name)));
        }
        RecordBatch::try_new(arrow_schema::Schema::new(fields).into(), columns).map_err(to_value_error)
    }
}
