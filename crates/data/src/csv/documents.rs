//! Reading of plain text files as a table with one row per document.

use super::columns::Columns;
use super::layout::Layout;
use super::merge;
use super::parser::RowParser;
use crate::bag_of_words::DocumentUnit;
use crate::corpus::{Corpus, class_of};
use crate::input::{Input, Replay};
use crate::messages::count_with_noun;
use crate::precision::PrecisionCheck;
use crate::progress::Pass;
use crate::reader::Purpose;
use crate::splits::Splits;
use crate::{LoadedData, ReadOptions, Reader, storage};
use dunlin_error::{Error, Result};
use dunlin_text::{Decimals, Dialect, Separator};

/// Reads the documents of `corpus`. The table has the columns `text`, `label` if the documents have classes, and `file`.
pub(crate) fn read(corpus: &Corpus, source: &str, reader: Reader) -> Result<LoadedData> {
    let has_labels = !reader.reads_documents()
        && match reader.training_names() {
            Some(names) => names.label.is_some() && reader.purpose != Purpose::Prediction,
            None => corpus.has_classes(),
        };
    if has_labels {
        corpus.check_classes(source)?;
    } else if reader.is_training() && (reader.options.needs_class_labels() || reader.options.is_regression())
    {
        return Err(Error::Data(format!(
            "{source}: this model needs labels; put the files of each class in a subdirectory named after it"
        )));
    }
    let text = reader.text_schema().and_then(|text| text.columns.first()).map_or("text", String::as_str);
    let label = reader.training_names().and_then(|names| names.label.as_deref()).unwrap_or("label");
    let is_present = [true, has_labels, reader.id_columns.is_some()];
    let names: Vec<String> = [text, label, "file"]
        .into_iter()
        .zip(is_present)
        .filter(|(_, is_present)| *is_present)
        .map(|(name, _)| name.into())
        .collect();
    let width = names.len();
    let dialect =
        Dialect { separator: Separator::Byte(b','), decimals: Decimals::Point, width, names, first_line: 1 };
    let mut ids = reader.id_recorder(&dialect)?;
    let mut options =
        ReadOptions { label: Some(if has_labels { label } else { "none" }.into()), ..reader.options.clone() };
    options.set("text", &[text.into()])?;
    let (reader, layout) =
        (Reader { options: &options, is_dataframe: true, ..reader }, Layout::of_typed_table(dialect));
    let columns = Columns::new(source, &layout.dialect, &[], reader);
    let mut plan = columns.plan(&columns.sample)?;
    plan.unknown_columns = 0;
    // The parser accepts a label such as `NA` only if it is a known class.
    plan.is_numeric_label = false;
    plan.names.classes.extend(corpus.files.iter().filter(|_| has_labels).map(|name| class_of(name)));
    plan.names.classes.dedup();
    let mut parser = RowParser::new(&plan, &layout, reader);
    let pass = Pass::join(&|| storage::total_bytes(&corpus.files));
    for name in &corpus.files {
        let class = class_of(name);
        corpus.for_each_document(name, options.encoding.as_deref(), &mut |text| {
            // A row without any value would be skipped, but an empty document is valid.
            let fields = [if text.is_empty() { b" " } else { text }, class.as_bytes(), b""];
            parser.parse_row(
                fields
                    .into_iter()
                    .zip(is_present)
                    .filter(|(_, is_present)| *is_present)
                    .map(|(field, _)| field),
            )?;
            let Some(ids) = &mut ids else { return Ok(()) };
            let line = format!("{}\"{}\"", ",".repeat(width - 1), name.replace('"', "\"\""));
            ids.add_line(line.as_bytes(), parser.row_count())
        })?;
    }
    drop(pass);
    ids.into_iter().for_each(|ids| ids.finish(0, true));
    let parsed = vec![parser.finish()];
    let splits =
        Splits::undivided(Input::from_head(source, Vec::new())?, Replay::from_bytes(source, [].into()));
    let mut loaded = merge::finish(parsed, &PrecisionCheck::default(), &splits, (plan, &layout), reader)?;
    if let Some(text) = &mut loaded.schema.text {
        text.unit = Some(corpus.unit);
    }
    if reader.is_training() && options.document_unit().is_none() && corpus.unit == DocumentUnit::File {
        let files = count_with_noun(corpus.files.len() as u64, "text file");
        loaded
            .notes
            .add_remarks([format!("each of the {files} is one document; --documents files confirms this")]);
    }
    Ok(loaded)
}
