//! End-to-end tests of the CLI. They form one test binary so that it is linked only once.

#![allow(clippy::unwrap_used, reason = "test code")]

extern crate self as libfuzzer_sys; // See `fuzz_targets`.

mod audit;
mod bad_input;
mod common;
mod communication;
mod compare;
mod damping;
mod dashboard;
mod determinism;
mod docs;
mod faults;
mod format_compat;
mod fuzz_targets;
mod hosts;
mod inference;
mod inference_ranks;
mod layering;
mod memory;
mod migration;
mod outputs;
mod pairs;
mod partitioned_loading;
mod preemption;
mod recommend;
mod recovery;
mod relaxed_strategies;
mod rendezvous;
mod resume;
mod retraining;
mod retraining_columns;
mod run;
mod run_dir_lock;
mod show;
mod signals;
mod solvers;
mod spot_objectives;
mod spot_profile;
mod spot_replay;
mod spot_run;
mod spot_trace;
mod tables;
mod tune;
mod validation;
mod weights;
