//! Aliases that keep released paths working.

/// The former name of [`crate::hypergeometric`].
#[doc(hidden)]
pub mod chance {
    pub use crate::hypergeometric::Chances;
}
