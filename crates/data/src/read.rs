//! Functions that read and write datasets without a schema, and checks of a format against the options.

use super::input::{Input, similar_names};
use super::options::NUMERIC;
use super::{
    Data, Format, Kind, Missing, Notes, ReadOptions, Reader, docword, idx, pair_rows, ratings, svmlight,
};
use dunlin_error::{Error, Result};
use std::io::{Read, Write};

/// Writes data in the svmlight, ratings or docword format.
///
/// # Errors
/// Returns [`Error::Usage`] if the format cannot represent the data or the data contain unknown IDs, and
/// [`Error::Io`] if writing fails.
pub fn write(data: &Data, format: Format, out: &mut dyn Write) -> Result<()> {
    match format {
        Format::Svmlight => svmlight::write(data, out),
        Format::Ratings => ratings::write(data, out),
        Format::Docword => docword::write(data, out),
        Format::Idx | Format::Csv | Format::MatrixMarket => {
            let name = format.name();
            Err(Error::Usage(format!(
                "cannot write data as {name}; supported formats are svmlight, ratings and docword"
            )))
        }
    }
}

/// Reads a dataset as [`read_with_notes`] does, and discards the notes.
///
/// # Errors
/// Returns the errors of [`read_with_notes`].
pub fn read(source: &str, options: &ReadOptions, reference: Option<&Data>) -> Result<Data> {
    Ok(read_with_notes(source, options, reference)?.0)
}

/// Reads a dataset from `source` and returns it with notes on how it was interpreted.
///
/// The source is a path (`.gz` and `.zst` are decompressed), `-` for standard input, a directory of IDX
/// files, `sample:NAME` for a built-in sample, or `synth:KIND?key=value&...` for synthetic data.
///
/// To read test data, pass the training data as `reference`; IDs, words and classes are then mapped to those of
/// the training data. Use a [`Reader`] to also apply its encoding and number format.
///
/// # Errors
/// Returns [`Error::Data`] with the file and line of invalid input, [`Error::Usage`] for an invalid source,
/// and [`Error::Io`] if reading fails.
///
/// # Blocking
/// Blocks until standard input ends, if that is the source.
pub fn read_with_notes(
    source: &str,
    options: &ReadOptions,
    reference: Option<&Data>,
) -> Result<(Data, Notes)> {
    Reader::with_reference(options, reference).read(source).map(|loaded| (loaded.data, loaded.notes))
}

/// Reads a dataset from `reader`. `name` is used in messages and to detect the format.
///
/// # Errors
/// Returns the errors of [`read_with_notes`].
pub fn read_from(
    reader: Box<dyn Read>,
    name: &str,
    options: &ReadOptions,
    reference: Option<&Data>,
) -> Result<(Data, Notes)> {
    let (stream, reader) = (reader, Reader::with_reference(options, reference));
    reader.pair_rows(name, reader.read_stream(name, stream)?).map(|loaded| (loaded.data, loaded.notes))
}

/// Reads IDX images and their labels from two readers. It replaces [`read_from`] for this two-file format.
///
/// # Errors
/// Returns the errors of [`read_with_notes`].
pub fn read_idx(
    images: Box<dyn Read>,
    labels: Box<dyn Read>,
    options: &ReadOptions,
    reference: Option<&Data>,
) -> Result<(Data, Notes)> {
    let (mut images, mut labels) = (Input::new("images", images)?, Input::new("labels", labels)?);
    let (rows, notes) = idx::read_pair(&mut images, Some(&mut labels), options, reference)?;
    Ok((pair_rows(rows, "images", &options.pairing, options.blocks, reference.is_some())?, notes))
}

/// Rejects data whose kind differs from the kind that the model requires or that the training data have.
pub(crate) fn check_kind(
    name: &str,
    format: &str,
    kind: Kind,
    options: &ReadOptions,
    reference: Option<&Data>,
) -> Result<()> {
    let expected = options.kind.or(reference.map(|reference| reference.shape.kind));
    match expected {
        Some(expected) if expected != kind => Err(Error::Data(format!(
            "{name}: contains {} ({format}), but {} are required (`dunlin models` lists the input of \
             each model)",
            kind_name(kind),
            kind_name(expected)
        ))),
        _ => Ok(()),
    }
}

/// Rejects options that do not apply to `format`. Callers check only training data, since test data may have
/// another format.
///
/// # Errors
/// Returns [`Error::Usage`] with the option and the formats that it applies to.
pub(crate) fn check_options_apply(name: &str, format: &str, options: &ReadOptions) -> Result<()> {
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
    for (flag, is_given, expected) in given {
        let expected: Vec<&str> = expected.iter().map(|expected| expected.name()).collect();
        if is_given && !expected.contains(&format) {
            let expected = expected.join(" and ");
            return Err(Error::Usage(format!("{flag} applies to {expected} files; {name} is {format}")));
        }
    }
    Ok(())
}

fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Labelled => "labeled rows",
        Kind::Ratings => "ratings",
        Kind::Documents => "documents",
    }
}

/// Creates an error for an unknown name, with a suggestion and the list of valid names.
pub(crate) fn unknown_name_error(what: &str, name: &str, known: &[&str]) -> Error {
    let similar = similar_names(name, known.iter().copied());
    let hint = similar.first().map(|near| format!("did you mean {similar_names}? ")).unwrap_or_default();
    Error::Usage(format!("unknown {what} {name:?}; {hint}valid names: {}", known.join(", ")))
}
