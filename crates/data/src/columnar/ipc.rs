//! Record batches from the Arrow IPC file and stream formats.

use super::file::{Batches, DecodedSize, VALUE_BYTES, read_footer, read_more, read_range};
use crate::decode_errors::decode_error;
use crate::storage;
use arrow_buffer::Buffer;
use arrow_ipc::reader::{FileDecoder, StreamReader};
use arrow_ipc::{Block, MetadataVersion};
use arrow_schema::{ArrowError, SchemaRef};
use dunlin_error::{Error, Result};
use std::io::{BufReader, ErrorKind, Read};
use std::ops::Range;

/// The footer of an IPC file.
pub(super) struct IpcFile {
    pub(super) schema: SchemaRef,
    /// The position of each batch.
    pub(super) starts: Vec<u64>,
    version: MetadataVersion,
    dictionaries: Vec<(Block, Range<u64>)>,
    batches: Vec<(Block, Range<u64>)>,
}

impl IpcFile {
    pub(super) fn open(name: &str, size: u64) -> Result<IpcFile> {
        let bytes = read_footer(name, size, b"ARROW1")?;
        let footer = arrow_ipc::root_as_footer(&bytes).map_err(decode_error)?;
        let schema = footer.schema().ok_or_else(|| decode_error("it has no schema"))?;
        if !schema.endianness().equals_to_target_endianness() {
            return Err(Error::Data(format!("{name}: big-endian Arrow files are not supported")));
        }
        let with_byte_range = |block: &Block| {
            let [start, header, body] = [block.offset(), block.metaDataLength().into(), block.bodyLength()]
                .map(|value| u64::try_from(value).unwrap_or(u64::MAX));
            match start.saturating_add(header).saturating_add(body) {
                end if end < size => Ok((*block, start..end)),
                _ => Err(decode_error("a batch lies outside the file")),
            }
        };
        let blocks = footer.recordBatches().ok_or_else(|| decode_error("it has no list of batches"))?;
        let batches: Vec<_> = blocks.iter().map(with_byte_range).collect::<Result<_>>()?;
        if !batches.is_sorted_by(|(_, a), (_, b)| a.end <= b.start) {
            return Err(decode_error("its batches overlap"));
        }
        Ok(IpcFile {
            schema: arrow_ipc::convert::try_fb_to_schema(schema).map_err(decode_error)?.into(),
            starts: batches.iter().map(|(_, bytes)| bytes.start).collect(),
            version: footer.version(),
            dictionaries: footer
                .dictionaries()
                .into_iter()
                .flatten()
                .map(with_byte_range)
                .collect::<Result<_>>()?,
            batches,
        })
    }

    /// Estimates the decoded size from the header of the largest batch.
    pub(super) fn decoded_size(&self, name: &str) -> Result<DecodedSize> {
        let Some((block, bytes)) = self.batches.iter().max_by_key(|(_, bytes)| bytes.end - bytes.start)
        else {
            return Ok(DecodedSize::default());
        };
        let header = read_range(name, bytes.start..bytes.start + block.metaDataLength() as u64)?;
        // The message follows its length, and in all but the oldest files a continuation marker.
        let message = header.strip_prefix(&[0xff; 4]).unwrap_or(&header).get(4..).unwrap_or_default();
        let batch = arrow_ipc::root_as_message(message).map_err(decode_error)?.header_as_record_batch();
        let batch = batch.ok_or_else(|| decode_error("a batch has no header"))?;
        let values: f64 = batch.nodes().into_iter().flatten().map(|node| node.length() as f64).sum();
        let (stored, decoded) = ((bytes.end - bytes.start) as f64, values * VALUE_BYTES as f64);
        let decompressed = if batch.compression().is_some() { decoded } else { 0.0 };
        Ok(DecodedSize { expansion: decoded / stored, indivisible_bytes: (stored + decompressed) as u64 })
    }

    /// Returns the `columns` of a non-empty range of batches, which it fetches with one read.
    pub(super) fn batches<'a>(
        &'a self,
        name: &'a str,
        range: Range<usize>,
        columns: &[usize],
    ) -> Result<Batches<'a>> {
        let mut decoder =
            FileDecoder::new(self.schema.clone(), self.version).with_projection(columns.to_vec());
        for (block, bytes) in &self.dictionaries {
            decoder
                .read_dictionary(block, &Buffer::from_vec(read_range(name, bytes.clone())?))
                .map_err(decode_error)?;
        }
        let mut position = self.starts[range.start];
        let mut reader = storage::open_range(name, position..self.batches[range.end - 1].1.end)?;
        Ok(Box::new(self.batches[range].iter().map(move |(block, bytes)| {
            let mut gap = reader.by_ref().take(bytes.start - std::mem::replace(&mut position, bytes.end));
            std::io::copy(&mut gap, &mut std::io::sink()).map_err(Error::io(name))?;
            let mut buffer = Vec::new();
            read_more(name, &mut reader, bytes.end - bytes.start, &mut buffer)?;
            let batch = decoder.read_record_batch(block, &Buffer::from_vec(buffer)).map_err(decode_error)?;
            batch.ok_or_else(|| decode_error("a batch has no header"))
        })))
    }
}

fn open_stream(
    name: &str,
    size: u64,
    columns: Option<Vec<usize>>,
) -> Result<StreamReader<impl Read + use<>>> {
    let reader = BufReader::new(storage::open_range(name, 0..size)?);
    StreamReader::try_new(reader, columns).map_err(|error| stream_error(name, error))
}

fn stream_error(name: &str, error: ArrowError) -> Error {
    match error {
        ArrowError::IoError(_, cause)
            if !matches!(cause.kind(), ErrorKind::UnexpectedEof | ErrorKind::InvalidData) =>
        {
            Error::io(name)(cause)
        }
        other => decode_error(other),
    }
}

pub(super) fn stream_schema(name: &str, size: u64) -> Result<SchemaRef> {
    Ok(open_stream(name, size, None)?.schema())
}

pub(super) fn stream_batches<'a>(name: &'a str, size: u64, columns: &[usize]) -> Result<Batches<'a>> {
    let batches = open_stream(name, size, Some(columns.to_vec()))?;
    Ok(Box::new(batches.map(move |batch| batch.map_err(|error| stream_error(name, error)))))
}
