//! Line-oriented output to standard output and standard error.

use dunlin::{Error, Result};
use std::fmt::Display;
use std::io::Write;

/// Prints a line to standard output.
///
/// # Errors
/// Returns [`Error::Io`] if the write fails, for example because the reader closed the pipe.
pub fn print_line(line: &impl Display) -> Result<()> {
    writeln!(std::io::stdout(), "{line}").map_err(Error::io("cannot write to standard output"))
}

/// Writes a line to standard error. Write errors are ignored, so a closed pipe does not stop training.
pub fn log_line(line: &str) {
    let _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
}
