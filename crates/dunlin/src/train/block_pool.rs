//! The pool of blocks, in memory or on disk, that the ranks of a process share until each rank has claimed
//! the blocks of its lanes.
//!
//! If the ranks have loaded the data together, each process has only the blocks of its own lanes, and empty
//! stubs for the others. Methods that need all blocks take the [`Group`] of workers that hold them.
//!
//! Under rotation, a claimed block may be split by column into *cells*, one per row block of the model.
//!
//! A lane keeps its test and validation blocks (its *held-out* blocks) in one list and distinguishes them by
//! block ID, so code that moves or splits blocks need not know the difference.

mod block_file;
mod disk;
mod memory;

use super::lane::Lane;
use crate::algorithm::{CountsCache, Survey};
use crate::data::distributed::Group;
use crate::data::{Block, BlockStore, Data, Scratch, Shape, extract_columns};
use crate::model::DynAlgorithm;
use crate::placement::share;
use crate::{Error, Result};
pub(super) use block_file::{Header, write};
use disk::OnDisk;
use dunlin_os::sync::lock;
use memory::InMemory;
use std::ops::{ControlFlow, Range};
use std::path::Path;

/// The bit of a block ID that marks validation blocks among a lane's held-out blocks.
const VALIDATION: u32 = 1 << 31;

/// Returns true for a validation block and false for a test block.
pub(super) fn is_validation(block: &Block) -> bool {
    block.id & VALIDATION > 0
}

/// Training blocks, and optional test and validation blocks.
#[derive(Debug)]
pub(super) struct BlockPool {
    backing: Backing,
    column_counts: CountsCache,
}

#[derive(Debug)]
enum Backing {
    Memory(InMemory),
    Disk(OnDisk),
}

/// Options for claiming blocks.
pub(super) struct ClaimOptions<'a> {
    pub(super) lanes: usize,
    pub(super) seed: u64,
    /// Column ranges along which blocks are split into cells; `None` leaves blocks unsplit.
    pub(super) cells: Option<&'a [Range<usize>]>,
    /// Whether held-out blocks are split too.
    pub(super) splits_held_out: bool,
}

impl ClaimOptions<'_> {
    /// Returns the number of cells per training block.
    fn cell_count(&self) -> usize {
        self.cells.map_or(1, <[_]>::len)
    }

    fn held_out_cell_count(&self) -> usize {
        if self.splits_held_out { self.cell_count() } else { 1 }
    }

    fn cells_of(&self, block: Block) -> Result<Vec<Block>> {
        match self.cells {
            Some(columns) => block.cells(columns),
            None => Ok(vec![block]),
        }
    }

    fn held_out_cells_of(&self, block: Block) -> Result<Vec<Block>> {
        if self.splits_held_out { self.cells_of(block) } else { Ok(vec![block]) }
    }
}

impl BlockPool {
    pub(super) fn in_memory(train: Data, test: Option<Data>) -> BlockPool {
        BlockPool {
            backing: Backing::Memory(InMemory::new(train, test)),
            column_counts: CountsCache::default(),
        }
    }

    /// Opens a file created by [`write()`] and returns its header and pool, or `None` if `path` is not such a
    /// file.
    pub(super) fn open_block_file(path: &Path) -> Result<Option<(Header, BlockPool)>> {
        let Some((header, train, held_out)) = block_file::open(path)? else { return Ok(None) };
        let blocks = InMemory::from_block_file(train, held_out);
        Ok(Some((
            header,
            BlockPool { backing: Backing::Memory(blocks), column_counts: CountsCache::default() },
        )))
    }

    pub(super) fn on_disk(train: BlockStore, test: Option<BlockStore>, scratch: &Scratch) -> BlockPool {
        BlockPool {
            backing: Backing::Disk(OnDisk::new(train, test, scratch)),
            column_counts: CountsCache::default(),
        }
    }

    /// Makes lanes copy in-memory blocks instead of moving them out.
    pub(super) fn reusable(mut self) -> BlockPool {
        if let Backing::Memory(memory) = &mut self.backing {
            memory.is_reusable = true;
        }
        self
    }

    /// Returns the number of training blocks.
    pub(super) fn blocks(&self) -> usize {
        match &self.backing {
            Backing::Memory(memory) => memory.blocks(),
            Backing::Disk(disk) => disk.blocks,
        }
    }

    /// Returns whether there is test data.
    pub(super) fn has_test(&self) -> bool {
        match &self.backing {
            Backing::Memory(memory) => memory.has_test(),
            Backing::Disk(disk) => disk.has_test,
        }
    }

    /// Returns whether there is test or validation data.
    pub(super) fn has_held_out(&self) -> bool {
        self.has_test() || self.has_validation()
    }

    /// Returns whether there is validation data.
    pub(super) fn has_validation(&self) -> bool {
        match &self.backing {
            Backing::Memory(memory) => memory.has_validation(),
            Backing::Disk(disk) => disk.has_validation,
        }
    }

    /// Adds in-memory validation data.
    pub(super) fn with_validation(mut self, mut data: Data) -> Result<BlockPool> {
        data.blocks.iter_mut().for_each(|block| block.id |= VALIDATION);
        match &mut self.backing {
            Backing::Memory(memory) => memory.set_validation(data),
            Backing::Disk(_) => return Err(mixed_storage_error()),
        }
        Ok(self)
    }

    /// Adds on-disk validation data.
    pub(super) fn with_validation_on_disk(mut self, store: BlockStore) -> Result<BlockPool> {
        match &mut self.backing {
            Backing::Memory(_) => return Err(mixed_storage_error()),
            Backing::Disk(disk) => disk.set_validation(store.with_id_bits(VALIDATION)),
        }
        Ok(self)
    }

    /// Returns the size of the largest block in bytes, if the blocks are on disk.
    pub(super) fn largest_block(&self) -> Option<usize> {
        match &self.backing {
            Backing::Memory(_) => None,
            Backing::Disk(disk) => Some(disk.largest_block_bytes),
        }
    }

    /// Returns the directory for scratch files, if the blocks are on disk.
    pub(super) fn scratch(&self) -> Option<&Scratch> {
        match &self.backing {
            Backing::Memory(_) => None,
            Backing::Disk(disk) => Some(disk.scratch()),
        }
    }

    /// Creates a store for the blocks of an incoming lane, if the blocks are on disk.
    pub(super) fn new_store(&self) -> Result<Option<BlockStore>> {
        self.scratch().map(BlockStore::new).transpose()
    }

    /// Calls `visit` on each training block in `range` until it breaks.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if an earlier run consumed the blocks, or an error if a disk read fails.
    pub(super) fn for_each_block(
        &self,
        range: Range<usize>,
        visit: &mut dyn FnMut(&Block) -> ControlFlow<()>,
    ) -> Result<()> {
        match &self.backing {
            Backing::Memory(memory) => memory.for_each_block(range, visit),
            Backing::Disk(disk) => disk.for_each_block(range, visit),
        }
    }

    /// Works like [`BlockPool::for_each_block`], but each block is broadcast by the rank of `group` that has it.
    /// All ranks must call this, and `visit` must break at the same block on all of them.
    pub(super) fn for_each_shared_block(
        &self,
        (group, shape): (Group, &Shape),
        range: Range<usize>,
        visit: &mut dyn FnMut(&Block) -> ControlFlow<()>,
    ) -> Result<()> {
        if group.size() == 1 {
            return self.for_each_block(range, visit);
        }
        let owners = group.block_owners(self.blocks());
        let (mut owners, mut result) = (owners[range.clone()].iter(), Ok(()));
        let broadcast = |owner: usize, block: &Block| {
            let block = group.broadcast_block(owner, block)?;
            check_received(&block, shape, false).map(|()| block)
        };
        self.for_each_block(range, &mut |block| match owners.next().map(|owner| broadcast(*owner, block)) {
            Some(Ok(block)) => visit(&block),
            Some(Err(error)) => {
                result = Err(error);
                ControlFlow::Break(())
            }
            None => ControlFlow::Break(()),
        })?;
        result
    }

    /// Returns a survey of all training blocks.
    pub(super) fn survey<'a>(
        &'a self,
        lanes: usize,
        seed: u64,
        (group, shape): (Group<'a>, &'a Shape),
    ) -> Survey<'a> {
        let blocks = self.blocks();
        Survey::partitioned(
            lanes,
            seed,
            group,
            self.column_counts.clone(),
            Box::new(move |group, lane, visit| {
                self.for_each_shared_block((group, shape), share(blocks, lanes, lane), visit)
            }),
        )
    }

    /// Frees what the surveys have cached.
    pub(super) fn finish_surveys(&self) {
        *lock(&self.column_counts) = None;
    }

    /// Claims the blocks of the `hosted` lanes, splits them into cells and lets the model reorder their rows.
    /// On disk, each lane that may migrate gets its own file.
    pub(super) fn take_lanes(
        &self,
        algorithm: &dyn DynAlgorithm,
        hosted: Range<usize>,
        options: &ClaimOptions,
        may_migrate: bool,
    ) -> Result<Vec<Lane>> {
        match &self.backing {
            Backing::Memory(memory) => {
                hosted.map(|lane| memory.take_lane(algorithm, lane, options)).collect()
            }
            Backing::Disk(disk) => disk.take_lanes(algorithm, hosted, options, may_migrate),
        }
    }

    /// Builds the `hosted` lanes of a run that is partitioned by columns. Each lane copies its column range
    /// across all rows. The rows stay in the pool for other lanes.
    pub(super) fn take_columns(
        &self,
        algorithm: &dyn DynAlgorithm,
        hosted: Range<usize>,
        options: &ClaimOptions,
        shape: &Shape,
        group: Group,
    ) -> Result<Vec<Lane>> {
        let Backing::Memory(memory) = &self.backing else {
            return Err(Error::Usage("on-disk data cannot be partitioned by columns".into()));
        };
        let columns = |lane: usize| share(shape.columns, options.lanes, lane);
        // For each hosted lane, its columns of each block.
        let mut parts: Vec<Vec<Result<Block>>> = hosted.clone().map(|_| Vec::new()).collect();
        self.for_each_shared_block((group, shape), 0..self.blocks(), &mut |block| {
            for (lane, parts) in hosted.clone().zip(&mut parts) {
                parts.push(extract_columns(&[block], columns(lane), lane as u32));
            }
            ControlFlow::Continue(())
        })?;
        let build = |(lane, parts): (usize, Vec<Result<Block>>)| {
            let parts = parts.into_iter().collect::<Result<Vec<_>>>()?;
            let block =
                extract_columns(&parts.iter().collect::<Vec<_>>(), 0..columns(lane).len(), lane as u32)?;
            memory.column_lane(algorithm, lane, options, block)
        };
        hosted.clone().zip(parts).map(build).collect()
    }

    /// Drops unclaimed blocks, unless the pool is reusable.
    pub(super) fn release(&self) {
        match &self.backing {
            Backing::Memory(memory) => memory.release(),
            Backing::Disk(disk) => disk.release(),
        }
    }
}

/// Checks the indices of a block whose rows came from the network.
pub(super) fn check_received(block: &Block, shape: &Shape, is_held_out: bool) -> Result<()> {
    block.validation_error(shape, &(0..shape.columns), is_held_out).map_or(Ok(()), |problem| {
        Err(Error::Damaged(format!("received an invalid block while loading the data: {problem}")))
    })
}

fn mixed_storage_error() -> Error {
    Error::Usage("validation data and training data must both be in memory or both be on disk".into())
}

/// Returns the error for blocks that were already consumed.
fn consumed_error() -> Error {
    let text = "an earlier run consumed the data of this source; create a new source for each run, or make it \
         reusable with Source::reusable";
    Error::Usage(text.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::{Contents, ReadOptions, read};
    use crate::loading::with_group;
    use crate::run::Run;
    use dunlin_comm::Cluster;

    #[test]
    fn invalid_block_of_another_rank_is_rejected() {
        let options = ReadOptions { blocks: 2, ..ReadOptions::default() };
        let data = read("synth:softmax?n=40&columns=50&nonzeros=5", &options, None).unwrap();
        let run = Run { workers: 2, lanes: 2, ..Run::default() };
        let results = Cluster::Threads(2).run_closure(|comm| {
            let mut data = data.clone();
            if let (1, Contents::Sparse(rows)) = (comm.rank(), &mut data.blocks[1].contents) {
                rows.columns[4] = 50;
            }
            let (shape, mut visited) = (data.shape.clone(), 0);
            let result = with_group(comm, &run, |group| {
                BlockPool::in_memory(data, None).for_each_shared_block((group, &shape), 0..2, &mut |_| {
                    visited += 1;
                    ControlFlow::Continue(())
                })
            });
            Ok((visited, result.unwrap_err().to_string()))
        });
        let (visited, error) = &results.unwrap()[0];
        assert!(*visited == 1 && error.contains("invalid block"), "{visited}: {error}");
    }
}
