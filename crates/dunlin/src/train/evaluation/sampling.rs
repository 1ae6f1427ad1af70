//! Estimation of metrics without a full pass over the data.
//!
//! For many models, a pass over all data takes almost as long as an epoch. The evaluations that only report progress
//! therefore use every k-th row, rating or document. The sample is the same in every epoch, so the curves stay smooth.
//! A full-batch solver needs no sample, because it has computed the metrics during the epoch.

use crate::Result;
use crate::data::{Block, Contents, Kind};
use crate::rng::stream;
use crate::run::event::Event;
use crate::train::block_pool::is_validation;
use crate::train::lane::Lane;
use crate::train::state::TrainingState;
use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// The smallest stride that saves enough time to be worth an estimate.
const MIN_STRIDE: usize = 8;

/// The number of entries below which an exact evaluation takes only milliseconds.
const MIN_ENTRIES_TO_SKIP: usize = 1 << 20;

/// The part of a dataset that an evaluation covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Coverage {
    All,
    /// Every k-th row, document, training rating or test user.
    Stride(usize),
    /// None of it, if [`Algorithm::training_sums`](crate::Algorithm::training_sums) has the result, and otherwise all.
    FromSolver,
}

impl Coverage {
    /// Returns a sample of about `size` out of `count`, if that is worthwhile.
    fn sample(size: usize, count: usize) -> Coverage {
        count.checked_div(size).filter(|stride| *stride >= MIN_STRIDE).map_or(Coverage::All, Coverage::Stride)
    }

    /// Returns the cheapest coverage of the training data that its size and the model allow.
    fn of_training_data(state: &TrainingState) -> Coverage {
        let shape = &state.source.shape;
        let count = if shape.kind == Kind::Ratings { shape.samples } else { shape.rows };
        match state.algorithm.evaluation_sample_size() {
            Some(size) => Coverage::sample(size, count),
            None if shape.entries >= MIN_ENTRIES_TO_SKIP => Coverage::FromSolver,
            None => Coverage::All,
        }
    }
}

/// The samples of training blocks with ratings, by lane and index. They take a few megabytes in total, and selecting them again
/// would read all ratings. A run has only one stride.
#[derive(Default)]
pub(in crate::train) struct SampledRatings(RefCell<BTreeMap<(usize, usize), Block>>);

/// The data that an evaluation covers. Validation data is never sampled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::train) struct Sampling {
    pub(super) train: Coverage,
    pub(super) test: Coverage,
}

impl Sampling {
    pub(in crate::train) const EXACT: Sampling = Sampling { train: Coverage::All, test: Coverage::All };

    /// Returns the sampling for the evaluations before the last epoch. It is exact wherever a decision or the run's
    /// result may depend on their metrics.
    ///
    /// # Blocking
    /// May wait for all workers.
    pub(in crate::train) fn choose(state: &mut TrainingState) -> Result<Sampling> {
        let (run, mut train) = (state.run, Coverage::of_training_data(state));
        let can_sample_test = state.source.pool.has_test() && !state.is_partitioned();
        let mut test_size = state.algorithm.test_sample_size().filter(|_| can_sample_test);
        match &run.stop.until {
            Some(until) if until.metric.starts_with("train") => train = Coverage::All,
            Some(_) => test_size = None,
            None => {}
        }
        let is_worthwhile =
            (train != Coverage::All || test_size.is_some()) && run.eval_every < run.stop.epochs;
        if !is_worthwhile
            || run.tracks_best()
            || !state.ask_observer(|observer| observer.accepts_estimates())?
        {
            return Ok(Sampling::EXACT);
        }
        let test = match test_size {
            Some(size) => {
                let rows = state.sum_over_test_blocks(|block, _| used_rows(block) as u64)?;
                Coverage::sample(size, rows as usize)
            }
            None => Coverage::All,
        };
        Ok(Sampling { train, test })
    }

    /// Returns the sampling for an evaluation that only determines the names of the metrics.
    pub(in crate::train) fn for_metric_names(self, state: &TrainingState) -> Sampling {
        Sampling { train: Coverage::of_training_data(state), ..self }
    }

    /// Tells the user which metrics come from a sample.
    pub(in crate::train) fn announce(self, state: &mut TrainingState) {
        let kind = state.source.shape.kind;
        let row_noun = if kind == Kind::Ratings { "users" } else { kind.sample_noun() };
        for (name, coverage, noun) in
            [("training", self.train, kind.sample_noun()), ("test", self.test, row_noun)]
        {
            if let (Coverage::Stride(stride), 0) = (coverage, state.comm.rank()) {
                let text =
                    format!("until the run ends, {name} metrics are estimated from 1 in {stride} {noun}");
                state.observer.event(&Event::Remark { text });
            }
        }
    }

    /// Starts to read the training blocks at these `indices` of `lane`, unless their samples are in memory.
    pub(super) fn prefetch(self, state: &TrainingState, lane: &Lane, indices: impl Iterator<Item = usize>) {
        let kept = state.sampled_ratings.0.borrow();
        let is_kept = |index: usize| {
            matches!(self.train, Coverage::Stride(_)) && kept.contains_key(&(lane.number, index))
        };
        lane.blocks.prefetch(indices.filter(|index| !is_kept(*index)));
    }

    /// Calls `visit` with the sample of the training block at `index` of `lane`.
    ///
    /// # Errors
    /// Returns an error if the block cannot be read from disk.
    pub(super) fn visit_training_block(
        self,
        state: &TrainingState,
        (lane, index): (&Lane, usize),
        visit: impl FnOnce(&Block),
    ) -> Result<()> {
        let Coverage::Stride(stride) = self.train else {
            return lane.blocks.get(index).map(|block| visit(&block));
        };
        let select = || {
            let block = lane.blocks.get(index)?;
            Result::Ok(block.strided(random_start(&block, index % lane.cells, stride), stride))
        };
        match state.sampled_ratings.0.borrow_mut().entry((lane.number, index)) {
            Entry::Occupied(kept) => visit(kept.get()),
            Entry::Vacant(slot) if state.source.shape.kind == Kind::Ratings => visit(slot.insert(select()?)),
            Entry::Vacant(_) => visit(&select()?),
        }
        Ok(())
    }

    /// Returns the sample of a held-out `block`. It consists of whole users, whose ratings are ranked together.
    pub(super) fn apply_to_held_out(self, block: &Block) -> Cow<'_, Block> {
        match self.test {
            Coverage::Stride(stride) if !is_validation(block) => {
                Cow::Owned(block.strided_rows(random_start(block, 0, stride), stride))
            }
            _ => Cow::Borrowed(block),
        }
    }
}

/// Returns a start that gives every row the same chance, even in a block that is shorter than the stride.
fn random_start(block: &Block, cell: usize, stride: usize) -> usize {
    stream(0, "evaluation sample", &[block.id.into(), cell as u64]).below(stride)
}

/// Returns the number of rows, documents or users with ratings.
fn used_rows(block: &Block) -> usize {
    match &block.contents {
        Contents::Ratings(ratings) => BTreeSet::from_iter(&ratings.users).len(),
        _ => block.rows(),
    }
}
