//! `dunlin spot`: training and planning on spot instances. Each subcommand has its own module.

mod plan;
mod profile;
mod replay;
mod run;
mod trace;

use crate::console::log_line;
use dunlin::{Error, Result};
use dunlin_spot::cost::{CostModel, Rules};
use dunlin_spot::market::PriceSeries;
use dunlin_spot::policy::Notice;
use dunlin_spot::profile::{BUILT_IN, Profile};
use dunlin_spot::trace::{ReadOptions, Source, read};
use std::io::{BufRead, BufReader, ErrorKind, Read};

#[derive(Debug, clap::Args)]
pub(crate) struct Spot {
    #[command(subcommand)]
    command: SpotCommand,
}

#[derive(Debug, clap::Subcommand)]
enum SpotCommand {
    /// Train on spot instances
    Run(Box<run::Run>),
    /// Analyze an availability trace, score forecasts on it, or generate a similar trace
    Trace(trace::TraceCommand),
    /// Simulate scaling policies on an availability trace
    Replay(replay::Replay),
    /// Choose the next pipeline layout and explain the decision
    Plan(plan::Plan),
    /// Estimate the throughput of every pipeline layout from per-layer timings
    Profile(profile::Profile),
}

impl Spot {
    pub(crate) fn run(self) -> Result<()> {
        match self.command {
            SpotCommand::Run(command) => command.run(),
            SpotCommand::Trace(command) => command.run(),
            SpotCommand::Replay(command) => command.run(),
            SpotCommand::Plan(command) => command.run(),
            SpotCommand::Profile(command) => command.run(),
        }
    }
}

/// The planner options that `plan` and `replay` share.
#[derive(Debug, clap::Args)]
pub(crate) struct PlannerArgs {
    /// Built-in model profile: resnet152, vgg19, bert, gpt-1.5b or gpt-6.7b
    #[arg(long)]
    model: Option<String>,
    /// Profile file: JSON, or the output of `dunlin spot profile --csv`
    #[arg(long, value_name = "FILE")]
    profile: Option<String>,
    /// Preemption notice available to the policy: none, at-event, 25s or 120s
    #[arg(long, default_value = "none")]
    notice: String,
    /// Migration cost model: published, or corrected (charges every byte, overlaps transfers with training,
    /// and creates process groups in advance)
    #[arg(long, default_value = "published")]
    rules: String,
    /// GPUs per machine; with several, layouts are written as rows x machines per row
    #[arg(long, value_name = "N", default_value_t = 1)]
    gpus: u32,
    /// Length of a planning interval, in seconds
    #[arg(long, default_value_t = 60.0)]
    interval: f64,
}

impl PlannerArgs {
    /// Returns the migration cost model for the selected profile.
    ///
    /// # Errors
    /// Returns an error if the profile cannot be read or an option has an unknown value.
    fn costs(&self) -> Result<CostModel> {
        let (notice, rules) = (self.notice()?, Rules::parse(&self.rules).map_err(spot_error)?);
        let profile = read_profile(self.model.as_deref(), self.profile.as_deref())?;
        let profile = profile.with_gpus(self.gpus).map_err(spot_error)?;
        Ok(CostModel::with_rules(&profile, rules).handing_over(notice.hands_over()))
    }

    fn notice(&self) -> Result<Notice> {
        Notice::parse(&self.notice).map_err(spot_error)
    }

    fn interval_ms(&self) -> Result<u64> {
        milliseconds("--interval", self.interval)
    }
}

/// Converts an error of the spot planner to the library's error type.
pub(crate) fn spot_error(error: dunlin_spot::Error) -> Error {
    match error {
        dunlin_spot::Error::Usage(text) => Error::Usage(text),
        dunlin_spot::Error::Data(text) => Error::Data(text),
    }
}

/// The name that selects [`dunlin_spot::trace::SAMPLE`].
const SAMPLE: &str = "sample:p3";

/// Opens a file, the bundled sample trace, or standard input for `-`.
///
/// # Errors
/// Returns [`Error::Data`] if `source` is missing or a directory, and [`Error::Io`] if it cannot be opened.
pub(crate) fn open(source: &str) -> Result<Box<dyn BufRead>> {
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
pub(crate) fn read_trace(source: &str, options: &ReadOptions) -> Result<Source> {
    let name = if source == "-" { "standard input" } else { source };
    read(open(source)?, name, options).map_err(spot_error)
}

/// Reads a price history from the file `source`, or from standard input for `-`, and logs any warnings.
///
/// # Errors
/// Returns an error if the file cannot be opened or parsed.
pub(crate) fn read_prices(source: &str) -> Result<PriceSeries> {
    let name = if source == "-" { "standard input" } else { source };
    let series = PriceSeries::read(open(source)?, name).map_err(spot_error)?;
    series.notes().iter().for_each(|line| log_line(line));
    Ok(series)
}

/// Converts the value of `flag` from seconds to milliseconds.
///
/// # Errors
/// Returns [`Error::Usage`] if it is not between 0.001 and 10^9.
pub(crate) fn milliseconds(flag: &str, seconds: f64) -> Result<u64> {
    let ms = (seconds * 1000.0).round();
    if !(1.0..=1e12).contains(&ms) {
        return Err(Error::Usage(format!(
            "invalid value '{seconds}' for {flag}: expected 0.001 to 1000000000 seconds"
        )));
    }
    Ok(ms as u64)
}

/// Reads the profile in `file`, or else returns the built-in profile of `model`.
///
/// # Errors
/// Returns an error if neither is given, the model is unknown, or the file is not a valid profile.
pub(crate) fn read_profile(model: Option<&str>, file: Option<&str>) -> Result<Profile> {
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

/// The size limit for a profile file.
const MAX_PROFILE_BYTES: u64 = 16 << 20;
