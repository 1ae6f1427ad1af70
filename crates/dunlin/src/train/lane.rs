//! A lane on its worker: its blocks of data, with what the model keeps of them.

use super::block_cache::Blocks;
use super::load_balancer::Pace;
use crate::Result;
use crate::data::Block;
use crate::model::State;
use std::ops::Range;

/// One lane on this worker.
pub(super) struct Lane {
    pub(super) number: usize,
    /// Its blocks; where rows of columns go round, the cells of each: block b's cell r is number b x cells + r.
    pub(super) blocks: Blocks,
    pub(super) cells: usize,
    /// One for each block.
    pub(super) locals: Vec<Option<State>>,
    /// As `blocks`, of data that are held out, for tests and for validation, in as many cells if they are measured by lap, else whole.
    pub(super) test: Blocks,
    pub(super) test_cells: usize,
    pub(super) rows: Range<usize>,
    /// What it took since it is here.
    pub(super) pace: Pace,
}

impl Lane {
    /// The number of each block, with its local state.
    pub(super) fn locals_by_block(&self) -> impl Iterator<Item = (u32, Option<&State>)> {
        self.locals
            .iter()
            .enumerate()
            .map(|(index, local)| (self.blocks.id(index * self.cells), local.as_ref()))
    }

    /// Has `work` done on the blocks whose local state is there, with it. Nothing is cut into cells here.
    pub(super) fn each_block(
        &mut self,
        mut work: impl FnMut(&Block, &mut State) -> Result<()>,
    ) -> Result<()> {
        self.blocks.plan(0..self.blocks.len());
        for (at, local) in self.locals.iter_mut().enumerate() {
            let Some(local) = local else { continue };
            work(&*self.blocks.get(at)?, local)?;
        }
        Ok(())
    }
}
