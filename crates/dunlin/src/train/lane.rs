//! A lane (logical worker) with its data blocks and their local state.

use super::block_cache::Blocks;
use super::load_balancer::LaneLoad;
use crate::Result;
use crate::data::Block;
use crate::model::State;
use std::ops::Range;

/// One lane on this worker.
pub(super) struct Lane {
    pub(super) number: usize,
    /// Training blocks. Under feature rotation these are cells: cell r of block b has index b x cells + r.
    pub(super) blocks: Blocks,
    pub(super) cells: usize,
    /// The model's local state of each block.
    pub(super) locals: Vec<Option<State>>,
    /// Test and validation blocks, indexed like `blocks`. They are split into cells only for evaluation by
    /// lap.
    pub(super) test: Blocks,
    pub(super) test_cells: usize,
    pub(super) rows: Range<usize>,
    /// Work done since the lane was placed on this worker.
    pub(super) load: LaneLoad,
}

impl Lane {
    /// Returns the ID and local state of each block.
    pub(super) fn locals_by_block(&self) -> impl Iterator<Item = (u32, Option<&State>)> {
        self.locals
            .iter()
            .enumerate()
            .map(|(index, local)| (self.blocks.id(index * self.cells), local.as_ref()))
    }

    /// Calls `work` on each block that has local state. The blocks must not be split into cells.
    pub(super) fn each_block(
        &mut self,
        mut work: impl FnMut(&Block, &mut State) -> Result<()>,
    ) -> Result<()> {
        self.blocks.plan(0..self.blocks.len());
        for (index, local) in self.locals.iter_mut().enumerate() {
            let Some(local) = local else { continue };
            work(&*self.blocks.get(index)?, local)?;
        }
        Ok(())
    }
}
