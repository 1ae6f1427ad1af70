//! The memory that an input takes once it is decoded, estimated before it is read.

use crate::columnar::BatchFile;
use crate::splits::FileSet;

/// Returns the size of the files that `source` selects on this host, or that of their values for Parquet and Arrow if it
/// is larger. That is extrapolated from the largest file. Returns 0 if the size is unknown; reading the source reports
/// any problem with it.
pub fn estimate_input_bytes(source: &str) -> u64 {
    let Some(files) = FileSet::list_on_this_host(source) else { return 0 };
    let decoded = files
        .largest_file()
        .and_then(|(name, size)| BatchFile::open(name, size).and_then(|file| file.decoded_size()).ok());
    (files.bytes() as f64 * decoded.map_or(1.0, |decoded| decoded.expansion.max(1.0))) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::columnar::tests::encode;
    use crate::testing::TestDir;
    use arrow_array::{ArrayRef, Int64Array};
    use std::sync::Arc;

    #[test]
    fn compressed_columns_count_with_their_decoded_size() {
        let (directory, zeros): (_, ArrayRef) = (TestDir::new(), Arc::new(Int64Array::from(vec![0; 20_000])));
        directory.write("part", &encode(vec![("a", zeros.clone()), ("b", zeros)], 4, 20_000));
        assert!(estimate_input_bytes(&directory.path("part")).abs_diff(16 * 20_000) <= 1);
        directory.write("a.csv", b"x,y\n1,2\n");
        assert_eq!([&directory.path("a.csv"), "sample:digits"].map(estimate_input_bytes), [8, 0]);
    }
}
