//! Portable operating system services: clocks, durable files, file locks, temporary directories, memory
//! limits and process signals.
//!
//! Dunlin supports Linux and macOS. Most differences between the two are confined to this crate.

pub mod fs;
pub mod group_signals;
pub mod memory;
pub mod process;
pub mod sync;
pub mod temp_dir;
pub mod time;
