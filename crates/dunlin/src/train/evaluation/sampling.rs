//! Estimation of the training metrics without a full pass over the data.
//!
//! For a model as cheap as matrix factorization, a pass over all ratings takes almost as long as an epoch. The
//! evaluations that only report progress therefore use every k-th rating. The sample is the same in every epoch, so
//! the curves stay smooth. A full-batch solver needs no sample, because it has computed the metrics during the epoch.

use crate::Result;
use crate::data::{Block, Contents, Ratings};
use crate::rng::stream;
use crate::run::event::Event;
use crate::train::state::TrainingState;
use std::borrow::Cow;

/// The minimum size of a sample. The standard error of an RMSE is then about 0.15%.
const SAMPLE_SIZE: usize = 250_000;

/// The smallest stride that saves enough time to be worth an estimate.
const MIN_STRIDE: usize = 8;

/// The number of entries below which an exact evaluation takes only milliseconds.
const MIN_ENTRIES_TO_SKIP: usize = 1 << 20;

/// The part of the training data that an evaluation covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::train) enum Sampling {
    /// All training data.
    Exact,
    /// Every k-th rating.
    Stride(usize),
    /// None of it, if [`Algorithm::training_sums`](crate::Algorithm::training_sums) has the result, and otherwise all.
    FromSolver,
}

impl Sampling {
    /// Returns the cheapest sampling that the model and the size of the data allow.
    pub(in crate::train) fn cheapest(state: &TrainingState) -> Sampling {
        let stride = state.source.shape.samples / SAMPLE_SIZE;
        match state.algorithm.averages_over_ratings() {
            true if stride >= MIN_STRIDE => Sampling::Stride(stride),
            false if state.source.shape.entries >= MIN_ENTRIES_TO_SKIP => Sampling::FromSolver,
            _ => Sampling::Exact,
        }
    }

    /// Returns the sampling for the evaluations before the last epoch, and tells the user about a sample. It is exact
    /// whenever a decision or the run's result may depend on their training metrics.
    ///
    /// # Blocking
    /// May wait for rank 0.
    pub(in crate::train) fn choose(state: &mut TrainingState) -> Result<Sampling> {
        let (run, cheapest) = (state.run, Sampling::cheapest(state));
        let is_worthwhile = cheapest != Sampling::Exact && run.eval_every < run.stop.epochs;
        let needs_exact = run.tracks_best()
            || run.stop.until.as_ref().is_some_and(|until| until.metric.starts_with("train"));
        if !is_worthwhile || needs_exact || !state.ask_observer(|observer| observer.accepts_estimates())? {
            return Ok(Sampling::Exact);
        }
        if let (Sampling::Stride(stride), 0) = (cheapest, state.comm.rank()) {
            let text =
                format!("until the run ends, training metrics are estimated from 1 in {stride} ratings");
            state.observer.event(&Event::Remark { text });
        }
        Ok(cheapest)
    }

    /// Returns the sample of `block`, which holds the ratings for the row block `cell`.
    pub(super) fn apply(self, block: &Block, cell: usize) -> Cow<'_, Block> {
        let (Sampling::Stride(stride), Contents::Ratings(all)) = (self, &block.contents) else {
            return Cow::Borrowed(block);
        };
        // With a random start, every rating has the same chance, even in a block that is shorter than the stride.
        let start = stream(0, "evaluation sample", &[block.id.into(), cell as u64]).below(stride);
        let (users, items) = (select(&all.users, start, stride), select(&all.items, start, stride));
        let ratings = select(&all.ratings, start, stride);
        Cow::Owned(Block { contents: Contents::Ratings(Ratings { users, items, ratings }), ..*block })
    }
}

/// Samples one array. Every value is a cache miss, and a loop this short lets many of them overlap.
fn select<T: Copy>(values: &[T], start: usize, stride: usize) -> Vec<T> {
    let count = values.len().saturating_sub(start).div_ceil(stride);
    (0..count).map(|index| values[start + index * stride]).collect()
}
