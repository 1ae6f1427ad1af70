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
//! victims and `hit` counts those among the machines in question, such as the active ones.

pub mod corrected_rules;
mod published_rules;

#[doc(hidden)]
pub use crate::compat::corrected;
use crate::hypergeometric::Chances;
use crate::profile::{Groups, MAX_MACHINES, Profile};
use crate::{Error, Layout, Result};
pub(crate) use corrected_rules::MigrationCost;
pub(crate) use published_rules::{FetchCache, SourceCosts, TargetCosts};
use std::collections::BTreeMap;

/// The variant of the cost model. Results of the two variants are never combined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(alias = "CostModelVariant")]
pub enum Rules {
    /// Parcae's cost model, exactly as its released code computes it.
    #[default]
    Published,
    /// A model of an efficient implementation of migration, which also counts all bytes transferred; see
    /// [`corrected_rules`].
    Corrected,
}

impl Rules {
    /// The command-line name of each variant.
    pub const WORDS: [(&str, Rules); 2] = [("published", Rules::Published), ("corrected", Rules::Corrected)];

    /// Parses a command-line name.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the name is unknown.
    pub fn parse(name: &str) -> Result<Rules> {
        let known = Rules::WORDS.iter().find(|(known, _)| *known == name);
        known.map(|(_, rules)| *rules).ok_or_else(|| {
            let names = Rules::WORDS.map(|(name, _)| name).join(", ");
            Error::usage(format!("unknown rules '{name}': expected one of {names}"))
        })
    }

    /// Returns the command-line name.
    pub fn word(self) -> &'static str {
        Rules::WORDS.iter().find(|(_, rules)| *rules == self).map_or("", |(word, _)| word)
    }
}

/// Whether a layout change adds machines to the communication groups or only removes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Machines join, which requires a rendezvous.
    Add,
    /// Machines only leave.
    Remove,
}

/// A proposed layout change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[doc(alias = "LayoutChange")]
pub struct Step {
    /// Machines at the start of the interval. The preempted machines (victims) are a uniform sample of them.
    pub machines: u32,
    /// Number of machines preempted.
    pub lost: u32,
    /// The layout at the start.
    pub from: Layout,
    /// The target layout.
    pub to: Layout,
}

impl Step {
    /// Returns [`Change::Add`] if the target layout needs more than the surviving active machines.
    pub fn change(&self) -> Change {
        let survivors = self.from.machines().saturating_sub(self.lost);
        if self.to.machines() > survivors { Change::Add } else { Change::Remove }
    }
}

/// The partition and transfer times for one pipeline depth.
#[derive(Clone, Debug)]
struct Stages {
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
    stages: BTreeMap<u32, Stages>,
    chances: Chances,
}

impl CostModel {
    /// Creates the published cost model for `profile`.
    pub fn new(profile: &Profile) -> CostModel {
        CostModel::with_rules(profile, Rules::Published)
    }

    /// Creates a cost model with the given `rules`. Corrected rules include simulated layouts
    /// ([`Profile::with_shapes`]).
    pub fn with_rules(profile: &Profile, rules: Rules) -> CostModel {
        let profile = match rules {
            Rules::Published => profile.without_shapes(),
            Rules::Corrected => profile.with_shapes(),
        };
        let mut stages = BTreeMap::new();
        for run in profile.layouts().iter().flat_map(Layout::runs) {
            stages.entry(run.stages).or_insert_with(|| Stages::new(&profile, run.stages));
        }
        let chances = Chances::new(2 * MAX_MACHINES);
        CostModel { profile, rules, drains: false, releases_unused: false, stages, chances }
    }

    /// Returns a copy restricted to the measured layouts.
    pub fn without_shapes(&self) -> CostModel {
        CostModel { profile: self.profile.without_shapes(), ..self.clone() }
    }

    /// Sets whether a preempted machine *drains*, that is, sends its state to other machines before it
    /// leaves. No stage is then lost.
    #[doc(alias = "with_draining")]
    pub fn handing_over(self, drains: bool) -> CostModel {
        CostModel { drains, ..self }
    }

    /// Assumes that unused machines are released, so any additional machine must join in the interval that
    /// needs it.
    pub fn releasing(self) -> CostModel {
        CostModel { releases_unused: true, ..self }
    }

    /// Returns the number of machines that a new layout can use without waiting for a rendezvous, after
    /// `lost` of `machines` are preempted. `hit` of the preempted machines were active in `from`.
    pub(crate) fn ready(&self, machines: u32, lost: u32, hit: u32, from: Layout) -> u32 {
        if self.releases_unused { from.machines().saturating_sub(hit) } else { machines.saturating_sub(lost) }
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
    pub fn chances(&self) -> &Chances {
        &self.chances
    }

    /// Returns the time to create a layout's communication groups, in milliseconds. Corrected rules create
    /// the groups in advance and charge only the part that does not depend on the layout.
    pub fn groups_ms(&self, layout: Layout, change: Change) -> f64 {
        if self.rules == Rules::Corrected {
            return self.profile.costs.base_group_ms;
        }
        let layout = self.profile.on_gpus(layout);
        let adds = change == Change::Add;
        let pick = |add: f64, remove: f64| if adds { add } else { remove };
        let machines = f64::from(layout.machines());
        let layout_dependent_ms = match &self.profile.costs.groups {
            Groups::ByGroup { add_ms, remove_ms } => {
                let groups = f64::from(layout.pipelines + layout.stages + 1) + machines;
                groups * pick(*add_ms, *remove_ms)
            }
            Groups::ByMachine { add_ms, remove_ms } => machines * pick(*add_ms, *remove_ms),
            Groups::ByPipelines { steps, add_factor } => {
                let step = steps.iter().rev().find(|step| layout.pipelines >= step.0).unwrap_or(&steps[0]);
                step.1 * pick(*add_factor, 1.0)
            }
        };
        self.profile.costs.base_group_ms + layout_dependent_ms
    }

    /// Returns the time to restart all processes, in milliseconds. It covers the rendezvous (if machines
    /// join), creating the communication groups and building the model.
    pub fn restart_ms(&self, layout: Layout, change: Change) -> f64 {
        let costs = &self.profile.costs;
        let rendezvous = if change == Change::Add { costs.rendezvous_ms + costs.extra_add_ms } else { 0.0 };
        rendezvous
            + self.groups_ms(layout, change)
            + costs.process_ms
            + costs.build_ms(self.profile.on_gpus(layout).stages)
    }

    /// Returns the cost of an intra-stage migration to `layout`, in milliseconds. No state moves, so the cost
    /// is the time to create the communication groups plus the per-process overhead.
    pub fn intra_stage_ms(&self, layout: Layout) -> f64 {
        self.groups_ms(layout, Change::Remove) + self.profile.costs.process_ms
    }

    /// Returns the time to fetch the whole model, one stage at a time.
    pub fn fetch_ms(&self, stages: u32) -> f64 {
        self.stages.get(&stages).map_or(0.0, |stages| stages.total_copy_ms)
    }

    /// Returns the mean cost of `step` over all sets of victims, in milliseconds.
    ///
    /// `step.to` must fit on the surviving and joining machines. Becoming idle is free. A layout that is not
    /// in the profile is charged only for groups and processes.
    pub fn expected_ms(&self, step: Step) -> f64 {
        match self.rules {
            Rules::Published => self.published_ms(step),
            Rules::Corrected => self.corrected_ms(step),
        }
    }

    fn published_ms(&self, step: Step) -> f64 {
        let mut row = SourceCosts::new(step.machines, step.lost, step.from);
        row.cost_ms(self, &mut FetchCache::default(), &self.target(step.to))
    }
}

impl Stages {
    fn new(profile: &Profile, stages: u32) -> Stages {
        let layer_ranges = profile.cut(stages);
        let time =
            |layers: &std::ops::Range<usize>| profile.network.transfer_ms(profile.bytes(layers.clone()));
        let copy_ms: Vec<f64> = layer_ranges.iter().map(time).collect();
        let ends = layer_ranges.iter().map(|layers| profile.bytes(0..layers.end)).collect();
        let mut copy_times: Vec<f64> = copy_ms.iter().copied().chain([0.0]).collect();
        copy_times.sort_by(f64::total_cmp);
        copy_times.dedup();
        let copy_time_index = copy_ms.iter().map(|ms| copy_times.partition_point(|time| time < ms)).collect();
        let max_copy_ms = copy_ms.iter().copied().fold(0.0, f64::max);
        Stages {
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
