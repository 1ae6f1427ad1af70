//! The properties of a training file that are stored with the model.

use super::ReadOptions;
use super::bag_of_words::TextSchema;
use super::csv::ColumnSummary;
use super::dictionary::Entries;
use super::time_unit::{self, TimeUnit};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The layout, encoding and number format of a training file.
///
/// Together with [`Names`](super::Names), which holds the features, categories and classes, it lets a
/// [`Reader`](super::Reader) parse new data in the same way. Data from arrays, and models that were saved
/// without a schema, use the default value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Schema {
    /// The encoding, unless it is UTF-8.
    pub(crate) encoding: Option<String>,
    /// Whether the table has a header.
    pub(crate) header: Option<bool>,
    /// Whether more header rows, such as units, follow the column names.
    pub(crate) has_subheader: bool,
    /// Their text for each column. Earlier models do not have it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) subheader: BTreeMap<String, String>,
    /// Whether the decimal mark is a comma; `None` if no number in the table determines it.
    pub(crate) decimal_comma: Option<bool>,
    /// Whether the decimal mark is a comma, for each column that has a decimal mark of its own.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) column_decimal_comma: BTreeMap<String, bool>,
    /// The names of all columns in file order, including the label and ignored columns.
    pub(crate) columns: Vec<String>,
    /// The unit, such as `$` or `%`, of each numeric column that has one.
    pub(crate) units: BTreeMap<String, String>,
    /// The unit of each numeric column whose type is a duration or a period.
    #[serde(
        skip_serializing_if = "BTreeMap::is_empty",
        deserialize_with = "time_unit::deserialize_by_column"
    )]
    pub(crate) time_units: BTreeMap<String, TimeUnit>,
    /// The positions of the user, item and rating columns of a ratings file.
    pub(crate) roles: Vec<(String, usize)>,
    /// The roles whose columns have a text type in Parquet or Arrow files or a DataFrame; see [`Schema::is_text`].
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) text_roles: BTreeSet<KeyRole>,
    /// The name of the labels' Python type, if they came from a table in memory and their names do not show it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub label_type: Option<String>,
    /// The vocabulary and the tokenizer settings, if the features include the words of a text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) text: Option<TextSchema>,
    /// A summary of each hashed column, with which new data is compared.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) hashed_values: BTreeMap<String, ColumnSummary>,
    /// The values of the one-hot features, if [`Names`](super::Names) lacks them; see [`OneHotNames`](super::OneHotNames).
    #[serde(skip)]
    pub(crate) one_hot_values: Arc<Entries>,
}

/// The role of a column whose values reappear in predictions or recommendations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum KeyRole {
    /// The classes.
    Label,
    /// The user IDs.
    User,
    /// The item IDs.
    Item,
}

impl Schema {
    /// Returns whether the training data declares the column with this `role` as text, even if its values are digits.
    pub fn is_text(&self, role: KeyRole) -> bool {
        self.text_roles.contains(&role)
    }

    /// Makes [`Schema::is_text`] true for `role`.
    pub fn declare_text(&mut self, role: KeyRole) {
        self.text_roles.insert(role);
    }

    /// Returns whether the training data has a header with this column `name`.
    pub fn has_named_column(&self, name: &str) -> bool {
        self.header != Some(false) && self.columns.iter().any(|column| column == name)
    }

    /// Returns whether a numeric column has the type of a duration or a period.
    pub fn has_time_units(&self) -> bool {
        !self.time_units.is_empty()
    }

    /// Returns the names of the columns whose words are features.
    pub fn text_columns(&self) -> &[String] {
        self.text.as_ref().map_or(&[], |text| &text.columns)
    }

    /// Returns whether the training table has decimal commas, or `None` if no number in it determines the
    /// mark.
    pub fn decimal_comma(&self) -> Option<bool> {
        self.decimal_comma
    }

    /// Returns whether the column `name` has decimal commas, or `None` if it has no decimal mark of its own.
    pub fn column_decimal_comma(&self, name: &str) -> Option<bool> {
        let marks = &self.column_decimal_comma;
        let ignoring_case =
            || marks.iter().find(|(column, _)| column.to_lowercase() == name.trim().to_lowercase());
        let is_exact = marks.is_empty() || self.columns.iter().any(|column| column == name);
        if is_exact { marks.get(name).copied() } else { ignoring_case().map(|(_, comma)| *comma) }
    }

    /// Completes the schema from the explicit training options, which are all that older models store.
    #[doc(hidden)]
    pub fn or_options(self, options: &ReadOptions) -> Schema {
        if self != Schema::default() {
            return self;
        }
        let encoding =
            options.encoding.as_deref().and_then(|name| dunlin_text::Encoding::from_name(name).ok());
        Schema {
            encoding: encoding.map(|encoding| encoding.name()),
            decimal_comma: options.decimal_comma,
            ..self
        }
    }
}
