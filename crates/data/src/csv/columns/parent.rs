//! The meaning that the columns of a training table inherit from the model that training starts from (`--from`).

use super::{Columns, Plan, Role};
use crate::messages::join_truncated;
use crate::{Category, Reader, column_lookup};
use dunlin_error::{Error, Result};
use dunlin_text::is_missing;
use std::collections::HashSet;

/// Returns the parent's column names for a table without a header, if it has that many.
pub(super) fn parent_column_names(reader: Reader, width: usize) -> Option<Vec<String>> {
    let names = &reader.parent_schema()?.columns;
    // An unnamed row index is recognized only by its empty name.
    (names.len() == width && names.first()? != "0").then(|| names.clone())
}

impl Columns<'_> {
    /// Returns the position of the parent's label. Without names, that is known only if the width is unchanged.
    pub(super) fn find_parent_label(&self) -> Option<usize> {
        let (label, schema) = (self.reader.parent?.label.as_ref()?, self.reader.parent_schema()?);
        let is_comparable = !self.dialect.names.is_empty() || schema.columns.len() == self.column_names.len();
        self.find_by_name(label).filter(|_| is_comparable)
    }

    /// Returns the parent's categorical column with the name of the one at `position`.
    pub(super) fn parent_category(&self, position: usize) -> Option<&Category> {
        self.reader.parent?.categories.iter().find(|category| category.column == self.column_names[position])
    }

    /// Returns whether all sampled values of a column are among the parent's categories, as `1` and `2` are among
    /// `1`, `2` and `3+`.
    pub(super) fn has_only_parent_values(&self, position: usize) -> bool {
        let Some(category) = self.parent_category(position) else { return false };
        let mut unknown: HashSet<&str> = self.values(position).filter(|value| !is_missing(value)).collect();
        unknown.is_empty()
            || category.words.iter().any(|(value, _)| unknown.remove(value.as_str()) && unknown.is_empty())
    }

    /// Gives plain numbers the parent's units, and warns about columns whose meaning is uncertain.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if a column has another unit than in the parent.
    pub(super) fn compare_with_parent(&self, plan: &mut Plan) -> Result<()> {
        let Some((names, schema)) = self.reader.parent.zip(self.reader.parent_schema()) else {
            return Ok(());
        };
        if self.dialect.names.is_empty() && parent_column_names(self.reader, plan.roles.len()).is_some() {
            let names = join_truncated(self.column_names.iter().map(|name| format!("{name:?}")));
            plan.remarks.push(format!(
                "the table has no header; its columns are assumed to be the parent's: {names}"
            ));
        }
        let is_unknown =
            |name: &&String| self.find(name).or(column_lookup::by_name(&schema.columns, name)).is_none();
        for name in self.reader.options.ignore.iter().filter(is_unknown) {
            plan.remarks.push(format!("neither this table nor the parent's has the ignored column {name:?}"));
        }
        for (name, expected) in &schema.units {
            let is_used = |position: &usize| matches!(plan.roles[*position], Role::Number(_) | Role::Label);
            let Some(position) = self.find_by_name(name).filter(is_used) else { continue };
            let unit = std::mem::replace(&mut plan.formats[position].unit, expected.clone());
            if !unit.is_empty() && unit != *expected {
                return Err(Error::Data(format!(
                    "{}: column {name:?} is in {unit}, but the parent's is in {expected}; use the parent's unit",
                    self.location
                )));
            }
        }
        if let (Some(label), Some(expected), None) =
            (&plan.names.label, &names.label, &self.reader.options.label)
            && !label.eq_ignore_ascii_case(expected)
            && !self.reader.options.ignores_labels()
        {
            plan.remarks.push(format!(
                "the label is column {label:?}, but the parent's is {expected:?}; confirm it with --label"
            ));
        }
        Ok(())
    }
}
