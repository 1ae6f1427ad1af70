//! Communication between ranks: messages, collectives, rendezvous and failure detection. This crate has no
//! machine learning code.
//!
//! Each rank communicates through one [`Comm`]. [`Cluster`] selects the backend: threads, local processes
//! over TCP, processes on several hosts, or a deterministic simulator with virtual time. A rank runs the same
//! code on all of them.
//!
//! - Basics: [`buffer`] (aligned bytes), [`time`] (the only clock), [`wire`] (frame format) and [`message`].
//! - Transport: [`link`] moves frames through memory, TCP or the simulator.
//! - Operations: [`comm`] (send and receive), [`collective`] and [`snapshot`] (buffers that peers read
//!   remotely).
//! - Monitoring: [`failure_detector`] (heartbeats) and [`progress`] (stall diagnosis).
//! - Startup: [`rendezvous`] and [`cluster`].
//! - Fault tolerance: [`session`] (membership, elections and recovery) and [`supervisor`] (process restarts).
//!
//! A [`Comm`] has a fixed set of ranks and ends at the first failure. [`endpoint`] provides messaging between
//! named processes that join and leave at any time.

pub mod buffer;
pub mod cluster;
pub mod collective;
pub mod comm;
mod compat;
mod connection;
mod election;
pub mod endpoint;
pub mod error;
pub mod failure_detector;
mod job;
pub mod link;
mod membership;
pub mod message;
pub mod progress;
pub mod rendezvous;
pub mod session;
pub mod snapshot;
mod socket;
mod stream;
pub mod supervisor;
mod tls;
pub mod wire;

pub use buffer::Buffer;
pub use cluster::Cluster;
pub use comm::Comm;
pub use compat::*;
pub use dunlin_os::time;
pub use election::LeaderResolver;
pub use endpoint::{Endpoint, EndpointEvent};
pub use error::{Error, RankFailure, Result};
pub use job::Job;
pub use link::Locality;
pub use link::sim::{Fault, Network, SimConfig, Stragglers};
pub use message::{Channel, Message, Outbox, Service};
pub use progress::{Activity, RankProgress};
pub use rendezvous::hosts::{Hosts, MemberInfo, RendezvousStatus};
pub use rendezvous::processes::{JobEntry, Processes, child, job};
pub use snapshot::SnapshotSlot;
pub use time::Time;
