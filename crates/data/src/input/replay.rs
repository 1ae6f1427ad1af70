//! Input that can be read more than once, for inference that needs a second pass.

use super::{EncodingOverride, Input, fallback_encoding, needs_encoding};
use crate::location::is_remote;
use crate::storage::{self, Metadata};
use dunlin_error::{Error, Result};
use std::io::{Cursor, Read};
use std::rc::Rc;

/// A function that opens an input from its start.
type Open<'a> = Box<dyn Fn(&EncodingOverride) -> Result<Input> + 'a>;
type OpenOnce<'a> = Box<dyn FnOnce(&EncodingOverride) -> Result<Input> + 'a>;

/// An input that can be reopened. For a long stream, only the start can be read again.
pub(crate) struct Replay<'a> {
    open: Open<'a>,
    /// The full contents of an input that can be read only once, until [`Replay::open`] takes them.
    one_shot: Option<OpenOnce<'a>>,
    is_complete: bool,
    encoding: EncodingOverride,
    /// The files that make up the input, if they are known.
    pub(crate) files: &'a [String],
    /// The metadata of the local files before they were first opened.
    versions: Vec<(&'a String, Option<Metadata>)>,
}

impl<'a> Replay<'a> {
    pub(crate) fn new(open: impl Fn(&EncodingOverride) -> Result<Input> + 'a) -> Replay<'a> {
        Replay {
            open: Box::new(open),
            one_shot: None,
            is_complete: true,
            encoding: EncodingOverride::default(),
            files: &[],
            versions: Vec::new(),
        }
    }

    pub(crate) fn from_bytes(name: &'a str, bytes: Rc<[u8]>) -> Replay<'a> {
        Replay::new(move |encoding| {
            Input::new_as(name, Box::new(Cursor::new(bytes.clone())), encoding.of(name))
        })
    }

    /// Buffers up to `max_bytes` of a stream.
    pub(crate) fn from_stream(
        name: &'a str,
        mut stream: Box<dyn Read>,
        max_bytes: usize,
    ) -> Result<Replay<'a>> {
        let mut start = Vec::new();
        stream.by_ref().take(max_bytes as u64).read_to_end(&mut start).map_err(Error::io(name))?;
        if start.len() < max_bytes {
            return Ok(Replay::from_bytes(name, start.into()));
        }
        let partial_line = start.split_off(memchr::memrchr(b'\n', &start).map_or(0, |end| end + 1));
        let start: Rc<[u8]> = start.into();
        let full_stream = Cursor::new(start.clone()).chain(Cursor::new(partial_line)).chain(stream);
        let one_shot: OpenOnce =
            Box::new(move |encoding| Input::new_as(name, Box::new(full_stream), encoding.of(name)));
        Ok(Replay { one_shot: Some(one_shot), is_complete: false, ..Replay::from_bytes(name, start) })
    }

    /// Prevents a second pass, for a list of files that includes a pipe.
    pub(crate) fn only_once(self) -> Replay<'a> {
        let unopenable = Replay::new(|_| Err(Error::Data("a pipe cannot be read twice".into())));
        Replay { one_shot: Some(Box::new(self.open)), is_complete: false, ..unopenable }
    }

    /// Opens the input for the first pass, and chooses its encodings; see [`fallback_encoding`].
    pub(crate) fn open(&mut self, explicit: Option<&str>, training_encoding: Option<&str>) -> Result<Input> {
        let local_files = self.files.iter().filter(|name| !is_remote(name));
        self.versions = local_files.map(|name| (name, local_metadata(name))).collect();
        self.encoding = match fallback_encoding(explicit, training_encoding) {
            None => EncodingOverride::for_all(explicit),
            Some(fallback) if self.files.is_empty() || !self.is_complete => {
                let open = |encoding: Option<&str>| (self.open)(&EncodingOverride::for_all(encoding));
                EncodingOverride::for_all(needs_encoding(fallback, open).then_some(fallback))
            }
            Some(fallback) => {
                let needs =
                    |file: &&String| needs_encoding(fallback, |encoding| Input::open_as(file, encoding));
                EncodingOverride::for_files(fallback, self.files.iter().filter(needs).cloned().collect())
            }
        };
        match self.one_shot.take() {
            Some(open) => open(&self.encoding),
            None => self.reopen(),
        }
    }

    /// Opens the input for another pass.
    pub(crate) fn reopen(&self) -> Result<Input> {
        (self.open)(&self.encoding)
    }

    /// Returns a local file that has changed since [`Replay::open`].
    pub(crate) fn changed_file(&self) -> Option<&str> {
        self.versions
            .iter()
            .find(|(name, version)| local_metadata(name) != *version)
            .map(|(name, _)| name.as_str())
    }

    /// Returns whether [`Replay::reopen`] yields the whole input.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }
}

fn local_metadata(name: &str) -> Option<Metadata> {
    storage::metadata(name).ok()?
}
