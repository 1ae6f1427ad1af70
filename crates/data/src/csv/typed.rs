//! Reading of a table of features from typed columns, by the same plan as for text.

use super::columns::{Columns, Plan, Role};
use super::layout::Layout;
use super::parser::{BatchParser, ParsedSplit};
use super::profile::Profile;
use crate::columnar::{FieldKind, Table};
use crate::reader::Purpose;
use crate::splits::{ParseAttempt, Splits};
use crate::{LoadedData, ReadOptions, Reader, column_lookup};
use dunlin_error::Result;
use dunlin_text::Decimals;
use std::ops::ControlFlow;

/// Reads `table`. All ranks must call this.
pub(crate) fn read(splits: &mut Splits, table: &mut Table, reader: Reader) -> Result<LoadedData> {
    let weight = reader.training_data.and_then(|data| data.names.weight.clone());
    if let Some(weight) = weight.filter(|_| reader.purpose != Purpose::Prediction) {
        table.reject_later_column(move |name| column_lookup::by_name(&[name], &weight).is_some());
    }
    let table = &*table;
    // In files, the values of numeric columns are formatted with a decimal point, so `--decimal` applies only to the
    // text columns.
    let (decimals, decimal_comma, text_decimal_comma) = match reader.is_in_memory {
        true => (Decimals::Plain, reader.options.decimal_comma, None),
        false => (Decimals::Point, Some(false), reader.options.decimal_comma),
    };
    let mut options = ReadOptions { decimal_comma, ..reader.options.clone() };
    if reader.legacy_rules {
        // Under the legacy rules, the table already lacks the ignored columns. Remove their names from the
        // options, where they would be reported as unknown.
        let is_position = |name: &String| name.parse::<usize>().is_ok();
        let is_present =
            |name: &String| table.fields.iter().any(|field| field.name.eq_ignore_ascii_case(name));
        options.ignore.retain(|name| is_position(name) || is_present(name));
    }
    let reader = Reader { options: &options, ..reader };
    let layout = Layout::of_typed_table(table.dialect(decimals));
    let sample = table.sample(splits, &table.scalar_positions())?;
    let columns =
        Columns::new(&table.file, &layout.dialect, &sample, reader).with_types(table, text_decimal_comma);
    super::read_by_plan(
        splits,
        (columns.plan(&columns.sample)?, &columns, &layout),
        &|splits, max_rows| scan(splits, table, columns.empty_profile(), max_rows).map(Some),
        &|splits, plan| parse(splits, table, (plan, &columns, &layout)),
    )
}

/// Adds up to `max_rows` rows to `profile`. It stops at invalid input, which the parser reports.
fn scan(splits: &Splits, table: &Table, profile: Profile, max_rows: u64) -> Result<Profile> {
    let positions = table.scalar_positions();
    let (profile, _) = splits.scan_ranges((profile, max_rows), |(profile, remaining), range| {
        let scanned = table.scan(range, &positions, |batch| {
            let rows = (batch.rows as u64).min(*remaining);
            for (position, column) in positions.iter().zip(batch.scalars()) {
                (0..rows as usize).for_each(|row| profile.columns[*position].add_cell(column.get(row)));
            }
            *remaining -= rows;
            if *remaining == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        Ok(scanned.unwrap_or(ControlFlow::Break(())))
    })?;
    Ok(profile)
}

fn parse(
    splits: &Splits,
    table: &Table,
    (plan, columns, layout): (&Plan, &Columns, &Layout),
) -> Result<ParseAttempt<Vec<ParsedSplit>>> {
    // Any column of a DataFrame can show that a row is not empty, or has totals.
    let needs_all_columns = columns.reader.is_in_memory && columns.reader.skips_empty_rows();
    let is_used = |position: &usize| {
        let field = &table.fields[*position];
        !matches!(plan.roles[*position], Role::Skip | Role::Empty)
            || needs_all_columns && field.is_scalar() && field.kind == FieldKind::Column
    };
    let positions: Vec<usize> = (0..plan.roles.len()).filter(is_used).collect();
    splits.try_parse_ranges(|ranges| {
        let mut parser = BatchParser::new(plan, columns, layout, &positions);
        Ok(table.read(ranges, &positions, |batch| parser.add(batch))?.map(|()| parser.finish()))
    })
}
