//! Dunlin's error types: [`Error`] for data and training, and [`comm::Error`] for communication.
//!
//! Each variant stands for one cause, and the CLI maps it to an exit code.

pub mod comm;

/// A result with a data or training [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// An error in reading data, training or saving a model.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An invalid setting or argument. The message names it, its value and the allowed values. Exit code 2.
    #[error("{0}")]
    Usage(String),
    /// Unusable input data. The message gives the file, the line, the problem and what is allowed. Exit code
    /// 2.
    #[error("{0}")]
    Data(String),
    /// The run was interrupted and can be resumed. Exit code 3.
    #[error("{0}")]
    Interrupted(String),
    /// A rank failed (exit code 4), or the cluster could not be formed.
    #[error(transparent)]
    Comm(#[from] comm::Error),
    /// The objective became non-finite or exploded. The message suggests a setting to change. Exit code 5.
    #[error("{0}")]
    Diverged(String),
    /// An I/O operation failed.
    #[error("{what}: {source}")]
    Io {
        /// The attempted operation and its path.
        what: String,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A file written by Dunlin is corrupt or has an incompatible version.
    #[doc(alias = "Corrupt")]
    #[error("{0}")]
    Damaged(String),
}

impl Error {
    /// Returns a function that wraps an I/O error in [`Error::Io`], with `what` as the attempted operation.
    pub fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Error {
        let what = what.into();
        move |source| Error::Io { what, source }
    }

    /// Returns the error for input data that only failed ranks had, as `text` explains.
    pub fn input_lost(text: impl Into<String>) -> Error {
        comm::Error::Failed { status: comm::RankFailure::INPUT_LOST, text: text.into() }.into()
    }

    /// Returns the exit code for this error: 2 for invalid usage or data, 3 for a resumable interruption, 4
    /// for a failed rank, 5 for divergence, 8 for lost input and 1 otherwise.
    pub fn status(&self) -> u8 {
        match self {
            Error::Usage(_) | Error::Data(_) => 2,
            Error::Interrupted(_) => 3,
            Error::Diverged(_) => 5,
            Error::Comm(error) => error.status(),
            Error::Io { .. } | Error::Damaged(_) => 1,
        }
    }

    /// Returns whether another leader has taken over.
    pub fn is_deposed(&self) -> bool {
        matches!(self, Error::Comm(error) if error.is_deposed())
    }
}

impl From<Error> for comm::Error {
    /// Converts the error to a message and exit code that can be sent to other ranks.
    fn from(error: Error) -> comm::Error {
        match error {
            Error::Comm(error) => error,
            other => comm::Error::Failed { status: other.status(), text: other.to_string() },
        }
    }
}
