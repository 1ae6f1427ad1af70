//! `dunlin spot`: training and planning on spot instances. Each subcommand has its own module.

mod plan;
mod profile;
mod replay;
mod run;
mod trace;

use dunlin::{Error, Result};
use dunlin_runtime::spot_inputs::{read_profile, spot_error};
use dunlin_spot::cost::{CostModel, Rules};
use dunlin_spot::policy::Notice;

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
        Ok(CostModel::with_rules(&profile, rules).with_draining(notice.allows_draining()))
    }

    fn notice(&self) -> Result<Notice> {
        Notice::parse(&self.notice).map_err(spot_error)
    }

    fn interval_ms(&self) -> Result<u64> {
        milliseconds("--interval", self.interval)
    }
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
