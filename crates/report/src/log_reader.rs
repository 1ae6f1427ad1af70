//! Reads a growing file of lines incrementally, so that following a long run costs only its new lines.

use dunlin::{Error, Result};
use dunlin_store::{EventFile, Store};
use std::fs::File;
use std::io::{self, Cursor, ErrorKind, Read, Seek, SeekFrom};

/// The number of bytes that are read again to detect that the file was truncated or rewritten.
const OVERLAP_BYTES: usize = 512;
/// The size of a read, unless a line is longer.
const READ_BYTES: usize = if cfg!(test) { 2 * OVERLAP_BYTES } else { 1 << 20 };

/// The state that is built from the lines of a log.
pub(crate) trait LogState: Default {
    /// Applies the next line. Returns `false`, and changes nothing, if the line is invalid.
    fn apply_line(&mut self, line: &[u8]) -> bool;

    /// The start of events without nested objects, of which each replaces the previous one. Only the last of several
    /// consecutive ones is parsed.
    const REPLACEABLE: Option<&[u8]> = None;
}

/// The lines of a log that could not be read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Damage {
    /// The one-based numbers of the invalid lines.
    pub(crate) invalid_lines: Vec<usize>,
    pub(crate) is_last_line_incomplete: bool,
}

impl Damage {
    /// Returns the warnings for the file `name`.
    pub(crate) fn warnings(&self, name: &str) -> Vec<String> {
        let mut warnings = Vec::new();
        if let [first, ..] = self.invalid_lines[..] {
            let count = self.invalid_lines.len();
            let lines = if count == 1 { "line" } else { "lines" };
            warnings.push(format!("{name}: skipped {count} invalid {lines}, starting at line {first}"));
        }
        if self.is_last_line_incomplete {
            warnings.push(format!(
                "{name}: the last line is incomplete (still being written, or the process was killed)"
            ));
        }
        warnings
    }
}

/// A position in a log, and the state that the lines before it have built.
#[derive(Default)]
pub(crate) struct LogReader<S> {
    pub(crate) state: S,
    pub(crate) damage: Damage,
    pub(crate) exists: bool,
    pub(crate) valid_lines: usize,
    /// The number of line breaks before `offset`.
    line_breaks: usize,
    offset: usize,
    /// The last bytes before `offset`.
    overlap: Vec<u8>,
}

impl<S: LogState> LogReader<S> {
    /// Applies the new lines of the file `name`, and returns whether anything has changed. Starts again if the file
    /// no longer contains what was read before.
    pub(crate) fn read(&mut self, store: &Store, name: &str) -> Result<bool> {
        let cannot_read = |error| Error::io(format!("cannot read {}", store.join(name)))(error);
        let Some(mut file) = open_at(store, name, self.offset - self.overlap.len(), &cannot_read)? else {
            return Ok(std::mem::take(self).exists);
        };
        let (before, mut bytes) =
            ((self.exists, self.offset, self.damage.is_last_line_incomplete), Vec::new());
        loop {
            let limit = READ_BYTES.max(bytes.len());
            let count = file.by_ref().take(limit as u64).read_to_end(&mut bytes).map_err(cannot_read)?;
            let Some(new) = bytes.strip_prefix(&self.overlap[..]) else {
                *self = LogReader::default();
                return self.read(store, name).map(|_| true);
            };
            let mut consumed = self.apply(new);
            if count < limit {
                self.damage.is_last_line_incomplete = !self.accept(&new[consumed..]);
                consumed = if self.damage.is_last_line_incomplete { consumed } else { new.len() };
            }
            let end = self.overlap.len() + consumed;
            self.overlap = bytes[end.saturating_sub(OVERLAP_BYTES)..end].to_vec();
            (self.exists, self.offset) = (true, self.offset + consumed);
            if count < limit {
                return Ok(before != (self.exists, self.offset, self.damage.is_last_line_incomplete));
            }
            bytes.drain(..end - self.overlap.len());
        }
    }

    /// Applies the lines in `bytes` that end with a line break, and returns their length.
    fn apply(&mut self, bytes: &[u8]) -> usize {
        let (mut start, mut replaceable) = (0, None);
        for end in memchr::memchr_iter(b'\n', bytes) {
            let line = &bytes[start..end];
            let is_replaceable =
                matches!((S::REPLACEABLE, line), (Some(prefix), [.., b'}']) if line.starts_with(prefix));
            (start, self.line_breaks) = (end + 1, self.line_breaks + 1);
            if is_replaceable {
                self.valid_lines += usize::from(replaceable.is_some());
                replaceable = Some((line, self.line_breaks));
            } else {
                self.apply_numbered(replaceable.take());
                self.apply_numbered(Some((line, self.line_breaks)));
            }
        }
        self.apply_numbered(replaceable);
        start
    }

    /// Applies a line, if there is one, and records its number if it is invalid.
    fn apply_numbered(&mut self, line: Option<(&[u8], usize)>) {
        if let Some((line, number)) = line
            && !self.accept(line)
        {
            self.damage.invalid_lines.push(number);
        }
    }

    /// Applies a line, and returns whether it is valid or blank.
    fn accept(&mut self, line: &[u8]) -> bool {
        let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line).trim_ascii();
        let is_applied = !line.is_empty() && self.state.apply_line(line);
        self.valid_lines += usize::from(is_applied);
        is_applied || line.is_empty()
    }

    /// Returns the number of lines so far, including an incomplete one.
    pub(crate) fn lines(&self) -> usize {
        self.line_breaks + usize::from(self.damage.is_last_line_incomplete)
    }
}

/// Returns the state that the last line of the file `name` builds on its own, if the file is local and that line is valid.
pub(crate) fn read_last_line<S: LogState>(store: &Store, name: &str) -> Option<S> {
    let mut file = File::open(store.local_dir()?.join(name)).ok()?;
    let start = file.metadata().ok()?.len().saturating_sub(READ_BYTES as u64);
    let (mut bytes, mut state) = (Vec::new(), S::default());
    file.seek(SeekFrom::Start(start)).and_then(|_| file.read_to_end(&mut bytes)).ok()?;
    let line = bytes.trim_ascii_end().rsplit(|byte| *byte == b'\n').next()?;
    state.apply_line(line).then_some(state)
}

/// Opens the file `name` at `offset`, or returns `None` if it does not exist.
fn open_at(
    store: &Store,
    name: &str,
    offset: usize,
    cannot_read: &dyn Fn(io::Error) -> Error,
) -> Result<Option<Box<dyn Read>>> {
    let start = SeekFrom::Start(offset as u64);
    let Some(directory) = store.local_dir() else {
        let Some(mut contents) = EventFile::read(store, name)?.map(Cursor::new) else { return Ok(None) };
        contents.seek(start).map_err(cannot_read)?;
        return Ok(Some(Box::new(contents)));
    };
    match File::open(directory.join(name)).and_then(|mut file| file.seek(start).map(|_| file)) {
        Ok(file) => Ok(Some(Box::new(file))),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(cannot_read(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_os::temp_dir::TempDir;

    impl LogState for Vec<serde_json::Value> {
        fn apply_line(&mut self, line: &[u8]) -> bool {
            serde_json::from_slice(line).map(|value| self.push(value)).is_ok()
        }
    }

    #[test]
    fn following_a_file_equals_reading_it_at_once() {
        let directory = TempDir::new("log").unwrap();
        let store = Store::open(directory.path()).unwrap();
        let text = format!("[1]\r\n\nbroken\n[\"{}\"]\n[3]\n", "x".repeat(2 * READ_BYTES));
        let growing = (0..=text.len()).filter(|length| length % 256 < 24).map(|length| &text[..length]);
        let mut follower = LogReader::<Vec<serde_json::Value>>::default();
        for contents in growing.chain(["[1]\r\n", "[7]\n[8]\n[9"]) {
            std::fs::write(directory.path().join("log"), contents).unwrap();
            let mut fresh = LogReader::<Vec<serde_json::Value>>::default();
            fresh.read(&store, "log").unwrap();
            follower.read(&store, "log").unwrap();
            assert_eq!(follower.state, fresh.state, "{contents:?}");
            assert_eq!(follower.damage.warnings("log"), fresh.damage.warnings("log"), "{contents:?}");
            assert!(!follower.read(&store, "log").unwrap());
        }
        assert_eq!((follower.state.len(), follower.damage.is_last_line_incomplete), (2, true));
    }
}
