//! Decoding of Arrow arrays of numbers, text and dates.

use super::schema::scalar_type;
use crate::decode_errors::{catch_panic, decode_error};
use crate::{binary_text, timestamp};
use arrow_array::cast::AsArray;
use arrow_array::types::*;
use arrow_array::{Array, ArrayRef, GenericStringArray, OffsetSizeTrait};
use arrow_buffer::ScalarBuffer;
use arrow_schema::{DataType, TimeUnit};
use dunlin_error::Result;
use std::fmt::Write;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

/// The index in [`Scalars::indices`] of a null value.
pub(super) const NULL: u32 = u32::MAX;

/// One value of a column.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Cell<'a> {
    /// Null, NaN or empty text.
    Null,
    Integer(i64),
    Single(f32),
    Double(f64),
    /// Digits, and the number of them that follow the decimal point.
    Decimal(&'a i128, i8),
    /// Text without surrounding whitespace.
    Text(&'a str),
}

impl<'a> Cell<'a> {
    /// Returns the nearest `f64`, or NaN if the value is null or text.
    #[inline(always)]
    pub(crate) fn number(self) -> f64 {
        match self {
            Cell::Null | Cell::Text(_) => f64::NAN,
            Cell::Integer(value) => value as f64,
            Cell::Single(value) => value.into(),
            Cell::Double(value) => value,
            // Both operands are exact, so the quotient is correctly rounded.
            Cell::Decimal(digits, scale @ 0..=18) if digits.unsigned_abs() < 1 << 53 => {
                *digits as i64 as f64 / 10i64.pow(scale as u32) as f64
            }
            Cell::Decimal(..) => self.text(&mut String::new()).parse().unwrap_or(f64::NAN),
        }
    }

    /// Returns the value if [`Cell::text`] formats it as an integer. Large floats and scaled decimals give
    /// `None` even in that case.
    #[inline(always)]
    pub(crate) fn integer(self) -> Option<i64> {
        let exact = |value: f64, limit: u64| {
            let integer = value as i64;
            (integer.unsigned_abs() < limit && (integer as f64).to_bits() == value.to_bits())
                .then_some(integer)
        };
        match self {
            Cell::Integer(value) => Some(value),
            Cell::Single(value) => exact(value.into(), 1 << 24),
            Cell::Double(value) => exact(value, 1 << 53),
            Cell::Decimal(digits, 0) => i64::try_from(*digits).ok(),
            _ => None,
        }
    }

    /// Returns the [text](Cell::text) of an ID or a category. A decimal has no trailing zeros, so that its scale does not
    /// matter, except under the `legacy_rules`.
    #[inline]
    pub(crate) fn key<'b>(self, buffer: &'b mut String, legacy_rules: bool) -> &'b str
    where
        'a: 'b,
    {
        match self {
            Cell::Decimal(_, 1..) if !legacy_rules => {
                self.text(buffer).trim_end_matches('0').trim_end_matches('.')
            }
            _ => self.text(buffer),
        }
    }

    /// Returns whether the value is a float to which several integers round.
    pub(crate) fn may_be_rounded_integer(self) -> bool {
        matches!(self, Cell::Single(_) | Cell::Double(_))
            && self.number().abs() >= 1.0
            && self.number().fract() == 0.0
            && self.integer().is_none()
    }

    /// Returns the value as a field of a CSV file. A number is formatted in `buffer`.
    #[inline]
    pub(crate) fn text<'b>(self, buffer: &'b mut String) -> &'b str
    where
        'a: 'b,
    {
        buffer.clear();
        // Writing to a `String` cannot fail.
        let _ = match self {
            Cell::Null => return "",
            Cell::Text(text) => return text,
            Cell::Integer(value) => write!(buffer, "{value}"),
            Cell::Single(value) => write!(buffer, "{value}"),
            Cell::Double(value) => write!(buffer, "{value}"),
            Cell::Decimal(digits, scale @ ..=0) => {
                let zeros = if *digits == 0 { 0 } else { scale.unsigned_abs().into() };
                write!(buffer, "{digits}{:0<zeros$}", "")
            }
            Cell::Decimal(digits, scale) => {
                let (sign, width) = (if *digits < 0 { "-" } else { "" }, scale as usize + 1);
                write!(buffer, "{sign}{:0width$}", digits.unsigned_abs())
                    .map(|()| buffer.insert(buffer.len() - scale as usize, '.'))
            }
        };
        buffer
    }
}

/// Returns the `f64` that the shortest decimal form of `value` denotes, as a CSV file would have it. The
/// difference from a cast matters only if an origin is subtracted before the result is rounded to `f32`
/// again.
pub(crate) fn widen_via_decimal(value: f32, buffer: &mut String) -> f64 {
    match Cell::Single(value).integer() {
        Some(_) => value.into(),
        None => Cell::Single(value).text(buffer).parse().unwrap_or(f64::NAN),
    }
}

enum TypedValues {
    Integers(Vec<i64>),
    Singles(ScalarBuffer<f32>),
    Doubles(ScalarBuffer<f64>),
    Decimals(Vec<i128>, i8),
    /// The concatenated values, and the start of each followed by the total length.
    Text(String, Vec<usize>),
}

/// A decoded array.
pub(super) struct Values {
    data: TypedValues,
    pub(super) len: usize,
    /// Whether each value is null; empty if none is.
    nulls: Vec<bool>,
}

impl Values {
    #[inline(always)]
    pub(super) fn get(&self, index: usize) -> Cell<'_> {
        if self.nulls.get(index) == Some(&true) {
            return Cell::Null;
        }
        let cell = match &self.data {
            TypedValues::Integers(values) => values.get(index).map(|value| Cell::Integer(*value)),
            TypedValues::Singles(values) => {
                values.get(index).filter(|value| !value.is_nan()).map(|value| Cell::Single(*value))
            }
            TypedValues::Doubles(values) => {
                values.get(index).filter(|value| !value.is_nan()).map(|value| Cell::Double(*value))
            }
            TypedValues::Decimals(values, scale) => {
                values.get(index).map(|digits| Cell::Decimal(digits, *scale))
            }
            TypedValues::Text(..) => {
                self.stored_text(index).map(str::trim_ascii).filter(|text| !text.is_empty()).map(Cell::Text)
            }
        };
        cell.unwrap_or(Cell::Null)
    }

    /// Returns a value with any whitespace, unless it is null or not text.
    #[inline(always)]
    fn stored_text(&self, index: usize) -> Option<&str> {
        let TypedValues::Text(text, starts) = &self.data else { return None };
        let &[start, end] = starts.get(index..)?.first_chunk()?;
        (self.nulls.get(index) != Some(&true)).then(|| &text[start..end])
    }

    /// Returns the bytes of the values in `range`, with any whitespace, if all values are text.
    pub(super) fn stored_texts(&self, range: Range<usize>) -> Option<impl Iterator<Item = &[u8]>> {
        match &self.data {
            TypedValues::Text(text, starts) if self.nulls.is_empty() => Some(
                starts[range.start..=range.end]
                    .array_windows()
                    .map(|[start, end]| &text.as_bytes()[*start..*end]),
            ),
            _ => None,
        }
    }

    /// Returns the values if they are double-precision numbers without nulls.
    pub(super) fn as_doubles(&self) -> Option<&[f64]> {
        match &self.data {
            TypedValues::Doubles(values) if self.nulls.is_empty() => Some(values),
            _ => None,
        }
    }

    /// Converts every value to a number. `convert` must return NaN for null and for NaN.
    #[inline(always)]
    fn to_numbers(&self, mut convert: impl FnMut(Cell) -> f64) -> Vec<f64> {
        let mut numbers: Vec<f64> = match &self.data {
            // The most common types get loops in which `convert` is inlined for one kind of cell.
            TypedValues::Integers(values) if values.len() == self.len => {
                values.iter().map(|value| convert(Cell::Integer(*value))).collect()
            }
            TypedValues::Singles(values) => {
                values.iter().map(|value| convert(Cell::Single(*value))).collect()
            }
            TypedValues::Doubles(values) => {
                values.iter().map(|value| convert(Cell::Double(*value))).collect()
            }
            _ => return (0..self.len).map(|index| convert(self.get(index))).collect(),
        };
        for (number, is_null) in numbers.iter_mut().zip(&self.nulls) {
            *number = if *is_null { f64::NAN } else { *number };
        }
        numbers
    }

    pub(super) fn from_text(text: &str) -> Values {
        Values { data: collect_text([Some(text)].into_iter(), String::push_str), len: 1, nulls: Vec::new() }
    }

    pub(super) fn decode(array: &dyn Array) -> Result<Values> {
        use DataType::*;
        let data = match array.data_type() {
            Null => TypedValues::Integers(Vec::new()),
            Boolean => TypedValues::Integers(array.as_boolean().values().iter().map(i64::from).collect()),
            Int8 => TypedValues::Integers(convert::<Int8Type, _>(array)),
            Int16 => TypedValues::Integers(convert::<Int16Type, _>(array)),
            Int32 => TypedValues::Integers(convert::<Int32Type, _>(array)),
            Int64 => TypedValues::Integers(convert::<Int64Type, _>(array)),
            UInt8 => TypedValues::Integers(convert::<UInt8Type, _>(array)),
            UInt16 => TypedValues::Integers(convert::<UInt16Type, _>(array)),
            UInt32 => TypedValues::Integers(convert::<UInt32Type, _>(array)),
            UInt64 => TypedValues::Decimals(convert::<UInt64Type, _>(array), 0),
            Float16 => TypedValues::Singles(convert::<Float16Type, f32>(array).into()),
            Float32 => TypedValues::Singles(array.as_primitive::<Float32Type>().values().clone()),
            Float64 => TypedValues::Doubles(array.as_primitive::<Float64Type>().values().clone()),
            Decimal32(_, scale) => TypedValues::Decimals(convert::<Decimal32Type, _>(array), *scale),
            Decimal64(_, scale) => TypedValues::Decimals(convert::<Decimal64Type, _>(array), *scale),
            Decimal128(_, scale) => TypedValues::Decimals(convert::<Decimal128Type, _>(array), *scale),
            Decimal256(_, scale) => {
                let array = array.as_primitive::<Decimal256Type>();
                match array.values().iter().map(|digits| digits.to_i128()).collect() {
                    Some(digits) => TypedValues::Decimals(digits, *scale),
                    None => collect_text(
                        (0..array.len()).map(|row| Some(array.value_as_string(row))),
                        |text, value| *text += &value,
                    ),
                }
            }
            Duration(unit) => TypedValues::Doubles(
                ticks(array).into_iter().map(|ticks| ticks as f64 / ticks_per_second(unit) as f64).collect(),
            ),
            Utf8 => copy_text(array.as_string::<i32>()),
            LargeUtf8 => copy_text(array.as_string::<i64>()),
            Utf8View => collect_text(array.as_string_view().iter(), String::push_str),
            Binary => collect_text(array.as_binary::<i32>().iter(), binary_text::push),
            LargeBinary => collect_text(array.as_binary::<i64>().iter(), binary_text::push),
            BinaryView => collect_text(array.as_binary_view().iter(), binary_text::push),
            FixedSizeBinary(16) => collect_text(array.as_fixed_size_binary().iter(), push_uuid),
            FixedSizeBinary(_) => collect_text(array.as_fixed_size_binary().iter(), binary_text::push),
            Date32 => format_times(array, timestamp::push_date),
            Date64 => format_times(array, |text, ticks| timestamp::push(text, ticks, 1000, false)),
            Timestamp(unit, zone) => format_times(array, |text, ticks| {
                timestamp::push(text, ticks, ticks_per_second(unit), zone.is_some())
            }),
            Time32(unit) | Time64(unit) => format_times(array, |text, ticks| {
                timestamp::push_time_of_day(text, ticks, ticks_per_second(unit))
            }),
            other => return Err(decode_error(format!("unexpected values of type {other}"))),
        };
        let nulls = array.nulls().filter(|nulls| nulls.null_count() > 0);
        let nulls = nulls.map(|nulls| nulls.iter().map(|is_valid| !is_valid).collect()).unwrap_or_default();
        Ok(Values { data, len: array.len(), nulls })
    }
}

fn convert<T: ArrowPrimitiveType, U: From<T::Native>>(array: &dyn Array) -> Vec<U> {
    array.as_primitive::<T>().values().iter().map(|value| U::from(*value)).collect()
}

/// Copies the text of all values at once.
fn copy_text<O: OffsetSizeTrait>(array: &GenericStringArray<O>) -> TypedValues {
    let offsets = array.value_offsets();
    let (first, end) = (offsets[0].as_usize(), offsets[array.len()].as_usize());
    match std::str::from_utf8(&array.value_data()[first..end]) {
        Ok(text) => {
            TypedValues::Text(text.into(), offsets.iter().map(|start| start.as_usize() - first).collect())
        }
        // The bytes of null values are arbitrary.
        Err(_) => collect_text(array.iter(), String::push_str),
    }
}

fn collect_text<T>(values: impl Iterator<Item = Option<T>>, push: impl Fn(&mut String, T)) -> TypedValues {
    let (mut text, mut starts) = (String::new(), Vec::with_capacity(values.size_hint().0 + 1));
    starts.push(0);
    for value in values {
        value.into_iter().for_each(|value| push(&mut text, value));
        starts.push(text.len());
    }
    TypedValues::Text(text, starts)
}

fn push_uuid(text: &mut String, value: &[u8]) {
    for (index, byte) in value.iter().enumerate() {
        let _ = write!(text, "{}{byte:02x}", if [4, 6, 8, 10].contains(&index) { "-" } else { "" });
    }
}

/// Returns whether `array` has a duration with more digits than its seconds keep in double precision.
pub(crate) fn has_inexact_duration(array: &dyn Array) -> bool {
    let is_inexact = |(row, ticks): (usize, i64)| {
        let excess_digits =
            ticks.unsigned_abs().checked_ilog10().map_or(0, |log| (log + 1).saturating_sub(f64::DIGITS));
        ticks % 10_i64.pow(excess_digits) != 0 && array.is_valid(row)
    };
    matches!(array.data_type(), DataType::Duration(_)) && ticks(array).into_iter().enumerate().any(is_inexact)
}

/// Returns the integers that represent an array of dates, times or durations.
fn ticks(array: &dyn Array) -> Vec<i64> {
    let data = array.to_data();
    match array.data_type() {
        DataType::Date32 | DataType::Time32(_) => {
            data.buffer::<i32>(0)[..array.len()].iter().map(|ticks| i64::from(*ticks)).collect()
        }
        _ => data.buffer::<i64>(0)[..array.len()].to_vec(),
    }
}

fn format_times(array: &dyn Array, push: impl Fn(&mut String, i64)) -> TypedValues {
    collect_text(ticks(array).into_iter().map(Some), push)
}

fn ticks_per_second(unit: &TimeUnit) -> i64 {
    match unit {
        TimeUnit::Second => 1,
        TimeUnit::Millisecond => 1_000,
        TimeUnit::Microsecond => 1_000_000,
        TimeUnit::Nanosecond => 1_000_000_000,
    }
}

/// One column of a batch.
pub(crate) struct Scalars {
    pub(super) values: Rc<Values>,
    /// The index in `values` of each row, or [`NULL`]. `None` if there is one value per row.
    pub(super) indices: Option<ScalarBuffer<u32>>,
    /// Whether `values` is a dictionary that the rows refer to. Later batches may use the same dictionary.
    pub(super) is_dictionary: bool,
}

impl Scalars {
    /// Decodes `array`. `dictionary` holds the last dictionary of the column, so that it is decoded only once.
    pub(super) fn decode(
        array: &dyn Array,
        dictionary: &mut Option<(ArrayRef, Rc<Values>)>,
    ) -> Result<Scalars> {
        let Some(encoded) = array.as_any_dictionary_opt() else {
            return Ok(Scalars {
                values: Values::decode(array)?.into(),
                indices: None,
                is_dictionary: false,
            });
        };
        let values = match dictionary {
            Some((cached, values))
                if Arc::ptr_eq(cached, encoded.values())
                    || cached.to_data().ptr_eq(&encoded.values().to_data()) =>
            {
                values.clone()
            }
            _ => dictionary
                .insert((encoded.values().clone(), Values::decode(encoded.values())?.into()))
                .1
                .clone(),
        };
        let indices = match encoded.keys().as_primitive_opt::<Int32Type>() {
            // The Parquet decoder always returns keys of this type.
            Some(keys) if keys.null_count() == 0 => keys.values().inner().clone().into(),
            _ => {
                let keys = Values::decode(encoded.keys())?;
                (0..keys.len).map(|row| keys.get(row).integer().map_or(NULL, |key| key as u32)).collect()
            }
        };
        Ok(Scalars { values, indices: Some(indices), is_dictionary: true })
    }

    /// Decodes `array` if it has one number, text or date per row.
    pub(crate) fn decode_if_scalar(array: &dyn Array) -> Result<Option<Scalars>> {
        scalar_type(array.data_type()).map(|_| catch_panic(|| Scalars::decode(array, &mut None))).transpose()
    }

    /// Creates a column whose `rows` all have the first of the `values`.
    pub(super) fn constant(values: &Rc<Values>, rows: usize) -> Scalars {
        Scalars { values: values.clone(), indices: Some(vec![0; rows].into()), is_dictionary: true }
    }

    pub(crate) fn is_numeric(&self) -> bool {
        !matches!(self.values.data, TypedValues::Text(..))
    }

    #[inline(always)]
    fn index(&self, row: usize) -> usize {
        self.indices.as_ref().map_or(row, |indices| indices[row] as usize)
    }

    #[inline(always)]
    pub(crate) fn get(&self, row: usize) -> Cell<'_> {
        self.values.get(self.index(row))
    }

    /// Returns the value in `row` as text, or `None` if it is null. Unlike [`Scalars::get`], this keeps whitespace and
    /// empty text.
    pub(crate) fn verbatim(&self, row: usize) -> Option<String> {
        match (self.values.stored_text(self.index(row)), self.get(row)) {
            (Some(text), _) => Some(text.into()),
            (None, Cell::Null) => None,
            (None, number) => Some(number.text(&mut String::new()).into()),
        }
    }

    /// Converts the value of each row to a number. `convert` must return NaN for null and for NaN.
    #[inline(always)]
    pub(crate) fn to_numbers(&self, mut convert: impl FnMut(Cell) -> f64) -> Vec<f64> {
        let values = &*self.values;
        let Some(indices) = &self.indices else { return values.to_numbers(convert) };
        if values.len >= indices.len() {
            return indices.iter().map(|index| convert(values.get(*index as usize))).collect();
        }
        let numbers = values.to_numbers(convert);
        indices.iter().map(|index| numbers.get(*index as usize).copied().unwrap_or(f64::NAN)).collect()
    }
}
