//! Hidden aliases that keep the names of earlier releases working.
//!
//! Each `pub(crate)` module holds the former names in the module of the same name, which re-exports them.

use crate::account::{Account, PlanState};
use crate::cost::{CostModel, MembershipChange, Migration, Rules};
use crate::forecast::ScoringSchedule;
use crate::hypergeometric::Hypergeometric;
use crate::market::{Bill, PriceSeries};
use crate::pipeline::{LayerTable, Partitioning, Recompute};
use crate::plan::{AvailabilityModel, CostCache, Reward, StochasticPlanner};
use crate::policy::{AvailabilityEstimator, Notice, ObjectivePolicy};
use crate::profile::Profile;
use crate::trace::{Availability, ZoneCounts};
use crate::{Layout, PipelineGroup, Result};
use std::ops::Range;

#[doc(hidden)]
pub use crate::PipelineGroup as Run;

/// The former name of [`crate::hypergeometric`].
#[doc(hidden)]
pub mod chance {
    pub use crate::hypergeometric::Hypergeometric as Chances;
}

pub(crate) mod account {
    pub use crate::account::{PlanState as Standing, TimeBreakdown as Spent, shrink_to_fit as adapt};
}

pub(crate) mod baseline {
    pub use crate::baseline::CAVEAT as LABEL;
}

pub(crate) mod cost {
    /// The former name of [`crate::cost::corrected_rules`].
    #[doc(hidden)]
    pub mod corrected {
        pub use crate::cost::corrected_rules::{LINK_SHARE, TRANSFER_SLOWDOWN as SLOWED};
    }

    pub use crate::cost::{MembershipChange as Change, Migration as Step};
}

pub(crate) mod forecast {
    pub use crate::forecast::{
        ForecasterKind as Kind, IntervalForecast as Outlook, MAX_HISTORY as MOST_HISTORY,
        ScoringSchedule as Scoring, count_distributions as distributions,
        parcae_history_length as history_for,
    };
}

pub(crate) mod interval {
    pub use crate::interval::PipelineGroup as Run;
}

pub(crate) mod objective {
    pub use crate::objective::{COST_WEIGHT as MONEY, SAMPLE_VALUE_FACTOR as HEADROOM};
}

pub(crate) mod pipeline {
    /// The former module of [`crate::pipeline::Partitioning`].
    #[doc(hidden)]
    pub mod cut {
        pub use crate::pipeline::Partitioning as Cut;
    }

    /// The former module of [`crate::pipeline::fit()`].
    #[doc(hidden)]
    pub mod fit {
        pub use crate::pipeline::calibration::{Calibration as Fit, Measurement as Measured, fit};
    }

    /// The former name of [`crate::pipeline::simulated_layouts`].
    #[doc(hidden)]
    pub mod shapes {
        pub use crate::pipeline::{SimulatedLayout as Shape, simulate_unmeasured_layouts as shapes};
    }

    pub use crate::pipeline::{
        Calibration as Fit, LayoutEstimate as Entry, MAX_MACHINES as MOST_MACHINES, Measurement as Measured,
        MixedIteration as Mixed, MixedLayoutSimulator as Fleet, Partitioning as Cut,
        SimulatedLayout as Shape, fastest_by_machine_count as best, partition_stages as stages,
        simulate_all_layouts as profile, simulate_layout as layout, simulate_unmeasured_layouts as shapes,
    };
}

pub(crate) mod mixed {
    pub use crate::pipeline::mixed::{MixedIteration as Mixed, MixedLayoutSimulator as Fleet};
}

pub(crate) mod plan {
    pub use crate::plan::{
        Allocation as Use, AvailabilityModel as Drift, CostCache as Prices, DeadlineTable as Odds,
        DeadlineValue as Odd, DecisionTiming as Timing, PlanResult as Planned, RemainingWork as Due,
        Reward as Aim, StochasticPlanner as Stochastic,
    };
}

pub(crate) mod policy {
    pub use crate::policy::{
        AvailabilityEstimator as Walk, GreedyPolicy as BestNow, ObjectivePolicy as Aimed,
        Observation as Sight, OnlinePolicy as Decider, PointForecastPolicy as Planned,
        PolicyInfo as PolicyName, RunTotals as Books, StochasticPolicy as Chances, online_policy as decider,
    };
}

pub(crate) mod replay {
    pub use crate::replay::{
        DeadlineOutcome as Finish, IntervalRecord as Turn, MachineHours as Hours, ReplayOptions as Terms,
        oracle_throughput as told_the_future, replay_with_options as replay_on,
        replay_with_supply as replay_with, throughput_upper_bound as ceiling,
    };
}

pub(crate) mod trace {
    pub use crate::trace::{
        MAX_INTERVALS as MOST_INTERVALS, MAX_MACHINES as MOST_MACHINES, TraceFile as Source,
        ZoneCounts as ByZone,
    };
}

pub(crate) mod generate {
    pub use crate::trace::generate::{CommonParams as Frame, assign_machine_names as named};
}

pub(crate) mod read {
    pub use crate::trace::read::TraceFile as Source;
}

pub(crate) mod zones {
    pub use crate::trace::zones::ZoneCounts as ByZone;
}

impl Account<'_> {
    #[doc(hidden)]
    pub fn standing(&self) -> PlanState {
        self.plan_state()
    }
}

impl Availability {
    #[doc(hidden)]
    pub fn highest(&self) -> u32 {
        self.peak()
    }
}

impl AvailabilityEstimator {
    #[doc(hidden)]
    pub fn drift(&self, machines: u32) -> AvailabilityModel {
        self.estimate(machines)
    }
}

impl Bill {
    #[doc(hidden)]
    pub fn of_all(&self) -> f64 {
        self.total_dollars_per_hour()
    }
}

impl CostCache<'_> {
    #[doc(hidden)]
    pub fn of(&mut self, machines: u32, lost: u32, from: usize, destinations: &[usize]) -> Vec<f64> {
        self.costs_from(machines, lost, from, destinations)
    }
}

impl CostModel {
    #[doc(hidden)]
    pub fn chances(&self) -> &Hypergeometric {
        self.hypergeometric()
    }

    #[doc(hidden)]
    pub fn handing_over(self, drains: bool) -> CostModel {
        self.with_draining(drains)
    }

    #[doc(hidden)]
    pub fn releasing(self) -> CostModel {
        self.releasing_unused()
    }

    #[doc(hidden)]
    pub fn without_shapes(&self) -> CostModel {
        self.without_simulated_layouts()
    }
}

impl Hypergeometric {
    #[doc(hidden)]
    pub fn hit(&self, total: u32, marked: u32, drawn: u32, successes: u32) -> f64 {
        self.pmf(total, marked, drawn, successes)
    }

    #[doc(hidden)]
    pub fn falls(&self, size: u32, stages: u32, parts: &[u32]) -> f64 {
        self.pattern_probability(size, stages, parts)
    }

    #[doc(hidden)]
    pub fn all_within(&self, total: u32, drawn: u32, stages: impl Iterator<Item = (u32, u32)>) -> f64 {
        self.probability_within_limits(total, drawn, stages)
    }
}

impl LayerTable {
    #[doc(hidden)]
    pub fn shipped(name: &str) -> Option<Result<LayerTable>> {
        Self::built_in(name)
    }

    #[doc(hidden)]
    pub fn shipped_names() -> impl Iterator<Item = &'static str> {
        Self::built_in_names()
    }
}

impl Layout {
    #[doc(hidden)]
    pub fn runs(&self) -> impl Iterator<Item = PipelineGroup> + use<> {
        self.groups()
    }

    #[doc(hidden)]
    pub fn all_pipelines(&self) -> u32 {
        self.total_pipelines()
    }

    #[doc(hidden)]
    pub fn common(&self, other: Layout) -> Layout {
        self.intersection(other)
    }
}

impl Migration {
    #[doc(hidden)]
    pub fn change(&self) -> MembershipChange {
        self.membership_change()
    }
}

impl Notice {
    #[doc(hidden)]
    pub const WORDS: [(&'static str, Notice); 4] = Notice::NAMES;

    #[doc(hidden)]
    pub fn word(self) -> &'static str {
        self.name()
    }

    #[doc(hidden)]
    pub fn certain_intervals(self) -> usize {
        self.known_intervals()
    }

    #[doc(hidden)]
    pub fn hands_over(self) -> bool {
        self.allows_draining()
    }
}

impl ObjectivePolicy<'_> {
    #[doc(hidden)]
    pub fn chance(&self) -> Option<f64> {
        self.deadline_probability()
    }
}

impl Partitioning {
    #[doc(hidden)]
    pub fn from_word(name: &str) -> Result<Partitioning> {
        Self::parse(name)
    }
}

impl PriceSeries {
    #[doc(hidden)]
    pub fn begun_at(self, unix: f64) -> PriceSeries {
        self.aligned_to_start(unix)
    }
}

impl Profile {
    #[doc(hidden)]
    pub fn cut(&self, stages: u32) -> Vec<Range<usize>> {
        self.partition(stages)
    }

    #[doc(hidden)]
    pub fn fewest_machines(&self) -> u32 {
        self.min_machines()
    }

    #[doc(hidden)]
    pub fn with_shapes(&self) -> Profile {
        self.with_simulated_layouts()
    }

    #[doc(hidden)]
    pub fn without_shapes(&self) -> Profile {
        self.without_simulated_layouts()
    }
}

impl Recompute {
    #[doc(hidden)]
    pub fn from_word(name: &str) -> Result<Recompute> {
        Self::parse(name)
    }
}

impl Rules {
    #[doc(hidden)]
    pub const WORDS: [(&'static str, Rules); 2] = Rules::NAMES;

    #[doc(hidden)]
    pub fn word(self) -> &'static str {
        self.name()
    }
}

impl ScoringSchedule {
    #[doc(hidden)]
    pub fn published(history: usize, horizon: usize) -> ScoringSchedule {
        Self::parcae(history, horizon)
    }
}

impl<'a> StochasticPlanner<'a> {
    #[doc(hidden)]
    pub fn aim(&mut self, reward: Reward) {
        self.set_reward(reward)
    }

    #[doc(hidden)]
    pub fn considered(&self) -> usize {
        self.layouts_considered()
    }

    #[doc(hidden)]
    pub fn considering(self, layouts: usize) -> StochasticPlanner<'a> {
        self.with_pruning_threshold(layouts)
    }

    #[doc(hidden)]
    pub fn prices(&self) -> &CostCache<'a> {
        self.cost_cache()
    }
}

impl ZoneCounts {
    #[doc(hidden)]
    pub fn some_unnamed(&self) -> bool {
        self.has_unknown_zone()
    }
}
