//! Input that can be read more than once, for inference that needs a second pass.

use super::Input;
use dunlin_error::{Error, Result};
use dunlin_text::EncodingSource;
use std::io::{Cursor, Read};
use std::rc::Rc;

/// A function that opens an input from its start, with the given encoding or a detected one.
type Open<'a> = Box<dyn Fn(Option<&str>) -> Result<Input> + 'a>;
type OpenOnce<'a> = Box<dyn FnOnce(Option<&str>) -> Result<Input> + 'a>;

/// An input that can be reopened. For a long stream, only the start can be read again.
pub(crate) struct Replay<'a> {
    open: Open<'a>,
    /// The full contents of an input that can be read only once, until [`Replay::open`] takes them.
    one_shot: Option<OpenOnce<'a>>,
    is_complete: bool,
    encoding: Option<String>,
    /// The files that make up the input, if they are known.
    pub(crate) files: &'a [String],
}

impl<'a> Replay<'a> {
    pub(crate) fn new(open: impl Fn(Option<&str>) -> Result<Input> + 'a) -> Replay<'a> {
        Replay { open: Box::new(open), one_shot: None, is_complete: true, encoding: None, files: &[] }
    }

    pub(crate) fn from_bytes(name: &'a str, bytes: Rc<[u8]>) -> Replay<'a> {
        Replay::new(move |encoding| Input::new_as(name, Box::new(Cursor::new(bytes.clone())), encoding))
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
            Box::new(move |encoding| Input::new_as(name, Box::new(full_stream), encoding));
        Ok(Replay { one_shot: Some(one_shot), is_complete: false, ..Replay::from_bytes(name, start) })
    }

    /// Prevents a second pass, for a list of files that includes a pipe.
    pub(crate) fn only_once(self) -> Replay<'a> {
        let unopenable = Replay::new(|_| Err(Error::Data("a pipe cannot be read twice".into())));
        Replay { one_shot: Some(Box::new(self.open)), is_complete: false, ..unopenable }
    }

    /// Opens the input for the first pass, with the result of [`choose_encoding`].
    pub(crate) fn open(&mut self, explicit: Option<&str>, training_encoding: Option<&str>) -> Result<Input> {
        self.encoding =
            choose_encoding((explicit, training_encoding), |encoding| Ok(decodes((self.open)(encoding))))?
                .map(String::from);
        match self.one_shot.take() {
            Some(open) => open(self.encoding.as_deref()),
            None => self.reopen(),
        }
    }

    /// Opens the input for another pass.
    pub(crate) fn reopen(&self) -> Result<Input> {
        (self.open)(self.encoding.as_deref())
    }

    /// Returns whether [`Replay::reopen`] yields the whole input.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }
}

/// Returns the encoding to use instead of a detected one. An `explicit` encoding always applies. The
/// `training_encoding` applies if the input is not valid Unicode but is valid in that encoding. `all_decode`
/// returns whether all input files decode with a given encoding, or with the detected one for `None`.
pub(crate) fn choose_encoding<'e>(
    (explicit, training_encoding): (Option<&'e str>, Option<&'e str>),
    all_decode: impl Fn(Option<&str>) -> Result<bool>,
) -> Result<Option<&'e str>> {
    Ok(match training_encoding.filter(|name| explicit.is_none() && !is_utf16(name)) {
        Some(name) if !all_decode(None)? && all_decode(Some(name))? => training_encoding,
        _ => explicit,
    })
}

/// Returns whether an opened `input` decodes without errors and without guessing a code page.
pub(crate) fn decodes(input: Result<Input>) -> bool {
    let Ok(mut input) = input else { return false };
    input.concatenate_files(None);
    loop {
        let detected = input.detected_encoding();
        if detected.how == EncodingSource::Guessed {
            return detected.encoding.is_none_or(|encoding| is_utf16(&encoding.name()));
        }
        match input.next_line() {
            Ok(Some(_)) => {}
            end => return end.is_ok(),
        }
    }
}

fn is_utf16(encoding: &str) -> bool {
    encoding.starts_with("utf-16")
}
