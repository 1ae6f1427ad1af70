//! Datasets: readers, writers and the in-memory block format.
//!
//! A [`Reader`] turns a source into [`Data`], a fixed list of blocks whose IDs do not depend on the number of
//! workers. Rows (users, documents) are partitioned so that all blocks have about the same number of entries,
//! and each lane (logical worker) is assigned a contiguous range of blocks. A block is the unit of work, of
//! random streams and of local state.
//!
//! A *stub* is a block with its ID and row range but without contents. It stands for a block that is on disk
//! or on another rank. A *split* is a part of the input that one rank parses; see [`distributed`].
//!
//! Test data are read together with the training data, which fixes the mapping of features, classes, users
//! and items to indices. Class weights are multiplied into the row weights while reading, so models see only
//! row weights.
//!
//! The *legacy rules* are those by which earlier releases inferred column types and classes. They apply only
//! when a run of such a release is resumed ([`Reader::with_legacy_rules`]).
//!
//! Values are stored in single precision. The *origin* of a column is an offset that is subtracted from its
//! values while reading, so that large values such as Unix times keep their variation ([`Names::origins`]).
//!
//! # Code map
//!
//! - Entry points: `reader` for files and streams, `arrays` for data in memory, and `writer`.
//! - Formats: `csv`, `columnar`, `svmlight`, `ratings`, `docword`, `idx`, `matrix_market`, `pair_file` and
//!   `synth`.
//! - Input: `storage` (files), `input` (decompression and lines), `workbook` (Excel files), `multi_file`,
//!   `detect` (format detection), `parse` (numbers and tokens), `dictionary` (categories and IDs) and
//!   `one_hot_names`.
//! - Raw text: `bag_of_words` (tokenizer, vocabulary and TF-IDF) and `corpus` (plain text files).
//! - Loading on several ranks: [`distributed`], which builds on `splits`, `collective` and `part`.
//! - Building and rearranging blocks: `row_builder`, `pairs`, `partition`, `column_partition`, `shuffle` and
//!   `holdout`.
//! - Data larger than memory: `spill`, `block_store`, `chunk_queue` and `scratch_file`.
//! - Input and output of predictions: `batches`, `id_columns` and `float_text`.

use serde::{Deserialize, Serialize};

mod arrays;
mod bag_of_words;
mod batches;
mod binary_text;
mod block_arrays;
mod block_store;
mod chunk_queue;
mod collective;
mod column_lookup;
mod column_partition;
mod columnar;
mod compat;
mod container;
mod corpus;
mod csv;
mod decode_errors;
mod detect;
mod dictionary;
pub mod distributed;
mod docword;
mod feature_remap;
mod float_text;
mod holdout;
mod id_columns;
mod idx;
mod input;
mod input_size;
pub mod location;
mod matrix_market;
mod messages;
mod multi_file;
mod one_hot_names;
mod options;
mod pair_file;
mod pairs;
mod parse;
mod part;
mod partition;
mod precision;
pub mod progress;
mod ratings;
mod reader;
mod row_builder;
mod row_view;
mod sample;
mod schema;
mod scratch_file;
mod selection;
mod shuffle;
mod source_files;
mod spellings;
mod spill;
mod splits;
mod stats;
mod storage;
mod suggested_fix;
mod summary;
mod svmlight;
mod synth;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod time_unit;
mod timestamp;
mod tsv;
mod validate;
mod workbook;
mod writer;

pub use arrays::{Csr, Labels, WeightedLabels};
pub use batches::Batches;
pub use binary_text::unescape_binary;
pub use block_store::BlockStore;
pub use column_partition::{ColumnCounts, extract_columns, partition_columns};
pub use compat::*;
pub use csv::match_spellings;
pub use float_text::push_f32;
pub use holdout::{HoldOut, hold_out, hold_out_on_disk, split_into_folds};
pub use id_columns::{IdColumns, IdRows, IdType, read_ids};
pub use input_size::estimate_input_bytes;
pub use one_hot_names::OneHotNames;
pub use options::{Format, Layout, Missing, Notes, ReadOptions, ScaleSensitivity};
pub use pairs::{ClassIndex, PairList, Pairing, RowPairs, pair_rows};
pub use partition::partition_by_weight;
pub use ratings::{PairChecksum, PairHasher, TrainingPairs};
pub use reader::{LoadedData, Reader, read, read_from, read_idx, read_with_notes};
pub use row_builder::{ClassWeights, LabelKind};
pub use row_view::Rows;
pub use sample::SAMPLES;
pub use schema::{KeyRole, Schema};
pub use scratch_file::{ChunkLocation, Scratch, ScratchFile};
#[doc(hidden)]
pub use shuffle::for_each_shuffled;
pub use shuffle::{shuffle_on_disk, shuffle_rows};
pub use source_files::{
    check_object_overwrite, check_overwrite, locate_source, object_versions, oldest_first, selected_files,
    source_files, to_relative_path,
};
pub use spill::{SpillTarget, read_to_disk};
pub use suggested_fix::Fix;
pub use summary::{DetectedFormat, Summary, describe_data, describe_format, summary};
pub use synth::generators;
pub use tsv::{is_altered_in_table, table_cell, tsv_cell};
pub use writer::write;

/// The kind of data in a block. Each model declares the kind that it accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// Feature rows, each with a class or a regression target.
    Labelled,
    /// Ratings, as (user, item, rating) triples.
    Ratings,
    /// Bags of words.
    Documents,
}

impl Kind {
    /// Returns the plural noun for the samples of this kind of data.
    pub fn sample_noun(self) -> &'static str {
        match self {
            Kind::Labelled => "rows",
            Kind::Ratings => "ratings",
            Kind::Documents => "documents",
        }
    }
}

/// Feature rows in compressed sparse row (CSR) format. Row r is `columns[offsets[r]..offsets[r + 1]]` and the
/// same range of `values`. Columns ascend within a row.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SparseRows {
    /// The start of each row, followed by the end of the last row.
    pub offsets: Vec<u32>,
    /// The zero-based column of each entry.
    pub columns: Vec<u32>,
    /// The value of each entry.
    pub values: Vec<f32>,
    /// The class of each row, as an index into [`Shape::classes`], or [`UNKNOWN`] for a class not seen in
    /// training. All zero if the rows have targets.
    pub classes: Vec<u32>,
    /// The finite regression target of each row. Empty unless [`ReadOptions::targets`] is set.
    pub targets: Vec<f32>,
    /// The sample weight of each row: positive in training data, non-negative in test data. Empty if the rows
    /// are unweighted.
    pub weights: Vec<f32>,
}

/// Dense feature rows in row-major order.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DenseRows {
    /// The number of values per row.
    pub width: usize,
    /// The values, with shape (rows, width).
    pub values: Vec<f32>,
    /// The class of each row; see [`SparseRows::classes`].
    pub classes: Vec<u32>,
    /// The target of each row; see [`SparseRows::targets`].
    pub targets: Vec<f32>,
    /// The weight of each row; see [`SparseRows::weights`].
    pub weights: Vec<f32>,
}

/// Ratings, sorted by user unless a model has reordered them. Each user's ratings are in file order.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Ratings {
    /// The user index of each rating, or [`UNKNOWN`] in test data for a user not seen in training.
    pub users: Vec<u32>,
    /// The item index of each rating, or [`UNKNOWN`] in test data for an item not seen in training.
    pub items: Vec<u32>,
    /// The value of each rating.
    pub ratings: Vec<f32>,
}

/// Documents as word counts. Document d is `words[offsets[d]..offsets[d + 1]]` and the same range of
/// `counts`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Documents {
    /// The start of each document, followed by the end of the last document.
    pub offsets: Vec<u32>,
    /// The zero-based word index of each entry, ascending within a document.
    pub words: Vec<u32>,
    /// The number of occurrences of each entry's word, at least 1.
    pub counts: Vec<u32>,
}

/// The index of a class, user or item in test data that was not seen in training.
pub const UNKNOWN: u32 = u32::MAX;

/// The contents of a block.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Contents {
    /// Sparse feature rows.
    Sparse(SparseRows),
    /// Dense feature rows.
    Dense(DenseRows),
    /// Ratings.
    Ratings(Ratings),
    /// Documents.
    Documents(Documents),
    /// Pairs of feature rows, created according to a [`Pairing`].
    Pairs(RowPairs),
}

impl Contents {
    /// Returns whether these are dense feature rows or pairs of dense rows.
    pub fn is_dense(&self) -> bool {
        match self {
            Contents::Dense(_) => true,
            Contents::Pairs(pairs) => pairs.rows.is_dense(),
            _ => false,
        }
    }
}

/// A range of consecutive rows (users, documents) with a stable ID.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Block {
    /// The position in the list of blocks.
    pub id: u32,
    /// The index of the block's first row (user, document) in the whole dataset. A pair counts as two rows.
    pub first_row: usize,
    /// One past the last row of the block.
    pub end_row: usize,
    /// The data of the rows.
    pub contents: Contents,
}

impl Block {
    /// Returns the class of each row, as an index into [`Shape::classes`] or [`UNKNOWN`]. Empty if the block
    /// has no feature rows.
    pub fn classes(&self) -> &[u32] {
        match &self.contents {
            Contents::Sparse(rows) => &rows.classes,
            Contents::Dense(rows) => &rows.classes,
            _ => &[],
        }
    }

    /// Returns the target of each row. Empty if the rows have classes or the block has no feature rows.
    pub fn targets(&self) -> &[f32] {
        match &self.contents {
            Contents::Sparse(rows) => &rows.targets,
            Contents::Dense(rows) => &rows.targets,
            _ => &[],
        }
    }

    /// Returns the weight of each row. Empty if the rows are unweighted or the block has no feature rows.
    pub fn weights(&self) -> &[f32] {
        match &self.contents {
            Contents::Sparse(rows) => &rows.weights,
            Contents::Dense(rows) => &rows.weights,
            _ => &[],
        }
    }

    /// Returns the weight of `row`, or 1 if the rows are unweighted.
    #[inline(always)]
    pub fn weight(&self, row: usize) -> f64 {
        self.weights().get(row).copied().map_or(1.0, f64::from)
    }

    /// Returns the number of rows (users, documents) in this block.
    pub fn rows(&self) -> usize {
        self.end_row - self.first_row
    }

    /// Returns the size of the contents in bytes, at 4 bytes per stored number.
    pub fn bytes(&self) -> usize {
        let sparse = |rows: &SparseRows| {
            let label_count = rows.classes.len() + rows.targets.len() + rows.weights.len();
            rows.offsets.len() + 2 * rows.columns.len() + label_count
        };
        let dense = |rows: &DenseRows| {
            rows.values.len() + rows.classes.len() + rows.targets.len() + rows.weights.len()
        };
        4 * match &self.contents {
            Contents::Sparse(rows) => sparse(rows),
            Contents::Dense(rows) => dense(rows),
            Contents::Pairs(pairs) => {
                let rows = match &*pairs.rows {
                    Contents::Sparse(rows) => sparse(rows),
                    Contents::Dense(rows) => dense(rows),
                    _ => 0,
                };
                rows + 3 * pairs.pairs.len()
            }
            Contents::Ratings(ratings) => 3 * ratings.ratings.len(),
            Contents::Documents(documents) => documents.offsets.len() + 2 * documents.words.len(),
        }
    }

    /// Returns the number of stored entries: non-zeros, dense values, ratings, or (document, word) pairs.
    pub fn entries(&self) -> usize {
        match &self.contents {
            Contents::Sparse(rows) => rows.columns.len(),
            Contents::Dense(rows) => rows.values.len(),
            Contents::Pairs(pairs) => match &*pairs.rows {
                Contents::Sparse(rows) => rows.columns.len(),
                Contents::Dense(rows) => rows.values.len(),
                _ => 0,
            },
            Contents::Ratings(ratings) => ratings.ratings.len(),
            Contents::Documents(documents) => documents.words.len(),
        }
    }

    /// Returns the number of samples, the unit of training progress: labeled rows, pairs, ratings or tokens.
    pub fn samples(&self) -> usize {
        match &self.contents {
            Contents::Sparse(rows) => rows.classes.len(),
            Contents::Dense(rows) => rows.classes.len(),
            Contents::Pairs(pairs) => pairs.pairs.len(),
            Contents::Ratings(ratings) => ratings.ratings.len(),
            Contents::Documents(documents) => documents.counts.iter().map(|c| *c as usize).sum(),
        }
    }

    /// Returns a block with this one's ID and users, and with the ratings of all `blocks`, sorted by user.
    pub fn with_ratings_of<'a>(&self, blocks: impl IntoIterator<Item = &'a Block>) -> Block {
        let mut records = Vec::new();
        for block in blocks {
            if let Contents::Ratings(ratings) = &block.contents {
                let triples = ratings.users.iter().zip(&ratings.items).zip(&ratings.ratings);
                records.extend(triples.map(|((user, item), rating)| [*user, *item, rating.to_bits()]));
            }
        }
        let ratings = ratings::sort_by_user(records.iter().copied(), self.first_row..self.end_row);
        Block { contents: Contents::Ratings(ratings), ..*self }
    }

    /// Adds the number of distinct known users of each item to `counts`, if the block has ratings. They must be sorted by
    /// user.
    pub fn count_users_per_item(&self, counts: &mut [u32]) {
        let Contents::Ratings(ratings) = &self.contents else { return };
        let (mut start, mut items) = (0, Vec::new());
        for users in ratings.users.chunk_by(|a, b| a == b).take_while(|users| users[0] != UNKNOWN) {
            items.clear();
            items.extend_from_slice(&ratings.items[start..start + users.len()]);
            items.sort_unstable();
            items.dedup();
            for item in &items {
                counts.get_mut(*item as usize).into_iter().for_each(|count| *count += 1);
            }
            start += users.len();
        }
    }
}

/// The dimensions and statistics of a whole dataset, identical on all ranks and available before a model is
/// created. Test data carry the shape of the training data.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Shape {
    /// The kind of data.
    pub kind: Kind,
    /// The number of rows, users or documents.
    pub rows: usize,
    /// The number of features, items or vocabulary words.
    pub columns: usize,
    /// The total number of stored entries.
    pub entries: usize,
    /// The total number of samples: rows, ratings or tokens.
    pub samples: usize,
    /// The distinct labels in ascending order; class c in a block has the label `classes[c]`. Empty for data
    /// without classes.
    pub classes: Vec<i64>,
    /// The mean rating or target, or 0 if there are none.
    pub mean_target: f64,
    /// The minimum rating or target.
    pub min_target: f32,
    /// The maximum rating or target.
    pub max_target: f32,
    /// The mean squared norm of the feature rows, or the mean squared rating. It is 0 for other data and in
    /// models saved by older releases.
    #[serde(default)]
    pub mean_square: f64,
    /// The sum of the row weights, or 0 if the rows are unweighted.
    #[serde(default)]
    pub total_weight: f64,
}

impl Shape {
    /// Returns the mean row weight, which is 1 if the rows are unweighted.
    pub fn mean_weight(&self) -> f64 {
        if self.total_weight > 0.0 { self.total_weight / self.rows.max(1) as f64 } else { 1.0 }
    }
}

/// The names that the file gives to rows, columns and classes, such as user IDs, item IDs and words.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Names {
    /// The name of each row (user). Empty if rows are only numbered.
    pub rows: Vec<String>,
    /// The name of each column (item, word, or feature in a CSV header). Empty if columns are only numbered.
    pub columns: Vec<String>,
    /// The name of each class, if the labels are text. Empty if they are the integers in [`Shape::classes`].
    pub classes: Vec<String>,
    /// The index of the first column in the file, if columns are numbered.
    #[serde(default)]
    pub first_column: u32,
    /// The original zero-based IDs of the features from 65,536 on, if so few of these IDs occur that the
    /// unused ones were removed.
    #[serde(default)]
    #[doc(alias = "large_feature_ids")]
    pub far_columns: Vec<u32>,
    /// The name of the label column, if it has one.
    #[serde(default)]
    pub label: Option<String>,
    /// The name of the weight column, if there is one.
    #[serde(default)]
    pub weight: Option<String>,
    /// The mean of each numeric feature of a table, for imputing missing values.
    #[serde(default)]
    pub means: Vec<f32>,
    /// The offset that was subtracted from each numeric feature while reading, so that single precision
    /// preserves the variation of values such as Unix times. Empty if there are no offsets.
    /// [`Names::format_original`] adds the offset back. An entry after the last feature is
    /// [`Names::target_origin`].
    #[serde(default)]
    pub origins: Vec<f64>,
    /// The one-hot encoded categorical columns.
    #[serde(default)]
    pub categories: Vec<Category>,
}

/// A one-hot encoded categorical column. Each value has a feature that is 1 in the rows with that value.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Category {
    /// The name of the column.
    pub column: String,
    /// Each categorical value with the index of its feature. Empty if the values are hashed
    /// ([`ReadOptions::hash_bits`]).
    #[doc(alias = "values")]
    pub words: Vec<(String, u32)>,
}

impl Names {
    /// Returns a copy without the categorical values, of which there may be millions.
    pub(crate) fn without_vocabulary(&self, shape: &Shape) -> Names {
        let columns =
            if self.categories.is_empty() { self.columns.len() } else { self.numeric_features(shape) };
        // Older releases treated some values as categories that now count as missing. Keep these values, so
        // that the parser still recognizes them as categories.
        let category = |Category { column, words: values }: &Category| Category {
            column: column.clone(),
            words: values.iter().filter(|(value, _)| dunlin_text::is_missing(value)).cloned().collect(),
        };
        Names {
            rows: self.rows.clone(),
            columns: self.columns[..columns].to_vec(),
            classes: self.classes.clone(),
            first_column: self.first_column,
            far_columns: self.far_columns.clone(),
            label: self.label.clone(),
            weight: self.weight.clone(),
            means: self.means.clone(),
            origins: self.origins.clone(),
            categories: self.categories.iter().map(category).collect(),
        }
    }

    /// Returns the number of features that precede the one-hot or hashed ones.
    pub(crate) fn numeric_features(&self, shape: &Shape) -> usize {
        if self.categories.is_empty() {
            return shape.columns;
        }
        let one_hot = self.categories.iter().map(|category| category.words.len()).sum();
        shape.columns.saturating_sub(one_hot).min(self.columns.len())
    }

    /// Returns the name of a row, or its zero-based index if it has none, escaped by [`tsv_cell`].
    pub fn row(&self, row: usize) -> String {
        tsv_cell(&name_or_index(&self.rows, row)).into_owned()
    }

    /// Returns [`Names::column_name`], escaped by [`tsv_cell`].
    pub fn column(&self, column: usize) -> String {
        tsv_cell(&self.column_name(column)).into_owned()
    }

    /// Returns the unescaped name of a column, or, if it has none, the index that the file uses for it.
    pub fn column_name(&self, column: usize) -> String {
        let one_hot = || self.categories.iter().find_map(|category| category.find_feature_name(column));
        let index = || match self.columns.is_empty() {
            true => feature_remap::feature_id(&self.far_columns, column) + self.first_column as usize,
            false => column,
        };
        self.columns.get(column).cloned().or_else(one_hot).unwrap_or_else(|| index().to_string())
    }

    /// Formats `value` of feature `column` as it appears in the file, with the feature's origin added back.
    pub fn format_original(&self, column: usize, value: f32) -> String {
        match self.origins.get(column) {
            Some(origin) if *origin != 0.0 => (origin + f64::from(value)).to_string(),
            _ => value.to_string(),
        }
    }

    /// Returns [`Names::class_name`], escaped by [`tsv_cell`].
    pub fn class(&self, shape: &Shape, class: usize) -> String {
        tsv_cell(&self.class_name(shape, class)).into_owned()
    }

    /// Returns the unescaped name of a class, or its numeric label.
    pub fn class_name(&self, shape: &Shape, class: usize) -> String {
        match shape.classes.get(class) {
            Some(label) if class >= self.classes.len() => label.to_string(),
            _ => name_or_index(&self.classes, class),
        }
    }
}

fn name_or_index(names: &[String], index: usize) -> String {
    names.get(index).map_or_else(|| index.to_string(), String::clone)
}

/// A dataset, partitioned into blocks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Data {
    /// The dimensions and statistics of the whole dataset.
    pub shape: Shape,
    /// Names from the file.
    pub names: Names,
    /// The blocks, ordered by ID.
    pub blocks: Vec<Block>,
}

impl Data {
    /// Returns the number of features that precede the words of `schema` and the one-hot features.
    pub(crate) fn numeric_columns(&self, schema: Option<&Schema>) -> usize {
        let words = schema.and_then(|schema| schema.text.as_ref()).map_or(0, |text| text.words.len());
        self.names.numeric_features(&self.shape).saturating_sub(words)
    }

    /// Returns the names of the table columns that the features come from.
    pub(crate) fn feature_columns<'a>(
        &'a self,
        schema: Option<&'a Schema>,
    ) -> impl Iterator<Item = &'a String> {
        let numeric = self.names.columns.iter().take(self.numeric_columns(schema));
        let text = schema.into_iter().flat_map(Schema::text_columns);
        numeric.chain(text).chain(self.names.categories.iter().map(|category| &category.column))
    }
}
