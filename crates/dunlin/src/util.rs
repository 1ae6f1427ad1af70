//! Small helpers that know nothing about models or training.

pub mod channel;
pub mod humanize;
pub mod location;
pub(crate) mod resources;
pub mod stats;
pub mod temp_dir;
