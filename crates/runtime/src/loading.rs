//! Records how a run loads its data, so that it loads the same data after every restart.

use dunlin::Result;
use dunlin::data::distributed::{Group, Manifest};
use dunlin::run::Run;
use serde::{Deserialize, Serialize};

/// The way in which a run loads its data. It stays fixed when workers fail or join, so the dataset cannot change.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum LoadingMode {
    /// Every rank reads all the data. It has manifests if all of it is in files.
    Replicated(Option<Manifests>),
    /// Each rank reads only its share of the listed files.
    Partitioned(Manifests),
}

impl LoadingMode {
    pub(crate) fn into_manifests(self) -> Option<Manifests> {
        match self {
            LoadingMode::Replicated(manifests) => manifests,
            LoadingMode::Partitioned(manifests) => Some(manifests),
        }
    }
}

/// The files of a run.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Manifests {
    pub(crate) train: Manifest,
    pub(crate) test: Option<Manifest>,
}

impl Manifests {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Manifest> {
        std::iter::once(&self.train).chain(&self.test)
    }

    /// Returns a file on this host that the sources of the `runs` select, but that is not part of the dataset. All
    /// ranks must call this.
    pub(crate) fn find_extra_file(&self, runs: &[&Run], group: Group) -> Result<Option<String>> {
        let manifests: Vec<&Manifest> = self.iter().collect();
        let sources = runs.iter().flat_map(|run| std::iter::once(&run.train).chain(&run.test));
        Manifest::find_extra_file(&manifests, &Vec::from_iter(sources.map(String::as_str)), group)
    }
}
