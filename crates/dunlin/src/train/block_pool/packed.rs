//! Data in one file, as a run wants them: blocks that were read, mixed and cut. A process reads those of its own lanes and no others, so
//! that all processes together hold the data once.
//!
//! ```text
//! MAGIC | blocks, each in postcard | Head and the schema as a JSON string, in postcard | its place, its length, its checksum: u64 each, little-endian
//! ```

use super::VALIDATION;
use crate::data::{Block, Contents, Data, Names, RowPairs, Schema, Shape, each_mixed};
use crate::train::fingerprint::fingerprint_of;
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use twox_hash::XxHash3_64;

/// No text begins like this. The last byte is the version.
const MAGIC: [u8; 16] = *b"\0\0dunlin-blocks\x01";
/// Bytes of the three numbers at the end.
const TAIL: u64 = 24;

/// Where something is in the file, and xxh3-64 of it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Piece {
    at: u64,
    length: u64,
    checksum: u64,
}

/// All that is known without reading a block.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::train) struct Head {
    pub(in crate::train) shape: Shape,
    pub(in crate::train) names: Names,
    pub(in crate::train) fingerprint: String,
    train: Vec<Piece>,
    /// Of test data and of validation data.
    held_out: [Option<Vec<Piece>>; 2],
    /// Stored after the head; older files lack it.
    #[serde(skip)]
    pub(in crate::train) schema: Schema,
}

/// A file that is being written.
struct Packing {
    file: BufWriter<File>,
    place: String,
    at: u64,
}

impl Packing {
    fn write(&mut self, what: &impl Serialize) -> Result<Piece> {
        let unfit = |error| Error::Damaged(format!("{}: {error}", self.place));
        let bytes = postcard::to_stdvec(what).map_err(unfit)?;
        self.file.write_all(&bytes).map_err(Error::io(&self.place))?;
        let piece = Piece { at: self.at, length: bytes.len() as u64, checksum: XxHash3_64::oneshot(&bytes) };
        self.at += piece.length;
        Ok(piece)
    }
}

/// Writes data to the file `path`, with training rows mixed as [`mix`](crate::data::mix) does.
///
/// # Errors
/// [`Error::Io`] with the file.
pub(in crate::train) fn write(
    train: Data,
    held_out: [Option<Data>; 2],
    schema: &Schema,
    path: &Path,
) -> Result<()> {
    let place = format!("cannot write {}", path.display());
    let file = BufWriter::new(File::create(path).map_err(Error::io(&place))?);
    let mut packing = Packing { file, place: place.clone(), at: MAGIC.len() as u64 };
    packing.file.write_all(&MAGIC).map_err(Error::io(&place))?;
    let mut pieces = Vec::new();
    let fingerprint = fingerprint_of(|take| {
        each_mixed(train.blocks, |block| {
            take(&block);
            pieces.push(packing.write(&block));
        });
        Ok(())
    })?;
    let train_pieces = pieces.into_iter().collect::<Result<_>>()?;
    let mut pieces_of = |data: Option<Data>, mark: u32| {
        let blocks =
            data.map(|data| data.blocks.into_iter().map(|block| Block { id: block.id | mark, ..block }));
        blocks.map(|blocks| blocks.map(|block| packing.write(&block)).collect::<Result<_>>()).transpose()
    };
    let [test, validation] = held_out;
    let held_out = [pieces_of(test, 0)?, pieces_of(validation, VALIDATION)?];
    let head = Head {
        shape: train.shape,
        names: train.names,
        fingerprint,
        train: train_pieces,
        held_out,
        schema: Schema::default(),
    };
    let schema =
        serde_json::to_string(schema).map_err(|error| Error::Damaged(format!("{place}: {error}")))?;
    let Piece { at, length, checksum } = packing.write(&(head, schema))?;
    let tail = [at, length, checksum].map(u64::to_le_bytes).concat();
    let written = packing.file.write_all(&tail).and_then(|()| packing.file.flush());
    written.map_err(Error::io(place))
}

/// A file that was written so.
#[derive(Debug)]
struct Packed {
    file: File,
    name: String,
    /// Bytes of it.
    length: u64,
}

impl Packed {
    fn read<T: for<'a> Deserialize<'a>>(&self, piece: Piece) -> Result<T> {
        let Piece { at, length, checksum } = piece;
        if at.checked_add(length).is_none_or(|end| end > self.length) {
            return Err(self.damaged("it ends too soon"));
        }
        let mut bytes = vec![0; length as usize];
        self.file.read_exact_at(&mut bytes, at).map_err(Error::io(&self.name))?;
        if XxHash3_64::oneshot(&bytes) != checksum {
            return Err(self.damaged("a checksum is another than when it was written"));
        }
        postcard::from_bytes(&bytes).map_err(|_| self.damaged("it was written by another version of dunlin"))
    }

    #[cold]
    fn damaged(&self, what: &str) -> Error {
        Error::Damaged(format!("{}: {what}; write it again", self.name))
    }
}

/// A block in such a file.
#[derive(Clone, Debug)]
pub(super) struct There {
    file: Arc<Packed>,
    shape: Arc<Shape>,
    piece: Piece,
    is_test: bool,
}

impl There {
    /// Reads it.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Damaged`] for anything else than what was written.
    pub(super) fn load(&self) -> Result<Block> {
        let block: Block = self.file.read(self.piece)?;
        match fault(&block, &self.shape, self.is_test) {
            None => Ok(block),
            Some(fault) => Err(self.file.damaged(&fault)),
        }
    }
}

/// What is wrong with a block, if anything is.
fn fault(block: &Block, shape: &Shape, is_test: bool) -> Option<String> {
    let Contents::Pairs(RowPairs { rows, pairs, similar }) = &block.contents else {
        return block.fault(shape, &(0..shape.columns), is_test);
    };
    let count = match &**rows {
        Contents::Sparse(rows) => rows.classes.len(),
        Contents::Dense(rows) => rows.classes.len(),
        _ => 0,
    };
    let is_sound = pairs.len() == similar.len() && pairs.iter().flatten().all(|row| (*row as usize) < count);
    (!is_sound).then(|| format!("block {} whose pairs are of no rows", block.id))
}

/// The head of such a file, its training blocks, and those of test data and of validation data, if there are any.
type Found = (Head, Vec<There>, [Option<Vec<There>>; 2]);

/// Opens `path`; `None` if it is another kind of file, or none.
///
/// # Errors
/// [`Error::Io`]; [`Error::Damaged`] for half a file, or one of another version.
pub(super) fn open(path: &Path) -> Result<Option<Found>> {
    let (name, mut magic) = (path.display().to_string(), [0; MAGIC.len()]);
    let Ok(file) = File::open(path) else { return Ok(None) }; // who reads it as another kind says why
    if file.read_exact_at(&mut magic, 0).is_err() || magic[..15] != MAGIC[..15] {
        return Ok(None);
    }
    let length = file.metadata().map_err(Error::io(&name))?.len();
    let file = Packed { file, name, length };
    let mut tail = [[0; 8]; 3];
    let read = length.checked_sub(TAIL).map(|at| file.file.read_exact_at(tail.as_flattened_mut(), at));
    if magic != MAGIC || !matches!(read, Some(Ok(()))) {
        return Err(file.damaged("it is not whole, or of another version of dunlin"));
    }
    let [at, length, checksum] = tail.map(u64::from_le_bytes);
    let piece = Piece { at, length, checksum };
    let head = match file.read::<(Head, String)>(piece) {
        Ok((head, schema)) => Head {
            schema: serde_json::from_str(&schema).map_err(|_| file.damaged("its schema is invalid"))?,
            ..head
        },
        Err(_) => file.read(piece)?,
    };
    let (file, shape) = (Arc::new(file), Arc::new(head.shape.clone()));
    let places = |pieces: &Vec<Piece>, is_test| {
        let there =
            |piece: &Piece| There { file: file.clone(), shape: shape.clone(), piece: *piece, is_test };
        pieces.iter().map(there).collect()
    };
    let held_out = head.held_out.each_ref().map(|pieces| pieces.as_ref().map(|pieces| places(pieces, true)));
    let train = places(&head.train, false);
    Ok(Some((head, train, held_out)))
}
