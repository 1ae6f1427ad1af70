//! The cluster runtime behind the `dunlin` command: process launchers, leader election, failure recovery,
//! preemption handling and run directories.
//!
//! [`train`] runs a built-in model on a [`cluster`], and [`launcher`] starts and supervises processes
//! locally, over SSH or on spot instances. [`compare`] and [`scaling`] run experiments with several
//! strategies and cluster sizes, and [`dashboard`] serves the live page of a run.
//!
//! Signals and stop requests apply to the whole process, so it runs one job at a time. The launchers and
//! `--cluster processes` re-execute the current executable; their documentation lists the entry points
//! that it must provide.

mod admission;
pub mod cluster;
pub mod compare;
pub mod console;
mod control;
pub mod cost_analysis;
pub mod dashboard;
mod election;
mod hooks;
pub mod launcher;
mod loading;
pub mod output_paths;
pub mod preemption;
mod rendezvous_log;
mod run_dir;
pub mod scaling;
mod signals;
#[cfg(test)]
mod simulation;
pub mod spot_inputs;
mod timeouts;
pub mod train;
pub mod tune;
