//! Out-of-core reading: the readers' intermediate buffers and the finished blocks are spilled to disk.
//!
//! The blocks are bitwise identical to those of an in-memory read, and in the same order. While reading,
//! memory holds only 8 bytes per feature row, 16 bytes per document, the names of users, items and words, and
//! two blocks.

use super::block_store::BlockStore;
use super::scratch_file::Scratch;
use super::{Block, Data, Loaded, Notes, Pairing, ReadOptions, Reader};
use dunlin_error::{Error, Result};
use std::sync::{Arc, Mutex, PoisonError};

/// The destination to which a reader spills its blocks; see [`ReadOptions::shelf`].
#[derive(Clone, Debug)]
pub struct SpillTarget {
    scratch: Scratch,
    blocks: Arc<Mutex<BlockStore>>,
}

impl PartialEq for SpillTarget {
    fn eq(&self, other: &SpillTarget) -> bool {
        Arc::ptr_eq(&self.blocks, &other.blocks)
    }
}

impl ReadOptions {
    /// Returns the directory for spilling intermediate buffers, or `None` if they stay in memory.
    pub(crate) fn scratch(&self) -> Option<&Scratch> {
        self.shelf.as_ref().map(|target| &target.scratch)
    }

    /// Stores a finished block. Returns it unchanged when reading into memory; otherwise spills it and
    /// returns an empty stub.
    pub(crate) fn store_block(&self, block: Block) -> Result<Block> {
        let Some(target) = &self.shelf else { return Ok(block) };
        let mut blocks = target.blocks.lock().unwrap_or_else(PoisonError::into_inner);
        blocks.push(&block)?;
        Ok(blocks.stub(blocks.len() - 1).clone())
    }
}

/// Reads a dataset as [`super::read_with_notes`] does, but spills it to `scratch`, so that it need not fit in
/// memory. The blocks of the returned data are empty, and the store has their contents in the same order.
///
/// # Errors
/// Returns the errors of [`super::read_with_notes`], [`Error::Usage`] if rows are to be paired, and
/// [`Error::Io`] if a scratch file fails.
///
/// # Blocking
/// Blocks until standard input ends, if that is the source.
pub fn read_to_disk(
    source: &str,
    options: &ReadOptions,
    reference: Option<&Data>,
    scratch: &Scratch,
) -> Result<(Data, Notes, BlockStore)> {
    let (loaded, store) = Reader::with_reference(options, reference).read_to_disk(source, scratch)?;
    Ok((loaded.data, loaded.notes, store))
}

impl Reader<'_> {
    /// Reads `source` into files of `scratch`. The returned blocks are empty, and the store has their
    /// contents.
    ///
    /// # Errors
    /// Returns the errors of [`read_to_disk`].
    pub fn read_to_disk(self, source: &str, scratch: &Scratch) -> Result<(Loaded, BlockStore)> {
        if self.options.pairing != Pairing::None {
            return Err(Error::Usage(
                "--memory: pairs may join any two rows, so all data must fit in memory; omit --memory".into(),
            ));
        }
        let blocks = Arc::new(Mutex::new(BlockStore::new(scratch)?));
        let target = SpillTarget { scratch: scratch.clone(), blocks: blocks.clone() };
        let options = ReadOptions { shelf: Some(target), ..self.options.clone() };
        let loaded = Reader { options: &options, ..self }.read_rows(source)?;
        let store = blocks.lock().unwrap_or_else(PoisonError::into_inner).clone();
        Ok((loaded, store))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{read_with_notes, shuffle_on_disk, shuffle_rows};

    fn loaded(metadata: Data, store: &BlockStore) -> Data {
        assert_eq!(metadata.blocks.len(), store.len());
        for (at, block) in metadata.blocks.iter().enumerate() {
            assert_eq!((block, block.entries()), (store.stub(at), 0));
        }
        let blocks = (0..store.len()).map(|at| store.load(at, None).unwrap()).collect();
        Data { blocks, ..metadata }
    }

    /// Blocks, shape, names and notes match an in-memory read, for training and test data, with and without
    /// shuffling.
    #[test]
    fn blocks_are_the_same_as_in_memory() {
        let scratch = Scratch::new(&std::env::temp_dir());
        let sources = [
            ("sample:digits", "sample:digits-test"),
            (
                "synth:softmax?n=9000&columns=500&nonzeros=40&classes=4",
                "synth:softmax?n=300&columns=500&nonzeros=20&classes=4&part=test",
            ),
            ("synth:mf?n=150000&users=700&items=90", "synth:mf?n=5000&users=900&items=99&part=test"),
            ("synth:lda?docs=4000&words=900&length=100", "synth:lda?docs=50&words=990&length=30&part=test"),
        ];
        for (train, test) in sources {
            for blocks in [1, 7, 64] {
                let options = ReadOptions { blocks, ..ReadOptions::default() };
                let (in_memory, _) = read_with_notes(train, &options, None).unwrap();
                let (metadata, _, store) = read_to_disk(train, &options, None, &scratch).unwrap();
                assert_eq!(loaded(metadata.clone(), &store), in_memory, "{train}");
                let (in_memory_test, expected) = read_with_notes(test, &options, Some(&in_memory)).unwrap();
                let (metadata_test, notes, test_store) =
                    read_to_disk(test, &options, Some(&metadata), &scratch).unwrap();
                assert_eq!((loaded(metadata_test, &test_store), notes), (in_memory_test, expected), "{test}");
                let (metadata, store) = shuffle_on_disk(metadata, store, &scratch).unwrap();
                assert_eq!(loaded(metadata, &store), shuffle_rows(in_memory), "{train} shuffled");
            }
        }
    }

    #[test]
    fn weights_stay_with_their_rows_on_disk() {
        let directory = crate::testing::TestDir::new();
        let source = directory.path("weights.csv");
        let options = ReadOptions { weight: Some("w".into()), blocks: 7, ..ReadOptions::default() };
        for (step, targets) in [(1, false), (5, true)] {
            let row = |at: usize| format!("{},{},{}\n", (at % step + 1) * (at % 7), at % 3, 1 + at % 11);
            std::fs::write(&source, "x,label,w\n".to_string() + &(0..500).map(row).collect::<String>())
                .unwrap();
            let options = ReadOptions { targets, ..options.clone() };
            let scratch = Scratch::new(&std::env::temp_dir());
            let in_memory = shuffle_rows(read_with_notes(&source, &options, None).unwrap().0);
            let (metadata, _, store) = read_to_disk(&source, &options, None, &scratch).unwrap();
            let (metadata, store) = shuffle_on_disk(metadata, store, &scratch).unwrap();
            assert!(in_memory.blocks.iter().all(|block| block.weights().len() == block.rows()));
            assert_eq!(loaded(metadata, &store), in_memory);
        }
    }

    #[test]
    fn pairs_are_rejected() {
        let options = ReadOptions { pairing: Pairing::Adjacent, ..ReadOptions::default() };
        let scratch = Scratch::new(&std::env::temp_dir());
        let error = read_to_disk("sample:digits", &options, None, &scratch).unwrap_err().to_string();
        assert!(error.contains("--memory") && error.contains("pairs"), "{error}");
    }
}
