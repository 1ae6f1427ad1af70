//! Hidden aliases that keep the names of earlier releases working.

use crate::audit::{Audit, Baseline, Bill, MachineSeconds, TrainingSettings};
use crate::ledger::{Event, Goal, Line};
use crate::model::TrainingSpec;
use crate::options::SpotOptions;
use crate::planner::{BackgroundPlanner, Budget, Planner};
use dunlin_spot::profile::Profile;
use std::ops::Range;
use std::path::Path;

#[doc(hidden)]
pub use crate::{
    AvailableWorker as Present, BackgroundPlanner as Adviser, ClusterState as Situation,
    ControlRequest as Wish, ForwardOutput as Passed, LayeredModel as Network, LayoutPolicy as Choose,
    LeaderConfig as Setup, MicroBatch as Pass, RunHooks as Watch, TrainingSpec as Course, run_leader as lead,
    run_worker as work, write_atomic as replace,
};

#[doc(hidden)]
pub mod network {
    pub use crate::model::{
        ForwardOutput as Passed, Gradient, LayeredModel as Network, MicroBatch as Pass,
        TrainingSpec as Course, split_range as part,
    };
}

#[doc(hidden)]
pub mod order {
    pub use crate::sampler::{digest, epoch};
}

#[doc(hidden)]
pub mod places {
    pub use crate::matching::min_cost_assignment as cheapest;
}

#[doc(hidden)]
pub mod survey {
    pub use crate::profile::{LayerProfile as Timed, LinkProfile as Wire, ModelProfile as Survey};
}

#[doc(hidden)]
pub mod terms {
    pub use crate::options::{PRICES_FILE as PRICES, SpotOptions as Terms, deadline_summary as verdict};
}

// The former names in `audit` and `ledger`, which those modules re-export.
pub(crate) mod audit_aliases {
    pub use crate::audit::{
        ActivePeriod as Part, Activity as Use, Baseline as Instead, MachineSeconds as Seconds,
        TrainingSettings as Plan, Verification as Proof, VerificationFailure as Fault,
    };
}

pub(crate) mod ledger_aliases {
    pub use crate::ledger::{
        LEADER_FAILED as LEAD_LOST, LEADER_RESIGNED as HANDED_OVER, LedgerContents as Read,
    };
}

impl Audit {
    #[doc(hidden)]
    pub fn instead(&self, profile: &Profile, bill: &Bill) -> dunlin_spot::Result<Vec<Baseline>> {
        self.baselines(profile, bill)
    }
}

impl Budget {
    #[doc(hidden)]
    pub fn after(self, lines: &[Line]) -> Budget {
        self.resume(lines)
    }
}

impl Event {
    #[doc(hidden)]
    pub fn words(&self, name: impl Fn(&u64) -> String) -> Option<String> {
        self.describe(name)
    }

    #[doc(hidden)]
    pub fn told(&self) -> serde_json::Value {
        self.to_json()
    }
}

impl TrainingSettings {
    #[doc(hidden)]
    pub fn course(&self) -> Option<TrainingSpec> {
        self.to_spec()
    }

    #[doc(hidden)]
    pub fn steps_an_epoch(&self) -> u64 {
        self.steps_per_epoch()
    }
}

impl Planner {
    #[doc(hidden)]
    pub fn hear(&mut self, event: &Event) {
        self.observe(event);
    }

    #[doc(hidden)]
    pub fn due(&mut self, machines: u32, goal: &Goal) -> (f64, Option<u32>) {
        self.deadline_probability(machines, goal)
    }
}

impl SpotOptions {
    #[doc(hidden)]
    pub fn due(&self, lines: &[Line]) -> Option<f64> {
        self.effective_deadline(lines)
    }

    #[doc(hidden)]
    pub fn adviser(
        &self,
        planner: Planner,
        host: &str,
        run_dir: Option<&Path>,
        lines: &[Line],
    ) -> dunlin_comm::Result<BackgroundPlanner> {
        self.background_planner(planner, host, run_dir, lines)
    }
}

impl TrainingSpec {
    #[doc(hidden)]
    pub fn lanes_of(&self, step: u64) -> u32 {
        self.lane_count(step)
    }

    #[doc(hidden)]
    pub fn places(&self, step: u64) -> Range<u32> {
        self.positions(step)
    }
}

impl MachineSeconds {
    #[doc(hidden)]
    pub fn each(&self) -> [f64; 4] {
        self.to_array()
    }
}
