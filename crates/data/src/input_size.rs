//! The memory that an input takes once it is decoded, estimated before it is read.

use crate::columnar::BatchFile;
use crate::splits::FileSet;
use dunlin_error::{Error, Result};

/// The estimated size of the files that a source selects on this host. It is extrapolated from the largest file.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct InputSize {
    /// The size of the files, or of their values for Parquet and Arrow if that is larger; 0 if it is unknown.
    pub bytes: u64,
    /// The memory for the largest part that must be read at once, and the name of its file.
    largest_batch: (u64, String),
}

impl InputSize {
    /// Estimates the size of `source`. Reading the source reports any problem with it.
    pub fn of(source: &str) -> InputSize {
        let Some(files) = FileSet::list_on_this_host(source) else { return InputSize::default() };
        let inspect = |(name, size): (&str, u64)| {
            let decoded = BatchFile::open(name, size).and_then(|file| file.decoded_size()).ok()?;
            let bytes = (files.bytes() as f64 * decoded.expansion.max(1.0)) as u64;
            Some(InputSize { bytes, largest_batch: (decoded.batch_bytes, name.into()) })
        };
        files
            .largest_file()
            .and_then(inspect)
            .unwrap_or(InputSize { bytes: files.bytes(), ..InputSize::default() })
    }

    /// Checks that the input can be read in parts that fit in a memory `budget`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if a record batch of an Arrow file needs more than half of the budget.
    pub fn check_budget(&self, budget: u64) -> Result<()> {
        let (bytes, file) = &self.largest_batch;
        if *bytes <= budget / 2 {
            return Ok(());
        }
        Err(Error::Usage(format!(
            "{file}: a record batch takes about {0} MB, which is too much for --memory; raise that to {1} MB, or write the \
             file as Parquet or with smaller batches",
            bytes.div_ceil(1_000_000),
            bytes.div_ceil(500_000)
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::columnar::tests::encode;
    use crate::testing::TestDir;
    use arrow_array::{ArrayRef, Int64Array};
    use std::sync::Arc;

    const ROWS: usize = 20_000;

    fn size_of_zeros(encoding: usize, group_rows: usize) -> InputSize {
        let (directory, zeros): (_, ArrayRef) = (TestDir::new(), Arc::new(Int64Array::from(vec![0; ROWS])));
        directory.write("part", &encode(vec![("a", zeros.clone()), ("b", zeros)], encoding, group_rows));
        InputSize::of(&directory.path("part"))
    }

    #[test]
    fn compressed_columns_count_with_their_decoded_size() {
        assert!(size_of_zeros(4, ROWS).bytes.abs_diff(16 * ROWS as u64) <= 1);
        let directory = TestDir::with_files(&[("a.csv", "x,y\n1,2\n")]);
        assert_eq!(
            [InputSize::of(&directory.path("a.csv")).bytes, InputSize::of("sample:digits").bytes],
            [8, 0]
        );
    }

    #[test]
    fn only_large_arrow_batches_are_rejected() {
        let budget = 16 * ROWS as u64;
        assert!(
            size_of_zeros(0, ROWS)
                .check_budget(budget)
                .unwrap_err()
                .to_string()
                .contains("part: a record batch")
        );
        assert!(size_of_zeros(0, ROWS / 4).check_budget(budget).is_ok());
        assert!(size_of_zeros(2, ROWS).check_budget(budget).is_ok());
    }
}
