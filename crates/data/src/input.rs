//! Buffered reading of lines or bytes from files and standard input, with decompression and text decoding.
//! The input is streamed and never held in memory as a whole.

mod encodings;
mod memory_guard;
mod replay;
mod segment;

use super::messages::similar_names;
use super::multi_file::{FirstTable, RemainingFiles, skip_header};
use super::parse::ParseResult;
use crate::location::{is_remote, reject_unsupported_url};
use crate::progress::CountingReader;
use crate::{storage, workbook};
use dunlin_error::{Error, Result};
use dunlin_text::{DecodeError, DecodingReader, DetectedEncoding, Encoding, decompress};
pub(crate) use encodings::{EncodingOverride, fallback_encoding, needs_encoding};
pub(crate) use memory_guard::MemoryGuard;
pub(crate) use replay::Replay;
pub(crate) use segment::FileSegment;
use std::collections::VecDeque;
use std::io::{Cursor, ErrorKind, Read};
use std::path::Path;

/// The minimum size of a read, in bytes.
const READ_BYTES: usize = 256 << 10;
/// The maximum length of a line, in bytes.
const MAX_LINE_BYTES: usize = 256 << 20;
/// The number of bytes used to detect a table's layout, unless they contain too few lines.
const SNIFF_BYTES: usize = 64 << 10;
pub(crate) const BYTE_ORDER_MARK: &str = "\u{feff}";
/// Bytes read between two checks of the memory usage.
const MEMORY_CHECK_INTERVAL: usize = 1 << 20;
/// The memory that dialect detection needs for each field, in bytes: a `String` for each of two candidate
/// separators.
const SNIFF_BYTES_PER_FIELD: usize = 128;

/// The maximum number of warnings about the single files of a dataset.
pub(crate) const MAX_REMARKS: usize = 10;

/// The name of the compression format for a workbook that was converted to CSV.
const WORKBOOK: &str = "xlsx";

/// A source of bytes with a name for messages and a line counter.
pub(crate) struct Input {
    name: String,
    reader: DecodingReader,
    compression: &'static str,
    /// The first warnings about the files so far, such as one about parts that are not read.
    remarks: Vec<String>,
    /// The encoding and line endings of the current file.
    detected: DetectedEncoding,
    /// The last encoding other than UTF-8 among the earlier files.
    earlier_encoding: Option<DetectedEncoding>,
    /// The part of the current file that is read, unless it is the whole file.
    segment: Option<FileSegment>,
    /// Decoded input, of which `start..end` has not been consumed yet.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    line: u64,
    ended: bool,
    /// The remaining files of a multi-file dataset.
    remaining: Option<Box<RemainingFiles>>,
    /// The memory guard, which is created at the first check so that small files cost no system calls.
    memory: Option<MemoryGuard>,
    /// Bytes read since the last check.
    unchecked_bytes: usize,
}

impl Input {
    /// Opens a file as [`Input::open_as`] does, detecting its encoding. For an object in a store, it first
    /// looks up the current version, because companion files such as vocabularies are not part of the
    /// dataset's listing.
    pub(crate) fn open(source: &str) -> Result<Input> {
        if is_remote(source) {
            storage::refresh(source)?;
        }
        Input::open_as(source, None)
    }

    /// Opens a file, an object, or standard input for `-`, with the given encoding or a detected one.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the file does not exist (suggesting similar names) or is a directory,
    /// [`Error::Usage`] if the encoding is unknown, and [`Error::Io`] if reading fails.
    pub(crate) fn open_as(source: &str, encoding: Option<&str>) -> Result<Input> {
        if source == "-" {
            return Input::new_as("standard input", Box::new(std::io::stdin()), encoding);
        }
        if is_remote(source) {
            return Input::new_as(source, storage::open_range(source, 0..u64::MAX)?, encoding);
        }
        let path = Path::new(source);
        match std::fs::metadata(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                reject_unsupported_url(path)?;
                Err(Error::Data(missing_file_message(path)))
            }
            Err(error) => Err(Error::io(source)(error)),
            Ok(metadata) if metadata.is_dir() => {
                Err(Error::Data(format!("{source} is a directory; expected a file")))
            }
            Ok(_) => {
                let file = std::fs::File::open(path).map_err(Error::io(source))?;
                Input::new_as(source, Box::new(CountingReader(file)), encoding)
            }
        }
    }

    /// Wraps a reader as [`Input::new_as`] does, detecting its encoding.
    pub(crate) fn new(name: &str, reader: Box<dyn Read>) -> Result<Input> {
        Input::new_as(name, reader, None)
    }

    /// Wraps `reader`, decompressing it if necessary and converting its text to UTF-8, or a workbook to CSV. An
    /// explicit `encoding` overrides detection.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if reading fails, or [`Error::Usage`] if the encoding is unknown.
    pub(crate) fn new_as(name: &str, reader: Box<dyn Read>, encoding: Option<&str>) -> Result<Input> {
        let requested = encoding.map(Encoding::from_name).transpose();
        let mut requested = requested.map_err(|message| Error::Usage(format!("--encoding: {message}")))?;
        let (mut decompressed, mut start, mut remark) =
            (decompress(reader).map_err(Error::io(name))?, Vec::new(), None);
        let peeked = decompressed.reader.by_ref().take(workbook::MAGIC.len() as u64).read_to_end(&mut start);
        peeked.map_err(|error| explain_io_error(name, decompressed.packing, error))?;
        let is_workbook = start == workbook::MAGIC;
        decompressed.reader = Box::new(Cursor::new(start).chain(decompressed.reader));
        if is_workbook {
            let sheet = workbook::read(name, decompressed.reader)?;
            decompressed.reader = Box::new(Cursor::new(sheet.csv));
            (decompressed.packing, requested, remark) =
                (WORKBOOK, Encoding::from_name("utf-8").ok(), sheet.remark);
        }
        let reader = DecodingReader::new(decompressed.reader, requested)
            .map_err(|error| explain_io_error(name, decompressed.packing, error))?;
        let (name, compression) = (name.to_string(), decompressed.packing);
        Ok(Input {
            name,
            detected: reader.detected_encoding(),
            earlier_encoding: None,
            segment: None,
            reader,
            compression,
            remarks: remark.into_iter().collect(),
            buffer: Vec::new(),
            start: 0,
            end: 0,
            line: 0,
            ended: false,
            remaining: None,
            memory: None,
            unchecked_bytes: 0,
        })
    }

    /// Returns the last encoding other than UTF-8 among the files so far.
    pub(crate) fn non_utf8_encoding(&self) -> Option<DetectedEncoding> {
        let is_other = self.detected.encoding.is_some_and(|encoding| encoding.name() != "utf-8");
        is_other.then_some(self.detected).or(self.earlier_encoding)
    }

    /// Returns whether the current file is a sheet of a workbook.
    pub(crate) fn is_workbook(&self) -> bool {
        self.compression == WORKBOOK
    }

    /// Returns up to [`MAX_REMARKS`] warnings about the files so far.
    pub(crate) fn remarks(&self) -> Vec<String> {
        self.remarks.clone()
    }

    /// Returns whether reading can start after any line feed in the file.
    pub(crate) fn is_seekable(&self) -> bool {
        let is_stateless = |encoding: Encoding| {
            !["utf-16", "iso-2022"].iter().any(|family| encoding.name().starts_with(family))
        };
        self.compression.is_empty()
            && !self.detected.returns
            && self.detected.encoding.is_some_and(is_stateless)
    }

    /// Returns the decoded start of the input, which is enough to detect its format and layout.
    pub(crate) fn into_head(mut self) -> Result<Vec<u8>> {
        self.first_lines()?;
        Ok(self.buffer[self.start..self.end].to_vec())
    }

    /// Creates an input that consists of the decoded text `head`.
    pub(crate) fn from_head(name: &str, head: Vec<u8>) -> Result<Input> {
        Ok(Input { end: head.len(), buffer: head, ..Input::new(name, Box::new(std::io::empty()))? })
    }

    /// Returns whether the input was read to its end, and that end is in the middle of a file.
    pub(crate) fn has_ended_within_file(&self) -> bool {
        self.ended && self.segment.as_ref().is_some_and(FileSegment::ends_within_file)
    }

    /// Returns the one-based number of the last line read.
    pub(crate) fn line(&self) -> u64 {
        self.line
    }

    /// Returns enough complete lines to detect a table's layout, without consuming them.
    pub(crate) fn first_lines(&mut self) -> Result<String> {
        let mut bytes = SNIFF_BYTES;
        loop {
            let head = self.head(bytes)?;
            let is_complete = head.len() < bytes;
            let lines = memchr::memchr_iter(b'\n', head).count();
            if is_complete || lines > 3 || bytes > MAX_LINE_BYTES {
                let end = if is_complete {
                    head.len()
                } else {
                    memchr::memrchr(b'\n', head).map_or(0, |end| end + 1)
                };
                if end == 0 && !is_complete {
                    return Err(self.line_too_long(self.line + 1));
                }
                if end > MEMORY_CHECK_INTERVAL {
                    let fields = head[..end].iter().filter(|byte| b",;|\t ".contains(byte)).count();
                    self.check_memory(4 * end + fields * SNIFF_BYTES_PER_FIELD)?;
                }
                return Ok(String::from_utf8_lossy(&self.buffer[self.start..][..end]).into_owned());
            }
            bytes = (bytes * 4).min(MAX_LINE_BYTES + 1);
        }
    }

    /// Opens the first of several files. `title` names the whole dataset in messages.
    ///
    /// # Errors
    /// Returns the errors of [`Input::open_as`].
    pub(crate) fn open_all(title: &str, files: Vec<String>, encoding: &EncodingOverride) -> Result<Input> {
        Input::open_segments(
            title,
            files.iter().map(|name| FileSegment::entire_file(name)).collect(),
            None,
            encoding,
        )
    }

    /// Opens a sequence of files or parts of files. If a `placeholder` is given, an empty file of that name
    /// precedes them.
    pub(crate) fn open_segments(
        title: &str,
        mut files: VecDeque<FileSegment>,
        placeholder: Option<&str>,
        encoding: &EncodingOverride,
    ) -> Result<Input> {
        let input = match placeholder {
            Some(name) => Input::from_head(name, Vec::new())?,
            None => files.pop_front().unwrap_or_else(|| FileSegment::entire_file("")).open(encoding)?,
        };
        let (title, encoding) = (title.replace('\n', ", "), encoding.clone());
        let remaining = RemainingFiles { title, files, encoding, is_concatenated: false, first: None };
        Ok(Input { remaining: Some(Box::new(remaining)), ..input })
    }

    /// Makes [`Input::next_line`] continue into the following files. Those of a table must match the `first`.
    pub(crate) fn concatenate_files(&mut self, first: Option<FirstTable>) {
        if let Some(remaining) = &mut self.remaining {
            (remaining.is_concatenated, remaining.first) = (true, first);
        }
    }

    /// Advances to the next file. Returns false if there is none.
    ///
    /// # Errors
    /// Returns the errors of [`Input::open_as`], or [`Error::Data`] if the file's columns differ from those
    /// of the first.
    pub(crate) fn next_file(&mut self) -> Result<bool> {
        let Some(mut remaining) = self.remaining.take() else { return Ok(false) };
        let Some(file) = remaining.files.pop_front() else {
            self.name = remaining.title; // Later messages refer to the whole dataset.
            return Ok(false);
        };
        let mut next = file.open(&remaining.encoding)?;
        let mut remarks = std::mem::take(&mut self.remarks);
        remarks.append(&mut next.remarks);
        if let Some(first) = remaining.first.as_ref().filter(|_| file.starts_file()) {
            remarks.extend(skip_header(&mut next, first)?);
        }
        remarks.truncate(MAX_REMARKS);
        *self = Input {
            remaining: Some(remaining),
            remarks,
            earlier_encoding: self.non_utf8_encoding(),
            memory: self.memory,
            unchecked_bytes: self.unchecked_bytes,
            ..next
        };
        Ok(true)
    }

    /// Works like [`Input::next_file`], but only after [`Input::concatenate_files`].
    fn next_concatenated_file(&mut self) -> Result<bool> {
        Ok(self.remaining.as_ref().is_some_and(|remaining| remaining.is_concatenated) && self.next_file()?)
    }

    /// Calls `parse` for the current file and each concatenated one. `parse` reads a table to the end of the file, and
    /// returns whether it has skipped empty rows there.
    ///
    /// # Errors
    /// Returns the errors of `parse` and [`Input::next_file`]. Skipped rows are an error if only a part of the file was
    /// read, which makes [`Splits`](crate::splits::Splits) extend that part.
    pub(crate) fn for_each_file(&mut self, mut parse: impl FnMut(&mut Input) -> Result<bool>) -> Result<()> {
        loop {
            if parse(self)? && self.has_ended_within_file() {
                return Err(self.file_error("the split ends in empty rows"));
            }
            if !self.next_concatenated_file()? {
                return Ok(());
            }
        }
    }

    /// Returns whether unread files remain.
    pub(crate) fn has_more(&self) -> bool {
        self.remaining.as_ref().is_some_and(|remaining| !remaining.files.is_empty())
    }

    /// Skips up to `lines` lines.
    ///
    /// # Errors
    /// Returns the errors of [`Input::next_line`].
    pub(crate) fn skip(&mut self, lines: usize) -> Result<()> {
        for _ in 0..lines {
            if self.next_line()?.is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the name to use in messages.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns up to `bytes` of the remaining input without consuming it.
    pub(crate) fn head(&mut self, bytes: usize) -> Result<&[u8]> {
        while self.end - self.start < bytes {
            match self.fill() {
                Ok(true) => {}
                Ok(false) => break,
                // The error recurs when its line is read, and is then reported with the line number.
                Err(Error::Data(_)) if self.end > self.start && self.compression.is_empty() => break,
                Err(error) => return Err(error),
            }
        }
        Ok(&self.buffer[self.start..self.end.min(self.start + bytes)])
    }

    /// Returns the next line without its line ending, or `None` at the end of the input.
    ///
    /// # Errors
    /// Returns an error if the input cannot be read or decompressed, or if the line is too long.
    pub(crate) fn next_line(&mut self) -> Result<Option<&[u8]>> {
        Ok(self.read_line(true)?.map(without_carriage_return))
    }

    /// Returns the next line with any carriage return. It stops at the end of the current file unless `may_change_file` is set.
    #[inline(always)]
    fn read_line(&mut self, may_change_file: bool) -> Result<Option<&[u8]>> {
        self.line += 1;
        let length = match memchr::memchr(b'\n', &self.buffer[self.start..self.end]) {
            Some(length) => length,
            None => match self.fill_line(may_change_file)? {
                Some(length) => length,
                None => return Ok(None),
            },
        };
        let from = self.start;
        self.start = (from + length + 1).min(self.end);
        Ok(Some(&self.buffer[from..from + length]))
    }

    /// Completes the partial line in the buffer. Returns its length, or `None` at the end of the input.
    #[inline(never)]
    fn fill_line(&mut self, may_change_file: bool) -> Result<Option<usize>> {
        let mut searched = 0;
        loop {
            let rest = &self.buffer[self.start + searched..self.end];
            if let Some(offset) = memchr::memchr(b'\n', rest) {
                return Ok(Some(searched + offset));
            }
            searched += rest.len();
            if searched > MAX_LINE_BYTES {
                return Err(self.line_too_long(self.line));
            }
            if self.fill()? {
                continue;
            }
            if searched > 0 {
                return Ok(Some(searched));
            }
            if !may_change_file || !self.next_concatenated_file()? {
                return Ok(None);
            }
            self.line += 1;
        }
    }

    /// Calls `visit` with each remaining line.
    ///
    /// # Errors
    /// Returns the errors of [`Input::next_line`] and those of `visit`, with the file and line added.
    pub(crate) fn for_each_line(&mut self, mut visit: impl FnMut(&[u8]) -> ParseResult<()>) -> Result<()> {
        while let Some(line) = self.read_line(true)?.map(without_carriage_return) {
            visit(line).map_err(|message| self.error(message))?;
        }
        Ok(())
    }

    /// Calls `visit` with each remaining line of a table in the current file, without and with its carriage return.
    /// `visit` returns whether a quoted field continues on the next line.
    ///
    /// # Errors
    /// Returns the errors of [`Input::for_each_line`]. An unterminated quote is reported at the line where it
    /// opens.
    pub(crate) fn for_each_row_line(
        &mut self,
        mut visit: impl FnMut(&[u8], &[u8]) -> ParseResult<bool>,
    ) -> Result<()> {
        let mut opened_at = 0;
        while let Some(line) = self.read_line(false)? {
            match visit(without_carriage_return(line), line) {
                Ok(false) => opened_at = 0,
                Ok(true) if opened_at > 0 => {}
                Ok(true) => opened_at = self.line(),
                Err(message) => return Err(self.error(message)),
            }
        }
        match opened_at {
            0 => Ok(()),
            line => Err(self.error_at(line, "unterminated quote")),
        }
    }

    /// Fills `out`. Returns false if the input ends first.
    pub(crate) fn read_exact(&mut self, out: &mut [u8]) -> Result<bool> {
        let mut done = 0;
        while done < out.len() {
            if self.start == self.end && !self.fill()? {
                return Ok(false);
            }
            let count = (self.end - self.start).min(out.len() - done);
            out[done..done + count].copy_from_slice(&self.buffer[self.start..self.start + count]);
            (self.start, done) = (self.start + count, done + count);
        }
        Ok(true)
    }

    /// Creates an error at the last line read.
    #[cold]
    pub(crate) fn error(&self, message: impl std::fmt::Display) -> Error {
        self.error_at(self.line, message)
    }

    /// Creates an error about the whole file, without a line number.
    #[cold]
    pub(crate) fn file_error(&self, message: impl std::fmt::Display) -> Error {
        Error::Data(format!("{}: {message}", self.name))
    }

    /// Appends more input to the buffer. Returns false at the end of the input.
    fn fill(&mut self) -> Result<bool> {
        if self.ended {
            return Ok(false);
        }
        self.buffer.copy_within(self.start..self.end, 0);
        (self.start, self.end) = (0, self.end - self.start);
        if self.buffer.len() < self.end + READ_BYTES {
            let length = self.end + self.end.min(MAX_LINE_BYTES.saturating_sub(self.end)).max(READ_BYTES);
            let growth = length - self.buffer.len();
            if growth > MEMORY_CHECK_INTERVAL {
                self.check_memory(growth)?;
            }
            self.buffer.reserve_exact(growth);
            self.buffer.resize(length, 0);
        }
        if self.unchecked_bytes >= MEMORY_CHECK_INTERVAL {
            self.check_memory(0)?;
        }
        loop {
            match self.reader.read(&mut self.buffer[self.end..]) {
                Ok(0) => self.ended = true,
                Ok(count) => {
                    (self.end, self.unchecked_bytes) = (self.end + count, self.unchecked_bytes + count)
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(self.read_error(error)),
            }
            return Ok(!self.ended);
        }
    }

    /// Fails if the rows read so far and `extra` more bytes do not fit in memory.
    fn check_memory(&mut self, extra: usize) -> Result<()> {
        let checked = self.memory.get_or_insert_with(MemoryGuard::new).check(self.buffer.len(), extra);
        checked.map_err(|message| self.error_at(self.line.max(1), message))?;
        self.unchecked_bytes = 0;
        Ok(())
    }

    #[cold]
    fn line_too_long(&self, line: u64) -> Error {
        self.error_at(
            line,
            format!("the line is longer than {} MiB; is this a text file?", MAX_LINE_BYTES >> 20),
        )
    }

    /// Creates an error at `line`.
    #[cold]
    pub(crate) fn error_at(&self, line: u64, message: impl std::fmt::Display) -> Error {
        Error::Data(format!("{}: {message}", self.location(line)))
    }

    /// Formats the file name and the line number within the whole file.
    fn location(&self, line: u64) -> String {
        format!("{}:{}", self.name, line + self.segment.as_ref().map_or(0, FileSegment::lines_before))
    }

    #[cold]
    fn read_error(&self, error: std::io::Error) -> Error {
        let location = if self.line == 0 { self.name.clone() } else { self.location(self.line) };
        explain_io_error(&location, self.compression, error)
    }
}

/// Converts an I/O error into an error that explains decoding and decompression failures to the user.
#[cold]
fn explain_io_error(location: &str, compression: &str, error: std::io::Error) -> Error {
    if let Some(decode_error) = error.get_ref().and_then(|cause| cause.downcast_ref::<DecodeError>()) {
        return Error::Data(format!("{location}: {decode_error}"));
    }
    match error.kind() {
        ErrorKind::UnexpectedEof if !compression.is_empty() => Error::Data(format!(
            "{location}: the {compression} file is truncated, or is followed by data that is not {compression}"
        )),
        ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::Other if !compression.is_empty() => {
            Error::Data(format!("{location}: the {compression} file is damaged ({error})"))
        }
        ErrorKind::InvalidData => Error::Data(error.to_string()),
        _ => Error::Io { what: location.into(), source: error },
    }
}

/// Returns the path of the file at `path` or of its `.gz` or `.zst` variant, whichever exists.
pub(crate) fn find_maybe_compressed(path: &Path) -> Result<Option<std::path::PathBuf>> {
    for suffix in ["", ".gz", ".zst"] {
        let mut name = path.as_os_str().to_owned();
        name.push(suffix);
        if storage::exists(&name.to_string_lossy())? {
            return Ok(Some(name.into()));
        }
    }
    Ok(None)
}

/// Returns a file's name without its directory and compression suffix.
pub(crate) fn base_name(source: &str) -> &str {
    let name = source.rsplit('/').next().unwrap_or(source);
    name.strip_suffix(".gz").or_else(|| name.strip_suffix(".zst")).unwrap_or(name)
}

/// Returns the message for a missing file, with similar names from its directory.
fn missing_file_message(path: &Path) -> String {
    let display_path = path.display();
    let directory =
        path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !directory.is_dir() {
        return format!("{display_path}: no such file; the directory {} does not exist", directory.display());
    }
    let query = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let names = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let names: Vec<String> = names.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    match similar_names(&query, names.iter().map(String::as_str)).as_slice() {
        [] => format!("{display_path}: no such file"),
        similar => format!("{display_path}: no such file; did you mean {}?", similar.join(", ")),
    }
}

#[inline(always)]
fn without_carriage_return(line: &[u8]) -> &[u8] {
    line.strip_suffix(b"\r").unwrap_or(line)
}
