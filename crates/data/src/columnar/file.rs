//! A file of record batches in any of the supported formats, or a DataFrame.

use super::ipc::{self, IpcFile};
use super::parquet::ParquetFile;
use super::warnings::{FileChecks, FileWarnings};
use crate::container::{Container, detect};
use crate::decode_errors::{add_location, catch_panic, decode_error};
use crate::splits::FileRange;
use crate::{Reader, Scratch, storage};
use arrow_array::RecordBatch;
use arrow_schema::SchemaRef;
use dunlin_error::{Error, Result};
use dunlin_os::fs::scratch_dir;
use std::io::Read;
use std::ops::Range;

/// The number of bytes at the end of a file that are fetched by the first read. They usually include the
/// whole footer.
const TAIL_BYTES: u64 = 64 << 10;
/// The number of rows in a batch of a DataFrame. Its first batch is decoded several times, to find the columns' types.
const FRAME_BATCH_ROWS: usize = 8192;

/// Record batches. A decoding error is an [`Error::Damaged`] that does not name the file.
pub(crate) type Batches<'a> = Box<dyn Iterator<Item = Result<RecordBatch>> + 'a>;

/// Returns the `batches`, or their error as the only item.
pub(super) fn or_error(batches: Result<Batches>) -> Batches {
    batches.unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))
}

/// Whether the caller expects to use all selected rows or only the first ones, which need smaller reads.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ReadMode {
    FirstRows,
    AllRows,
}

/// Returns the position nearest to `offset` at which a file of this `size` can be divided.
pub(crate) fn nearest_batch_start(name: &str, size: u64, offset: u64) -> u64 {
    // If the file cannot be opened, the split that gets it reports the error.
    let starts = BatchFile::open(name, size).map(|file| file.starts().to_vec()).unwrap_or_default();
    let candidates = [0].into_iter().chain(starts.into_iter().skip(1)).chain([size]);
    candidates.min_by_key(|start| start.abs_diff(offset)).unwrap_or(0)
}

/// The bytes that a decoded value is assumed to take.
pub(crate) const VALUE_BYTES: u64 = 8;

/// An estimate of the memory for decoding a file.
#[derive(Default)]
pub(crate) struct DecodedSize {
    /// The ratio of the size of the values to that of the file; 0 if it is unknown.
    pub(crate) expansion: f64,
    /// The memory for the largest part that can only be read as a whole.
    pub(super) indivisible_bytes: u64,
}

/// A limit on the memory for reading.
#[derive(Clone, Debug)]
pub(crate) struct MemoryBudget {
    bytes: u64,
    /// The directory for data that exceeds the limit.
    pub(super) scratch: Scratch,
}

impl MemoryBudget {
    pub(crate) fn of(reader: Reader) -> Option<MemoryBudget> {
        let scratch = || reader.options.scratch().cloned().unwrap_or_else(|| Scratch::new(&scratch_dir()));
        reader.memory_budget.map(|bytes| MemoryBudget { bytes, scratch: scratch() })
    }

    /// Returns the bytes that a decoder may hold at once.
    pub(crate) fn for_decoding(&self) -> u64 {
        self.bytes / 2
    }
}

/// Returns the error for a `part` of the file `name` that takes `bytes` to decode. `advice` says how to write the file instead.
pub(super) fn exceeds_budget(name: &str, part: &str, bytes: u64, advice: &str) -> Error {
    Error::Usage(format!(
        "{name}: {part} takes about {} MB, which is too much for --memory; raise that to {} MB, or write the file {advice}",
        bytes.div_ceil(1_000_000),
        bytes.div_ceil(500_000)
    ))
}

/// An open file whose schema has been read.
pub(crate) struct BatchFile<'a> {
    pub(crate) name: &'a str,
    size: u64,
    contents: Contents,
    pub(super) checks: FileChecks<'a>,
}

enum Contents {
    Parquet(ParquetFile),
    IpcFile(IpcFile),
    IpcStream(SchemaRef),
    Frame(RecordBatch),
}

impl<'a> BatchFile<'a> {
    pub(crate) fn open(name: &'a str, size: u64) -> Result<BatchFile<'a>> {
        let contents = catch_panic(|| match detect(name, size)? {
            Some(Container::Parquet) => ParquetFile::open(name, size).map(Contents::Parquet),
            Some(Container::IpcFile) => IpcFile::open(name, size).map(Contents::IpcFile),
            Some(Container::IpcStream) => ipc::stream_schema(name, size).map(Contents::IpcStream),
            None => Err(Error::Data(format!(
                "{name}: not a Parquet or Arrow file, unlike the first file of the dataset; remove it, or select \
                 the files with a pattern such as '*.parquet'"
            ))),
        });
        let contents = contents.map_err(|error| match error {
            // Polars writes this type, which the Arrow format does not define.
            Error::Damaged(cause) if cause.contains("bit width of 128") => Error::Data(format!(
                "{name}: 128-bit integers are not supported in Arrow files, even in an ignored column; cast them to decimals or text"
            )),
            other => add_location(name, other),
        })?;
        Ok(BatchFile { name, size, contents, checks: FileChecks::new(name) })
    }

    pub(crate) fn schema(&self) -> &SchemaRef {
        match &self.contents {
            Contents::Parquet(file) => &file.schema,
            Contents::IpcFile(file) => &file.schema,
            Contents::IpcStream(schema) => schema,
            Contents::Frame(frame) => frame.schema_ref(),
        }
    }

    /// Returns the positions of the columns, except for the unnamed index that pandas writes.
    pub(crate) fn named_columns(&self) -> Vec<usize> {
        super::schema::keys(self.schema()).into_iter().map(|(_, position)| position).collect()
    }

    pub(crate) fn has_rows(&self) -> Result<bool> {
        let first = self.batches(&(0..self.size), &[], ReadMode::FirstRows).next().transpose();
        first.map(|batch| batch.is_some()).map_err(|error| add_location(self.name, error))
    }

    /// Returns whether the `column` at this position is null in all batches that start in `bytes`.
    pub(super) fn has_only_nulls(&self, bytes: &Range<u64>, column: usize) -> Result<bool> {
        for batch in self.batches(bytes, &[column], ReadMode::FirstRows) {
            let batch = batch.map_err(|error| add_location(self.name, error))?;
            if batch.column(0).logical_null_count() < batch.num_rows() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the warnings about the values in the batches that have been read.
    pub(crate) fn take_warnings(&self) -> FileWarnings {
        self.checks.take_warnings()
    }

    /// Estimates the decoded size from the metadata. A stream has no list of its batches.
    pub(crate) fn decoded_size(&self) -> Result<DecodedSize> {
        catch_panic(|| match &self.contents {
            Contents::Parquet(file) => Ok(file.decoded_size()),
            Contents::IpcFile(file) => file.decoded_size(self.name),
            Contents::IpcStream(_) | Contents::Frame(_) => Ok(DecodedSize::default()),
        })
    }

    /// Estimates the memory that a thread needs to decode all columns.
    pub(crate) fn decoder_bytes(&self) -> Result<u64> {
        let pages = match &self.contents {
            Contents::Parquet(file) => catch_panic(|| Ok(file.decoder_bytes(self.name)))?,
            _ => 0,
        };
        Ok(pages.saturating_add(self.decoded_size()?.indivisible_bytes))
    }

    /// Opens the file of `range`, and checks that every part that can only be read whole fits in half of a memory
    /// `budget`.
    pub(crate) fn open_within_budget(
        range: &FileRange<'a>,
        budget: Option<&MemoryBudget>,
    ) -> Result<BatchFile<'a>> {
        if let Some(frame) = range.frame {
            return Ok(BatchFile {
                name: range.name,
                size: range.size,
                contents: Contents::Frame(frame.clone()),
                checks: FileChecks::new(range.name),
            });
        }
        let mut file = BatchFile::open(range.name, range.size)?;
        let Some(budget) = budget else { return Ok(file) };
        if let Contents::Parquet(parquet) = &mut file.contents {
            parquet.budget = Some(budget.clone());
        }
        let bytes = file.decoded_size().map_err(|error| add_location(file.name, error))?.indivisible_bytes;
        if bytes <= budget.for_decoding() {
            return Ok(file);
        }
        let (part, advice) = match file.contents {
            Contents::Parquet(_) => {
                ("its metadata", "with the features in one list column, or with fewer row groups")
            }
            _ => ("a record batch", "as Parquet or with smaller batches"),
        };
        Err(exceeds_budget(file.name, part, bytes, advice))
    }

    /// Returns the ascending positions of the parts that can be read separately.
    fn starts(&self) -> &[u64] {
        match &self.contents {
            Contents::Parquet(file) => &file.starts,
            Contents::IpcFile(file) => &file.starts,
            Contents::IpcStream(_) | Contents::Frame(_) => &[0],
        }
    }

    fn parts_in(&self, bytes: &Range<u64>) -> Range<usize> {
        let index = |position: u64| self.starts().partition_point(|start| *start < position);
        index(bytes.start)..index(bytes.end)
    }

    /// Returns the non-empty batches that start in `bytes`, with the `columns` at these ascending positions.
    pub(crate) fn batches<'b>(
        &'b self,
        bytes: &Range<u64>,
        columns: &'b [usize],
        read_mode: ReadMode,
    ) -> Batches<'b> {
        let parts = self.parts_in(bytes);
        let result = catch_panic(|| match &self.contents {
            _ if parts.is_empty() => Ok(Box::new(std::iter::empty()) as Batches),
            Contents::Parquet(file) => Ok(file.batches(self.name, parts, columns, read_mode, &self.checks)),
            Contents::IpcFile(file) => file.batches(self.name, parts, columns),
            Contents::IpcStream(_) => ipc::stream_batches(self.name, self.size, columns),
            Contents::Frame(frame) => {
                let (frame, rows) = (frame.project(columns).map_err(decode_error)?, frame.num_rows());
                let starts = (0..rows).step_by(FRAME_BATCH_ROWS);
                Ok(Box::new(
                    starts.map(move |start| Ok(frame.slice(start, FRAME_BATCH_ROWS.min(rows - start)))),
                ))
            }
        });
        let mut batches = or_error(result);
        let checked_batches =
            std::iter::from_fn(move || catch_panic(|| batches.next().transpose()).transpose());
        let with_rows =
            checked_batches.filter(|batch| !batch.as_ref().is_ok_and(|batch| batch.num_rows() == 0));
        Box::new(with_rows.inspect(move |batch| {
            for (array, column) in batch.iter().flat_map(RecordBatch::columns).zip(columns) {
                self.checks.check_directory(self.schema().field(*column), array);
            }
        }))
    }

    /// Formats the file name and row number for a message. `row` is zero-based, and counts from the first
    /// batch at or after the byte position `start`.
    pub(super) fn location(&self, start: u64, row: usize) -> String {
        let earlier_rows = match &self.contents {
            // The rows of a DataFrame count from 0, as in `iloc`.
            Contents::Frame(_) => return format!("{}, row {row}", self.name),
            Contents::Parquet(file) => file.rows_before(self.parts_in(&(0..start)).end),
            _ => {
                let batches = self.batches(&(0..start), &[], ReadMode::AllRows);
                batches.map_while(Result::ok).map(|batch| batch.num_rows() as u64).sum()
            }
        };
        format!("{}: row {}", self.name, earlier_rows.saturating_add(row as u64 + 1))
    }
}

/// Appends the next `count` bytes of `reader`, which reads the file `name`, to `buffer`.
pub(super) fn read_more(name: &str, reader: impl Read, count: u64, buffer: &mut Vec<u8>) -> Result<()> {
    buffer.try_reserve_exact(count as usize).map_err(decode_error)?;
    match reader.take(count).read_to_end(buffer).map_err(Error::io(name))? as u64 == count {
        true => Ok(()),
        false => Err(decode_error("unexpected end of file")),
    }
}

pub(super) fn read_range(name: &str, bytes: Range<u64>) -> Result<Vec<u8>> {
    let mut buffer = Vec::new();
    read_more(name, storage::open_range(name, bytes.clone())?, bytes.end - bytes.start, &mut buffer)?;
    Ok(buffer)
}

/// Returns the footer of a file that ends with the footer, its 32-bit length and `magic`.
pub(super) fn read_footer(name: &str, size: u64, magic: &[u8]) -> Result<Vec<u8>> {
    let mut tail = read_range(name, size.saturating_sub(TAIL_BYTES)..size)?;
    let split = tail.strip_suffix(magic).and_then(|rest| rest.split_last_chunk());
    let (rest, length) = split.ok_or_else(|| decode_error("it has no footer"))?;
    let (available, length) = (rest.len(), u32::from_le_bytes(*length) as usize);
    let tail_start = size - tail.len() as u64;
    tail.truncate(available);
    if length <= available {
        return Ok(tail.split_off(available - length));
    }
    let start = tail_start.checked_sub((length - available) as u64);
    let mut footer =
        read_range(name, start.ok_or_else(|| decode_error("invalid footer length"))?..tail_start)?;
    footer.append(&mut tail);
    Ok(footer)
}
