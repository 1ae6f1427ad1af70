//! Out-of-core reading: the readers' intermediate buffers and the finished blocks are spilled to disk.
//!
//! The blocks are bitwise identical to those of an in-memory read, and in the same order. While reading,
//! memory holds only 16 bytes per feature row, 16 bytes per document, the names of users, items and words, and
//! two blocks.

use super::block_store::BlockStore;
use super::collective::Group;
use super::scratch_file::Scratch;
use super::splits::Inputs;
use super::{Block, Data, LoadedData, Notes, Pairing, ReadOptions, Reader};
use dunlin_error::{Error, Result};
use dunlin_os::sync::lock;
use std::sync::{Arc, Mutex};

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

impl SpillTarget {
    pub(crate) fn new(scratch: &Scratch) -> Result<SpillTarget> {
        Ok(SpillTarget { scratch: scratch.clone(), blocks: Arc::new(Mutex::new(BlockStore::new(scratch)?)) })
    }

    /// Spills a finished block to `target` and returns its stub. Without a target, returns the block unchanged.
    pub(crate) fn store(target: Option<&SpillTarget>, block: Block) -> Result<Block> {
        let Some(target) = target else { return Ok(block) };
        lock(&target.blocks).push(&block)?;
        Ok(block.to_stub())
    }

    /// Returns the blocks that were spilled so far.
    pub(crate) fn blocks(&self) -> BlockStore {
        lock(&self.blocks).clone()
    }
}

impl ReadOptions {
    /// Returns the directory for spilling intermediate buffers, or `None` if they stay in memory.
    pub(crate) fn scratch(&self) -> Option<&Scratch> {
        self.shelf.as_ref().map(|target| &target.scratch)
    }

    /// Stores a finished block; see [`SpillTarget::store`].
    pub(crate) fn store_block(&self, block: Block) -> Result<Block> {
        SpillTarget::store(self.shelf.as_ref(), block)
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
    training_data: Option<&Data>,
    scratch: &Scratch,
) -> Result<(Data, Notes, BlockStore)> {
    let (loaded, store) = Reader::with_training_data(options, training_data).read_to_disk(source, scratch)?;
    Ok((loaded.data, loaded.notes, store))
}

impl Reader<'_> {
    /// Reads `source` into files of `scratch`. The returned blocks are empty, and the store has their
    /// contents.
    ///
    /// # Errors
    /// Returns the errors of [`read_to_disk`].
    pub fn read_to_disk(self, source: &str, scratch: &Scratch) -> Result<(LoadedData, BlockStore)> {
        self.spill(Inputs::Source(source), scratch, Group::single())
    }

    fn spill(self, inputs: Inputs, scratch: &Scratch, group: Group) -> Result<(LoadedData, BlockStore)> {
        if self.options.pairing != Pairing::None {
            return Err(Error::Usage(
                "--memory: pairs may join any two rows, so all data must fit in memory; omit --memory".into(),
            ));
        }
        let target = SpillTarget::new(scratch)?;
        let options = ReadOptions { shelf: Some(target.clone()), ..self.options.clone() };
        Ok((Reader { options: &options, ..self }.read_inputs(inputs, group)?, target.blocks()))
    }

    /// Reads this rank's part of `inputs`, into files of `scratch` if it is given.
    pub(crate) fn read_part(
        self,
        inputs: Inputs,
        scratch: Option<&Scratch>,
        group: Group,
    ) -> Result<(LoadedData, Option<BlockStore>)> {
        match scratch {
            None => Ok((self.read_inputs(inputs, group)?, None)),
            Some(scratch) => self.spill(inputs, scratch, group).map(|(loaded, store)| (loaded, Some(store))),
        }
    }
}
