//! The columns of a dataset, as derived from the Arrow schema and the path of its first file.

use super::file::{BatchFile, ReadMode};
use super::vectors::{SPARK_FIELDS, Vectors};
use super::{pandas, partitions, polars};
use crate::decode_errors::{add_location, catch_panic};
use crate::splits::FileRange;
use crate::time_unit::TimeUnit;
use crate::{Format, Reader};
use arrow_schema::{DataType, Field as ArrowField, Schema};
use dunlin_error::{Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};

/// The maximum size of a vector. Each element takes memory for its name and weights, even if it is always 0.
const MAX_VECTOR_SIZE: usize = 1 << 24;

/// The type of a column.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Type {
    /// Numbers or booleans.
    Number,
    /// Strings, dates or times.
    Text,
    /// Values without a declared type, which is then inferred as for a CSV file.
    Unknown,
    /// Durations or periods, as numbers of this unit. Plain numbers in another file may have any unit.
    Time(TimeUnit),
    /// Vectors of this size.
    Vector(usize),
    /// Lists or vectors without a value that shows their size. They cannot be read.
    UnsizedVector,
    /// Values that cannot be read, with a description.
    Unsupported(String),
}

/// The way in which a column is stored.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum FieldKind {
    Column,
    /// A column that holds a named pandas index.
    Index,
    /// One element of a column of lists.
    Element {
        index: usize,
        length: usize,
    },
    /// The names of `key=value` directories. Polars also stores these values in the files.
    Directory,
}

/// A column of a dataset.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Field {
    pub(crate) name: String,
    pub(crate) value_type: Type,
    pub(crate) kind: FieldKind,
    /// Whether `--ignore` names the column.
    pub(crate) is_ignored: bool,
    /// Whether the first file with values stores them as floats of at most 32 bits.
    pub(crate) is_single_precision: bool,
    /// Whether that file declares its numbers to be categories, as pandas does for the type `category`.
    pub(crate) is_categorical: bool,
    /// Whether the source declares the values as text. In a DataFrame, they may still be parsed as numbers.
    pub(crate) is_declared_text: bool,
    /// Whether the values are durations that a DataFrame has formatted as seconds.
    has_formatted_durations: bool,
    pub(super) key: Key,
}

/// The name of a column in a file, and the number of earlier columns with that name.
pub(super) type Key = (String, usize);

impl Field {
    /// Returns whether the column has one readable value per row.
    pub(crate) fn is_scalar(&self) -> bool {
        !matches!(self.value_type, Type::Vector(_) | Type::UnsizedVector | Type::Unsupported(_))
    }

    /// Returns the unit of the values if they are times that are read as numbers.
    pub(crate) fn time_unit(&self) -> Option<TimeUnit> {
        match &self.value_type {
            Type::Time(unit) => Some(unit.clone()),
            _ => self.has_formatted_durations.then_some(TimeUnit::Seconds),
        }
    }

    /// Checks that the lists or vectors of this column in `file` have the `expected` length of the training data.
    pub(crate) fn check_length(&self, file: &str, length: usize, expected: usize) -> Result<()> {
        match length == expected {
            true => Ok(()),
            false => Err(Error::Data(format!(
                "{file}: column {:?} has {length} values per row, but {expected} in the training data",
                self.name
            ))),
        }
    }

    /// Sets the properties besides `value_type` that follow from the way in which a file has `stored` the column.
    fn set_storage(&mut self, stored: &ArrowField) {
        let (data_type, formatted_type) =
            (stored.data_type(), stored.metadata().get(Reader::FORMATTED_COLUMN_KEY));
        self.is_single_precision = is_single_precision(data_type);
        self.is_declared_text = scalar_type(data_type) == Some(Type::Text) && formatted_type.is_none();
        self.has_formatted_durations = formatted_type.is_some_and(|name| name == Reader::FORMATTED_DURATIONS);
        self.is_categorical = matches!(data_type, DataType::Dictionary(_, values) if values.is_numeric());
    }

    /// Returns this column with the type under which a later file has `stored` it, unless that is not scalar.
    pub(super) fn with_type_of(&self, stored: &ArrowField) -> Option<Field> {
        let mut field = Field { value_type: column_type(stored, false)?, ..self.clone() };
        field.set_storage(stored);
        Some(field)
    }

    /// Returns whether the type under which a later file has `stored` this column would give other features.
    pub(super) fn may_misread(&self, stored: &ArrowField) -> bool {
        self.with_type_of(stored).is_some_and(|other| {
            other.value_type != Type::Unknown
                && (other.is_declared_text, other.is_categorical)
                    != (self.is_declared_text, self.is_categorical)
        })
    }

    /// Returns the fields of a column of lists or vectors of this `data_type`, given the `length` of its first value.
    fn with_length(self, length: Option<usize>, format: Format, data_type: &DataType) -> Vec<Field> {
        let value_type = match length {
            None => Type::UnsizedVector,
            Some(0) => Type::Unsupported("starts with an empty list".into()),
            Some(length) if length > MAX_VECTOR_SIZE => {
                Type::Unsupported(format!("has {length} values per row (the maximum is {MAX_VECTOR_SIZE})"))
            }
            Some(length) if format == Format::Csv && !is_spark_vector(data_type) => {
                let element = |index| Field {
                    name: format!("{}[{index}]", self.name),
                    value_type: Type::Number,
                    kind: FieldKind::Element { index, length },
                    ..self.clone()
                };
                return (0..length).map(element).collect();
            }
            Some(length) => Type::Vector(length),
        };
        vec![Field { value_type, ..self }]
    }

    /// Returns whether this is a column of lists or vectors whose length is not yet known.
    pub(super) fn lacks_length(&self) -> bool {
        self.value_type == Type::UnsizedVector
    }

    /// Returns the fields that replace this one, which has had no values, if the column at this `position` of a later `file`
    /// has a list or a vector.
    pub(super) fn with_length_in(
        mut self,
        (file, range): (&BatchFile, &FileRange),
        position: usize,
        format: Format,
    ) -> Result<Vec<Field>> {
        let stored = file.schema().field(position);
        let length =
            if has_vectors(stored.data_type()) { first_length(file, range, position)? } else { None };
        if length.is_none() {
            return Ok(vec![self]);
        }
        self.set_storage(stored);
        Ok(self.with_length(length, format, stored.data_type()))
    }

    /// Describes the values of the column, for a message.
    pub(super) fn describe_contents(&self) -> String {
        match (&self.value_type, self.kind) {
            (Type::Vector(_), _) | (_, FieldKind::Element { .. }) => "lists of numbers".into(),
            (Type::Number, _) => "numbers".into(),
            (Type::Text, _) => "text or dates".into(),
            (Type::Time(unit), _) => unit.to_string(),
            (Type::Unknown | Type::UnsizedVector | Type::Unsupported(_), _) => "another type".into(),
        }
    }

    /// Returns whether another file may store this column as `stored`.
    pub(super) fn accepts(&self, stored: &ArrowField, legacy_rules: bool) -> bool {
        let data_type = stored.data_type();
        match (&self.value_type, self.kind, column_type(stored, legacy_rules)) {
            (_, FieldKind::Element { .. }, _) => is_list(data_type),
            (Type::Vector(_), ..) => has_vectors(data_type),
            (Type::Unknown, _, Some(_)) | (_, _, Some(Type::Unknown)) => true,
            (expected, _, actual) => actual.as_ref() == Some(expected),
        }
    }
}

/// Returns the type of a scalar column. Under the `legacy_rules`, periods are plain numbers.
pub(super) fn column_type(stored: &ArrowField, legacy_rules: bool) -> Option<Type> {
    if polars::has_wide_integers(stored) {
        return None;
    }
    pandas::period_frequency(stored)
        .filter(|_| !legacy_rules)
        .map(|frequency| Type::Time(TimeUnit::Period(frequency)))
        .or_else(|| scalar_type(stored.data_type()))
}

/// Describes the type of a column in a file, for a message.
pub(super) fn describe_type(stored: &ArrowField) -> String {
    if polars::has_wide_integers(stored) {
        return "128-bit integers".into();
    }
    let period = pandas::period_frequency(stored).map(|frequency| TimeUnit::Period(frequency).to_string());
    period.unwrap_or_else(|| format!("type {}", stored.data_type()))
}

pub(super) fn scalar_type(data_type: &DataType) -> Option<Type> {
    use DataType::*;
    match data_type {
        Dictionary(_, values) if !matches!(**values, Dictionary(..)) => scalar_type(values),
        Null => Some(Type::Unknown),
        Boolean => Some(Type::Number),
        Duration(_) => Some(Type::Time(TimeUnit::Seconds)),
        Utf8 | LargeUtf8 | Utf8View | Binary | LargeBinary | BinaryView | FixedSizeBinary(_) => {
            Some(Type::Text)
        }
        Date32 | Date64 | Timestamp(..) | Time32(_) | Time64(_) => Some(Type::Text),
        other => other.is_numeric().then_some(Type::Number),
    }
}

fn is_single_precision(data_type: &DataType) -> bool {
    use DataType::*;
    match data_type {
        List(item) | LargeList(item) | FixedSizeList(item, _) => is_single_precision(item.data_type()),
        Dictionary(_, values) => is_single_precision(values),
        other => matches!(other, Float16 | Float32),
    }
}

/// Returns whether `data_type` is a list of numbers.
fn is_list(data_type: &DataType) -> bool {
    match data_type {
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) => {
            item.data_type().is_numeric() || *item.data_type() == DataType::Boolean
        }
        _ => false,
    }
}

fn has_vectors(data_type: &DataType) -> bool {
    is_list(data_type) || is_spark_vector(data_type)
}

fn is_spark_vector(data_type: &DataType) -> bool {
    let DataType::Struct(fields) = data_type else { return false };
    let [kind, size, indices, values] =
        SPARK_FIELDS.map(|name| fields.find(name).map(|(_, field)| field.data_type()));
    [kind, size].iter().all(|field_type| field_type.is_some_and(DataType::is_integer))
        && [indices, values].iter().all(|field_type| field_type.is_some_and(is_list))
}

/// Returns the key and the position of each column, except for the unnamed index that pandas writes.
pub(super) fn keys(schema: &Schema) -> Vec<(Key, usize)> {
    let mut counts = HashMap::new();
    let names = schema.fields().iter().map(|field| field.name()).zip(0..);
    let key = |(name, position): (&String, usize)| {
        let count = counts.entry(name.clone()).and_modify(|count| *count += 1).or_insert(0);
        ((name.clone(), *count), position)
    };
    names.filter(|(name, _)| !name.starts_with("__index_level_")).map(key).collect()
}

/// A function that returns the text format whose rules apply to a table, given its column names and whether any column has vectors.
pub(crate) type ChooseFormat = fn(&[String], bool, Reader) -> Format;

/// Returns the keys of the `key=value` directories in `path` that become columns: the directories below
/// `source`, and any others whose key is a column of the training data.
fn directory_keys(path: &str, source: &str, reader: Reader) -> Vec<String> {
    let nested_partitions = partitions::parse(partitions::relative_path(path, source));
    let is_needed = |key: &String| {
        reader.schema.is_some_and(|schema| schema.columns.contains(key))
            || reader
                .training_data
                .is_some_and(|data| data.feature_columns(reader.schema).any(|name| name == key))
    };
    let mut keys = Vec::new();
    for (key, _) in partitions::parse(path) {
        if !keys.contains(&key)
            && (nested_partitions.iter().any(|(other, _)| *other == key) || is_needed(&key))
        {
            keys.push(key);
        }
    }
    keys
}

/// Returns the length of the first list or vector in a column that is not null.
fn first_length(file: &BatchFile, range: &FileRange, position: usize) -> Result<Option<usize>> {
    for batch in file.batches(&(0..range.size), &[position], ReadMode::FirstRows) {
        let vectors = batch.and_then(|batch| catch_panic(|| Vectors::decode(batch.column(0))));
        if let Some(length) =
            vectors.map_err(|error| add_location(range.name, error))?.sizes.into_iter().flatten().next()
        {
            return Ok(Some(length));
        }
    }
    Ok(None)
}

/// Returns the length of each column of lists in the training table, from the names of its elements.
fn training_list_lengths(reader: Reader<'_>) -> HashMap<&str, usize> {
    let columns = reader.training_data.and(reader.schema).map_or(&[][..], |schema| &schema.columns);
    let elements = columns.iter().filter_map(|name| name.strip_suffix(']')?.rsplit_once('['));
    // The last element of a list replaces the earlier ones.
    let mut lengths: HashMap<&str, usize> =
        elements.filter_map(|(name, index)| Some((name, index.parse::<u32>().ok()? as usize + 1))).collect();
    for name in columns {
        lengths.remove(name.as_str());
    }
    lengths
}

/// Returns those `columns` that have a value in the first batch of `file`. Reading the rows reports any damage.
pub(super) fn starting_with_values(
    file: &BatchFile,
    range: &FileRange,
    columns: &HashSet<Key>,
) -> HashSet<Key> {
    let (keys, positions): (Vec<Key>, Vec<usize>) =
        keys(file.schema()).into_iter().filter(|(key, _)| columns.contains(key)).unzip();
    let batch = file.batches(&(0..range.size), &positions, ReadMode::FirstRows).next().and_then(Result::ok);
    let arrays = keys.into_iter().zip(batch.iter().flat_map(|batch| batch.columns()));
    arrays.filter(|(_, array)| array.logical_null_count() < array.len()).map(|(key, _)| key).collect()
}

/// Returns the format and the columns of the dataset `source`, whose first file with rows is `file`.
///
/// Under the legacy rules, the columns are those of the CSV text to which earlier releases converted the file.
pub(super) fn describe(
    file: &BatchFile,
    range: &FileRange,
    source: &str,
    reader: Reader,
    choose_format: ChooseFormat,
) -> Result<(Format, Vec<Field>)> {
    let (schema, is_legacy) = (file.schema(), reader.legacy_rules);
    let (keys, index) = (keys(schema), pandas::index_columns(schema));
    let mut names: Vec<String> = keys.iter().map(|((name, _), _)| name.clone()).collect();
    let directories = directory_keys(range.name, source, reader).into_iter().filter(|_| !is_legacy);
    let (stored_keys, directories): (Vec<_>, Vec<_>) = directories.partition(|key| names.contains(key));
    names.extend(directories.iter().cloned());
    let format =
        choose_format(&names, schema.fields().iter().any(|field| has_vectors(field.data_type())), reader);
    let new_field = |key: Key, value_type, kind| {
        let is_ignored = reader.options.ignore.iter().any(|name| {
            *name == key.0 || !names.contains(name) && name.trim().to_lowercase() == key.0.to_lowercase()
        });
        Field {
            name: key.0.clone(),
            value_type,
            kind,
            is_ignored,
            is_single_precision: false,
            is_categorical: false,
            is_declared_text: false,
            has_formatted_durations: false,
            key,
        }
    };
    let (mut fields, training_lengths) = (Vec::new(), training_list_lengths(reader));
    for (key, position) in keys {
        let stored = schema.field(position);
        let data_type = stored.data_type();
        let kind = if index.contains(&key.0) && !is_legacy {
            FieldKind::Index
        } else if stored_keys.contains(&key.0) {
            FieldKind::Directory
        } else {
            FieldKind::Column
        };
        let unsupported = || Type::Unsupported(format!("has {}", describe_type(stored)));
        // A DataFrame often comes from `read_csv`, which leaves numbers such as `$1,200` as text.
        let value_type = column_type(stored, is_legacy)
            .map(|declared| if reader.is_in_memory { Type::Unknown } else { declared });
        let mut field = new_field(key, value_type.unwrap_or_else(unsupported), kind);
        field.set_storage(stored);
        field.is_categorical &= !is_legacy;
        if is_legacy && format == Format::Ratings && (data_type.is_temporal() || !field.is_scalar())
            || is_legacy && format == Format::Csv && reader.options.ignore.contains(&field.name)
        {
            continue;
        }
        let is_used = !field.is_ignored && format != Format::Ratings;
        let training_length = training_lengths.get(field.name.as_str()).copied().filter(|_| is_used);
        // New data may have only nulls in a column of lists, whose type the writer then cannot know.
        let lacks_lists = training_length.is_some() && file.has_only_nulls(&(0..range.size), position)?;
        if lacks_lists || is_used && has_vectors(data_type) {
            let length = if lacks_lists { training_length } else { first_length(file, range, position)? };
            if let Some((length, expected)) = length.zip(training_length) {
                field.check_length(range.name, length, expected)?;
            }
            fields.extend(field.with_length(length, format, data_type));
        } else {
            fields.push(field);
        }
    }
    fields
        .extend(directories.into_iter().map(|key| new_field((key, 0), Type::Unknown, FieldKind::Directory)));
    match fields.is_empty() {
        true => Err(Error::Data(format!("{}: no columns to read", range.name))),
        false => Ok((format, fields)),
    }
}
