//! Streaming conversion of text to UTF-8 with `\n` line endings. UTF-8 input is validated without being
//! copied.

use crate::encoding::{DecodeError, DetectedEncoding, Encoding, detect_encoding};
use encoding_rs::DecoderResult;
use std::io::{Error, ErrorKind, Read, Result};

/// The number of bytes from which the encoding is detected.
const SAMPLE_BYTES: usize = 64 << 10;
/// Reads smaller than this are served from an internal buffer.
const MIN_DIRECT_READ: usize = 1 << 10;

/// A reader that converts text in any supported encoding to UTF-8, and `\r` line endings to `\n`. It leaves
/// `\r\n` and binary data unchanged.
///
/// If a byte is invalid in the encoding, the reader first returns everything before it and then fails with
/// [`DecodeError`], so a caller that counts lines knows where the error is.
pub struct DecodingReader {
    reader: Box<dyn Read>,
    detected: DetectedEncoding,
    /// Bytes that were read but not yet processed: the detection sample, or an incomplete character.
    input: Vec<u8>,
    /// Output that waits to be read, starting at `position`.
    output: Vec<u8>,
    position: usize,
    /// The decoder; `None` for UTF-8 and binary data.
    decoder: Option<encoding_rs::Decoder>,
    decode_error: Option<DecodeError>,
    ended: bool,
}

impl DecodingReader {
    /// Creates a reader. The encoding is `requested` if given, and is otherwise detected from the first
    /// bytes.
    ///
    /// # Errors
    /// Returns any error from `reader`, or an error that wraps [`DecodeError`] if the encoding is ambiguous.
    pub fn new(mut reader: Box<dyn Read>, requested: Option<Encoding>) -> Result<DecodingReader> {
        let mut input = Vec::new();
        reader.by_ref().take(SAMPLE_BYTES as u64).read_to_end(&mut input)?;
        let detected = detect_encoding(&input, requested, input.len() < SAMPLE_BYTES);
        let (detected, bom_length) =
            detected.map_err(|decode_error| Error::new(ErrorKind::InvalidData, decode_error))?;
        input.drain(..bom_length);
        let non_utf8 = detected.encoding.filter(|encoding| *encoding != Encoding::UTF_8);
        let decoder = non_utf8.map(|encoding| encoding.0.new_decoder_without_bom_handling());
        Ok(DecodingReader {
            reader,
            detected,
            input,
            output: Vec::new(),
            position: 0,
            decoder,
            decode_error: None,
            ended: false,
        })
    }

    /// Creates a reader for a later part of a text, whose encoding was `detected` at its start.
    ///
    /// # Errors
    /// As for [`DecodingReader::new`].
    pub fn continuing(reader: Box<dyn Read>, detected: DetectedEncoding) -> Result<DecodingReader> {
        let mut reader = DecodingReader::new(reader, detected.encoding)?;
        (reader.detected.how, reader.detected.returns) = (detected.how, detected.returns);
        Ok(reader)
    }

    /// Returns the detected encoding and line ending.
    pub fn detected_encoding(&self) -> DetectedEncoding {
        self.detected
    }

    /// Fills `out` with pending and new bytes and validates them as UTF-8. Returns the number of bytes that
    /// are ready.
    fn read_utf8(&mut self, out: &mut [u8]) -> Result<usize> {
        let copied = self.input.len().min(out.len());
        out[..copied].copy_from_slice(&self.input[..copied]);
        self.input.drain(..copied);
        let read = if self.input.is_empty() && copied < MIN_DIRECT_READ {
            self.reader.read(&mut out[copied..])?
        } else {
            0
        };
        self.ended = self.input.is_empty() && copied < MIN_DIRECT_READ && read == 0;
        let bytes = &mut out[..copied + read];
        if self.detected.encoding.is_none() {
            return Ok(bytes.len());
        }
        let valid = encoding_rs::Encoding::utf8_valid_up_to(bytes);
        if valid < bytes.len() {
            let rest = &bytes[valid..];
            let ends_mid_character =
                rest.len() < 4 && std::str::from_utf8(rest).is_err_and(|error| error.error_len().is_none());
            if ends_mid_character && !self.ended {
                self.input.splice(..0, rest.iter().copied());
            } else {
                self.decode_error = Some(DecodeError::invalid_byte(rest, self.detected));
            }
        }
        if self.detected.returns {
            replace_carriage_returns(&mut bytes[..valid]);
        }
        Ok(valid)
    }

    /// Decodes the next chunk into `output`.
    fn decode_chunk(&mut self) -> Result<()> {
        if self.input.is_empty() {
            self.input.resize(SAMPLE_BYTES, 0);
            let read = self.reader.read(&mut self.input);
            self.input.truncate(*read.as_ref().unwrap_or(&0));
            read?;
            self.ended = self.input.is_empty();
        }
        let Some(mut decoder) = self.decoder.take() else { return Ok(()) };
        let capacity =
            decoder.max_utf8_buffer_length_without_replacement(self.input.len()).unwrap_or(4 * SAMPLE_BYTES);
        self.output.resize(capacity, 0);
        let (result, read, written) =
            decoder.decode_to_utf8_without_replacement(&self.input, &mut self.output, self.ended);
        (self.position, self.decoder) = (0, Some(decoder));
        self.output.truncate(written);
        if let DecoderResult::Malformed(length, consumed_after) = result {
            let from = read.saturating_sub(usize::from(length) + usize::from(consumed_after));
            self.decode_error = Some(DecodeError::invalid_byte(&self.input[from..], self.detected));
        }
        self.input.drain(..read);
        if self.detected.returns {
            replace_carriage_returns(&mut self.output);
        }
        Ok(())
    }
}

fn replace_carriage_returns(bytes: &mut [u8]) {
    bytes.iter_mut().filter(|byte| **byte == b'\r').for_each(|byte| *byte = b'\n');
}

impl Read for DecodingReader {
    fn read(&mut self, out: &mut [u8]) -> Result<usize> {
        loop {
            let output = &self.output[self.position..];
            if !output.is_empty() || out.is_empty() {
                let count = output.len().min(out.len());
                out[..count].copy_from_slice(&output[..count]);
                self.position += count;
                return Ok(count);
            }
            if let Some(decode_error) = &self.decode_error {
                return Err(Error::new(ErrorKind::InvalidData, decode_error.clone()));
            }
            if self.ended {
                return Ok(0);
            }
            if self.decoder.is_some() {
                self.decode_chunk()?;
            } else if out.len() >= MIN_DIRECT_READ {
                let count = self.read_utf8(out)?;
                if count > 0 {
                    return Ok(count);
                }
            } else {
                let mut chunk = vec![0; 8 * MIN_DIRECT_READ];
                let count = self.read_utf8(&mut chunk)?;
                chunk.truncate(count);
                (self.output, self.position) = (chunk, 0);
            }
        }
    }
}

/// Decodes a text that is in memory. Also returns its detected encoding and line ending.
///
/// # Errors
/// Returns a message if the bytes are binary data, or, with the line and the flag to use, if the encoding is
/// ambiguous or a byte is invalid in it.
pub fn decode(
    bytes: &[u8],
    requested: Option<Encoding>,
) -> std::result::Result<(String, DetectedEncoding), String> {
    let mut text = Vec::new();
    let decoding_reader = DecodingReader::new(Box::new(std::io::Cursor::new(bytes.to_vec())), requested);
    let outcome = decoding_reader.and_then(|mut decoding_reader| {
        decoding_reader.read_to_end(&mut text)?;
        Ok(decoding_reader.detected_encoding())
    });
    let line = 1 + memchr::memchr_iter(b'\n', &text).count();
    let detected = outcome.map_err(|error| format!("line {line}: {error}"))?;
    let text = String::from_utf8(text).map_err(|_| "the input is binary data, not text".to_string())?;
    Ok((text, detected))
}

#[cfg(test)]
mod tests;
