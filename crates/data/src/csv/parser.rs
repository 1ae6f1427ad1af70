//! Parsing of a table's rows into numeric features, one-hot features, labels and weights.

use super::columns::{Plan, Role};
use super::labels::{
    LabelSet, find_similar, fractional_label_error, is_missing_class, parse_weight, regression_targets,
    resolve_classes,
};
use super::layout::{ExtraLine, Layout};
use super::numbers::{self, FormattedNumber};
use super::scale_check;
use super::vocabulary::{Vocabulary, without_zero_fraction};
use crate::input::Input;
use crate::messages::{count_with_noun, dropped_rows_warning, excerpt};
use crate::parse::{Parsed, bad_number, is_blank, parse_float_until};
use crate::precision::PrecisionCheck;
use crate::reader::{Loaded, Purpose, Reader};
use crate::row_builder::{LabelIndex, RowBuilder};
use crate::{Category, DetectedFormat, Missing, Names, Notes, ReadOptions, Schema, UNKNOWN};
use dunlin_error::Result;
use dunlin_text::{Decimals, Dialect, is_missing};
use std::collections::BTreeMap;
use std::fmt;

/// The error for a row to predict that has no values.
pub(super) const EMPTY_ROW: &str = "all values of the row are missing";

/// The number of categories per column that are checked for variant spellings.
const MAX_COMPARED_CATEGORIES: usize = 1000;

/// The words that start a row of totals.
const TOTALS: [&str; 9] =
    ["total", "totals", "grand total", "sum", "summe", "gesamt", "totale", "合計", "合计"];

/// The maximum number of features after one-hot encoding.
const MAX_FEATURES: u32 = 1 << 24;
/// The number of skipped values per column that a warning quotes.
const MAX_EXAMPLES: usize = 5;

/// A value that the plan does not accept.
pub(super) struct BadValue {
    pub(super) message: String,
    /// The number of lines between the value and the line that was read last.
    pub(super) lines_back: u64,
}

/// The label of the current row.
#[derive(Clone, Copy)]
enum Label {
    /// A class, whose text is in [`RowParser::class`].
    Class,
    Target(f64),
    None,
}

/// The parser state and the rows parsed so far.
pub(super) struct RowParser<'a> {
    plan: Plan,
    decimals: Decimals,
    has_header: bool,
    missing: Missing,
    targets: bool,
    reader: Reader<'a>,
    rows: RowBuilder,
    labels: LabelSet,
    /// The numeric features of the current row.
    values: Vec<f64>,
    /// The one-hot features that are set in the current row.
    one_hot: Vec<u32>,
    label: Label,
    class: Vec<u8>,
    /// The weight of the current row, if there is a weight column.
    weight: Option<f32>,
    /// The number of training rows that were dropped because their weight is 0.
    zero_weight_rows: u64,
    /// Whether the current row will be dropped because of a missing value.
    is_dropped: bool,
    /// The zero-based positions of the rows that were dropped because of missing values.
    dropped_rows: Vec<u64>,
    unlabelled: u64,
    /// The feature index of each value, for each categorical column.
    categories: Vec<Vocabulary>,
    features: u32,
    /// Unseen categories, and text in columns that were declared numeric, by column position.
    unusable: BTreeMap<usize, SkippedValues>,
    /// The sum and count of each numeric feature of the training data.
    sums: Vec<(f64, u64)>,
    /// For each column, its feature index if the fast path can parse its numbers in place.
    fast_columns: Vec<Option<u32>>,
    /// The number of lines read.
    lines: u64,
    /// The first line and the count of the empty rows since the last row with values. They become rows of
    /// data only if another row follows.
    pending_empty_rows: Option<(u64, u64)>,
    repeated_headers: u64,
    /// The first line and the count of the footnotes. No row of data may follow them.
    footnotes: Option<(u64, u64)>,
    /// The entry of [`TOTALS`] that the last row starts with, and the number of rows that start with one.
    total: (Option<&'static str>, u64),
    /// Text in a data frame that counts as missing, by column position.
    markers: BTreeMap<usize, SkippedValues>,
    pub(super) precision: PrecisionCheck,
    pub(super) bad_value: Option<BadValue>,
}

impl<'a> RowParser<'a> {
    pub(super) fn new(plan: Plan, dialect: &Dialect, reader: Reader<'a>) -> RowParser<'a> {
        let Reader { options, reference, .. } = reader;
        let known = |category: &Category| {
            Vocabulary::from_entries(category.words.iter().map(|(value, feature)| (value.as_str(), *feature)))
        };
        let fast_columns = plan.roles.iter().zip(&plan.formats).map(|(role, format)| match role {
            Role::Number(column) if format.unit.is_empty() && format.decimal_comma.is_none() => Some(*column),
            _ => None,
        });
        let training_features = if reference.is_none() { plan.numeric_count } else { 0 };
        RowParser {
            decimals: plan.decimals(),
            has_header: !dialect.names.is_empty(),
            missing: options.missing,
            targets: options.targets,
            reader,
            rows: RowBuilder::new(options, reference),
            labels: LabelSet::default(),
            values: vec![0.0; plan.numeric_count],
            one_hot: Vec::new(),
            label: Label::None,
            class: Vec::new(),
            weight: None,
            zero_weight_rows: 0,
            is_dropped: false,
            dropped_rows: Vec::new(),
            unlabelled: 0,
            categories: plan.names.categories.iter().map(known).collect(),
            features: plan.numeric_count as u32,
            unusable: BTreeMap::new(),
            sums: vec![(0.0, 0); training_features],
            fast_columns: fast_columns.collect(),
            lines: 0,
            pending_empty_rows: None,
            repeated_headers: 0,
            footnotes: None,
            total: (None, 0),
            markers: BTreeMap::new(),
            precision: PrecisionCheck::new(0..if reader.legacy_rules { 0 } else { training_features as u32 }),
            bad_value: None,
            plan,
        }
    }

    pub(super) fn next_line(&mut self) {
        self.lines += 1;
    }

    /// Handles a line with these `fields`. If it is a row of data, `parse` adds it.
    pub(super) fn add_line<'f>(
        &mut self,
        layout: &Layout,
        fields: impl Iterator<Item = &'f [u8]> + Clone,
        parse: impl FnOnce(&mut Self) -> Parsed<()>,
    ) -> Parsed<()> {
        match layout.extra_line(fields.clone()) {
            Some(ExtraLine::Header) => self.repeated_headers += 1,
            Some(ExtraLine::Footnote) => self.footnotes.get_or_insert((self.lines, 0)).1 += 1,
            None => {
                if let Some(first) = fields.clone().find(|field| !field.is_empty()) {
                    if let Some((line, _)) = self.footnotes {
                        let message = self.field_count_error(1);
                        self.bad_value =
                            Some(BadValue { message: message.clone(), lines_back: self.lines - line });
                        return Err(message);
                    }
                    let total = TOTALS.into_iter().find(|total| first.eq_ignore_ascii_case(total.as_bytes()));
                    self.total = (total, self.total.1 + u64::from(total.is_some()));
                }
                return parse(self).map_err(|message| {
                    // A wrong number of fields moves values into other columns, so it is the real problem.
                    let count = fields.count();
                    if count == self.plan.roles.len() || message == EMPTY_ROW {
                        return message;
                    }
                    self.bad_value = None;
                    self.field_count_error(count)
                });
            }
        }
        Ok(())
    }

    fn field_count_error(&self, count: usize) -> String {
        let others = if self.has_header { "the header has" } else { "other rows have" };
        format!("{count} fields; {others} {}", self.plan.roles.len())
    }

    /// Handles a line without fields, which is a row only in a table of one column.
    pub(super) fn blank_line(&mut self) -> Parsed<()> {
        if self.plan.roles.len() == 1 { self.empty_row(true) } else { Ok(()) }
    }

    /// Handles a row without values. When reading for prediction, such a row needs a prediction like any
    /// other. Files often end in empty rows, however, and those must not cause an error.
    fn empty_row(&mut self, is_blank_line: bool) -> Parsed<()> {
        if self.reader.purpose != Purpose::Prediction {
            return Ok(());
        }
        self.pending_empty_rows.get_or_insert((self.lines, 0)).1 += 1;
        let may_be_padding = !self.reader.is_frame && (is_blank_line || self.missing == Missing::Refuse);
        if may_be_padding { Ok(()) } else { self.add_pending_rows() }
    }

    fn add_pending_rows(&mut self) -> Parsed<()> {
        let Some((first_line, rows)) = self.pending_empty_rows.take() else { return Ok(()) };
        if self.missing == Missing::Refuse {
            self.bad_value =
                Some(BadValue { message: EMPTY_ROW.into(), lines_back: self.lines - first_line });
            return Err(EMPTY_ROW.into());
        }
        let width = self.plan.roles.len();
        for _ in 0..rows {
            (0..width).try_for_each(|position| self.parse_field(position, b""))?;
            self.end_row(width)?;
        }
        Ok(())
    }

    /// Parses a row without quotes. This is the fast path, which parses numbers in place.
    pub(super) fn parse_unquoted_row(&mut self, line: &[u8], separator: u8) -> Parsed<()> {
        if line.iter().all(|byte| *byte == separator || is_blank(*byte)) {
            return if line.contains(&separator) { self.empty_row(false) } else { self.blank_line() };
        }
        self.add_pending_rows()?;
        let (mut at, mut position) = (0, 0);
        while at <= line.len() {
            while at < line.len() && line[at] == b' ' {
                at += 1;
            }
            let ends = |end: usize| end == line.len() || line[end] == separator;
            let number = match self.fast_columns.get(position) {
                // In a comma-separated table, a number with a decimal comma must be quoted.
                Some(Some(column)) if self.decimals == Decimals::Comma => (separator != b',')
                    .then(|| parse_float_until::<b','>(line, at, separator))
                    .flatten()
                    .map(|number| (*column, number)),
                Some(Some(column)) => {
                    parse_float_until::<b'.'>(line, at, separator).map(|number| (*column, number))
                }
                _ => None,
            };
            match number {
                Some((column, (value, end))) if ends(end) && (value as f32).is_finite() => {
                    self.values[column as usize] = self.subtract_origin(column as usize, value);
                    at = end + 1;
                }
                _ => {
                    let end = memchr::memchr(separator, &line[at..]).map_or(line.len(), |length| at + length);
                    self.parse_field(position, line[at..end].trim_ascii())?;
                    at = end + 1;
                }
            }
            position += 1;
        }
        self.end_row(position)
    }

    /// Parses a row that is already split into fields.
    pub(super) fn parse_row<'f>(&mut self, fields: impl Iterator<Item = &'f [u8]> + Clone) -> Parsed<()> {
        if fields.clone().all(<[u8]>::is_empty) {
            return self.empty_row(false);
        }
        self.add_pending_rows()?;
        let mut count = 0;
        for field in fields {
            self.parse_field(count, field)?;
            count += 1;
        }
        self.end_row(count)
    }

    /// Subtracts the origin of feature `column` from `value`.
    #[inline(always)]
    fn subtract_origin(&self, column: usize, value: f64) -> f64 {
        value - self.plan.names.origins.get(column).unwrap_or(&0.0)
    }

    /// Ends a row of `count` fields.
    fn end_row(&mut self, count: usize) -> Parsed<()> {
        if count != self.plan.roles.len() {
            return Err(self.field_count_error(count));
        }
        let (label, weight) = (std::mem::replace(&mut self.label, Label::None), self.weight.take());
        if std::mem::take(&mut self.is_dropped) {
            self.dropped_rows
                .push((self.rows.len() + self.dropped_rows.len()) as u64 + self.zero_weight_rows);
            self.one_hot.clear();
            return Ok(());
        }
        if weight == Some(0.0) && self.reader.reference.is_none() {
            self.zero_weight_rows += 1;
            self.one_hot.clear();
            return Ok(());
        }
        for ((sum, count), value) in
            self.sums.iter_mut().zip(&self.values).filter(|(_, value)| !value.is_nan())
        {
            (*sum, *count) = (*sum + f64::from(*value as f32), *count + 1);
        }
        self.values.iter().zip(0..).for_each(|(value, column)| self.rows.entry(column, *value as f32));
        self.precision.add(|column| self.values[column as usize]);
        self.one_hot.sort_unstable();
        self.one_hot.drain(..).for_each(|feature| self.rows.entry(feature, 1.0));
        match label {
            Label::Class => self.rows.end_row(self.labels.position(&self.class)),
            Label::Target(target) => self.rows.end_row_with_target(target),
            Label::None => {
                self.unlabelled += 1;
                match (self.targets, self.reader.reference) {
                    (true, _) => self.rows.end_row_with_target(0.0),
                    (false, Some(_)) => self.rows.end_row(UNKNOWN),
                    (false, None) => self.rows.end_row(0), // unlabeled training rows form a single class
                }
            }
        }
        weight.into_iter().for_each(|weight| self.rows.set_weight(weight));
        Ok(())
    }

    fn schema(&self, layout: &Layout) -> Schema {
        let formats = self.plan.column_names.iter().zip(&self.plan.formats);
        let marks = formats
            .clone()
            .filter_map(|(column_name, format)| Some((column_name.clone(), format.decimal_comma?)));
        let formats = formats.filter(|(_, format)| !format.unit.is_empty());
        Schema {
            has_subheader: layout.has_subheader,
            header: Some(self.has_header),
            // A data frame is always serialized with decimal points, which says nothing about the user's
            // files, so only a decimal comma is stored.
            decimal_comma: self.plan.decimal_comma.filter(|comma| *comma || !self.reader.is_frame),
            column_decimal_comma: marks.collect(),
            columns: self.plan.column_names.clone(),
            units: formats.map(|(column_name, format)| (column_name.clone(), format.unit.clone())).collect(),
            ..Schema::default()
        }
    }

    pub(super) fn finish(mut self, input: &Input, layout: &Layout) -> Result<Loaded> {
        let Reader { options, reference, .. } = self.reader;
        let schema = self.schema(layout);
        self.rows.ensure_columns(self.features as usize);
        if self.rows.len() == 0 && self.has_header {
            let reason = match (self.dropped_rows.is_empty(), self.zero_weight_rows) {
                (true, 0) if self.pending_empty_rows.is_some() => "all values are missing",
                (true, 0) => "the file has only a header",
                (false, 0) if self.missing == Missing::Mean => "every row is missing its label or weight",
                (false, 0) => "every row has a missing value",
                _ => "none has a weight above 0",
            };
            return Err(input.file_error(format!("no rows; {reason}")));
        }
        self.impute_means();
        let needs_classes = options.needs_class_labels();
        if reference.is_none() && self.plan.names.label.is_none() && (needs_classes || options.targets) {
            return Err(input
                .file_error("this model needs labels, but no label column is selected; use --label NAME"));
        }
        let resolved = resolve_classes(&self.labels, &self.plan, self.reader);
        let (mut labels, mut classes, unknown_labels) =
            resolved.map_err(|message| input.file_error(message))?;
        if let Some(targets) = regression_targets(&self.labels, &self.plan).filter(|_| reference.is_none()) {
            let column_name = self.plan.names.label.clone().unwrap_or_default();
            if needs_classes {
                return Err(input.file_error(fractional_label_error(&self.labels, &column_name)));
            }
            if !options.any_labels {
                self.rows.set_targets(&targets);
                (labels, classes) = (LabelIndex::default(), Vec::new());
            }
        }
        let is_unlabeled = self.unlabelled == self.rows.len() as u64;
        if reference.is_none() && is_unlabeled {
            labels = LabelIndex::from_values(vec![0]);
        }
        let mut remarks = self.remarks(options);
        remarks.extend(
            self.precision.finish(input.name(), options, |column| self.plan.names.column_name(column))?,
        );
        if let (Some([one, other]), None) = (find_similar(classes.iter()), reference) {
            remarks.push(format!("labels {one:?} and {other:?} differ only in formatting"));
        }
        let (left_out, unlabelled, rows) = (self.dropped_rows, self.unlabelled, self.rows.len() as u64);
        let names = Names { classes, ..self.plan.names };
        let label = names.label.clone().filter(|_| reference.is_none() || !is_unlabeled);
        let (data, notes) = self.rows.finish(input.name(), &labels, names, options, reference)?;
        remarks.extend(notes.understood.remarks);
        let understood =
            DetectedFormat { header: Some(self.has_header), label, remarks, ..DetectedFormat::default() };
        let notes = Notes {
            dropped_entries: notes.dropped_entries + self.plan.unknown_columns as u64 * rows,
            unknown_rows: notes.unknown_rows.saturating_sub(unlabelled),
            unknown_labels: if unknown_labels.is_empty() { notes.unknown_labels } else { unknown_labels },
            unlabelled,
            left_out,
            understood,
            ..notes
        };
        Ok(Loaded { data, notes, schema })
    }

    /// Records the means, which new data may need even if the training data is complete, and imputes missing
    /// values.
    fn impute_means(&mut self) {
        if !self.sums.is_empty() {
            let mean = |(sum, count): &(f64, u64)| (sum / (*count).max(1) as f64) as f32;
            self.plan.names.means = self.sums.iter().map(mean).collect();
            if self.missing == Missing::Mean {
                self.rows.set_imputed_values(&self.plan.names.means);
            }
        }
    }

    /// Returns the warnings and notes about the parsed rows.
    fn remarks(&mut self, options: &ReadOptions) -> Vec<String> {
        let mut remarks = std::mem::take(&mut self.plan.remarks);
        if self.missing == Missing::Mean && !self.dropped_rows.is_empty() {
            let needed = if self.plan.roles.contains(&Role::Weight) { "label or weight" } else { "label" };
            remarks.push(format!(
                "dropped {} without a {needed}",
                count_with_noun(self.dropped_rows.len() as u64, "row")
            ));
        } else {
            remarks.extend(dropped_rows_warning(&self.dropped_rows));
        }
        for Category { column, words } in
            self.plan.names.categories.iter().filter(|_| self.reader.reference.is_none())
        {
            if let Some([one, other]) =
                find_similar(words.iter().map(|(value, _)| value).take(MAX_COMPARED_CATEGORIES))
            {
                remarks.push(format!("column {column:?}: {one:?} and {other:?} are separate categories"));
            }
        }
        if self.zero_weight_rows > 0 {
            let count = count_with_noun(self.zero_weight_rows, "row");
            remarks.push(format!("dropped {count} with weight 0"));
        }
        let variances = std::mem::take(&mut self.plan.variances);
        remarks.extend(scale_check::warning(variances, options.units, self.rows.len() as f64));
        for (position, values) in &self.unusable {
            let problem = match self.plan.roles[*position] {
                Role::Categorical(_) => "categories not seen in training",
                _ => "non-numeric values",
            };
            remarks.push(format!(
                "column {:?}: {problem} are treated as missing in {values}",
                self.plan.column_names[*position]
            ));
        }
        for (position, values) in &self.markers {
            remarks.push(format!(
                "column {:?}: text counts as missing in {values}",
                self.plan.column_names[*position]
            ));
        }
        if self.repeated_headers > 0 {
            remarks.push(format!("skipped {}", count_with_noun(self.repeated_headers, "repeated header")));
        }
        if let Some((_, lines)) = self.footnotes {
            remarks.push(format!("skipped {} of text below the table", count_with_noun(lines, "line")));
        }
        if let (Some(total), 1) = self.total {
            remarks.push(format!(
                "the last row starts with {total:?} but is read as data; remove it if it sums up the others"
            ));
        }
        if let Some((_, rows)) = self.pending_empty_rows {
            remarks.push(format!("skipped {} at the end of the table", count_with_noun(rows, "empty row")));
        }
        remarks
    }
}

/// The values of one column that were treated as missing.
#[derive(Default)]
struct SkippedValues {
    rows: u64,
    examples: Vec<String>,
}

impl SkippedValues {
    fn add(&mut self, field: &str) {
        self.rows += 1;
        if self.examples.len() < MAX_EXAMPLES {
            let example = format!("{:?}", excerpt(field.as_bytes()));
            if !self.examples.contains(&example) {
                self.examples.push(example);
            }
        }
    }
}

impl fmt::Display for SkippedValues {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}, such as {}", count_with_noun(self.rows, "row"), self.examples.join(", "))
    }
}

/// Returns whether `field`, such as the color `#00A`, was mistaken for the spreadsheet error `#N/A` by older
/// releases that stored no schema.
fn is_legacy_marker(field: &str) -> bool {
    field.len() > 3 && field.starts_with('#') && field.ends_with('A')
}

impl RowParser<'_> {
    /// Parses the field at position `position` of the current row.
    fn parse_field(&mut self, position: usize, field: &[u8]) -> Parsed<()> {
        let text = || std::str::from_utf8(field).unwrap_or("?");
        let parsed = match self.plan.roles.get(position).copied() {
            Some(Role::Number(column)) => self.parse_feature(position, column as usize, text()),
            Some(Role::Categorical(category)) => self.parse_category(position, category, text()),
            Some(Role::Label) => self.parse_label(position, text()),
            Some(Role::Weight) => self.parse_row_weight(position, text()),
            Some(Role::Empty) if !field.is_empty() => {
                return Err(format!(
                    "unexpected value {:?} in column {position}, which has no name",
                    excerpt(field)
                ));
            }
            Some(Role::Skip | Role::Empty) | None => Ok(()),
        };
        parsed.inspect_err(|message| {
            self.bad_value = Some(BadValue { message: message.clone(), lines_back: 0 })
        })
    }

    /// Records text such as `none` that counts as missing in a training data frame, where imputation is the
    /// default.
    fn record_missing_marker(&mut self, position: usize, field: &str) {
        if self.reader.is_frame && self.reader.reference.is_none() && !field.is_empty() {
            self.markers.entry(position).or_default().add(field);
        }
    }

    /// Parses a number, or returns `None` if it is missing.
    fn parse_number(&mut self, position: usize, field: &str) -> Parsed<Option<f64>> {
        let value = self.plan.number(position, field);
        if value.is_some() {
            return Ok(value);
        }
        if is_missing(field) {
            self.record_missing_marker(position, field);
            return Ok(None);
        }
        let (column_name, format) = (&self.plan.column_names[position], &self.plan.formats[position]);
        let parses_with = |decimals| {
            numbers::parse(field, decimals, &format.unit).is_some_and(|value| (value as f32).is_finite())
        };
        let shown = excerpt(field.as_bytes());
        if let Some((_, mark)) = [(Decimals::Point, "point"), (Decimals::Comma, "comma")]
            .into_iter()
            .find(|(decimals, _)| parses_with(*decimals))
        {
            return Err(format!(
                "value {shown:?} (column {column_name:?}) is a number only with --decimal {mark}; other numbers use a different decimal mark"
            ));
        }
        if format.is_declared {
            self.unusable.entry(position).or_default().add(field);
            return Ok(None);
        }
        if !format.unit.is_empty() && FormattedNumber::split(field).is_some() {
            return Err(format!(
                "value {shown:?} is not in {}, the unit of column {column_name:?}",
                format.unit
            ));
        }
        Err(format!("{} (column {column_name:?})", bad_number(field.as_bytes(), "value")))
    }

    fn parse_feature(&mut self, position: usize, column: usize, field: &str) -> Parsed<()> {
        let value = self.parse_number(position, field)?;
        let column_name = &self.plan.column_names[position];
        self.values[column] = match (value, self.missing, self.reader.reference) {
            (Some(value), ..) => self.subtract_origin(column, value),
            (None, Missing::Drop, _) => {
                self.is_dropped = true;
                0.0
            }
            // Replaced once the mean is known.
            (None, Missing::Mean, None) => f64::NAN,
            (None, Missing::Mean, Some(reference)) => f64::from(*reference.names.means.get(column).ok_or_else(|| {
                format!("no value in column {column_name:?}, and the model stores no means; train it again or use --missing drop")
            })?),
            (None, Missing::Refuse, _) if field.is_empty() => return Err(format!("no value in column {column_name:?}")),
            (None, Missing::Refuse, _) => return Err(format!("{} (column {column_name:?})", bad_number(field.as_bytes(), "value"))),
        };
        Ok(())
    }

    fn parse_label(&mut self, position: usize, field: &str) -> Parsed<()> {
        if self.targets {
            if let Some(target) = self.parse_number(position, field)? {
                self.label = Label::Target(target);
                return Ok(());
            }
        } else if !self.is_missing_label(field) {
            self.class.clear();
            self.class.extend_from_slice(field.as_bytes());
            self.label = Label::Class;
            return Ok(());
        }
        if self.reader.purpose == Purpose::Either
            || self.reader.options.any_labels && self.reader.reference.is_some()
        {
            return Ok(());
        }
        if self.missing != Missing::Refuse {
            self.is_dropped = true; // labels are never imputed
            return Ok(());
        }
        let column_name = &self.plan.column_names[position];
        Err(
            if field.is_empty()
                || self.targets
                || self.plan.is_numeric_label
                || self.reader.reference.is_some()
            {
                format!("no label in column {column_name:?}")
            } else {
                format!(
                    "no label in column {column_name:?} (if {field:?} is a class, use --label {column_name:?} --categorical {column_name:?})"
                )
            },
        )
    }

    fn is_missing_label(&self, field: &str) -> bool {
        let ignores_labels = self.reader.options.any_labels;
        if !is_missing(field)
            || ignores_labels && self.reader.reference.is_none() && self.missing != Missing::Drop
        {
            return false;
        }
        if field.is_empty() || self.plan.is_label_verbatim {
            return field.is_empty();
        }
        let is_class = ignores_labels
            || self.reader.legacy_rules
            || self.plan.names.classes.iter().any(|class| class == field);
        self.plan.is_numeric_label || is_missing_class(field) && !is_class
    }

    fn parse_row_weight(&mut self, position: usize, field: &str) -> Parsed<()> {
        self.is_dropped |= is_missing(field) && self.missing != Missing::Refuse;
        if !self.is_dropped {
            self.weight = Some(parse_weight(
                field.as_bytes(),
                self.plan.column_decimals(position),
                &self.plan.column_names[position],
            )?);
        }
        Ok(())
    }

    /// One-hot encodes a categorical value. A missing or unseen value sets none of the column's features.
    fn parse_category(&mut self, position: usize, category: usize, field: &str) -> Parsed<()> {
        let vocabulary = &mut self.categories[category];
        if let Some(feature) = vocabulary.get(field) {
            self.one_hot.push(feature);
        } else if is_missing(field) || self.reader.legacy_rules && is_legacy_marker(field) {
            if self.missing == Missing::Refuse {
                let marker =
                    if field.is_empty() { String::new() } else { format!(" ({field:?} counts as missing)") };
                return Err(format!("no value in column {:?}{marker}", self.plan.column_names[position]));
            }
            self.is_dropped |= self.missing == Missing::Drop;
            self.record_missing_marker(position, field);
        } else if self.reader.reference.is_some() {
            match vocabulary.find(field) {
                Some(feature) => self.one_hot.push(feature),
                None => self.unusable.entry(position).or_default().add(field),
            }
        } else {
            let key = if self.reader.legacy_rules { field } else { without_zero_fraction(field) };
            let feature = vocabulary.get(key).unwrap_or(self.features);
            if feature == self.features {
                if feature >= MAX_FEATURES {
                    return Err(format!(
                        "the categorical columns have more than {MAX_FEATURES} distinct values"
                    ));
                }
                vocabulary.insert(key, feature);
                let known = &mut self.plan.names.categories[category];
                self.plan.names.columns.push(format!("{}={key}", known.column));
                known.words.push((key.into(), feature));
                self.features += 1;
            }
            self.one_hot.push(feature);
        }
        Ok(())
    }
}
