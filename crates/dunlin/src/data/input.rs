//! Opening what the user names, and reading it as lines or bytes, however it is packed and encoded, from a file or standard
//! input. The text is never held whole in memory.

mod memory_guard;

use super::many::{More, pass_names};
use super::text::Parsed;
use crate::util::location::require_local;
use crate::{Error, Result};
use dunlin_text::{Decoded, Encoding, Form, Found, Hints, NotText, unpack};
use memory_guard::MemoryGuard;
use std::io::{ErrorKind, Read};
use std::path::Path;

/// Bytes asked of the system at a time.
const STEP: usize = 256 << 10;
/// The longest line we take.
const LONGEST_LINE: usize = 256 << 20;
/// Bytes that tell what a table is like, if there are some lines in them.
const HEAD: usize = 64 << 10;
/// Bytes read between two checks of the memory usage.
const MEMORY_CHECK_INTERVAL: usize = 1 << 20;
/// The memory that detecting a table's form takes for each field, in bytes: a `String` for each of two candidate separators.
const SNIFF_BYTES_PER_FIELD: usize = 128;

/// A source of bytes with a name for messages and a line counter.
pub(super) struct Input {
    name: String,
    reader: Decoded,
    packing: &'static str,
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    line: u64,
    ended: bool,
    /// Files that follow, if there are several.
    more: Option<Box<More>>,
    /// Created at the first check, so that small files cost no system calls.
    memory: Option<MemoryGuard>,
    /// Bytes read since the last check.
    unchecked: usize,
}

impl Input {
    /// [`Input::open_as`] in the encoding that it is found to have.
    ///
    /// # Errors
    /// As there.
    pub(super) fn open(source: &str) -> Result<Input> {
        Input::open_as(source, None)
    }

    /// Opens a file, or standard input for `-`, whose text has this encoding.
    ///
    /// # Errors
    /// [`Error::Data`] if there is no such file (with near names), or it is a directory; [`Error::Usage`] for an encoding that is
    /// not known; [`Error::Io`].
    pub(super) fn open_as(source: &str, encoding: Option<&str>) -> Result<Input> {
        if source == "-" {
            return Input::new_as("standard input", Box::new(std::io::stdin()), encoding);
        }
        let path = Path::new(source);
        match std::fs::metadata(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                require_local(path)?;
                Err(Error::Data(missing(path)))
            }
            Err(error) => Err(Error::io(source)(error)),
            Ok(found) if found.is_dir() => {
                Err(Error::Data(format!("{source} is a directory; a file is wanted here")))
            }
            Ok(_) => {
                let file = std::fs::File::open(path).map_err(Error::io(source))?;
                Input::new_as(source, Box::new(file), encoding)
            }
        }
    }

    /// [`Input::new_as`] in the encoding that it is found to have.
    ///
    /// # Errors
    /// As there.
    pub(super) fn new(name: &str, reader: Box<dyn Read>) -> Result<Input> {
        Input::new_as(name, reader, None)
    }

    /// Reads `reader`, unpacked if it is packed, as UTF-8 whatever it is; `encoding` is believed.
    ///
    /// # Errors
    /// [`Error::Io`] if it cannot be read; [`Error::Usage`] for an encoding that is not known.
    pub(super) fn new_as(name: &str, reader: Box<dyn Read>, encoding: Option<&str>) -> Result<Input> {
        let asked = encoding.map(Encoding::from_name).transpose();
        let asked = asked.map_err(|message| Error::Usage(format!("--encoding: {message}")))?;
        let unpacked = unpack(reader).map_err(Error::io(name))?;
        let reader =
            Decoded::new(unpacked.reader, asked).map_err(|error| fault(name, unpacked.packing, error))?;
        let (name, packing) = (name.to_string(), unpacked.packing);
        Ok(Input {
            name,
            reader,
            packing,
            buffer: Vec::new(),
            start: 0,
            end: 0,
            line: 0,
            ended: false,
            more: None,
            memory: None,
            unchecked: 0,
        })
    }

    /// What was found out about its encoding and line ends.
    pub(super) fn found(&self) -> Found {
        self.reader.found()
    }

    /// The line read last, from 1.
    pub(super) fn line(&self) -> u64 {
        self.line
    }

    /// The first whole lines, which stay to be read: enough of them to tell what a table is like.
    pub(super) fn first_lines(&mut self) -> Result<String> {
        let mut bytes = HEAD;
        loop {
            let head = self.head(bytes)?;
            let is_whole = head.len() < bytes;
            let lines = memchr::memchr_iter(b'\n', head).count();
            if is_whole || lines > 3 || bytes > LONGEST_LINE {
                let end =
                    if is_whole { head.len() } else { memchr::memrchr(b'\n', head).map_or(0, |end| end + 1) };
                if end == 0 && !is_whole {
                    return Err(self.line_too_long(self.line + 1));
                }
                if end > MEMORY_CHECK_INTERVAL {
                    let fields = head[..end].iter().filter(|byte| b",;|\t ".contains(byte)).count();
                    self.check_memory(4 * end + fields * SNIFF_BYTES_PER_FIELD)?;
                }
                return Ok(String::from_utf8_lossy(&self.buffer[self.start..][..end]).into_owned());
            }
            bytes = (bytes * 4).min(LONGEST_LINE + 1);
        }
    }

    /// Opens the first of several files that are called `title` together.
    ///
    /// # Errors
    /// As [`Input::open_as`].
    pub(super) fn open_all(title: &str, files: Vec<String>, encoding: Option<&str>) -> Result<Input> {
        let (title, encoding) = (title.replace('\n', ", "), encoding.map(String::from));
        let mut more = More { title, files: files.into(), encoding, is_joined: false, first: None };
        let first = more.files.pop_front().unwrap_or_default();
        let input = Input::open_as(&first, more.encoding.as_deref())?;
        Ok(Input { more: Some(Box::new(more)), ..input })
    }

    /// Says that lines go on in the next file, if there are several; of tables, what the first one is like.
    pub(super) fn join(&mut self, table: Option<(&Form, Hints)>) {
        let name = self.name.clone();
        if let Some(more) = &mut self.more {
            more.is_joined = true;
            more.first = table.map(|(form, hints)| (form.clone(), hints, name));
        }
    }

    /// Goes on with the next file, if there is one.
    ///
    /// # Errors
    /// As [`Input::open_as`]; [`Error::Data`] if it does not go with the first.
    pub(super) fn go_on(&mut self) -> Result<bool> {
        let Some(mut more) = self.more.take() else { return Ok(false) };
        let Some(file) = more.files.pop_front() else {
            self.name = more.title; // what is told from here on is about all
            return Ok(false);
        };
        let mut next = Input::open_as(&file, more.encoding.as_deref())?;
        if let Some(first) = &more.first {
            pass_names(&mut next, first)?;
        }
        *self = Input { more: Some(more), memory: self.memory, unchecked: self.unchecked, ..next };
        Ok(true)
    }

    /// True if files follow that were not read.
    pub(super) fn has_more(&self) -> bool {
        self.more.as_ref().is_some_and(|more| !more.files.is_empty())
    }

    /// Passes over `lines` lines, or all that there are.
    ///
    /// # Errors
    /// As [`Input::next_line`].
    pub(super) fn skip(&mut self, lines: usize) -> Result<()> {
        for _ in 0..lines {
            if self.next_line()?.is_none() {
                break;
            }
        }
        Ok(())
    }

    /// The name for messages.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// The first `bytes` of what is still to be read, fewer at its end; they stay to be read.
    pub(super) fn head(&mut self, bytes: usize) -> Result<&[u8]> {
        while self.end - self.start < bytes {
            match self.fill() {
                Ok(true) => {}
                Ok(false) => break,
                // Comes again when its line is read, which is to be told.
                Err(Error::Data(_)) if self.end > self.start && self.packing.is_empty() => break,
                Err(error) => return Err(error),
            }
        }
        Ok(&self.buffer[self.start..self.end.min(self.start + bytes)])
    }

    /// The next line without its end, or `None` after the last.
    ///
    /// # Errors
    /// The input cannot be read or unpacked, or the line is longer than we take.
    pub(super) fn next_line(&mut self) -> Result<Option<&[u8]>> {
        let mut searched = 0;
        self.line += 1;
        let length = loop {
            let rest = &self.buffer[self.start + searched..self.end];
            if let Some(at) = memchr::memchr(b'\n', rest) {
                break searched + at;
            }
            searched += rest.len();
            if searched > LONGEST_LINE {
                return Err(self.line_too_long(self.line));
            }
            if !self.fill()? {
                if searched == 0 {
                    if !self.more.as_ref().is_some_and(|more| more.is_joined) || !self.go_on()? {
                        return Ok(None);
                    }
                    self.line += 1;
                    continue;
                }
                break searched;
            }
        };
        let from = self.start;
        self.start = (from + length + 1).min(self.end);
        let line = &self.buffer[from..from + length];
        Ok(Some(line.strip_suffix(b"\r").unwrap_or(line)))
    }

    /// Gives every remaining line to `take`.
    ///
    /// # Errors
    /// As [`Input::next_line`], or what `take` finds wrong, with file and line.
    pub(super) fn each_line(&mut self, mut take: impl FnMut(&[u8]) -> Parsed<()>) -> Result<()> {
        self.each_row_line(|line| take(line).map(|()| false))
    }

    /// The same for a table; `take` says whether a quoted field goes on in the next line.
    ///
    /// # Errors
    /// Likewise; for a quote that does not end with the line on which it begins.
    pub(super) fn each_row_line(&mut self, mut take: impl FnMut(&[u8]) -> Parsed<bool>) -> Result<()> {
        let mut opened_at = 0;
        while let Some(line) = self.next_line()? {
            match take(line) {
                Ok(false) => opened_at = 0,
                Ok(true) if opened_at > 0 => {}
                Ok(true) => opened_at = self.line(),
                Err(message) => return Err(self.fault(message)),
            }
        }
        match opened_at {
            0 => Ok(()),
            line => Err(self.fault_at(line, "a quote that does not end")),
        }
    }

    /// Fills `out`; false if the input ends before.
    pub(super) fn read_exact(&mut self, out: &mut [u8]) -> Result<bool> {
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

    /// An error at the line read last.
    #[cold]
    pub(super) fn fault(&self, message: impl std::fmt::Display) -> Error {
        self.fault_at(self.line, message)
    }

    /// An error about the file as a whole.
    #[cold]
    pub(super) fn whole_fault(&self, message: impl std::fmt::Display) -> Error {
        Error::Data(format!("{}: {message}", self.name))
    }

    /// Reads more behind what is there; false at the end.
    fn fill(&mut self) -> Result<bool> {
        if self.ended {
            return Ok(false);
        }
        self.buffer.copy_within(self.start..self.end, 0);
        (self.start, self.end) = (0, self.end - self.start);
        if self.buffer.len() < self.end + STEP {
            let length = self.end + self.end.min(LONGEST_LINE.saturating_sub(self.end)).max(STEP);
            let growth = length - self.buffer.len();
            if growth > MEMORY_CHECK_INTERVAL {
                self.check_memory(growth)?;
            }
            self.buffer.reserve_exact(growth);
            self.buffer.resize(length, 0);
        }
        if self.unchecked >= MEMORY_CHECK_INTERVAL {
            self.check_memory(0)?;
        }
        loop {
            match self.reader.read(&mut self.buffer[self.end..]) {
                Ok(0) => self.ended = true,
                Ok(count) => (self.end, self.unchecked) = (self.end + count, self.unchecked + count),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(self.read_fault(error)),
            }
            return Ok(!self.ended);
        }
    }

    /// Fails if the rows read so far and `extra` more bytes do not fit in memory.
    fn check_memory(&mut self, extra: usize) -> Result<()> {
        let checked = self.memory.get_or_insert_with(MemoryGuard::new).check(self.buffer.len(), extra);
        checked.map_err(|message| self.fault_at(self.line.max(1), message))?;
        self.unchecked = 0;
        Ok(())
    }

    #[cold]
    fn line_too_long(&self, line: u64) -> Error {
        self.fault_at(line, format!("a line longer than {} MiB; is this text?", LONGEST_LINE >> 20))
    }

    /// An error at `line`.
    #[cold]
    pub(super) fn fault_at(&self, line: u64, message: impl std::fmt::Display) -> Error {
        Error::Data(format!("{}:{line}: {message}", self.name))
    }

    #[cold]
    fn read_fault(&self, error: std::io::Error) -> Error {
        let place = if self.line == 0 { self.name.clone() } else { format!("{}:{}", self.name, self.line) };
        fault(&place, self.packing, error)
    }
}

/// What an error of a reader means to who gave the file.
#[cold]
fn fault(place: &str, packing: &str, error: std::io::Error) -> Error {
    if let Some(no_text) = error.get_ref().and_then(|cause| cause.downcast_ref::<NotText>()) {
        return Error::Data(format!("{place}: {no_text}"));
    }
    match error.kind() {
        ErrorKind::UnexpectedEof if !packing.is_empty() => Error::Data(format!(
            "{place}: the {packing} file is truncated, or something that is not {packing} follows in it"
        )),
        ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::Other if !packing.is_empty() => {
            Error::Data(format!("{place}: the {packing} file is damaged ({error})"))
        }
        ErrorKind::InvalidData => Error::Data(error.to_string()),
        _ => Error::Io { what: place.into(), source: error },
    }
}

/// True if `path` is a file, whatever it is packed with; gives the name it really has.
pub(super) fn find_packed(path: &Path) -> Option<std::path::PathBuf> {
    ["", ".gz", ".zst"].iter().find_map(|suffix| {
        let mut name = path.as_os_str().to_owned();
        name.push(suffix);
        let full = std::path::PathBuf::from(name);
        full.is_file().then_some(full)
    })
}

/// A file's name without folder and packing.
pub(super) fn bare_name(source: &str) -> &str {
    let name = source.rsplit('/').next().unwrap_or(source);
    name.strip_suffix(".gz").or_else(|| name.strip_suffix(".zst")).unwrap_or(name)
}

/// The message for a file that is not there, with names like it from its folder.
fn missing(path: &Path) -> String {
    let shown = path.display();
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !folder.is_dir() {
        return format!("{shown}: no such file, nor a folder {}", folder.display());
    }
    let wanted = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let names = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let names: Vec<String> = names.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    match near(&wanted, names.iter().map(String::as_str)).as_slice() {
        [] => format!("{shown}: no such file"),
        close => format!("{shown}: no such file; in that folder there is {}", close.join(", ")),
    }
}

/// Up to three of `names` that look like `wanted`, the nearest first.
pub(super) fn near<'a>(wanted: &str, names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut scored: Vec<(f64, &str)> = names
        .map(|name| {
            let begins = !wanted.is_empty() && name.starts_with(wanted);
            (if begins { 1.0 } else { strsim::jaro_winkler(wanted, name) }, name)
        })
        .filter(|(score, _)| *score > 0.8)
        .collect();
    scored.sort_by(|left, right| right.0.total_cmp(&left.0).then(left.1.cmp(right.1)));
    scored.into_iter().take(3).map(|(_, name)| name).collect()
}
