//! The [`Job`] trait: the code that every rank runs.

use crate::{Comm, Error, Result};
use serde::{Serialize, de::DeserializeOwned};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Work that can run in another process. Its data is serialized, and its code is looked up by name.
pub trait Job: Serialize + DeserializeOwned + Sync {
    /// The name of the job, unique within the program.
    const NAME: &'static str;
    /// The result of one rank.
    type Out: Serialize + DeserializeOwned + Send;
    /// Runs the job on one rank.
    ///
    /// # Errors
    /// Returns an error if this rank fails, which ends the run on all ranks.
    fn body(&self, comm: &mut Comm) -> Result<Self::Out>;
}

/// Runs `body`, turning a panic into an error with its message.
pub(crate) fn catch_panic<T>(body: impl FnOnce() -> Result<T>) -> Result<T> {
    catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<&str>()
            .map(|text| text.to_string())
            .or_else(|| panic.downcast_ref::<String>().cloned())
            .unwrap_or_else(|| "no message".into());
        Err(Error::Body(format!("internal error: the rank panicked: {text}")))
    })
}
