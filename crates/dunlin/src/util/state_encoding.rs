//! The encoding of a block's state, for checkpoints and for other workers.

use crate::{Error, Result};
use serde::Serialize;
use std::io::{BufWriter, Write};

/// The size of the chunks in which the encoding is written.
const CHUNK_BYTES: usize = 1 << 16;

/// Writes `state` in the postcard format, without holding all of its encoding in memory.
pub(crate) fn write_state<T: Serialize>(state: Option<&T>, out: &mut dyn Write) -> Result<()> {
    let written = postcard::to_io(&state, BufWriter::with_capacity(CHUNK_BYTES, out));
    let mut out = written.map_err(|error| Error::Damaged(format!("local state: {error}")))?;
    out.flush().map_err(Error::io("cannot write the state of a block"))
}
