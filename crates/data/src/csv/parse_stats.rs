//! Counts of the rows and values that parsing has skipped or changed, and the warnings about them.

use super::columns::{Plan, Role};
use super::numbers::DecimalEvidence;
use crate::Missing;
use crate::messages::{count_with_noun, dropped_rows_warning, excerpt};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The words that start a row of totals.
pub(crate) const TOTAL_ROW_LABELS: [&str; 9] =
    ["total", "totals", "grand total", "sum", "summe", "gesamt", "totale", "合計", "合计"];
/// The number of skipped values per column that a warning quotes.
const MAX_EXAMPLES: usize = 5;

/// The counts of one split or of consecutive splits.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ParseStats {
    /// The number of rows that were kept.
    pub(super) rows: u64,
    /// The distinct labels of a split, in order of first appearance.
    pub(super) labels: Vec<Vec<u8>>,
    /// The number of training rows that were dropped because their weight is 0.
    pub(super) zero_weight_rows: u64,
    /// The zero-based positions of the rows that were dropped because of missing values.
    pub(super) dropped_rows: Vec<u64>,
    pub(super) unlabeled_rows: u64,
    /// Unseen categories, and text in columns that were declared numeric, by column position.
    pub(super) unusable_values: BTreeMap<usize, SkippedValues>,
    /// Text that counts as missing in a categorical column or a data frame, by column position.
    pub(super) missing_markers: BTreeMap<usize, SkippedValues>,
    /// A category that may be a rounded integer, by the index of its categorical column.
    pub(super) rounded_categories: BTreeMap<usize, String>,
    /// The evidence of numbers with a point, if the plan has no decimal mark.
    pub(super) late_decimals: DecimalEvidence,
    /// The evidence of the numbers for which [`Plan::has_doubtful_mark`] holds, by column position.
    pub(super) doubtful_marks: BTreeMap<usize, DecimalEvidence>,
    pub(super) repeated_headers: u64,
    /// The number of lines of text below the table.
    pub(super) footnotes: u64,
    pub(super) trailing_empty_rows: u64,
    /// The number of rows without any value that training or evaluation has skipped, excluding blank lines.
    pub(super) skipped_empty_rows: u64,
    /// The number of rows that start with one of [`TOTAL_ROW_LABELS`].
    pub(super) totals_row_count: u64,
    pub(super) endings: Vec<Ending>,
}

/// The end of a file, or the last row of a split or a file. The last split of a file may have no rows.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Ending {
    Row,
    /// A row that starts with the word at this index of [`TOTAL_ROW_LABELS`].
    Totals(usize),
    File,
}

impl ParseStats {
    fn parsed_rows(&self) -> u64 {
        self.rows + self.zero_weight_rows + self.dropped_rows.len() as u64
    }

    /// Adds the counts of the `next` split. Its labels are ignored.
    pub(super) fn append(mut self, next: ParseStats) -> ParseStats {
        let offset = self.parsed_rows();
        self.dropped_rows.extend(next.dropped_rows.iter().map(|row| offset + row));
        self.rows += next.rows;
        self.zero_weight_rows += next.zero_weight_rows;
        self.unlabeled_rows += next.unlabeled_rows;
        merge_skipped(&mut self.unusable_values, next.unusable_values);
        merge_skipped(&mut self.missing_markers, next.missing_markers);
        self.rounded_categories =
            next.rounded_categories.into_iter().chain(self.rounded_categories).collect();
        self.late_decimals.merge(&next.late_decimals);
        for (position, evidence) in &next.doubtful_marks {
            self.doubtful_marks.entry(*position).or_default().merge(evidence);
        }
        self.repeated_headers += next.repeated_headers;
        self.footnotes += next.footnotes;
        self.trailing_empty_rows += next.trailing_empty_rows;
        self.skipped_empty_rows += next.skipped_empty_rows;
        self.totals_row_count += next.totals_row_count;
        self.endings.extend(next.endings);
        self
    }

    /// Explains why a table with a header has no rows.
    pub(super) fn reason_for_no_rows(&self, missing: Missing) -> &'static str {
        match (self.dropped_rows.is_empty(), self.zero_weight_rows) {
            (true, 0) if self.trailing_empty_rows > 0 => "all values are missing",
            (true, 0) => "the file has only a header",
            (false, 0) if missing == Missing::Mean => "every row is missing its label or weight",
            (false, 0) => "every row has a missing value",
            _ => "none has a weight above 0",
        }
    }

    /// Returns the warnings about dropped rows.
    pub(super) fn row_warnings(&self, plan: &Plan, missing: Missing) -> Vec<String> {
        let mut warnings = Vec::new();
        // In a table that may have no missing values, such rows are only a spreadsheet's padding.
        if self.skipped_empty_rows > 0 && missing != Missing::Refuse {
            let rows = count_with_noun(self.skipped_empty_rows, "row");
            warnings.push(format!("skipped {rows} in which every field is empty"));
        }
        if missing == Missing::Mean && !self.dropped_rows.is_empty() {
            let missing_field = if plan.roles.contains(&Role::Weight) { "label or weight" } else { "label" };
            let rows = count_with_noun(self.dropped_rows.len() as u64, "row");
            warnings.push(format!("dropped {rows} without a {missing_field}"));
        } else {
            warnings.extend(dropped_rows_warning(&self.dropped_rows));
        }
        if self.zero_weight_rows > 0 {
            warnings.push(format!("dropped {} with weight 0", count_with_noun(self.zero_weight_rows, "row")));
        }
        warnings
    }

    /// Returns the warnings about skipped values and lines.
    pub(super) fn value_warnings(&self, plan: &Plan) -> Vec<String> {
        let mut warnings = Vec::new();
        let column = |position: &usize| plan.column_names.get(*position).map_or("", String::as_str);
        for (position, values) in &self.unusable_values {
            let problem = match plan.roles.get(*position) {
                Some(Role::Categorical(_)) => "categories not seen in training",
                _ => "non-numeric values",
            };
            warnings
                .push(format!("column {:?}: {problem} are treated as missing in {values}", column(position)));
        }
        for (position, values) in &self.missing_markers {
            warnings.push(format!("column {:?}: text counts as missing in {values}", column(position)));
        }
        warnings.extend(self.late_decimals.thousands_warning());
        warnings.extend(self.doubtful_marks.iter().filter_map(|(position, evidence)| {
            evidence.doubtful_mark_warning(column(position), plan.column_decimals(*position))
        }));
        for (index, value) in &self.rounded_categories {
            warnings.push(format!(
                "column {:?}: categories such as {value} are floating-point numbers that may have been rounded, which \
                 merges or splits them; save them as integers or text",
                plan.names.categories.get(*index).map_or("", |category| &category.column)
            ));
        }
        if self.repeated_headers > 0 {
            warnings.push(format!("skipped {}", count_with_noun(self.repeated_headers, "repeated header")));
        }
        if self.footnotes > 0 {
            warnings
                .push(format!("skipped {} of text below the table", count_with_noun(self.footnotes, "line")));
        }
        // If other rows start with such a word too, it is an ordinary value.
        let mut final_totals = self.endings.windows(2).filter_map(|pair| match pair {
            [Ending::Totals(index), Ending::File] => TOTAL_ROW_LABELS.get(*index),
            _ => None,
        });
        let (files, total) = (final_totals.clone().count() as u64, final_totals.next());
        if let Some(total) = total.filter(|_| files == self.totals_row_count) {
            let files = if files == 1 { "a file".into() } else { count_with_noun(files, "file") };
            warnings.push(format!(
                "the last row of {files} starts with {total:?} but is read as data; remove it if it sums up the others"
            ));
        }
        if self.trailing_empty_rows > 0 {
            let rows = count_with_noun(self.trailing_empty_rows, "empty row");
            warnings.push(format!("skipped {rows} at the end of the table"));
        }
        warnings
    }
}

/// The values of one column that were treated as missing.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct SkippedValues {
    rows: u64,
    examples: Vec<String>,
}

impl SkippedValues {
    pub(super) fn add(&mut self, field: &str) {
        self.add_rows(field, 1);
    }

    pub(super) fn add_rows(&mut self, field: &str, rows: u64) {
        self.rows += rows;
        if self.examples.len() < MAX_EXAMPLES {
            self.add_example(format!("{:?}", excerpt(field.as_bytes())));
        }
    }

    fn add_example(&mut self, example: String) {
        if self.examples.len() < MAX_EXAMPLES && !self.examples.contains(&example) {
            self.examples.push(example);
        }
    }
}

fn merge_skipped(all: &mut BTreeMap<usize, SkippedValues>, other: BTreeMap<usize, SkippedValues>) {
    for (position, SkippedValues { rows, examples }) in other {
        let values = all.entry(position).or_default();
        values.rows += rows;
        examples.into_iter().for_each(|example| values.add_example(example));
    }
}

impl fmt::Display for SkippedValues {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}, such as {}", count_with_noun(self.rows, "row"), self.examples.join(", "))
    }
}
