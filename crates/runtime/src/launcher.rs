//! Launchers that start and supervise the processes of a run: on this machine ([`local`]), on remote hosts
//! ([`ssh`]) or on a spot instance ([`spot`]).
//!
//! The launchers start every child through the current executable, as
//! `run --beneath PID -- COMMAND`. The executable must handle these arguments by calling [`exec_child`],
//! which ensures that the child does not outlive its launcher.

mod arguments;
pub mod local;
mod process;
pub mod spot;
pub mod ssh;

pub use arguments::{Resolver, add_run_file_output};
pub use process::exec_child;
