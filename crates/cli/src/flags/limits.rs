//! The memory and threads that `predict`, `eval` and `recommend` may use.

use dunlin::data::distributed::Group;
use dunlin::model::{Checksums, Limits, Predictor, check_same};
use dunlin::util::humanize::parse_bytes;
use dunlin::{Error, Result};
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
    /// Opens the model in the directory `run`, which must be the same on all ranks of `group`.
    pub(crate) fn open(&self, run: &Path, group: Group) -> Result<Predictor> {
        if !(1..=MAX_WORKERS).contains(&self.workers) {
            let workers = self.workers;
            return Err(Error::Usage(format!(
                "invalid value '{workers}' for --workers: expected 1 to {MAX_WORKERS}"
            )));
        }
        let memory = self.memory.as_deref().map(|text| parse_bytes("--memory", text)).transpose()?;
        let predictor = Predictor::open(run, dunlin_models::MODELS, Limits::new(memory, self.workers))?;
        let Checksums { xxh3, names_xxh3, .. } = predictor.model().checksums();
        check_same(group, &format!("model in {}", run.display()), &(xxh3, names_xxh3))?;
        Ok(predictor)
    }
}
