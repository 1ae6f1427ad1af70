//! Blocks in memory, or in a file until they are: lanes take them out, or copy them.

use super::packed::There;
use super::{How, lock, taken};
use crate::Result;
use crate::data::{Block, Data, join_columns};
use crate::model::Learner;
use crate::placement::share;
use crate::train::block_cache::Blocks;
use crate::train::lane::Lane;
use crate::train::load_balancer::Pace;
use std::ops::{ControlFlow, Range};
use std::sync::Mutex;

/// A place for a block.
#[derive(Clone, Debug)]
enum Slot {
    Here(Block),
    /// It is read whenever somebody wants it.
    There(There),
    Taken,
}

impl Slot {
    /// Gives the block to `read`.
    fn read<T>(&self, read: impl FnOnce(&Block) -> T) -> Result<T> {
        match self {
            Slot::Here(block) => Ok(read(block)),
            Slot::There(there) => Ok(read(&there.load()?)),
            Slot::Taken => Err(taken()),
        }
    }

    /// The block, unless it was taken.
    fn block(self) -> Option<Result<Block>> {
        match self {
            Slot::Here(block) => Some(Ok(block)),
            Slot::There(there) => Some(there.load()),
            Slot::Taken => None,
        }
    }
}

type Shelf = Mutex<Vec<Slot>>;

/// The blocks of a source that are in memory.
#[derive(Debug)]
pub(super) struct InMemory {
    train: Shelf,
    /// Test data and validation data.
    held_out: [Option<Shelf>; 2],
    /// True if lanes take copies.
    pub(super) is_kept: bool,
}

fn shelf(data: Data) -> Shelf {
    Mutex::new(data.blocks.into_iter().map(Slot::Here).collect())
}

impl InMemory {
    pub(super) fn new(train: Data, test: Option<Data>) -> InMemory {
        InMemory { train: shelf(train), held_out: [test.map(shelf), None], is_kept: false }
    }

    pub(super) fn set_validation(&mut self, data: Data) {
        self.held_out[1] = Some(shelf(data));
    }

    /// Of blocks that a file has.
    pub(super) fn packed(train: Vec<There>, held_out: [Option<Vec<There>>; 2]) -> InMemory {
        let shelf = |blocks: Vec<There>| Mutex::new(blocks.into_iter().map(Slot::There).collect());
        InMemory { train: shelf(train), held_out: held_out.map(|blocks| blocks.map(shelf)), is_kept: false }
    }

    pub(super) fn blocks(&self) -> usize {
        lock(&self.train).len()
    }

    pub(super) fn held_out(&self) -> [bool; 2] {
        self.held_out.each_ref().map(Option::is_some)
    }

    pub(super) fn each(
        &self,
        range: Range<usize>,
        take: &mut dyn FnMut(&Block) -> ControlFlow<()>,
    ) -> Result<()> {
        for slot in &lock(&self.train)[range] {
            if slot.read(&mut *take)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// The share of `lane` in the blocks of a shelf.
    fn take(&self, shelf: &Shelf, lanes: usize, lane: usize) -> Result<Vec<Block>> {
        let own: Vec<Slot> = {
            let mut slots = lock(shelf);
            let range = share(slots.len(), lanes, lane);
            let own = slots[range].iter_mut();
            match self.is_kept {
                true => own.map(|slot| slot.clone()).collect(),
                false => own.map(|slot| std::mem::replace(slot, Slot::Taken)).collect(),
            }
        };
        own.into_iter().filter_map(Slot::block).collect()
    }

    fn take_test(&self, lane: usize, how: &How) -> Result<Vec<Block>> {
        let mut cells = Vec::new();
        for shelf in self.held_out.iter().flatten() {
            for block in self.take(shelf, how.lanes, lane)? {
                cells.extend(how.test_cells_of(block)?);
            }
        }
        Ok(cells)
    }

    pub(super) fn take_lane(&self, algorithm: &dyn Learner, number: usize, how: &How) -> Result<Lane> {
        let blocks = self.take(&self.train, how.lanes, number)?;
        let rows = blocks.first().map_or(0, |b| b.first_row)..blocks.last().map_or(0, |b| b.end_row);
        let (locals, mut cells) = (blocks.iter().map(|_| None).collect(), Vec::new());
        for block in blocks {
            cells.extend(how.cells_of(block)?);
        }
        cells.iter_mut().for_each(|cell| algorithm.arrange(cell, how.seed));
        Ok(Lane {
            number,
            blocks: Blocks::Here(cells),
            cells: how.count(),
            locals,
            test: Blocks::Here(self.take_test(number, how)?),
            test_cells: how.test_count(),
            rows,
            pace: Pace::default(),
        })
    }

    /// The lane with its share of the `columns` columns of all rows, which stay here for the other lanes.
    pub(super) fn take_columns(
        &self,
        algorithm: &dyn Learner,
        number: usize,
        how: &How,
        columns: usize,
    ) -> Result<Lane> {
        let mut block = {
            let (train, own, id) = (lock(&self.train), share(columns, how.lanes, number), number as u32);
            // Of blocks in a file, nothing but these columns is held.
            let mut parts = Vec::new();
            for slot in train.iter().filter(|slot| matches!(slot, Slot::There(_))) {
                parts.push(slot.read(|block| join_columns(&[block], own.clone(), id))??);
            }
            let here =
                train.iter().filter_map(|slot| if let Slot::Here(block) = slot { Some(block) } else { None });
            match parts.is_empty() {
                true => join_columns(&here.collect::<Vec<_>>(), own, id)?,
                false => join_columns(&parts.iter().collect::<Vec<_>>(), 0..own.len(), id)?,
            }
        };
        algorithm.arrange(&mut block, how.seed);
        Ok(Lane {
            number,
            rows: block.first_row..block.end_row,
            blocks: Blocks::Here(vec![block]),
            cells: 1,
            locals: vec![None],
            test: Blocks::Here(self.take_test(number, how)?),
            test_cells: 1,
            pace: Pace::default(),
        })
    }

    pub(super) fn forget(&self) {
        if !self.is_kept {
            let shelves = self.held_out.iter().flatten().chain([&self.train]);
            shelves.for_each(|shelf| lock(shelf).fill(Slot::Taken));
        }
    }
}
