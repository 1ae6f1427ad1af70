//! Helpers for the tests of this crate.

use crate::{Data, Format, Kind, LoadedData, Notes, ReadOptions, Reader, describe_data};
use dunlin_error::{Error, Result};
use dunlin_os::temp_dir::TempDir;

/// A temporary directory of input files.
pub(crate) struct TestDir(TempDir);

impl TestDir {
    pub(crate) fn new() -> TestDir {
        TestDir(TempDir::new("data-test").unwrap())
    }

    /// Creates a directory with the given files, as (name, contents).
    pub(crate) fn with_files(files: &[(&str, &str)]) -> TestDir {
        let directory = TestDir::new();
        for (name, text) in files {
            directory.write(name, text.as_bytes());
        }
        directory
    }

    /// Returns the path of `name` in this directory, in the form of a data source.
    pub(crate) fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_string_lossy().into_owned()
    }

    pub(crate) fn write(&self, name: &str, bytes: &[u8]) {
        std::fs::write(self.path(name), bytes).unwrap();
    }
}

pub(crate) fn one_block() -> ReadOptions {
    ReadOptions { blocks: 1, ..ReadOptions::default() }
}

/// Reads a valid CSV file with a header.
pub(crate) fn read_csv(reader: Reader, text: &str) -> LoadedData {
    let format = if reader.options.kind == Some(Kind::Ratings) { Format::Ratings } else { Format::Csv };
    let options = &ReadOptions { format: Some(format), header: Some(true), ..reader.options.clone() };
    Reader { options, ..reader }
        .read_stream("table", Box::new(std::io::Cursor::new(text.to_string())))
        .unwrap()
}

/// Asserts that reading failed with a message that contains all of `parts`.
#[track_caller]
pub(crate) fn assert_rejected(outcome: Result<(Data, Notes)>, parts: &[&str]) {
    match outcome {
        Ok((data, notes)) => {
            panic!("expected an error with {parts:?}, but read {}", describe_data(&data, &notes))
        }
        Err(Error::Data(message) | Error::Usage(message)) => {
            parts
                .iter()
                .for_each(|part| assert!(message.contains(part), "{message:?} does not contain {part:?}"));
        }
        Err(other) => panic!("{other}"),
    }
}
