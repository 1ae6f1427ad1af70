//! Hidden forwarding methods with the names of earlier releases.

use crate::Result;
use crate::placement::Placement;
use crate::replica::overlap::{BucketSender, OverlappedReduce};
use crate::replica::{ReplicaSpec, ReplicaSync};
use crate::schedule::Pipeline;
use crate::stats::Managed;

#[doc(hidden)]
impl Placement {
    pub fn dealt(work: &[f64], speeds: &[f64]) -> Placement {
        Self::balanced(work, speeds)
    }

    pub fn dealt_within(work: &[f64], speeds: &[f64], max_lanes: usize) -> Option<Placement> {
        Self::balanced_within(work, speeds, max_lanes)
    }
}

#[doc(hidden)]
impl Managed {
    pub fn words(&self) -> Option<String> {
        self.describe()
    }
}

#[doc(hidden)]
impl ReplicaSpec {
    pub fn repeats(&self) -> bool {
        self.is_reproducible()
    }

    pub fn is_free(&self) -> bool {
        self.is_asynchronous()
    }

    pub fn agree(&self) -> Box<dyn ReplicaSync> {
        self.build()
    }

    pub fn keeps_step(&self) -> bool {
        self.is_lockstep()
    }
}

#[doc(hidden)]
impl OverlappedReduce<'_> {
    pub fn beside<T>(self, work: impl FnOnce(&BucketSender) -> Result<T>) -> Result<T> {
        self.run(work)
    }
}

#[doc(hidden)]
impl BucketSender {
    pub fn is_final(&self, array: &[f32], start: usize) {
        self.release_from(array, start)
    }
}

#[doc(hidden)]
impl Pipeline {
    pub fn on_their_way(&self) -> usize {
        self.rounds_in_flight()
    }

    pub fn most_before(&self, number: u64) -> usize {
        self.max_in_flight(number)
    }
}
