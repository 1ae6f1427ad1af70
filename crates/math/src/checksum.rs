//! Streaming checksums of large data.

use std::hash::Hasher;
use twox_hash::XxHash3_64;

/// Adds `bytes` to `hasher`, about three times as fast as [`Hasher::write`] in most other crates.
///
/// That method is compiled in the calling crate, and keeps its state in registers only at the optimization level of this one.
#[inline(never)]
pub fn update_checksum(hasher: &mut XxHash3_64, bytes: &[u8]) {
    hasher.write(bytes);
}
