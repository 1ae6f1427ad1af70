//! Decides whether a run directory already holds the result of a command, without loading its data.
//!
//! The coordinator's record of a finished job does not suffice: the directory may have been deleted or reused since, and a
//! [`Signature`](crate::election::Signature) omits local directories. If there is any doubt, the run is resumed, which verifies the data.

use super::signature::{differing_options, names_files};
use dunlin::checkpoint::run_metadata::RunMetadata;
use dunlin::data::distributed::Manifest;
use dunlin::run::Run;
use dunlin::table::io::MODEL;
use dunlin::{Error, Result};
use dunlin_store::RunReader;

/// Returns whether the directory of `run` has a model from the same options and, as far as this host can tell, the same files.
pub(super) fn has_result(run: &Run) -> Result<bool> {
    let Some(out) = &run.out else { return Ok(false) };
    let files = RunReader::open(out)?.files("model.json")?;
    if files.size("model.json")?.is_none() || files.size(MODEL)?.is_none() {
        return Ok(false);
    }
    let RunMetadata { run: saved, train_manifest, test_manifest, .. } =
        match RunMetadata::read(out, dunlin_models::MODELS) {
            Ok(Some(metadata)) => metadata,
            Ok(None) | Err(Error::Damaged(_)) => return Ok(false),
            Err(error) => return Err(error),
        };
    let tests = run.test.as_ref().zip(saved.test.as_ref());
    Ok(differing_options(run, &saved).is_none()
        && is_unchanged(&run.train, &saved.train, train_manifest)
        && tests.is_none_or(|(test, saved_test)| is_unchanged(test, saved_test, test_manifest)))
}

/// Returns whether `source` still has the data that `saved_source` had. A host without any of it can compare only the names.
/// Objects are listed here although the signature has their versions, because it omits a source whose listing fails.
fn is_unchanged(source: &str, saved_source: &str, manifest: Option<Manifest>) -> bool {
    let matches = || manifest.unwrap_or_default().matches(source).unwrap_or(false);
    source == saved_source && (names_files(source) || matches())
}
