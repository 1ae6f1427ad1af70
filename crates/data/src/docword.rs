//! The UCI bag-of-words (docword) format.
//!
//! Three header lines give the numbers of documents, words and entries. Each following line is `document word
//! count`, with one-based IDs and documents in ascending order. The vocabulary is a separate file in which
//! line n is word n.

pub(crate) mod typed;

use super::collective::{Assembler, Assignment, Group};
use super::input::{Input, base_name, find_maybe_compressed};
use super::messages::{excerpt, with_separators};
use super::parse::{ParseResult, is_blank, parse_digits, parse_integer, skip_blanks, tokens};
use super::partition::{ChunkQueue, partition_by_weight};
use super::row_builder::offsets;
use super::splits::{Boundary, Splits};
use super::{Block, Contents, Data, Documents, Kind, Names, Notes, ReadOptions, Shape, storage};
use dunlin_error::{Error, Result};
use std::collections::HashMap;
use std::io::Write;
use std::path::{Path, PathBuf};

/// The maximum number of documents or words.
const MAX_DIMENSION: u64 = i32::MAX as u64;
/// The maximum count of a word in one document.
pub(crate) const MAX_WORD_COUNT: u64 = 1_000_000;
/// A file may have `BASE_TOKEN_LIMIT` tokens plus `TOKENS_PER_ENTRY` for each entry. Every token gets a topic
/// assignment, so without this limit the counts in a small file could exhaust memory.
const BASE_TOKEN_LIMIT: u64 = 100_000_000;
const TOKENS_PER_ENTRY: u64 = 100;
/// A header may declare `BASE_ROW_LIMIT` documents (or words, without a vocabulary) plus `ROWS_PER_ENTRY` for
/// each entry. The limit exists because even empty documents and unused words take memory.
const BASE_ROW_LIMIT: u64 = 1_000_000;
const ROWS_PER_ENTRY: u64 = 64;

/// Returns the maximum number of documents or words for a file with `entries` entries.
pub(crate) fn max_rows(entries: u64) -> u64 {
    BASE_ROW_LIMIT.saturating_add(entries.saturating_mul(ROWS_PER_ENTRY))
}

/// A builder for blocks of documents. Call [`DocumentsBuilder::add_word`] for each word, then
/// [`DocumentsBuilder::end_document`].
#[derive(Debug, Default)]
pub(crate) struct DocumentsBuilder {
    lengths: Vec<u64>,
    tokens: Vec<u64>,
    words: ChunkQueue<u32>,
    counts: ChunkQueue<u32>,
    /// The (word, count) entries of the current document.
    document: Vec<(u32, u32)>,
}

impl DocumentsBuilder {
    /// Creates an empty builder.
    pub(crate) fn new(options: &ReadOptions) -> DocumentsBuilder {
        let (words, counts) = (ChunkQueue::new(options.scratch()), ChunkQueue::new(options.scratch()));
        DocumentsBuilder { words, counts, ..DocumentsBuilder::default() }
    }

    /// Adds a word to the current document.
    #[inline(always)]
    pub(crate) fn add_word(&mut self, word: u32, count: u32) {
        self.document.push((word, count));
    }

    /// Sorts the words of the current document and finishes it.
    ///
    /// # Errors
    /// Returns the zero-based index of a word that occurs twice.
    pub(crate) fn end_document(&mut self) -> std::result::Result<(), u32> {
        if !self.document.is_sorted_by(|left, right| left.0 < right.0) {
            self.document.sort_unstable();
            if let Some(pair) = self.document.windows(2).find(|pair| pair[0].0 == pair[1].0) {
                return Err(pair[0].0);
            }
        }
        let mut tokens = 0;
        for (word, count) in &self.document {
            self.words.push(*word);
            self.counts.push(*count);
            tokens += u64::from(*count);
        }
        self.lengths.push(self.document.len() as u64);
        self.tokens.push(tokens);
        self.document.clear();
        Ok(())
    }

    /// Partitions the documents into blocks with about the same number of tokens.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if there are no documents, or if all training documents are empty.
    pub(crate) fn finish(
        self,
        source: &str,
        columns: usize,
        vocabulary: Vec<String>,
        options: &ReadOptions,
        training_data: Option<&Data>,
    ) -> Result<Data> {
        DocumentsBuilder::finish_splits(
            (vec![self], &Assignment::single()),
            source,
            (columns, vocabulary),
            options,
            training_data,
        )
    }

    /// Runs [`DocumentsBuilder::finish`] for the documents of all splits. All ranks must call this.
    pub(crate) fn finish_splits(
        (mut builders, splits): (Vec<DocumentsBuilder>, &Assignment),
        source: &str,
        (columns, vocabulary): (usize, Vec<String>),
        options: &ReadOptions,
        training_data: Option<&Data>,
    ) -> Result<Data> {
        let size = |split: &DocumentsBuilder| {
            [split.lengths.len() as u64, split.lengths.iter().sum(), split.tokens.iter().sum()]
        };
        let sizes = splits.all_gather(builders.iter().map(size).collect())?;
        let [documents, entries, samples] =
            [0, 1, 2].map(|field| sizes.iter().map(|size| size[field]).sum::<u64>());
        if documents == 0 {
            return Err(Error::Data(format!("{source}: no documents")));
        }
        if entries == 0 && training_data.is_none() {
            return Err(Error::Data(format!("{source}: all documents are empty")));
        }
        let shape = Shape {
            kind: Kind::Documents,
            rows: documents as usize,
            columns,
            entries: entries as usize,
            samples: samples as usize,
            classes: Vec::new(),
            mean_target: 0.0,
            min_target: 0.0,
            max_target: 0.0,
            mean_square: 0.0,
            total_weight: 0.0,
        };
        let tokens =
            splits.gather(builders.iter_mut().map(|split| std::mem::take(&mut split.tokens)).collect())?;
        let ranges = splits
            .group
            .broadcast(0, tokens.map(|tokens| partition_by_weight(&tokens.concat(), options.blocks)))?;
        let (mut store, empty) =
            (|block| options.store_block(block), Contents::Documents(Documents::default()));
        let mut assembler =
            Assembler::for_ranges(splits.group, (ranges, &empty), options.scratch(), &mut store)?;
        for (split, mut builder) in splits.local().zip(builders) {
            let start = sizes[..split].iter().map(|[documents, ..]| *documents as usize).sum();
            assembler.add_rows(split, start..start + builder.lengths.len(), |documents| {
                let offsets = offsets(builder.lengths[documents].iter().copied());
                let count = offsets.last().copied().unwrap_or(0) as usize;
                let (words, counts) = (builder.words.take(count)?, builder.counts.take(count)?);
                Ok(Contents::Documents(Documents { offsets, words, counts }))
            })?;
        }
        let blocks = assembler.finish()?;
        let names = Names { columns: vocabulary, first_column: 1, ..Names::default() };
        let (shape, names) =
            training_data.map_or((shape, names), |data| (data.shape.clone(), data.names.clone()));
        Ok(Data { shape, names, blocks })
    }
}

/// The three header lines.
struct Header {
    documents: u64,
    words: u64,
    entries: u64,
}

/// Reads documents from one or more files.
///
/// # Errors
/// Returns [`Error::Data`] with the file and line of invalid input.
pub(crate) fn read(
    splits: &mut Splits,
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> Result<(Data, Notes)> {
    let head = splits.head.head(1 << 16)?.to_vec();
    let header = read_header(&mut Input::from_head(splits.first_file(), head)?)?;
    let (group, owner) = (splits.group(), splits.assignment.owners[0]);
    let vocabulary =
        group.compute_on(owner, || read_vocabulary(splits.first_file(), options, header.words))?;
    splits.divide(Boundary::KeyChange)?;
    // The size of a stream is unknown.
    let size_on_disk = || Some(storage::metadata(splits.first_file()).ok()??.bytes);
    let file = FileInfo {
        name: splits.first_file().into(),
        columns: word_map(splits.first_file(), header.words, &vocabulary, training_data)?,
        // The shortest entry has six bytes.
        min_entries: splits
            .divided_bytes()
            .or_else(size_on_disk)
            .map_or(0, |bytes| header.entries.min(bytes / 6)),
        is_divided: splits.divided_bytes().is_some(),
        header,
        vocabulary,
    };
    let mut states =
        splits.parse(|split, _, input| ReadState::read(input, &file, split == 0, options, group))?;
    let source = splits.name();
    if file.is_divided {
        join_splits(&mut states, &splits.assignment, &file)?;
    }
    let dropped = states.iter().map(|state| state.dropped_entries).sum();
    let notes = Notes {
        dropped_entries: group.all_reduce(dropped, |total, other| *total += other)?,
        ..Notes::default()
    };
    let builders = states.into_iter().map(|state| state.builder).collect();
    let columns = (file.header.words as usize, file.vocabulary);
    Ok((
        DocumentsBuilder::finish_splits(
            (builders, &splits.assignment),
            &source,
            columns,
            options,
            training_data,
        )?,
        notes,
    ))
}

/// The properties of the first file, which all splits and all further files share.
struct FileInfo {
    name: String,
    header: Header,
    vocabulary: Vec<String>,
    columns: WordMap,
    /// Whether the file is the only one and may have several splits.
    is_divided: bool,
    /// The minimum entry count from which the limits on documents and tokens are computed while parsing. A
    /// split cannot use the actual count, because it does not know how many entries precede it. An undivided
    /// file gets the same minimum, so that any number of ranks accepts the same files.
    min_entries: u64,
}

/// The documents and counts of one split.
struct ReadState {
    builder: DocumentsBuilder,
    /// The ID, in the current file, of the document that is being read. `None` before the first entry of a split
    /// that starts within a file.
    document: Option<u64>,
    /// The ID of the first document of the split.
    first_document: Option<u64>,
    dropped_entries: u64,
    entries: u64,
    tokens: u64,
}

impl ReadState {
    /// Reads a split: either all files, or a part of the only file.
    fn read(
        input: &mut Input,
        file: &FileInfo,
        is_first: bool,
        options: &ReadOptions,
        group: Group,
    ) -> Result<ReadState> {
        let (builder, document) = (DocumentsBuilder::new(options), is_first.then_some(1));
        let mut state = ReadState {
            builder,
            document,
            first_document: document,
            dropped_entries: 0,
            entries: 0,
            tokens: 0,
        };
        if is_first { input.skip(3) } else { input.next_file().map(drop) }?;
        if file.is_divided {
            state.read_entries(input, &file.header, file, group)?;
            let next = state.document.map_or(0, |document| document + 1);
            return state.advance_to(next).map(|()| state).map_err(|message| input.error(message));
        }
        state.read_file(input, &file.header, file, group)?;
        while input.next_file()? {
            if input.head(1)?.is_empty() {
                continue;
            }
            let next = read_header(input)?;
            let vocabulary = read_vocabulary(input.name(), options, next.words)?;
            if next.words != file.header.words || !vocabulary.is_empty() && vocabulary != file.vocabulary {
                return Err(input.file_error(format!(
                    "its vocabulary of {} words differs from that of {}; all files of a dataset must have the same \
                     vocabulary",
                    with_separators(next.words),
                    file.name
                )));
            }
            state.read_file(input, &next, file, group)?;
        }
        Ok(state)
    }

    /// Reads all entries of a file, which follow its `header`.
    fn read_file(
        &mut self,
        input: &mut Input,
        header: &Header,
        first: &FileInfo,
        group: Group,
    ) -> Result<()> {
        let earlier_entries = self.entries;
        self.document = Some(1);
        self.read_entries(input, header, first, group)?;
        check_declared_sizes(header, self.entries - earlier_entries, first.vocabulary.is_empty())
            .map_err(|message| input.file_error(message))?;
        self.advance_to(header.documents + 1).map_err(|message| input.error(message))
    }

    fn read_entries(
        &mut self,
        input: &mut Input,
        header: &Header,
        first: &FileInfo,
        group: Group,
    ) -> Result<()> {
        let (earlier_entries, mut report_progress) = (self.entries, group.progress_reporter());
        input.for_each_line(|line| {
            report_progress();
            let Some((document, word, count)) = parse_entry(line, header)? else { return Ok(()) };
            self.entries += 1;
            self.tokens += u64::from(count);
            check_tokens(self.tokens, self.entries.max(first.min_entries))?;
            if self.document != Some(document) {
                let entries_found = self.entries - earlier_entries;
                if document > max_rows(entries_found.max(first.min_entries)) {
                    return Err(format!(
                        "document {document} after only {entries_found} entries; is this a docword file?"
                    ));
                }
                self.first_document.get_or_insert(document);
                check_order(*self.document.get_or_insert(document), document)?;
                self.advance_to(document)?;
            }
            match first.columns.column(word) {
                Some(column) => self.builder.add_word(column, count),
                None => self.dropped_entries += 1,
            }
            Ok(())
        })
    }

    /// Finishes the documents before the one with the ID `next`.
    fn advance_to(&mut self, next: u64) -> ParseResult<()> {
        while let Some(document) = self.document.filter(|document| *document < next) {
            let duplicate_error =
                |word| format!("word {} occurs twice in document {document}", u64::from(word) + 1);
            self.builder.end_document().map_err(duplicate_error)?;
            self.document = Some(document + 1);
        }
        Ok(())
    }
}

fn check_order(current: u64, next: u64) -> ParseResult<()> {
    match next < current {
        true => Err(format!("document {next} after {current}; documents must be in ascending order")),
        false => Ok(()),
    }
}

/// Checks the totals of a divided file, and adds the empty documents between its splits and after the last one.
fn join_splits(states: &mut [ReadState], splits: &Assignment, file: &FileInfo) -> Result<()> {
    let summary = |state: &ReadState| (state.first_document.zip(state.document), state.entries, state.tokens);
    let summaries = splits.all_gather(states.iter().map(summary).collect())?;
    let (entries, tokens) =
        summaries.iter().fold((0, 0), |sum, (_, entries, tokens)| (sum.0 + entries, sum.1 + tokens));
    let ranges: Vec<(u64, u64)> = summaries.iter().filter_map(|(documents, ..)| *documents).collect();
    let mut join = || {
        ranges.windows(2).try_for_each(|pair| check_order(pair[0].1 - 1, pair[1].0))?;
        check_tokens(tokens, entries)?;
        check_declared_sizes(&file.header, entries, file.vocabulary.is_empty())?;
        for (split, state) in splits.local().zip(&mut *states) {
            let next = summaries[split + 1..].iter().find_map(|(documents, ..)| *documents);
            state.advance_to(next.map_or(file.header.documents + 1, |(first, _)| first))?;
        }
        Ok(())
    };
    join().map_err(|message: String| Error::Data(format!("{}: {message}", file.name)))
}

/// Rejects a token count that exceeds the limit for `entries` entries.
#[inline(always)]
pub(crate) fn check_tokens(tokens: u64, entries: u64) -> ParseResult<()> {
    let max = BASE_TOKEN_LIMIT + TOKENS_PER_ENTRY * entries;
    if tokens > max { Err(too_many_tokens(tokens, entries)) } else { Ok(()) }
}

#[cold]
fn too_many_tokens(tokens: u64, entries: u64) -> String {
    let max = BASE_TOKEN_LIMIT + TOKENS_PER_ENTRY * entries;
    format!(
        "the counts so far add up to {} tokens; the limit is {} ({} plus {TOKENS_PER_ENTRY} for each of \
         the {} entries)",
        with_separators(tokens),
        with_separators(max),
        with_separators(BASE_TOKEN_LIMIT),
        with_separators(entries)
    )
}

/// Rejects a header that does not declare the `entries` that were found, or that declares implausibly many
/// documents, or words without a vocabulary, for that number.
fn check_declared_sizes(header: &Header, entries: u64, lacks_vocabulary: bool) -> ParseResult<()> {
    if entries != header.entries {
        let (declared, entries_found) = (with_separators(header.entries), with_separators(entries));
        return Err(format!(
            "{entries_found} entries, but line 3 declares {declared}; is the file complete?"
        ));
    }
    let sizes = [(1, "documents", header.documents, true), (2, "words", header.words, lacks_vocabulary)];
    for (line, noun, declared, is_limited) in sizes {
        if is_limited && declared > max_rows(entries) {
            let (declared, max, entries) =
                (with_separators(declared), with_separators(max_rows(entries)), with_separators(entries));
            return Err(format!(
                "line {line} declares {declared} {noun}; the limit for {entries} entries is {max}"
            ));
        }
    }
    Ok(())
}

fn read_header(input: &mut Input) -> Result<Header> {
    let mut values = [0; 3];
    for (value, noun) in values.iter_mut().zip(["documents", "words", "entries"]) {
        let Some(line) = input.next_line()? else {
            return Err(input.error(format!("unexpected end of file; expected the number of {noun}")));
        };
        let (parsed, snippet) = (parse_single_integer(line), excerpt(line));
        *value =
            parsed.ok_or_else(|| input.error(format!("expected the number of {noun}, found {snippet:?}")))?;
        let max = if noun == "entries" { u64::MAX } else { MAX_DIMENSION };
        if *value > max {
            return Err(input.error(format!("{value} {noun}; the maximum is {max}")));
        }
    }
    let [documents, words, entries] = values;
    if entries > documents * words {
        let message = format!(
            "{entries} entries; {documents} documents of {words} words have at most {}",
            documents * words
        );
        return Err(input.error(message));
    }
    Ok(Header { documents, words, entries })
}

/// Parses a line that consists of one non-negative integer.
fn parse_single_integer(line: &[u8]) -> Option<u64> {
    let mut fields = tokens(line);
    fields.next().and_then(parse_integer).filter(|_| fields.next().is_none())
}

/// Parses a line of three non-negative integers separated by whitespace.
#[inline(always)]
fn parse_three_integers(line: &[u8]) -> Option<(u64, u64, u64)> {
    let next = |offset: usize| {
        parse_digits(line, skip_blanks(line, offset))
            .filter(|(_, end)| line.get(*end).is_none_or(|b| is_blank(*b)))
    };
    let (first, offset) = next(0)?;
    let (second, offset) = next(offset)?;
    let (third, offset) = next(offset)?;
    (skip_blanks(line, offset) == line.len()).then_some((first, second, third))
}

/// Parses an entry into its one-based document and word IDs and its count. Returns `None` for a blank line.
#[inline(always)]
fn parse_entry(line: &[u8], header: &Header) -> ParseResult<Option<(u64, u64, u32)>> {
    if skip_blanks(line, 0) == line.len() {
        return Ok(None);
    }
    let Some((document, word, count)) = parse_three_integers(line) else {
        return Err(format!(
            "invalid line {:?}; expected three integers: document word count",
            excerpt(line)
        ));
    };
    if document == 0 || document > header.documents {
        return Err(format!(
            "document {document} is out of range; expected 1 to {} (line 1)",
            header.documents
        ));
    }
    if word == 0 || word > header.words {
        return Err(format!("word {word} is out of range; expected 1 to {} (line 2)", header.words));
    }
    if count == 0 || count > MAX_WORD_COUNT {
        return Err(format!("count {count} is out of range; expected 1 to {MAX_WORD_COUNT}"));
    }
    Ok(Some((document, word, count as u32)))
}

/// The mapping from word IDs in the file to columns.
enum WordMap {
    /// IDs map directly to columns, up to this number of columns.
    Identity(u64),
    /// Words are matched to the training vocabulary by name.
    ByName(Vec<Option<u32>>),
}

impl WordMap {
    #[inline(always)]
    fn column(&self, word: u64) -> Option<u32> {
        match self {
            WordMap::Identity(columns) => (word <= *columns).then_some(word as u32 - 1),
            WordMap::ByName(columns) => columns.get(word as usize - 1).copied().flatten(),
        }
    }
}

/// Matches the `vocabulary` of the file `source` with that of the training data, if there is any.
fn word_map(
    source: &str,
    words: u64,
    vocabulary: &[String],
    training_data: Option<&Data>,
) -> Result<WordMap> {
    let Some(training_data) = training_data else { return Ok(WordMap::Identity(words)) };
    let training_vocabulary = &training_data.names.columns;
    if vocabulary.is_empty() || training_vocabulary.is_empty() || vocabulary == training_vocabulary {
        return Ok(WordMap::Identity(training_data.shape.columns as u64));
    }
    let positions: HashMap<&str, u32> = training_vocabulary.iter().map(String::as_str).zip(0..).collect();
    let columns: Vec<_> = vocabulary.iter().map(|word| positions.get(word.as_str()).copied()).collect();
    if columns.iter().all(Option::is_none) {
        return Err(Error::Data(format!(
            "{source}: its vocabulary has none of the training data's words, such as {:?}; select another one with \
             --vocabulary",
            training_vocabulary[0]
        )));
    }
    Ok(WordMap::ByName(columns))
}

/// Reads the vocabulary that the options name or that is next to `source`. Returns an empty list if there is
/// none.
pub(crate) fn read_vocabulary(source: &str, options: &ReadOptions, words: u64) -> Result<Vec<String>> {
    let Some(path) =
        options.vocabulary.clone().map_or_else(|| find_vocabulary(source), |path| Ok(Some(path)))?
    else {
        return Ok(Vec::new());
    };
    let mut input = Input::open(&path.to_string_lossy())?;
    let mut list = Vec::new();
    input.for_each_line(|line| {
        let word = std::str::from_utf8(line).map_err(|_| format!("{:?} is not UTF-8 text", excerpt(line)))?;
        list.push(word.trim().to_string());
        Ok(())
    })?;
    while list.len() as u64 > words && list.last().is_some_and(String::is_empty) {
        list.pop();
    }
    if list.len() as u64 != words {
        let entries_found = with_separators(list.len() as u64);
        return Err(input
            .file_error(format!("{entries_found} words, but {source} declares {}", with_separators(words))));
    }
    Ok(list)
}

/// Finds `vocab.NAME.txt` next to `docword.NAME.txt`. Suffixes of NAME such as `.train` are removed until a
/// file is found.
pub(crate) fn find_vocabulary(source: &str) -> Result<Option<PathBuf>> {
    let name = base_name(source).strip_prefix("docword.").and_then(|name| name.strip_suffix(".txt"));
    for name in std::iter::successors(name, |name| Some(name.rsplit_once('.')?.0)) {
        if let Some(entries_found) =
            find_maybe_compressed(&Path::new(source).with_file_name(format!("vocab.{name}.txt")))?
        {
            return Ok(Some(entries_found));
        }
    }
    Ok(None)
}

/// Writes documents with a header and one-based IDs.
///
/// # Errors
/// Returns [`Error::Usage`] if the data are not documents, or [`Error::Io`] if writing fails.
pub(crate) fn write(data: &Data, out: &mut dyn Write) -> Result<()> {
    let io_error = |error| Error::io("writing documents")(error);
    let rows: usize = data.blocks.iter().map(Block::rows).sum();
    let entries: usize = data.blocks.iter().map(Block::entries).sum();
    write!(out, "{rows}\n{}\n{entries}\n", data.shape.columns).map_err(io_error)?;
    for block in &data.blocks {
        let Contents::Documents(documents) = &block.contents else {
            return Err(Error::Usage("only documents can be written as docword".into()));
        };
        for row in 0..block.rows() {
            for index in documents.offsets[row] as usize..documents.offsets[row + 1] as usize {
                let (word, count) = (u64::from(documents.words[index]) + 1, documents.counts[index]);
                writeln!(out, "{} {word} {count}", block.first_row + row + 1).map_err(io_error)?;
            }
        }
    }
    Ok(())
}
