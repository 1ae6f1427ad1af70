//! Distributed training of machine learning models.
//!
//! Three independent choices define a run: an [`Algorithm`] (what to compute), a synchronization
//! [`strategy`] (how updates are exchanged) and a cluster backend from [`comm`] (where the ranks run). Work is
//! divided into a fixed number of logical workers called *lanes*. Each lane owns a contiguous range of data
//! blocks, and the [`placement`] of lanes on workers does not affect what is learned.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`data`] | Readers, and the blocks that they produce |
//! | [`table`] | Shared model parameters and their file format |
//! | [`codec`] | Tracking, encoding and quantization of parameter updates |
//! | [`placement`] | Assignment of blocks to lanes and of lanes to workers |
//! | [`schedule`] | Variable scheduling for coordinate descent |
//! | [`sharding`] | Ownership of features by lanes, and the exchange of shared features |
//! | [`replica`] | Synchronization of model replicas: all-reduce, local SGD, gossip and others |
//! | [`algorithm`] | The trait that models implement, and its serial reference driver |
//! | [`run`] | Run configuration, memory estimates and events |
//! | [`loading`] | Reading data on several ranks or threads |
//! | [`evaluation`] | Metrics of classifiers and regressors, beside a baseline |
//! | [`model`] | Type-erased algorithms and saved models |
//! | [`checkpoint`] | Writing, finding and verifying checkpoints |
//! | [`strategy`] | Synchronization strategies: parameter server, all-reduce, rotation and others |
//! | [`data_parallel`] | Replica synchronization for programs with their own training loop |
//! | [`train`] | The training loop, with evaluation, lane migration and recovery |
//!
//! To implement a model, read [`data`], [`table`], [`algorithm`], [`rng`] and [`algorithm::serial`], in that
//! order.

pub mod algorithm;
pub mod checkpoint;
mod compat;
pub mod data_parallel;
pub mod error;
pub mod evaluation;
pub mod loading;
pub mod model;
mod rotation_limits;
pub mod run;
pub mod sharding;
pub mod strategy;
pub mod train;
pub mod util;

pub use algorithm::{Algorithm, Unit};
pub use compat::*;
pub use data::{Block, Data, Shape};
pub use dunlin_comm as comm;
pub use dunlin_data as data;
pub use dunlin_math::isa;
#[doc(inline)]
pub use dunlin_params::{codec, placement, replica, schedule, table};
pub use dunlin_rng as rng;
pub use error::{Error, Result};
pub use table::sums::Sums;
pub use table::{Axis, Element, Init, Merge, Params, Table, TableMut, TableSpec};
