//! A lane (logical worker) with its data blocks and their local state.

use super::block_cache::Blocks;
use super::block_pool::is_validation;
use super::load_balancer::LaneLoad;
use crate::Result;
use crate::data::Block;
use crate::model::LocalState;
use std::ops::Range;

/// One lane on this worker.
pub(super) struct Lane {
    pub(super) number: usize,
    /// Training blocks. If row blocks of features rotate, each data block is split by column into one *cell*
    /// per row block, and this list holds the cells. Cell `r` of block `b` then has the index `b * cells +
    /// r`.
    pub(super) blocks: Blocks,
    /// Cells per training block.
    pub(super) cells: usize,
    /// The model's local state of each block.
    pub(super) locals: Vec<Option<LocalState>>,
    /// Test and validation blocks, indexed like `blocks`. They are split into cells only if the tables are
    /// partitioned, because evaluation then sees one row block at a time.
    pub(super) held_out: Blocks,
    /// Cells per held-out block.
    pub(super) held_out_cells: usize,
    /// The training rows that the blocks cover.
    pub(super) rows: Range<usize>,
    /// Work done since the lane was placed on this worker.
    pub(super) load: LaneLoad,
}

impl Lane {
    /// Returns the training block of ratings at `index`, together with the validation ratings of the same users.
    pub(super) fn with_validation_pairs(&self, index: usize) -> Result<Block> {
        // The validation blocks are the last held-out blocks.
        let position = (self.held_out.len() + index).checked_sub(self.blocks.len());
        let (training, held_out) =
            (self.blocks.get(index)?, position.map(|at| self.held_out.get(at)).transpose()?);
        let validation =
            held_out.as_deref().filter(|block| is_validation(block) && block.first_row == training.first_row);
        Ok(training.with_ratings_of(std::iter::once(&*training).chain(validation)))
    }

    /// Returns the ID and local state of each block.
    pub(super) fn locals_by_block(&self) -> impl Iterator<Item = (u32, Option<&LocalState>)> {
        self.locals
            .iter()
            .enumerate()
            .map(|(index, local)| (self.blocks.id(index * self.cells), local.as_ref()))
    }

    /// Calls `work` on each block that has local state. The blocks must not be split into cells.
    pub(super) fn for_each_block(
        &mut self,
        mut work: impl FnMut(&Block, &mut LocalState) -> Result<()>,
    ) -> Result<()> {
        self.blocks.prefetch(0..self.blocks.len());
        for (index, local) in self.locals.iter_mut().enumerate() {
            let Some(local) = local else { continue };
            work(&*self.blocks.get(index)?, local)?;
        }
        Ok(())
    }
}
