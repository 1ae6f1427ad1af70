//! The record of a run that `dunlin run --hosts` has started. It is downloaded, so it must name the launcher's paths.

use dunlin::checkpoint::run_metadata::RunMetadata;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The cluster that a run of `dunlin run --hosts` records. Its host file is deleted with the job, so it cannot be restored.
pub const RECORDED_CLUSTER: &str = "hosts";
/// The variable with the [`Origin`] of a rank, as JSON.
pub(crate) const ORIGIN_VARIABLE: &str = "DUNLIN_ORIGIN";

/// The working directory and the data of a run, as they are named on the launcher's machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) working_directory: PathBuf,
    pub(crate) train: String,
    pub(crate) test: Option<String>,
    pub(crate) vocabulary: Option<PathBuf>,
}

/// Returns whether `dunlin run --hosts` has started this process on a host.
pub fn is_remote_rank() -> bool {
    std::env::var_os(ORIGIN_VARIABLE).is_some()
}

/// Replaces the paths that are valid only on the hosts, if a launcher has started this process there.
pub(super) fn restore_paths(metadata: &mut RunMetadata) {
    let Some(origin) =
        std::env::var(ORIGIN_VARIABLE).ok().and_then(|json| serde_json::from_str::<Origin>(&json).ok())
    else {
        return;
    };
    (metadata.run.train, metadata.run.test) = (origin.train, origin.test);
    (metadata.run.read.vocabulary, metadata.run.cluster) = (origin.vocabulary, RECORDED_CLUSTER.into());
    if metadata.working_directory.is_some() {
        metadata.working_directory = origin.working_directory.to_str().map(String::from);
    }
}
