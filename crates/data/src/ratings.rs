//! The reader for ratings: rows with a user, an item and a rating, separated by tabs, commas, semicolons,
//! `|`, `::` or spaces.
//!
//! | Layout | Interpretation |
//! |---|---|
//! | no header | `user item rating [time]` |
//! | no header, implicit feedback ([`ReadOptions::deeds`]) | `user item [count] [time]`; the count defaults to 1 |
//! | header | columns are matched by name, in any order (see `columns`); `--columns` overrides this |
//! | Netflix Prize | a line such as `17:` names the item for the `user,rating,date` lines below it |
//!
//! If all user IDs are integers, they are indexed in ascending order, and otherwise in order of first
//! appearance. The same holds for item IDs. Well-formed lines are split in place. Lines with quotes or
//! missing values go through the general table parser.

mod builder;
mod checksum;
mod columns;
mod ids;
mod layout;
mod lookup;
mod matching;
#[cfg(test)]
mod tests;
pub(crate) mod typed;

use super::collective::Group;
use super::csv::numbers::{DecimalEvidence, MarkCheck};
use super::csv::{TOTAL_ROW_LABELS, is_missing_class};
use super::input::Input;
use super::messages::{count_with_noun, dropped_rows_warning, excerpt};
use super::multi_file::{FirstTable, Subheader, read_head, without_byte_order_mark};
use super::parse::{
    NO_POINT, ParseResult, bad_number, field_end, is_blank, parse_float_until, skip_blanks, token_end,
};
use super::reader::{LoadedData, Purpose, Reader};
use super::spellings::{find_equivalent, is_in_scientific_notation};
use super::splits::{Boundary, Splits};
use super::{Contents, Data, DetectedFormat, Missing, Notes, ReadOptions, Schema, UNKNOWN};
pub(crate) use builder::{RatingsBuilder, from_indexed, sort_by_user};
pub use checksum::{PairChecksum, PairHasher, TrainingPairs};
pub(crate) use columns::RatingsEvidence;
use columns::{ABSENT, ColumnPositions, ITEM, RATING, ROLES, USER};
pub(crate) use columns::{find_named_columns, is_user_name};
use dunlin_error::{Error, Result};
use dunlin_text::{Decimals, FieldSplitter, Hints, Row, Separator, is_missing, parse_number, rows, sniff};
use ids::Ids;
use layout::Layout;
pub(crate) use matching::find_training_user;
use serde::{Deserialize, Serialize};
use std::io::Write;

/// The share of ratings with an unknown ID from which the columns of a new file may be in another order than assumed.
const SUSPICIOUS_UNKNOWN_SHARE: f64 = 0.02;
/// The role of a column that is not the user, the item or the rating. Roles index the fields in
/// [`LineFormat::parse_fast`].
const OTHER_ROLE: u8 = 3;

/// The hint for training data that has users and items but no ratings.
const NO_RATINGS_HINT: &str = "; `dunlin train implicit` learns from users and items alone";

/// The advice for options that select the columns of other tables.
pub(crate) const SELECT_COLUMNS: &str = "use --columns user=NAME,item=NAME,rating=NAME";

/// The error for a row to predict that has no values and is followed by other rows.
const EMPTY_ROW_ERROR: &str = "the row has no user and no item; add --missing drop";

/// The rules for parsing the lines of a file.
struct LineFormat {
    separator: Separator,
    decimals: Decimals,
    /// Whether the decimal mark is still open, and a point may group thousands. The fast paths skip such ratings.
    watches_points: bool,
    /// The role of each column: [`USER`], [`ITEM`], [`RATING`] or [`OTHER_ROLE`].
    roles: Vec<u8>,
    /// The rating that every row gets if ratings are not read: in prediction, and in implicit feedback
    /// without counts.
    constant_rating: Option<f32>,
    /// The current item, in the Netflix Prize layout.
    current_item: Option<Vec<u8>>,
}

impl LineFormat {
    /// Works like [`LineFormat::parse_fast`] in a single pass, for the most common lines: their IDs are integers, and
    /// nothing surrounds their separators.
    #[inline(always)]
    fn parse_integers(&self, line: &[u8]) -> Option<([u64; 2], f32)> {
        let Separator::Byte(separator @ (b',' | b';' | b'\t' | b'|')) = self.separator else { return None };
        let (mut ids, mut rating, mut start) = ([None; 2], self.constant_rating, 0);
        for role in &self.roles {
            let first = *line.get(start)?;
            let end = match usize::from(*role) {
                role @ (USER | ITEM) => {
                    let (id, end) = Ids::integer_at(line, start)?;
                    ids[role] = Some(id);
                    end
                }
                RATING => {
                    let (value, end) = self.parse_rating(line, start, separator)?;
                    rating = Some(value);
                    end
                }
                _ if first == b'"' || is_blank(first) => return None,
                _ => field_end(line, start, separator),
            };
            if line.get(end).is_some_and(|byte| *byte != separator) {
                return None;
            }
            start = end + 1;
        }
        // In the Netflix Prize layout, no column has the item.
        (start > line.len()).then_some(([ids[USER]?, ids[ITEM]?], rating?))
    }

    /// Parses a finite rating from `offset` to whitespace or the byte `stop`. Also returns its end.
    #[inline(always)]
    fn parse_rating(&self, line: &[u8], offset: usize, stop: u8) -> Option<(f32, usize)> {
        let (value, end) = match self.decimals {
            // The parser would take a separating comma for the decimal mark.
            Decimals::Comma if stop == b',' => None,
            Decimals::Comma => parse_float_until::<b','>(line, offset, stop),
            Decimals::Plain if self.watches_points => parse_float_until::<NO_POINT>(line, offset, stop),
            Decimals::Plain | Decimals::Point => parse_float_until::<b'.'>(line, offset, stop),
        }?;
        (value as f32).is_finite().then_some((value as f32, end))
    }

    /// Returns the user, item and rating of a line that has one field per column, no quotes and no missing
    /// values. Returns `None` for any other line.
    #[inline(always)]
    fn parse_fast<'l>(&'l self, line: &'l [u8]) -> Option<(&'l [u8], &'l [u8], f32)> {
        let mut fields_by_role = [&line[..0]; 4];
        let (mut rest, mut count) = (Some(line), 0);
        while let Some(remaining) = rest {
            let (field, next) = split_field(self.separator, remaining);
            if field.first() == Some(&b'"') {
                return None;
            }
            fields_by_role[usize::from(*self.roles.get(count)? & 3)] = field;
            (rest, count) = (next, count + 1);
        }
        let [user, item, rating, _] = fields_by_role;
        let item = self.current_item.as_deref().unwrap_or(item);
        if let Some(value) = self.constant_rating {
            let is_complete = count == self.roles.len() && !user.is_empty() && !item.is_empty();
            return is_complete.then_some((user, item, value));
        }
        let (value, end) = self.parse_rating(rating, 0, b' ')?;
        let is_complete = count == self.roles.len() && end == rating.len();
        (is_complete && !user.is_empty() && !item.is_empty()).then_some((user, item, value))
    }
}

/// Returns the first field of `rest`, trimmed, and the bytes after its separator.
#[inline(always)]
fn split_field(separator: Separator, rest: &[u8]) -> (&[u8], Option<&[u8]>) {
    let (end, width) = match separator {
        // Fields are a few bytes long, so a plain loop is faster than `memchr`.
        Separator::Byte(byte) => (rest.iter().position(|other| *other == byte), 1),
        Separator::Colons => (rest.windows(2).position(|pair| pair == b"::"), 2),
        Separator::Blanks => {
            let rest = &rest[skip_blanks(rest, 0)..];
            let end = token_end(rest, 0);
            let next = skip_blanks(rest, end);
            return (&rest[..end], (next < rest.len()).then_some(&rest[next..]));
        }
    };
    let mut field = &rest[..end.unwrap_or(rest.len())];
    while let [first, inner @ ..] = field
        && is_blank(*first)
    {
        field = inner;
    }
    while let [inner @ .., last] = field
        && is_blank(*last)
    {
        field = inner;
    }
    (field, end.map(|end| &rest[end + width..]))
}

/// Counts of the rows of one split or of consecutive splits.
#[derive(Default, Serialize, Deserialize)]
struct ParseStats {
    /// The number of rows, including dropped ones.
    rows: u64,
    /// The number of empty rows at the ends of the files.
    trailing_empty_rows: u64,
    repeated_headers: u64,
    /// The zero-based positions of the rows that were dropped because of missing values.
    dropped_rows: Vec<u64>,
    /// The number of user-item pairs without a rating.
    unrated: u64,
    /// The first user ID and the first item ID that are floats too large to be exact.
    rounded_ids: [Option<String>; 2],
    /// The evidence of the ratings; see [`LineFormat::watches_points`].
    decimals: DecimalEvidence,
    /// The evidence of the ratings for which [`MarkCheck::is_doubtful`] holds.
    doubtful_marks: DecimalEvidence,
}

impl ParseStats {
    fn record_doubtful_mark(&mut self, check: Option<MarkCheck>, rating: &str) {
        if check.is_some_and(|check| check.is_doubtful(rating)) {
            self.doubtful_marks.add_doubtful(rating);
        }
    }

    fn append(mut self, next: ParseStats) -> ParseStats {
        self.dropped_rows.extend(next.dropped_rows.iter().map(|row| self.rows + row));
        self.rows += next.rows;
        self.trailing_empty_rows += next.trailing_empty_rows;
        self.repeated_headers += next.repeated_headers;
        self.unrated += next.unrated;
        self.decimals.merge(&next.decimals);
        self.doubtful_marks.merge(&next.doubtful_marks);
        for (first, later) in self.rounded_ids.iter_mut().zip(next.rounded_ids) {
            *first = first.take().or(later);
        }
        self
    }
}

/// The parser state and the ratings parsed so far.
struct RatingsParser {
    format: LineFormat,
    columns: ColumnPositions,
    mark_check: Option<MarkCheck>,
    /// The fields of a repeated header. It is empty if there is none, or if it cannot be told from a row.
    header: Vec<Vec<u8>>,
    missing: Missing,
    /// Whether a row of empty fields counts as a row, as it does for prediction.
    keeps_empty_rows: bool,
    /// The number of empty rows since the last complete row. They are an error unless they end the file.
    pending_empty_rows: u64,
    stats: ParseStats,
    splitter: FieldSplitter,
    /// Whether a quoted field continues on the next line.
    is_in_quoted_field: bool,
    builder: RatingsBuilder,
}

impl RatingsParser {
    /// Creates a parser for a table with this `layout`.
    fn new(layout: &Layout, reader: Reader, builder: RatingsBuilder) -> RatingsParser {
        let (dialect, mut columns) = (&layout.dialect, layout.columns.clone());
        let (options, is_prediction) = (reader.options, reader.purpose == Purpose::Prediction);
        if is_prediction {
            columns.by_role[RATING] = ABSENT;
        }
        let mut roles = vec![OTHER_ROLE; dialect.width.min(*columns.width.end())];
        for (role, position) in (0..).zip(columns.by_role) {
            roles.get_mut(position).into_iter().for_each(|slot| *slot = role);
        }
        let constant_rating = (is_prediction
            || options.is_implicit_feedback() && columns.by_role[RATING] == ABSENT)
            .then_some(1.0);
        let format = LineFormat {
            separator: dialect.separator,
            decimals: dialect.decimals,
            watches_points: dialect.decimals == Decimals::Plain
                && reader.may_group_with_points(dialect.separator),
            roles,
            constant_rating,
            current_item: None,
        };
        let is_text = dialect.names.iter().all(|name| parse_number(name, Decimals::Plain).is_none());
        let names = dialect.names.iter().filter(|_| is_text && !reader.legacy_rules);
        let header = names.map(|name| name.clone().into_bytes()).collect();
        let (splitter, missing) = (FieldSplitter::new(dialect.separator), options.missing);
        RatingsParser {
            format,
            columns,
            mark_check: layout.mark_check,
            header,
            missing,
            keeps_empty_rows: is_prediction,
            pending_empty_rows: 0,
            stats: ParseStats::default(),
            splitter,
            is_in_quoted_field: false,
            builder,
        }
    }

    /// Creates a parser for the Netflix Prize layout: `user,rating[,date]` lines below each item.
    fn netflix(options: &ReadOptions, builder: RatingsBuilder) -> RatingsParser {
        let separator = Separator::Byte(b',');
        let (rating_role, rating_position, constant_rating) =
            if options.ignores_ratings() { (OTHER_ROLE, ABSENT, Some(1.0)) } else { (RATING as u8, 1, None) };
        let (roles, current_item) = (vec![USER as u8, rating_role, OTHER_ROLE], Some(Vec::new()));
        let format = LineFormat {
            separator,
            decimals: Decimals::Plain,
            watches_points: false,
            roles,
            constant_rating,
            current_item,
        };
        let columns = ColumnPositions {
            by_role: [0, 3, rating_position],
            width: 2..=3,
            rating: String::new(),
            remark: None,
        };
        let splitter = FieldSplitter::new(separator);
        RatingsParser {
            format,
            columns,
            mark_check: None,
            header: Vec::new(),
            missing: options.missing,
            keeps_empty_rows: false,
            pending_empty_rows: 0,
            stats: ParseStats::default(),
            splitter,
            is_in_quoted_field: false,
            builder,
        }
    }

    #[inline(always)]
    fn parse_line(&mut self, line: &[u8]) -> ParseResult<()> {
        if self.is_in_quoted_field || self.pending_empty_rows > 0 {
            return self.parse_slow(line);
        }
        if self.builder.has_integer_ids()
            && let Some((ids, rating)) = self.format.parse_integers(line)
        {
            return self.builder.add_integers(ids, rating);
        }
        match self.format.parse_fast(line) {
            Some((user, item, rating)) if !self.lacks_id(user, item) && !self.may_be_header(user) => {
                self.builder.add(user, item, rating)
            }
            _ => self.parse_slow(line),
        }
    }

    /// Returns whether an ID is empty or, if incomplete rows are dropped, a marker such as `NA`.
    #[inline(always)]
    fn lacks_id(&self, user: &[u8], item: &[u8]) -> bool {
        let is_marker =
            |id: &[u8]| !id[0].is_ascii_digit() && std::str::from_utf8(id).is_ok_and(is_missing_class);
        user.is_empty()
            || item.is_empty()
            || (self.missing == Missing::Drop && (is_marker(user) || is_marker(item)))
    }

    #[inline(always)]
    fn may_be_header(&self, user: &[u8]) -> bool {
        self.header.get(self.columns.by_role[USER]).is_some_and(|name| name == user)
    }

    /// Parses a line that is blank, repeats the header, starts an item's block, is invalid, or contains quotes,
    /// a thousands separator or a watched point.
    #[cold]
    fn parse_slow(&mut self, line: &[u8]) -> ParseResult<()> {
        if let Some(item) = parse_item_line(line).filter(|_| self.format.current_item.is_some()) {
            self.format.current_item = Some(item.to_vec());
            return Ok(());
        }
        self.is_in_quoted_field = !self.splitter.add(line)?;
        let fields: Vec<&[u8]> = self.splitter.fields().collect();
        let is_empty = fields.iter().all(|field| field.is_empty());
        if self.is_in_quoted_field || (is_empty && !(self.keeps_empty_rows && fields.len() > 1)) {
            return Ok(());
        }
        if is_empty && self.missing != Missing::Drop {
            self.pending_empty_rows += 1;
            return Ok(());
        }
        if self.pending_empty_rows > 0 {
            return Err(EMPTY_ROW_ERROR.into());
        }
        let field = |role: usize| fields.get(self.columns.by_role[role]).copied().unwrap_or_default();
        let (user, item, rating) =
            (field(USER), self.format.current_item.as_deref().unwrap_or(field(ITEM)), field(RATING));
        if fields == self.header {
            self.stats.repeated_headers += 1;
            return Ok(());
        }
        let has_valid_width = self.columns.width.contains(&fields.len())
            || fields
                .get(*self.columns.width.end()..)
                .is_some_and(|extra_fields| extra_fields.iter().all(|field| field.is_empty()));
        if self.columns.by_role[RATING] == ABSENT && has_valid_width && !self.lacks_id(user, item) {
            self.stats.unrated += u64::from(self.format.constant_rating.is_none());
            return self.builder.add(user, item, self.format.constant_rating.unwrap_or(0.0));
        }
        let rating_text = std::str::from_utf8(rating).unwrap_or("?");
        let is_incomplete = self.lacks_id(user, item) || is_missing(rating_text);
        if has_valid_width && is_incomplete && self.missing == Missing::Drop {
            self.stats.dropped_rows.push((self.builder.len() + self.stats.dropped_rows.len()) as u64);
            return Ok(());
        }
        if !has_valid_width || user.is_empty() || item.is_empty() || rating.is_empty() {
            return Err(self.line_error(line, fields.len()));
        }
        if self.format.watches_points {
            self.stats.decimals.add(rating_text);
            self.format.watches_points = self.stats.decimals.needs_points();
        }
        self.stats.record_doubtful_mark(self.mark_check, rating_text);
        match parse_number(rating_text, self.format.decimals).filter(|value| (*value as f32).is_finite()) {
            Some(value) => self.builder.add(user, item, value as f32),
            None => Err(self.rating_error(rating, rating_text)),
        }
    }

    fn line_error(&self, line: &[u8], count: usize) -> String {
        let (snippet, separator) = (excerpt(line), self.format.separator);
        if self.format.current_item.is_some() {
            return format!(
                "{snippet:?} is invalid; expected user,rating[,date] below a line that names the item, \
                 such as 17:"
            );
        }
        if self.columns.rating.is_empty() && !self.columns.width.contains(&count) {
            let hint = if count == 2 { NO_RATINGS_HINT } else { "" };
            return format!(
                "{snippet:?} is invalid; expected user item rating [time], separated by {separator} as on \
                 the first line{hint}"
            );
        }
        match self.columns.width.contains(&count) {
            true => format!("{snippet:?} lacks the user, the item or the rating; add --missing drop"),
            false => format!(
                "{snippet:?} has {}, separated by {separator}; expected {}",
                count_with_noun(count as u64, "field"),
                self.columns.width.end()
            ),
        }
    }

    fn rating_error(&self, rating: &[u8], rating_text: &str) -> String {
        let column = match self.columns.rating.as_str() {
            "" => String::new(),
            name => format!(" (column {name:?})"),
        };
        let hint = if is_missing(rating_text) {
            "; add --missing drop"
        } else if rating_text.contains(',') && parse_number(rating_text, Decimals::Comma).is_some() {
            "; if the comma is a decimal mark, use --decimal comma"
        } else if !column.is_empty() && self.builder.len() == 0 {
            "; --columns rating=NAME selects another column"
        } else {
            ""
        };
        format!("{}{column}{hint}", bad_number(rating, "rating"))
    }
}

/// Returns the item that a line such as `17:` names in the Netflix Prize layout.
fn parse_item_line(line: &[u8]) -> Option<&[u8]> {
    let item = line.trim_ascii().strip_suffix(b":")?;
    (!item.is_empty() && item.iter().all(u8::is_ascii_digit)).then_some(item)
}

/// Reads ratings.
///
/// # Errors
/// Returns [`Error::Data`] with the file and line if the input is invalid, and [`Error::Usage`] if an option
/// names an unknown column.
pub(crate) fn read(splits: &mut Splits, reader: Reader) -> Result<LoadedData> {
    check_missing(reader.options)?;
    let (head, group) = (read_head(&mut splits.head, reader.legacy_rules)?, splits.group());
    let is_netflix = head.lines().find(|line| !line.trim().is_empty()).is_some_and(is_item_line);
    let layout = (!is_netflix).then(|| Layout::detect(&splits.head, &head, reader, group)).transpose()?;
    splits.divide(
        layout
            .as_ref()
            .map_or(Boundary::File, |layout| Boundary::Row(layout.dialect.separator, layout.dialect.width)),
    )?;
    let parsed = splits.parse(|split, is_last, input| {
        parse_split(input, (split, is_last), layout.as_ref(), reader, group)
    })?;
    finish(parsed, splits, layout, reader)
}

fn check_missing(options: &ReadOptions) -> Result<()> {
    let message = "--missing mean applies only to features; to skip incomplete ratings, use --missing drop";
    if options.missing == Missing::Mean { Err(Error::Usage(message.into())) } else { Ok(()) }
}

/// Builds the dataset from the local splits. All ranks must call this.
fn finish(
    parsed: Vec<(RatingsBuilder, ParseStats)>,
    splits: &Splits,
    layout: Option<Layout>,
    reader: Reader,
) -> Result<LoadedData> {
    let (builders, split_stats): (Vec<_>, Vec<_>) = parsed.into_iter().unzip();
    let stats = splits
        .assignment
        .all_gather(split_stats)?
        .into_iter()
        .fold(ParseStats::default(), ParseStats::append);
    let is_empty_table =
        stats.rows == 0 && layout.as_ref().is_some_and(|layout| layout.has_certain_header(reader));
    let (data, notes) = match reader.empty_data().filter(|_| is_empty_table) {
        Some(data) => (data, Notes::default()),
        None => builder::finish_splits((builders, &splits.assignment), &splits.name(), reader)?,
    };
    let unknown_share = notes.unknown_rows.max(notes.unknown_columns) as f64 / stats.rows as f64;
    let (schema, mut remarks): (Schema, Vec<String>) = match layout {
        Some(Layout { dialect, mut schema, columns, mut warnings, may_have_swapped_ids, .. }) => {
            schema.decimal_comma = schema.decimal_comma.or(reader.inherited_decimal_comma(&stats.decimals));
            let [user, item, rating] = columns.by_role;
            let name = dialect.names.get(rating).cloned().unwrap_or_else(|| rating.to_string());
            warnings.extend(stats.doubtful_marks.doubtful_mark_warning(&name, dialect.decimals));
            let order = (may_have_swapped_ids && unknown_share >= SUSPICIOUS_UNKNOWN_SHARE)
                .then(|| format!("the columns have no known names, and are read as user={user},item={item}"));
            (schema, columns.remark.or(order).into_iter().chain(warnings).collect())
        }
        None => (Schema { header: Some(false), ..Schema::default() }, Vec::new()),
    };
    remarks.extend(stats.decimals.thousands_warning());
    remarks.extend(dropped_rows_warning(&stats.dropped_rows));
    if stats.repeated_headers > 0 {
        remarks.push(format!("skipped {}", count_with_noun(stats.repeated_headers, "repeated header")));
    }
    if stats.trailing_empty_rows > 0 {
        let rows = count_with_noun(stats.trailing_empty_rows, "empty row");
        remarks.push(format!("skipped {rows} at the end of the table"));
    }
    let roles = [("user", &data.names.rows), ("item", &data.names.columns)];
    for ((role, ids), rounded_id) in roles.into_iter().zip(&stats.rounded_ids) {
        remarks.extend(id_warnings(role, if reader.is_training() { ids } else { &[] }, rounded_id.as_ref()));
    }
    let header = schema.header.filter(|_| !reader.is_dataframe);
    let detected_format = DetectedFormat { header, remarks, ..DetectedFormat::default() };
    Ok(LoadedData {
        data,
        notes: Notes {
            unlabelled: stats.unrated,
            left_out: stats.dropped_rows,
            understood: detected_format,
            ..notes
        },
        schema,
        file_count: 0,
    })
}

/// Describes the `ids` of a `role` that may not mean what the user expects. See [`ParseStats::rounded_ids`].
fn id_warnings(role: &str, ids: &[String], rounded_id: Option<&String>) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(marker) = ids.iter().find(|id| is_missing_class(id)) {
        warnings.push(format!("{marker:?} is read as one {role}; --missing drop skips such rows"));
    }
    let is_rule = |id: &str| id.len() > 2 && id.bytes().all(|byte| byte == b'-');
    let is_total = |id: &str| TOTAL_ROW_LABELS.iter().any(|total| id.eq_ignore_ascii_case(total));
    if let Some(id) = ids.iter().find(|id| role == ROLES[USER] && (is_total(id) || is_rule(id))) {
        warnings.push(format!(
            "{id:?} is read as a {role}; remove its row if it is part of a report, and not data"
        ));
    }
    if let Some([id, other]) =
        find_equivalent(ids.iter().map(|id| (0, id.as_str())), lookup::canonical).get(&0)
    {
        warnings
            .push(format!("{id} and {other} are read as different {role}s; write all IDs in the same way"));
    }
    if let Some(id) = rounded_id.or_else(|| ids.iter().find(|id| is_in_scientific_notation(id))) {
        warnings.push(format!(
            "{role} IDs such as {id} are floating-point numbers that may have been rounded, which merges or splits \
             {role}s; save the IDs as integers or text"
        ));
    }
    warnings
}

/// Parses one split of a table with this `layout`, or of the Netflix Prize layout if there is none.
fn parse_split(
    input: &mut Input,
    (split, is_last): (usize, bool),
    layout: Option<&Layout>,
    reader: Reader,
    group: Group,
) -> Result<(RatingsBuilder, ParseStats)> {
    let builder = RatingsBuilder::new(reader.options);
    let mut parser = match layout {
        Some(layout) => {
            input.skip(layout.dialect.first_line - 1)?;
            RatingsParser::new(layout, reader, builder)
        }
        None => RatingsParser::netflix(reader.options, builder),
    };
    input.concatenate_files(layout.map(|layout| FirstTable {
        name: input.name().into(),
        dialect: layout.dialect.clone(),
        subheader: Subheader::new(),
        hints: layout.hints,
        legacy_rules: reader.legacy_rules,
    }));
    let mut ids = layout.map_or(Ok(None), |layout| reader.id_recorder(&layout.dialect))?;
    let mut report_progress = group.progress_reporter();
    input.for_each_file(|input| {
        let mut lines_since_empty_row = 0;
        let parsed = input.for_each_row_line(|line, raw_line| {
            report_progress();
            parser.parse_line(without_byte_order_mark(line, reader.legacy_rules))?;
            if let Some(ids) = &mut ids {
                let raw_line = without_byte_order_mark(raw_line, reader.legacy_rules);
                ids.add_line(raw_line, parser.builder.len() + parser.stats.dropped_rows.len())?;
            }
            lines_since_empty_row += u64::from(parser.pending_empty_rows > 0);
            Ok(parser.is_in_quoted_field)
        });
        parsed.map_err(|error| match lines_since_empty_row {
            0 => error,
            lines => input.error_at(input.line().saturating_sub(lines).max(1), EMPTY_ROW_ERROR),
        })?;
        parser.stats.trailing_empty_rows += parser.pending_empty_rows;
        Ok(std::mem::take(&mut parser.pending_empty_rows) > 0)
    })?;
    ids.into_iter().for_each(|ids| ids.finish(split, is_last));
    let rows = (parser.builder.len() + parser.stats.dropped_rows.len()) as u64;
    Ok((parser.builder, ParseStats { rows, ..parser.stats }))
}

/// Returns how strongly the first lines of a file suggest that it contains ratings.
pub(crate) fn classify(lines: &[&[u8]]) -> RatingsEvidence {
    let text = String::from_utf8_lossy(&lines.join(&b'\n')).into_owned();
    if text.lines().next().is_some_and(is_item_line) {
        return RatingsEvidence::Strong;
    }
    // An ambiguous decimal mark is reported later, when the file is read.
    let hints = ReadOptions::default().hints(true);
    let with_commas = Hints { decimals: Some(Decimals::Comma), ..hints };
    sniff(&text, &hints).or_else(|_| sniff(&text, &with_commas)).map_or(RatingsEvidence::Absent, |dialect| {
        let rows: Vec<Row> = rows(&text, &dialect).map_while(std::result::Result::ok).collect();
        columns::classify(&dialect, &rows)
    })
}

fn is_item_line(line: &str) -> bool {
    parse_item_line(line.as_bytes()).is_some()
}

/// Writes tab-separated ratings with their original user and item IDs.
///
/// # Errors
/// Returns [`Error::Usage`] if `data` is not ratings or has an unknown ID, and [`Error::Io`] if writing
/// fails.
pub(crate) fn write(data: &Data, out: &mut dyn Write) -> Result<()> {
    for block in &data.blocks {
        let Contents::Ratings(ratings) = &block.contents else {
            return Err(Error::Usage(
                "cannot write this dataset in the ratings format: it does not contain ratings".into(),
            ));
        };
        for index in 0..ratings.ratings.len() {
            let (user, item) = (ratings.users[index], ratings.items[index]);
            if user == UNKNOWN || item == UNKNOWN {
                return Err(Error::Usage(
                    "cannot write a rating whose user or item is not in the training data".into(),
                ));
            }
            let (user, item) = (data.names.row(user as usize), data.names.column(item as usize));
            writeln!(out, "{user}\t{item}\t{}", ratings.ratings[index])
                .map_err(Error::io("writing ratings"))?;
        }
    }
    Ok(())
}
