//! The UCI bag-of-words (docword) format.
//!
//! Three header lines give the numbers of documents, words and entries. Each following line is `document word
//! count`, with one-based IDs and documents in ascending order. The vocabulary is a separate file in which
//! line n is word n.

use super::input::{Input, base_name, find_maybe_compressed};
use super::messages::{excerpt, with_separators};
use super::parse::{Parsed, is_blank, parse_digits, parse_integer, skip_blanks, tokens};
use super::partition::{ChunkQueue, partition_by_weight};
use super::row_builder::offsets;
use super::{Block, Contents, Data, Documents, Kind, Names, Notes, ReadOptions, Shape};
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
/// each entry. They take memory even if they are empty.
const BASE_ROW_LIMIT: u64 = 1_000_000;
const ROWS_PER_ENTRY: u64 = 64;

/// Returns the maximum number of documents or words for a file with `entries` entries.
pub(crate) fn max_rows(entries: u64) -> u64 {
    BASE_ROW_LIMIT.saturating_add(entries.saturating_mul(ROWS_PER_ENTRY))
}

/// A builder for blocks of documents. Call [`DocumentsBuilder::word`] for each word, then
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
    pub(crate) fn word(&mut self, word: u32, count: u32) {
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
        mut self,
        source: &str,
        columns: usize,
        vocabulary: Vec<String>,
        options: &ReadOptions,
        reference: Option<&Data>,
    ) -> Result<Data> {
        if self.lengths.is_empty() {
            return Err(Error::Data(format!("{source}: no documents")));
        }
        let (entries, samples): (u64, u64) = (self.lengths.iter().sum(), self.tokens.iter().sum());
        if entries == 0 && reference.is_none() {
            return Err(Error::Data(format!("{source}: all documents are empty")));
        }
        let shape = Shape {
            kind: Kind::Documents,
            rows: self.lengths.len(),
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
        let mut blocks = Vec::new();
        for (id, range) in partition_by_weight(&self.tokens, options.blocks).into_iter().enumerate() {
            let offsets = offsets(self.lengths[range.clone()].iter().copied());
            let count = offsets.last().copied().unwrap_or(0) as usize;
            let (words, counts) = (self.words.take(count)?, self.counts.take(count)?);
            let contents = Contents::Documents(Documents { offsets, words, counts });
            let block = Block { id: id as u32, first_row: range.start, end_row: range.end, contents };
            blocks.push(options.store_block(block)?);
        }
        let names = Names { columns: vocabulary, first_column: 1, ..Names::default() };
        let (shape, names) =
            reference.map_or((shape, names), |reference| (reference.shape.clone(), reference.names.clone()));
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
    input: &mut Input,
    options: &ReadOptions,
    reference: Option<&Data>,
) -> Result<(Data, Notes)> {
    let first = read_header(input)?;
    let (file, names) = (input.name().to_string(), read_vocabulary(input.name(), options, first.words)?);
    let columns = word_map(first.words, &names, reference);
    let mut state =
        ReadState { builder: DocumentsBuilder::new(options), notes: Notes::default(), entries: 0, tokens: 0 };
    state.read_file(input, &first, &columns, names.is_empty())?;
    while input.next_file()? {
        let next = read_header(input)?;
        let others = read_vocabulary(input.name(), options, next.words)?;
        if next.words != first.words || !others.is_empty() && others != names {
            let words = with_separators(next.words);
            return Err(input.file_error(format!(
                "its vocabulary of {words} words differs from that of {file}; all files of a dataset \
                 must have the same vocabulary"
            )));
        }
        state.read_file(input, &next, &columns, names.is_empty())?;
    }
    let data = state.builder.finish(input.name(), first.words as usize, names, options, reference)?;
    Ok((data, state.notes))
}

/// The documents and counts accumulated over all files so far.
struct ReadState {
    builder: DocumentsBuilder,
    notes: Notes,
    entries: u64,
    tokens: u64,
}

impl ReadState {
    /// Reads the entries that follow a file's header.
    fn read_file(
        &mut self,
        input: &mut Input,
        header: &Header,
        columns: &WordMap,
        lacks_vocabulary: bool,
    ) -> Result<()> {
        let (earlier_documents, earlier_entries) = (self.builder.lengths.len() as u64, self.entries);
        let ReadState { builder, notes, entries, tokens } = self;
        input.for_each_line(|line| {
            let Some((document, word, count)) = parse_entry(line, header)? else { return Ok(()) };
            *entries += 1;
            let (current, found) =
                (builder.lengths.len() as u64 - earlier_documents + 1, *entries - earlier_entries);
            if document < current {
                return Err(format!(
                    "document {document} after {current}; documents must be in ascending order"
                ));
            }
            *tokens += u64::from(count);
            check_tokens(*tokens, *entries)?;
            if document > max_rows(found) {
                return Err(format!(
                    "document {document} after only {found} entries; is this a docword file?"
                ));
            }
            for _ in current..document {
                end_document(builder, earlier_documents)?;
            }
            match columns.column(word) {
                Some(column) => builder.word(column, count),
                None => notes.dropped_entries += 1,
            }
            Ok(())
        })?;
        let found = self.entries - earlier_entries;
        if found != header.entries {
            let (declared, found) = (with_separators(header.entries), with_separators(found));
            return Err(input.file_error(format!(
                "{found} entries, but line 3 declares {declared}; is the file complete?"
            )));
        }
        check_declared_sizes(header, found, lacks_vocabulary).map_err(|message| input.file_error(message))?;
        for _ in self.builder.lengths.len() as u64 - earlier_documents..header.documents {
            end_document(&mut self.builder, earlier_documents).map_err(|message| input.error(message))?;
        }
        Ok(())
    }
}

/// Rejects a token count that exceeds the limit for `entries` entries.
#[inline(always)]
pub(crate) fn check_tokens(tokens: u64, entries: u64) -> Parsed<()> {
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

/// Rejects a header that declares implausibly many documents, or words without a vocabulary, for `entries`
/// entries.
fn check_declared_sizes(header: &Header, entries: u64, lacks_vocabulary: bool) -> Parsed<()> {
    let sizes = [(1, "documents", header.documents, true), (2, "words", header.words, lacks_vocabulary)];
    for (line, what, declared, is_limited) in sizes {
        if is_limited && declared > max_rows(entries) {
            let (declared, max, entries) =
                (with_separators(declared), with_separators(max_rows(entries)), with_separators(entries));
            return Err(format!(
                "line {line} declares {declared} {what}; the limit for {entries} entries is {max}"
            ));
        }
    }
    Ok(())
}

/// Finishes a document. `earlier_documents` is the number of documents in earlier files.
fn end_document(builder: &mut DocumentsBuilder, earlier_documents: u64) -> Parsed<()> {
    let document = builder.lengths.len() as u64 - earlier_documents + 1;
    builder
        .end_document()
        .map_err(|word| format!("word {} occurs twice in document {document}", u64::from(word) + 1))
}

fn read_header(input: &mut Input) -> Result<Header> {
    let mut values = [0; 3];
    for (value, what) in values.iter_mut().zip(["documents", "words", "entries"]) {
        let Some(line) = input.next_line()? else {
            return Err(input.error(format!("unexpected end of file; expected the number of {what}")));
        };
        let (parsed, shown) = (parse_single_integer(line), excerpt(line));
        *value =
            parsed.ok_or_else(|| input.error(format!("expected the number of {what}, found {shown:?}")))?;
        let max = if what == "entries" { u64::MAX } else { MAX_DIMENSION };
        if *value > max {
            return Err(input.error(format!("{value} {what}; the maximum is {max}")));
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
    let next = |at: usize| {
        parse_digits(line, skip_blanks(line, at))
            .filter(|(_, end)| line.get(*end).is_none_or(|b| is_blank(*b)))
    };
    let (first, at) = next(0)?;
    let (second, at) = next(at)?;
    let (third, at) = next(at)?;
    (skip_blanks(line, at) == line.len()).then_some((first, second, third))
}

/// Parses an entry into its one-based document and word IDs and its count. Returns `None` for a blank line.
#[inline(always)]
fn parse_entry(line: &[u8], header: &Header) -> Parsed<Option<(u64, u64, u32)>> {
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

fn word_map(words: u64, vocabulary: &[String], reference: Option<&Data>) -> WordMap {
    let Some(reference) = reference else { return WordMap::Identity(words) };
    let known = &reference.names.columns;
    if vocabulary.is_empty() || known.is_empty() || vocabulary == known {
        return WordMap::Identity(reference.shape.columns as u64);
    }
    let positions: HashMap<&str, u32> = known.iter().map(String::as_str).zip(0..).collect();
    WordMap::ByName(vocabulary.iter().map(|word| positions.get(word.as_str()).copied()).collect())
}

/// Reads the vocabulary that the options name or that is next to `source`. Returns an empty list if there is
/// none.
pub(crate) fn read_vocabulary(source: &str, options: &ReadOptions, words: u64) -> Result<Vec<String>> {
    let Some(path) = options.vocabulary.clone().or_else(|| find_vocabulary(source)) else {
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
        let found = with_separators(list.len() as u64);
        return Err(
            input.file_error(format!("{found} words, but {source} declares {}", with_separators(words)))
        );
    }
    Ok(list)
}

/// Finds `vocab.NAME.txt` next to `docword.NAME.txt`. Suffixes of NAME such as `.train` are removed until a
/// file is found.
pub(crate) fn find_vocabulary(source: &str) -> Option<PathBuf> {
    let mut name = base_name(source).strip_prefix("docword.")?.strip_suffix(".txt")?;
    let directory = Path::new(source).parent()?;
    loop {
        if let Some(found) = find_maybe_compressed(&directory.join(format!("vocab.{name}.txt"))) {
            return Some(found);
        }
        name = &name[..name.rfind('.')?];
    }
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
            for at in documents.offsets[row] as usize..documents.offsets[row + 1] as usize {
                let (word, count) = (u64::from(documents.words[at]) + 1, documents.counts[at]);
                writeln!(out, "{} {word} {count}", block.first_row + row + 1).map_err(io_error)?;
            }
        }
    }
    Ok(())
}
