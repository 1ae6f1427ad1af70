//! Storage of tables in the safetensors format, with checksums and atomic file writes.

mod reader;
mod shared_file;

pub use reader::TablesReader;
pub use shared_file::{SharedFile, WrittenRange};

use crate::table::{Element, Params, Replica, TableSpec, Type};
use crate::{Error, Result};
use dunlin_math::checksum::update_checksum;
use dunlin_os::fs::AtomicFile;
use safetensors::tensor::{Dtype, Metadata, SafeTensors, TensorInfo};
use std::fs::File;
use std::hash::Hasher;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use twox_hash::XxHash3_64;

/// Name of the file that holds a trained model's tables.
pub const MODEL: &str = "model.safetensors";

/// Serializes the tables that `filter` accepts. Each becomes a (rows, width) tensor under its name, or one
/// tensor per part.
///
/// # Errors
/// Returns [`Error::Damaged`] if serialization fails, which indicates a bug.
pub fn to_bytes(params: &Params, filter: impl Fn(&Replica) -> bool) -> Result<Vec<u8>> {
    let layout = layout_of(params, &filter)?;
    let mut bytes = Vec::with_capacity(layout.length as usize);
    write_layout(params, layout, &mut |chunk| {
        bytes.extend_from_slice(chunk);
        Ok(())
    })?;
    Ok(bytes)
}

/// Returns the length of the result of [`to_bytes`] for tables with these `specs`.
///
/// # Errors
/// Returns the errors of [`to_bytes`].
pub fn serialized_size(specs: &[&TableSpec]) -> Result<usize> {
    Ok(FileLayout::new(specs.iter().copied().enumerate())?.length as usize)
}

/// Replaces `path` atomically with the result of [`to_bytes`] for the saved tables, and returns its [`checksum`].
///
/// # Errors
/// Returns [`Error::Io`] naming the path.
pub fn write_saved(path: &Path, params: &Params) -> Result<String> {
    let (mut output, mut hasher) = (AtomicFile::create(path).map_err(cannot_write(path))?, XxHash3_64::new());
    write_chunks(params, &|replica| replica.spec.saved, &mut |bytes| {
        update_checksum(&mut hasher, bytes);
        output.file().write_all(bytes).map_err(cannot_write(path))
    })?;
    output.commit().map_err(cannot_write(path))?;
    Ok(format!("{:016x}", hasher.finish()))
}

/// Passes the result of [`to_bytes`] to `write` in small chunks, without holding a copy of the tables.
///
/// # Errors
/// Returns the errors of `write` and of [`to_bytes`].
pub fn write_chunks(
    params: &Params,
    filter: &dyn Fn(&Replica) -> bool,
    write: &mut dyn FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    write_layout(params, layout_of(params, filter)?, write)
}

fn layout_of(params: &Params, filter: &dyn Fn(&Replica) -> bool) -> Result<FileLayout> {
    let tables = params.replicas.iter().enumerate().filter(|(_, replica)| filter(replica));
    FileLayout::new(tables.map(|(table, replica)| (table, &replica.spec)))
}

fn write_layout(params: &Params, file: FileLayout, write: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
    let FileLayout { header: mut bytes, tensors, .. } = file;
    for layout in tensors {
        let values = &params.replicas[layout.table].values.bytes()[layout.first_byte..];
        for row in values[..layout.rows * layout.padded_bytes].chunks(layout.padded_bytes.max(1)) {
            for chunk in row[..layout.bytes].chunks(MAX_IO_BYTES) {
                bytes.extend_from_slice(chunk);
                if bytes.len() >= MAX_IO_BYTES {
                    write(&bytes)?;
                    bytes.clear();
                }
            }
        }
    }
    write(&bytes)
}

/// Returns the name, shape and first element of each tensor that a table is saved as.
fn tensors_of(spec: &TableSpec) -> Vec<(&str, Vec<usize>, usize)> {
    if spec.parts.is_empty() {
        return vec![(&spec.name, vec![spec.rows, spec.width], 0)];
    }
    let mut offset = 0;
    let mut tensors = Vec::new();
    for (name, shape) in &spec.parts {
        tensors.push((&**name, shape.clone(), offset));
        offset += shape.iter().product::<usize>();
    }
    tensors
}

/// Loads the tables of `params` that `filter` accepts from the output of [`to_bytes`].
///
/// # Errors
/// Returns [`Error::Damaged`], naming `source` and the table, if a table is missing or has another shape or
/// type.
pub fn from_bytes(
    bytes: &[u8],
    source: &str,
    params: &mut Params,
    filter: impl Fn(&Replica) -> bool,
) -> Result<()> {
    let tensors = SafeTensors::deserialize(bytes).map_err(|e| damaged(source, e))?;
    for replica in params.replicas.iter_mut().filter(|replica| filter(replica)) {
        let spec = replica.spec.clone();
        for (name, expected, first_element) in tensors_of(&spec) {
            let tensor = tensors.tensor(name).map_err(|e| damaged(&format!("{source}: table {name}"), e))?;
            check_tensor(source, name, (tensor.dtype(), tensor.shape()), (spec.element, &expected))?;
            if !spec.parts.is_empty() {
                let start = first_element * spec.element.bytes();
                replica.values.bytes_mut()[start..][..tensor.data().len()].copy_from_slice(tensor.data());
                continue;
            }
            match spec.element {
                Type::F32 => read_padded::<f32>(replica, tensor.data(), |b| {
                    f32::from_le_bytes([b[0], b[1], b[2], b[3]])
                }),
                Type::I32 => read_padded::<i32>(replica, tensor.data(), |b| {
                    i32::from_le_bytes([b[0], b[1], b[2], b[3]])
                }),
                Type::F64 => read_padded::<f64>(replica, tensor.data(), |b| {
                    f64::from_le_bytes([b[0], b[1], b[2], b[3], b[4], b[5], b[6], b[7]])
                }),
            }
        }
    }
    Ok(())
}

fn check_tensor(
    source: &str,
    name: &str,
    found: (Dtype, &[usize]),
    (element, expected): (Type, &[usize]),
) -> Result<()> {
    match found == (dtype(element), expected) {
        true => Ok(()),
        false => Err(Error::Damaged(format!(
            "{source}: table {name} is {found:?}, but this run expects {expected:?}"
        ))),
    }
}

fn damaged(description: &str, error: safetensors::SafeTensorError) -> Error {
    Error::Damaged(format!("{description}: {error}"))
}

fn dtype(element: Type) -> Dtype {
    match element {
        Type::F32 => Dtype::F32,
        Type::F64 => Dtype::F64,
        Type::I32 => Dtype::I32,
    }
}

fn read_padded<T: Element>(replica: &mut Replica, bytes: &[u8], read: impl Fn(&[u8]) -> T) {
    let (stride, width) = (replica.spec.stride(), replica.spec.width);
    let Some(values) = T::slot_mut(&mut replica.values) else { return };
    let rows = values.as_mut_slice().chunks_mut(stride).zip(bytes.chunks(width * size_of::<T>()));
    for (row, bytes) in rows {
        row.iter_mut().zip(bytes.chunks(size_of::<T>())).for_each(|(value, bytes)| *value = read(bytes));
    }
}

/// A writer that streams rows into a file in the format of [`to_bytes`], for tables that no rank holds in
/// full.
#[derive(Debug)]
pub struct TablesFile {
    output: AtomicFile,
    writer: RowWriter,
}

/// A handle for writing rows into a [`TablesFile`]. Each process that shares the file has its own.
#[derive(Debug)]
pub struct RowWriter {
    shared: SharedFile,
    /// The location of each table in the file; `None` if it is not saved.
    layouts: Vec<Option<TensorLayout>>,
    /// The length of the finished file.
    length: u64,
}

/// The maximum size of one read or write, unless a single row is larger.
const MAX_IO_BYTES: usize = 1 << 20;

/// The header of a file, its tensors in file order, and its length.
#[derive(Debug)]
struct FileLayout {
    header: Vec<u8>,
    tensors: Vec<TensorLayout>,
    length: u64,
}

/// The location of a tensor in its table and in the file. A part of a table counts as one row.
#[derive(Clone, Copy, Debug)]
struct TensorLayout {
    table: usize,
    first_byte: usize,
    offset: u64,
    rows: usize,
    /// The size of a row in the file and in the table.
    bytes: usize,
    padded_bytes: usize,
}

impl FileLayout {
    /// Lays out `tables`, which are given with their indices.
    fn new<'a>(tables: impl Iterator<Item = (usize, &'a TableSpec)>) -> Result<FileLayout> {
        let mut order = Vec::new();
        for (table, spec) in tables {
            order.extend(tensors_of(spec).into_iter().map(|tensor| (table, spec, tensor)));
        }
        // Use the order of the safetensors library, which keeps elements aligned: widest type first, then by name.
        order.sort_by_key(|(_, spec, (name, ..))| (std::cmp::Reverse(dtype(spec.element)), *name));
        let (mut infos, mut tensors, mut end) = (Vec::new(), Vec::new(), 0);
        for (table, spec, (name, shape, first_element)) in order {
            let (start, element_bytes) = (end, spec.element.bytes());
            end += shape.iter().product::<usize>() * element_bytes;
            let (rows, bytes, padded_bytes) = match spec.parts.is_empty() {
                true => (spec.rows, spec.width * element_bytes, spec.bytes_per_row()),
                false => (1, end - start, end - start),
            };
            let (first_byte, offset) = (first_element * element_bytes, start as u64);
            tensors.push(TensorLayout { table, first_byte, offset, rows, bytes, padded_bytes });
            infos.push((
                name.into(),
                TensorInfo { dtype: dtype(spec.element), shape, data_offsets: (start, end) },
            ));
        }
        let metadata = Metadata::new(None, infos).map_err(|e| damaged("model", e))?;
        let mut text = serde_json::to_vec(&metadata).map_err(|e| Error::Damaged(e.to_string()))?;
        text.resize(text.len().next_multiple_of(8), b' ');
        let header = [&(text.len() as u64).to_le_bytes()[..], &text].concat();
        let data_offset = header.len() as u64;
        tensors.iter_mut().for_each(|tensor| tensor.offset += data_offset);
        Ok(FileLayout { header, tensors, length: data_offset + end as u64 })
    }

    /// Lays out the saved tables among `specs` for a [`RowWriter`], and returns the tensor of each table.
    fn for_rows(specs: &[&TableSpec]) -> Result<(FileLayout, Vec<Option<TensorLayout>>)> {
        if let Some(spec) = specs.iter().find(|spec| spec.saved && !spec.parts.is_empty()) {
            return Err(Error::Usage(format!(
                "table {} has parts, so it cannot be saved by rows",
                spec.name
            )));
        }
        let layout = FileLayout::new(specs.iter().copied().enumerate().filter(|(_, spec)| spec.saved))?;
        let tensor_of = |table| layout.tensors.iter().find(|tensor| tensor.table == table).copied();
        let layouts = (0..specs.len()).map(tensor_of).collect();
        Ok((layout, layouts))
    }
}

impl TablesFile {
    /// Creates a file for the saved tables among `specs`. Rows that are never written are zero.
    ///
    /// # Errors
    /// Returns [`Error::Io`] naming the path.
    pub fn create(path: &Path, specs: &[&TableSpec]) -> Result<TablesFile> {
        let (FileLayout { header, length, .. }, layouts) = FileLayout::for_rows(specs)?;
        let start = || {
            let mut output = AtomicFile::create(path)?;
            output.file().write_all(&header)?;
            output.file().set_len(length)?;
            Ok(output)
        };
        let output = start().map_err(cannot_write(path))?;
        Ok(TablesFile { output, writer: RowWriter { shared: SharedFile::open(path)?, layouts, length } })
    }

    /// Writes `padded_rows` to `table`, starting at row `first_row`.
    ///
    /// # Errors
    /// Returns [`Error::Io`] naming the path, or [`Error::Damaged`] if the rows are out of range.
    pub fn write_rows(&mut self, table: usize, first_row: usize, padded_rows: &[u8]) -> Result<()> {
        self.writer.write_rows(table, first_row, padded_rows)
    }

    /// Appends a unique token to the unfinished file and returns it. [`RowWriter::join`] looks for the token
    /// to confirm that another process sees the same file.
    ///
    /// # Errors
    /// Returns [`Error::Io`] naming the path.
    pub fn share(&mut self) -> Result<Vec<u8>> {
        let token = format!("{} {}", std::process::id(), dunlin_os::time::unix_time()).into_bytes();
        let RowWriter { shared: SharedFile { file, path, .. }, length, .. } = &self.writer;
        file.write_all_at(&token, *length).and_then(|()| file.sync_data()).map_err(cannot_write(path))?;
        Ok(token)
    }

    /// Returns [`SharedFile::contains`] for this file.
    pub fn contains(&self, ranges: &[WrittenRange]) -> bool {
        SharedFile::contains(&self.writer.shared.path, ranges)
    }

    /// Syncs the file and atomically moves it into place.
    ///
    /// # Errors
    /// Returns [`Error::Io`] naming the path.
    pub fn finish(self) -> Result<()> {
        let RowWriter { shared: SharedFile { file, path, .. }, length, .. } = self.writer;
        file.set_len(length).and_then(|()| self.output.commit()).map_err(cannot_write(&path))
    }
}

impl RowWriter {
    /// Opens the unfinished [`TablesFile`] for `path` that returned `token`. Returns `None` if this process sees
    /// another file or none, or cannot write to it.
    pub fn join(path: &Path, specs: &[&TableSpec], token: &[u8]) -> Option<RowWriter> {
        let (FileLayout { length, .. }, layouts) = FileLayout::for_rows(specs).ok()?;
        let (shared, mut found) = (SharedFile::open(path).ok()?, vec![0; token.len()]);
        shared.file.read_exact_at(&mut found, length).ok()?;
        (found == token).then_some(RowWriter { shared, layouts, length })
    }

    /// Writes `padded_rows` to `table`, starting at row `first_row`.
    ///
    /// # Errors
    /// Returns the errors of [`TablesFile::write_rows`].
    pub fn write_rows(&mut self, table: usize, first_row: usize, padded_rows: &[u8]) -> Result<()> {
        let out_of_range =
            || Error::Damaged(format!("rows starting at {first_row} do not fit table {table}"));
        let Some(layout) = self.layouts.get(table).ok_or_else(out_of_range)? else { return Ok(()) };
        let rows = padded_rows.len() / layout.padded_bytes;
        if first_row.checked_add(rows).is_none_or(|end| end > layout.rows)
            || !padded_rows.len().is_multiple_of(layout.padded_bytes)
        {
            return Err(out_of_range());
        }
        let (mut bytes, mut offset) = (Vec::new(), layout.offset + (first_row * layout.bytes) as u64);
        for rows in padded_rows.chunks(MAX_IO_BYTES.next_multiple_of(layout.padded_bytes)) {
            bytes.clear();
            rows.chunks(layout.padded_bytes).for_each(|row| bytes.extend_from_slice(&row[..layout.bytes]));
            self.shared.write_at(offset, &bytes)?;
            offset += bytes.len() as u64;
        }
        Ok(())
    }

    /// Syncs the file and returns the ranges that this handle has written, for [`TablesFile::contains`].
    ///
    /// # Errors
    /// Returns [`Error::Io`] naming the path.
    pub fn finish(self) -> Result<Vec<WrittenRange>> {
        self.shared.finish()
    }
}

/// Returns the xxh3-64 of `bytes` in hexadecimal.
pub fn checksum(bytes: &[u8]) -> String {
    format!("{:016x}", XxHash3_64::oneshot(bytes))
}

/// Returns the [`checksum`] of a file without loading all of it into memory.
///
/// # Errors
/// Returns [`Error::Io`] naming the path.
pub fn checksum_of_file(path: &Path) -> Result<String> {
    checksum_of_open_file(&File::open(path).map_err(cannot_read(path))?, path)
}

fn checksum_of_open_file(mut file: &File, path: &Path) -> Result<String> {
    let (mut hasher, mut buffer) = (XxHash3_64::new(), vec![0; 1 << 20]);
    loop {
        match file.read(&mut buffer) {
            Ok(0) => return Ok(format!("{:016x}", hasher.finish())),
            Ok(bytes) => update_checksum(&mut hasher, &buffer[..bytes]),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(cannot_read(path)(error)),
        }
    }
}

fn cannot_read(path: &Path) -> impl Fn(std::io::Error) -> Error {
    move |source| Error::Io { what: format!("cannot read {}", path.display()), source }
}

/// Returns a function that adds `path` to an error from writing it.
#[doc(hidden)]
pub fn cannot_write(path: &Path) -> impl Fn(std::io::Error) -> Error + use<> {
    let description = format!("cannot write {}", path.display());
    move |source| Error::Io { what: description.clone(), source }
}

/// Replaces `path` with `bytes` atomically, through a temporary file, fsync and rename.
///
/// # Errors
/// Returns [`Error::Io`] naming the path.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> Result<()> {
    dunlin_os::fs::write_atomically(path, bytes).map_err(cannot_write(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::Axis;

    fn assert_has_library_layout(bytes: &[u8]) {
        let tensors = SafeTensors::deserialize(bytes).unwrap().tensors();
        assert_eq!(bytes, safetensors::serialize(tensors, None).unwrap());
    }

    #[test]
    fn parts_are_saved_as_separate_tensors() {
        let mut layers = TableSpec::new("layers", 1, 9);
        layers.parts = vec![("weight".into(), vec![2, 3]), ("bias".into(), vec![3])];
        let specs = [layers, TableSpec::new("scale", 2, 1)];
        let mut params =
            Params { replicas: specs.clone().map(|spec| Replica::new(spec, false)).into(), lanes: 1 };
        params.table_mut::<f32>(0).row_mut(0).copy_from_slice(&[1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0, 9.0]);
        let bytes = to_bytes(&params, |_| true).unwrap();
        assert_has_library_layout(&bytes);
        assert_eq!(bytes.len(), serialized_size(&specs.each_ref()).unwrap());
        let tensors = SafeTensors::deserialize(&bytes).unwrap();
        assert_eq!(tensors.tensor("weight").unwrap().shape(), [2, 3]);
        assert_eq!(tensors.tensor("bias").unwrap().data(), bytemuck::cast_slice::<f32, u8>(&[7.0, 8.0, 9.0]));
    }

    #[test]
    fn streamed_rows_load_like_a_serialized_file() {
        let specs = [
            TableSpec::new("narrow", 7, 3).element(Type::I32),
            TableSpec::new("working", 9, 2).working(),
            TableSpec::new("wide", 5, 10).element(Type::F64),
            TableSpec::new("rows", 6, 5).axis(Axis::Output),
        ];
        let mut params = Params { replicas: specs.map(|spec| Replica::new(spec, false)).into(), lanes: 1 };
        let mut next = 0;
        for replica in &mut params.replicas {
            let (stride, width) = (replica.spec.stride(), replica.spec.width);
            let bytes = replica.spec.element.bytes();
            for (index, byte) in replica.values.bytes_mut().iter_mut().enumerate() {
                next = (next * 31 + 7) % 61; // Small bytes never form a NaN.
                let is_padding = (index / bytes) % stride >= width;
                *byte = if is_padding { 0 } else { next as u8 };
            }
        }
        let dir = dunlin_os::temp_dir::TempDir::new("tables-test").unwrap();
        let path = dir.path().join("model.safetensors");
        let specs: Vec<&TableSpec> = params.replicas.iter().map(|replica| &replica.spec).collect();
        let mut file = TablesFile::create(&path, &specs).unwrap();
        let token = file.share().unwrap();
        assert!(RowWriter::join(&path, &specs, b"another run").is_none());
        let mut other = RowWriter::join(&path, &specs, &token).unwrap();
        for (table, replica) in params.replicas.iter().enumerate() {
            for row in (0..replica.spec.rows).rev() {
                let writer = if row % 2 == 0 { &mut file.writer } else { &mut other };
                writer.write_rows(table, row, replica.row_bytes(row..row + 1)).unwrap();
            }
        }
        let written = other.finish().unwrap();
        assert!(file.contains(&written));
        file.write_rows(0, 1, params.replicas[0].row_bytes(0..1)).unwrap();
        assert!(!file.contains(&written), "a lost write must be detected");
        file.write_rows(0, 1, params.replicas[0].row_bytes(1..2)).unwrap();
        assert!(file.write_rows(0, 7, params.replicas[0].row_bytes(0..1)).is_err());
        assert!(!path.exists(), "the file must not exist before it is complete");
        file.finish().unwrap();
        assert_eq!(checksum_of_file(&path).unwrap(), checksum(&std::fs::read(&path).unwrap()));
        assert_has_library_layout(&std::fs::read(&path).unwrap());
        let copy = dir.path().join("copy.safetensors");
        assert_eq!(write_saved(&copy, &params).unwrap(), checksum_of_file(&path).unwrap());
        assert_eq!(std::fs::read(&copy).unwrap(), std::fs::read(&path).unwrap());
        let (reader, wide) = (TablesReader::open(&path, &|_| Ok(())).unwrap(), &params.replicas[2]);
        let expected = [wide.row_bytes(0..1), wide.row_bytes(3..5)].concat();
        assert_eq!(reader.read_rows(&wide.spec, &mut [0, 3, 4].into_iter()).unwrap().bytes(), expected);
        let mut read = Params {
            replicas: params
                .replicas
                .iter()
                .map(|replica| Replica::new(replica.spec.clone(), false))
                .collect(),
            lanes: 1,
        };
        from_bytes(&std::fs::read(&path).unwrap(), "here", &mut read, |replica| replica.spec.saved).unwrap();
        for (read, written) in read.replicas.iter().zip(&params.replicas).filter(|(read, _)| read.spec.saved)
        {
            assert_eq!(read.values.bytes(), written.values.bytes(), "{}", read.spec.name);
        }
    }
}
