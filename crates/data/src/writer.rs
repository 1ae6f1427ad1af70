//! Writing of datasets to text files.

use super::{Data, Format, docword, ratings, svmlight};
use dunlin_error::{Error, Result};
use std::io::Write;

/// Writes data in the svmlight, ratings or docword format.
///
/// # Errors
/// Returns [`Error::Usage`] if the format cannot represent the data or the data contain unknown IDs, and
/// [`Error::Io`] if writing fails.
pub fn write(data: &Data, format: Format, out: &mut dyn Write) -> Result<()> {
    match format {
        Format::Svmlight => svmlight::write(data, out),
        Format::Ratings => ratings::write(data, out),
        Format::Docword => docword::write(data, out),
        Format::Idx | Format::Csv | Format::MatrixMarket => {
            let name = format.name();
            Err(Error::Usage(format!(
                "cannot write data as {name}; supported formats are svmlight, ratings and docword"
            )))
        }
    }
}
