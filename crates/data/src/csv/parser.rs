//! Parsing of a table's rows into numeric features, one-hot features, words, labels and weights.

mod typed;

use super::categories::Encoder;
use super::columns::{Plan, Role};
use super::labels::{LabelSet, is_missing_class, parse_weight};
use super::layout::{ExtraLine, Layout};
use super::numbers::{self, FormattedNumber};
use super::parse_stats::{Ending, ParseStats, TOTAL_ROW_LABELS};
use crate::bag_of_words::{TextSchema, WordCounter};
use crate::messages::{count_with_noun, excerpt};
use crate::parse::{NO_POINT, ParseResult, bad_number, field_end, is_blank, parse_float_until};
use crate::precision::{PrecisionCheck, is_wide_integer};
use crate::reader::{Purpose, Reader};
use crate::row_builder::RowBuilder;
use crate::{Missing, UNKNOWN};
use dunlin_text::{Decimals, is_missing};
use std::ops::Range;
pub(super) use typed::BatchParser;

/// The error for a row to predict that has no values.
pub(super) const EMPTY_ROW_ERROR: &str = "all values of the row are missing";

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
    ClassText,
    /// A class, with its position in [`RowParser::labels`].
    ClassPosition(u32),
    Target(f64),
    None,
}

/// The way in which the fast path parses a column.
#[derive(Clone, Copy)]
enum FastColumn {
    /// Plain numbers, with their feature index.
    Number(u32),
    /// Categorical values, with their index in [`Names::categories`](crate::Names::categories).
    Category(usize),
    Other,
}

/// A categorical field that has been located but not yet looked up.
struct DeferredCategory {
    /// The position of the field in its row.
    position: usize,
    category: usize,
    /// The location of the field in its line.
    bytes: Range<usize>,
}

/// The rows of one split, and what was found while parsing them.
pub(super) struct ParsedSplit {
    pub(super) rows: RowBuilder,
    pub(super) categories: Encoder,
    pub(super) words: Option<WordCounter>,
    pub(super) stats: ParseStats,
    pub(super) precision: PrecisionCheck,
}

/// The parser of one split.
pub(super) struct RowParser<'a> {
    plan: &'a Plan,
    decimals: Decimals,
    has_header: bool,
    /// Whether the first rows have left the decimal mark open, and a later point may group thousands.
    watches_points: bool,
    missing: Missing,
    is_regression: bool,
    pub(super) reader: Reader<'a>,
    rows: RowBuilder,
    labels: LabelSet,
    /// The numeric features of the current row.
    values: Vec<f64>,
    /// The ascending features of the current row that may be non-zero; `None` for all of them.
    nonzero_features: Option<Vec<u32>>,
    /// The IDs of the categorical values of the current row.
    one_hot: Vec<u32>,
    label: Label,
    class: Vec<u8>,
    /// The weight of the current row, if there is a weight column.
    weight: Option<f32>,
    /// Whether the current row will be dropped because of a missing value.
    is_dropped: bool,
    categories: Encoder,
    /// The words of the text columns, if there are any.
    words: Option<WordCounter>,
    fast_columns: Vec<FastColumn>,
    /// The fields of the current row whose lookup is deferred while their dictionary slots are prefetched.
    deferred_categories: Vec<DeferredCategory>,
    /// The number of lines read.
    lines: u64,
    /// The first line and the count of the empty rows since the last row with values. They become rows of
    /// data only if another row follows in the same file.
    pending_empty_rows: Option<(u64, u64)>,
    /// The first line and the count of the footnotes. No row of data may follow them in the same file.
    footnotes: Option<(u64, u64)>,
    /// The latest row of the current file.
    last_row: Option<Ending>,
    stats: ParseStats,
    precision: Option<PrecisionCheck>,
    pub(super) bad_value: Option<BadValue>,
}

impl<'a> RowParser<'a> {
    pub(super) fn new(plan: &'a Plan, layout: &Layout, reader: Reader<'a>) -> RowParser<'a> {
        let Reader { options, training_data, .. } = reader;
        let fast_columns = plan.roles.iter().zip(&plan.formats).map(|(role, format)| match role {
            Role::Number(column) if format.unit.is_empty() && format.decimal_comma.is_none() => {
                FastColumn::Number(*column)
            }
            Role::Categorical(category) => FastColumn::Category(*category),
            _ => FastColumn::Other,
        });
        let has_vectors = plan.roles.iter().any(|role| matches!(role, Role::Vector(_)));
        let precision = (training_data.is_none() && !reader.legacy_rules)
            .then(|| PrecisionCheck::new(&plan.names.origins));
        let char_ngrams = match reader.text_schema() {
            Some(text) => text.char_ngrams,
            None => TextSchema::new(Vec::new(), options).char_ngrams,
        };
        RowParser {
            decimals: plan.decimals(),
            has_header: !layout.dialect.names.is_empty(),
            watches_points: plan.decimal_comma.is_none()
                && (reader.may_group_with_points(layout.dialect.separator)
                    || plan.formats.iter().any(|format| format.unit == "€")),
            missing: options.missing,
            is_regression: options.is_regression(),
            reader,
            rows: RowBuilder::new(options, training_data),
            labels: LabelSet::default(),
            values: vec![0.0; plan.numeric_count],
            nonzero_features: has_vectors.then(Vec::new),
            one_hot: Vec::new(),
            label: Label::None,
            class: Vec::new(),
            weight: None,
            is_dropped: false,
            categories: Encoder::new(plan, reader),
            words: plan.has_text().then(|| WordCounter::new(char_ngrams, options.scratch())),
            fast_columns: fast_columns.collect(),
            deferred_categories: Vec::new(),
            lines: 0,
            pending_empty_rows: None,
            footnotes: None,
            last_row: None,
            stats: ParseStats::default(),
            precision,
            bad_value: None,
            plan,
        }
    }

    /// Returns the number of rows so far, including those dropped for a missing value.
    pub(super) fn row_count(&self) -> usize {
        self.rows.len() + self.stats.dropped_rows.len()
    }

    /// Skips the empty rows at the end of a file, and returns whether there were any.
    pub(super) fn skip_padding(&mut self) -> bool {
        let rows = self.pending_empty_rows.take().map_or(0, |(_, count)| count);
        self.stats.trailing_empty_rows += rows;
        rows > 0
    }

    /// Counts the footnotes and the row of totals with which a file has ended.
    pub(super) fn end_file(&mut self) {
        self.stats.footnotes += self.footnotes.take().map_or(0, |(_, count)| count);
        self.stats.endings.extend(self.last_row.take().into_iter().chain([Ending::File]));
    }

    /// Ends a split whose file continues, and rejects footnotes there.
    pub(super) fn end_within_file(&mut self) -> ParseResult<()> {
        self.stats.endings.extend(self.last_row.take());
        self.footnotes.map_or(Ok(()), |(line, _)| Err(self.misplaced_footnote(line)))
    }

    pub(super) fn next_line(&mut self) {
        self.lines += 1;
    }

    /// Handles a line with these `fields`. If it is a row of data, `parse` adds it.
    pub(super) fn add_line<'f>(
        &mut self,
        layout: &Layout,
        fields: impl Iterator<Item = &'f [u8]> + Clone,
        parse: impl FnOnce(&mut Self) -> ParseResult<()>,
    ) -> ParseResult<()> {
        match layout.extra_line(fields.clone()) {
            Some(ExtraLine::Header) => self.stats.repeated_headers += 1,
            Some(ExtraLine::Footnote) => self.footnotes.get_or_insert((self.lines, 0)).1 += 1,
            None => {
                if let Some(first) = fields.clone().find(|field| !field.is_empty()) {
                    if let Some((line, _)) = self.footnotes {
                        return Err(self.misplaced_footnote(line));
                    }
                    self.record_first_value(first);
                }
                return parse(self).map_err(|message| {
                    // A wrong number of fields moves values into other columns, so it is the real problem.
                    let count = fields.count();
                    if count == self.plan.roles.len() || message == EMPTY_ROW_ERROR {
                        return message;
                    }
                    self.bad_value = None;
                    self.field_count_error(count)
                });
            }
        }
        Ok(())
    }

    /// Records what a `field` shows about the decimal mark, if it is a number with a point.
    fn record_point(&mut self, position: usize, field: &[u8]) {
        let role = self.plan.roles.get(position);
        if matches!(role, Some(Role::Number(_) | Role::Label | Role::Weight)) && field.contains(&b'.') {
            self.stats.late_decimals.add(&String::from_utf8_lossy(field));
            self.watches_points = self.stats.late_decimals.needs_points();
        }
    }

    fn record_doubtful_mark(&mut self, position: usize, field: &str) {
        if self.plan.has_doubtful_mark(position, field) {
            self.stats.doubtful_marks.entry(position).or_default().add_doubtful(field);
        }
    }

    /// Records whether the `first` value of a row marks it as a row of totals.
    fn record_first_value(&mut self, first: &[u8]) {
        let label = TOTAL_ROW_LABELS.iter().position(|total| first.eq_ignore_ascii_case(total.as_bytes()));
        self.stats.totals_row_count += u64::from(label.is_some());
        self.last_row = Some(label.map_or(Ending::Row, Ending::Totals));
    }

    /// Returns the error for a `line` that looked like a footnote but is followed by rows of data.
    fn misplaced_footnote(&mut self, line: u64) -> String {
        let message = self.field_count_error(1);
        self.bad_value = Some(BadValue { message: message.clone(), lines_back: self.lines - line });
        message
    }

    fn field_count_error(&self, count: usize) -> String {
        let others = if self.has_header { "the header has" } else { "other rows have" };
        format!("{}; {others} {}", count_with_noun(count as u64, "field"), self.plan.roles.len())
    }

    /// Handles a line without fields, which is a row only in a table of one column.
    pub(super) fn blank_line(&mut self) -> ParseResult<()> {
        if self.plan.roles.len() == 1 { self.empty_row(true) } else { Ok(()) }
    }

    /// Handles a row without values. When reading for prediction, such a row needs a prediction like any
    /// other. Files often end in empty rows, however, and those must not cause an error.
    fn empty_row(&mut self, is_blank_line: bool) -> ParseResult<()> {
        if self.reader.purpose != Purpose::Prediction {
            self.stats.skipped_empty_rows += u64::from(!is_blank_line);
            return Ok(());
        }
        self.pending_empty_rows.get_or_insert((self.lines, 0)).1 += 1;
        let may_be_padding = is_blank_line || self.missing == Missing::Refuse;
        if may_be_padding { Ok(()) } else { self.add_pending_rows() }
    }

    fn add_pending_rows(&mut self) -> ParseResult<()> {
        let Some((first_line, rows)) = self.pending_empty_rows.take() else { return Ok(()) };
        if self.missing == Missing::Refuse && !self.plan.is_text_only() {
            self.bad_value =
                Some(BadValue { message: EMPTY_ROW_ERROR.into(), lines_back: self.lines - first_line });
            return Err(EMPTY_ROW_ERROR.into());
        }
        let width = self.plan.roles.len();
        for _ in 0..rows {
            (0..width).try_for_each(|position| self.parse_field(position, b""))?;
            self.end_row(width)?;
        }
        Ok(())
    }

    /// Parses a row without quotes. This is the fast path, which parses numbers in place.
    pub(super) fn parse_unquoted_row(&mut self, line: &[u8], separator: u8) -> ParseResult<()> {
        if line.iter().all(|byte| *byte == separator || is_blank(*byte)) {
            return if line.contains(&separator) { self.empty_row(false) } else { self.blank_line() };
        }
        self.add_pending_rows()?;
        let (mut offset, mut position) = (0, 0);
        while offset <= line.len() {
            while offset < line.len() && line[offset] == b' ' {
                offset += 1;
            }
            let ends = |end: usize| end == line.len() || line[end] == separator;
            let column = self.fast_columns.get(position).copied().unwrap_or(FastColumn::Other);
            let number = match column {
                // In a comma-separated table, a number with a decimal comma must be quoted.
                FastColumn::Number(_) if self.decimals == Decimals::Comma => {
                    (separator != b',').then(|| parse_float_until::<b','>(line, offset, separator)).flatten()
                }
                FastColumn::Number(_) if self.watches_points => {
                    parse_float_until::<NO_POINT>(line, offset, separator)
                }
                FastColumn::Number(_) => parse_float_until::<b'.'>(line, offset, separator),
                FastColumn::Category(_) | FastColumn::Other => None,
            };
            match (column, number) {
                (FastColumn::Number(column), Some((value, end)))
                    if ends(end) && (value as f32).is_finite() =>
                {
                    if is_wide_integer(value) {
                        self.record_wide_text(column, &line[offset..end]);
                    }
                    self.values[column as usize] = self.subtract_origin(column as usize, value);
                    offset = end + 1;
                }
                (FastColumn::Category(category), _) => {
                    let bytes = offset..field_end(line, offset, separator);
                    offset = bytes.end + 1;
                    if self.categories.has_dictionary() {
                        self.categories.prefetch(category, &line[bytes.clone()]);
                        self.deferred_categories.push(DeferredCategory { position, category, bytes });
                    } else {
                        self.parse_category(position, category, line[bytes].trim_ascii())?;
                    }
                }
                _ => {
                    // Parse the deferred fields first, so that an error names the first invalid field.
                    self.parse_deferred_categories(line)?;
                    let end = field_end(line, offset, separator);
                    self.parse_field(position, line[offset..end].trim_ascii())?;
                    offset = end + 1;
                }
            }
            position += 1;
        }
        self.parse_deferred_categories(line)?;
        self.end_row(position)
    }

    fn parse_deferred_categories(&mut self, line: &[u8]) -> ParseResult<()> {
        let mut deferred = std::mem::take(&mut self.deferred_categories);
        for DeferredCategory { position, category, bytes } in deferred.drain(..) {
            self.parse_category(position, category, line[bytes].trim_ascii())?;
        }
        self.deferred_categories = deferred;
        Ok(())
    }

    /// Parses a row that is already split into fields.
    pub(super) fn parse_row<'f>(
        &mut self,
        fields: impl Iterator<Item = &'f [u8]> + Clone,
    ) -> ParseResult<()> {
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

    /// Calls [`PrecisionCheck::add_wide_text`] if the precision is checked.
    fn record_wide_text(&mut self, column: u32, text: &[u8]) -> bool {
        self.precision.as_mut().is_some_and(|precision| precision.add_wide_text(column, text))
    }

    /// Subtracts the origin of feature `column` from `value`.
    #[inline(always)]
    fn subtract_origin(&self, column: usize, value: f64) -> f64 {
        value - self.plan.names.origins.get(column).unwrap_or(&0.0)
    }

    /// Ends a row of `count` fields.
    fn end_row(&mut self, count: usize) -> ParseResult<()> {
        if count != self.plan.roles.len() {
            return Err(self.field_count_error(count));
        }
        let (label, weight) = (std::mem::replace(&mut self.label, Label::None), self.weight.take());
        if std::mem::take(&mut self.is_dropped) {
            self.stats
                .dropped_rows
                .push((self.rows.len() + self.stats.dropped_rows.len()) as u64 + self.stats.zero_weight_rows);
            self.discard_row();
            return Ok(());
        }
        if weight == Some(0.0) && self.reader.is_training() {
            self.stats.zero_weight_rows += 1;
            self.discard_row();
            return Ok(());
        }
        match self.nonzero_features.as_ref().filter(|features| features.len() < self.values.len()) {
            None => {
                self.rows.set_entries(&self.values);
                self.precision.iter_mut().for_each(|precision| precision.add_dense(&self.values));
            }
            Some(features) => {
                let value_of = |column: u32| self.values[column as usize];
                let entries = features.iter().map(|column| (*column, value_of(*column)));
                entries.clone().for_each(|(column, value)| self.rows.add_entry(column, value as f32));
                self.precision.iter_mut().for_each(|precision| precision.add(entries.clone(), value_of));
            }
        }
        if !self.plan.names.categories.is_empty() {
            self.categories.count_row(&self.one_hot);
            self.rows.set_one_hot(&self.one_hot);
            self.one_hot.clear();
        }
        self.words.iter_mut().for_each(WordCounter::end_row);
        match label {
            Label::ClassText => self.rows.end_row(self.labels.position(&self.class)),
            Label::ClassPosition(position) => self.rows.end_row(position),
            Label::Target(target) => self.rows.end_row_with_target(target),
            Label::None => {
                self.stats.unlabeled_rows += 1;
                match (self.is_regression, self.reader.training_data) {
                    (true, _) => self.rows.end_row_with_target(0.0),
                    (false, Some(_)) => self.rows.end_row(UNKNOWN),
                    (false, None) => self.rows.end_row(0), // unlabeled training rows form a single class
                }
            }
        }
        weight.into_iter().for_each(|weight| self.rows.set_weight(weight));
        Ok(())
    }

    fn discard_row(&mut self) {
        self.one_hot.clear();
        self.words.iter_mut().for_each(WordCounter::discard_row);
    }

    pub(super) fn finish(mut self) -> ParsedSplit {
        self.stats.rows = self.rows.len() as u64;
        self.stats.labels = self.labels.list;
        for (column, value) in self.categories.rounded_values() {
            self.stats.rounded_categories.entry(column).or_insert_with(|| value.into());
        }
        ParsedSplit {
            rows: self.rows,
            categories: self.categories,
            words: self.words,
            stats: self.stats,
            precision: self.precision.unwrap_or_default(),
        }
    }
}

impl RowParser<'_> {
    /// Parses the field at position `position` of the current row.
    fn parse_field(&mut self, position: usize, field: &[u8]) -> ParseResult<()> {
        if self.watches_points {
            self.record_point(position, field);
        }
        let text = || std::str::from_utf8(field).unwrap_or("?");
        let parsed = match self.plan.roles.get(position).copied() {
            Some(Role::Number(column)) => self.parse_feature(position, column as usize, text()),
            Some(Role::Categorical(category)) => return self.parse_category(position, category, field),
            Some(Role::Text) => {
                self.words.iter_mut().for_each(|words| words.add_text(text()));
                Ok(())
            }
            Some(Role::Label) => self.parse_label(position, text()),
            Some(Role::Weight) => self.parse_row_weight(position, text()),
            Some(Role::Empty) if !field.is_empty() => {
                return Err(format!(
                    "unexpected value {:?} in column {position}, which has no name",
                    excerpt(field)
                ));
            }
            Some(Role::Vector(_) | Role::Skip | Role::Empty) | None => Ok(()),
        };
        parsed.map_err(|message| self.reject_value(message))
    }

    /// Records that the plan does not accept a value of the current line, and returns `message`.
    #[cold]
    fn reject_value(&mut self, message: String) -> String {
        self.bad_value = Some(BadValue { message: message.clone(), lines_back: 0 });
        message
    }

    /// Records text such as `none` that counts as missing in training data, where it may be meant as a value.
    fn record_missing_marker(&mut self, position: usize, field: &str) {
        if self.reader.is_training() && !field.is_empty() {
            self.stats.missing_markers.entry(position).or_default().add(field);
        }
    }

    /// Parses a number, or returns `None` if it is missing.
    fn parse_number(&mut self, position: usize, field: &str) -> ParseResult<Option<f64>> {
        let value = self.plan.number(position, field);
        if value.is_some() {
            self.record_doubtful_mark(position, field);
            return Ok(value);
        }
        if is_missing(field) {
            // A marker is the usual way to write a missing number in a text file, but data frames have nulls.
            if self.reader.is_dataframe {
                self.record_missing_marker(position, field);
            }
            return Ok(None);
        }
        let (column_name, format) = (&self.plan.column_names[position], &self.plan.formats[position]);
        let parses_with = |decimals| {
            numbers::parse(field, decimals, &format.unit).is_some_and(|value| (value as f32).is_finite())
        };
        let snippet = excerpt(field.as_bytes());
        if let Some((_, mark)) = [(Decimals::Point, "point"), (Decimals::Comma, "comma")]
            .into_iter()
            .find(|(decimals, _)| parses_with(*decimals))
        {
            return Err(format!(
                "value {snippet:?} (column {column_name:?}) is a number only with --decimal {mark}; other numbers use a different decimal mark"
            ));
        }
        if format.is_declared {
            self.stats.unusable_values.entry(position).or_default().add(field);
            return Ok(None);
        }
        if !format.unit.is_empty() && FormattedNumber::split(field).is_some() {
            return Err(format!(
                "value {snippet:?} is not in {}, the unit of column {column_name:?}",
                format.unit
            ));
        }
        Err(format!("{} (column {column_name:?})", bad_number(field.as_bytes(), "value")))
    }

    fn parse_feature(&mut self, position: usize, column: usize, field: &str) -> ParseResult<()> {
        let value = self.parse_number(position, field)?;
        if value.is_some_and(is_wide_integer) {
            self.record_wide_text(column as u32, field.as_bytes());
        }
        let column_name = &self.plan.column_names[position];
        self.values[column] = match (value, self.missing, self.reader.training_data) {
            (Some(value), ..) => self.subtract_origin(column, value),
            (None, Missing::Drop, _) => {
                self.is_dropped = true;
                0.0
            }
            // NaN is a placeholder, which is replaced once the column's mean is known.
            (None, Missing::Mean, None) => f64::NAN,
            (None, Missing::Mean, Some(training_data)) => f64::from(*training_data.names.means.get(column).ok_or_else(|| {
                format!("no value in column {column_name:?}, and the model stores no means; train it again or use --missing drop")
            })?),
            (None, Missing::Refuse, _) if field.is_empty() => return Err(format!("no value in column {column_name:?}")),
            (None, Missing::Refuse, _) => return Err(format!("{} (column {column_name:?})", bad_number(field.as_bytes(), "value"))),
        };
        Ok(())
    }

    fn parse_label(&mut self, position: usize, field: &str) -> ParseResult<()> {
        if self.is_regression {
            if let Some(target) = self.parse_number(position, field)? {
                self.label = Label::Target(target);
                return Ok(());
            }
        } else if !self.is_missing_label(field) {
            self.class.clear();
            self.class.extend_from_slice(field.as_bytes());
            self.label = Label::ClassText;
            return Ok(());
        }
        if self.reader.purpose == Purpose::EvaluationOrPrediction
            || self.reader.options.ignores_labels() && !self.reader.is_training()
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
                || self.is_regression
                || self.plan.is_numeric_label
                || !self.reader.is_training()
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
        let ignores_labels = self.reader.options.ignores_labels();
        if !is_missing(field) || ignores_labels && self.reader.is_training() && self.missing != Missing::Drop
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

    fn parse_row_weight(&mut self, position: usize, field: &str) -> ParseResult<()> {
        self.is_dropped |= is_missing(field) && self.missing != Missing::Refuse;
        if !self.is_dropped {
            self.record_doubtful_mark(position, field);
            self.weight = Some(parse_weight(
                field.as_bytes(),
                self.plan.column_decimals(position),
                &self.plan.column_names[position],
            )?);
        }
        Ok(())
    }

    /// One-hot encodes a categorical value. A missing or unseen value sets none of the column's features.
    #[inline(always)]
    fn parse_category(&mut self, position: usize, category: usize, field: &[u8]) -> ParseResult<()> {
        match self.categories.encode(category, field) {
            Ok(Some(id)) => self.one_hot.push(id),
            Ok(None) => self.skip_missing_category(position, field)?,
            Err(message) => return Err(self.reject_value(message)),
        }
        Ok(())
    }

    fn skip_missing_category(&mut self, position: usize, field: &[u8]) -> ParseResult<()> {
        let field = std::str::from_utf8(field).unwrap_or("?");
        if self.missing == Missing::Refuse {
            let marker =
                if field.is_empty() { String::new() } else { format!(" ({field:?} counts as missing)") };
            let message = format!("no value in column {:?}{marker}", self.plan.column_names[position]);
            return Err(self.reject_value(message));
        }
        self.is_dropped |= self.missing == Missing::Drop;
        self.record_missing_marker(position, field);
        Ok(())
    }
}
