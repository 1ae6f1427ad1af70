//! Elects the process that leads a run as rank 0, at the start and after the leader fails.
//!
//! Dunlin has no consensus protocol of its own. A [`Coordinator`] provides a compare-and-swap: a transaction
//! in [`etcd`], or a conditional write to [`storage`]. The rules are in [`candidate`], and an [`Elector`] runs
//! them with a real clock.
//!
//! Workers of `dunlin train` and `dunlin.join` take part in the election themselves. For a program that calls
//! `dunlin.spot.train`, the launcher does so through a [`LauncherCampaign`]. Only the leader and processes that are
//! looking for one send requests to the coordinator.

mod address;
pub(crate) mod candidate;
mod coordinator;
mod elector;
mod embedded;
mod etcd;
mod launcher_campaign;
pub(crate) mod lease;
mod signature;
pub(crate) mod storage;
#[cfg(test)]
mod tests;

pub(crate) use address::{ADVERTISE_VARIABLE, DEFAULT_PORT};
pub use coordinator::Coordinator;
pub(crate) use elector::{Elector, Verdict};
pub(crate) use launcher_campaign::LauncherCampaign;
pub(crate) use signature::Signature;
