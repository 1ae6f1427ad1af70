//! What is said of how data are read, and what is told of data that were.

use super::text::counted;
use super::{ClassWeights, Kind, Pairing, Shelf, Understood};
use crate::{Error, Result};
use dunlin_text::{Decimals, Hints};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The role in [`ReadOptions::columns`] of a column that is declared numeric.
pub(super) const NUMERIC: &str = "numeric";

/// A format of files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Format {
    /// `label index:value ...`.
    Svmlight,
    /// `user item rating [time]`.
    Ratings,
    /// UCI bag of words.
    Docword,
    /// MNIST's images and labels.
    Idx,
    /// Comma-separated features with a header and a label column.
    Csv,
    /// MatrixMarket: features without labels, ratings or documents, as the model asks for.
    MatrixMarket,
}

impl Format {
    /// All formats with the words that choose them.
    pub const NAMES: [(&'static str, Format); 6] = [
        ("svmlight", Format::Svmlight),
        ("ratings", Format::Ratings),
        ("docword", Format::Docword),
        ("idx", Format::Idx),
        ("csv", Format::Csv),
        ("mtx", Format::MatrixMarket),
    ];

    /// The format called `name`.
    ///
    /// # Errors
    /// [`Error::Usage`] with the names there are.
    pub fn from_name(name: &str) -> Result<Format> {
        let found = Format::NAMES.iter().find(|(known, _)| *known == name);
        found.map(|(_, format)| *format).ok_or_else(|| {
            let names = Format::NAMES.map(|(name, _)| name).join(", ");
            Error::Usage(format!("format {name:?}; formats are {names}"))
        })
    }

    /// What kind of data it holds; `None` if it may be any.
    pub fn kind(self) -> Option<Kind> {
        match self {
            Format::Svmlight | Format::Idx | Format::Csv => Some(Kind::Labelled),
            Format::Ratings => Some(Kind::Ratings),
            Format::Docword => Some(Kind::Documents),
            Format::MatrixMarket => None,
        }
    }

    pub(super) fn name(self) -> &'static str {
        Format::NAMES.iter().find(|(_, format)| *format == self).map_or("", |(name, _)| name)
    }
}

/// How feature rows are laid out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Layout {
    /// Compressed sparse rows if less than 40 % of the entries are non-zero, else dense.
    #[default]
    Auto,
    /// Compressed sparse rows.
    Sparse,
    /// Every value stored.
    Dense,
}

/// What becomes of rows of features that lack a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Missing {
    /// The file is refused, with row and column.
    #[default]
    Refuse,
    /// The mean of the column's other values in the training data stands for it. Rows without a label or weight are dropped.
    Mean,
    /// The row is left out.
    Drop,
}

/// How to read a source.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReadOptions {
    /// The format; found out from name and first lines if `None`.
    pub format: Option<Format>,
    /// The kind of data that the model takes; any if `None`.
    pub kind: Option<Kind>,
    /// True if feature indices of svmlight start at 0.
    pub zero_based: bool,
    /// The number of blocks to cut, if there are as many rows. Default 256.
    pub blocks: usize,
    /// The file of words for docword; otherwise `vocab.NAME.txt` beside `docword.NAME.txt` is taken if there.
    pub vocabulary: Option<PathBuf>,
    /// The label column of CSV, by name or position from 0; otherwise one called `label`, `target` or `class`,
    /// or the last.
    pub label: Option<String>,
    /// The column of CSV that has the weights of rows, by name or position from 0; none if all count alike.
    #[serde(default)]
    pub weight: Option<String>,
    /// What rows of each class count, beside weights of their own; for training data alone.
    #[serde(default)]
    pub class_weight: ClassWeights,
    /// The encoding of a text, such as `windows-1251`; found out if `None`.
    #[serde(default)]
    pub encoding: Option<String>,
    /// What becomes of rows that lack a value.
    #[serde(default)]
    pub missing: Missing,
    /// Columns to leave out, by name.
    #[serde(default)]
    pub ignore: Vec<String>,
    /// Pairs of a role and a column name. The roles are `user`, `item`, `rating` and `time` for ratings, and `numeric` for columns
    /// of a table in which any value other than a number counts as missing.
    #[serde(default)]
    pub columns: Vec<(String, String)>,
    /// Columns of text of which each word becomes a feature, by name; `auto` stands for all columns of text.
    #[serde(default)]
    pub categorical: Vec<String>,
    /// Whether a line of a table names its columns; found out if `None`.
    #[serde(default)]
    pub header: Option<bool>,
    /// Whether commas in numbers are decimal, or else group thousands; found out if `None`.
    #[serde(default)]
    pub decimal_comma: Option<bool>,
    /// How feature rows are laid out; test data follow the training data.
    pub layout: Layout,
    /// True for a model that does not look at labels: they may all be the same. Default false.
    #[serde(default)]
    pub any_labels: bool,
    /// True for a model to which it does not matter where a column has its 0: columns far from it are read from an origin of
    /// their own ([`super::Names::origins`]). Default false.
    #[serde(default)]
    pub from_origins: bool,
    /// What the units of columns are to the model: where they decide, it is remarked. Default: nothing.
    #[serde(default)]
    pub units: Units,
    /// True for a model that takes no negative values. Default false.
    #[serde(default)]
    pub non_negative: bool,
    /// True for a model that learns real numbers: labels are read as targets, not as classes. Default false.
    #[serde(default)]
    pub targets: bool,
    /// True for a model that learns from what users did, not from what they thought of it: pairs of a user and an item without a
    /// rating count 1 each. Default false.
    #[serde(default)]
    pub deeds: bool,
    /// What makes pairs of labelled rows, for a model that learns from pairs. Default: nothing.
    #[serde(default)]
    pub pairing: Pairing,
    /// Where blocks are left that memory is not to hold; set by [`super::read_to_disk`].
    #[serde(skip)]
    pub shelf: Option<Shelf>,
}

/// What it is to a model that one column counts in millimetres and another in years.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Units {
    /// Nothing.
    #[default]
    NoMatter,
    /// It compares rows by the distance of their values: large numbers outweigh small ones.
    Distances,
    /// It keeps weights small: columns of small numbers count less.
    Weights,
}

impl ReadOptions {
    /// Sets an option from text. `name` is its command-line flag without dashes; empty `values` leave it unchanged.
    ///
    /// # Errors
    /// [`Error::Usage`] for an unknown option or an invalid value.
    pub fn set(&mut self, name: &str, values: &[String]) -> Result<()> {
        match (name, values) {
            (_, []) => {}
            ("format", [value]) => self.format = Some(Format::from_name(value)?),
            ("encoding", [value]) => self.encoding = Some(value.clone()),
            ("label", [value]) => self.label = Some(value.clone()),
            ("weight", [value]) => self.weight = Some(value.clone()),
            ("missing", [value]) => self.missing = missing(value)?,
            ("header", [value]) => self.header = Some(either("--header", value, ["yes", "no"])?),
            ("decimal", [value]) => {
                self.decimal_comma = Some(either("--decimal", value, ["comma", "point"])?)
            }
            ("ignore", _) => self.ignore = values.to_vec(),
            ("categorical", _) => self.categorical = values.to_vec(),
            ("numeric", _) => {
                self.columns.retain(|(role, _)| role != NUMERIC);
                self.columns.extend(values.iter().map(|column| (NUMERIC.into(), column.clone())));
            }
            ("columns", _) => {
                let roles = values.iter().map(|text| column(text)).collect::<Result<Vec<_>>>()?;
                self.columns.retain(|(role, _)| role == NUMERIC);
                self.columns.extend(roles);
            }
            _ => {
                return Err(Error::Usage(format!(
                    "--{name} {}: unknown option or too many values",
                    values.join(",")
                )));
            }
        }
        Ok(())
    }

    /// Returns the columns that are declared numeric.
    pub fn numeric_columns(&self) -> Vec<String> {
        self.columns.iter().filter(|(role, _)| role == NUMERIC).map(|(_, name)| name.clone()).collect()
    }

    pub(super) fn infers_categorical(&self) -> bool {
        self.categorical.iter().any(|name| name == "auto")
    }

    /// True for a model that learns to tell classes apart, by the labels in the data.
    pub(super) fn wants_classes(&self) -> bool {
        let has_own_pairs = matches!(self.pairing, Pairing::File(_));
        self.kind == Some(Kind::Labelled) && !self.any_labels && !self.targets && !has_own_pairs
    }

    /// What they say of a table before it is looked at; `worded` as in [`Hints`].
    pub(super) fn hints(&self, worded: bool) -> Hints {
        let decimals = self.decimal_comma.map(|comma| if comma { Decimals::Comma } else { Decimals::Point });
        Hints { header: self.header, decimals, worded }
    }
}

fn missing(word: &str) -> Result<Missing> {
    match word {
        "mean" => Ok(Missing::Mean),
        "drop" => Ok(Missing::Drop),
        "refuse" => Ok(Missing::Refuse),
        _ => Err(Error::Usage(format!("--missing {word}: there is mean, drop and refuse"))),
    }
}

/// True for the first of two words.
fn either(flag: &str, word: &str, words: [&str; 2]) -> Result<bool> {
    match words.iter().position(|known| *known == word) {
        Some(at) => Ok(at == 0),
        None => Err(Error::Usage(format!("{flag} {word}: there is {} and {}", words[0], words[1]))),
    }
}

/// `user=NAME` as a pair.
fn column(text: &str) -> Result<(String, String)> {
    let words = ["user", "item", "rating", "time"];
    match text.split_once('=') {
        Some((word, name)) if words.contains(&word) && !name.is_empty() => Ok((word.into(), name.into())),
        _ => Err(Error::Usage(format!(
            "--columns {text}: write user=NAME, item=NAME, rating=NAME or time=NAME, with commas between"
        ))),
    }
}

impl Default for ReadOptions {
    fn default() -> ReadOptions {
        ReadOptions {
            format: None,
            kind: None,
            zero_based: false,
            blocks: 256,
            vocabulary: None,
            label: None,
            weight: None,
            class_weight: ClassWeights::None,
            encoding: None,
            missing: Missing::Refuse,
            ignore: Vec::new(),
            columns: Vec::new(),
            categorical: Vec::new(),
            header: None,
            decimal_comma: None,
            layout: Layout::Auto,
            any_labels: false,
            from_origins: false,
            units: Units::NoMatter,
            non_negative: false,
            targets: false,
            deeds: false,
            pairing: Pairing::None,
            shelf: None,
        }
    }
}

/// What is to be told of data that were read: how they were understood, and what of test data could not be used, because the
/// training data have nothing like it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notes {
    /// Entries in columns (features, words) beyond the training data's: dropped.
    pub dropped_entries: u64,
    /// Rows with a class, or ratings with a user, not seen in training: kept as [`super::UNKNOWN`].
    pub unknown_rows: u64,
    /// Ratings with an item not seen in training: likewise.
    pub unknown_columns: u64,
    /// Up to ten labels not seen in training.
    pub unknown_labels: Vec<String>,
    /// Rows without a label, as new rows are: kept as [`super::UNKNOWN`], or with the target 0.
    pub unlabelled: u64,
    /// Rows of a table that were left out because they lack a value, by their places among all rows, from 0; ascending.
    pub left_out: Vec<u64>,
    /// How a text was understood.
    pub understood: Understood,
}

impl Notes {
    /// Returns one message for each part of the data that was dropped, unknown to the model, or read in an unexpected way.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.dropped_entries > 0 {
            warnings.push(format!(
                "{} entries in columns not seen in training were left out",
                self.dropped_entries
            ));
        }
        if !self.unknown_labels.is_empty() {
            let labels = self.unknown_labels.join(", ");
            warnings.push(format!(
                "{} with labels not seen in training ({labels})",
                counted(self.unknown_rows, "row")
            ));
        } else if self.unknown_rows > 0 {
            warnings.push(format!("{} by users not seen in training", counted(self.unknown_rows, "rating")));
        }
        if self.unknown_columns > 0 {
            warnings
                .push(format!("{} of items not seen in training", counted(self.unknown_columns, "rating")));
        }
        warnings.extend_from_slice(&self.understood.remarks);
        warnings
    }
}
