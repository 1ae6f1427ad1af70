//! Communication errors and rank failures.

pub use dunlin_error::comm::{Error, RankFailure, Result};

// The released name of this type.
#[doc(hidden)]
pub use RankFailure as Lost;
