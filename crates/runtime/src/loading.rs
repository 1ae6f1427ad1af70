//! Records how a run loads its data, so that it loads the same data after every restart.

use dunlin::Result;
use dunlin::data::distributed::Manifest;
use dunlin::run::Run;
use serde::{Deserialize, Serialize};

/// The way in which a run loads its data. It stays fixed when workers fail or join, so the dataset cannot change.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum LoadingMode {
    /// Every rank reads all the data.
    Replicated,
    /// Each rank reads only its share of the listed files.
    Partitioned(Manifests),
}

/// The files of a run that loads its data in parts.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Manifests {
    pub(crate) train: Manifest,
    pub(crate) test: Option<Manifest>,
}

impl Manifests {
    /// Checks that the sources of `run` select no other files on this host.
    pub(crate) fn check_complete(&self, run: &Run) -> Result<()> {
        let manifests: Vec<&Manifest> = std::iter::once(&self.train).chain(&self.test).collect();
        std::iter::once(&run.train)
            .chain(&run.test)
            .try_for_each(|source| Manifest::check_complete(&manifests, source))
    }
}
