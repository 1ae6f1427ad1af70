//! What is left of a step in which a machine was lost.

use crate::word::Kept;
use std::collections::BTreeSet;

/// The lanes whose gradients workers still have, each worker's with its stage.
#[derive(Debug, Default)]
pub(super) struct Salvage(Vec<(u32, Vec<u32>)>);

impl Salvage {
    pub(super) fn add(&mut self, stage: u32, lanes: Vec<u32>) {
        self.0.push((stage, lanes));
    }

    fn of(&self, stage: u32) -> BTreeSet<u32> {
        self.0.iter().filter(|(own, _)| *own == stage).flat_map(|(_, lanes)| lanes).copied().collect()
    }

    /// The lanes that all of so many `stages` are through with.
    pub(super) fn lanes(&self, stages: u32) -> BTreeSet<u32> {
        (0..stages).map(|stage| self.of(stage)).reduce(|all, more| &all & &more).unwrap_or_default()
    }

    /// How many workers have some of those.
    pub(super) fn holders(&self, stages: u32) -> u32 {
        let kept = self.lanes(stages);
        self.0.iter().filter(|(_, lanes)| lanes.iter().any(|lane| kept.contains(lane))).count() as u32
    }

    /// What each of so many `stages` is told.
    pub(super) fn by_stage(&self, stages: u32) -> Vec<Kept> {
        let everywhere = Vec::from_iter(self.lanes(stages));
        (0..stages)
            .map(|stage| Kept { everywhere: everywhere.clone(), here: Vec::from_iter(self.of(stage)) })
            .collect()
    }
}
