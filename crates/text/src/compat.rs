//! Hidden aliases that keep the names of earlier releases compiling.

#[doc(hidden)]
pub use crate::{
    AmbiguousDialect as Unclear, COMPRESSION_EXTENSIONS as PACKED_ENDINGS, DecodeError as NotText,
    DecodingReader as Decoded, Decompressed as Unpacked, DetectedEncoding as Found, Dialect as Form,
    EncodingSource as How, FieldSplitter as Cutter, decompress as unpack, identify_archive as archive,
    parse_number as number,
};

impl crate::DecodingReader {
    #[doc(hidden)]
    pub fn found(&self) -> crate::DetectedEncoding {
        self.detected_encoding()
    }
}
