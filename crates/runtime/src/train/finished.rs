//! Decides whether a run directory already holds the result of a command, without loading its data.
//!
//! The coordinator's record of a finished job does not suffice: the directory may have been deleted or reused since, and a
//! [`Signature`](crate::election::Signature) omits local directories. If there is any doubt, the run is resumed, which verifies the data.

use super::signature::{differing_options, names_files};
use crate::loading::LoadingMode;
use dunlin::Result;
use dunlin::checkpoint::run_metadata::RunMetadata;
use dunlin::data::distributed::{Manifest, SourceListing};
use dunlin::run::Run;
use dunlin_store::RunReader;

/// Returns the [`RunMetadata::listings`] of `run`, which has loaded its data in this `mode`.
pub(super) fn list_inputs(run: &Run, mode: Option<&LoadingMode>) -> Vec<Option<SourceListing>> {
    let mut manifests =
        mode.and_then(LoadingMode::manifests).into_iter().flat_map(|manifests| manifests.iter());
    // Without a listing, a repeated command resumes the run.
    let list =
        |source: &String| SourceListing::new(source, manifests.next()).ok().filter(|_| !names_files(source));
    std::iter::once(&run.train).chain(&run.test).map(list).collect()
}

/// Returns whether the directory of `run` has a model from the same options and, as far as this host can tell, the same files.
pub(super) fn has_result(run: &Run) -> Result<bool> {
    let Some(out) = &run.out else { return Ok(false) };
    if !RunReader::open(out)?.contains("model.json")? {
        return Ok(false);
    }
    let Some(RunMetadata { run: saved, listings, .. }) = RunMetadata::read(out, dunlin_models::MODELS)?
    else {
        return Ok(false);
    };
    let is_unchanged = |source: &String, saved_source: &String, index: usize| {
        let listing = listings.get(index).and_then(Option::as_ref);
        let matches = |local: Manifest| match local.is_empty() {
            true => source == saved_source,
            false => listing.is_some_and(|listing| listing.matches(&local)),
        };
        (listing.is_none() && names_files(source)) || Manifest::of_this_host(source).is_ok_and(matches)
    };
    Ok(differing_options(run, &saved).is_none()
        && is_unchanged(&run.train, &saved.train, 0)
        && run.test.iter().zip(&saved.test).all(|(test, saved_test)| is_unchanged(test, saved_test, 1)))
}
