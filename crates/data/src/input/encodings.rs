//! The choice between a file's detected encoding and that of the options or the training data.

use super::Input;
use dunlin_error::Result;
use dunlin_text::EncodingSource;
use std::collections::HashSet;
use std::rc::Rc;

/// An encoding to use instead of the detected one, for some or all files of a dataset.
#[derive(Clone, Debug, Default)]
pub(crate) struct EncodingOverride {
    encoding: Option<String>,
    /// The files to which it applies, or `None` for all.
    files: Option<Rc<HashSet<String>>>,
}

impl EncodingOverride {
    pub(crate) fn for_all(encoding: Option<&str>) -> EncodingOverride {
        EncodingOverride { encoding: encoding.map(String::from), files: None }
    }

    pub(crate) fn for_files(encoding: &str, files: Vec<String>) -> EncodingOverride {
        EncodingOverride { encoding: Some(encoding.into()), files: Some(Rc::new(HashSet::from_iter(files))) }
    }

    /// Returns the encoding of `file`, or `None` to detect it.
    pub(crate) fn of(&self, file: &str) -> Option<&str> {
        self.encoding.as_deref().filter(|_| self.files.as_ref().is_none_or(|files| files.contains(file)))
    }
}

/// Returns the encoding to try on files that are not valid Unicode. An `explicit` encoding applies to all files instead.
pub(crate) fn fallback_encoding<'e>(explicit: Option<&str>, training: Option<&'e str>) -> Option<&'e str> {
    training.filter(|name| explicit.is_none() && !is_utf16(name))
}

/// Returns whether a file is not valid Unicode, but is valid in `encoding`. `open` opens it with a given encoding, or with
/// the detected one for `None`.
pub(crate) fn needs_encoding(encoding: &str, open: impl Fn(Option<&str>) -> Result<Input>) -> bool {
    !decodes(open(None)) && decodes(open(Some(encoding)))
}

/// Returns whether an opened `input` decodes without errors and without guessing a code page.
fn decodes(input: Result<Input>) -> bool {
    let Ok(mut input) = input else { return false };
    if input.detected.how == EncodingSource::Guessed {
        return input.detected.encoding.is_none_or(|encoding| is_utf16(&encoding.name()));
    }
    input.for_each_line(|_| Ok(())).is_ok()
}

fn is_utf16(encoding: &str) -> bool {
    encoding.starts_with("utf-16")
}
