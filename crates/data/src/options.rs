//! Options for reading data, and the notes that reading produces.

use super::bag_of_words::DocumentUnit;
use super::messages::count_with_noun;
use super::{ClassWeights, Data, DetectedFormat, Kind, Pairing, SpillTarget};
use crate::column_lookup::by_name_or_position;
use dunlin_error::{Error, Result};
use dunlin_text::{Decimals, Hints};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The role in [`ReadOptions::columns`] of a column that is declared numeric.
const NUMERIC_ROLE: &str = "numeric";
/// The key under which [`ReadOptions::columns`] stores [`ReadOptions::hash_bits`]. `ReadOptions` is a released
/// type and cannot gain a field.
const HASH_BITS_KEY: &str = "hash_bits_v2";
/// Replaces [`HASH_BITS_KEY`] in earlier runs, which hash values without normalizing their spelling.
const LEGACY_HASH_BITS_KEY: &str = "hash_bits";
const MAX_HASH_BITS: u32 = 30;
/// The role in [`ReadOptions::columns`] of a column of text.
const TEXT_ROLE: &str = "text";
/// The roles in [`ReadOptions::columns`] that apply to ratings.
const RATING_ROLES: [&str; 4] = ["user", "item", "rating", "time"];

/// An option for text: its name, a description of its values and a test for them.
type TextOption = (&'static str, &'static str, fn(&str) -> bool);

/// The options for text, which [`ReadOptions::columns`] stores under their names.
const TEXT_OPTIONS: [TextOption; 6] = [
    ("documents", "files or lines", |value| ["files", "lines"].contains(&value)),
    ("min-df", "a number of documents, at least 1", |value| value.parse().is_ok_and(|count: u64| count > 0)),
    ("max-df", "a fraction above 0 and at most 1", |value| {
        value.parse().is_ok_and(|share: f64| share > 0.0 && share <= 1.0)
    }),
    ("max-words", "a positive integer", |value| value.parse().is_ok_and(|count: usize| count > 0)),
    ("weighting", "counts or tfidf", |value| ["counts", "tfidf"].contains(&value)),
    ("char-ngrams", "1 to 5", |value| value.parse().is_ok_and(|length: usize| (1..=5).contains(&length))),
];

/// A file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Format {
    /// The svmlight or libsvm format: `label index:value ...`.
    Svmlight,
    /// One rating per line: `user item rating [time]`.
    Ratings,
    /// UCI bag of words.
    Docword,
    /// MNIST's images and labels.
    Idx,
    /// A delimited table of features with a header and a label column.
    Csv,
    /// MatrixMarket, read as unlabeled features, ratings or documents, depending on the model.
    MatrixMarket,
}

impl Format {
    /// All formats with their command-line names.
    pub const NAMES: [(&'static str, Format); 6] = [
        ("svmlight", Format::Svmlight),
        ("ratings", Format::Ratings),
        ("docword", Format::Docword),
        ("idx", Format::Idx),
        ("csv", Format::Csv),
        ("mtx", Format::MatrixMarket),
    ];

    /// Returns the format called `name`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with the valid names if there is none.
    pub fn from_name(name: &str) -> Result<Format> {
        let entry = Format::NAMES.iter().find(|(candidate, _)| *candidate == name);
        entry.map(|(_, format)| *format).ok_or_else(|| {
            let names = Format::NAMES.map(|(name, _)| name).join(", ");
            Error::Usage(format!("unknown format {name:?}; expected one of {names}"))
        })
    }

    /// Returns the kind of data that the format holds, or `None` if it can hold any kind.
    pub fn kind(self) -> Option<Kind> {
        match self {
            Format::Svmlight | Format::Idx | Format::Csv => Some(Kind::Labelled),
            Format::Ratings => Some(Kind::Ratings),
            Format::Docword => Some(Kind::Documents),
            Format::MatrixMarket => None,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        Format::NAMES.iter().find(|(_, format)| *format == self).map_or("", |(name, _)| name)
    }
}

/// The memory layout of feature rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Layout {
    /// Sparse if less than 40% of the values are non-zero, otherwise dense.
    #[default]
    Auto,
    /// Compressed sparse rows.
    Sparse,
    /// Dense rows.
    Dense,
}

impl Layout {
    /// Returns whether a matrix with `entries` non-zeros is stored dense. Test rows follow the training rows
    /// unless a dense copy would be far larger than a sparse one.
    pub(crate) fn is_dense(
        self,
        (rows, columns): (usize, usize),
        entries: u64,
        training_data: Option<&Data>,
    ) -> bool {
        let (entries, cells) = (entries as f64, rows as f64 * columns as f64);
        match (training_data.and_then(|data| data.blocks.first()), self) {
            (Some(block), _) => block.contents.is_dense() && cells <= 16.0 * entries + 1e7,
            (None, Layout::Auto) => entries >= 0.4 * cells,
            (None, Layout::Sparse) => false,
            (None, Layout::Dense) => true,
        }
    }
}

/// The policy for rows with missing values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Missing {
    /// Rejects the file, reporting the row and column.
    #[default]
    #[doc(alias = "Reject")]
    Refuse,
    /// Imputes the column's mean in the training data. Rows without a label or weight are dropped.
    Mean,
    /// Drops the row.
    Drop,
}

/// The options for reading a source.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReadOptions {
    /// The file format. If `None`, it is detected from the name and the first lines.
    pub format: Option<Format>,
    /// The kind of data that the model requires, or `None` for any kind.
    pub kind: Option<Kind>,
    /// Whether svmlight feature indices start at 0.
    pub zero_based: bool,
    /// The number of blocks to create, if there are enough rows. Defaults to 256.
    pub blocks: usize,
    /// The vocabulary file for docword. Defaults to `vocab.NAME.txt` next to `docword.NAME.txt`, if it
    /// exists.
    pub vocabulary: Option<PathBuf>,
    /// The label column of a CSV table, by name or zero-based position. Defaults to a column called `label`,
    /// `target` or `class`, or else the last column.
    pub label: Option<String>,
    /// The column of a CSV table with the row weights, by name or zero-based position. If `None`, the rows
    /// are unweighted.
    #[serde(default)]
    pub weight: Option<String>,
    /// The class weights, which are multiplied into the row weights. They apply only to training data.
    #[serde(default)]
    pub class_weight: ClassWeights,
    /// The text encoding, such as `windows-1251`. Detected if `None`.
    #[serde(default)]
    pub encoding: Option<String>,
    /// The policy for rows with missing values.
    #[serde(default)]
    pub missing: Missing,
    /// The names of the columns to skip.
    #[serde(default)]
    pub ignore: Vec<String>,
    /// Pairs of a role and a column name. The roles are `user`, `item`, `rating` and `time` for ratings,
    /// `numeric` for columns of a table in which any value other than a number counts as missing, and `text`
    /// for columns whose words are counted.
    #[serde(default)]
    pub columns: Vec<(String, String)>,
    /// The names of the columns to one-hot encode. `auto` selects all text columns.
    #[serde(default)]
    pub categorical: Vec<String>,
    /// Whether the table has a header. Detected if `None`.
    #[serde(default)]
    pub header: Option<bool>,
    /// Whether a comma in a number is the decimal mark rather than a thousands separator. Detected if `None`.
    #[serde(default)]
    pub decimal_comma: Option<bool>,
    /// The memory layout of feature rows. Test data follow the training data.
    pub layout: Layout,
    /// Whether the model ignores labels, as an unsupervised one does. Labels may then be missing or all
    /// equal. Defaults to false.
    #[serde(default)]
    #[doc(alias = "ignores_labels")]
    pub any_labels: bool,
    /// Whether the model is invariant to shifting a column. If so, an offset is subtracted from columns that
    /// are far from zero ([`super::Names::origins`]). Defaults to false.
    #[serde(default)]
    #[doc(alias = "shift_invariant")]
    pub from_origins: bool,
    /// The model's sensitivity to feature scales. The reader warns if the scales would dominate the result.
    /// Defaults to [`ScaleSensitivity::NoMatter`].
    #[serde(default)]
    #[doc(alias = "scale_sensitivity")]
    pub units: ScaleSensitivity,
    /// Whether the model rejects negative values. Defaults to false.
    #[serde(default)]
    pub non_negative: bool,
    /// Whether labels are read as regression targets rather than classes. Defaults to false.
    #[serde(default)]
    #[doc(alias = "is_regression")]
    pub targets: bool,
    /// Whether the model learns from implicit feedback, so that a (user, item) pair without a rating counts
    /// as 1. Defaults to false.
    #[serde(default)]
    #[doc(alias = "implicit_feedback")]
    pub deeds: bool,
    /// The rule for pairing labeled rows, for models that learn from pairs. Defaults to [`Pairing::None`].
    #[serde(default)]
    pub pairing: Pairing,
    /// The destination for blocks that are spilled to disk. Set by [`super::read_to_disk`].
    #[serde(skip)]
    #[doc(alias = "spill")]
    pub shelf: Option<SpillTarget>,
}

/// A model's sensitivity to the scales of its features, such as one column in millimeters and another in
/// years.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ScaleSensitivity {
    /// The model does not depend on feature scales.
    #[default]
    #[doc(alias = "ScaleInvariant")]
    NoMatter,
    /// The model compares rows by distance, so features with large values dominate.
    Distances,
    /// The model penalizes large weights, so features with small values have less influence.
    Weights,
}

impl ReadOptions {
    /// Sets an option from text. `name` is its command-line flag without dashes; empty `values` leave it
    /// unchanged.
    /// Ignoring the weight column removes it, so set `weight` after `ignore` if both are given.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] for an unknown option or an invalid value.
    pub fn set(&mut self, name: &str, values: &[String]) -> Result<()> {
        let text_option = TEXT_OPTIONS.iter().find(|(option, ..)| *option == name);
        if let (Some((_, expected, is_valid)), [value]) = (text_option, values) {
            if !is_valid(value) {
                return Err(Error::Usage(format!("--{name} {value}: expected {expected}")));
            }
            self.set_role(name, values);
            return Ok(());
        }
        match (name, values) {
            (_, []) => {}
            ("format", [value]) => self.format = Some(Format::from_name(value)?),
            ("encoding", [value]) => self.encoding = Some(value.clone()),
            ("label", [value]) => self.label = Some(value.clone()),
            ("weight", [value]) => self.weight = Some(value.clone()),
            ("missing", [value]) => self.missing = parse_missing(value)?,
            ("header", [value]) => self.header = Some(parse_choice("--header", value, ["yes", "no"])?),
            ("decimal", [value]) => {
                self.decimal_comma = Some(parse_choice("--decimal", value, ["comma", "point"])?)
            }
            ("ignore", _) => {
                self.weight
                    .take_if(|weight| values.iter().any(|name| name.to_lowercase() == weight.to_lowercase()));
                self.ignore = values.to_vec();
            }
            ("categorical", _) => self.categorical = values.to_vec(),
            (NUMERIC_ROLE | TEXT_ROLE, _) => self.set_role(name, values),
            ("columns", _) => {
                let roles = values.iter().map(|text| parse_column_role(text)).collect::<Result<Vec<_>>>()?;
                // `rating=none` describes the model, not a file, so only another `rating` replaces it.
                let has_rating = roles.iter().any(|(role, _)| role == "rating");
                self.columns.retain(|column| {
                    !RATING_ROLES.contains(&column.0.as_str()) || (is_no_rating(column) && !has_rating)
                });
                self.columns.extend(roles);
            }
            ("hash-bits", [value]) => {
                let bits = value.parse::<u32>().ok().filter(|bits| (1..=MAX_HASH_BITS).contains(bits));
                let invalid = || Error::Usage(format!("--hash-bits {value}: expected 1 to {MAX_HASH_BITS}"));
                let key = if self.has_legacy_hashing() { LEGACY_HASH_BITS_KEY } else { HASH_BITS_KEY };
                self.set_role(key, &[bits.ok_or_else(invalid)?.to_string()]);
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

    fn set_role(&mut self, role: &str, values: &[String]) {
        self.columns.retain(|(other, _)| other != role);
        self.columns.extend(values.iter().map(|value| (role.into(), value.clone())));
    }

    fn with_role(&self, role: &str) -> Vec<String> {
        self.columns.iter().filter(|(other, _)| other == role).map(|(_, value)| value.clone()).collect()
    }

    /// Returns the columns that are declared numeric.
    pub fn numeric_columns(&self) -> Vec<String> {
        self.with_role(NUMERIC_ROLE)
    }

    /// Returns the columns whose words are counted. `auto` selects all columns of free text. Set them as the option
    /// `text`.
    pub fn text_columns(&self) -> Vec<String> {
        self.with_role(TEXT_ROLE)
    }

    /// Returns the value of the option `documents`, `min-df`, `max-df`, `max-words`, `weighting` or `char-ngrams`, if it
    /// is set.
    pub fn text_option<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        self.with_role(name).first()?.parse().ok()
    }

    /// Returns the name of an option for text that is set.
    pub(crate) fn first_text_option(&self) -> Option<&'static str> {
        TEXT_OPTIONS.iter().map(|(name, ..)| *name).find(|name| !self.with_role(name).is_empty())
    }

    pub(crate) fn document_unit(&self) -> Option<DocumentUnit> {
        let unit: String = self.text_option("documents")?;
        Some(if unit == "lines" { DocumentUnit::Line } else { DocumentUnit::File })
    }

    pub(crate) fn uses_tfidf(&self) -> bool {
        self.with_role("weighting") == ["tfidf"]
    }

    /// Returns the pairs of a role and a column name that apply to ratings.
    pub fn rating_columns(&self) -> impl Iterator<Item = &(String, String)> {
        let is_other = |role: &str| {
            [NUMERIC_ROLE, TEXT_ROLE, HASH_BITS_KEY, LEGACY_HASH_BITS_KEY].contains(&role)
                || TEXT_OPTIONS.iter().any(|(name, ..)| *name == role)
        };
        self.columns.iter().filter(move |(role, _)| !is_other(role))
    }

    /// Replaces the positions of columns with their names in `schema`, so that the options fit any order of the columns.
    pub fn with_names_of(mut self, schema: &super::Schema) -> ReadOptions {
        let is_column =
            |role: &str| [NUMERIC_ROLE, TEXT_ROLE].contains(&role) || RATING_ROLES.contains(&role);
        let with_roles =
            self.columns.iter_mut().filter(|(role, _)| is_column(role)).map(|(_, column)| column);
        let others = self
            .label
            .iter_mut()
            .chain(&mut self.weight)
            .chain(&mut self.ignore)
            .chain(&mut self.categorical);
        for column in with_roles.chain(others).filter(|column| column.parse::<usize>().is_ok()) {
            if let Some(position) = by_name_or_position(&schema.columns, schema.columns.len(), column) {
                column.clone_from(&schema.columns[position]);
            }
        }
        self
    }

    /// Returns `b` if categorical values are hashed into 2^b features instead of being one-hot encoded. Set it
    /// as the option `hash-bits`.
    pub fn hash_bits(&self) -> Option<u32> {
        let (_, bits) =
            self.columns.iter().find(|(role, _)| role == HASH_BITS_KEY || role == LEGACY_HASH_BITS_KEY)?;
        bits.parse().ok().filter(|bits| *bits <= MAX_HASH_BITS)
    }

    pub(crate) fn has_legacy_hashing(&self) -> bool {
        self.columns.iter().any(|(role, _)| role == LEGACY_HASH_BITS_KEY)
    }

    /// Makes values hash to the same features as in the run with the `resumed` options.
    pub fn keep_hashing_of(&mut self, resumed: &ReadOptions) {
        for (role, _) in &mut self.columns {
            if role == HASH_BITS_KEY && resumed.has_legacy_hashing() {
                *role = LEGACY_HASH_BITS_KEY.into();
            }
        }
    }

    /// Returns whether the model ignores labels, as an unsupervised one does.
    pub(crate) fn ignores_labels(&self) -> bool {
        self.any_labels
    }

    /// Returns whether labels are read as regression targets rather than classes.
    pub(crate) fn is_regression(&self) -> bool {
        self.targets
    }

    /// Returns whether the model learns from implicit feedback rather than explicit ratings.
    pub(crate) fn is_implicit_feedback(&self) -> bool {
        self.deeds
    }

    /// Returns whether every row of implicit feedback counts once, because of `--columns rating=none`.
    pub(crate) fn ignores_ratings(&self) -> bool {
        self.is_implicit_feedback() && self.columns.iter().any(is_no_rating)
    }

    /// Returns whether the model allows an offset to be subtracted from a column.
    pub(crate) fn is_shift_invariant(&self) -> bool {
        self.from_origins
    }

    pub(crate) fn infers_categorical(&self) -> bool {
        self.categorical.iter().any(|name| name == "auto")
    }

    /// Returns whether the model is a classifier that learns from the labels in the data.
    pub(crate) fn needs_class_labels(&self) -> bool {
        let has_pair_file = matches!(self.pairing, Pairing::File(_));
        self.kind == Some(Kind::Labelled) && !self.ignores_labels() && !self.is_regression() && !has_pair_file
    }

    /// Returns the hints that these options give for detecting a table's dialect. `has_text_header` means
    /// that column names are never numbers.
    pub(crate) fn hints(&self, has_text_header: bool) -> Hints {
        let decimals = self.decimal_comma.map(|comma| if comma { Decimals::Comma } else { Decimals::Point });
        Hints { header: self.header, decimals, worded: has_text_header }
    }
}

fn parse_missing(value: &str) -> Result<Missing> {
    match value {
        "mean" => Ok(Missing::Mean),
        "drop" => Ok(Missing::Drop),
        "refuse" => Ok(Missing::Refuse),
        _ => Err(Error::Usage(format!("--missing {value}: expected mean, drop or refuse"))),
    }
}

/// Parses a two-valued option. Returns true for the first choice.
fn parse_choice(flag: &str, value: &str, choices: [&str; 2]) -> Result<bool> {
    match choices.iter().position(|candidate| *candidate == value) {
        Some(index) => Ok(index == 0),
        None => Err(Error::Usage(format!("{flag} {value}: expected {} or {}", choices[0], choices[1]))),
    }
}

/// Parses `user=NAME` into a role and a column name.
fn parse_column_role(text: &str) -> Result<(String, String)> {
    match text.split_once('=') {
        Some((role, name)) if RATING_ROLES.contains(&role) && !name.is_empty() => {
            Ok((role.into(), name.into()))
        }
        _ => Err(Error::Usage(format!(
            "--columns {text}: expected a comma-separated list of user=NAME, item=NAME, rating=NAME or \
             time=NAME"
        ))),
    }
}

/// In `--columns`, the name that selects no rating, unless a column has this name.
pub(crate) const NO_COLUMN: &str = "none";

fn is_no_rating((role, name): &(String, String)) -> bool {
    role == "rating" && name == NO_COLUMN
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
            units: ScaleSensitivity::NoMatter,
            non_negative: false,
            targets: false,
            deeds: false,
            pairing: Pairing::None,
            shelf: None,
        }
    }
}

/// A report on reading a dataset: how the input was interpreted, and which parts of test data were unusable
/// because they do not occur in the training data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notes {
    /// The number of entries that were dropped because their column (feature, word) is not in the training
    /// data.
    pub dropped_entries: u64,
    /// The number of rows with an unseen class, or ratings with an unseen user. They are kept as
    /// [`super::UNKNOWN`].
    pub unknown_rows: u64,
    /// The number of ratings with an item not seen in training. They are kept as [`super::UNKNOWN`].
    pub unknown_columns: u64,
    /// Up to ten labels not seen in training.
    pub unknown_labels: Vec<String>,
    /// The number of rows without a label. They are kept with the class [`super::UNKNOWN`] or the target 0.
    pub unlabelled: u64,
    /// The ascending zero-based indices of the table rows that were dropped because of a missing value.
    #[doc(alias = "dropped_rows")]
    pub left_out: Vec<u64>,
    /// The auto-detected header, label column and encoding of the input, with remarks for the user.
    #[doc(alias = "detected_format")]
    pub understood: DetectedFormat,
}

impl Notes {
    /// Adds remarks for the user about how the input was interpreted.
    pub(crate) fn add_remarks(&mut self, remarks: impl IntoIterator<Item = String>) {
        self.understood.remarks.extend(remarks);
    }

    /// Returns one message for each part of the data that was dropped, unknown to the model, or read in an
    /// unexpected way.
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
                count_with_noun(self.unknown_rows, "row")
            ));
        } else if self.unknown_rows > 0 {
            warnings.push(format!(
                "{} by users not seen in training",
                count_with_noun(self.unknown_rows, "rating")
            ));
        }
        if self.unknown_columns > 0 {
            warnings.push(format!(
                "{} of items not seen in training",
                count_with_noun(self.unknown_columns, "rating")
            ));
        }
        warnings.extend_from_slice(&self.understood.remarks);
        warnings
    }
}
