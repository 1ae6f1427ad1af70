//! Errors of the Parquet and Arrow decoders, including their panics.

use dunlin_error::{Error, Result};
use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

/// Creates a decoding error, to which [`add_location`] adds the location.
pub(crate) fn decode_error(cause: impl std::fmt::Display) -> Error {
    Error::Damaged(cause.to_string())
}

/// Turns a decoding error into a message for the user, and returns any other error unchanged.
pub(crate) fn add_location(location: &str, error: Error) -> Error {
    match error {
        Error::Damaged(cause) => {
            let cause: String = cause.lines().next().unwrap_or_default().chars().take(200).collect();
            // DuckDB's delta encoding overflows for large 32-bit integers.
            let is_overflow =
                cause.contains("'min_delta' too large") || cause.contains("first value too large");
            let advice = match is_overflow {
                true => {
                    "if DuckDB has written it, write it again with PARQUET_VERSION v1, or cast large integers to BIGINT"
                }
                false => "write or copy it again",
            };
            Error::Data(format!("{location}: the file is damaged or incomplete ({cause}); {advice}"))
        }
        other => other,
    }
}

/// Runs `decode` and turns a panic into a decoding error. The decoders panic on some kinds of damage.
pub(crate) fn catch_panic<T>(decode: impl FnOnce() -> Result<T>) -> Result<T> {
    thread_local!(static IS_GUARDED: Cell<bool> = const { Cell::new(false) });
    static INSTALL_HOOK: Once = Once::new();
    INSTALL_HOOK.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IS_GUARDED.get() {
                previous_hook(info);
            }
        }));
    });
    let was_guarded = IS_GUARDED.replace(true);
    let outcome = panic::catch_unwind(AssertUnwindSafe(decode));
    IS_GUARDED.set(was_guarded);
    outcome.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
        Err(decode_error(text.unwrap_or("invalid data")))
    })
}
