//! Converts the options for reading data from their Python form to [`ReadOptions`].

use dunlin::data::{Fix, ReadOptions};
use dunlin::{Error, Result};
use pyo3::prelude::*;
use std::collections::BTreeMap;

pub(crate) const MAX_BLOCKS: usize = 1_000_000;

/// Options for reading data, by name. Their values have the syntax of the equivalent CLI flags.
pub(crate) type Flags = BTreeMap<String, Vec<String>>;

/// Returns `options` overridden by `flags`.
pub(crate) fn with_flags(mut options: ReadOptions, flags: &Flags) -> Result<ReadOptions> {
    for (name, values) in flags {
        match (name.as_str(), values.as_slice()) {
            ("zero_based", _) => options.zero_based = true,
            ("vocabulary", [path]) => options.vocabulary = Some(path.into()),
            ("blocks", [count]) => {
                let invalid =
                    || Error::Usage(format!("blocks={count}: expected an integer from 1 to {MAX_BLOCKS}"));
                options.blocks = count
                    .parse()
                    .ok()
                    .filter(|count| (1..=MAX_BLOCKS).contains(count))
                    .ok_or_else(invalid)?;
            }
            _ => options.set(name, values)?,
        }
    }
    Ok(options)
}

/// Splits an error message into the problem and the reading options that fix it, if it suggests any.
#[pyfunction]
pub(crate) fn split_fix(message: &str) -> (String, Vec<(String, Vec<String>)>) {
    match Fix::split(message) {
        Some((problem, fix)) => (problem.into(), fix.options().to_vec()),
        None => (message.into(), Vec::new()),
    }
}

/// Returns the number of epochs for which a model trains by default, or `None` for an unknown model.
#[pyfunction]
pub(crate) fn default_epochs(model: &str) -> Option<usize> {
    dunlin_models::find(model).ok().map(|model| model.epochs)
}
