//! Determines which lanes (micro-batches) of an aborted step can be *salvaged*. A lane need not be recomputed
//! if, for every stage, a surviving worker still holds its gradient.

use std::collections::BTreeSet;

/// The lanes whose gradients survived a failure. Each entry holds one worker's stage and its finished lanes.
#[derive(Debug, Default)]
pub(super) struct Salvage(Vec<(u32, Vec<u32>)>);

impl Salvage {
    pub(super) fn add(&mut self, stage: u32, lanes: Vec<u32>) {
        self.0.push((stage, lanes));
    }

    pub(super) fn lanes_of_stage(&self, stage: u32) -> BTreeSet<u32> {
        self.0
            .iter()
            .filter(|(held_stage, _)| *held_stage == stage)
            .flat_map(|(_, lanes)| lanes)
            .copied()
            .collect()
    }

    /// Returns the lanes that have finished in all `stages` stages.
    pub(super) fn lanes(&self, stages: u32) -> BTreeSet<u32> {
        (0..stages)
            .map(|stage| self.lanes_of_stage(stage))
            .reduce(|common, stage_lanes| &common & &stage_lanes)
            .unwrap_or_default()
    }

    /// Returns the number of workers that hold at least one lane that has finished in all `stages` stages.
    pub(super) fn holders(&self, stages: u32) -> u32 {
        let salvaged = self.lanes(stages);
        self.0.iter().filter(|(_, lanes)| lanes.iter().any(|lane| salvaged.contains(lane))).count() as u32
    }
}
