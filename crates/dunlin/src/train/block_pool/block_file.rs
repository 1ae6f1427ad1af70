//! A file of shuffled and partitioned blocks. Each process reads only the blocks of its own lanes, so all
//! processes together hold one copy of the data.
//!
//! ```text
//! magic    the 16 bytes of MAGIC
//! blocks   one postcard record per block
//! header   one postcard record: the Header, then the schema as a JSON string
//! footer   offset, length and checksum of the header record, each a little-endian u64
//! ```

use super::VALIDATION;
use crate::data::{Block, Contents, Data, Names, RowPairs, Schema, Shape, for_each_shuffled};
use crate::train::fingerprint::fingerprint_of;
use crate::{Error, Result};
use dunlin_params::blocks;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

/// A prefix that no text file has. The last byte is the format version.
const MAGIC: [u8; 16] = *b"\0\0dunlin-blocks\x01";
/// Size of the footer in bytes.
const FOOTER_BYTES: u64 = 24;

/// The location and xxh3-64 checksum of a record in the file.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Extent {
    offset: u64,
    length: u64,
    checksum: u64,
}

/// The metadata available without reading a block.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::train) struct Header {
    pub(in crate::train) shape: Shape,
    pub(in crate::train) names: Names,
    pub(in crate::train) fingerprint: String,
    train: Vec<Extent>,
    /// Test blocks and validation blocks.
    held_out: [Option<Vec<Extent>>; 2],
    /// Stored after the header; older files lack it.
    #[serde(skip)]
    pub(in crate::train) schema: Schema,
}

/// A file that is being written.
struct FileWriter {
    file: BufWriter<File>,
    context: String,
    offset: u64,
}

impl FileWriter {
    fn write(&mut self, serialized: blocks::Serialized) -> Result<Extent> {
        let serialization_error = |error| Error::Damaged(format!("{}: {error}", self.context));
        let bytes = serialized.map_err(serialization_error)?;
        self.file.write_all(&bytes).map_err(Error::io(&self.context))?;
        let extent =
            Extent { offset: self.offset, length: bytes.len() as u64, checksum: blocks::checksum(&bytes) };
        self.offset += extent.length;
        Ok(extent)
    }
}

/// Writes the data to `path`, shuffling the training rows like [`shuffle_rows`](crate::data::shuffle_rows).
/// `held_out` is the test data followed by the validation data.
///
/// # Errors
/// Returns [`Error::Io`] if the file cannot be written.
pub(in crate::train) fn write(
    train: Data,
    held_out: [Option<Data>; 2],
    schema: &Schema,
    path: &Path,
) -> Result<()> {
    let context = format!("cannot write {}", path.display());
    let file = BufWriter::new(File::create(path).map_err(Error::io(&context))?);
    let mut writer = FileWriter { file, context: context.clone(), offset: MAGIC.len() as u64 };
    writer.file.write_all(&MAGIC).map_err(Error::io(&context))?;
    let mut extents = Vec::new();
    let fingerprint = fingerprint_of(|hash| {
        for_each_shuffled(train.blocks, |block| {
            hash(&block);
            extents.push(writer.write(blocks::serialize(&block)));
        });
        Ok(())
    })?;
    let train_extents = extents.into_iter().collect::<Result<_>>()?;
    let mut write_blocks = |data: Option<Data>, id_flag: u32| {
        let blocks =
            data.map(|data| data.blocks.into_iter().map(|block| Block { id: block.id | id_flag, ..block }));
        blocks
            .map(|blocks| blocks.map(|block| writer.write(blocks::serialize(&block))).collect::<Result<_>>())
            .transpose()
    };
    let [test, validation] = held_out;
    let held_out = [write_blocks(test, 0)?, write_blocks(validation, VALIDATION)?];
    let header = Header {
        shape: train.shape,
        names: train.names,
        fingerprint,
        train: train_extents,
        held_out,
        schema: Schema::default(),
    };
    let schema =
        serde_json::to_string(schema).map_err(|error| Error::Damaged(format!("{context}: {error}")))?;
    let Extent { offset, length, checksum } = writer.write(postcard::to_vec(&(header, schema)))?;
    let footer = [offset, length, checksum].map(u64::to_le_bytes).concat();
    let written = writer.file.write_all(&footer).and_then(|()| writer.file.flush());
    written.map_err(Error::io(context))
}

/// An open block file.
#[derive(Debug)]
struct BlockFile {
    file: File,
    name: String,
    /// File size in bytes.
    length: u64,
}

impl BlockFile {
    fn read<T>(&self, extent: Extent, deserialize: fn(&[u8]) -> blocks::Deserialized<T>) -> Result<T> {
        let Extent { offset, length, checksum } = extent;
        if offset.checked_add(length).is_none_or(|end| end > self.length) {
            return Err(self.damaged("the file is truncated"));
        }
        let mut bytes = vec![0; length as usize];
        self.file.read_exact_at(&mut bytes, offset).map_err(Error::io(&self.name))?;
        if blocks::checksum(&bytes) != checksum {
            return Err(self.damaged("checksum mismatch"));
        }
        deserialize(&bytes).map_err(|_| self.damaged("it was written by another version of dunlin"))
    }

    #[cold]
    fn damaged(&self, problem: &str) -> Error {
        Error::Damaged(format!("{}: {problem}; write it again", self.name))
    }
}

/// A reference to a block in a block file.
#[derive(Clone, Debug)]
pub(super) struct BlockRef {
    file: Arc<BlockFile>,
    shape: Arc<Shape>,
    extent: Extent,
    is_held_out: bool,
}

impl BlockRef {
    /// Reads and validates the block.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if reading fails, or [`Error::Damaged`] if the block is corrupt.
    pub(super) fn load(&self) -> Result<Block> {
        let block: Block = self.file.read(self.extent, blocks::deserialize)?;
        match validation_error(&block, &self.shape, self.is_held_out) {
            None => Ok(block),
            Some(problem) => Err(self.file.damaged(&problem)),
        }
    }
}

/// Returns a description of the problem if the block is invalid.
fn validation_error(block: &Block, shape: &Shape, is_held_out: bool) -> Option<String> {
    let Contents::Pairs(RowPairs { rows, pairs, similar }) = &block.contents else {
        return block.validation_error(shape, &(0..shape.columns), is_held_out);
    };
    let count = match &**rows {
        Contents::Sparse(rows) => rows.classes.len(),
        Contents::Dense(rows) => rows.classes.len(),
        _ => 0,
    };
    let is_valid = pairs.len() == similar.len() && pairs.iter().flatten().all(|row| (*row as usize) < count);
    (!is_valid).then(|| format!("block {} has pairs that refer to missing rows", block.id))
}

/// The header, training blocks, and optional test and validation blocks of a file.
type OpenedFile = (Header, Vec<BlockRef>, [Option<Vec<BlockRef>>; 2]);

/// Opens `path`. Returns `None` if it is missing or has another format.
///
/// # Errors
/// Returns [`Error::Io`] if reading fails, or [`Error::Damaged`] if the file is truncated or has another
/// version.
pub(super) fn open(path: &Path) -> Result<Option<OpenedFile>> {
    let (name, mut magic) = (path.display().to_string(), [0; MAGIC.len()]);
    let Ok(file) = File::open(path) else { return Ok(None) }; // The regular reader reports the error.
    if file.read_exact_at(&mut magic, 0).is_err() || magic[..15] != MAGIC[..15] {
        return Ok(None);
    }
    let length = file.metadata().map_err(Error::io(&name))?.len();
    let file = BlockFile { file, name, length };
    let mut footer = [[0; 8]; 3];
    let read = length
        .checked_sub(FOOTER_BYTES)
        .map(|offset| file.file.read_exact_at(footer.as_flattened_mut(), offset));
    if magic != MAGIC || !matches!(read, Some(Ok(()))) {
        return Err(file.damaged("the file is incomplete or was written by another version of dunlin"));
    }
    let [offset, length, checksum] = footer.map(u64::from_le_bytes);
    let extent = Extent { offset, length, checksum };
    let header = match file.read::<(Header, String)>(extent, |bytes| postcard::from_bytes(bytes)) {
        Ok((header, schema)) => Header {
            schema: serde_json::from_str(&schema).map_err(|_| file.damaged("its schema is invalid"))?,
            ..header
        },
        Err(_) => file.read(extent, |bytes| postcard::from_bytes(bytes))?,
    };
    let (file, shape) = (Arc::new(file), Arc::new(header.shape.clone()));
    let block_refs = |extents: &Vec<Extent>, is_held_out| {
        let block_ref = |extent: &Extent| BlockRef {
            file: file.clone(),
            shape: shape.clone(),
            extent: *extent,
            is_held_out,
        };
        extents.iter().map(block_ref).collect()
    };
    let held_out =
        header.held_out.each_ref().map(|extents| extents.as_ref().map(|extents| block_refs(extents, true)));
    let train = block_refs(&header.train, false);
    Ok(Some((header, train, held_out)))
}
