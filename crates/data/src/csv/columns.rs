//! Assignment of a role to each column of a table: numeric feature, categorical feature, text, label,
//! weight or unused.

mod inference;
mod matching;
mod parent;
mod text;
mod typed;

use super::numbers::{self, MarkCheck};
use super::profile::{ColumnType, MAX_TRACKED_VALUES, Profile};
use super::scale_check::variance;
use crate::column_lookup;
use crate::columnar::Field;
use crate::messages::{join_truncated, unknown_name_error, with_separators};
use crate::time_unit::TimeUnit;
use crate::{Category, Names, ReadOptions, Reader, ScaleSensitivity};
use dunlin_error::{Error, Result};
use dunlin_text::{Decimals, Dialect, LABEL_NAMES, Row, parse_number};
use std::collections::{BTreeMap, HashMap, HashSet};

/// The role of a column.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Role {
    /// A numeric feature, with its feature index.
    Number(u32),
    /// A categorical column, with its index in [`Names::categories`]. Each distinct value becomes a feature.
    Categorical(usize),
    /// A column of vectors, with the feature index of their first element.
    Vector(u32),
    /// A column of text, whose words become features.
    Text,
    /// The label.
    Label,
    /// The sample weight.
    Weight,
    /// An ignored column.
    Skip,
    /// A column with neither a name nor values.
    Empty,
}

/// The parsing rules of a numeric column.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct NumberFormat {
    /// The unit of its values; empty if they have none.
    pub(super) unit: String,
    /// Whether the user declared the column numeric, so that other values count as missing.
    pub(super) is_declared: bool,
    /// Whether this column's decimal mark is a comma; `None` if the column uses the decimal mark of the
    /// table.
    pub(super) decimal_comma: Option<bool>,
}

/// The parse plan of a table: the roles and parsing rules of all columns.
#[derive(Clone, Debug, Default)]
pub(super) struct Plan {
    /// The role of each column, by position.
    pub(super) roles: Vec<Role>,
    /// The name of each column, or its zero-based position if it has none.
    pub(super) column_names: Vec<String>,
    /// The number of numeric features. The words and then the one-hot features follow them.
    pub(super) numeric_count: usize,
    /// The number of words in the vocabulary, which is known only after parsing.
    pub(super) word_count: usize,
    /// The names of the features, the label and the categorical columns. For new data, they are those of the
    /// training data, without the categories.
    pub(super) names: Names,
    /// Whether the labels in the sampled rows are numbers.
    pub(super) is_numeric_label: bool,
    /// The number of named columns that the training data does not have.
    pub(super) unknown_columns: usize,
    /// Warnings and notes for the user.
    pub(super) remarks: Vec<String>,
    /// The variance and name of each numeric column in the sampled rows. Empty unless the model is sensitive
    /// to scale.
    pub(super) variances: Vec<(f64, String)>,
    /// The number format of each column.
    pub(super) formats: Vec<NumberFormat>,
    /// Whether the decimal mark is a comma; `None` if neither the options nor the data determine it.
    pub(super) decimal_comma: Option<bool>,
    /// The check of each column's decimal marks. Empty if they need none.
    pub(super) mark_checks: Vec<MarkCheck>,
    /// See [`Schema::time_units`](crate::Schema::time_units).
    pub(super) time_units: BTreeMap<String, TimeUnit>,
    /// Whether the label column was chosen by its position or contents.
    pub(super) is_label_guessed: bool,
    /// Whether the user declared the label categorical, so that every non-empty value is a class.
    pub(super) is_label_verbatim: bool,
    /// Whether a typed source declares the labels as text.
    pub(super) is_label_declared_text: bool,
    /// A message that describes an ambiguous label column, which the user must resolve with `--label`.
    pub(super) label_ambiguity: Option<String>,
    /// Whether the suggested fix for `decimal_ambiguity` is `--decimal comma` rather than `--decimal point`.
    pub(super) suggests_comma: bool,
    /// A message that describes an ambiguous decimal mark, which the user must resolve with `--decimal`.
    pub(super) decimal_ambiguity: Option<String>,
    /// Whether more rows should be profiled, because they could change an inferred column type without
    /// causing a parse error.
    pub(super) needs_larger_sample: bool,
}

impl Plan {
    pub(super) fn first_one_hot(&self) -> usize {
        self.numeric_count + self.word_count
    }

    pub(super) fn has_text(&self) -> bool {
        self.roles.contains(&Role::Text)
    }

    /// Returns whether all features are words.
    pub(super) fn is_text_only(&self) -> bool {
        self.has_text() && self.numeric_count + self.names.categories.len() == 0
    }

    /// Returns the decimal mark of the table.
    pub(super) fn decimals(&self) -> Decimals {
        to_decimals(self.decimal_comma)
    }

    /// Returns the decimal mark of the column at `position`.
    pub(super) fn column_decimals(&self, position: usize) -> Decimals {
        to_decimals(self.formats[position].decimal_comma.or(self.decimal_comma))
    }

    /// Returns the position of the label column.
    pub(super) fn label(&self) -> Option<usize> {
        self.roles.iter().position(|role| *role == Role::Label)
    }

    pub(super) fn ambiguities(&self) -> impl Iterator<Item = &String> {
        self.label_ambiguity.iter().chain(&self.decimal_ambiguity)
    }

    /// Returns whether both plans accept the same values.
    pub(super) fn accepts_same_values(&self, other: &Plan) -> bool {
        (&self.roles, &self.formats, self.decimal_comma)
            == (&other.roles, &other.formats, other.decimal_comma)
            && self.ambiguities().eq(other.ambiguities())
    }

    /// Returns whether a `field` of the column at `position` may be meant with the other decimal mark.
    pub(super) fn has_doubtful_mark(&self, position: usize, field: &str) -> bool {
        self.mark_checks.get(position).is_some_and(|check| check.is_doubtful(field))
    }

    /// Parses a field of the numeric column at `position`.
    pub(super) fn number(&self, position: usize, field: &str) -> Option<f64> {
        numbers::parse(field, self.column_decimals(position), &self.formats[position].unit)
            .filter(|value| (*value as f32).is_finite())
    }
}

fn to_decimals(is_comma: Option<bool>) -> Decimals {
    match is_comma {
        Some(true) => Decimals::Comma,
        Some(false) => Decimals::Point,
        None => Decimals::Plain,
    }
}

/// Renames repeated names to `a.1`, `a.2` and so on, as pandas does.
pub(super) fn unique_names(names: &[String]) -> Vec<String> {
    let taken: HashSet<&String> = names.iter().collect();
    let mut counts: HashMap<&String, usize> = HashMap::new();
    let mut unique = Vec::with_capacity(names.len());
    for name in names {
        let count = counts.entry(name).or_insert(0);
        while *count > 0 && taken.contains(&format!("{name}.{count}")) {
            *count += 1;
        }
        unique.push(if *count == 0 { name.clone() } else { format!("{name}.{count}") });
        *count += 1;
    }
    unique
}

/// The columns of a table and a sample of its rows.
pub(super) struct Columns<'a> {
    /// The file and line of the header, for messages.
    location: String,
    pub(super) dialect: &'a Dialect,
    pub(super) reader: Reader<'a>,
    pub(super) rows: &'a [Row],
    /// The profile of `rows`.
    pub(super) sample: Profile,
    column_names: Vec<String>,
    /// The position and original name of each column that repeats the name of another.
    renamed: Vec<(usize, String)>,
    /// The declared types of the columns. Empty for a text file.
    fields: &'a [Field],
    /// Whether `--decimal` selects a comma for the text columns among `fields`; `None` without that option.
    text_decimal_comma: Option<bool>,
}

impl<'a> Columns<'a> {
    pub(super) fn new(file: &str, dialect: &'a Dialect, rows: &'a [Row], reader: Reader<'a>) -> Columns<'a> {
        let column_name = |position: usize| match dialect.names.get(position) {
            Some(name) if !name.is_empty() => name.clone(),
            _ => position.to_string(),
        };
        let width = dialect.width.max(dialect.names.len());
        let known_names = || {
            matching::training_column_names(reader, width)
                .or_else(|| parent::parent_column_names(reader, width))
        };
        let from_schema = dialect.names.is_empty().then(known_names).flatten();
        let names: Vec<String> = from_schema.unwrap_or_else(|| (0..width).map(column_name).collect());
        let location = format!("{file}:{}", (dialect.first_line - 1).max(1));
        let column_names = unique_names(&names);
        let renamed = names
            .into_iter()
            .enumerate()
            .filter(|(position, name)| *name != column_names[*position])
            .collect();
        Columns {
            location,
            dialect,
            reader,
            rows,
            sample: Profile::empty(std::iter::repeat_n(false, width)).with_rows(rows),
            column_names,
            renamed,
            fields: &[],
            text_decimal_comma: None,
        }
    }

    /// Reports the renamed columns.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if it is unclear which of two columns is the label or a column of the training
    /// data.
    fn check_renamed(&self, plan: &mut Plan) -> Result<()> {
        for (position, name) in &self.renamed {
            let first = self.find_by_name(name).map_or(Role::Skip, |first| plan.roles[first]);
            let roles = [first, plan.roles[*position]];
            let is_ambiguous = match self.reader.training_data {
                None => roles.contains(&Role::Label) && !roles.contains(&Role::Skip),
                Some(_) => {
                    first != Role::Skip
                        && !self
                            .reader
                            .schema
                            .is_some_and(|schema| schema.columns.contains(&self.column_names[*position]))
                }
            };
            if is_ambiguous {
                return Err(Error::Data(format!(
                    "{}: two columns are called {name:?}; rename or remove one",
                    self.location
                )));
            }
        }
        if !self.renamed.is_empty() && self.reader.is_training() {
            let column_names = join_truncated(
                self.renamed.iter().map(|(position, _)| format!("{:?}", self.column_names[*position])),
            );
            plan.remarks.push(format!("columns with repeated names were renamed to {column_names}"));
        }
        Ok(())
    }

    fn values(&self, position: usize) -> impl Iterator<Item = &str> {
        self.rows.iter().filter_map(move |row| row.fields.get(position)).map(String::as_str)
    }

    fn is_unnamed(&self, position: usize) -> bool {
        self.dialect.names.get(position).is_some_and(|name| name.is_empty() || name.starts_with("Unnamed: "))
    }

    fn is_empty(&self, position: usize) -> bool {
        self.is_unnamed(position) && self.values(position).all(str::is_empty)
    }

    /// Returns whether the column is an unnamed first column of row numbers or row names, as spreadsheets,
    /// pandas and R write it.
    fn is_row_index(&self, position: usize) -> bool {
        let mut seen = HashSet::new();
        let is_row_name =
            |value: &str| parse_number(value, self.dialect.decimals).is_none_or(|value| value.fract() == 0.0);
        position == 0
            && self.is_unnamed(position)
            && !self.rows.is_empty()
            && self
                .values(position)
                .all(|value| !value.is_empty() && is_row_name(value) && seen.insert(value))
    }

    /// Finds a column by exact name, then by case-insensitive name, then by zero-based position.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        column_lookup::by_name_or_position(&self.column_names, self.column_names.len(), name)
    }

    fn find_by_name(&self, name: &str) -> Option<usize> {
        column_lookup::by_name(&self.column_names, name)
    }

    /// Finds the column `name`, which the user gave for `option`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`], with the option and similar names, if there is no such column.
    fn require(&self, option: &str, name: &str) -> Result<usize> {
        self.find(name).ok_or_else(|| {
            let names: Vec<&str> = self.column_names.iter().map(String::as_str).take(100).collect();
            let problem = unknown_name_error("column", name, &names);
            Error::Usage(format!("{}: {option} (a name, or a position from 0): {problem}", self.location))
        })
    }

    fn find_conventional_label(&self) -> Option<usize> {
        self.column_names
            .iter()
            .position(|column_name| LABEL_NAMES.contains(&column_name.to_lowercase().as_str()))
    }

    /// Decides how to parse each column, given the `profile` of some or all rows.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if an option names an unknown column, and [`Error::Data`] if features are
    /// absent.
    pub(super) fn plan(&self, profile: &Profile) -> Result<Plan> {
        let mut plan = match self.reader.training_data {
            Some(training_data) => self.plan_like_training(training_data, profile)?,
            None => self.plan_training(profile)?,
        };
        self.compare_with_parent(&mut plan)?;
        self.check_renamed(&mut plan)?;
        self.apply_types(&mut plan)?;
        self.check_time_units(&mut plan);
        Ok(plan)
    }

    fn uniform_plan(&self, role: Role) -> Plan {
        let width = self.column_names.len();
        Plan {
            roles: vec![role; width],
            formats: vec![NumberFormat::default(); width],
            column_names: self.column_names.clone(),
            ..Plan::default()
        }
    }

    fn plan_training(&self, profile: &Profile) -> Result<Plan> {
        let (options, width) = (self.reader.options, self.column_names.len());
        let mut plan = self.uniform_plan(Role::Number(0));
        for position in 0..width {
            if self.is_empty(position) {
                plan.roles[position] = Role::Empty;
            } else if self.is_row_index(position) {
                plan.roles[position] = Role::Skip;
                plan.remarks.push("the unnamed first column is a row index and was left out".into());
            }
        }
        // The table may have lost a column that an ancestor ignored.
        for name in
            options.ignore.iter().filter(|name| self.reader.parent.is_none() || self.find(name).is_some())
        {
            plan.roles[self.require("--ignore", name)?] = Role::Skip;
        }
        let mut categorical = Vec::new();
        for name in options.categorical.iter().filter(|name| *name != "auto") {
            categorical.push(self.require("--categorical", name)?);
        }
        for name in options.numeric_columns() {
            let position = self.require("--numeric", &name)?;
            if categorical.contains(&position) {
                return Err(Error::Usage(format!(
                    "{}: column {name:?} cannot be both numeric and categorical",
                    self.location
                )));
            }
            plan.formats[position].is_declared = true;
        }
        if let Some(name) = &options.weight {
            let position = self.require("--weight", name)?;
            plan.roles[position] = Role::Weight;
            plan.names.weight = Some(self.column_names[position].clone());
            plan.remarks.push(format!("column {:?} has the weights of rows", self.column_names[position]));
        }
        self.choose_text_columns(&mut plan, &categorical)?;
        if self.reader.reads_documents() {
            plan.roles.iter_mut().filter(|role| **role != Role::Text).for_each(|role| *role = Role::Skip);
            return Ok(plan);
        }
        let label = self.choose_label(options, &mut plan, &categorical)?;
        for position in (0..width).filter(|position| self.is_pandas_index(*position)) {
            let is_requested = label == Some(position)
                || categorical.contains(&position)
                || plan.formats[position].is_declared;
            if !is_requested && plan.roles[position] == Role::Number(0) {
                plan.roles[position] = Role::Skip;
                plan.remarks.push(format!(
                    "column {:?} is the pandas index and was left out",
                    self.column_names[position]
                ));
            }
        }
        if let Some(position) = label {
            if plan.roles[position] == Role::Weight {
                let column_name = &self.column_names[position];
                return Err(Error::Usage(format!(
                    "{}: --weight {column_name:?} and --label {column_name:?} name the same column; choose \
                     different columns",
                    self.location
                )));
            }
            plan.roles[position] = Role::Label;
            plan.is_label_verbatim = categorical.contains(&position) && !self.reader.legacy_rules;
            plan.is_label_declared_text =
                self.fields.get(position).is_some_and(|field| field.is_declared_text);
            plan.is_numeric_label = !self.is_text(position) && self.sample.columns[position].has_numbers();
            if !options.needs_class_labels() {
                self.choose_unit(&mut plan, position, profile);
            }
            let name = &self.column_names[position];
            if plan.is_label_guessed && options.ignores_labels() && options.infers_categorical() {
                plan.remarks.push(format!(
                    "the only text column, {name:?}, is the label and not a feature; --label {name:?} confirms this, \
                     and --label none makes it a feature"
                ));
            }
            plan.names.label = Some(name.clone());
        }
        if options.infers_categorical() {
            let known = (0..width).filter(|position| {
                self.is_declared_categorical(*position) || self.has_only_parent_values(*position)
            });
            categorical.extend(known.filter(|position| !plan.formats[*position].is_declared));
        }
        self.plan_features(&mut plan, &categorical, profile);
        self.choose_decimals(&mut plan, profile);
        let numeric: Vec<usize> =
            (0..width).filter(|position| matches!(plan.roles[*position], Role::Number(_))).collect();
        if options.is_shift_invariant() {
            plan.names.origins = vec![0.0; plan.numeric_count];
            for (position, role) in plan.roles.iter().enumerate() {
                if let Role::Number(feature) = role
                    && !self.is_stored_exactly(position)
                {
                    plan.names.origins[*feature as usize] = origin(&self.sampled_numbers(&plan, position));
                }
            }
        }
        if plan.names.origins.iter().all(|origin| *origin == 0.0) {
            plan.names.origins = Vec::new();
        }
        if options.units != ScaleSensitivity::NoMatter {
            let column_variance = |position: &usize| {
                (
                    variance(self.sampled_numbers(&plan, *position).into_iter()),
                    self.column_names[*position].clone(),
                )
            };
            plan.variances = numeric.iter().map(column_variance).collect();
        }
        Ok(plan)
    }

    /// Checks that at least one feature column remains.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if `plan` has no features.
    pub(super) fn check_features(&self, plan: &Plan) -> Result<()> {
        if plan.numeric_count + plan.names.categories.len() > 0 || plan.has_text() {
            return Ok(());
        }
        let problem = match &self.column_names[..] {
            [only] => format!(
                "the table has only one column ({only:?}); at least one feature and a label are required"
            ),
            _ => [&["no feature column is left".to_string()], &plan.remarks[..]].concat().join("; "),
        };
        Err(Error::Data(format!("{}: {problem}", self.location)))
    }

    /// Turns the remaining columns into features. `categorical` lists the columns that the user declared
    /// categorical.
    fn plan_features(&self, plan: &mut Plan, categorical: &[usize], profile: &Profile) {
        for (position, (column_name, column)) in self.column_names.iter().zip(&profile.columns).enumerate() {
            if !matches!(plan.roles[position], Role::Number(_)) {
                continue;
            }
            if let Some(size) = self.vector_size(position).filter(|_| !categorical.contains(&position)) {
                plan.roles[position] = Role::Vector(plan.numeric_count as u32);
                plan.names.columns.extend((0..size).map(|index| format!("{column_name}[{index}]")));
                plan.numeric_count += size;
                continue;
            }
            let column_type = if categorical.contains(&position) {
                ColumnType::Categorical
            } else if self.reader.options.infers_categorical() && !plan.formats[position].is_declared {
                // Data frames must load without options, so numeric ID columns are skipped automatically. For
                // a file, the error message suggests `--ignore` instead.
                let is_id =
                    self.reader.is_in_memory && !self.reader.legacy_rules && self.is_numeric_id(position);
                if is_id { ColumnType::Identifier } else { self.column_type(position, profile) }
            } else {
                ColumnType::Numeric
            };
            match column_type {
                // In a small batch of new rows, each value of a parent's column may occur only once.
                ColumnType::Date | ColumnType::Identifier if self.parent_category(position).is_none() => {
                    plan.roles[position] = Role::Skip;
                    plan.needs_larger_sample |= column_type == ColumnType::Identifier;
                    let contents = if column_type == ColumnType::Date { "dates" } else { "IDs or free text" };
                    let mut remark = format!("column {column_name:?} has {contents} and was left out");
                    if column_type == ColumnType::Identifier && self.is_free_text(position) {
                        remark += &format!("; --text {column_name:?} counts its words");
                    } else if column_type == ColumnType::Identifier && column.is_distinct_count_partial() {
                        remark += &format!(
                            ", judging by its first {} values; if they recur, --categorical auto,{column_name:?} keeps it",
                            with_separators(MAX_TRACKED_VALUES)
                        );
                    }
                    plan.remarks.push(remark);
                }
                ColumnType::Categorical | ColumnType::Date | ColumnType::Identifier => {
                    plan.roles[position] = Role::Categorical(plan.names.categories.len());
                    plan.names.categories.push(Category { column: column_name.clone(), words: Vec::new() });
                    if !categorical.contains(&position) && column.has_numbers() {
                        plan.remarks.push(format!(
                            "column {column_name:?} mixes numbers and text and is read as categorical"
                        ));
                    }
                    // In a sorted table, the first rows of a numeric column may hold only a marker such as
                    // `unknown`, which makes the column look categorical.
                    plan.needs_larger_sample |= !categorical.contains(&position);
                }
                ColumnType::Numeric | ColumnType::MostlyNumeric => {
                    plan.roles[position] = Role::Number(plan.numeric_count as u32);
                    plan.names.columns.push(column_name.clone());
                    plan.numeric_count += 1;
                    self.choose_unit(plan, position, profile);
                    // A constant above 2⁵³ passes for a counter, because adding 1 does not change it.
                    if (self.is_row_counter(position) || self.is_numeric_id(position))
                        && self.is_unique(position)
                    {
                        let kind = if self.is_row_counter(position) {
                            "counts the rows"
                        } else {
                            "looks like an ID"
                        };
                        plan.remarks.push(format!("column {column_name:?} {kind} but is used as a feature; --ignore {column_name:?} leaves it out"));
                    } else if !plan.formats[position].is_declared && self.is_declared_categorical(position) {
                        plan.remarks.push(format!(
                            "column {column_name:?} is stored as a category, but is read as numbers; add --categorical \
                             {column_name:?} if they are codes, or confirm with --numeric {column_name:?}"
                        ));
                    } else if !plan.formats[position].is_declared
                        && let Some(code) = self.zero_padded_value(position)
                    {
                        plan.remarks.push(format!(
                            "column {column_name:?} has values with leading zeros, such as {code}, but is read as numbers; \
                             add --categorical {column_name:?} if they are codes, or confirm with --numeric {column_name:?}"
                        ));
                    }
                    continue;
                }
            }
            if !categorical.contains(&position) && column.looks_like_quantities() {
                plan.remarks.push(format!(
                    "column {column_name:?} looks numeric but is read as text; if its values share one unit, --numeric {column_name:?} parses them"
                ));
            }
        }
    }

    fn choose_unit(&self, plan: &mut Plan, position: usize, profile: &Profile) {
        let unit = profile.columns[position].unit(plan.formats[position].is_declared);
        if !unit.is_empty() {
            plan.remarks
                .push(format!("column {:?} is read as numbers in {unit}", self.column_names[position]));
            plan.formats[position].unit = unit.into();
        }
    }

    /// Returns the sampled numbers of a column.
    fn sampled_numbers(&self, plan: &Plan, position: usize) -> Vec<f64> {
        self.values(position).filter_map(|field| plan.number(position, field)).collect()
    }

    /// Chooses the label column: by the option, else by the parent's or a conventional name, else by its contents and
    /// position (usually the last column). For unsupervised models, only a single text column is guessed to
    /// be the label.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the option names an unknown column.
    fn choose_label(
        &self,
        options: &ReadOptions,
        plan: &mut Plan,
        categorical: &[usize],
    ) -> Result<Option<usize>> {
        if let Some(name) = &options.label {
            return match self.find_by_name(name) {
                None if name == "none" => Ok(None),
                _ => self.require("--label", name).map(Some),
            };
        }
        let is_unassigned = |position: &usize| {
            matches!(plan.roles[*position], Role::Number(_)) && !categorical.contains(position)
        };
        if let Some(named_label) =
            self.find_parent_label().into_iter().chain(self.find_conventional_label()).find(is_unassigned)
        {
            return Ok(Some(named_label));
        }
        let is_unassigned = |position: &usize| is_unassigned(position) && self.may_guess_label(*position);
        plan.is_label_guessed = true;
        let text_columns: Vec<usize> = (0..self.column_names.len())
            .filter(is_unassigned)
            .filter(|position| self.is_text(*position) && !plan.formats[*position].is_declared)
            .collect();
        // In a table without a header, a separator at the end of every row creates an empty last column.
        let is_padding =
            |position: usize| self.dialect.names.is_empty() && self.values(position).all(str::is_empty);
        let last = |allows_text: bool| {
            (0..self.column_names.len())
                .filter(is_unassigned)
                .rfind(|position| !is_padding(*position) && (allows_text || !self.is_text(*position)))
        };
        let has_fractions = |position: usize| {
            self.values(position).any(|value| {
                parse_number(value, self.dialect.decimals).is_some_and(|value| value.fract() != 0.0)
            })
        };
        match (text_columns.as_slice(), last(true)) {
            _ if options.is_regression() => Ok(last(false).or(last(true))),
            ([text], Some(last)) if options.ignores_labels() || *text == last || has_fractions(last) => {
                Ok(Some(*text))
            }
            ([text], Some(last)) if self.column_type(*text, &self.sample) == ColumnType::Categorical => {
                plan.label_ambiguity = Some(format!(
                    "the label could be the only text column (--label {:?}) or the last column (--label {:?})",
                    self.column_names[*text], self.column_names[last]
                ));
                Ok(Some(last))
            }
            _ if options.ignores_labels() => Ok(None),
            (_, last) => Ok(last),
        }
    }
}

/// Returns the origin of a column, the offset to subtract from its values. This is its first value if single
/// precision would change one of `values` by more than a millionth of their range, and 0 otherwise.
fn origin(values: &[f64]) -> f64 {
    let (min, max) = values
        .iter()
        .fold((f64::INFINITY, f64::NEG_INFINITY), |(min, max), value| (min.min(*value), max.max(*value)));
    let is_changed = |value: &f64| (value - f64::from(*value as f32)).abs() > 1e-6 * (max - min);
    if values.iter().any(is_changed) { values[0] } else { 0.0 }
}
