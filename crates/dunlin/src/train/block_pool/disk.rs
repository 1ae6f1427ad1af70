//! The on-disk block pool. Each worker rewrites the blocks of its lanes to private files, in the form used
//! for training.

use super::{ClaimOptions, consumed_error};
use crate::Result;
use crate::data::{Block, BlockStore, Scratch};
use crate::model::DynAlgorithm;
use crate::placement::share;
use crate::train::block_cache::{BlockCache, Blocks};
use crate::train::lane::Lane;
use crate::train::load_balancer::LaneLoad;
use dunlin_os::sync::lock;
use std::ops::{ControlFlow, Range};
use std::rc::Rc;
use std::sync::Mutex;

/// Training blocks, test blocks and validation blocks.
type Stores = (BlockStore, [Option<BlockStore>; 2]);

/// Returns the size of the largest block in bytes.
fn largest_block_bytes(store: &BlockStore) -> usize {
    (0..store.len()).map(|index| store.block_bytes(index)).max().unwrap_or(0)
}

/// The blocks of a source that are on disk.
#[derive(Debug)]
pub(in crate::train) struct OnDisk {
    scratch: Scratch,
    /// Training, test and validation blocks, kept until all lanes have claimed theirs.
    stores: Mutex<Option<Stores>>,
    /// Number of training blocks.
    pub(super) blocks: usize,
    pub(super) has_test: bool,
    pub(super) has_validation: bool,
    /// Size of the largest block in bytes.
    pub(super) largest_block_bytes: usize,
    /// Number of lanes that have claimed their blocks.
    claimed: Mutex<usize>,
}

impl OnDisk {
    pub(super) fn new(train: BlockStore, test: Option<BlockStore>, scratch: &Scratch) -> OnDisk {
        OnDisk {
            scratch: scratch.clone(),
            blocks: train.len(),
            has_test: test.is_some(),
            has_validation: false,
            largest_block_bytes: largest_block_bytes(&train)
                .max(test.as_ref().map_or(0, largest_block_bytes)),
            stores: Mutex::new(Some((train, [test, None]))),
            claimed: Mutex::new(0),
        }
    }

    pub(super) fn set_validation(&mut self, store: BlockStore) {
        (self.has_validation, self.largest_block_bytes) =
            (true, self.largest_block_bytes.max(largest_block_bytes(&store)));
        if let Some((_, [_, validation])) = &mut *lock(&self.stores) {
            *validation = Some(store);
        }
    }

    fn stores(&self) -> Result<Stores> {
        lock(&self.stores).clone().ok_or_else(consumed_error)
    }

    /// Calls `visit` on each training block in `range` until it breaks.
    pub(super) fn for_each_block(
        &self,
        range: Range<usize>,
        visit: &mut dyn FnMut(&Block) -> ControlFlow<()>,
    ) -> Result<()> {
        let (store, mut free_buffer) = (self.stores()?.0, None);
        for index in range {
            let block = store.load(index, free_buffer.take())?;
            if visit(&block).is_break() {
                break;
            }
            free_buffer = Some(block.contents);
        }
        Ok(())
    }

    /// Releases the pool's files once no rank in this process needs them.
    pub(super) fn release(&self) {
        *lock(&self.stores) = None;
    }

    pub(super) fn scratch(&self) -> &Scratch {
        &self.scratch
    }

    /// Claims the blocks of the `hosted` lanes, splits them into cells, lets the model reorder their rows and
    /// writes them to a private file. If lanes may migrate, each gets its own file, which is deleted when the
    /// lane leaves. A sharded solver writes its own copy, so a worker with all lanes keeps the pool's files for it.
    pub(super) fn take_lanes(
        &self,
        algorithm: &dyn DynAlgorithm,
        hosted: Range<usize>,
        options: &ClaimOptions,
        may_migrate: bool,
    ) -> Result<Vec<Lane>> {
        let (train, held_out) = self.stores()?;
        let (mut private_store, mut written) = (BlockStore::new(&self.scratch)?, Vec::new());
        let is_reused = algorithm.sharded().is_some() && hosted.len() == options.lanes;
        let (mut reused, mut count) = (Vec::new(), 0);
        for number in hosted.clone() {
            if may_migrate && !private_store.is_empty() {
                private_store.begin_file(&self.scratch)?;
            }
            let (train_start, range) = (count, share(train.len(), options.lanes, number));
            let rows = train.stub(range.start).first_row..train.stub(range.end - 1).end_row;
            let mut add = |store, range: Range<usize>, is_training: bool| -> Result<usize> {
                if is_reused {
                    count += range.len();
                    reused.push((store, range));
                    return Ok(count);
                }
                for index in range {
                    let block = BlockStore::load(store, index, None)?;
                    let cells =
                        if is_training { options.cells_of(block) } else { options.held_out_cells_of(block) };
                    for mut cell in cells? {
                        if is_training {
                            algorithm.arrange(&mut cell, options.seed);
                        }
                        private_store.push(&cell)?;
                        count += 1;
                    }
                }
                Ok(count)
            };
            let train_end = add(&train, range.clone(), true)?;
            for store in held_out.iter().flatten() {
                add(store, share(store.len(), options.lanes, number), false)?;
            }
            written.push((number, [train_start..train_end, train_end..count], range.len(), rows));
        }
        let private_store = BlockStore::concat(reused).unwrap_or(private_store);
        drop((train, held_out));
        self.count_claimed(hosted.len(), options.lanes);
        let cache = Rc::new(BlockCache::new(private_store));
        let lane = |(number, [train, held_out], blocks, rows): (_, [_; 2], usize, _)| Lane {
            number,
            blocks: Blocks::Disk(cache.clone(), train),
            cells: options.cell_count(),
            locals: (0..blocks).map(|_| None).collect(),
            held_out: Blocks::Disk(cache.clone(), held_out),
            held_out_cells: options.held_out_cell_count(),
            rows,
            load: LaneLoad::default(),
        };
        Ok(written.into_iter().map(lane).collect())
    }

    /// Counts claimed lanes, and frees the disk space once all lanes have their blocks.
    fn count_claimed(&self, hosted: usize, lanes: usize) {
        let mut claimed = lock(&self.claimed);
        *claimed += hosted;
        if *claimed >= lanes {
            self.release();
        }
    }
}
