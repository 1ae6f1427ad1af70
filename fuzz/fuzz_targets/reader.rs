//! The check that the targets for text formats share.

use dunlin::data::{Format, Kind, ReadOptions, read_from, summary};

/// Reads `bytes` as training and as test data. Some formats are parsed by the kind of data that the model needs.
pub(crate) fn read_as(format: Format, bytes: &[u8]) {
    let open = || Box::new(std::io::Cursor::new(bytes.to_vec()));
    for kind in [None, Some(Kind::Ratings), Some(Kind::Documents)] {
        let options = ReadOptions { format: Some(format), kind, blocks: 4, ..ReadOptions::default() };
        if let Ok((data, _)) = read_from(open(), "fuzz", &options, None) {
            assert!(!summary(&data).to_string().is_empty());
            let _ = read_from(open(), "fuzz", &options, Some(&data));
        }
    }
}
