//! Input columns that are copied to the predictions, such as keys.
//!
//! Text tables are recorded while they are parsed, so standard input works too. Parquet and Arrow files are read a
//! second time, which preserves the difference between integers and text.

use crate::chunk_queue::ChunkQueue;
use crate::collective::Group;
use crate::column_lookup;
use crate::columnar::{
    BatchFile, FileWarnings, MemoryBudget, RangeIndex, ReadMode, Scalars, directory_values,
    has_inexact_duration, has_wide_integers, period_frequency, varying_keys,
};
use crate::container::is_columnar;
use crate::decode_errors::{add_location, catch_panic, decode_error};
use crate::input::Input;
use crate::messages::{count_with_noun, join_truncated, unknown_name_error};
use crate::parse::ParseResult;
use crate::ratings::{find_training_user, is_user_name};
use crate::splits::{FileRange, FileSet, Manifest};
use crate::{Schema, Scratch, ScratchFile, multi_file, storage, timestamp};
use arrow_array::{Array, RecordBatch};
use arrow_schema::DataType;
use dunlin_error::{Error, Result};
use dunlin_os::sync::lock;
use dunlin_text::{Dialect, FieldSplitter, Separator};
use serde_bytes::ByteBuf;
use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};

/// The length that marks a null value.
const NULL: u32 = u32::MAX;

/// The columns to record while a table is read ([`Reader::with_id_columns`](crate::Reader::with_id_columns)).
#[derive(Debug)]
pub struct IdColumns {
    pub(crate) names: Vec<String>,
    /// The values of each split of a text table, and whether it is the last one. Further splits may remain from an
    /// earlier attempt to parse the table.
    splits: Mutex<BTreeMap<usize, (Spool, bool)>>,
    /// The rank that has parsed each split in the last attempt.
    pub(crate) owners: OnceLock<Vec<usize>>,
    /// The versions of the Parquet or Arrow files from which the rows were read.
    pub(crate) manifest: OnceLock<Manifest>,
    /// The warnings about those files that came with the rows. An ID column may also be a feature.
    pub(crate) reported: OnceLock<FileWarnings>,
    /// The limit under which those files were read.
    pub(crate) budget: OnceLock<Option<MemoryBudget>>,
    file: Option<Arc<ScratchFile>>,
}

/// A queue of rows. Each value is stored as its length and its bytes.
#[derive(Debug)]
struct Spool {
    values: ChunkQueue,
    rows: usize,
    /// The names of the columns in the output.
    names: Vec<String>,
}

impl Spool {
    fn push(&mut self, value: Option<&[u8]>) {
        self.values.write(&value.map_or(NULL, |value| value.len() as u32).to_le_bytes());
        self.values.write(value.unwrap_or_default());
    }

    fn end_row(&mut self) -> Result<()> {
        self.rows += 1;
        self.values.end_record()
    }

    /// Adds rows until there are `rows`. The last gets the `fields` at `positions`, without the `ending` of the line, and the
    /// others get empty values.
    fn fill_to<'a>(
        &mut self,
        rows: usize,
        fields: impl Iterator<Item = &'a [u8]> + Clone,
        positions: &[usize],
        ending: &[u8],
    ) -> Result<()> {
        while self.rows < rows {
            let is_current = self.rows + 1 == rows;
            for position in positions {
                let mut fields = fields.clone().skip(*position);
                let field = fields.next().filter(|_| is_current).unwrap_or_default();
                self.push(Some(
                    field.strip_suffix(ending).filter(|_| fields.next().is_none()).unwrap_or(field),
                ));
            }
            self.end_row()?;
        }
        Ok(())
    }

    /// Adds the rows of `next`, which has the same file.
    fn append(mut self, next: Spool) -> Spool {
        self.values.append(next.values);
        Spool { rows: self.rows + next.rows, ..self }
    }
}

impl IdColumns {
    /// Selects columns by name or zero-based position. Their values are kept in `scratch` if it is given.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if a name is empty or repeated, and [`Error::Io`] if no scratch file can be created.
    pub fn new(names: &[String], scratch: Option<&Scratch>) -> Result<IdColumns> {
        if names.iter().enumerate().any(|(index, name)| name.is_empty() || names[..index].contains(name)) {
            return Err(Error::Usage(format!(
                "--id-columns {}: expected distinct column names",
                names.join(",")
            )));
        }
        let file = scratch.map(|scratch| scratch.file("ids")).transpose()?;
        Ok(IdColumns {
            names: names.to_vec(),
            splits: Mutex::default(),
            owners: OnceLock::new(),
            manifest: OnceLock::new(),
            reported: OnceLock::new(),
            budget: OnceLock::new(),
            file,
        })
    }

    /// Returns the output names of the columns at `positions`. A column that was selected by position gets its name in
    /// the `header`, unless that name is taken.
    fn output_names(&self, header: &[&str], positions: &[usize]) -> Vec<String> {
        let mut names = self.names.clone();
        for (index, position) in positions.iter().enumerate() {
            let is_unassigned = |name: &&&str| !name.is_empty() && !names.iter().any(|taken| taken == **name);
            if let Some(name) = header.get(*position).filter(is_unassigned) {
                names[index] = name.to_string();
            }
        }
        names
    }

    fn new_spool(&self, names: Vec<String>) -> Spool {
        Spool { values: ChunkQueue::new(self.file.clone()), rows: 0, names }
    }

    /// Starts to record a split of a text table.
    pub(crate) fn record(&self, dialect: &Dialect) -> Result<IdRecorder<'_>> {
        let header: Vec<&str> = dialect.names.iter().map(String::as_str).collect();
        let positions = positions(&self.names, &header, dialect.width.max(header.len()))?;
        let spool = self.new_spool(self.output_names(&header, &positions));
        let separator = dialect.separator;
        Ok(IdRecorder { columns: self, spool, positions, separator, splitter: FieldSplitter::new(separator) })
    }

    /// Moves the values of a text table from the ranks that have parsed it to rank 0. All ranks must call this.
    pub(crate) fn gather(&self, scratch: Option<&Scratch>, group: Group) -> Result<()> {
        let Some(owners) = self.owners.get() else { return Ok(()) };
        let mut splits = lock(&self.splits);
        splits.retain(|split, _| owners.get(*split) == Some(&group.rank()));
        let outgoing = if group.rank() == 0 { BTreeMap::new() } else { std::mem::take(&mut *splits) };
        group.stream_to_rank_0(
            scratch,
            |emit| {
                for (split, (mut spool, is_last)) in outgoing {
                    for _ in 0..spool.values.chunk_count().max(1) {
                        let chunk = ByteBuf::from(spool.values.next_chunk()?);
                        emit((split, is_last, spool.rows, spool.names.clone(), chunk))?;
                    }
                }
                Ok(())
            },
            &mut |(split, is_last, rows, names, chunk): (_, _, _, _, ByteBuf)| {
                let new_split = || (Spool { rows, ..self.new_spool(names) }, is_last);
                let values = &mut splits.entry(split).or_insert_with(new_split).0.values;
                values.write(&chunk);
                values.end_record()
            },
        )
    }

    /// Returns the IDs of the `rows` rows that were read from `source`. `dropped` is [`Notes::left_out`](crate::Notes::left_out).
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `source` is not a table or lacks a column, and [`Error::Data`] if it has changed.
    pub fn finish(self, source: &str, rows: usize, dropped: &[u64]) -> Result<IdRows> {
        let splits = std::mem::take(&mut *lock(&self.splits));
        let count = splits.values().position(|(_, is_last)| *is_last).map_or(0, |last| last + 1);
        let recorded = splits.into_values().take(count).map(|(spool, _)| spool).reduce(Spool::append);
        let (spool, types, mut warnings) = match recorded {
            Some(spool) => (spool, vec![IdType::Text; self.names.len()], FileWarnings::default()),
            None => self.read_columnar(source, rows + dropped.len() > 0)?,
        };
        self.reported.get().into_iter().for_each(|reported| warnings.remove(reported));
        let current = || FileSet::list_on_this_host(source).map(|files| files.manifest());
        if self.manifest.get().is_some_and(|manifest| current().as_ref() != Some(manifest)) {
            return Err(Error::Data(format!(
                "{source}: the files changed while they were read; run the command again"
            )));
        }
        if spool.rows != rows + dropped.len() {
            let (ids, rows) = (spool.rows, rows + dropped.len());
            return Err(Error::Data(format!("{source}: --id-columns found {ids} IDs for {rows} rows")));
        }
        let dropped = dropped.iter().copied().collect();
        let (names, warnings) = (spool.names.clone(), warnings.into_messages());
        Ok(IdRows { names, types, warnings, spool, chunk: Vec::new(), offset: 0, row: 0, dropped })
    }

    fn read_columnar(&self, source: &str, has_rows: bool) -> Result<(Spool, Vec<IdType>, FileWarnings)> {
        let mut spool = self.new_spool(Vec::new());
        let (mut names, mut types) = (self.names.clone(), vec![ColumnType::default(); self.names.len()]);
        // Files may order their columns differently, so positions refer to the first one.
        let mut selected = None::<Vec<String>>;
        let select = |file: &BatchFile, header: &[&str]| match &selected {
            Some(selected) => {
                positions(selected, header, 0).map_err(|error| Error::Data(format!("{}: {error}", file.name)))
            }
            None => {
                let positions = positions(&self.names, header, header.len())?;
                names = self.output_names(header, &positions);
                selected = Some(positions.iter().map(|position| header[*position].into()).collect());
                Ok(positions)
            }
        };
        let files = multi_file::expand(source)?.unwrap_or_else(|| vec![source.into()]);
        let budget = self.budget.get().and_then(Option::as_ref);
        let outcome = read_files(&files, has_rows, budget, select, |_, rows, columns| {
            for (column_type, column) in types.iter_mut().zip(&mut *columns) {
                column.pad_timestamps();
                column_type.add(column);
            }
            for row in 0..rows {
                columns
                    .iter()
                    .for_each(|column| spool.push(column.values[row].as_deref().map(str::as_bytes)));
                spool.end_row()?;
            }
            Ok(())
        })?;
        let warnings = outcome.map_err(|name| {
            Error::Usage(format!(
                "--id-columns applies to delimited tables, Parquet and Arrow; {name} has no columns to copy"
            ))
        })?;
        Ok((Spool { names, ..spool }, types.into_iter().map(|column| column.id_type).collect(), warnings))
    }
}

/// Passes each batch of the Parquet or Arrow `files` to `visit`, with the file's name and the number of rows. `select`
/// chooses the columns from a file's column names. Files without rows are skipped, except the first one unless the dataset
/// `has_rows`. The inner error is the name of a file of another kind.
fn read_files<'a>(
    files: &'a [String],
    has_rows: bool,
    budget: Option<&MemoryBudget>,
    mut select: impl FnMut(&BatchFile, &[&str]) -> Result<Vec<usize>>,
    mut visit: impl FnMut(&str, usize, &mut [TextColumn]) -> Result<()>,
) -> Result<std::result::Result<FileWarnings, &'a str>> {
    let (mut warnings, mut needs_rows) = (FileWarnings::default(), has_rows);
    for name in files {
        let file = match storage::metadata(name)? {
            Some(metadata) if metadata.bytes == 0 => continue,
            Some(metadata) if is_columnar(name)? => {
                let range = FileRange { name, size: metadata.bytes, bytes: 0..metadata.bytes, frame: None };
                BatchFile::open_within_budget(&range, budget)?
            }
            _ => return Ok(Err(name)),
        };
        if std::mem::replace(&mut needs_rows, true) && !file.has_rows()? {
            continue;
        }
        let implicit = implicit_columns(&file);
        let positions = select(&file, &column_names(&file, &implicit))?;
        for_each_batch(&file, &positions, &implicit, |rows, columns| visit(name, rows, columns))?;
        warnings.append(file.take_warnings());
    }
    Ok(Ok(warnings))
}

/// Returns the positions of the ID columns `names` in a table with `width` columns.
fn positions(names: &[String], header: &[&str], width: usize) -> Result<Vec<usize>> {
    let position = |name: &String| {
        column_lookup::by_name_or_position(header, width, name).ok_or_else(|| match header {
            [] => Error::Usage(format!(
                "--id-columns {name}: the table has no header; use a zero-based position below {width}"
            )),
            _ => unknown_name_error("ID column", name, header),
        })
    };
    names.iter().map(position).collect()
}

/// Returns the user IDs in a text file with one per line, in standard input (`-`), or in Parquet or Arrow files. These need
/// a single column, or the user column of the `training` data. It skips nulls and empty lines, and removes the quotes in a
/// `.csv` file. If a text file `has_header`, its first ID is skipped. Also returns the warnings about the values.
///
/// # Errors
/// Returns [`Error::Io`] if a file cannot be read, or [`Error::Data`] if it is damaged, has no such column, or has
/// floats that are too large to be exact.
pub fn read_ids(source: &str, training: &Schema, has_header: bool) -> Result<(Vec<String>, Vec<String>)> {
    if let Some(ids_and_warnings) = read_columnar_ids(source, training)? {
        return Ok(ids_and_warnings);
    }
    if Path::new(source).is_dir() {
        return Err(Error::Usage(format!(
            "{source}: only Parquet and Arrow files of IDs may be in a directory; pass one text file, or - for standard input"
        )));
    }
    if source != "-" && !storage::is_remote(source) {
        // `Input::open` would report a missing file with another exit code.
        std::fs::metadata(source).map_err(Error::io(format!("cannot read {source}")))?;
    }
    let (mut input, mut ids) = (Input::open(source)?, Vec::new());
    let is_csv = source.to_ascii_lowercase().ends_with(".csv");
    // No line contains this separator, so an ID needs no quotes around a comma.
    let mut splitter = FieldSplitter::new(Separator::Byte(0));
    input.for_each_row_line(|line, _| {
        let id = match is_csv {
            true => splitter.add(line)?.then(|| splitter.fields().next()).flatten().unwrap_or_default(),
            false => line,
        };
        ids.extend(Some(String::from_utf8_lossy(id).trim().to_string()).filter(|id| !id.is_empty()));
        Ok(splitter.is_open())
    })?;
    Ok((ids.into_iter().skip(has_header.into()).collect(), Vec::new()))
}

/// Returns the non-null user IDs in Parquet or Arrow files and the warnings, or `None` if `source` has another kind of file.
fn read_columnar_ids(source: &str, training: &Schema) -> Result<Option<(Vec<String>, Vec<String>)>> {
    let files = multi_file::expand(source)?.unwrap_or_else(|| vec![source.into()]);
    storage::table_formats::check(source, &files)?;
    if files == [source] && storage::metadata(source)?.is_none_or(|metadata| metadata.bytes == 0) {
        return Ok(None);
    }
    let has_keys = !varying_keys(files.iter().map(String::as_str).collect()).is_empty();
    let select = |file: &BatchFile, header: &[&str]| {
        let header: Vec<String> = header.iter().map(ToString::to_string).collect();
        match (find_training_user(&header, training), &file.named_columns()[..]) {
            (Some(position), _) => Ok(vec![position]),
            // The users may be in the names of the directories instead.
            (None, [only]) if !has_keys || is_user_name(&header[*only]) => Ok(vec![*only]),
            _ => Err(Error::Data(format!(
                "{}: expected a single column of IDs, or the user column of the training data; found {}. Give the \
                 column of IDs the name that it had in training",
                file.name,
                join_truncated(header.into_iter())
            ))),
        }
    };
    let (mut ids, mut nulls) = (Vec::new(), 0);
    let outcome = read_files(&files, true, None, select, |name, _, columns| {
        if let Some(id) = columns[0].find_rounded_integer() {
            return Err(Error::Data(format!(
                "{name}: IDs such as {id} are floating-point numbers that may have been rounded to other IDs; save \
                 them as integers or text"
            )));
        }
        ids.extend(columns[0].values.iter().flatten().cloned());
        nulls += columns[0].values.iter().filter(|id| id.is_none()).count() as u64;
        Ok(())
    })?;
    let skipped = (nulls > 0).then(|| format!("{source}: skipped {}", count_with_noun(nulls, "null ID")));
    Ok(outcome.ok().map(|warnings| (ids, warnings.into_messages().into_iter().chain(skipped).collect())))
}

/// A column whose values are not stored in the file.
enum ImplicitColumn {
    /// The value of a `key=value` directory.
    Directory(String),
    Index(RangeIndex),
}

/// Returns the implicit columns of `file`, with their names.
fn implicit_columns(file: &BatchFile) -> Vec<(String, ImplicitColumn)> {
    let directories =
        directory_values(file.name).into_iter().map(|(key, value)| (key, ImplicitColumn::Directory(value)));
    let index = RangeIndex::of(file.schema()).map(|index| (index.name.clone(), ImplicitColumn::Index(index)));
    directories.chain(index).collect()
}

/// Returns the names of the stored columns of `file`, followed by those of the `implicit` ones.
fn column_names<'a>(file: &'a BatchFile, implicit: &'a [(String, ImplicitColumn)]) -> Vec<&'a str> {
    let stored = file.schema().fields().iter().map(|field| field.name().as_str());
    stored.chain(implicit.iter().map(|(name, _)| name.as_str())).collect()
}

/// Calls `visit` with the number of rows in each batch and its columns at `positions`. The `implicit` columns follow the
/// stored ones. The last batch is empty, so that a file without rows shows its types too.
fn for_each_batch(
    file: &BatchFile,
    positions: &[usize],
    implicit: &[(String, ImplicitColumn)],
    mut visit: impl FnMut(usize, &mut [TextColumn]) -> Result<()>,
) -> Result<()> {
    let (name, fields) = (file.name, file.schema().fields());
    let projection: Vec<usize> = (0..fields.len()).filter(|position| positions.contains(position)).collect();
    for field in projection.iter().map(|position| &fields[*position]) {
        let problem = match period_frequency(field) {
            Some(_) => "pandas periods; convert it with astype(str)",
            None if has_wide_integers(field) => "128-bit integers; convert it with cast(pl.String)",
            None => continue,
        };
        return Err(Error::Usage(format!("{name}: ID column {:?} contains {problem}", field.name())));
    }
    let mut rows = 0..0;
    let empty_batch = || {
        catch_panic(|| {
            Ok(RecordBatch::new_empty(file.schema().project(&projection).map_err(decode_error)?.into()))
        })
    };
    for batch in
        file.batches(&(0..u64::MAX), &projection, ReadMode::AllRows).chain(std::iter::once_with(empty_batch))
    {
        let batch = batch.map_err(|error| add_location(name, error))?;
        rows = rows.end..rows.end + batch.num_rows();
        let column = |position: &usize| match projection.binary_search(position) {
            Ok(index) if has_inexact_duration(batch.column(index)) => Err(Error::Usage(format!(
                "{name}: ID column {:?} has durations with too many digits to write as seconds; convert it to integers",
                fields[*position].name()
            ))),
            Ok(index) => TextColumn::new(batch.column(index))
                .map_err(|error| add_location(name, error))?
                .ok_or_else(|| {
                    Error::Usage(format!(
                        "{name}: ID column {:?} must contain numbers, text or dates",
                        fields[*position].name()
                    ))
                }),
            Err(_) => Ok(match &implicit[position - fields.len()].1 {
                ImplicitColumn::Directory(value) => {
                    let value = Some(value.clone()).filter(|value| !value.is_empty());
                    TextColumn { values: vec![value; rows.len()], value_type: DataType::Utf8, scalars: None }
                }
                ImplicitColumn::Index(index) => {
                    let values = rows.clone().map(|row| Some(index.get(row).to_string())).collect();
                    TextColumn { values, value_type: DataType::Int64, scalars: None }
                }
            }),
        };
        visit(rows.len(), &mut positions.iter().map(column).collect::<Result<Vec<_>>>()?)?;
    }
    // The parts of a partitioned DataFrame all describe the index of the whole.
    match positions
        .iter()
        .filter_map(|position| implicit.get(position.checked_sub(fields.len())?))
        .find(|(_, column)| matches!(column, ImplicitColumn::Index(index) if index.len() != rows.end))
    {
        Some((column, _)) => Err(Error::Data(format!(
            "{name}: the index {column:?} was not stored for these rows; write the file with to_parquet(index=True)"
        ))),
        None => Ok(()),
    }
}

/// The values of a column of a batch as text.
struct TextColumn {
    values: Vec<Option<String>>,
    value_type: DataType,
    /// The typed values, unless the column is implicit.
    scalars: Option<Scalars>,
}

impl TextColumn {
    /// Returns `None` for nested values.
    fn new(column: &dyn Array) -> Result<Option<TextColumn>> {
        let value_type = match column.data_type() {
            DataType::Dictionary(_, values) => values,
            other => other,
        };
        Ok(Scalars::decode_if_scalar(column)?.map(|scalars| TextColumn {
            values: (0..column.len()).map(|row| scalars.verbatim(row)).collect(),
            value_type: value_type.clone(),
            scalars: Some(scalars),
        }))
    }

    /// Returns the first float to which several integers round.
    fn find_rounded_integer(&self) -> Option<&String> {
        let scalars = self.scalars.as_ref()?;
        let row = (0..self.values.len()).find(|row| scalars.get(*row).may_be_rounded_integer())?;
        self.values[row].as_ref()
    }

    fn id_type(&self) -> IdType {
        match self.value_type {
            DataType::UInt64 | DataType::FixedSizeBinary(16) => IdType::Text,
            DataType::Binary
            | DataType::LargeBinary
            | DataType::BinaryView
            | DataType::FixedSizeBinary(_) => IdType::Binary,
            _ if self.value_type.is_integer() => IdType::Integer,
            _ => IdType::Text,
        }
    }

    fn pad_timestamps(&mut self) {
        if let DataType::Timestamp(..) = self.value_type {
            self.values.iter_mut().flatten().for_each(timestamp::pad);
        }
    }
}

/// The type that the text of a column of IDs stands for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum IdType {
    /// Text, and all types that have no other variant.
    #[default]
    Text,
    /// 64-bit integers.
    Integer,
    /// Bytes; see [`unescape_binary`](crate::unescape_binary).
    Binary,
}

/// The type of a column in the batches so far. It is text if they disagree.
#[derive(Clone, Default)]
struct ColumnType {
    id_type: IdType,
    has_values: bool,
}

impl ColumnType {
    fn add(&mut self, column: &TextColumn) {
        let (id_type, has_values) = (column.id_type(), column.values.iter().any(Option::is_some));
        // A writer guesses the type of a column without values.
        self.id_type = match (self.has_values, has_values) {
            (true, true) if id_type != self.id_type => IdType::Text,
            (false, _) if has_values || id_type != IdType::Text => id_type,
            _ => self.id_type,
        };
        self.has_values |= has_values;
    }
}

/// A recorder that follows the parser of a text table line by line.
pub(crate) struct IdRecorder<'a> {
    columns: &'a IdColumns,
    spool: Spool,
    positions: Vec<usize>,
    separator: Separator,
    splitter: FieldSplitter,
}

impl IdRecorder<'_> {
    /// Handles a line after which the parser has `rows` rows, including dropped ones. The parser adds rows
    /// without values only once another row follows; they get empty IDs. The line includes any carriage return, which
    /// belongs to the value if a quoted field continues.
    pub(crate) fn add_line(&mut self, line: &[u8], rows: usize) -> ParseResult<()> {
        let IdRecorder { spool, positions, splitter, .. } = self;
        // On Windows, Python's `csv` module can end a line with two carriage returns.
        let ending = &line[line.iter().rposition(|byte| *byte != b'\r').map_or(0, |last| last + 1)..];
        match self.separator {
            // Without quotes, the fields after the last ID need not be found.
            Separator::Byte(byte) if !splitter.is_open() && memchr::memchr(b'"', line).is_none() => {
                spool.fill_to(rows, line.split(|other| *other == byte), positions, ending)
            }
            _ if splitter.add(line)? => spool.fill_to(rows, splitter.untrimmed_fields(), positions, ending),
            _ => Ok(()),
        }
        .map_err(|error| error.to_string())
    }

    /// Stores the values as those of the split with this index, replacing those of an earlier attempt.
    pub(crate) fn finish(self, split: usize, is_last: bool) {
        lock(&self.columns.splits).insert(split, (self.spool, is_last));
    }
}

/// The values of the ID columns for each row that was kept, in order.
#[derive(Debug)]
#[non_exhaustive]
pub struct IdRows {
    /// The names of the columns.
    pub names: Vec<String>,
    /// The type of each column. Those of text tables are text, so `007` stays `007`.
    pub types: Vec<IdType>,
    /// The warnings about the values in Parquet or Arrow files, except those that the reader has given with the rows.
    pub warnings: Vec<String>,
    spool: Spool,
    chunk: Vec<u8>,
    /// The offset of the next value in `chunk`.
    offset: usize,
    /// The index of the next input row.
    row: u64,
    dropped: VecDeque<u64>,
}

impl IdRows {
    /// Calls `visit` with the index and value of each column of the next row. A null value is `None`.
    ///
    /// # Errors
    /// Returns an error if the scratch file cannot be read or no row is left.
    pub fn next_row(&mut self, visit: &mut dyn FnMut(usize, Option<&str>)) -> Result<()> {
        loop {
            if self.offset == self.chunk.len() {
                (self.chunk, self.offset) = (self.spool.values.next_chunk()?, 0);
            }
            let is_dropped = self.dropped.pop_front_if(|row| *row == self.row).is_some();
            self.row += 1;
            for column in 0..self.names.len() {
                let Some((length, rest)) = self.chunk[self.offset..].split_first_chunk() else {
                    return Err(Error::Data("--id-columns: there are more predictions than IDs".into()));
                };
                let length = u32::from_le_bytes(*length);
                let value = (length != NULL).then(|| &rest[..length as usize]);
                self.offset += size_of::<u32>() + value.map_or(0, <[u8]>::len);
                if !is_dropped {
                    visit(column, value.map(String::from_utf8_lossy).as_deref());
                }
            }
            if !is_dropped {
                return Ok(());
            }
        }
    }
}
