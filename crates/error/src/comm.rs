//! The error types of the communication layer, including the report of a failed rank.

use serde::{Deserialize, Serialize};

/// A result with a communication [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// The first rank that failed, and the cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankFailure {
    /// The rank that failed.
    pub rank: usize,
    /// The cause, such as "its connection closed" or "no heartbeat for 3.0 s".
    pub cause: String,
    /// The rank's last status, as set by `Comm::set_status`. May be empty.
    #[doc(alias = "last_status")]
    pub held: String,
    /// The exit status for all ranks: [`RankFailure::GONE`], or the status of the error that the job
    /// returned.
    pub status: u8,
}

impl RankFailure {
    /// The prefix of [`RankFailure::cause`] when the job returned an error but its process is still alive. It
    /// is part of the wire format.
    #[doc(hidden)]
    pub const JOB_FAILED_PREFIX: &str = "its work failed: ";
    /// The exit status when a rank died or became unreachable without reporting an error.
    #[doc(alias = "RANK_FAILED")]
    pub const GONE: u8 = 4;
    /// The exit status when no rank failed, but one was interrupted.
    pub const INTERRUPTED: u8 = 3;
    /// The exit status when no rank failed, but the cluster must restart to admit joining workers.
    pub const JOINING: u8 = 6;
    /// The status when another leader has taken over the run. It is not an exit status: the ranks join the new
    /// leader or, if there is no election, exit with status 2.
    pub const DEPOSED: u8 = 7;
    /// The exit status when a failed rank had the only copy of some input data.
    pub const INPUT_LOST: u8 = 8;
}

impl std::fmt::Display for RankFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.status == RankFailure::INTERRUPTED {
            return f.write_str(self.cause.trim_start_matches(Self::JOB_FAILED_PREFIX));
        }
        write!(f, "rank {} failed: {}", self.rank, self.cause.trim_start_matches(Self::JOB_FAILED_PREFIX))?;
        if !self.held.is_empty() {
            write!(f, "; last status: {}", self.held)?;
        }
        Ok(())
    }
}

/// An error of the communication layer.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A rank failed. Every pending wait on every other rank returns the first failure.
    #[doc(alias = "RankFailed")]
    #[error("{0}")]
    Lost(RankFailure),
    /// A wait timed out.
    #[error("timed out after {seconds:.1} s waiting for {whom} ({what}){standing}")]
    Timeout {
        /// The awaited peer, such as "rank 3" or "any rank".
        #[doc(alias = "peer")]
        whom: String,
        /// The awaited operation, such as "barrier" or "channel 5".
        what: String,
        /// The time waited, in seconds.
        seconds: f64,
        /// The likely cause, if known, such as "; rank 3 (lane 5 at clock 12) last made progress 120.0 s
        /// ago".
        #[doc(alias = "diagnosis")]
        standing: String,
    },
    /// A peer sent an invalid message.
    #[error("rank {from} sent a bad message: {what}")]
    BadMessage {
        /// The sender.
        from: usize,
        /// A description of the problem.
        what: String,
    },
    /// The received bytes are not a valid frame.
    #[error("bad frame: {0}")]
    BadFrame(String),
    /// The cluster could not be formed.
    #[doc(alias = "Rendezvous")]
    #[error("cannot form the cluster: {0}")]
    Launch(String),
    /// A system call failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation that was attempted.
        what: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// This rank's job failed with the given message.
    #[doc(alias = "JobFailed")]
    #[error("{0}")]
    Body(String),
    /// A job failed and specified the exit status of the program.
    #[error("{text}")]
    Failed {
        /// The exit status.
        status: u8,
        /// The message.
        text: String,
    },
}

impl Error {
    /// Returns the exit status for this error: the status of the first rank that failed,
    /// [`RankFailure::GONE`] if a rank died, and 1 otherwise.
    pub fn status(&self) -> u8 {
        match self {
            Error::Lost(failure) => failure.status,
            Error::Failed { status, .. } => *status,
            _ => 1,
        }
    }

    /// Returns the error with which a leader stops because another has taken over, as `text` explains.
    pub fn deposed(text: impl Into<String>) -> Error {
        Error::Failed { status: RankFailure::DEPOSED, text: text.into() }
    }

    /// Returns whether another leader has taken over.
    pub fn is_deposed(&self) -> bool {
        self.status() == RankFailure::DEPOSED
    }

    /// Returns a function that wraps an I/O error in [`Error::Io`], with `what` as the attempted operation.
    pub fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Error {
        let what = what.into();
        move |source| Error::Io { what, source }
    }
}
