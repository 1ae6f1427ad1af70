//! Classification and validation of the locations that users give for input and output.

pub use crate::storage::is_remote;
use dunlin_error::{Error, Result};
use std::path::Path;

/// Schemes that are recognized even with one slash, because path libraries normalize `s3://bucket` to
/// `s3:/bucket`.
const STORAGE_SCHEMES: [&str; 10] =
    ["s3", "s3a", "gs", "gcs", "az", "abfs", "abfss", "hdfs", "http", "https"];

/// Returns whether `source` is standard input (`-`), synthetic data (`synth:`) or a built-in sample
/// (`sample:`). Such a source is not a path.
pub fn is_stdin_or_builtin(source: &str) -> bool {
    source == "-" || source.starts_with("synth:") || source.starts_with("sample:")
}

/// Returns whether `source` can be read only once: standard input, a pipe or a device.
pub fn is_stream(source: &str) -> bool {
    source == "-" || std::fs::metadata(source).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}

/// Rejects a `path` that is not [remote](is_remote) but looks like a URL.
///
/// # Errors
/// Returns [`Error::Usage`] with the supported schemes.
pub fn reject_unsupported_url(path: &Path) -> Result<()> {
    if is_remote(&path.to_string_lossy()) {
        return Ok(());
    }
    require_local(path).map_err(|_| {
        Error::Usage(format!(
            "{}: unsupported URL; use a local path, or a URL that starts with s3://, s3a://, gs://, az://, abfs:// or \
             abfss://",
            path.display()
        ))
    })
}

/// Rejects a URL, which the file system would treat as a relative path below a directory such as `s3:`.
///
/// # Errors
/// Returns [`Error::Usage`] if `path` starts with a URL scheme.
///
/// # Examples
/// ```
/// use dunlin_data::location::require_local;
/// assert!(require_local("s3://bucket/run".as_ref()).is_err());
/// assert!(require_local("runs/12:30/a".as_ref()).is_ok());
/// ```
pub fn require_local(path: &Path) -> Result<()> {
    let text = path.to_string_lossy();
    let Some((scheme, rest)) = text.split_once(":/") else { return Ok(()) };
    let is_scheme = scheme.starts_with(|c: char| c.is_ascii_alphabetic())
        && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));
    if is_scheme && rest.starts_with('/') || STORAGE_SCHEMES.contains(&scheme) {
        return Err(Error::Usage(format!(
            "{text}: URLs and object stores are not supported; use a path on a local or mounted file system"
        )));
    }
    Ok(())
}
