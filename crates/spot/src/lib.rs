//! Planning for training on spot instances: availability traces and forecasts, layout selection, migration
//! costs, and replay of policies on a trace.
//!
//! This crate opens no files or sockets, starts no threads and reads no clock. Readers parse from
//! [`std::io::BufRead`] and policies are state machines driven by intervals, so the same code serves replays
//! and real runs.
//!
//! A *machine* holds one stage of one pipeline or is a spare. An *interval* is one minute by default. A
//! *layout* (D, P) has D data-parallel pipelines of P stages each. A *policy* selects a layout for each
//! interval. Start with [`interval`], [`trace`] and [`forecast`].
//!
//! The *depth* of a pipeline is its number of stages. A machine is *active* if it holds a stage, and a
//! *victim* is a preempted machine. The throughput of a layout is either *measured* or *simulated*. A *mixed*
//! layout has pipelines of two depths.
//!
//! This crate reproduces and extends the planner, cost model and measurements of Parcae (Duan et al., NSDI
//! 2024), a system for training on spot instances.

pub mod account;
pub mod assignment;
pub mod baseline;
pub mod comparison;
mod compat;
pub mod cost;
pub mod error;
pub mod forecast;
pub mod hypergeometric;
pub mod interval;
pub mod market;
pub mod objective;
pub mod pipeline;
pub mod plan;
pub mod policy;
pub mod profile;
pub mod replay;
pub mod supply;
pub mod trace;

#[doc(hidden)]
pub use compat::{Run, chance};
pub use error::{Error, Result};
pub use interval::{Interval, Layout, PipelineGroup};

/// Returns the FNV-1a hash of `bytes`. Reports print it to identify their inputs.
pub fn fingerprint(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, &byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}

/// Runs the example in the manual as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/concepts/spot-planner.md")]
struct Documentation;
