//! The reference from a run to the model that it starts from (`--from`).
//!
//! [`Run`] is a released type and cannot gain a field, so the reference is an entry of its settings. It thereby
//! reaches `run.json`, checkpoints and other ranks. Models never see it.

use super::Run;
use crate::data::{PairChecksum, ReadOptions, Schema, TrainingPairs};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The key of the [`ParentId`] in [`Run::settings`].
pub const PARENT_KEY: &str = "from";

/// The identity of the model that a run starts from.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ParentId {
    /// Its absolute path or URL. It is empty if the model was in memory.
    pub location: String,
    /// The checksum of its tables. It is empty for a model of a release that stored none.
    pub xxh3: String,
    /// The [`Run::train`] of its ancestors, oldest first, and then its own. An entry is empty if it is unknown.
    #[serde(default)]
    pub training_data: Vec<String>,
    /// For a recommender, how each entry of `training_data` was read, if that is known.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub origins: Vec<Option<RatingsOrigin>>,
}

/// What a recommender needs to read the training files of an earlier run again.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RatingsOrigin {
    /// The read options.
    pub options: ReadOptions,
    /// The checksum of the pairs. Earlier releases stored none.
    pub pairs: Option<PairChecksum>,
    /// The run's working directory. Earlier releases stored none.
    pub working_directory: Option<String>,
    /// The layout of the files, which may come from the run's own parent. Earlier releases stored none.
    #[serde(default)]
    pub schema: Schema,
}

impl RatingsOrigin {
    /// Builds the origin from the fields of a `run.json`.
    pub fn new(
        options: ReadOptions,
        pairs: Option<TrainingPairs>,
        working_directory: Option<String>,
    ) -> RatingsOrigin {
        RatingsOrigin {
            options,
            pairs: pairs.map(|pairs| pairs.all),
            working_directory,
            schema: Schema::default(),
        }
    }
}

impl Run {
    /// Returns the model that this run starts from, if any.
    pub fn parent(&self) -> Option<ParentId> {
        ParentId::deserialize(self.settings.get(PARENT_KEY)?).ok()
    }
}

/// Returns `settings` without the reference to a parent.
pub fn model_settings(settings: &Value) -> Value {
    let mut settings = settings.clone();
    if let Some(settings) = settings.as_object_mut() {
        settings.retain(|key, _| key != PARENT_KEY);
    }
    settings
}
