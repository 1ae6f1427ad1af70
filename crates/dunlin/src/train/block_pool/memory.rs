//! The in-memory block pool. Lanes move or copy blocks out of it; blocks of a block file are loaded on
//! demand.

use super::block_file::BlockRef;
use super::{ClaimOptions, consumed_error};
use crate::Result;
use crate::data::{Block, Data};
use crate::model::DynAlgorithm;
use crate::placement::share;
use crate::train::block_cache::Blocks;
use crate::train::lane::Lane;
use crate::train::load_balancer::LaneLoad;
use dunlin_os::sync::lock;
use std::ops::{ControlFlow, Range};
use std::sync::Mutex;

/// The storage of one block.
#[derive(Clone, Debug)]
enum Slot {
    Memory(Block),
    /// A block that is read from its file on every access.
    Disk(BlockRef),
    Taken,
}

impl Slot {
    /// Calls `read` on the block.
    fn read<T>(&self, read: impl FnOnce(&Block) -> T) -> Result<T> {
        match self {
            Slot::Memory(block) => Ok(read(block)),
            Slot::Disk(block_ref) => Ok(read(&block_ref.load()?)),
            Slot::Taken => Err(consumed_error()),
        }
    }

    /// Returns the block, or `None` if it was already claimed.
    fn into_block(self) -> Option<Result<Block>> {
        match self {
            Slot::Memory(block) => Some(Ok(block)),
            Slot::Disk(block_ref) => Some(block_ref.load()),
            Slot::Taken => None,
        }
    }
}

type Slots = Mutex<Vec<Slot>>;

/// A pool of blocks that are in memory or loaded on demand from a block file.
#[derive(Debug)]
pub(super) struct InMemory {
    train: Slots,
    test: Option<Slots>,
    validation: Option<Slots>,
    /// Whether lanes copy blocks instead of moving them.
    pub(super) is_reusable: bool,
}

fn to_slots(data: Data) -> Slots {
    Mutex::new(data.blocks.into_iter().map(Slot::Memory).collect())
}

impl InMemory {
    pub(super) fn new(train: Data, test: Option<Data>) -> InMemory {
        InMemory { train: to_slots(train), test: test.map(to_slots), validation: None, is_reusable: false }
    }

    pub(super) fn set_validation(&mut self, data: Data) {
        self.validation = Some(to_slots(data));
    }

    /// Creates a pool of blocks that are stored in a block file.
    pub(super) fn from_block_file(
        train: Vec<BlockRef>,
        [test, validation]: [Option<Vec<BlockRef>>; 2],
    ) -> InMemory {
        let to_slots = |blocks: Vec<BlockRef>| Mutex::new(blocks.into_iter().map(Slot::Disk).collect());
        InMemory {
            train: to_slots(train),
            test: test.map(to_slots),
            validation: validation.map(to_slots),
            is_reusable: false,
        }
    }

    pub(super) fn blocks(&self) -> usize {
        lock(&self.train).len()
    }

    pub(super) fn has_test(&self) -> bool {
        self.test.is_some()
    }

    pub(super) fn has_validation(&self) -> bool {
        self.validation.is_some()
    }

    pub(super) fn for_each_block(
        &self,
        range: Range<usize>,
        visit: &mut dyn FnMut(&Block) -> ControlFlow<()>,
    ) -> Result<()> {
        for slot in &lock(&self.train)[range] {
            if slot.read(&mut *visit)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Takes the blocks in `list` that belong to `lane`.
    fn take(&self, list: &Slots, lanes: usize, lane: usize) -> Result<Vec<Block>> {
        let claimed: Vec<Slot> = {
            let mut slots = lock(list);
            let range = share(slots.len(), lanes, lane);
            let lane_slots = slots[range].iter_mut();
            match self.is_reusable {
                true => lane_slots.map(|slot| slot.clone()).collect(),
                false => lane_slots.map(|slot| std::mem::replace(slot, Slot::Taken)).collect(),
            }
        };
        claimed.into_iter().filter_map(Slot::into_block).collect()
    }

    fn take_held_out(&self, lane: usize, options: &ClaimOptions) -> Result<Vec<Block>> {
        let mut cells = Vec::new();
        for list in self.test.iter().chain(&self.validation) {
            for block in self.take(list, options.lanes, lane)? {
                cells.extend(options.held_out_cells_of(block)?);
            }
        }
        Ok(cells)
    }

    pub(super) fn take_lane(
        &self,
        algorithm: &dyn DynAlgorithm,
        lane: usize,
        options: &ClaimOptions,
    ) -> Result<Lane> {
        let blocks = self.take(&self.train, options.lanes, lane)?;
        let rows =
            blocks.first().map_or(0, |block| block.first_row)..blocks.last().map_or(0, |block| block.end_row);
        let (locals, mut cells) = (blocks.iter().map(|_| None).collect(), Vec::new());
        for block in blocks {
            cells.extend(options.cells_of(block)?);
        }
        cells.iter_mut().for_each(|cell| algorithm.arrange(cell, options.seed));
        Ok(Lane {
            number: lane,
            blocks: Blocks::Memory(cells),
            cells: options.cell_count(),
            locals,
            held_out: Blocks::Memory(self.take_held_out(lane, options)?),
            held_out_cells: options.held_out_cell_count(),
            rows,
            load: LaneLoad::default(),
        })
    }

    /// Builds a lane from `block`, which holds its column range across all rows.
    pub(super) fn column_lane(
        &self,
        algorithm: &dyn DynAlgorithm,
        lane: usize,
        options: &ClaimOptions,
        mut block: Block,
    ) -> Result<Lane> {
        algorithm.arrange(&mut block, options.seed);
        Ok(Lane {
            number: lane,
            rows: block.first_row..block.end_row,
            blocks: Blocks::Memory(vec![block]),
            cells: 1,
            locals: vec![None],
            held_out: Blocks::Memory(self.take_held_out(lane, options)?),
            held_out_cells: 1,
            load: LaneLoad::default(),
        })
    }

    pub(super) fn release(&self) {
        if !self.is_reusable {
            let lists = self.test.iter().chain(&self.validation).chain([&self.train]);
            lists.for_each(|list| lock(list).fill(Slot::Taken));
        }
    }
}
