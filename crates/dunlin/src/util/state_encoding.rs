//! The encoding of a block's state, for checkpoints and for other workers.

use super::postcard_io::to_writer;
use crate::{Error, Result};
use postcard::SerializerError;
use serde::Serialize;
use std::io::{BufWriter, Write};

/// The size of the chunks in which the encoding is written.
const CHUNK_BYTES: usize = 1 << 16;

/// Writes `state` in the postcard format, without holding all of its encoding in memory.
pub(crate) fn write_state<T: Serialize>(state: Option<&T>, out: &mut dyn Write) -> Result<()> {
    to_writer(&state, BufWriter::with_capacity(CHUNK_BYTES, out)).map_err(|error| match error {
        SerializerError::PushError(error) | SerializerError::FinalizeError(error) => {
            Error::io("cannot write the state of a block")(error)
        }
        error => Error::Damaged(format!("local state: {error}")),
    })
}
