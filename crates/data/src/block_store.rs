//! On-disk block storage. Blocks are written once and read back one at a time into reusable buffers.

use super::block_arrays::pairs_unsupported;
use super::scratch_file::{ChunkLocation, Scratch, ScratchFile};
use super::{Block, Contents, DenseRows, Documents, Ratings, SparseRows};
use bytemuck::{cast_slice, cast_slice_mut};
use dunlin_error::{Error, Result};
use std::ops::Range;
use std::sync::Arc;

/// A list of blocks in scratch files, in insertion order.
#[derive(Clone, Debug)]
pub struct BlockStore {
    /// The file to which new blocks are appended.
    file: Arc<ScratchFile>,
    entries: Vec<Entry>,
}

/// The in-memory metadata of a stored block.
#[derive(Clone, Debug)]
struct Entry {
    /// The block with empty contents of the same kind.
    stub: Block,
    lengths: [usize; 6],
    /// The file that holds the block. Its disk space is freed when no entry refers to it.
    file: Arc<ScratchFile>,
    location: ChunkLocation,
}

impl Entry {
    fn bytes(&self) -> usize {
        4 * self.lengths.iter().sum::<usize>()
    }
}

impl BlockStore {
    /// Creates an empty store.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the scratch file cannot be created.
    pub fn new(scratch: &Scratch) -> Result<BlockStore> {
        Ok(BlockStore { file: scratch.file("blocks")?, entries: Vec::new() })
    }

    /// Starts a new scratch file, so that the following blocks can be freed independently of the earlier
    /// ones.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the scratch file cannot be created.
    pub fn begin_file(&mut self, scratch: &Scratch) -> Result<()> {
        self.file = scratch.file("blocks")?;
        Ok(())
    }

    /// Concatenates ranges of blocks from several stores without copying their data. Returns `None` if all
    /// ranges are empty.
    pub fn concat<'a>(parts: impl IntoIterator<Item = (&'a BlockStore, Range<usize>)>) -> Option<BlockStore> {
        let parts = parts.into_iter();
        let entries: Vec<Entry> = parts.flat_map(|(store, range)| store.entries[range].to_vec()).collect();
        let file = entries.first()?.file.clone();
        Some(BlockStore { file, entries })
    }

    /// Returns the number of blocks.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the store has no blocks.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the in-memory size in bytes of the block at `index`.
    pub fn block_bytes(&self, index: usize) -> usize {
        self.entries[index].bytes()
    }

    /// Returns the block at `index` with its ID, row range and kind, but with empty contents.
    pub fn stub(&self, index: usize) -> &Block {
        &self.entries[index].stub
    }

    /// Returns the store with the bits of `mask` set in every block ID.
    #[must_use]
    pub fn with_id_bits(mut self, mask: u32) -> BlockStore {
        self.entries.iter_mut().for_each(|entry| entry.stub.id |= mask);
        self
    }

    /// Appends a block.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] for pairs, which cannot be stored on disk, and [`Error::Io`] if writing
    /// fails.
    pub fn push(&mut self, block: &Block) -> Result<()> {
        let parts: [&[u8]; 6] = block.contents.arrays()?.map(cast_slice);
        let (lengths, location) = (parts.map(|part| part.len() / 4), self.file.append(&parts)?);
        self.entries.push(Entry { stub: block.to_stub(), lengths, file: self.file.clone(), location });
        Ok(())
    }

    /// Reads the block at `index`, reusing the buffers of `reusable` if it is of the same kind.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] with the path if the data are corrupt, and [`Error::Io`] if reading fails.
    pub fn load(&self, index: usize, reusable: Option<Contents>) -> Result<Block> {
        let Entry { stub, lengths: [first, second, third, fourth, fifth, sixth], location, .. } =
            &self.entries[index];
        let contents = match &stub.contents {
            Contents::Sparse(_) => {
                let mut rows = match reusable {
                    Some(Contents::Sparse(rows)) => rows,
                    _ => SparseRows::default(),
                };
                let SparseRows { offsets, columns, values, classes, targets, weights } = &mut rows;
                let parts = [
                    resize_as_bytes(offsets, *first),
                    resize_as_bytes(columns, *second),
                    resize_as_bytes(values, *third),
                    resize_as_bytes(classes, *fourth),
                    resize_as_bytes(targets, *fifth),
                    resize_as_bytes(weights, *sixth),
                ];
                self.read(*location, parts, index)?;
                Contents::Sparse(rows)
            }
            Contents::Dense(empty) => {
                let mut rows = match reusable {
                    Some(Contents::Dense(rows)) => rows,
                    _ => DenseRows::default(),
                };
                rows.width = empty.width;
                let DenseRows { values, classes, targets, weights, .. } = &mut rows;
                let parts = [
                    resize_as_bytes(values, *first),
                    resize_as_bytes(classes, *second),
                    resize_as_bytes(targets, *third),
                    resize_as_bytes(weights, *fourth),
                ];
                self.read(*location, parts, index)?;
                Contents::Dense(rows)
            }
            Contents::Ratings(_) => {
                let mut ratings = match reusable {
                    Some(Contents::Ratings(ratings)) => ratings,
                    _ => Ratings::default(),
                };
                let Ratings { users, items, ratings: values } = &mut ratings;
                let parts = [
                    resize_as_bytes(users, *first),
                    resize_as_bytes(items, *second),
                    resize_as_bytes(values, *third),
                ];
                self.read(*location, parts, index)?;
                Contents::Ratings(ratings)
            }
            Contents::Documents(_) => {
                let mut documents = match reusable {
                    Some(Contents::Documents(documents)) => documents,
                    _ => Documents::default(),
                };
                let Documents { offsets, words, counts } = &mut documents;
                let parts = [
                    resize_as_bytes(offsets, *first),
                    resize_as_bytes(words, *second),
                    resize_as_bytes(counts, *third),
                ];
                self.read(*location, parts, index)?;
                Contents::Documents(documents)
            }
            Contents::Pairs(_) => return Err(pairs_unsupported()),
        };
        Ok(Block { id: stub.id, first_row: stub.first_row, end_row: stub.end_row, contents })
    }

    fn read<const N: usize>(
        &self,
        location: ChunkLocation,
        mut parts: [&mut [u8]; N],
        index: usize,
    ) -> Result<()> {
        let Entry { stub, file, .. } = &self.entries[index];
        let id = stub.id;
        file.read(location, &mut parts).map_err(|error| match error {
            Error::Damaged(text) => Error::Damaged(format!("block {id} of the data: {text}")),
            error => error,
        })
    }
}

/// Resizes `list` to `length` elements with unspecified values and returns its bytes.
fn resize_as_bytes<T: bytemuck::Pod>(list: &mut Vec<T>, length: usize) -> &mut [u8] {
    list.truncate(length);
    list.reserve_exact(length - list.len());
    list.resize(length, T::zeroed());
    cast_slice_mut(list)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ReadOptions, read};

    #[test]
    fn all_block_kinds_round_trip_with_reused_buffers() {
        let sources = [
            "sample:digits",
            "synth:softmax?n=300&columns=50&nonzeros=5&classes=4",
            "synth:mf?n=900&users=50&items=20",
            "synth:lda?docs=40&words=60&length=30",
        ];
        let mut store = BlockStore::new(&Scratch::new(&std::env::temp_dir())).unwrap();
        let mut blocks = Vec::new();
        for source in sources {
            blocks.extend(
                read(source, &ReadOptions { blocks: 7, ..ReadOptions::default() }, None).unwrap().blocks,
            );
        }
        blocks.iter().for_each(|block| store.push(block).unwrap());
        assert_eq!((store.len(), store.is_empty()), (28, false));
        let mut reusable = None;
        for (index, block) in blocks.iter().enumerate().rev().chain(blocks.iter().enumerate()) {
            let loaded = store.load(index, reusable.take()).unwrap();
            assert_eq!(&loaded, block);
            let stub = store.stub(index);
            assert_eq!((stub.id, stub.rows(), stub.entries()), (block.id, block.rows(), 0));
            reusable = Some(loaded.contents);
        }
    }

    /// A file is closed exactly when the last block in it is dropped.
    #[test]
    fn concatenated_stores_keep_only_the_files_they_use() {
        let options = ReadOptions { blocks: 6, ..ReadOptions::default() };
        let blocks = read("synth:mf?n=900&users=50&items=20", &options, None).unwrap().blocks;
        let scratch = Scratch::new(&std::env::temp_dir());
        let mut store = BlockStore::new(&scratch).unwrap();
        for pair in blocks.chunks(2) {
            store.begin_file(&scratch).unwrap();
            pair.iter().for_each(|block| store.push(block).unwrap());
        }
        let files: Vec<_> = [0, 2, 4].map(|index| Arc::downgrade(&store.entries[index].file)).into();
        let subset = BlockStore::concat([(&store, 4..6), (&store, 1..2), (&store, 3..3)]).unwrap();
        drop(store);
        let is_open: Vec<bool> = files.iter().map(|file| file.strong_count() > 0).collect();
        assert_eq!(is_open, [true, false, true]);
        let loaded: Vec<Block> = (0..subset.len()).map(|index| subset.load(index, None).unwrap()).collect();
        assert_eq!(loaded, [4, 5, 1].map(|index: usize| blocks[index].clone()));
        assert!(BlockStore::concat([(&subset, 0..0)]).is_none());
    }
}
