//! Format detection for text files: compression, encoding, line endings, separators and headers.
//!
//! Bytes pass through [`decompress`] and then through [`DecodingReader`], which converts them to UTF-8 with
//! `\n` line endings. [`sniff`] detects the separator, the number format and the header from the first lines.
//! It returns a [`Dialect`], or [`AmbiguousDialect`] if there are two interpretations. [`rows`] splits a
//! small text into rows; readers of large files use [`FieldSplitter`] or split lines themselves.
//!
//! # Examples
//! ```
//! use dunlin_text::{Hints, decode, rows, sniff};
//! let (text, _) = decode(b"minute;count\r\n0;18\r\n1;17\r\n", None)?;
//! let dialect = sniff(&text, &Hints::default())?;
//! assert_eq!(dialect.names, ["minute", "count"]);
//! let second = rows(&text, &dialect).nth(1).ok_or("two rows")??;
//! assert_eq!((second.line, &second.fields[..]), (3, &["1".to_string(), "17".into()][..]));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod compat;
mod compression;
mod decode;
mod encoding;
pub mod humanize;
mod sniff;
mod table;

pub use compat::*;
pub use compression::{COMPRESSION_EXTENSIONS, Decompressed, decompress, identify_archive};
pub use decode::{DecodingReader, decode};
pub use encoding::{DecodeError, DetectedEncoding, Encoding, EncodingSource};
pub use sniff::{AmbiguousDialect, Hints, LABEL_NAMES, is_missing, is_missing_bytes, parse_number, sniff};
pub use table::{Decimals, Dialect, FieldSplitter, Row, Separator, rows};
