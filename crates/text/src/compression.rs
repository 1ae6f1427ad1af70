//! Decompression. The format is detected from the first bytes of a stream, never from a file name.
//!
//! | Format | Magic bytes | Also supported |
//! |---|---|---|
//! | gzip | `1f 8b` | multiple members, as from `pigz`, `bgzip` and `cat`; zero padding between and after them |
//! | Zstandard | `28 b5 2f fd`, or a skippable frame: `5? 2a 4d 18` | multiple frames; windows of up to 2 GiB (`--long=31`) |
//! | bzip2 | `BZh1` to `BZh9`, then the block magic | multiple streams, as from `pbzip2` |
//! | xz | `fd 37 7a 58 5a 00` | multiple streams |

use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;
use std::io::{BufRead, BufReader, Cursor, ErrorKind, Read, Result};

/// The file name extensions of the supported compression formats.
pub const COMPRESSION_EXTENSIONS: [&str; 4] = [".gz", ".zst", ".bz2", ".xz"];

/// The number of bytes needed to identify any supported format.
const MAX_MAGIC_BYTES: u64 = 7;
/// The size of the read buffer for compressed input.
const BUFFER_BYTES: usize = 128 << 10;
/// The base-2 logarithm of the maximum Zstandard window size. Only the filled part of a window uses memory.
const MAX_WINDOW_LOG: u32 = 31;

/// A decompressed stream.
pub struct Decompressed {
    /// The decompressed bytes. Reading fails with [`ErrorKind::UnexpectedEof`] if the stream is truncated,
    /// and with another kind if it is corrupt or followed by other data.
    pub reader: Box<dyn Read>,
    /// The name of the compression format, for messages; empty if the input is not compressed.
    #[doc(alias = "compression")]
    pub packing: &'static str,
}

/// Detects the compression format of `reader` and decompresses it. Uncompressed input passes through
/// unchanged.
///
/// # Errors
/// Returns any error from reading the first bytes or creating the decoder.
pub fn decompress(mut reader: Box<dyn Read>) -> Result<Decompressed> {
    let mut head = Vec::new();
    reader.by_ref().take(MAX_MAGIC_BYTES).read_to_end(&mut head)?;
    let stream = Cursor::new(head.clone()).chain(reader);
    let buffered = |stream| BufReader::with_capacity(BUFFER_BYTES, stream);
    let (format, reader): (_, Box<dyn Read>) = match head[..] {
        [0x1f, 0x8b, ..] => {
            ("gzip", Box::new(GzipMembers { member: Some(GzDecoder::new(buffered(stream))) }))
        }
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            let mut frames = zstd::Decoder::with_buffer(buffered(stream))?;
            frames.window_log_max(MAX_WINDOW_LOG)?;
            ("Zstandard", Box::new(frames))
        }
        // Plain text can start with `BZh1`, so the magic of a block or of an empty stream is required too.
        [b'B', b'Z', b'h', b'1'..=b'9', 0x31, 0x41, 0x59]
        | [b'B', b'Z', b'h', b'1'..=b'9', 0x17, 0x72, 0x45] => {
            ("bzip2", Box::new(MultiBzDecoder::new(buffered(stream))))
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => ("xz", Box::new(XzReader::new(buffered(stream), true))),
        _ => ("", Box::new(stream)),
    };
    Ok(Decompressed { reader, packing: format })
}

/// Identifies an archive or a spreadsheet from its first bytes. Returns a message fragment that names the
/// format and says what to do.
pub fn identify_archive(head: &[u8]) -> Option<&'static str> {
    let contains = |needle: &[u8]| memchr::memmem::find(head, needle).is_some();
    match head {
        [b'P', b'K', 3, 4, ..] if contains(b"[Content_Types].xml") || contains(b"xl/") => {
            Some("a spreadsheet (.xlsx); save the sheet as CSV")
        }
        [b'P', b'K', 3, 4, ..] if contains(b"opendocument.spreadsheet") => {
            Some("a spreadsheet (.ods); save the sheet as CSV")
        }
        [b'P', b'K', 3 | 5, 4 | 6, ..] => Some("a zip archive; extract it and pass the extracted file"),
        [b'7', b'z', 0xbc, 0xaf, ..] => Some("a 7z archive; extract it and pass the extracted file"),
        [b'R', b'a', b'r', b'!', 0x1a, ..] => Some("a rar archive; extract it and pass the extracted file"),
        [0xd0, 0xcf, 0x11, 0xe0, ..] => Some("an old spreadsheet (.xls) or document; save the sheet as CSV"),
        _ if head.get(257..262) == Some(b"ustar") => {
            Some("a tar archive; extract it and pass the extracted file")
        }
        _ => None,
    }
}

/// A reader that decompresses consecutive gzip members.
struct GzipMembers<R> {
    /// The current member; `None` after the last one.
    member: Option<GzDecoder<R>>,
}

impl<R: BufRead> Read for GzipMembers<R> {
    fn read(&mut self, out: &mut [u8]) -> Result<usize> {
        while let Some(member) = &mut self.member {
            let count = member.read(out)?;
            if count > 0 || out.is_empty() {
                return Ok(count);
            }
            let Some(mut rest) = self.member.take().map(GzDecoder::into_inner) else { break };
            self.member = skip_zeros(&mut rest)?.then(|| GzDecoder::new(rest));
        }
        Ok(0)
    }
}

/// Skips zero padding, which tape archives and some tools add. Returns whether more data follows.
fn skip_zeros(reader: &mut impl BufRead) -> Result<bool> {
    loop {
        let (zeros, length) = match reader.fill_buf() {
            Ok(rest) => (rest.iter().take_while(|byte| **byte == 0).count(), rest.len()),
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        reader.consume(zeros);
        if zeros < length || length == 0 {
            return Ok(length > 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    /// Decompresses with [`decompress`] from a reader that returns seven bytes at a time.
    fn read(compressed: Vec<u8>) -> (&'static str, Result<Vec<u8>>) {
        struct ShortReads(Cursor<Vec<u8>>);
        impl Read for ShortReads {
            fn read(&mut self, out: &mut [u8]) -> Result<usize> {
                let count = out.len().min(7);
                self.0.read(&mut out[..count])
            }
        }
        let mut decompressed = decompress(Box::new(ShortReads(Cursor::new(compressed)))).unwrap();
        let mut text = Vec::new();
        (decompressed.packing, decompressed.reader.read_to_end(&mut text).map(|_| text))
    }

    fn gzip(text: &[u8]) -> Vec<u8> {
        let mut writer = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        writer.write_all(text).unwrap();
        writer.finish().unwrap()
    }

    fn bzip2(text: &[u8]) -> Vec<u8> {
        let mut writer = ::bzip2::write::BzEncoder::new(Vec::new(), ::bzip2::Compression::fast());
        writer.write_all(text).unwrap();
        writer.finish().unwrap()
    }

    fn xz(text: &[u8]) -> Vec<u8> {
        let options = lzma_rust2::XzOptions::with_preset(1);
        let mut writer = lzma_rust2::XzWriter::new(Vec::new(), options).unwrap();
        writer.write_all(text).unwrap();
        writer.finish().unwrap()
    }

    /// Builds a Zstandard frame with one raw block that declares a window of 2^28 bytes.
    fn long_frame(text: &[u8]) -> Vec<u8> {
        let block = ((text.len() as u32) << 3 | 1).to_le_bytes();
        [&[0x28, 0xb5, 0x2f, 0xfd, 0, (28 - 10) << 3], &block[..3], text].concat()
    }

    #[test]
    fn every_format_decompresses_concatenated_streams() {
        let (first, second) = (b"1 2 3\n".repeat(3000), b"4 5 6\n");
        let expected = [&first[..], second].concat();
        let zstandard = |text: &[u8]| zstd::encode_all(text, 1).unwrap();
        let skipped = [&[0x53, 0x2a, 0x4d, 0x18, 3, 0, 0, 0][..], b"abc"].concat();
        let zeros = vec![0; 700];
        let cases = [
            ("gzip", vec![gzip(&first), gzip(second)]),
            ("gzip", vec![gzip(&first), zeros.clone(), gzip(second), zeros]),
            ("Zstandard", vec![zstandard(&first), zstandard(second)]),
            ("Zstandard", vec![skipped.clone(), zstandard(&first), skipped, zstandard(second)]),
            ("Zstandard", vec![long_frame(&first), long_frame(second)]),
            ("bzip2", vec![bzip2(&first), bzip2(second)]),
            ("xz", vec![xz(&first), xz(second)]),
        ];
        for (index, (format, parts)) in cases.into_iter().enumerate() {
            let (detected, text) = read(parts.concat());
            assert_eq!((detected, text.unwrap() == expected), (format, true), "case {index}");
        }
    }

    #[test]
    fn uncompressed_input_passes_through() {
        for text in [&b""[..], b"1", b"BZh1,2,3,4,5\n", b"user,item\n"] {
            let (format, output) = read(text.to_vec());
            assert_eq!((format, &output.unwrap()[..]), ("", text));
        }
    }

    #[test]
    fn truncation_and_trailing_data_are_errors() {
        let text = b"1 2 3\n".repeat(100);
        for compressed in [gzip(&text), zstd::encode_all(&text[..], 1).unwrap(), bzip2(&text), xz(&text)] {
            let (format, truncated) = read(compressed[..compressed.len() - 5].to_vec());
            assert_eq!(truncated.unwrap_err().kind(), ErrorKind::UnexpectedEof, "{format}");
            let (_, followed) = read([&compressed[..], b"something else"].concat());
            assert!(followed.is_err(), "{format}");
        }
    }

    #[test]
    fn archives_are_identified() {
        assert!(identify_archive(b"PK\x03\x04\x14\0").is_some_and(|text| text.contains("zip")));
        assert!(
            identify_archive(b"PK\x03\x04\x14\0...[Content_Types].xml")
                .is_some_and(|text| text.contains("xlsx"))
        );
        assert!(identify_archive(b"user,item\n").is_none());
    }
}
