//! Reads the spot planner's inputs: availability traces, prices and model profiles.
//!
//! The `dunlin-spot` crate parses these formats but performs no I/O itself.

use crate::console::log_line;
use dunlin::{Error, Result};
use dunlin_spot::market::PriceSeries;
use dunlin_spot::profile::{BUILT_IN, Profile};
use dunlin_spot::trace::{ReadOptions, TraceFile, read};
use std::io::{BufRead, BufReader, ErrorKind, Read};

/// The name that selects [`dunlin_spot::trace::SAMPLE`].
const SAMPLE: &str = "sample:p3";

/// The size limit for a profile file.
const MAX_PROFILE_BYTES: u64 = 16 << 20;

/// Converts an error of the spot planner to the library's error type.
pub fn spot_error(error: dunlin_spot::Error) -> Error {
    match error {
        dunlin_spot::Error::Usage(text) => Error::Usage(text),
        dunlin_spot::Error::Data(text) => Error::Data(text),
    }
}

/// Opens a file, the bundled sample trace, or standard input for `-`.
///
/// # Errors
/// Returns [`Error::Data`] if `source` is missing or a directory, and [`Error::Io`] if it cannot be opened.
fn open(source: &str) -> Result<Box<dyn BufRead>> {
    if source == "-" {
        return Ok(Box::new(BufReader::new(std::io::stdin())));
    }
    if source == SAMPLE {
        return Ok(Box::new(dunlin_spot::trace::SAMPLE.as_bytes()));
    }
    match std::fs::metadata(source) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Err(Error::Data(format!("{source}: no such file")))
        }
        Ok(metadata) if metadata.is_dir() => {
            Err(Error::Data(format!("{source} is a directory; expected a file")))
        }
        _ => Ok(Box::new(BufReader::new(std::fs::File::open(source).map_err(Error::io(source))?))),
    }
}

/// Reads an availability trace from the file `source`, or from standard input for `-`.
///
/// # Errors
/// Returns an error if the trace cannot be opened or parsed.
pub fn read_trace(source: &str, options: &ReadOptions) -> Result<TraceFile> {
    let name = if source == "-" { "standard input" } else { source };
    read(open(source)?, name, options).map_err(spot_error)
}

/// Reads a price history from the file `source`, or from standard input for `-`, and logs any warnings.
///
/// # Errors
/// Returns an error if the file cannot be opened or parsed.
pub fn read_prices(source: &str) -> Result<PriceSeries> {
    let name = if source == "-" { "standard input" } else { source };
    let series = PriceSeries::read(open(source)?, name).map_err(spot_error)?;
    series.notes().iter().for_each(|line| log_line(line));
    Ok(series)
}

/// Reads the profile in `file`, or else returns the built-in profile of `model`.
///
/// # Errors
/// Returns an error if neither is given, the model is unknown, or the file is not a valid profile.
pub fn read_profile(model: Option<&str>, file: Option<&str>) -> Result<Profile> {
    match (model, file) {
        (Some(name), None) => Profile::built_in(name).map_err(spot_error),
        (_, Some(file)) => {
            let mut bytes = Vec::new();
            let invalid = |reason: String| Error::Data(format!("profile {file}: {reason}"));
            let read = open(file)?.take(MAX_PROFILE_BYTES + 1).read_to_end(&mut bytes);
            read.map_err(|error| invalid(error.to_string()))?;
            if bytes.len() as u64 > MAX_PROFILE_BYTES {
                return Err(invalid(format!("more than {MAX_PROFILE_BYTES} bytes")));
            }
            let (text, _) = dunlin_text::decode(&bytes, None).map_err(invalid)?;
            Profile::read(&text, file, model).map_err(spot_error)
        }
        (None, None) => {
            let names = BUILT_IN.map(|(name, _)| name).join(", ");
            Err(Error::Usage(format!("no model specified; use --model NAME ({names}) or --profile FILE")))
        }
    }
}
