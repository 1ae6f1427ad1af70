//! The cost of a layout change, in milliseconds of lost training time.
//!
//! A change goes from D pipelines of P stages to D' pipelines of P' stages.
//!
//! By default, the model follows the released code of Parcae (NSDI 2024). It uses the cheapest of these five
//! cases that applies:
//! - *none*: the layout is unchanged and no active machine was preempted;
//! - *intra-stage*: P is unchanged and every stage keeps at least D' machines, which regroup without moving
//!   state;
//! - *inter-stage*: P is unchanged but a stage is short of machines, so other machines copy that stage;
//! - *pipeline*: P changes and layers move between machines;
//! - *start*: the run was idle and must fetch all state.
//!
//! The planner does not know which machines will be preempted, so [`CostModel::expected_ms`] averages over
//! all equally likely sets of *victims* (preempted machines). Throughout this module, `lost` counts all
//! victims, `active_lost` those that held a stage, and `stage_lost` those in one stage.

pub mod corrected_rules;
mod parcae_rules;

use crate::hypergeometric::Hypergeometric;
use crate::profile::{Groups, MAX_MACHINES, Profile};
use crate::{Error, Layout, Result};
pub(crate) use corrected_rules::MigrationCost;
pub(crate) use parcae_rules::{FetchCache, SourceCosts, TargetCosts};
use std::collections::BTreeMap;

#[doc(hidden)]
pub use crate::compat::cost::*;

/// The variant of the cost model. Results of the two variants are never combined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(alias = "CostModelVariant")]
pub enum Rules {
    /// Parcae's cost model, exactly as its released code computes it.
    #[doc(alias = "Parcae")]
    #[default]
    Published,
    /// A model of an efficient implementation of migration, which also counts all bytes transferred; see
    /// [`corrected_rules`].
    Corrected,
}

impl Rules {
    /// The command-line name of each variant.
    pub const NAMES: [(&str, Rules); 2] = [("published", Rules::Published), ("corrected", Rules::Corrected)];

    /// Parses a command-line name.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the name is unknown.
    pub fn parse(name: &str) -> Result<Rules> {
        let entry = Rules::NAMES.iter().find(|(known, _)| *known == name);
        entry.map(|(_, rules)| *rules).ok_or_else(|| {
            let names = Rules::NAMES.map(|(name, _)| name).join(", ");
            Error::usage(format!("unknown rules '{name}': expected one of {names}"))
        })
    }

    /// Returns the command-line name.
    pub fn name(self) -> &'static str {
        Rules::NAMES.iter().find(|(_, rules)| *rules == self).map_or("", |(name, _)| name)
    }
}

/// Whether a layout change adds machines to the communication groups or only removes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Machines join, which requires a rendezvous.
    Add,
    /// Machines only leave.
    Remove,
}

/// A proposed layout change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Migration {
    /// Machines at the start of the interval. The preempted machines (victims) are a uniform sample of them.
    pub machines: u32,
    /// Number of machines preempted.
    pub lost: u32,
    /// The layout at the start.
    pub from: Layout,
    /// The target layout.
    pub to: Layout,
}

impl Migration {
    /// Returns [`MembershipChange::Add`] if the target layout needs more than the surviving active machines.
    pub fn membership_change(&self) -> MembershipChange {
        let survivors = self.from.machines().saturating_sub(self.lost);
        if self.to.machines() > survivors { MembershipChange::Add } else { MembershipChange::Remove }
    }
}

/// The partition and transfer times for one pipeline depth.
#[derive(Clone, Debug)]
struct StageTable {
    /// The layer range of each stage.
    layer_ranges: Vec<std::ops::Range<usize>>,
    /// Time to copy each stage's state, in milliseconds.
    copy_ms: Vec<f64>,
    /// The distinct copy times in ascending order, starting with 0. For each stage, `copy_time_index` holds
    /// the index of its copy time in this list.
    copy_times: Vec<f64>,
    copy_time_index: Vec<usize>,
    /// The longest copy time.
    max_copy_ms: f64,
    /// The sum of all copy times.
    total_copy_ms: f64,
    /// For each stage, the total bytes of state in that stage and all earlier ones.
    ends: Vec<f64>,
}

/// The migration cost model of a profile.
#[derive(Clone, Debug)]
pub struct CostModel {
    profile: Profile,
    rules: Rules,
    drains: bool,
    releases_unused: bool,
    stages: BTreeMap<u32, StageTable>,
    hypergeometric: Hypergeometric,
}

impl CostModel {
    /// Creates Parcae's cost model for `profile`.
    pub fn new(profile: &Profile) -> CostModel {
        CostModel::with_rules(profile, Rules::Published)
    }

    /// Creates a cost model with the given `rules`. The corrected model includes simulated layouts
    /// ([`Profile::with_simulated_layouts`]).
    pub fn with_rules(profile: &Profile, rules: Rules) -> CostModel {
        let profile = match rules {
            Rules::Published => profile.without_simulated_layouts(),
            Rules::Corrected => profile.with_simulated_layouts(),
        };
        let mut stages = BTreeMap::new();
        for group in profile.layouts().iter().flat_map(Layout::groups) {
            stages.entry(group.stages).or_insert_with(|| StageTable::new(&profile, group.stages));
        }
        let hypergeometric = Hypergeometric::new(2 * MAX_MACHINES);
        CostModel { profile, rules, drains: false, releases_unused: false, stages, hypergeometric }
    }

    /// Returns a copy restricted to the measured layouts.
    pub fn without_simulated_layouts(&self) -> CostModel {
        CostModel { profile: self.profile.without_simulated_layouts(), ..self.clone() }
    }

    /// Sets whether a preempted machine *drains*, that is, sends its state to other machines before it
    /// leaves. No stage is then lost.
    pub fn with_draining(self, drains: bool) -> CostModel {
        CostModel { drains, ..self }
    }

    /// Assumes that unused machines are released, so any additional machine must join in the interval that
    /// needs it.
    pub fn releasing_unused(self) -> CostModel {
        CostModel { releases_unused: true, ..self }
    }

    /// Returns the number of machines that a new layout can use without waiting for a rendezvous, after
    /// `lost` of `machines` are preempted. `active_lost` of the preempted machines were active in `from`.
    pub(crate) fn ready_machines(&self, machines: u32, lost: u32, active_lost: u32, from: Layout) -> u32 {
        if self.releases_unused {
            from.machines().saturating_sub(active_lost)
        } else {
            machines.saturating_sub(lost)
        }
    }

    /// Returns the underlying profile.
    pub fn profile(&self) -> &Profile {
        &self.profile
    }

    /// Returns the variant of the cost model.
    pub fn rules(&self) -> Rules {
        self.rules
    }

    /// Returns the hypergeometric probability calculator.
    pub fn hypergeometric(&self) -> &Hypergeometric {
        &self.hypergeometric
    }

    /// Returns the time to create a layout's communication groups, in milliseconds. The corrected model
    /// creates the groups in advance and charges only the part that does not depend on the layout.
    pub fn groups_ms(&self, layout: Layout, change: MembershipChange) -> f64 {
        if self.rules == Rules::Corrected {
            return self.profile.costs.base_group_ms;
        }
        let layout = self.profile.on_gpus(layout);
        let adds = change == MembershipChange::Add;
        let pick = |add: f64, remove: f64| if adds { add } else { remove };
        let machines = f64::from(layout.machines());
        let layout_dependent_ms = match &self.profile.costs.groups {
            Groups::ByGroup { add_ms, remove_ms } => {
                let groups = f64::from(layout.pipelines + layout.stages + 1) + machines;
                groups * pick(*add_ms, *remove_ms)
            }
            Groups::ByMachine { add_ms, remove_ms } => machines * pick(*add_ms, *remove_ms),
            Groups::ByPipelines { steps, add_factor } => {
                let (_, ms) = steps
                    .iter()
                    .rev()
                    .find(|(min_pipelines, _)| layout.pipelines >= *min_pipelines)
                    .unwrap_or(&steps[0]);
                ms * pick(*add_factor, 1.0)
            }
        };
        self.profile.costs.base_group_ms + layout_dependent_ms
    }

    /// Returns the time to restart all processes, in milliseconds. It covers the rendezvous (if machines
    /// join), creating the communication groups and building the model.
    pub fn restart_ms(&self, layout: Layout, change: MembershipChange) -> f64 {
        let costs = &self.profile.costs;
        let rendezvous =
            if change == MembershipChange::Add { costs.rendezvous_ms + costs.extra_add_ms } else { 0.0 };
        rendezvous
            + self.groups_ms(layout, change)
            + costs.process_ms
            + costs.build_ms(self.profile.on_gpus(layout).stages)
    }

    /// Returns the cost of an intra-stage migration to `layout`, in milliseconds. No state moves, so the cost
    /// is the time to create the communication groups plus the per-process overhead.
    pub fn intra_stage_ms(&self, layout: Layout) -> f64 {
        self.groups_ms(layout, MembershipChange::Remove) + self.profile.costs.process_ms
    }

    /// Returns the time to fetch the whole model, one stage at a time.
    pub fn fetch_ms(&self, stages: u32) -> f64 {
        self.stages.get(&stages).map_or(0.0, |stages| stages.total_copy_ms)
    }

    /// Returns the mean cost of `migration` over all sets of victims, in milliseconds.
    ///
    /// `migration.to` must fit on the surviving and joining machines. Becoming idle is free. A layout that is
    /// not in the profile is charged only for groups and processes.
    pub fn expected_ms(&self, migration: Migration) -> f64 {
        match self.rules {
            Rules::Published => self.parcae_ms(migration),
            Rules::Corrected => self.corrected_ms(migration),
        }
    }

    fn parcae_ms(&self, migration: Migration) -> f64 {
        let mut source_costs = SourceCosts::new(migration.machines, migration.lost, migration.from);
        source_costs.cost_ms(self, &mut FetchCache::default(), &self.target_costs(migration.to))
    }
}

impl StageTable {
    fn new(profile: &Profile, stages: u32) -> StageTable {
        let layer_ranges = profile.partition(stages);
        let time =
            |layers: &std::ops::Range<usize>| profile.network.transfer_ms(profile.bytes(layers.clone()));
        let copy_ms: Vec<f64> = layer_ranges.iter().map(time).collect();
        let ends = layer_ranges.iter().map(|layers| profile.bytes(0..layers.end)).collect();
        let mut copy_times: Vec<f64> = copy_ms.iter().copied().chain([0.0]).collect();
        copy_times.sort_by(f64::total_cmp);
        copy_times.dedup();
        let copy_time_index = copy_ms.iter().map(|ms| copy_times.partition_point(|time| time < ms)).collect();
        let max_copy_ms = copy_ms.iter().copied().fold(0.0, f64::max);
        StageTable {
            layer_ranges,
            max_copy_ms,
            total_copy_ms: copy_ms.iter().sum(),
            copy_ms,
            copy_times,
            copy_time_index,
            ends,
        }
    }
}
