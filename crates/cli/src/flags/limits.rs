//! The memory and threads that `predict`, `eval` and `recommend` may use.

use dunlin::model::{Limits, Predictor};
use dunlin::util::humanize::parse_bytes;
use dunlin::{Error, Result};
use dunlin_runtime::console::log_line;
use std::path::Path;

/// The maximum number of threads.
const MAX_WORKERS: usize = 1024;

/// Options that limit the resources for inference.
#[derive(Debug, clap::Args)]
pub(crate) struct LimitArgs {
    /// Memory budget for data and model, such as 2GB. The data then stays in the temporary directory, and large
    /// ds-softmax, mf and implicit models are read in parts [default: unlimited]
    #[arg(long, value_name = "SIZE")]
    pub(crate) memory: Option<String>,
    /// Number of threads; fewer are used if they do not fit in --memory
    #[arg(long, default_value_t = 1, value_name = "N")]
    workers: usize,
}

impl LimitArgs {
    /// Opens the model in the directory `run`.
    pub(crate) fn open(&self, run: &Path) -> Result<Predictor> {
        if !(1..=MAX_WORKERS).contains(&self.workers) {
            let workers = self.workers;
            return Err(Error::Usage(format!(
                "invalid value '{workers}' for --workers: expected 1 to {MAX_WORKERS}"
            )));
        }
        if std::env::var("RANK").is_ok_and(|rank| rank == "1") {
            log_line(
                "dunlin: warning: this command does not divide its input among ranks, so each one processes all of it; \
                 start it once, with --workers",
            );
        }
        let memory = self.memory.as_deref().map(|text| parse_bytes("--memory", text)).transpose()?;
        Predictor::open(run, dunlin_models::MODELS, Limits::new(memory, self.workers))
    }
}
