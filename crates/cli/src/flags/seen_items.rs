//! The items that users have already interacted with, which recommenders exclude.

use dunlin::data::Data;
use dunlin::model::SavedModel;
use dunlin::{Error, Result};
use dunlin_models::recommend::{fitted_ratings, no_ratings, training_ratings};
use std::path::Path;

/// Options that select the items to exclude.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct SeenItemsArgs {
    /// Recommenders: known user-item interactions to exclude [default: the training data, at its original
    /// path]
    #[arg(long, value_name = "DATA")]
    seen: Option<String>,
    /// Recommenders: do not exclude known interactions
    #[arg(long, conflicts_with = "seen")]
    include_seen: bool,
}

impl SeenItemsArgs {
    /// Reads the user-item pairs that evaluation excludes. Pairs that were held out for validation are not
    /// among them, because the model was not fitted to those.
    pub(crate) fn read(&self, run: &Path, saved: &SavedModel) -> Result<Data> {
        self.read_or(run, saved, || fitted_ratings(run, saved))
    }

    /// Reads the pairs that recommendations exclude, including those held out for validation.
    pub(crate) fn read_all(&self, run: &Path, saved: &SavedModel) -> Result<Data> {
        self.read_or(run, saved, || training_ratings(run, saved, None))
    }

    fn read_or(
        &self,
        run: &Path,
        saved: &SavedModel,
        default: impl FnOnce() -> Result<Data>,
    ) -> Result<Data> {
        let fix =
            "use --seen FILE to specify the interactions to exclude, or --include-seen to exclude nothing";
        match &self.seen {
            Some(source) => training_ratings(run, saved, Some(source)),
            None if self.include_seen => Ok(no_ratings(saved)),
            None => default().map_err(|error| match error {
                Error::Usage(text) => Error::Usage(format!("{text}; {fix}")),
                other => other,
            }),
        }
    }
}
