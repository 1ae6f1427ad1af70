//! The destination of predictions and recommendations: standard output, or a text or Parquet file, which may be in a
//! bucket.

use crate::format::plural;
use arrow_array::{ArrayRef, RecordBatch};
use dunlin::data::distributed::Group;
use dunlin::data::{check_object_overwrite, check_overwrite, is_altered_in_table, table_cell};
use dunlin::{Error, Result};
use dunlin_os::fs::{OutputFile, create_unlinked, scratch_dir, scratch_path};
use dunlin_store::Store;
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

/// The memory that the Parquet writer may hold before it ends a row group.
const ROW_GROUP_BYTES: usize = 16 << 20;

/// Extensions that promise another format than tab-separated text.
const UNSUPPORTED_EXTENSIONS: &[&str] = &[
    "xlsx", "xls", "arrow", "feather", "ipc", "pq", "parq", "orc", "avro", "npy", "npz", "gz", "gzip", "zst",
    "bz2", "xz", "zip",
];

fn has_extension(path: &Path, expected: &str) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case(expected))
}

/// Checks that results can be written to `path`, the value of `--output`, without replacing a file of the `inputs`.
///
/// # Errors
/// Returns [`Error::Usage`] with the reason, or the error of a request to a bucket.
pub fn check_path(path: &Path, inputs: impl FnOnce() -> Vec<String>, is_json: bool) -> Result<()> {
    dunlin::util::location::reject_unsupported_url(path)?;
    let (store, text) = (Store::open(path)?, path.to_string_lossy());
    let (is_directory, has_parent) = if store.local_dir().is_some() {
        check_overwrite("--output", path, inputs)?;
        (path.is_dir(), path.parent().is_none_or(|parent| parent.is_empty() || parent.is_dir()))
    } else {
        // Listing also reports a missing bucket and wrong credentials.
        let is_prefix = !store.list("")?.is_empty() || text.ends_with('/') || text.matches('/').count() < 3;
        if !is_prefix {
            check_object_overwrite("--output", &text, inputs)?;
        }
        (is_prefix, true)
    };
    let ends_in = |extensions: &[&str]| extensions.iter().any(|extension| has_extension(path, extension));
    let problem = if is_json && ends_in(&["parquet", "csv"]) {
        "--json cannot be written as Parquet or CSV; omit it, or choose another name"
    } else if !is_json && ends_in(&["json", "jsonl", "ndjson"]) {
        "add --json to write one JSON object per line, or choose a name that ends in .tsv, .csv or .parquet"
    } else if ends_in(UNSUPPORTED_EXTENSIONS) {
        "files with this extension cannot be written; choose a name that ends in .tsv, .csv or .parquet"
    } else if path == "-" {
        "omit the flag to write to standard output"
    } else if is_directory {
        "this is a directory; name a file"
    } else if !has_parent {
        "its directory does not exist"
    } else {
        return Ok(());
    };
    Err(Error::Usage(format!("--output {}: {problem}", path.display())))
}

/// An open destination.
pub(crate) enum Output<'a> {
    Text(TextWriter<'a>),
    Parquet(Box<ParquetWriter<'a>>),
}

impl Output<'_> {
    /// Opens the file `path`, whose extension selects the format, or else standard output. Then calls `write`. A regular
    /// file appears only when it is complete. Returns a warning if IDs had to be changed.
    ///
    /// The other ranks of `group` only encode rows for rank 0, so they get a destination of the same format that discards.
    pub(crate) fn write(
        path: Option<&Path>,
        group: Group,
        write: impl FnOnce(&mut Output) -> Result<()>,
    ) -> Result<Option<String>> {
        let [is_parquet, is_csv] =
            ["parquet", "csv"].map(|name| path.is_some_and(|path| has_extension(path, name)));
        let separator = if is_csv { b',' } else { b'\t' };
        if group.rank() > 0 {
            return match is_parquet {
                true => Output::parquet(None, "").finish(write),
                false => Output::text(&mut std::io::sink(), separator, "").finish(write),
            };
        }
        let Some(path) = path else {
            let mut stdout = std::io::stdout().lock();
            return Output::text(&mut stdout, separator, "cannot write to standard output").finish(write);
        };
        let write = |file: &mut File, context: &str| match is_parquet {
            true => Output::parquet(Some(file), context).finish(write),
            false => Output::text(file, separator, context).finish(write),
        };
        let store = Store::open(path)?;
        if store.local_dir().is_none() {
            // An upload may have to start again, so it needs the whole file.
            let scratch = scratch_path(&scratch_dir(), "output");
            let context = &format!("cannot write the temporary file {} for {store}", scratch.display());
            let mut file = create_unlinked(&scratch).map_err(Error::io(context))?;
            let warning = write(&mut file, context)?;
            return store.upload_open_file("", &file, &scratch).map(|()| warning);
        }
        let context = &format!("cannot write {}", path.display());
        let mut file = OutputFile::create(path).map_err(Error::io(context))?;
        let warning = write(file.file(), context)?;
        file.commit().map(|()| warning).map_err(Error::io(context))
    }

    fn parquet<'a>(file: Option<&'a mut File>, context: &'a str) -> Output<'a> {
        Output::Parquet(ParquetWriter { file, writer: None, context }.into())
    }

    fn text<'a>(out: &'a mut dyn Write, separator: u8, context: &'a str) -> Output<'a> {
        Output::Text(TextWriter {
            separator,
            out: BufWriter::new(out),
            context,
            altered_ids: AlteredIds::default(),
        })
    }

    fn finish(mut self, write: impl FnOnce(&mut Output) -> Result<()>) -> Result<Option<String>> {
        write(&mut self)?;
        match self {
            Output::Text(mut text) => {
                text.out.flush().map(|()| text.altered_ids.warning()).map_err(Error::io(text.context))
            }
            Output::Parquet(file) => file
                .writer
                .map_or(Ok(None), |writer| writer.close().map(|_| None).map_err(write_error(file.context))),
        }
    }
}

/// A writer of lines of text.
pub(crate) struct TextWriter<'a> {
    /// The byte that separates the cells of a line.
    pub(crate) separator: u8,
    out: BufWriter<&'a mut dyn Write>,
    /// The start of error messages.
    context: &'a str,
    pub(crate) altered_ids: AlteredIds,
}

/// The cells whose IDs a join with the input would not find.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct AlteredIds {
    count: usize,
    /// The first of these IDs, and the position of its list.
    first: Option<(usize, String)>,
}

impl AlteredIds {
    /// Appends `id` and a `separator` to a `line`, and counts the cell if it is altered. IDs with the same `position` must be
    /// pushed in order.
    pub(crate) fn push_id(&mut self, id: &str, position: usize, separator: u8, line: &mut Vec<u8>) {
        let cell = table_cell(id, separator);
        if matches!(cell, Cow::Owned(_)) && is_altered_in_table(id) {
            self.count += 1;
            self.first.get_or_insert_with(|| (position, id.into()));
        }
        line.extend_from_slice(cell.as_bytes());
        line.push(separator);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds the cells of other positions.
    pub(crate) fn merge(&mut self, other: AlteredIds) {
        self.count += other.count;
        self.first = self.first.take().into_iter().chain(other.first).min();
    }

    fn warning(self) -> Option<String> {
        let ((_, first), cells) = (self.first?, plural(self.count, "cell"));
        Some(format!(
            "IDs such as {first:?} were changed in {cells}, so that spreadsheets show them as text; --json and --output \
             NAME.parquet keep them as they are"
        ))
    }
}

impl TextWriter<'_> {
    /// Appends `id` and a separator to a `line`.
    pub(crate) fn push_id(&mut self, id: &str, line: &mut Vec<u8>) {
        self.altered_ids.push_id(id, 0, self.separator, line);
    }

    /// Returns whether the file is CSV, which has a header and the same columns as Parquet.
    pub(crate) fn is_csv(&self) -> bool {
        self.separator == b','
    }

    pub(crate) fn write_header(&mut self, names: &[impl AsRef<str>]) -> Result<()> {
        let cells: Vec<_> = names.iter().map(|name| table_cell(name.as_ref(), self.separator)).collect();
        self.write((cells.join(&char::from(self.separator).to_string()) + "\n").as_bytes())
    }

    pub(crate) fn write(&mut self, text: &[u8]) -> Result<()> {
        self.out.write_all(text).map_err(Error::io(self.context))
    }
}

/// The name, the values and the nullability of a column.
pub(crate) type Column = (String, ArrayRef, bool);

/// A writer of a Parquet file, whose first batch determines the schema.
pub(crate) struct ParquetWriter<'a> {
    /// The file, until it moves into `writer`.
    file: Option<&'a mut File>,
    writer: Option<ArrowWriter<&'a mut File>>,
    context: &'a str,
}

impl ParquetWriter<'_> {
    /// Appends a batch of rows.
    pub(crate) fn write(&mut self, columns: Vec<Column>) -> Result<()> {
        let batch = RecordBatch::try_from_iter_with_nullable(columns).map_err(write_error(self.context))?;
        if let Some(file) = self.file.take() {
            let writer = ArrowWriter::try_new(file, batch.schema(), Some(writer_properties(&batch)));
            self.writer = Some(writer.map_err(write_error(self.context))?);
        }
        let Some(writer) = &mut self.writer else { return Ok(()) };
        writer.write(&batch).map_err(write_error(self.context))?;
        if writer.in_progress_size() >= ROW_GROUP_BYTES {
            writer.flush().map_err(write_error(self.context))?;
        }
        Ok(())
    }
}

/// Returns settings that need little memory per column, since there may be one for each of thousands of classes.
/// Predicted values rarely repeat, so they would gain little from a dictionary or from compression.
fn writer_properties(batch: &RecordBatch) -> WriterProperties {
    let mut properties = WriterProperties::builder()
        .set_dictionary_enabled(false)
        .set_statistics_enabled(EnabledStatistics::Chunk)
        .set_offset_index_disabled(true);
    for field in batch.schema().fields().iter().filter(|field| !field.data_type().is_floating()) {
        properties = properties.set_column_compression(field.name().as_str().into(), Compression::SNAPPY);
    }
    properties.build()
}

fn write_error<E: std::error::Error + Send + Sync + 'static>(context: &str) -> impl Fn(E) -> Error {
    move |error| Error::Io { what: context.into(), source: std::io::Error::other(error) }
}
