//! Adapters from postcard, which only handles buffers, to readers and writers.

use postcard::{DecodeError, Deserializer, DeserializerError, SerializerError, de_flavors, ser_flavors};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::convert::Infallible;
use std::io::{self, Read, Write};

/// Writes `value` to `out`, and flushes it.
pub(crate) fn to_writer(
    value: &impl Serialize,
    out: impl Write,
) -> Result<(), SerializerError<io::Error, io::Error>> {
    postcard::serialize_with_flavor(value, Writer(out))
}

/// Reads a value that consists of integers, and no byte beyond it.
pub(crate) fn from_reader<T: DeserializeOwned>(input: &mut dyn Read) -> io::Result<T> {
    T::deserialize(&mut Deserializer::from_flavor(Reader(input))).map_err(|error| match error {
        DeserializerError::Decode(DecodeError::Pop(error)) => error,
        error => io::Error::new(io::ErrorKind::InvalidData, format!("invalid integer: {error}")),
    })
}

struct Writer<W>(W);

impl<W: Write> ser_flavors::Flavor for Writer<W> {
    type Output = ();
    type PushError = io::Error;
    type FinalizeError = io::Error;

    fn try_push(&mut self, byte: u8) -> io::Result<()> {
        self.0.write_all(&[byte])
    }

    fn try_extend(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    fn finalize(mut self) -> io::Result<()> {
        self.0.flush()
    }
}

struct Reader<'a>(&'a mut dyn Read);

impl<'de> de_flavors::Flavor<'de> for Reader<'_> {
    type Remainder = ();
    type PopError = io::Error;
    type FinalizeError = Infallible;

    fn pop(&mut self) -> io::Result<u8> {
        let mut byte = [0];
        self.0.read_exact(&mut byte).map(|()| byte[0])
    }

    fn try_take_n(&mut self, _: usize) -> io::Result<&'de [u8]> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "only integers can be read from a stream"))
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_have_the_wire_format_of_stored_checkpoints() {
        let mut bytes = Vec::new();
        to_writer(&((3u16, 300u64), 1.0f32), &mut bytes).unwrap();
        assert_eq!(bytes, [3, 0xac, 2, 0, 0, 0x80, 0x3f]);
        let mut rest = &bytes[..];
        assert_eq!(from_reader::<(u16, u64)>(&mut rest).unwrap(), (3, 300));
        assert_eq!(rest.len(), 4);
        let truncated = from_reader::<(u16, u64)>(&mut &bytes[..2]);
        assert_eq!(truncated.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
