//! The entry points for reading training, evaluation and prediction data: [`Reader`], and functions for
//! reading without a schema.

use super::Pairing;
use super::bag_of_words::TextSchema;
use super::collective::Group;
use super::columnar::MemoryBudget;
use super::container::{is_columnar, is_workbook};
use super::corpus::Corpus;
use super::csv::numbers::DecimalEvidence;
use super::detect::{detect, detect_from_columns};
use super::input::{Input, Replay};
use super::location::is_stream;
use super::messages::{count_with_noun, join_truncated};
use super::splits::{Boundary, FileSet, Inputs, Splits};
use super::storage::table_formats;
use super::{
    Data, Format, Kind, Missing, Names, Notes, ReadOptions, Schema, column_lookup, columnar, csv, docword,
    idx, matrix_market, multi_file, pair_rows, ratings, sample, svmlight, synth,
};
use arrow_array::RecordBatch;
use dunlin_error::{Error, Result};
use dunlin_text::Separator;
use std::collections::HashSet;
use std::io::Read;
use std::path::Path;

/// The number of bytes of a stream that are kept for a second pass.
const MAX_REPLAY_BYTES: usize = 16 << 20;
/// The number of bytes of a stream that are kept for a second pass under a memory budget (`--memory`).
const MAX_REPLAY_BYTES_ON_DISK: usize = 1 << 20;

/// The name of the format of a [`Corpus`], for messages.
const PLAIN_TEXT: &str = "plain text";

/// The purpose for which rows are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Training,
    Evaluation,
    Prediction,
    /// Evaluation or prediction, if the caller does not specify which. Labels are read where they are
    /// present.
    EvaluationOrPrediction,
}

/// A dataset with everything that was inferred while reading it.
#[derive(Debug)]
#[non_exhaustive]
pub struct LoadedData {
    /// The rows.
    pub data: Data,
    /// Warnings and counts.
    pub notes: Notes,
    /// The schema, to be stored with a model that is trained on the data.
    pub schema: Schema,
    /// The number of files on all hosts, including empty ones. It is 0 for streams and data in memory.
    pub file_count: usize,
}

impl LoadedData {
    fn with_file_count(self, file_count: usize) -> LoadedData {
        LoadedData { file_count, ..self }
    }
}

impl From<(Data, Notes)> for LoadedData {
    fn from((data, notes): (Data, Notes)) -> LoadedData {
        LoadedData { data, notes, schema: Schema::default(), file_count: 0 }
    }
}

/// A reader that infers a [`Schema`] from training data, or applies one to new data.
///
/// # Examples
/// ```
/// use dunlin_data::{ReadOptions, Reader};
/// let options = ReadOptions::default();
/// let train = Reader::new(&options).read("sample:digits")?;
/// let test = Reader::new(&options).for_evaluation(&train.data, &train.schema).read("sample:digits-test")?;
/// assert!(test.notes.warnings().is_empty());
/// # Ok::<(), dunlin_error::Error>(())
/// ```
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Reader<'a> {
    pub(crate) options: &'a ReadOptions,
    /// The training data that new rows are mapped to; `None` while the training data are being read.
    pub(crate) training_data: Option<&'a Data>,
    pub(crate) schema: Option<&'a Schema>,
    pub(crate) purpose: Purpose,
    /// Whether the input has typed columns, as DataFrames and Parquet and Arrow files do.
    pub(crate) is_dataframe: bool,
    /// Whether it is a DataFrame in memory, which follows the rules of the CSV file that it may have come from.
    pub(crate) is_in_memory: bool,
    pub(crate) legacy_rules: bool,
    /// Whether the result becomes [`Batches`](super::Batches). It then gets no copy of the training names, and ratings in
    /// file order are divided into several blocks.
    pub(crate) reads_batches: bool,
    /// Whether the names take as little memory as possible: the values of one-hot features stay in the schema (see
    /// [`OneHotNames`](super::OneHotNames)), and test ratings get no names.
    pub(crate) keeps_names_compact: bool,
    pub(crate) id_columns: Option<&'a super::IdColumns>,
    /// The names of the model that training starts from. `schema` is then that model's.
    pub(crate) parent: Option<&'a Names>,
    /// The value of `--memory`.
    pub(crate) memory_budget: Option<u64>,
}

impl<'a> Reader<'a> {
    /// Creates a reader for training data.
    pub fn new(options: &'a ReadOptions) -> Reader<'a> {
        Reader::with_training_data(options, None)
    }

    pub(crate) fn with_training_data(
        options: &'a ReadOptions,
        training_data: Option<&'a Data>,
    ) -> Reader<'a> {
        let purpose =
            if training_data.is_some() { Purpose::EvaluationOrPrediction } else { Purpose::Training };
        Reader {
            options,
            training_data,
            schema: None,
            purpose,
            is_dataframe: false,
            is_in_memory: false,
            legacy_rules: false,
            reads_batches: false,
            keeps_names_compact: false,
            id_columns: None,
            parent: None,
            memory_budget: None,
        }
    }

    /// Leaves the names of one-hot features out of [`Data::names`], which saves time and memory if there are
    /// millions. [`OneHotNames`](super::OneHotNames) recovers them from the schema.
    pub fn with_compact_names(self) -> Reader<'a> {
        Reader { keeps_names_compact: true, ..self }
    }

    /// Reads labeled rows with the features, categories and classes of `training_data`.
    pub fn for_evaluation(self, training_data: &'a Data, schema: &'a Schema) -> Reader<'a> {
        Reader {
            training_data: Some(training_data),
            purpose: Purpose::Evaluation,
            ..self.with_schema(schema)
        }
    }

    /// Reads rows with the features and categories of `training_data`. A table's labels are ignored and its
    /// empty rows are kept.
    pub fn for_prediction(self, training_data: &'a Data, schema: &'a Schema) -> Reader<'a> {
        Reader {
            training_data: Some(training_data),
            purpose: Purpose::Prediction,
            ..self.with_schema(schema)
        }
    }

    /// Returns the data of a table without rows, or `None` if that is an error. It is valid only as batches to predict.
    pub(crate) fn empty_data(self) -> Option<Data> {
        let training_data =
            self.training_data.filter(|_| self.reads_batches && self.purpose == Purpose::Prediction)?;
        Some(Data { shape: training_data.shape.clone(), names: Names::default(), blocks: Vec::new() })
    }

    /// Resolves an ambiguous encoding or number format as `schema` does. Explicit options take precedence.
    pub fn with_schema(self, schema: &'a Schema) -> Reader<'a> {
        Reader { schema: Some(schema), ..self }
    }

    /// Reads the training data of a model that starts from one with these `names` and `schema`. Columns keep their
    /// roles and units, and hashed ones are compared with the parent's. The vocabulary of raw text includes the parent's.
    /// With TF-IDF it equals the parent's, because new words would change all weights.
    pub fn with_parent(self, names: &'a Names, schema: &'a Schema) -> Reader<'a> {
        Reader { parent: Some(names), ..self.with_schema(schema) }
    }

    /// Returns the schema that resolves ambiguous numbers. A parent's does not, since a wrong guess would spoil the model.
    pub(crate) fn number_schema(self) -> Option<&'a Schema> {
        self.schema.filter(|_| self.parent.is_none())
    }

    /// Returns whether the input is text, and the parent's training data has decimal commas.
    pub(crate) fn may_have_commas_of_parent(self) -> bool {
        !self.is_dataframe && self.parent_schema().is_some_and(|schema| schema.decimal_comma == Some(true))
    }

    /// Returns the decimal mark to store for a table whose first rows have none. The parent's commas remain unless the
    /// `later` rows have marks.
    pub(crate) fn inherited_decimal_comma(self, later: &DecimalEvidence) -> Option<bool> {
        (self.may_have_commas_of_parent() && !later.has_marks()).then_some(true)
    }

    /// Returns whether `1.400` may well mean 1400 in a table with this `separator`.
    pub(crate) fn may_group_with_points(self, separator: Separator) -> bool {
        separator == Separator::Byte(b';') || self.may_have_commas_of_parent()
    }

    pub(crate) fn parent_schema(self) -> Option<&'a Schema> {
        self.parent.and(self.schema)
    }

    /// Infers column types and classes as older releases did, which stored no schema, so that their runs can
    /// be resumed.
    pub fn with_legacy_rules(self) -> Reader<'a> {
        Reader { legacy_rules: true, ..self }
    }

    /// Limits the memory for decoding. Wide Parquet files are then decoded through a scratch file.
    ///
    /// Rejects a record batch of an Arrow file or a page of a Parquet file that needs more than half of `memory_budget`
    /// bytes, because it can only be read whole.
    pub fn with_memory_budget(self, memory_budget: Option<u64>) -> Reader<'a> {
        Reader { memory_budget, ..self }
    }

    /// Records the values of `id_columns` while reading a table.
    pub fn with_id_columns(self, id_columns: Option<&'a super::IdColumns>) -> Reader<'a> {
        Reader { id_columns, ..self }
    }

    /// Returns a recorder for the ID columns of a text table, if any were requested.
    pub(crate) fn id_recorder(
        self,
        dialect: &dunlin_text::Dialect,
    ) -> Result<Option<super::id_columns::IdRecorder<'a>>> {
        self.id_columns.map(|columns| columns.record(dialect)).transpose()
    }

    /// Reads any source that [`read_with_notes`] accepts.
    ///
    /// # Errors
    /// Returns [`Error::Data`] with the file and line of invalid input, ending in a [`Fix`](super::Fix) if
    /// options can resolve it. Returns [`Error::Usage`] for an invalid source or option, and [`Error::Io`] if
    /// reading fails.
    pub fn read(self, source: &str) -> Result<LoadedData> {
        self.pair_rows(source, self.read_rows(source)?)
    }

    /// The metadata key that marks a column for [`Reader::read_frame`] whose strings stand for values of other types.
    pub const FORMATTED_COLUMN_KEY: &'static str = "dunlin:formatted";
    /// The value of [`Reader::FORMATTED_COLUMN_KEY`] for durations in seconds.
    pub const FORMATTED_DURATIONS: &'static str = "durations";

    /// Reads a DataFrame. `name` is used in messages. If it has fractions, [`ReadOptions::decimal_comma`] must be set,
    /// and those in columns with decimal commas must be text.
    ///
    /// # Errors
    /// Returns the errors of [`Reader::read`].
    pub fn read_frame(self, name: &str, frame: &RecordBatch) -> Result<LoadedData> {
        let format = if self.options.kind == Some(Kind::Ratings) { Format::Ratings } else { Format::Csv };
        let options = &ReadOptions { format: Some(format), ..self.options.clone() };
        let splits = &mut Splits::of_frame(name, frame)?;
        let loaded = read_table(splits, Reader { options, is_in_memory: true, ..self })?;
        self.check_has_labels(&loaded, splits)?;
        self.pair_rows(name, loaded)
    }

    /// Returns whether rows of typed columns that have no values are skipped, as they are in a CSV file.
    pub(crate) fn skips_empty_rows(self) -> bool {
        (self.legacy_rules || self.is_in_memory) && self.purpose != Purpose::Prediction
    }

    pub(crate) fn pair_rows(self, name: &str, loaded: LoadedData) -> Result<LoadedData> {
        let data =
            pair_rows(loaded.data, name, &self.options.pairing, self.options.blocks, !self.is_training())?;
        Ok(LoadedData { data, ..loaded })
    }

    /// Reads this rank's part of `inputs`.
    pub(crate) fn read_inputs(self, inputs: Inputs, group: Group) -> Result<LoadedData> {
        match inputs {
            Inputs::Source(source) => self.read(source),
            Inputs::Files(files) if files.is_columnar(group)? => self.read_columnar(files, group),
            Inputs::Files(files) => {
                files.check_tables(group)?;
                let encodings = (self.options.encoding.as_deref(), self.training_encoding());
                let splits = &mut Splits::open(files, group, encodings)?;
                let loaded = self.parse_splits(splits)?;
                if let Some(id_columns) = self.id_columns {
                    id_columns.owners.get_or_init(|| splits.assignment.owners.clone());
                }
                Ok(loaded.with_file_count(files.listed_file_count()))
            }
        }
    }

    fn read_columnar(self, files: &FileSet, group: Group) -> Result<LoadedData> {
        let obsolete_rows = files.check_tables(group)?;
        if let Some(id_columns) = self.id_columns {
            id_columns.manifest.get_or_init(|| files.manifest());
        }
        let splits = &mut Splits::open_columnar(files, group)?;
        splits.divide(Boundary::Batch(columnar::nearest_batch_start))?;
        let mut loaded = read_table(splits, self)?;
        // A Parquet or Arrow file without rows still has a schema.
        if !files.empty_files.is_empty() {
            let names = join_truncated(files.empty_files.iter().cloned());
            loaded
                .notes
                .understood
                .remarks
                .push(format!("skipped files of 0 bytes, which may be failed writes: {names}"));
        }
        loaded.notes.understood.remarks.extend(obsolete_rows);
        self.warn_about_paths(&mut loaded, splits);
        self.check_has_labels(&loaded, splits)?;
        Ok(loaded.with_file_count(files.listed_file_count()))
    }

    /// Returns whether the input is training data, as opposed to data for evaluation or prediction.
    pub(crate) fn is_training(self) -> bool {
        self.training_data.is_none()
    }

    /// Returns whether the result consists of documents, as topic models need them.
    pub(crate) fn reads_documents(self) -> bool {
        self.options.kind.or(self.training_data.map(|data| data.shape.kind)) == Some(Kind::Documents)
    }

    /// Returns the vocabulary of the training data, if it had text.
    pub(crate) fn text_schema(self) -> Option<&'a TextSchema> {
        self.training_data.and(self.schema)?.text.as_ref()
    }

    /// Returns whether the options or the training data show that a table has columns of text.
    pub(crate) fn expects_text(self) -> bool {
        if self.is_training() {
            !self.options.text_columns().is_empty()
        } else {
            self.text_schema().is_some()
        }
    }

    /// Returns the files of `source` if it is plain text.
    pub(crate) fn find_corpus(self, source: &str) -> Result<Option<Corpus>> {
        if self.is_training() {
            return Corpus::detect(source, self.options);
        }
        let training_unit = self.text_schema().and_then(|text| text.unit);
        let Some(unit) = self.options.document_unit().filter(|unit| Some(*unit) != training_unit) else {
            return training_unit.map_or(Ok(None), |unit| Corpus::with_unit(source, self.options, unit));
        };
        if self.text_schema().is_none() {
            return Err(Error::Usage("--documents applies to models that were trained on raw text".into()));
        }
        // The option was given for this source, so it overrides the format of the training table.
        let corpus = Corpus::with_unit(source, &ReadOptions { format: None, ..self.options.clone() }, unit)?;
        let not_text = || Error::Usage(format!("--documents applies to {PLAIN_TEXT}; {source} is a table"));
        corpus.map(Some).ok_or_else(not_text)
    }

    /// Returns the kind of data that a file in `format` gives, or `None` if it can give any kind.
    fn kind_of(self, format: Format) -> Option<Kind> {
        let gives_documents =
            format == Format::Csv && self.reads_documents() && (self.is_training() || self.expects_text());
        if gives_documents { Some(Kind::Documents) } else { format.kind() }
    }

    fn training_encoding(self) -> Option<&'a str> {
        self.schema.and_then(|schema| schema.encoding.as_deref())
    }

    /// Returns the names of the training data. During training, only rank 0 has all of them.
    pub(crate) fn training_names(self) -> Option<&'a Names> {
        self.training_data.map(|data| &data.names)
    }

    /// Reads `source` without pairing its rows.
    pub(crate) fn read_rows(self, source: &str) -> Result<LoadedData> {
        let Reader { options, training_data, .. } = self;
        if source.is_empty() {
            let expected = "a file, - for standard input, sample:NAME or synth:KIND";
            return Err(Error::Usage(format!("the data source is empty; expected {expected}")));
        }
        if let Some(spec) = source.strip_prefix("synth:") {
            return synth::read(spec, options, training_data).map(LoadedData::from);
        }
        if let Some(name) = source.strip_prefix("sample:") {
            return sample::read(name, self);
        }
        if let Some(corpus) = self.find_corpus(source)? {
            let name = source.replace('\n', ", ");
            if training_data.is_none() {
                check_kind(
                    &name,
                    PLAIN_TEXT,
                    self.kind_of(Format::Csv).unwrap_or(Kind::Labelled),
                    options,
                    None,
                )?;
                check_options_apply(&name, PLAIN_TEXT, options)?;
            }
            return Ok(csv::documents::read(&corpus, &name, self)?.with_file_count(corpus.files.len()));
        }
        if source == "-" {
            return self.read_stream("standard input", Box::new(std::io::stdin()));
        }
        let (path, is_test) = (Path::new(source), training_data.is_some());
        if let Some(images) = idx::find_images(path, is_test) {
            return self.parse(Replay::new(|_| Input::open(&images.to_string_lossy())));
        }
        if idx::find_images(path, !is_test).is_some() {
            let expected = if is_test { "t10k" } else { "train" };
            return Err(Error::Data(format!("{source} is a directory without {expected}-images-idx3-ubyte")));
        }
        if is_stream(source) {
            return self.read_stream(source, Box::new(std::fs::File::open(path).map_err(Error::io(source))?));
        }
        let files = multi_file::expand(source)?;
        let all_files = files.clone().unwrap_or_else(|| vec![source.to_string()]);
        if all_files
            .iter()
            .find(|name| multi_file::has_data(name))
            .map_or(Ok(false), |first| is_columnar(first))?
        {
            if let Some(files) = FileSet::list(source, None, Group::single())? {
                return self.read_columnar(&files, Group::single());
            }
            all_files
                .iter()
                .filter(|name| !is_stream(name))
                .try_for_each(|name| Input::open(name).map(drop))?;
            let name = source.replace('\n', ", ");
            return Err(Error::Data(format!(
                "{name}: Parquet and Arrow input must consist of non-empty regular files"
            )));
        }
        // The first file of a table may be a deletion vector.
        table_formats::check(source, &all_files)?;
        let mut replay = Replay::new(|encoding| match &files {
            Some(files) => Input::open_all(source, files.clone(), encoding),
            None => Input::open_as(source, encoding.of(source)),
        });
        replay.files = &all_files;
        let replay = if all_files.iter().any(|file| is_stream(file)) { replay.only_once() } else { replay };
        Ok(self.parse(replay)?.with_file_count(all_files.len()))
    }

    pub(crate) fn read_stream(self, name: &str, stream: Box<dyn Read>) -> Result<LoadedData> {
        let max_bytes =
            if self.options.scratch().is_some() { MAX_REPLAY_BYTES_ON_DISK } else { MAX_REPLAY_BYTES };
        self.parse(Replay::from_stream(name, stream, max_bytes)?)
    }

    fn parse(self, mut replay: Replay) -> Result<LoadedData> {
        let input = replay.open(self.options.encoding.as_deref(), self.training_encoding())?;
        self.parse_splits(&mut Splits::undivided(input, replay))
    }

    fn parse_splits(self, splits: &mut Splits) -> Result<LoadedData> {
        // The numbers of a workbook are formatted with a point, whatever the options and the training data have.
        if splits.head.is_workbook() && self.options.decimal_comma != Some(false) {
            let options = &ReadOptions { decimal_comma: Some(false), ..self.options.clone() };
            return Reader { options, ..self }.parse_splits(splits);
        }
        let (Reader { options, training_data, .. }, input) = (self, &mut splits.head);
        let format = match options.format {
            Some(format) => format,
            // New rows may be too few, or have too few numbers, to be recognized as a table.
            None if csv::has_training_header(input, self)? => Format::Csv,
            None => detect(input, self)?,
        };
        if let Some(kind) = self.kind_of(format) {
            check_kind(input.name(), format.name(), kind, options, training_data)?;
        }
        if training_data.is_none() {
            check_options_apply(input.name(), format.name(), options)?;
        }
        let has_origins = |training_data: &Data| {
            training_data.names.origins.iter().take(training_data.shape.columns).any(|origin| *origin != 0.0)
        };
        if matches!(format, Format::Idx | Format::MatrixMarket) && training_data.is_some_and(has_origins) {
            return Err(input.file_error(
                "this model has features that need double precision; provide them as csv or svmlight",
            ));
        }
        let mut loaded: LoadedData = match format {
            Format::Svmlight => svmlight::read(splits, self)?.into(),
            Format::Ratings => ratings::read(splits, self)?,
            Format::Docword => docword::read(splits, options, training_data)?.into(),
            Format::Csv => csv::read(splits, self)?,
            Format::Idx => {
                splits.parse(|_, _, input| idx::read(input, options, training_data))?.remove(0).into()
            }
            Format::MatrixMarket => {
                splits.parse(|_, _, input| matrix_market::read(input, self))?.remove(0).into()
            }
        };
        if splits.head.has_more() {
            let message = format!("{} data must be in a single file, but several were given", format.name());
            return Err(splits.head.file_error(message));
        }
        self.check_has_labels(&loaded, splits)?;
        self.warn_about_paths(&mut loaded, splits);
        let detected_format = &mut loaded.notes.understood;
        detected_format.remarks.append(&mut splits.encoding.remarks);
        detected_format.encoding = splits.encoding.encoding.take();
        loaded.schema.encoding.clone_from(&detected_format.encoding);
        Ok(loaded)
    }

    /// Warns about files that are selected twice, and about `key=value` directories that tell the files of a training
    /// table apart, but are not columns.
    fn warn_about_paths(self, loaded: &mut LoadedData, splits: &Splits) {
        let (mut repeated, mut seen) = (splits.file_names(), HashSet::new());
        repeated.retain(|name| !seen.insert(Path::new(".").join(name)));
        if !repeated.is_empty() {
            let names = join_truncated(repeated.into_iter().map(String::from));
            loaded
                .notes
                .understood
                .remarks
                .push(format!("the paths overlap, so these files are read again: {names}"));
        }
        if !self.is_training()
            || loaded.data.shape.kind == Kind::Documents
            || loaded.schema.columns.is_empty()
        {
            return;
        }
        let keys = columnar::varying_keys(splits.file_names());
        for key in keys.iter().filter(|key| column_lookup::by_name(&loaded.schema.columns, key).is_none()) {
            loaded.notes.understood.remarks.push(format!(
                "the directory key {key:?} is not a column; keys become columns only for Parquet and Arrow files, and only \
                 below the path that you pass"
            ));
        }
    }

    /// Rejects evaluation data in which some rows have no label.
    fn check_has_labels(self, loaded: &LoadedData, splits: &Splits) -> Result<()> {
        if self.purpose == Purpose::Evaluation
            && !self.options.ignores_labels()
            && loaded.notes.unlabelled > 0
        {
            let is_ratings = loaded.data.shape.kind == Kind::Ratings;
            let option = if is_ratings { "--columns rating=NAME" } else { "--label NAME" };
            return Err(Error::Data(format!(
                "{}: {} without a label to compare with (`dunlin predict` needs no labels; {option} \
                 selects the label column)",
                splits.name(),
                count_with_noun(loaded.notes.unlabelled, "row")
            )));
        }
        Ok(())
    }
}

/// Reads typed columns as features, ratings or documents. All ranks must call this.
///
/// # Errors
/// Returns [`Error::Data`] with the file and row if a file is damaged, has other columns than
/// the first or has an invalid value.
fn read_table(splits: &mut Splits, reader: Reader) -> Result<LoadedData> {
    let mut table = columnar::Table::open(splits, reader, detect_from_columns)?;
    let mut options = ReadOptions { encoding: None, header: None, ..reader.options.clone() };
    options.ignore.retain(|name| !table.ignored_later_columns.contains(name));
    if table.format != Format::Csv {
        options.ignore.retain(|name| !table.fields.iter().any(|field| field.name == *name));
    }
    if let Some(kind) = reader.kind_of(table.format) {
        check_kind(&table.file, table.format.name(), kind, &options, reader.training_data)?;
    }
    if reader.is_training() {
        check_options_apply(&table.file, table.format.name(), &options)?;
    }
    let reader = Reader { options: &options, is_dataframe: true, ..reader };
    let mut loaded = match table.format {
        Format::Ratings => ratings::typed::read(splits, &mut table, reader)?,
        Format::Docword => docword::typed::read(splits, &table, reader)?.into(),
        _ => csv::typed::read(splits, &mut table, reader)?,
    };
    let warnings = table.into_warnings()?;
    if let Some(id_columns) = reader.id_columns {
        id_columns.reported.get_or_init(|| warnings.clone());
        id_columns.budget.get_or_init(|| MemoryBudget::of(reader));
    }
    loaded.notes.understood.remarks.extend(warnings.into_messages());
    Ok(loaded)
}

impl FileSet {
    /// Returns whether ranks can parse different parts of these files. All ranks must call this.
    ///
    /// # Errors
    /// Returns an error if a rank fails, or if the first file is invalid and rank 0 does not have all files.
    pub fn is_splittable(&self, options: &ReadOptions, group: Group) -> Result<bool> {
        let detect_format = |first: &str| match options.format {
            // Parquet and Arrow files can be split whatever kind of data they hold, so treat them like CSV.
            _ if is_columnar(first)? => Ok(Some(Format::Csv)),
            _ if is_workbook(first)? || Corpus::detect(&self.source, options)?.is_some() => Ok(None),
            Some(format) => Ok(Some(format)),
            None => detect(&mut Input::open_as(first, options.encoding.as_deref())?, Reader::new(options))
                .map(Some),
        };
        let format = self.inspect_first(group, |first| match detect_format(first) {
            Err(_) if !self.is_spread_across_hosts() => Ok(None),
            result => result,
        })?;
        Ok(options.pairing == Pairing::None
            && match format {
                Some(Format::Csv | Format::Ratings | Format::Svmlight) => true,
                Some(Format::Docword) => self.file_count() == 1,
                Some(Format::Idx | Format::MatrixMarket) | None => false,
            })
    }
}

/// Reads a dataset as [`read_with_notes`] does, and discards the notes.
///
/// # Errors
/// Returns the errors of [`read_with_notes`].
pub fn read(source: &str, options: &ReadOptions, training_data: Option<&Data>) -> Result<Data> {
    Ok(read_with_notes(source, options, training_data)?.0)
}

/// Reads a dataset from `source` and returns it with notes on how it was interpreted.
///
/// The source is a path (`.gz` and `.zst` are decompressed), `-` for standard input, a directory of IDX
/// files or of text files, `sample:NAME` for a built-in sample, or `synth:KIND?key=value&...` for synthetic data.
///
/// To read test data, pass `training_data`; IDs, words and classes are then mapped to those of the training
/// data. Use a [`Reader`] to also apply its encoding and number format.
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
    training_data: Option<&Data>,
) -> Result<(Data, Notes)> {
    Reader::with_training_data(options, training_data).read(source).map(|loaded| (loaded.data, loaded.notes))
}

/// Reads a dataset from `reader`. `name` is used in messages and to detect the format.
///
/// # Errors
/// Returns the errors of [`read_with_notes`].
pub fn read_from(
    reader: Box<dyn Read>,
    name: &str,
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> Result<(Data, Notes)> {
    let (stream, reader) = (reader, Reader::with_training_data(options, training_data));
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
    training_data: Option<&Data>,
) -> Result<(Data, Notes)> {
    let (mut images, mut labels) = (Input::new("images", images)?, Input::new("labels", labels)?);
    let (rows, notes) = idx::read_pair(&mut images, Some(&mut labels), options, training_data)?;
    Ok((pair_rows(rows, "images", &options.pairing, options.blocks, training_data.is_some())?, notes))
}

/// Rejects data whose kind differs from the kind that the model requires or that the training data have.
pub(crate) fn check_kind(
    name: &str,
    format: &str,
    kind: Kind,
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> Result<()> {
    let expected = options.kind.or(training_data.map(|data| data.shape.kind));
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
    let format_options = [
        ("--zero-based", options.zero_based, &[Format::Svmlight][..]),
        ("--vocabulary", options.vocabulary.is_some(), &[Format::Docword, Format::MatrixMarket]),
        ("--label", options.label.is_some(), &[Format::Csv]),
        ("--weight", options.weight.is_some(), &[Format::Csv]),
        ("--ignore", !options.ignore.is_empty(), &[Format::Csv]),
        ("--categorical", !options.categorical.is_empty(), &[Format::Csv]),
        ("--missing", options.missing != Missing::Refuse, &[Format::Csv, Format::Ratings]),
        ("--numeric", !options.numeric_columns().is_empty(), &[Format::Csv]),
        ("--columns", options.rating_columns().next().is_some(), &[Format::Ratings]),
        ("--hash-bits", options.hash_bits().is_some(), &[Format::Csv]),
        ("--text", !options.text_columns().is_empty(), &[Format::Csv]),
        ("--header", options.header.is_some(), &[Format::Csv, Format::Ratings]),
        ("--decimal", options.decimal_comma.is_some(), &[Format::Csv, Format::Ratings]),
    ];
    if let Some(option) = options.first_text_option()
        && format != PLAIN_TEXT
        && (format != Format::Csv.name() || option == "documents")
    {
        let expected = if option == "documents" { PLAIN_TEXT } else { "raw text" };
        return Err(Error::Usage(format!("--{option} applies to {expected}; {name} is {format}")));
    }
    for (flag, is_given, expected) in format_options {
        let expected: Vec<&str> = expected.iter().map(|expected| expected.name()).collect();
        if is_given && !expected.contains(&format) {
            let expected = expected.join(" and ");
            let has_advice = format == Format::Ratings.name() && matches!(flag, "--label" | "--ignore");
            let advice = if has_advice { format!(", so {}", ratings::SELECT_COLUMNS) } else { String::new() };
            return Err(Error::Usage(format!(
                "{flag} applies to {expected} files; {name} is {format}{advice}"
            )));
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
