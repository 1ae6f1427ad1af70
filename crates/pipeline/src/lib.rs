//! Pipeline-parallel training on elastic clusters of spot instances.
//!
//! The *layout* of a run is D pipelines of P stages each, written `DxP`. A stage is a range of layers, and a
//! worker's *role* is the stage and pipeline that it runs. Each step is split into *lanes* (micro-batches),
//! which are divided among the pipelines. The leader assigns the roles and commits a step once its complete
//! gradient is available. It usually holds a full-model replica, so that it can restore a stage whose only
//! worker fails. Under [`LeaderCopy::Omit`], that failure rolls the run back to a checkpoint instead.
//!
//! Workers have names instead of ranks and communicate through a [`dunlin_comm::Endpoint`]. When membership
//! changes every minute, rebuilding a communicator after each failure would take longer than moving the
//! layers.
//!
//! - Model and data: [`LayeredModel`] or [`TensorModel`] (the trait to implement), and [`sampler`] (sample order).
//! - State machines: `protocol`, `history`, `worker`, `leader` and `leader_node`.
//! - Layout selection: `layout_policy`, [`profile`], [`planner`], `stage_memory`, `partition` and [`matching`].
//! - I/O: `driver`, `data_plane`, `checkpoint` and [`options`].
//! - Records: [`ledger`] (the event log) and [`audit`] (its analysis).

pub mod audit;
mod background;
mod checkpoint;
mod compat;
mod data_plane;
mod driver;
mod history;
mod layout_policy;
mod leader;
mod leader_node;
pub mod ledger;
pub mod matching;
pub mod model;
pub mod options;
mod partition;
pub mod planner;
pub mod profile;
mod protocol;
pub mod sampler;
mod serialized_layer;
mod stage_memory;
mod tensor;
mod tensor_model;
#[cfg(test)]
mod tests;
mod worker;

pub use checkpoint::write_atomic;
pub use compat::*;
pub use data_plane::{DataPlane, DataPlaneLink};
pub use driver::{
    ControlRequest, LeaderConfig, LeaderCopy, RunHooks, StallReporter, run_leader, run_tensor_leader,
    run_tensor_worker, run_worker,
};
pub use layout_policy::{AvailableWorker, ClusterState, LayoutPolicy, Stage};
pub use model::{ForwardOutput, Gradient, LayeredModel, MicroBatch, TrainingSpec, steps_per_epoch};
pub use planner::{BackgroundPlanner, Planner};
pub use protocol::Machine;
pub use serialized_layer::SerializedLayer;
pub use tensor::Tensor;
pub use tensor_model::{Review, StageGradients, StageOutput, TensorModel, TiedCopies};
