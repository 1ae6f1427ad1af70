//! A worker's blocks, held in memory or on disk with prefetching.
//!
//! With `--memory`, each worker writes the blocks of its own lanes to a private file. The model has already
//! reordered their rows, and under rotation they are already split by column into *cells*, one per row block.
//! A background thread prefetches them in the order given to [`Blocks::prefetch`]. Any other block is read on
//! demand, so a wrong prediction only costs time. The current block and [`PREFETCH_BLOCKS`] more are in
//! memory, in recycled buffers. A lane that visits a block in several clocks [retains](BlockGuard::retain) it in between.
//! Files are not memory-mapped, because mapped pages would count against the budget and a truncated file would crash
//! the process.

use crate::data::{Block, BlockStore, Contents};
use crate::run::memory::{BLOCKS_IN_MEMORY, PREFETCH_BLOCKS};
use crate::{Error, Result};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::{Deref, Range};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

/// A sequence of blocks or cells, indexed from 0.
pub(super) enum Blocks {
    Memory(Vec<Block>),
    /// A range of the blocks in a cache.
    Disk(Rc<BlockCache>, Range<usize>),
}

impl Blocks {
    pub(super) fn len(&self) -> usize {
        match self {
            Blocks::Memory(blocks) => blocks.len(),
            Blocks::Disk(_, range) => range.len(),
        }
    }

    /// Returns the maximum number of bytes that these blocks occupy in memory at once.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Blocks::Memory(blocks) => blocks.iter().map(Block::bytes).sum(),
            Blocks::Disk(cache, range) => {
                let largest = range.clone().map(|index| cache.store.block_bytes(index)).max().unwrap_or(0);
                largest * range.len().min(BLOCKS_IN_MEMORY)
            }
        }
    }

    /// Returns the ID of block `index`.
    pub(super) fn id(&self, index: usize) -> u32 {
        match self {
            Blocks::Memory(blocks) => blocks[index].id,
            Blocks::Disk(cache, range) => cache.store.stub(range.start + index).id,
        }
    }

    /// Returns a guard that keeps block `index` in memory.
    ///
    /// # Blocking
    /// May wait for the disk.
    pub(super) fn get(&self, index: usize) -> Result<BlockGuard<'_>> {
        match self {
            Blocks::Memory(blocks) => Ok(BlockGuard::Memory(&blocks[index])),
            Blocks::Disk(cache, range) => cache.get(range.start + index),
        }
    }

    /// Returns the blocks if they are in memory, and otherwise none.
    pub(super) fn in_memory(&mut self) -> &mut [Block] {
        match self {
            Blocks::Memory(blocks) => blocks,
            Blocks::Disk(..) => &mut [],
        }
    }

    /// Returns the cache and the index of the first block in it, or `None` if the blocks are in memory.
    pub(super) fn cache_offset(&self) -> Option<(&Rc<BlockCache>, usize)> {
        match self {
            Blocks::Memory(_) => None,
            Blocks::Disk(cache, range) => Some((cache, range.start)),
        }
    }

    /// Announces the order in which blocks will be requested.
    pub(super) fn prefetch(&self, order: impl Iterator<Item = usize>) {
        if let Some((cache, start)) = self.cache_offset() {
            cache.prefetch(order.map(|index| start + index).collect());
        }
    }
}

/// Idle blocks in a form that can be sent to another thread.
pub(super) enum DetachedBlocks {
    Memory(Vec<Block>),
    Disk(Arc<BlockStore>, Range<usize>),
}

impl Blocks {
    pub(super) fn detach(self) -> DetachedBlocks {
        match self {
            Blocks::Memory(blocks) => DetachedBlocks::Memory(blocks),
            Blocks::Disk(cache, range) => DetachedBlocks::Disk(Arc::clone(&cache.store), range),
        }
    }
}

impl DetachedBlocks {
    pub(super) fn attach(self) -> Blocks {
        match self {
            DetachedBlocks::Memory(blocks) => Blocks::Memory(blocks),
            DetachedBlocks::Disk(store, range) => {
                Blocks::Disk(Rc::new(BlockCache { store, state: RefCell::default() }), range)
            }
        }
    }
}

/// Merges the caches of all lanes of a worker, so that the lanes share one memory budget. Blocks that no lane
/// refers to are released.
pub(super) fn merge_caches(blocks: &mut [&mut Blocks]) {
    let parts = blocks.iter().filter_map(|blocks| match &**blocks {
        Blocks::Memory(_) => None,
        Blocks::Disk(cache, range) => Some((&*cache.store, range.clone())),
    });
    let Some(store) = BlockStore::concat(parts) else { return };
    let (merged, mut start) = (Rc::new(BlockCache::new(store)), 0);
    for blocks in blocks {
        if let Blocks::Disk(cache, range) = &mut **blocks {
            let length = range.len();
            (*cache, *range) = (Rc::clone(&merged), start..start + length);
            start += length;
        }
    }
}

/// A guard that keeps a block in memory.
pub(super) enum BlockGuard<'a> {
    Memory(&'a Block),
    Disk {
        block: Block,
        index: usize,
        cache: &'a BlockCache,
        /// The number of retained blocks below which the cache keeps this one too.
        max_retained: usize,
    },
}

impl BlockGuard<'_> {
    /// Keeps the block in memory until its next use, unless the cache already retains `limit` blocks.
    pub(super) fn retain(mut self, limit: usize) {
        if let BlockGuard::Disk { max_retained, .. } = &mut self {
            *max_retained = limit;
        }
    }
}

impl Deref for BlockGuard<'_> {
    type Target = Block;
    fn deref(&self) -> &Block {
        match self {
            BlockGuard::Memory(block) => block,
            BlockGuard::Disk { block, .. } => block,
        }
    }
}

impl Drop for BlockGuard<'_> {
    fn drop(&mut self) {
        let BlockGuard::Disk { block, index, cache, max_retained } = self else { return };
        let contents = std::mem::replace(&mut block.contents, Contents::Ratings(Default::default()));
        let state = &mut *cache.state.borrow_mut();
        match state.retained.len() < *max_retained {
            true => state.retained.push((*index, Block { contents, ..*block })),
            false => state.recycle(contents),
        }
    }
}

/// A prefetching cache of on-disk blocks.
pub(super) struct BlockCache {
    store: Arc<BlockStore>,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    /// Upcoming requests, in order.
    upcoming: VecDeque<usize>,
    /// Reads submitted to the prefetch thread, in order.
    in_flight: VecDeque<usize>,
    prefetched: Vec<(usize, Block)>,
    /// See [`BlockGuard::retain`].
    retained: Vec<(usize, Block)>,
    /// Buffers of released blocks, for reuse.
    free_buffers: Vec<Contents>,
    prefetcher: Option<Prefetcher>,
}

/// The prefetch thread.
struct Prefetcher {
    requests: Option<Sender<(usize, Option<Contents>)>>,
    results: Receiver<Result<Block>>,
    thread: Option<JoinHandle<()>>,
}

impl Prefetcher {
    fn new(store: Arc<BlockStore>) -> Prefetcher {
        let (requests, request_receiver) = channel::<(usize, Option<Contents>)>();
        let (result_sender, results) = channel();
        let work = move || {
            for (index, free_buffer) in request_receiver {
                if result_sender.send(store.load(index, free_buffer)).is_err() {
                    break;
                }
            }
        };
        Prefetcher { requests: Some(requests), results, thread: Some(std::thread::spawn(work)) }
    }
}

impl Drop for Prefetcher {
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            // The thread only reads, so any error was already reported or concerns a block that is not
            // needed.
            let _ = thread.join();
        }
    }
}

impl BlockCache {
    pub(super) fn new(store: BlockStore) -> BlockCache {
        BlockCache { store: Arc::new(store), state: RefCell::default() }
    }

    /// Replaces the prefetch order with `upcoming`.
    pub(super) fn prefetch(&self, upcoming: VecDeque<usize>) {
        let state = &mut *self.state.borrow_mut();
        state.upcoming = upcoming;
        for (index, block) in std::mem::take(&mut state.prefetched) {
            match state.upcoming.contains(&index) {
                true => state.prefetched.push((index, block)),
                false => state.recycle(block.contents),
            }
        }
        state.submit_reads(&self.store);
    }

    fn get(&self, index: usize) -> Result<BlockGuard<'_>> {
        let state = &mut *self.state.borrow_mut();
        if let Some(position) = state.upcoming.iter().position(|upcoming| *upcoming == index) {
            state.upcoming.drain(..=position);
        }
        let take = |blocks: &mut Vec<(usize, Block)>| {
            let position = blocks.iter().position(|(other, _)| *other == index)?;
            Some(blocks.swap_remove(position).1)
        };
        let block = loop {
            if let Some(block) = take(&mut state.retained).or_else(|| take(&mut state.prefetched)) {
                break block;
            }
            if !state.in_flight.contains(&index) {
                break self.store.load(index, state.free_buffers.pop())?;
            }
            state.receive()?;
        };
        // A block that is requested again right away is retained instead of being read twice.
        state.upcoming.retain(|upcoming| *upcoming != index);
        state.submit_reads(&self.store);
        Ok(BlockGuard::Disk { block, index, cache: self, max_retained: 0 })
    }
}

impl State {
    /// Submits reads until the prefetch window is full.
    fn submit_reads(&mut self, store: &Arc<BlockStore>) {
        while self.in_flight.len() + self.prefetched.len() < PREFETCH_BLOCKS {
            let is_requested = |index: &usize| {
                self.in_flight.contains(index)
                    || self.prefetched.iter().chain(&self.retained).any(|(other, _)| other == index)
            };
            let Some(next) = self.upcoming.iter().copied().find(|index| !is_requested(index)) else { return };
            let prefetcher = self.prefetcher.get_or_insert_with(|| Prefetcher::new(Arc::clone(store)));
            let free_buffer = self.free_buffers.pop();
            if prefetcher.requests.as_ref().is_none_or(|requests| requests.send((next, free_buffer)).is_err())
            {
                return; // The block will be read on demand.
            }
            self.in_flight.push_back(next);
        }
    }

    fn receive(&mut self) -> Result<()> {
        let thread_exited = || Error::Damaged("the block prefetch thread has exited".into());
        let index = self.in_flight.pop_front().ok_or_else(thread_exited)?;
        let block = self.prefetcher.as_ref().and_then(|prefetcher| prefetcher.results.recv().ok());
        self.prefetched.push((index, block.ok_or_else(thread_exited)??));
        Ok(())
    }

    fn recycle(&mut self, contents: Contents) {
        if self.free_buffers.len() <= PREFETCH_BLOCKS {
            self.free_buffers.push(contents);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::{ReadOptions, Scratch, read};

    fn rating_blocks(count: usize) -> Vec<Block> {
        let options = ReadOptions { blocks: count, ..ReadOptions::default() };
        read("synth:mf?n=2000&users=200&items=50", &options, None).unwrap().blocks
    }

    fn cache_of(blocks: &[Block]) -> Rc<BlockCache> {
        let mut store = BlockStore::new(&Scratch::new(&std::env::temp_dir())).unwrap();
        blocks.iter().for_each(|block| store.push(block).unwrap());
        Rc::new(BlockCache::new(store))
    }

    /// Also checks that only a few blocks are in memory at once.
    #[test]
    fn get_returns_the_right_block_regardless_of_the_prefetch_order() {
        let stored = rating_blocks(20);
        let cache = cache_of(&stored);
        let blocks = Blocks::Disk(cache.clone(), 5..20);
        assert_eq!((blocks.len(), blocks.id(3)), (15, 8));
        let mut rng = crate::rng::stream(4, "library", &[]);
        for round in 0..200 {
            let mut order: Vec<usize> = (0..15).collect();
            rng.shuffle(&mut order);
            order.truncate(rng.below(15));
            blocks.prefetch(order.iter().copied());
            if rng.below(3) == 0 {
                rng.shuffle(&mut order);
            }
            for index in order {
                let index = if rng.below(10) == 0 { rng.below(15) } else { index };
                let block = blocks.get(index).unwrap();
                assert_eq!(*block, stored[5 + index], "round {round}");
                let state = cache.state.borrow();
                let resident = state.in_flight.len() + state.prefetched.len();
                assert!(
                    resident <= PREFETCH_BLOCKS && state.free_buffers.len() <= PREFETCH_BLOCKS + 1,
                    "round {round}: {resident}"
                );
            }
        }
    }

    #[test]
    fn retained_blocks_are_not_read_again() {
        let stored = rating_blocks(3);
        let cache = cache_of(&stored);
        (0..3).for_each(|index| cache.get(index).unwrap().retain(2));
        for index in [0, 1, 1, 0] {
            cache.prefetch([index, index, 1 - index].into());
            let block = cache.get(index).unwrap();
            assert_eq!(*block, stored[index]);
            block.retain(2);
        }
        let state = cache.state.borrow();
        assert!(state.prefetcher.is_none(), "nothing needed to be read");
        assert_eq!(state.retained.len(), 2);
    }

    #[test]
    fn merged_lanes_share_one_cache() {
        let stored = rating_blocks(9);
        let (first, second) = (cache_of(&stored[..6]), cache_of(&stored[6..]));
        let mut lanes = [
            (Blocks::Disk(Rc::clone(&first), 1..3), 1..3),
            (Blocks::Disk(Rc::clone(&second), 3..3), 0..0),
            (Blocks::Disk(second, 0..3), 6..9),
            (Blocks::Disk(first, 5..6), 5..6),
        ];
        merge_caches(&mut lanes.iter_mut().map(|(blocks, _)| blocks).collect::<Vec<_>>());
        let mut ids = Vec::new();
        for (blocks, expected) in &lanes {
            let Blocks::Disk(cache, _) = blocks else { panic!("expected on-disk blocks") };
            assert_eq!((cache.store.len(), Rc::strong_count(cache)), (6, 4));
            ids.extend(expected.clone());
            assert_eq!(blocks.len(), expected.len());
            for (index, id) in expected.clone().enumerate() {
                assert_eq!(*blocks.get(index).unwrap(), stored[id]);
            }
        }
    }
}
