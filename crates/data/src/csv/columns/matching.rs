//! Matching of a new table's columns with those of the training data.

use super::{Columns, Plan, Role};
use crate::column_lookup::by_name_or_position;
use crate::columnar::directory_values;
use crate::csv::profile::Profile;
use crate::messages::join_truncated;
use crate::reader::{Purpose, Reader};
use crate::{Data, Schema};
use dunlin_error::{Error, Result};
use std::collections::{HashMap, HashSet};

/// Returns the column names of a table without a header: all training columns, all but the label, or only the
/// features, whichever has this `width`.
pub(super) fn training_column_names(reader: Reader, width: usize) -> Option<Vec<String>> {
    let (training_data, schema) = (reader.training_data?, reader.schema?);
    let features: HashSet<&String> = training_data.feature_columns(reader.schema).collect();
    let select = |keep: &dyn Fn(&String) -> bool| {
        Some(schema.columns.iter().filter(|name| keep(name)).cloned().collect::<Vec<_>>())
            .filter(|column_names| column_names.len() == width)
    };
    select(&|name| features.contains(name))
        .or_else(|| select(&|_| true))
        .or_else(|| select(&|name| training_data.names.label.as_ref() != Some(name)))
}

impl Columns<'_> {
    /// Plans a new table by matching its columns with those of the training data by name, in any order.
    ///
    /// # Errors
    /// Returns [`Error::Data`], with their names, if feature columns are missing, and [`Error::Usage`] if the options
    /// name another label or weight than in training and the table has no such column.
    pub(super) fn plan_like_training(&self, training_data: &Data, profile: &Profile) -> Result<Plan> {
        let (options, names, width) = (self.reader.options, &training_data.names, self.column_names.len());
        let numeric_count = training_data.numeric_columns(self.reader.schema);
        let text_columns = self.reader.schema.map_or(&[][..], Schema::text_columns);
        let mut plan = Plan {
            numeric_count,
            names: names.without_vocabulary(&training_data.shape),
            ..self.uniform_plan(Role::Skip)
        };
        let positions: HashMap<&str, usize> = self.column_names.iter().map(String::as_str).zip(0..).collect();
        // Case is ignored, except between training columns such as `x` and `X`.
        let find = |name: &String| {
            positions.get(name.as_str()).copied().or_else(|| {
                self.find_by_name(name).filter(|position| !self.is_training_column(*position, training_data))
            })
        };
        let features = names.columns.get(..numeric_count).unwrap_or_default();
        let (is_in_vector, mut absent_columns) = (self.match_vectors(&mut plan, training_data)?, Vec::new());
        for (name, index) in features.iter().zip(0..).filter(|(_, index)| !is_in_vector[*index as usize]) {
            match find(name) {
                Some(position) => plan.roles[position] = Role::Number(index),
                None => absent_columns.push(name.as_str()),
            }
        }
        for (category, index) in names.categories.iter().zip(0..) {
            match find(&category.column) {
                Some(position) => plan.roles[position] = Role::Categorical(index),
                None => absent_columns.push(&category.column),
            }
        }
        for name in text_columns {
            match find(name) {
                Some(position) => plan.roles[position] = Role::Text,
                None => absent_columns.push(name),
            }
        }
        let training_columns = self.reader.schema.map_or(&[][..], |schema| &schema.columns);
        let ignored_feature = options.ignore.iter().find_map(|name| {
            let column = by_name_or_position(training_columns, training_columns.len(), name);
            let column = column.map_or(name, |column| &training_columns[column]);
            (plan.roles[find(column)?] != Role::Skip).then_some((name, column))
        });
        if let Some((name, column)) = ignored_feature.filter(|_| !self.dialect.names.is_empty()) {
            plan.remarks.push(format!(
                "--ignore {name} has no effect, because the model was trained on column {column:?}"
            ));
        }
        // The weight column is optional here. In a table with a header, it is not looked up by position,
        // which could select another column.
        let by_position = |name: &String| if self.dialect.names.is_empty() { self.find(name) } else { None };
        let weight = [&options.weight, &names.weight].into_iter().flatten();
        let weight =
            self.find_override("--weight", options.weight.as_ref(), names.weight.as_ref(), &plan)?.or_else(
                || weight.into_iter().find_map(|name| self.find_by_name(name).or_else(|| by_position(name))),
            );
        let is_ignored =
            options.ignore.iter().any(|name| self.names_training_column(name, names.weight.as_ref()));
        let is_unweighted = is_ignored && options.weight.is_none();
        if let Some(position) =
            weight.filter(|position| plan.roles[*position] == Role::Skip && !is_unweighted)
        {
            plan.roles[position] = Role::Weight;
        }
        let has_feature_names = !features.is_empty()
            || !names.categories.is_empty()
            || !text_columns.is_empty()
            || is_in_vector.contains(&true);
        // Columns without names are assumed to be in the order of the training data.
        let is_positional = self.dialect.names.is_empty()
            && width == numeric_count
            && names.categories.is_empty()
            && text_columns.is_empty();
        if has_feature_names && !absent_columns.is_empty() && !is_positional {
            let missing = join_truncated(absent_columns.iter().map(|name| format!("{name:?}")));
            let is_absent = |name: &String| absent_columns.contains(&name.as_str());
            let hint = if text_columns.iter().any(is_absent) {
                "; for plain text, add --documents lines or --documents files"
            } else if directory_values(&self.location).iter().any(|(key, _)| is_absent(key)) {
                "; directory keys become columns only for Parquet and Arrow files, so store them in the files too"
            } else {
                ""
            };
            return Err(Error::Data(format!(
                "{}: no column {missing}, which the training data has{hint}",
                self.location
            )));
        }
        if is_positional && (!has_feature_names || !absent_columns.is_empty()) {
            plan.roles = (0..width as u32).map(Role::Number).collect();
        } else if let Some(position) = self.find_label_like_training(training_data, &plan)? {
            plan.roles[position] = Role::Label;
            plan.is_numeric_label = names.classes.is_empty();
            plan.remarks.extend(self.renamed_label_remark(position, training_data));
            if !has_feature_names {
                let others = (0..width).filter(|other| *other != position && !self.is_empty(*other));
                others.zip(0..).for_each(|(other, index)| {
                    plan.roles[other] =
                        if (index as usize) < numeric_count { Role::Number(index) } else { Role::Skip };
                });
            }
        } else if !has_feature_names {
            (0..width.min(numeric_count))
                .for_each(|position| plan.roles[position] = Role::Number(position as u32));
        }
        self.apply_schema(&mut plan);
        self.choose_decimals(&mut plan, profile);
        if self.reader.purpose == Purpose::Prediction || self.reader.reads_documents() {
            plan.roles
                .iter_mut()
                .filter(|role| matches!(role, Role::Label | Role::Weight))
                .for_each(|role| *role = Role::Skip);
        } else if let Some(name) = &options.weight
            && is_ignored
            && self.names_training_column(name, names.weight.as_ref())
        {
            plan.remarks.push(format!("the rows keep their weights; to remove those, pass --ignore {name}"));
        } else if let Some(name) = &names.weight
            && plan.unknown_columns > 0
            && !is_unweighted
            && !plan.roles.contains(&Role::Weight)
        {
            plan.remarks.push(format!(
                "the table has no column {name:?}, so its rows have no weights; --weight selects another"
            ));
        }
        Ok(plan)
    }

    /// Returns whether the column at `position` has the exact name of a column of the training data.
    fn is_training_column(&self, position: usize, training_data: &Data) -> bool {
        let training_columns = self.reader.schema.iter().flat_map(|schema| &schema.columns);
        training_columns
            .chain(training_data.feature_columns(self.reader.schema))
            .chain(&training_data.names.label)
            .any(|name| *name == self.column_names[position])
    }

    /// Returns the column that was `requested` for `option`, unless that is the column `in_training`. Options are
    /// inherited from training, so only another name shows that the user has set one.
    fn find_override(
        &self,
        option: &str,
        requested: Option<&String>,
        in_training: Option<&String>,
        plan: &Plan,
    ) -> Result<Option<usize>> {
        let training_columns = self.reader.schema.map_or(&[][..], |schema| &schema.columns);
        let uses_column = self.reader.purpose != Purpose::Prediction && !self.reader.reads_documents();
        let has_names = !self.dialect.names.is_empty() && !training_columns.is_empty();
        let Some(name) = requested.filter(|_| uses_column && has_names) else { return Ok(None) };
        if self.names_training_column(name, in_training) {
            return Ok(None);
        }
        let position = self.require(option, name)?;
        match plan.roles[position] {
            Role::Skip => Ok(Some(position)),
            _ => Err(Error::Usage(format!(
                "{}: {option} {name}: the model already uses this column; choose another one",
                self.location
            ))),
        }
    }

    /// Returns whether an option's value is the `name` or the position of a `column` of the training data.
    fn names_training_column(&self, name: &str, column: Option<&String>) -> bool {
        let training_columns = self.reader.schema.map_or(&[][..], |schema| &schema.columns);
        let at_position = name.parse().ok().and_then(|position: usize| training_columns.get(position));
        column.is_some_and(|column| {
            column.to_lowercase() == name.trim().to_lowercase() || Some(column) == at_position
        })
    }

    /// Applies the number formats of the training data to `plan`, and counts the columns that the training
    /// data did not have.
    fn apply_schema(&self, plan: &mut Plan) {
        let Reader { options, schema, .. } = self.reader;
        let training_columns = schema.map_or(&[][..], |schema| &schema.columns);
        for (name, unit) in schema.iter().flat_map(|schema| &schema.units) {
            if let Some(position) = self.find_by_name(name) {
                plan.formats[position].unit.clone_from(unit);
            }
        }
        for position in options.numeric_columns().iter().filter_map(|name| self.find_as_in_training(name)) {
            plan.formats[position].is_declared = true;
        }
        let ids = self.reader.id_columns.iter().flat_map(|columns| &columns.names);
        let expected: HashSet<String> = training_columns
            .iter()
            .chain(&options.ignore)
            .chain(ids)
            .map(|name| name.to_lowercase())
            .collect();
        let skipped = || {
            (0..self.column_names.len())
                .filter(|position| plan.roles[*position] == Role::Skip && !self.is_unnamed(*position))
        };
        plan.unknown_columns = skipped()
            .filter(|position| !expected.contains(&self.column_names[*position].to_lowercase()))
            .count();
        if self.dialect.names.is_empty()
            && self.column_names.len() < training_columns.len()
            && skipped().next().is_some()
        {
            let column_names =
                join_truncated(self.column_names.iter().map(|column_name| format!("{column_name:?}")));
            plan.remarks
                .push(format!("the table has no header; its columns are assumed to be {column_names}"));
        }
    }

    /// Finds a column by name, or by its position in the training table.
    fn find_as_in_training(&self, name: &str) -> Option<usize> {
        match self
            .reader
            .schema
            .zip(name.parse::<usize>().ok())
            .and_then(|(schema, position)| schema.columns.get(position))
        {
            Some(column_name) => self.find_by_name(name).or_else(|| self.find_by_name(column_name)),
            None => self.find(name),
        }
    }

    /// Returns a remark if only its `position` has selected the label, although both tables have headers.
    fn renamed_label_remark(&self, position: usize, training_data: &Data) -> Option<String> {
        let (expected, found) = (training_data.names.label.as_ref()?, self.dialect.names.get(position)?);
        let is_guess = self.reader.schema?.header == Some(true)
            && self.reader.purpose != Purpose::Prediction
            && self.find_by_name(expected).is_none()
            && self.find_by_name(self.reader.options.label.as_ref()?).is_none();
        is_guess.then(|| {
            format!("the table has no column {expected:?}, so the label is column {position}, {found:?}")
        })
    }

    /// Returns the label column of a new table, or `None` if the table has no labels.
    fn find_label_like_training(&self, training_data: &Data, plan: &Plan) -> Result<Option<usize>> {
        let (options, in_training) = (self.reader.options, training_data.names.label.as_ref());
        let requested = options.label.as_ref().filter(|label| *label != "none");
        if let Some(position) = self.find_override("--label", requested, in_training, plan)? {
            return Ok(Some(position));
        }
        // The requested label is now inherited, or one of the tables has no header.
        let is_unassigned = |position: &usize| plan.roles[*position] == Role::Skip;
        // A position may select the label under a new name, but not a column that training has ignored.
        let may_be_label = |position: &usize| !self.is_training_column(*position, training_data);
        let candidates = [requested, in_training].into_iter().flatten();
        let named = candidates
            .clone()
            .filter_map(|name| self.find_by_name(name))
            .chain(candidates.filter_map(|name| self.find(name)).filter(may_be_label))
            .find(is_unassigned);
        if in_training.is_some() {
            return Ok(named);
        }
        // Models from older releases do not store the label's name, and other formats have no column names.
        let last = || {
            (0..self.column_names.len())
                .rfind(|position| is_unassigned(position) && !self.is_empty(*position))
        };
        let has_extra_columns = self.column_names.len() > training_data.shape.columns;
        Ok(named
            .or_else(|| self.find_conventional_label().filter(is_unassigned))
            .or_else(|| last().filter(|_| has_extra_columns && !options.ignores_labels())))
    }
}
