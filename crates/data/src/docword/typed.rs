//! Reading of documents from a Parquet or Arrow column of vectors, whose elements are word counts.

use super::{DocumentsBuilder, MAX_WORD_COUNT, WordMap, check_tokens, read_vocabulary, word_map};
use crate::columnar::{Column, RowError, Table, Type, Vectors};
use crate::messages::join_truncated;
use crate::parse::ParseResult;
use crate::splits::Splits;
use crate::{Data, Notes, Reader};
use dunlin_error::{Error, Result};

/// Reads `table`. All ranks must call this.
pub(crate) fn read(splits: &Splits, table: &Table, reader: Reader) -> Result<(Data, Notes)> {
    let (Reader { options, training_data, .. }, group, source) = (reader, splits.group(), splits.name());
    let (position, words) = find_counts(table)?;
    let vocabulary = group
        .compute_on(splits.assignment.owners[0], || read_vocabulary(&table.file, options, words as u64))?;
    let columns = word_map(&table.file, words as u64, &vocabulary, training_data)?;
    let mut dropped = 0;
    let builders = splits.try_parse_ranges(|ranges| {
        let mut builder = DocumentsBuilder::new(options);
        let outcome = table.read(ranges, &[position], |batch| {
            let [Column::Vectors(vectors)] = &batch.columns[..] else {
                unreachable!("the column has vectors")
            };
            (0..batch.rows).try_for_each(|row| {
                add_document(&mut builder, (vectors, row), &columns, &mut dropped).map_err(|message| {
                    RowError { row, message: format!("{message} (column {:?})", table.fields[position].name) }
                })
            })
        })?;
        Ok(outcome.map(|()| builder))
    })?;
    let builders = builders.map_err(Error::Data)?;
    let tokens = builders.iter().flat_map(|builder| &builder.tokens).sum();
    let entries = builders.iter().flat_map(|builder| &builder.lengths).sum();
    let [tokens, entries, dropped_entries] =
        group.all_reduce([tokens, entries, dropped], |total: &mut [u64; 3], other| {
            total.iter_mut().zip(other).for_each(|(total, other)| *total += other);
        })?;
    check_tokens(tokens, entries).map_err(|message| Error::Data(format!("{source}: {message}")))?;
    let data = DocumentsBuilder::finish_splits(
        (builders, &splits.assignment),
        &source,
        (words, vocabulary),
        options,
        training_data,
    )?;
    Ok((data, Notes { dropped_entries, ..Notes::default() }))
}

/// Returns the position and the size of the only column of vectors, or else of the one called `features`.
fn find_counts(table: &Table) -> Result<(usize, usize)> {
    let sizes = table.fields.iter().enumerate().filter_map(|(position, field)| match field.value_type {
        Type::Vector(size) => Some((position, size)),
        _ => None,
    });
    let candidates: Vec<(usize, usize)> = sizes.collect();
    let features_column = candidates.iter().find(|(position, _)| table.fields[*position].name == "features");
    let problem = match (&candidates[..], features_column) {
        ([only], _) | (_, Some(only)) => return Ok(*only),
        ([], _) => {
            "no column has word counts; expected Spark vectors or lists with one count per word".into()
        }
        _ => format!(
            "the word counts could be in any of {}; skip the others with --ignore",
            join_truncated(
                candidates.iter().map(|(position, _)| format!("{:?}", table.fields[*position].name))
            )
        ),
    };
    Err(Error::Data(format!("{}: {problem}", table.file)))
}

fn add_document(
    builder: &mut DocumentsBuilder,
    (vectors, row): (&Vectors, usize),
    columns: &WordMap,
    dropped: &mut u64,
) -> ParseResult<()> {
    let is_present = vectors.for_each(row, |word, value| {
        let count = value as u32;
        if f64::from(count) != value || u64::from(count) > MAX_WORD_COUNT {
            return Err(format!(
                "word {word} has the count {value}; expected an integer from 0 to {MAX_WORD_COUNT}"
            ));
        }
        match columns.column(word as u64 + 1) {
            _ if count == 0 => {}
            Some(column) => builder.add_word(column, count),
            None => *dropped += 1,
        }
        Ok(())
    })?;
    if !is_present {
        return Err("the document is null".into());
    }
    builder.end_document().map_err(|word| format!("word {word} occurs twice"))
}
