//! The error type, with one variant per cause. The CLI maps each variant to an exit code.

pub use dunlin_error::{Error, Result};
