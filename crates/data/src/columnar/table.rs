//! The files of a dataset as one table, whose columns are matched by name.

use super::file::{BatchFile, MemoryBudget, ReadMode};
use super::partitions;
use super::schema::{self, Field, FieldKind, Key, Type};
use super::values::{Scalars, Values};
use super::vectors::{Lists, Vectors, check_lengths};
use super::warnings::FileWarnings;
use crate::collective::Group;
use crate::decode_errors::{add_location, catch_panic};
use crate::input::MemoryGuard;
use crate::splits::{FileRange, ParseAttempt, Splits};
use crate::{Format, Reader, column_lookup};
use arrow_array::{ArrayRef, RecordBatch};
use dunlin_error::{Error, Result};
use dunlin_text::{Decimals, Dialect, Row, Separator};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::rc::Rc;

/// The limits on the sample of first rows from which column roles are inferred. They are the same as for a
/// CSV file.
const SAMPLE_ROWS: usize = 200;
const MIN_SAMPLE_ROWS: usize = 3;
const SAMPLE_BYTES: usize = 64 << 10;
/// The approximate number of values that are decoded at a time.
const BATCH_VALUES: usize = 1 << 16;
const MIN_BATCH_ROWS: usize = 64;
const MAX_BATCH_ROWS: usize = 8192;
/// The number of batches between two checks of the memory usage.
const MEMORY_CHECK_INTERVAL: usize = 16;

/// The number of files that are searched for the type of a column that starts without values.
const MAX_FILES_FOR_TYPES: usize = 64;

/// A problem in one row of a batch.
pub(crate) struct RowError {
    pub(crate) row: usize,
    pub(crate) message: String,
}

/// A decoded column of a batch.
pub(crate) enum Column {
    Scalars(Scalars),
    Vectors(Vectors),
}

/// Consecutive rows of the selected columns.
pub(crate) struct Batch {
    pub(crate) rows: usize,
    pub(crate) columns: Vec<Column>,
}

impl Batch {
    /// Returns the columns that have one value per row.
    pub(crate) fn scalars(&self) -> impl Iterator<Item = &Scalars> {
        self.columns.iter().filter_map(|column| match column {
            Column::Scalars(scalars) => Some(scalars),
            Column::Vectors(_) => None,
        })
    }
}

type Visit<'a> = &'a mut dyn FnMut(&Batch) -> std::result::Result<ControlFlow<()>, RowError>;

/// The columns of a dataset, on which all ranks agree.
pub(crate) struct Table<'a> {
    /// The first file that has rows, if any does. It defines the columns.
    pub(crate) file: String,
    /// The text format whose rules apply.
    pub(crate) format: Format,
    pub(crate) fields: Vec<Field>,
    /// The names in `--ignore` of columns that the first file lacks but another one has.
    pub(crate) ignored_later_columns: Vec<String>,
    source: String,
    group: Group<'a>,
    /// Whether later files may have columns that the first file lacks. This is false for a training table,
    /// because those features would be dropped silently.
    allows_more_columns: bool,
    /// The columns that later files must not add in any case; see [`Table::reject_later_column`].
    is_optional_role: Box<dyn Fn(&str) -> bool>,
    memory_budget: Option<MemoryBudget>,
    legacy_rules: bool,
    /// The columns of training data that had no values when the search for their types gave up.
    untyped: HashSet<Key>,
    /// The warnings about the rows that this rank has read.
    warnings: RefCell<FileWarnings>,
}

/// The place of a selected column in one file.
enum Source {
    /// The column at this position of the file's schema.
    Column(usize),
    /// The value of a `key=value` directory, or null for a column without values.
    Constant(Rc<Values>),
}

/// The state of reading the selected columns of one file.
struct Decoder<'a> {
    fields: Vec<(&'a Field, Source)>,
    /// The ascending positions of the columns to read.
    projection: Vec<usize>,
    /// The last dictionary of each field.
    dictionaries: Vec<Option<(ArrayRef, Rc<Values>)>>,
    checks_lengths: bool,
}

impl<'a> Table<'a> {
    /// Determines the columns. All ranks must call this.
    pub(crate) fn open(
        splits: &Splits<'a>,
        reader: Reader,
        choose_format: schema::ChooseFormat,
    ) -> Result<Table<'a>> {
        let (source, memory_budget) = (splits.source().to_string(), MemoryBudget::of(reader));
        let find_columns = |needs_rows: bool| {
            splits.scan_ranges(None, |found: &mut Option<ColumnSearch>, range| {
                if found.is_some() && range.bytes.start > 0 {
                    return Ok(ControlFlow::Continue(()));
                }
                let file = BatchFile::open_within_budget(range, memory_budget.as_ref())?;
                let search = match found {
                    Some(search) => search,
                    None if needs_rows && !file.has_rows()? => return Ok(ControlFlow::Continue(())),
                    None => {
                        let (format, fields) =
                            schema::describe(&file, range, &source, reader, choose_format)?;
                        found.insert(ColumnSearch::new(range.name, format, fields))
                    }
                };
                let is_final = reader.legacy_rules || reader.is_in_memory;
                if is_final { Ok(ControlFlow::Break(())) } else { search.add_types(&file, range) }
            })
        };
        let found = match find_columns(true)? {
            None if reader.empty_data().is_some() => find_columns(false)?,
            found => found,
        };
        let ColumnSearch { first_file: file, format, fields, mut untyped, searched_files } =
            found.ok_or_else(|| Error::Data(format!("{}: no rows", splits.name())))?;
        if searched_files < MAX_FILES_FOR_TYPES || !reader.is_training() {
            untyped.clear();
        }
        let allows_more_columns = !reader.is_training() || reader.legacy_rules || format != Format::Csv;
        // New data may lack ignored columns, and under the legacy rules `fields` does.
        let ignored = if allows_more_columns { &[][..] } else { &reader.options.ignore };
        let ignored_later_columns = find_later_columns(splits, &fields, ignored)?;
        Ok(Table {
            file,
            format,
            fields,
            ignored_later_columns,
            source,
            group: splits.group(),
            allows_more_columns,
            is_optional_role: Box::new(|_| false),
            memory_budget,
            legacy_rules: reader.legacy_rules,
            untyped,
            warnings: RefCell::default(),
        })
    }

    /// Returns the warnings about the values that [`Table::read`] has found in the files. All ranks must call this.
    pub(crate) fn into_warnings(self) -> Result<FileWarnings> {
        self.group.all_reduce(self.warnings.into_inner(), FileWarnings::append)
    }

    /// Rejects a later file that adds a column for whose name `is_optional_role` holds, such as the weights. The first file
    /// determines the roles, so its values would be ignored.
    pub(crate) fn reject_later_column(&mut self, is_optional_role: impl Fn(&str) -> bool + 'static) {
        self.is_optional_role = Box::new(is_optional_role);
    }

    /// Returns the dialect of the equivalent CSV file.
    pub(crate) fn dialect(&self, decimals: Decimals) -> Dialect {
        let names: Vec<String> = self.fields.iter().map(|field| field.name.clone()).collect();
        Dialect { separator: Separator::Byte(b','), decimals, width: names.len(), names, first_line: 2 }
    }

    /// Returns the positions of the columns that have one value per row and are not ignored.
    pub(crate) fn scalar_positions(&self) -> Vec<usize> {
        let is_used =
            |position: &usize| self.fields[*position].is_scalar() && !self.fields[*position].is_ignored;
        (0..self.fields.len()).filter(is_used).collect()
    }

    /// Returns the first rows as text, in which only the scalar columns at `positions` have values. All ranks must
    /// call this.
    pub(crate) fn sample(&self, splits: &Splits, positions: &[usize]) -> Result<Vec<Row>> {
        // Count the bytes that the rows would take in a CSV file in which all text is quoted.
        let header_bytes: usize =
            positions.iter().map(|position| self.fields[*position].name.len() + 3).sum();
        let start = (Vec::<Vec<String>>::new(), header_bytes);
        let (rows, _) = splits.scan_ranges(start, |(rows, bytes), range| {
            let mut buffer = String::new();
            let scanned = self.scan(range, positions, |batch| {
                for row in 0..batch.rows {
                    let mut fields = vec![String::new(); self.fields.len()];
                    for (position, column) in positions.iter().zip(batch.scalars()) {
                        let text = column.get(row).text(&mut buffer);
                        let is_quoted = self.fields[*position].value_type == Type::Text && !text.is_empty();
                        *bytes += text.len() + if is_quoted { 3 } else { 1 };
                        fields[*position] = text.into();
                    }
                    if rows.len() == SAMPLE_ROWS || *bytes > SAMPLE_BYTES && rows.len() >= MIN_SAMPLE_ROWS {
                        return ControlFlow::Break(());
                    }
                    rows.push(fields);
                }
                ControlFlow::Continue(())
            });
            // An error after the first row only ends the sample. It recurs when all rows are read, unless its
            // column turns out to be unused.
            scanned.or_else(|error| if rows.is_empty() { Err(error) } else { Ok(ControlFlow::Break(())) })
        })?;
        Ok(rows.into_iter().zip(2..).map(|(fields, line)| Row { line, fields }).collect())
    }

    /// Passes the columns at `positions` to `visit` until it breaks. The lengths of lists are not checked.
    pub(crate) fn scan(
        &self,
        range: &FileRange,
        positions: &[usize],
        mut visit: impl FnMut(&Batch) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>> {
        self.read_range(range, positions, ReadMode::FirstRows, &mut |batch| Ok(visit(batch)))?
            .map_err(Error::Data)
    }

    /// Passes the columns at `positions` of all rows to `visit`. The inner error is that of `visit`, with the file
    /// and row.
    pub(crate) fn read(
        &self,
        ranges: &[FileRange],
        positions: &[usize],
        mut visit: impl FnMut(&Batch) -> std::result::Result<(), RowError>,
    ) -> Result<ParseAttempt<()>> {
        let (memory, mut batches) = (MemoryGuard::new(), 0);
        for range in ranges {
            let mut out_of_memory = false;
            let outcome = self.read_range(range, positions, ReadMode::AllRows, &mut |batch| {
                batches += 1;
                if batches % MEMORY_CHECK_INTERVAL == 0
                    && let Err(message) = memory.check(0, 0)
                {
                    out_of_memory = true;
                    return Err(RowError { row: 0, message });
                }
                visit(batch).map(ControlFlow::Continue)
            })?;
            if let Err(problem) = outcome {
                return if out_of_memory { Err(Error::Data(problem)) } else { Ok(Err(problem)) };
            }
        }
        Ok(Ok(()))
    }

    fn read_range(
        &self,
        range: &FileRange,
        positions: &[usize],
        read_mode: ReadMode,
        visit: Visit,
    ) -> Result<ParseAttempt<ControlFlow<()>>> {
        let file = BatchFile::open_within_budget(range, self.memory_budget.as_ref())?;
        let mut decoder = match self.match_columns(&file, range, positions, read_mode)? {
            Ok(decoder) => decoder,
            // A file without rows may have other columns, because its writer could not infer them.
            Err(_) if !file.has_rows()? => return Ok(Ok(ControlFlow::Continue(()))),
            Err(problem) => {
                let name = range.name;
                return Err(Error::Data(format!(
                    "{name}: {problem}; all files of a dataset must have the same columns"
                )));
            }
        };
        let step = (BATCH_VALUES / positions.len().max(1)).clamp(MIN_BATCH_ROWS, MAX_BATCH_ROWS);
        let (projection, mut first_row) = (decoder.projection.clone(), 0);
        let location = |row: usize| file.location(range.bytes.start, row);
        for batch in file.batches(&range.bytes, &projection, read_mode) {
            let batch = batch.map_err(|error| add_location(&location(first_row), error))?;
            for offset in (0..batch.num_rows()).step_by(step) {
                let rows = step.min(batch.num_rows() - offset);
                let describe =
                    |RowError { row, message }| format!("{}: {message}", location(first_row + row));
                let decoded = catch_panic(|| decoder.decode(&batch.slice(offset, rows)));
                let decoded = decoded.map_err(|error| add_location(&location(first_row), error))?;
                let decoded = decoded.map_err(|error| Error::Data(describe(error)))?;
                match visit(&decoded) {
                    Ok(ControlFlow::Continue(())) => first_row += rows,
                    outcome => return Ok(outcome.map_err(describe)),
                }
                self.group.report_progress();
            }
        }
        if read_mode == ReadMode::AllRows {
            self.warnings.borrow_mut().append(file.take_warnings());
        }
        Ok(Ok(ControlFlow::Continue(())))
    }

    /// Finds the columns at `positions` in the `file` of `range`. The inner error describes how it differs from the first.
    fn match_columns(
        &self,
        file: &BatchFile,
        range: &FileRange,
        positions: &[usize],
        read_mode: ReadMode,
    ) -> Result<ParseAttempt<Decoder<'_>>> {
        let (keys, path, first) = (schema::keys(file.schema()), range.name, &self.file);
        let expected_keys: HashSet<&Key> = self.fields.iter().map(|field| &field.key).collect();
        let directories = partitions::parse(partitions::relative_path(path, &self.source));
        let file_keys =
            keys.iter().map(|(key, _)| key.clone()).chain(directories.into_iter().map(|(key, _)| (key, 0)));
        for (name, _) in file_keys.filter(|key| !expected_keys.contains(key)) {
            let problem = format!("it has a column {name:?}, which {first} lacks");
            if (self.is_optional_role)(&name) {
                return Ok(Err(problem));
            }
            if !self.allows_more_columns && !self.ignored_later_columns.contains(&name) {
                return Ok(Err(format!("{problem} (--ignore {name:?} skips it)")));
            }
        }
        let (columns, directories): (HashMap<Key, usize>, _) =
            (keys.into_iter().collect(), partitions::parse(path));
        let (mut fields, mut projection) = (Vec::new(), Vec::new());
        for field in positions.iter().map(|position| &self.fields[*position]) {
            let name = &field.key.0;
            let directory = partitions::value_of(&directories, name);
            let source = match (
                columns.get(&field.key),
                directory.filter(|_| field.kind == FieldKind::Directory),
            ) {
                (Some(column), _) => {
                    let stored = file.schema().field(*column);
                    if field.accepts(stored, self.legacy_rules) {
                        if self.untyped.contains(&field.key) && field.may_misread(stored) {
                            file.checks.report_late_type(stored, MAX_FILES_FOR_TYPES);
                        }
                        projection.push(*column);
                        Source::Column(*column)
                    } else if field.is_scalar() && file.has_only_nulls(&range.bytes, *column)? {
                        Source::Constant(Values::from_text("").into())
                    } else {
                        return Ok(Err(format!(
                            "column {name:?} has {}, but {} in the earlier files (the first is {first})",
                            schema::describe_type(stored),
                            field.describe_contents()
                        )));
                    }
                }
                (None, Some(value)) => Source::Constant(Values::from_text(value).into()),
                (None, None) if directory.is_some() => {
                    return Ok(Err(format!(
                        "column {name:?} is the key of a directory, but is stored in {first} (use the same \
                             partition keys for all files)"
                    )));
                }
                (None, None) => return Ok(Err(format!("no column {name:?}, which {first} has"))),
            };
            fields.push((field, source));
        }
        projection.sort_unstable();
        projection.dedup();
        Ok(Ok(Decoder {
            dictionaries: vec![None; fields.len()],
            fields,
            projection,
            checks_lengths: read_mode == ReadMode::AllRows,
        }))
    }
}

/// The search for the columns' types. A scalar column gets the type that it has in the first file with
/// values in it. For a column without values, pandas and other writers can only guess the type.
/// Lists and vectors get their length from the first file that has any.
#[derive(Serialize, Deserialize)]
struct ColumnSearch {
    first_file: String,
    format: Format,
    fields: Vec<Field>,
    /// The scalar columns that have had no values so far.
    untyped: HashSet<Key>,
    searched_files: usize,
}

impl ColumnSearch {
    fn new(first_file: &str, format: Format, fields: Vec<Field>) -> ColumnSearch {
        let untyped = scalar_columns(&fields).collect();
        ColumnSearch { first_file: first_file.into(), format, fields, untyped, searched_files: 0 }
    }

    /// Searches the next `file`, and breaks if it is the last one to search.
    fn add_types(&mut self, file: &BatchFile, range: &FileRange) -> Result<ControlFlow<()>> {
        let starting_with_values = schema::starting_with_values(file, range, &self.untyped);
        let positions: HashMap<Key, usize> = schema::keys(file.schema()).into_iter().collect();
        let mut untyped = std::mem::take(&mut self.untyped);
        for field in std::mem::take(&mut self.fields) {
            let Some(&position) = positions.get(&field.key) else {
                self.fields.push(field);
                continue;
            };
            let (stored, is_untyped) = (file.schema().field(position), untyped.contains(&field.key));
            // Later batches are read only if they can change the type.
            let has_values = |typed: &Field| {
                starting_with_values.contains(&field.key)
                    || *typed != field
                        && typed.value_type != Type::Unknown
                        && file.has_only_nulls(&(0..range.size), position).is_ok_and(|only_nulls| !only_nulls)
            };
            // PyArrow gives a column of only nulls a scalar type.
            let may_be_list = field.lacks_length() || (is_untyped && self.format == Format::Csv);
            if let Some(typed) = is_untyped.then(|| field.with_type_of(stored)).flatten().filter(has_values) {
                untyped.remove(&typed.key);
                self.fields.push(typed);
            } else if self.searched_files > 0 && may_be_list {
                self.fields.extend(field.with_length_in((file, range), position, self.format)?);
            } else {
                self.fields.push(field);
            }
        }
        self.untyped = scalar_columns(&self.fields).filter(|key| untyped.contains(key)).collect();
        self.searched_files += 1;
        let has_all_types = self.untyped.is_empty() && !self.fields.iter().any(Field::lacks_length);
        let is_done = has_all_types || self.searched_files >= MAX_FILES_FOR_TYPES;
        Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }
}

/// Returns the stored scalar columns that are not ignored.
fn scalar_columns(fields: &[Field]) -> impl Iterator<Item = Key> {
    let is_used = |field: &&Field| field.kind == FieldKind::Column && field.is_scalar() && !field.is_ignored;
    fields.iter().filter(is_used).map(|field| field.key.clone())
}

/// Returns those of the `names` that are not among the `fields` of the first file, but are columns of another file. All
/// ranks must call this.
fn find_later_columns(splits: &Splits, fields: &[Field], names: &[String]) -> Result<Vec<String>> {
    let header: Vec<&str> = fields.iter().flat_map(|field| [&*field.name, &*field.key.0]).collect();
    let is_unknown =
        |name: &&String| column_lookup::by_name_or_position(&header, fields.len(), name).is_none();
    let unknown: Vec<String> = names.iter().filter(is_unknown).cloned().collect();
    if unknown.is_empty() {
        return Ok(unknown);
    }
    let (found, _) = splits.scan_ranges((Vec::new(), unknown), |(found, unknown), range| {
        let file = BatchFile::open_within_budget(range, None)?;
        found.extend(unknown.extract_if(.., |name| file.schema().fields().find(name).is_some()));
        Ok(if unknown.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(found)
}

impl Decoder<'_> {
    /// Decodes a batch of the projected columns. The inner error is for a list or vector of the wrong length.
    fn decode(&mut self, batch: &RecordBatch) -> Result<std::result::Result<Batch, RowError>> {
        let (rows, mut columns, mut last_lists) = (batch.num_rows(), Vec::new(), None);
        for ((field, source), dictionary) in self.fields.iter().zip(&mut self.dictionaries) {
            let position = match source {
                Source::Column(position) => *position,
                Source::Constant(value) => {
                    columns.push(Column::Scalars(Scalars::constant(value, rows)));
                    continue;
                }
            };
            let array = batch.column(self.projection.partition_point(|other| *other < position));
            let mut length_check = Ok(());
            columns.push(match (&field.value_type, field.kind) {
                (Type::Vector(size), _) => {
                    let vectors = Vectors::decode(array)?;
                    length_check = check_lengths(&field.name, vectors.sizes.iter().copied(), *size);
                    Column::Vectors(vectors)
                }
                (_, FieldKind::Element { index, length }) => {
                    let lists = match last_lists.take() {
                        Some((cached_position, lists)) if cached_position == position => lists,
                        _ => {
                            let lists = Lists::decode(array)?;
                            length_check = check_lengths(&field.key.0, lists.lengths(), length);
                            lists
                        }
                    };
                    Column::Scalars(last_lists.insert((position, lists)).1.element(index))
                }
                _ => Column::Scalars(Scalars::decode(array, dictionary)?),
            });
            if let (Err(error), true) = (length_check, self.checks_lengths) {
                return Ok(Err(error));
            }
        }
        Ok(Ok(Batch { rows, columns }))
    }
}
