//! Ratings: rows with a user, an item and a rating, separated by tabs, commas, semicolons, bars, `::` or blanks.
//!
//! | form | how it is read |
//! |---|---|
//! | no names of columns | `user item rating [time]` |
//! | the same of what users did ([`ReadOptions::deeds`]) | `user item [count] [time]`: without a count 1 |
//! | names of columns | by what they are called, whatever their order (`columns`); `--columns` decides |
//! | Netflix's blocks | a line `17:` names the item, lines of `user,rating,date` below are about it |
//!
//! Ids that are all whole numbers become indices in ascending order; otherwise both kinds of ids keep the order of their
//! first appearance. Ordinary lines are cut in place; what has quotes in it, or lacks something, goes through the parser
//! that all tables have in common.

mod columns;
mod external;
mod gather;
mod ids;
mod layout;
mod lookup;
#[cfg(test)]
mod tests;

use super::csv::is_missing_class;
use super::input::Input;
use super::parse::{self, Parsed, bad_number, is_blank, number_to, show, skip_blanks, word_end};
use super::reader::{Loaded, Purpose, Reader};
use super::{Contents, Data, Missing, Notes, ReadOptions, Schema, UNKNOWN, Understood};
use crate::{Error, Result};
pub(super) use columns::Likeness;
#[cfg(feature = "parquet")]
pub(super) use columns::named;
use columns::{ABSENT, Places};
use dunlin_text::{Cutter, Decimals, Form, Hints, Row, Separator, is_missing, number, rows, sniff};
pub(super) use gather::{Gatherer, blocks_of, dealt};
use layout::Layout;
use std::io::Write;

/// What a column of ratings is to the reader: the place of its field in [`Plan::plain`].
const OTHER: u8 = 3;

/// What is said of pairs of users and items to learn from.
const NO_RATINGS: &str = "; `dunlin train implicit` learns from users and items alone";

/// The error for a row to predict that has no values and is followed by other rows.
const EMPTY_ROW: &str = "the row has no user and no item; add --missing drop";

/// How the lines of a file are to be read.
struct Plan {
    separator: Separator,
    decimals: Decimals,
    /// What each column is: 0 the user, 1 the item, 2 the rating, or [`OTHER`].
    uses: Vec<u8>,
    /// What every rating is, if there is no column of them and they count all the same.
    always: Option<f32>,
    /// The item of the lines at hand, where a line of its own names it.
    block: Option<Vec<u8>>,
}

impl Plan {
    /// User, item and rating of a line, if it is an ordinary one: as many fields as there are columns, no quotes, nothing
    /// missing.
    #[inline(always)]
    fn plain<'l>(&'l self, line: &'l [u8]) -> Option<(&'l [u8], &'l [u8], f32)> {
        let mut found = [&line[..0]; 4];
        let (mut rest, mut count) = (Some(line), 0);
        while let Some(here) = rest {
            let (field, next) = field(self.separator, here);
            if field.first() == Some(&b'"') {
                return None;
            }
            found[usize::from(*self.uses.get(count)? & 3)] = field;
            (rest, count) = (next, count + 1);
        }
        let [user, item, rating, _] = found;
        let item = self.block.as_deref().unwrap_or(item);
        if let Some(value) = self.always {
            let is_whole = count == self.uses.len() && !user.is_empty() && !item.is_empty();
            return is_whole.then_some((user, item, value));
        }
        let number = match self.decimals {
            Decimals::Comma => number_to::<b','>(rating, 0, b' '),
            Decimals::Plain | Decimals::Point => number_to::<b'.'>(rating, 0, b' '),
        };
        let (value, end) = number?;
        let is_whole = count == self.uses.len() && end == rating.len() && (value as f32).is_finite();
        (is_whole && !user.is_empty() && !item.is_empty()).then_some((user, item, value as f32))
    }
}

/// The field at the front of `rest`, without blanks around it, and what follows its separator.
#[inline(always)]
fn field(separator: Separator, rest: &[u8]) -> (&[u8], Option<&[u8]>) {
    let (end, width) = match separator {
        // Fields are a few bytes long: a plain loop beats a search made for long texts.
        Separator::Byte(byte) => (rest.iter().position(|other| *other == byte), 1),
        Separator::Colons => (rest.windows(2).position(|pair| pair == b"::"), 2),
        Separator::Blanks => {
            let rest = &rest[skip_blanks(rest, 0)..];
            let end = word_end(rest, 0);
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

/// Ratings as they are read from a table.
struct Table {
    plan: Plan,
    places: Places,
    missing: Missing,
    /// Whether a row of empty fields counts as a row, as it does for prediction.
    keeps_empty_rows: bool,
    /// The number of such rows since the last complete row. They are an error unless they end the file.
    trailing_empty_rows: u64,
    /// Rows that were left out, by their places among all, from 0.
    left_out: Vec<u64>,
    /// Pairs without a rating, which is to be predicted.
    unrated: u64,
    cutter: Cutter,
    /// True within a quoted field that goes on in the next line.
    is_open: bool,
    gatherer: Gatherer,
}

impl Table {
    /// For a table of this form.
    fn new(form: &Form, mut places: Places, reader: Reader, gatherer: Gatherer) -> Table {
        let (options, is_prediction) = (reader.options, reader.purpose == Purpose::Prediction);
        if is_prediction {
            places.of[2] = ABSENT;
        }
        let mut uses = vec![OTHER; form.width.min(*places.width.end())];
        for (role, place) in (0..).zip(places.of) {
            uses.get_mut(place).into_iter().for_each(|slot| *slot = role);
        }
        let always = (is_prediction || options.deeds && places.of[2] == ABSENT).then_some(1.0);
        let plan = Plan { separator: form.separator, decimals: form.decimals, uses, always, block: None };
        let (cutter, missing) = (Cutter::new(form.separator), options.missing);
        Table {
            plan,
            places,
            missing,
            keeps_empty_rows: is_prediction,
            trailing_empty_rows: 0,
            left_out: Vec::new(),
            unrated: 0,
            cutter,
            is_open: false,
            gatherer,
        }
    }

    /// For a file in blocks: `user,rating[,date]` below the item.
    fn in_blocks(missing: Missing, gatherer: Gatherer) -> Table {
        let separator = Separator::Byte(b',');
        let (uses, block) = (vec![0, 2, OTHER], Some(Vec::new()));
        let plan = Plan { separator, decimals: Decimals::Plain, uses, always: None, block };
        let places = Places { of: [0, 3, 1], width: 2..=3, rating: String::new(), remark: None };
        let cutter = Cutter::new(separator);
        Table {
            plan,
            places,
            missing,
            keeps_empty_rows: false,
            trailing_empty_rows: 0,
            left_out: Vec::new(),
            unrated: 0,
            cutter,
            is_open: false,
            gatherer,
        }
    }

    #[inline(always)]
    fn line(&mut self, line: &[u8]) -> Parsed<()> {
        match self.plan.plain(line) {
            Some((user, item, rating))
                if !self.is_open && self.trailing_empty_rows == 0 && !self.lacks_id(user, item) =>
            {
                self.gatherer.add(user, item, rating)
            }
            _ => self.odd_line(line),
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

    /// A line that is blank, begins a block, has quotes in it or is wrong.
    #[cold]
    fn odd_line(&mut self, line: &[u8]) -> Parsed<()> {
        if let Some(item) = block(line).filter(|_| self.plan.block.is_some()) {
            self.plan.block = Some(item.to_vec());
            return Ok(());
        }
        self.is_open = !self.cutter.add(line)?;
        let fields: Vec<&[u8]> = self.cutter.fields().collect();
        let is_empty = fields.iter().all(|field| field.is_empty());
        if self.is_open || (is_empty && !(self.keeps_empty_rows && fields.len() > 1)) {
            return Ok(());
        }
        if is_empty && self.missing != Missing::Drop {
            self.trailing_empty_rows += 1;
            return Ok(());
        }
        if self.trailing_empty_rows > 0 {
            return Err(EMPTY_ROW.into());
        }
        let field = |role: usize| fields.get(self.places.of[role]).copied().unwrap_or_default();
        let (user, item, rating) = (field(0), self.plan.block.as_deref().unwrap_or(field(1)), field(2));
        let is_cut_right = self.places.width.contains(&fields.len())
            || fields
                .get(*self.places.width.end()..)
                .is_some_and(|more| more.iter().all(|field| field.is_empty()));
        if self.places.of[2] == ABSENT && is_cut_right && !self.lacks_id(user, item) {
            self.unrated += u64::from(self.plan.always.is_none());
            return self.gatherer.add(user, item, self.plan.always.unwrap_or(0.0));
        }
        let word = std::str::from_utf8(rating).unwrap_or("?");
        let lacks = self.lacks_id(user, item) || is_missing(word);
        if is_cut_right && lacks && self.missing == Missing::Drop {
            self.left_out.push((self.gatherer.len() + self.left_out.len()) as u64);
            return Ok(());
        }
        if !is_cut_right || user.is_empty() || item.is_empty() || rating.is_empty() {
            return Err(self.wrong_line(line, fields.len()));
        }
        match number(word, self.plan.decimals).filter(|value| (*value as f32).is_finite()) {
            Some(value) => self.gatherer.add(user, item, value as f32),
            None => Err(self.wrong_rating(rating, word)),
        }
    }

    fn wrong_line(&self, line: &[u8], count: usize) -> String {
        let (shown, separator) = (show(line), self.plan.separator);
        if self.plan.block.is_some() {
            return format!(
                "{shown:?}; a line is: user,rating[,date], below a line with the item, such as 17:"
            );
        }
        if self.places.rating.is_empty() && !self.places.width.contains(&count) {
            let pairs = if count == 2 { NO_RATINGS } else { "" };
            return format!(
                "{shown:?}; a line is: user item rating [time], separated by {separator} as on the first line{pairs}"
            );
        }
        match self.places.width.contains(&count) {
            true => format!("{shown:?} lacks the user, the item or the rating; add --missing drop"),
            false => format!(
                "{shown:?} has {count} fields, separated by {separator}; there are {}",
                self.places.width.end()
            ),
        }
    }

    fn wrong_rating(&self, rating: &[u8], word: &str) -> String {
        let column = match self.places.rating.as_str() {
            "" => String::new(),
            name => format!(" (column {name:?})"),
        };
        let hint = if is_missing(word) {
            "; add --missing drop"
        } else if word.contains(',') && number(word, Decimals::Comma).is_some() {
            "; if commas are decimal: --decimal comma"
        } else if !column.is_empty() && self.gatherer.is_empty() {
            "; --columns rating=NAME names another column"
        } else {
            ""
        };
        format!("{}{column}{hint}", bad_number(rating, "rating"))
    }
}

/// The item that a line of Netflix's files names: `17:`.
fn block(line: &[u8]) -> Option<&[u8]> {
    let item = line.trim_ascii().strip_suffix(b":")?;
    (!item.is_empty() && item.iter().all(u8::is_ascii_digit)).then_some(item)
}

/// Reads ratings.
///
/// # Errors
/// [`Error::Data`] with file and line; [`Error::Usage`] for a column that is not there.
pub(super) fn read(input: &mut Input, reader: Reader) -> Result<Loaded> {
    let Reader { options, like, .. } = reader;
    if options.missing == Missing::Mean {
        let message = "--missing mean is for features; ratings that lack something: --missing drop";
        return Err(Error::Usage(message.into()));
    }
    let gatherer = Gatherer::new(options, like);
    let head = input.first_lines()?;
    let is_in_blocks = head.lines().find(|line| !line.trim().is_empty()).is_some_and(is_block);
    let (mut table, schema, warning) = if is_in_blocks {
        input.join(None);
        (
            Table::in_blocks(options.missing, gatherer),
            Schema { header: Some(false), ..Schema::default() },
            None,
        )
    } else {
        let Layout { form, places, hints, schema, warning } = Layout::detect(input, &head, reader)?;
        input.skip(form.first_line - 1)?;
        input.join(Some((&form, hints)));
        (Table::new(&form, places, reader, gatherer), schema, warning)
    };
    let mut lines_since_empty_row = 0;
    let parsed = input.each_row_line(|line| {
        table.line(line)?;
        lines_since_empty_row += u64::from(table.trailing_empty_rows > 0);
        Ok(table.is_open)
    });
    parsed.map_err(|error| match lines_since_empty_row {
        0 => error,
        lines => input.fault_at(input.line().saturating_sub(lines).max(1), EMPTY_ROW),
    })?;
    let mut remarks: Vec<String> = table.places.remark.into_iter().chain(warning).collect();
    let left_out = table.left_out;
    remarks.extend(parse::left_out(&left_out));
    if table.trailing_empty_rows > 0 {
        let rows = parse::counted(table.trailing_empty_rows, "empty row");
        remarks.push(format!("skipped {rows} at the end of the table"));
    }
    let unlabelled = table.unrated;
    let (data, notes) = table.gatherer.finish(input.name(), options, like)?;
    if like.is_none() {
        for (role, ids) in [("user", &data.names.rows), ("item", &data.names.columns)] {
            if let Some(marker) = ids.iter().find(|id| is_missing_class(id)) {
                remarks.push(format!("{marker:?} is read as one {role}; --missing drop skips such rows"));
            }
        }
    }
    let understood = Understood { header: schema.header, remarks, ..Understood::default() };
    Ok(Loaded { data, notes: Notes { unlabelled, left_out, understood, ..notes }, schema })
}

/// How surely the first lines of a file are ratings.
pub(super) fn likeness(lines: &[&[u8]]) -> Likeness {
    let text = String::from_utf8_lossy(&lines.join(&b'\n')).into_owned();
    if text.lines().next().is_some_and(is_block) {
        return Likeness::Named;
    }
    // What commas in numbers are is asked when the file is read.
    let hints = ReadOptions::default().hints(true);
    let with_commas = Hints { decimals: Some(Decimals::Comma), ..hints };
    sniff(&text, &hints).or_else(|_| sniff(&text, &with_commas)).map_or(Likeness::Other, |form| {
        let rows: Vec<Row> = rows(&text, &form).map_while(std::result::Result::ok).collect();
        columns::likeness(&form, &rows)
    })
}

fn is_block(line: &str) -> bool {
    block(line.as_bytes()).is_some()
}

/// Writes ratings, separated by tabs, with the ids of the file they came from.
///
/// # Errors
/// [`Error::Usage`] if an id is not known; [`Error::Io`].
pub(super) fn write(data: &Data, out: &mut dyn Write) -> Result<()> {
    for block in &data.blocks {
        let Contents::Ratings(ratings) = &block.contents else {
            return Err(Error::Usage("only ratings can be written as ratings".into()));
        };
        for at in 0..ratings.ratings.len() {
            let (user, item) = (ratings.users[at], ratings.items[at]);
            if user == UNKNOWN || item == UNKNOWN {
                return Err(Error::Usage(
                    "a rating whose ids the training data lack cannot be written".into(),
                ));
            }
            let (user, item) = (data.names.row(user as usize), data.names.column(item as usize));
            writeln!(out, "{user}\t{item}\t{}", ratings.ratings[at]).map_err(Error::io("writing ratings"))?;
        }
    }
    Ok(())
}
