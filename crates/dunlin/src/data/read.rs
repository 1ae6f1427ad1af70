//! Functions that read and write datasets without a schema, and checks of a format against the options.

use super::input::{Input, near};
use super::options::NUMERIC;
use super::{Data, Format, Kind, Missing, Notes, ReadOptions, Reader, docword, idx, pair, ratings, svmlight};
use crate::{Error, Result};
use std::io::{Read, Write};

/// Writes data in a format that other programs read: svmlight, ratings or docword.
///
/// # Errors
/// [`Error::Usage`] if the format does not hold such data, or something in them has no name; [`Error::Io`].
pub fn write(data: &Data, format: Format, out: &mut dyn Write) -> Result<()> {
    match format {
        Format::Svmlight => svmlight::write(data, out),
        Format::Ratings => ratings::write(data, out),
        Format::Docword => docword::write(data, out),
        Format::Idx | Format::Csv | Format::MatrixMarket => {
            let name = format.name();
            Err(Error::Usage(format!(
                "data are not written as {name}; formats to write: svmlight, ratings, docword"
            )))
        }
    }
}

/// Reads a data set: [`read_noting`] without the notes.
///
/// # Errors
/// As [`read_noting`].
pub fn read(source: &str, options: &ReadOptions, like: Option<&Data>) -> Result<Data> {
    Ok(read_noting(source, options, like)?.0)
}

/// Reads a data set from `source`: a path (`.gz` and `.zst` are unpacked), `-` for standard input, a folder of
/// IDX files, `sample:NAME` for what is compiled in, or `synth:KIND?key=value&...` for what is made up on the
/// spot. With `like`, the training data, these are test data: ids, words and classes are mapped to its.
/// Use a [`Reader`] to also apply the encoding and number format of the training data.
///
/// # Errors
/// [`Error::Data`] with file, line, what is wrong and what is allowed; [`Error::Usage`] for a source that cannot
/// be; [`Error::Io`].
///
/// # Blocking
/// Waits for standard input to end, if that is the source.
pub fn read_noting(source: &str, options: &ReadOptions, like: Option<&Data>) -> Result<(Data, Notes)> {
    Reader::like(options, like).read(source).map(|loaded| (loaded.data, loaded.notes))
}

/// Reads a data set from `reader`; `name` is used in messages and to find out the format.
///
/// # Errors
/// As [`read_noting`].
pub fn read_from(
    reader: Box<dyn Read>,
    name: &str,
    options: &ReadOptions,
    like: Option<&Data>,
) -> Result<(Data, Notes)> {
    let (stream, reader) = (reader, Reader::like(options, like));
    reader.pair(name, reader.read_stream(name, stream)?).map(|loaded| (loaded.data, loaded.notes))
}

/// Reads IDX images and their labels from two readers: [`read_from`] for the one format that takes two files.
///
/// # Errors
/// As [`read_noting`].
pub fn read_idx(
    images: Box<dyn Read>,
    labels: Box<dyn Read>,
    options: &ReadOptions,
    like: Option<&Data>,
) -> Result<(Data, Notes)> {
    let (mut images, mut labels) = (Input::new("images", images)?, Input::new("labels", labels)?);
    let (rows, notes) = idx::read_pair(&mut images, Some(&mut labels), options, like)?;
    Ok((pair(rows, "images", &options.pairing, options.blocks, like.is_some())?, notes))
}

/// Refuses data of another kind than the model takes, or the training data are.
pub(super) fn check_kind(
    name: &str,
    format: &str,
    kind: Kind,
    options: &ReadOptions,
    like: Option<&Data>,
) -> Result<()> {
    let wanted = options.kind.or(like.map(|like| like.shape.kind));
    match wanted {
        Some(wanted) if wanted != kind => Err(Error::Data(format!(
            "{name}: holds {} ({format}); wanted here are {} (`dunlin models` says what each model takes)",
            spelled(kind),
            spelled(wanted)
        ))),
        _ => Ok(()),
    }
}

/// Refuses options that say nothing about data in `format`. Test data may be in another format than the training data
/// that the options are for.
///
/// # Errors
/// [`Error::Usage`] with the option and where it applies.
pub(super) fn check_relevant(name: &str, format: &str, options: &ReadOptions) -> Result<()> {
    let given = [
        ("--zero-based", options.zero_based, &[Format::Svmlight][..]),
        ("--vocabulary", options.vocabulary.is_some(), &[Format::Docword, Format::MatrixMarket]),
        ("--label", options.label.is_some(), &[Format::Csv]),
        ("--weight", options.weight.is_some(), &[Format::Csv]),
        ("--ignore", !options.ignore.is_empty(), &[Format::Csv]),
        ("--categorical", !options.categorical.is_empty(), &[Format::Csv]),
        ("--missing", options.missing != Missing::Refuse, &[Format::Csv, Format::Ratings]),
        ("--numeric", !options.numeric_columns().is_empty(), &[Format::Csv]),
        ("--columns", options.columns.iter().any(|(role, _)| role != NUMERIC), &[Format::Ratings]),
        ("--header", options.header.is_some(), &[Format::Csv, Format::Ratings]),
        ("--decimal", options.decimal_comma.is_some(), &[Format::Csv, Format::Ratings]),
    ];
    for (flag, is_given, wanted) in given {
        let wanted: Vec<&str> = wanted.iter().map(|wanted| wanted.name()).collect();
        if is_given && !wanted.contains(&format) {
            let wanted = wanted.join(" and ");
            return Err(Error::Usage(format!("{flag} applies to {wanted} files; {name} is {format}")));
        }
    }
    Ok(())
}

fn spelled(kind: Kind) -> &'static str {
    match kind {
        Kind::Labelled => "labelled rows",
        Kind::Ratings => "ratings",
        Kind::Documents => "documents",
    }
}

/// An error for an unknown word, with near ones and all there are.
pub(super) fn unknown(what: &str, word: &str, known: &[&str]) -> Error {
    let close = near(word, known.iter().copied());
    let hint = close.first().map(|near| format!("did you mean {near}? ")).unwrap_or_default();
    Error::Usage(format!("{what} {word:?} is not known; {hint}there are: {}", known.join(", ")))
}
