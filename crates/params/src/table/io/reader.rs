//! Random access to the rows of a safetensors file.

use super::{MAX_IO_BYTES, cannot_read, check_tensor, checksum_of_open_file, tensors_of};
use crate::table::{Storage, TableSpec};
use crate::{Error, Result};
use safetensors::tensor::Metadata;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The maximum size of a header, which is also the limit of the safetensors library.
const MAX_HEADER_BYTES: u64 = 100_000_000;

/// The largest gap between two rows that are fetched with one read.
const MAX_GAP_BYTES: usize = 4096;

/// An open file of tables, from which threads can read rows concurrently.
#[derive(Debug)]
pub struct TablesReader {
    file: File,
    path: PathBuf,
    metadata: Metadata,
    /// The offset of the first tensor.
    data_offset: u64,
    /// The modification time before the file was verified.
    verified_time: Option<SystemTime>,
}

impl TablesReader {
    /// Opens a file after `verify` has accepted its [`checksum`](super::checksum).
    ///
    /// # Errors
    /// Returns the error of `verify`, or [`Error::Io`] or [`Error::Damaged`] naming the path.
    pub fn open(path: &Path, verify: &dyn Fn(&str) -> Result<()>) -> Result<TablesReader> {
        let file = File::open(path).map_err(cannot_read(path))?;
        let verified_time = modification_time(&file);
        verify(&checksum_of_open_file(&file, path)?)?;
        Ok(TablesReader { verified_time, ..TablesReader::read_header(file, path)? })
    }

    /// Opens a file that has just been written or verified.
    ///
    /// # Errors
    /// Returns [`Error::Io`] or [`Error::Damaged`] naming the path.
    pub fn open_unverified(path: &Path) -> Result<TablesReader> {
        TablesReader::read_header(File::open(path).map_err(cannot_read(path))?, path)
    }

    fn read_header(file: File, path: &Path) -> Result<TablesReader> {
        let damaged = |problem: &str| Error::Damaged(format!("{}: {problem}", path.display()));
        let (length, mut prefix) = (file.metadata().map_err(cannot_read(path))?.len(), [0; 8]);
        file.read_exact_at(&mut prefix, 0).map_err(|_| damaged("the header is truncated"))?;
        let header_bytes = u64::from_le_bytes(prefix);
        if header_bytes > length.saturating_sub(8).min(MAX_HEADER_BYTES) {
            return Err(damaged("invalid header length"));
        }
        let mut header = vec![0; header_bytes as usize];
        file.read_exact_at(&mut header, 8).map_err(cannot_read(path))?;
        let metadata: Metadata =
            serde_json::from_slice(&header).map_err(|error| damaged(&format!("invalid header: {error}")))?;
        let data_offset = 8 + header_bytes;
        if length - data_offset != metadata.data_len() as u64 {
            return Err(damaged("the file is incomplete: its length does not match its header"));
        }
        Ok(TablesReader { file, path: path.into(), metadata, data_offset, verified_time: None })
    }

    /// Returns the `result` of a read, unless the file has been overwritten in place, as by `cp`.
    fn unless_overwritten(&self, result: std::io::Result<()>) -> Result<()> {
        if self.verified_time.is_some_and(|time| modification_time(&self.file) != Some(time)) {
            let path = self.path.display();
            return Err(Error::Damaged(format!(
                "{path}: it was overwritten while it was read; run the command again"
            )));
        }
        result.map_err(cannot_read(&self.path))
    }

    /// Returns the file offset of a tensor of the table `spec`.
    fn offset(&self, spec: &TableSpec, name: &str, shape: &[usize]) -> Result<u64> {
        let source = self.path.display().to_string();
        let info = self
            .metadata
            .info(name)
            .ok_or_else(|| Error::Damaged(format!("{source}: table {name} is missing")))?;
        check_tensor(&source, name, (info.dtype, &info.shape), (spec.element, shape))?;
        Ok(self.data_offset + info.data_offsets.0 as u64)
    }

    /// Allocates `rows` rows of the table `spec`, after checking that the file has a table of its shape.
    fn allocate_rows(&self, spec: &TableSpec, rows: usize) -> Result<Storage> {
        tensors_of(spec).iter().try_for_each(|(name, shape, _)| self.offset(spec, name, shape).map(drop))?;
        let mut values = Storage::zeroed(spec.element, rows * spec.stride());
        dunlin_os::memory::prefer_huge_pages(values.bytes_mut());
        Ok(values)
    }

    /// Reads the whole table `spec`.
    ///
    /// # Errors
    /// Returns the errors of [`TablesReader::read_rows`].
    pub fn read_table(&self, spec: &TableSpec) -> Result<Storage> {
        let mut values = self.allocate_rows(spec, spec.rows)?;
        self.read_table_into(spec, &mut values).map(|()| values)
    }

    /// Works like [`TablesReader::read_table`], for existing `values` of the table.
    ///
    /// # Errors
    /// Returns the errors of [`TablesReader::read_rows`].
    pub fn read_table_into(&self, spec: &TableSpec, values: &mut Storage) -> Result<()> {
        if spec.parts.is_empty() {
            return self.read_rows_into(spec, &mut (0..spec.rows), values);
        }
        for (name, shape, first) in tensors_of(spec) {
            let bytes = spec.element.bytes();
            let part = &mut values.bytes_mut()[first * bytes..][..shape.iter().product::<usize>() * bytes];
            self.unless_overwritten(self.file.read_exact_at(part, self.offset(spec, name, &shape)?))?;
        }
        Ok(())
    }

    /// Reads `rows` of the table `spec` into consecutive padded rows. Ascending rows need the fewest reads.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if the table is missing, has another shape or type, or lacks a row, and
    /// [`Error::Io`] if reading fails.
    pub fn read_rows(
        &self,
        spec: &TableSpec,
        rows: &mut dyn ExactSizeIterator<Item = usize>,
    ) -> Result<Storage> {
        let mut values = self.allocate_rows(spec, rows.len())?;
        self.read_rows_into(spec, rows, &mut values).map(|()| values)
    }

    fn read_rows_into(
        &self,
        spec: &TableSpec,
        rows: &mut dyn Iterator<Item = usize>,
        values: &mut Storage,
    ) -> Result<()> {
        let offset = self.offset(spec, &spec.name, &[spec.rows, spec.width])?;
        let (row_bytes, padded_bytes) = (spec.width * spec.element.bytes(), spec.bytes_per_row());
        let (mut targets, mut rows) = (values.bytes_mut().chunks_mut(padded_bytes), rows.peekable());
        let (mut batch, mut buffer) = (Vec::new(), Vec::new());
        while let Some(first) = rows.next() {
            let mut last = first;
            batch.clear();
            batch.push(first);
            while let Some(row) = rows.next_if(|row| {
                *row > last
                    && (row - last - 1) * row_bytes <= MAX_GAP_BYTES
                    && (row - first) * row_bytes < MAX_IO_BYTES
            }) {
                batch.push(row);
                last = row;
            }
            if last >= spec.rows {
                return Err(Error::Damaged(format!("table {} has no row {last}", spec.name)));
            }
            let length = (last + 1 - first) * row_bytes;
            buffer.resize(buffer.len().max(length), 0);
            let read = self.file.read_exact_at(&mut buffer[..length], offset + (first * row_bytes) as u64);
            read.or_else(|error| self.unless_overwritten(Err(error)))?;
            for (row, target) in batch.iter().zip(&mut targets) {
                target[..row_bytes].copy_from_slice(&buffer[(row - first) * row_bytes..][..row_bytes]);
            }
        }
        self.unless_overwritten(Ok(()))
    }
}

fn modification_time(file: &File) -> Option<SystemTime> {
    file.metadata().ok()?.modified().ok()
}
