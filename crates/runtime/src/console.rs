//! Line-oriented output to standard output and standard error, and the status line below it on a terminal.

use dunlin::{Error, Result};
use dunlin_report::format::printable;
use std::fmt::Display;
use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

/// Moves the cursor to the start of the line and erases the line.
const CLEAR_LINE: &str = "\r\x1b[K";
/// The width of a terminal that does not report one.
const DEFAULT_COLUMNS: usize = 80;

/// Whether this process has drawn a status line, which the next line must erase.
static HAS_STATUS: AtomicBool = AtomicBool::new(false);

/// Prints a line to standard output.
///
/// # Errors
/// Returns [`Error::Io`] if the write fails, for example because the reader closed the pipe.
pub fn print_line(line: &impl Display) -> Result<()> {
    clear_status();
    writeln!(std::io::stdout(), "{line}").map_err(Error::io("cannot write to standard output"))
}

/// Writes a line to standard error. Write errors are ignored, so a closed pipe does not stop training.
pub fn log_line(line: &str) {
    let mut stderr = std::io::stderr().lock();
    clear_status();
    let _ = stderr.write_all(format!("{line}\n").as_bytes());
}

/// Returns whether `stream` is a terminal that can redraw a line.
pub fn is_interactive(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("TERM").is_none_or(|name| name != "dumb")
}

/// Replaces the status line on standard error, which must be [interactive](is_interactive). The text is cut to the
/// width of the terminal, because a wrapped line cannot be erased.
pub(crate) fn set_status(text: &str) {
    let mut stderr = std::io::stderr().lock();
    let columns = rustix::termios::tcgetwinsize(&stderr).map_or(0, |size| usize::from(size.ws_col));
    let mut room = if columns == 0 { DEFAULT_COLUMNS } else { columns };
    let fits = |character: &char| {
        room = room.saturating_sub(if character.is_ascii() { 1 } else { 2 });
        room > 0
    };
    let text: String = printable(text).chars().take_while(fits).collect();
    HAS_STATUS.store(true, Ordering::Relaxed);
    let _ = stderr.write_all(format!("{CLEAR_LINE}{text}").as_bytes()); // the status line is optional
}

/// Erases the status line, if there is one.
pub(crate) fn clear_status() {
    if HAS_STATUS.swap(false, Ordering::Relaxed) {
        let _ = std::io::stderr().write_all(CLEAR_LINE.as_bytes());
    }
}
