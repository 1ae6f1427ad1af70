//! Names that no other thread, process or host uses.

use dunlin_os::process::host_name;
use dunlin_os::time::unix_time;
use std::hash::{BuildHasher, RandomState};

/// Returns 16 random hexadecimal digits.
pub(crate) fn nonce() -> String {
    // A forked child inherits the keys of the hasher.
    format!("{:016x}", RandomState::new().hash_one((std::process::id(), unix_time().to_bits())))
}

/// Returns the node name for one takeover by this process.
pub(crate) fn node() -> String {
    format!("process {} on {}, {}", std::process::id(), host_name(), nonce())
}
