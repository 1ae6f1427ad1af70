//! The cluster runtime behind the `dunlin` command: process launchers, leader election, failure recovery,
//! preemption handling and run directories.
//!
//! [`train`] runs a built-in model on a [`cluster`], and [`launcher`] starts and supervises processes
//! locally, over SSH or on spot instances.
//!
//! Signal handlers and recovery state are global, so a process runs one job at a time. The launchers and
//! `--cluster processes` re-execute the current executable; their documentation lists the entry points
//! that it must provide.

mod admission;
pub mod cluster;
pub mod console;
mod election;
mod hooks;
pub mod launcher;
pub mod output_paths;
pub mod preemption;
mod run_dir;
pub mod signals;
pub mod spot_inputs;
pub mod train;
