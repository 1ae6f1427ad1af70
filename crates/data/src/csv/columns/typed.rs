//! The rules for columns whose types are declared, as they are in Parquet and Arrow files.

use super::{Columns, Plan, Role};
use crate::Data;
use crate::column_lookup::ColumnIndex;
use crate::columnar::{Field, FieldKind, Table, Type};
use crate::csv::profile::Profile;
use crate::reader::Purpose;
use dunlin_error::{Error, Result};
use dunlin_text::is_missing;
use std::cell::OnceCell;

impl<'a> Columns<'a> {
    /// Applies the column types of `table`. `text_decimal_comma` is the decimal mark that the user gave.
    pub(in crate::csv) fn with_types(
        self,
        table: &'a Table,
        text_decimal_comma: Option<bool>,
    ) -> Columns<'a> {
        let columns =
            Columns { location: table.file.clone(), fields: &table.fields, text_decimal_comma, ..self };
        Columns { sample: columns.empty_profile().with_rows(columns.rows), ..columns }
    }

    /// Returns a profile without rows, in which the values of text columns never count as numbers, unless the
    /// options say that they are.
    pub(in crate::csv) fn empty_profile(&self) -> Profile {
        let options = self.reader.options;
        let mut numeric = options.numeric_columns();
        numeric.extend(options.label.clone().filter(|_| options.is_regression()));
        let numeric: Vec<usize> = numeric.iter().filter_map(|name| self.find(name)).collect();
        let uses_types = self.reader.is_training() && !self.reader.legacy_rules;
        Profile::empty(self.fields.iter().enumerate().map(|(position, field)| {
            uses_types && field.value_type == Type::Text && !numeric.contains(&position)
        }))
    }

    /// Returns the size of the vectors in a column, or `None` if it has none.
    pub(in crate::csv) fn vector_size(&self, position: usize) -> Option<usize> {
        match self.fields.get(position)?.value_type {
            Type::Vector(size) => Some(size),
            _ => None,
        }
    }

    /// Returns whether a column's type guarantees that blocks store its values exactly. The sample cannot show
    /// that, because it has them as their shortest decimals.
    pub(super) fn is_stored_exactly(&self, position: usize) -> bool {
        !self.reader.legacy_rules && self.fields.get(position).is_some_and(|field| field.is_single_precision)
    }

    pub(super) fn is_declared_categorical(&self, position: usize) -> bool {
        self.fields.get(position).is_some_and(|field| field.is_categorical)
    }

    pub(super) fn is_pandas_index(&self, position: usize) -> bool {
        self.fields.get(position).is_some_and(|field| field.kind == FieldKind::Index)
    }

    /// Returns whether a column may be taken for the label because of its position or contents.
    pub(super) fn may_guess_label(&self, position: usize) -> bool {
        self.fields.get(position).is_none_or(|field| field.kind == FieldKind::Column && field.is_scalar())
    }

    /// Matches each vector column `name` with the training features `name[0]`, `name[1]` and so on. If the
    /// training features have no names, the column is matched with all of them. Returns whether each feature
    /// was assigned.
    pub(super) fn match_vectors(&self, plan: &mut Plan, training_data: &Data) -> Result<Vec<bool>> {
        let (names, mut is_assigned) = (&training_data.names, vec![false; plan.numeric_count]);
        let features = names.columns.get(..plan.numeric_count).unwrap_or_default();
        for (position, name) in self.column_names.iter().enumerate() {
            let Some(size) = self.vector_size(position) else { continue };
            let range = if features.is_empty() && names.categories.is_empty() && !self.reader.expects_text() {
                if is_assigned.contains(&true) || !names.far_columns.is_empty() {
                    return Err(Error::Data(format!(
                        "{}: column {name:?} cannot be matched with the unnamed features of the training data",
                        self.location
                    )));
                }
                0..plan.numeric_count
            } else {
                let element = |index: usize| format!("{name}[{index}]");
                let first_name = element(0);
                let Some(first) = features.iter().position(|feature| *feature == first_name) else {
                    continue;
                };
                first
                    ..first
                        + features[first..]
                            .iter()
                            .zip(0..)
                            .take_while(|(feature, index)| **feature == element(*index))
                            .count()
            };
            self.fields[position].check_length(&self.location, size, range.len())?;
            plan.roles[position] = Role::Vector(range.start as u32);
            is_assigned[range].fill(true);
        }
        Ok(is_assigned)
    }

    /// Records the units of the numeric columns that hold times, and warns if the training data has another unit or none.
    pub(super) fn check_time_units(&self, plan: &mut Plan) {
        let (reader, training_columns) = (self.reader, OnceCell::new());
        for (position, name) in self.column_names.iter().enumerate() {
            let is_numeric = match plan.roles[position] {
                Role::Number(_) => true,
                Role::Label | Role::Weight => reader.purpose != Purpose::Prediction,
                _ => false,
            };
            if !is_numeric {
                continue;
            }
            let unit = self.fields.get(position).and_then(Field::time_unit);
            if let Some(schema) = reader.schema.filter(|schema| unit.is_some() || schema.has_time_units())
                && let index = training_columns.get_or_init(|| ColumnIndex::new(&schema.columns)).find(name)
                && let training_unit = index.and_then(|index| schema.time_units.get(&schema.columns[index]))
                && training_unit != unit.as_ref()
                && !reader.legacy_rules
                && !self.values(position).all(is_missing)
            {
                // Models of arrays, and those of earlier releases, have no schema.
                let without_unit =
                    if index.is_some() { "plain numbers" } else { "numbers of an unknown unit" };
                let found = unit.as_ref().map_or("plain numbers".into(), ToString::to_string);
                let expected = training_unit.map_or(without_unit.into(), ToString::to_string);
                plan.remarks.push(format!(
                    "column {name:?} has {found}, but the model was trained on {expected}; the values are not converted, so \
                     check that their unit is the same"
                ));
            }
            plan.time_units.extend(unit.map(|unit| (name.clone(), unit)));
        }
    }

    /// Sets the decimal marks that follow from the column types, and checks that each column's type suits its
    /// role.
    pub(super) fn apply_types(&self, plan: &mut Plan) -> Result<()> {
        for ((field, role), format) in self.fields.iter().zip(&plan.roles).zip(&mut plan.formats) {
            let problem = match (&field.value_type, role) {
                (_, Role::Skip | Role::Empty) | (Type::Vector(_), Role::Vector(_)) => continue,
                (Type::Number | Type::Time(_), _) => {
                    format.decimal_comma = None;
                    continue;
                }
                (Type::Text | Type::Unknown, _) => {
                    format.decimal_comma = self
                        .text_decimal_comma
                        .filter(|_| !self.reader.legacy_rules)
                        .or(format.decimal_comma);
                    continue;
                }
                (Type::Vector(_), _) => "has vectors, which can only be numeric features".into(),
                (Type::UnsizedVector, _) => "starts without values and cannot be read".into(),
                (Type::Unsupported(reason), _) => format!("{reason} and cannot be read"),
            };
            let name = &field.name;
            return Err(Error::Data(format!(
                "{}: column {name:?} {problem}; --ignore {name:?} skips it",
                self.location
            )));
        }
        Ok(())
    }
}
