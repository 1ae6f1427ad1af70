//! Reading of ratings from typed columns.

use super::columns::{ABSENT, ITEM, RATING, ROLES, USER, assign_roles_by_name};
use super::ids::Ids;
use super::layout::Layout;
use super::{ParseStats, RatingsBuilder, SELECT_COLUMNS, find_named_columns};
use crate::columnar::{Batch, Cell, FieldKind, IdCache, RowError, Scalars, Table};
use crate::csv::is_missing_class;
use crate::csv::numbers::MarkCheck;
use crate::parse::{ParseResult, bad_number};
use crate::reader::Purpose;
use crate::splits::Splits;
use crate::{KeyRole, LoadedData, Missing, Reader, UNKNOWN};
use dunlin_error::{Error, Result};
use dunlin_text::{Decimals, is_missing, parse_number};

/// Reads `table`. All ranks must call this.
pub(crate) fn read(splits: &Splits, table: &mut Table, reader: Reader) -> Result<LoadedData> {
    super::check_missing(reader.options)?;
    let hints = reader.options.hints(true);
    let dialect = table.dialect(hints.decimals.unwrap_or_default());
    let named_columns = find_named_columns(&dialect.names, reader.options);
    // A column without sampled numbers is not guessed to be the rating, and an index or a key such as `year=2024` must not be.
    let (moved, stored): (Vec<usize>, _) = (0..table.fields.len()).partition(|position| {
        matches!(table.fields[*position].kind, FieldKind::Directory | FieldKind::Index)
    });
    let mut sampled_positions = named_columns.map_or(stored, Vec::from);
    sampled_positions.retain(|position| *position != ABSENT && table.fields[*position].is_scalar());
    let mut layout = Layout::from_sample(
        &table.file,
        dialect,
        (&table.sample(splits, &sampled_positions)?, &moved),
        hints,
        (reader, splits.group()),
    )?;
    let [user, item, rating] = layout.columns.by_role;
    let mut used = layout.columns.by_role.into_iter().zip(ROLES);
    let is_ignored = |position: usize| table.fields.get(position).is_some_and(|field| field.is_ignored);
    if let Some((position, role)) = used.find(|(position, _)| is_ignored(*position))
        && reader.is_training()
        && !reader.legacy_rules
    {
        return Err(Error::Data(format!(
            "{}: column {:?} would be read as the {role}, because --ignore does not apply to ratings; {SELECT_COLUMNS}",
            table.file, table.fields[position].name
        )));
    }
    for (role, position) in [(KeyRole::User, user), (KeyRole::Item, item)] {
        if table.fields[position].is_declared_text {
            layout.schema.declare_text(role);
        }
    }
    if rating == ABSENT
        && named_columns.is_none()
        && reader.purpose != Purpose::Prediction
        && !reader.legacy_rules
    {
        table.reject_later_column(|name| assign_roles_by_name(&[name.into()], [None; 4])[RATING].is_some());
    }
    let (table, mut positions) = (&*table, vec![user, item]);
    positions
        .extend(Some(rating).filter(|rating| *rating != ABSENT && reader.purpose != Purpose::Prediction));
    if let Some(field) =
        positions.iter().map(|position| &table.fields[*position]).find(|field| !field.is_scalar())
    {
        return Err(Error::Data(format!(
            "{}: column {:?} has neither numbers nor text; {SELECT_COLUMNS}",
            table.file, field.name
        )));
    }
    let parsed = splits.try_parse_ranges(|ranges| {
        let mut parser = BatchParser {
            reader,
            names: positions.iter().map(|position| table.fields[*position].name.as_str()).collect(),
            decimals: layout.dialect.decimals,
            mark_check: layout.mark_check,
            builder: RatingsBuilder::new(reader.options),
            stats: ParseStats::default(),
            caches: Default::default(),
            buffer: String::new(),
        };
        Ok(table
            .read(ranges, &positions, |batch| parser.add(batch))?
            .map(|()| (parser.builder, parser.stats)))
    })?;
    super::finish(parsed.map_err(Error::Data)?, splits, Some(layout), reader)
}

/// The parser of one split. Its batches have the user, the item and, if it is read, the rating.
struct BatchParser<'a> {
    reader: Reader<'a>,
    names: Vec<&'a str>,
    /// The decimal mark of ratings that are stored as text.
    decimals: Decimals,
    mark_check: Option<MarkCheck>,
    builder: RatingsBuilder,
    stats: ParseStats,
    caches: [IdCache; 2],
    buffer: String,
}

impl BatchParser<'_> {
    fn add(&mut self, batch: &Batch) -> std::result::Result<(), RowError> {
        let columns: Vec<&Scalars> = batch.scalars().collect();
        let (users, items) = (columns[USER], columns[ITEM]);
        self.caches[USER].start_batch(users);
        self.caches[ITEM].start_batch(items);
        let is_unrated = columns.len() == 2
            && self.reader.purpose != Purpose::Prediction
            && !self.reader.options.is_implicit_feedback();
        let ratings = match columns.get(RATING) {
            Some(ratings) => ratings.to_numbers(|cell| match cell {
                Cell::Text(text) => {
                    self.stats.record_doubtful_mark(self.mark_check, text);
                    parse_number(text, self.decimals).unwrap_or(f64::NAN)
                }
                other => other.number(),
            }),
            None => vec![if is_unrated { 0.0 } else { 1.0 }; batch.rows],
        };
        for (row, rating) in ratings.into_iter().enumerate() {
            let added =
                match (rating as f32).is_finite() && !self.lacks_id(users, row) && !self.lacks_id(items, row)
                {
                    true => self.add_rating([users, items], row, rating as f32),
                    false => self.reject(&columns, row),
                };
            added.map_err(|message| RowError { row, message })?;
        }
        self.stats.rows = (self.builder.len() + self.stats.dropped_rows.len()) as u64;
        self.stats.unrated = if is_unrated { self.builder.len() as u64 } else { 0 };
        Ok(())
    }

    /// Returns whether an ID is null or, if incomplete rows are dropped, a marker such as `NA`.
    #[inline(always)]
    fn lacks_id(&self, column: &Scalars, row: usize) -> bool {
        match column.get(row) {
            Cell::Null => true,
            Cell::Text(id) => self.reader.options.missing == Missing::Drop && is_missing_class(id),
            _ => false,
        }
    }

    #[inline(always)]
    fn add_rating(&mut self, [users, items]: [&Scalars; 2], row: usize, rating: f32) -> ParseResult<()> {
        let [user_ids, item_ids] = self.builder.ids()?;
        let [rounded_user, rounded_item] = &mut self.stats.rounded_ids;
        let (buffer, legacy_rules) = (&mut self.buffer, self.reader.legacy_rules);
        let user = index(user_ids, &mut self.caches[USER], (users, row), buffer, rounded_user, legacy_rules)?;
        let item = index(item_ids, &mut self.caches[ITEM], (items, row), buffer, rounded_item, legacy_rules)?;
        self.builder.add_indexed(user, item, rating);
        Ok(())
    }

    /// Drops a row that lacks a value or has an invalid rating, or returns the error for it.
    #[cold]
    fn reject(&mut self, columns: &[&Scalars], row: usize) -> ParseResult<()> {
        if self.reader.skips_empty_rows() && columns.iter().all(|column| column.get(row) == Cell::Null) {
            return Ok(());
        }
        let missing_role = (USER..=ITEM).find(|role| self.lacks_id(columns[*role], row));
        let rating =
            columns.get(RATING).map_or(Cell::Null, |ratings| ratings.get(row)).text(&mut self.buffer);
        match missing_role.or(is_missing(rating).then_some(RATING)) {
            Some(_) if self.reader.options.missing == Missing::Drop => {
                self.stats.dropped_rows.push((self.builder.len() + self.stats.dropped_rows.len()) as u64);
                Ok(())
            }
            Some(role) => Err(format!("no value in column {:?}; add --missing drop", self.names[role])),
            None => {
                Err(format!("{} (column {:?})", bad_number(rating.as_bytes(), "rating"), self.names[RATING]))
            }
        }
    }
}

/// Returns the index in `ids` of the value in a row of a column, adding it if it is new.
#[inline(always)]
fn index(
    ids: &mut Ids,
    cache: &mut IdCache,
    (column, row): (&Scalars, usize),
    buffer: &mut String,
    rounded_id: &mut Option<String>,
    legacy_rules: bool,
) -> ParseResult<u32> {
    let cell = column.get(row);
    if let Some(index) = cell.integer().and_then(|integer| ids.add_integer(integer)) {
        return index;
    }
    let mut index = cache.get(column, row);
    if index == UNKNOWN {
        index = ids.add(cell.key(buffer, legacy_rules).as_bytes())?;
        cache.insert(column, row, index);
        if rounded_id.is_none() && cell.may_be_rounded_integer() {
            *rounded_id = Some(cell.text(buffer).into());
        }
    }
    Ok(index)
}
