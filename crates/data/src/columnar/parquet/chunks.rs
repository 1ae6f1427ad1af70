//! The bytes of a row group's selected column chunks, fetched ahead of the decoder and checked page by page.

use crate::columnar::file::{ReadMode, read_more, read_range};
use crate::decode_errors::decode_error;
use crate::location::is_remote;
use crate::storage;
use bytes::{Buf, Bytes};
use dunlin_error::{Error, Result};
use dunlin_os::sync::lock;
use parquet::basic::Compression;
use parquet::errors::ParquetError;
use parquet::file::metadata::ColumnChunkMetaData;
use parquet::file::reader::{ChunkReader, Length};
use std::io::Read;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

/// The size of a read from an object store. Adjacent chunks are read together up to this size, and larger chunks in
/// several parts.
const REMOTE_READ_BYTES: u64 = 8 << 20;
/// The size of a read from a local file, or if only the first rows are needed. Every column buffers this much, or one
/// page if that is larger.
const SMALL_READ_BYTES: u64 = 128 << 10;
/// The largest gap between two chunks that are read together. Some writers put metadata there.
const MAX_GAP_BYTES: u64 = 256;
/// The number of bytes at the start of a page header that include all fields of [`PageSizes`].
const PAGE_SIZES_BYTES: u64 = 40;
/// A page with at most this many bytes and values is accepted, even if the footer declares a smaller chunk.
const MIN_PAGE_LIMIT: i64 = 1 << 22;

/// The size at which common writers end a page or stop extending a dictionary.
const TYPICAL_PAGE_BYTES: u64 = 1 << 20;
/// The size of a decoded chunk up to which its pages are assumed to be typical.
const MAX_UNEXAMINED_CHUNK_BYTES: u64 = 4 << 20;
/// The memory that the decoder of a column takes however few values it has, and what Zstandard adds to that.
const DECODER_STATE_BYTES: u64 = 8 << 10;
const ZSTD_CONTEXT_BYTES: u64 = 96 << 10;

fn read_bytes(name: &str, read_mode: ReadMode) -> u64 {
    if read_mode == ReadMode::AllRows && is_remote(name) { REMOTE_READ_BYTES } else { SMALL_READ_BYTES }
}

/// Estimates the memory for decoding a `chunk` of the file `name`: its read buffer, its dictionary, a page and the
/// state of the decoder.
pub(super) fn decoder_bytes(name: &str, chunk: &ColumnChunkMetaData, read_mode: ReadMode) -> u64 {
    let ((start, stored), uncompressed) = (chunk.byte_range(), chunk.uncompressed_size().max(0) as u64);
    // The footer does not give the size of the pages, and DuckDB fills them up to 100 MB.
    let mut first_pages = vec![start, chunk.data_page_offset() as u64];
    first_pages.dedup(); // The chunk starts with its dictionary, if it has one.
    first_pages.retain(|_| uncompressed > MAX_UNEXAMINED_CHUNK_BYTES);
    let (mut stored_page, mut decoded) = (0, 0);
    for page in first_pages.into_iter().filter_map(|start| page_sizes(name, start)) {
        stored_page = stored_page.max(page.stored_bytes.max(0) as u64);
        decoded += page.uncompressed_bytes.max(0) as u64;
    }
    let buffer = stored.min(read_bytes(name, read_mode).max(TYPICAL_PAGE_BYTES).max(stored_page));
    let state = match chunk.compression() {
        Compression::ZSTD(_) => DECODER_STATE_BYTES + ZSTD_CONTEXT_BYTES,
        _ => DECODER_STATE_BYTES,
    };
    (state + uncompressed.min(decoded.max(2 * TYPICAL_PAGE_BYTES))).saturating_add(buffer)
}

/// Returns the sizes of the page at `start`. Decoding reports any error in reading its header.
fn page_sizes(name: &str, start: u64) -> Option<PageSizes> {
    Some(PageSizes::parse(&read_range(name, start..start.checked_add(PAGE_SIZES_BYTES)?).ok()?))
}

/// The source from which the Parquet decoder reads one row group.
#[derive(Clone)]
pub(super) struct Chunks(Arc<Mutex<State>>);

struct State {
    name: String,
    size: u64,
    read_bytes: u64,
    /// The chunks in file order.
    chunks: Vec<Chunk>,
    spans: Vec<Span>,
    /// The last read error. It is kept here because the decoder reduces it to text.
    error: Option<Error>,
}

struct Chunk {
    bytes: Range<u64>,
    /// The index of the span that contains the chunk.
    span: usize,
    uncompressed_bytes: i64,
    values: i64,
    /// The checksum of the page whose header was read last.
    checksum: Option<u32>,
}

/// One large chunk or several adjacent small ones, and the part of them that is in memory.
struct Span {
    bytes: Range<u64>,
    buffer: Bytes,
    buffer_start: u64,
}

impl Chunks {
    pub(super) fn new<'a>(
        name: &str,
        size: u64,
        selected: impl Iterator<Item = &'a ColumnChunkMetaData>,
        read_mode: ReadMode,
    ) -> Result<Chunks> {
        let read_bytes = read_bytes(name, read_mode);
        let mut selected: Vec<_> = selected.collect();
        selected.sort_by_key(|chunk| chunk.byte_range());
        let (mut chunks, mut spans) = (Vec::new(), Vec::<Span>::new());
        for chunk in selected {
            let (start, length) = chunk.byte_range();
            let bytes = start..start + length;
            if bytes.end > size || spans.last().is_some_and(|last| start < last.bytes.end) {
                return Err(decode_error("a column overlaps another or lies outside the file"));
            }
            match spans.last_mut() {
                Some(last)
                    if start - last.bytes.end <= MAX_GAP_BYTES
                        && bytes.end - last.bytes.start <= read_bytes =>
                {
                    last.bytes.end = bytes.end;
                }
                _ => spans.push(Span { bytes: bytes.clone(), buffer: Bytes::new(), buffer_start: start }),
            }
            let (uncompressed_bytes, values) = (chunk.uncompressed_size(), chunk.num_values());
            chunks.push(Chunk { bytes, span: spans.len() - 1, uncompressed_bytes, values, checksum: None });
        }
        Ok(Chunks(Arc::new(Mutex::new(State {
            name: name.into(),
            size,
            read_bytes,
            chunks,
            spans,
            error: None,
        }))))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Returns the error that made the decoder fail, if it arose here.
    pub(super) fn take_error(&self) -> Option<Error> {
        self.state().error.take()
    }

    /// Runs `read` and keeps its error for [`Chunks::take_error`].
    fn access(
        &self,
        read: impl FnOnce(&mut State) -> Result<Bytes>,
    ) -> std::result::Result<Bytes, ParquetError> {
        let mut state = self.state();
        read(&mut state).map_err(|error| ParquetError::General(state.error.insert(error).to_string()))
    }
}

impl State {
    fn chunk_at(&self, position: u64) -> Result<usize> {
        let index = self.chunks.partition_point(|chunk| chunk.bytes.end <= position);
        match self.chunks.get(index).is_some_and(|chunk| chunk.bytes.contains(&position)) {
            true => Ok(index),
            false => Err(decode_error("a page lies outside its column")),
        }
    }

    /// Returns the buffered bytes from `start` on. There are at least `count` of them, unless the span ends
    /// earlier.
    fn bytes_from(&mut self, start: u64, count: u64) -> Result<Bytes> {
        let index = self.chunks[self.chunk_at(start)?].span;
        let span = &mut self.spans[index];
        let (end, buffer_end) =
            (span.bytes.end.min(start + count), span.buffer_start + span.buffer.len() as u64);
        if start < span.buffer_start || end > buffer_end {
            let is_small = span.bytes.end - span.bytes.start <= self.read_bytes;
            let from = if is_small { span.bytes.start } else { start };
            let buffered =
                from.checked_sub(span.buffer_start).and_then(|offset| span.buffer.get(offset as usize..));
            let mut buffer = buffered.unwrap_or_default().to_vec();
            let first = from + buffer.len() as u64;
            let last = (first + self.read_bytes).clamp(end, span.bytes.end);
            read_more(&self.name, storage::open_range(&self.name, first..last)?, last - first, &mut buffer)?;
            (span.buffer, span.buffer_start) = (buffer.into(), from);
        }
        Ok(span.buffer.slice((start - span.buffer_start) as usize..))
    }

    /// Returns bytes from the page header at `start` on. Rejects sizes for which the decoder would allocate more
    /// memory than the whole chunk needs.
    fn header_from(&mut self, start: u64) -> Result<Bytes> {
        let (bytes, index) = (self.bytes_from(start, PAGE_SIZES_BYTES)?, self.chunk_at(start)?);
        let (chunk, page) = (&mut self.chunks[index], PageSizes::parse(&bytes));
        chunk.checksum = page.checksum;
        let max_values = if page.is_dictionary { page.uncompressed_bytes } else { chunk.values };
        if page.uncompressed_bytes > chunk.uncompressed_bytes.max(MIN_PAGE_LIMIT)
            || page.values > max_values.max(MIN_PAGE_LIMIT)
        {
            return Err(decode_error("a page is larger than its column"));
        }
        Ok(bytes)
    }

    /// Returns the body of a page, and verifies its checksum if it has one.
    fn page(&mut self, start: u64, length: usize) -> Result<Bytes> {
        if length == 0 {
            return Ok(Bytes::new());
        }
        let (mut bytes, index) = (self.bytes_from(start, length as u64)?, self.chunk_at(start)?);
        if bytes.len() < length {
            return Err(decode_error("a page lies outside its column"));
        }
        bytes.truncate(length);
        if let Some(expected) = self.chunks[index].checksum.take() {
            let mut checksum = flate2::Crc::new();
            checksum.update(&bytes);
            if checksum.sum() != expected {
                return Err(decode_error("a page has the wrong checksum"));
            }
        }
        Ok(bytes)
    }
}

/// The leading fields of a page header, which the decoder does not expose.
struct PageSizes {
    is_dictionary: bool,
    uncompressed_bytes: i64,
    stored_bytes: i64,
    checksum: Option<u32>,
    values: i64,
}

impl PageSizes {
    /// Parses the Thrift compact encoding: the page type, two sizes, an optional checksum, and a struct whose
    /// first field is the number of values. Fields that are not where writers put them stay 0.
    fn parse(mut bytes: &[u8]) -> PageSizes {
        const NEXT_FIELD_IS_INTEGER: u8 = 0x15;
        const STRUCT: u8 = 0x0c;
        const DICTIONARY_PAGE: i64 = 2;
        let integer = |bytes: &mut &[u8]| {
            let rest = bytes.strip_prefix(&[NEXT_FIELD_IS_INTEGER])?;
            let (digits, rest) = rest.split_at(rest.iter().take(10).position(|byte| *byte < 0x80)? + 1);
            *bytes = rest;
            let zigzag = digits.iter().rev().fold(0u64, |value, byte| value << 7 | u64::from(byte & 0x7f));
            Some(i64::from(((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64)) as i32))
        };
        let [page_type, uncompressed_bytes, stored_bytes, checksum] = [(); 4].map(|()| integer(&mut bytes));
        let values = bytes
            .split_first()
            .filter(|(field, _)| **field & 0x0f == STRUCT)
            .and_then(|(_, mut rest)| integer(&mut rest));
        PageSizes {
            is_dictionary: page_type == Some(DICTIONARY_PAGE),
            uncompressed_bytes: uncompressed_bytes.unwrap_or(0),
            stored_bytes: stored_bytes.unwrap_or(0),
            checksum: checksum.map(|checksum| checksum as u32),
            values: values.unwrap_or(0),
        }
    }
}

/// A reader that starts at a page header. The decoder also creates readers elsewhere, but does not use them.
pub(super) struct HeaderReader {
    chunks: Chunks,
    start: u64,
    position: u64,
    buffer: Bytes,
}

impl Read for HeaderReader {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        if self.buffer.is_empty() {
            let (start, position) = (self.start, self.position);
            let read = |state: &mut State| match position == start {
                true => state.header_from(start),
                false => state.bytes_from(position, 1),
            };
            self.buffer = self.chunks.access(read).map_err(std::io::Error::other)?;
        }
        let count = out.len().min(self.buffer.len());
        self.buffer.copy_to_slice(&mut out[..count]);
        self.position += count as u64;
        Ok(count)
    }
}

impl Length for Chunks {
    fn len(&self) -> u64 {
        self.state().size
    }
}

impl ChunkReader for Chunks {
    type T = HeaderReader;

    fn get_read(&self, start: u64) -> std::result::Result<HeaderReader, ParquetError> {
        Ok(HeaderReader { chunks: self.clone(), start, position: start, buffer: Bytes::new() })
    }

    fn get_bytes(&self, start: u64, length: usize) -> std::result::Result<Bytes, ParquetError> {
        self.access(|state| state.page(start, length))
    }
}
