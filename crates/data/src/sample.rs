//! The built-in sample datasets: a small set of real handwritten digits, and synthetic ratings and documents.

use super::messages::unknown_name_error;
use super::{LoadedData, Reader};
use dunlin_error::Result;

const DIGITS: &[u8] = include_bytes!("../samples/optdigits.train.svm.gz");
const DIGITS_TEST: &[u8] = include_bytes!("../samples/optdigits.test.svm.gz");

/// The name and one-line description of each `sample:NAME` source.
pub const SAMPLES: [(&str, &str); 6] = [
    ("digits", "1,438 handwritten digits of 8 x 8 pixels, ten classes (UCI optdigits, CC BY 4.0)"),
    ("digits-test", "359 test digits"),
    ("ratings", "synthetic: 50,000 ratings by 1,000 users of 500 items"),
    ("ratings-test", "5,000 test ratings"),
    ("documents", "synthetic: 1,000 documents on 10 topics"),
    ("documents-test", "100 test documents"),
];

/// Reads the sample called `name`.
///
/// # Errors
/// Returns [`dunlin_error::Error::Usage`] if there is no such sample, or [`dunlin_error::Error::Data`] if it
/// is not of the required kind.
pub(crate) fn read(name: &str, reader: Reader) -> Result<LoadedData> {
    let digits = |bytes: &'static [u8]| reader.read_stream(&format!("sample:{name}.svm"), Box::new(bytes));
    match name {
        "digits" => digits(DIGITS),
        "digits-test" => digits(DIGITS_TEST),
        "ratings" => reader.read_rows("synth:mf"),
        "ratings-test" => reader.read_rows("synth:mf?n=5000&part=test"),
        "documents" => reader.read_rows("synth:lda"),
        "documents-test" => reader.read_rows("synth:lda?docs=100&part=test"),
        _ => Err(unknown_name_error("sample", name, &SAMPLES.map(|(name, _)| name))),
    }
}
