//! The interface through which the leader selects a layout (the numbers of pipelines and of stages per
//! pipeline) and reports its measurements. A worker's *role* in a layout is the stage and pipeline that it
//! runs.

use crate::ledger::Event;
use crate::profile::LinkProfile;
use crate::protocol::Machine;
use dunlin_spot::Layout;
use std::collections::BTreeMap;
use std::ops::Range;

/// The state of a run, as input to a layout decision.
#[derive(Clone, Debug)]
pub struct ClusterState {
    /// The workers that can take a role, by worker ID.
    #[doc(alias = "workers")]
    pub there: BTreeMap<u64, AvailableWorker>,
    /// The current layout. Some of its workers may have failed.
    pub layout: Layout,
    /// Number of samples still to be trained on.
    pub samples: f64,
    /// Seconds since the current leader started.
    pub now: f64,
}

/// A worker that can take a role.
#[derive(Clone, Debug, Default)]
pub struct AvailableWorker {
    /// The worker's machine.
    pub machine: Machine,
    /// Whether the worker is in the current layout or may still be asked for layers.
    pub is_busy: bool,
}

/// The part of the model that one worker runs.
#[derive(Clone, Debug)]
pub struct Stage {
    /// Its layers.
    pub layers: Range<u32>,
    /// Whether to store only the input and recompute the activations in the backward pass, which saves
    /// memory.
    #[doc(alias = "recompute")]
    pub lean: bool,
    /// Maximum number of lanes (micro-batches) whose forward pass has run but whose backward pass has not. It
    /// is at least the number of stages from this one to the last.
    #[doc(alias = "max_in_flight")]
    pub ahead: u32,
}

/// A policy that selects pipeline layouts and partitions the model into stages.
pub trait LayoutPolicy {
    /// Returns the layout to use and the reason. It may be the current layout, and is idle if no layout fits
    /// or is worthwhile. Must return quickly.
    fn choose(&mut self, cluster: &ClusterState) -> (Layout, String);

    /// Adapts the stages to the memory of the workers that report it, before each [`LayoutPolicy::choose`]. Returns the
    /// memory that a worker needs to take a role, or 0 if the stages do not depend on the reports. All sizes are in MiB.
    fn size_stages(&mut self, _memory_mib: &[u64]) -> u64 {
        0
    }

    /// Records the sample count and duration of a step in `layout`.
    fn measure(&mut self, _layout: Layout, _samples: f64, _seconds: f64) {}

    /// Records the duration of a layout change.
    fn paused(&mut self, _seconds: f64) {}

    /// Records a measurement of the link to a worker.
    #[doc(alias = "record_link")]
    fn wired(&mut self, _worker: u64, _wire: LinkProfile) {}

    /// Returns whether a worker should get a role only if there are too few others.
    #[doc(alias = "is_deprioritized")]
    fn shuns(&self, _worker: u64) -> bool {
        false
    }

    /// Returns the events produced since the last call.
    fn events(&mut self) -> Vec<Event> {
        Vec::new()
    }

    /// Partitions the model into `stages` stages.
    #[doc(alias = "partition")]
    fn cut(&self, stages: u32) -> Vec<Stage>;

    /// Returns the size of a layer's state in bytes.
    fn bytes(&self, layer: u32) -> f64;
}
