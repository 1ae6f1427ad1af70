//! One rank's share of a list of blocks, in memory or on disk.

use crate::spill::SpillTarget;
use crate::{Block, BlockStore, Data, Names, Scratch, Shape};
use dunlin_error::{Error, Result};
use std::borrow::Cow;
use std::ops::Range;

/// One rank's part of a list of blocks. The blocks of other ranks are stubs.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Part {
    /// The shape, names and blocks. If there is a `store`, all of these blocks are stubs.
    pub data: Data,
    /// The blocks, if they are on disk.
    pub store: Option<BlockStore>,
}

impl Part {
    /// Creates a part from the blocks that `build` passes through the given function. They are written to
    /// `scratch` if it is given.
    pub(crate) fn build(
        (shape, names): (Shape, Names),
        scratch: Option<&Scratch>,
        build: impl FnOnce(&mut dyn FnMut(Block) -> Result<Block>) -> Result<Vec<Block>>,
    ) -> Result<Part> {
        let spill = scratch.map(SpillTarget::new).transpose()?;
        let blocks = build(&mut |block| SpillTarget::store(spill.as_ref(), block))?;
        Ok(Part { data: Data { shape, names, blocks }, store: spill.map(|spill| spill.blocks()) })
    }

    /// Returns the block at `index`.
    ///
    /// # Errors
    /// Returns an error if it cannot be read from disk.
    pub fn block(&self, index: usize) -> Result<Cow<'_, Block>> {
        match &self.store {
            None => Ok(Cow::Borrowed(&self.data.blocks[index])),
            Some(store) => store.load(index, None).map(Cow::Owned),
        }
    }

    /// Returns the block at `index`, and frees its memory in this part.
    pub(crate) fn take_block(&mut self, index: usize) -> Result<Block> {
        let stub = self.data.blocks[index].to_stub();
        match &self.store {
            None => Ok(std::mem::replace(&mut self.data.blocks[index], stub)),
            Some(store) => store.load(index, None),
        }
    }

    /// Returns the data and the store of a part that is on disk.
    pub(crate) fn into_stored(self) -> Result<(Data, BlockStore)> {
        let store = self.store.ok_or_else(|| Error::Usage("the data is in memory, not on disk".into()))?;
        Ok((self.data, store))
    }

    pub(crate) fn stubs(&self) -> Vec<Block> {
        self.data.blocks.iter().map(Block::to_stub).collect()
    }

    /// Joins the parts of the ranks of one process, given with the blocks that each of them hosts.
    pub(crate) fn join(parts: Vec<(Part, Range<usize>)>) -> Option<Part> {
        let stores = parts.iter().filter_map(|(part, hosted)| Some((part.store.as_ref()?, hosted.clone())));
        let store = BlockStore::concat(stores);
        let mut parts = parts.into_iter();
        let mut data = parts.next()?.0.data;
        for (mut part, hosted) in parts {
            data.blocks[hosted.clone()].swap_with_slice(&mut part.data.blocks[hosted]);
        }
        Some(Part { data, store })
    }
}
