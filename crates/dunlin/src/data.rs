//! Data: a fixed list of blocks with stable ids, whatever the number of workers.
//!
//! A reader turns a file into [`Data`]; [`Data::blocks`] are cut by rows (users, documents) so that all have
//! about the same number of entries, and dealt contiguously to lanes. A block is the unit of work, of random
//! streams and of local state.
//!
//! Reading order: [`Reader`] (the entry), one file per format (`svmlight`, `ratings`, `docword`, `idx`, `csv`,
//! `matrix_market`, `synth`), `labelled` (rows to blocks), `pairs` (rows to pairs), `pair_file`, [`cut()`], `input` (files, packing),
//! `text` (numbers); `arrays` for data in memory; `hold` (what is held out of the training data); for data that do not fit into memory `shelf`, `store` (blocks on disk), `scratch` (bytes on disk), `buckets`.

use serde::{Deserialize, Serialize};

mod arrays;
mod buckets;
mod cells;
mod columnar;
mod csv;
mod cut;
mod detect;
mod docword;
mod far;
mod files;
mod fix;
mod hold;
mod idx;
mod input;
mod labelled;
mod many;
mod matrix_market;
mod mix;
mod options;
mod pair_file;
mod pairs;
mod precision;
mod ratings;
mod read;
mod reader;
mod rows;
mod sample;
mod schema;
mod scratch;
mod shelf;
mod sound;
mod store;
mod summary;
mod svmlight;
mod synth;
#[cfg(test)]
mod tests;
mod text;
mod tsv;

pub use arrays::{Csr, Labels, Weighted};
pub use cells::{ColumnCounts, cut_columns, join_columns};
pub use cut::cut;
pub use files::{below, files_of};
pub use fix::Fix;
pub use hold::{HoldOut, hold_out, hold_out_on_disk};
pub use labelled::ClassWeights;
pub(crate) use mix::each_mixed;
pub use mix::{mix, mix_on_disk};
pub use options::{Format, Layout, Missing, Notes, ReadOptions, Units};
pub use pairs::{ByClass, PairList, Pairing, RowPairs, pair};
pub use read::{read, read_from, read_idx, read_noting, write};
pub use reader::{Loaded, Reader};
pub use rows::Rows;
pub use sample::SAMPLES;
pub use schema::Schema;
pub use scratch::{Piece, Scratch, ScratchFile};
pub use shelf::{Shelf, read_to_disk};
pub use store::Store;
pub use summary::{Summary, Understood, summary, told};
pub use synth::generators;
pub use tsv::tsv_cell;

/// What kind of data a block holds; a model says which it takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// Rows of features with a class, or a target, each.
    Labelled,
    /// (user, item, rating).
    Ratings,
    /// Bags of words.
    Documents,
}

/// Feature rows in compressed sparse row form. Row r is `columns[offsets[r]..offsets[r + 1]]` with `values`
/// likewise; columns ascend within a row.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SparseRows {
    /// rows + 1 positions.
    pub offsets: Vec<u32>,
    /// Column of each entry, from 0.
    pub columns: Vec<u32>,
    /// Value of each entry.
    pub values: Vec<f32>,
    /// Class of each row: an index into [`Shape::classes`]; [`UNKNOWN`] for a class not seen in training. All 0 where
    /// there are targets.
    pub classes: Vec<u32>,
    /// Target of each row, a finite number, if [`ReadOptions::targets`] asked for them; else empty.
    pub targets: Vec<f32>,
    /// Weight of each row, which counts like so many: above 0, in test data also 0. Empty where all count alike.
    pub weights: Vec<f32>,
}

/// Feature rows with every value stored, row after row.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DenseRows {
    /// Values per row.
    pub width: usize,
    /// (rows, width).
    pub values: Vec<f32>,
    /// As in [`SparseRows`].
    pub classes: Vec<u32>,
    /// As in [`SparseRows`].
    pub targets: Vec<f32>,
    /// As in [`SparseRows`].
    pub weights: Vec<f32>,
}

/// Ratings, in the order of the file within each user; users ascend until a model rearranges them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Ratings {
    /// User of each rating, an index; [`UNKNOWN`] in test data for a user not seen in training.
    pub users: Vec<u32>,
    /// Item of each rating, an index; [`UNKNOWN`] likewise.
    pub items: Vec<u32>,
    /// The ratings.
    pub ratings: Vec<f32>,
}

/// Documents as words with counts. Document d is `words[offsets[d]..offsets[d + 1]]`, `counts` likewise.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Documents {
    /// documents + 1 positions.
    pub offsets: Vec<u32>,
    /// Word of each entry, from 0, ascending within a document.
    pub words: Vec<u32>,
    /// How often it occurs, at least 1.
    pub counts: Vec<u32>,
}

/// The index that stands for "not seen in training" in test data.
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
    /// Pairs of feature rows; a [`Pairing`] makes them.
    Pairs(RowPairs),
}

impl Contents {
    /// True for feature rows, or pairs of them, with every value stored.
    pub fn is_dense(&self) -> bool {
        match self {
            Contents::Dense(_) => true,
            Contents::Pairs(pairs) => pairs.rows.is_dense(),
            _ => false,
        }
    }
}

/// A piece of the data: consecutive rows (users, documents), with an id that never changes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Block {
    /// Position in the list of blocks.
    pub id: u32,
    /// First row (user, document) of the block, counted over the whole data. A pair counts for two rows.
    pub first_row: usize,
    /// One past the last row of the block.
    pub end_row: usize,
    /// The rows themselves.
    pub contents: Contents,
}

impl Block {
    /// The class of each row, by its number in [`Shape::classes`], or [`UNKNOWN`]; none where there are no rows of features.
    pub fn classes(&self) -> &[u32] {
        match &self.contents {
            Contents::Sparse(rows) => &rows.classes,
            Contents::Dense(rows) => &rows.classes,
            _ => &[],
        }
    }

    /// The target of each row; none where rows have classes, and where there are no rows of features.
    pub fn targets(&self) -> &[f32] {
        match &self.contents {
            Contents::Sparse(rows) => &rows.targets,
            Contents::Dense(rows) => &rows.targets,
            _ => &[],
        }
    }

    /// The weight of each row; none where all count alike, and where there are no rows of features.
    pub fn weights(&self) -> &[f32] {
        match &self.contents {
            Contents::Sparse(rows) => &rows.weights,
            Contents::Dense(rows) => &rows.weights,
            _ => &[],
        }
    }

    /// What row `row` counts: its weight, or 1 where all count alike.
    #[inline(always)]
    pub fn weight(&self, row: usize) -> f64 {
        self.weights().get(row).copied().map_or(1.0, f64::from)
    }

    /// Rows (users, documents) in this block.
    pub fn rows(&self) -> usize {
        self.end_row - self.first_row
    }

    /// Bytes of the contents: 4 for every number that is stored.
    pub fn bytes(&self) -> usize {
        let sparse = |rows: &SparseRows| {
            let marks = rows.classes.len() + rows.targets.len() + rows.weights.len();
            rows.offsets.len() + 2 * rows.columns.len() + marks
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

    /// Stored entries: non-zeros, values, ratings, or (document, word) pairs.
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

    /// What progress counts: rows of labelled data or pairs of them, ratings, or tokens.
    pub fn samples(&self) -> usize {
        match &self.contents {
            Contents::Sparse(rows) => rows.classes.len(),
            Contents::Dense(rows) => rows.classes.len(),
            Contents::Pairs(pairs) => pairs.pairs.len(),
            Contents::Ratings(ratings) => ratings.ratings.len(),
            Contents::Documents(documents) => documents.counts.iter().map(|c| *c as usize).sum(),
        }
    }
}

/// What is known of the data as a whole before a model is made; the same on all ranks. Test data have the
/// training data's shape.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Shape {
    /// What kind it is.
    pub kind: Kind,
    /// Rows, users or documents.
    pub rows: usize,
    /// Features, items or words of the vocabulary.
    pub columns: usize,
    /// Stored entries in all.
    pub entries: usize,
    /// Samples in all: rows, ratings or tokens.
    pub samples: usize,
    /// The labels that occur, ascending; class c of a block is `classes[c]`. Empty where there are none.
    pub classes: Vec<i64>,
    /// Mean rating or target; 0 where there are none.
    pub mean_target: f64,
    /// Least rating or target.
    pub min_target: f32,
    /// Greatest rating or target.
    pub max_target: f32,
    /// Mean over rows of features of their sum of squares, or of the squares of ratings; 0 where there are none, and in models of
    /// older programs.
    #[serde(default)]
    pub mean_square: f64,
    /// Sum of the weights of rows; 0 where all count alike.
    #[serde(default)]
    pub total_weight: f64,
}

impl Shape {
    /// What a row counts on average: 1 where all count alike.
    pub fn mean_weight(&self) -> f64 {
        if self.total_weight > 0.0 { self.total_weight / self.rows.max(1) as f64 } else { 1.0 }
    }
}

/// What rows and columns are called in the file, where they have names: user and item ids, words.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Names {
    /// Name of each row (user); empty if rows are just numbered from 0.
    pub rows: Vec<String>,
    /// Name of each column (item, word, feature of a CSV header); empty if columns are just numbered from 0.
    pub columns: Vec<String>,
    /// Name of each class, where labels are words; empty if they are the whole numbers of [`Shape::classes`].
    pub classes: Vec<String>,
    /// The number by which the file calls its first column, where columns are numbered.
    #[serde(default)]
    pub first_column: u32,
    /// Numbers of the columns from 65,536 on, counted from 0, where few of them are in use and the others have no place.
    #[serde(default)]
    pub far_columns: Vec<u32>,
    /// What the column of labels is called, if it has a name.
    #[serde(default)]
    pub label: Option<String>,
    /// What the column of weights is called, if there is one.
    #[serde(default)]
    pub weight: Option<String>,
    /// The mean of each numeric feature of a table, for imputing missing values.
    #[serde(default)]
    pub means: Vec<f32>,
    /// What was taken from the values of each feature that is a number as they were read, so that single precision holds what
    /// tells rows apart: seconds since 1970, say. Empty for nothing; [`Names::in_file`] adds it again. An entry after the last
    /// feature is [`Names::target_origin`].
    #[serde(default)]
    pub origins: Vec<f64>,
    /// Columns whose words are features.
    #[serde(default)]
    pub categories: Vec<Category>,
}

/// A column of text of which each word is a feature: 1 in the rows that have it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Category {
    /// What the column is called.
    pub column: String,
    /// Its words and their features.
    pub words: Vec<(String, u32)>,
}

impl Names {
    /// Returns the name of a row, or its number from 0 if it has none, escaped by [`tsv_cell`].
    pub fn row(&self, row: usize) -> String {
        tsv_cell(&field(&self.rows, row)).into_owned()
    }

    /// Returns [`Names::column_name`], escaped by [`tsv_cell`].
    pub fn column(&self, column: usize) -> String {
        tsv_cell(&self.column_name(column)).into_owned()
    }

    /// Returns the unescaped name of a column, or its number in the file.
    pub fn column_name(&self, column: usize) -> String {
        match self.columns.is_empty() {
            true => (far::number(&self.far_columns, column) + self.first_column as usize).to_string(),
            false => field(&self.columns, column),
        }
    }

    /// `value` of feature `column` as the file has it, in digits.
    pub fn in_file(&self, column: usize, value: f32) -> String {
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
            _ => field(&self.classes, class),
        }
    }
}

fn field(names: &[String], at: usize) -> String {
    names.get(at).map_or_else(|| at.to_string(), String::clone)
}

/// A data set, cut into blocks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Data {
    /// What is known of it as a whole.
    pub shape: Shape,
    /// Names from the file.
    pub names: Names,
    /// The blocks, by id.
    pub blocks: Vec<Block>,
}
