//! The svmlight / libsvm format: `label index:value index:value ... # comment`, one row per line.
//!
//! Indices start at 1 (or at 0 with `--zero-based`) and ascend within a row. A label is an integer in any
//! notation, or any number if targets are requested. A `qid:` token after the label is skipped, because it
//! groups rows for ranking, which no model supports. Zero values are not stored.

use super::collective::Group;
use super::feature_remap;
use super::input::Input;
use super::messages::excerpt;
use super::parse::{
    ParseResult, bad_label, bad_number, is_blank, parse_digits, parse_float, parse_label, parse_real,
    skip_blanks, token_end,
};
use super::precision::{PrecisionCheck, SparseOrigins, is_wide_integer};
use super::reader::Reader;
use super::row_builder::{LabelIndex, MAX_COLUMN_INDEX, RowBuilder, finish_splits};
use super::splits::{Boundary, Splits};
use super::{Contents, Data, Names, Notes};
use dunlin_error::{Error, Result};
use std::io::Write;

/// Reads labeled rows.
///
/// # Errors
/// Returns [`Error::Data`] with the file and line of invalid input.
pub(crate) fn read(splits: &mut Splits, reader: Reader) -> Result<(Data, Notes)> {
    let Reader { options, training_data, .. } = reader;
    let mut names = Names {
        origins: training_data.map_or(Vec::new(), |data| data.names.origins.clone()),
        ..Names::default()
    };
    splits.divide(Boundary::Line)?;
    let (mut rows, mut labels, mut precision) = parse_all(splits, reader, &names.origins)?;
    if splits.is_repeatable() && precision.move_origins(&mut names.origins, options) {
        drop(rows);
        (rows, labels, precision) = parse_all(splits, reader, &names.origins)?;
    }
    let source = splits.name();
    let warning = precision
        .finish(&source, options, |column| (column + usize::from(!options.zero_based)).to_string())?;
    let (mut data, mut notes) = finish_splits((rows, &splits.assignment), &source, &labels, names, reader)?;
    if training_data.is_none() && (1..data.shape.columns).contains(&data.names.origins.len()) {
        data.names.origins.resize(data.shape.columns, 0.0);
    }
    notes.add_remarks(warning);
    Ok((data, notes))
}

/// Parses the local splits, and returns their rows with the labels and the precision check of all splits.
fn parse_all(
    splits: &mut Splits,
    reader: Reader,
    origins: &[f64],
) -> Result<(Vec<RowBuilder>, LabelIndex, PrecisionCheck)> {
    let group = splits.group();
    let (mut builders, mut local_labels, mut checks) = (Vec::new(), Vec::new(), Vec::new());
    for (rows, labels, precision) in splits.parse(|_, _, input| parse(input, reader, origins, group))? {
        local_labels.push(labels.values);
        checks.push(precision);
        builders.push(rows);
    }
    let split_labels = splits.assignment.all_gather(local_labels)?;
    let mut labels = LabelIndex::default();
    let positions = |values: Vec<i64>| values.into_iter().map(|label| labels.position(label)).collect();
    let positions: Vec<Vec<u32>> = split_labels.into_iter().map(positions).collect();
    builders
        .iter_mut()
        .zip(splits.assignment.local())
        .for_each(|(rows, split)| rows.map_labels(&positions[split]));
    Ok((builders, labels, PrecisionCheck::merge_all(checks, group)?))
}

/// Parses the rows of one split and subtracts `origins` from their features.
fn parse(
    input: &mut Input,
    reader: Reader,
    origins: &[f64],
    group: Group,
) -> Result<(RowBuilder, LabelIndex, PrecisionCheck)> {
    let (Reader { options, training_data, .. }, mut report_progress) = (reader, group.progress_reporter());
    let (mut rows, mut labels) = (RowBuilder::new(options, training_data), LabelIndex::default());
    let (mut precision, mut entries) = (PrecisionCheck::new(origins), Vec::new());
    let origins = SparseOrigins::new(origins, training_data.map_or(usize::MAX, |data| data.shape.columns));
    let first_index = u64::from(!options.zero_based);
    let checks_precision = training_data.is_none() && !reader.legacy_rules;
    input.concatenate_files(None);
    input.for_each_line(|line| {
        report_progress();
        let line = &line[..memchr::memchr(b'#', line).unwrap_or(line.len())];
        let Some(label) =
            parse_row(line, first_index, &mut entries, (!options.is_regression()).then_some(&mut labels))?
        else {
            return Ok(());
        };
        if checks_precision && entries.iter().any(|(_, value)| is_wide_integer(*value)) {
            let pairs = line.rsplit(|byte| is_blank(*byte)).filter(|pair| !pair.is_empty());
            for ((column, _), pair) in
                entries.iter().rev().zip(pairs).filter(|((_, value), _)| is_wide_integer(*value))
            {
                precision.add_wide_text(*column, pair);
            }
        }
        origins.subtract(&mut entries);
        if checks_precision {
            precision.add_sparse(&entries);
        }
        entries.drain(..).for_each(|(column, value)| rows.add_entry(column, value as f32));
        match label {
            Label::Class(position) => rows.end_row(position),
            Label::Target(target) => rows.end_row_with_target(target),
        }
        Ok(())
    })?;
    Ok((rows, labels, precision))
}

enum Label {
    Class(u32),
    Target(f64),
}

/// Parses one row into `entries` and returns its label, which is a target if there are no `labels`. A blank
/// line has none.
fn parse_row(
    line: &[u8],
    first_index: u64,
    entries: &mut Vec<(u32, f64)>,
    labels: Option<&mut LabelIndex>,
) -> ParseResult<Option<Label>> {
    let mut offset = skip_blanks(line, 0);
    if offset == line.len() {
        return Ok(None);
    }
    let end = token_end(line, offset);
    let token = &line[offset..end];
    let label = match labels {
        Some(labels) => Label::Class(labels.position(parse_label(token)?)),
        None => Label::Target(parse_target(token)?),
    };
    offset = skip_blanks(line, end);
    if line[offset..].starts_with(b"qid:") {
        offset = skip_blanks(line, token_end(line, offset));
    }
    let mut min_index = first_index;
    while offset < line.len() {
        let Some((index, colon)) =
            parse_digits(line, offset).filter(|(_, end)| line.get(*end) == Some(&b':'))
        else {
            return Err(bad_pair(line, offset));
        };
        if index < min_index || index - first_index > MAX_COLUMN_INDEX {
            return Err(bad_index(index, first_index, min_index));
        }
        min_index = index + 1;
        let value = match parse_float(line, colon + 1) {
            Some((value, end))
                if (value as f32).is_finite() && (end == line.len() || is_blank(line[end])) =>
            {
                offset = skip_blanks(line, end);
                value
            }
            _ => return Err(bad_number(&line[colon + 1..token_end(line, colon + 1)], "value")),
        };
        entries.push(((index - first_index) as u32, value));
    }
    Ok(Some(label))
}

fn parse_target(token: &[u8]) -> ParseResult<f64> {
    if token.contains(&b':') { Err(bad_label(token)) } else { parse_real(token, "target") }
}

#[cold]
fn bad_pair(line: &[u8], offset: usize) -> String {
    let token = excerpt(&line[offset..token_end(line, offset)]);
    if token.starts_with('-') && token.contains(':') {
        return format!("{token:?}: a feature index cannot be negative");
    }
    format!("{token:?} is not index:value; expected label index:value index:value ...")
}

#[cold]
fn bad_index(index: u64, first_index: u64, min_index: u64) -> String {
    if index < first_index {
        "feature index 0; indices start at 1 (for files that start at 0: --zero-based)".into()
    } else if index - first_index > MAX_COLUMN_INDEX {
        format!("feature index {index}; the maximum is {}", MAX_COLUMN_INDEX + first_index)
    } else if index + 1 == min_index {
        format!("feature index {index} occurs twice in one row")
    } else {
        format!("feature index {index} after {}; indices must ascend within a row", min_index - 1)
    }
}

/// Writes labeled rows with one-based indices.
///
/// # Errors
/// Returns [`Error::Usage`] if a row's class is unknown or the rows have weights, and [`Error::Io`] if
/// writing fails.
pub(crate) fn write(data: &Data, out: &mut dyn Write) -> Result<()> {
    if data.shape.total_weight > 0.0 {
        return Err(Error::Usage("svmlight cannot store row weights; omit --weight".into()));
    }
    let io_error = |error| Error::io("writing svmlight rows")(error);
    for block in &data.blocks {
        for row in 0..block.rows() {
            match &block.contents {
                Contents::Sparse(rows) => {
                    let range = rows.offsets[row] as usize..rows.offsets[row + 1] as usize;
                    let entries = rows.columns[range.clone()].iter().zip(&rows.values[range]);
                    let entries = entries.map(|(column, value)| (*column as usize, *value));
                    write_row(data, (&rows.classes, &rows.targets), row, entries, out)?.map_err(io_error)?;
                }
                Contents::Dense(rows) => {
                    let values = &rows.values[row * rows.width..][..rows.width];
                    let entries = values.iter().copied().enumerate().filter(|(_, value)| *value != 0.0);
                    write_row(data, (&rows.classes, &rows.targets), row, entries, out)?.map_err(io_error)?;
                }
                _ => return Err(Error::Usage("only labeled rows can be written as svmlight".into())),
            }
        }
    }
    Ok(())
}

fn write_row(
    data: &Data,
    (classes, targets): (&[u32], &[f32]),
    row: usize,
    entries: impl Iterator<Item = (usize, f32)>,
    out: &mut dyn Write,
) -> Result<std::io::Result<()>> {
    let label = data.shape.classes.get(classes[row] as usize).map(i64::to_string);
    let Some(mut line) = targets.get(row).map(f32::to_string).or(label) else {
        return Err(Error::Usage("cannot write a row whose class was not seen in training".into()));
    };
    for (column, value) in entries {
        line.push_str(&format!(
            " {}:{value}",
            feature_remap::feature_id(&data.names.far_columns, column) + 1
        ));
    }
    line.push('\n');
    Ok(out.write_all(line.as_bytes()))
}
