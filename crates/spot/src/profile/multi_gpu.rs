//! Converts a profile that was measured on single-GPU machines to machines with N GPUs.
//!
//! A profile is measured per GPU, but a trace counts machines. All N GPUs of a machine are preempted
//! together, so they hold N consecutive stages of *one* pipeline. A preemption then breaks at most one
//! pipeline instead of up to N, and traffic between those stages stays local. A pipeline of P stages takes Q
//! = ceil(P / N) machines, and the last may have spare GPUs. If P <= N, a machine holds floor(N / P) complete
//! pipelines.
//!
//! The planner treats a machine as one indivisible stage, so its layouts consist of *rows* of Q machines. A
//! row holds one pipeline, or several if Q = 1. Preempted machines are drawn uniformly, so the survivors per
//! stage remain multivariate hypergeometric and all expectations remain exact. A machine holds the layers of
//! all its GPUs. Transfers within it are free, and missing layers arrive over its single link.

use super::Profile;
use crate::{Error, Layout, Result};
use std::collections::BTreeMap;

/// Maximum number of GPUs per machine.
const MAX_GPUS: u32 = 64;

impl Profile {
    /// Returns the profile for machines with `gpus` GPUs, at `gpus` times the price. Layouts become rows x
    /// machines per row, and [`Profile::on_gpus`] converts them to the GPU layouts that determine throughput.
    ///
    /// Simulated layouts ([`Profile::with_simulated_layouts`]) are dropped. Among depths that need the same
    /// number Q > 1 of machines, the largest is used; among those that fit on one machine, the fastest.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] unless `gpus` is 1 to 64, and [`Error::Data`] if no allowed layout fits.
    ///
    /// # Examples
    /// ```
    /// use dunlin_spot::{Layout, profile::Profile};
    /// let gpt = Profile::built_in("gpt-1.5b").unwrap().with_gpus(4).unwrap();
    /// assert_eq!(gpt.best(8), Layout::new(4, 2)); // Four rows of two machines.
    /// assert_eq!(gpt.on_gpus(Layout::new(4, 2)), Layout::new(4, 8)); // Four pipelines of eight stages.
    /// ```
    pub fn with_gpus(&self, gpus: u32) -> Result<Profile> {
        if gpus == 1 {
            return Ok(self.clone());
        }
        if gpus == 0 || gpus > MAX_GPUS {
            return Err(Error::usage(format!(
                "{gpus} GPUs per machine is out of range: expected 1 to {MAX_GPUS}"
            )));
        }
        let per_gpu = self.without_simulated_layouts();
        let (allowed, measured) = (
            per_gpu.machine_layouts(gpus, &per_gpu.layouts),
            per_gpu.machine_layouts(gpus, &per_gpu.rates.keys().copied().collect::<Vec<_>>()),
        );
        if allowed.is_empty() {
            let text =
                format!("profile {}: no layout is allowed and fills machines of {gpus} GPUs", self.name);
            return Err(Error::data(text));
        }
        let mut layouts: Vec<Layout> = allowed.keys().copied().collect();
        layouts.sort_by_key(|layout| (layout.machines(), layout.pipelines));
        let mut on_gpus = measured;
        on_gpus.extend(allowed);
        let rates =
            on_gpus.iter().map(|(&row, gpu_layout)| (row, per_gpu.samples_per_second(*gpu_layout))).collect();
        let mut profile =
            Profile { layouts, rates, on_gpus, gpus, simulated_rates: BTreeMap::new(), ..per_gpu };
        profile.dollars_per_hour.spot *= f64::from(gpus);
        profile.dollars_per_hour.on_demand *= f64::from(gpus);
        Ok(profile)
    }

    /// Returns the number of GPUs per machine.
    pub fn gpus(&self) -> u32 {
        self.gpus
    }

    /// Converts a machine layout to a GPU layout. They are equal with one GPU per machine.
    pub fn on_gpus(&self, layout: Layout) -> Layout {
        if self.gpus == 1 {
            return layout;
        }
        let full_layout = Layout::new(layout.pipelines, layout.stages * self.gpus);
        self.on_gpus.get(&layout).copied().unwrap_or(full_layout)
    }

    /// Maps each machine layout to its GPU layout in `gpu_layouts`.
    fn machine_layouts(&self, gpus: u32, gpu_layouts: &[Layout]) -> BTreeMap<Layout, Layout> {
        let machines = |layout: &Layout| layout.stages.div_ceil(gpus);
        let max_depth = |machine_count: u32| {
            gpu_layouts
                .iter()
                .filter(|layout| machines(layout) == machine_count)
                .map(|layout| layout.stages)
                .max()
        };
        let mut rows: BTreeMap<Layout, Layout> = BTreeMap::new();
        for &layout in gpu_layouts {
            let (row, is_eligible) = match machines(&layout) {
                1 => {
                    let pipelines_per_machine = gpus / layout.stages;
                    (Layout::new(layout.pipelines.div_ceil(pipelines_per_machine), 1), true)
                }
                row => (Layout::new(layout.pipelines, row), max_depth(row) == Some(layout.stages)),
            };
            let faster = |other: &Layout| self.samples_per_second(layout) > self.samples_per_second(*other);
            if is_eligible && rows.get(&row).is_none_or(faster) {
                rows.insert(row, layout);
            }
        }
        rows
    }

    /// Returns the depth of a pipeline that spans `machines` machines. It is unique unless `machines` is 1.
    pub(super) fn stages_on(&self, machines: u32) -> u32 {
        let row = self.on_gpus.iter().find(|(row, _)| row.stages == machines);
        row.map_or(machines * self.gpus, |(_, gpu_layout)| gpu_layout.stages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cost::{CostModel, Migration, Rules};
    use crate::profile::BUILT_IN;

    #[test]
    fn one_gpu_leaves_the_profile_unchanged() {
        for (name, _) in BUILT_IN {
            let original = Profile::built_in(name).unwrap();
            let converted = original.with_gpus(1).unwrap();
            assert_eq!(
                (converted.layouts(), converted.measured()),
                (original.layouts(), original.measured())
            );
            for rules in [Rules::Published, Rules::Corrected] {
                let (a, b) =
                    (CostModel::with_rules(&original, rules), CostModel::with_rules(&converted, rules));
                let (from, to) = (original.best(20), original.best(24));
                let migration = Migration { machines: 24, lost: 3, from, to };
                assert_eq!(a.expected_ms(migration).to_bits(), b.expected_ms(migration).to_bits(), "{name}");
            }
        }
    }

    #[test]
    fn pipelines_are_packed_onto_multi_gpu_machines() {
        let gpt = Profile::built_in("gpt-1.5b").unwrap();
        let gpt_on_4_gpus = gpt.with_gpus(4).unwrap();
        // Depths 13 and 16 both need four machines, so the larger is used. A machine holds the layers of its
        // stages.
        assert_eq!(gpt_on_4_gpus.on_gpus(Layout::new(1, 4)), Layout::new(1, 16));
        let (by_machine, by_gpu) = (gpt_on_4_gpus.partition(4), gpt.partition(16));
        for (machine, layers) in by_machine.iter().enumerate() {
            assert_eq!(*layers, by_gpu[4 * machine].start..by_gpu[4 * machine + 3].end);
        }
        // A machine with four GPUs holds two pipelines of two stages.
        let resnet = Profile::built_in("resnet152").unwrap();
        let resnet_on_4_gpus = resnet.with_gpus(4).unwrap();
        assert_eq!(resnet_on_4_gpus.on_gpus(Layout::new(3, 1)), Layout::new(6, 2));
        assert_eq!(
            resnet_on_4_gpus.samples_per_second(Layout::new(3, 1)),
            resnet.samples_per_second(Layout::new(6, 2))
        );
        assert_eq!(resnet_on_4_gpus.dollars_per_hour.spot, 4.0 * resnet.dollars_per_hour.spot);
        // With 64 GPUs, every pipeline fits on one machine.
        let gpt_on_64_gpus = gpt.with_gpus(64).unwrap();
        assert!(gpt_on_64_gpus.layouts().iter().all(|layout| layout.stages == 1));
        assert!(gpt.with_gpus(0).is_err() && gpt.with_gpus(65).is_err());
    }
}
