//! Errors for invalid settings and input data.

/// Results of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// A planning error. Its message gives the location, the invalid value and the accepted values.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Error {
    /// An invalid setting, such as a machine count, horizon or policy name.
    #[error("{0}")]
    Usage(String),
    /// An invalid trace, profile or layer table.
    #[error("{0}")]
    Data(String),
}

impl Error {
    /// Creates an [`Error::Usage`].
    pub fn usage(text: impl Into<String>) -> Error {
        Error::Usage(text.into())
    }

    /// Creates an [`Error::Data`].
    pub fn data(text: impl Into<String>) -> Error {
        Error::Data(text.into())
    }
}
