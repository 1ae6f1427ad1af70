//! Reads a growing file of lines incrementally, so that following a long run costs only its new lines.

use dunlin::{Error, Result};
use dunlin_store::{EventFile, Store};
use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom};

/// The number of bytes that are read again to detect that the file was truncated or rewritten.
const OVERLAP_BYTES: usize = 512;

/// The state that is built from the lines of a log.
pub(crate) trait LogState: Default {
    /// Applies the next line. Returns `false`, and changes nothing, if the line is invalid.
    fn apply_line(&mut self, line: &[u8]) -> bool;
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
        let bytes = read_from(store, name, self.offset - self.overlap.len())?;
        let Some(bytes) = bytes else { return Ok(std::mem::take(self).exists) };
        let Some(new) = bytes.strip_prefix(&self.overlap[..]) else {
            *self = LogReader::default();
            return self.read(store, name).map(|_| true);
        };
        let before = (self.exists, self.offset, self.damage.is_last_line_incomplete);
        let consumed = self.apply(new);
        let end = self.overlap.len() + consumed;
        self.overlap = bytes[end.saturating_sub(OVERLAP_BYTES)..end].to_vec();
        (self.exists, self.offset) = (true, self.offset + consumed);
        Ok(before != (self.exists, self.offset, self.damage.is_last_line_incomplete))
    }

    /// Applies the lines in `bytes` and returns their length, which excludes an incomplete last line.
    fn apply(&mut self, bytes: &[u8]) -> usize {
        let mut start = 0;
        while let Some(length) = memchr::memchr(b'\n', &bytes[start..]) {
            self.line_breaks += 1;
            if !self.accept(&bytes[start..start + length]) {
                self.damage.invalid_lines.push(self.line_breaks);
            }
            start += length + 1;
        }
        self.damage.is_last_line_incomplete = !self.accept(&bytes[start..]);
        if self.damage.is_last_line_incomplete { start } else { bytes.len() }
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

/// Returns the contents of the file `name` from `offset` on, or `None` if it does not exist.
fn read_from(store: &Store, name: &str, offset: usize) -> Result<Option<Vec<u8>>> {
    let Some(directory) = store.local_dir().filter(|_| offset > 0) else {
        return Ok(EventFile::read(store, name)?.map(|mut bytes| {
            bytes.drain(..offset.min(bytes.len()));
            bytes
        }));
    };
    let (path, mut bytes) = (directory.join(name), Vec::new());
    let read = File::open(&path).and_then(|mut file| {
        file.seek(SeekFrom::Start(offset as u64))?;
        file.read_to_end(&mut bytes)
    });
    match read {
        Ok(_) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::io(format!("cannot read {}", path.display()))(error)),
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
        let text = format!("[1]\r\n\nbroken\n[\"{}\"]\n[3]\n", "x".repeat(OVERLAP_BYTES));
        let growing = (0..=text.len()).map(|length| &text[..length]);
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
