//! Pipeline-parallel training on elastic clusters of spot instances.
//!
//! The *layout* of a run is D pipelines of P stages each, written `DxP`. A stage is a range of layers, and a
//! worker's *role* is the stage and pipeline that it runs. Each step is split into *lanes* (micro-batches),
//! which are divided among the pipelines. The leader assigns the roles and commits a step once its complete
//! gradient is available. It usually holds a full-model replica, so that it can restore a stage whose only
//! worker fails. Under [`run_leader_without_copy`], that failure rolls the run back to a checkpoint instead.
//!
//! Workers have names instead of ranks and communicate through a [`dunlin_comm::Endpoint`]. When membership
//! changes every minute, rebuilding a communicator after each failure would take longer than moving the
//! layers.
//!
//! - Model and data: [`model`] (the trait to implement) and [`sampler`] (sample order).
//! - State machines: `protocol`, `history`, `worker`, `leader` and `leader_node`.
//! - Layout selection: `layout_policy`, [`profile`], [`planner`] and [`matching`].
//! - I/O: `driver`, `checkpoint` and [`options`].
//! - Records: [`ledger`] (the event log) and [`audit`] (its analysis).

pub mod audit;
mod background;
mod checkpoint;
mod compat;
mod driver;
mod history;
mod layout_policy;
mod leader;
mod leader_node;
pub mod ledger;
pub mod matching;
pub mod model;
pub mod options;
pub mod planner;
pub mod profile;
mod protocol;
pub mod sampler;
#[cfg(test)]
mod tests;
mod worker;

pub use checkpoint::write_atomic;
pub use compat::*;
pub use driver::{
    ControlRequest, LeaderConfig, RunHooks, StallReporter, run_leader, run_leader_without_copy, run_worker,
};
pub use layout_policy::{AvailableWorker, ClusterState, LayoutPolicy, Stage};
pub use model::{ForwardOutput, Gradient, LayeredModel, MicroBatch, Review, TiedCopies, TrainingSpec};
pub use planner::{BackgroundPlanner, Planner};
pub use protocol::Machine;
