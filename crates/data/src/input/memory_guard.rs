//! Stops reading before the process runs out of memory.
//!
//! The size of compressed or piped input is unknown in advance, and a failed allocation aborts the process. The reader therefore
//! watches how much the process has grown since it opened the input.

use dunlin_os::memory::{self, Usage};
use dunlin_text::humanize::format_bytes;

/// The memory limits of this process and its usage when reading began.
#[derive(Clone, Copy)]
pub(crate) struct MemoryGuard {
    start: Usage,
    physical_limit: Option<u64>,
    address_space_limit: Option<u64>,
}

impl MemoryGuard {
    pub(crate) fn new() -> MemoryGuard {
        MemoryGuard {
            start: Usage::current().unwrap_or_default(),
            physical_limit: memory::physical_limit(),
            address_space_limit: memory::address_space_limit(),
        }
    }

    /// Checks that there is room for `extra` more bytes, and for the copy of the parsed rows that is made
    /// when they are partitioned into blocks. The size of the parsed rows is estimated as the growth of the
    /// process minus `buffered`, the bytes of unparsed text.
    ///
    /// # Errors
    /// Returns a message with the memory usage and the limit if there is not enough room.
    pub(crate) fn check(&self, buffered: usize, extra: usize) -> Result<(), String> {
        let Some(now) = Usage::current() else { return Ok(()) };
        for (used, start, limit, source) in [
            (now.resident, self.start.resident, self.physical_limit, "machine or container"),
            (now.address_space, self.start.address_space, self.address_space_limit, "ulimit -v"),
        ] {
            let needed = used + used.saturating_sub(start + buffered as u64) + extra as u64;
            if let Some(limit) = limit.filter(|limit| needed > *limit) {
                return Err(format!(
                    "out of memory: the input up to here takes {}, and loading it would exceed the limit of {} ({source}); raise the limit, or train \
                     with --memory SIZE to keep the data on disk",
                    format_bytes(used as f64),
                    format_bytes(limit as f64)
                ));
            }
        }
        Ok(())
    }
}
