//! Format detection for text files: compression, encoding, line endings, separators and headers.
//!
//! Bytes pass through [`unpack`], which decompresses them, and then through [`Decoded`], which converts them
//! to UTF-8 with `\n` line endings. [`sniff`] detects the separator, the number format and the header from
//! the first lines. It returns a [`Form`], or [`Unclear`] if there are two interpretations. [`rows`] splits a
//! small text into rows; readers of large files use [`Cutter`] or split lines themselves.
//!
//! # Examples
//! ```
//! use dunlin_text::{Hints, decode, rows, sniff};
//! let (text, _) = decode(b"minute;count\r\n0;18\r\n1;17\r\n", None)?;
//! let form = sniff(&text, &Hints::default())?;
//! assert_eq!(form.names, ["minute", "count"]);
//! let second = rows(&text, &form).nth(1).ok_or("two rows")??;
//! assert_eq!((second.line, &second.fields[..]), (3, &["1".to_string(), "17".into()][..]));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod compression;
mod decode;
mod encoding;
pub mod humanize;
mod sniff;
mod table;

pub use compression::{PACKED_ENDINGS, Unpacked, archive, unpack};
pub use decode::{Decoded, decode};
pub use encoding::{Encoding, Found, How, NotText};
pub use sniff::{Hints, LABEL_NAMES, Unclear, is_missing, number, sniff};
pub use table::{Cutter, Decimals, Form, Row, Separator, rows};
