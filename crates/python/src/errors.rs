//! Conversion of errors to Python exceptions.

use dunlin::Error;
use dunlin::comm::failure_detector::print_error;
use dunlin::data_parallel::is_eviction;
use pyo3::PyErr;
use pyo3::exceptions::{PyKeyboardInterrupt, PyOSError, PyRuntimeError, PySystemExit, PyValueError};

/// Converts an error to `ValueError` for invalid settings and data, `OSError` for I/O errors,
/// `KeyboardInterrupt` for an interrupted run, `SystemExit` for an eviction, and `RuntimeError` otherwise.
pub(crate) fn to_py_err(error: Error) -> PyErr {
    let text = error.to_string();
    match (&error, error.status()) {
        // The launcher replaces a process that exits with this status.
        (_, status) if is_eviction(&error) => {
            print_error(&text);
            PySystemExit::new_err(status)
        }
        (Error::Io { .. }, _) => PyOSError::new_err(text),
        (_, 2 | dunlin::comm::RankFailure::INPUT_LOST) => PyValueError::new_err(text),
        (_, 3) => PyKeyboardInterrupt::new_err(text),
        _ => PyRuntimeError::new_err(text),
    }
}
