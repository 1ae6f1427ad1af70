//! Summary statistics of a dataset, and a description of how its text was interpreted.

use super::messages::with_separators;
use super::{Contents, Data, Kind, Notes, UNKNOWN};
use dunlin_math::reduce::sum_min_max;
use dunlin_text::{DetectedEncoding, EncodingSource};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The summary statistics of a dataset.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Summary {
    /// The kind of data.
    pub kind: Kind,
    /// The number of rows, users or documents.
    pub rows: usize,
    /// The number of features, items or words.
    pub columns: usize,
    /// The number of non-zero entries: features, ratings, or (document, word) pairs.
    pub nonzeros: usize,
    /// The number of labeled rows, ratings or tokens.
    pub samples: usize,
    /// The fraction of non-zero entries: nonzeros / (rows · columns).
    pub density: f64,
    /// Whether the rows use the dense layout.
    pub dense: bool,
    /// The label and number of rows of each class, in class order.
    pub classes: Vec<(String, usize)>,
    /// The minimum, mean and maximum target, if the rows have regression targets.
    pub targets: Option<[f64; 3]>,
    /// The number of rows with an unseen class, or ratings with an unseen user or item.
    pub unknown: usize,
    /// The minimum stored value: a non-zero feature, a rating or a count.
    pub min: f64,
    /// The mean of the stored values.
    pub mean: f64,
    /// The maximum stored value.
    pub max: f64,
    /// The number of blocks.
    pub blocks: usize,
    /// The number of stored entries in the smallest block.
    pub smallest_block: usize,
    /// The number of stored entries in the largest block.
    pub largest_block: usize,
}

/// The auto-detected header, label column and encoding of an input file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetectedFormat {
    /// Whether a header was read, for text formats that may have one.
    pub header: Option<bool>,
    /// The column that was used as the label.
    pub label: Option<String>,
    /// The encoding, if it is not UTF-8.
    pub encoding: Option<String>,
    /// Other short remarks for the user.
    pub remarks: Vec<String>,
}

impl DetectedFormat {
    /// Records the detected encoding, with a remark if it was guessed.
    pub(crate) fn record_encoding(&mut self, detected: DetectedEncoding) {
        let encoding = detected.encoding.map(|encoding| encoding.name()).filter(|name| name != "utf-8");
        if let Some(name) = &encoding
            && detected.how == EncodingSource::Guessed
        {
            self.remarks.push(format!("the text looks like {name} (to override: --encoding NAME)"));
        }
        self.encoding = encoding;
    }
}

/// Returns the result of [`describe_format`], followed by the remarks in `notes`.
pub fn describe_data(data: &Data, notes: &Notes) -> String {
    [&[describe_format(data, &notes.understood)], &notes.understood.remarks[..]].concat().join("; ")
}

/// Describes in one line how training data were interpreted: `1,438 rows, 64 features, label "species": 3
/// classes, header read`.
pub fn describe_format(data: &Data, detected: &DetectedFormat) -> String {
    let count = |count: usize, noun: &str| match (
        count,
        noun.strip_suffix("es").filter(|singular| singular.ends_with("ss")),
    ) {
        (1, Some(singular)) => format!("1 {singular}"),
        (1, None) => format!("1 {}", noun.trim_end_matches('s')),
        _ => format!("{} {noun}", with_separators(count as u64)),
    };
    let shape = &data.shape;
    let mut parts = match shape.kind {
        Kind::Labelled => vec![count(shape.rows, "rows"), count(shape.columns, "features")],
        Kind::Ratings => {
            vec![count(shape.samples, "ratings"), count(shape.rows, "users"), count(shape.columns, "items")]
        }
        Kind::Documents => vec![count(shape.rows, "documents"), count(shape.columns, "words")],
    };
    if let Some(label) = &detected.label {
        parts.push(match shape.classes.len() {
            0 => {
                let [min, _, max] = target_range(data);
                format!("label {label:?} from {} to {}", format_target(min), format_target(max))
            }
            classes => format!("label {label:?}: {}", count(classes, "classes")),
        });
    }
    parts.extend(detected.header.map(|header| if header { "header read" } else { "no header" }.to_string()));
    parts.extend(detected.encoding.clone());
    parts.join(", ")
}

/// Returns the minimum, mean and maximum target, including any offset that was subtracted from them.
fn target_range(Data { shape, names, .. }: &Data) -> [f64; 3] {
    [shape.min_target.into(), shape.mean_target, shape.max_target.into()]
        .map(|value| names.target_origin(shape) + value)
}

/// Formats a target in single precision, unless it has an offset that this would round.
fn format_target(value: f64) -> String {
    if f64::from(value as f32) == value { (value as f32).to_string() } else { value.to_string() }
}

/// Computes the summary statistics of a dataset in one pass over its blocks.
pub fn summary(data: &Data) -> Summary {
    let mut totals = Accumulator { counts: vec![0; data.shape.classes.len()], ..Accumulator::default() };
    data.blocks.iter().for_each(|block| totals.add(&block.contents));
    let rows = data.blocks.iter().map(|block| block.rows()).sum();
    let cells = rows as f64 * data.shape.columns as f64;
    let entries = || data.blocks.iter().map(|block| block.entries());
    let name = |(index, label): (usize, &i64)| {
        data.names.classes.get(index).cloned().unwrap_or_else(|| label.to_string())
    };
    Summary {
        kind: data.shape.kind,
        rows,
        columns: data.shape.columns,
        nonzeros: totals.nonzeros,
        samples: data.blocks.iter().map(|block| block.samples()).sum(),
        density: if cells > 0.0 { totals.nonzeros as f64 / cells } else { 0.0 },
        dense: data.blocks.iter().any(|block| block.contents.is_dense()),
        classes: data.shape.classes.iter().enumerate().map(name).zip(totals.counts).collect(),
        targets: totals.has_targets.then(|| target_range(data)),
        unknown: totals.unknown,
        min: totals.smallest.unwrap_or(0.0),
        mean: if totals.nonzeros > 0 { totals.sum / totals.nonzeros as f64 } else { 0.0 },
        max: totals.largest.unwrap_or(0.0),
        blocks: data.blocks.len(),
        smallest_block: entries().min().unwrap_or(0),
        largest_block: entries().max().unwrap_or(0),
    }
}

#[derive(Default)]
struct Accumulator {
    counts: Vec<usize>,
    has_targets: bool,
    unknown: usize,
    nonzeros: usize,
    sum: f64,
    smallest: Option<f64>,
    largest: Option<f64>,
}

impl Accumulator {
    fn add(&mut self, contents: &Contents) {
        match contents {
            Contents::Sparse(rows) => {
                self.add_labels(&rows.classes, &rows.targets);
                self.add_values(&rows.values);
            }
            Contents::Dense(rows) => {
                self.add_labels(&rows.classes, &rows.targets);
                for mut values in rows.values.chunks(1024).map(<[f32]>::to_vec) {
                    values.retain(|value| *value != 0.0);
                    self.add_values(&values);
                }
            }
            Contents::Pairs(pairs) => self.add(&pairs.rows),
            Contents::Ratings(ratings) => {
                let pairs = ratings.users.iter().zip(&ratings.items);
                self.unknown += pairs.filter(|(user, item)| **user == UNKNOWN || **item == UNKNOWN).count();
                self.add_values(&ratings.ratings);
            }
            Contents::Documents(documents) => {
                let counts = || documents.counts.iter().map(|count| u64::from(*count));
                let totals = [counts().sum(), counts().min().unwrap_or(0), counts().max().unwrap_or(0)];
                self.add_totals(documents.counts.len(), totals.map(|total| total as f64));
            }
        }
    }

    /// Counts the rows of each class. Rows with targets have no classes.
    fn add_labels(&mut self, classes: &[u32], targets: &[f32]) {
        self.has_targets |= !targets.is_empty();
        for class in classes.iter().filter(|_| targets.is_empty()) {
            match self.counts.get_mut(*class as usize) {
                Some(count) => *count += 1,
                None => self.unknown += 1,
            }
        }
    }

    fn add_values(&mut self, values: &[f32]) {
        self.add_totals(values.len(), sum_min_max(values));
    }

    fn add_totals(&mut self, count: usize, [sum, min, max]: [f64; 3]) {
        if count > 0 {
            self.nonzeros += count;
            self.sum += sum;
            self.smallest = Some(self.smallest.map_or(min, |smallest| smallest.min(min)));
            self.largest = Some(self.largest.map_or(max, |largest| largest.max(max)));
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (title, rows, columns, nonzeros, values) = match self.kind {
            Kind::Labelled => ("labeled rows", "rows", "features", "non-zeros", "non-zero values"),
            Kind::Ratings => ("ratings", "users", "items", "ratings", "ratings"),
            Kind::Documents => ("documents", "documents", "words", "entries", "counts"),
        };
        let line =
            |out: &mut fmt::Formatter<'_>, name: &str, value: String| writeln!(out, "{name:<16} {value}");
        let count = |count: usize| with_separators(count as u64);
        line(out, "kind", title.into())?;
        line(out, rows, count(self.rows))?;
        line(out, columns, count(self.columns))?;
        let layout = if self.dense { "dense" } else { "sparse" };
        let layout = if self.kind == Kind::Labelled { format!(", stored {layout}") } else { String::new() };
        let percent = 100.0 * self.density;
        line(out, nonzeros, format!("{} ({percent:.3} %{layout})", count(self.nonzeros)))?;
        if self.kind == Kind::Documents {
            line(out, "tokens", count(self.samples))?;
        }
        // Print the values with the single precision in which they are stored.
        let (min, mean, max) = (self.min as f32, self.mean, self.max as f32);
        line(out, values, format!("{min} to {max}, mean {mean:.4}"))?;
        if !self.classes.is_empty() {
            line(out, "classes", count(self.classes.len()))?;
            for (label, rows) in self.classes.iter().take(20) {
                line(out, "", format!("{label}: {}", count(*rows)))?;
            }
            if self.classes.len() > 20 {
                line(out, "", format!("… and {} more", count(self.classes.len() - 20)))?;
            }
        }
        if let Some([smallest, mean, largest]) = self.targets {
            line(
                out,
                "targets",
                format!("{} to {}, mean {mean:.4}", format_target(smallest), format_target(largest)),
            )?;
        }
        if self.unknown > 0 {
            line(out, "not in training", count(self.unknown))?;
        }
        let (smallest, largest) = (count(self.smallest_block), count(self.largest_block));
        write!(out, "{:<16} {} ({smallest} to {largest} entries each)", "blocks", count(self.blocks))
    }
}
