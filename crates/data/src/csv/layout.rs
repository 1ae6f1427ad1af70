//! Detection of the separator, header and first row of a table. New data may have too few rows for detection,
//! so the training schema resolves any ambiguity.

use super::columns::unique_names;
use crate::Kind;
use crate::input::Input;
use crate::multi_file::{
    FirstTable, Subheader, find_repeated_header, include_leading_rows, read_subheader,
    without_byte_order_mark,
};
use crate::reader::Reader;
use dunlin_error::Result;
use dunlin_text::{
    AmbiguousDialect, Decimals, Dialect, Hints, LABEL_NAMES, Row, Separator, is_missing, parse_number, rows,
    sniff,
};
use std::collections::HashSet;

pub(super) struct Layout {
    pub(super) dialect: Dialect,
    pub(super) subheader: Subheader,
    /// A warning about a first row that is read as data.
    pub(super) warning: Option<String>,
    /// The decimal mark in the first rows, for recognizing the rows of later files. A `dialect` from the training header has
    /// none, so that a text column cannot change how the features are parsed.
    first_decimals: Decimals,
    /// The hints for detecting the dialect of the remaining files of a dataset.
    hints: Hints,
    rules: Rules,
}

/// How the lines below the first header are read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rules {
    /// Repeated headers and footnotes are skipped.
    Text,
    /// As older releases read text.
    LegacyText,
    /// Every row is data.
    Typed,
}

/// A line below the header that is not a row of data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ExtraLine {
    /// A copy of the header, as concatenated files have.
    Header,
    /// Text without separators, such as `Source: census`. It is allowed only below the last row of a file.
    Footnote,
}

impl Layout {
    /// Detects the layout from `head`, the first lines of the table.
    pub(super) fn detect(head: &str, reader: Reader) -> std::result::Result<Layout, AmbiguousDialect> {
        let mut hints = reader.options.hints(false);
        let known_dialect = with_training_header(head, reader);
        let first_decimals = known_dialect
            .as_ref()
            .map(|_| sniff(head, &hints).map_or(Decimals::Point, |found| found.decimals));
        let mut dialect = match known_dialect {
            Some(dialect) if reader.schema.is_some_and(|schema| schema.has_subheader) => {
                sniff_with_schema(head, hints, reader)
                    .ok()
                    .filter(|stacked| stacked.names == dialect.names)
                    .unwrap_or(dialect)
            }
            Some(dialect) => dialect,
            None => correct_for_text(sniff_with_schema(head, hints, reader)?, head, reader),
        };
        let warning = find_repeated_header(head, &mut dialect, reader, |head| Ok(sniff(head, &hints).ok()))?;
        include_leading_rows(head, &mut dialect, reader);
        hints.decimals.get_or_insert(if dialect.decimals == Decimals::Comma {
            Decimals::Comma
        } else {
            Decimals::Point
        });
        let subheader = read_subheader(head, &dialect);
        let rules = if reader.legacy_rules { Rules::LegacyText } else { Rules::Text };
        let first_decimals = first_decimals.unwrap_or(dialect.decimals);
        Ok(Layout { dialect, subheader, warning, first_decimals, hints, rules })
    }

    /// Returns the layout of a table that is not stored as text.
    pub(super) fn of_typed_table(dialect: Dialect) -> Layout {
        let first_decimals = dialect.decimals;
        Layout {
            dialect,
            subheader: Subheader::new(),
            warning: None,
            first_decimals,
            hints: Hints::default(),
            rules: Rules::Typed,
        }
    }

    /// Returns a `line` of the table without a byte order mark.
    #[inline(always)]
    pub(super) fn unmarked<'l>(&self, line: &'l [u8]) -> &'l [u8] {
        without_byte_order_mark(line, self.rules == Rules::LegacyText)
    }

    /// Returns the kind of non-data line that has these fields, or `None` for a row of data.
    pub(super) fn extra_line<'f>(&self, mut fields: impl Iterator<Item = &'f [u8]>) -> Option<ExtraLine> {
        let (names, first) = (&self.dialect.names, fields.next().filter(|_| self.rules == Rules::Text)?);
        if names.len() > 1 && first == names[0].as_bytes() {
            let is_text = |name: &String| parse_number(name, Decimals::Plain).is_none();
            let is_header = fields.eq(names[1..].iter().map(String::as_bytes)) && names.iter().all(is_text);
            return is_header.then_some(ExtraLine::Header);
        }
        // A truncated row can also consist of one field, but that field rarely contains several words.
        let is_phrase = || first.contains(&b' ') && !first[0].is_ascii_digit() && self.width() > 2;
        (is_phrase() && fields.next().is_none()).then_some(ExtraLine::Footnote)
    }

    /// Returns a warning if at least half of the column names look like the values below them in `sample`. The header
    /// may then be a data row with a malformed number.
    pub(super) fn doubtful_header_warning(&self, sample: &[Row]) -> Option<String> {
        let Dialect { names, decimals, .. } = &self.dialect;
        let number = |field: &String| parse_number(field, *decimals);
        let column = |position: usize| sample.iter().filter_map(move |row| row.fields.get(position));
        let looks_like_data = |(position, name): &(usize, &String)| match number(name) {
            Some(_) => column(*position).any(|field| number(field).is_some()),
            None => is_missing(name) && *position > 0 || column(*position).any(|field| field == *name),
        };
        let (like_data, others): (Vec<_>, Vec<_>) = names.iter().enumerate().partition(looks_like_data);
        let (_, text) = others.iter().find(|(position, name)| {
            !name.is_empty() && column(*position).any(|field| number(field).is_some())
        })?;
        // Positions, years and wavelengths are common names, but a few values may be sorted by chance.
        let numbers: Vec<f64> = names.iter().filter_map(number).collect();
        let has_equal_steps = numbers.windows(3).all(|run| run[1] - run[0] == run[2] - run[1]);
        let is_series = numbers.len() > (if has_equal_steps { 2 } else { 7 })
            && (numbers.is_sorted_by(f64::lt) || numbers.is_sorted_by(f64::gt));
        let is_convincing = is_series && text.starts_with(char::is_alphabetic)
            || LABEL_NAMES.contains(&text.to_lowercase().as_str())
            || like_data.iter().all(|(_, name)| name.is_empty());
        (like_data.len() >= others.len() && !is_convincing && self.hints.header.is_none()).then(|| {
            format!(
                "the first row is used as the header only because {text:?} is not a number; correct that value if it is \
                 a data row, or confirm with --header yes"
            )
        })
    }

    pub(super) fn width(&self) -> usize {
        self.dialect.width.max(self.dialect.names.len())
    }

    /// Advances `input` to the first row.
    pub(super) fn skip_header(&self, input: &mut Input) -> Result<()> {
        input.skip(self.dialect.first_line - 1)?;
        input.concatenate_files(Some(FirstTable {
            name: input.name().into(),
            dialect: Dialect { decimals: self.first_decimals, ..self.dialect.clone() },
            subheader: self.subheader.clone(),
            hints: self.hints,
            legacy_rules: self.rules == Rules::LegacyText,
        }));
        Ok(())
    }
}

/// Returns whether the first line of `input` names all feature columns of the training table.
pub(crate) fn has_training_header(input: &mut Input, reader: Reader) -> Result<bool> {
    Ok(expects_header(reader) && with_training_header(&input.first_lines()?, reader).is_some())
}

fn expects_header(reader: Reader) -> bool {
    reader.training_data.is_some_and(|data| data.shape.kind == Kind::Labelled || reader.expects_text())
        && reader.schema.is_some_and(|schema| schema.header == Some(true))
        && reader.options.header != Some(false)
}

fn names_all_features(dialect: &Dialect, reader: Reader) -> bool {
    let names: HashSet<String> =
        unique_names(&dialect.names).iter().map(|name| name.to_lowercase()).collect();
    reader.training_data.is_some_and(|data| {
        data.feature_columns(reader.schema).all(|name| names.contains(&name.to_lowercase()))
    })
}

fn with_training_header(head: &str, reader: Reader) -> Option<Dialect> {
    let has_header_width = |dialect: &Dialect| {
        rows(head, dialect).flatten().take(1).all(|row| row.fields.len() == dialect.width)
    };
    // Tabs come first, so that commas and spaces do not split a single column.
    let separators = b"\t,;|".iter().filter(|_| expects_header(reader));
    separators
        .filter_map(|separator| with_header(head, *separator))
        .find(|dialect| names_all_features(dialect, reader) && has_header_width(dialect))
}

/// Returns the dialect that uses `separator` and treats the first row as the header.
fn with_header(head: &str, separator: u8) -> Option<Dialect> {
    let dialect = Dialect {
        separator: Separator::Byte(separator),
        decimals: Decimals::Plain,
        width: 0,
        names: Vec::new(),
        first_line: 1,
    };
    let header = rows(head, &dialect).next()?.ok()?;
    let mut splitter = dunlin_text::FieldSplitter::new(dialect.separator);
    let extra_lines =
        head.lines().skip(header.line - 1).position(|line| splitter.add(line.as_bytes()) != Ok(false))?;
    Some(Dialect {
        width: header.fields.len(),
        names: header.fields,
        first_line: header.line + extra_lines + 1,
        ..dialect
    })
}

/// Replaces a separator that was detected within the sentences of a text column.
fn correct_for_text(detected: Dialect, head: &str, reader: Reader) -> Dialect {
    let has_no_header =
        reader.options.header.or(reader.schema.and_then(|schema| schema.header)) == Some(false);
    let separator = match (reader.text_schema().and_then(|text| text.separator), detected.separator) {
        (Some(separator), _) if has_no_header => separator,
        (_, Separator::Blanks | Separator::Colons) if reader.expects_text() || reader.reads_documents() => {
            b','
        }
        _ => return detected,
    };
    match with_header(head, separator).filter(|dialect| dialect.separator != detected.separator) {
        Some(dialect) if has_no_header => Dialect { names: Vec::new(), first_line: 1, ..dialect },
        dialect => dialect.unwrap_or(detected),
    }
}

fn sniff_with_schema(
    head: &str,
    hints: Hints,
    reader: Reader,
) -> std::result::Result<Dialect, AmbiguousDialect> {
    // An ambiguous decimal mark is resolved later, from the numeric columns alone.
    let sniff_with = |header| {
        sniff(head, &Hints { header, ..hints }).or_else(|_| {
            let dialect =
                sniff(head, &Hints { header, decimals: hints.decimals.or(Some(Decimals::Point)), ..hints })?;
            Ok(Dialect { decimals: Decimals::Plain, ..dialect })
        })
    };
    let detected = sniff_with(hints.header);
    if hints.header.is_some() || detected.as_ref().is_ok_and(|dialect| names_all_features(dialect, reader)) {
        return detected;
    }
    match reader.schema.and_then(|schema| schema.header) {
        Some(true) => sniff_with(Some(true))
            .ok()
            .filter(|dialect| names_all_features(dialect, reader))
            .map_or(detected, Ok),
        // The training file had no header. A row of text above numbers is still detected as a header, but a
        // table without numeric features must follow the schema.
        Some(false)
            if detected.is_err() || reader.training_data.is_some_and(|data| data.names.means.is_empty()) =>
        {
            sniff_with(Some(false))
        }
        _ => detected,
    }
}
