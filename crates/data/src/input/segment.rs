//! Byte ranges of text files.

use super::{EncodingOverride, Input, explain_io_error};
use crate::storage;
use dunlin_error::Result;
use dunlin_text::DecodingReader;
use std::ops::Range;

/// A file, or a range of its lines.
#[derive(Clone, Debug)]
pub(crate) struct FileSegment {
    name: String,
    /// The bytes to read and the size of the file; `None` for the whole file.
    part: Option<(Range<u64>, u64)>,
}

impl FileSegment {
    pub(crate) fn entire_file(name: &str) -> FileSegment {
        FileSegment { name: name.into(), part: None }
    }

    /// Selects the `bytes` of a file of the given `size`. Unless that is the whole file, it must be
    /// [seekable](Input::is_seekable).
    pub(crate) fn new(name: &str, bytes: Range<u64>, size: u64) -> FileSegment {
        FileSegment { name: name.into(), part: (bytes != (0..size)).then_some((bytes, size)) }
    }

    pub(super) fn starts_file(&self) -> bool {
        self.part.as_ref().is_none_or(|(bytes, _)| bytes.start == 0)
    }

    pub(super) fn ends_within_file(&self) -> bool {
        self.part.as_ref().is_some_and(|(bytes, size)| bytes.end < *size)
    }

    /// Opens the segment. Its encoding is always detected from the start of the file.
    pub(super) fn open(&self, encoding: &EncodingOverride) -> Result<Input> {
        let input = Input::open_as(&self.name, encoding.of(&self.name))?;
        let Some((bytes, _)) = &self.part else { return Ok(input) };
        let reader =
            DecodingReader::continuing(storage::open_range(&self.name, bytes.clone())?, input.detected)
                .map_err(|error| explain_io_error(&self.name, "", error))?;
        Ok(Input { reader, segment: Some(self.clone()), ..input })
    }

    /// Counts the lines of the file that precede the segment. Only error messages need this.
    pub(super) fn lines_before(&self) -> u64 {
        let (mut lines, start) = (0, self.part.as_ref().map_or(0, |(bytes, _)| bytes.start));
        let count = |bytes: &[u8]| lines += memchr::memchr_iter(b'\n', bytes).count() as u64;
        // If the file cannot be read again, the original error is still the one to report.
        let _ = storage::scan(&self.name, 0..start, count);
        lines
    }
}
