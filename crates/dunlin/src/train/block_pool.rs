//! The blocks that the ranks of a process share until each has taken those of its lanes: in memory, or on disk.

mod disk;
mod memory;
mod packed;

use super::lane::Lane;
use crate::data::{Block, ColumnCounts, Data, Scratch, Shape, Store};
use crate::model::Learner;
use crate::placement::share;
use crate::{Error, Result};
use disk::OnDisk;
use memory::InMemory;
pub(super) use packed::{Head, write};
use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// In the numbers of validation blocks, which lanes have among their test blocks.
const VALIDATION: u32 = 1 << 31;

/// True for a block of validation data, false for one of test data.
pub(super) fn is_validation(block: &Block) -> bool {
    block.id & VALIDATION > 0
}

/// Training blocks, and blocks of data that are held out, if there are any: for tests, and for validation.
#[derive(Debug)]
pub(super) struct Stock {
    place: Place,
    /// The columns as they were cut, for the next rank that asks.
    cut: Mutex<Option<Vec<Range<usize>>>>,
}

#[derive(Debug)]
enum Place {
    Memory(InMemory),
    Disk(OnDisk),
}

/// How lanes take their blocks.
pub(super) struct How<'a> {
    pub(super) lanes: usize,
    pub(super) seed: u64,
    /// The columns along which blocks are cut into cells; `None` leaves them whole.
    pub(super) cells: Option<&'a [Range<usize>]>,
    /// True if blocks that are held out are cut too.
    pub(super) cuts_test: bool,
}

impl How<'_> {
    /// Cells of a training block.
    fn count(&self) -> usize {
        self.cells.map_or(1, <[_]>::len)
    }

    fn test_count(&self) -> usize {
        if self.cuts_test { self.count() } else { 1 }
    }

    fn cells_of(&self, block: Block) -> Result<Vec<Block>> {
        match self.cells {
            Some(columns) => block.cells(columns),
            None => Ok(vec![block]),
        }
    }

    fn test_cells_of(&self, block: Block) -> Result<Vec<Block>> {
        if self.cuts_test { self.cells_of(block) } else { Ok(vec![block]) }
    }
}

impl Stock {
    pub(super) fn in_memory(train: Data, test: Option<Data>) -> Stock {
        Stock { place: Place::Memory(InMemory::new(train, test)), cut: Mutex::default() }
    }

    /// Of the file that [`write`] has written, and what else is in it; `None` if `path` is no such file.
    pub(super) fn packed(path: &Path) -> Result<Option<(Head, Stock)>> {
        let Some((head, train, held_out)) = packed::open(path)? else { return Ok(None) };
        let blocks = InMemory::packed(train, held_out);
        Ok(Some((head, Stock { place: Place::Memory(blocks), cut: Mutex::default() })))
    }

    pub(super) fn on_disk(train: Store, test: Option<Store>, scratch: &Scratch) -> Stock {
        Stock { place: Place::Disk(OnDisk::new(train, test, scratch)), cut: Mutex::default() }
    }

    /// The same, of which lanes take copies if it is in memory.
    pub(super) fn kept(mut self) -> Stock {
        if let Place::Memory(memory) = &mut self.place {
            memory.is_kept = true;
        }
        self
    }

    /// Number of training blocks.
    pub(super) fn blocks(&self) -> usize {
        match &self.place {
            Place::Memory(memory) => memory.blocks(),
            Place::Disk(disk) => disk.blocks,
        }
    }

    /// Whether there are test data, and validation data.
    pub(super) fn held_out(&self) -> [bool; 2] {
        match &self.place {
            Place::Memory(memory) => memory.held_out(),
            Place::Disk(disk) => disk.held_out,
        }
    }

    /// The same with validation data in memory.
    pub(super) fn with_validation(mut self, mut data: Data) -> Result<Stock> {
        data.blocks.iter_mut().for_each(|block| block.id |= VALIDATION);
        match &mut self.place {
            Place::Memory(memory) => memory.set_validation(data),
            Place::Disk(_) => return Err(elsewhere()),
        }
        Ok(self)
    }

    /// The same with validation data on disk.
    pub(super) fn with_validation_on_disk(mut self, store: Store) -> Result<Stock> {
        match &mut self.place {
            Place::Memory(_) => return Err(elsewhere()),
            Place::Disk(disk) => disk.set_validation(store.marked(VALIDATION)),
        }
        Ok(self)
    }

    /// Bytes of the largest block, if the blocks are on disk.
    pub(super) fn largest(&self) -> Option<usize> {
        match &self.place {
            Place::Memory(_) => None,
            Place::Disk(disk) => Some(disk.largest),
        }
    }

    /// On disk: a place for the blocks of a lane that comes.
    pub(super) fn new_store(&self) -> Result<Option<Store>> {
        match &self.place {
            Place::Memory(_) => Ok(None),
            Place::Disk(disk) => disk.new_store().map(Some),
        }
    }

    /// Gives the training blocks of `range` to `take`, one after the other, until it has seen enough.
    ///
    /// # Errors
    /// [`Error::Usage`] if an earlier run has taken them; what the disk says.
    pub(super) fn each(
        &self,
        range: Range<usize>,
        take: &mut dyn FnMut(&Block) -> ControlFlow<()>,
    ) -> Result<()> {
        match &self.place {
            Place::Memory(memory) => memory.each(range, take),
            Place::Disk(disk) => disk.each(range, take),
        }
    }

    /// [`Algorithm::survey`](crate::Algorithm::survey) of all training blocks.
    pub(super) fn survey(&self, algorithm: &dyn Learner, lanes: usize, seed: u64) -> Result<usize> {
        let blocks = self.blocks();
        algorithm.survey(lanes, seed, &mut |lane, take| self.each(share(blocks, lanes, lane), take))
    }

    /// The columns of the training data, cut into `count` ranges with about as many entries in each.
    pub(super) fn cut_columns(&self, columns: usize, count: usize) -> Result<Vec<Range<usize>>> {
        let mut cut = lock(&self.cut);
        match &*cut {
            Some(cut) if cut.len() == count => Ok(cut.clone()),
            _ => {
                let mut counts = ColumnCounts::new(columns);
                self.each(0..self.blocks(), &mut |block| {
                    counts.add(block);
                    ControlFlow::Continue(())
                })?;
                Ok(cut.insert(counts.cut(count)).clone())
            }
        }
    }

    /// Takes the blocks of `hosted` lanes, arranged and cut into cells. On disk, lanes that may move get a file each.
    pub(super) fn take_lanes(
        &self,
        algorithm: &dyn Learner,
        hosted: Range<usize>,
        how: &How,
        may_move: bool,
    ) -> Result<Vec<Lane>> {
        match &self.place {
            Place::Memory(memory) => hosted.map(|lane| memory.take_lane(algorithm, lane, how)).collect(),
            Place::Disk(disk) => disk.take_lanes(algorithm, hosted, how, may_move),
        }
    }

    /// The `hosted` lanes with their share of the columns of all rows; the rows stay here for the others.
    pub(super) fn take_columns(
        &self,
        algorithm: &dyn Learner,
        hosted: Range<usize>,
        how: &How,
        shape: &Shape,
    ) -> Result<Vec<Lane>> {
        match &self.place {
            Place::Memory(memory) => {
                hosted.map(|lane| memory.take_columns(algorithm, lane, how, shape.columns)).collect()
            }
            Place::Disk(_) => Err(Error::Usage("data that stay on disk cannot be cut by columns".into())),
        }
    }

    /// Drops the blocks that nobody took, unless another run may want them.
    pub(super) fn forget(&self) {
        match &self.place {
            Place::Memory(memory) => memory.forget(),
            Place::Disk(disk) => disk.forget(),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn elsewhere() -> Error {
    Error::Usage("validation data are where the training data are: in memory, or on disk".into())
}

/// What is said if blocks are not there.
fn taken() -> Error {
    let text =
        "an earlier run has taken the data of this source; make a new one for every run, or one that is kept";
    Error::Usage(text.into())
}
