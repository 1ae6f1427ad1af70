//! Blocks on disk: a worker writes those of its lanes to files of its own, as it works on them.

use super::{How, lock, taken};
use crate::Result;
use crate::data::{Block, Scratch, Store};
use crate::model::Learner;
use crate::placement::share;
use crate::train::block_cache::{Blocks, Library};
use crate::train::lane::Lane;
use crate::train::load_balancer::Pace;
use std::ops::{ControlFlow, Range};
use std::rc::Rc;
use std::sync::Mutex;

/// Training blocks, test blocks and validation blocks.
type Stores = (Store, [Option<Store>; 2]);

/// Bytes of the largest block.
fn largest(store: &Store) -> usize {
    (0..store.len()).map(|at| store.block_bytes(at)).max().unwrap_or(0)
}

/// The blocks of a source that are on disk.
#[derive(Debug)]
pub(in crate::train) struct OnDisk {
    scratch: Scratch,
    /// Training blocks, and those of test and of validation data, until all lanes have taken theirs.
    stores: Mutex<Option<Stores>>,
    /// Number of training blocks.
    pub(super) blocks: usize,
    /// Whether there are test data, and validation data.
    pub(super) held_out: [bool; 2],
    /// Bytes of the largest block of all.
    pub(super) largest: usize,
    /// Lanes that have taken their blocks.
    taken: Mutex<usize>,
}

impl OnDisk {
    pub(super) fn new(train: Store, test: Option<Store>, scratch: &Scratch) -> OnDisk {
        OnDisk {
            scratch: scratch.clone(),
            blocks: train.len(),
            held_out: [test.is_some(), false],
            largest: largest(&train).max(test.as_ref().map_or(0, largest)),
            stores: Mutex::new(Some((train, [test, None]))),
            taken: Mutex::new(0),
        }
    }

    pub(super) fn set_validation(&mut self, store: Store) {
        (self.held_out[1], self.largest) = (true, self.largest.max(largest(&store)));
        if let Some((_, [_, validation])) = &mut *lock(&self.stores) {
            *validation = Some(store);
        }
    }

    fn stores(&self) -> Result<Stores> {
        lock(&self.stores).clone().ok_or_else(taken)
    }

    /// Gives the training blocks of `range` to `take`, one after the other, until it has seen enough.
    pub(super) fn each(
        &self,
        range: Range<usize>,
        take: &mut dyn FnMut(&Block) -> ControlFlow<()>,
    ) -> Result<()> {
        let (store, mut spare) = (self.stores()?.0, None);
        for at in range {
            let block = store.load(at, spare.take())?;
            if take(&block).is_break() {
                break;
            }
            spare = Some(block.contents);
        }
        Ok(())
    }

    /// Nobody else in this process wants blocks.
    pub(super) fn forget(&self) {
        *lock(&self.stores) = None;
    }

    /// For the blocks of a lane that comes.
    pub(super) fn new_store(&self) -> Result<Store> {
        Store::new(&self.scratch)
    }

    /// Takes the blocks of `hosted` lanes: arranges them, cuts them into cells, and writes them to a file of this
    /// worker's own, or, if lanes may move, to a file for each lane, which goes when the lane does.
    pub(super) fn take_lanes(
        &self,
        algorithm: &dyn Learner,
        hosted: Range<usize>,
        how: &How,
        may_move: bool,
    ) -> Result<Vec<Lane>> {
        let (train, held_out) = self.stores()?;
        let (mut own, mut written) = (Store::new(&self.scratch)?, Vec::new());
        for number in hosted.clone() {
            if may_move && !own.is_empty() {
                own.begin_file(&self.scratch)?;
            }
            let (from, range) = (own.len(), share(train.len(), how.lanes, number));
            let rows = train.stub(range.start).first_row..train.stub(range.end - 1).end_row;
            for at in range.clone() {
                for mut cell in how.cells_of(train.load(at, None)?)? {
                    algorithm.arrange(&mut cell, how.seed);
                    own.push(&cell)?;
                }
            }
            let until = own.len();
            for store in held_out.iter().flatten() {
                for at in share(store.len(), how.lanes, number) {
                    let cells = how.test_cells_of(store.load(at, None)?)?;
                    cells.iter().try_for_each(|cell| own.push(cell))?;
                }
            }
            written.push((number, [from..until, until..own.len()], range.len(), rows));
        }
        drop((train, held_out));
        self.count_taken(hosted.len(), how.lanes);
        let library = Rc::new(Library::new(own));
        let lane = |(number, [train, test], blocks, rows): (_, [_; 2], usize, _)| Lane {
            number,
            blocks: Blocks::There(library.clone(), train),
            cells: how.count(),
            locals: (0..blocks).map(|_| None).collect(),
            test: Blocks::There(library.clone(), test),
            test_cells: how.test_count(),
            rows,
            pace: Pace::default(),
        };
        Ok(written.into_iter().map(lane).collect())
    }

    /// Frees the disk once all lanes have their own blocks.
    fn count_taken(&self, hosted: usize, lanes: usize) {
        let mut taken = lock(&self.taken);
        *taken += hosted;
        if *taken >= lanes {
            self.forget();
        }
    }
}
