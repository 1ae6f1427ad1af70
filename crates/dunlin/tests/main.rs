//! Integration tests of the engine. They form one binary so that it is linked only once and waiting tests
//! overlap with others.

#![allow(clippy::unwrap_used, reason = "test code")]

mod bandwidth;
mod common;
mod contract;
mod data_parallel;
mod determinism;
mod migration;
mod noloco;
#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../../comm/tests/ports.rs"]
mod ports;
mod quantization;
mod real_data;
mod replicas;
mod rotation;
mod rotation_async;
mod rotation_ledger;
mod scheduled;
mod sim_faults;

use dunlin::comm::{child, job};

/// The entry point of the child processes that multi-process tests start.
#[test]
fn entry_of_child_processes() {
    child(&[job::<common::TestJob>(), job::<bandwidth::CountJob>(), job::<rotation_ledger::LedgerJob>()]);
}
