//! The memory that an input takes once it is decoded, estimated before it is read.

use crate::Reader;
use crate::columnar::{BatchFile, MemoryBudget, VALUE_BYTES};
use crate::input::{Input, base_name};
use crate::splits::FileSet;

/// The assumed compression ratio of a text file.
const TEXT_COMPRESSION_RATIO: f64 = 4.0;
/// The start of a text file from which the length of its fields is estimated.
const SAMPLE_BYTES: usize = 256 << 10;

/// Returns the decoded size of the files that `source` selects on this host. It is extrapolated from the largest file.
/// Returns 0 if the size is unknown; reading the source reports any problem with it.
pub fn estimate_input_bytes(source: &str) -> u64 {
    let Some(files) = FileSet::list_on_this_host(source) else { return 0 };
    let Some((name, size)) = files.largest_file() else { return 0 };
    let expansion = match BatchFile::open(name, size).and_then(|file| file.decoded_size()) {
        Ok(decoded) => decoded.expansion.max(1.0),
        Err(_) if !name.ends_with(base_name(name)) => {
            TEXT_COMPRESSION_RATIO * text_expansion(name).unwrap_or(1.0)
        }
        Err(_) => text_expansion(name).unwrap_or(1.0),
    };
    (files.bytes() as f64 * expansion) as u64
}

impl Reader<'_> {
    /// Returns how many of `threads` threads can decode `files` at once within the memory budget, judging by the largest
    /// file. Each thread may use the budget for its own row group or record batch.
    pub fn max_decoding_threads(self, files: &FileSet, threads: usize) -> usize {
        let max_threads =
            MemoryBudget::of(self).zip(files.largest_file()).and_then(|(budget, (name, size))| {
                budget.for_decoding().checked_div(BatchFile::open(name, size).ok()?.decoder_bytes().ok()?)
            });
        max_threads.map_or(threads, |max_threads| threads.min(max_threads as usize).max(1))
    }
}

/// Returns the decoded bytes per byte of text, if each field or word becomes a value. Returns `None` for a binary file.
fn text_expansion(name: &str) -> Option<f64> {
    let mut input = Input::open(name).ok().filter(|input| !input.is_workbook())?;
    let head = input.head(SAMPLE_BYTES).ok().filter(|head| !head.is_empty() && !head.contains(&0))?;
    let fields = head.split(|byte| b",;|\t \r\n".contains(byte)).filter(|field| !field.is_empty());
    Some(VALUE_BYTES as f64 * fields.count() as f64 / head.len() as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::columnar::tests::encode;
    use crate::testing::TestDir;
    use arrow_array::{ArrayRef, Int64Array, StringArray};
    use std::sync::Arc;

    #[test]
    fn compressed_columns_count_with_their_decoded_size() {
        let (directory, zeros): (_, ArrayRef) = (TestDir::new(), Arc::new(Int64Array::from(vec![0; 20_000])));
        directory.write("part", &encode(vec![("a", zeros.clone()), ("b", zeros)], 4, 20_000));
        assert!(estimate_input_bytes(&directory.path("part")).abs_diff(16 * 20_000) <= 1);
        let text: ArrayRef = Arc::new(StringArray::from(vec!["word ".repeat(200); 500]));
        directory.write("text", &encode(vec![("a", text)], 4, 500));
        assert!(estimate_input_bytes(&directory.path("text")).abs_diff(1000 * 500) <= 1);
        directory.write("a.csv", b"x,y\n1,2\n");
        assert_eq!([&directory.path("a.csv"), "sample:digits"].map(estimate_input_bytes), [32, 0]);
        directory.write("a.csv.gz", b"x,y\n1,2\n");
        assert_eq!(estimate_input_bytes(&directory.path("a.csv.gz")), 128);
    }
}
